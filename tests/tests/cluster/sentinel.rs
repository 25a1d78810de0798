//! Discovery by clients of Redis Sentinel. The black-box suite `sentinel` uses real libraries.

use gridkv_tests::client::{ReadEnd, flatten, items};
use gridkv_tests::cluster::{Cluster, Member, Spec};
use gridkv_tests::{assert_contains, wait_for};

#[test]
#[ignore = "slow"]
fn sentinel_names_a_node_with_a_quorum() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--sentinel-name jobs"));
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
    let mut cluster = Cluster::start(3, &Spec::memory());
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
