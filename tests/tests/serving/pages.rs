//! Collections with pages on a standalone node, and scripts with undeclared keys.

use std::collections::BTreeSet;

use gridkv_core::resp::Value;
use gridkv_tests::checks::check_watch_of_expiring_field;
use gridkv_tests::checks::strings::{assert_string, check_long_string};
use gridkv_tests::client::{encode_line, flatten, items, scan_with, text};
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::pages::{assert_members, element, fill};
use gridkv_tests::wait_for;

fn wait_for_sweep(node: &Node) {
    wait_for("the pages are deleted", || {
        node.blocking().stats().is_ok_and(|it| it.hidden_count == 0)
    });
}

#[test]
#[ignore = "slow"]
fn pages_follow_their_key_and_are_reclaimed() {
    for node in Node::of_each_shape() {
        let mut client = node.connect();
        for removal in ["DEL l", "SET l x", "PEXPIRE l 1", "LTRIM l 1 0", "FLUSHALL"] {
            client.cmd("DEL l");
            fill(&mut client, "RPUSH l", 0..400, 600);
            for key in node.key_per_shard().iter().map(String::as_str).chain(["{l}"]) {
                client.cmd_ok(&format!("RENAME l {key}"));
                assert_eq!(client.cmd_text(&format!("COPY {key} l")), "1");
                assert_members(&mut client, &format!("LPOP {key} 400"), 0..400, 600);
            }
            assert_eq!(client.scan("TYPE list"), ["l"]);
            assert!(client.cmd_text("MEMORY USAGE l").parse::<u64>().unwrap() > 240_000);
            client.cmd("WATCH l");
            client.cmd_ok("LSET l 200 changed");
            assert_eq!(client.exec(&[&["LLEN", "l"]]), None);
            client.cmd(removal);
            wait_for_sweep(&node);
        }
    }
}

/// The store is full, and the sweep keeps the key's expiry.
#[test]
fn trimmed_pages_are_freed_in_the_background() {
    let node = Node::start_with(SHAPES[0], &[("max_memory", "8MiB")]);
    let (mut client, hidden_count) =
        (node.connect(), || node.blocking().stats().unwrap().hidden_count);
    fill(&mut client, "RPUSH l", 0..3_500, 400);
    client.cmd("PEXPIREAT l 9000000000000");
    let full_count = hidden_count();
    client.cmd_ok("CONFIG SET maxmemory 1048576");
    client.cmd_ok("LTRIM l 3400 -11");
    wait_for("the pages are deleted", || hidden_count() < full_count / 10);
    assert_members(&mut client, "LRANGE l 0 -1", 3_400..3_490, 400);
    assert_eq!(client.cmd_text("PEXPIRETIME l"), "9000000000000");
}

#[test]
fn full_store_refuses_pushes_and_allows_pops() {
    let node = Node::start_with(SHAPES[0], &[("max_memory", "2MiB")]);
    let mut client = node.connect();
    fill(&mut client, "RPUSH l", 0..3_500, 400);
    client.cmd_ok("CONFIG SET maxmemory 1048576");
    client.assert_error(&format!("RPUSH l a {}", element(0, 2_000)), "OOM");
    (0..200).for_each(|it| assert_eq!(client.cmd_text("LPOP l"), element(it, 400)));
    assert_members(&mut client, "LRANGE l 0 -1", 200..3_500, 400);
}

#[test]
#[ignore = "slow"]
fn eviction_removes_few_and_whole_collections() {
    let node = Node::start_with(SHAPES[0], &[("max_memory", "2MiB"), ("eviction", "lru")]);
    let mut client = node.connect();
    for number in 0..60 {
        fill(&mut client, &format!("RPUSH {number}"), 0..100, 900);
        assert!(client.scan("COUNT 1000").len() > number.min(12));
    }
    for key in client.scan("COUNT 1000") {
        assert_members(&mut client, &format!("LRANGE {key} 0 -1"), 0..100, 900);
    }
}

#[test]
#[ignore = "slow"]
fn scripts_use_undeclared_keys_atomically() {
    let add = "local id = redis.call('incr', KEYS[1]) redis.call('set', 'job:' .. id, id) \
               redis.call('set', redis.call('time')[2] .. ':' .. math.random(), 1) \
               return redis.call('rpush', 'queue', id .. string.rep(' ', 99)) - id";
    let sum = "local sum = 0 for _, id in ipairs(redis.call('lrange', 'queue', 0, -1)) do \
               sum = sum + (redis.call('get', 'job:' .. tonumber(id)) or 0) end return sum";
    for node in Node::of_each_shape() {
        std::thread::scope(|scope| {
            for mut client in [(); 4].map(|()| node.connect()) {
                let mut run = move || flatten(&client.call(&["EVAL", add, "1", "id"]));
                scope.spawn(move || (0..25).for_each(|_| assert_eq!(run(), "0")));
            }
        });
        assert_eq!(flatten(&node.connect().call(&["EVAL", sum, "0"])), "5050");
    }
}

#[test]
#[ignore = "slow"]
fn large_hash_behaves_like_a_small_one() {
    let node = Node::on_two_cores();
    let (mut client, mut rng) = (node.connect(), fastrand::Rng::with_seed(1));
    fill(&mut client, "HSET h", 100..1_100, 20);
    client.cmd("HSET small other 1");
    let requests = [
        "HSET # ? ? ? ?",
        "HSETNX # ? ?",
        "HDEL # ? ?",
        "HMGET # ? ? ?",
        "HINCRBY # ? ?",
        "HSTRLEN # ?",
        "HINCRBYFLOAT # ? ?.5",
        "HEXPIREAT # 410244480? FIELDS 2 ? ?",
        "HPERSIST # FIELDS 1 ?",
        "HEXPIRETIME # FIELDS 2 ? ?",
        "HGETDEL # FIELDS 2 ? ?",
        "HSETEX # XX KEEPTTL FIELDS 1 ? ?",
    ];
    for _ in 0..1_000 {
        let request = rng.choice(requests).unwrap().chars();
        let request: String =
            request.map(|it| if it == '?' { rng.digit(10) } else { it }).collect();
        let [large, small] = ["h", "small"].map(|key| client.cmd(&request.replace('#', key)));
        assert_eq!(large, small, "{request}");
    }
    let mut names: Vec<_> = items(&client.cmd("HKEYS h")).iter().map(text).collect();
    names.sort();
    let mut scanned = scan_with(|cursor| client.cmd(&format!("HSCAN h {cursor} NOVALUES")));
    scanned.sort();
    assert_eq!((&scanned, client.cmd_text("HLEN h")), (&names, names.len().to_string()));
    let sample: BTreeSet<_> = items(&client.cmd("HRANDFIELD h 20")).iter().map(text).collect();
    assert_eq!(sample.iter().filter(|it| names.contains(it)).count(), 20);
    let Value::Bulk(payload) = client.cmd("DUMP h") else { panic!("DUMP has failed") };
    client.call_ok(&[&b"RESTORE"[..], b"copy", b"0", &payload]);
    let [copy, original] = ["HGETALL copy", "HGETALL h"].map(|request| {
        items(&client.cmd(request))
            .chunks(2)
            .map(|it| (text(&it[0]), text(&it[1])))
            .collect::<BTreeSet<_>>()
    });
    assert_eq!(copy, original);
    check_watch_of_expiring_field(&mut client);
}

#[test]
fn large_hash_expires_with_its_last_field() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    fill(&mut client, "HSET h", 0..3, 5_000);
    client.cmd("HEXPIREAT h 4102444800 FIELDS 3 0 1 2");
    assert_eq!([client.cmd_text("TTL h"), client.cmd_text("TYPE h")], ["-1", "hash"]);
    client.cmd("EXPIREAT h 4102444900");
    client.cmd("HPEXPIRE h 1 FIELDS 1 0");
    wait_for("a field expires", || client.cmd_text("HLEN h") == "2");
    assert_eq!(
        [client.cmd_text("EXPIRETIME h"), client.cmd_text("HKEYS h")],
        ["4102444900", "1 2"]
    );
    client.cmd("HPEXPIRE h 1 FIELDS 2 1 2");
    wait_for_sweep(&node);
    assert_eq!(client.cmd_text("EXISTS h"), "0");
}

#[test]
#[ignore = "slow"]
fn sort_with_patterns_takes_any_number_of_elements() {
    let node = Node::on_one_core();
    let mut client = node.connect();
    (0..3).for_each(|_| _ = client.cmd(&format!("RPUSH l{}", " 1".repeat(10_923))));
    assert_eq!(client.cmd_text("SORT l BY w_* LIMIT 0 1"), "1");
    assert_eq!(client.cmd_text("SORT l BY none GET a_* GET b_* STORE out"), "65538");
    assert_eq!(client.cmd_text("SORT l BY none LIMIT 5 2 GET a_* STORE out"), "2");
    assert_eq!(client.cmd_text("SORT l STORE out"), "32769");
}

/// `DBSIZE` makes the transaction run in parts.
#[test]
fn unisolated_transaction_keeps_the_null_types() {
    let node = Node::on_one_core();
    let mut client = node.connect();
    client.send_raw(b"MULTI\r\nDBSIZE\r\nBRPOPLPUSH a b 0\r\nBLMOVE a b LEFT LEFT 0\r\n");
    client.send_raw(b"BLPOP a 0\r\nEXEC\r\nQUIT\r\n");
    assert!(client.read_to_end().0.ends_with(b":0\r\n$-1\r\n$-1\r\n*-1\r\n+OK\r\n"));
}

#[test]
fn long_string_matches_a_vector() {
    for (node, seed) in [Node::on_two_cores(), Node::cold()].iter().zip(0..) {
        let mut client = node.connect();
        for (key, mut model) in [("new", Vec::new()), ("whole", vec![7; 100_000])] {
            client.call_ok(&[b"SET", key.as_bytes(), &model]);
            client.cmd(&format!("PEXPIREAT {key} 9000000000000"));
            check_long_string(&mut client, key, &mut model, seed);
            assert!(node.blocking().stats().unwrap().hidden_count > 0);
            assert_eq!(client.cmd_text(&format!("PEXPIRETIME {key}")), "9000000000000");
            assert!(node.blocking().get(key).unwrap().as_ref() == Some(&model));
            // Readers of one event loop iteration share a copy, but only of one version.
            let (get, append) = (format!("GET {key}"), format!("APPEND {key} x"));
            client.send_raw(&[&get, &get, &append, &get].map(|it| encode_line(it)).concat());
            let before = Value::Bulk(model.clone());
            model.push(b'x');
            let replies = [(); 4].map(|()| client.reply());
            assert!(replies[0] == before && replies[1] == before);
            assert!(replies[3] == Value::Bulk(model.clone()));
            assert_eq!(client.cmd_text(&format!("COPY {key} copy REPLACE")), "1");
            assert_string(&mut client, "copy", &model);
            client.cmd(&format!("DEL {key} copy"));
            wait_for("the sweep", || node.blocking().stats().unwrap().payload_bytes < 1_000);
        }
    }
}
