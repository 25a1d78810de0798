//! A node at its memory limit, and a node after a flush.

use std::assert_matches;

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, encode_line, flatten, items, numbered_keys, ok, variadic};
use gridkv_tests::data::temp_path;
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::server::ServerProcess;
use gridkv_tests::wait_for;

/// Writes batches of 1,000 keys.
fn fill(client: &mut Client, batch_count: usize, value: &str) {
    for batch in 0..batch_count {
        let pairs = (0..1_000).flat_map(|it| [format!("{batch}:{it}"), value.to_owned()]);
        client.call_ok(&variadic("MSET", pairs));
    }
}

#[test]
#[ignore = "slow"]
fn full_cache_accepts_large_values_and_transactions() {
    for shape in SHAPES {
        let node = Node::start_with(shape, &[("max_memory", "4MiB"), ("eviction", "allkeys-lru")]);
        let (mut client, large) = (node.connect(), "v".repeat(150_000));
        fill(&mut client, 80, "thirty-two bytes are this value.");
        client.call_ok(&["SET", "a", &large]);
        assert_eq!(client.call(&["APPEND", "a", &large]), Value::Integer(300_000));
        let replies = client.exec(&[&["SET", "b", &large], &["INCR", "n"], &["SET", "c", &large]]);
        assert_eq!(replies, Some(vec![ok(), Value::Integer(1), ok()]));
        let count = client.cmd("DBSIZE");
        client.assert_error("SETRANGE d 5000000 v", "OOM ");
        assert_eq!(client.cmd("DBSIZE"), count);
    }
}

#[test]
#[ignore = "slow"]
fn idle_node_releases_flushed_memory() {
    let program = ServerProcess::start(&["--storage", "memory"]);
    let mut client = program.connect();
    fill(&mut client, 150, &"v".repeat(1_000));
    let full = program.resident_bytes();
    client.cmd_ok("FLUSHALL");
    wait_for("the memory is released", || program.resident_bytes() + (100 << 20) < full);
}

#[test]
fn cache_still_evicts_after_a_reload() {
    let mut program = ServerProcess::start(&["--storage", "cache", "--max-memory", "1MiB"]);
    program.signal(rustix::process::Signal::HUP);
    program.wait_for_line("configuration reloaded");
    fill(&mut program.connect(), 3, &"v".repeat(1_000));
}

/// The value occupies more than half of the store.
#[test]
fn transaction_evicts_none_of_its_keys() {
    let program =
        ServerProcess::start(&["--cores", "1", "--max-memory", "2MiB", "--eviction", "lru"]);
    let mut client = program.connect();
    fill(&mut client, 14, &"v".repeat(150));
    assert_eq!(client.cmd("SETRANGE a 1149999 v"), Value::Integer(1_150_000));
    client.cmd_ok("RENAME a b");
    let count = client.cmd("DBSIZE");
    let reply = client.try_exec(&[&["SETRANGE", "b", "2200000", "v"]]);
    assert_matches!(reply, Value::Error(_));
    assert_eq!((client.cmd("STRLEN b"), client.cmd("DBSIZE")), (Value::Integer(1_150_000), count));
}

/// The bitmap occupies more than half of the store, so two copies of it never fit.
#[test]
fn rebuilding_a_value_evicts_nothing() {
    let program =
        ServerProcess::start(&["--cores", "1", "--max-memory", "12MiB", "--eviction", "lru"]);
    let mut client = program.connect();
    fill(&mut client, 1, "v");
    client.call_ok(&["SET", "t", &"v".repeat(7_000_000)]);
    let (build, zero) = (["SETBIT", "t", "56000000", "1"], Value::Integer(0));
    assert_eq!(client.call(&build), zero);
    for _ in 0..3 {
        assert_eq!((client.cmd("DEL t"), client.call(&build)), (Value::Integer(1), zero.clone()));
        assert_eq!(client.exec(&[&["SET", "t", "v"], &build]), Some(vec![ok(), zero.clone()]));
    }
    client.call_ok(&["SET", "t", &"v".repeat(7_000_000)]);
    assert_eq!(client.call(&build), zero);
    assert_eq!(client.cmd("BITOP NOT t t"), Value::Integer(7_000_001));
    assert_eq!(client.cmd("DBSIZE"), Value::Integer(1_001));
    // The pages of a renamed value keep their ID.
    client.cmd_ok("MULTI");
    for line in ["DEL t", "SETBIT {t}a 9000000 1", "RENAME {t}a {t}b", "SETBIT {t}a 9000001 1"] {
        client.cmd(line);
    }
    client.cmd("EXEC");
    assert_eq!(client.cmd_text("BITPOS {t}b 1"), "9000000");
}

/// Only an expiry on the key itself makes it an eviction candidate. Field expiries do not.
#[test]
#[ignore = "slow"]
fn volatile_eviction_spares_hashes_without_a_ttl() {
    let policies = ["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl"];
    for (policy, storage) in policies.into_iter().flat_map(|it| [(it, "memory"), (it, "file")]) {
        let directory = tempfile::tempdir().unwrap();
        let mut builder = builder(SHAPES[0]).storage(storage);
        if storage == "file" {
            builder = builder.data(directory.path());
        }
        let node = Node::open(with(with(builder, "max_memory", "1MiB"), "eviction", policy));
        let mut client = node.connect();
        let fields: String = (0..1_000).map(|it| format!(" field{it} value")).collect();
        for (size, fields) in [("small", "1 f v".to_owned()), ("large", format!("1000{fields}"))] {
            for key in ["0", "1", "2", "volatile"] {
                client.cmd(&format!("HSETEX {size}:{key} EX 500 FIELDS {fields}"));
            }
            client.cmd(&format!("GRIDKV ONCE id HSETEX {size}:3 EX 500 FIELDS {fields}"));
            client.cmd(&format!("EXPIRE {size}:volatile 600"));
        }
        let mut write = |prefix: String, options: &str| {
            let replies =
                client.pipeline((0..500).map(|it| format!("SET {prefix}:{it} v{options}")));
            replies.iter().filter(|it| **it != ok()).count()
        };
        assert!((0..60).all(|it| write(format!("s{it}"), " EX 1000") == 0), "{policy}, {storage}");
        // Once no candidate is left, a write must be rejected instead of waiting for one.
        assert!((0..200).any(|it| write(format!("p{it}"), "") == 500), "{policy}, {storage}");
        for size in ["small", "large"] {
            let is_kept = |key| client.cmd_text(&format!("TTL {size}:{key}")) == "-1";
            assert!((0..4).all(is_kept), "{policy}, {storage}, {size}");
            assert_eq!(client.cmd_text(&format!("EXISTS {size}:volatile")), "0", "{policy}");
        }
    }
}

/// Each request is short but creates or copies a large value. The cache could evict enough to fit
/// all of them.
#[test]
#[ignore = "slow"]
fn transaction_memory_is_bounded() {
    for shape in SHAPES {
        let options = [("request_memory", "16MiB")];
        let node = Node::start_with(shape, &options);
        let mut client = node.connect();
        client.cmd("SETRANGE source 999999 x");
        let keys: Vec<String> = (0..20).map(|number| format!("k{number}")).collect();
        let script = "return redis.pcall('SETRANGE', KEYS[1], 999999, 'x')";
        for template in [
            &["SETRANGE", "KEY", "999999", "x"][..],
            &["SETBIT", "KEY", "7999999", "1"],
            &["BITFIELD", "KEY", "SET", "u8", "7999990", "1"],
            &["COPY", "source", "KEY"],
            &["BITOP", "NOT", "KEY", "source"],
            &["EVAL", script, "1", "KEY"],
        ] {
            let request =
                |key| template.iter().map(|it| if *it == "KEY" { key } else { *it }).collect();
            let requests: Vec<Vec<&str>> = keys.iter().map(|key| request(key.as_str())).collect();
            let requests: Vec<&[&str]> = requests.iter().map(Vec::as_slice).collect();
            let error = flatten(&client.try_exec(&requests));
            assert!(error.contains("(request_memory)"), "{template:?}: {error}");
            assert_eq!(client.cmd("DBSIZE"), Value::Integer(1));
            assert!(client.exec(&requests[..3]).is_some());
            client.cmd("DEL k0 k1 k2");
        }
    }
}

#[test]
#[ignore = "slow"]
fn transaction_reply_is_bounded() {
    for shape in SHAPES {
        let node = Node::start_with(shape, &[("request_memory", "16MiB")]);
        let mut client = node.connect();
        client.cmd("SETRANGE source 999999 x");
        for read in [&["GET", "source"][..], &["EVAL", "return ('x'):rep(1e6)", "1", "source"]] {
            let mut requests = vec![read; 24];
            requests.push(&["SET", "{source}written", "1"]);
            let error = flatten(&client.try_exec(&requests));
            assert!(error.contains("(request_memory)"), "{read:?}: {error:.80}");
            assert_eq!(client.cmd("DBSIZE"), Value::Integer(1));
            assert!(client.exec(&requests[..8]).is_some());
        }
    }
}

/// A key that is written many times counts once, but each write has an event.
#[test]
fn events_of_a_script_are_bounded() {
    for shape in SHAPES {
        let node =
            Node::start_with(shape, &[("request_memory", "1MiB"), ("keyspace_events", "EA")]);
        let (mut client, mut listener) = (node.connect(), node.connect());
        listener.cmd("SUBSCRIBE __keyevent@0__:incrby");
        let key = "k".repeat(10_000);
        let script = "for _ = 1, ARGV[1] do redis.pcall('INCR', KEYS[1]) end";
        client.call(&["EVAL", script, "1", &key, "200"]);
        assert_eq!(flatten(&client.call(&["GET", &key])), "200");
        // It would miss events, so it is disconnected.
        assert!(listener.read_to_end().0.len() < 1 << 20);
    }
}

/// Only the last value of a key counts towards the limit, in both transactions and scripts.
#[test]
fn rewritten_values_count_once() {
    let node = Node::start_with(SHAPES[0], &[("max_memory", "2MiB"), ("max_value", "64KiB")]);
    let mut client = node.connect();
    assert!(client.exec(&[&["SETRANGE", "k", "60000", "x"][..]; 100]).is_some());
    let rewrite = "for i = 1, 40 do redis.call('SETRANGE', KEYS[1], 60000, i % 10) end";
    assert_eq!(client.call(&["EVAL", &format!("{rewrite} return 1"), "1", "k"]), Value::Integer(1));
    // A failed script rolls back to the value that the transaction wrote before it.
    let failing = format!("{rewrite} error('stop')");
    let append: &[&str] = &["EVAL", "return redis.call('APPEND', KEYS[1], 'b')", "1", "k"];
    client.exec(&[&["SET", "k", "a"], append, &["EVAL", &failing, "1", "k"]]);
    assert_eq!(client.cmd_text("GET k"), "ab");
}

#[test]
#[ignore = "slow"]
fn consumers_are_served_at_the_memory_limit() {
    let program = ServerProcess::start(&["--max-memory", "2MiB", "--cores", "2", "--shards", "2"]);
    gridkv_tests::full::check_consumers_at_memory_limit(&mut program.connect());
}

/// A set that only detects duplicates is rarely changed.
#[test]
fn write_without_an_effect_counts_as_an_access() {
    let server = ServerProcess::start(&[
        "--storage",
        "memory",
        "--max-memory",
        "64MiB",
        "--eviction",
        "lfu",
    ]);
    let mut client = server.connect();
    let cases = [
        ("SADD # a", "SADD # a"),
        ("SADD # a", "SREM # b"),
        ("ZADD # 1 a", "ZADD # 1 a"),
        ("ZADD # 1 a", "ZREMRANGEBYSCORE # 2 3"),
        ("RPUSH # a", "LREM # 0 b"),
        ("XADD # 1 a b", "XDEL # 2"),
        ("HSET # a 1", "HDEL # b"),
        ("HSET # a 1", "HDEL # b c"),
        ("HSET # a 1", "HSETNX # a 1"),
        ("SET # a", "SET # a NX"),
        ("SET # a", "PERSIST #"),
        ("SET # a", "EXPIRE # 1 XX"),
    ];
    for (number, (setup, write)) in cases.into_iter().enumerate() {
        let requests = [setup, "OBJECT FREQ #", write, write, write, "OBJECT FREQ #"];
        let replies = client.pipeline(requests.map(|it| it.replace('#', &number.to_string())));
        assert_ne!(replies[1], replies[5], "{write}");
    }
}

/// The cores learn of a limit one after another, and a transaction collects no votes without one.
#[test]
#[ignore = "slow"]
fn first_memory_limit_tears_no_transaction() {
    let server = ServerProcess::start(&["--storage", "memory", "--cores", "2", "--shards", "2"]);
    let mut operator = server.connect();
    std::thread::scope(|scope| {
        let changes = scope.spawn(move || {
            for limit in ["1", "0"].repeat(300) {
                operator.call_ok(&["CONFIG", "SET", "maxmemory", limit]);
            }
        });
        let mut clients: Vec<_> = (0..8).map(|_| server.connect()).collect();
        for round in (0..).take_while(|_| !changes.is_finished()) {
            for (number, client) in clients.iter_mut().enumerate() {
                let pairs = (0..8).map(|it| format!(" {round}:{number}:{it} v"));
                client.send_raw(&encode_line(&format!("MSET{}", pairs.collect::<String>())));
            }
            for reply in clients.iter_mut().map(Client::reply_text) {
                assert!(reply == "OK" || reply.contains("OOM "), "{reply}");
            }
        }
    });
}

/// Values on disk take no memory, so the request need not be divided.
#[test]
#[ignore = "slow"]
fn large_mset_is_atomic_on_disk_despite_eviction() {
    let (_root, data) = temp_path("data");
    let server = ServerProcess::on_disk(&data, "--shards 2 --max-memory 1MiB --eviction lru");
    let ([mut writer, mut reader], keys) = ([(); 2].map(|()| server.connect()), numbered_keys(40));
    std::thread::scope(|scope| {
        let writes = scope.spawn(|| {
            for round in 0..50 {
                let pair = |key: &String| [key.clone(), "v".repeat(10_000 + round)];
                writer.call_ok(&variadic("MSET", keys.iter().flat_map(pair)));
            }
        });
        while !writes.is_finished() {
            let values = reader.call(&variadic("MGET", keys.clone()));
            assert!(items(&values).iter().all(|it| *it == items(&values)[0]), "a part is visible");
        }
    });
}
