//! A tap on the links between nodes that pairs each reply with its request during the fault phase.
//!
//! Many replica bugs become visible to a client only in combination with two or three other faults,
//! once in millions of runs. The tap lets properties check each individual reply against the
//! replica that sent it.

use std::collections::{BTreeMap, BTreeSet};

use gridkv_cluster::quorum::split_request_id;
use gridkv_cluster::wire::message::{
    self, Message, PeerRequest, PeerRequestKind, Reply, ReplyKind, RequestId,
};
use gridkv_cluster::{Instant, Mutation, Version};

use super::{recovering_members_do_not_vote, rejected_repairs_are_retried};
use crate::clients::key_index;
use crate::network::ConnectionId;
use crate::world::World;

/// A request for a key, and the state of the replica when the request arrived.
#[derive(Clone, Copy, Debug)]
pub(super) struct TappedRequest {
    pub(super) request: PeerRequest,
    pub(super) key: usize,
    pub(super) version: Version,
    pub(super) arrived_at: Instant,
    pub(super) replica: usize,
    /// Identifies the replica's process. It increases with each restart.
    pub(super) run: u64,
    pub(super) store: u64,
    /// The replica's topology epoch, or 0 if it had no topology.
    pub(super) epoch: u64,
}

/// The requests and replies observed so far.
#[derive(Default)]
pub(crate) struct Tap {
    requests: BTreeMap<(ConnectionId, RequestId), TappedRequest>,
    /// Reads and writes that replicas have replied to, by coordinator and key.
    pub(super) replied: BTreeMap<(usize, usize), Vec<TappedRequest>>,
    /// The newest acknowledged write, by replica and key.
    pub(super) confirmed: BTreeMap<(usize, usize), TappedRequest>,
    /// The latest promise of each replica.
    pub(super) promised: BTreeMap<usize, TappedRequest>,
    /// The newest version sent, by replica and key.
    newest: BTreeMap<(usize, usize), Version>,
    /// Catch-up writes that a peer rejects in the current frame.
    refused: Vec<TappedRequest>,
    /// The peers that have replied to an anti-entropy request, by node and store.
    pub(super) synced_peers: BTreeMap<(usize, u64), BTreeSet<usize>>,
}

impl World {
    /// Records the messages of a frame that is about to be delivered.
    pub(crate) fn tap(&mut self, conn: ConnectionId, messages: &[u8]) {
        if !self.injector.is_enabled() {
            return;
        }
        for message in message::read(messages).flatten() {
            match message {
                Message::PeerRequest(request, mutation) => {
                    self.tap_request(conn, request, &mutation);
                }
                Message::Reply(reply, _) => self.tap_reply(conn, reply),
            }
        }
    }

    fn tap_request(&mut self, conn: ConnectionId, request: PeerRequest, mutation: &Mutation<'_>) {
        let Some(key) = key_index(mutation.key) else { return };
        let request = PeerRequest { kind: request.kind.base_kind(), ..request };
        let (replica, version) = (conn.acceptor.node, mutation.version);
        let node = &self.nodes[replica];
        let topology = node.process.as_ref().and_then(|process| process.topology());
        let (run, store, epoch) = (node.run, node.store_id, topology.map_or(0, |it| it.epoch));
        let arrived_at = self.now;
        let tapped =
            TappedRequest { request, key, version, arrived_at, replica, run, store, epoch };
        self.monitor.tap.requests.insert((conn, request.id), tapped);
        if request.kind == PeerRequestKind::Write {
            let newest = self.monitor.tap.newest.entry((replica, key)).or_default();
            *newest = version.max(*newest);
            if version < *newest {
                self.arm_power_cut(replica);
            }
        }
    }

    fn tap_reply(&mut self, conn: ConnectionId, reply: Reply) {
        let (from, to) = (conn.initiator.node, conn.acceptor.node);
        let tap = &mut self.monitor.tap;
        if matches!(reply.kind, ReplyKind::Compared { .. }) {
            tap.synced_peers.entry((from, self.nodes[from].store_id)).or_default().insert(to);
        }
        let Some(tapped) = tap.requests.get(&(conn, reply.id)).copied() else { return };
        if matches!(reply.kind, ReplyKind::Written { .. } | ReplyKind::Found { .. }) {
            tap.replied.entry((from, tapped.key)).or_default().push(tapped);
        }
        if matches!(reply.kind, ReplyKind::Written { .. } | ReplyKind::Accepted) {
            let latest = tap.confirmed.entry((tapped.replica, tapped.key)).or_insert(tapped);
            if latest.version < tapped.version {
                *latest = tapped;
            }
        }
        if matches!(reply.kind, ReplyKind::Promised { .. } | ReplyKind::PromisedBrief { .. }) {
            tap.promised.insert(tapped.replica, tapped);
        }
        match reply.kind {
            ReplyKind::Found { .. }
            | ReplyKind::Promised { .. }
            | ReplyKind::PromisedBrief { .. }
            | ReplyKind::Accepted => {
                recovering_members_do_not_vote::check(self, &tapped);
            }
            // Exclude the repair of a lease holder. It has a different attempt number and is sent
            // only once.
            ReplyKind::Refused { .. }
                if tapped.request.kind == PeerRequestKind::Repair
                    && reply.id != 0
                    && split_request_id(reply.id).1 == 0 =>
            {
                self.monitor.tap.refused.push(tapped);
            }
            _ => {}
        }
    }

    /// Checks the coordinator's state after it has processed the last tapped frame.
    pub(crate) fn end_tap(&mut self, coordinator: usize) {
        for tapped in std::mem::take(&mut self.monitor.tap.refused) {
            rejected_repairs_are_retried::check(self, coordinator, &tapped);
        }
    }
}
