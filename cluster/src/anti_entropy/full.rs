//! Anti-entropy on a full disk.
//!
//! A replica whose disk is full of tombstones gets room only from garbage collection, which waits until it has
//! the tombstones of its peers, too. So it skips those of keys of which it has no record: they delete nothing here.
//!
//! # Why that is safe
//!
//! A tombstone `T` is collected after a round in which no member accepts an older write of its key. In that round,
//! an older value `V` can reach this node only by a comparison. With three replicas, one has `T`, so `V` can only be
//! on the third. If it is there during this node's comparison, this node fetches it and then compares again with the
//! peer whose tombstones it has skipped; now it has a record, and stores `T`. If `V` is not there, nobody can put it there.
//!
//! With more replicas, `V` could move between two others behind this node's back. There, no tombstone is skipped.

use std::time::Duration;

use super::digest::Stretch;
use super::section::Section;
use super::{AntiEntropy, Versions};
use crate::model::NodeId;
use crate::mutation::Mutation;
use crate::probe;
use crate::time::{Instant, Now};
use crate::wire::message::Reason;

/// A comparison waits for a value that expires within this time, rather than spend the reserve on it.
const EXPIRES_SOON: Duration = Duration::from_secs(60);

impl AntiEntropy {
    /// True when the present comparison may skip tombstones.
    pub(super) fn may_skip_tombstones(&self, versions: &impl Versions) -> bool {
        let section = self.pass.as_ref().map(|(at, _)| &self.sections[*at]);
        let is_small = section.is_some_and(|it| it.is_stable() && it.peers.len() <= 2);
        is_small && !self.is_lacking && versions.is_disk_full()
    }

    /// Skips a tombstone, or a value that is about to expire, if its key has no record here. Returns whether it has.
    pub(super) fn skips(
        &mut self,
        now: Now,
        versions: &impl Versions,
        record: &Mutation<'_>,
    ) -> bool {
        let (Some(view), Some((at, pass))) = (&self.view, &mut self.pass) else { return false };
        if record.value.is_some() && record.expires_at.is_none_or(|at| at > now.wall + EXPIRES_SOON)
        {
            return false;
        }
        let (token, mut is_known) = (view.placement.token(record.key), false);
        versions
            .walk_versions(Stretch { first: token, last: token }, 1, &mut |_, _| is_known = true);
        if !is_known {
            probe!(true, "tombstone skipped on a full disk");
            pass.refusal = Some(Reason::DiskFull);
            let peers = self.sections[*at].peers.iter_mut();
            peers.filter(|it| it.node == pass.peer).for_each(|it| it.has_skipped = true);
        }
        !is_known
    }

    /// Called before a record is merged. Notes if it is an old value, which a skipped tombstone may have deleted.
    pub(super) fn note_old_value(&mut self, record: &Mutation<'_>) {
        let (Some(view), Some((at, pass))) = (&self.view, &self.pass) else { return };
        if record.value.is_some() && record.version <= view.topology.collection.fence() {
            let peers = self.sections[*at].peers.iter_mut();
            peers.filter(|it| it.node == pass.peer).for_each(|it| it.has_sent_old_value = true);
        }
    }
}

impl Section {
    /// Called when a comparison with `node` has succeeded. If it has brought old values, comparisons that skipped
    /// tombstones no longer count.
    pub(super) fn recheck_skipped(&mut self, node: NodeId, now: Instant) {
        let mut peers = self.peers.iter_mut();
        if !peers.any(|it| it.node == node && std::mem::take(&mut it.has_sent_old_value)) {
            return;
        }
        for peer in self.peers.iter_mut().filter(|it| it.node != node) {
            if std::mem::take(&mut peer.has_skipped) {
                (peer.begun_at, peer.due_at) = (None, now);
            }
        }
    }
}
