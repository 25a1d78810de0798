//! Graceful interruption by signals, or by a deadline.
//!
//! A signal only sets a flag. Waiting code polls the flag, stops early and keeps the measurements
//! taken so far, so that started servers are stopped and a report is still printed. A second signal
//! has no further effect, because exiting immediately would orphan those servers.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, OnceLock, mpsc};
use std::time::Instant;
use std::{io, thread};

use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

/// The reason given in a report that is partial because of a signal.
pub const REASON: &str = "interrupted by a signal";

static FLAG: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

/// The reason of the deadline that has set the flag, if one has.
static EXPIRED: OnceLock<&str> = OnceLock::new();

/// Installs the signal handlers.
pub fn install_handlers() -> io::Result<()> {
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&*FLAG))?;
    }
    Ok(())
}

/// Returns the flag that a signal sets.
pub fn flag() -> &'static AtomicBool {
    &FLAG
}

/// Returns true if a termination signal has been received, or a deadline has passed.
pub fn is_set() -> bool {
    flag().load(Ordering::Relaxed)
}

/// Returns the reason for the interruption, if there has been one.
pub fn reason() -> Option<String> {
    is_set().then(|| (*EXPIRED.get().unwrap_or(&REASON)).to_owned())
}

/// Fails with the reason for the interruption, if there has been one.
pub(crate) fn check() -> Result<(), String> {
    reason().map_or(Ok(()), Err)
}

/// Runs `work`, and interrupts it with `reason` if it has not returned by `deadline`.
pub(crate) fn with_deadline<T>(
    deadline: Instant,
    reason: &'static str,
    work: impl FnOnce() -> T,
) -> T {
    thread::scope(|scope| {
        // Dropping the sender ends the wait.
        let (_sender, receiver) = mpsc::channel::<()>();
        scope.spawn(move || {
            let waited = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()));
            if waited == Err(mpsc::RecvTimeoutError::Timeout) && !is_set() {
                EXPIRED.get_or_init(|| reason);
                flag().store(true, Ordering::Relaxed);
            }
        });
        work()
    })
}
