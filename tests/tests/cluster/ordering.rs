//! A write or delete wins over earlier writes, regardless of which nodes coordinated them.

use gridkv_tests::client::{Client, bulk, encode, ok, text};
use gridkv_tests::cluster::{Cluster, Member, Spec};
use gridkv_tests::wait_for;

#[test]
#[ignore = "slow"]
fn later_write_through_another_node_wins() {
    let mut cluster = Cluster::start(5, &Spec::memory());
    let mut clients = cluster.connect_all();
    for number in 0..500 {
        let (first, second) = (number % 5, (number + 1 + number / 5 % 4) % 5);
        clients[first].cmd_ok(&format!("SET key{number} old"));
        clients[second].cmd_ok(&format!("SET key{number} new"));
        assert_eq!(clients[first].cmd(&format!("GET key{number}")), bulk("new"));
    }
}

#[test]
fn deletion_wins_over_a_write_on_one_replica() {
    let mut cluster = Cluster::start(3, &Spec::file());
    cluster.members[1].kill();
    cluster.members[2].kill();
    let mut client = cluster.members[0].connect_at("one");
    for key in ["a", "b", "c", "d", "e", "kept"] {
        client.cmd_ok(&format!("SET {key} token"));
    }
    cluster.members[0].kill();
    cluster.members[1..].iter_mut().for_each(Member::launch);
    cluster.members[1..].iter_mut().for_each(Member::wait_until_ready);
    let mut client = cluster.members[1].connect();
    let script = ["EVAL", "return redis.call('DEL', KEYS[1])", "1", "d"];
    for request in
        [&["DEL", "a"][..], &["UNLINK", "b"], &["GETDEL", "c"], &script, &["EXPIRE", "e", "0"]]
    {
        wait_for("two replicas serve", || {
            client.send(request);
            !client.reply_bytes().starts_with(b"-")
        });
    }
    // A command that is not meant to delete must not supersede the write.
    client.cmd("EXPIRE kept 1000");

    cluster.members[0].start();
    cluster.wait_until_ready();
    wait_for("repair", || cluster.admin(1, &["repair"]).status.success());
    let mut client = cluster.members[0].connect_at("all");
    assert_eq!(client.cmd_text("EXISTS a b c d e"), client.cmd_text("EXISTS absent"));
    assert_eq!(client.cmd("GET kept"), bulk("token"));
}

/// Read repair by the other clients carries a write to a replica ahead of its own connection.
#[test]
#[ignore = "slow"]
fn pipelined_read_never_sees_a_later_write() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let mut clients: Vec<Client> = (0..6).map(|at| cluster.members[at % 3].connect()).collect();
    for _ in 0..60 {
        for (id, client) in clients.iter_mut().enumerate() {
            let pair =
                |step| [encode(&["SET", "k", &format!("{id}:{step:02}")]), encode(&["GET", "k"])];
            client.send_raw(&(0..20).flat_map(pair).collect::<Vec<_>>().concat());
        }
        for (id, client) in clients.iter_mut().enumerate() {
            for step in 0..20 {
                assert_eq!(client.reply(), ok());
                let found = text(&client.reply());
                let is_own = found.starts_with(&format!("{id}:"));
                assert!(!is_own || found == format!("{id}:{step:02}"), "{found} after step {step}");
            }
        }
    }
}
