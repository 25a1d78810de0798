//! Nodes that are misconfigured or contact the wrong cluster. Each case has one clear outcome.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};

use gridkv_cluster::wire::preamble::Preamble;
use gridkv_tests::client::bulk;
use gridkv_tests::cluster::{Cluster, Spec, free_address};
use gridkv_tests::data::utf8;
use gridkv_tests::process::run_tool;
use gridkv_tests::server::run_cli;
use gridkv_tests::{assert_contains, wait_for};

#[test]
fn node_without_cluster_address_cannot_join() {
    let data = tempfile::tempdir().unwrap();
    let data = data.path().to_str().unwrap();
    let args = ["--data", data, "--join", "127.0.0.1:9", "--listen", "off", "--admin", "off"];
    run_cli(&args).assert_failure("join: needs `cluster`");
}

#[test]
fn node_of_another_cluster_name_is_refused() {
    let mut cluster = Cluster::start(1, &Spec::memory());
    let other = cluster.add_joiner();
    cluster.members[other].set("--cluster-name", "other");
    cluster.members[other].start();
    cluster.members[other].wait_for_log(&["it belongs to a cluster with a different name"]);
    cluster.members[other].connect().assert_error("GET key", "LOADING ");
    assert_eq!(cluster.members[0].status()["members"].as_array().map(Vec::len), Some(1));
}

/// A flush requires a vote of the members. Here it is requested on a member that cannot reach any
/// other, so no vote can take place and the data is kept.
#[test]
#[ignore = "slow"]
fn flush_without_a_majority_never_happens() {
    let mut cluster = Cluster::start(3, &Spec::file().failing_fast());
    let mut client = cluster.members[0].connect_at("all");
    client.cmd_ok("SET key value");
    cluster.members[1].kill();
    cluster.members[2].kill();
    client.assert_error("FLUSHALL", "NOQUORUM ");
    cluster.start_all();
    let mut client = cluster.members[2].connect_at("all");
    wait_for("all links are up, and the key is there", || client.cmd("GET key") == bulk("value"));
}

/// Writes are rejected until enough nodes have joined for the replication factor.
#[test]
#[ignore = "slow"]
fn writes_are_rejected_until_enough_nodes_join() {
    let mut cluster = Cluster::new(3, &Spec::memory().failing_fast());
    cluster.members[0].start();
    let mut client = cluster.members[0].connect();
    wait_for("it forms a cluster", || !client.cmd_error("SET key value").starts_with("LOADING "));
    client.assert_error("SET key value", "NOQUORUM ");
    cluster.start_all();
    client.cmd_ok("SET key value");
    assert_eq!(cluster.members[2].connect_at("all").cmd("GET key"), bulk("value"));
}

#[test]
#[ignore = "slow"]
fn unreachable_seed_is_retried() {
    let mut cluster = Cluster::new(2, &Spec::memory().with("--replicas 2"));
    cluster.members[1].start();
    let address = cluster.members[0].address.to_string();
    cluster.members[1].wait_for_log(&["peer is unreachable", &address]);
    let mut client = cluster.members[1].connect();
    for request in ["SET key value", "GET key", "MGET a b", "MSET a 1 b 2", "DEL a b", "DBSIZE"] {
        client.assert_error(request, "LOADING ");
    }
    assert_eq!(cluster.members[1].status()["state"], "joining");
    cluster.start_all();
    client.cmd_ok("SET key value");
}

#[test]
fn incompatible_protocol_version_is_reported() {
    let mut cluster = Cluster::start(1, &Spec::memory().with("--replicas 1"));
    let theirs = Preamble { version: 77, version_min: 76, ..Preamble::new(0, false) }.encode();
    let mut stream = TcpStream::connect(cluster.members[0].address).unwrap();
    // The preamble of release 0.2.0.
    let older = Preamble { version: 17, version_min: 12, ..Preamble::new(0, false) }.encode();
    stream.write_all(&older).unwrap();
    let mut reply = Vec::new();
    stream.read_to_end(&mut reply).unwrap();
    let reply = Preamble::decode(reply[..].try_into().unwrap());
    assert_eq!(reply.map(|it| it.version), Ok(gridkv_cluster::wire::VERSION));
    cluster.members[0].wait_for_log(&[
        "rejected a peer connection",
        "version 17",
        "stop all nodes",
    ]);

    // Now the reverse: the seed has the newer version.
    let seed = free_address();
    let listener = TcpListener::bind(seed).unwrap();
    let newer = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.read_exact(&mut [0; 16]).unwrap();
        stream.write_all(&theirs).unwrap();
    });
    let joiner = cluster.add_node(Some(seed));
    cluster.members[joiner].start();
    newer.join().unwrap();
    cluster.members[joiner].wait_for_log(&["protocol version 77", &seed.to_string()]);
}

/// A node started from a copy of a running node's data directory exits and reports why. The
/// original keeps running.
#[test]
#[ignore = "slow"]
fn later_duplicate_identity_exits() {
    let mut cluster = Cluster::start(3, &Spec::file());
    cluster.members[0].connect().cmd_ok("SET key value");
    assert!(cluster.members[2].terminate().success());
    let copy = cluster.add_joiner();
    let (from, to) = (&cluster.members[2].data, &cluster.members[copy].data);
    run_tool(&["cp", "-r", utf8(from), utf8(to)]).unwrap();
    cluster.members[2].start();
    cluster.wait_for_state(0, 2, "alive");
    cluster.members[copy].launch();
    let (status, logged) = cluster.members[copy].wait_with_log();
    assert!(!status.success(), "{logged}");
    assert_contains(&logged, &["another process with this node's identity is running"]);
    cluster.members.truncate(3);
    cluster.wait_until_healthy();
    assert_eq!(cluster.members[2].connect().cmd("GET key"), bulk("value"));
    assert_eq!(cluster.members[0].status()["members"].as_array().map(Vec::len), Some(3));
}
