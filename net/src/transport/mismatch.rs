//! Rate-limited warnings about nodes that use a different transport.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Minimum interval between two warnings.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Logs at most one transport mismatch per interval.
#[derive(Debug, Default)]
pub(super) struct MismatchLog {
    logged_at: Cell<Option<Instant>>,
}

impl MismatchLog {
    /// Logs that a node was refused. `description` describes the mismatch.
    pub(super) fn report(&self, from: SocketAddr, description: &str) {
        if self.logged_at.get().is_some_and(|at| at.elapsed() < LOG_INTERVAL) {
            return;
        }
        self.logged_at.set(Some(Instant::now()));
        let from = from.ip().to_canonical();
        tracing::warn!(%from, "{description}: `transport` must be the same on all nodes");
    }
}
