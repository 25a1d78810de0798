//! Work in progress is completed when a node shuts down.

use std::assert_matches;

use futures_lite::future::{block_on, poll_once};
use gridkv::Error;
use gridkv::error::ShutdownError;
use gridkv_core::resp::Value;
use gridkv_tests::client::{encode, ok, simple};
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::{wait_for, wait_for_some};

use crate::{block_core, clients_per_core};

/// Returns the core that serves the only client.
fn core_of_client(node: &Node) -> u16 {
    let find_core = || clients_per_core(node).iter().position(|count| *count == 1);
    u16::try_from(wait_for_some("the client is served", find_core)).expect("there are two cores")
}

/// The other core still stops, and the server would exit with an error.
#[test]
#[ignore = "slow"]
fn shutdown_names_a_hung_core_and_ends() {
    let node = Node::on_two_cores();
    let store = node.handle();
    let (hung, healthy) = (node.shard_keys(0, 1).remove(0), node.shard_keys(1, 1).remove(0));
    block_on(store.set(&healthy, "value")).unwrap();
    let release = block_core(&store, &hung);
    // Fill the core's mailbox, so that even the stop request cannot be delivered.
    let mut calls: Vec<_> = (0..2_000).map(|_| Box::pin(store.take(&hung))).collect();
    for call in &mut calls {
        assert_eq!(block_on(poll_once(call)), None);
    }
    let error = node.shutdown().unwrap_err();
    assert_matches!(&error, ShutdownError { hung, .. } if *hung == [0]);
    assert_eq!(error.to_string(), "did not stop in time: core 0");
    drop(release);
    // The abandoned core still stops once it is unblocked, and no caller waits forever.
    for call in calls {
        let result = block_on(call);
        assert_matches!(result, Ok(None) | Err(Error::Closed | Error::Interrupted));
    }
}

#[test]
fn shutdown_reports_what_no_sync_has_reported() {
    let node = Node::on_one_core();
    let store = node.blocking();
    store.set("text", "no number").unwrap();
    store.enqueued().increment("text", 1).unwrap().detach();
    store.sync().unwrap_err();
    (0..2).for_each(|_| store.enqueued().increment("text", 1).unwrap().detach());
    assert_eq!(node.shutdown().unwrap_err().to_string(), "2 detached writes have failed");
}

/// A cross-core `RENAME` takes three steps. Shutdown starts after the first one.
#[test]
fn shutdown_completes_multi_step_commands() {
    let node = Node::open(with(builder(SHAPES[1]), "admin", "127.0.0.1:0"));
    let mut client = node.connect();
    let core = core_of_client(&node);
    let (from, to) = (node.shard_keys(core, 1).remove(0), node.shard_keys(1 - core, 1).remove(0));
    // Use another key for probing, because requests for a key that is being renamed must wait.
    let other = node.shard_keys(core, 2).remove(1);
    client.call_ok(&["SET", &from, "value"]);

    // The other core is blocked until it is released.
    let store = node.handle();
    let release = block_core(&store, &to);
    client.send_raw(&[encode(&["PING"]), encode(&["RENAME", &from, &to])].concat());
    assert_eq!(client.reply(), simple("PONG"));

    let stopping = std::thread::spawn(move || node.shutdown());
    wait_for("the engine takes no calls", || store.blocking().get(&other) == Err(Error::Closed));
    release.send(()).unwrap();
    assert_eq!(client.reply(), ok());
    assert_eq!(stopping.join().unwrap(), Ok(()));
}

#[test]
fn shutdown_completes_a_multi_step_transaction() {
    let node = Node::open(with(builder(SHAPES[1]), "admin", "127.0.0.1:0"));
    let mut client = node.connect();

    let core = core_of_client(&node);
    let (local_key, remote_key) =
        (node.shard_keys(core, 1).remove(0), node.shard_keys(1 - core, 1).remove(0));
    for line in
        ["MULTI", &format!("INCR {local_key}"), "CLIENT UNPAUSE", &format!("INCR {local_key}")]
    {
        client.cmd(line);
    }
    let store = node.blocking();
    let release = block_core(&node.handle(), &remote_key);
    client.send(&["EXEC"]);
    wait_for("the first step has run", || store.get(&local_key).unwrap().is_some());
    let stopping = std::thread::spawn(move || node.shutdown());
    wait_for("the engine takes no calls", || store.get(&local_key) == Err(Error::Closed));
    release.send(()).unwrap();
    assert_eq!(client.reply(), Value::Array(vec![Value::Integer(1), ok(), Value::Integer(2)]));
    assert_eq!(stopping.join().unwrap(), Ok(()));
}
