//! `/readyz` returns 200 if requests at `quorum` would be served, and the reason otherwise.

use gridkv_tests::client::{bulk, numbered_keys, text};
use gridkv_tests::cluster::{Cluster, Spec, free_address};
use gridkv_tests::program::run_cli;
use gridkv_tests::wait_for;

#[test]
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
fn nonmember_is_not_ready() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    cluster.members[0].connect().set_each(&numbered_keys(50), "value");
    let orphan = cluster.add_node(Some(free_address()));
    cluster.members[orphan].start();
    cluster.members[orphan].wait_until_unready("not a member of the cluster yet: ");
}
