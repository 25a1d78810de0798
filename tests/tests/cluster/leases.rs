//! Linearizable reads under a lease, on real nodes.

use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::server::{command, run};
use gridkv_tests::wait_for_some;

/// Reads the key on all nodes until one of them serves it under a lease. Returns that node.
fn holder(cluster: &mut Cluster, value: &str) -> usize {
    let count_at = |cluster: &mut Cluster, node: usize| {
        cluster.members[node].metric("gridkv_cluster_lease_reads_total")
    };
    let before = [0, 1, 2].map(|node| count_at(cluster, node));
    wait_for_some("a node holds a lease", || {
        (0..3).find(|node| {
            let mut client = cluster.members[*node].connect_at("linearizable");
            assert_eq!([client.cmd_text("GET k"), client.cmd_text("GET k")], [value, value]);
            count_at(cluster, *node) > before[*node]
        })
    })
}

#[test]
#[ignore = "slow"]
fn holder_sees_each_write_of_other_nodes() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory().with("--read-leases true"));
    assert_eq!(cluster.members[0].connect().cmd_text("SET k 0"), "OK");
    let holder = holder(&mut cluster, "0");
    let mut reader = cluster.members[holder].connect_at("linearizable");
    let mut writer = cluster.members[(holder + 1) % 3].connect();
    for number in (1..300).map(|it| it.to_string()) {
        assert_eq!(writer.cmd_text(&format!("SET k {number}")), "OK");
        assert_eq!([reader.cmd_text("GET k"), reader.cmd_text("GET k")], [&*number, &*number]);
    }
}

/// The request waits in the paused node's socket while the lease expires and a new value is
/// acknowledged.
#[test]
fn paused_holder_returns_no_stale_value() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory().with("--read-leases true"));
    assert_eq!(cluster.members[0].connect().cmd_text("SET k old"), "OK");
    let holder = holder(&mut cluster, "old");
    let mut reader = cluster.members[holder].connect_at("linearizable");
    assert_eq!(reader.cmd_text("GET k"), "old");
    cluster.members[holder].pause();
    assert_eq!(cluster.members[(holder + 1) % 3].connect().cmd_text("SET k new"), "OK");
    reader.send(&["GET", "k"]);
    cluster.members[holder].resume();
    assert_eq!(reader.reply_text(), "new");
}

#[test]
fn lease_longer_than_a_request_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let options =
        "--cluster 127.0.0.1:1 --admin off --read-leases true --max-clock-drift 1s --data";
    let mut program = command(&options.split(' ').collect::<Vec<_>>());
    program.arg(dir.path());
    run(program).assert_failure("request_timeout");
}
