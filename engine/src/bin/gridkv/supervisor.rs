//! Notifies systemd (`sd_notify(3)`) of the node's readiness and health, and pings its watchdog
//! while all cores respond.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use gridkv::{Engine, Handle, HealthVerdict};
use sd_notify::NotifyState;

/// Interval at which the node's health is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The connection to the process supervisor, if there is one.
pub(crate) struct Supervisor {
    /// The health check state; `None` if there is no supervisor.
    check: Option<HealthCheck>,
    is_ready: bool,
    status: String,
    watchdog: Option<Duration>,
    next_check_at: Instant,
}

/// An asynchronous health check of the engine, which may take arbitrarily long.
struct HealthCheck {
    handle: Handle,
    results: std::sync::mpsc::Receiver<gridkv::Health>,
    in_flight: Arc<AtomicUsize>,
    sender: std::sync::mpsc::Sender<gridkv::Health>,
}

impl Supervisor {
    pub(crate) fn new(engine: &Engine) -> Self {
        let is_supervised = std::env::var_os("NOTIFY_SOCKET").is_some();
        let check = is_supervised.then(|| {
            let (sender, results) = std::sync::mpsc::channel();
            HealthCheck { handle: engine.handle(), results, in_flight: Arc::default(), sender }
        });
        let (is_ready, status, next_check_at) = (false, String::new(), Instant::now());
        let watchdog = sd_notify::watchdog_enabled();
        Self { check, is_ready, status, watchdog, next_check_at }
    }

    /// Reports the node's health periodically. If a core hangs, the health check does not complete
    /// and the watchdog is not pinged.
    pub(crate) fn notify_health(&mut self) {
        let Some(check) = &self.check else { return };
        while let Ok(health) = check.results.try_recv() {
            if !self.is_ready && health.verdict() != HealthVerdict::Down {
                self.is_ready = true;
                notify(&[NotifyState::Ready]);
            }
            if self.watchdog.is_some() {
                notify(&[NotifyState::Watchdog]);
            }
            let status = health.to_string();
            if status != self.status {
                notify(&[NotifyState::Status(&status)]);
                self.status = status;
            }
        }
        if Instant::now() >= self.next_check_at && check.in_flight.load(Ordering::Acquire) == 0 {
            self.next_check_at = Instant::now()
                + self.watchdog.map_or(CHECK_INTERVAL, |it| CHECK_INTERVAL.min(it / 4));
            check.start();
        }
    }

    pub(crate) fn notify_reloading(&mut self) {
        if self.check.is_some() {
            let now = NotifyState::monotonic_usec_now();
            notify(&[NotifyState::Reloading, now.unwrap_or(NotifyState::MonotonicUsec(0))]);
            // The node serves while it reloads.
            notify(&[NotifyState::Ready]);
        }
    }

    pub(crate) fn notify_stopping(&self) {
        if self.check.is_some() {
            notify(&[NotifyState::Stopping]);
        }
    }
}

impl HealthCheck {
    /// Queries all cores from a separate thread, so that a hung core does not block the caller.
    fn start(&self) {
        let (handle, sender) = (self.handle.clone(), self.sender.clone());
        let in_flight = Arc::clone(&self.in_flight);
        in_flight.fetch_add(1, Ordering::AcqRel);
        std::thread::spawn(move || {
            if let Ok(health) = block_on(handle.health()) {
                // The receiver may have been dropped.
                let _ = sender.send(health);
            }
            in_flight.fetch_sub(1, Ordering::AcqRel);
        });
    }
}

fn notify(states: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(states) {
        tracing::debug!(%error, "cannot notify the supervisor");
    }
}
