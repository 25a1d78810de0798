//! The topology: the cluster's members, their weights and the placement of replicas.
//!
//! A topology is a value with an [`Epoch`]. The members reach consensus on the value of each epoch
//! before any node uses it ([`consensus`]), and every node derives the same placement from it
//! ([`placement`]). Which members are currently reachable is tracked separately, by
//! [`swim`](crate::swim).

mod change;
#[cfg(feature = "membership")]
pub mod consensus;
mod flushes;
pub mod gc;
mod layout;
mod loss;
pub mod placement;
pub mod replica_set;
pub mod slots;
mod survey;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use rkyv::api::high::{HighDeserializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::{Archive, Deserialize, Serialize, rancor};
use xxhash_rust::xxh3::xxh3_64;

pub(crate) use self::change::placeholder_address;
pub use self::change::{Change, Refusal, is_placeholder_address};
pub use self::flushes::{FlushScope, Flushes};
use self::gc::GcState;
use self::replica_set::{REPLICA_COUNT_MAX, majority};
use self::slots::SlotRun;
pub use self::survey::Survey;
use crate::model::archive::read_owned;
use crate::model::endpoint::Endpoint;
use crate::model::token::SLOT_COUNT;
use crate::model::{MemberId, NodeId};

/// The version number of a topology. Each change increments it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch(pub u64);

/// Maximum epoch. It is far below the integer limit so that additions cannot overflow.
pub(crate) const EPOCH_MAX: u64 = u64::MAX / 2;

/// Maximum timestamp of a flush, in the year 6429. Clocks must be able to advance past it.
const FLUSH_TIMESTAMP_MAX: u64 = u64::MAX / 2;

/// Time for which a member accepts no writes after promising a flush.
pub const FREEZE_TIME: std::time::Duration = std::time::Duration::from_secs(2);

/// Maximum number of members that vote on changes. The voters are those with the lowest numbers.
pub const VOTER_COUNT_MAX: usize = 7;

/// Maximum number of revoked keys. Every topology contains all of them.
pub const REVOKED_COUNT_MAX: usize = 1_000;

/// Maximum number of members in a cluster.
pub const MEMBER_COUNT_MAX: usize = 1_000;

/// Maximum length of a node or zone name, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// Maximum number of virtual nodes of a member.
const WEIGHT_MAX: u16 = 4_096;

/// Identifies a zone by a hash of its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(attr(allow(missing_docs, reason = "documented on the source type")))]
pub struct ZoneId(u32);

impl ZoneId {
    /// No zone.
    pub const NONE: Self = Self(0);

    /// Returns the ID of the zone `name`, or [`ZoneId::NONE`] for the empty name.
    pub fn of(name: &str) -> Self {
        let hash = (xxh3_64(name.as_bytes()) >> 32) as u32;
        if name.is_empty() { Self::NONE } else { Self(hash.max(1)) }
    }
}

/// A member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(attr(allow(missing_docs, reason = "documented on the source type")))]
pub struct Member {
    /// Identity of the node.
    pub id: u64,
    /// Number of the member, which is never reused. It is 0 in the request of a new node.
    pub node: u16,
    /// Public key of the node (Ed25519).
    pub key: [u8; 32],
    /// Human-readable name.
    pub name: String,
    /// Peer address at the time this topology was decided. It may have changed since: see
    /// [`ClusterState`](crate::state::ClusterState).
    pub address: SocketAddr,
    /// Advertised client address; `None` if the member serves no clients.
    pub client_endpoint: Option<Endpoint>,
    /// Availability zone. Replicas are placed in different zones if enough zones exist.
    pub zone: String,
    /// Number of virtual nodes on the ring.
    pub weight: u16,
    /// Seed for the ring positions: the member's identity, or that of the member it replaced.
    pub ring_seed: u64,
    /// Number of shards.
    pub shard_count: u16,
    /// Identity of the member's store. A new, empty store gets a new identity.
    pub store: u64,
    /// The latest inter-node protocol version that the member supports.
    pub version: u16,
}

impl Member {
    /// Returns the identity of the node.
    pub const fn id(&self) -> MemberId {
        MemberId(self.id)
    }

    /// Returns the number of the member.
    pub const fn node(&self) -> NodeId {
        NodeId(self.node)
    }

    /// Returns true if the description is within all limits and other nodes can dial its address.
    fn is_valid(&self) -> bool {
        (1..=WEIGHT_MAX).contains(&self.weight)
            && self.shard_count > 0
            && self.name.len() <= NAME_BYTES_MAX
            && self.zone.len() <= NAME_BYTES_MAX
            && self.client_endpoint.as_ref().is_none_or(Endpoint::is_valid)
            && !self.address.ip().to_canonical().is_unspecified()
            && self.address.port() != 0
    }
}

/// The members of a cluster and their shared state.
#[derive(Clone, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
#[rkyv(attr(allow(missing_docs, reason = "documented on the source type")))]
pub struct Topology {
    /// Version number of this topology.
    pub epoch: u64,
    /// Random cluster ID, which distinguishes clusters with the same name.
    pub cluster: u64,
    /// Secret from which all members compute tokens. The first node generates it.
    pub token_secret: [u8; 16],
    /// Replication factor.
    pub replica_count: u8,
    /// Minimum number of replicas that must acknowledge a write; 0 means a majority.
    pub acks_min: u8,
    /// Number to assign to the next joining node.
    pub next_node: u16,
    /// Members, sorted by number.
    pub members: Vec<Member>,
    /// The flushes so far.
    pub flushes: Flushes,
    /// Sorted numbers of the members that are leaving. They remain members until they hold no
    /// replicas.
    pub leaving: Vec<u16>,
    /// Sorted numbers of the leaving members that are permanently gone. Data that only they held is
    /// lost.
    pub gone: Vec<u16>,
    /// The replica sets of all slots, in slot order.
    pub slots: Vec<SlotRun>,
    /// State of tombstone garbage collection.
    pub gc: Box<GcState>,
    /// Sorted numbers of the recovering members: those that lost the store with which they
    /// acknowledged writes and have not caught up yet.
    pub recovering: Vec<u16>,
    /// Revoked public keys, sorted.
    pub revoked: Vec<[u8; 32]>,
    /// The protocol version that all members support. It never decreases: nodes that support only
    /// older versions can no longer join.
    pub version: u16,
    /// The zone whose replicas are asked first to lead their slots. It fills what was zeroed padding
    /// in the topologies of release 0.3.0, which thus have [`ZoneId::NONE`].
    pub leader_zone: ZoneId,
    /// See [`Topology::layout`].
    #[rkyv(with = rkyv::with::Skip)]
    cached_layout: layout::CachedLayout,
}

/// The bytes are not a valid topology.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed topology")]
pub struct DecodeError;

impl Topology {
    /// Creates the topology of a new single-member cluster. The member gets number 1, because 0
    /// denotes a standalone node.
    pub fn bootstrap(
        cluster: u64,
        token_secret: [u8; 16],
        replica_count: u8,
        mut member: Member,
    ) -> Self {
        assert!(replica_count > 0);
        member.node = 1;
        Self {
            version: member.version,
            epoch: 1,
            cluster,
            token_secret,
            replica_count,
            acks_min: 0,
            next_node: 2,
            members: vec![member],
            flushes: Flushes::default(),
            leaving: Vec::new(),
            gone: Vec::new(),
            slots: vec![SlotRun::all_on(1)],
            gc: Box::new(GcState::new()),
            recovering: Vec::new(),
            revoked: Vec::new(),
            leader_zone: ZoneId::NONE,
            cached_layout: layout::CachedLayout::default(),
        }
    }

    /// Returns the epoch of this topology.
    pub const fn epoch(&self) -> Epoch {
        Epoch(self.epoch)
    }

    /// Returns the timestamp of the last flush of any database.
    fn flush_timestamp(&self) -> u64 {
        self.flushes.latest().timestamp.0
    }

    /// Returns the member with this identity.
    pub fn member(&self, id: MemberId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id.0)
    }

    /// Returns the member whose name, or whose identity in text form, is `name`.
    pub fn find_member(&self, name: &str) -> Option<&Member> {
        let has_name = |member: &&Member| member.name == name || member.id().to_string() == name;
        // A replacement may have the same name as its predecessor and comes later in the list.
        self.members.iter().rev().find(has_name)
    }

    /// Returns the member with this number.
    pub fn by_node(&self, node: NodeId) -> Option<&Member> {
        let index = self.members.binary_search_by_key(&node.0, |member| member.node).ok()?;
        Some(&self.members[index])
    }

    /// Returns the members that are not permanently gone.
    pub fn active_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !self.gone.contains(&member.node))
    }

    /// Returns the members in the [leader zone](Topology::leader_zone), if there is one.
    pub fn preferred_leaders(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| self.is_preferred_leader(member))
    }

    /// Returns true if there is a leader zone, and `member` is in it.
    pub fn is_preferred_leader(&self, member: &Member) -> bool {
        self.leader_zone != ZoneId::NONE && ZoneId::of(&member.zone) == self.leader_zone
    }

    /// Returns the members that vote on the next change. Leaving members vote only if all members
    /// are leaving.
    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        let all_leave = self.leaving.len() == self.members.len();
        let stays = move |member: &&Member| all_leave || !self.leaving.contains(&member.node);
        self.members.iter().filter(stays).take(VOTER_COUNT_MAX).map(Member::node)
    }

    /// Returns the minimum number of replicas that must acknowledge a write.
    pub fn acks_min(&self) -> usize {
        match self.acks_min {
            0 => majority(self.replica_count.into()),
            configured => usize::from(configured),
        }
    }

    /// Returns the number of slots that are migrating.
    pub fn migrating_count(&self) -> u16 {
        self.count_slots(SlotRun::is_migrating)
    }

    /// Returns the number of slots in the runs that match `predicate`.
    fn count_slots(&self, predicate: impl Fn(&SlotRun) -> bool) -> u16 {
        let (mut first, mut count) = (0, 0);
        for run in &self.slots {
            if predicate(run) {
                count += run.last + 1 - first;
            }
            first = run.last + 1;
        }
        count
    }

    /// Returns the number of members that still have slots to backfill.
    pub fn backfilling_count(&self) -> usize {
        let mut waiting = BTreeSet::new();
        for run in &self.slots {
            waiting.extend(run.next.iter().copied().filter(|node| run.awaits_backfill(*node)));
        }
        waiting.len()
    }

    /// Serializes the topology for a file or a message.
    #[must_use]
    pub fn encode(&self) -> rkyv::util::AlignedVec {
        rkyv::to_bytes::<rancor::Error>(self).expect("writing into memory does not fail")
    }

    /// Parses the output of [`Topology::encode`]. The bytes need not be aligned.
    ///
    /// # Errors
    ///
    /// Returns [`DecodeError`] for any other input.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        decode_checked(bytes, Self::is_valid)
    }

    /// Returns true if [`Topology::apply`] could have produced this topology.
    pub(crate) fn is_valid(&self) -> bool {
        let is_member = |node| self.by_node(NodeId(node)).is_some();
        let node_sets = [&self.recovering, &self.leaving, &self.gone];
        let are_settings_valid = (1..=EPOCH_MAX).contains(&self.epoch)
            && self.flush_timestamp() <= FLUSH_TIMESTAMP_MAX
            && (1..REPLICA_COUNT_MAX).contains(&usize::from(self.replica_count))
            && self.acks_min <= self.replica_count
            && self.revoked.len() <= REVOKED_COUNT_MAX
            && self.revoked.is_sorted_by(|a, b| a < b);
        let are_members_valid = (1..=MEMBER_COUNT_MAX).contains(&self.members.len())
            && self.members.iter().all(|member| member.is_valid() && member.node > 0)
            && self.members.iter().all(|member| member.version >= self.version)
            && self.members.is_sorted_by(|a, b| a.node < b.node)
            && self.members.last().is_some_and(|member| member.node < self.next_node)
            && node_sets.iter().all(|nodes| is_member_set(nodes, is_member))
            && are_distinct(self.members.iter().map(|member| member.id))
            && are_distinct(self.members.iter().map(|member| member.address));
        let are_slots_valid = self.slots.last().is_some_and(|run| run.last == SLOT_COUNT - 1)
            && self.slots.is_sorted_by(|a, b| a.last < b.last)
            && self.slots.iter().all(|run| run.is_valid(self.epoch, is_member));
        are_settings_valid && are_members_valid && are_slots_valid && self.gc.is_valid(is_member)
    }
}

/// Deserializes untrusted bytes, which need not be aligned, and checks the result with `is_valid`.
fn decode_checked<T: Archive>(bytes: &[u8], is_valid: fn(&T) -> bool) -> Result<T, DecodeError>
where
    T::Archived: for<'a> CheckBytes<HighValidator<'a, rancor::Error>>
        + Deserialize<T, HighDeserializer<rancor::Error>>,
{
    read_owned(bytes).filter(is_valid).ok_or(DecodeError)
}

/// Returns true if `nodes` is strictly ascending and contains only members.
fn is_member_set(nodes: &[u16], is_member: impl Fn(u16) -> bool) -> bool {
    nodes.is_sorted_by(|a, b| a < b) && nodes.iter().copied().all(is_member)
}

/// Adds `node` to a sorted set. Returns false if it was already there.
fn insert_sorted(nodes: &mut Vec<u16>, node: u16) -> bool {
    let Err(index) = nodes.binary_search(&node) else { return false };
    nodes.insert(index, node);
    true
}

fn are_distinct<T: Ord>(items: impl ExactSizeIterator<Item = T>) -> bool {
    let count = items.len();
    items.collect::<BTreeSet<T>>().len() == count
}

#[cfg(test)]
pub(crate) mod tests {
    use super::slots::Backfill;
    use super::*;
    use crate::model::Timestamp;
    use crate::model::token::database::Database;
    use crate::wire::VERSION;

    impl Topology {
        /// Applies a change that must be allowed and must have an effect.
        #[track_caller]
        pub(crate) fn with(&self, change: &Change) -> Self {
            self.apply(change).expect("the change is allowed").expect("the change has an effect")
        }
    }

    /// Returns a member with node number 0 whose other fields are derived from `number`.
    pub(crate) fn member(number: u16) -> Member {
        Member {
            id: u64::from(number) * 1_000_003,
            node: 0,
            key: [0; 32],
            name: format!("n{number}"),
            address: SocketAddr::from(([127, 0, 0, 1], 7_000 + number)),
            client_endpoint: None,
            zone: String::new(),
            weight: 128,
            ring_seed: u64::from(number) * 1_000_003,
            shard_count: 1,
            store: u64::from(number),
            version: VERSION,
        }
    }

    /// Returns a topology with `count` members.
    pub(crate) fn topology(count: u16, replica_count: u8) -> Topology {
        let mut topology = Topology::bootstrap(7, [7; 16], replica_count, member(1));
        for number in 2..=count {
            topology = join(&topology, member(number));
        }
        topology
    }

    /// Returns the topology after `member` has joined and backfilled all its slots.
    pub(crate) fn join(before: &Topology, member: Member) -> Topology {
        rebalanced(before.with(&Change::Join(member)))
    }

    /// Completes all slot migrations without changing the epoch.
    pub(crate) fn rebalanced(mut topology: Topology) -> Topology {
        while topology.migrating_count() > 0 {
            let filled = migrations(&topology);
            let filled = filled.flat_map(|(range, next)| next.iter().map(move |it| (*it, range)));
            let filled: Vec<(u16, Backfill)> = filled.collect();
            slots::apply_backfills(&mut topology, &filled);
        }
        topology.remove_departed();
        topology
    }

    /// Returns the migrating slot ranges with their next replica sets.
    pub(crate) fn migrations(topology: &Topology) -> impl Iterator<Item = (Backfill, &[u16])> {
        let mut next = 0;
        let runs = topology.slots.iter().map(move |run| {
            let first = std::mem::replace(&mut next, run.last + 1);
            (Backfill { first, last: run.last, epoch: run.epoch }, &run.next[..])
        });
        runs.filter(|(_, next)| !next.is_empty())
    }

    #[test]
    fn joining_node_gets_unused_number() {
        let topology = topology(3, 3);
        assert_eq!(topology.epoch(), Epoch(3));
        let numbers: Vec<u16> = topology.members.iter().map(|member| member.node).collect();
        assert_eq!(numbers, [1, 2, 3]);
        assert_eq!(topology.next_node, 4);
    }

    /// An unchanged member rejoins without a topology change, and a new address moves no data.
    #[test]
    fn returning_member_moves_no_data() {
        let before = topology(3, 3);
        let mut rejoined = member(2);
        assert_eq!(before.apply(&Change::Join(rejoined.clone())), Ok(None));
        rejoined.address = SocketAddr::from(([127, 0, 0, 1], 9_999));
        let after = before.with(&Change::Join(rejoined));
        assert_eq!(after.members[1].node, 2);
        assert_eq!((&after.slots, after.recovering.len()), (&before.slots, 0));
    }

    /// The cluster may have removed the node before its request arrives.
    #[test]
    fn removed_member_cannot_return_as_before() {
        let before = topology(3, 3);
        let rejoined = Change::Join(Member { node: 2, store: 77, ..member(2) });
        assert_eq!(before.with(&rejoined).members.len(), 3);
        let after = rebalanced(before.with(&Change::Remove { id: member(2).id }));
        assert_eq!(after.apply(&rejoined), Err(Refusal::WasRemoved));
        assert!(after.apply(&Change::Join(member(2))).is_ok(), "as a joining node");
    }

    fn slot_epochs(topology: &Topology) -> Vec<u64> {
        let mut epochs: Vec<u64> = topology.slots.iter().map(|run| run.epoch).collect();
        epochs.dedup();
        epochs
    }

    #[test]
    fn slots_migrate_as_joining_node_backfills() {
        let before = topology(3, 3);
        let joined = before.with(&Change::Join(member(4)));
        assert!((8_000..16_000).contains(&joined.migrating_count()), "three of four replicas");
        let (filled, next) = migrations(&joined).next().unwrap();
        assert!(next.contains(&4) && next.len() == 3);
        assert_eq!(joined.apply(&Change::Backfilled(vec![(member(1).id, filled)])), Ok(None));
        let stale = Backfill { epoch: filled.epoch - 1, ..filled };
        assert_eq!(joined.apply(&Change::Backfilled(vec![(member(4).id, stale)])), Ok(None));
        let half = Backfill { last: filled.first + (filled.last - filled.first) / 2, ..filled };
        let after = joined.with(&Change::Backfilled(vec![(member(4).id, half)]));
        let moved = half.last + 1 - half.first;
        assert_eq!(after.migrating_count() + moved, joined.migrating_count());
        let placement = placement::Placement::new(&after);
        let set =
            placement.replica_set(crate::model::token::Slot::new(half.first).unwrap().first());
        assert_eq!((set.epoch(), set.is_migrating()), (after.epoch, false));
        assert!(set.current().contains(&NodeId(4)));
    }

    /// A leaving node remains a member until its data has been transferred.
    #[test]
    fn leaving_member_stays_until_handover_ends() {
        let before = topology(4, 3);
        let leaves = Change::Leave { id: member(2).id, is_forced: false };
        let leaving = before.with(&leaves);
        assert_eq!((leaving.members.len(), &leaving.leaving[..]), (4, &[2][..]));
        assert!(leaving.voters().all(|node| node != NodeId(2)));
        assert_eq!(leaving.apply(&leaves), Ok(None));
        let stays = leaving.with(&Change::CancelLeave { id: member(2).id });
        assert_eq!((stays.migrating_count(), stays.leaving.len()), (0, 0), "nothing had moved yet");
        let left = rebalanced(leaving);
        assert_eq!((left.members.len(), left.leaving.len()), (3, 0));
        assert!(left.slots.iter().all(|run| run.current[..] == [1, 3, 4]));
        // Dropping below the replication factor requires force.
        let leaves = |is_forced| left.apply(&Change::Leave { id: member(1).id, is_forced });
        assert_eq!(leaves(false), Err(Refusal::TooFewLeft));
        let forced = rebalanced(leaves(true).unwrap().unwrap());
        assert!(forced.slots.iter().all(|run| run.current[..] == [3, 4]));
        let last_leaves = Change::Leave { id: member(1).id, is_forced: true };
        assert_eq!(topology(1, 3).apply(&last_leaves), Err(Refusal::TooFewLeft));
    }

    /// The replacement receives all replicas of its predecessor, and no other replica moves.
    #[test]
    fn replacement_inherits_ring_positions() {
        let before = topology(5, 3);
        let joiner = Member { address: member(2).address, name: member(2).name, ..member(6) };
        assert_eq!(before.apply(&Change::Join(joiner.clone())), Err(Refusal::AddressTaken));
        let change = Change::Replace { joiner, old_id: member(2).id };
        let after = rebalanced(before.with(&change));
        assert_eq!(after.members.len(), 5);
        let (before, after) =
            (placement::Placement::new(&before), placement::Placement::new(&after));
        for slot in crate::model::token::Slot::all() {
            let renamed = before.replicas(slot.first()).iter().map(|node| match node {
                NodeId(2) => NodeId(6),
                other => *other,
            });
            assert!(renamed.eq(after.replicas(slot.first()).iter().copied()));
        }
    }

    #[test]
    fn replacement_may_restart_before_its_predecessor_goes() {
        let joiner =
            Member { id: 5, address: member(2).address, name: "n2".to_owned(), ..member(9) };
        let replaced =
            topology(4, 3).with(&Change::Replace { joiner: joiner.clone(), old_id: member(2).id });
        let after = replaced.with(&Change::Join(Member { store: 77, ..joiner }));
        assert_eq!((&after.recovering[..], after.is_valid()), (&[5][..], true));
    }

    #[test]
    fn cancelled_replacement_keeps_both_members() {
        let joiner = Member { id: 5, name: "new".to_owned(), ..member(9) };
        let replaced = topology(4, 3).with(&Change::Replace { joiner, old_id: member(2).id });
        let both = replaced.with(&Change::CancelLeave { id: member(2).id });
        assert_eq!(rebalanced(both).members.len(), 5);
    }

    #[test]
    fn replication_factor_changes_one_replica_per_step() {
        let mut now = topology(5, 1);
        for count in [5, 2, 3] {
            now = now.with(&Change::SetReplicas { count, acks_min: None });
            for run in now.slots.iter().filter(|run| run.is_migrating()) {
                assert!(run.current.len().abs_diff(run.next.len()) <= 1);
            }
            now = rebalanced(now);
            assert!(now.slots.iter().all(|run| run.current.len() == usize::from(count)));
        }
    }

    /// A member that returns with a different store is recovering until it has caught up or all
    /// data is flushed.
    #[test]
    fn member_with_new_store_starts_recovering() {
        let before = topology(3, 3);
        let rejoined = Member { store: 99, ..member(2) };
        let after = before.with(&Change::Join(rejoined.clone()));
        assert_eq!((slot_epochs(&after), &after.recovering[..]), (vec![4], &[2][..]));
        let again = Member { store: 100, ..rejoined };
        let again = after.with(&Change::Join(again));
        assert_eq!((slot_epochs(&again), &again.recovering[..]), (vec![5], &[2][..]));
        let recover = |store| Change::Recovered { id: member(2).id, store };
        assert_eq!(again.apply(&recover(99)), Ok(None), "a stale store");
        let recovered = again.with(&recover(100));
        assert_eq!((slot_epochs(&recovered), recovered.recovering.len()), (vec![5], 0));
        assert_eq!(recovered.apply(&recover(100)), Ok(None));
        let cleared = again.with(&Change::Flush { timestamp: 7, node: 1 });
        assert!(cleared.recovering.is_empty());
        let partly = again.with(&Change::FlushDatabase { timestamp: 8, database: 0 });
        assert_eq!(partly.recovering, again.recovering);
    }

    #[test]
    fn address_belongs_to_one_member() {
        let intruder = Member { address: member(1).address, ..member(4) };
        assert_eq!(topology(3, 3).apply(&Change::Join(intruder)), Err(Refusal::AddressTaken));
    }

    /// A clock forced past the maximum timestamp could not issue another version.
    #[test]
    fn topology_with_exhausted_counters_is_invalid() {
        let valid = topology(3, 3);
        let epoch = |epoch| Topology { epoch, ..valid.clone() };
        let flushed = |timestamp| {
            let flushes = valid.flushes.with_database(Database::ZERO, Timestamp(timestamp));
            Topology { flushes, ..valid.clone() }
        };
        for (topology, is_valid) in [
            (epoch(EPOCH_MAX), true),
            (epoch(EPOCH_MAX + 1), false),
            (flushed(FLUSH_TIMESTAMP_MAX), true),
            (flushed(u64::MAX), false),
        ] {
            assert_eq!(Topology::decode(&topology.encode()).is_ok(), is_valid);
        }
        let flush = |timestamp| Change::Flush { timestamp, node: 1 };
        assert_eq!(valid.apply(&flush(u64::MAX)), Err(Refusal::FlushOutOfRange));
        assert_eq!(epoch(EPOCH_MAX).apply(&flush(1)), Err(Refusal::EpochsExhausted));
    }

    /// Advertised addresses are sent to clients one per line.
    #[test]
    fn unreachable_member_is_not_admitted() {
        let endpoint = |host: &str, port| Some(Endpoint { host: host.to_owned(), port });
        for (client_endpoint, address, is_valid) in [
            (endpoint("node-4.example", 7_379), "10.0.0.4:7380", true),
            (None, "[2001:db8::1]:7380", true),
            (endpoint("", 7_379), "10.0.0.4:7380", false),
            (endpoint("0.0.0.0", 7_379), "10.0.0.4:7380", false),
            (endpoint("::", 7_379), "10.0.0.4:7380", false),
            (endpoint("node-4\r\n", 7_379), "10.0.0.4:7380", false),
            (endpoint("node-4", 0), "10.0.0.4:7380", false),
            (None, "0.0.0.0:7380", false),
            (None, "10.0.0.4:0", false),
        ] {
            let joiner = Member { client_endpoint, address: address.parse().unwrap(), ..member(4) };
            let after = topology(3, 3).apply(&Change::Join(joiner.clone()));
            assert_eq!(after != Err(Refusal::Invalid), is_valid, "{joiner:?}");
        }
    }

    /// Members need distinct ring positions. Two members with the same identity would reduce the
    /// number of distinct replicas.
    #[test]
    fn members_are_distinct_by_identity_number_and_address() {
        let valid = topology(3, 3);
        let changes: [fn(&mut Member); 3] =
            [|it| it.id = member(1).id, |it| it.node = 1, |it| it.address = member(1).address];
        for change in changes {
            let mut duplicate = valid.clone();
            change(&mut duplicate.members[2]);
            assert_eq!(Topology::decode(&duplicate.encode()), Err(DecodeError));
        }
    }

    #[test]
    #[ignore = "slow"]
    fn topology_round_trips_and_rejects_other_bytes() {
        let topology = topology(5, 3);
        let bytes = topology.encode();
        assert_eq!(Topology::decode(&bytes), Ok(topology));
        for len in 0..bytes.len() {
            assert!(Topology::decode(&bytes[..len]).is_err(), "{len}");
        }
        for at in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x55;
            // Corrupt input must not cause a panic.
            let _ = Topology::decode(&damaged);
        }
    }
}
