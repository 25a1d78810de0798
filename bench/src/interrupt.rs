//! Graceful interruption by signals.
//!
//! A signal only sets a flag. Waiting code polls the flag, stops early and keeps the measurements
//! taken so far, so that started servers are stopped and a report is still printed. A second signal
//! has no further effect, because exiting immediately would orphan those servers.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

/// The reason given in a report that is partial because of a signal.
pub const REASON: &str = "interrupted by a signal";

static FLAG: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);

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

/// Returns true if a termination signal has been received.
pub fn is_set() -> bool {
    flag().load(Ordering::Relaxed)
}

/// Returns [`REASON`] if a termination signal has been received.
pub fn reason() -> Option<String> {
    is_set().then(|| REASON.to_owned())
}

/// Fails with [`REASON`] if a termination signal has been received.
pub(crate) fn check() -> Result<(), String> {
    reason().map_or(Ok(()), Err)
}
