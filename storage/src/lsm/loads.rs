//! Tickets of the LSM store, and the operations that they wait for.
//!
//! # Invariants
//!
//! - At most one read per key is in flight.
//! - A ticket becomes ready exactly once: when all its keys are pinned in memory, or at the first
//!   error.

use std::collections::{BTreeMap, VecDeque};

use gridkv_cluster::Token;
use smallvec::SmallVec;

use super::threads::Completion;
use crate::backend::{ReadError, Ticket};

/// A key with its token.
pub(super) type LoadKey = (Token, Box<[u8]>);

/// The resources held by an unreleased ticket.
#[derive(Debug, Default)]
pub(super) struct TicketState {
    /// Keys pinned for the ticket.
    pub(super) pinned: SmallVec<[LoadKey; 1]>,
    /// Keys that must still be read before the ticket is ready.
    missing_count: usize,
    /// The start token of a scan whose blocks are fetched into the cache.
    blocks_from: Option<Token>,
    are_blocks_cached: bool,
}

/// The tickets of a store, and the reads that they wait for.
#[derive(Debug, Default)]
pub(super) struct Loads {
    last_ticket: u64,
    tickets: BTreeMap<Ticket, TicketState>,
    /// The tickets waiting for each key that is being read.
    waiters: BTreeMap<LoadKey, SmallVec<[Ticket; 1]>>,
    /// Number of outstanding requests to the reader threads.
    request_count: usize,
    ready: VecDeque<(Ticket, Result<(), ReadError>)>,
    /// Tickets of writes that are waiting for free memory.
    space_waiters: Vec<Ticket>,
}

impl Loads {
    fn new_ticket(&mut self, state: TicketState) -> Ticket {
        self.last_ticket += 1;
        let ticket = Ticket(self.last_ticket);
        self.tickets.insert(ticket, state);
        ticket
    }

    /// Creates a ticket that becomes ready when all keys have been read. Also returns the keys
    /// that are not being read already.
    pub(super) fn wait_for_keys(&mut self, keys: Vec<LoadKey>) -> (Ticket, Vec<LoadKey>) {
        let ticket =
            self.new_ticket(TicketState { missing_count: keys.len(), ..TicketState::default() });
        if keys.is_empty() {
            self.ready.push_back((ticket, Ok(())));
        }
        let mut unread = Vec::new();
        for key in keys {
            let tickets = self.waiters.entry(key.clone()).or_default();
            if tickets.is_empty() {
                unread.push(key);
            }
            tickets.push(ticket);
        }
        self.request_count += unread.len();
        (ticket, unread)
    }

    /// Creates a ticket for fetching the blocks that start at token `from`.
    pub(super) fn wait_for_blocks(&mut self, from: Token) -> Ticket {
        self.request_count += 1;
        self.new_ticket(TicketState { blocks_from: Some(from), ..TicketState::default() })
    }

    /// Marks a ticket as holding blocks that were fetched for another ticket.
    pub(super) fn share_blocks(&mut self, ticket: Ticket, from: Token) {
        if let Some(state) = self.tickets.get_mut(&ticket) {
            state.blocks_from = Some(from);
            state.are_blocks_cached = true;
        }
    }

    /// Creates a ticket that becomes ready when the tree has absorbed pending writes.
    pub(super) fn wait_for_space(&mut self) -> Ticket {
        let ticket = self.new_ticket(TicketState::default());
        self.space_waiters.push(ticket);
        ticket
    }

    /// Creates a ticket that is immediately ready with an error.
    pub(super) fn failed_ticket(&mut self, error: ReadError) -> Ticket {
        let ticket = self.new_ticket(TicketState::default());
        self.ready.push_back((ticket, Err(error)));
        ticket
    }

    /// Creates a ticket for a key that was read synchronously. It is never reported as ready.
    pub(super) fn pinned_ticket(&mut self, key: LoadKey) -> Ticket {
        self.new_ticket(TicketState { pinned: SmallVec::from_buf([key]), ..TicketState::default() })
    }

    pub(super) fn wake_space_waiters(&mut self) {
        self.ready.extend(self.space_waiters.drain(..).map(|ticket| (ticket, Ok(()))));
    }

    /// Returns true if the blocks starting at `from` were fetched for a ticket that is still held.
    pub(super) fn has_blocks(&self, from: Token) -> bool {
        self.tickets
            .values()
            .any(|state| state.are_blocks_cached && state.blocks_from == Some(from))
    }

    pub(super) fn is_being_read(&self, token: Token, key: &[u8]) -> bool {
        !self.waiters.is_empty() && self.waiters.contains_key(&(token, key.into()))
    }

    /// Handles the completion of a key's read. Returns the number of tickets that must pin it.
    pub(super) fn on_read(&mut self, key: &LoadKey, result: &Result<(), ReadError>) -> u32 {
        let mut pin_count = 0;
        for ticket in self.waiters.remove(key).unwrap_or_default() {
            let Some(state) = self.tickets.get_mut(&ticket) else { continue };
            if result.is_ok() {
                state.pinned.push(key.clone());
                pin_count += 1;
            }
            if state.missing_count == 0 {
                // An earlier error has already made the ticket ready.
                continue;
            }
            // An error makes the ticket ready, even if it is waiting for other keys.
            state.missing_count = if result.is_err() { 0 } else { state.missing_count - 1 };
            if state.missing_count == 0 {
                self.ready.push_back((ticket, result.clone()));
            }
        }
        pin_count
    }

    /// Handles the completion of a block fetch for a scan.
    pub(super) fn on_cached(&mut self, ticket: Ticket, result: Result<(), ReadError>) {
        if let Some(state) = self.tickets.get_mut(&ticket) {
            state.are_blocks_cached = true;
            self.ready.push_back((ticket, result));
        }
    }

    /// Creates a ticket for a listing that is requested later. See [`Loads::count_request`].
    pub(super) fn wait_for_listing(&mut self) -> Ticket {
        self.new_ticket(TicketState::default())
    }

    pub(super) fn on_listed(&mut self, ticket: Ticket, result: Result<(), ReadError>) {
        self.ready.push_back((ticket, result));
    }

    pub(super) fn poll_ready(&mut self) -> Option<(Ticket, Result<(), ReadError>)> {
        self.ready.pop_front()
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    pub(super) fn release(&mut self, ticket: Ticket) -> Option<TicketState> {
        self.tickets.remove(&ticket)
    }

    /// Counts a reader request that is not already counted by a ticket.
    pub(super) fn count_request(&mut self) {
        self.request_count += 1;
    }

    /// Returns true if the reader threads have outstanding requests from this store.
    pub(super) fn is_reading(&self) -> bool {
        self.request_count > 0
    }

    pub(super) fn count_reply(&mut self, completion: &Completion) {
        match completion {
            Completion::Read { .. } | Completion::Cached { .. } | Completion::Listed { .. } => {
                self.request_count -= 1;
            }
            Completion::Written { .. } | Completion::Measured(_) | Completion::Failed(_) => {}
        }
    }
}
