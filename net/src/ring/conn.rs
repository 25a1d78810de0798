//! The connections of a data ring, by slot.
//!
//! # Invariants
//!
//! - A slot is freed only when its connection has no outstanding completions (`in_flight == 0`),
//!   so completions of a closed connection never reach its successor. The generation in
//!   [`ConnectionId`] gives the same protection against stale ids held by other code.
//! - A connection has at most one send in flight, because completions are not ordered like
//!   submissions.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use super::outgoing::PendingSend;

/// Identifies a connection of one ring by its slot and the slot's generation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId {
    pub(super) slot: u32,
    pub(super) generation: u32,
}

impl ConnectionId {
    /// Returns the slot, which is small and unique among the ring's open connections.
    pub const fn slot(self) -> usize {
        self.slot as usize
    }
}

impl From<ConnectionId> for u64 {
    fn from(id: ConnectionId) -> Self {
        Self::from(id.generation) << u32::BITS | Self::from(id.slot)
    }
}

impl From<u64> for ConnectionId {
    fn from(number: u64) -> Self {
        Self { slot: number as u32, generation: (number >> u32::BITS) as u32 }
    }
}

/// The receive state of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReceiveState {
    /// A multishot receive is armed, or a poll in [`ReceiveMode::Direct`].
    Armed,
    /// The receive is being cancelled, after which it is paused.
    Cancelling,
    /// The owner has paused reading.
    Paused,
    /// No buffer was free. The receive is rearmed in the next event loop iteration.
    Starved,
    /// The client has sent its last byte.
    Ended,
}

/// How the input of a connection reaches the owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReceiveMode {
    /// In the ring's buffers, with [`Event::Received`](super::Event::Received). This needs no
    /// system call.
    Buffered,
    /// In the owner's buffers, with [`DataRing::read`](super::DataRing::read) after
    /// [`Event::Readable`](super::Event::Readable). This saves copying large requests.
    Direct,
}

/// The socket and I/O state of one connection.
pub(super) struct Connection {
    pub(super) generation: u32,
    pub(super) socket: Arc<OwnedFd>,
    pub(super) receive_state: ReceiveState,
    /// The mode that the owner has chosen, and the mode of the latest receive.
    pub(super) mode: ReceiveMode,
    pub(super) armed_mode: ReceiveMode,
    /// True once a direct read has found the end of the input or failed. The mode then stays buffered.
    pub(super) has_direct_ended: bool,
    /// False while the owner has paused reading. `receive_state` follows asynchronously.
    pub(super) wants_input: bool,
    pub(super) sending: Option<PendingSend>,
    /// The number of submissions whose final completion is outstanding.
    pub(super) in_flight: u32,
    /// True if the owner has closed the connection. It is freed when `in_flight` reaches zero.
    pub(super) is_closing: bool,
}

enum ConnectionEntry {
    Free { generation: u32 },
    Used(Connection),
}

#[derive(Default)]
pub(super) struct Connections {
    slots: Vec<ConnectionEntry>,
    free: Vec<u32>,
}

/// Generations wrap after this many uses of a slot: 24 bits, to fit into a completion's user data.
pub(super) const GENERATION_MASK: u32 = (1 << 24) - 1;

impl Connections {
    pub(super) fn insert(&mut self, socket: Arc<OwnedFd>) -> ConnectionId {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(ConnectionEntry::Free { generation: 0 });
            u32::try_from(self.slots.len() - 1).expect("descriptors run out before slots do")
        });
        let entry = &mut self.slots[slot as usize];
        let ConnectionEntry::Free { generation } = *entry else {
            panic!("a slot on the free list is free")
        };
        *entry = ConnectionEntry::Used(Connection {
            generation,
            socket,
            receive_state: ReceiveState::Paused,
            mode: ReceiveMode::Buffered,
            armed_mode: ReceiveMode::Buffered,
            has_direct_ended: false,
            wants_input: true,
            sending: None,
            in_flight: 0,
            is_closing: false,
        });
        ConnectionId { slot, generation }
    }

    /// Returns the connection, or `None` if `id` is stale.
    pub(super) fn get_mut(&mut self, id: ConnectionId) -> Option<&mut Connection> {
        let ConnectionEntry::Used(connection) = self.slots.get_mut(id.slot())? else { return None };
        (connection.generation == id.generation).then_some(connection)
    }

    /// Frees a slot; the socket is closed when the connection is dropped.
    pub(super) fn remove(&mut self, id: ConnectionId) -> Connection {
        let generation = (id.generation + 1) & GENERATION_MASK;
        let slot = &mut self.slots[id.slot as usize];
        let ConnectionEntry::Used(connection) =
            std::mem::replace(slot, ConnectionEntry::Free { generation })
        else {
            panic!("a connection is removed once");
        };
        assert_eq!(connection.generation, id.generation);
        assert_eq!(connection.in_flight, 0);
        self.free.push(id.slot);
        connection
    }

    /// Returns the ids of all open connections.
    pub(super) fn ids(&self) -> Vec<ConnectionId> {
        let id = |(slot, entry): (u32, &ConnectionEntry)| match entry {
            ConnectionEntry::Free { .. } => None,
            ConnectionEntry::Used(used) => Some(ConnectionId { slot, generation: used.generation }),
        };
        (0..).zip(&self.slots).filter_map(id).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn socket() -> OwnedFd {
        std::os::unix::net::UnixStream::pair().unwrap().0.into()
    }

    #[test]
    fn reused_slot_rejects_its_old_id() {
        let mut connections = Connections::default();
        let old = connections.insert(socket().into());
        connections.remove(old);
        let new = connections.insert(socket().into());
        assert_eq!(old.slot(), new.slot());
        assert!(connections.get_mut(old).is_none());
        assert!(connections.get_mut(new).is_some());
        assert_eq!(connections.ids(), [new]);
    }
}
