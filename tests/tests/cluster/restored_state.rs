//! Restores of users and function libraries, and restores into running nodes.

use gridkv_tests::client::{Client, bulk, ok, text, variadic};
use gridkv_tests::cluster::{Cluster, Member, Spec};
use gridkv_tests::data::{temp_path, utf8};
use gridkv_tests::server::{Finished, ServerProcess, run_cli};
use gridkv_tests::wait_for;

use crate::backup::{snapshot, snapshot_paths};
use crate::restores::{from_args, new_members, plan, restore};
use crate::uploads::Remote;

fn load_library(client: &mut Client, name: &str) {
    let code =
        format!("#!lua name={name}\nredis.register_function('{name}', function() return 7 end)");
    assert_eq!(client.call(&["FUNCTION", "LOAD", &code]), bulk(name));
}

fn accepts(client: &mut Client, credentials: &str) -> bool {
    client.cmd(&format!("AUTH {credentials}")) == ok()
}

#[test]
#[ignore = "slow"]
fn standalone_restore_has_users_and_functions() {
    let (dir, data) = temp_path("data");
    let [restored, acl_file] = ["restored", "own.acl"].map(|it| dir.path().join(it));
    let node = ServerProcess::on_disk(&data, "--cores 1 --segment 1MiB --password old");
    let mut client = node.connect();
    assert!(accepts(&mut client, "old"));
    load_library(&mut client, "seven");
    client.cmd_ok("ACL SETUSER reader on >secret +get ~public:*");
    client.cmd_ok("ACL SETUSER other on >first");
    let path = text(&client.cmd("GRIDKV SNAPSHOT all"));
    let restore = |into: &str, options: &[&str]| {
        run_cli(&[&["restore", "--from", &path, "--data", into], options].concat())
    };
    assert!(restore(utf8(&restored), &[]).assert_success().contains("restored 2 users"));

    let node = ServerProcess::on_disk(&restored, "--cores 1 --password new");
    let mut client = node.connect();
    assert!(!accepts(&mut client, "old") && accepts(&mut client, "new"));
    assert_eq!(client.cmd_text("FCALL seven 0"), "7");
    assert!(accepts(&mut client, "reader secret"));
    client.assert_error("GET private", "NOPERM");
    drop(node);

    std::fs::write(&acl_file, "user other on >second").unwrap();
    let options = format!("--cores 1 --acl-file {}", utf8(&acl_file));
    let node = ServerProcess::on_disk(&restored, &options);
    let logins = ["reader secret", "other first", "other second"];
    assert_eq!(logins.map(|it| accepts(&mut node.connect(), it)), [true, false, true]);
    node.connect().cmd("ACL DELUSER reader");
    node.connect().cmd_ok("ACL SAVE");
    drop(node);
    let node = ServerProcess::on_disk(&restored, &options);
    assert_eq!(logins.map(|it| accepts(&mut node.connect(), it)), [false, false, true]);

    std::fs::write(format!("{path}/CATALOG"), "damaged").unwrap();
    run_cli(&["check", "--data", &path]).assert_failure("CATALOG");
    let keys_only = dir.path().join("keys");
    restore(utf8(&keys_only), &[]).assert_failure("--partial");
    restore(utf8(&keys_only), &["--partial"]).assert_success();
}

/// One new cluster restores by plan. The other grows from a single restored directory.
#[test]
#[ignore = "slow"]
fn cluster_restore_has_users_and_functions() {
    let mut old = Cluster::start_ready(3, &Spec::file().with("--shards 1"));
    let mut client = old.members[0].connect();
    for name in ["kept", "removed"] {
        load_library(&mut client, name);
        client.cmd_ok(&format!("ACL SETUSER {name} on >secret"));
    }
    client.cmd("ACL DELUSER removed");
    client.cmd_ok("FUNCTION DELETE removed");
    let paths = snapshot_paths(&snapshot(&mut old, "all"));
    old.members.iter_mut().for_each(Member::kill);
    let from = from_args(&paths);

    let (mut planned, members) = new_members(3);
    let plan = plan(&members, "plan", &from);
    for member in &planned.members {
        restore(member, &plan, &from).assert_success();
    }
    let mut grown = Cluster::new(3, &Spec::file());
    let data = ["restore", "--data", utf8(&grown.members[0].data)];
    run_cli(&[&data[..], &from].concat()).assert_success();
    for cluster in [&mut planned, &mut grown] {
        cluster.start_all();
        cluster.wait_until_ready();
        for mut client in cluster.connect_all() {
            wait_for("the users", || client.cmd_text("ACL USERS") == "default kept");
            assert_eq!(client.cmd_text("FCALL kept 1 key"), "7");
            client.assert_error("FCALL removed 1 key", "ERR Function not found");
            assert!(accepts(&mut client, "kept secret"));
        }
        cluster.members.iter_mut().for_each(Member::kill);
    }
}

/// Requests that read the keys of [`write_all_types`].
const READS: [&str; 8] = [
    "GET job:string",
    "PEXPIRETIME job:string",
    "HMGET job:hash 0 1 2",
    "LRANGE job:list 0 -1",
    "SMISMEMBER job:set 1 2 3",
    "ZRANGE job:sorted 0 -1 WITHSCORES",
    "XRANGE job:stream - +",
    "XPENDING job:stream group",
];

/// The list has pages, and is too large for one request of a restore.
fn write_all_types(client: &mut Client) -> [String; 8] {
    client.call(&variadic("RPUSH job:list", (0..1_200).map(|it| format!("{it:01000}"))));
    for line in [
        "SET job:string value PXAT 4102444800000",
        "HSET job:hash 1 a 2 b",
        "SADD job:set 1 3",
        "ZADD job:sorted 1.5 a",
        "XADD job:stream 1-0 field value",
        "XGROUP CREATE job:stream group 0",
        "XREADGROUP GROUP group worker STREAMS job:stream >",
        "SET other value",
    ] {
        client.cmd(line);
    }
    READS.map(|it| client.cmd_text(it))
}

fn restore_into(node: &str, from: &[&str], options: &str) -> Finished {
    let options: Vec<_> = options.split(' ').collect();
    run_cli(&[&["restore", "--node", node], from, &options].concat())
}

#[test]
#[ignore = "slow"]
fn pattern_is_restored_into_a_running_node() {
    let (_dir, data) = temp_path("data");
    let node = ServerProcess::on_disk(&data, "--cores 2 --segment 1MiB");
    let mut client = node.connect();
    let expected = write_all_types(&mut client);
    let path = text(&client.cmd("GRIDKV SNAPSHOT before"));
    let restore = |options| restore_into(&node.address.to_string(), &["--from", &path], options);
    client.cmd_ok("FLUSHALL");
    for line in ["SET job:string new", "RPUSH job:list new", "SADD job:set new", "SET job:new new"]
    {
        client.cmd(line);
    }

    restore("--match none:*").assert_failure("no such keys");
    restore("--match job:*").assert_failure("3 of the keys exist");
    assert_eq!(client.cmd_text("DBSIZE"), "4");
    let kept = restore("--match job:* --keep-existing");
    assert_eq!(kept.assert_success().trim(), "3 keys were written; 3 existing keys were kept");
    for line in ["GET job:string", "LRANGE job:list 0 -1", "SMEMBERS job:set"] {
        assert_eq!(client.cmd_text(line), "new");
    }
    assert_eq!(restore("--match job:* --replace").assert_success().trim(), "6 keys were written");
    assert!(READS.map(|it| client.cmd_text(it)) == expected);
    assert_eq!(["EXISTS other", "EXISTS job:new"].map(|it| client.cmd_text(it)), ["0", "1"]);

    restore("--database 0:5 --match oth?r --match job:set").assert_success();
    client.cmd_ok("SELECT 5");
    assert_eq!(["GET other", "DBSIZE"].map(|it| client.cmd_text(it)), ["value", "2"]);
}

#[test]
#[ignore = "slow"]
fn flushed_database_is_restored_into_its_cluster() {
    let remote = Remote::new();
    let mut spec = Spec::file().with("--shards 2 --snapshot-to");
    spec.arguments.push(remote.target.clone());
    let mut cluster = Cluster::start_ready(3, &spec);
    cluster.kill_and_detect(&[2]);
    let mut client = cluster.members[0].connect();
    client.fill(20);
    client.cmd_ok("SELECT 1");
    let expected = write_all_types(&mut client);
    snapshot(&mut cluster, "before").assert_success();
    wait_for("the upload", || remote.list().iter().any(|it| it.ends_with("complete without n3")));
    client.cmd_ok("FLUSHDB");
    cluster.members[1].connect().cmd("DEL key:0");

    let node = cluster.members[1].program().address.to_string();
    let restore =
        |options| restore_into(&node, &["--at", &remote.target, "--from", "latest"], options);
    assert!(restore("--database 1").assert_success().ends_with("7 keys were written\n"));
    assert!(READS.map(|it| client.cmd_text(it)) == expected);
    client.cmd_ok("SELECT 0");
    assert_eq!(client.cmd_text("EXISTS key:0 other"), "0");
    let all = restore("--keep-existing");
    assert!(all.assert_success().ends_with("1 keys were written; 26 existing keys were kept\n"));
    assert_eq!(client.cmd_text("GET key:0"), "value");
}
