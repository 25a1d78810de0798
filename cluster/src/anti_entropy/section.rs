//! The unit of comparison: a range of this core's tokens with one set of replicas, and the state of
//! each peer.

use smallvec::SmallVec;

use super::digest::Stretch;
use crate::model::{NodeId, Timestamp};
use crate::replication::{Quorums, View};
use crate::time::Instant;
use crate::token::{ShardRange, Token};
use crate::wire::message::Reason;

/// How much of a peer's copies this node has merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Merged {
    /// Unknown.
    No,
    /// All records of the peer, which may itself have lacked some.
    Behind,
    /// All records of the peer, which had every write that it has acknowledged.
    Whole,
}

/// Another member that has whole copies of a section, or should.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    /// Time of the next comparison.
    pub(super) due_at: Instant,
    /// Records newer than this are asked for first: most of the difference lies there.
    pub(super) newer_than: Timestamp,
    pub(super) merged: Merged,
    /// True when the peer is gone for good.
    pub(super) is_gone: bool,
    /// Time at which the last complete comparison ended.
    pub(super) compared_at: Option<Instant>,
    /// Time at which that comparison began; `None` if the replicas have changed since.
    pub(super) begun_at: Option<Instant>,
    /// Comparisons that have failed in a row.
    pub(super) failed_count: u8,
    /// The reason why this node's store refused a record in the last comparison.
    pub(super) refusal: Option<Reason>,
    /// True when tombstones of this peer were [skipped](super::full).
    pub(super) has_skipped: bool,
    /// True when a value below the fence was fetched from this peer since the last successful comparison.
    pub(super) has_sent_old_value: bool,
}

impl Peer {
    /// True when a complete comparison began at or after this time.
    pub(super) fn is_compared_since(&self, since: Instant) -> bool {
        self.begun_at.is_some_and(|at| at >= since)
    }
}

/// A range of tokens with the same replicas.
#[derive(Clone, Debug)]
pub(super) struct Section {
    pub(super) stretch: Stretch,
    /// See [`ReplicaSet::since`](crate::topology::replica_set::ReplicaSet::since).
    pub(super) since: u64,
    pub(super) peers: SmallVec<[Peer; 4]>,
    /// Number of members without gaps of which at least one has each acknowledged write.
    needed: usize,
    /// True when this node's copies are in the present set.
    pub(super) is_present: bool,
    /// The next replicas of the slots, in order; empty when the slots do not move.
    next: SmallVec<[NodeId; 4]>,
    /// True when old records of a peer that is behind were passed over, since another peer knows which of them were
    /// deleted.
    pub(super) has_passed_over: bool,
}

impl Section {
    /// True when this node has every acknowledged write that still exists anywhere. `is_behind`:
    /// this node itself may lack writes.
    pub(super) fn is_whole(&self, is_behind: bool) -> bool {
        let count = |merged| self.peers.iter().filter(|peer| peer.merged == merged).count();
        let own = usize::from(self.is_present && !is_behind);
        let is_open = |peer: &Peer| peer.merged == Merged::No && !peer.is_gone;
        let has_old = !self.has_passed_over || count(Merged::Whole) > 0;
        own + count(Merged::Whole) >= self.needed || (has_old && !self.peers.iter().any(is_open))
    }

    /// True when this node has filled the section: it is whole, and has merged the copies of all
    /// replicas that leave, which may have the only copies of writes at level `one`.
    pub(super) fn is_filled(&self, is_behind: bool) -> bool {
        let goes = |peer: &&Peer| !self.next.contains(&peer.node) && !peer.is_gone;
        let is_heard = |peer: &Peer| peer.merged != Merged::No;
        self.is_whole(is_behind) && self.peers.iter().filter(goes).all(is_heard)
    }

    /// True when this node has to fill the section before its slots can move: as a new replica or,
    /// without any, as one of the first reachable replicas that stay, up to a majority of them.
    pub(super) fn is_to_be_filled(&self, view: &View) -> bool {
        let comes = |node: &&NodeId| !self.is_peer(**node) && view.own != Some(**node);
        let Some(own) = view.own.filter(|own| self.next.contains(own)) else { return false };
        if !self.is_present {
            return true;
        }
        let stay = self.next.iter().filter(|node| view.reachable.contains(node));
        let mut fill = stay.take(self.next.len() / 2 + 1);
        self.next.iter().find(comes).is_none() && fill.any(|node| *node == own)
    }

    /// True when a peer is left whose store has lost nothing: of old records, it has those that were not deleted.
    pub(super) fn has_sure_peer(&self, view: &View) -> bool {
        self.sure_peers(view).next().is_some()
    }

    /// The peers whose stores are not known to have lost data.
    pub(super) fn sure_peers(&self, view: &View) -> impl Iterator<Item = NodeId> {
        let present = self.peers.iter().filter(|peer| !peer.is_gone).map(|peer| peer.node);
        present.filter(|node| !view.is_behind(*node))
    }

    /// Forgets that peers were merged whose old records were passed over, when nobody else has these records any more.
    pub(super) fn look_again(&mut self, view: &View, now: Instant) {
        if self.has_passed_over && !self.has_sure_peer(view) {
            self.has_passed_over = false;
            for peer in &mut self.peers {
                (peer.merged, peer.due_at) = (Merged::No, now);
            }
        }
    }

    /// True when the slots are not migrating.
    pub(super) fn is_stable(&self) -> bool {
        self.is_present && self.next.is_empty()
    }

    fn is_peer(&self, node: NodeId) -> bool {
        self.peers.iter().any(|peer| peer.node == node)
    }

    /// Takes over the state of the same peers.
    pub(super) fn take_over(&mut self, former: Self) {
        let (is_same, former_has_passed_over) =
            (former.since == self.since, former.has_passed_over);
        if is_same || self.peers.iter().map(|it| it.node).eq(former.peers.iter().map(|it| it.node))
        {
            for (peer, former) in self.peers.iter_mut().zip(former.peers) {
                *peer = Peer { is_gone: peer.is_gone, ..former };
            }
        }
        self.has_passed_over = former_has_passed_over;
        if !is_same {
            for peer in &mut self.peers {
                (peer.merged, peer.begun_at) = (Merged::No, None);
            }
        }
    }
}

impl Section {
    /// True when fewer peers than needed surely lacked nothing: the section counts as whole only
    /// because there are no more.
    pub(super) fn is_unsure(&self) -> bool {
        self.peers.iter().filter(|peer| peer.merged == Merged::Whole).count() < self.needed
    }
}

/// The sections of which this node keeps copies, or will, in order, each of at most `slots_max`
/// slots. All peers start unknown and due at `due_at`.
pub(super) fn sections(
    view: &View,
    shards: &[ShardRange],
    quorums: Quorums,
    slots_max: u16,
    due_at: Instant,
) -> Vec<Section> {
    let Some(own) = view.own else { return Vec::new() };
    let bound = |token| bound(token, slots_max);
    let mut sections: Vec<Section> = Vec::new();
    for shard in shards {
        let mut at = Some(shard.first());
        let begins_at = sections.len();
        while let Some(first) = at.filter(|first| *first <= shard.last()) {
            let last = view.placement.run_end(first).min(shard.last()).min(bound(first));
            at = last.next();
            let set = view.placement.set(first);
            if !set.nodes().contains(&own) {
                continue;
            }
            let mut others: SmallVec<[NodeId; 4]> =
                set.present().iter().copied().filter(|node| *node != own).collect();
            others.sort_unstable();
            let mut next: SmallVec<[NodeId; 4]> = SmallVec::new();
            if set.is_moving() {
                next.extend(set.next());
                next.sort_unstable();
            }
            if let Some(before) = sections[begins_at..].last_mut()
                && before.since == set.since()
                && before.peers.iter().map(|peer| peer.node).eq(others.iter().copied())
                && before.next == next
                && before.stretch.last.next() == Some(first)
                && bound(before.stretch.first) >= last
            {
                before.stretch.last = last;
                continue;
            }
            let count = set.present().len();
            let acknowledged = (count / 2 + 1).min(quorums.to_write(count, 0));
            let peer = |node| Peer {
                node,
                due_at,
                newer_than: Timestamp::ZERO,
                merged: Merged::No,
                is_gone: view.topology.gone.contains(&node.0),
                compared_at: None,
                begun_at: None,
                failed_count: 0,
                refusal: None,
                has_skipped: false,
                has_sent_old_value: false,
            };
            sections.push(Section {
                stretch: Stretch { first, last },
                since: set.since(),
                peers: others.into_iter().map(peer).collect(),
                needed: (count + 1).saturating_sub(acknowledged).max(1),
                is_present: set.present().contains(&own),
                next,
                has_passed_over: false,
            });
        }
    }
    sections
}

/// The last token that a section with token `first` may have.
fn bound(first: Token, slots_max: u16) -> Token {
    let slot = first.slot().number() | (slots_max - 1);
    crate::token::Slot::new(slot).expect("a section ends at a valid slot").last()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::topology::placement::Placement;
    use crate::topology::tests::topology;

    fn view(count: u16, replica_count: u8, own: u16) -> View {
        let topology = topology(count, replica_count);
        let placement = Placement::new(&topology);
        View::new(Arc::new(topology), Arc::new(placement), Some(NodeId(own)))
    }

    #[test]
    fn sections_cover_own_slots_by_replica_set() {
        for (count, replica_count) in [(1, 3), (3, 3), (5, 3), (6, 2), (4, 1)] {
            let view = view(count, replica_count, 1);
            let shards: Vec<ShardRange> = (0..3).map(|shard| ShardRange::new(shard, 3)).collect();
            let sections = sections(&view, &shards, Quorums::default(), 256, Instant::ZERO);
            let mut slot_count = 0;
            for section in &sections {
                let Stretch { first, last } = section.stretch;
                assert!(last.slot().number() - first.slot().number() < 256);
                for slot in first.slot().number()..=last.slot().number() {
                    let token = crate::token::Slot::new(slot).unwrap().first();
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

    /// As many peers are heard as have each acknowledged write among them.
    #[test]
    fn heard_peers_intersect_every_write_quorum() {
        let of_five = |merged: &[Merged]| {
            let shards = [ShardRange::WHOLE];
            let mut section =
                sections(&view(5, 5, 1), &shards, Quorums::default(), 256, Instant::ZERO).remove(0);
            for (peer, merged) in section.peers.iter_mut().zip(merged) {
                peer.merged = *merged;
            }
            section.is_whole(true)
        };
        use Merged::{Behind, No, Whole};
        // Each write is on three of five replicas. This node may be one of them; two peers have it,
        // so one of any three does.
        assert!(!of_five(&[Whole, Whole, No, No]));
        assert!(of_five(&[Whole, Whole, Whole, No]));
        assert!(!of_five(&[Whole, Whole, Behind, No]));
        assert!(of_five(&[Whole, Behind, Behind, Behind]), "there is nothing more to be had");
        let alone =
            sections(&view(1, 3, 1), &[ShardRange::WHOLE], Quorums::default(), 256, Instant::ZERO);
        assert!(alone.iter().all(|it| it.is_whole(true)), "there is nobody else");
    }
}
