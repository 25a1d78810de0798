//! `FLUSHDB` in a cluster.

use gridkv_cluster::wire::VERSION_FLUSHDB;
use gridkv_storage::directory::TOPOLOGY;
use gridkv_tests::checks::check_replies;
use gridkv_tests::checks::flushes::{
    assert_flushed, check_flush_in_transaction, fill_databases, flush_and_rewrite,
};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::data::{temp_path, utf8};
use gridkv_tests::server::{ServerProcess, run_cli};

use crate::backup::{snapshot, snapshot_paths};
use crate::restores::from_args;

#[test]
#[ignore = "slow"]
fn member_that_missed_flushes_serves_no_old_key() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    fill_databases(&mut cluster.members[0].connect_at("all"));
    cluster.kill_and_detect(&[2]);
    flush_and_rewrite(&mut cluster.members[0].connect(), 1);
    flush_and_rewrite(&mut cluster.members[1].connect(), 0);
    cluster.members[2].start();
    cluster.wait_until_ready();
    cluster.kill_and_detect(&[1]);
    assert_flushed(&mut cluster.members[2].connect(), &[0, 1]);
}

#[test]
#[ignore = "slow"]
fn restore_omits_a_flushed_database() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    let mut client = cluster.members[0].connect();
    fill_databases(&mut client);
    flush_and_rewrite(&mut client, 0);
    let paths = snapshot_paths(&snapshot(&mut cluster, "flushed"));
    let (_root, data) = temp_path("restored");
    run_cli(&[&["restore", "--data", utf8(&data)], &from_args(&paths)[..]].concat())
        .assert_success();
    assert_flushed(&mut ServerProcess::on_disk(&data, "").connect(), &[0]);
}

/// The survivor has learned of the flush, but has reclaimed nothing.
#[test]
#[ignore = "slow"]
fn salvaged_member_omits_a_flushed_database() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    fill_databases(&mut cluster.members[0].connect_at("all"));
    // This waits until every replica has applied the batches.
    cluster.admin(0, &["snapshot", "settled", "--cluster"]).assert_success();
    cluster.kill_and_detect(&[2]);
    cluster.members[0].connect().cmd_ok("FLUSHDB");
    assert!(cluster.members[0].terminate().success());
    let [source, data] = [0, 2].map(|it| &cluster.members[it].data);
    std::fs::copy(source.join(TOPOLOGY), data.join(TOPOLOGY)).unwrap();

    let survivor = ServerProcess::on_disk(data, "--salvage true");
    check_replies(&mut survivor.connect(), "DBSIZE => 0; GET old4 => -; SELECT 1; GET old4 => 1");
    let taken = run_cli(&["snapshot", "last", "--node", &survivor.address.to_string()]);
    let (_root, restored) = temp_path("restored");
    run_cli(&["restore", "--from", taken.assert_success().trim(), "--data", utf8(&restored)])
        .assert_success();
    let node = ServerProcess::on_disk(&restored, "");
    check_replies(&mut node.connect(), "DBSIZE => 0; SELECT 2; GET old4 => 2");
}

#[test]
#[ignore = "slow"]
fn flushdb_is_atomic_with_writes_of_its_slot() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let [mut client, mut other] = [0, 1].map(|it| cluster.members[it].connect());
    client.cmd_ok("SELECT 3");
    other.cmd_ok("SELECT 3");
    check_flush_in_transaction(&mut client, &mut other);
}

#[test]
#[ignore = "slow"]
fn flushdb_works_during_a_rolling_upgrade() {
    let mut cluster = Cluster::new(3, &Spec::memory());
    cluster.members[0].set("--protocol", &(VERSION_FLUSHDB - 1).to_string());
    cluster.start_all();
    cluster.wait_until_ready();
    let mut client = cluster.members[1].connect();
    fill_databases(&mut client);
    flush_and_rewrite(&mut client, 1);
    assert_flushed(&mut client, &[1]);
}

/// The lane of an unreclaimed flush must not be replicated.
#[test]
#[ignore = "slow"]
fn flushed_node_becomes_the_first_member() {
    let mut cluster = Cluster::new(1, &Spec::file().with("--replicas 1"));
    let mut node = ServerProcess::on_disk(&cluster.members[0].data, "");
    fill_databases(&mut node.connect());
    flush_and_rewrite(&mut node.connect(), 0);
    node.signal(rustix::process::Signal::KILL);
    node.wait();
    cluster.start_all();
    cluster.wait_until_ready();
    assert_flushed(&mut cluster.members[0].connect(), &[0]);
}

/// An election would restart long scripts and transfers.
#[test]
#[ignore = "slow"]
fn flushdb_leaves_other_slots_their_leaders() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let [mut client, mut flusher] = [0, 1].map(|node| cluster.members[node].connect());
    flusher.cmd_ok("SELECT 1");
    let mut count_elections = |round: i64| {
        (0..100).for_each(|it| check_replies(&mut client, &format!("INCR key{it} => {round}")));
        let members = cluster.members.iter_mut();
        members.map(|it| it.metric("gridkv_cluster_elections_won_total")).sum::<u64>()
    };
    let before = count_elections(1);
    check_replies(&mut flusher, "INCR n => 1; FLUSHDB; INCR n => 1; FLUSHDB; INCR n => 1");
    let count = count_elections(2) - before;
    assert!(before >= 100 && count < 50, "{before} elections, and then {count}");
}
