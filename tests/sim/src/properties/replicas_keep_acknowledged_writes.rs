//! After a crash, and before any repair by peers, a replica has every version that it acknowledged,
//! or a newer one. Its promises also survive.

use gridkv_storage::Storage;

use crate::clients::{key_of, token_of_key};
use crate::driver::range_of;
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
    let (it, monitor) = (&world.nodes[node], &world.monitor);
    let Some((own, newest)) = it.own.zip(monitor.topologies.values().next_back()) else { return };
    if it.is_rolled_back
        || it.is_corrupted
        || it.disks.iter().any(|it| it.faults().read_failure > 0.0)
    {
        return;
    }
    let floor = newest.cleared().max(newest.collection.collected());
    let shard_count = world.options.layouts[node].shards;
    let shard_of = |token| {
        let shard = (0..shard_count).position(|shard| range_of(shard, shard_count).contains(token));
        shard.expect("each token has a shard")
    };
    if let Some(promise) = promise.filter(|promise| promise.store == it.store) {
        let stored = stores[shard_of(token_of_key(promise.key))].promised();
        assert!(
            stored >= promise.version,
            "a replica has lost its promise: {stored:?}, {promise:?}"
        );
    }
    for write in confirmed.iter().filter(|write| write.store == it.store && write.version > floor) {
        let token = token_of_key(write.key);
        let mut placements = monitor.placements.range(write.request.epoch..);
        if !placements.all(|(_, placement)| placement.replicas(token).contains(&own)) {
            continue;
        }
        let store = &mut stores[shard_of(token)];
        if let Ok(stored) = store.accepted(token, &key_of(write.key)).version() {
            assert!(
                stored >= write.version,
                "a replica has lost what it confirmed: {stored:?}, {write:?}"
            );
            world.report.count("checked: confirmations after crashes");
        }
    }
}
