//! Tests that transactions are isolated: no client sees a part of the changes between `MULTI` and
//! `EXEC`, however many cores own the keys.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, Ordering};

use gridkv_core::resp::Value;
use gridkv_tests::checks::{check_limits_abort, check_watch_of_expiring_field, watches};
use gridkv_tests::client::{
    bulk, encode, error_text, items, numbered_keys, ok, simple, text, variadic,
};
use gridkv_tests::data::on_disk;
use gridkv_tests::node::{Node, SHAPES, with};
use gridkv_tests::wait_for;

fn to_i64(value: &Value) -> i64 {
    match value {
        Value::Integer(number) => *number,
        Value::Null => 0,
        other => text(other).parse().expect("a number"),
    }
}

/// Transfers money between accounts on all shards, and checks that every read of all accounts finds
/// the same sum.
fn check_transfers(node: &Node) {
    const TRANSFER_COUNT: usize = 500;
    let keys = node.keys_per_shard(2);
    let is_done = AtomicBool::new(false);
    let transfer = |seed: u64| {
        let mut client = node.connect();
        let mut rng = fastrand::Rng::with_seed(seed);
        for _ in 0..TRANSFER_COUNT {
            let [from, to] = [(); 2].map(|()| keys[rng.usize(..keys.len())].as_str());
            let amount = rng.u8(1..100).to_string();
            assert!(client.exec(&[&["DECRBY", from, &amount], &["INCRBY", to, &amount]]).is_some());
        }
    };
    std::thread::scope(|scope| {
        let writers = [0, 1, 2].map(|seed| scope.spawn(move || transfer(seed)));
        let (keys, is_done) = (&keys, &is_done);
        let observer = scope.spawn(move || {
            let mut client = node.connect();
            let gets: Vec<[&str; 2]> = keys.iter().map(|key| ["GET", key.as_str()]).collect();
            let gets: Vec<&[&str]> = gets.iter().map(|args| &args[..]).collect();
            let mut read_count = 0;
            while !is_done.load(Ordering::Relaxed) || read_count < 100 {
                let found = client.exec(&gets).expect("nothing is watched");
                assert_eq!(found.iter().map(to_i64).sum::<i64>(), 0, "EXEC {read_count}");
                let found = client.call(&variadic("MGET", keys));
                assert_eq!(items(&found).iter().map(to_i64).sum::<i64>(), 0, "MGET {read_count}");
                read_count += 1;
            }
        });
        writers.into_iter().for_each(|writer| writer.join().expect("the thread succeeds"));
        is_done.store(true, Ordering::Relaxed);
        observer.join().expect("the thread succeeds");
    });
}

#[test]
fn transaction_is_isolated() {
    for node in Node::of_each_shape() {
        check_transfers(&node);
    }
}

/// No client sees a part of a transaction that is waiting for the disk.
#[test]
#[ignore = "slow"]
fn transaction_waiting_for_disk_is_isolated() {
    let temp_dir = tempfile::tempdir().unwrap();
    let node = Node::open(with(on_disk(SHAPES[1], &temp_dir.path().join("data")), "cache", "1MiB"));
    let mut client = node.connect();
    // Fill the cache, so that the accounts do not stay in memory.
    let filler = "f".repeat(60_000);
    for number in 0..100 {
        client.call_ok(&["SET", &format!("filler:{number}"), &filler]);
    }
    check_transfers(&node);
}

/// The typical use of `WATCH`: read, compute, and write unless another client wrote first.
#[test]
#[ignore = "slow"]
fn increments_with_watch_are_not_lost() {
    for node in Node::of_each_shape() {
        let keys = node.key_per_shard();
        let (first, last) = (&keys[0], &keys[keys.len() - 1]);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    let mut client = node.connect();
                    for _ in 0..200 {
                        loop {
                            client.call_ok(&["WATCH", first, last]);
                            let value = (to_i64(&client.call(&["GET", first])) + 1).to_string();
                            let sets: [&[&str]; 2] =
                                [&["SET", first, &value], &["SET", last, &value]];
                            if client.exec(&sets).is_some() {
                                break;
                            }
                        }
                    }
                });
            }
        });
        let mut client = node.connect();
        assert_eq!(to_i64(&client.call(&["GET", first])), 800);
        assert_eq!(to_i64(&client.call(&["GET", last])), 800);
    }
}

#[test]
#[ignore = "slow"]
fn key_renamed_across_cores_exists_once() {
    let node = Node::on_two_cores();
    let keys = node.key_per_shard();
    let mut client = node.connect();
    client.call_ok(&["SET", &keys[0], "v"]);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut client = node.connect();
            for _ in 0..1_000 {
                client.call_ok(&["RENAME", &keys[0], &keys[1]]);
                client.call_ok(&["RENAME", &keys[1], &keys[0]]);
            }
            is_done.store(true, Ordering::Relaxed);
        });
        while !is_done.load(Ordering::Relaxed) {
            let found = client.exec(&[&["EXISTS", &keys[0]], &["EXISTS", &keys[1]]]);
            assert_eq!(found.unwrap().iter().map(to_i64).sum::<i64>(), 1);
        }
        writer.join().unwrap();
    });
}

/// The queued requests of a client are bounded, and dropped when it disconnects.
#[test]
fn unexecuted_transactions_use_bounded_memory() {
    let node = Node::start_with(SHAPES[0], &[("request_memory", "1MiB")]);
    let mut client = node.connect();
    client.cmd_ok("MULTI");
    let value = "v".repeat(100_000);
    for _ in 0..10 {
        assert_eq!(client.call(&["SET", "key", &value]), simple("QUEUED"));
    }
    client.assert_error(&format!("SET key {value}"), "ERR too many bytes are queued for EXEC");
    let aborted = "EXECABORT Transaction discarded because of previous errors.";
    assert_eq!(client.cmd_error("EXEC"), aborted);
    // Another client disconnects in the middle of a transaction.
    let mut other = node.connect();
    other.cmd_ok("MULTI");
    assert_eq!(other.call(&["SET", "key", &value]), simple("QUEUED"));
    drop(other);
    wait_for("the client has left", || text(&client.cmd("CLIENT LIST")).lines().count() == 1);
    assert_eq!(client.exec(&[&["SET", "key", value.as_str()][..]; 10]).unwrap().len(), 10);
}

/// Every script terminates quickly, and a script that fails has no effect.
#[test]
#[ignore = "slow"]
fn endless_script_is_aborted_without_effect() {
    let node = Node::start_with(SHAPES[1], &[("request_memory", "32MiB")]);
    let mut client = node.connect();
    client.allow_long_requests();
    let keys = node.key_per_shard();
    let prefix = "redis.call('set', KEYS[1], 'x') redis.call('set', KEYS[2], 'x') ";
    let timeout = "ERR the script exceeded its time limit";
    let memory = "OOM the request needs more than";
    for (body, error) in [
        ("while true do end", timeout),
        ("pcall(function() for i = 1, 1e8 do end end) for i = 1, 1e8 do end", timeout),
        ("for i = 1, 1e7 do ('x'):rep(100):gsub('y', '') end", timeout),
        ("local t = {} while true do t[#t + 1] = string.format('%s', #t) end", memory),
        ("local s = 'x' while true do s = s .. s end", memory),
        (
            "return (function(f) return 1 + f(f) end)(function(f) return 1 + f(f) end)",
            "ERR user_script:1: ",
        ),
    ] {
        let script = format!("{prefix}{body}");
        let limit = if error == timeout { "50ms" } else { "1h" };
        client.call_ok(&["CONFIG", "SET", "script-timeout", limit]);
        let found = error_text(&client.call(&["EVAL", &script, "2", &keys[0], &keys[1]]));
        assert!(found.starts_with(error), "{body}: {found}");
        assert_eq!(client.call(&["EXISTS", &keys[0], &keys[1]]), Value::Integer(0));
    }
    // The failed scripts have left the Lua state intact.
    let after = client.call(&["EVAL", "return redis.call('incr', KEYS[1])", "1", &keys[1]]);
    assert_eq!(after, Value::Integer(1));
}

#[test]
fn script_timeout_is_configurable() {
    let reported = Node::on_one_core().connect().cmd_text("CONFIG GET script-timeout");
    assert_eq!(reported, "script-timeout 5s");
    let node = Node::start_with(SHAPES[1], &[("script_timeout", "5ms")]);
    let mut client = node.connect();
    // `os.clock` is CPU time, like the limit.
    let spin = "local start = os.clock() while os.clock() - start < ARGV[1] / 1000 do end return 1";
    assert_matches!(client.call(&["EVAL", spin, "0", "40"]), Value::Error(_));
    client.cmd_ok("CONFIG SET script-timeout 1h");
    for key in node.key_per_shard() {
        assert_eq!(client.call(&["EVAL", spin, "1", &key, "110"]), Value::Integer(1));
    }
}

/// A short request can name a large value many times.
#[test]
fn script_reads_count_against_the_budget() {
    let node =
        Node::start_with(SHAPES[0], &[("request_memory", "32MiB"), ("script_timeout", "1h")]);
    let mut client = node.connect();
    client.call_ok(&["SET", "key", &"v".repeat(4 << 20)]);
    let mut read = |times: usize| {
        let args = ["KEYS[1]"].repeat(times).join(", ");
        client.call(&["EVAL", &format!("return #redis.call('MGET', {args})"), "1", "key"])
    };
    assert_eq!(read(2), Value::Integer(2));
    let found = error_text(&read(20));
    assert!(found.contains("(request_memory)"), "{found}");
}

/// The queued requests of one tenant leave capacity for the others.
#[test]
fn queued_transactions_are_limited_per_tenant() {
    let node = Node::start_with(SHAPES[0], &[("request_memory", "2MiB")]);
    let mut admin = node.connect();
    for tenant in ["a", "b"] {
        admin.cmd_ok(&format!("ACL SETUSER {tenant} on nopass ~* +@all -flushall"));
    }
    let connect = |tenant: &str| {
        let mut client = node.connect();
        client.cmd_ok(&format!("AUTH {tenant} x"));
        client
    };
    let value = "v".repeat(500_000);
    let mut heavy: Vec<_> = (0..16).map(|_| connect("a")).collect();
    let mut refusals = Vec::new();
    for client in &mut heavy {
        client.cmd_ok("MULTI");
        let replies = (0..3).map(|_| client.call(&["SET", "key", &value]));
        let refused = replies.filter(|reply| *reply != simple("QUEUED"));
        refusals.extend(refused.map(|reply| format!("{reply:?}")));
    }
    assert!(!refusals.is_empty());
    let mut other = connect("b");
    assert_eq!(other.exec(&[&["SET", "key", value.as_str()][..]; 2]), Some(vec![ok(), ok()]));
    // Watched keys count against the same budget, but only once.
    let keys: Vec<String> = (0..40_000).map(|number| format!("k{number}")).collect();
    (0..8).for_each(|_| other.call_ok(&variadic("WATCH", &keys[..2_000])));
    assert!(error_text(&other.call(&variadic("WATCH", &keys))).contains("(request_memory)"));
    assert!(error_text(&other.try_exec(&[])).starts_with("EXECABORT"));
    assert!(error_text(&other.call(&variadic("WATCH", &keys))).contains("(request_memory)"));
    other.cmd_ok("UNWATCH");
    assert_eq!(other.exec(&[&["GET", "k1"]]), Some(vec![Value::Null]));
    node.stop();
}

#[test]
fn flushed_database_counts_no_expired_key() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    // The scan for expired keys may run between the two transactions.
    for _ in 0..10 {
        client.exec(&[&["SET", "old", "v", "PX", "1"]]);
        let expires_at = std::time::SystemTime::now() + std::time::Duration::from_millis(3);
        wait_for("the expiry", || std::time::SystemTime::now() > expires_at);
        let replies = client.exec(&[&["FLUSHDB"], &["SET", "new", "v"], &["DBSIZE"]]);
        assert_eq!(to_i64(&replies.expect("nothing is watched")[2]), 1);
    }
}

#[test]
fn script_counts_an_overwritten_expired_key_once() {
    let script = "local function all(...) for i = 1, 300 do redis.call('SET', i, 1, ...) end end \
                  if ARGV[1] then return all('PX', ARGV[1]) end \
                  all() return redis.call('DBSIZE')";
    for node in Node::of_each_shape() {
        let mut client = node.connect();
        client.cmd_ok("SELECT 1");
        for _ in 0..5 {
            client.call(&["EVAL", script, "0", "1"]);
            wait_for("the expiry", || client.cmd("EXISTS 300") == Value::Integer(0));
            assert_eq!(client.call(&["EVAL", script, "0"]), Value::Integer(300));
        }
    }
}

#[test]
fn script_counts_the_same_keys_twice() {
    let script = "local first, start = redis.call('DBSIZE'), os.clock() \
                  while os.clock() < start + 0.5 do redis.call('DBSIZE') end \
                  redis.call('SET', KEYS[1], 1) \
                  return redis.call('DBSIZE') - first";
    let node = Node::on_two_cores();
    let mut client = node.connect();
    client.pipeline((0..300).map(|it| format!("SET k{it} v PX {}", 1 + it)));
    client.send(&["EVAL", script, "1", "new"]);
    // A read frees an expired key too.
    let mut reader = node.connect();
    wait_for("the expiries", || {
        let values = reader.pipeline((0..300).map(|it| format!("GET k{it}")));
        values.iter().all(|it| *it == Value::Null)
    });
    assert_eq!(client.reply(), Value::Integer(1));
}

/// Each transaction increments both keys, and a flush removes both together, so they are always
/// equal.
#[test]
#[ignore = "slow"]
fn flush_never_splits_a_transaction() {
    const FLUSH_COUNT: usize = 200;
    for node in Node::of_each_shape() {
        let keys = node.key_per_shard();
        let (first, last) = (&*keys[0], &*keys[keys.len() - 1]);
        let is_done = AtomicBool::new(false);
        let increment_both = || {
            let mut client = node.connect();
            while !is_done.load(Ordering::Relaxed) {
                let sums = client.exec(&[&["INCR", first], &["INCR", last]]);
                let sums = sums.expect("nothing is watched");
                let is_same_key = first == last;
                assert_eq!(to_i64(&sums[0]) + i64::from(is_same_key), to_i64(&sums[1]));
            }
        };
        std::thread::scope(|scope| {
            let adders = [increment_both; 4].map(|adder| scope.spawn(adder));
            // Closures of the embedded API can access any key, so they also wait for transactions.
            let closure = scope.spawn(|| {
                let store = node.blocking();
                while !is_done.load(Ordering::Relaxed) {
                    let key = first.to_owned();
                    let seen =
                        store.run_on([first], move |shard| shard.get(key.as_bytes()).map(drop));
                    assert_eq!(seen, Ok(Ok(())));
                }
            });
            let mut client = node.connect();
            for _ in 0..FLUSH_COUNT {
                client.cmd_ok("FLUSHALL");
            }
            is_done.store(true, Ordering::Relaxed);
            adders.into_iter().for_each(|adder| adder.join().expect("both keys are equal"));
            closure.join().expect("the client is served");
        });
    }
}

/// The replies of merged reads are too large to be sent together, and the parser is in the middle of
/// the next request.
#[test]
fn remainder_of_merged_reads_keeps_its_place() {
    let node = Node::start_with(SHAPES[1], &[("output_limit", "1MiB")]);
    let (mut client, keys, value) = (node.connect(), node.key_per_shard(), "v".repeat(1 << 20));
    let (first, last) = (&keys[0], &keys[keys.len() - 1]);
    client.call_ok(&["MSET", first, &value, last, &value]);
    let (read, next) = (encode(&["MGET", first, last]), encode(&["ECHO", "next"]));
    for split_at in [2, 9, 16] {
        client.send_raw(&[&read.repeat(3), &encode(&["MGET"]), &read, &next[..split_at]].concat());
        let is_complete = |reply| reply == Value::Array(vec![bulk(&value); 2]);
        assert!((0..3).all(|_| is_complete(client.reply())), "cut at {split_at}");
        assert!(
            error_text(&client.reply()).contains("wrong number") && is_complete(client.reply())
        );
        client.send_raw(&next[split_at..]);
        assert_eq!(client.reply(), bulk("next"));
    }
}

/// The second of three merged requests exceeds the budget.
#[test]
fn merged_requests_fail_separately() {
    let node = Node::start_with(SHAPES[1], &[("request_memory", "2MiB")]);
    let (mut client, keys) = (node.connect(), node.key_per_shard());
    let (first, last) = (&keys[0], &keys[keys.len() - 1]);
    let large: Vec<_> = (0..8).map(|number| format!("large:{number}")).collect();
    client.set_each(&large, &"v".repeat(500_000));
    let lines = [
        format!("MSET {first} 1 {last} 2"),
        format!("MGET {}", large.join(" ")),
        format!("DEL {first} {last}"),
    ];
    let replies = client.pipeline(lines);
    assert!(error_text(&replies[1]).starts_with("OOM "));
    assert_eq!((&replies[0], &replies[2]), (&ok(), &Value::Integer(2)));
}

/// Two clients overwrite the same keys, each with its own value.
#[test]
#[ignore = "slow"]
fn very_long_mset_is_atomic() {
    let (node, keys) = (Node::on_two_cores(), numbered_keys(40_000));
    let write_and_read = |value: &str| {
        let (mut client, pairs) = (node.connect(), keys.iter().flat_map(|key| [&**key, value]));
        let (write, read) = (variadic("MSET", pairs), variadic("MGET", &keys));
        for _ in 0..4 {
            client.call_ok(&write);
            let values = client.call(&read);
            assert!(items(&values).windows(2).all(|pair| pair[0] == pair[1]));
        }
    };
    std::thread::scope(|scope| {
        ["a", "b"].map(|it| scope.spawn(move || write_and_read(it))).map(|it| it.join().unwrap())
    });
}

#[test]
fn reply_skip_mutes_one_whole_request() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    for skipped in ["NOSUCH", "GRIDKV WITH quorum INCR a"] {
        client.send_raw(format!("CLIENT REPLY SKIP\r\n{skipped}\r\nECHO heard\r\n").as_bytes());
        assert_eq!(client.reply(), bulk("heard"), "{skipped}");
    }
}

#[test]
fn watch_notices_exactly_the_changes() {
    for node in [Node::on_two_cores(), Node::cold()] {
        let [mut watcher, mut other] = [(); 2].map(|()| node.connect());
        watches::check_absent_keys(&mut watcher, &mut other);
        watches::check_unrelated_deletions(&mut watcher, &mut other);
        watches::check_consumer_groups(&mut watcher, &mut other);
    }
}

#[test]
fn watch_notices_an_expired_field() {
    let node = Node::on_two_cores();
    check_watch_of_expiring_field(&mut node.connect());
}

#[test]
#[ignore = "slow"]
fn exceeded_limit_aborts_the_transaction() {
    Node::of_each_shape().for_each(|node| check_limits_abort(&mut node.connect()));
}

/// The reply is larger than the limits for unread replies, and then than the budget.
#[test]
fn list_is_deleted_only_if_it_was_read() {
    let limits = [("request_memory", "16MiB"), ("output_limit", "1MiB"), ("waiting_limit", "1MiB")];
    let node = Node::start_with(SHAPES[1], &limits);
    let (mut client, element) = (node.connect(), "e".repeat(1 << 20));
    let mut drain = |count| {
        (0..count).for_each(|_| _ = client.call(&["RPUSH", "l", &element]));
        (client.try_exec(&[&["LRANGE", "l", "0", "-1"], &["DEL", "l"]]), client.cmd_text("LLEN l"))
    };
    let (reply, len) = drain(12);
    assert_eq!((items(&items(&reply)[0]).len(), &*len), (12, "0"));
    let (reply, len) = drain(17);
    assert!(error_text(&reply).starts_with("EXECABORT ") && len == "17");
}
