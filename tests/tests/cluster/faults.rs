//! Nodes that are killed, paused and restarted while clients write.

use gridkv_tests::client::{bulk, encode_line, ok};
use gridkv_tests::cluster::load::{ClientState, Load, Options, verify_clients};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::process::eprint_line;
use gridkv_tests::{seed, wait_for};

/// Starts four clients, two on each of the given nodes. After an error, a client fails over to the
/// other node.
fn start_load(cluster: &Cluster, [a, b]: [usize; 2], seed: u64) -> Load {
    let all = cluster.endpoints();
    let orders = [[a, b], [b, a], [a, b], [b, a]];
    let endpoints = orders.map(|order| order.map(|node| all[node].clone()).to_vec()).to_vec();
    Load::start(&Options { endpoints, key_count: 60, seed })
}

/// Checks that every node has all acknowledged writes.
fn verify(cluster: &mut Cluster, accounts: &mut [ClientState]) {
    cluster.members.iter_mut().for_each(|member| verify_clients(member, "quorum", accounts));
    verify_clients(&mut cluster.members[2], "linearizable", accounts);
    verify_clients(&mut cluster.members[0], "linearizable", accounts);
}

/// Stops the load and checks that the third node has caught up and that no write is lost.
fn verify_catch_up(cluster: &mut Cluster, load: Load) {
    let mut accounts = stop_load(load);
    cluster.wait_until_caught_up();
    verify_clients(&mut cluster.members[2], "one", &mut accounts);
    verify(cluster, &mut accounts);
}

/// Stops the load, prints a summary, and returns the state of each client.
fn stop_load(load: Load) -> Vec<ClientState> {
    let accounts = load.stop().expect("no write is lost");
    let sum = |count_of: fn(&ClientState) -> u64| accounts.iter().map(count_of).sum::<u64>();
    let outage = accounts.iter().map(ClientState::longest_outage).max().unwrap_or_default();
    eprint_line(&format!(
        "{} writes done, {} refused, {} unknown; longest without a good answer {outage:.2?}",
        sum(|it| it.key_model.applied_count),
        sum(|it| it.key_model.refused_count),
        sum(|it| it.key_model.unknown_count),
    ));
    accounts
}

#[test]
fn killed_node_comes_back_and_catches_up() {
    let mut cluster = Cluster::start(3, &Spec::file());
    let load = start_load(&cluster, [0, 1], seed(0xc1));
    load.wait_for_streak("the load runs", 30);
    cluster.members[2].kill();
    load.wait_for_streak("the two others serve", 50);
    cluster.wait_for_state(0, 2, "dead");
    load.wait_for_streak("the load continues", 30);
    cluster.members[2].start();
    cluster.wait_until_healthy();
    load.wait_for_streak("all serve", 30);
    verify_catch_up(&mut cluster, load);
}

#[test]
#[ignore = "slow"]
fn paused_node_comes_back_and_has_lost_nothing() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let load = start_load(&cluster, [0, 1], seed(0xc2));
    load.wait_for_streak("the load runs", 30);
    cluster.members[2].pause();
    cluster.wait_for_state(0, 2, "dead");
    cluster.wait_for_state(1, 2, "dead");
    load.wait_for_streak("the two others serve", 50);
    cluster.members[2].resume();
    cluster.wait_until_healthy();
    load.wait_for_streak("all serve", 30);
    verify_catch_up(&mut cluster, load);
}

#[test]
#[ignore = "slow"]
fn orderly_shutdown_announces_the_departure() {
    let mut cluster = Cluster::start(3, &Spec::file());
    let load = start_load(&cluster, [0, 1], seed(0xc3));
    load.wait_for_streak("the load runs", 30);
    assert!(cluster.members[2].terminate().success());
    cluster.wait_for_state(0, 2, "left");
    cluster.wait_for_state(1, 2, "left");
    load.wait_for_streak("the two others serve", 50);
    cluster.members[2].start();
    cluster.wait_until_healthy();
    verify_catch_up(&mut cluster, load);
    assert_eq!(cluster.members[0].count_in_log(&["is unreachable: dead"]), 0);
}

#[test]
fn acknowledged_writes_outlive_all_three_nodes() {
    let mut cluster = Cluster::start(3, &Spec::file());
    let load = start_load(&cluster, [0, 2], seed(0xc4));
    load.wait_for_streak("the load runs", 100);
    for member in &mut cluster.members {
        member.program().signal(rustix::process::Signal::KILL);
    }
    for member in &mut cluster.members {
        member.wait();
    }
    let mut accounts = stop_load(load);
    cluster.start_all();
    cluster.wait_until_ready();
    verify(&mut cluster, &mut accounts);
}

#[test]
#[ignore = "slow"]
fn minority_refuses_until_a_peer_returns() {
    let mut cluster = Cluster::start(3, &Spec::file().failing_fast());
    cluster.members[0].connect_at("all").cmd_ok("SET key value");
    cluster.kill_and_detect(&[1, 2]);
    let mut client = cluster.members[0].connect();
    for request in ["SET key other", "GET key", "DEL key", "INCR count", "SET key other NX"] {
        client.assert_error(request, "NOQUORUM ");
    }
    let mut one = cluster.members[0].connect_at("one");
    assert_eq!(one.cmd("GET key"), bulk("value"));
    cluster.members[2].start();
    cluster.wait_for_state(0, 2, "alive");
    wait_for("two of three serve", || client.cmd("SET key other") == ok());
    assert_eq!(client.cmd("GET key"), bulk("other"));
    assert_eq!(cluster.members[2].connect().cmd("GET key"), bulk("other"));
}

/// An in-memory node that has lost its data reports the loss and is refilled.
#[test]
#[ignore = "slow"]
fn erased_memory_node_is_filled_again() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let load = start_load(&cluster, [0, 1], seed(0xc5));
    load.wait_for_streak("the load runs", 50);
    cluster.members[2].kill();
    load.wait_for_streak("the two others serve", 30);
    cluster.members[2].start();
    cluster.members[2].wait_for_log(&["this node's store differs from the one in the topology"]);
    cluster.wait_for_state(0, 2, "alive");
    load.wait_for_streak("the two others still serve", 50);
    cluster.wait_until_healthy();
    verify(&mut cluster, &mut stop_load(load));
    assert!(cluster.members[2].metric("gridkv_cluster_anti_entropy_fetched_records_total") > 0);
}

#[test]
#[ignore = "slow"]
fn spread_increments_count_once_across_crashes() {
    const KEY_COUNT: usize = 2_000;
    let mut cluster = Cluster::start(3, &Spec::file().with("--shared-batches 0"));
    let lines = |command| (0..KEY_COUNT).map(move |key| format!("{command} counter{key}"));
    let increments: Vec<u8> = lines("INCR").flat_map(|it| encode_line(&it)).collect();
    // The least and the greatest value that each counter may have.
    let mut bounds = vec![(0, 0); KEY_COUNT];
    let mut has_shared = false;
    for round in 0..6 {
        let (victim, mut client) = (round % 3, cluster.members[(round + 1) % 3].connect());
        for kills in [false, true] {
            client.send_raw(&increments);
            for (key, (min, max)) in bounds.iter_mut().enumerate() {
                if kills && key == KEY_COUNT / 4 {
                    cluster.members[victim].kill();
                }
                let reply = String::from_utf8(client.reply_bytes()).unwrap();
                if let Some(number) = reply.strip_prefix(':') {
                    let value: u32 = number.trim().parse().unwrap();
                    assert!((*min..=*max).contains(&(value - 1)), "{value} after {min} to {max}");
                    (*min, *max) = (value, *max + 1);
                } else {
                    *max += u32::from(reply.starts_with("-UNKNOWN"));
                }
            }
        }
        cluster.members[victim].start();
        cluster.wait_until_healthy();
        has_shared |= cluster.shared_command_count() > 0;
    }
    assert!(has_shared, "no batch was shared");
    assert!(bounds.iter().filter(|it| it.0 >= 6).count() > KEY_COUNT / 2, "most increments failed");
}
