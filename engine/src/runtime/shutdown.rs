//! The end of a node: its clients get their replies, and its cluster is told.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crossbeam_channel::TrySendError;

use crate::runtime::mailbox::{Message, Port};
use crate::runtime::startup::{LOOK, Threads};

/// Time that clients have to read their replies when the node stops. A core that cannot be reached
/// delays the end no longer than this.
const DRAIN_LIMIT: Duration = Duration::from_secs(5);

impl Threads {
    /// Tells the cores to stop, and waits a bounded time until they have sent the clients their
    /// replies.
    pub(super) fn drain(&self) {
        let deadline = Instant::now() + DRAIN_LIMIT;
        // Messages are handled in order, and a core has to leave its cluster before it stops.
        if let Some(cluster) = self.node.cluster {
            cluster.leave(&self.node, deadline);
        }
        let mut stale_cores: Vec<&Port> = self.node.ports.iter().collect();
        let is_over = |port: &Port| port.is_drained() || port.is_stopped();
        loop {
            // A full mailbox only delays the message, and a core that has stopped needs none.
            stale_cores.retain(|port| is_full(&port.try_post(Message::Stop)));
            if self.node.ports.iter().all(is_over) || Instant::now() >= deadline {
                return;
            }
            sleep(LOOK);
        }
    }
}

/// Whether a message came back because there was no room for it.
pub(crate) fn is_full(posted: &Result<(), TrySendError<Message>>) -> bool {
    matches!(posted, Err(TrySendError::Full(_)))
}
