//! Lets the user end the program early.
//!
//! A signal only sets a flag. Code that waits checks it, ends early and keeps the measurements so
//! far. So servers that this program has started are stopped, and a report is printed. A second
//! signal has no further effect: ending at once would leave those servers behind.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};

/// Why a report is partial when the user ended it.
pub const REASON: &str = "interrupted by a signal";

static FLAG: OnceLock<Arc<AtomicBool>> = OnceLock::new();

/// Begins to listen for signals.
///
/// # Errors
///
/// When the system refuses.
pub fn listen() -> io::Result<()> {
    for signal in [SIGHUP, SIGINT, SIGQUIT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(shared()))?;
    }
    Ok(())
}

/// The flag that a signal sets.
pub fn flag() -> &'static AtomicBool {
    shared()
}

/// Whether a signal has asked to end.
#[must_use]
pub fn is_set() -> bool {
    flag().load(Ordering::Relaxed)
}

/// [`REASON`], if a signal has asked to end.
#[must_use]
pub fn reason() -> Option<String> {
    is_set().then(|| REASON.to_owned())
}

fn shared() -> &'static Arc<AtomicBool> {
    FLAG.get_or_init(Arc::default)
}
