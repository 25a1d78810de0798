//! The state of blocked clients, which `session::blocked` and `session::wait` drive.

use std::collections::BTreeSet;
use std::time::Instant;

use gridkv_core::account::ClientCharge;
use gridkv_core::commands::blocking::BlockingCommand;
use gridkv_core::commands::wait::WaitRequest;
use gridkv_core::pubsub::directory::Directory;
use gridkv_core::pubsub::waiters::{Interest, Ticket};
use gridkv_net::ring::ConnectionId;

use crate::telemetry::requests::RequestStart;

/// The sequence number under which the replies to attempts arrive.
pub(super) const ATTEMPT: u64 = u64::MAX;
/// The sequence number of the first part of a split transaction. Replies from this number on have no
/// slot in the reply queue.
pub(super) const FIRST_PART: u64 = 1 << 63;

/// The blocked clients of one core.
#[derive(Debug, Default)]
pub(crate) struct BlockedClients {
    /// The connections whose commands have new input.
    pub(super) ready: Vec<ConnectionId>,
    pub(super) deadlines: BTreeSet<(Instant, u64)>,
    pub(super) recheck_at: Option<Instant>,
}

impl BlockedClients {
    #[inline]
    pub(crate) fn has_work(&self) -> bool {
        !self.ready.is_empty()
    }

    #[inline]
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(at, _)| *at)
    }
}

pub(super) struct Blocked {
    pub(super) command: BlockingCommand,
    /// Its time is that of the latest attempt.
    pub(super) start: RequestStart,
    /// True from the start of an attempt until that has found nothing.
    pub(super) is_attempting: bool,
    pub(super) arrived_at: Instant,
    pub(super) deadline: Option<Instant>,
    /// True if the command does nothing until `deadline`.
    pub(super) is_postponed: bool,
    pub(super) ticket: Option<Ticket>,
    pub(super) is_muted: bool,
    /// The version of the user table that has permitted the command.
    pub(super) users_version: u64,
    /// Accounts for the memory of a command that waits.
    pub(super) charge: ClientCharge,
}

/// A `WAIT` or `WAITAOF` whose task is running.
pub(super) struct Waiting {
    pub(super) request: WaitRequest,
    pub(super) start: RequestStart,
    pub(super) ticket: Ticket,
    pub(super) is_muted: bool,
    /// Ends the task, with an error or as if it had timed out. Dropping it does the latter.
    pub(super) interrupt: Option<oneshot::Sender<Option<String>>>,
}

impl Waiting {
    /// Stops counting the client as blocked.
    pub(super) fn leave_queues(&self, directory: &Directory) {
        directory.waiters().leave(self.ticket, &[], &Interest::List);
    }
}
