//! `/readyz` returns 200 if requests at `quorum` would be served, and the reason otherwise.

use gridkv_tests::client::{bulk, ok, text};
use gridkv_tests::cluster::{Cluster, Spec, free_address};
use gridkv_tests::program::{command, run};
use gridkv_tests::wait_for;

use crate::util::set_keys;

fn readyz(cluster: &mut Cluster, member: usize) -> (u16, String) {
    cluster.members[member].program().http_get("/readyz")
}

/// Waits until a member reports that it is not ready for this reason.
fn wait_until_unready(cluster: &mut Cluster, member: usize, reason: &str) {
    wait_for(&format!("it says: {reason}"), || {
        let (code, lines) = readyz(cluster, member);
        code == 503 && lines.lines().any(|line| line.contains(reason))
    });
}

#[test]
fn ready_node_serves_quorum_immediately() {
    let mut cluster = Cluster::start(3, &Spec::file());
    for member in 0..3 {
        wait_for("it is ready", || readyz(&mut cluster, member) == (200, "ready\n".to_owned()));
    }
    for round in 0..5 {
        let member = round % 3;
        cluster.members[member].kill();
        cluster.members[member].start();
        wait_for("it is ready again", || readyz(&mut cluster, member).0 == 200);
        let mut client = cluster.members[member].connect_at("quorum");
        for number in 0..200 {
            assert_eq!(client.cmd(&format!("SET key:{number} {round}")), ok());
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
            let output = run(command(&["status", "--admin", &admin]));
            let first = output.stdout.lines().next().unwrap_or_default().to_owned();
            first.contains(line) && output.status.code() == Some(code)
        });
    };
    verdict(0, "OK");
    cluster.members[1].kill();
    verdict(1, "every key has 2 of 3 replicas; one more loss stops writes");
    wait_for("two of three are enough", || readyz(&mut cluster, 0).0 == 200);
    cluster.members[2].kill();
    wait_until_unready(&mut cluster, 0, "too few replicas of 16384 of 16384 slots");
    wait_until_unready(&mut cluster, 0, "n2 dead");
    verdict(2, "DOWN: too few replicas of 16384 of 16384 slots can be reached; n");
    let mut client = cluster.members[0].connect();
    assert!(text(&client.cmd("CLUSTER INFO")).contains("cluster_state:fail"));
    assert_eq!(cluster.members[0].metric("gridkv_cluster_serving"), 0);
    assert_eq!(cluster.members[0].program().http_get("/healthz").0, 200);
    cluster.members[1].start();
    wait_for("two of three are enough", || readyz(&mut cluster, 0).0 == 200);
}

#[test]
fn nonmember_is_not_ready() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    set_keys(&mut cluster.members[0].connect(), 50, "value");
    let orphan = cluster.add_node(Some(free_address()));
    cluster.members[orphan].start();
    wait_until_unready(&mut cluster, orphan, "not a member of the cluster yet: ");
}
