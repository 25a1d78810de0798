//! A client that repeatedly scans all keys in the cluster through random nodes.
//!
//! Time passes between the calls of a scan step, so slots can migrate and nodes can fail in
//! between. The calls do not use network frames: a reachable, serving node replies directly from
//! its stores.

use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::quorum::QuorumConfig;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::wire::call::{Call, CallReply};
use gridkv_cluster::{Instant, NodeId, Token};
use gridkv_core::scan::replicated::{Candidate, ReplicatedStep, pending_keys};
use gridkv_storage::backend::Step;

use crate::world::World;
use crate::world::event::Event;
use crate::world::stream::stream;

/// A scan from the first token to the last.
#[derive(Debug)]
pub(crate) struct Scan {
    pub(crate) started_at: Instant,
    pub(crate) completed_at: Instant,
    pub(crate) returned: Vec<Candidate>,
}

/// The state of the scanning client.
pub(crate) struct Scans {
    rng: Rng,
    pub(crate) completed: Vec<Scan>,
    /// The scan in progress, and the token at which its next step starts.
    in_progress: Option<(Scan, Token)>,
    /// The step in progress, and the node that coordinates it.
    step: Option<(usize, ReplicatedStep)>,
}

impl Scans {
    pub(crate) fn new(seed: u64) -> Self {
        Self { rng: stream(seed, "walks"), completed: Vec::new(), in_progress: None, step: None }
    }
}

impl World {
    /// Starts a step, makes one of its calls, or completes it. A failed step is retried, as a real
    /// client would.
    pub(crate) fn advance_scan(&mut self) {
        if !self.clients.is_enabled {
            return;
        }
        // Occasionally model a call that waits for a timeout.
        let millis_max = if self.scans.rng.u8(..16) == 0 { 1_000 } else { 30 };
        let pause = Duration::from_millis(self.scans.rng.u64(1..millis_max));
        self.schedule(pause, Event::Scan);
        let empty = Scan { started_at: self.now, completed_at: self.now, returned: Vec::new() };
        let (mut current, mut from) = self.scans.in_progress.take().unwrap_or((empty, Token::MIN));
        if let Some((node, mut step)) = self.scans.step.take().or_else(|| self.start_step(from)) {
            if let Some((member, call)) = step.poll_call() {
                if let Some(reply) = self.serve_scan_call(node, member, &call) {
                    step.on_reply(member, reply);
                }
                self.scans.step = Some((node, step));
            } else if self.cluster_state(node).is_some_and(|state| !step.is_outdated(state))
                && let Ok((returned, next)) = step.finish(|_| true)
            {
                current.returned.extend(returned);
                let Some((next, _)) = next else {
                    return self.scans.completed.push(Scan { completed_at: self.now, ..current });
                };
                from = next;
            }
        }
        self.scans.in_progress = Some((current, from));
    }

    /// Returns a node's view of the cluster state, or `None` if the node is stopped or paused.
    fn cluster_state(&self, node: usize) -> Option<&ClusterState> {
        self.nodes[node].process.as_ref().filter(|_| !self.nodes[node].is_paused)?.cluster_state()
    }

    fn start_step(&mut self, from: Token) -> Option<(usize, ReplicatedStep)> {
        let node = self.scans.rng.usize(..self.nodes.len());
        let state = self.cluster_state(node)?.clone();
        let quorums = QuorumConfig { write: None, read: None };
        let budget = self.scans.rng.usize(16..512);
        Some((node, ReplicatedStep::by_token(state, quorums, from, budget, |_| true)))
    }

    /// Executes a scan call on `member`. Returns `None` if the member is unreachable or must first
    /// load data from disk.
    fn serve_scan_call(&mut self, caller: usize, member: NodeId, call: &Call) -> Option<CallReply> {
        let &Call::Scan { from, to, budget } = call else { unreachable!("scans use tokens") };
        let (node, _) = self.running().find(|(_, process)| process.node_id() == Some(member))?;
        if self.nodes[node].is_paused || self.network.is_cut(caller, node) {
            return None;
        }
        let now = self.node_now(node);
        let process = self.nodes[node].process.as_mut()?;
        if !process.replications().all(|it| it.can_scan(now)) {
            return Some(CallReply::NotServing);
        }
        let pending = process
            .replications()
            .flat_map(|it| pending_keys(call, it.pending_records()))
            .collect();
        let (from, mut keys) = (Token(from), Vec::new());
        let after_shard = process.shard_range(from).last().next();
        let store = process.store_mut(from);
        match store
            .scan(from, budget as usize, now.wall, &mut |entry| keys.push(entry.key.to_vec()))
        {
            Step::Done(next) => {
                keys.retain(|key| crate::token_of(key).0 <= to);
                let next = next.or(after_shard).map(|it| it.0).filter(|next| *next <= to);
                Some(CallReply::Keys(keys, next, pending))
            }
            Step::Loading(ticket) => {
                store.release(ticket);
                None
            }
        }
    }
}
