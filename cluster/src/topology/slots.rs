//! The agreed replicas of each slot, and the way in which slots move to the members that should have them.
//!
//! ```text
//!   layout:     1 2 3           4 2 3                  4 2 3            as members, weights and zones ask
//!   slot:       1 2 3   ---->   1 2 3 | 4    ---->     2 3 4            the actual replicas
//!                    a change           4 has filled it
//! ```
//!
//! The layout says which members should have a slot, and may change at any time. Each slot follows
//! one step at a time, independent of the others, so a reversed change needs no special handling.
//!
//! # Invariants
//!
//! - The present set changes only to the next one, and only after the new members have filled the
//!   slot: see [`anti_entropy`](crate::anti_entropy).
//! - Each change of a slot is a new epoch of the slot: requests from before it are refused.

#![allow(missing_docs, reason = "what rkyv derives beside an enum has none")]

use rkyv::{Archive, Deserialize, Serialize};
use smallvec::SmallVec;

use super::Topology;
use super::layout::Layout;
use crate::model::NodeId;
use crate::token::{SLOT_COUNT, Slot};

/// Numbers of members, in order. A topology of a hundred nodes has thousands of these sets.
pub type Set = SmallVec<[u16; 6]>;

/// Adjacent slots with the same replicas. The sets are in the order of the members' numbers.
#[derive(Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(archived = ArchivedRun, attr(allow(missing_docs, reason = "as in what it archives")))]
pub struct Run {
    /// The last slot of the run.
    pub last: u16,
    /// The epoch since which the run is as it is.
    pub since: u64,
    /// Numbers of the members with whole copies, in order: a read at level `one` asks one of them.
    pub present: Set,
    /// Numbers of the next replicas; empty when the slots do not move.
    pub next: Set,
    /// Members of the next set that have filled the slots.
    pub filled: Set,
}

/// Each topology begins as a copy of the last one. The sets are copied as bytes, which the clone of
/// a [`SmallVec`] does not do.
impl Clone for Run {
    fn clone(&self) -> Self {
        Self {
            last: self.last,
            since: self.since,
            present: Set::from_slice(&self.present),
            next: Set::from_slice(&self.next),
            filled: Set::from_slice(&self.filled),
        }
    }
}

/// Most ranges of filled slots in one change.
pub const FILLED_COUNT_MAX: usize = 1_024;

/// A range of slots that a member has filled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
#[rkyv(archived = ArchivedFilled, attr(allow(missing_docs, reason = "as in what it archives")))]
pub struct Filled {
    /// The first slot.
    pub first: u16,
    /// The last slot.
    pub last: u16,
    /// The epoch since which the slots had the replicas that the member has compared with.
    pub since: u64,
}

impl Run {
    /// All slots on one member.
    pub(super) fn all_on(node: u16) -> Self {
        let (next, filled) = (Set::new(), Set::new());
        Self { last: SLOT_COUNT - 1, since: 1, present: Set::from_slice(&[node]), next, filled }
    }

    /// True while the slots move to the next set: writes need a quorum of both sets.
    #[must_use]
    pub fn is_moving(&self) -> bool {
        !self.next.is_empty()
    }

    /// True when the slots already move towards the wanted replicas, so that the work done is kept.
    /// False when all members of the next set are `gone`: none of them would ever fill the slots.
    fn is_on_its_way(&self, wanted: &[NodeId], gone: &[u16]) -> bool {
        let is_wanted = |node: &u16| wanted.contains(&NodeId(*node));
        let mut come = self.next.iter().filter(|node| !self.present.contains(node));
        let mut go = self.present.iter().filter(|node| !self.next.contains(node));
        let is_there = self.next.iter().any(|node| !gone.contains(node));
        is_there && come.all(is_wanted) && !go.any(is_wanted)
    }

    /// True when the slots need to be filled by this member: by new members or, without any, by
    /// those that stay.
    fn is_filled_by(&self, node: u16) -> bool {
        let nobody_comes = self.next.iter().all(|it| self.present.contains(it));
        self.next.contains(&node) && (nobody_comes || !self.present.contains(&node))
    }

    /// True while this member still has to fill the slots.
    pub(super) fn waits_for(&self, node: u16) -> bool {
        self.is_filled_by(node) && !self.filled.contains(&node)
    }

    /// True when the next set can become the present one: all new members have filled the slots,
    /// with the copies of those that leave. Without new members, a majority of those that stay must
    /// have filled them, since a leaving member may have one of the copies on which an acknowledged
    /// write depends (seed 0x5a0bbd).
    fn is_filled(&self) -> bool {
        let mut come = self.next.iter().filter(|node| !self.present.contains(node)).peekable();
        if come.peek().is_none() {
            return self.filled.len() > self.next.len() / 2;
        }
        come.all(|node| self.filled.contains(node))
    }

    fn is_same(&self, other: &Self) -> bool {
        (self.since, &self.present, &self.next, &self.filled)
            == (other.since, &other.present, &other.next, &other.filled)
    }

    /// True when the run can be part of a topology with these members.
    pub(super) fn is_valid(&self, epoch: u64, is_member: impl Fn(u16) -> bool) -> bool {
        let sets = [&self.present, &self.next, &self.filled];
        (1..=epoch).contains(&self.since)
            && self.last < SLOT_COUNT
            && !self.present.is_empty()
            && sets.iter().all(|set| set.is_sorted_by(|one, next| one < next))
            && sets.iter().all(|set| set.iter().all(|node| is_member(*node)))
            && sets.iter().all(|set| set.len() < super::REPLICA_COUNT_MAX)
            && self.filled.iter().all(|node| self.next.contains(node))
    }
}

/// Appends a run, or extends an equal last one.
fn push(runs: &mut Vec<Run>, run: Run) {
    match runs.last_mut() {
        Some(before) if before.is_same(&run) => before.last = run.last,
        _ => runs.push(run),
    }
}

/// Rebuilds the slots of a topology: cuts each run where the layout changes, and applies `change`
/// to each piece. `change` also gets the index of the run.
fn rebuild(topology: &mut Topology, layout: &Layout, change: impl Fn(&mut Run, usize, &[NodeId])) {
    let mut runs = Vec::with_capacity(topology.slots.len());
    let mut first = 0;
    for (index, run) in topology.slots.iter().enumerate() {
        while first <= run.last {
            let (end, wanted) = layout.run(Slot::new(first).expect("the slot is valid"));
            let mut piece = Run { last: end.min(run.last), ..run.clone() };
            change(&mut piece, index, wanted);
            first = piece.last + 1;
            push(&mut runs, piece);
        }
    }
    topology.slots = runs;
}

/// Moves slots one step towards the layout, in the topology's epoch. `renewed` are members with a
/// new store: earlier requests to them do not count.
pub(super) fn plan(topology: &mut Topology, renewed: &[u16], clears: bool) {
    let layout = topology.layout();
    let (epoch, leaving) = (topology.epoch, topology.leaving.clone());
    let gone = topology.gone.clone();
    rebuild(topology, &layout, |run, _, wanted| {
        let next = if run.is_on_its_way(wanted, &gone) {
            run.next.clone()
        } else {
            layout.step(&run.present, wanted, &leaving).unwrap_or_default()
        };
        let is_renewed = renewed.iter().any(|it| run.present.contains(it) || run.next.contains(it));
        if run.next != next || is_renewed || clears {
            (run.next, run.since) = (next, epoch);
            run.filled.clear();
        }
    });
}

/// Applies ranges that members have filled. Slots that all new members have filled move to them,
/// and take the next step.
pub(super) fn fill(topology: &mut Topology, filled: &[(u16, Filled)]) {
    let layout = topology.layout();
    let (epoch, leaving) = (topology.epoch, topology.leaving.clone());
    // The filled ranges may begin and end within a run.
    cut(topology, filled);
    let told = told_of(topology, filled);
    rebuild(topology, &layout, |run, index, wanted| {
        let known_count = run.filled.len();
        for node in &told[index] {
            if run.waits_for(*node) {
                run.filled.push(*node);
            }
        }
        run.filled.sort_unstable();
        if run.filled.len() > known_count && run.is_filled() {
            run.present = std::mem::take(&mut run.next);
            run.next = layout.step(&run.present, wanted, &leaving).unwrap_or_default();
            run.filled.clear();
            run.since = epoch;
        }
    });
}

/// For each run, the members that have filled it. A range counts only if its epoch is that of the run.
fn told_of(topology: &Topology, filled: &[(u16, Filled)]) -> Vec<Set> {
    let runs = &topology.slots;
    let mut told = vec![Set::new(); runs.len()];
    for (node, range) in filled {
        let first = runs.partition_point(|run| run.last < range.first);
        let inside = (first..runs.len()).take_while(|index| runs[*index].last <= range.last);
        for index in inside.filter(|index| runs[*index].since == range.since) {
            told[index].push(*node);
        }
    }
    told
}

/// Cuts runs at the ends of ranges.
fn cut(topology: &mut Topology, ranges: &[(u16, Filled)]) {
    let mut ends: Vec<u16> = ranges.iter().map(|(_, it)| it.last).collect();
    ends.extend(ranges.iter().filter_map(|(_, it)| it.first.checked_sub(1)));
    ends.sort_unstable();
    ends.dedup();
    let (mut runs, mut first) = (Vec::with_capacity(topology.slots.len() + ends.len()), 0);
    for run in &topology.slots {
        let from = ends.partition_point(|end| *end < first);
        let to = ends.partition_point(|end| *end < run.last);
        // A range whose end lies before its start cuts nothing.
        let inside = ends.get(from..to).unwrap_or_default().iter().copied();
        runs.extend(inside.chain([run.last]).map(|last| Run { last, ..run.clone() }));
        first = run.last + 1;
    }
    topology.slots = runs;
}

#[cfg(test)]
mod tests {
    use super::super::Change;
    use super::super::tests::{member, topology};
    use super::*;

    fn run(present: &[u16], next: &[u16], filled: &[u16]) -> Run {
        let set = Set::from_slice;
        Run { last: 9, since: 5, present: set(present), next: set(next), filled: set(filled) }
    }

    /// A slot goes on to where it moves as long as that is wanted.
    #[test]
    fn slot_keeps_its_destination_while_wanted() {
        let moves = run(&[1, 2, 3], &[2, 3, 4], &[]);
        let is_on_its_way = |wanted: [u16; 3]| moves.is_on_its_way(&wanted.map(NodeId), &[]);
        assert!(is_on_its_way([4, 2, 3]));
        assert!(is_on_its_way([5, 4, 2]), "there are more steps to come");
        assert!(!is_on_its_way([1, 4, 2]), "who goes is wanted again");
        assert!(!is_on_its_way([2, 3, 5]), "who comes is not wanted any more");
        assert!(!run(&[1], &[], &[]).is_on_its_way(&[NodeId(1)], &[]));
    }

    /// A copy is given up once a quorum of the others have all that it may have.
    #[test]
    fn copy_is_dropped_once_a_quorum_covers_it() {
        for (next, filled, is_filled) in [
            (&[1][..], &[1][..], true),
            (&[1, 2], &[1], false),
            (&[1, 2], &[1, 2], true),
            (&[1, 2, 3, 4], &[1, 2], false),
            (&[1, 2, 3, 4], &[1, 2, 4], true),
        ] {
            assert_eq!(run(&[1, 2, 3, 4, 5], next, filled).is_filled(), is_filled, "{filled:?}");
        }
        assert!(run(&[1, 2, 3], &[2, 3, 4], &[4]).is_filled());
    }

    /// Seed 0x4aca71: a slot was to shrink from two copies to one when the member that should keep
    /// the last one died, and the move never ended.
    #[test]
    fn slot_never_moves_to_gone_members_only() {
        let two = topology(2, 2);
        let one = two.after(&Change::Replicas(1, 0)).unwrap().unwrap();
        let is_left_to_second = |run: &Run| run.present[..] == [1, 2] && run.next[..] == [2];
        assert!(one.slots.iter().any(is_left_to_second));
        let removed = one.after(&Change::Remove(member(2).id)).unwrap().unwrap();
        assert!(!removed.slots.iter().any(is_left_to_second), "the first has a copy");
    }

    /// A slot is filled by who comes and where nobody does by who stays.
    #[test]
    fn slot_is_filled_by_newcomers_or_stayers() {
        let waits_for = |run: Run| (1..=4).filter(|node| run.waits_for(*node)).collect::<Vec<_>>();
        assert_eq!(waits_for(run(&[1, 2, 3], &[2, 3, 4], &[])), [4]);
        assert_eq!(waits_for(run(&[1, 2, 3], &[2, 3], &[])), [2, 3]);
        assert_eq!(waits_for(run(&[1, 2, 3], &[2, 3], &[2])), [3]);
        assert_eq!(waits_for(run(&[1, 2, 3], &[], &[])), [0; 0]);
    }

    /// For each slot: does the member have a whole copy, and is the slot moving to it?
    fn copies(topology: &Topology, node: u16) -> Vec<(bool, bool)> {
        let of = |slot: u16| &topology.slots[topology.slots.partition_point(|it| it.last < slot)];
        let copy = |run: &Run| (run.present.contains(&node), run.waits_for(node));
        (0..SLOT_COUNT).map(|slot| copy(of(slot))).collect()
    }

    #[test]
    fn exactly_the_slots_that_were_filled_go_on() {
        let before = topology(3, 3).after(&Change::Join(member(4))).unwrap().unwrap();
        let (node, since) = (4, before.epoch);
        let fill = |first, last, since| {
            before.after(&Change::Fill(vec![(member(node).id, Filled { first, last, since })]))
        };
        let at = before.slots.iter().position(|it| it.is_moving() && it.last > 3).unwrap() + 1;
        let [one, .., other] = &before.slots[at..at + 5] else { panic!("there are many") };
        assert!(other.last - one.last > 3);
        let known = copies(&before, node);
        let ends = [one.last - 1, one.last, one.last + 1, one.last + 2, other.last, other.last + 1];
        for (first, last) in ends.iter().flat_map(|first| ends.map(|last| (*first, last))) {
            let after = fill(first, last, since).unwrap().unwrap_or_else(|| before.clone());
            let expected = known.iter().zip(0..).map(|((has, comes), slot)| {
                let is_filled = *comes && (first..=last).contains(&slot);
                (*has || is_filled, *comes && !is_filled)
            });
            assert!(expected.eq(copies(&after, node)), "{first} to {last}");
            assert_eq!(fill(first, last, since - 1), Ok(None), "it was filled for another move");
        }
    }

    #[test]
    fn unreachable_slot_state_is_invalid() {
        let most: Vec<u16> = (1..=30).collect();
        let last = Run { last: SLOT_COUNT - 1, ..run(&most, &[1, 2, 30], &[1, 30]) };
        let is_valid = |change: fn(&mut Run)| {
            let mut changed = last.clone();
            change(&mut changed);
            changed.is_valid(5, |node| node <= 31)
        };
        assert!(is_valid(|_| {}));
        let faults: [fn(&mut Run); 9] = [
            |it| it.since = 0,
            |it| it.since = 6,
            |it| it.last += 1,
            |it| it.present.clear(),
            |it| it.present.push(31),
            |it| it.next = Set::from_slice(&[1, 30, 2]),
            |it| it.next = Set::from_slice(&[1, 30, 30]),
            |it| it.next = Set::from_slice(&[1, 30, 32]),
            |it| it.filled = Set::from_slice(&[1, 3]),
        ];
        assert_eq!(faults.map(is_valid), [false; 9]);
    }
}
