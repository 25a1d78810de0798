//! Discovery by clients of Redis Sentinel. The black-box suite `sentinel` uses real libraries.

use std::collections::BTreeSet;

use gridkv_tests::client::{ReadEnd, flatten, items};
use gridkv_tests::cluster::{Cluster, Member, Spec};
use gridkv_tests::{assert_contains, wait_for};

#[test]
#[ignore = "slow"]
fn sentinel_names_a_node_with_a_quorum() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--cores 1 --sentinel-name jobs"));
    cluster.wait_until_ready();
    cluster.wait_for_masters(3);
    let [own, second, third] = [0, 1, 2].map(|it| cluster.members[it].program().address.port());
    let (mut client, mut subscriber) = (cluster.members[0].connect(), cluster.members[0].connect());
    let mut ask = |request: &str| flatten(&client.cmd(&format!("SENTINEL {request}")));
    assert_eq!(ask("get-master-addr-by-name jobs"), format!("127.0.0.1 {own}"));
    assert_contains(&ask("MASTERS"), &["name jobs flags master", "num-other-sentinels 2"]);
    for (request, flags) in [("SENTINELS jobs", "flags sentinel"), ("REPLICAS jobs", "flags slave")]
    {
        assert_contains(
            &ask(request),
            &[flags, &format!("port {second}"), &format!("port {third}")],
        );
    }
    client.assert_error("SENTINEL MASTER other", "ERR No such master");
    assert_eq!(flatten(&items(&client.cmd("ROLE"))[0]), "master");

    subscriber.cmd("SUBSCRIBE +switch-master");
    assert_eq!(client.cmd_text("PUBLISH +switch-master forged"), "0");
    cluster.members[1].kill();
    let event = format!("message +switch-master jobs 127.0.0.1 {second} 127.0.0.1 {own}");
    assert_eq!(flatten(&subscriber.reply()), event);
    cluster.members[2].kill();
    wait_for("the loss of the quorum", || {
        flatten(&client.cmd("SENTINEL MASTERS")).contains("s_down")
    });
    client.assert_error("SENTINEL get-master-addr-by-name jobs", "MASTERDOWN");
}

#[test]
#[ignore = "slow"]
fn demoted_node_disconnects_clients_that_need_quorums() {
    let mut cluster = Cluster::start(3, &Spec::memory().failing_fast());
    cluster.wait_until_ready();
    let node = &mut cluster.members[0];
    let [mut operator, mut idle, mut blocked] = [(); 3].map(|()| node.connect());
    let mut reader = node.connect_at("one");
    node.connect_at("all").cmd_ok("SET key value");
    assert_eq!(reader.cmd_text("GET key"), "value");
    let clients = ["GET key", "EVAL return 1 key", "SUBSCRIBE news", "PUBLISH other x"].map(|it| {
        let mut client = node.connect();
        client.cmd(it);
        client
    });
    idle.cmd("PING");
    blocked.send(&["BLPOP", "jobs", "0"]);
    wait_for("the client to block", || operator.cmd_text("INFO").contains("blocked_clients:1"));
    operator.cmd("SENTINEL MASTERS");

    cluster.members[1..].iter_mut().for_each(Member::kill);
    for mut client in clients.into_iter().chain([blocked]) {
        assert_eq!(client.read_to_end().1, ReadEnd::Closed);
    }
    let mut returned = cluster.members[0].connect();
    returned.assert_error("GET key", "NOQUORUM");
    // A pooled connection is closed after its first use. That check also sees all other clients.
    idle.assert_error("GET key", "NOQUORUM");
    assert_eq!(idle.read_to_end().1, ReadEnd::Closed);
    returned.assert_error("GET key", "NOQUORUM");
    assert_eq!(reader.cmd_text("GET key"), "value");
    assert_eq!(operator.cmd_text("PING"), "PONG");
}

/// Returns the port of the master that a member names, or 0 if it names none.
fn named_port(member: &mut Member) -> u16 {
    let reply = flatten(&member.connect().cmd("SENTINEL get-master-addr-by-name mymaster"));
    reply.strip_prefix("127.0.0.1 ").and_then(|port| port.parse().ok()).unwrap_or(0)
}

fn wait_until_all_name(cluster: &mut Cluster, master: usize) {
    let port = cluster.members[master].program().address.port();
    for member in cluster.members.iter_mut().filter(|it| it.is_running()) {
        wait_for("discovery of the master", || named_port(member) == port);
    }
}

#[test]
#[ignore = "slow"]
fn drain_moves_sentinel_clients_and_the_slot_map() {
    let mut cluster = Cluster::start_ready(3, &Spec::file().with("--cores 1"));
    cluster.wait_for_masters(3);
    let [own, second, third] = [0, 1, 2].map(|it| cluster.members[it].program().address.port());
    let [mut writer, mut blocked, mut asker, mut subscriber] =
        [(); 4].map(|()| cluster.members[0].connect());
    writer.cmd_ok("SET key value");
    blocked.send(&["BLPOP", "jobs", "0"]);
    subscriber.cmd("SUBSCRIBE +switch-master");
    assert_contains(&flatten(&asker.cmd("SENTINEL MASTERS")), &[&format!("port {own}")]);
    wait_for("the client to block", || writer.cmd_text("INFO").contains("blocked_clients:1"));

    let drained = cluster.admin(0, &["drain", "--wait", "10m"]);
    assert_contains(drained.assert_success(), &["no clients remain"]);
    let events = [second, third]
        .map(|new| format!("message +switch-master mymaster 127.0.0.1 {own} 127.0.0.1 {new}"));
    assert!(events.contains(&flatten(&subscriber.reply())));
    assert_eq!(asker.cmd_text("PING"), "PONG");
    for mut client in [writer, blocked] {
        assert_eq!(client.read_to_end().1, ReadEnd::Closed);
    }
    cluster.wait_for_masters(2);
    let others = flatten(&cluster.members[1].connect().cmd("SENTINEL REPLICAS mymaster"));
    assert!(others.contains(&format!("port {third}")) && !others.contains(&format!("port {own}")));
    // The disconnected consumer takes nothing.
    let mut client = cluster.members[1].connect();
    assert_eq!(client.cmd_text("RPUSH jobs a"), "1");
    assert_eq!(client.cmd_text("LPOP jobs"), "a");

    cluster.admin(0, &["drain", "--undo"]).assert_success();
    cluster.wait_for_masters(3);
    assert_eq!(named_port(&mut cluster.members[0]), own);
}

#[test]
#[ignore = "slow"]
fn leader_zone_places_leaders_and_clients() {
    let mut cluster = Cluster::new(3, &Spec::file().with("--cores 1").with_long_timeout());
    for (member, zone) in cluster.members.iter_mut().zip(["east", "west", "far"]) {
        member.set("--zone", zone);
    }
    cluster.start_all();
    cluster.wait_until_ready();
    let increment_all = |member: &mut Member| {
        let replies = member.connect().pipeline((0..60).map(|key| format!("INCR count:{key}")));
        replies.iter().map(flatten).collect::<BTreeSet<_>>()
    };
    let mut round = 0;
    // Every increment counts once, wherever the leaders are.
    let mut wait_for_leader = |cluster: &mut Cluster, leader: usize| {
        wait_for("one node to run all commands", || {
            let executed = |it: &mut Member| it.metric("gridkv_cluster_leader_commands_total");
            let before = executed(&mut cluster.members[leader]);
            round += 1;
            assert_eq!(increment_all(&mut cluster.members[0]), [round.to_string()].into());
            executed(&mut cluster.members[leader]) - before >= 60
        });
    };
    let mut misplaced = cluster.members[0].connect();
    misplaced.cmd_ok("SET key value");
    cluster.admin(0, &["leaders", "--zone", "north"]).assert_failure("no member");
    cluster.admin(0, &["leaders", "--zone", "west"]).assert_success();
    wait_until_all_name(&mut cluster, 1);
    assert_eq!(misplaced.read_to_end().1, ReadEnd::Closed);
    wait_for_leader(&mut cluster, 1);
    cluster.wait_for_masters(1);

    cluster.kill_and_detect(&[1]);
    let own = cluster.members[0].program().address.port();
    wait_for("a survivor to name itself", || named_port(&mut cluster.members[0]) == own);
    cluster.start_all();
    cluster.wait_until_ready();
    assert_eq!(cluster.members[1].status()["leader_zone"], "west");
    wait_until_all_name(&mut cluster, 1);
    cluster.admin(2, &["leaders", "--anywhere"]).assert_success();
    cluster.wait_for_masters(3);
}
