//! Graceful shutdown: sends outstanding replies to clients and notifies the cluster.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crossbeam_channel::TrySendError;

use crate::runtime::mailbox::{Message, Port};
use crate::runtime::startup::{CoreThreads, POLL_INTERVAL};

/// Time allowed for clients to read their replies at shutdown. It also bounds the delay caused by
/// an unresponsive core.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

impl CoreThreads {
    /// Signals the cores to stop, and waits a bounded time for them to send their outstanding
    /// replies.
    pub(super) fn drain(&self) {
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        // Messages are handled in order, and a core must leave the cluster before it stops.
        if let Some(cluster) = self.node.cluster {
            cluster.leave(&self.node, deadline);
        }
        let mut unnotified_ports: Vec<&Port> = self.node.ports.iter().collect();
        let is_finished = |port: &Port| port.is_drained() || port.is_stopped();
        loop {
            // Retry while a mailbox is full. A stopped core needs no message.
            unnotified_ports.retain(|port| is_full(&port.try_post(Message::Stop)));
            if self.node.ports.iter().all(is_finished) || Instant::now() >= deadline {
                return;
            }
            sleep(POLL_INTERVAL);
        }
    }
}

/// Returns true if a post failed because the mailbox was full.
pub(crate) fn is_full(posted: &Result<(), TrySendError<Message>>) -> bool {
    matches!(posted, Err(TrySendError::Full(_)))
}
