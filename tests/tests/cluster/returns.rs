//! Returning members fetch the writes that they missed, even if no other node remembers which ones
//! those are.

use gridkv_tests::client::bulk;
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::wait_for;

use crate::util::set_keys;

/// The coordinator loses its record of lagging peers when its process dies.
#[test]
fn missed_writes_are_fetched_after_coordinator_restart() {
    const KEY_COUNT: usize = 300;
    let mut cluster = Cluster::start(3, &Spec::file());
    set_keys(&mut cluster.members[0].connect_at("all"), KEY_COUNT, "old");
    cluster.members[2].kill();
    cluster.wait_for_state(0, 2, "dead");
    set_keys(&mut cluster.members[0].connect(), KEY_COUNT, "new");
    // After these restarts, no node remembers which writes were missed.
    for member in [0, 1] {
        cluster.members[member].kill();
        cluster.members[member].start();
    }
    cluster.members[2].start();
    cluster.wait_until_healthy();
    wait_for("anti-entropy has completed", || {
        let status = cluster.members[2].status();
        let compared = status["compared"].as_array().expect("a list");
        compared.len() == 2 && compared.iter().all(|it| it["compared"] == it["parts"])
    });
    assert_eq!(cluster.members[2].metric("gridkv_cluster_uncompared"), 0);
    let mut client = cluster.members[2].connect_at("one");
    for number in 0..KEY_COUNT {
        assert_eq!(client.cmd(&format!("GET key:{number}")), bulk("new"), "its own copy");
    }
}
