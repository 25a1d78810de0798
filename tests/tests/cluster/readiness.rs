//! `/readyz` returns 200 if requests at `quorum` would be served, and the reason otherwise.

use gridkv_tests::client::{bulk, items, numbered_keys, text};
use gridkv_tests::cluster::{Cluster, Member, Spec, alive_count, free_address};
use gridkv_tests::data::on_disk;
use gridkv_tests::node::{Node, Shape, with};
use gridkv_tests::server::{http_get, run_cli};
use gridkv_tests::stores::gated::DiskGate;
use gridkv_tests::{assert_contains, wait_for};

#[test]
#[ignore = "slow"]
fn ready_node_serves_quorum_immediately() {
    let mut cluster = Cluster::start(3, &Spec::file());
    for member in &mut cluster.members {
        let ready = (200, "ready\n".to_owned());
        wait_for("it is ready", || member.program().http_get("/readyz") == ready);
    }
    for round in 0..5 {
        let member = round % 3;
        cluster.members[member].kill_and_restart();
        wait_for("it is ready again", || cluster.members[member].is_ready());
        let mut client = cluster.members[member].connect_at("quorum");
        for number in 0..200 {
            client.cmd_ok(&format!("SET key:{number} {round}"));
            assert_eq!(client.cmd(&format!("GET key:{number}")), bulk(round.to_string()));
        }
    }
}

#[test]
#[ignore = "slow"]
fn node_without_a_majority_is_not_ready() {
    let mut cluster = Cluster::start(3, &Spec::file());
    let admin = cluster.members[0].program().admin.to_string();
    let verdict = |code: i32, line: &str| {
        wait_for(&format!("the first line says {line}"), || {
            let output = run_cli(&["status", "--admin", &admin]);
            let first = output.stdout.lines().next().unwrap_or_default().to_owned();
            first.contains(line) && output.status.code() == Some(code)
        });
    };
    verdict(0, "OK");
    cluster.members[1].kill();
    verdict(1, "every key has 2 of 3 replicas; one more loss stops writes");
    wait_for("two of three are enough", || cluster.members[0].is_ready());
    cluster.members[2].kill();
    cluster.members[0].wait_until_unready("too few replicas of 16384 of 16384 slots");
    cluster.members[0].wait_until_unready("n2 dead");
    verdict(2, "DOWN: too few replicas of 16384 of 16384 slots can be reached; n");
    let mut client = cluster.members[0].connect();
    assert!(text(&client.cmd("CLUSTER INFO")).contains("cluster_state:fail"));
    assert_eq!(cluster.members[0].metric("gridkv_cluster_serving"), 0);
    assert_eq!(cluster.members[0].program().http_get("/healthz").0, 200);
    cluster.members[1].start();
    wait_for("two of three are enough", || cluster.members[0].is_ready());
}

#[test]
#[ignore = "slow"]
fn nonmember_is_not_ready() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    cluster.members[0].connect().set_each(&numbered_keys(50), "value");
    let orphan = cluster.add_node(Some(free_address()));
    cluster.members[orphan].start();
    cluster.members[orphan].wait_until_unready("not a member of the cluster yet: ");
    cluster.members[orphan].wait_until_unready("--bootstrap");
}

#[test]
#[ignore = "slow"]
fn partial_outage_leaves_nodes_ready() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--replicas 2"));
    cluster.kill_and_detect(&[2]);
    for member in &mut cluster.members[..2] {
        member.wait_for_status("an outage", |status| status["verdict"] == "down");
        wait_for("readiness", || member.program().http_get("/readyz/writes").0 == 200);
        assert_contains(&member.program().http_get("/readyz").1, &["ready", "too few replicas"]);
        assert_contains(&member.connect().cmd_text("CLUSTER INFO"), &["cluster_state:ok"]);
        assert_eq!(member.metric("gridkv_cluster_serving"), 0);
        member.wait_for_log(&["a replication factor of 2 tolerates no failure"]);
    }
}

#[test]
#[ignore = "slow"]
fn hung_disk_is_reported_and_prevents_drain() {
    /// A node cannot shut down behind a closed gate.
    struct OpenOnDrop(DiskGate);
    impl Drop for OpenOnDrop {
        fn drop(&mut self) {
            self.0.open();
        }
    }
    let mut cluster = Cluster::start(2, &Spec::file());
    let (data, gate) = (tempfile::tempdir().unwrap(), DiskGate::default());
    let builder = gate.install(on_disk(Shape { cores: 1, shards: 1 }, data.path()));
    let builder = with(with(builder, "cluster", &free_address().to_string()), "node_id", "n3");
    let builder = with(builder, "join", &cluster.members[0].address.to_string());
    let hung = Node::open(with(builder, "admin", "127.0.0.1:0"));
    cluster.members[0].wait_for_status("three replicas", |it| it["verdict"] == "ok");
    gate.close();
    let gate = OpenOnDrop(gate);
    let mut client = cluster.members[0].connect();
    wait_for("the node notices", || {
        client.cmd("SET key value");
        let (code, reasons) = http_get(hung.admin(), "/readyz");
        code == 503 && reasons.contains("the disk has not responded")
    });
    let metrics = http_get(hung.admin(), "/metrics").1;
    let pending = metrics.lines().find_map(|it| it.strip_prefix("gridkv_wal_pending_seconds "));
    assert!(pending.unwrap().parse::<f64>().unwrap() >= 10.0);
    cluster.members[0].wait_for_log(&["n3: the disk is not responding", "2 of 3 replicas"]);
    cluster.admin(1, &["drain"]).assert_failure("n3: the disk is not responding");
    cluster.admin(1, &["drain", "--force", "--wait", "0s"]).assert_success();

    cluster.kill_and_detect(&[1]);
    assert_eq!(cluster.members[0].program().http_get("/readyz/writes").0, 503);
    assert_eq!(cluster.members[0].metric("gridkv_cluster_serving"), 0);
    drop(gate);
    wait_for("recovery", || cluster.members[0].program().http_get("/readyz/writes").0 == 200);
    cluster.admin(0, &["drain"]).assert_failure("n2 is unreachable");
}

#[test]
#[ignore = "slow"]
fn second_member_cannot_drain() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let drain = ["drain", "--wait", "0s"];
    cluster.admin(0, &drain).assert_success();
    cluster.admin(1, &drain).assert_failure("n1: it is draining");
    cluster.admin(0, &drain).assert_success();
    assert_eq!(cluster.members[1].program().http_get("/readyz").0, 200);
}

/// Full members are unreliable for writes, but reads and deletions still need two of them.
#[test]
#[ignore = "slow"]
fn second_full_member_cannot_drain() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    cluster.members[0].connect_at("all").cmd_ok("SET key value");
    for mut client in cluster.connect_all() {
        client.cmd_ok("CONFIG SET maxmemory 1");
    }
    cluster.members[0].connect_at("all").assert_error("SET other value", "OOM");
    let drain = ["drain", "--wait", "0s"];
    cluster.admin(0, &drain).assert_success();
    cluster.admin(1, &drain).assert_failure("without a quorum");
}

/// The others would need several minutes to fetch the values.
#[test]
#[ignore = "slow"]
fn last_complete_replica_cannot_drain() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory().with("--repair-bandwidth 64KiB"));
    let (mut client, value) = (cluster.members[0].connect_at("all"), "v".repeat(100_000));
    (0..400).for_each(|key| client.call_ok(&["SET", &key.to_string(), &value]));
    cluster.kill_and_detect(&[1, 2]);
    cluster.admin(0, &["drain", "--wait", "0s"]).assert_failure("n2 is unreachable");
    cluster.members[1..].iter_mut().for_each(Member::start);
    for member in &mut cluster.members[1..] {
        member.wait_for_status("recovering", |status| status["state"] == "recovering");
    }
    cluster.members[0].wait_for_status("all members", |status| alive_count(status) == 3);
    cluster.admin(0, &["drain", "--wait", "0s"]).assert_failure("without a quorum");
    // Until the links are open again, they are the reason.
    wait_for("the verdict", || {
        let status = cluster.admin(0, &["status"]);
        status.assert_code(2);
        status.stdout.contains("have recovered")
    });
    // Without a second complete replica, the recovery cannot even start.
    cluster.kill_and_detect(&[1, 2]);
    cluster.members[1].start();
    cluster.members[0].wait_until_unready("n2: it is recovering");
}

#[test]
#[ignore = "slow"]
fn database_scan_needs_only_its_slot() {
    let mut cluster = Cluster::start(3, &Spec::memory().failing_fast().with("--replicas 1"));
    cluster.kill_and_detect(&[2]);
    let (mut client, mut available_count) = (cluster.members[0].connect(), 0);
    for database in 1..16 {
        client.cmd_ok(&format!("SELECT {database}"));
        if client.cmd_text("SET key value").contains("NOQUORUM") {
            client.assert_error("DBSIZE", "NOQUORUM");
            continue;
        }
        available_count += 1;
        assert_eq!(client.cmd_text("DBSIZE"), "1");
        assert_eq!(client.scan("COUNT 10"), ["key"]);
        assert_eq!(items(&client.cmd("KEYS *")), [bulk("key")]);
        assert_eq!(client.cmd("RANDOMKEY"), bulk("key"));
        client.cmd_ok("FLUSHDB");
    }
    assert!(available_count > 0);
}

#[test]
#[ignore = "slow"]
fn flush_succeeds_with_a_frozen_member() {
    // The frozen member is not declared dead during the test.
    let mut cluster = Cluster::start(3, &Spec::memory().with("--probe-interval 3s"));
    let mut client = cluster.members[0].connect();
    client.cmd_ok("SET key value");
    cluster.members[2].pause();
    client.cmd_ok("FLUSHALL");
    assert_eq!(client.cmd_text("DBSIZE"), "0");
    assert!(client.scan("COUNT 1000").is_empty());
}
