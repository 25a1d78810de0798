//! The members other than this node, in the orders in which the protocol needs them.
//!
//! # Invariants
//!
//! - `round` holds exactly the live members, in a random order; each comes up once before any comes
//!   up twice.
//! - A member is in `graves` exactly when it is not live.
//! - Of a forgotten (`buried`) member only the rank of the last claim remains. A claim that is not
//!   newer does not bring it back. A newer claim can only come from the member itself, after its
//!   death was noted, so the member did come back.
//! - There are at most [`MEMBERS_MAX`] members and as many buried ones; the oldest graves make room.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use xxhash_rust::xxh3::xxh3_64;

use super::config::MEMBERS_MAX;
use super::member::{Member, Rank, State};
use crate::model::MemberId;
use crate::time::Instant;

/// Digest of a set of live members: equal sets have equal digests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Living {
    pub(super) count: u32,
    /// Sum of the hashes of their identities.
    pub(super) sum: u64,
}

impl Living {
    /// The digest with one more member.
    pub(super) fn with(self, id: MemberId) -> Self {
        Self { count: self.count + 1, sum: self.sum.wrapping_add(hash(id)) }
    }

    fn without(self, id: MemberId) -> Self {
        Self { count: self.count - 1, sum: self.sum.wrapping_sub(hash(id)) }
    }
}

fn hash(id: MemberId) -> u64 {
    xxh3_64(&id.0.to_le_bytes())
}

#[derive(Debug, Default)]
pub(super) struct Roster {
    members: BTreeMap<MemberId, Member>,
    round: Vec<MemberId>,
    living: Living,
    round_next: usize,
    graves: BTreeSet<(Instant, MemberId)>,
    forget_at: BTreeMap<MemberId, Instant>,
    buried: BTreeMap<MemberId, Rank>,
    buried_order: VecDeque<MemberId>,
    /// The dead member that was probed last.
    recalled: MemberId,
}

impl Roster {
    pub(super) fn get(&self, id: MemberId) -> Option<&Member> {
        self.members.get(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    pub(super) fn live(&self) -> impl Iterator<Item = &Member> {
        self.members.values().filter(|it| it.state.is_live())
    }

    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    pub(super) fn live_count(&self) -> usize {
        self.round.len()
    }

    pub(super) fn living(&self) -> Living {
        self.living
    }

    pub(super) fn dead_count(&self) -> usize {
        self.graves.len()
    }

    /// The rank of the newest claim about `id`, even if the member is forgotten.
    pub(super) fn rank(&self, id: MemberId) -> Option<Rank> {
        self.members.get(&id).map(Member::rank).or_else(|| self.buried.get(&id).copied())
    }

    /// Makes room for one more member. Returns the dead member that was forgotten for it, if any.
    pub(super) fn make_room(&mut self) -> Result<Option<MemberId>, Full> {
        assert!(self.members.len() <= MEMBERS_MAX);
        if self.members.len() < MEMBERS_MAX {
            return Ok(None);
        }
        let (_, oldest) = *self.graves.first().ok_or(Full)?;
        self.bury(oldest);
        Ok(Some(oldest))
    }

    /// Adds a member, or replaces the last claim about it.
    pub(super) fn set(&mut self, member: Member, forget_at: Instant, rng: &mut fastrand::Rng) {
        let id = member.id;
        let before = self.members.insert(id, member);
        assert!(before.is_none_or(|it| it.rank() < member.rank()), "news is newer");
        assert!(self.members.len() <= MEMBERS_MAX);
        self.unbury(id);
        let was_live = before.is_some_and(|it| it.state.is_live());
        match (was_live, member.state.is_live()) {
            (false, true) => self.enter_round(id, rng),
            (true, false) => self.leave_round(id),
            _ => {}
        }
        self.clear_grave(id);
        if !member.state.is_live() {
            self.graves.insert((forget_at, id));
            self.forget_at.insert(id, forget_at);
        }
        assert_eq!(self.members.len(), self.round.len() + self.graves.len());
    }

    /// Notes a newer claim about a forgotten member, which stays forgotten.
    pub(super) fn set_buried(&mut self, member: &Member) {
        assert!(!member.state.is_live());
        let rank = self.buried.get_mut(&member.id).expect("the member is buried");
        assert!(*rank < member.rank());
        *rank = member.rank();
    }

    fn enter_round(&mut self, id: MemberId, rng: &mut fastrand::Rng) {
        let at = rng.usize(..=self.round.len());
        self.round.insert(at, id);
        self.living = self.living.with(id);
        // No member is skipped, and none comes up twice.
        if at < self.round_next {
            self.round_next += 1;
        }
    }

    fn leave_round(&mut self, id: MemberId) {
        let at = self.round.iter().position(|it| *it == id).expect("the live are in the round");
        self.round.remove(at);
        self.living = self.living.without(id);
        if at < self.round_next {
            self.round_next -= 1;
        }
    }

    fn clear_grave(&mut self, id: MemberId) {
        if let Some(at) = self.forget_at.remove(&id) {
            let was_there = self.graves.remove(&(at, id));
            assert!(was_there, "both sides know every grave");
        }
    }

    /// The next live member to probe.
    pub(super) fn next_in_round(&mut self, rng: &mut fastrand::Rng) -> Option<Member> {
        if self.round.is_empty() {
            return None;
        }
        if self.round_next >= self.round.len() {
            rng.shuffle(&mut self.round);
            self.round_next = 0;
        }
        let id = self.round[self.round_next];
        self.round_next += 1;
        Some(*self.members.get(&id).expect("the round holds members"))
    }

    /// Up to `count` live members, at random, without `except`.
    pub(super) fn sample(
        &self,
        count: usize,
        except: MemberId,
        rng: &mut fastrand::Rng,
    ) -> Vec<Member> {
        let len = self.round.len();
        let start = rng.usize(..len.max(1));
        let in_order = (0..len).map(|it| self.round[(start + it) % len]);
        let chosen = in_order.filter(|it| *it != except).take(count);
        chosen.map(|it| *self.members.get(&it).expect("the round holds members")).collect()
    }

    /// The next dead member to probe. Members that left are not probed.
    pub(super) fn next_dead(&mut self) -> Option<Member> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let after = self.members.range((Excluded(self.recalled), Unbounded));
        let before = self.members.range((Unbounded, Included(self.recalled)));
        let mut dead = after.chain(before).filter(|(_, it)| it.state == State::Dead);
        let (id, member) = dead.next()?;
        self.recalled = *id;
        Some(*member)
    }

    /// A random forgotten member that did not leave.
    pub(super) fn buried(&self, rng: &mut fastrand::Rng) -> Option<Member> {
        let dead = self.buried.iter().filter(|(_, rank)| rank.state == State::Dead);
        let skipped = rng.usize(..dead.clone().count().max(1));
        let (id, rank) = dead.clone().nth(skipped)?;
        Some(rank.of(*id))
    }

    /// Time at which the next dead member is forgotten.
    pub(super) fn forget_at(&self) -> Option<Instant> {
        self.graves.first().map(|(at, _)| *at)
    }

    /// Forgets one member whose time has come.
    pub(super) fn forget(&mut self, now: Instant) -> Option<MemberId> {
        let (at, id) = *self.graves.first()?;
        if at > now {
            return None;
        }
        self.bury(id);
        Some(id)
    }

    fn bury(&mut self, id: MemberId) {
        let member = self.members.remove(&id).expect("a grave is a member's");
        assert!(!member.state.is_live());
        self.clear_grave(id);
        self.buried.insert(id, member.rank());
        self.buried_order.push_back(id);
        if self.buried_order.len() > MEMBERS_MAX {
            let oldest = self.buried_order.pop_front().expect("a member is buried");
            self.buried.remove(&oldest);
        }
        assert_eq!(self.buried.len(), self.buried_order.len());
    }

    fn unbury(&mut self, id: MemberId) {
        if self.buried.remove(&id).is_some() {
            self.buried_order.retain(|it| *it != id);
        }
    }

    pub(super) fn is_buried(&self, id: MemberId) -> bool {
        self.buried.contains_key(&id)
    }
}

/// All members are alive, so there is no room for another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Full;
