//! The end of a node: its clients get their replies, and its cluster is told.

use std::thread::sleep;
use std::time::{Duration, Instant};

use crossbeam_channel::TrySendError;

#[cfg(feature = "node")]
use crate::peers::control;
use crate::runtime::Runtime;
use crate::runtime::mailbox::{Message, Port};
use crate::runtime::startup::{LOOK, Threads};

/// Time that clients have to read their replies when the node stops. A core that cannot be reached
/// delays the end no longer than this.
const DRAIN_LIMIT: Duration = Duration::from_secs(5);

/// Time that other members take, at most, to hear that a node stops, and to get the replies to their earlier
/// requests.
const HEARD_AFTER: Duration = Duration::from_millis(250);

impl Threads {
    /// Tells the cores to stop, and waits a bounded time until they have sent the clients their
    /// replies.
    pub(super) fn drain(&self) {
        let deadline = Instant::now() + DRAIN_LIMIT;
        // Messages are handled in order, and a core has to leave its cluster before it stops.
        #[cfg(feature = "node")]
        self.leave_cluster(deadline);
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

    /// Hands this node's proposals over to another node, and tells the other members that it stops. Until all have
    /// heard it, they send requests whose outcome would be unknown if the node was gone.
    #[cfg(feature = "node")]
    fn leave_cluster(&self, deadline: Instant) {
        let Some(cluster) = &self.node.cluster else { return };
        let is_accompanied = cluster.is_accompanied();
        let mut stale_cores: Vec<&Port> =
            self.node.ports.iter().filter(|_| is_accompanied).collect();
        while !stale_cores.is_empty() && Instant::now() < deadline {
            stale_cores.retain(|port| {
                let tell = |runtime: &mut Runtime| {
                    runtime
                        .state
                        .core
                        .replication
                        .iter_mut()
                        .for_each(|replication| replication.set_draining(true));
                };
                is_full(&port.try_post(Message::Call(Box::new(tell))))
            });
            sleep(LOOK);
        }
        while !control::try_post(&self.node, Runtime::leave) && Instant::now() < deadline {
            sleep(LOOK);
        }
        if is_accompanied {
            sleep(HEARD_AFTER);
        }
    }
}

/// Whether a message came back because there was no room for it.
pub(super) fn is_full(posted: &Result<(), TrySendError<Message>>) -> bool {
    matches!(posted, Err(TrySendError::Full(_)))
}
