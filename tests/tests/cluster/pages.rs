//! Collections with pages in a cluster.

use gridkv_cluster::wire::VERSION_PAGED_STRINGS;
use gridkv_tests::checks::strings::{assert_string, check_long_string};
use gridkv_tests::client::integer;
use gridkv_tests::cluster::{Cluster, Spec, topology_len};
use gridkv_tests::pages::{assert_members, check_deltas, fill};
use gridkv_tests::wait_for;

#[test]
#[ignore = "slow"]
fn new_leader_frees_trimmed_pages() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    let mut client = cluster.members[0].connect();
    fill(&mut client, "RPUSH l", 0..4_000, 500);
    client.cmd_ok("LTRIM l 3990 -1");
    cluster.members.iter_mut().for_each(|member| member.kill());
    cluster.start_all();
    cluster.wait_until_healthy();
    for member in &mut cluster.members {
        wait_for("the pages are deleted", || member.metric("gridkv_payload_bytes") < 100_000);
    }
    assert_members(&mut cluster.members[1].connect(), "LRANGE l 0 -1", 3_990..4_000, 500);
}

#[test]
#[ignore = "slow"]
fn pages_survive_failovers_and_a_join() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    let keys = ["a", "b", "c", "d"];
    for victim in 0..3 {
        cluster.members[victim].kill();
        let mut client = cluster.members[(victim + 1) % 3].connect();
        for key in keys {
            fill(&mut client, &format!("ZADD {key}"), victim * 200..victim * 200 + 200, 50);
        }
        cluster.members[victim].start();
        cluster.wait_until_healthy();
        cluster.wait_until_ready();
    }
    let joiner = cluster.add_joiner();
    cluster.members[joiner].start();
    for member in &mut cluster.members {
        member.wait_for_status("the migration", |it| {
            it["migrating_slots"] == 0 && topology_len(it) == 4
        });
    }
    for (key, mut client) in keys.iter().zip(cluster.connect_all_at("one")) {
        assert_members(&mut client, &format!("ZRANGE {key} 0 -1"), 0..600, 50);
    }
    let mut client = cluster.members[joiner].connect();
    client.assert_error("RENAME a elsewhere", "CROSSSLOT");
    client.cmd_ok("RENAME a {a}moved");
    assert_eq!(client.cmd_text("COPY {a}moved a"), "1");
    client.cmd_ok("SET b plain");
    client.cmd("PEXPIRE c 1");
    assert_eq!(client.cmd_text("DEL {a}moved b d"), "3");
    assert_members(&mut client, "ZRANGE a 0 -1", 0..600, 50);
    client.cmd("DEL a");
    for member in &mut cluster.members {
        wait_for("the pages are deleted", || member.metric("gridkv_payload_bytes") == 0);
    }
}

#[test]
fn long_string_survives_failovers() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    let mut model = vec![1; 50_000];
    cluster.members[0].connect().call_ok(&[b"SET", &b"s"[..], &model]);
    for (victim, seed) in [(0, 0), (1, 1)] {
        check_long_string(&mut cluster.members[victim].connect(), "s", &mut model, seed);
        cluster.members[victim].kill();
        assert_string(&mut cluster.members[2].connect(), "s", &model);
        cluster.members[victim].start();
        cluster.wait_until_healthy();
        cluster.wait_until_ready();
    }
}

/// One of the two members does not lead the slot, and logs a delta only if it has received one.
#[test]
#[ignore = "slow"]
fn replicas_apply_the_edits_of_the_leader() {
    let mut cluster = Cluster::start_ready(2, &Spec::file());
    let mut client = cluster.members[0].connect();
    check_deltas(&mut client, &[], || {
        let counts = cluster.members.iter_mut().map(|it| it.metric("gridkv_wal_deltas_total"));
        counts.min().unwrap()
    });
}

/// The size of a string in pages includes the unused part of its last one.
#[test]
#[ignore = "slow"]
fn strings_stay_whole_until_the_upgrade() {
    let mut cluster = Cluster::new(3, &Spec::file().with_long_timeout());
    cluster.members[0].set("--protocol", &(VERSION_PAGED_STRINGS - 1).to_string());
    cluster.start_all();
    cluster.wait_until_ready();
    let mut client = cluster.members[1].connect();
    let mut is_paged = || {
        client.cmd("SETRANGE s 40000 x");
        integer::<u64>(&client.cmd("MEMORY USAGE s")) > 48_000
    };
    assert!(!is_paged());
    assert!(cluster.members[0].terminate().success());
    cluster.members[0].unset("--protocol");
    cluster.members[0].start();
    cluster.wait_until_healthy();
    wait_for("the upgrade", is_paged);
}
