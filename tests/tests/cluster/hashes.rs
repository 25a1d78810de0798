//! Hashes in a cluster.

use gridkv_tests::client::ok;
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::retry_on_stall;

/// If hashes were merged by last-write-wins, one hash would replace all fields of the other.
#[test]
fn fields_set_through_all_nodes_are_kept() {
    retry_on_stall(|| {
        let mut cluster = Cluster::start(3, &Spec::file());
        let mut clients = [0, 1, 2].map(|node| cluster.members[node].connect_at("one"));
        std::thread::scope(|scope| {
            for (node, client) in clients.iter_mut().enumerate() {
                let mut set = move |field| {
                    client.cmd_text(&format!("HSET h {node}:{field} {}", "v".repeat(99)))
                };
                scope.spawn(move || (0..60).for_each(|field| assert_eq!(set(field), "1")));
            }
        });
        let mut client = cluster.members[0].connect();
        assert_eq!(client.cmd("RENAME h moved"), ok());
        assert_eq!([client.cmd_text("COPY moved h"), client.cmd_text("COPY moved h")], ["1", "0"]);
        assert_eq!(client.cmd("SET s v"), ok());
        assert_eq!(client.cmd_text("SCAN 0 MATCH [hs] TYPE hash COUNT 1000000"), "0 h");
        assert!(client.cmd_error("GET h").starts_with("WRONGTYPE"));
        assert!(client.cmd_error("HSET s a 1").starts_with("WRONGTYPE"));
        (0..3).for_each(|node| cluster.members[node].kill());
        cluster.start_all();
        cluster.wait_until_ready();
        assert_eq!(cluster.members[1].connect().cmd_text("HLEN h"), "180");
    });
}

#[test]
fn large_hash_change_is_replicated_as_delta() {
    retry_on_stall(|| {
        let mut cluster = Cluster::start(3, &Spec::memory());
        let mut client = cluster.members[0].connect();
        assert_eq!(client.call(&["HSET", "h", "long", &"v".repeat(500_000)]), client.cmd("HLEN h"));
        let metric = "gridkv_cluster_link_bytes_out_total";
        let mut sent = || cluster.members.iter_mut().map(|it| it.metric(metric)).sum::<u64>();
        let before = sent();
        (1..=100)
            .for_each(|number| assert_eq!(client.cmd_text("HINCRBY h n 1"), number.to_string()));
        let bytes = sent() - before;
        assert!(bytes < 10_000_000, "{bytes} bytes, where whole values would be 100 MB");
    });
}

/// The expiry of a field modifies a hash even though its version stays the same.
#[test]
fn watch_notices_an_expired_field() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let mut client = cluster.members[0].connect();
    client.cmd("HSET h b 1");
    client.cmd("HSETEX h EX 1000 FIELDS 1 later 1");
    client.cmd("WATCH h");
    assert!(client.exec(&[&["HSET", "h", "c", "1"]]).is_some(), "no field has expired");
    // On a stalled machine the field may expire before it is watched.
    gridkv_tests::wait_for("a live field is watched", || {
        client.cmd("UNWATCH");
        client.cmd("HSETEX h PX 100 FIELDS 1 a 1");
        client.cmd("WATCH h");
        client.cmd_text("HEXISTS h a") == "1"
    });
    gridkv_tests::wait_for("the field expires", || client.cmd_text("HEXISTS h a") == "0");
    assert_eq!(client.exec(&[&["HSET", "h", "c", "2"]]), None);
    client.cmd("WATCH h");
    assert!(client.exec(&[&["HSET", "h", "c", "3"]]).is_some(), "it expired before WATCH");
}
