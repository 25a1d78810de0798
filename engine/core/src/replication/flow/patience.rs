//! Holds the requests that cannot start because a majority of their replicas is unreachable.
//!
//! They have had no effect, and count towards the core's memory for waiting requests, but not towards
//! its load. Requests for other slots and at other levels are therefore still served.
//!
//! A request whose client leaves loses its patience, wherever it waits. It then fails as it would with a
//! quorum timeout of zero, so a client that closes its connection early is still served by a healthy cluster.
//!
//! # Invariants
//!
//! - A client's requests for a slot start in the order of their arrival.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gridkv_cluster::quorum::{Level, OpError};
use gridkv_cluster::{Instant, Now, Token, probe};
use rustc_hash::FxHashSet;

use crate::error::Error;
use crate::replication::client_order::{OrderingKey, Path};
use crate::replication::request::ReplicatedRequest;
use crate::replication::{QueuedRequest, Replication};
use crate::shard::Shards;

/// The pause between two passes over the waiting requests.
const PASS_INTERVAL: Duration = Duration::from_millis(50);
/// The pause of a pass while too much is in flight.
const OVERLOAD_DELAY: Duration = Duration::from_millis(2);
/// The number of requests that a pass visits in one event loop iteration.
const STEP_COUNT_MAX: usize = 1_024;
/// A departure is remembered for at least this long, in addition to the quorum timeout.
const DEPARTURE_MARGIN: Duration = Duration::from_secs(10);

struct WaitingRequest {
    queued: QueuedRequest,
    path: Path,
    since: Instant,
}

/// The requests that wait for a majority.
#[derive(Default)]
pub(in crate::replication) struct Waiting {
    /// By [`QueuedRequest::number`].
    requests: BTreeMap<u64, WaitingRequest>,
    by_client: BTreeSet<(OrderingKey, u64)>,
    last_number: u64,
    /// True if any slot has no reachable majority.
    pub(in crate::replication) lacks_majority: bool,
    /// True if one waits only for a lower load. New requests must then not take its place.
    pub(in crate::replication) has_ready: bool,
    /// The request at which the pass continues, and when.
    cursor: u64,
    due_at: Instant,
}

impl Waiting {
    pub(in crate::replication) fn count(&self) -> usize {
        self.requests.len()
    }

    #[inline]
    pub(in crate::replication) const fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Returns true if an earlier request of the same client waits for the same slot.
    fn has_predecessor(&self, QueuedRequest { request, number, .. }: &QueuedRequest) -> bool {
        let first = |key| self.by_client.range((key, 0)..(key, *number)).next();
        request.ordering_key().and_then(first).is_some()
    }

    pub(in crate::replication) fn push(
        &mut self,
        since: Instant,
        queued: QueuedRequest,
        path: Path,
    ) {
        probe!(true, "a request waits for a majority");
        self.by_client.extend(queued.request.ordering_key().map(|key| (key, queued.number)));
        self.requests.insert(queued.number, WaitingRequest { queued, path, since });
    }

    fn remove(&mut self, number: u64) -> QueuedRequest {
        let queued = self.requests.remove(&number).expect("the request is waiting").queued;
        if let Some(key) = queued.request.ordering_key() {
            self.by_client.remove(&(key, number));
        }
        queued
    }
}

/// The clients that have left with requests in flight, in a newer and an older generation.
#[derive(Default)]
pub(in crate::replication) struct Departures {
    clients: [FxHashSet<u64>; 2],
    rotated_at: Instant,
}

impl Departures {
    /// Returns true if nobody waits for the result of a request.
    pub(in crate::replication) fn is_abandoned(&self, request: &ReplicatedRequest) -> bool {
        match request {
            ReplicatedRequest::Client { request, .. } => {
                self.clients.iter().any(|it| it.contains(&request.client))
            }
            ReplicatedRequest::Job(job) => !job.is_awaited(),
        }
    }
}

impl Replication {
    /// Records that these connections, of any core of the node, no longer wait for a majority.
    pub fn on_clients_left(&mut self, clients: &[u64]) {
        let Departures { clients: [newer, older], rotated_at } = &mut self.hosts.departures;
        if self.last_event_at > *rotated_at + self.config.quorum_timeout + DEPARTURE_MARGIN {
            (*older, *rotated_at) = (std::mem::take(newer), self.last_event_at);
        }
        newer.extend(clients);
    }

    /// Returns the number of requests that have not started, because they have no majority.
    pub fn waiting_count(&self) -> usize {
        self.waiting.count()
    }

    /// Returns true if this core reaches no majority of the replicas of some slot.
    pub const fn lacks_majority(&self) -> bool {
        self.waiting.lacks_majority
    }

    /// Must follow each change of the coordinator's view.
    pub(in crate::replication) fn check_majorities(&mut self) {
        let Some(view) = self.coordinator.view().filter(|it| it.local.is_some()) else { return };
        let mut runs = view.placement.runs(Token::MIN, Token::MAX);
        self.waiting.lacks_majority =
            runs.any(|it| self.coordinator.check_reachable(it.0, Level::Linearizable).is_err());
    }

    /// Returns true if a request must join the waiting ones.
    #[inline]
    pub(in crate::replication) fn must_wait(&self, queued: &QueuedRequest, path: Path) -> bool {
        (self.waiting.lacks_majority || self.waiting.count() > 0)
            && (self.waiting.has_predecessor(queued) || self.shortfall(queued, path).is_some())
    }

    /// Returns the error of a patient request that cannot reach enough replicas.
    #[cold]
    fn shortfall(&self, queued: &QueuedRequest, path: Path) -> Option<OpError> {
        let token = queued.request.token();
        let level = if path == Path::Leader { Level::Linearizable } else { queued.level };
        let result = match path {
            _ if !self.coordinator.is_patient(token, level, path != Path::Read) => Ok(()),
            Path::Leader if self.may_forward(token) => Ok(()),
            Path::Leader | Path::Write => self.coordinator.check_reachable(token, level),
            Path::Read => self.coordinator.check_readable(token, level),
        };
        result.err().filter(|it| *it != OpError::NoCluster)
    }

    /// Returns true if this core reaches another replica that may have a majority, according to gossip.
    fn may_forward(&self, token: Token) -> bool {
        let (Some(state), Some(view)) = (&self.state, self.coordinator.view()) else {
            return false;
        };
        let replicas = view.placement.replicas(token);
        let live =
            replicas.iter().filter(|it| state.alive.contains(it) && !state.suspected.contains(it));
        live.count() > replicas.len() / 2
            && replicas.iter().any(|it| Some(*it) != view.local && view.reachable.contains(it))
    }

    /// Returns when [`Replication::advance_waiting`] has work next.
    #[inline]
    pub(in crate::replication) fn waiting_deadline(&self) -> Option<Instant> {
        (self.waiting.count() + self.coordinator.overdue_ops().len() > 0)
            .then_some(self.waiting.due_at)
    }

    /// Starts or fails the next requests whose wait is over.
    #[cold]
    pub(in crate::replication) fn advance_waiting(&mut self, now: Now, shards: &mut Shards) {
        self.waiting.has_ready = false;
        for _ in 0..STEP_COUNT_MAX {
            self.drain_coordinator(now, shards);
            let next = self.waiting.requests.range(self.waiting.cursor..).next();
            let Some((&number, WaitingRequest { queued, path, since })) = next else {
                (self.waiting.cursor, self.waiting.due_at) = (0, now.at + PASS_INTERVAL);
                return self.end_abandoned_ops(now, shards);
            };
            self.waiting.cursor = number + 1;
            let shortfall = self.shortfall(queued, *path);
            if self.hosts.departures.is_abandoned(&queued.request)
                || (shortfall.is_some() && now.at >= *since + self.config.quorum_timeout)
            {
                let stats = self.coordinator.stats_mut();
                (stats.started, stats.not_applied) = (stats.started + 1, stats.not_applied + 1);
                let request = self.waiting.remove(number).request;
                let why = shortfall.unwrap_or(OpError::NoLeader);
                self.finish(request, Err(Error::not_applied(why)));
            } else if shortfall.is_none() && !self.waiting.has_predecessor(queued) {
                self.waiting.has_ready = self.is_overloaded();
                if self.waiting.has_ready {
                    (self.waiting.cursor, self.waiting.due_at) = (number, now.at + OVERLOAD_DELAY);
                    return;
                }
                let queued = self.waiting.remove(number);
                self.uncounted.admitted_bytes += queued.request.memory_bytes();
                self.start_request(now, shards, queued);
            }
        }
    }

    /// Also notes for the health check that operations are overdue.
    fn end_abandoned_ops(&mut self, now: Now, shards: &mut Shards) {
        for op in self.coordinator.overdue_ops().collect::<Vec<_>>() {
            let pending = self.pending.get(op);
            if pending.is_some()
                && !self.lacks_majority()
                && !self.coordinator.has_slow_link(now.at)
            {
                self.overdue_at = Some(now.at);
            }
            if pending.is_some_and(|it| self.hosts.departures.is_abandoned(&it.request)) {
                self.coordinator.on_abandoned(now, op);
                self.drain_coordinator(now, shards);
            }
        }
    }
}
