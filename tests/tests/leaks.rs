//! Opening and shutting down a node leaks nothing. This test runs alone in its process, because it
//! counts the process's file descriptors, threads and memory.

use gridkv_core::resp::Value;
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::process::{descriptor_count, resident_bytes, thread_count};
use gridkv_tests::wait_for;

/// Opens a node, uses it from several clients, and stops it.
fn open_use_and_stop(round: usize) {
    let node = Node::open(with(builder(SHAPES[round % 3]), "admin", "127.0.0.1:0"));
    let store = node.blocking();
    let mut clients: Vec<_> = (0..4).map(|_| node.connect()).collect();
    for (number, client) in clients.iter_mut().enumerate() {
        let value = "v".repeat(10_000);
        client.send(&["SET", &format!("key:{number}"), &value]);
        assert_ne!(client.reply(), Value::Null);
    }
    assert_eq!(store.stats().expect("the engine is running").key_count, 4);
    // Some clients disconnect first. The node disconnects the others.
    drop(clients.split_off(2));
    node.stop();
}

#[test]
#[ignore = "slow"]
fn reopening_leaks_no_descriptor_thread_or_memory() {
    // Warm up, which also creates everything that exists once per process.
    (0..6).for_each(open_use_and_stop);
    let (descriptors, threads) = (descriptor_count(), thread_count());
    let before = resident_bytes(std::process::id());
    (0..60).for_each(open_use_and_stop);
    wait_for("the threads are gone", || thread_count() <= threads);
    wait_for("the descriptors are closed", || descriptor_count() <= descriptors);
    let grown = resident_bytes(std::process::id()).saturating_sub(before);
    assert!(grown < 8 << 20, "RSS grew by {grown} bytes in 60 restarts");
}
