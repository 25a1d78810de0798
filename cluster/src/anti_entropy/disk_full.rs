//! Anti-entropy on a full disk.
//!
//! A replica whose disk is full of tombstones can free space only through garbage collection, but
//! garbage collection waits until the replica has also stored its peers' tombstones. To break this
//! deadlock, the replica skips tombstones for keys that it has no record of, since they would
//! delete nothing locally.
//!
//! # Correctness
//!
//! A tombstone `T` is collected after a round in which no member accepts an older write to its key.
//! During that round, an older value `V` can reach this node only through anti-entropy. With three
//! replicas, one peer has `T`, so `V` can only be on the other. If `V` is there during this node's
//! comparison, this node fetches it and then repeats the comparison with the peer whose tombstones
//! it skipped. It now has a record for the key and stores `T`. If `V` is not there, no node can put
//! it there.
//!
//! With more than three replicas, `V` could move between two peers unnoticed, so tombstones are
//! never skipped.

use std::time::Duration;

use super::pass::Pass;
use super::section::Section;
use super::{AntiEntropy, Versions};
use crate::model::NodeId;
use crate::model::digest::TokenRange;
use crate::model::mutation::Mutation;
use crate::model::time::{Instant, Now};
use crate::probe;
use crate::quorum::View;
use crate::wire::message::Reason;

/// A value that expires within this time is skipped, so that it does not use up the disk reserve.
const EXPIRY_MARGIN: Duration = Duration::from_secs(60);
/// Skipping is safe with up to three replicas: this node and two peers.
const PEER_COUNT_MAX: usize = 2;

impl AntiEntropy {
    /// Returns true if a comparison of `section` may skip tombstones.
    pub(super) fn may_skip_tombstones(&self, section: &Section, versions: &impl Versions) -> bool {
        let is_safe = section.is_stable() && section.peers.len() <= PEER_COUNT_MAX;
        is_safe && !self.is_incomplete && versions.is_disk_full()
    }

    /// Skips a tombstone, or a value that is about to expire, if this node has no record for its
    /// key. Returns true if the record was skipped.
    pub(super) fn try_skip(
        &mut self,
        now: Now,
        versions: &impl Versions,
        pass: &mut Pass,
        record: &Mutation<'_>,
    ) -> bool {
        let Some(view) = &self.view else { return false };
        let cutoff = now.wall + EXPIRY_MARGIN;
        if record.value.is_some() && record.expires_at.is_none_or(|it| it > cutoff) {
            return false;
        }
        let token = view.placement.token(record.key);
        let range = TokenRange { first: token, last: token };
        let mut has_record = false;
        if versions.scan_versions(range, 1, &mut |_, _| has_record = true).is_err() {
            return false;
        }
        if !has_record {
            probe!(true, "tombstone skipped on a full disk");
            pass.refusal = Some(Reason::DiskFull);
            if let Some(peer) = self.sections[pass.section_index].peer_mut(pass.peer) {
                peer.has_skipped_tombstones = true;
            }
        }
        !has_record
    }
}

impl Section {
    /// Records that `node` sent a value at or below the [fence](crate::topology::gc), which a
    /// skipped tombstone may have deleted. Called before the record is merged.
    pub(super) fn record_old_value(&mut self, node: NodeId, record: &Mutation<'_>, view: &View) {
        let is_old_value = record.value.is_some() && record.version <= view.topology.gc.fence();
        if is_old_value && let Some(peer) = self.peer_mut(node) {
            peer.has_sent_old_value = true;
        }
    }

    /// Invalidates the comparisons that skipped tombstones if `node` sent old values. Called after
    /// a comparison with `node` succeeds.
    pub(super) fn recheck_skipped(&mut self, node: NodeId, now: Instant) {
        let Some(compared) = self.peer_mut(node) else { return };
        if !std::mem::take(&mut compared.has_sent_old_value) {
            return;
        }
        for peer in self.peers.iter_mut().filter(|it| it.node != node) {
            if std::mem::take(&mut peer.has_skipped_tombstones) {
                peer.started_at = None;
                peer.due_at = now;
            }
        }
    }
}
