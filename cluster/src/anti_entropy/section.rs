//! Sections, the unit of anti-entropy. A section is a range of this core's tokens with one replica
//! set, together with the comparison state of each peer.
//!
//! *Old* records are those up to the garbage collection [horizon](super::horizon), whose tombstones
//! may have been purged. The [*fence*](crate::topology::gc) is the version up to which members
//! accept no more writes.

use smallvec::SmallVec;

use crate::model::digest::TokenRange;
use crate::model::time::Instant;
use crate::model::token::{ShardRange, Slot, Token};
use crate::model::{NodeId, Timestamp};
use crate::quorum::{QuorumConfig, View};
use crate::topology::replica_set::majority;
use crate::wire::message::Reason;

/// How much of a peer's data this node has merged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum MergeState {
    /// No comparison with the peer has completed.
    #[default]
    Pending,
    /// All of the peer's records are merged, but the peer may have been incomplete.
    Incomplete,
    /// All of the peer's records are merged, and the peer held every write that it acknowledged.
    Complete,
}

/// Another member of a section's current replica set.
#[derive(Clone, Debug, Default)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    /// Time of the next comparison.
    pub(super) due_at: Instant,
    /// Records newer than this are requested first, because they account for most of the
    /// difference. It is zero unless this node may have missed writes that the peer has.
    pub(super) newer_than: Timestamp,
    pub(super) merged: MergeState,
    /// True if the peer is permanently gone.
    pub(super) is_gone: bool,
    /// End time of the last successful comparison.
    pub(super) compared_at: Option<Instant>,
    /// Start time of that comparison; `None` if the replica set has changed since.
    pub(super) started_at: Option<Instant>,
    /// Number of consecutive failed comparisons.
    pub(super) failed_count: u8,
    /// The reason why the local store rejected a record in the last comparison.
    pub(super) refusal: Option<Reason>,
    /// True if the peer may have omitted corrupt records from the last successful comparison.
    pub(super) has_gaps: bool,
    /// The timestamp of the oldest record that the last successful comparison has [postponed](super::reservations).
    pub(super) postponed: Option<Timestamp>,
    /// True if this peer's tombstones were [skipped](super::disk_full).
    pub(super) has_skipped_tombstones: bool,
    /// True if a value below the fence was fetched from this peer since the last successful
    /// comparison.
    pub(super) has_sent_old_value: bool,
}

impl Peer {
    /// Returns true if this node or the peer was unreachable since their last comparison.
    pub(super) fn has_missed_writes(&self) -> bool {
        self.newer_than > Timestamp::ZERO
    }

    /// Returns true if a successful comparison started at or after `since`.
    pub(super) fn is_compared_since(&self, since: Instant) -> bool {
        self.started_at.is_some_and(|at| at >= since)
    }
}

/// A range of tokens with the same replicas.
#[derive(Clone, Debug)]
pub(super) struct Section {
    pub(super) range: TokenRange,
    /// Epoch in which the replica set last changed.
    pub(super) epoch: u64,
    pub(super) peers: SmallVec<[Peer; 4]>,
    /// Number of complete replicas needed to intersect every write quorum.
    required_count: usize,
    /// True if this node is in the current replica set.
    pub(super) is_replica: bool,
    /// The next replica set, sorted; empty unless the slots are migrating.
    next_replicas: SmallVec<[NodeId; 4]>,
    /// True if old records of a recovering peer were ignored because another peer knows which of
    /// them were deleted.
    pub(super) has_ignored_old: bool,
    /// True if a [stream](super::stream) has found nothing more to read since writes were last missed.
    pub(super) is_surveyed: bool,
}

impl Section {
    /// Returns true if this node has every surviving acknowledged write. `is_recovering` is true if
    /// this node is itself recovering.
    pub(super) fn is_complete(&self, is_recovering: bool) -> bool {
        let local = usize::from(self.is_replica && !is_recovering);
        let is_pending = |peer: &Peer| peer.merged == MergeState::Pending && !peer.is_gone;
        let has_old_records = !self.has_ignored_old || self.complete_peer_count() > 0;
        let is_exhausted = has_old_records && !self.peers.iter().any(is_pending);
        local + self.complete_peer_count() >= self.required_count || is_exhausted
    }

    /// Returns true if the section is complete without counting this node's own store.
    pub(super) fn is_recovered(&self) -> bool {
        self.is_complete(true)
    }

    fn complete_peer_count(&self) -> usize {
        self.peers.iter().filter(|peer| peer.merged == MergeState::Complete).count()
    }

    /// Returns true if this node has backfilled the section: it is complete and has merged from all
    /// departing replicas, which may be the only holders of writes at level `one`.
    pub(super) fn is_backfilled(&self, is_recovering: bool) -> bool {
        let is_departing = |peer: &&Peer| !self.next_replicas.contains(&peer.node) && !peer.is_gone;
        let is_merged = |peer: &Peer| peer.merged != MergeState::Pending;
        self.is_complete(is_recovering) && self.peers.iter().filter(is_departing).all(is_merged)
    }

    /// Returns true if neither a backfill nor this node's recovery is waiting for the section.
    pub(super) fn is_caught_up(&self, view: &View, is_recovering: bool) -> bool {
        if self.needs_backfill(view) {
            self.is_backfilled(is_recovering)
        } else {
            !is_recovering || self.is_recovered()
        }
    }

    /// Returns true if this node must backfill the section before its slots can migrate. That
    /// applies to a new replica or, if none is added, to the first reachable remaining replicas up
    /// to a majority.
    pub(super) fn needs_backfill(&self, view: &View) -> bool {
        let is_arriving = |node: &NodeId| !self.is_peer(*node) && view.local != Some(*node);
        let Some(local) = view.local.filter(|local| self.next_replicas.contains(local)) else {
            return false;
        };
        if !self.is_replica {
            return true;
        }
        let remaining = self.next_replicas.iter().filter(|node| view.reachable.contains(node));
        let mut backfillers = remaining.take(majority(self.next_replicas.len()));
        !self.next_replicas.iter().any(is_arriving) && backfillers.any(|node| *node == local)
    }

    /// Returns true if a peer with an intact store remains. Such a peer holds exactly the old
    /// records that were not deleted.
    pub(super) fn has_intact_peer(&self, view: &View) -> bool {
        self.intact_peers(view).next().is_some()
    }

    /// Returns the peers whose stores are not known to have lost data.
    pub(super) fn intact_peers(&self, view: &View) -> impl Iterator<Item = NodeId> {
        let nodes = self.peers.iter().filter(|peer| !peer.is_gone).map(|peer| peer.node);
        nodes.filter(|node| !view.is_recovering(*node))
    }

    /// Repeats the comparisons if old records were ignored and no intact peer remains to provide
    /// them.
    pub(super) fn retry_comparisons(&mut self, view: &View, now: Instant) {
        if self.has_ignored_old && !self.has_intact_peer(view) {
            self.has_ignored_old = false;
            for peer in &mut self.peers {
                peer.merged = MergeState::Pending;
                peer.due_at = now;
            }
        }
    }

    /// Returns true if this node is a current replica and the slots are not migrating.
    pub(super) fn is_stable(&self) -> bool {
        self.is_replica && self.next_replicas.is_empty()
    }

    pub(super) fn peer_mut(&mut self, node: NodeId) -> Option<&mut Peer> {
        self.peers.iter_mut().find(|peer| peer.node == node)
    }

    pub(super) fn is_peer(&self, node: NodeId) -> bool {
        self.peers.iter().any(|peer| peer.node == node)
    }

    /// Inherits the peer state of the section that this one replaces.
    pub(super) fn inherit_from(&mut self, old: Self, has_same_replicas: bool) {
        let is_same_epoch = old.epoch == self.epoch;
        if is_same_epoch
            || self.peers.iter().map(|it| it.node).eq(old.peers.iter().map(|it| it.node))
        {
            for (peer, old) in self.peers.iter_mut().zip(old.peers) {
                *peer = Peer { is_gone: peer.is_gone, ..old };
            }
        }
        self.has_ignored_old = old.has_ignored_old;
        self.is_surveyed = old.is_surveyed && is_same_epoch;
        if !is_same_epoch {
            for peer in &mut self.peers {
                peer.merged = MergeState::Pending;
                peer.started_at = peer.started_at.filter(|_| has_same_replicas);
            }
        }
    }

    /// Returns true if too few peers were known to be complete, so that the section counts as
    /// complete only because no other peers remain.
    pub(super) fn is_unverified(&self) -> bool {
        self.complete_peer_count() < self.required_count
    }
}

/// Returns, in token order, the sections for which this node is a current or future replica. Each
/// has at most `slots_max` slots, a power of two. All peers start unmerged and due at `due_at`.
pub(super) fn build_sections(
    view: &View,
    shards: &[ShardRange],
    quorums: QuorumConfig,
    slots_max: u16,
    due_at: Instant,
) -> Vec<Section> {
    let Some(local) = view.local else { return Vec::new() };
    let section_limit = |token| section_limit(token, slots_max);
    let mut sections: Vec<Section> = Vec::new();
    for shard in shards {
        let mut cursor = Some(shard.first());
        let shard_start = sections.len();
        while let Some(first) = cursor.filter(|first| *first <= shard.last()) {
            let last = view.placement.run_end(first).min(shard.last()).min(section_limit(first));
            cursor = last.next();
            let set = view.placement.replica_set(first);
            if !set.nodes().contains(&local) {
                continue;
            }
            let mut others: SmallVec<[NodeId; 4]> =
                set.current().iter().copied().filter(|node| *node != local).collect();
            others.sort_unstable();
            let mut next: SmallVec<[NodeId; 4]> = SmallVec::new();
            if set.is_migrating() {
                next.extend(set.next());
                next.sort_unstable();
            }
            let has_same_replicas = |section: &Section| {
                section.epoch == set.epoch()
                    && section.peers.iter().map(|peer| peer.node).eq(others.iter().copied())
                    && section.next_replicas == next
            };
            // Extend the previous section of this shard if it is adjacent and has room.
            if let Some(previous) = sections[shard_start..].last_mut()
                && has_same_replicas(previous)
                && previous.range.last.next() == Some(first)
                && section_limit(previous.range.first) >= last
            {
                previous.range.last = last;
                continue;
            }
            let count = set.current().len();
            // Any N - W + 1 replicas intersect every write quorum W. Consensus writes to a
            // majority even if the configured quorum is larger.
            let write_quorum = majority(count).min(quorums.write_size(count, 0));
            let peer = |node: NodeId| {
                let is_gone = view.topology.gone.contains(&node.0);
                Peer { node, due_at, is_gone, ..Peer::default() }
            };
            sections.push(Section {
                range: TokenRange { first, last },
                epoch: set.epoch(),
                peers: others.into_iter().map(peer).collect(),
                required_count: (count + 1).saturating_sub(write_quorum).max(1),
                is_replica: set.current().contains(&local),
                next_replicas: next,
                has_ignored_old: false,
                is_surveyed: false,
            });
        }
    }
    sections
}

/// Returns the last token of the aligned block of `slots_max` slots that contains `first`.
fn section_limit(first: Token, slots_max: u16) -> Token {
    let slot = first.slot().number() | (slots_max - 1);
    Slot::new(slot).expect("a section ends at a valid slot").last()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::topology::placement::Placement;
    use crate::topology::tests::topology;

    fn view(count: u16, replica_count: u8, local: u16) -> View {
        let topology = topology(count, replica_count);
        let placement = Placement::new(&topology);
        View::new(Arc::new(topology), Arc::new(placement), Some(NodeId(local)))
    }

    #[test]
    fn sections_cover_own_slots_by_replica_set() {
        for (count, replica_count) in [(1, 3), (3, 3), (5, 3), (6, 2), (4, 1)] {
            let view = view(count, replica_count, 1);
            let shards: Vec<ShardRange> = (0..3).map(|shard| ShardRange::new(shard, 3)).collect();
            let sections =
                build_sections(&view, &shards, QuorumConfig::default(), 256, Instant::ZERO);
            let mut slot_count = 0;
            for section in &sections {
                let TokenRange { first, last } = section.range;
                assert!(last.slot().number() - first.slot().number() < 256);
                for slot in first.slot().number()..=last.slot().number() {
                    let token = Slot::new(slot).unwrap().first();
                    let set = view.placement.replicas(token);
                    let others = set.iter().filter(|node| **node != NodeId(1)).count();
                    assert!(section.peers.iter().all(|peer| set.contains(&peer.node)));
                    assert_eq!(section.peers.len(), others);
                    slot_count += 1;
                }
            }
            let share = view.placement.share(NodeId(1)) * 16_384.0;
            assert_eq!(slot_count, share.round() as u32, "{count} members");
        }
    }

    /// A section is complete once the merged peers together hold every acknowledged write.
    #[test]
    fn merged_peers_intersect_every_write_quorum() {
        let sections = |view: View| {
            build_sections(&view, &[ShardRange::WHOLE], QuorumConfig::default(), 256, Instant::ZERO)
        };
        let is_complete = |merged: &[MergeState]| {
            let mut section = sections(view(5, 5, 1)).remove(0);
            for (peer, merged) in section.peers.iter_mut().zip(merged) {
                peer.merged = *merged;
            }
            section.is_recovered()
        };
        use MergeState::{Complete, Incomplete, Pending};
        // Each write is on three of five replicas. This node may be one of them, so at least two of
        // its four peers have the write, and any three peers include one of those.
        assert!(!is_complete(&[Complete, Complete, Pending, Pending]));
        assert!(is_complete(&[Complete, Complete, Complete, Pending]));
        assert!(!is_complete(&[Complete, Complete, Incomplete, Pending]));
        assert!(is_complete(&[Complete, Incomplete, Incomplete, Incomplete]), "no peer is left");
        assert!(sections(view(1, 3, 1)).iter().all(Section::is_recovered), "there are no peers");
    }
}
