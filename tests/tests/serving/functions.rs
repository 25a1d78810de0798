//! Function libraries on a standalone node. The replies are in `fixtures/tables/functions.txt`.

use std::path::Path;

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, bulk, error_text, flatten, ok};
use gridkv_tests::data::{on_disk, reopened, temp_path};
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::redis::Redis;
use gridkv_tests::slot_map::SlotMap;
use gridkv_tests::{assert_contains, wait_for};

/// Returns a library with one function. Both are called `name`.
fn library(name: &str, top_level: &str, body: &str) -> String {
    format!(
        "#!lua name={name}\n{top_level}\n\
         redis.register_function('{name}', function(keys, args) {body} end)"
    )
}

#[track_caller]
fn load(client: &mut Client, name: &str, top_level: &str, body: &str) {
    let code = library(name, top_level, body);
    assert_eq!(client.call(&["FUNCTION", "LOAD", "REPLACE", &code]), bulk(name));
}

fn damage(file: &Path) {
    let mut bytes = std::fs::read(file).expect("the file exists");
    bytes[20] ^= 1;
    std::fs::write(file, bytes).expect("the file can be written");
}

#[test]
fn libraries_survive_a_restart() {
    let (_root, data) = temp_path("data");
    let node = Node::open(on_disk(SHAPES[1], &data));
    let mut client = node.connect();
    for (name, body) in [("kept", "return 1"), ("gone", "return 2"), ("kept", "return 3")] {
        load(&mut client, name, "", body);
    }
    client.cmd_ok("FUNCTION DELETE gone");
    client.cmd_ok("FLUSHALL");
    let listed = client.cmd("FUNCTION LIST WITHCODE");
    node.stop();

    let node = Node::open(reopened(2, &data));
    let mut client = node.connect();
    assert_eq!(client.cmd("FUNCTION LIST WITHCODE"), listed);
    assert_eq!(client.cmd_text("FCALL kept 0"), "3");
    node.stop();
    damage(&data.join("functions"));
    assert_contains(&reopened(2, &data).open().unwrap_err().to_string(), &["functions"]);
}

#[test]
fn change_that_cannot_be_stored_has_no_effect() {
    let (_root, data) = temp_path("data");
    let node = Node::open(on_disk(SHAPES[0], &data));
    std::fs::create_dir(data.join("functions.tmp")).unwrap();
    let mut client = node.connect();
    let reply = client.call(&["FUNCTION", "LOAD", &library("f", "", "")]);
    assert_contains(&error_text(&reply), &["cannot store"]);
    client.assert_error("FCALL f 0", "ERR Function not found");
}

/// The second key is on another core, so each call is attempted more than once.
#[test]
fn library_variables_start_anew_in_each_call() {
    let node = Node::on_two_cores();
    let (mut clients, keys) = ([node.connect(), node.connect()], node.key_per_shard());
    let body = "n = n + 1 seen[#seen + 1] = n redis.call('INCR', keys[1]) \
                return {n, #seen, redis.call('INCR', args[1])}";
    load(&mut clients[0], "count", "local n, seen = 10, {}", body);
    for round in 1..=4 {
        let reply = clients[round % 2].call(&["FCALL", "count", "1", &keys[0], &keys[1]]);
        assert_eq!(flatten(&reply), format!("11 1 {round}"));
    }
    load(&mut clients[0], "count", "", "return 'replaced'");
    assert_eq!(clients[1].cmd_text("FCALL count 0"), "replaced");
}

#[test]
fn function_has_the_permissions_of_its_caller() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    load(&mut client, "put", "", "return redis.call('SET', args[1], 1)");
    client.cmd_ok("ACL SETUSER app on nopass +fcall +set ~a*");
    client.cmd_ok("AUTH app x");
    client.cmd_ok("FCALL put 0 a");
    client.assert_error("FCALL put 0 b", "ERR ACL failure in script");
    client.assert_error("FCALL put 1 b a", "NOPERM");
    client.assert_error("FUNCTION FLUSH", "NOPERM");
}

#[test]
fn running_function_is_reported_and_killed() {
    let node = Node::start_with(SHAPES[0], &[("script_timeout", "1h")]);
    let (mut caller, mut other) = (node.connect(), node.connect());
    load(&mut caller, "spin", "", "redis.call('SET', keys[1], 1) while true do end");
    caller.send(&["FCALL", "spin", "1", "k"]);
    let running = "running_script name spin command fcall spin duration_ms";
    wait_for("it is reported", || flatten(&other.cmd("FUNCTION STATS")).starts_with(running));
    other.cmd_ok("CONFIG SET busy-reply-threshold 3600000");
    other.assert_error("FUNCTION KILL", "NOTBUSY");
    other.cmd_ok("CONFIG SET lua-time-limit 0");
    other.cmd_ok("FUNCTION KILL");
    assert_contains(&error_text(&caller.reply()), &["killed"]);
    assert_eq!(other.cmd_text("EXISTS k"), "0");
    other.assert_error("FUNCTION KILL", "NOTBUSY");
}

#[test]
#[ignore = "slow"]
fn endless_or_huge_library_is_rejected() {
    let node = Node::open(with(builder(SHAPES[0]), "request_memory", "64MiB"));
    let mut client = node.connect();
    let grow = |count| format!("local s = 'x' for _ = 1, {count} do s = s .. s end");
    let describe =
        "redis.register_function{function_name='g', callback=function() end, description=s}";
    for (top_level, expected) in [
        ("while true do end".to_owned(), "FUNCTION LOAD timeout"),
        (grow(40), "not enough memory"),
        (format!("{} {describe}", grow(22)), "bytes at most"),
        ("local function f() return 1 + f() end f()".to_owned(), "stack overflow"),
    ] {
        let reply = client.call(&["FUNCTION", "LOAD", &library("f", &top_level, "")]);
        assert_contains(&error_text(&reply), &[expected]);
    }
    load(&mut client, "f", "", "");
}

#[test]
fn cluster_client_may_repeat_a_change() {
    let node = Node::on_two_cores();
    let map = SlotMap::fetch(&mut node.connect());
    let mut masters = ["a", "b"].map(|key| Client::connect(map.addresses_of(key)[0]));
    let (code, other) = (library("f", "", "return 1"), library("f", "", "return 2"));
    for master in &mut masters {
        assert_eq!(master.call(&["FUNCTION", "LOAD", &code]), bulk("f"));
    }
    assert_contains(&error_text(&masters[0].call(&["FUNCTION", "LOAD", &other])), &["exists"]);
    masters.iter_mut().for_each(|master| master.cmd_ok("FUNCTION DELETE f"));
    masters[0].assert_error("FUNCTION DELETE g", "ERR Library not found");
}

#[test]
#[ignore = "needs Valkey and Redis 8"]
fn function_dumps_are_exchanged_with_both_servers() {
    let node = Node::on_one_core();
    for server in [Redis::valkey(), Redis::start("redis-server-8")] {
        let mut clients = [Client::connect(server.address), node.connect()];
        // The servers compress the second library.
        let long = "x".repeat(500);
        load(&mut clients[0], "short", "", "return 7");
        load(&mut clients[0], "long", "", &format!("return '{long}'"));
        for (from, to) in [(0, 1), (1, 0)] {
            let Value::Bulk(payload) = clients[from].cmd("FUNCTION DUMP") else { panic!() };
            clients[to].cmd_ok("FUNCTION FLUSH");
            assert_eq!(clients[to].call(&[&b"FUNCTION"[..], b"RESTORE", &payload]), ok());
            let replies = ["FCALL short 0", "FCALL long 0"].map(|it| clients[to].cmd_text(it));
            assert_eq!(replies, ["7", &long]);
        }
    }
}
