//! The records and tickets that a call must wait for.

use gridkv_cluster::Token;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_storage::Ticket;

use crate::error::Error;

/// Maximum number of keys that a call may wait for at once. It requests the remaining ones when it
/// is retried.
const RECORD_COUNT_MAX: usize = 16 << 10;

/// The dependencies that a call needs before it can run.
#[derive(Debug, Default)]
pub(crate) struct Dependencies {
    /// The keys whose records must be loaded into memory. May contain duplicates.
    pub(super) records: Vec<(Token, Vec<u8>)>,
    /// Store operations that are already in flight.
    pub(super) tickets: Vec<Ticket>,
    /// True if the call waits for the next event loop iteration.
    pub(super) is_paused: bool,
    /// True if the call must be repeated as a [task](super::task).
    pub(super) needs_task: bool,
    /// True if any other field is set. Every request checks this.
    is_waiting: bool,
}

impl Dependencies {
    pub(super) const fn is_empty(&self) -> bool {
        !self.is_waiting
    }

    pub(super) const fn need_pause(&mut self) -> Error {
        (self.is_paused, self.is_waiting) = (true, true);
        Error::Busy
    }

    /// Records that the call needs the record of `key`. Returns the error for the call.
    #[cold]
    pub(super) fn need_record(&mut self, token: Token, key: &[u8]) -> Error {
        self.is_waiting = true;
        // The pages that follow a page are not known before it is read.
        self.needs_task |= is_hidden(key);
        if self.records.len() < RECORD_COUNT_MAX {
            self.records.push((token, key.to_vec()));
        }
        Error::Busy
    }

    /// Records that the call waits for a ticket. Returns the error for the call.
    pub(super) fn need_ticket(&mut self, ticket: Ticket) -> Error {
        self.is_waiting = true;
        self.tickets.push(ticket);
        Error::Busy
    }
}
