//! Writes to several shards are atomic at every durability: in a crash, and for other clients.

use std::sync::atomic::{AtomicBool, Ordering};

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, encode, flatten, integer, variadic};
use gridkv_tests::data::{on_disk, reopened, temp_path, utf8};
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::server::{ServerProcess, run_cli};

const LIST_COUNT: usize = 6;
const ELEMENT_COUNT: usize = 300;

fn sorted_elements(client: &mut Client) -> Vec<String> {
    let list = |it| flatten(&client.cmd(&format!("LRANGE list{it} 0 -1")));
    let lists: Vec<_> = (0..LIST_COUNT).map(list).collect();
    let mut all: Vec<_> =
        lists.iter().flat_map(|it| it.split_whitespace()).map(str::to_owned).collect();
    all.sort();
    all
}

/// Moves elements around, has one log synced after the other, and kills the node in the middle.
fn check_crashes(options: &str, round_count: usize) {
    let (_directory, data) = temp_path("data");
    let options = format!("--data {} --cores 2 --shards 4 {options}", data.display());
    let start = || ServerProcess::start(&options.split(' ').collect::<Vec<_>>());
    let mut server = start();
    let mut client = server.connect();
    for number in 0..ELEMENT_COUNT {
        client.cmd(&format!("RPUSH list{} {number:0200}", number % LIST_COUNT));
    }
    let expected = sorted_elements(&mut client);
    server.terminate();
    for round in 0..round_count {
        let server = start();
        let mut client = server.connect();
        assert!(sorted_elements(&mut client) == expected, "elements differ in round {round}");
        let mut moves = Vec::new();
        for number in 0..400 {
            let [from, to] =
                [number, number * 5 + round].map(|it| format!("list{}", it % LIST_COUNT));
            moves.extend(encode(&["LMOVE", &from, &to, "LEFT", "RIGHT"]));
            // A log is written early if it has much to write.
            if number == 100 {
                moves.extend(encode(&["SET", &format!("large{round}"), &"v".repeat(200_000)]));
            }
        }
        client.send_raw(&moves);
        (0..200).for_each(|_| assert!(!matches!(client.reply(), Value::Error(_))));
    }
    let server = start();
    assert!(sorted_elements(&mut server.connect()) == expected, "elements differ at the end");
}

#[test]
fn crash_loses_no_moved_element() {
    check_crashes("--storage file --durability interval:1s", 3);
}

#[test]
#[ignore = "slow"]
fn every_log_recovers_to_a_common_point() {
    for backend in ["file", "lsm"] {
        for durability in ["commit", "interval:1s", "none"] {
            check_crashes(&format!("--storage {backend} --durability {durability}"), 4);
        }
    }
}

#[test]
fn concurrent_mset_and_del_leave_no_mixed_pair() {
    let node = Node::on_two_cores();
    let keys = node.key_per_shard();
    let (first, last) = (&*keys[0], &*keys[keys.len() - 1]);
    let mut clients = [(); 4].map(|()| node.connect());
    for _ in 0..200 {
        for (client, value) in clients.iter_mut().zip(["1", "2", "3"]) {
            client.send(&["MSET", first, value, last, value]);
        }
        clients[3].send(&["DEL", first, last]);
        let replies = clients.each_mut().map(Client::reply);
        assert_ne!(integer::<i64>(&replies[3]), 1);
        let [one, other] = [first, last].map(|key| clients[0].call(&["GET", key]));
        assert_eq!(one, other);
    }
}

/// A snapshot ends with a millisecond, which some transactions span.
#[test]
#[ignore = "slow"]
fn snapshot_has_no_part_of_a_transaction() {
    let root = tempfile::tempdir().unwrap();
    let node = Node::open(on_disk(SHAPES[2], &root.path().join("data")));
    let (keys, is_done) = (node.key_per_shard(), AtomicBool::new(false));
    let write = |client: &mut Client, value: usize| {
        client.call_ok(&variadic(
            "MSET",
            keys.iter().flat_map(|key| [key.clone(), value.to_string()]),
        ));
    };
    write(&mut node.connect(), 0);
    let snapshots: Vec<_> = std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let mut client = node.connect();
                (1..)
                    .take_while(|_| !is_done.load(Ordering::Relaxed))
                    .for_each(|it| write(&mut client, it));
            });
        }
        let snapshots =
            (0..12).map(|it| node.blocking().snapshot(Some(&format!("s{it}")))).collect();
        is_done.store(true, Ordering::Relaxed);
        snapshots
    });
    for (number, snapshot) in snapshots.into_iter().enumerate() {
        let data = root.path().join(format!("restored{number}"));
        let from = snapshot.unwrap().path;
        run_cli(&["restore", "--from", utf8(&from), "--data", utf8(&data), "--shards", "1"])
            .assert_success();
        let restored = Node::open(reopened(1, &data).shards(1));
        let values: Vec<_> = keys.iter().map(|key| restored.blocking().get(key).unwrap()).collect();
        assert!(values.iter().all(|it| it.is_some() && *it == values[0]), "{values:?}");
    }
}
