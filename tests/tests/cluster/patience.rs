//! What clients see while their node has no majority.

use gridkv_tests::client::{ReadEnd, bulk, encode_line, ok};
use gridkv_tests::cluster::{Cluster, Member, Spec};

const WAITING: &str = "gridkv_cluster_requests_waiting";

/// Returns a cluster whose first member has lost the others.
fn lone_member(cores: &str) -> Cluster {
    let mut cluster = Cluster::new(3, &Spec::file().with("--quorum-timeout 5min"));
    cluster.members[0].set("--cores", cores);
    cluster.start_all();
    cluster.wait_until_ready();
    cluster.members[0].connect().cmd("RPUSH jobs first second");
    cluster.kill_and_detect(&[1, 2]);
    cluster
}

#[test]
#[ignore = "slow"]
fn requests_wait_for_a_majority() {
    let mut cluster = lone_member("2");
    let node = &mut cluster.members[0];
    // The second connection is not read up to its end, because its window is full.
    for count in [1, 100] {
        let mut leaving = node.connect();
        leaving.send_raw(&encode_line("LPOP jobs").repeat(count));
        leaving.shutdown_write();
        let replies = String::from_utf8(leaving.read_to_end().0).unwrap();
        assert!(replies.lines().all(|it| it.starts_with("-NOQUORUM")), "{replies}");
        // None has started if the member was waiting to renew its lease on the users.
        assert!(replies.lines().count() < 100, "the rest must not start");
    }
    let mut clients = ["KEYS jobs", "SET key value", "LPOP jobs", "ACL SETUSER new"].map(|line| {
        let mut client = node.connect();
        client.send_raw(&encode_line(line));
        client
    });
    node.wait_for_metric(WAITING, 2);
    cluster.members[1].start();
    assert_eq!(clients[0].reply_text(), "jobs");
    assert_eq!((clients[1].reply(), clients[2].reply()), (ok(), bulk("first")));
    assert_eq!(clients[3].reply(), ok());
}

#[test]
#[ignore = "slow"]
fn clients_that_should_move_see_no_error() {
    let mut cluster = lone_member("1");
    let node = &mut cluster.members[0];
    let (mut operator, mut consumer) = (node.connect(), node.connect());
    operator.cmd_ok("CONFIG SET quorum-timeout 1ms");
    consumer.assert_error("GET key", "NOQUORUM");
    consumer.send(&["BLPOP", "jobs", "0"]);
    assert_eq!(consumer.read_to_end(), (Vec::new(), ReadEnd::Closed));

    operator.cmd_ok("CONFIG SET quorum-timeout 5min");
    let clients = [
        ("PING\r\nGET key\r\nPING\r\n", "+PONG\r\n"),
        ("WATCH key\r\n", ""),
        ("SET key value\r\nPUBLISH news x\r\n", ""),
        ("MULTI\r\nINCR a\r\nINCR b\r\nEXEC\r\n", "+OK\r\n+QUEUED\r\n+QUEUED\r\n"),
    ];
    let clients = clients.map(|(requests, replies)| {
        let mut client = node.connect();
        client.send_raw(requests.as_bytes());
        (client, replies)
    });
    node.wait_for_metric(WAITING, 5);
    operator.cmd("SENTINEL MASTERS");
    node.wait_for_log(&["clients stay"]);
    operator.cmd_ok("CONFIG SET quorum-timeout 1ms");
    for (mut client, replies) in clients {
        assert_eq!(client.read_to_end(), (replies.into(), ReadEnd::Closed));
    }
    drop(consumer);
    gridkv_tests::wait_for("the sessions to end", || {
        operator.cmd_text("INFO clients").contains("connected_clients:1\r")
    });
}

#[test]
#[ignore = "slow"]
fn administration_waits_until_its_client_leaves() {
    let mut cluster = lone_member("2");
    let node = &mut cluster.members[0];
    let [mut flusher, mut other] = [node.connect(), node.connect()];
    flusher.send(&["FLUSHALL"]);
    other.send(&["FLUSHALL"]);
    // These have made an attempt once a later flush has failed.
    for line in ["ACL SETUSER dropped", "FLUSHALL"] {
        let mut leaving = node.connect();
        assert_eq!(leaving.cmd_text("PING"), "PONG");
        leaving.send_raw(&encode_line(line));
        leaving.shutdown_write();
        let (reply, end) = leaving.read_to_end();
        assert!(end == ReadEnd::Closed && (reply.is_empty() || reply.starts_with(b"-NOQUORUM")));
    }
    cluster.members[1].start();
    assert_eq!([flusher.reply(), other.reply()], [ok(), ok()]);
    assert_eq!(["LLEN jobs", "ACL USERS"].map(|it| flusher.cmd_text(it)), ["0", "default"]);
}

#[test]
#[ignore = "slow"]
fn sentinel_clients_outlast_an_interruption() {
    let mut cluster = lone_member("1");
    let node = &mut cluster.members[0];
    let mut client = node.connect();
    client.send(&["LPOP", "jobs"]);
    node.wait_for_metric(WAITING, 1);
    node.connect().cmd("SENTINEL MASTERS");
    node.wait_for_log(&["cut off from the cluster"]);
    cluster.members[1].start();
    assert_eq!([client.reply(), client.cmd("LPOP jobs")], ["first", "second"].map(bulk));
}

/// The pops are in the sockets of the paused members, and commit when those resume.
#[test]
#[ignore = "slow"]
fn late_pops_of_departed_clients_lose_nothing() {
    let mut cluster = Cluster::start_ready(3, &Spec::file().with("--quorum-timeout 5min"));
    let (node, others) = cluster.members.split_first_mut().unwrap();
    let pops = ["BRPOP other list 0", "BLMPOP 0 1 list LEFT COUNT 2", "BZPOPMIN set 0"];
    let mut clients = Vec::from_iter((0..12).map(|database| {
        let mut client = node.connect();
        client.cmd_ok(&format!("SELECT {database}"));
        client.cmd("RPUSH list a b c");
        client.cmd("ZADD set 0.5 a 2 b");
        client
    }));
    others.iter_mut().for_each(Member::pause);
    for (index, client) in clients.iter_mut().enumerate() {
        // A client that closes its connection with unread input resets it.
        let unread = "PING\r\n".repeat(index % 2);
        client.send_raw(format!("{unread}{}\r\n", pops[index % 3]).as_bytes());
    }
    gridkv_tests::wait_for("the member to notice", || !node.is_ready());
    drop(clients);
    let mut client = node.connect();
    client.cmd_ok("GRIDKV SCOPE node");
    client.cmd("CLIENT LIST");
    client.cmd_ok("GRIDKV SCOPE auto");
    others.iter_mut().for_each(Member::resume);
    gridkv_tests::wait_for("the sessions to end", || {
        client.cmd_text("INFO clients").contains("connected_clients:1\r")
    });
    for database in 0..12 {
        client.cmd_ok(&format!("SELECT {database}"));
        let found =
            ["LRANGE list 0 -1", "ZRANGE set 0 -1 WITHSCORES"].map(|it| client.cmd_text(it));
        assert_eq!(found, ["a b c", "a 0.5 b 2"], "in database {database}");
    }
}
