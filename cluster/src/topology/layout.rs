//! The target placement of replicas: consistent hashing with virtual nodes.
//!
//! A member has as many virtual nodes on the token ring as its weight. A slot's replicas are the
//! first distinct members found clockwise from its first token, preferring members in zones that
//! have no replica yet (Karger et al., 1997; DeCandia et al., "Dynamo", 2007, section 6.2).
//!
//! Virtual nodes are positioned by hashing, so adding or removing a member does not move the
//! others. With only one virtual node per member, hashing would distribute the load very unevenly.
//! In that case the positions are evenly spaced, and all of them shift when membership changes.
//!
//! # Invariants
//!
//! - The layout depends only on the members, weights, zones, replication factor and protocol
//!   version, so it is the same on every node.
//! - A slot's replicas are distinct members. Their number is the replication factor, or the member
//!   count if that is smaller.
//! - If a slot's current replicas are in distinct zones and its target replicas are in distinct
//!   zones, the same holds after every intermediate step.

use std::sync::{Arc, OnceLock};

use smallvec::SmallVec;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::replica_set::Replicas;
use super::slots::NodeSet;
use super::{Member, Topology};
use crate::model::NodeId;
use crate::model::token::{SLOT_COUNT, Slot, Token};
use crate::wire::VERSION_EVEN_RANGES;

/// A cached layout with a hash of its inputs. A layout takes a millisecond to compute for a hundred
/// members, and backfill progress does not change it. The cache is ignored when topologies are
/// compared.
#[derive(Clone, Debug, Default)]
pub(super) struct CachedLayout(OnceLock<(u64, Arc<Layout>)>);

impl PartialEq for CachedLayout {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for CachedLayout {}

impl Topology {
    /// Returns the layout of this topology, computing it on first use.
    pub(super) fn layout(&self) -> Arc<Layout> {
        let input_hash = hash_inputs(self);
        let (cached_hash, layout) =
            self.cached_layout.0.get_or_init(|| (input_hash, Arc::new(Layout::new(self))));
        // The fields of a topology are public, so they may have changed since the first use.
        if *cached_hash == input_hash { Arc::clone(layout) } else { Arc::new(Layout::new(self)) }
    }

    /// Returns the members that are not leaving, with their indexes.
    fn ring_members(&self) -> impl Iterator<Item = (usize, &Member)> {
        self.members.iter().enumerate().filter(|(_, member)| !self.leaving.contains(&member.node))
    }

    /// Returns true if each member owns one evenly sized range instead of hashed positions. The
    /// change that raises the protocol version does not migrate slots for this, because a member
    /// running the older version may compute it; the next change does.
    fn has_even_ranges(&self) -> bool {
        self.version >= VERSION_EVEN_RANGES
            && self.ring_members().all(|(_, member)| member.weight == 1)
    }

    /// Drops a cached layout that belongs to an earlier topology.
    pub(super) fn drop_stale_layout(&mut self) {
        if self.cached_layout.0.get().is_some_and(|(hash, _)| *hash != hash_inputs(self)) {
            self.cached_layout = CachedLayout::default();
        }
    }
}

fn hash_inputs(topology: &Topology) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(&[topology.replica_count]);
    hash.update(&topology.version.to_le_bytes());
    for member in &topology.members {
        hash.update(&member.ring_seed.to_le_bytes());
        hash.update(&member.node.to_le_bytes());
        hash.update(&member.weight.to_le_bytes());
        hash.update(&[u8::from(topology.leaving.contains(&member.node))]);
        hash.update(&xxh3_64(member.zone.as_bytes()).to_le_bytes());
    }
    hash.digest()
}

/// A virtual node on the ring.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    token: Token,
    member_index: usize,
}

/// The target replicas for each run of slots.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    /// The last slot of each run, with its replicas in preference order.
    runs: Vec<(u16, Replicas)>,
    /// Node number and zone name hash of each member that has a zone, sorted by number.
    zones: Vec<(u16, u64)>,
}

impl Layout {
    /// Computes the layout for the members that are not leaving.
    pub(super) fn new(topology: &Topology) -> Self {
        let mut positions = if topology.has_even_ranges() {
            even_positions(topology)
        } else {
            hashed_positions(topology)
        };
        // A member whose replacement was cancelled has the same positions as its intended
        // successor.
        positions.sort_unstable();
        let member_count = topology.members.len() - topology.leaving.len();
        let replica_count = usize::from(topology.replica_count).min(member_count);
        let mut layout = Self { runs: Vec::new(), zones: zone_hashes(topology) };
        if positions.is_empty() {
            layout.runs.push((SLOT_COUNT - 1, Replicas::new()));
            return layout;
        }
        // A slot's replicas are chosen starting from the first position at or after its first
        // token.
        let mut next = 0;
        for start in 0..positions.len() {
            let end = positions[start].token.slot().number();
            if end >= next {
                layout.push(end, preference_list(topology, &positions, start, replica_count));
                next = end + 1;
            }
        }
        // The remaining slots wrap around to the first position.
        if next < SLOT_COUNT {
            layout.push(SLOT_COUNT - 1, preference_list(topology, &positions, 0, replica_count));
        }
        layout
    }

    /// Appends a run, or extends the previous one if it has the same replicas.
    fn push(&mut self, last: u16, replicas: Replicas) {
        match self.runs.last_mut() {
            Some((end, previous)) if *previous == replicas => *end = last,
            _ => self.runs.push((last, replicas)),
        }
    }

    /// Returns the last slot of the run that contains `slot`, and the run's target replicas.
    pub(super) fn run_at(&self, slot: Slot) -> (u16, &Replicas) {
        let index = self.runs.partition_point(|(last, _)| *last < slot.number());
        let (last, replicas) = &self.runs[index];
        (*last, replicas)
    }
}

/// Returns the hashed ring positions of the members that are not leaving.
fn hashed_positions(topology: &Topology) -> Vec<Position> {
    let mut positions = Vec::new();
    for (member_index, member) in topology.ring_members() {
        for number in 0..u64::from(member.weight) {
            let seed = [member.ring_seed.to_le_bytes(), number.to_le_bytes()];
            positions.push(Position { token: Token(xxh3_64(seed.as_flattened())), member_index });
        }
    }
    positions
}

/// Returns one evenly spaced ring position per member that is not leaving. The members of each zone
/// are spread around the ring, because a zone may hold a replica of every slot.
fn even_positions(topology: &Topology) -> Vec<Position> {
    let mut members: Vec<_> = topology.ring_members().collect();
    // A replacement inherits its predecessor's seed, and therefore its range.
    members.sort_by_key(|(_, member)| (&member.zone, member.ring_seed));
    let range_end = |rank: usize, count: usize| {
        let end = ((rank as u128 + 1) << u64::BITS) / count as u128 - 1;
        Token(u64::try_from(end).expect("the rank is below the count"))
    };
    let mut positions = Vec::new();
    for zone in members.chunk_by(|(_, a), (_, b)| a.zone == b.zone) {
        for (rank, &(member_index, _)) in zone.iter().enumerate() {
            // The midpoint of the member's range if the ring were divided among its zone only.
            positions.push(Position { token: range_end(2 * rank, 2 * zone.len()), member_index });
        }
    }
    // The sort is stable, so zones of equal size alternate.
    positions.sort_by_key(|position| position.token);
    for (rank, position) in positions.iter_mut().enumerate() {
        position.token = range_end(rank, members.len());
    }
    positions
}

/// Chooses the replicas for slots whose first ring position is `positions[start]`.
fn preference_list(
    topology: &Topology,
    positions: &[Position],
    start: usize,
    replica_count: usize,
) -> Replicas {
    let mut visited: SmallVec<[usize; 8]> = SmallVec::new();
    let mut chosen: SmallVec<[usize; 5]> = SmallVec::new();
    let member_count = topology.members.len() - topology.leaving.len();
    let zone = |index: usize| &topology.members[index].zone;
    for step in 0..positions.len() {
        let index = positions[(start + step) % positions.len()].member_index;
        if visited.contains(&index) {
            continue;
        }
        visited.push(index);
        // Members without a zone name never share a zone.
        let is_new_zone = chosen.iter().all(|it| zone(*it).is_empty() || zone(*it) != zone(index));
        if is_new_zone {
            chosen.push(index);
        }
        if chosen.len() == replica_count || visited.len() == member_count {
            break;
        }
    }
    // With too few zones, add the skipped members in ring order.
    for index in visited {
        if chosen.len() == replica_count {
            break;
        }
        if !chosen.contains(&index) {
            chosen.push(index);
        }
    }
    assert_eq!(chosen.len(), replica_count);
    chosen.into_iter().map(|index| topology.members[index].node()).collect()
}

/// Returns the zones that constrain slot migration.
fn zone_hashes(topology: &Topology) -> Vec<(u16, u64)> {
    let members = topology.members.iter().filter(|member| !member.zone.is_empty());
    members.map(|member| (member.node, xxh3_64(member.zone.as_bytes()))).collect()
}

impl Layout {
    /// Returns true if two members are in the same zone. Members without a zone name never are.
    fn share_zone(&self, a: u16, b: u16) -> bool {
        let zone = |node: u16| {
            let index = self.zones.binary_search_by_key(&node, |(key, _)| *key).ok()?;
            Some(self.zones[index].1)
        };
        zone(a).is_some_and(|hash| zone(b) == Some(hash))
    }

    /// Returns the next replica set on the way from `current` to `target`, with one replica
    /// replaced, added or removed. Returns `None` if the target is reached. Single steps keep a
    /// majority of the current set close to a majority of the next set.
    pub(super) fn next_step(
        &self,
        current: &[u16],
        target: &[NodeId],
        leaving: &[u16],
    ) -> Option<NodeSet> {
        let surplus = || current.iter().copied().filter(|node| !target.contains(&NodeId(*node)));
        let missing = || target.iter().map(|node| node.0).filter(|node| !current.contains(node));
        // Members that are leaving the cluster are removed first.
        let (added, removed) = match surplus().find(|node| leaving.contains(node)) {
            Some(removed) => {
                let remaining = || current.iter().filter(|node| **node != removed);
                let has_distinct_zone =
                    |node: &u16| remaining().all(|it| !self.share_zone(*it, *node));
                // An over-replicated slot does not need an immediate replacement.
                let fallback = if current.len() > target.len() { None } else { missing().next() };
                (missing().find(has_distinct_zone).or(fallback), Some(removed))
            }
            None => {
                let added = missing().next();
                let in_same_zone = |added| surplus().find(|node| self.share_zone(*node, added));
                (added, added.and_then(in_same_zone).or_else(|| surplus().next()))
            }
        };
        if added.is_none() && removed.is_none() {
            return None;
        }
        let remaining = current.iter().copied().filter(|node| Some(*node) != removed);
        let mut next: NodeSet = remaining.chain(added).collect();
        next.sort_unstable();
        // Keep the last replica until another member can take it over.
        if next.is_empty() { None } else { Some(next) }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;
    use crate::topology::Change;
    use crate::topology::placement::Placement;
    use crate::topology::slots;
    use crate::topology::tests::{join, member, migrations, rebalanced};
    use crate::wire::VERSION;

    fn steps(mut current: Vec<u16>, target: &[u16], leaving: &[u16]) -> Vec<Vec<u16>> {
        // The tens digit of a member's number is its zone. Members below 10 have no zone.
        let zones = (10..100).map(|node| (node, u64::from(node / 10))).collect();
        let layout = Layout { runs: Vec::new(), zones };
        let target: Vec<NodeId> = target.iter().map(|node| NodeId(*node)).collect();
        let mut steps = Vec::new();
        while let Some(next) = layout.next_step(&current, &target, leaving) {
            assert!(steps.len() < 20, "the migration terminates");
            steps.push(next.to_vec());
            current = next.to_vec();
        }
        steps
    }

    #[test]
    fn replica_set_changes_one_member_per_step() {
        assert_eq!(steps(vec![1, 2, 3], &[3, 1, 2], &[]), Vec::<Vec<u16>>::new());
        assert_eq!(steps(vec![1], &[1, 2, 3], &[]), [vec![1, 2], vec![1, 2, 3]]);
        assert_eq!(steps(vec![1, 2, 3], &[4, 2, 3], &[]), [vec![2, 3, 4]]);
        assert_eq!(steps(vec![1, 2, 3], &[4, 5, 1], &[3]), [vec![1, 2, 4], vec![1, 4, 5]]);
        assert_eq!(steps(vec![1, 2, 3, 4, 5], &[5, 4, 3], &[]), [vec![2, 3, 4, 5], vec![3, 4, 5]]);
        assert_eq!(steps(vec![1], &[], &[1]), Vec::<Vec<u16>>::new(), "there is no other member");
    }

    #[test]
    fn joining_node_replaces_replica_in_its_zone() {
        let to_new = steps(vec![10, 20, 30], &[31, 21, 11], &[]);
        assert_eq!(to_new, [vec![10, 20, 31], vec![10, 21, 31], vec![11, 21, 31]]);
        // The leaving member is removed first, although its replacement is not the first in the
        // target list.
        let leaver_first = steps(vec![10, 20, 30], &[31, 21, 10], &[20]);
        assert_eq!(leaver_first, [vec![10, 21, 30], vec![10, 21, 31]]);
        // With a lower replication factor, the leaving member is not replaced.
        assert_eq!(steps(vec![10, 20, 30], &[31, 10], &[20]), [vec![10, 30], vec![10, 31]]);
    }

    /// Counts the replica sets that have two replicas in one zone.
    fn zone_conflicts(topology: &Topology) -> usize {
        let zone = |node: &u16| &topology.by_node(NodeId(*node)).unwrap().zone;
        let is_shared =
            |set: &&NodeSet| set.iter().map(zone).collect::<BTreeSet<_>>().len() < set.len();
        topology.slots.iter().flat_map(|run| [&run.current, &run.next]).filter(is_shared).count()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// Once three zones exist, the invariant holds for any sequence of membership changes and
        /// any backfill order.
        #[test]
        #[ignore = "slow"]
        fn growing_cluster_keeps_replicas_in_different_zones(
            changes in proptest::collection::vec((0_u16..3, 0_u8..6, any::<u64>()), 1..12),
            has_one_vnode: bool,
        ) {
            assert_zones_stay_distinct(changes, if has_one_vnode { 1 } else { 8 });
        }
    }

    fn assert_zones_stay_distinct(changes: Vec<(u16, u8, u64)>, weight: u16) {
        let in_zone =
            |number, zone: u16| Member { zone: format!("z{zone}"), weight, ..member(number) };
        let mut ring = Topology::bootstrap(7, [7; 16], 3, in_zone(1, 0));
        for number in 1..3 {
            ring = join(&ring, in_zone(number + 1, number));
        }
        for (number, (zone, kind, seed)) in (4..).zip(changes) {
            let mut rng = fastrand::Rng::with_seed(seed);
            let leaver = &ring.members[rng.usize(..ring.members.len())];
            let zone_size =
                ring.ring_members().filter(|(_, member)| member.zone == leaver.zone).count();
            let change = match kind {
                0 if zone_size > 1 => Change::Leave { id: leaver.id, is_forced: false },
                _ => Change::Join(in_zone(number, zone)),
            };
            if let Ok(Some(next)) = ring.apply(&change) {
                ring = next;
            }
            assert_eq!(zone_conflicts(&ring), 0);
            // Backfill some of the slots before the next change.
            for _ in 0..rng.usize(..6) {
                let ranges = migrations(&ring)
                    .flat_map(|(range, next)| next.iter().map(move |node| (*node, range)))
                    .filter(|_| rng.bool())
                    .take(slots::BACKFILL_COUNT_MAX)
                    .map(|(node, range)| (ring.by_node(NodeId(node)).unwrap().id, range))
                    .collect();
                let Ok(Some(next)) = ring.apply(&Change::Backfilled(ranges)) else { break };
                ring = next;
                assert_eq!(zone_conflicts(&ring), 0);
            }
        }
    }

    /// Builds a topology of members with one virtual node each, in the given zones.
    fn with_one_vnode(zones: &[&str], version: u16) -> Topology {
        let mut members = (1..).zip(zones).map(|(number, zone)| Member {
            zone: (*zone).to_owned(),
            weight: 1,
            version,
            ..member(number)
        });
        let first = Topology::bootstrap(7, [7; 16], 3, members.next().unwrap());
        members.fold(first, |before, member| join(&before, member))
    }

    /// Returns each member's share of all slots, in percent.
    fn shares(topology: &Topology) -> Vec<f64> {
        let placement = Placement::new(topology);
        topology.members.iter().map(|it| (placement.share(it.node()) * 100.0).round()).collect()
    }

    #[test]
    fn even_ranges_give_each_member_one() {
        let cases: [(&[&str], &[f64]); 4] = [
            (&[""], &[100.0]),
            (&[""; 5], &[60.0; 5]),
            (&["a", "a", "b", "b", "c", "c"], &[50.0; 6]),
            (&["a", "b", "c", "a", "a", "a", "b"], &[14.0, 43.0, 100.0, 29.0, 29.0, 29.0, 57.0]),
        ];
        for (zones, expected) in cases {
            let topology = with_one_vnode(zones, VERSION);
            assert_eq!(shares(&topology), expected, "{zones:?}");
            let layout = topology.layout();
            let firsts: BTreeSet<_> = layout.runs.iter().map(|(_, members)| members[0]).collect();
            assert_eq!((layout.runs.len(), firsts.len()), (zones.len(), zones.len()), "{zones:?}");
        }
    }

    /// Checks the numbers in the placement chapter: replicas moved by a join, as a percentage of
    /// the joining node's share.
    #[test]
    #[ignore = "slow"]
    fn join_shifts_all_even_ranges() {
        let moved = |count: usize| {
            let before = with_one_vnode(&vec![""; count], VERSION);
            let gained = |rotation: u64| {
                let place = rotation * member(1).ring_seed + 1;
                let joiner = Member { weight: 1, ring_seed: place, ..member(99) };
                let (old, new) = (before.layout(), join(&before, joiner).layout());
                let gained = |slot| {
                    new.run_at(slot).1.iter().filter(|it| !old.run_at(slot).1.contains(it)).count()
                };
                Slot::all().map(gained).sum::<usize>()
            };
            // Average over all ring positions that the joining node can get.
            (0..=count as u64).map(gained).sum::<usize>() * 100 / (3 * usize::from(SLOT_COUNT))
        };
        assert_eq!([3, 5, 9, 20].map(moved), [100, 119, 177, 354]);
    }

    #[test]
    fn replacement_inherits_even_range() {
        let before = with_one_vnode(&[""; 5], VERSION);
        let change =
            Change::Replace { joiner: Member { weight: 1, ..member(9) }, old_id: member(2).id };
        let replaced = before.with(&change);
        assert_eq!(replaced.backfilling_count(), 1);
        assert_eq!(shares(&rebalanced(replaced)), [60.0; 5]);
    }

    /// Members running an older version hash their single position, and all members must compute
    /// the same layout.
    #[test]
    fn ranges_become_even_after_the_last_upgrade() {
        let mut now = with_one_vnode(&[""; 5], VERSION_EVEN_RANGES - 1);
        for member in now.members.clone() {
            now = now.with(&Change::Join(Member { version: VERSION, ..member }));
            assert_eq!(now.migrating_count(), 0);
        }
        assert_ne!(shares(&now), [60.0; 5]);
        assert_eq!(shares(&join(&now, now.members[0].clone())), [60.0; 5]);
    }
}
