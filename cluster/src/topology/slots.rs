//! The agreed replica set of each slot, and slot migration towards the target layout.
//!
//! ```text
//!   layout:   1 2 3         4 2 3               4 2 3      from members, weights and zones
//!   slot:     1 2 3  ---->  1 2 3 | 4   ---->   2 3 4      the actual replicas
//!                  a change       4 has backfilled
//! ```
//!
//! The layout defines the target replicas of a slot and may change at any time. Each slot converges
//! on it one step at a time, independently of the others, so reverting a change needs no special
//! handling.
//!
//! # Invariants
//!
//! - The current set is only ever replaced by the next set, and only after the new members have
//!   backfilled the slot: see [`anti_entropy`](crate::anti_entropy).
//! - Every change to a slot starts a new epoch for that slot. Requests from earlier epochs are
//!   rejected.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

use rkyv::{Archive, Deserialize, Serialize};
use smallvec::SmallVec;

use super::layout::Layout;
use super::replica_set::{REPLICA_COUNT_MAX, majority};
use super::{FlushScope, Member, Topology, is_member_set};
use crate::model::NodeId;
use crate::model::token::{SLOT_COUNT, Slot};

/// Sorted member numbers. A topology of a hundred nodes contains thousands of these sets.
pub type NodeSet = SmallVec<[u16; 6]>;

/// Adjacent slots with the same replicas. The sets are sorted by member number.
#[derive(Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct SlotRun {
    /// The last slot of the run.
    pub last: u16,
    /// The epoch in which the run last changed.
    pub epoch: u64,
    /// The current replicas, which hold the full data. A read at level `one` goes to one of them.
    pub current: NodeSet,
    /// The next replicas; empty unless the slots are migrating.
    pub next: NodeSet,
    /// Members of the next set that have backfilled the slots.
    pub backfilled: NodeSet,
}

/// Every topology starts as a clone of the previous one. This implementation copies the sets as
/// bytes, which cloning a [`SmallVec`] does not.
impl Clone for SlotRun {
    fn clone(&self) -> Self {
        Self {
            last: self.last,
            epoch: self.epoch,
            current: NodeSet::from_slice(&self.current),
            next: NodeSet::from_slice(&self.next),
            backfilled: NodeSet::from_slice(&self.backfilled),
        }
    }
}

/// Maximum number of backfilled slot ranges in one topology change.
pub const BACKFILL_COUNT_MAX: usize = 1_024;

/// A range of slots that a member has backfilled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct Backfill {
    /// The first slot.
    pub first: u16,
    /// The last slot.
    pub last: u16,
    /// The epoch of the replica set from which the member backfilled.
    pub epoch: u64,
}

impl SlotRun {
    /// Returns a run that places all slots on one member.
    pub(super) fn all_on(node: u16) -> Self {
        Self {
            last: SLOT_COUNT - 1,
            epoch: 1,
            current: NodeSet::from_slice(&[node]),
            next: NodeSet::new(),
            backfilled: NodeSet::new(),
        }
    }

    /// Returns true while the slots are migrating to the next set. Writes and quorum reads then
    /// need a quorum in both sets.
    pub fn is_migrating(&self) -> bool {
        !self.next.is_empty()
    }

    /// Returns true if the migration in progress already leads towards `target`, so that its
    /// progress can be kept. Returns false if all members of the next set are `gone`, because none
    /// of them would ever backfill the slots.
    fn is_migrating_to(&self, target: &[NodeId], gone: &[u16]) -> bool {
        let is_target = |node: &u16| target.contains(&NodeId(*node));
        let mut added = self.next.iter().filter(|node| !self.current.contains(node));
        let mut dropped = self.current.iter().filter(|node| !self.next.contains(node));
        let has_survivor = self.next.iter().any(|node| !gone.contains(node));
        has_survivor && added.all(is_target) && !dropped.any(is_target)
    }

    /// Returns true if this member is responsible for backfilling the slots. That applies to new
    /// members or, if none is added, to the remaining ones.
    fn must_backfill(&self, node: u16) -> bool {
        let adds_nobody = self.next.iter().all(|it| self.current.contains(it));
        self.next.contains(&node) && (adds_nobody || !self.current.contains(&node))
    }

    /// Returns true if this member has yet to backfill the slots.
    pub(super) fn awaits_backfill(&self, node: u16) -> bool {
        self.must_backfill(node) && !self.backfilled.contains(&node)
    }

    /// Returns true if the next set can become the current set: all new members have backfilled the
    /// slots, including the data of the departing members. Without new members, a majority of the
    /// remaining ones must have backfilled, because a departing member may be part of the quorum of
    /// an acknowledged write (seed 0x5a0bbd).
    fn is_backfilled(&self) -> bool {
        let mut added = self.next.iter().filter(|node| !self.current.contains(node)).peekable();
        if added.peek().is_none() {
            return self.backfilled.len() >= majority(self.next.len());
        }
        added.all(|node| self.backfilled.contains(node))
    }

    fn can_merge(&self, other: &Self) -> bool {
        (self.epoch, &self.current, &self.next, &self.backfilled)
            == (other.epoch, &other.current, &other.next, &other.backfilled)
    }

    /// Returns true if the run is valid in a topology with this epoch and these members.
    pub(super) fn is_valid(&self, epoch: u64, is_member: impl Fn(u16) -> bool) -> bool {
        let sets = [&self.current, &self.next, &self.backfilled];
        let added = self.next.iter().filter(|node| !self.current.contains(node));
        (1..=epoch).contains(&self.epoch)
            && self.last < SLOT_COUNT
            && !self.current.is_empty()
            && sets.iter().all(|set| is_member_set(set, &is_member))
            && sets.iter().all(|set| set.len() < REPLICA_COUNT_MAX)
            && self.current.len() + added.count() <= REPLICA_COUNT_MAX
            && self.backfilled.iter().all(|node| self.next.contains(node))
    }
}

/// Appends a run, merging it into the last one if they are equal.
fn push_run(runs: &mut Vec<SlotRun>, run: SlotRun) {
    match runs.last_mut() {
        Some(previous) if previous.can_merge(&run) => previous.last = run.last,
        _ => runs.push(run),
    }
}

/// Rebuilds the slots of a topology: splits each run at the layout's boundaries and applies
/// `change` to each piece. `change` also receives the index of the original run.
fn rebuild(
    topology: &mut Topology,
    layout: &Layout,
    change: impl Fn(&mut SlotRun, usize, &[NodeId]),
) {
    let mut runs = Vec::with_capacity(topology.slots.len());
    let mut first = 0;
    for (index, run) in topology.slots.iter().enumerate() {
        while first <= run.last {
            let (end, target) = layout.run_at(Slot::new(first).expect("the slot is valid"));
            let mut piece = SlotRun { last: end.min(run.last), ..run.clone() };
            change(&mut piece, index, target);
            first = piece.last + 1;
            push_run(&mut runs, piece);
        }
    }
    topology.slots = runs;
}

impl Topology {
    /// Returns true if each slot has the same replicas, with the same stores, in both topologies. Their epochs
    /// may differ, as they do after a flush. O(n log n) in the number of runs.
    pub(crate) fn has_same_replicas(&self, other: &Self) -> bool {
        let is_same_at = |last: u16| {
            let [own, other] =
                [self, other].map(|it| &it.slots[it.slots.partition_point(|run| run.last < last)]);
            (&own.current, &own.next) == (&other.current, &other.next)
        };
        let has_same_store =
            |own: &Member| other.by_node(own.node()).is_none_or(|it| it.store == own.store);
        self.slots.iter().chain(&other.slots).all(|run| is_same_at(run.last))
            && self.members.iter().all(has_same_store)
    }
}

/// Starts the next migration step towards the layout, in the topology's epoch. `new_stores` lists
/// the members with a new store, which invalidates earlier requests to them. The `renewed` slots
/// start a new epoch in any case.
pub(super) fn plan_migrations(topology: &mut Topology, new_stores: &[u16], renewed: FlushScope) {
    split_runs(topology, renewed.database_slots().map(|it| (it.number(), it.number())));
    let layout = topology.layout();
    let (epoch, leaving) = (topology.epoch, topology.leaving.clone());
    let gone = topology.gone.clone();
    rebuild(topology, &layout, |run, _, target| {
        let next = if run.is_migrating_to(target, &gone) {
            run.next.clone()
        } else {
            layout.next_step(&run.current, target, &leaving).unwrap_or_default()
        };
        let has_new_store =
            new_stores.iter().any(|it| run.current.contains(it) || run.next.contains(it));
        let is_renewed = Slot::new(run.last).is_some_and(|it| renewed.contains(it));
        if run.next != next || has_new_store || is_renewed {
            run.next = next;
            run.epoch = epoch;
            run.backfilled.clear();
        }
    });
}

/// Applies the ranges that members have backfilled. A slot that all its new members have backfilled
/// switches to the next set and starts its next step.
pub(super) fn apply_backfills(topology: &mut Topology, ranges: &[(u16, Backfill)]) {
    let layout = topology.layout();
    let (epoch, leaving) = (topology.epoch, topology.leaving.clone());
    // A backfilled range may start or end inside a run.
    split_runs(topology, ranges.iter().map(|(_, range)| (range.first, range.last)));
    let backfilled = backfilled_by(topology, ranges);
    rebuild(topology, &layout, |run, index, target| {
        let previous_count = run.backfilled.len();
        for node in &backfilled[index] {
            if run.awaits_backfill(*node) {
                run.backfilled.push(*node);
            }
        }
        run.backfilled.sort_unstable();
        if run.backfilled.len() > previous_count && run.is_backfilled() {
            run.current = std::mem::take(&mut run.next);
            run.next = layout.next_step(&run.current, target, &leaving).unwrap_or_default();
            run.backfilled.clear();
            run.epoch = epoch;
        }
    });
}

/// Returns, for each run, the members that have backfilled it. A range counts only if its epoch
/// matches the run's.
fn backfilled_by(topology: &Topology, ranges: &[(u16, Backfill)]) -> Vec<NodeSet> {
    let runs = &topology.slots;
    let mut backfilled = vec![NodeSet::new(); runs.len()];
    for (node, range) in ranges {
        let first = runs.partition_point(|run| run.last < range.first);
        let inside = (first..runs.len()).take_while(|index| runs[*index].last <= range.last);
        for index in inside.filter(|index| runs[*index].epoch == range.epoch) {
            backfilled[index].push(*node);
        }
    }
    backfilled
}

/// Splits runs at the boundaries of `ranges`, each of which is a first and a last slot.
fn split_runs(topology: &mut Topology, ranges: impl Iterator<Item = (u16, u16)>) {
    let ends = ranges.flat_map(|(first, last)| first.checked_sub(1).into_iter().chain([last]));
    let mut ends: Vec<u16> = ends.collect();
    ends.sort_unstable();
    ends.dedup();
    let (mut runs, mut first) = (Vec::with_capacity(topology.slots.len() + ends.len()), 0);
    for run in &topology.slots {
        let from = ends.partition_point(|end| *end < first);
        let to = ends.partition_point(|end| *end < run.last);
        // An inverted range splits nothing.
        let inside = ends.get(from..to).unwrap_or_default().iter().copied();
        runs.extend(inside.chain([run.last]).map(|last| SlotRun { last, ..run.clone() }));
        first = run.last + 1;
    }
    topology.slots = runs;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::Change;
    use crate::topology::tests::{member, topology};

    fn run(current: &[u16], next: &[u16], backfilled: &[u16]) -> SlotRun {
        let [current, next, backfilled] = [current, next, backfilled].map(NodeSet::from_slice);
        SlotRun { last: 9, epoch: 5, current, next, backfilled }
    }

    /// A migration continues as long as it leads towards the target layout.
    #[test]
    fn slot_keeps_its_destination_while_wanted() {
        let moves = run(&[1, 2, 3], &[2, 3, 4], &[]);
        let is_migrating_to = |target: [u16; 3]| moves.is_migrating_to(&target.map(NodeId), &[]);
        assert!(is_migrating_to([4, 2, 3]));
        assert!(is_migrating_to([5, 4, 2]), "there are more steps to come");
        assert!(!is_migrating_to([1, 4, 2]), "the dropped replica is a target again");
        assert!(!is_migrating_to([2, 3, 5]), "the added replica is no longer a target");
        assert!(!run(&[1], &[], &[]).is_migrating_to(&[NodeId(1)], &[]));
    }

    /// A replica is dropped once a quorum of the remaining replicas has all of its data.
    #[test]
    fn replica_is_dropped_after_quorum_backfills() {
        for (next, filled, is_filled) in [
            (&[1][..], &[1][..], true),
            (&[1, 2], &[1], false),
            (&[1, 2], &[1, 2], true),
            (&[1, 2, 3, 4], &[1, 2], false),
            (&[1, 2, 3, 4], &[1, 2, 4], true),
        ] {
            let shrinking = run(&[1, 2, 3, 4, 5], next, filled);
            assert_eq!(shrinking.is_backfilled(), is_filled, "{filled:?}");
        }
        assert!(run(&[1, 2, 3], &[2, 3, 4], &[4]).is_backfilled());
    }

    /// Seed 0x4aca71: a slot was shrinking from two replicas to one when the remaining member died,
    /// and the migration never completed.
    #[test]
    fn slot_never_moves_to_gone_members_only() {
        let two = topology(2, 2);
        let one = two.with(&Change::SetReplicas { count: 1, acks_min: None });
        let is_left_to_second = |run: &SlotRun| run.current[..] == [1, 2] && run.next[..] == [2];
        assert!(one.slots.iter().any(is_left_to_second));
        let removed = one.with(&Change::Remove { id: member(2).id });
        assert!(!removed.slots.iter().any(is_left_to_second), "node 1 keeps its replica");
    }

    /// New members backfill a slot. If none is added, the remaining members do.
    #[test]
    fn new_or_remaining_replicas_backfill_slot() {
        let waits_for =
            |run: SlotRun| (1..=4).filter(|node| run.awaits_backfill(*node)).collect::<Vec<_>>();
        assert_eq!(waits_for(run(&[1, 2, 3], &[2, 3, 4], &[])), [4]);
        assert_eq!(waits_for(run(&[1, 2, 3], &[2, 3], &[])), [2, 3]);
        assert_eq!(waits_for(run(&[1, 2, 3], &[2, 3], &[2])), [3]);
        assert_eq!(waits_for(run(&[1, 2, 3], &[], &[])), [0; 0]);
    }

    /// Returns, for each slot, whether the member is a current replica and whether it has yet to
    /// backfill.
    fn replica_flags(topology: &Topology, node: u16) -> Vec<(bool, bool)> {
        let run_at =
            |slot: u16| &topology.slots[topology.slots.partition_point(|it| it.last < slot)];
        let flags = |run: &SlotRun| (run.current.contains(&node), run.awaits_backfill(node));
        (0..SLOT_COUNT).map(|slot| flags(run_at(slot))).collect()
    }

    #[test]
    #[ignore = "slow"]
    fn only_backfilled_slots_advance() {
        let before = topology(3, 3).with(&Change::Join(member(4)));
        let (node, epoch) = (4, before.epoch);
        let fill = |first, last, epoch| {
            let range = Backfill { first, last, epoch };
            before.apply(&Change::Backfilled(vec![(member(node).id, range)]))
        };
        let at = before.slots.iter().position(|it| it.is_migrating() && it.last > 3).unwrap() + 1;
        let [one, .., other] = &before.slots[at..at + 5] else { panic!("too few runs") };
        assert!(other.last - one.last > 3);
        let known = replica_flags(&before, node);
        let ends = [one.last - 1, one.last, one.last + 1, one.last + 2, other.last, other.last + 1];
        for (first, last) in ends.iter().flat_map(|first| ends.map(|last| (*first, last))) {
            let after = fill(first, last, epoch).unwrap().unwrap_or_else(|| before.clone());
            let expected = known.iter().zip(0..).map(|((is_replica, is_pending), slot)| {
                let is_filled = *is_pending && (first..=last).contains(&slot);
                (*is_replica || is_filled, *is_pending && !is_filled)
            });
            assert!(expected.eq(replica_flags(&after, node)), "{first} to {last}");
            assert_eq!(fill(first, last, epoch - 1), Ok(None), "a stale epoch");
        }
    }

    #[test]
    fn unreachable_slot_state_is_invalid() {
        let most: Vec<u16> = (1..=30).collect();
        let last = SlotRun { last: SLOT_COUNT - 1, ..run(&most, &[1, 2, 30], &[1, 30]) };
        let is_valid = |change: fn(&mut SlotRun)| {
            let mut changed = last.clone();
            change(&mut changed);
            changed.is_valid(5, |node| node <= 31)
        };
        assert!(is_valid(|_| {}));
        let corruptions: [fn(&mut SlotRun); 9] = [
            |it| it.epoch = 0,
            |it| it.epoch = 6,
            |it| it.last += 1,
            |it| it.current.clear(),
            |it| it.current.push(31),
            |it| it.next = NodeSet::from_slice(&[1, 30, 2]),
            |it| it.next = NodeSet::from_slice(&[1, 30, 30]),
            |it| it.next = NodeSet::from_slice(&[1, 30, 32]),
            |it| it.backfilled = NodeSet::from_slice(&[1, 3]),
        ];
        assert_eq!(corruptions.map(is_valid), [false; 9]);
    }

    #[test]
    fn run_bounds_both_replica_sets_together() {
        let nodes: Vec<u16> = (1..=32).collect();
        assert!(run(&nodes[..16], &nodes[15..31], &[]).is_valid(5, |_| true));
        assert!(!run(&nodes[..16], &nodes[16..], &[]).is_valid(5, |_| true));
    }
}
