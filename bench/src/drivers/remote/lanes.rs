//! Queues that assign requests to connections.
//!
//! If every server accepts every key, all connections form one lane. A cluster with routing by slot
//! has one lane per primary. Requests are generated as for a single server and queued in the lane
//! of their key. Hot keys therefore create hot nodes, and pipelined batches stay full.

use std::collections::VecDeque;
use std::time::Instant;

use gridkv_cluster::Slot;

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

/// A `MOVED` or `ASK` redirect.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Redirect {
    pub(super) endpoint: usize,
    /// True if the slot is still migrating, so that the other node serves the key only after
    /// `ASKING`.
    pub(super) is_ask: bool,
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
            self.slot_owners[usize::from(Slot::for_key(generator.key(spec)).number())]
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

    /// Parses a redirect such as `MOVED 3999 127.0.0.1:6381`, and updates the slot map for `MOVED`.
    /// Returns `None` for other errors, and for a node that owned no slot at the start of the
    /// measurement.
    pub(super) fn apply_redirect(&mut self, error: &str, address: &Address) -> Option<Redirect> {
        let mut words = error.split(' ');
        let kind @ ("MOVED" | "ASK") = words.next()? else { return None };
        let is_ask = kind == "ASK";
        let slot: usize = words.next()?.parse().ok()?;
        let owner = self.slot_owners.get_mut(slot)?;
        let (host, port) = words.next()?.rsplit_once(':')?;
        let endpoint = address.find_endpoint(host, port.parse().ok()?)?;
        if !is_ask {
            *owner = u16::try_from(endpoint).ok()?;
        }
        Some(Redirect { endpoint, is_ask })
    }
}
