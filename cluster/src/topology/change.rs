//! Changes on which members agree, and the topology after each of them.

#![allow(missing_docs, reason = "what rkyv derives beside an enum has none")]

use std::net::SocketAddr;

use rkyv::{Archive, Deserialize, Serialize};

use super::endpoint::Endpoint;
use super::slots::{self, FILLED_COUNT_MAX, Filled};
use super::{
    CLEARED_TIMESTAMP_MAX, EPOCH_MAX, MEMBER_COUNT_MAX, Member, NAME_BYTES_MAX, REVOKED_COUNT_MAX,
    Topology,
};
use crate::model::{MemberId, NodeId, Timestamp, Version};

/// A change on which members agree.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(archived = ArchivedChange, attr(allow(missing_docs, reason = "as in what it archives")))]
pub enum Change {
    /// Only a new epoch.
    Nothing,
    /// A node joins, or comes back with another address, weight or store. Its number is 0 when it is new,
    /// or the one that it knows: a node that was removed meanwhile does not join as a new one by mistake.
    Join(Member),
    /// A node joins in place of the member with this identity, which has to leave.
    Replace(Member, u64),
    /// The member with this identity leaves, once others have its copies. The flag allows this even
    /// if fewer members remain than there are copies of each key.
    Leave(u64, bool),
    /// The member with this identity is gone for good: others get copies of its data.
    Remove(u64),
    /// As [`Change::Remove`], but proposed by the members after a long silence. They evict one
    /// member at a time, and keep as many as there are copies of each key.
    Evict(u64),
    /// The member with this identity stays, if it was leaving and is still there.
    Stay(u64),
    /// The number of copies of each key, and the fewest copies with which a write is acknowledged.
    /// 0 for the latter keeps the present number, or takes the former if that is smaller.
    Replicas(u8, u8),
    /// The members with these identities have filled slots.
    Fill(Vec<(u64, Filled)>),
    /// The member with this identity has compared all its copies in this round of the
    /// [`collection`](super::collection); all writes up to this timestamp had arrived before.
    Settled(u64, u64, u64),
    /// All records up to this timestamp and node are removed.
    Clear(u64, u16),
    /// The member with this identity has filled the gaps of this store.
    Heal(u64, u64),
    /// The owner of this key is shut out for good; if it is a member, it is removed.
    Revoke([u8; 32]),
}

/// Reason why a change cannot be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Archive, Serialize, Deserialize)]
#[rkyv(archived = ArchivedRefusal, attr(allow(missing_docs, reason = "as in what it archives")))]
#[non_exhaustive]
pub enum Refusal {
    /// The newcomer holds keys that the cluster does not have.
    #[error(
        "the newcomer holds keys of its own, which the cluster does not have: it can join with an empty data \
         directory, and its keys be written through any Redis client"
    )]
    HoldsOwnData,
    /// The node would form a second cluster with this name.
    #[error(
        "a cluster of this name is alive, and this node does not belong to it: no second one is formed. \
         Give the node its data directory back, or the address of a member to join"
    )]
    ClusterLives,
    /// The cluster has the largest number of members.
    #[error("the cluster has as many members as it may have")]
    Full,
    /// Another member has this address.
    #[error(
        "a member of another identity has this address: give the node that member's data directory \
         back, have it take that member's place with `--replace`, or give it another address"
    )]
    AddressTaken,
    /// Another member has this name.
    #[error("a member of another identity has this name: `--node-id` gives this node another one")]
    NameTaken,
    /// The description of the newcomer is not valid.
    #[error("the newcomer's description is not valid")]
    Invalid,
    /// The newcomer was a member, and was removed.
    #[error(
        "the node was removed from the cluster, which has changed since: it can join anew with an empty data \
         directory"
    )]
    WasRemoved,
    /// The member to replace is alive.
    #[error(
        "the member whose place the node is to take is alive: `gridkv leave` there, or stop it first"
    )]
    IsAlive,
    /// There is no such member.
    #[error("there is no such member")]
    Unknown,
    /// The cluster cannot keep this number of copies.
    #[error("there can be 1 to 16 copies of each key, and no more can be asked of a write")]
    TooManyCopies,
    /// Too few members would remain.
    #[error("fewer members would be left than there are to be copies of each key")]
    TooFewLeft,
    /// Another node was faster; try again.
    #[error("another change is under way")]
    Busy,
    /// No majority of the members answers.
    #[error("no majority of the members answers")]
    NoMajority,
    /// The newcomer's key was revoked.
    #[error(
        "the node's key was revoked: `gridkv keygen` makes another one in an empty data directory"
    )]
    Revoked,
    /// The list of revoked keys is full.
    #[error("as many keys are revoked as can be")]
    TooManyRevoked,
    /// The newcomer belongs to another cluster.
    #[error("the node belongs to another cluster")]
    OtherCluster,
    /// The newcomer's program is too old.
    #[error(
        "all members speak a later version of the protocol between nodes than this node: it needs the program that they \
         run, and no lower `--protocol`"
    )]
    Outdated,
    /// A clock is wrong by more than the limit.
    #[error(
        "everything is removed, but a member's clock is so far ahead that later writes may be removed, too: see \
         `gridkv status`"
    )]
    ClocksApart,
    /// With the member, a majority of the copies of some slots would be given up.
    #[error(
        "most copies of some keys would be given up, and with them what clients were told is written: \
         `gridkv remove` at a member tells of how many slots, and gives them up with --accept-loss"
    )]
    WouldLose,
}

impl Change {
    /// True when a node can have proposed this change.
    pub(super) fn is_valid(&self) -> bool {
        match self {
            Self::Join(member) | Self::Replace(member, _) => is_valid(member),
            Self::Fill(filled) => filled.len() <= FILLED_COUNT_MAX,
            _ => true,
        }
    }

    /// The identity of the node that joins with this change.
    pub(super) const fn newcomer(&self) -> Option<u64> {
        match self {
            Self::Join(member) | Self::Replace(member, _) => Some(member.id),
            _ => None,
        }
    }

    /// True when the change removes all records.
    pub(super) const fn removes(&self) -> bool {
        matches!(self, Self::Clear(..))
    }
}

impl Topology {
    /// The topology after a change; `None` when it changes nothing.
    ///
    /// # Errors
    ///
    /// [`Refusal`] when the change is not possible.
    pub fn after(&self, change: &Change) -> Result<Option<Self>, Refusal> {
        let mut next = self.clone();
        next.epoch += 1;
        if next.epoch > EPOCH_MAX {
            return Err(Refusal::Full);
        }
        let (mut renewed, mut clears) = (Vec::new(), false);
        match change {
            Change::Nothing => return Ok(Some(next)),
            Change::Clear(timestamp, _) if *timestamp > CLEARED_TIMESTAMP_MAX => {
                return Err(Refusal::Invalid);
            }
            Change::Clear(timestamp, node) => {
                let version = Version { timestamp: Timestamp(*timestamp), node: NodeId(*node) };
                if version <= self.cleared() {
                    return Ok(None);
                }
                (next.cleared_timestamp, next.cleared_node) = (*timestamp, *node);
                // All records are removed, so none is missing any more.
                next.behind.clear();
                clears = true;
            }
            Change::Heal(id, store) => {
                let member = self.members.iter().find(|it| it.id == *id && it.store == *store);
                let node = member.map(|member| member.node);
                next.behind.retain(|behind| Some(*behind) != node);
            }
            Change::Settled(id, round, floor) => next.settle(MemberId(*id), *round, *floor),
            Change::Join(newcomer) => renewed.extend(next.admit(newcomer, None)?),
            Change::Replace(newcomer, old) => renewed.extend(next.admit(newcomer, Some(*old))?),
            Change::Leave(id, _) | Change::Remove(id) | Change::Evict(id) | Change::Stay(id) => {
                let node = self.member(MemberId(*id)).ok_or(Refusal::Unknown)?.node;
                next.see_off(node, change)?;
            }
            Change::Replicas(count, least) => next.set_copies(*count, *least)?,
            Change::Revoke(key) => next.revoke(*key)?,
            Change::Fill(filled) => {
                // A node that is no member any more fills no slots.
                let node = |id: u64| self.member(MemberId(id)).map(|member| member.node);
                let filled = filled.iter().filter_map(|(id, it)| Some((node(*id)?, *it)));
                slots::fill(&mut next, &filled.collect::<Vec<_>>());
            }
        }
        next.forget_layout();
        if !matches!(change, Change::Fill(..) | Change::Heal(..) | Change::Settled(..)) {
            slots::plan(&mut next, &renewed, clears);
        }
        next.let_go();
        let spoken = next.members.iter().map(|member| member.version).min();
        next.version = spoken.expect("a member stays");
        next.forget_layout();
        assert!(next.members.is_sorted_by_key(|member| member.node));
        let epoch = std::mem::replace(&mut next.epoch, self.epoch);
        let is_same = next == *self;
        next.epoch = epoch;
        if !matches!(change, Change::Settled(..)) {
            next.collection.begin_anew();
        }
        Ok((!is_same).then_some(next))
    }

    /// Lets a member leave, or lets it stay after all.
    fn see_off(&mut self, node: u16, change: &Change) -> Result<(), Refusal> {
        let was_leaving = self.leaving.contains(&node);
        match change {
            Change::Leave(_, is_forced) => {
                self.part(node);
                let least = if *is_forced { 1 } else { usize::from(self.replica_count) };
                if !was_leaving && self.members.len() - self.leaving.len() < least {
                    return Err(Refusal::TooFewLeft);
                }
            }
            Change::Remove(_) => {
                self.give_up(node);
                if self.leaving.len() == self.members.len() {
                    return Err(Refusal::TooFewLeft);
                }
            }
            Change::Evict(_) => {
                if self.leaving.iter().any(|leaving| *leaving != node) {
                    return Err(Refusal::Busy);
                }
                if self.members.len() <= usize::from(self.replica_count) {
                    return Err(Refusal::TooFewLeft);
                }
                self.give_up(node);
            }
            _ => {
                self.leaving.retain(|leaving| *leaving != node);
                self.gone.retain(|gone| *gone != node);
            }
        }
        Ok(())
    }

    /// Shuts out a key, and removes the member that has it.
    fn revoke(&mut self, key: [u8; 32]) -> Result<(), Refusal> {
        let Err(place) = self.revoked.binary_search(&key) else { return Ok(()) };
        if self.revoked.len() >= REVOKED_COUNT_MAX {
            return Err(Refusal::TooManyRevoked);
        }
        self.revoked.insert(place, key);
        let member = self.members.iter().find(|member| member.key == key);
        let Some(node) = member.map(|member| member.node) else { return Ok(()) };
        self.give_up(node);
        if self.leaving.len() == self.members.len() { Err(Refusal::TooFewLeft) } else { Ok(()) }
    }

    /// Notes that a member has compared all its copies in a round.
    fn settle(&mut self, id: MemberId, round: u64, floor: u64) {
        let node = self.member(id).map(|member| member.node);
        if let Some(node) = node.filter(|node| !self.behind.contains(node))
            && round == self.collection.round
        {
            self.collection.report(node, floor, self.members.len());
        }
    }

    /// Sets the number of copies, and the fewest for a write: 0 for as many as before.
    fn set_copies(&mut self, count: u8, least: u8) -> Result<(), Refusal> {
        if !(1..=16).contains(&count) || least > count {
            return Err(Refusal::TooManyCopies);
        }
        // Slots do not get more copies at once, so the old minimum stays: no write may be refused meanwhile.
        let before = u8::try_from(self.copies_min()).unwrap_or(count).min(count);
        self.copies_min = if least == 0 { before } else { least };
        self.replica_count = count;
        Ok(())
    }

    /// Adds a newcomer, perhaps in place of a member that leaves, or updates a member. Returns the
    /// number of a member with a new store.
    fn admit(&mut self, newcomer: &Member, replaced: Option<u64>) -> Result<Option<u16>, Refusal> {
        if !is_valid(newcomer) {
            return Err(Refusal::Invalid);
        }
        if self.revoked.contains(&newcomer.key) {
            return Err(Refusal::Revoked);
        }
        if newcomer.version < self.version {
            return Err(Refusal::Outdated);
        }
        let replaced = match replaced {
            Some(id) => Some(self.member(MemberId(id)).ok_or(Refusal::Unknown)?.clone()),
            None => None,
        };
        if let Some(old) = &replaced {
            self.give_up(old.node);
        }
        // A member that is gone for good blocks neither an address nor a name.
        let others = || {
            let stays = |it: &&Member| it.id != newcomer.id && !self.gone.contains(&it.node);
            self.members.iter().filter(stays)
        };
        if others().any(|it| it.address == newcomer.address) {
            return Err(Refusal::AddressTaken);
        }
        if !newcomer.name.is_empty() && others().any(|it| it.name == newcomer.name) {
            return Err(Refusal::NameTaken);
        }
        for it in self.members.iter_mut().filter(|it| it.id != newcomer.id) {
            if it.address == newcomer.address {
                it.address = nowhere(it.node);
            }
        }
        if let Some(known) = self.members.iter_mut().find(|it| it.id == newcomer.id) {
            let node = known.node;
            let is_renewed = known.store != newcomer.store;
            *known = Member { node, place: known.place, ..newcomer.clone() };
            if is_renewed && !self.behind.contains(&node) {
                self.behind.push(node);
                self.behind.sort_unstable();
            }
            return Ok(is_renewed.then_some(node));
        }
        if newcomer.node != 0 {
            return Err(Refusal::WasRemoved);
        }
        if self.members.len() >= MEMBER_COUNT_MAX {
            return Err(Refusal::Full);
        }
        let mut member = Member { node: self.next_node, place: newcomer.id, ..newcomer.clone() };
        self.next_node = self.next_node.checked_add(1).ok_or(Refusal::Full)?;
        if let Some(old) = replaced {
            member.place = old.place;
        }
        self.members.push(member);
        Ok(None)
    }

    /// Marks a member as leaving.
    fn part(&mut self, node: u16) {
        if !self.leaving.contains(&node) {
            self.leaving.push(node);
            self.leaving.sort_unstable();
        }
    }

    /// Marks a member as leaving, and as gone for good.
    fn give_up(&mut self, node: u16) {
        self.part(node);
        if !self.gone.contains(&node) {
            self.gone.push(node);
            self.gone.sort_unstable();
        }
    }

    /// Removes the leaving members that keep no copies any more.
    pub(super) fn let_go(&mut self) {
        let slots = &self.slots;
        let keeps = |node: u16| {
            slots.iter().any(|run| run.present.contains(&node) || run.next.contains(&node))
        };
        let gone: Vec<u16> = self.leaving.iter().copied().filter(|node| !keeps(*node)).collect();
        self.members.retain(|member| !gone.contains(&member.node));
        self.leaving.retain(|node| !gone.contains(node));
        self.gone.retain(|node| !gone.contains(node));
        self.behind.retain(|node| !gone.contains(node));
    }
}

/// An unreachable address for a member whose address another has taken: one per member (RFC 6666).
pub(crate) fn nowhere(node: u16) -> SocketAddr {
    (std::net::Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, node), 1).into()
}

/// True for the address of a member whose address another has taken: there is no node.
#[must_use]
pub fn is_nowhere(address: SocketAddr) -> bool {
    matches!(address, SocketAddr::V6(it) if it.ip().segments()[..7] == [0x100, 0, 0, 0, 0, 0, 0])
}

/// True when other nodes can connect to the address.
fn is_reachable(address: SocketAddr) -> bool {
    !address.ip().to_canonical().is_unspecified() && address.port() != 0
}

pub(super) fn is_valid(member: &Member) -> bool {
    member.weight > 0
        && member.weight <= 4_096
        && member.shard_count > 0
        && member.name.len() <= NAME_BYTES_MAX
        && member.zone.len() <= NAME_BYTES_MAX
        && member.clients.as_ref().is_none_or(Endpoint::is_valid)
        && is_reachable(member.address)
}

#[cfg(test)]
mod tests {
    use super::super::tests::{member, settled, topology};
    use super::*;
    use crate::wire::{VERSION, VERSION_MIN};

    fn after(before: &Topology, change: &Change) -> Topology {
        before.after(change).unwrap().unwrap()
    }

    /// Whoever has a revoked key is no member for long and does not come back.
    #[test]
    fn revoked_key_removes_its_member_for_good() {
        let keyed = |number: u16| Member { key: [number as u8; 32], ..member(number) };
        let joined =
            |one: Topology, number| one.after(&Change::Join(keyed(number))).unwrap().unwrap();
        let three = joined(joined(Topology::first(7, [7; 16], 3, keyed(1)), 2), 3);
        let two = three.after(&Change::Revoke([3; 32])).unwrap().unwrap();
        assert_eq!(two.members.len(), 2, "it has no copies yet");
        assert_eq!(two.after(&Change::Revoke([3; 32])), Ok(None));
        let stranger = two.after(&Change::Revoke([9; 32])).unwrap().unwrap();
        assert_eq!(stranger.after(&Change::Join(keyed(9))), Err(Refusal::Revoked));
        assert_eq!(stranger.after(&Change::Join(keyed(3))), Err(Refusal::Revoked));
        assert_eq!(Topology::decode(&stranger.encode()).as_ref(), Ok(&stranger));
        let one = Topology::first(7, [7; 16], 3, keyed(1));
        assert_eq!(one.after(&Change::Revoke([1; 32])), Err(Refusal::TooFewLeft));
    }

    /// Members that are not heard go one at a time and not below the copies that there are to be.
    #[test]
    fn eviction_goes_singly_and_keeps_enough_copies() {
        let evict = |number| Change::Evict(member(number).id);
        assert_eq!(topology(3, 3).after(&evict(2)), Err(Refusal::TooFewLeft));
        let going = after(&topology(5, 3), &evict(2));
        assert_eq!((&going.leaving[..], &going.gone[..]), (&[2][..], &[2][..]));
        assert_eq!(going.after(&evict(2)), Ok(None));
        assert_eq!(going.after(&evict(3)), Err(Refusal::Busy));
        assert!(settled(going).after(&evict(3)).is_ok());
    }

    #[test]
    fn only_a_staying_member_is_heard_again() {
        let removed = [2, 3].map(|number| Change::Remove(member(number).id));
        let both = after(&after(&topology(5, 3), &removed[0]), &removed[1]);
        let stays = after(&both, &Change::Stay(member(2).id));
        assert_eq!((&stays.leaving[..], &stays.gone[..]), (&[3][..], &[3][..]));
    }

    /// There are as many copies as there can be and writes wait for no more.
    #[test]
    fn copies_are_limited_by_the_members() {
        let before = topology(3, 3);
        for (count, least, copies_min) in [
            (0, 0, None),
            (17, 0, None),
            (2, 3, None),
            (16, 16, Some(16)),
            (5, 4, Some(4)),
            (5, 0, Some(2)),
            (1, 0, Some(1)),
        ] {
            let changed = before.after(&Change::Replicas(count, least));
            let expected = copies_min.ok_or(Refusal::TooManyCopies);
            assert_eq!(changed.map(|it| it.unwrap().copies_min), expected, "{count} {least}");
        }
    }

    /// The newcomer's places on the ring are its own, or those of the member that it replaces.
    #[test]
    fn member_cannot_choose_its_places() {
        let before = topology(3, 3);
        let thief = Member { place: member(1).place, ..member(4) };
        let joined = after(&before, &Change::Join(thief.clone()));
        assert_eq!(joined.members[3].place, member(4).place);
        let replaced = after(&before, &Change::Replace(thief.clone(), member(2).id));
        assert_eq!(replaced.members[3].place, member(2).place);
        let back = after(&replaced, &Change::Join(Member { store: 77, ..thief }));
        assert_eq!(back.members[3].place, member(2).place);
    }

    #[test]
    fn impossible_member_description_is_refused() {
        let nameless = |number| Member { name: String::new(), ..member(number) };
        let before = after(&topology(3, 3), &Change::Join(nameless(4)));
        let long = "n".repeat(NAME_BYTES_MAX + 1);
        for (member, is_valid) in [
            (nameless(5), true),
            (Member { weight: 4_096, name: long[1..].to_owned(), ..member(5) }, true),
            (Member { weight: 4_097, ..member(5) }, false),
            (Member { weight: 0, ..member(5) }, false),
            (Member { shard_count: 0, ..member(5) }, false),
            (Member { name: long.clone(), ..member(5) }, false),
            (Member { zone: long.clone(), ..member(5) }, false),
        ] {
            let refusal = before.after(&Change::Join(member.clone())).err();
            assert_eq!(refusal, (!is_valid).then_some(Refusal::Invalid), "{member:?}");
        }
    }

    #[test]
    fn change_names_a_bounded_number_of_slots() {
        let filled = |count| Change::Fill(vec![(1, Filled { first: 1, last: 1, since: 1 }); count]);
        assert!(filled(FILLED_COUNT_MAX).is_valid());
        assert!(!filled(FILLED_COUNT_MAX + 1).is_valid());
    }

    /// Copies may have moved since the comparisons.
    #[test]
    fn topology_change_resets_the_comparison_round() {
        let before = topology(3, 3);
        let settled = after(&before, &Change::Settled(member(1).id, before.collection.round, 5));
        assert_eq!(settled.collection.reported, [1]);
        assert_eq!(after(&settled, &Change::Replicas(2, 0)).collection.reported, [0; 0]);
    }

    /// Else it would be sent what it cannot read.
    #[test]
    fn cluster_version_is_common_and_never_falls() {
        let speaks = |number, version| Member { version, ..member(number) };
        let join = |before: &Topology, member| before.after(&Change::Join(member));
        let first = Topology::first(7, [7; 16], 3, speaks(1, VERSION_MIN));
        let two = join(&first, speaks(2, VERSION)).unwrap().unwrap();
        assert_eq!((first.version, two.version), (VERSION_MIN, VERSION_MIN));
        let upgraded = join(&two, speaks(1, VERSION)).unwrap().unwrap();
        assert_eq!((upgraded.version, &upgraded.behind[..]), (VERSION, &[][..]));
        for number in [1, 3] {
            assert_eq!(join(&upgraded, speaks(number, VERSION_MIN)), Err(Refusal::Outdated));
        }
        let mut false_claim = upgraded;
        false_claim.members[0].version = VERSION_MIN;
        assert_eq!(Topology::decode(&false_claim.encode()), Err(super::super::DecodeError));
    }

    #[test]
    fn last_epoch_and_last_timestamp_can_be_reached() {
        let before = Topology { epoch: EPOCH_MAX - 1, ..topology(3, 3) };
        let last = after(&before, &Change::Clear(CLEARED_TIMESTAMP_MAX, 1));
        assert_eq!((last.epoch, last.cleared_timestamp), (EPOCH_MAX, CLEARED_TIMESTAMP_MAX));
        assert_eq!(last.after(&Change::Replicas(2, 0)), Err(Refusal::Full));
    }
}
