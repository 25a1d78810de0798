//! The connections of a data ring, by slot.
//!
//! # Invariants
//!
//! - A slot is free only when no completion of its connection is outstanding (`operations == 0`),
//!   so that completions of a closed connection can never reach its successor. The generation in
//!   [`ConnectionId`] does the same for ids that other code still holds.
//! - At most one send of a connection is with the kernel: the order of completions is not the order
//!   of submissions.

use std::os::fd::OwnedFd;

/// A connection of one ring: a slot, and the number of its earlier uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId {
    pub(super) slot: u32,
    pub(super) generation: u32,
}

impl ConnectionId {
    /// The slot: small, and unique among the open connections of a ring.
    #[must_use]
    pub const fn slot(self) -> usize {
        self.slot as usize
    }
}

impl From<ConnectionId> for u64 {
    fn from(id: ConnectionId) -> Self {
        Self::from(id.generation) << 32 | Self::from(id.slot)
    }
}

impl From<u64> for ConnectionId {
    fn from(number: u64) -> Self {
        Self { slot: number as u32, generation: (number >> 32) as u32 }
    }
}

/// Whether the kernel delivers received data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Receiving {
    /// A multishot receive is armed.
    Armed,
    /// The receive is being cancelled; after that it is paused.
    Cancelling,
    /// The owner does not want to read.
    Paused,
    /// No buffer was free: armed again at the next turn.
    Starved,
    /// The client has sent its last byte.
    Ended,
}

/// Bytes that are being sent.
pub(super) struct Sending {
    pub(super) bytes: Vec<u8>,
    pub(super) sent: usize,
}

pub(super) struct Connection {
    pub(super) generation: u32,
    pub(super) socket: OwnedFd,
    pub(super) receiving: Receiving,
    pub(super) wants_input: bool,
    pub(super) sending: Option<Sending>,
    /// Submissions whose last completion is outstanding.
    pub(super) operations: u32,
    /// Whether the owner has closed it: it is freed when `operations` is zero.
    pub(super) closing: bool,
}

enum ConnectionSlot {
    Free { generation: u32 },
    Used(Connection),
}

/// The slots.
#[derive(Default)]
pub(super) struct Connections {
    slots: Vec<ConnectionSlot>,
    free: Vec<u32>,
}

/// Generations wrap after this many uses of a slot: 24 bits, to fit into a completion's user data.
const GENERATION_MASK: u32 = (1 << 24) - 1;

impl Connections {
    /// Assigns a slot to a socket.
    pub(super) fn insert(&mut self, socket: OwnedFd) -> ConnectionId {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(ConnectionSlot::Free { generation: 0 });
            u32::try_from(self.slots.len() - 1).expect("descriptors run out before slots do")
        });
        let entry = &mut self.slots[slot as usize];
        let ConnectionSlot::Free { generation } = *entry else {
            panic!("a slot on the free list is free")
        };
        *entry = ConnectionSlot::Used(Connection {
            generation,
            socket,
            receiving: Receiving::Paused,
            wants_input: true,
            sending: None,
            operations: 0,
            closing: false,
        });
        ConnectionId { slot, generation }
    }

    /// The connection, unless it is gone.
    pub(super) fn get(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        match self.slots.get_mut(id.slot as usize) {
            Some(ConnectionSlot::Used(connection)) if connection.generation == id.generation => {
                Some(connection)
            }
            _ => None,
        }
    }

    /// Frees a slot; the socket is closed when the connection is dropped.
    pub(super) fn remove(&mut self, id: ConnectionId) -> Connection {
        let generation = (id.generation + 1) & GENERATION_MASK;
        let slot = &mut self.slots[id.slot as usize];
        let ConnectionSlot::Used(connection) =
            std::mem::replace(slot, ConnectionSlot::Free { generation })
        else {
            panic!("a connection is removed once");
        };
        assert_eq!(connection.generation, id.generation);
        assert_eq!(connection.operations, 0);
        self.free.push(id.slot);
        connection
    }

    /// All open connections.
    pub(super) fn ids(&self) -> Vec<ConnectionId> {
        let id = |(slot, entry): (usize, &ConnectionSlot)| match entry {
            ConnectionSlot::Free { .. } => None,
            ConnectionSlot::Used(connection) => Some(ConnectionId {
                slot: u32::try_from(slot).expect("slots are numbered with u32"),
                generation: connection.generation,
            }),
        };
        self.slots.iter().enumerate().filter_map(id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn socket() -> OwnedFd {
        std::os::unix::net::UnixStream::pair().unwrap().0.into()
    }

    /// A slot used again does not answer to its old name.
    #[test]
    fn reused_slot_rejects_its_old_id() {
        let mut connections = Connections::default();
        let old = connections.insert(socket());
        connections.remove(old);
        let new = connections.insert(socket());
        assert_eq!(old.slot(), new.slot());
        assert!(connections.get(old).is_none());
        assert!(connections.get(new).is_some());
        assert_eq!(connections.ids(), [new]);
    }
}
