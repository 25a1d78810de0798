//! Queues that assign requests to connections.
//!
//! If every server accepts every key, all connections form one lane. A cluster with routing by slot
//! has one lane per primary. Requests are generated as for a single server and queued in the lane
//! of their key. Hot keys therefore create hot nodes, and pipelined batches stay full.

use std::collections::VecDeque;
use std::time::Instant;

use gridkv_cluster::ClientSlot;

use super::address::Address;
use crate::workload::{Generator, RequestSpec};

#[derive(Default)]
struct Lane {
    /// Connections that can take more requests, longest-waiting first.
    ready: VecDeque<usize>,
    /// Queued requests and their intended start times.
    queued: VecDeque<(RequestSpec, Instant)>,
}

pub(super) struct Lanes {
    /// The endpoint index of each slot; empty unless requests are routed by slot.
    slot_owners: Vec<u16>,
    lanes: Vec<Lane>,
    queued_count: usize,
}

impl Lanes {
    pub(super) fn new(address: &Address) -> Self {
        let lanes = (0..address.lane_count()).map(|_| Lane::default()).collect();
        Self { slot_owners: address.slot_owners.clone(), lanes, queued_count: 0 }
    }

    pub(super) fn lane_count(&self) -> usize {
        self.lanes.len()
    }

    pub(super) const fn queued_count(&self) -> usize {
        self.queued_count
    }

    #[inline]
    pub(super) fn queued_in(&self, lane: usize) -> usize {
        self.lanes[lane].queued.len()
    }

    /// Generates a request and queues it in its lane.
    #[inline]
    pub(super) fn enqueue_next(&mut self, generator: &mut Generator, intended_at: Instant) {
        let spec = generator.next_spec();
        let lane = if self.slot_owners.is_empty() {
            0
        } else {
            self.slot_owners[usize::from(ClientSlot::for_key(generator.key(spec)).number())]
        };
        self.lanes[usize::from(lane)].queued.push_back((spec, intended_at));
        self.queued_count += 1;
    }

    /// Dequeues the oldest request of a lane.
    #[inline]
    pub(super) fn dequeue(&mut self, lane: usize) -> Option<(RequestSpec, Instant)> {
        let request = self.lanes[lane].queued.pop_front()?;
        self.queued_count -= 1;
        Some(request)
    }

    /// Returns the ready queue for `endpoint`. Without routing by slot, all endpoints share one
    /// queue.
    #[inline]
    pub(super) fn ready(&mut self, endpoint: usize) -> &mut VecDeque<usize> {
        &mut self.lanes[if self.slot_owners.is_empty() { 0 } else { endpoint }].ready
    }

    pub(super) fn has_ready(&self) -> bool {
        self.lanes.iter().any(|it| !it.ready.is_empty())
    }

    /// Adds the lane of a new primary, which has no slots yet.
    pub(super) fn add_lane(&mut self) {
        self.lanes.push(Lane::default());
    }

    /// Routes later requests for `slot` to `lane`.
    pub(super) fn assign(&mut self, slot: u16, lane: usize) {
        self.slot_owners[usize::from(slot)] = lane_number(lane);
    }

    /// Moves all slots and queued requests of lane `source` to lane `target`.
    pub(super) fn reassign(&mut self, source: usize, target: usize) {
        for owner in self.slot_owners.iter_mut().filter(|it| usize::from(**it) == source) {
            *owner = lane_number(target);
        }
        let queued = std::mem::take(&mut self.lanes[source].queued);
        self.lanes[target].queued.extend(queued);
    }
}

fn lane_number(lane: usize) -> u16 {
    u16::try_from(lane).expect("the number of primaries is limited")
}
