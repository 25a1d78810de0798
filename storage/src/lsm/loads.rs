//! Tickets, and what they wait for.
//!
//! # Invariants
//!
//! - Each key is read by one reader at a time.
//! - A ticket becomes ready once, when all its keys are pinned in memory, or with the first error.

use std::collections::{BTreeMap, VecDeque};

use gridkv_cluster::Token;
use smallvec::SmallVec;

use super::threads::Done;
use crate::backend::{ReadError, Ticket};

/// A key with its token.
pub(super) type Name = (Token, Box<[u8]>);

/// What a ticket that was not released yet holds.
#[derive(Debug, Default)]
pub(super) struct TicketState {
    /// Keys pinned for it.
    pub(super) pinned: SmallVec<[Name; 1]>,
    missing_count: usize,
    /// A walk that begins here finds its blocks in the cache, once they were read.
    blocks: Option<(Token, bool)>,
}

#[derive(Debug, Default)]
pub(super) struct Loads {
    last: u64,
    held: BTreeMap<Ticket, TicketState>,
    /// Tickets by the keys that are being read for them.
    reading: BTreeMap<Name, SmallVec<[Ticket; 1]>>,
    /// Requests to readers that were not answered.
    asked_count: usize,
    ready: VecDeque<(Ticket, Result<(), ReadError>)>,
    /// Tickets of writes that wait for room in memory.
    room: Vec<Ticket>,
}

impl Loads {
    /// A ticket that holds nothing yet, and is not ready.
    fn ticket(&mut self) -> Ticket {
        self.last += 1;
        let ticket = Ticket(self.last);
        self.held.insert(ticket, TicketState::default());
        ticket
    }

    /// A ticket that is ready when all `names` were read. Returns also the names that no reader has.
    pub(super) fn wait_for(&mut self, names: Vec<Name>) -> (Ticket, Vec<Name>) {
        let ticket = self.ticket();
        let held = self.held.get_mut(&ticket).expect("the ticket is open");
        held.missing_count = names.len();
        if names.is_empty() {
            self.ready.push_back((ticket, Ok(())));
        }
        let mut new = Vec::new();
        for name in names {
            let tickets = self.reading.entry(name.clone()).or_default();
            if tickets.is_empty() {
                new.push(name);
            }
            tickets.push(ticket);
        }
        self.asked_count += new.len();
        (ticket, new)
    }

    /// A ticket for blocks from a token on.
    pub(super) fn wait_for_blocks(&mut self, from: Token) -> Ticket {
        let ticket = self.ticket();
        self.held.get_mut(&ticket).expect("the ticket is open").blocks = Some((from, false));
        self.asked_count += 1;
        ticket
    }

    /// Lets a ticket hold blocks that another one holds.
    pub(super) fn share_blocks(&mut self, ticket: Ticket, from: Token) {
        if let Some(held) = self.held.get_mut(&ticket) {
            held.blocks = Some((from, true));
        }
    }

    /// A ticket that is ready when writes were taken over by the tree.
    pub(super) fn wait_for_room(&mut self) -> Ticket {
        let ticket = self.ticket();
        self.room.push(ticket);
        ticket
    }

    /// A ticket that is ready with an error.
    pub(super) fn fail(&mut self, error: ReadError) -> Ticket {
        let ticket = self.ticket();
        self.ready.push_back((ticket, Err(error)));
        ticket
    }

    /// A ticket that is ready without being polled: its caller has waited.
    pub(super) fn hold_now(&mut self, name: Name) -> Ticket {
        let ticket = self.ticket();
        self.held.get_mut(&ticket).expect("the ticket is open").pinned.push(name);
        ticket
    }

    pub(super) fn room_made(&mut self) {
        self.ready.extend(self.room.drain(..).map(|ticket| (ticket, Ok(()))));
    }

    /// Whether the blocks from a token on were read for a ticket that is still held.
    pub(super) fn has_blocks(&self, from: Token) -> bool {
        self.held.values().any(|held| held.blocks == Some((from, true)))
    }

    pub(super) fn is_read(&self, token: Token, key: &[u8]) -> bool {
        !self.reading.is_empty() && self.reading.contains_key(&(token, key.into()))
    }

    /// Called when a key was read. Returns how many tickets have to pin it.
    pub(super) fn on_read(&mut self, name: &Name, result: &Result<(), ReadError>) -> u32 {
        let mut pin_count = 0;
        for ticket in self.reading.remove(name).unwrap_or_default() {
            let Some(held) = self.held.get_mut(&ticket) else { continue };
            if result.is_ok() {
                held.pinned.push(name.clone());
                pin_count += 1;
            }
            // After an error the ticket is ready, whatever else it waits for.
            let is_done = held.missing_count == 1 || result.is_err() && held.missing_count > 0;
            held.missing_count =
                if result.is_err() { 0 } else { held.missing_count.saturating_sub(1) };
            if is_done {
                self.ready.push_back((ticket, result.clone()));
            }
        }
        pin_count
    }

    pub(super) fn on_cached(&mut self, ticket: Ticket, result: Result<(), ReadError>) {
        if let Some(held) = self.held.get_mut(&ticket) {
            held.blocks = held.blocks.map(|(from, _)| (from, true));
            self.ready.push_back((ticket, result));
        }
    }

    /// A ticket for a question that is asked later: see [`Loads::note_asked`].
    pub(super) fn wait_for_listing(&mut self) -> Ticket {
        self.ticket()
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
        self.held.remove(&ticket)
    }

    /// Counts a request to a reader that no ticket has counted.
    pub(super) fn note_asked(&mut self) {
        self.asked_count += 1;
    }

    /// Whether readers have requests of this store.
    pub(super) fn is_reading(&self) -> bool {
        self.asked_count > 0
    }

    /// Counts an answer of a reader.
    pub(super) fn note(&mut self, done: &Done) {
        let is_read = matches!(done, Done::Read { .. } | Done::Cached { .. } | Done::Listed { .. });
        self.asked_count -= usize::from(is_read);
    }
}
