//! New clusters whose members restore in parallel according to a restore plan.

use std::path::PathBuf;

use gridkv_core::resp::Value;
use gridkv_tests::client::{bulk, ok, text};
use gridkv_tests::cluster::member::keygen;
use gridkv_tests::cluster::{Cluster, Member, Spec};
use gridkv_tests::data::{temp_path, utf8};
use gridkv_tests::server::{Finished, ServerProcess, run_cli};

use crate::backup::{snapshot, snapshot_paths};

/// Returns the directory that holds a member's key until the member has been restored.
fn identity_dir(member: &Member) -> PathBuf {
    member.data.with_extension("identity")
}

/// Returns nodes that are not started and have no seeds, and the path of the file that lists them.
pub(crate) fn new_members(count: usize) -> (Cluster, String) {
    let (mut cluster, mut lines) = (Cluster::new(0, &Spec::file()), String::new());
    for index in 0..count {
        cluster.add_node(None);
        let member = &mut cluster.members[index];
        member.unset("--bootstrap");
        let key = keygen(&identity_dir(member));
        let shards = index % 2 + 1;
        lines.push_str(&format!("{} {} {key} shards={shards}\n", member.name, member.address));
    }
    let file = cluster.members[0].data.with_file_name("members");
    std::fs::write(&file, lines).expect("the file is written");
    (cluster, utf8(&file).to_owned())
}

/// Creates a restore plan next to the members file and returns its path.
pub(crate) fn plan(members: &str, name: &str, options: &[&str]) -> String {
    let out = format!("{members}.{name}");
    let planned = run_cli(&[&["plan", "--members", members, "--out", &out], options].concat());
    planned.assert_success();
    out
}

pub(crate) fn restore(member: &Member, plan: &str, options: &[&str]) -> Finished {
    let (identity, data) = (identity_dir(member), utf8(&member.data));
    let words = ["restore", "--plan", plan, "--identity", utf8(&identity), "--data", data];
    run_cli(&[&words, options].concat())
}

pub(crate) fn from_args(paths: &[String]) -> Vec<&str> {
    paths.iter().flat_map(|path| ["--from", path]).collect()
}

/// A four-member cluster is restored as five members. Each has exactly its own replicas before it
/// starts, so no rebalancing is needed.
#[test]
#[ignore = "slow"]
fn planned_members_restore_their_own_slots() {
    let mut old = Cluster::start(4, &Spec::file().with("--shards 3"));
    let mut client = old.members[0].connect();
    assert_eq!((client.cmd("SET flushed value"), client.cmd("FLUSHALL")), (ok(), ok()));
    for key in 0..90 {
        client.cmd_ok(&format!("SET key:{key} {key}"));
    }
    for key in 0..30 {
        assert_eq!(client.cmd(&format!("DEL key:{key}")), Value::Integer(1));
    }
    let paths = snapshot_paths(&snapshot(&mut old, "all"));
    client.cmd_ok("SET later value");
    let other = text(&client.cmd("GRIDKV SNAPSHOT other"));
    old.members.iter_mut().for_each(Member::kill);

    let (mut new, members) = new_members(5);
    let (planned, all) = (plan(&members, "plan", &from_args(&paths)), from_args(&paths));
    let first = &new.members[0];
    restore(first, &planned, &all[..2]).assert_failure("are missing");
    restore(first, &planned, &["--from", &other]).assert_failure("the plan was created from");
    let edited = std::fs::read_to_string(&planned).unwrap().replacen("n1", "n9", 1);
    std::fs::write(format!("{planned}.edited"), edited).unwrap();
    restore(first, &format!("{planned}.edited"), &all).assert_failure("checksum");
    restore(&new_members(1).0.members[0], &planned, &all).assert_failure("no member of the plan");
    assert!(!first.data.exists());

    let mut replica_count = 0;
    for member in &new.members {
        let restored = restore(member, &planned, &all);
        let count = restored.stdout.strip_prefix("restored ").and_then(|it| it.split(' ').next());
        replica_count += count.unwrap_or_else(|| panic!("{restored:?}")).parse::<u32>().unwrap();
    }
    assert_eq!(replica_count, 3 * 60);
    new.start_all();
    new.wait_until_ready();
    for member in &mut new.members {
        assert_eq!(member.count_in_log(&["\"ERROR\""]), 0, "no store is taken for a lost one");
        assert_eq!(member.count_in_log(&["migrating "]), 0);
        // At this level, a member replies from its own replica if it is supposed to have one.
        let mut client = member.connect_at("one");
        for key in 0..90 {
            let expected = if key < 30 { Value::Null } else { bulk(key.to_string()) };
            assert_eq!(client.cmd(&format!("GET key:{key}")), expected, "{key}");
        }
        assert_eq!(client.cmd("EXISTS flushed later"), Value::Integer(0));
    }
    assert_eq!(new.members[4].connect().cmd("INCR key:89"), Value::Integer(90));

    new.members[0].kill();
    std::fs::remove_dir_all(&new.members[0].data).unwrap();
    restore(&new.members[0], &planned, &all).assert_failure("can restore only once");
}

/// With a replication factor of 1, a member mistaken for the planned one would report that its keys
/// do not exist.
#[test]
#[ignore = "slow"]
fn member_without_the_plan_is_not_admitted() {
    let (_root, data) = temp_path("old");
    let old = ServerProcess::on_disk(&data, "--cores 1 --segment 1MiB");
    let mut client = old.connect();
    client.fill(100);
    let path = text(&client.cmd("GRIDKV SNAPSHOT all"));

    let (mut new, members) = new_members(3);
    let options = ["--from", &path, "--replicas", "1"];
    let [one, other] = ["one", "other"].map(|name| plan(&members, name, &options));
    for (member, plan) in new.members.iter().zip([&one, &other]) {
        assert!(restore(member, plan, &options[..2]).status.success());
    }
    let seed = new.members[0].address.to_string();
    new.members[2].arguments.extend(["--join".to_owned(), seed]);
    new.set_all("--quorum-timeout", "0s");
    new.members.iter_mut().for_each(Member::start);
    new.members[0].wait_for_log(&["restored from different plans"]);
    new.members[2].wait_for_log(&["another member already has this"]);
    let (code, reasons) = new.members[0].program().http_get("/readyz");
    assert_eq!(code, 503, "{reasons}");
    let mut client = new.members[0].connect();
    (0..100).for_each(|key| client.send(&["GET", &format!("key:{key}")]));
    let replies: Vec<Value> = (0..100).map(|_| client.reply()).collect();
    assert!(replies.iter().all(|it| matches!(it, Value::Error(_)) || *it == bulk("value")));
    assert!(replies.iter().any(|it| matches!(it, Value::Error(_))));
}
