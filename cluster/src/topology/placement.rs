//! Token-to-replica lookup table for the request path.
//!
//! # Invariants
//!
//! - The placement depends only on the topology, so it is the same on every node.

use super::replica_set::{ReplicaSet, Replicas};
use super::slots::SlotRun;
use super::{Epoch, Member, Topology};
use crate::model::NodeId;
use crate::model::token::{SLOT_COUNT, Slot, Token, TokenKey};

/// The replicas of all slots in one topology.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    epoch: Epoch,
    token_key: TokenKey,
    /// The last token of each run of slots that have the same replicas in the same order. The last
    /// run ends at the maximum token.
    run_ends: Vec<Token>,
    /// The replicas of each run.
    sets: Vec<ReplicaSet>,
    /// The run index of each slot. Precomputed because a write looks up its replicas many times.
    slot_runs: Vec<u16>,
    is_migrating: bool,
}

impl Placement {
    /// Derives the placement from `topology`.
    pub fn new(topology: &Topology) -> Self {
        let layout = topology.layout();
        let mut run_ends = Vec::new();
        let mut sets: Vec<ReplicaSet> = Vec::new();
        let mut slot_runs = Vec::with_capacity(SLOT_COUNT.into());
        let mut next_slot = 0;
        let preferred: Vec<NodeId> = topology.preferred_leaders().map(Member::node).collect();
        // Split the topology's runs where the layout's preference order changes.
        for run in &topology.slots {
            while next_slot <= run.last {
                let (end, target) = layout.run_at(Slot::new(next_slot).expect("the slot is valid"));
                let last_slot = Slot::new(end.min(run.last)).expect("the slot is valid");
                next_slot = last_slot.number() + 1;
                let set = ordered_replica_set(run, target, &preferred);
                if sets.last() == Some(&set) {
                    *run_ends.last_mut().expect("each set has a last slot") = last_slot.last();
                } else {
                    sets.push(set);
                    run_ends.push(last_slot.last());
                }
                let index =
                    u16::try_from(sets.len() - 1).expect("there is at most one run per slot");
                slot_runs.resize(next_slot.into(), index);
            }
        }
        assert_eq!(run_ends.last(), Some(&Token::MAX));
        let token_key = TokenKey::new(topology.token_secret);
        let is_migrating = sets.iter().any(ReplicaSet::is_migrating);
        Self { epoch: topology.epoch(), token_key, run_ends, sets, slot_runs, is_migrating }
    }

    /// Returns true while any slot is migrating.
    pub const fn is_migrating(&self) -> bool {
        self.is_migrating
    }

    /// Returns the key from which tokens are computed.
    pub const fn token_key(&self) -> &TokenKey {
        &self.token_key
    }

    /// Returns the token of a key.
    #[inline]
    pub fn token(&self, key: &[u8]) -> Token {
        self.token_key.token(key)
    }

    /// Returns the epoch of the topology.
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the current replicas of a token in preference order.
    #[inline]
    pub fn replicas(&self, token: Token) -> &[NodeId] {
        self.replica_set(token).current()
    }

    /// Returns the current and next replica sets of a token.
    #[inline]
    pub fn replica_set(&self, token: Token) -> &ReplicaSet {
        &self.sets[self.run_index(token)]
    }

    #[inline]
    fn run_index(&self, token: Token) -> usize {
        self.slot_runs[usize::from(token.slot().number())].into()
    }

    /// Returns the last token of the run that contains `token`. A run has the same replicas in the
    /// same order.
    pub fn run_end(&self, token: Token) -> Token {
        self.run_ends[self.run_index(token)]
    }

    /// Iterates over the runs of slots from the slot of `first` to the slot of `last`, yielding one
    /// token of each run and its slot count. The 16,384 slots form a few hundred runs.
    pub fn runs(&self, first: Token, last: Token) -> impl Iterator<Item = (Token, u16)> {
        let next = move |token: &Token| self.run_end(*token).next().filter(|next| *next <= last);
        std::iter::successors(Some(first), next).map(move |token| {
            let end = self.run_end(token).min(last);
            (token, end.slot().number() - token.slot().number() + 1)
        })
    }

    /// Returns the fraction of all slots, from 0 to 1, for which `node` is a replica.
    pub fn share(&self, node: NodeId) -> f64 {
        let runs = self.runs(Token::MIN, Token::MAX);
        let replicated = runs.filter(|(token, _)| self.replicas(*token).contains(&node));
        let slot_count: u16 = replicated.map(|(_, slot_count)| slot_count).sum();
        f64::from(slot_count) / f64::from(SLOT_COUNT)
    }
}

/// Returns a run's replicas in the order in which they are asked to lead: the sorted `preferred`
/// ones first, and otherwise as in the layout, which spreads the leaders across members.
fn ordered_replica_set(run: &SlotRun, target: &[NodeId], preferred: &[NodeId]) -> ReplicaSet {
    let in_order = |set: &[u16]| {
        let staying = target.iter().copied().filter(|node| set.contains(&node.0));
        let others = set.iter().copied().map(NodeId).filter(|node| !target.contains(node));
        let mut nodes: Replicas = staying.chain(others).collect();
        nodes.sort_by_key(|node| preferred.binary_search(node).is_err());
        nodes
    };
    let current = in_order(&run.current);
    if run.is_migrating() {
        ReplicaSet::joint(&current, &in_order(&run.next), run.epoch)
    } else {
        ReplicaSet::stable(current, run.epoch)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::topology::tests::{join, member, topology};
    use crate::topology::{Change, ZoneId};

    #[test]
    fn runs_cover_each_slot_once() {
        let placement = Placement::new(&topology(5, 3));
        for (first, last) in [(0, SLOT_COUNT - 1), (5_461, 10_922), (77, 77)] {
            let slot = |number| Slot::new(number).unwrap();
            let runs = placement.runs(slot(first).first(), slot(last).last());
            let sets =
                |(token, count): (Token, u16)| vec![placement.replica_set(token); count.into()];
            let by_slot = (first..=last).map(|number| placement.replica_set(slot(number).first()));
            assert!(runs.flat_map(sets).eq(by_slot), "from {first} to {last}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        /// Replicas are placed on as many distinct members as possible.
        #[test]
        #[ignore = "slow"]
        fn replicas_are_distinct_members(
            count in 1_u16..9, replica_count in 1_u8..6, token: u64
        ) {
            let topology = topology(count, replica_count);
            let placement = Placement::new(&topology);
            let replicas = placement.replicas(Token(token));
            prop_assert_eq!(replicas.len(), usize::from(replica_count).min(usize::from(count)));
            let mut distinct = replicas.to_vec();
            distinct.sort_unstable();
            distinct.dedup();
            prop_assert_eq!(distinct.len(), replicas.len());
            let end = placement.run_end(Token(token));
            prop_assert!(end.0 >= token);
            prop_assert_eq!(placement.replica_set(end), placement.replica_set(Token(token)));
            if let Some(next) = end.next() {
                prop_assert_ne!(placement.replica_set(next), placement.replica_set(Token(token)));
            }
        }
    }

    #[test]
    fn zones_come_before_neighbours() {
        let zoned = |number, zone: &str| Member { zone: zone.to_owned(), ..member(number) };
        let mut topology = Topology::bootstrap(7, [7; 16], 3, zoned(1, "a"));
        for (number, zone) in [(2, "a"), (3, "a"), (4, "b"), (5, "c")] {
            topology = join(&topology, zoned(number, zone));
        }
        let placement = Placement::new(&topology);
        for token in (0..1_000_u64).map(|it| Token(it.wrapping_mul(0x9e37_79b9_7f4a_7c15))) {
            let zone = |node: &NodeId| topology.by_node(*node).unwrap().zone.as_str();
            let mut zones: Vec<&str> = placement.replicas(token).iter().map(zone).collect();
            zones.sort_unstable();
            assert_eq!(zones, ["a", "b", "c"]);
        }
    }

    #[test]
    fn leader_zone_comes_first_and_moves_no_data() {
        let zoned = |number, zone: &str| Member { zone: zone.to_owned(), ..member(number) };
        let mut before = Topology::bootstrap(7, [7; 16], 3, zoned(1, "a"));
        for (number, zone) in [(2, "b"), (3, "b"), (4, "c"), (5, "")] {
            before = join(&before, zoned(number, zone));
        }
        let leaders = |topology: &Topology| {
            let placement = Placement::new(topology);
            Slot::all().map(|slot| placement.replicas(slot.first())[0].0).collect::<Vec<_>>()
        };
        let change = Change::SetLeaderZone(ZoneId::of("b"));
        let after = before.with(&change);
        assert_eq!((after.migrating_count(), after.apply(&change)), (0, Ok(None)));
        assert!(after.slots.iter().all(|run| run.epoch == after.epoch));
        let placement = Placement::new(&before);
        for (slot, leader) in Slot::all().zip(leaders(&after)) {
            let replicas = placement.replicas(slot.first());
            let expected = replicas.iter().find(|it| [2, 3].contains(&it.0));
            assert_eq!(leader, expected.unwrap_or(&replicas[0]).0, "{slot}");
        }
        // The members without a zone do not form one.
        let undone = after.with(&Change::SetLeaderZone(ZoneId::of("")));
        assert_eq!(leaders(&undone), leaders(&before));
    }

    #[test]
    fn shares_add_up_and_are_even() {
        let placement = Placement::new(&topology(6, 3));
        let shares: Vec<f64> = (1..=6).map(|node| placement.share(NodeId(node))).collect();
        assert!((shares.iter().sum::<f64>() - 3.0).abs() < 1e-6, "{shares:?}");
        assert!(shares.iter().all(|share| (0.35..0.65).contains(share)), "{shares:?}");
        let alone = Placement::new(&topology(1, 3));
        assert!((alone.share(NodeId(1)) - 1.0).abs() < 1e-6);
    }

    /// The preferred replica proposes changes, so all members should share that role.
    #[test]
    fn each_member_is_preferred_for_its_part() {
        let placement = Placement::new(&topology(3, 3));
        for node in (1..=3).map(NodeId) {
            let is_first = |slot: &Slot| placement.replicas(slot.first())[0] == node;
            let count = Slot::all().filter(is_first).count();
            assert!((3_000..8_000).contains(&count), "{node:?} {count}");
        }
    }

    #[test]
    fn join_moves_only_the_new_share() {
        let (before, after) = (topology(5, 1), topology(6, 1));
        let (before, after) = (Placement::new(&before), Placement::new(&after));
        let tokens = (0..10_000_u64).map(|it| Token(it.wrapping_mul(0x9e37_79b9_7f4a_7c15)));
        let mut moved = 0;
        for token in tokens {
            if before.replicas(token) != after.replicas(token) {
                assert_eq!(after.replicas(token), [NodeId(6)]);
                moved += 1;
            }
        }
        assert!((1_000..2_500).contains(&moved), "{moved}");
    }
}
