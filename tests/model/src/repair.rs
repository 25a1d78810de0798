//! Anti-entropy, read repair and the transfer of heads (M2).

use crate::omission::Omission::*;
use crate::state::{Head, KEY_COUNT, Key, NodeId, Pass, World};

impl World {
    fn merge_head(&mut self, me: NodeId, remote: Head) {
        self.nodes[me].raise_promise(remote.promised);
        let local = self.nodes[me].head;
        if remote.rank() > local.rank() {
            self.replace_head(me, Head { promised: local.promised, ..remote });
        } else {
            self.apply_if_committed(me, remote, local);
        }
    }

    fn can_fetch(&self, me: NodeId, peer: NodeId) -> bool {
        let (view, source) = (self.nodes[me].view, &self.nodes[peer]);
        let are_peers = me != peer && view.replicas().has(me) && view.replicas().has(peer);
        are_peers && source.view.epoch == view.epoch && !source.is_recovering
    }

    pub(crate) fn read_repair(&mut self, me: NodeId, peer: NodeId, key: Key) {
        let record = self.nodes[peer].store[key];
        if self.can_fetch(me, peer) && record.version > self.nodes[me].view.fence {
            self.nodes[me].merge(key, record);
        }
    }

    /// Compares one key, in the pass in progress or else in a new pass with `peer`.
    pub(crate) fn compare_key(&mut self, me: NodeId, peer: NodeId) {
        let new = Pass { peer, next_key: 0 };
        let mut pass = self.nodes[me].pass.take().unwrap_or(new);
        if !self.can_fetch(me, pass.peer) {
            return;
        }
        let needs_head = self.nodes[me].is_recovering || self.nodes[me].view.is_migrating();
        if pass.next_key == 0 && needs_head && !self.omits(NoHeadTransfer) {
            self.merge_head(me, self.nodes[pass.peer].head);
        }
        let record = self.nodes[pass.peer].store[pass.next_key];
        self.nodes[me].merge(pass.next_key, record);
        pass.next_key += 1;
        if pass.next_key < KEY_COUNT {
            self.nodes[me].pass = Some(pass);
        } else {
            self.nodes[me].compared.insert(pass.peer);
        }
    }

    /// Runs a whole pass without interruption.
    pub(crate) fn compare_all(&mut self, me: NodeId, peer: NodeId) {
        self.nodes[me].pass = None;
        (0..KEY_COUNT).for_each(|_| self.compare_key(me, peer));
    }
}
