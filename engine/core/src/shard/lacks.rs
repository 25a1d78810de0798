//! The records and tickets that a call has to wait for.

use gridkv_cluster::Token;
use gridkv_storage::Ticket;

use crate::error::Error;

/// Keys that a call may lack at the same time. It asks for further ones when it is run again.
const LACKED_COUNT_MAX: usize = 16 << 10;

/// What a call needs before it can be run.
#[derive(Debug, Default)]
pub(crate) struct Lacks {
    /// Keys whose records must be in memory, perhaps with duplicates.
    pub(super) records: Vec<(Token, Vec<u8>)>,
    /// Operations that the store waits for already.
    pub(super) tickets: Vec<Ticket>,
}

impl Lacks {
    pub(super) const fn is_empty(&self) -> bool {
        self.records.is_empty() && self.tickets.is_empty()
    }

    /// Notes that a call needs the record of `key`. Returns the error of the call.
    #[cold]
    pub(super) fn record(&mut self, token: Token, key: &[u8]) -> Error {
        if self.records.len() < LACKED_COUNT_MAX {
            self.records.push((token, key.to_vec()));
        }
        Error::Busy
    }

    /// Notes that a call waits for a ticket. Returns the error of the call.
    pub(super) fn ticket(&mut self, ticket: Ticket) -> Error {
        self.tickets.push(ticket);
        Error::Busy
    }
}
