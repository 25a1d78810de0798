//! Requests for many records on disk. All records are read concurrently, and none is read
//! repeatedly.

use gridkv_core::resp::Value;
use gridkv_tests::client::{bulk, ok};
use gridkv_tests::data::{on_disk, reopened};
use gridkv_tests::node::{Node, SHAPES, Shape};
use gridkv_tests::slow::Control;
use gridkv_tests::wait_for;

use crate::start_slow;

/// Creates keys in each shard of one core, with their values on disk.
fn cold_keys(node: &Node, control: &Control, shape: Shape) -> Vec<String> {
    let shard_count = if shape.shards > 2 { 2 } else { 1 };
    let keys = (0..shard_count).flat_map(|shard| node.shard_keys(shard, 20));
    let keys: Vec<String> = keys.collect();
    let mut client = node.connect();
    for key in &keys {
        assert_eq!(client.call(&["SET", key, key]), ok());
        control.put_on_disk(key);
    }
    keys
}

/// Regression test: two scans that each released the records needed by the other kept reading the
/// disk forever.
#[test]
fn concurrent_keys_commands_complete_on_cold_store() {
    const COUNT: usize = 12_000;
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    let node = Node::open(on_disk(Shape { cores: 1, shards: 1 }, &data));
    let mut client = node.connect();
    for first in (0..COUNT).step_by(1_000) {
        let pairs = (first..first + 1_000).flat_map(|it| [format!("user:{it}"), "x".to_owned()]);
        let args: Vec<String> = std::iter::once("MSET".to_owned()).chain(pairs).collect();
        assert_eq!(client.call(&args), ok());
    }
    node.stop();

    let node = Node::open(reopened(1, &data));
    let read_count = || node.engine.handle().blocking().log_stats().unwrap().unwrap().read_count;
    let mut clients: Vec<_> = (0..4).map(|_| node.connect()).collect();
    clients.iter_mut().for_each(|client| client.send(&["KEYS", "*"]));
    let store = node.engine.handle().blocking();
    assert_eq!(store.keys().unwrap().prefix("user:").count(), COUNT);
    for client in &mut clients {
        let Value::Array(keys) = client.reply() else { panic!("an array") };
        assert_eq!(keys.len(), COUNT);
    }
    assert!(read_count() <= 200, "{} reads", read_count());
    node.stop();
}

#[test]
fn scan_stops_when_its_client_disconnects() {
    let (node, control) = start_slow(SHAPES[0]);
    let keys = cold_keys(&node, &control, SHAPES[0]);
    let (mut victim, mut other) = (node.connect(), node.connect());
    let Value::Integer(id) = victim.cmd("CLIENT ID") else { panic!("a number") };
    victim.send(&["KEYS", "*"]);
    wait_for("a read starts", || !control.reads().is_empty());
    assert_eq!(other.call(&["CLIENT", "KILL", "ID", &id.to_string()]), Value::Integer(1));
    let store = node.engine.handle().blocking();
    let mut scan = store.keys().unwrap();
    let scanner = std::thread::spawn(move || drop(scan.next()));
    keys.iter().for_each(|key| control.complete_read(key));
    scanner.join().unwrap();
    assert_eq!(other.cmd("PING"), Value::Simple(b"PONG".to_vec()));
    node.stop();
}

#[test]
fn transaction_loads_its_records_concurrently() {
    for shape in SHAPES {
        let (node, control) = start_slow(shape);
        let keys = cold_keys(&node, &control, shape);
        let mut client = node.connect();
        assert_eq!(client.cmd("MULTI"), ok());
        for key in &keys {
            assert_eq!(client.call(&["GET", key]), Value::Simple(b"QUEUED".to_vec()));
        }
        client.send(&["EXEC"]);
        wait_for("all reads start", || control.reads().len() == keys.len());
        keys.iter().for_each(|key| control.complete_read(key));
        assert_eq!(client.reply(), Value::Array(keys.iter().map(bulk).collect()));
        assert_eq!(control.reads().len(), keys.len(), "each is read once");
        node.stop();
    }
}

#[test]
fn script_loads_its_keys_concurrently() {
    for shape in SHAPES {
        let (node, control) = start_slow(shape);
        let keys = cold_keys(&node, &control, shape);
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
        node.stop();
    }
}

/// `WATCH` needs each value, because it may be a hash with expiring fields. `EXEC` only compares
/// versions.
#[test]
fn exec_does_not_read_watched_keys() {
    for shape in SHAPES {
        let (node, control) = start_slow(shape);
        let keys = cold_keys(&node, &control, shape);
        let (mut client, mut other) = (node.connect(), node.connect());
        control.complete_all_reads();
        for is_changed in [false, true] {
            let args = [&["WATCH".to_owned()][..], &keys].concat();
            assert_eq!(client.call(&args), ok());
            keys.iter().for_each(|key| control.put_on_disk(key));
            let read_count = control.reads().len();
            assert_eq!(client.cmd("MULTI"), ok());
            assert_eq!(client.call(&["SET", &keys[0], "1"]), Value::Simple(b"QUEUED".to_vec()));
            if is_changed {
                assert_eq!(other.call(&["SET", &keys[1], "2"]), ok());
            }
            let expected = if is_changed { Value::Null } else { Value::Array(vec![ok()]) };
            assert_eq!(client.cmd("EXEC"), expected);
            assert_eq!(control.reads().len(), read_count);
        }
        node.stop();
    }
}

/// Client-side caching needs a key's expiry time, which is available in the index.
#[test]
fn exists_reads_no_value_while_tracking() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::open(on_disk(SHAPES[0], root.path()));
    let (mut client, mut cache, value) = (node.connect(), node.connect(), "v".repeat(100_000));
    (0..200).for_each(|number| drop(client.cmd(&format!("SET k{number} {value} EX 1000"))));
    cache.cmd("HELLO 3");
    cache.cmd("CLIENT TRACKING ON");
    let read_count = || {
        let handle = node.engine.handle();
        let all = handle.run_on_all(|shard| shard.log_stats().unwrap().read_count);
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
    node.stop();
}
