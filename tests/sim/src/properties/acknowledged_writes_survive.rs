//! Every acknowledged write, or a newer one, exists at the end of the run, unless as many of its
//! replicas lost data simultaneously as had acknowledged it.

use gridkv_cluster::Version;

use super::{flush_cutoff, must_survive, newest_collected, operations_on};
use crate::workloads::clients::key_name;
use crate::world::World;

pub(super) fn check(world: &mut World) {
    let mut checked = 0;
    for key in 0..world.options.key_count {
        let name = key_name(key);
        let token = crate::token_of(&name);
        let mut newest = Version::ZERO;
        let Some(placement) = world.placement() else { return };
        for node in &mut world.nodes {
            let Some(process) = &mut node.process else { continue };
            if process.node_id().is_some_and(|id| placement.replicas(token).contains(&id)) {
                let version = process.store_mut(token).accepted(token, &name).version();
                newest = newest.max(version.unwrap_or_default());
            }
        }
        let operations = operations_on(world, key);
        if newest == Version::ZERO {
            newest = newest_collected(world, &operations);
        }
        for write in operations {
            let Some(version) = write.written_version() else { continue };
            if version > flush_cutoff(world) && must_survive(world, write, write.quorum) {
                checked += 1;
                assert!(newest >= version, "key-{key} has {newest:?} only: {write:?}");
            }
        }
    }
    world.report.add("checked: writes that survive", checked);
}
