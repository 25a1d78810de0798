//! Three node processes discover each other in any start order, and each serves the writes made
//! through the others.

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, bulk, encode, ok, text};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::process::eprint_line;
use gridkv_tests::{assert_contains, wait_for};

#[test]
#[ignore = "slow"]
fn nodes_wait_for_a_late_seed() {
    let mut cluster = Cluster::new(3, &Spec::memory());
    for joiner in [2, 1] {
        cluster.members[joiner].start();
        cluster.members[joiner].connect().assert_error("SET key value", "LOADING ");
    }
    cluster.start_all();
    let epochs = [0, 1, 2].map(|index| {
        let output = cluster.admin(index, &["status", "--json"]);
        let status: serde_json::Value = serde_json::from_str(output.assert_success()).unwrap();
        let members = status["members"].as_array().unwrap();
        let states: Vec<_> = members.iter().map(|it| &it["state"]).collect();
        assert_eq!(states, ["alive"; 3], "{status:#}");
        assert_eq!(status["state"], "serving");
        status["epoch"].as_u64()
    });
    assert_eq!(epochs, [epochs[0]; 3]);
    // The reports of the other members may still be from their start.
    wait_for("the verdict", || cluster.admin(0, &["status"]).status.success());
    assert_contains(&cluster.admin(0, &["status"]).stdout, &["n3"]);
    cluster.members[1].connect().cmd_ok("SET key value");
}

/// Requests and their expected replies. Each request goes to a different node than the previous
/// one.
const SCRIPT: [(&str, &str); 62] = [
    ("SET a 1", "OK"),
    ("GET a", "1"),
    ("EXISTS a", "1"),
    ("SET a 2 NX", "-"),
    ("SET a 2 XX", "OK"),
    ("SET a 3 GET", "2"),
    ("GET a", "3"),
    ("INCR a", "4"),
    ("INCR a", "5"),
    ("INCR a", "6"),
    ("DECRBY a 2", "4"),
    ("INCRBYFLOAT a 0.5", "4.5"),
    ("APPEND a x", "4"),
    ("GET a", "4.5x"),
    ("SETRANGE a 2 ZZ", "4"),
    ("GETRANGE a 0 -1", "4.ZZ"),
    ("STRLEN a", "4"),
    ("DEL a", "1"),
    ("GET a", "-"),
    ("EXISTS a", "0"),
    ("DEL a", "0"),
    ("APPEND a y", "1"),
    ("GETDEL a", "y"),
    ("GETDEL a", "-"),
    ("MSET a 1 b 2 c 3 d 4 e 5", "OK"),
    ("MGET e d c b a z", "5 4 3 2 1 -"),
    ("EXISTS a b c d e z", "5"),
    ("DBSIZE", "5"),
    ("DBSIZE", "5"),
    ("DBSIZE", "5"),
    ("KEYS [ab]", "2"),
    ("MSETNX {a}f 1 a 2", "0"),
    ("GET {a}f", "-"),
    ("MSETNX {a}f 4 {a}f 5 {a}f 6 {a}g 7", "1"),
    ("MGET {a}f {a}g", "6 7"),
    ("RENAME {a}f {a}h", "OK"),
    ("MGET {a}f {a}h", "- 6"),
    ("RENAMENX {a}h {a}g", "0"),
    ("COPY {a}g {a}i", "1"),
    ("COPY {a}g {a}h", "0"),
    ("COPY {a}g {a}h REPLACE", "1"),
    ("MGET {a}g {a}h {a}i", "7 7 7"),
    ("TTL a", "-1"),
    ("TTL z", "-2"),
    ("EXPIRE a 1000", "1"),
    ("TTL a", "1000"),
    ("PERSIST a", "1"),
    ("TTL a", "-1"),
    ("PERSIST a", "0"),
    ("GETEX a EX 1000", "1"),
    ("TTL a", "1000"),
    ("SET a 9 KEEPTTL", "OK"),
    ("TTL a", "1000"),
    ("SET a 9", "OK"),
    ("TTL a", "-1"),
    ("UNLINK b c nothing", "2"),
    ("MGET b c", "- -"),
    ("TYPE a", "string"),
    ("PEXPIRE d 1", "1"),
    ("FLUSHALL", "OK"),
    ("DBSIZE", "0"),
    ("RANDOMKEY", "-"),
];

/// Formats a reply as text. For `KEYS`, returns only the number of keys.
fn format_reply(request: &str, reply: &Value) -> String {
    match reply {
        Value::Array(items) if request.starts_with("KEYS") => items.len().to_string(),
        Value::Array(items) => {
            items.iter().map(|it| format_reply(request, it)).collect::<Vec<_>>().join(" ")
        }
        Value::Integer(number) => number.to_string(),
        Value::Null => "-".to_owned(),
        Value::Bulk(_) | Value::Simple(_) => text(reply),
        other => format!("{other:?}"),
    }
}

#[test]
fn nodes_serve_each_others_writes_at_all_levels() {
    check_cross_node_reads(&mut Cluster::start(3, &Spec::memory()));
}

#[test]
#[ignore = "slow"]
fn lsm_nodes_serve_each_others_writes() {
    check_cross_node_reads(&mut Cluster::start(3, &Spec::lsm()));
}

/// Writes and reads through all nodes at every consistency level.
pub(crate) fn check_cross_node_reads(cluster: &mut Cluster) {
    for level in ["quorum", "all", "linearizable", "2"] {
        let mut clients = cluster.connect_all_at(level);
        let started_at = std::time::Instant::now();
        for (index, (request, expected)) in SCRIPT.iter().enumerate() {
            let reply = format_reply(request, &clients[index % 3].cmd(request));
            // A TTL decreases by at most the time that has passed, rounded up.
            let ttl_min = 999_u64.saturating_sub(started_at.elapsed().as_secs());
            let is_ttl_in_range = request.starts_with("TTL")
                && *expected == "1000"
                && reply.parse().is_ok_and(|ttl: u64| (ttl_min..1000).contains(&ttl));
            let is_expected = reply == *expected || is_ttl_in_range;
            assert!(is_expected, "{level}: {request}: {reply}, not {expected}");
        }
    }
    // A value that all replicas have can be read from any one of them.
    for writer in 0..3 {
        let (mut all, key) = (cluster.members[writer].connect_at("all"), format!("by:{writer}"));
        for number in 0..20 {
            all.cmd_ok(&format!("SET {key}:{number} {number}"));
        }
        for reader in &mut cluster.members {
            let mut one = reader.connect_at("one");
            for number in 0..20 {
                assert_eq!(one.cmd(&format!("GET {key}:{number}")), bulk(number.to_string()));
            }
        }
    }
    // A value that only one replica has is found by a read at `all`.
    let (mut one, mut all) =
        (cluster.members[1].connect_at("one"), cluster.members[2].connect_at("all"));
    for number in 0..50 {
        one.cmd_ok(&format!("SET few:{number} {number}"));
        assert_eq!(all.cmd(&format!("GET few:{number}")), bulk(number.to_string()));
    }
    scan_all(cluster);
}

/// Checks that `SCAN` on every node returns each key once, and that `RANDOMKEY` returns one of
/// them.
fn scan_all(cluster: &mut Cluster) {
    for member in &mut cluster.members {
        let mut client = member.connect();
        let mut keys = client.scan("COUNT 10");
        keys.sort_unstable();
        let mut expected: Vec<String> = (0..50).map(|number| format!("few:{number}")).collect();
        expected.extend((0..3).flat_map(|by| (0..20).map(move |it| format!("by:{by}:{it}"))));
        expected.sort_unstable();
        assert_eq!(keys, expected);
        assert!(expected.contains(&text(&client.cmd("RANDOMKEY"))));
        assert_eq!(client.cmd("DBSIZE"), Value::Integer(110));
    }
}

/// This holds regardless of the delay between requests and of the nodes used.
#[test]
#[ignore = "slow"]
fn writes_follow_reads() {
    for replicas in ["1", "3"] {
        let mut cluster =
            Cluster::start(3, &Spec::memory().with(&format!("--replicas {replicas}")));
        let mut clients = cluster.connect_all();
        for number in 0..600 {
            let (key, value) = (format!("key:{}", number % 50), format!("value:{number}"));
            let client = &mut clients[number % 3];
            let requests: [&[&str]; 6] = [
                &["SET", &key, "1"],
                &["INCR", &key],
                &["DEL", &key],
                &["SET", &key, &value],
                &["GET", &key],
                &["APPEND", &key, "+"],
            ];
            client.send_raw(&requests.map(encode).concat());
            let replies = requests.map(|_| client.reply());
            assert_eq!(replies[4], bulk(&value), "{replicas} replicas: {replies:?}");
            // Another client reads the value and then overwrites it.
            let client = &mut clients[(number + 1) % 3];
            assert_eq!(client.cmd(&format!("GET {key}")), bulk(format!("{value}+")));
            client.send_raw(&[encode(&["SET", &key, "last"]), encode(&["GET", &key])].concat());
            assert_eq!((client.reply(), client.reply()), (ok(), bulk("last")));
        }
    }
}

#[test]
#[ignore = "slow"]
fn increments_from_all_nodes_add_up() {
    // Half of the increments go to the first key.
    fn increment(mut client: Client) -> Vec<(usize, Value)> {
        let keys = (0..100).map(|number| if number % 2 == 0 { 0 } else { number % 6 });
        keys.map(|key| (key, client.cmd(&format!("INCR count:{key}")))).collect()
    }
    let mut cluster = Cluster::start(3, &Spec::memory());
    let clients = [0, 1, 2, 0, 1, 2].map(|node| cluster.members[node].connect());
    let threads = clients.map(|client| std::thread::spawn(move || increment(client)));
    let (mut known, mut unknown, mut seen) = ([0_i64; 6], [0_i64; 6], Vec::new());
    for (key, reply) in threads.into_iter().flat_map(|thread| thread.join().unwrap()) {
        match reply {
            Value::Integer(count) => {
                known[key] += 1;
                seen.push((key, count));
            }
            Value::Error(it) if it.starts_with(b"UNKNOWN") => unknown[key] += 1,
            Value::Error(it) if it.starts_with(b"NOQUORUM") || it.starts_with(b"LOADING") => {}
            other => panic!("{other:?}"),
        }
    }
    eprint_line(&format!("{known:?} counted, {unknown:?} of unknown outcome"));
    let seen_count = seen.len();
    seen.sort_unstable();
    seen.dedup();
    assert_eq!(seen.len(), seen_count, "two clients were given the same number");
    for member in &mut cluster.members {
        let mut client = member.connect();
        for key in 0..6 {
            let found = text(&client.cmd(&format!("GET count:{key}")));
            let found: i64 = if found.is_empty() { 0 } else { found.parse().unwrap() };
            assert!((known[key]..=known[key] + unknown[key]).contains(&found), "{key}: {found}");
        }
    }
}

/// The pipeline exceeds a connection's limit on outstanding requests, so later requests are
/// admitted as earlier ones complete, while the cluster is busy.
#[test]
#[ignore = "slow"]
fn long_pipeline_is_fully_replicated() {
    const COUNT: usize = 2_000;
    let mut cluster = Cluster::start(3, &Spec::memory());
    let mut client = cluster.members[0].connect_at("all");
    let key = |number: usize| format!("key:{number}");
    let all: Vec<u8> = (0..COUNT).flat_map(|it| encode(&["SET", &key(it), "value"])).collect();
    client.send_raw(&all);
    for number in 0..COUNT {
        assert_eq!(client.reply(), ok(), "{number}");
    }
    for member in &mut cluster.members {
        let mut client = member.connect_at("one");
        for number in 0..COUNT {
            let found = client.call(&["GET", &key(number)]);
            assert_eq!(found, bulk("value"), "{number} at {}", member.name);
        }
    }
    // Reads must also go through replication, because another node has to reply if this one has no
    // replica.
    let mut client = cluster.members[1].connect_at("one");
    let before = cluster.members[1].metric("gridkv_cluster_operations_total");
    let all: Vec<u8> = (0..COUNT).flat_map(|it| encode(&["GET", &key(it)])).collect();
    client.send_raw(&all);
    (0..COUNT).for_each(|_| assert_eq!(client.reply(), bulk("value")));
    let started = cluster.members[1].metric("gridkv_cluster_operations_total") - before;
    assert_eq!(started, COUNT as u64);
}

/// When clients claim a job by deleting its key, exactly one of them must succeed.
#[test]
#[ignore = "slow"]
fn concurrent_deletions_have_one_winner() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    for level in ["one", "quorum"] {
        let mut clients = cluster.connect_all_at(level);
        for number in 0..100 {
            let key = format!("{level}:{number}");
            assert_eq!(clients[number % 3].call(&["SET", &key, "job"]), ok());
            for client in &mut clients {
                client.send(&["DEL", &key]);
            }
            let replies: Vec<_> = clients.iter_mut().map(|it| it.reply()).collect();
            let count = replies.iter().filter(|reply| **reply == Value::Integer(1)).count();
            assert_eq!(count, 1, "{key}: {replies:?}");
        }
    }
}

/// At `linearizable`, a key expires exactly once: after one client has seen it expire, no other
/// client sees it.
#[test]
fn key_expires_once_for_all_nodes() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let mut clients = cluster.connect_all_at("linearizable");
    for round in 0..5 {
        clients[0].cmd_ok("SET counter 100 PX 150");
        // A read-modify-write preserves the expiry time, whichever node executes it.
        if clients[1].cmd("INCR counter") == Value::Integer(1) {
            // On a slow machine, the key had already expired.
            clients[1].cmd("DEL counter");
        }
        let mut attempts = 0;
        wait_for("the key expires", || {
            attempts += 1;
            clients[attempts % 3].cmd("GET counter") == Value::Null
        });
        for client in &mut clients {
            assert_eq!(client.cmd("GET counter"), Value::Null, "round {round}, after {attempts}");
            assert_eq!(client.cmd("EXISTS counter"), Value::Integer(0));
            assert_eq!(client.cmd("PTTL counter"), Value::Integer(-2));
        }
    }
}

/// A read is counted once, regardless of how many replicas reply.
#[test]
#[ignore = "slow"]
fn hits_and_misses_count_in_a_cluster() {
    let mut cluster = Cluster::start(3, &Spec::memory());
    let mut client = cluster.members[0].connect();
    client.cmd_ok("SET there value");
    for key in ["there", "there", "there", "absent", "absent"] {
        client.call(&["GET", key]);
    }
    let mut sum = |name| cluster.members.iter_mut().map(|it| it.metric(name)).sum::<u64>();
    assert_eq!((sum("gridkv_hits_total"), sum("gridkv_misses_total")), (3, 2));
}
