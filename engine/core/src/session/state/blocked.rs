//! The state of blocked clients.

use std::collections::BTreeSet;

use crate::account::ClientCharge;
use crate::commands::blocking::BlockingCommand;
use crate::pubsub::waiters::Ticket;
use crate::session::HostTypes;

/// The sequence number under which the replies to attempts arrive.
pub(in crate::session) const ATTEMPT: u64 = u64::MAX;
/// The sequence number of the first part of a split transaction. Replies from this number on have no
/// slot in the reply queue.
pub const FIRST_PART: u64 = 1 << 63;

/// The blocked clients of one core.
pub struct BlockedClients<H: HostTypes> {
    /// The connections whose commands have new input.
    pub ready: Vec<H::Connection>,
    /// The timeouts, with their connections.
    pub deadlines: BTreeSet<(H::Time, u64)>,
}

impl<H: HostTypes> BlockedClients<H> {
    /// Returns true if any connection is ready.
    #[inline]
    pub fn has_work(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Returns the earliest timeout.
    #[inline]
    pub fn next_deadline(&self) -> Option<H::Time> {
        self.deadlines.first().map(|(at, _)| *at)
    }
}

pub(in crate::session) struct Blocked<H: HostTypes> {
    pub(in crate::session) command: BlockingCommand,
    /// Its time is that of the latest attempt.
    pub(in crate::session) start: H::Start,
    /// True from the start of an attempt until that has found nothing.
    pub(in crate::session) is_attempting: bool,
    pub(in crate::session) arrived_at: H::Time,
    pub(in crate::session) deadline: Option<H::Time>,
    /// True if the command does nothing until `deadline`.
    pub(in crate::session) is_postponed: bool,
    /// Its place in the order of arrival, and the same while it is in the queues.
    pub(in crate::session) place: Ticket,
    pub(in crate::session) ticket: Option<Ticket>,
    pub(in crate::session) is_muted: bool,
    /// The version of the user table that has permitted the command.
    pub(in crate::session) users_version: u64,
    /// Accounts for the memory of a command that waits.
    pub(in crate::session) charge: ClientCharge,
}
