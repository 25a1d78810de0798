//! Requests for many records on disk. All records are read concurrently, and none is read
//! repeatedly.

use gridkv_core::resp::Value;
use gridkv_tests::client::{bulk, items, ok, simple, variadic};
use gridkv_tests::data::{on_disk, reopened, temp_path};
use gridkv_tests::node::{Node, SHAPES, Shape};
use gridkv_tests::stores::slow::Control;
use gridkv_tests::wait_for;

use crate::{slow_nodes, start_slow};

/// Creates keys in each shard of one core, with their values on disk.
fn cold_keys(node: &Node, control: &Control) -> Vec<String> {
    let shard_count = if node.handle().shard_count() > 2 { 2 } else { 1 };
    let keys = (0..shard_count).flat_map(|shard| node.shard_keys(shard, 20));
    let keys: Vec<String> = keys.collect();
    let mut client = node.connect();
    for key in &keys {
        client.call_ok(&["SET", key, key]);
        control.put_on_disk(key);
    }
    keys
}

/// Regression test: two scans that each released the records needed by the other kept reading the
/// disk forever.
#[test]
#[ignore = "slow"]
fn concurrent_keys_commands_complete_on_cold_store() {
    const COUNT: usize = 12_000;
    let (_root, data) = temp_path("data");
    let node = Node::open(on_disk(Shape { cores: 1, shards: 1 }, &data));
    let mut client = node.connect();
    for first in (0..COUNT).step_by(1_000) {
        let pairs = (first..first + 1_000).flat_map(|it| [format!("user:{it}"), "x".to_owned()]);
        client.call_ok(&variadic("MSET", pairs));
    }
    node.stop();

    let node = Node::open(reopened(1, &data));
    let read_count = || node.blocking().log_stats().unwrap().unwrap().read_count;
    let mut clients: Vec<_> = (0..4).map(|_| node.connect()).collect();
    clients.iter_mut().for_each(|client| client.send(&["KEYS", "*"]));
    let store = node.blocking();
    assert_eq!(gridkv_tests::node::keys_with_prefix(&store, "user:").len(), COUNT);
    for client in &mut clients {
        assert_eq!(items(&client.reply()).len(), COUNT);
    }
    assert!(read_count() <= 200, "{} reads", read_count());
}

#[test]
fn scan_stops_when_its_client_disconnects() {
    let (node, control) = start_slow(SHAPES[0]);
    let keys = cold_keys(&node, &control);
    let (mut victim, mut other) = (node.connect(), node.connect());
    let Value::Integer(id) = victim.cmd("CLIENT ID") else { panic!("a number") };
    victim.send(&["KEYS", "*"]);
    wait_for("a read starts", || !control.reads().is_empty());
    assert_eq!(other.call(&["CLIENT", "KILL", "ID", &id.to_string()]), Value::Integer(1));
    let store = node.blocking();
    let mut scan = store.iter(store.handle().keys()).unwrap();
    let scanner = std::thread::spawn(move || drop(scan.next()));
    keys.iter().for_each(|key| control.complete_read(key));
    scanner.join().unwrap();
    assert_eq!(other.cmd("PING"), simple("PONG"));
}

#[test]
fn transaction_loads_its_records_concurrently() {
    for (node, control) in slow_nodes() {
        let keys = cold_keys(&node, &control);
        let mut client = node.connect();
        client.cmd_ok("MULTI");
        for key in &keys {
            assert_eq!(client.call(&["GET", key]), simple("QUEUED"));
        }
        client.send(&["EXEC"]);
        wait_for("all reads start", || control.reads().len() == keys.len());
        keys.iter().for_each(|key| control.complete_read(key));
        assert_eq!(client.reply(), Value::Array(keys.iter().map(bulk).collect()));
        assert_eq!(control.reads().len(), keys.len(), "each is read once");
    }
}

#[test]
fn script_loads_its_keys_concurrently() {
    for (node, control) in slow_nodes() {
        let keys = cold_keys(&node, &control);
        let mut client = node.connect();
        let script = "local all = {} \
                      for i, key in ipairs(KEYS) do all[i] = redis.call('GET', key) end \
                      return all";
        let count = keys.len().to_string();
        let args = ["EVAL", script, &count].map(str::to_owned);
        client.send(&[&args[..], &keys].concat());
        wait_for("all reads start", || control.reads().len() == keys.len());
        keys.iter().for_each(|key| control.complete_read(key));
        assert_eq!(client.reply(), Value::Array(keys.iter().map(bulk).collect()));
    }
}

/// `WATCH` needs each value, because it may be a hash with expiring fields. `EXEC` only compares
/// versions.
#[test]
fn exec_does_not_read_watched_keys() {
    for (node, control) in slow_nodes() {
        let keys = cold_keys(&node, &control);
        let (mut client, mut other) = (node.connect(), node.connect());
        control.complete_all_reads();
        for is_changed in [false, true] {
            client.call_ok(&variadic("WATCH", &keys));
            keys.iter().for_each(|key| control.put_on_disk(key));
            let read_count = control.reads().len();
            client.cmd_ok("MULTI");
            assert_eq!(client.call(&["SET", &keys[0], "1"]), simple("QUEUED"));
            if is_changed {
                other.call_ok(&["SET", &keys[1], "2"]);
            }
            let expected = if is_changed { Value::Null } else { Value::Array(vec![ok()]) };
            assert_eq!(client.cmd("EXEC"), expected);
            assert_eq!(control.reads().len(), read_count);
        }
    }
}

/// Client-side caching needs a key's expiry time, which is available in the index.
#[test]
#[ignore = "slow"]
fn exists_reads_no_value_while_tracking() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::open(on_disk(SHAPES[0], root.path()));
    let (mut client, mut cache, value) = (node.connect(), node.connect(), "v".repeat(100_000));
    (0..200).for_each(|number| drop(client.cmd(&format!("SET k{number} {value} EX 1000"))));
    cache.cmd("HELLO 3");
    cache.cmd("CLIENT TRACKING ON");
    let read_count = || {
        let handle = node.handle();
        let all =
            handle.run_on_all(|shard| shard.view().store().shard.log_stats().unwrap().read_count);
        futures_lite::future::block_on(all).unwrap().into_iter().sum::<u64>()
    };
    let before = read_count();
    for number in 0..200 {
        assert_eq!(client.cmd_text(&format!("EXISTS k{number}")), "1");
        assert_eq!(cache.cmd_text(&format!("EXISTS k{number} k{number}")), "2");
    }
    assert_eq!(read_count(), before);
    client.cmd("GET k0");
    assert!(read_count() > before, "the values are on disk");
}
