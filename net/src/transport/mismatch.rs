//! Rate-limited warnings about nodes that use a different transport.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Minimum interval between two warnings.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Logs at most one transport mismatch per interval.
#[derive(Debug, Default)]
pub(super) struct MismatchLog(Cell<Option<Instant>>);

impl MismatchLog {
    /// Logs that a node was refused. `description` describes the mismatch.
    pub(super) fn report(&self, from: SocketAddr, description: &str) {
        let now = Instant::now();
        if self.0.get().is_some_and(|at| now.saturating_duration_since(at) < LOG_INTERVAL) {
            return;
        }
        self.0.set(Some(now));
        let from = from.ip().to_canonical();
        tracing::warn!(%from, "{description}: `transport` must be the same on all nodes");
    }
}
