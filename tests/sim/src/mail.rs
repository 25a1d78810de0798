//! The mail between a node's cores: it takes some time, and a full inbox accepts no more.

use std::collections::VecDeque;
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::Instant;
use gridkv_cluster::replication::Level;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::state::Survey;
use gridkv_cluster::topology::agreement::Via;
use gridkv_cluster::topology::collection::Settled;
use gridkv_cluster::topology::slots::Filled;

use crate::driver::{Call, Mail};

/// Options of the mail.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Longest delay.
    pub delay_max: Duration,
    /// Batches that an inbox holds; more wait at their sender.
    pub capacity: usize,
}

pub(super) enum Item {
    Mail(Mail),
    /// The present state of the cluster.
    State(Box<ClusterState>),
    /// Take no more writes, and report whether there is data, for the survey with this number.
    Survey(usize),
    /// All cores have answered a survey; for the core that speaks for the node.
    Surveyed(Via, Survey),
    /// News of a core for the membership machine; for the core that speaks for the node.
    MemberNews(MemberNews),
    /// A call from another thread.
    Call {
        tag: u64,
        key: Vec<u8>,
        call: Call,
        level: Level,
    },
}

/// News of a core for the membership machine.
pub(super) enum MemberNews {
    /// The core lacks nothing that peers have.
    CaughtUp { core: usize },
    /// The core has filled slots.
    Filled(Vec<Filled>),
    /// The core has compared all its copies in a round of the collection.
    Settled { core: usize, settled: Settled },
}

pub(super) struct Inboxes {
    options: Options,
    rng: Rng,
    /// Queues by receiver and sender; the last sender stands for no core. Each queue keeps its order.
    queues: Vec<Vec<VecDeque<(Instant, Item)>>>,
}

impl Inboxes {
    pub(super) fn new(core_count: usize, options: Options, seed: u64) -> Self {
        let inbox = |_| (0..=core_count).map(|_| VecDeque::new()).collect();
        let queues = (0..core_count).map(inbox).collect();
        Self { options, rng: Rng::with_seed(seed ^ 0x6d61_696c), queues }
    }

    /// Posts an item that is never refused.
    pub(super) fn post(&mut self, now: Instant, (from, to): (usize, usize), item: Item) {
        let delay = self.options.delay_max * self.rng.u32(0..=1_000) / 1_000;
        let queue = &mut self.queues[to][from];
        let latest = queue.back().map_or(Instant::ZERO, |(at, _)| *at);
        queue.push_back((latest.max(now + delay), item));
    }

    pub(super) fn post_from_outside(&mut self, now: Instant, to: usize, item: Item) {
        self.post(now, (self.queues.len(), to), item);
    }

    /// Posts a batch, if there is room.
    pub(super) fn try_post(
        &mut self,
        now: Instant,
        ends: (usize, usize),
        mail: Mail,
    ) -> Result<(), Mail> {
        let waiting: usize = self.queues[ends.1].iter().map(VecDeque::len).sum();
        if waiting >= self.options.capacity {
            return Err(mail);
        }
        self.post(now, ends, Item::Mail(mail));
        Ok(())
    }

    /// The next item that has arrived, with its receiver.
    pub(super) fn take(&mut self, now: Instant) -> Option<(usize, Item)> {
        let fronts = self.queues.iter().enumerate().flat_map(|(to, inbox)| {
            let front = move |(from, queue): (usize, &VecDeque<(Instant, Item)>)| {
                Some((queue.front()?.0, to, from))
            };
            inbox.iter().enumerate().filter_map(front)
        });
        let (at, to, from) = fronts.min()?;
        if at > now {
            return None;
        }
        let (_, item) = self.queues[to][from].pop_front().expect("it was just seen");
        Some((to, item))
    }

    /// Time at which the next item arrives.
    pub(super) fn due_at(&self) -> Option<Instant> {
        self.queues.iter().flatten().filter_map(|queue| queue.front()).map(|(at, _)| *at).min()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queues.iter().flatten().all(VecDeque::is_empty)
    }
}
