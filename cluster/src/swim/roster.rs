//! The membership list: all members except this node, indexed as the protocol requires.
//!
//! # Invariants
//!
//! - `round` holds exactly the live members in random order. Each is probed once before any is
//!   probed twice.
//! - A member is in `forget_queue` if and only if it is not live.
//! - For a forgotten member, `forgotten` retains only the rank of the last claim. A claim that is
//!   not newer cannot resurrect it. A newer claim can originate only from the member itself after
//!   its death was recorded, which proves that it has returned.
//! - The list holds at most [`MEMBERS_MAX`] members and as many forgotten ones. The oldest dead
//!   members are evicted first.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use xxhash_rust::xxh3::xxh3_64;

use rkyv::{Archive, Deserialize, Serialize};

use super::config::MEMBERS_MAX;
use super::member::{Rank, State, SwimMember};
use crate::model::MemberId;
use crate::model::archive::Unaligned;
use crate::model::time::Instant;

/// Digest of a set of live members. Equal sets have equal digests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(super) struct LiveDigest {
    #[rkyv(with = Unaligned)]
    pub(super) count: u32,
    /// Sum of the hashes of their identities.
    #[rkyv(with = Unaligned)]
    pub(super) sum: u64,
}

impl LiveDigest {
    /// Returns the digest with `id` added.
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
    members: BTreeMap<MemberId, SwimMember>,
    round: Vec<MemberId>,
    live_digest: LiveDigest,
    /// Index in `round` of the next member to probe.
    cursor: usize,
    forget_queue: BTreeSet<(Instant, MemberId)>,
    forget_at: BTreeMap<MemberId, Instant>,
    forgotten: BTreeMap<MemberId, Rank>,
    forgotten_order: VecDeque<MemberId>,
    /// The dead member that was probed most recently.
    last_dead_probed: MemberId,
}

impl Roster {
    pub(super) fn get(&self, id: MemberId) -> Option<&SwimMember> {
        self.members.get(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &SwimMember> {
        self.members.values()
    }

    pub(super) fn live(&self) -> impl Iterator<Item = &SwimMember> {
        self.members.values().filter(|it| it.state.is_live())
    }

    pub(super) fn len(&self) -> usize {
        self.members.len()
    }

    pub(super) fn live_count(&self) -> usize {
        self.round.len()
    }

    pub(super) fn live_digest(&self) -> LiveDigest {
        self.live_digest
    }

    pub(super) fn dead_count(&self) -> usize {
        self.forget_queue.len()
    }

    /// Returns the rank of the newest claim about `id`, even if the member is forgotten.
    pub(super) fn rank(&self, id: MemberId) -> Option<Rank> {
        self.members.get(&id).map(SwimMember::rank).or_else(|| self.forgotten.get(&id).copied())
    }

    /// Ensures capacity for one more member. Returns the dead member that was evicted, if any.
    pub(super) fn evict_if_full(&mut self) -> Result<Option<MemberId>, Full> {
        assert!(self.members.len() <= MEMBERS_MAX);
        if self.members.len() < MEMBERS_MAX {
            return Ok(None);
        }
        let (_, oldest) = *self.forget_queue.first().ok_or(Full)?;
        self.forget(oldest);
        Ok(Some(oldest))
    }

    /// Adds a member, or replaces the last claim about it.
    pub(super) fn upsert(
        &mut self,
        member: SwimMember,
        forget_at: Instant,
        rng: &mut fastrand::Rng,
    ) {
        let id = member.id;
        let previous = self.members.insert(id, member);
        let is_newer = previous.is_none_or(|it| it.rank() < member.rank());
        assert!(is_newer, "a claim replaces only an older one");
        assert!(self.members.len() <= MEMBERS_MAX);
        self.remove_forgotten(id);
        let was_live = previous.is_some_and(|it| it.state.is_live());
        match (was_live, member.state.is_live()) {
            (false, true) => self.enter_round(id, rng),
            (true, false) => self.leave_round(id),
            _ => {}
        }
        self.cancel_forget(id);
        if !member.state.is_live() {
            self.forget_queue.insert((forget_at, id));
            self.forget_at.insert(id, forget_at);
        }
        assert_eq!(self.members.len(), self.round.len() + self.forget_queue.len());
    }

    /// Records a newer claim about a forgotten member, which stays forgotten.
    pub(super) fn update_forgotten(&mut self, member: &SwimMember) {
        assert!(!member.state.is_live());
        let rank = self.forgotten.get_mut(&member.id).expect("the member is forgotten");
        assert!(*rank < member.rank());
        *rank = member.rank();
    }

    fn enter_round(&mut self, id: MemberId, rng: &mut fastrand::Rng) {
        let index = rng.usize(..=self.round.len());
        self.round.insert(index, id);
        self.live_digest = self.live_digest.with(id);
        // Keep the cursor on the same member, so that none is skipped or probed twice.
        if index < self.cursor {
            self.cursor += 1;
        }
    }

    fn leave_round(&mut self, id: MemberId) {
        let index =
            self.round.iter().position(|it| *it == id).expect("a live member is in the round");
        self.round.remove(index);
        self.live_digest = self.live_digest.without(id);
        if index < self.cursor {
            self.cursor -= 1;
        }
    }

    fn cancel_forget(&mut self, id: MemberId) {
        if let Some(at) = self.forget_at.remove(&id) {
            let was_present = self.forget_queue.remove(&(at, id));
            assert!(was_present, "both indexes of dead members agree");
        }
    }

    /// Returns the next live member to probe.
    pub(super) fn next_in_round(&mut self, rng: &mut fastrand::Rng) -> Option<SwimMember> {
        if self.round.is_empty() {
            return None;
        }
        if self.cursor >= self.round.len() {
            rng.shuffle(&mut self.round);
            self.cursor = 0;
        }
        let id = self.round[self.cursor];
        self.cursor += 1;
        Some(self.members[&id])
    }

    /// Returns up to `count` random live members, excluding `except`.
    pub(super) fn sample(
        &self,
        count: usize,
        except: MemberId,
        rng: &mut fastrand::Rng,
    ) -> Vec<SwimMember> {
        // The round is shuffled, so a run of it from a random start is a random sample.
        let len = self.round.len();
        let start = rng.usize(..len.max(1));
        let in_order = (0..len).map(|it| self.round[(start + it) % len]);
        let chosen = in_order.filter(|it| *it != except).take(count);
        chosen.map(|id| self.members[&id]).collect()
    }

    /// Returns the next dead member to probe. Members that left are not probed.
    pub(super) fn next_dead(&mut self) -> Option<SwimMember> {
        use std::ops::Bound::{Excluded, Included, Unbounded};
        let after = self.members.range((Excluded(self.last_dead_probed), Unbounded));
        let before = self.members.range((Unbounded, Included(self.last_dead_probed)));
        let mut dead = after.chain(before).filter(|(_, member)| member.state == State::Dead);
        let (id, member) = dead.next()?;
        self.last_dead_probed = *id;
        Some(*member)
    }

    /// Returns a random forgotten member that did not leave.
    pub(super) fn random_forgotten(&self, rng: &mut fastrand::Rng) -> Option<SwimMember> {
        let dead = self.forgotten.iter().filter(|(_, rank)| rank.state == State::Dead);
        let skipped = rng.usize(..dead.clone().count().max(1));
        let (id, rank) = dead.clone().nth(skipped)?;
        Some(rank.to_member(*id))
    }

    /// Returns the time at which the next dead member will be forgotten.
    pub(super) fn forget_at(&self) -> Option<Instant> {
        self.forget_queue.first().map(|(at, _)| *at)
    }

    /// Forgets one dead member whose retention period has expired.
    pub(super) fn forget_expired(&mut self, now: Instant) -> Option<MemberId> {
        let (at, id) = *self.forget_queue.first()?;
        if at > now {
            return None;
        }
        self.forget(id);
        Some(id)
    }

    fn forget(&mut self, id: MemberId) {
        let member = self.members.remove(&id).expect("a dead member is in the roster");
        assert!(!member.state.is_live());
        self.cancel_forget(id);
        self.forgotten.insert(id, member.rank());
        self.forgotten_order.push_back(id);
        if self.forgotten_order.len() > MEMBERS_MAX {
            let oldest = self.forgotten_order.pop_front().expect("a forgotten member exists");
            self.forgotten.remove(&oldest);
        }
        assert_eq!(self.forgotten.len(), self.forgotten_order.len());
    }

    fn remove_forgotten(&mut self, id: MemberId) {
        if self.forgotten.remove(&id).is_some() {
            self.forgotten_order.retain(|it| *it != id);
        }
    }

    pub(super) fn is_forgotten(&self, id: MemberId) -> bool {
        self.forgotten.contains_key(&id)
    }
}

/// The list is full of live members, so none can be evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Full;
