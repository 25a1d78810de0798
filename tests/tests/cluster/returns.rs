//! Returning members fetch the writes that they missed, even if no other node remembers which ones
//! those are.

use gridkv_tests::client::{bulk, numbered_keys};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::wait_for;

/// The coordinator loses its record of lagging peers when its process dies.
#[test]
#[ignore = "slow"]
fn missed_writes_are_fetched_after_coordinator_restart() {
    const KEY_COUNT: usize = 300;
    let mut cluster = Cluster::start(3, &Spec::file());
    cluster.members[0].connect_at("all").set_each(&numbered_keys(KEY_COUNT), "old");
    cluster.kill_and_detect(&[2]);
    cluster.members[0].connect().set_each(&numbered_keys(KEY_COUNT), "new");
    // After these restarts, no node remembers which writes were missed.
    for member in [0, 1] {
        cluster.members[member].kill_and_restart();
    }
    cluster.members[2].start();
    cluster.wait_until_healthy();
    wait_for("anti-entropy has completed", || {
        let status = cluster.members[2].status();
        let compared = status["anti_entropy"].as_array().expect("a list");
        compared.len() == 2 && compared.iter().all(|it| it["compared"] == it["ranges"])
    });
    assert_eq!(cluster.members[2].metric("gridkv_cluster_anti_entropy_pending_members"), 0);
    let mut client = cluster.members[2].connect_at("one");
    for number in 0..KEY_COUNT {
        assert_eq!(client.cmd(&format!("GET key:{number}")), bulk("new"), "its own copy");
    }
}
