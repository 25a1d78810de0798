//! The [write order](super::write_order) within a slot of a standalone node.
//!
//! Requests run in order of arrival, except that one which waits for the disk or a lock delays only
//! its own key. While a client has such a data write, its next announcement in the slot is *parked*,
//! and so are its later requests for the slot. In a cluster, replication keeps this order.

use std::collections::{BTreeMap, VecDeque};

use gridkv_cluster::Slot;

use crate::exec::request::{Request, RequestHeader};

/// The ID of a client, and a slot.
pub(super) type ClientSlot = (u64, Slot);

#[derive(Default)]
struct Delayed {
    /// The number of data writes in the disk queue.
    write_count: usize,
    parked: VecDeque<Request>,
}

/// The clients of one core whose data writes are in the disk queue.
#[derive(Default)]
pub(super) struct SlotOrder {
    delayed: BTreeMap<ClientSlot, Delayed>,
    /// The queues whose first request may be able to start.
    ready: VecDeque<ClientSlot>,
    parked_count: usize,
}

/// Returns the queue that a request delays while it waits, if it is a data write.
pub(super) fn delayed_by(request: &Request) -> Option<ClientSlot> {
    request.effects().writes_data().then_some((request.client, request.token.slot()))
}

impl SlotOrder {
    #[inline]
    pub(super) const fn has_parked(&self) -> bool {
        self.parked_count > 0
    }

    pub(super) fn has_work(&self) -> bool {
        !self.ready.is_empty()
    }

    #[inline]
    pub(super) fn must_park(&self, header: &RequestHeader) -> bool {
        let announces = header.command.effects.announces();
        (announces || self.has_parked())
            && (self.delayed.get(&(header.client, header.token.slot())))
                .is_some_and(|it| !it.parked.is_empty() || (announces && it.write_count > 0))
    }

    pub(super) fn park(&mut self, request: Request) {
        self.parked_count += 1;
        let id = (request.client, request.token.slot());
        self.delayed.entry(id).or_default().parked.push_back(request);
    }

    pub(super) fn on_write_queued(&mut self, id: ClientSlot) {
        self.delayed.entry(id).or_default().write_count += 1;
    }

    pub(super) fn on_write_done(&mut self, id: ClientSlot) {
        let delayed = self.delayed.get_mut(&id).expect("a queued write was counted");
        delayed.write_count -= 1;
        match (delayed.write_count, delayed.parked.len()) {
            (0, 0) => drop(self.delayed.remove(&id)),
            (0, _) => self.ready.push_back(id),
            _ => {}
        }
    }

    /// Returns the next parked request that may start.
    pub(super) fn poll(&mut self) -> Option<Request> {
        loop {
            let id = *self.ready.front()?;
            if let Some(Delayed { write_count, parked }) = self.delayed.get_mut(&id) {
                if parked.front().is_some_and(|it| *write_count == 0 || !it.effects().announces()) {
                    self.parked_count -= 1;
                    return parked.pop_front();
                }
                if *write_count == 0 {
                    self.delayed.remove(&id);
                }
            }
            self.ready.pop_front();
        }
    }
}
