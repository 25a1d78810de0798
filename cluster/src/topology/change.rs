//! Topology changes, which are the values that the members agree on, and their effect on a
//! topology.

#![allow(missing_docs, reason = "rkyv generates undocumented items")]

use std::net::SocketAddr;
use std::num::NonZeroU8;

use rkyv::{Archive, Deserialize, Serialize};

use super::slots::{self, BACKFILL_COUNT_MAX, Backfill};
use super::{
    EPOCH_MAX, FLUSH_TIMESTAMP_MAX, FlushScope, Flushes, MEMBER_COUNT_MAX, Member,
    REVOKED_COUNT_MAX, Topology, ZoneId, insert_sorted,
};
use crate::model::token::database::Database;
use crate::model::{MemberId, NodeId, Timestamp, Version};

/// Maximum replication factor. The message of [`Refusal::TooManyReplicas`] repeats it.
const REPLICATION_FACTOR_MAX: u8 = 16;

/// A change to the topology.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Change {
    /// A no-op that only increments the epoch.
    Noop,
    /// A node joins, or returns with a different address, weight or store. A returning node states
    /// its [number](Member::node), so it cannot rejoin as a new node if it was removed meanwhile.
    Join(Member),
    /// A node joins in place of the member with the identity `old_id`, which is removed.
    Replace { joiner: Member, old_id: u64 },
    /// Decommissions the member with this identity: it leaves once its data has been transferred.
    /// `is_forced` allows the member count to drop below the replication factor.
    Leave { id: u64, is_forced: bool },
    /// The member with this identity is permanently gone. Its data is re-replicated from the other
    /// replicas.
    Remove { id: u64 },
    /// Like [`Change::Remove`], but proposed automatically after the member has been unreachable
    /// for a long time. Members are evicted one at a time, and never below the replication factor.
    Evict { id: u64 },
    /// Cancels the departure of the member with this identity, if it is still a member.
    CancelLeave { id: u64 },
    /// Sets the replication factor to `count`.
    SetReplicas {
        count: u8,
        /// Minimum number of replicas that must acknowledge a write. `None`, which is encoded as 0,
        /// keeps the current minimum, capped at `count`.
        #[rkyv(with = rkyv::with::Niche)]
        acks_min: Option<NonZeroU8>,
    },
    /// The members with these identities have backfilled slots.
    Backfilled(Vec<(u64, Backfill)>),
    /// The member with this identity has completed anti-entropy in this round of
    /// [garbage collection](super::gc). All writes up to `floor` had arrived before
    /// the round.
    GcReport { id: u64, round: u64, floor: u64 },
    /// Flushes all records up to the version with this timestamp and node.
    Flush { timestamp: u64, node: u16 },
    /// The member with this identity has completed the recovery of this store.
    Recovered { id: u64, store: u64 },
    /// Permanently bans this public key, and removes its owner if that is a member.
    Revoke([u8; 32]),
    /// Sets the [leader zone](Topology::leader_zone). No data moves.
    SetLeaderZone(ZoneId),
    /// Flushes the keys of the database with this number that are older than this timestamp. All members
    /// must support [`VERSION_FLUSHDB`](crate::wire::VERSION_FLUSHDB).
    FlushDatabase { timestamp: u64, database: u8 },
}

/// The reason why a change is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Archive, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Refusal {
    /// The joining node holds keys that the cluster does not have.
    #[error(
        "the joining node holds keys of its own, which the cluster does not have: join with an \
         empty data directory, then write the keys through any Redis client"
    )]
    HoldsOwnData,
    /// The node would bootstrap a second cluster with the same name.
    #[error(
        "a cluster of this name is alive and this node does not belong to it, so it will not \
         create a second one: restore the node's data directory, or give it the address of a \
         member to join"
    )]
    ClusterLives,
    /// The cluster has the maximum number of members, or has used up its member numbers.
    #[error("the cluster has reached its maximum number of current or former members")]
    Full,
    /// Another member has this address.
    #[error(
        "another member already has this address: restore that member's data directory on this \
         node, replace that member with `--replace`, or use a different address"
    )]
    AddressTaken,
    /// Another member has this name.
    #[error("another member already has this name: choose a different one with `--node-id`")]
    NameTaken,
    /// The joining node's description is invalid, or the sender may not make the request.
    #[error("the node's description is invalid, or the node may not make this request")]
    Invalid,
    /// The joining node is a former member that was removed.
    #[error(
        "the node was removed from the cluster, which has changed since: rejoin with an empty \
         data directory"
    )]
    WasRemoved,
    /// The member to replace is alive.
    #[error("the member to be replaced is still alive: run `gridkv leave` on it, or stop it first")]
    IsAlive,
    /// The member does not exist.
    #[error("no such member")]
    Unknown,
    /// The replication factor or the write minimum is out of range.
    #[error(
        "the replication factor must be between 1 and 16, and the minimum for writes cannot exceed it"
    )]
    TooManyReplicas,
    /// Too few members would remain.
    #[error("fewer members would remain than the replication factor requires")]
    TooFewLeft,
    /// A concurrent change took precedence. The request can be retried.
    #[error("another topology change is in progress")]
    Busy,
    /// A majority of the members is unreachable.
    #[error("no majority of the members is reachable")]
    NoMajority,
    /// The joining node's key was revoked.
    #[error(
        "the node's key was revoked: create a new one with `gridkv keygen` in an empty data directory"
    )]
    Revoked,
    /// The list of revoked keys is full.
    #[error("the maximum number of revoked keys is reached")]
    TooManyRevoked,
    /// The joining node belongs to another cluster.
    #[error("the node belongs to another cluster")]
    OtherCluster,
    /// The joining node's protocol version is too old.
    #[error(
        "all members use a later cluster protocol version than this node: run the same `gridkv` \
         release as the members, without a lower `--protocol`"
    )]
    Outdated,
    /// A clock is off by more than the drift limit.
    #[error(
        "all data was removed, but a member's clock is so far ahead that later writes may also be \
         removed: see `gridkv status`"
    )]
    ClocksApart,
    /// Removing the member would lose a majority of the replicas of some slots.
    #[error(
        "a majority of the replicas of some keys would be lost, and acknowledged writes with \
         them: run `gridkv remove` on a member to see how many slots are affected, and add \
         --accept-loss to proceed"
    )]
    WouldLose,
    /// The topology has the highest possible epoch. Never sent to another node.
    #[error("the cluster has reached its maximum number of topology changes")]
    EpochsExhausted,
    /// The timestamp of a flush is out of range. Never sent to another node.
    #[error("the time of the flush is too far in the future: check the clocks of the members")]
    FlushOutOfRange,
    /// The joining node and the cluster place database 0 differently. Never sent to another node.
    #[error(
        "the node and the cluster were created with different values of `--database-0`: join with \
         the value of the members, and an empty data directory"
    )]
    OtherDatabaseZero,
}

impl Change {
    /// Returns the flush of `database`, or of all records, that covers at least the writes below `version`.
    #[must_use]
    pub const fn flush(version: Version, database: Option<Database>) -> Self {
        let timestamp = version.timestamp.0;
        match database {
            Some(database) => Self::FlushDatabase { timestamp, database: database.number() },
            None => Self::Flush { timestamp, node: version.node.0 },
        }
    }

    /// Returns true if a correct node could have proposed this change.
    pub(super) fn is_valid(&self) -> bool {
        match self {
            Self::Join(joiner) | Self::Replace { joiner, .. } => joiner.is_valid(),
            Self::Backfilled(ranges) => ranges.len() <= BACKFILL_COUNT_MAX,
            Self::FlushDatabase { database, .. } => Database::new(*database).is_some(),
            _ => true,
        }
    }

    /// Returns the identity of the node that joins through this change.
    pub(super) const fn joiner(&self) -> Option<u64> {
        match self {
            Self::Join(joiner) | Self::Replace { joiner, .. } => Some(joiner.id),
            _ => None,
        }
    }

    /// Returns true if the change only reports progress, and so starts no migration.
    const fn is_progress_report(&self) -> bool {
        matches!(self, Self::Backfilled(..) | Self::Recovered { .. } | Self::GcReport { .. })
    }

    pub(super) const fn is_flush(&self) -> bool {
        matches!(self, Self::Flush { .. } | Self::FlushDatabase { .. })
    }

    /// Returns true if this is a flush, and removes all the databases that `other` flushes.
    pub(super) const fn covers(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Flush { .. }, _) => other.is_flush(),
            (Self::FlushDatabase { database, .. }, Self::FlushDatabase { database: other, .. }) => {
                *database == *other
            }
            _ => false,
        }
    }

    /// Returns the change with a timestamp of at least `minimum`, if it is a flush.
    pub(super) fn not_before(&self, minimum: u64) -> Self {
        let mut change = self.clone();
        if let Self::Flush { timestamp, .. } | Self::FlushDatabase { timestamp, .. } = &mut change {
            *timestamp = minimum.max(*timestamp);
        }
        change
    }
}

impl Topology {
    /// Returns the topology that results from `change`, or `None` if the change has no effect.
    ///
    /// # Errors
    ///
    /// Returns a [`Refusal`] if the change is not allowed.
    pub fn apply(&self, change: &Change) -> Result<Option<Self>, Refusal> {
        let mut next = self.clone();
        next.epoch += 1;
        if next.epoch > EPOCH_MAX {
            return Err(Refusal::EpochsExhausted);
        }
        let mut new_stores = Vec::new();
        match change {
            Change::Noop => return Ok(Some(next)),
            Change::Flush { timestamp, node } => {
                let cutoff = Version { timestamp: Timestamp(*timestamp), node: NodeId(*node) };
                if cutoff <= self.flushes.latest() {
                    return Ok(None);
                }
                next.flush(cutoff)?;
            }
            Change::FlushDatabase { timestamp, .. } if *timestamp <= self.flush_timestamp() => {
                return Ok(None);
            }
            Change::FlushDatabase { timestamp, database } => {
                next.flush_database(*database, *timestamp)?;
            }
            Change::Recovered { id, store } => {
                let member = self.members.iter().find(|it| it.id == *id && it.store == *store);
                let node = member.map(|member| member.node);
                next.recovering.retain(|recovering| Some(*recovering) != node);
            }
            Change::GcReport { id, round, floor } => {
                next.record_gc_report(MemberId(*id), *round, *floor);
            }
            Change::Join(joiner) => new_stores.extend(next.admit(joiner, None)?),
            Change::Replace { joiner, old_id } => {
                new_stores.extend(next.admit(joiner, Some(*old_id))?);
            }
            Change::Leave { id, is_forced } => next.decommission(self.node_of(*id)?, *is_forced)?,
            Change::Remove { id } => next.force_remove(self.node_of(*id)?)?,
            Change::Evict { id } => next.evict(self.node_of(*id)?)?,
            Change::CancelLeave { id } => next.cancel_leave(self.node_of(*id)?),
            Change::SetReplicas { count, acks_min } => next.set_replicas(*count, *acks_min)?,
            Change::Revoke(key) => next.revoke(*key)?,
            Change::SetLeaderZone(zone) => next.leader_zone = *zone,
            Change::Backfilled(ranges) => {
                // Ignore reports from nodes that are no longer members.
                let node = |id| self.node_of(id).ok();
                let ranges = ranges.iter().filter_map(|(id, it)| Some((node(*id)?, *it)));
                slots::apply_backfills(&mut next, &ranges.collect::<Vec<_>>());
            }
        }
        next.drop_stale_layout();
        if !change.is_progress_report() {
            // A new epoch ends every term, including the shared ones, which have no successor.
            let renews_all = next.leader_zone != self.leader_zone;
            let renewed = if renews_all { FlushScope::ALL } else { FlushScope::of(change, self) };
            slots::plan_migrations(&mut next, &new_stores, renewed);
        }
        next.remove_departed();
        let version_min = next.members.iter().map(|member| member.version).min();
        next.version = version_min.expect("at least one member remains");
        next.drop_stale_layout();
        assert!(next.members.is_sorted_by_key(|member| member.node));
        // The change has no effect if only the epoch differs.
        let epoch = std::mem::replace(&mut next.epoch, self.epoch);
        let is_same = next == *self;
        next.epoch = epoch;
        if !self.keeps_gc_round(change, &next) {
            next.gc.start_next_round();
        }
        Ok((!is_same).then_some(next))
    }

    /// Returns true if the reports of the garbage collection still hold in `next`.
    fn keeps_gc_round(&self, change: &Change, next: &Self) -> bool {
        match change {
            Change::GcReport { .. } => true,
            Change::FlushDatabase { .. } => next.has_same_replicas(self),
            _ => false,
        }
    }

    fn node_of(&self, id: u64) -> Result<u16, Refusal> {
        self.member(MemberId(id)).map(|member| member.node).ok_or(Refusal::Unknown)
    }

    fn decommission(&mut self, node: u16, is_forced: bool) -> Result<(), Refusal> {
        let is_new = insert_sorted(&mut self.leaving, node);
        let remaining_count = self.members.len() - self.leaving.len();
        let count_min = if is_forced { 1 } else { usize::from(self.replica_count) };
        if is_new && remaining_count < count_min { Err(Refusal::TooFewLeft) } else { Ok(()) }
    }

    fn evict(&mut self, node: u16) -> Result<(), Refusal> {
        if self.leaving.iter().any(|leaving| *leaving != node) {
            return Err(Refusal::Busy);
        }
        if self.members.len() <= usize::from(self.replica_count) {
            return Err(Refusal::TooFewLeft);
        }
        self.mark_gone(node);
        Ok(())
    }

    fn cancel_leave(&mut self, node: u16) {
        self.leaving.retain(|leaving| *leaving != node);
        self.gone.retain(|gone| *gone != node);
    }

    /// Bans a key and removes the member that owns it.
    fn revoke(&mut self, key: [u8; 32]) -> Result<(), Refusal> {
        let Err(index) = self.revoked.binary_search(&key) else { return Ok(()) };
        if self.revoked.len() >= REVOKED_COUNT_MAX {
            return Err(Refusal::TooManyRevoked);
        }
        self.revoked.insert(index, key);
        let member = self.members.iter().find(|member| member.key == key);
        let Some(node) = member.map(|member| member.node) else { return Ok(()) };
        self.force_remove(node)
    }

    /// Marks a member as permanently gone. Fails if no member would remain.
    fn force_remove(&mut self, node: u16) -> Result<(), Refusal> {
        self.mark_gone(node);
        if self.leaving.len() == self.members.len() { Err(Refusal::TooFewLeft) } else { Ok(()) }
    }

    /// Ignores reports for other rounds and from recovering members.
    fn record_gc_report(&mut self, id: MemberId, round: u64, floor: u64) {
        let Some(&Member { node, .. }) = self.member(id) else { return };
        if round == self.gc.round && !self.recovering.contains(&node) {
            self.gc.report(node, floor, self.members.len());
        }
    }

    fn flush(&mut self, cutoff: Version) -> Result<(), Refusal> {
        if cutoff.timestamp.0 > FLUSH_TIMESTAMP_MAX {
            return Err(Refusal::FlushOutOfRange);
        }
        self.flushes = Flushes::of_all(cutoff);
        // After a flush, no member can be missing records.
        self.recovering.clear();
        Ok(())
    }

    fn flush_database(&mut self, number: u8, timestamp: u64) -> Result<(), Refusal> {
        // An odd timestamp would mark the tombstones as the writes of a slot leader.
        let cutoff = timestamp.checked_next_multiple_of(2).filter(|it| *it <= FLUSH_TIMESTAMP_MAX);
        let (database, cutoff) =
            Database::new(number).zip(cutoff).ok_or(Refusal::FlushOutOfRange)?;
        self.flushes = self.flushes.with_database(database, Timestamp(cutoff));
        Ok(())
    }

    fn set_replicas(&mut self, count: u8, acks_min: Option<NonZeroU8>) -> Result<(), Refusal> {
        // New replicas take time to backfill, so keep the old minimum to avoid rejecting writes
        // meanwhile.
        let before = u8::try_from(self.acks_min()).unwrap_or(count).min(count);
        let acks_min = acks_min.map_or(before, NonZeroU8::get);
        if !(1..=REPLICATION_FACTOR_MAX).contains(&count) || acks_min > count {
            return Err(Refusal::TooManyReplicas);
        }
        self.acks_min = acks_min;
        self.replica_count = count;
        Ok(())
    }

    /// Adds a joining node, optionally in place of a departing member, or updates an existing
    /// member. Returns the member's number if it has a new store.
    fn admit(&mut self, joiner: &Member, old_id: Option<u64>) -> Result<Option<u16>, Refusal> {
        self.check_joiner(joiner)?;
        let ring_seed = match old_id {
            Some(id) => {
                let &Member { node, ring_seed, .. } =
                    self.member(MemberId(id)).ok_or(Refusal::Unknown)?;
                self.mark_gone(node);
                ring_seed
            }
            None => joiner.id,
        };
        self.claim_address_and_name(joiner)?;
        match self.members.iter().position(|member| member.id == joiner.id) {
            Some(index) => Ok(self.update_member(index, joiner)),
            None => self.add_member(joiner, ring_seed).map(|()| None),
        }
    }

    fn check_joiner(&self, joiner: &Member) -> Result<(), Refusal> {
        if !joiner.is_valid() {
            return Err(Refusal::Invalid);
        }
        if self.revoked.contains(&joiner.key) {
            return Err(Refusal::Revoked);
        }
        if joiner.version < self.version {
            return Err(Refusal::Outdated);
        }
        Ok(())
    }

    /// Fails if another member has the joiner's address or name. A member that is permanently gone
    /// reserves neither, and gives up its address for a placeholder.
    fn claim_address_and_name(&mut self, joiner: &Member) -> Result<(), Refusal> {
        let others = || {
            let stays = |it: &&Member| it.id != joiner.id && !self.gone.contains(&it.node);
            self.members.iter().filter(stays)
        };
        if others().any(|it| it.address == joiner.address) {
            return Err(Refusal::AddressTaken);
        }
        if !joiner.name.is_empty() && others().any(|it| it.name == joiner.name) {
            return Err(Refusal::NameTaken);
        }
        for member in &mut self.members {
            if member.id != joiner.id && member.address == joiner.address {
                member.address = placeholder_address(member.node);
            }
        }
        Ok(())
    }

    /// Updates a returning member. If its store is new, starts recovery and returns its number.
    fn update_member(&mut self, index: usize, joiner: &Member) -> Option<u16> {
        let Member { node, ring_seed, store, .. } = self.members[index];
        self.members[index] = Member { node, ring_seed, ..joiner.clone() };
        let has_new_store = store != joiner.store;
        if has_new_store {
            insert_sorted(&mut self.recovering, node);
        }
        has_new_store.then_some(node)
    }

    fn add_member(&mut self, joiner: &Member, ring_seed: u64) -> Result<(), Refusal> {
        let was_member = joiner.node != 0;
        if was_member {
            return Err(Refusal::WasRemoved);
        }
        if self.members.len() >= MEMBER_COUNT_MAX {
            return Err(Refusal::Full);
        }
        let node = self.next_node;
        self.next_node = node.checked_add(1).ok_or(Refusal::Full)?;
        self.members.push(Member { node, ring_seed, ..joiner.clone() });
        Ok(())
    }

    fn mark_gone(&mut self, node: u16) {
        insert_sorted(&mut self.leaving, node);
        insert_sorted(&mut self.gone, node);
    }

    /// Removes the leaving members that no longer hold replicas.
    pub(super) fn remove_departed(&mut self) {
        let slots = &self.slots;
        let holds_replica = |node: u16| {
            slots.iter().any(|run| run.current.contains(&node) || run.next.contains(&node))
        };
        let departed: Vec<u16> =
            self.leaving.iter().copied().filter(|node| !holds_replica(*node)).collect();
        self.members.retain(|member| !departed.contains(&member.node));
        self.leaving.retain(|node| !departed.contains(node));
        self.gone.retain(|node| !departed.contains(node));
        self.recovering.retain(|node| !departed.contains(node));
    }
}

/// Returns a unique unroutable placeholder (RFC 6666) for a member whose address another member has
/// taken.
pub(crate) fn placeholder_address(node: u16) -> SocketAddr {
    (std::net::Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, node), 1).into()
}

/// Returns true for the placeholder address of a member whose address another member has taken.
pub fn is_placeholder_address(address: SocketAddr) -> bool {
    matches!(address, SocketAddr::V6(v6) if v6.ip().segments()[..7] == [0x100, 0, 0, 0, 0, 0, 0])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topology::NAME_BYTES_MAX;
    use crate::topology::tests::{member, rebalanced, topology};
    use crate::wire::VERSION;

    /// The owner of a revoked key is removed and cannot rejoin.
    #[test]
    fn revoked_key_removes_its_member_permanently() {
        let keyed = |number: u16| Member { key: [number as u8; 32], ..member(number) };
        let one = Topology::bootstrap(7, [7; 16], 3, keyed(1));
        let three = one.with(&Change::Join(keyed(2))).with(&Change::Join(keyed(3)));
        let two = three.with(&Change::Revoke([3; 32]));
        assert_eq!(two.members.len(), 2, "it has no replicas yet");
        assert_eq!(two.apply(&Change::Revoke([3; 32])), Ok(None));
        let revoked = two.with(&Change::Revoke([9; 32]));
        assert_eq!(revoked.apply(&Change::Join(keyed(9))), Err(Refusal::Revoked));
        assert_eq!(revoked.apply(&Change::Join(keyed(3))), Err(Refusal::Revoked));
        assert_eq!(Topology::decode(&revoked.encode()).as_ref(), Ok(&revoked));
        assert_eq!(one.apply(&Change::Revoke([1; 32])), Err(Refusal::TooFewLeft));
    }

    /// Unreachable members are evicted one at a time, and never below the replication factor.
    #[test]
    fn eviction_is_serial_and_keeps_replication_factor() {
        let evict = |number| Change::Evict { id: member(number).id };
        assert_eq!(topology(3, 3).apply(&evict(2)), Err(Refusal::TooFewLeft));
        let evicted = topology(5, 3).with(&evict(2));
        assert_eq!((&evicted.leaving[..], &evicted.gone[..]), (&[2][..], &[2][..]));
        assert_eq!(evicted.apply(&evict(2)), Ok(None));
        assert_eq!(evicted.apply(&evict(3)), Err(Refusal::Busy));
        assert!(rebalanced(evicted).apply(&evict(3)).is_ok());
    }

    #[test]
    fn stay_restores_only_the_named_member() {
        let removed = [2, 3].map(|number| Change::Remove { id: member(number).id });
        let both = topology(5, 3).with(&removed[0]).with(&removed[1]);
        let stays = both.with(&Change::CancelLeave { id: member(2).id });
        assert_eq!((&stays.leaving[..], &stays.gone[..]), (&[3][..], &[3][..]));
    }

    /// The replication factor is bounded, and the write minimum cannot exceed it.
    #[test]
    fn replication_factor_and_write_minimum_are_validated() {
        let before = topology(3, 3);
        for (count, min_count, acks_min) in [
            (0, 0, None),
            (17, 0, None),
            (2, 3, None),
            (16, 16, Some(16)),
            (5, 4, Some(4)),
            (5, 0, Some(2)),
            (1, 0, Some(1)),
        ] {
            let changed =
                before.apply(&Change::SetReplicas { count, acks_min: NonZeroU8::new(min_count) });
            let expected = acks_min.ok_or(Refusal::TooManyReplicas);
            assert_eq!(changed.map(|it| it.unwrap().acks_min), expected, "{count} {min_count}");
        }
    }

    /// A joining node's ring positions derive from its identity, or from the member that it
    /// replaces.
    #[test]
    fn member_cannot_choose_its_ring_positions() {
        let before = topology(3, 3);
        let intruder = Member { ring_seed: member(1).ring_seed, ..member(4) };
        let joined = before.with(&Change::Join(intruder.clone()));
        assert_eq!(joined.members[3].ring_seed, member(4).ring_seed);
        let replaced =
            before.with(&Change::Replace { joiner: intruder.clone(), old_id: member(2).id });
        assert_eq!(replaced.members[3].ring_seed, member(2).ring_seed);
        let rejoined = replaced.with(&Change::Join(Member { store: 77, ..intruder }));
        assert_eq!(rejoined.members[3].ring_seed, member(2).ring_seed);
    }

    #[test]
    fn impossible_member_description_is_refused() {
        let nameless = |number| Member { name: String::new(), ..member(number) };
        let before = topology(3, 3).with(&Change::Join(nameless(4)));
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
            let refusal = before.apply(&Change::Join(member.clone())).err();
            assert_eq!(refusal, (!is_valid).then_some(Refusal::Invalid), "{member:?}");
        }
    }

    #[test]
    fn change_names_a_bounded_number_of_slots() {
        let ranges =
            |count| Change::Backfilled(vec![(1, Backfill { first: 1, last: 1, epoch: 1 }); count]);
        assert!(ranges(BACKFILL_COUNT_MAX).is_valid());
        assert!(!ranges(BACKFILL_COUNT_MAX + 1).is_valid());
    }

    /// Replicas may have moved since anti-entropy compared them.
    #[test]
    fn topology_change_resets_the_comparison_round() {
        let before = topology(3, 3);
        let settled =
            before.with(&Change::GcReport { id: member(1).id, round: before.gc.round, floor: 5 });
        assert_eq!(settled.gc.reported, [1]);
        let flushed = settled.with(&Change::FlushDatabase { timestamp: 9, database: 1 });
        assert_eq!(flushed.gc.reported, [1], "frequent flushes must not starve the collection");
        assert_eq!(
            settled.with(&Change::SetReplicas { count: 2, acks_min: None }).gc.reported,
            [0; 0]
        );
    }

    /// Otherwise a node would receive messages that it cannot decode.
    #[test]
    fn cluster_version_is_common_and_never_falls() {
        let with_version = |number, version| Member { version, ..member(number) };
        let join = |before: &Topology, member| before.apply(&Change::Join(member));
        let first = Topology::bootstrap(7, [7; 16], 3, with_version(1, VERSION - 1));
        let two = join(&first, with_version(2, VERSION)).unwrap().unwrap();
        assert_eq!((first.version, two.version), (VERSION - 1, VERSION - 1));
        let upgraded = join(&two, with_version(1, VERSION)).unwrap().unwrap();
        assert_eq!((upgraded.version, &upgraded.recovering[..]), (VERSION, &[][..]));
        for number in [1, 3] {
            assert_eq!(join(&upgraded, with_version(number, VERSION - 1)), Err(Refusal::Outdated));
        }
        let mut false_claim = upgraded;
        false_claim.members[0].version = VERSION - 1;
        assert_eq!(Topology::decode(&false_claim.encode()), Err(crate::topology::DecodeError));
    }

    #[test]
    fn last_epoch_and_last_timestamp_can_be_reached() {
        let before = Topology { epoch: EPOCH_MAX - 1, ..topology(3, 3) };
        let last = before.with(&Change::Flush { timestamp: FLUSH_TIMESTAMP_MAX, node: 1 });
        assert_eq!((last.epoch, last.flush_timestamp()), (EPOCH_MAX, FLUSH_TIMESTAMP_MAX));
        assert_eq!(
            last.apply(&Change::SetReplicas { count: 2, acks_min: None }),
            Err(Refusal::EpochsExhausted)
        );
    }
}
