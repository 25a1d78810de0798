//! Users, scripts, settings and function libraries reach all members.

use std::os::unix::fs::PermissionsExt as _;

use gridkv_tests::client::{bulk, flatten, ok};
use gridkv_tests::cluster::{Cluster, Member, Spec};
use gridkv_tests::data::{temp_path, utf8};
use gridkv_tests::server::{ServerProcess, run_cli};
use gridkv_tests::{assert_contains, wait_for};

/// Starts the stopped members and a new one, without waiting for the migration.
fn start_with_joiner(cluster: &mut Cluster) {
    cluster.add_joiner();
    cluster.members.iter_mut().filter(|it| !it.is_running()).for_each(Member::start);
}

fn accepts(member: &mut Member, credentials: &str) -> bool {
    member.connect().cmd(&format!("AUTH {credentials}")) == ok()
}

fn wait_for_reply(cluster: &mut Cluster, request: &str, expected: &str) {
    for mut client in cluster.connect_all() {
        wait_for(request, || flatten(&client.cmd(request)) == expected);
    }
}

#[test]
#[ignore = "slow"]
fn scripts_reach_restarted_and_new_members() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    cluster.members[2].kill();
    let mut client = cluster.members[0].connect();
    let loaded = client.cmd_text("SCRIPT LOAD return(7)");
    let queued = flatten(&client.try_exec(&[&["SCRIPT", "LOAD", "return 8"]]));
    client.call(&["EVAL", "return 1", "0"]);
    let exists =
        format!("SCRIPT EXISTS {loaded} {queued} e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
    start_with_joiner(&mut cluster);
    wait_for_reply(&mut cluster, &exists, "1 1 1");
    wait_for_reply(&mut cluster, &format!("EVALSHA {loaded} 0"), "7");

    cluster.members[1].pause();
    cluster.members[3].connect().cmd_ok("SCRIPT FLUSH");
    cluster.members[3].connect().cmd("SCRIPT LOAD return(7)");
    cluster.members[1].resume();
    wait_for_reply(&mut cluster, &exists, "1 0 0");
}

fn library(name: &str, value: &str) -> String {
    let body = format!("redis.call('SET', keys[1], '{value}') return redis.call('GET', keys[1])");
    format!("#!lua name={name}\nredis.register_function('{name}', function(keys) {body} end)")
}

#[test]
#[ignore = "slow"]
fn libraries_reach_all_members_and_survive_kills() {
    let mut cluster = Cluster::start_ready(3, &Spec::file().failing_fast());
    // A cluster client sends the request to each member.
    for mut client in cluster.connect_all() {
        assert_eq!(client.call(&["FUNCTION", "LOAD", &library("kept", "old")]), bulk("kept"));
    }
    cluster.members[0].connect().call(&["FUNCTION", "LOAD", &library("gone", "x")]);
    wait_for_reply(&mut cluster, "FCALL gone 1 k", "x");
    cluster.members[2].kill();
    let mut client = cluster.members[1].connect();
    client.call(&["FUNCTION", "LOAD", "REPLACE", &library("kept", "new")]);
    client.cmd_ok("FUNCTION DELETE gone");
    let listed = flatten(&client.cmd("FUNCTION LIST WITHCODE"));
    cluster.members[..2].iter_mut().for_each(Member::kill);

    // Alone, a member has its stored libraries, but cannot change them.
    cluster.members[0].start();
    assert_eq!(flatten(&cluster.members[0].connect().cmd("FUNCTION LIST WITHCODE")), listed);
    cluster.members[0].connect().assert_error("FUNCTION FLUSH", "NOQUORUM");
    start_with_joiner(&mut cluster);
    wait_for_reply(&mut cluster, "FUNCTION LIST WITHCODE", &listed);
    wait_for_reply(&mut cluster, "FCALL kept 1 k", "new");
    wait_for_reply(&mut cluster, "GRIDKV ONCE id FCALL kept 1 j", "new");
}

#[test]
#[ignore = "slow"]
fn cluster_adopts_libraries_of_a_standalone_node() {
    let mut cluster = Cluster::new(2, &Spec::file());
    let mut standalone = ServerProcess::on_disk(&cluster.members[0].data, "");
    for name in ["kept", "gone"] {
        standalone.connect().call(&["FUNCTION", "LOAD", &library(name, "x")]);
    }
    assert!(standalone.terminate().success());
    cluster.start_all();
    wait_for_reply(&mut cluster, "FCALL gone 1 k", "x");
    cluster.members[1].connect().cmd_ok("FUNCTION DELETE gone");
    cluster.members[0].kill_and_restart();
    wait_for_reply(&mut cluster, "FCALL kept 1 k", "x");
    cluster.members[0].connect().assert_error("FCALL gone 1 k", "ERR Function not found");
}

#[test]
#[ignore = "slow"]
fn deleted_user_stays_deleted() {
    let (_directory, file) = temp_path("users.acl");
    std::fs::write(&file, "user old on >a +@all\n").unwrap();
    let mut cluster = Cluster::start_ready(
        3,
        &Spec::memory().failing_fast().with(&format!("--acl-file {}", utf8(&file))),
    );
    let (mut admin, mut old) = (cluster.members[0].connect(), cluster.members[1].connect());
    old.cmd_ok("AUTH old a");
    admin.cmd_ok("ACL SETUSER new on >a ~k +get (+set ~j)");
    cluster.members[2].kill();
    assert_eq!(admin.cmd_text("ACL DELUSER old unknown"), "1");
    admin.cmd_ok("ACL SETUSER new <a >b");
    old.read_to_end();
    let data = &cluster.members[1].data.clone();
    for file in ["users", "identity.key", "topology"].map(|name| data.join(name)) {
        std::fs::remove_file(&file).unwrap();
        wait_for("the file is restored", || file.exists());
    }
    cluster.members[..2].iter_mut().for_each(Member::kill);

    run_cli(&["check", "--data", utf8(data)]).assert_success();
    for name in ["users", "identity.key", "topology"] {
        let (file, bytes) = (data.join(name), std::fs::read(data.join(name)).unwrap());
        let mut changed = bytes.clone();
        changed[9] = if bytes[9] == b'0' { b'1' } else { b'0' };
        for damaged in [&bytes[..bytes.len() / 2], &changed] {
            std::fs::write(&file, damaged).unwrap();
            run_cli(&["check", "--data", utf8(data)]).assert_failure(name);
        }
        std::fs::remove_file(&file).unwrap();
        // The manual has an operator remove the users.
        if name != "users" {
            run_cli(&["check", "--data", utf8(data)]).assert_failure(name);
        }
        std::fs::write(&file, bytes).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    }

    // Alone, a member has its stored users, but cannot change them.
    cluster.members[1].start();
    assert!(
        accepts(&mut cluster.members[1], "new b") && !accepts(&mut cluster.members[1], "old a")
    );
    cluster.members[1].connect().assert_error("ACL SETUSER other", "NOQUORUM");
    let stored = cluster.members[1].data.join("users");
    assert_eq!(stored.metadata().unwrap().permissions().mode() & 0o077, 0);

    // A change through the outdated member does not restore the old password.
    cluster.members[2].start();
    wait_for("a majority", || cluster.members[2].connect().cmd("ACL SETUSER new +ping") == ok());
    start_with_joiner(&mut cluster);
    let users = flatten(&cluster.members[2].connect().cmd("ACL LIST"));
    wait_for_reply(&mut cluster, "ACL LIST", &users);
    for member in &mut cluster.members {
        assert_eq!(["new b", "new a", "old a"].map(|it| accepts(member, it)), [true, false, false]);
    }

    std::fs::write(&file, "user loaded on >a\n").unwrap();
    cluster.members[3].connect().cmd_ok("ACL LOAD");
    wait_for_reply(&mut cluster, "ACL USERS", "default loaded");
}

#[test]
#[ignore = "slow"]
fn member_with_a_failing_disk_revokes_users() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let (mut admin, names) = (cluster.members[0].connect(), ["a", "b", "c"]);
    names.iter().for_each(|name| admin.cmd_ok(&format!("ACL SETUSER {name} on >secret")));
    wait_for_reply(&mut cluster, "ACL USERS", "a b c default");
    // The next version of the file cannot be written.
    let spare = cluster.members[1].data.join("users.tmp");
    wait_for("the spare file is replaced", || {
        let _ = std::fs::remove_file(&spare);
        std::fs::create_dir(&spare).is_ok()
    });
    for name in names {
        assert_eq!(admin.cmd_text(&format!("ACL DELUSER {name}")), "1");
        wait_for("the revocation", || !accepts(&mut cluster.members[1], &format!("{name} secret")));
    }
}

#[test]
#[ignore = "slow"]
fn concurrent_changes_of_users_converge() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let mut clients = cluster.connect_all();
    for (client, name) in clients.iter_mut().zip(["a", "b", "c"]) {
        client.send(&["ACL", "SETUSER", "same", &format!("~{name}")]);
        client.send(&["ACL", "SETUSER", name, "on", "nopass", "+@all"]);
    }
    clients.iter_mut().for_each(|it| assert_eq!([it.reply(), it.reply()], [ok(), ok()]));
    wait_for_reply(&mut cluster, "ACL USERS", "a b c default same");
    wait_for_reply(&mut cluster, "ACL LIST", &flatten(&clients[0].cmd("ACL LIST")));
    clients[0].cmd_ok("AUTH a any");
    assert_eq!(clients[0].cmd_text("ACL DELUSER a"), "1");
    let digest = "bc70ae583496ef68242126e5f723b4224435af02";
    let run = format!("EVALSHA {digest} 0");
    let requests = ["SCRIPT LOAD return(7)", &run, "ACL SETUSER p on >p", "AUTH p p"];
    let replies = clients[2].pipeline(requests.map(str::to_owned));
    assert_eq!(replies.iter().map(flatten).collect::<Vec<_>>(), [digest, "7", "OK", "OK"]);
    clients[1].cmd_ok("MULTI");
    clients[1].assert_error("ACL DELUSER b", "ERR Command not allowed");
}

#[test]
#[ignore = "slow"]
fn joining_node_revokes_anonymous_connections() {
    let mut cluster = Cluster::start(1, &Spec::memory().with("--admin-auth false"));
    let mut admin = cluster.members[0].connect();
    admin.cmd_ok("ACL SETUSER default >secret");
    assert_contains(&admin.cmd_error("CONFIG SET requirepass other"), &["ACL SETUSER"]);
    cluster.members[0].pause();
    cluster.add_joiner();
    // This node also has the users of another cluster.
    let mut other = Cluster::start(1, &Spec::memory());
    other.members[0].connect().cmd_ok("ACL SETUSER foreign on nopass");
    cluster.members[1].start();
    cluster.members[1].kill();
    std::fs::copy(other.members[0].data.join("users"), cluster.members[1].data.join("users"))
        .unwrap();
    cluster.members[1].start();
    let mut early = cluster.members[1].connect();
    assert_eq!(early.cmd_text("PING"), "PONG");
    cluster.members[0].resume();
    assert_contains(&String::from_utf8_lossy(&early.read_to_end().0), &["was removed"]);
    cluster.members[1].connect().assert_error("GET k", "NOAUTH");
    assert!(accepts(&mut cluster.members[1], "secret"));
    assert!(!accepts(&mut cluster.members[1], "foreign any"));
}

#[test]
#[ignore = "slow"]
fn restarted_member_delays_authentication() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let mut admin = cluster.members[0].connect();
    admin.cmd_ok("ACL SETUSER old on >a");
    cluster.members[2].kill();
    assert_eq!(admin.cmd_text("ACL DELUSER old"), "1");
    let started_at = std::time::Instant::now();
    cluster.members[2].start();
    // After two seconds, the member may rely on its own copy.
    assert!(!accepts(&mut cluster.members[2], "old a") || started_at.elapsed().as_secs() >= 2);
}

#[test]
#[ignore = "slow"]
fn application_settings_reach_all_members_durably() {
    let mut cluster = Cluster::start_ready(3, &Spec::file().failing_fast());
    let get = "CONFIG GET notify-keyspace-events";
    cluster.members[2].kill();
    let mut client = cluster.members[0].connect();
    client.cmd_ok("CONFIG SET notify-keyspace-events Eg maxclients 77");
    let mut subscriber = cluster.members[1].connect();
    wait_for(get, || subscriber.cmd_text(get) == "notify-keyspace-events gE");
    assert_ne!(subscriber.cmd_text("CONFIG GET maxclients"), "maxclients 77");
    subscriber.cmd("SUBSCRIBE __keyevent@0__:del");
    client.cmd_ok("SET k v");
    client.cmd("DEL k");
    assert_eq!(subscriber.reply_text(), "message __keyevent@0__:del k");

    cluster.members[1].kill();
    let request = "CONFIG SET notify-keyspace-events KA";
    client.assert_error(request, "NOQUORUM");
    client.cmd_ok("CONFIG SET maxclients 78");
    cluster.members[0].kill();
    start_with_joiner(&mut cluster);
    wait_for_reply(&mut cluster, get, "notify-keyspace-events gE");
}

/// A background task applies each value once more.
#[test]
#[ignore = "slow"]
fn earlier_setting_does_not_return() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let mut client = cluster.members[0].connect();
    for seconds in 1_000..1_100 {
        client.cmd_ok(&format!("CONFIG SET timeout {seconds}"));
        assert_eq!(client.cmd_text("CONFIG GET timeout"), format!("timeout {seconds}"));
    }
}
