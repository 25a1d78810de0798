//! Notifies systemd (`sd_notify(3)`) of the node's readiness and health, and pings its watchdog
//! while all cores respond.

use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use gridkv::node::{Health, HealthVerdict};
use gridkv::{Engine, Error, Handle};
use sd_notify::NotifyState;

/// Interval at which the node's health is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The connection to the process supervisor, if there is one.
pub(crate) struct Supervisor {
    handle: Handle,
    is_supervised: bool,
    /// The health check in flight. It has its own thread, so a hung core does not block the caller.
    check: Option<JoinHandle<Result<Health, Error>>>,
    is_ready: bool,
    reported_status: String,
    watchdog_timeout: Option<Duration>,
    next_check_at: Instant,
}

impl Supervisor {
    pub(crate) fn new(engine: &Engine) -> Self {
        Self {
            handle: engine.handle(),
            is_supervised: std::env::var_os("NOTIFY_SOCKET").is_some(),
            check: None,
            is_ready: false,
            reported_status: String::new(),
            watchdog_timeout: sd_notify::watchdog_enabled(),
            next_check_at: Instant::now(),
        }
    }

    /// Reports the node's health periodically. If a core hangs, the health check does not complete
    /// and the watchdog is not pinged.
    pub(crate) fn notify_health(&mut self) {
        if let Some(check) = self.check.take_if(|it| it.is_finished())
            && let Ok(Ok(health)) = check.join()
        {
            self.report(&health);
        }
        if self.is_supervised && self.check.is_none() && Instant::now() >= self.next_check_at {
            // Ping several times per watchdog timeout, so that one late check is harmless.
            let interval =
                self.watchdog_timeout.map_or(CHECK_INTERVAL, |it| CHECK_INTERVAL.min(it / 4));
            self.next_check_at = Instant::now() + interval;
            let handle = self.handle.clone();
            self.check = Some(std::thread::spawn(move || block_on(handle.health())));
        }
    }

    fn report(&mut self, health: &Health) {
        if !self.is_ready && (health.verdict() != HealthVerdict::Down || health.is_partly_available)
        {
            self.is_ready = true;
            notify(&[NotifyState::Ready]);
        }
        if self.watchdog_timeout.is_some() {
            notify(&[NotifyState::Watchdog]);
        }
        let status = health.to_string();
        if status != self.reported_status {
            notify(&[NotifyState::Status(&status)]);
            self.reported_status = status;
        }
    }

    pub(crate) fn notify_reloading(&self) {
        if self.is_supervised {
            let now = NotifyState::monotonic_usec_now();
            notify(&[NotifyState::Reloading, now.unwrap_or(NotifyState::MonotonicUsec(0))]);
            // The node serves while it reloads.
            notify(&[NotifyState::Ready]);
        }
    }

    pub(crate) fn notify_stopping(&self) {
        if self.is_supervised {
            notify(&[NotifyState::Stopping]);
        }
    }
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "cannot notify the supervisor");
    }
}
