//! Clusters that reach `--max-memory` or fill their disks report it, and recover once the live data fits again.

use gridkv_tests::client::{Client, ok};
use gridkv_tests::cluster::{Cluster, Member, Spec};
use gridkv_tests::full::{self, SmallDisk};
use gridkv_tests::wait_for;
use serde_json::Value;

/// Writes new keys until one is rejected with `OOM`. Returns that key.
fn fill(client: &mut Client) -> String {
    let value = "v".repeat(1_000);
    let mut keys = (0..10_000).map(|number| format!("key{number}"));
    let is_refused = |key: &String| client.cmd_text(&format!("SET {key} {value}")).contains("OOM ");
    keys.find(is_refused).expect("the memory becomes full")
}

#[test]
#[ignore = "slow"]
fn full_cluster_reports_it_and_restarts() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--max-memory 2MiB"));
    let refused = fill(&mut cluster.members[0].connect());
    for member in &mut cluster.members {
        assert_eq!(member.program().http_get("/readyz/writes").0, 503);
        assert_eq!(member.program().http_get("/readyz").0, 200);
        assert_eq!(member.status()["verdict"], "degraded");
        member.wait_for_log(&["the memory is full"]);
    }
    // The node recovers its data even though the data no longer fits the limit.
    cluster.members[2].kill();
    cluster.members[2].set("--max-memory", "1MiB");
    cluster.members[2].start();
    cluster.wait_until_ready();
    cluster.members[2].connect().cmd("CONFIG SET maxmemory 2097152");

    let mut client = cluster.members[1].connect_at("all");
    client.pipeline((0..400).map(|number| format!("DEL key{number}")));
    wait_for("there is free space again", || {
        cluster.members[0].program().http_get("/readyz/writes").0 == 200
    });
    cluster.admin(0, &["repair"]).assert_success();
    assert_eq!(client.cmd_text(&format!("EXISTS {refused}")), client.cmd_text("EXISTS absent"));
    client.cmd_ok("SET new value");
}

/// Collection must not wait for the repair interval, which is ten minutes by default.
#[test]
#[ignore = "slow"]
fn expired_keys_are_collected_without_periodic_repair() {
    let mut cluster = Cluster::new(3, &Spec::memory());
    cluster.set_all("--cores", "2");
    cluster.start_all();
    let mut client = cluster.members[0].connect_at("all");
    // All keys share one hash tag, so the other core of each node has nothing to collect.
    client.pipeline((0..100).map(|number| format!("SET {{tag}}{number} value PX 50")));
    let is_empty = |status: &Value| {
        let mut shards = status["shards"].as_array().unwrap().iter();
        shards.all(|shard| shard["keys"] == 0 && shard["tombstones"] == 0)
    };
    // Each member's progress report creates a new epoch.
    for member in &mut cluster.members {
        let mut status = member.status();
        for _ in 0..60 {
            let epoch = status["epoch"].clone();
            status = member.wait_for_status("tombstone garbage collection continues", |it| {
                it["epoch"] != epoch || is_empty(it)
            });
        }
        assert!(is_empty(&status), "{status}");
    }
}

#[test]
#[ignore = "slow"]
fn repair_fails_while_replicas_differ() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    cluster.members[2].connect().cmd_ok("CONFIG SET maxmemory 1048576");
    let mut client = cluster.members[0].connect();
    let value = "v".repeat(10_000);
    let replies = client.pipeline((0..200).map(|number| format!("SET key{number} {value}")));
    assert_eq!(replies, vec![ok(); 200]);
    // The node that runs the repair is not missing anything itself.
    cluster.admin(0, &["repair"]).assert_failure("its memory is full");

    cluster.members[2].connect().cmd_ok("CONFIG SET maxmemory 0");
    cluster.admin(0, &["repair"]).assert_success();
    let shards = cluster.members[2].status()["shards"].as_array().unwrap().clone();
    assert_eq!(shards.iter().map(|shard| shard["keys"].as_u64().unwrap()).sum::<u64>(), 200);

    cluster.members[1].kill();
    assert!(!cluster.admin(0, &["repair"]).status.success(), "a member is missing");
}

#[test]
#[ignore = "slow"]
fn consumers_are_served_at_the_memory_limit() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--max-memory 1MiB"));
    full::check_consumers_at_memory_limit(&mut cluster.members[0].connect());
}

#[test]
#[ignore = "needs root"]
fn full_disks_are_freed_after_rejected_writes() {
    let mut cluster = Cluster::new(3, &Spec::file().with("--shards 1 --request-timeout 15s"));
    let disks = cluster.members.iter().map(|member| SmallDisk::mount(&member.data));
    let disks: Vec<SmallDisk> = disks.collect();
    disks.iter().for_each(|disk| disk.resize("20m"));
    cluster.start_all();
    full::fill_disk(&mut cluster.members[0].connect(), 14_000);
    full::check_removals(&mut cluster.members[0].connect(), 0);
    cluster.members[0].kill();
    cluster.members[1..].iter_mut().for_each(|member| assert!(member.terminate().success()));
    cluster.members.iter_mut().for_each(Member::start);
    cluster.wait_until_ready();
    full::check_removals(&mut cluster.members[1].connect(), 1);
    full::check_flush(&mut cluster.members[2].connect());
}

#[test]
#[ignore = "slow"]
fn tombstones_of_an_outage_are_reported_early() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--max-memory 1MiB"));
    cluster.kill_and_detect(&[2]);
    assert!(!cluster.members[0].status()["reasons"].to_string().contains("tombstones"));
    let mut client = cluster.members[0].connect();
    for job in 0..300 {
        client.cmd_ok(&format!("SET {job:0500} value"));
        assert_eq!(client.cmd_text(&format!("DEL {job:0500}")), "1");
    }
    let reasons = cluster.members[0].status()["reasons"].to_string();
    gridkv_tests::assert_contains(&reasons, &["300 tombstones", "without n3", "gridkv remove"]);
}

#[test]
#[ignore = "slow"]
fn file_backend_evicts_on_all_replicas() {
    let spec = Spec::file().with("--max-memory 1MiB --eviction lfu --request-timeout 15s");
    let mut cluster = Cluster::start(3, &spec);
    let mut client = cluster.members[0].connect();
    // One slot needs only one election.
    client.cmd_ok("SELECT 1");
    full::check_index_eviction(&mut client);
}
