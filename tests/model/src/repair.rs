//! Catch-up, anti-entropy and read repair. All of them merge records by version, so a store may be
//! ahead of its head, and may hold part of a chosen batch.
//!
//! - **A1.** A replica ignores `Chosen` up to its applied number, and applies the next number. It
//!   only merges the records of later batches. Like every message, `Chosen` is valid only in the
//!   epoch of the term that sent it, so catch-up from the sync log does not cross epochs.
//! - **A2.** A pass first notes the applied batch of a peer as its *target*, and then merges the
//!   peer's records key by key. A `Chosen` that directly follows the target becomes the target. The
//!   peer is in the same epoch and not recovering. It may be the new replica of a migration, which
//!   can be the only survivor that has applied the last batch.
//! - **A3.** At the end of *every* pass, a head that is behind the target advances to it, even if
//!   the replica knew of no gap. Otherwise it could replay old batches over purged tombstones.
//! - **A4.** A candidate or leader whose head advances by A1 or A3 gives up its term.

use crate::history::Milestone;
use crate::omission::Omission::*;
use crate::state::{Batch, KEY_COUNT, Key, NodeId, Pass, Term, World};

impl World {
    /// A1.
    pub(crate) fn on_chosen(&mut self, me: NodeId, batch: Batch) {
        let next = self.nodes[me].head.applied.number + 1;
        if batch.id.number == next {
            self.apply(me, batch);
            self.nodes[me].leader = None;
        } else if batch.id.number > next {
            batch.keys.iter().for_each(|key| self.merge_out_of_order(me, key, batch.record()));
            if let Some(pass) = &mut self.nodes[me].pass
                && pass.target.number + 1 == batch.id.number
            {
                pass.target = batch.id;
            }
        }
    }

    fn can_fetch(&self, me: NodeId, peer: NodeId) -> bool {
        let (view, source) = (self.nodes[me].view, &self.nodes[peer]);
        let sources = if self.omits(NoPassWithNewReplica) { view.current } else { view.replicas() };
        let are_peers = me != peer && view.replicas().has(me) && sources.has(peer);
        are_peers && source.view.epoch == view.epoch && !source.is_recovering
    }

    pub(crate) fn read_repair(&mut self, me: NodeId, peer: NodeId, key: Key) {
        let record = self.nodes[peer].store[key];
        if self.can_fetch(me, peer) && record.version > self.nodes[me].view.fence {
            self.merge_out_of_order(me, key, record);
        }
    }

    /// A2. Compares one key, in the pass in progress or else in a new pass with `peer`.
    pub(crate) fn compare_key(&mut self, me: NodeId, peer: NodeId) {
        let new = Pass { peer, next_key: 0, target: self.nodes[peer].head.applied };
        let mut pass = self.nodes[me].pass.take().unwrap_or(new);
        if !self.can_fetch(me, pass.peer) {
            return;
        }
        self.merge_out_of_order(me, pass.next_key, self.nodes[pass.peer].store[pass.next_key]);
        pass.next_key += 1;
        if pass.next_key < KEY_COUNT {
            self.nodes[me].pass = Some(pass);
        } else {
            self.finish_pass(me, pass);
        }
    }

    /// Runs a whole pass without interruption.
    pub(crate) fn compare_all(&mut self, me: NodeId, peer: NodeId) {
        self.nodes[me].pass = None;
        (0..KEY_COUNT).for_each(|_| self.compare_key(me, peer));
    }

    /// A3.
    fn finish_pass(&mut self, me: NodeId, pass: Pass) {
        let peer = self.nodes[pass.peer].head;
        let target = if self.omits(MarkFromPeer) { peer.applied } else { pass.target };
        if target.number > self.nodes[me].head.applied.number && !self.omits(PassKeepsHead) {
            self.nodes[me].advance(target);
            self.nodes[me].leader = None;
            self.history.reach(Milestone::GapClosedByPass, true);
        }
        self.nodes[me].compared.insert(pass.peer);
        self.nodes[me].has_seen_term |= peer.promised != Term::default();
    }
}
