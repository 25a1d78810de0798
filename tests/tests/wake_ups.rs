//! Tests that no wake-up is lost, by sending one message at a time between otherwise idle cores.
//!
//! If a core only noticed its messages at its next tick (100 ms), most steps would be slow. A busy
//! machine delays only a few.

use std::time::{Duration, Instant};

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, bulk, ok};
use gridkv_tests::node::{Node, SHAPES, builder, with};

/// Repeats `step`, and fails if so many are slow that a core must have slept through messages.
fn assert_responsive(count: usize, mut step: impl FnMut(usize)) {
    let mut slow_count = 0;
    for number in 0..count {
        let started_at = Instant::now();
        step(number);
        slow_count += usize::from(started_at.elapsed() > Duration::from_millis(50));
        assert!(slow_count <= count / 10 + 10, "{slow_count} of {number} steps were slow");
    }
}

/// Returns a key on each of two cores, and a client on each core.
fn keys_and_clients(node: &Node) -> (Vec<String>, [Client; 2]) {
    (node.key_per_shard(), [node.connect(), node.connect()])
}

#[test]
#[ignore = "slow"]
fn forwarded_request_wakes_the_other_core() {
    let node = Node::on_two_cores();
    let (keys, mut clients) = keys_and_clients(&node);
    assert_responsive(2_000, |number| {
        let value = number.to_string();
        let key = &keys[number / 2 % 2];
        assert_eq!(clients[number % 2].call(&["SET", key, &value]), ok());
        assert_eq!(clients[number % 2].call(&["GET", key]), bulk(&value));
    });
    node.stop();
}

#[test]
#[ignore = "slow"]
fn multi_step_command_continues_immediately() {
    for node in Node::of_each_shape() {
        let mut client = node.connect();
        let keys = node.key_per_shard();
        let (from, to) = (&keys[0], &keys[keys.len() - 1]);
        let other = format!("{from}:other");
        let to = if from == to { &other } else { to };
        assert_responsive(700, |_| {
            client.call_ok(&["SET", from, "value"]);
            client.call_ok(&["RENAME", from, to]);
            assert_eq!(client.call(&["LCS", from, to]), bulk(""));
            assert_eq!(client.call(&["MSETNX", from, "1", to, "2"]), Value::Integer(0));
        });
        node.stop();
    }
}

/// Each call of the embedded API completes without waiting for a tick.
#[test]
#[ignore = "slow"]
fn embedded_call_wakes_its_core() {
    let node = Node::on_two_cores();
    let keys = node.key_per_shard();
    let store = node.blocking();
    assert_responsive(2_000, |number| {
        store.set(&keys[number % 2], number.to_string()).unwrap();
        assert_eq!(store.get(&keys[number % 2]).unwrap(), Some(number.to_string().into_bytes()));
    });
    node.stop();
}

#[test]
#[ignore = "slow"]
fn core_awaiting_a_task_serves_its_clients() {
    let node = Node::open(with(builder(SHAPES[0]), "debug_commands", "true"));
    let (mut sleeper, mut other) = (node.connect(), node.connect());
    sleeper.send(&["DEBUG", "SLEEP", "3600"]);
    let store = node.blocking();
    assert_responsive(1_000, |number| {
        other.call_ok(&["SET", "key", &number.to_string()]);
        assert_eq!(store.get("key").unwrap(), Some(number.to_string().into_bytes()));
    });
    assert!(sleeper.is_drained());
    node.stop();
}

/// A core that batches requests also serves the last, incomplete batch and single requests after
/// it.
#[test]
fn batching_core_leaves_no_request_waiting() {
    let node = Node::open(with(builder(SHAPES[0]), "idle", "batch:5ms"));
    let mut clients: Vec<Client> = (0..40).map(|_| node.connect()).collect();
    assert_responsive(100, |_| {
        clients.iter_mut().for_each(|client| client.send(&["SET", "key", "value"]));
        clients.iter_mut().for_each(|client| assert_eq!(client.reply(), ok()));
        assert_eq!(clients[0].call(&["GET", "key"]), bulk("value"));
    });
    node.stop();
}

#[test]
#[ignore = "slow"]
fn spinning_core_loses_no_message() {
    for idle in ["spin:50us", "poll"] {
        let node = Node::open(with(builder(SHAPES[1]), "idle", idle));
        let (keys, mut clients) = keys_and_clients(&node);
        assert_responsive(500, |number| {
            let key = &keys[number / 2 % 2];
            assert_eq!(clients[number % 2].call(&["SET", key, "value"]), ok());
        });
        node.stop();
    }
}
