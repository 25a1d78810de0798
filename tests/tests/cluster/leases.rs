//! Linearizable reads under a lease, on real nodes.

use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::program::{command, run};
use gridkv_tests::{despite_stalls, until};

/// Reads the key on all nodes until one of them serves it under a lease. Returns that node.
fn holder(cluster: &mut Cluster, value: &str) -> usize {
    let count_at = |cluster: &mut Cluster, node: usize| {
        cluster.members[node].metric("gridkv_cluster_lease_reads_total")
    };
    let before = [0, 1, 2].map(|node| count_at(cluster, node));
    let mut found = None;
    until("a node holds a lease", || {
        found = (0..3).find(|node| {
            let mut client = cluster.members[*node].connect_at("linearizable");
            assert_eq!([client.say("GET k"), client.say("GET k")], [value, value]);
            count_at(cluster, *node) > before[*node]
        });
        found.is_some()
    });
    found.expect("it was waited for")
}

#[test]
fn holder_sees_each_write_of_other_nodes() {
    despite_stalls(|| {
        let mut cluster = Cluster::start(3, &Spec::memory().with("--read-leases true"));
        cluster.wait_until_ready();
        assert_eq!(cluster.members[0].connect().say("SET k 0"), "OK");
        let holder = holder(&mut cluster, "0");
        let mut reader = cluster.members[holder].connect_at("linearizable");
        let mut writer = cluster.members[(holder + 1) % 3].connect();
        for number in (1..300).map(|it| it.to_string()) {
            assert_eq!(writer.say(&format!("SET k {number}")), "OK");
            assert_eq!([reader.say("GET k"), reader.say("GET k")], [&*number, &*number]);
        }
    });
}

/// The request waits in the paused node's socket while the lease expires and a new value is
/// acknowledged.
#[test]
fn paused_holder_returns_no_stale_value() {
    despite_stalls(|| {
        let mut cluster = Cluster::start(3, &Spec::memory().with("--read-leases true"));
        cluster.wait_until_ready();
        assert_eq!(cluster.members[0].connect().say("SET k old"), "OK");
        let holder = holder(&mut cluster, "old");
        let mut reader = cluster.members[holder].connect_at("linearizable");
        assert_eq!(reader.say("GET k"), "old");
        cluster.members[holder].pause();
        assert_eq!(cluster.members[(holder + 1) % 3].connect().say("SET k new"), "OK");
        reader.send(&["GET", "k"]);
        cluster.members[holder].resume();
        assert_eq!(reader.heard(), "new");
    });
}

#[test]
fn lease_longer_than_a_request_is_refused() {
    let place = tempfile::tempdir().unwrap();
    let options =
        "--cluster 127.0.0.1:1 --admin off --read-leases true --max-clock-drift 1s --data";
    let mut program = command(&options.split(' ').collect::<Vec<_>>());
    program.arg(place.path());
    let ended = run(program);
    assert!(!ended.status.success() && ended.err.contains("request_timeout"), "{ended:?}");
}
