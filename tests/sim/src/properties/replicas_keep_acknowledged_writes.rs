//! After a crash, and before any repair by peers, a replica has every version that it acknowledged,
//! or a newer one. Its promises also survive.

use gridkv_cluster::ShardRange;
use gridkv_storage::Storage;

use crate::clients::{key_name, token_of_key};
use crate::world::World;

/// Checks a node's stores immediately after they were opened.
pub(crate) fn replicas_keep_acknowledged_writes(
    world: &mut World,
    node: usize,
    stores: &mut [Box<dyn Storage>],
) {
    let confirmed = world.monitor.tap.confirmed.extract_if((node, 0)..(node + 1, 0), |_, _| true);
    let confirmed: Vec<_> = confirmed.map(|(_, write)| write).collect();
    let promise = world.monitor.tap.promised.remove(&node);
    let (host, monitor) = (&world.nodes[node], &world.monitor);
    let Some((id, newest)) = host.node_id.zip(monitor.topologies.values().next_back()) else {
        return;
    };
    let has_read_faults = host.disks.iter().any(|disk| disk.faults().read_failure > 0.0);
    if host.is_rolled_back || host.is_corrupted || has_read_faults {
        return;
    }
    let floor = newest.flush_cutoff().max(newest.gc.horizon());
    let shard_count = world.options.layouts[node].shards;
    let shard_of = |token| {
        let shard =
            (0..shard_count).position(|shard| ShardRange::new(shard, shard_count).contains(token));
        shard.expect("each token has a shard")
    };
    if let Some(promise) = promise.filter(|promise| promise.store == host.store_id) {
        let stored = stores[shard_of(token_of_key(promise.key))].promised();
        assert!(stored >= promise.version, "promise lost: {stored:?}, {promise:?}");
    }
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
