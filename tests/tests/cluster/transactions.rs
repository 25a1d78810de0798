//! Transactions and scripts on replicated keys. They are atomic within a slot. Keys of several slots
//! change in separate steps, and the replies never claim otherwise.

use std::assert_matches;

use gridkv_core::resp::Value;
use gridkv_tests::checks::{
    check_databases, check_limits_abort, check_replies, check_script_endings, watches,
};
use gridkv_tests::client::{
    Client, bulk, error_text, integer, items, numbered_keys, ok, report_field, simple, text,
};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::server::ServerProcess;
use gridkv_tests::{assert_contains, wait_for, wait_for_some};

const ROUND_COUNT: i64 = 40;
const CLIENT_COUNT: i64 = 6;

/// Runs `work` repeatedly and concurrently on two clients per node, with a unique number.
fn run_concurrently(cluster: &mut Cluster, work: impl Fn(&mut Client, i64) + Sync) {
    let clients = cluster.connect_all().into_iter().chain(cluster.connect_all());
    std::thread::scope(|scope| {
        for (mut client, index) in clients.zip(0..CLIENT_COUNT) {
            let work = &work;
            scope.spawn(move || {
                (0..ROUND_COUNT).for_each(|round| work(&mut client, round * CLIENT_COUNT + index));
            });
        }
    });
}

/// Reads two integers at once. An absent key counts as 0.
fn read_pair(client: &mut Client) -> [i64; 2] {
    let reply = client.cmd("MGET {t}a {t}b");
    [0, 1].map(|index| match &items(&reply)[index] {
        Value::Null => 0,
        value => text(value).parse().expect("a number"),
    })
}

#[test]
#[ignore = "slow"]
fn transfers_within_a_slot_keep_their_sum() {
    let mut cluster = Cluster::start(3, &Spec::file().with("--multi strict"));
    let script = "return redis.call('DECR', KEYS[1]) + redis.call('INCR', '{t}b')";
    run_concurrently(&mut cluster, |client, number| {
        let replies = client.exec(&[&["DECR", "{t}a"], &["INCR", "{t}b"]]).unwrap();
        assert_eq!(replies.iter().map(integer::<i64>).sum::<i64>(), 0);
        assert_eq!(client.call(&["EVAL", script, "1", "{t}a"]), Value::Integer(0));
        let once = ["GRIDKV", "ONCE", &number.to_string(), "EVAL", script, "2", "{t}a", "{t}b"];
        assert_eq!([client.call(&once), client.call(&once)], [0, 0].map(Value::Integer));
        let [a, b] = read_pair(client);
        assert_eq!(a + b, 0);
    });
    let total = 3 * CLIENT_COUNT * ROUND_COUNT;
    assert_eq!(read_pair(&mut cluster.members[0].connect()), [-total, total]);
}

#[test]
fn multi_key_commands_are_atomic_within_slots() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    cluster.members[0].connect().cmd_ok("SET {t}0 token");
    run_concurrently(&mut cluster, |client, number| {
        client.cmd_ok(&format!("MSET {{t}}a {number} {{t}}b {number}"));
        let [a, b] = read_pair(client);
        assert_eq!(a, b);
        assert_matches!(client.cmd("DEL {t}a {t}b"), Value::Integer(0 | 2));
        assert_matches!(client.cmd("MSETNX {t}a 1 {t}b 1"), Value::Integer(0 | 1));
        assert_matches!(client.cmd("EXISTS {t}a {t}b"), Value::Integer(0 | 2));
        client.cmd("BITOP XOR {t}x {t}a {t}b");
        assert_eq!(client.cmd("BITCOUNT {t}x"), Value::Integer(0));
        client.cmd(&format!("RENAME {{t}}{} {{t}}{}", number % 2, 1 - number % 2));
        assert_eq!(client.cmd("EXISTS {t}0 {t}1"), Value::Integer(1));
    });
}

#[test]
#[ignore = "slow"]
fn watch_holds_in_a_cluster() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    run_concurrently(&mut cluster, |client, number| {
        loop {
            client.cmd_ok("WATCH {t}a {t}b");
            let [a, b] = read_pair(client);
            let key = if number % 2 == 0 { "{t}a" } else { "{t}b" };
            if client.exec(&[&["SET", key, &(a.max(b) + 1).to_string()]]).is_some() {
                break;
            }
        }
    });
    let [a, b] = read_pair(&mut cluster.members[0].connect());
    assert_eq!(a.max(b), CLIENT_COUNT * ROUND_COUNT);
}

#[test]
#[ignore = "slow"]
fn only_writes_abort_a_watch() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let mut clients = cluster.connect_all();
    for key in numbered_keys(12) {
        clients[0].call_ok(&["SET", &key, "1"]);
        clients[1].call_ok(&["WATCH", &key]);
        assert_eq!(clients[2].cmd(&format!("GRIDKV WITH linearizable GET {key}")), bulk("1"));
        assert_eq!(clients[2].call(&["SETNX", &key, "2"]), Value::Integer(0));
        assert_eq!(clients[1].exec(&[&["INCR", &key]]), Some(vec![Value::Integer(2)]));
        clients[1].call_ok(&["WATCH", &key]);
        clients[0].call_ok(&["SET", &key, "2"]);
        assert_eq!(clients[1].exec(&[]), None);
    }
}

#[test]
#[ignore = "slow"]
fn watch_notices_exactly_the_changes() {
    check_watches(&Spec::file());
}

/// Most watchers are on a node that has no replica of the key.
#[test]
#[ignore = "slow"]
fn watch_needs_no_local_replica() {
    check_watches(&Spec::memory().with("--replicas 1"));
}

/// This store must read the disk to learn that a key is absent.
#[test]
#[ignore = "slow"]
fn watch_works_on_lsm() {
    check_watches(&Spec::lsm());
}

fn check_watches(spec: &Spec) {
    let mut cluster = Cluster::start_ready(3, spec);
    for (database, node) in [(0, 0), (0, 1), (1, 2)] {
        let [mut watcher, mut other] = [node, 1].map(|it| cluster.members[it].connect());
        check_replies(&mut other, &format!("SELECT {database}; FLUSHDB"));
        watcher.cmd_ok(&format!("SELECT {database}"));
        watches::check_absent_keys(&mut watcher, &mut other);
        watches::check_unrelated_deletions(&mut watcher, &mut other);
        watches::check_consumer_groups(&mut watcher, &mut other);
    }
}

/// Each member's report of a round of garbage collection is an epoch.
#[test]
#[ignore = "slow"]
fn watch_keeps_the_tombstone_of_its_key() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let [mut broken, mut intact, mut other] = [0, 1, 2].map(|it| cluster.members[it].connect());
    broken.cmd_ok("WATCH a");
    intact.cmd_ok("WATCH b");
    check_replies(&mut other, "SET a 1; DEL a => 1");
    let epoch = cluster.members[0].metric("gridkv_cluster_epoch");
    cluster.members[0].wait_for_metric("gridkv_cluster_epoch", epoch + 3 * 6);
    assert_eq!([broken.exec(&[]), intact.exec(&[])], [None, Some(Vec::new())]);
    wait_for("the tombstone is collected", || cluster.members[0].metric("gridkv_tombstones") == 0);
}

#[test]
#[ignore = "slow"]
fn pipelined_transactions_keep_their_order() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let lines = [
        "SET t 1",
        "MULTI",
        "INCR t",
        "COPY t {t}a",
        "EXEC",
        "GET {t}a",
        "RENAME {t}a {t}b",
        "MGET t {t}b",
        "DEL t {t}a {t}b",
    ];
    for mut client in cluster.connect_all() {
        let expected = lines.map(|line| client.cmd(line));
        assert_eq!(items(&expected[7]), ["2", "2"].map(bulk));
        let replies = client.pipeline(lines.repeat(30).into_iter().map(String::from));
        replies.chunks(lines.len()).for_each(|replies| assert_eq!(replies, expected));
    }
}

/// Each source is forwarded to the leader once per group of commands.
#[test]
#[ignore = "slow"]
fn pipelined_scripts_run_their_own_source() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let padding = "x".repeat(1_000);
    let line = |index: i64| format!("EVAL --{padding}\nreturn({}) 1 k {padding}", index % 11);
    let expected: Vec<_> = (0..200).map(|index| Value::Integer(index % 11)).collect();
    for mut client in cluster.connect_all() {
        assert_eq!(client.pipeline((0..200).map(line)), expected);
    }
}

#[test]
#[ignore = "slow"]
fn rejected_slot_transaction_changes_nothing() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--max-value 1KiB"));
    let script = "redis.call('SET', KEYS[1], 1) return redis.call('GET', ARGV[1])";
    for mut client in cluster.connect_all() {
        let error = error_text(&client.call(&["MSET", "{t}a", "1", "{t}b", &"x".repeat(2_000)]));
        assert!(error.contains("max_value"), "{error}");
        let error = error_text(&client.call(&["EVAL", script, "1", "{t}a", "other"]));
        assert!(error.contains("does not hash to their slot"), "{error}");
        client.cmd_ok("ACL SETUSER t on nopass ~{t}a +@all");
        client.cmd_ok("AUTH t x");
        let error = error_text(&client.call(&["EVAL", script, "1", "{t}a", "{t}b"]));
        assert!(error.contains("ACL failure"), "{error}");
        assert_eq!(client.cmd("GET {t}a"), Value::Null);
    }
}

#[test]
#[ignore = "slow"]
fn leader_counts_hits_and_misses() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let mut clients = cluster.connect_all();
    clients[0].cmd_ok("MSET {t}a 1 {t}b 2");
    clients[0].cmd("MGET {t}a {t}b {t}c");
    let reports: Vec<String> = clients.iter_mut().map(|it| text(&it.cmd("INFO stats"))).collect();
    let total = |name| reports.iter().map(|it| report_field::<u64>(it, name)).sum::<u64>();
    assert_eq!(["keyspace_hits", "keyspace_misses"].map(total), [2, 1]);
}

#[test]
#[ignore = "slow"]
fn snapshot_waits_for_open_batches() {
    let mut cluster = Cluster::start(3, &Spec::file().failing_fast());
    cluster.wait_until_ready();
    // Only one slot is written, so no other slot has a leader.
    let leader = wait_for_some("a leader", || {
        cluster.members[0].connect().cmd("INCR counter");
        cluster.members.iter_mut().position(|it| it.metric("gridkv_cluster_led_slots") == 1)
    });
    cluster.members.swap(0, leader);
    let mut client = cluster.members[0].connect();
    cluster.members[1].pause();
    cluster.members[2].pause();
    client.assert_error("INCR counter", "UNKNOWN");
    let error = client.cmd_error("SAVE");
    assert!(error.contains("outcome of recent writes"), "{error}");
    cluster.members[1].resume();
    wait_for("a snapshot", || client.cmd("SAVE") == ok());
}

#[test]
#[ignore = "slow"]
fn reads_at_one_need_no_leader() {
    let mut cluster = Cluster::start(3, &Spec::memory().failing_fast());
    let mut client = cluster.members[0].connect_at("one");
    client.cmd_ok("MSET {t}a 1 {t}b 2");
    wait_for("the local replica", || read_pair(&mut client) == [1, 2]);
    cluster.kill_and_detect(&[1, 2]);
    assert_eq!(read_pair(&mut client), [1, 2]);
    client.assert_error("GRIDKV WITH quorum MGET {t}a {t}b", "NOQUORUM");
}

#[test]
#[ignore = "slow"]
fn multi_key_changes_are_stepwise_or_refused() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let mut client = cluster.members[1].connect();
    let transaction: [&[&str]; 3] = [&["SET", "a", "1"], &["INCR", "b"], &["MGET", "a", "b"]];
    let replies = client.exec(&transaction).expect("nothing is watched");
    let both = Value::Array(vec![bulk("1"), bulk("1")]);
    assert_eq!(replies, [ok(), Value::Integer(1), both]);
    assert_eq!(cluster.members[1].metric("gridkv_multi_unisolated_total"), 1);
    assert_eq!(client.cmd("GET a"), bulk("1"), "what follows is answered after it");

    assert_eq!(client.call(&["EVAL", "return 7", "0"]), Value::Integer(7));
    assert_eq!(client.exec(&[&["PING"]]), Some(vec![simple("PONG")]));
    client.cmd_ok("WATCH a");
    assert!(error_text(&client.try_exec(&transaction)).starts_with("EXECABORT "));

    for level in ["one", "quorum", "all", "linearizable"] {
        client.cmd_ok(&format!("GRIDKV WITH {level} SET leveled {level}"));
        assert_eq!(client.cmd("GRIDKV WITH linearizable GET leveled"), bulk(level));
    }
}

#[test]
#[ignore = "slow"]
fn strict_node_rejects_multi_key_transactions() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--multi strict"));
    let mut client = cluster.members[0].connect();
    let error = error_text(&client.try_exec(&[&["SET", "a", "1"], &["SET", "b", "1"]]));
    assert!(error.starts_with("EXECABORT "), "{error}");
    assert_eq!(client.cmd("EXISTS a b"), Value::Integer(0));
    assert_eq!(client.exec(&[&["SET", "a", "1"], &["INCR", "a"]]).map(|it| it.len()), Some(2));
}

/// Users exist on only one node, while other nodes propose the changes to most keys.
#[test]
#[ignore = "slow"]
fn script_permissions_hold_on_other_nodes() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let mut client = cluster.members[0].connect();
    client.cmd_ok("ACL SETUSER t on nopass ~t* +@all -set -@dangerous");
    client.cmd_ok("AUTH t x");
    let script = "return redis.call(ARGV[1], KEYS[1], 'v')";
    for key in (0..30).map(|number| format!("t{number}")) {
        let mut run = |eval: &str, command: &str| client.call(&[eval, script, "1", &key, command]);
        let Value::Error(error) = run("EVAL", "SET") else { panic!("{key} was set") };
        let expected =
            "ERR ACL failure in script: User t has no permissions to run the 'set' command";
        assert!(error.starts_with(expected.as_bytes()), "{}", error.escape_ascii());
        assert_eq!(run("EVAL", "APPEND"), Value::Integer(1));
        let Value::Error(error) = run("EVAL_RO", "APPEND") else { panic!("{key} was changed") };
        assert!(error.starts_with(b"ERR Write commands are not allowed"));
        // The internal command that nodes send each other must not bypass permissions.
        let transaction = ["GRIDKV", "BLOCK", &key, "one", "3", "SET", &key, "x"];
        for prefix in [&[][..], &["GRIDKV", "WITH", "one"]] {
            let error = error_text(&client.call(&[prefix, &transaction].concat()));
            assert!(error.starts_with("ERR unknown command"), "{key}: {error}");
        }
        assert_eq!(client.cmd(&format!("GET {key}")), bulk("v"));
    }
}

#[test]
#[ignore = "slow"]
fn numbered_database_needs_no_hash_tags() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let [mut client, mut other] = [0, 1].map(|node| cluster.members[node].connect());
    check_databases(&mut client, &mut other);
}

#[test]
#[ignore = "slow"]
fn exceeded_limit_aborts_the_transaction() {
    let mut cluster = Cluster::start_ready(1, &Spec::memory().with("--replicas 1"));
    check_limits_abort(&mut cluster.members[0].connect());
}

#[test]
fn script_that_returns_an_error_keeps_writes() {
    let mut cluster = Cluster::start_ready(2, &Spec::memory().with("--replicas 2"));
    let standalone = ServerProcess::start(&["--cores", "1"]);
    for mut client in cluster.connect_all().into_iter().chain([standalone.connect()]) {
        check_script_endings(&mut client);
        // Two of the scripts reply with this error, four times each.
        assert_contains(&client.cmd_text("INFO errorstats"), &["errorstat_WRONGTYPE:count=8"]);
    }
}
