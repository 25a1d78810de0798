//! Messages between the cores of a node. Delivery is delayed, and a full inbox rejects new batches.

use std::collections::VecDeque;
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::Instant;
use gridkv_cluster::quorum::Level;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::topology::consensus::ReplyTo;
use gridkv_cluster::topology::gc::GcReport;
use gridkv_cluster::topology::slots::Backfill;
use gridkv_cluster::topology::{FlushScope, Survey};
use gridkv_core::machine::core_forwarding::Mail;

use crate::world::driver::Call;

/// Options for messages between cores.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Maximum delivery delay.
    pub delay_max: Duration,
    /// Number of batches that an inbox holds. Further batches wait at their sender.
    pub capacity: usize,
}

pub(crate) enum Envelope {
    Mail(Mail),
    /// The current cluster state.
    State(Box<ClusterState>),
    /// Stop accepting writes and report whether the core has data. Carries the survey's ID.
    Survey(usize, FlushScope),
    /// All cores have replied to a survey. Sent to the core that runs the membership protocol.
    SurveyResult(ReplyTo, Survey),
    /// An update from a core. Sent to the core that runs the membership protocol.
    MemberUpdate(MemberUpdate),
    /// A call from another thread.
    Call {
        tag: u64,
        key: Vec<u8>,
        call: Call,
        level: Level,
    },
}

/// An update from a core for the membership state machine.
pub(crate) enum MemberUpdate {
    /// The core has caught up with its peers.
    CaughtUp { core: usize },
    /// The core has backfilled slots.
    Backfilled(Vec<Backfill>),
    /// The core has completed anti-entropy for a round of tombstone garbage collection.
    Settled { core: usize, settled: GcReport },
}

/// The inboxes of all cores of a node.
pub(crate) struct Inboxes {
    options: Options,
    rng: Rng,
    /// FIFO queues, indexed by receiver and sender. The last sender index is for items that do not
    /// come from a core.
    queues: Vec<Vec<VecDeque<(Instant, Envelope)>>>,
}

impl Inboxes {
    pub(crate) fn new(core_count: usize, options: Options, seed: u64) -> Self {
        let inbox = |_| (0..=core_count).map(|_| VecDeque::new()).collect();
        let queues = (0..core_count).map(inbox).collect();
        Self { options, rng: Rng::with_seed(seed ^ 0x6d61_696c), queues }
    }

    /// Posts an item regardless of the inbox's capacity.
    pub(crate) fn post(&mut self, now: Instant, from: usize, to: usize, item: Envelope) {
        let delay = self.options.delay_max * self.rng.u32(0..=1_000) / 1_000;
        let queue = &mut self.queues[to][from];
        let latest = queue.back().map_or(Instant::ZERO, |(at, _)| *at);
        queue.push_back((latest.max(now + delay), item));
    }

    pub(super) fn post_from_outside(&mut self, now: Instant, to: usize, item: Envelope) {
        self.post(now, self.queues.len(), to, item);
    }

    /// Posts a batch, or returns it if the inbox is full.
    pub(super) fn try_post(
        &mut self,
        now: Instant,
        from: usize,
        to: usize,
        mail: Mail,
    ) -> Option<Mail> {
        let waiting: usize = self.queues[to].iter().map(VecDeque::len).sum();
        if waiting >= self.options.capacity {
            return Some(mail);
        }
        self.post(now, from, to, Envelope::Mail(mail));
        None
    }

    /// Returns the next item that has arrived, and its receiver.
    pub(crate) fn poll(&mut self, now: Instant) -> Option<(usize, Envelope)> {
        let fronts = self.queues.iter().enumerate().flat_map(|(to, inbox)| {
            let front = move |(from, queue): (usize, &VecDeque<(Instant, Envelope)>)| {
                Some((queue.front()?.0, to, from))
            };
            inbox.iter().enumerate().filter_map(front)
        });
        let (_, to, from) = fronts.min().filter(|(at, ..)| *at <= now)?;
        let (_, item) = self.queues[to][from].pop_front().expect("the queue is not empty");
        Some((to, item))
    }

    /// Returns the arrival time of the next item.
    pub(crate) fn due_at(&self) -> Option<Instant> {
        self.queues.iter().flatten().filter_map(|queue| queue.front()).map(|(at, _)| *at).min()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queues.iter().flatten().all(VecDeque::is_empty)
    }
}
