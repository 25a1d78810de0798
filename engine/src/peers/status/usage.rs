//! The leader, size and load of each database, and the blocked clients, for the whole cluster.
//!
//! Each node [polls](poll_usage) the others periodically, so that a status never waits for a peer.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use gridkv_cluster::model::token::database::{Database, KeyLabel};
use gridkv_cluster::wire::call::{Call, CallReply, DatabaseUsage, Usage};
use gridkv_cluster::{NodeId, Slot};
use gridkv_core::error::Error;
use serde::Serialize;

use super::{MemberStatus, Status};
use crate::api::census;
use crate::api::handle::Handle;
use crate::peers::calls::gather;
use crate::peers::host::PeerHost;

/// The number of keys with blocked clients that are listed, and the bytes of each that are retained.
const AWAITED_COUNT_MAX: usize = 20;
const AWAITED_BYTES_MAX: usize = 256;

/// The replies of the other members to the latest poll.
#[derive(Debug, Default)]
pub(super) struct PeerUsage(Mutex<BTreeMap<NodeId, Usage>>);

impl PeerUsage {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, Usage>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One database, over all members.
#[derive(Clone, Debug, Serialize)]
struct DatabaseStatus {
    database: usize,
    /// `None` on a standalone node, and for a database that is spread over all slots.
    leader: Option<String>,
    /// The keys, and the bytes of their names and values, without further replicas. `None` while
    /// they are being counted, or if no replica has reported.
    keys: Option<u64>,
    bytes: Option<u64>,
    commands_per_second: u64,
}

/// A key that clients wait for.
#[derive(Clone, Debug, Serialize)]
struct AwaitedKey {
    database: usize,
    key: String,
    clients: u64,
    /// The members to which those clients are connected.
    members: Vec<String>,
}

/// The use of the cluster, or of a standalone node. The serialized names are a public interface.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct UsageStatus {
    /// Database 0, and the others that have keys or requests.
    databases: Vec<DatabaseStatus>,
    blocked_clients: u64,
    /// The keys with the most blocked clients.
    awaited_keys: Vec<AwaitedKey>,
}

/// A node's usage, with its membership if it has one.
type Reported<'s> = (Option<&'s MemberStatus>, Usage);

impl UsageStatus {
    pub(crate) async fn collect(handle: &Handle, status: &Status) -> Result<Self, Error> {
        let members = || status.members.iter().filter(|it| it.is_in_topology());
        // This node comes first, because its figures are the most recent.
        let mut all = vec![(members().find(|it| it.is_self), local_usage(handle).await?)];
        let mut peers = handle.node().reports().usage.lock().clone();
        all.extend(members().filter_map(|it| Some((Some(it), peers.remove(&NodeId(it.node))?))));
        let token_key = handle.node().token_keys.current();
        let databases = (0..Database::COUNT).filter_map(Database::new);
        let databases = databases.map(|it| merge(it, token_key.database_slot(it), &all, status));
        let is_used = |it: &DatabaseStatus| it.keys > Some(0) || it.commands_per_second > 0;
        Ok(Self {
            databases: databases.filter(|it| it.database == 0 || is_used(it)).collect(),
            blocked_clients: total(all.iter().map(|(_, it)| it.blocked_count)),
            awaited_keys: merge_awaited(&all),
        })
    }
}

/// Adds up figures from other nodes, which may be arbitrary.
fn total(figures: impl Iterator<Item = u64>) -> u64 {
    figures.fold(0, u64::saturating_add)
}

fn merge(
    database: Database,
    slot: Option<Slot>,
    all: &[Reported<'_>],
    status: &Status,
) -> DatabaseStatus {
    let reports =
        || all.iter().filter_map(|(by, it)| Some((*by, it.databases.get(database.index())?)));
    let mut sizes = reports().filter_map(|(by, it)| Some((by, it.size?)));
    let (size, leader) = if let Some((slot, leaders)) = slot.zip(status.leaders.as_ref()) {
        let replicas = leaders.replicas(slot.first());
        let is_replica = |member: &MemberStatus| replicas.contains(&NodeId(member.node));
        let size = sizes.find(|(by, _)| by.is_some_and(is_replica)).map(|(_, size)| size);
        let elected = reports().filter_map(|(_, it)| it.term).max().map(|(_, node)| NodeId(node));
        let is_draining =
            |node| status.members.iter().any(|it| it.is_draining && NodeId(it.node) == node);
        let node = leaders.current(slot, elected, is_draining);
        (size, status.members.iter().find(|it| Some(NodeId(it.node)) == node))
    } else {
        (estimate_size(sizes.map(|(by, size)| (by.map_or(1.0, |it| it.share), size))), None)
    };
    let (keys, bytes) = size.unzip();
    DatabaseStatus {
        database: database.index(),
        leader: leader.map(|it| it.id.clone()),
        keys,
        bytes,
        commands_per_second: total(reports().map(|(_, it)| it.ops_per_second)),
    }
}

/// Extrapolates the keys and bytes of a database from those of members that each store a share of
/// it. A member that stores all of it is exact.
#[expect(clippy::cast_precision_loss, reason = "an estimate")]
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it saturates")]
fn estimate_size(parts: impl Iterator<Item = (f64, (u64, u64))>) -> Option<(u64, u64)> {
    let (mut shares, mut keys, mut bytes) = (0.0, 0.0, 0.0);
    for (share, size) in parts {
        if share >= 1.0 {
            return Some(size);
        }
        (shares, keys, bytes) = (shares + share, keys + size.0 as f64, bytes + size.1 as f64);
    }
    (shares > 0.0).then(|| ((keys / shares).round() as u64, (bytes / shares).round() as u64))
}

fn merge_awaited(all: &[Reported<'_>]) -> Vec<AwaitedKey> {
    let mut by_key = BTreeMap::new();
    for (member, usage) in all {
        for (key, count) in &usage.awaited_keys {
            let awaited = by_key.entry(key).or_insert_with(|| {
                let KeyLabel { database, name } = KeyLabel::of(key);
                AwaitedKey {
                    database: database.index(),
                    key: name,
                    clients: 0,
                    members: Vec::new(),
                }
            });
            awaited.clients = awaited.clients.saturating_add(*count);
            awaited.members.extend(member.map(|it| it.id.clone()));
            awaited.members.sort();
        }
    }
    let mut keys: Vec<_> = by_key.into_values().collect();
    keys.sort_by_key(|it| Reverse(it.clients));
    keys.truncate(AWAITED_COUNT_MAX);
    keys
}

/// Returns one core's requests per second for each database, and the term if it owns the slot.
fn core_usage(host: &mut PeerHost) -> Vec<(f64, Option<(u32, u16)>)> {
    let shards = &host.state().core.shards;
    let term = |index: usize| {
        let slot = shards.token_key().database_slot(Database::new(index)?)?;
        host.replication().filter(|_| shards.owns(slot.first()))?.term(slot)
    };
    let rates = host.state().recorder.per_second().databases;
    rates.into_iter().enumerate().map(|(index, rate)| (rate, term(index))).collect()
}

/// Returns the usage of this node. The first call after a restart starts counting the keys of the
/// numbered databases.
pub(crate) async fn local_usage(handle: &Handle) -> Result<Usage, Error> {
    let shards = census::recent(handle).await?;
    let cores = handle.caller().on_all_cores(core_usage).await?;
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "approximate")]
    let describe = |index: usize| {
        let stats = || shards.iter().map(|it| &it.databases[index]);
        let size =
            (total(stats().map(|it| it.key_count)), total(stats().map(|it| it.payload_bytes)));
        DatabaseUsage {
            size: shards.iter().all(|it| it.is_divided).then_some(size),
            ops_per_second: cores.iter().map(|it| it[index].0).sum::<f64>().round() as u64,
            term: cores.iter().find_map(|it| it[index].1),
        }
    };
    let databases = (0..Database::COUNT).map(describe).collect();
    let waiters = handle.node().pubsub.directory.waiters();
    let mut awaited: Vec<_> = waiters.awaited_keys().collect();
    awaited.sort_by_key(|(_, count)| Reverse(*count));
    let retain = |(key, count): (&[u8], usize)| {
        (key[..key.len().min(AWAITED_BYTES_MAX)].to_vec(), count as u64)
    };
    let awaited_keys = awaited.into_iter().take(AWAITED_COUNT_MAX).map(retain).collect();
    Ok(Usage { databases, blocked_count: waiters.count(), awaited_keys })
}

/// Requests the usage of every reachable member. One that does not reply is omitted from the status.
pub(crate) async fn poll_usage(handle: &Handle) -> Result<(), Error> {
    let state = handle.caller().cluster_state().await?;
    let peers = state.alive.iter().copied().filter(|node| Some(*node) != state.local).collect();
    let mut replies = BTreeMap::new();
    let on_reply = |node, reply| {
        if let CallReply::Usage(usage) = reply {
            replies.insert(node, *usage);
        }
        false
    };
    gather(handle, peers, &Call::Usage, on_reply).await?;
    *handle.node().reports().usage.lock() = replies;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_counts_each_key_once() {
        let three_of_five = [(0.6, (590, 5_900)), (0.6, (610, 6_100))];
        assert_eq!(estimate_size(three_of_five.into_iter()), Some((1_000, 10_000)));
        assert_eq!(estimate_size([(1.0, (7, 70)), (1.0, (6, 60))].into_iter()), Some((7, 70)));
        assert_eq!(estimate_size([(0.0, (0, 0))].into_iter()), None);
    }
}
