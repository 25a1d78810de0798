//! After a crash, and before any repair by peers, a replica has every version that it acknowledged,
//! or a newer one.

use gridkv_cluster::ShardRange;
use gridkv_storage::Storage;

use crate::workloads::clients::{key_name, token_of_key};
use crate::world::World;

/// Checks a node's stores immediately after they were opened.
pub(crate) fn replicas_keep_acknowledged_writes(
    world: &mut World,
    node: usize,
    stores: &mut [Box<dyn Storage>],
) {
    let confirmed = world.monitor.tap.confirmed.extract_if((node, 0)..(node + 1, 0), |_, _| true);
    let confirmed: Vec<_> = confirmed.map(|(_, write)| write).collect();
    let (host, monitor) = (&world.nodes[node], &world.monitor);
    let Some((id, newest)) = host.node_id.zip(monitor.topologies.values().next_back()) else {
        return;
    };
    let has_read_faults = host.disks.iter().any(|disk| disk.faults().read_failure > 0.0);
    if host.is_rolled_back || host.is_corrupted || has_read_faults {
        return;
    }
    let floor = newest.flushes.latest().max(newest.gc.horizon());
    let shard_count = world.options.layouts[node].shards;
    let shard_of = |token| {
        let shard =
            (0..shard_count).position(|shard| ShardRange::new(shard, shard_count).contains(token));
        shard.expect("each token has a shard")
    };
    for write in confirmed.iter().filter(|it| it.store == host.store_id && it.version > floor) {
        let token = token_of_key(write.key);
        let mut placements = monitor.placements.range(write.request.epoch..);
        if !placements.all(|(_, placement)| placement.replicas(token).contains(&id)) {
            continue;
        }
        let store = &mut stores[shard_of(token)];
        if let Ok(stored) = store.accepted(token, &key_name(write.key)).version() {
            assert!(stored >= write.version, "acknowledged write lost: {stored:?}, {write:?}");
            world.report.count("checked: confirmations after crashes");
        }
    }
}

/// Checks the heads of a process that has just started against the votes of its predecessor.
pub(crate) fn replicas_keep_their_votes(world: &mut World, node: usize) {
    let votes: Vec<_> = world.monitor.tap.votes.extract_if(.., |(it, _), _| *it == node).collect();
    let host = &world.nodes[node];
    let (Some(process), Some(id)) = (&host.process, host.node_id) else { return };
    if host.is_rolled_back
        || host.is_corrupted
        || host.disks.iter().any(|disk| disk.faults().read_failure > 0.0)
    {
        return;
    }
    for ((_, slot), (store, term, ballot)) in votes {
        let mut placements = world
            .monitor
            .placements
            .range(if ballot.term.counter == 0 { term.epoch } else { ballot.term.epoch }..);
        if store == host.store_id
            && placements.all(|(_, it)| it.replicas(slot.first()).contains(&id))
        {
            let head = process.replications().find_map(|it| it.head(slot));
            assert!(
                head.is_some_and(|it| it.promised >= term && it.accepted() >= ballot),
                "vote lost: {term:?} {ballot:?} {head:?}"
            );
            world.report.count("checked: heads after crashes");
        }
    }
}
