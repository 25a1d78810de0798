//! `CLIENT LIST`, `KILL`, `UNBLOCK` and `PAUSE`: a main port acts on the clients of all members.

use std::collections::BTreeSet;

use gridkv_cluster::wire::VERSION_CLIENTS;
use gridkv_tests::checks::{check_replies, wait_for_blocked};
use gridkv_tests::client::{Client, integer, text};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::wait_for;

/// Connects a client with the name `m0`, `m1` and so on to each member.
fn connect_named(cluster: &mut Cluster) -> Vec<Client> {
    let mut clients = cluster.connect_all();
    for (member, client) in clients.iter_mut().enumerate() {
        client.cmd_ok(&format!("CLIENT SETNAME m{member}"));
    }
    clients
}

/// Returns the sorted names of the clients that `CLIENT LIST` shows with these options.
fn listed(client: &mut Client, options: &str) -> String {
    let list = text(&client.cmd(format!("CLIENT LIST {options}").trim_end()));
    let mut names: Vec<_> = list.split(' ').filter_map(|it| it.strip_prefix("name=")).collect();
    names.retain(|name| !name.is_empty());
    names.sort_unstable();
    names.join(" ")
}

fn id_of(client: &mut Client) -> u64 {
    integer(&client.cmd("CLIENT ID"))
}

fn assert_closed(client: &mut Client) {
    assert_eq!(client.read_to_end().0, b"");
}

#[test]
fn main_ports_list_and_kill_on_all_members() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let mut clients = connect_named(&mut cluster);
    let ids: Vec<u64> = clients.iter_mut().map(id_of).collect();
    assert_eq!(BTreeSet::from_iter(&ids).len(), 3);
    assert!(ids.iter().all(|id| *id < 1 << 53), "an ID is exact in JavaScript");
    for client in &mut clients {
        assert_eq!(listed(client, ""), "m0 m1 m2");
        assert_eq!(listed(client, &format!("ID {} {}", ids[0], ids[2])), "m0 m2");
    }
    let [operator, second, third] = &mut clients[..] else { unreachable!() };
    assert_eq!(listed(operator, &format!("ID {} ID {}", ids[0], ids[2])), "m0 m2");
    assert_eq!(listed(operator, &format!("{}NAME m1 IP 127.0.0.1", "NAME m0 ".repeat(40))), "m1");
    assert_eq!(listed(operator, "NOT-IP 127.0.0.1"), "");
    second.cmd_ok("MULTI");
    assert_eq!(listed(operator, "FLAGS x DB 0"), "m1");
    second.cmd_ok("DISCARD");
    operator.send(&["CLIENT", "KILL", "LIB-NAME", ""]);
    assert_eq!(operator.reply_text(), "0");
    for filter in ["IDLE 0", "MAXAGE 0", "NOT-IDLE 1", "NOT-FLAGS Q", "NOT-DB 16", "NOT-DB x"] {
        operator.assert_error(&format!("CLIENT KILL {filter}"), "ERR");
    }
    third.cmd("SUBSCRIBE c");
    assert_eq!(listed(operator, "TYPE pubsub"), "m2");

    second.send(&["BLPOP", "jobs", "0"]);
    wait_for_blocked(&mut cluster.members[1].connect(), 1);
    assert_eq!(operator.cmd_text(&format!("CLIENT UNBLOCK {} ERROR", ids[1])), "1");
    assert!(second.reply_text().contains("UNBLOCKED"));

    assert_eq!(operator.cmd_text(&format!("CLIENT KILL ID {}", ids[1])), "1");
    assert_closed(second);
    operator.cmd_ok(&format!("CLIENT KILL {}", third.stream().local_addr().unwrap()));
    assert_closed(third);

    let mut others = connect_named(&mut cluster);
    others.iter_mut().for_each(|client| drop(client.cmd("SUBSCRIBE c")));
    assert_eq!(operator.cmd_text("CLIENT KILL TYPE pubsub"), "3");
    others.iter_mut().for_each(assert_closed);
}

#[test]
#[ignore = "slow"]
fn pause_holds_the_writes_of_all_members() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let (mut writers, mut readers) = (cluster.connect_all(), cluster.connect_all());
    readers[0].cmd_ok("CLIENT PAUSE 600000 WRITE");
    for writer in &mut writers {
        // The first reply shows that the member has received the write.
        writer.send_raw(b"PING\r\nINCR n\r\n");
        assert_eq!(writer.reply_text(), "PONG");
    }
    for reader in &mut readers {
        check_replies(reader, "GRIDKV WITH linearizable GET n => -");
    }
    readers[1].cmd_ok("CLIENT UNPAUSE");
    let counts: BTreeSet<u32> = writers.iter_mut().map(|it| integer(&it.reply())).collect();
    assert_eq!(counts, BTreeSet::from([1, 2, 3]));
}

#[test]
#[ignore = "slow"]
fn core_ports_act_on_their_own_member() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory().with("--cores 1"));
    let mut masters = cluster.wait_for_masters(3).connect_masters();
    let mut clients = connect_named(&mut cluster);
    let mut names: Vec<_> = masters.iter_mut().map(|master| listed(master, "")).collect();
    let first = &mut masters[names.iter().position(|it| it == "m0").unwrap()];
    names.sort_unstable();
    assert_eq!(names, ["m0", "m1", "m2"]);
    assert_eq!(first.cmd_text(&format!("CLIENT KILL ID {}", id_of(&mut clients[1]))), "0");
    first.cmd_ok("CLIENT PAUSE 600000 WRITE");
    clients[1].cmd_ok("SET k v");

    first.cmd_ok("GRIDKV SCOPE cluster");
    assert_eq!(listed(first, ""), "m0 m1 m2");
    clients[2].cmd_ok("GRIDKV SCOPE node");
    assert_eq!(listed(&mut clients[2], ""), "m2");
}

#[test]
#[ignore = "slow"]
fn unreachable_members_are_left_out() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let mut clients = connect_named(&mut cluster);
    cluster.members[2].pause();
    assert_eq!(listed(&mut clients[0], ""), "m0 m1");
    // No majority is needed.
    cluster.members[1].kill();
    assert_eq!(listed(&mut clients[0], ""), "m0");
    check_replies(&mut clients[0], "CLIENT PAUSE 1; CLIENT UNPAUSE; CLIENT KILL TYPE pubsub => 0");
    cluster.members[2].resume();
    wait_for("the member to return", || listed(&mut clients[0], "") == "m0 m2");
}

/// Each member has its own file of users.
#[test]
#[ignore = "slow"]
fn each_member_checks_the_permissions() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::new(3, &Spec::memory().with_long_timeout());
    let users = ["user ops on >p +@all", "user ops on >p +client|list", "user ops off >p +@all"];
    for (index, (member, user)) in cluster.members.iter_mut().zip(users).enumerate() {
        let path = directory.path().join(index.to_string());
        std::fs::write(&path, user).unwrap();
        member.set("--acl-file", path.to_str().unwrap());
    }
    cluster.start_all();
    cluster.wait_until_ready();
    let mut clients = connect_named(&mut cluster);
    let mut operator = cluster.members[0].connect();
    operator.cmd_ok("AUTH ops p");
    assert_eq!(listed(&mut operator, ""), "m0 m1");
    for (client, expected) in clients.iter_mut().zip(["1", "0", "0"]) {
        assert_eq!(operator.cmd_text(&format!("CLIENT KILL ID {}", id_of(client))), expected);
    }
}

#[test]
#[ignore = "slow"]
fn list_covers_one_member_until_the_upgrade() {
    let mut cluster = Cluster::new(3, &Spec::file().with_long_timeout());
    cluster.members[0].set("--protocol", &(VERSION_CLIENTS - 1).to_string());
    cluster.start_all();
    cluster.wait_until_ready();
    let mut clients = connect_named(&mut cluster);
    assert_eq!(listed(&mut clients[1], ""), "m1");
    assert!(cluster.members[0].terminate().success());
    cluster.members[0].unset("--protocol");
    cluster.members[0].start();
    wait_for("the upgrade", || listed(&mut clients[1], "") == "m1 m2");
}
