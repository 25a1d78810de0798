//! Work that a node has accepted completes, whatever happens to its connection.

use std::time::{Duration, Instant};

use gridkv_tests::client::{encode, encode_line, numbered_keys, variadic};
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::stores::slow::Control;
use gridkv_tests::wait_for;

use crate::info;

/// Kills a client while its first write waits for the disk, and expects `key_count` keys in the end.
fn check_completion(requests: &[u8], key_count: usize) {
    for shape in SHAPES {
        let control = Control::default();
        let node = Node::open(control.install(with(builder(shape), "waiting_limit", "1MiB")));
        let [mut client, mut observer] = [(); 2].map(|()| node.connect());
        let id = client.cmd_text("CLIENT ID");
        control.fill_log();
        client.send_raw(requests);
        wait_for("the first write", || control.capacity_waiter_count() > 0);
        assert_eq!(observer.cmd_text(&format!("CLIENT KILL ID {id}")), "1");
        wait_for("the connection closes", || observer.cmd_text("CLIENT LIST").lines().count() == 1);
        control.free_capacity();
        wait_for("all writes", || observer.cmd_text("DBSIZE") == key_count.to_string());
        wait_for("the session ends", || info(&mut observer, "connected_clients") == 1);
    }
}

#[test]
fn transaction_with_dbsize_outlives_its_client() {
    let lines = ["MULTI", "SET a 1", "DBSIZE", "SET b 1", "KEYS *", "RPUSH c 1", "EXEC"];
    check_completion(&lines.map(encode_line).concat(), 3);
}

#[test]
fn long_mset_outlives_its_client() {
    let (keys, value) = (numbered_keys(1_000), "v".repeat(5_000));
    check_completion(&encode(&variadic("MSET", keys.iter().flat_map(|key| [key, &value]))), 1_000);
}

#[test]
fn held_push_outlives_its_client() {
    check_completion(&["SET job 1", "RPUSH queue job"].map(encode_line).concat(), 2);
}

/// The replies to the first requests reset the connection, long before the last one starts.
#[test]
fn received_pipeline_outlives_its_client() {
    let node = Node::on_two_cores();
    node.connect().send_raw(&b"INCR n\r\nDBSIZE\r\n".repeat(100));
    let mut observer = node.connect();
    wait_for("all requests", || observer.cmd_text("GET n") == "100");
}

/// The transaction takes longer than the timeout of a shutdown, because its disk is slow.
#[test]
#[ignore = "slow"]
fn shutdown_waits_for_a_progressing_transaction() {
    let control = Control::default();
    let node = Node::open(control.install(builder(SHAPES[0])));
    let (mut client, keys) = (node.connect(), numbered_keys(300));
    client.set_each(&keys, "0");
    keys.iter().for_each(|key| control.put_on_disk(key));
    // The keys are not declared, so they are read one at a time.
    let script = "local sums = {} for i, key in ipairs(ARGV) do sums[i] = redis.call('INCR', key) end \
                  return sums";
    let arguments = ["EVAL", script, "0"].into_iter().chain(keys.iter().map(String::as_str));
    client.send(&Vec::from_iter(arguments));
    wait_for("the first read", || !control.reads().is_empty());
    let (stopping, started_at) = (std::thread::spawn(|| node.stop()), Instant::now());
    wait_for("the timeout passes", || {
        control.reads().last().into_iter().for_each(|key| control.complete_read(key));
        started_at.elapsed() > Duration::from_secs(6)
    });
    control.complete_all_reads();
    let (replies, _) = client.read_to_end();
    stopping.join().unwrap();
    assert_eq!(String::from_utf8_lossy(&replies).matches(":1\r\n").count(), keys.len());
}
