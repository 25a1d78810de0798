//! Hashes on several nodes.

use gridkv_tests::client::ok;
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::despite_stalls;

/// Merged by time, one of two hashes would win with all its fields.
#[test]
fn fields_set_through_all_nodes_are_kept() {
    despite_stalls(|| {
        let mut cluster = Cluster::start(3, &Spec::file());
        let mut clients = [0, 1, 2].map(|node| cluster.members[node].connect_at("one"));
        std::thread::scope(|scope| {
            for (node, client) in clients.iter_mut().enumerate() {
                let mut set =
                    move |field| client.say(&format!("HSET h {node}:{field} {}", "v".repeat(99)));
                scope.spawn(move || (0..60).for_each(|field| assert_eq!(set(field), "1")));
            }
        });
        let mut client = cluster.members[0].connect();
        assert_eq!(client.ask("RENAME h moved"), ok());
        assert_eq!([client.say("COPY moved h"), client.say("COPY moved h")], ["1", "0"]);
        assert_eq!(client.ask("SET s v"), ok());
        assert_eq!(client.say("SCAN 0 MATCH [hs] TYPE hash COUNT 1000000"), "0 h");
        assert!(
            client.ask_error("GET h").starts_with("WRONGTYPE")
                && client.ask_error("HSET s a 1").starts_with("WRONGTYPE")
        );
        (0..3).for_each(|node| cluster.members[node].kill());
        cluster.start_all();
        cluster.wait_until_ready();
        assert_eq!(cluster.members[1].connect().say("HLEN h"), "180");
    });
}

#[test]
fn change_of_large_hash_travels_as_difference() {
    despite_stalls(|| {
        let mut cluster = Cluster::start(3, &Spec::memory());
        let mut client = cluster.members[0].connect();
        assert_eq!(client.call(&["HSET", "h", "long", &"v".repeat(500_000)]), client.ask("HLEN h"));
        let mut sent = || {
            cluster
                .members
                .iter_mut()
                .map(|it| it.metric("gridkv_cluster_link_bytes_out_total"))
                .sum::<u64>()
        };
        let before = sent();
        (1..=100).for_each(|number| assert_eq!(client.say("HINCRBY h n 1"), number.to_string()));
        let bytes = sent() - before;
        assert!(bytes < 10_000_000, "{bytes} bytes, where whole values would be 100 MB");
    });
}
