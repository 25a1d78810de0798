//! Hashes in a cluster.

use gridkv_tests::checks::{check_small_scans, check_watch_of_expiring_field};
use gridkv_tests::cluster::{Cluster, Spec};

/// If hashes were merged by last-write-wins, one hash would replace all fields of the other.
#[test]
#[ignore = "slow"]
fn fields_set_through_all_nodes_are_kept() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    let mut clients = [0, 1, 2].map(|node| cluster.members[node].connect_at("one"));
    std::thread::scope(|scope| {
        for (node, client) in clients.iter_mut().enumerate() {
            let mut set =
                move |field| client.cmd_text(&format!("HSET h {node}:{field} {}", "v".repeat(99)));
            scope.spawn(move || (0..60).for_each(|field| assert_eq!(set(field), "1")));
        }
    });
    let mut client = cluster.members[0].connect();
    client.cmd_ok("RENAME h {h}moved");
    assert_eq!(
        [client.cmd_text("COPY {h}moved h"), client.cmd_text("COPY {h}moved h")],
        ["1", "0"]
    );
    client.cmd_ok("SET s v");
    assert_eq!(client.cmd_text("SCAN 0 MATCH [hs] TYPE hash COUNT 1000000"), "0 h");
    client.assert_error("GET h", "WRONGTYPE");
    client.assert_error("HSET s a 1", "WRONGTYPE");
    (0..3).for_each(|node| cluster.members[node].kill());
    cluster.start_all();
    cluster.wait_until_ready();
    assert_eq!(cluster.members[1].connect().cmd_text("HLEN h"), "180");
}

#[test]
#[ignore = "slow"]
fn watch_notices_an_expired_field() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    check_watch_of_expiring_field(&mut cluster.members[0].connect());
}

#[test]
#[ignore = "slow"]
fn small_cluster_scans_complete_in_one_call() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    check_small_scans(&mut cluster.members[0].connect());
}
