//! Replies to writes are sent only once the writes are durable.

use std::assert_matches;

use futures_lite::future::block_on;
use gridkv::node::NodeId;
use gridkv::value::{Timestamp, Version};
use gridkv::{Durability, Error, Handle, Outcome, SetOptions, SetOutcome};
use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, bulk, encode, items, ok, simple, text, variadic};
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::stores::slow::Control;
use gridkv_tests::wait_for;

use crate::{open_slow, slow_nodes, start_slow, wait_for_replies};

const NOT_DURABLE: &str =
    "UNKNOWN the write-ahead log could not be made durable: the write may be lost";

fn error(text: &str) -> Value {
    Value::Error(text.as_bytes().to_vec())
}

fn wait_for_applied(control: &Control, count: usize) {
    wait_for("the writes are applied", || control.applied_count() >= count);
}

/// Waits until `count` writes are applied and every reply that is not held has been sent.
fn wait_until_held(node: &Node, control: &Control, count: usize) {
    wait_for_applied(control, count);
    wait_for_replies(node);
}

#[test]
fn set_is_answered_when_it_is_durable() {
    for (node, control) in slow_nodes() {
        control.hold_commits();
        // Cover keys on the client's own core and on another one.
        let keys = node.key_per_shard();
        let mut clients: Vec<Client> = (0..2).map(|_| node.connect()).collect();
        for client in &mut clients {
            keys.iter().for_each(|key| client.send(&["SET", key, "value"]));
        }
        wait_until_held(&node, &control, 2 * keys.len());
        assert!(clients.iter_mut().all(Client::has_no_input));
        control.resume_commits();
        for client in &mut clients {
            keys.iter().for_each(|_| assert_eq!(client.reply(), ok()));
        }
        node.stop();
    }
}

/// A multi-key command is acknowledged once all of its writes are durable.
#[test]
fn multi_key_replies_wait_for_all_logs() {
    for (node, control) in slow_nodes() {
        let keys = node.key_per_shard();
        let mut client = node.connect();
        control.hold_commits();
        client.send(&variadic("MSET", keys.iter().flat_map(|key| [key.as_str(), "1"])));
        wait_until_held(&node, &control, keys.len());
        assert!(client.has_no_input());
        control.resume_commits();
        assert_eq!(client.reply(), ok());
        control.hold_commits();
        let before = control.applied_count();
        client.send(&variadic("DEL", &keys));
        wait_until_held(&node, &control, before + keys.len());
        assert!(client.has_no_input());
        control.resume_commits();
        assert_eq!(client.reply(), Value::Integer(i64::try_from(keys.len()).unwrap()));
        node.stop();
    }
}

#[test]
fn api_calls_return_once_durable() {
    for (node, control) in slow_nodes() {
        let handle = node.handle();
        for key in node.key_per_shard() {
            control.hold_commits();
            let before = control.applied_count();
            let spawn = |call: fn(Handle, String) -> Result<(), Error>| {
                let (handle, key) = (handle.clone(), key.clone());
                std::thread::spawn(move || call(handle, key))
            };
            let calls = [
                spawn(|handle, key| handle.blocking().set(key, "value")),
                spawn(|handle, key| {
                    let batch = handle.batch();
                    _ = (batch.set(&key, "value"), batch.get(&key));
                    batch.run_blocking().check()
                }),
                spawn(|handle, key| {
                    let bytes = key.clone().into_bytes();
                    handle.blocking().run_on([key], move |shard| shard.set(&bytes, b"value"))?
                }),
            ];
            wait_until_held(&node, &control, before + 3);
            assert!(calls.iter().all(|call| !call.is_finished()));
            control.resume_commits();
            for call in calls {
                assert_eq!(call.join().unwrap(), Ok(()));
            }
        }
        node.stop();
    }
}

/// A new value becomes visible once it is durable. Other keys are served immediately.
#[test]
fn value_is_shown_only_when_durable() {
    for (node, control) in slow_nodes() {
        let keys = node.shard_keys(0, 2);
        let (fresh, durable) = (&keys[0], &keys[1]);
        let [mut writer, mut reader, mut other] = [(); 3].map(|()| node.connect());
        other.call_ok(&["SET", durable, "old"]);
        control.hold_commits();
        let before = control.applied_count();
        writer.send(&["SET", fresh, "new"]);
        wait_for_applied(&control, before + 1);
        reader.send(&["GET", fresh]);
        assert_eq!(other.call(&["GET", durable]), bulk("old"));
        assert_eq!(other.call(&["SET", durable, "x", "NX"]), Value::Null);
        wait_for_replies(&node);
        assert!(reader.has_no_input());
        assert!(writer.has_no_input());
        control.resume_commits();
        assert_eq!(reader.reply(), bulk("new"));
        assert_eq!(writer.reply(), ok());
        // The same holds for a deletion.
        control.hold_commits();
        writer.send(&["DEL", fresh]);
        wait_for_applied(&control, before + 2);
        reader.send(&["GET", fresh]);
        wait_for_replies(&node);
        assert!(reader.has_no_input());
        control.resume_commits();
        assert_eq!(reader.reply(), Value::Null);
        assert_eq!(writer.reply(), Value::Integer(1));
        node.stop();
    }
}

/// A held reply delays only the later replies on its own connection.
#[test]
fn held_reply_delays_only_its_connection() {
    for (node, control) in slow_nodes() {
        let keys = node.key_per_shard();
        let (mut client, mut other) = (node.connect(), node.connect());
        control.hold_commits();
        let mut pipeline = encode(&["PING", "first"]);
        for key in &keys {
            pipeline.extend(encode(&["SET", key, "value"]));
            pipeline.extend(encode(&["PING", key]));
            pipeline.extend(encode(&["GET", "absent"]));
        }
        client.send_raw(&pipeline);
        wait_for_applied(&control, keys.len());
        assert_eq!(client.reply(), bulk("first"));
        wait_for_replies(&node);
        assert!(client.has_no_input());
        assert_eq!(other.call(&["GET", "absent"]), Value::Null);
        control.resume_commits();
        for key in &keys {
            assert_eq!(client.reply(), ok());
            assert_eq!(client.reply(), bulk(key));
            assert_eq!(client.reply(), Value::Null);
        }
        node.stop();
    }
}

#[test]
#[ignore = "slow"]
fn long_pipelines_of_writes_are_answered_in_full() {
    const COUNT: usize = 100_000;
    for (node, control) in slow_nodes() {
        let mut client = node.connect();
        control.hold_commits();
        let mut sender = client.sender();
        let sending = std::thread::spawn(move || {
            for chunk in 0..COUNT / 1_000 {
                let request = |number: usize| encode(&["INCR", &format!("key:{}", number % 64)]);
                let bytes: Vec<u8> =
                    (0..1_000).flat_map(|number| request(chunk * 1_000 + number)).collect();
                sender(&bytes);
            }
        });
        wait_for_applied(&control, 10);
        assert!(client.has_no_input());
        control.resume_commits();
        for number in 0..COUNT {
            let expected = i64::try_from(number / 64 + 1).unwrap();
            assert_eq!(client.reply(), Value::Integer(expected), "{number}");
        }
        sending.join().unwrap();
        node.stop();
    }
}

/// After a WAL failure, pending writes have an unknown outcome and later writes are rejected.
#[test]
fn failed_log_makes_held_writes_unknown() {
    for (node, control) in slow_nodes() {
        let keys = node.shard_keys(0, 3);
        let (durable, lost, fresh) = (&keys[0], &keys[1], &keys[2]);
        let store = node.blocking();
        let [mut near, mut far] = [(); 2].map(|()| node.connect());
        near.call_ok(&["SET", durable, "old"]);
        control.hold_commits();
        let before = control.applied_count();
        for client in [&mut near, &mut far] {
            client.send(&["PING"]);
            client.send(&["SET", lost, "1"]);
            client.send(&["SET", lost, "2"]);
            client.send(&["MSET", lost, "3"]);
            client.send(&["GET", lost]);
            client.send(&["GET", durable]);
        }
        let call = std::thread::spawn({
            let (store, lost) = (store.clone(), lost.clone());
            move || store.set(lost, "3")
        });
        wait_until_held(&node, &control, before + 7);
        control.fail_log();
        for client in [&mut near, &mut far] {
            assert_eq!(client.reply(), simple("PONG"));
            (0..4).for_each(|_| assert_eq!(client.reply(), error(NOT_DURABLE)));
            assert_eq!(client.reply(), bulk("old"));
        }
        assert_eq!(call.join().unwrap(), Err(Error::NotDurable));
        assert_eq!(Error::NotDurable.outcome(), Outcome::Unknown);
        for client in [&mut near, &mut far] {
            let reply = text(&client.call(&["SET", fresh, "value"]));
            assert!(reply.starts_with("MISCONF the write-ahead log has failed"), "{reply}");
            assert_eq!(client.call(&["GET", durable]), bulk("old"));
            assert_eq!(client.call(&["GET", lost]), error(NOT_DURABLE));
        }
        assert_eq!(store.set(fresh, "value"), Err(Error::LogFailed));
        assert_eq!(store.get(durable), Ok(Some(b"old".to_vec())));
        assert!(node.shutdown().unwrap_err().has_unsynced_writes);
    }
}

#[test]
fn full_disk_serves_reads_and_deletions_only() {
    let (node, control) = start_slow(SHAPES[1]);
    let mut client = node.connect();
    client.set_each(&node.key_per_shard(), "value");
    control.fill_disk();
    for key in node.key_per_shard() {
        let refused = client.call(&["SET", &key, "other"]);
        assert!(text(&refused).starts_with("DISKFULL the disk is full"), "{refused:?}");
        assert_eq!(client.call(&["GET", &key]), bulk("value"));
        assert_eq!(client.call(&["DEL", &key]), Value::Integer(1));
    }
    let store = node.blocking();
    assert_eq!(store.set("key", "value"), Err(Error::DiskFull));
    assert_eq!(Error::DiskFull.outcome(), Outcome::NotApplied);
    node.stop();
}

/// A flush waits for space in every WAL and is acknowledged once it is durable everywhere.
#[test]
fn flush_waits_for_every_log() {
    for shape in SHAPES {
        let (node, control) = start_slow(shape);
        let mut client = node.connect();
        let mut keys = node.key_per_shard();
        client.set_each(&keys, "value");
        // One shard's WAL is full. Another shard, which is cleared earlier (by the same core, if
        // that core has two shards), is slow to commit.
        let last_of_first_core = (shape.shards - 1) / u16::try_from(shape.cores).unwrap();
        let full = keys.remove(last_of_first_core.into());
        control.fill_shard_log(last_of_first_core);
        control.hold_shard_commits(last_of_first_core.saturating_sub(2));
        client.send(&["FLUSHALL"]);
        wait_for("a shard is at capacity", || control.capacity_waiter_count() == 1);
        wait_for_replies(&node);
        assert!(client.has_no_input());
        // Later requests see no part of the old data, and are not affected by the flush.
        let (mut other, mut reader) = (node.connect(), node.connect());
        for key in &keys {
            other.send(&["SET", key, "later"]);
        }
        reader.send(&["EXISTS", &full]);
        control.free_capacity();
        wait_for_replies(&node);
        assert!(client.has_no_input(), "it is not durable yet");
        control.resume_commits();
        assert_eq!((client.reply(), reader.reply()), (ok(), Value::Integer(0)));
        keys.iter().for_each(|_| assert_eq!(other.reply(), ok()));
        for key in &keys {
            assert_eq!(other.call(&["GET", key]), bulk("later"));
        }
        assert_eq!(client.call(&["DBSIZE"]), Value::Integer(i64::from(shape.shards) - 1));
        node.stop();
    }
}

/// A write can request a higher or lower durability level than the node's default.
#[test]
fn write_may_choose_its_own_durability() {
    let set = |node: &Node, key: &str, durability| {
        let options = SetOptions::default().with_durability(durability);
        let (store, key) = (node.blocking(), key.to_owned());
        std::thread::spawn(move || store.set_with(key, "value", options))
    };
    for shape in SHAPES {
        let (node, control) = start_slow(shape);
        control.hold_commits();
        for key in node.key_per_shard() {
            let outcome = set(&node, &key, Durability::None).join().unwrap();
            assert_matches!(outcome, Ok(SetOutcome::Written(_)));
        }
        assert_eq!(control.commit_requests(), 0);
        control.resume_commits();
        node.stop();

        let (node, control) = open_slow(with(builder(shape), "durability", "interval:1h"));
        control.hold_commits();
        let mut client = node.connect();
        for key in node.key_per_shard() {
            client.call_ok(&["SET", &key, "value"]);
            assert_eq!(client.call(&["GET", &key]), bulk("value"));
            let (applied, requests) = (control.applied_count(), control.commit_requests());
            let waiting = set(&node, &key, Durability::Commit);
            wait_until_held(&node, &control, applied + 1);
            assert!(!waiting.is_finished());
            assert_eq!(control.commit_requests(), requests + 1);
            control.resume_commits();
            assert!(waiting.join().unwrap().is_ok());
            control.hold_commits();
        }
        node.stop();
    }
}

#[test]
fn shutdown_fails_if_its_last_sync_does() {
    let (node, control) = open_slow(with(builder(SHAPES[1]), "durability", "none"));
    control.hold_commits();
    node.connect().cmd_ok("SET key value");
    control.fail_log();
    assert!(node.shutdown().unwrap_err().has_unsynced_writes);
}

#[test]
fn stricter_durability_syncs_the_earlier_writes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let options = gridkv_tests::data::on_disk(SHAPES[1], temp_dir.path());
    let node = Node::open(with(options, "durability", "none"));
    let mut client = node.connect();
    client.cmd_ok("SET key value");
    client.cmd_ok("CONFIG SET appendfsync always");
    assert_eq!(client.cmd_text("GET key"), "value");
    node.stop();
}

/// The durability level can be changed at run time, within the limits of the stores.
#[test]
fn durability_changes_within_the_stores_limits() {
    let (node, control) = open_slow(with(builder(SHAPES[1]), "durability", "interval:2s"));
    let mut client = node.connect();
    let appendfsync = |client: &mut Client| text(&items(&client.cmd("CONFIG GET appendfsync"))[1]);
    assert_eq!(appendfsync(&mut client), "everysec");
    let refused = client.cmd("CONFIG SET appendfsync everysec");
    assert!(text(&refused).contains("durability = interval:2s"), "{refused:?}");
    client.cmd_ok("CONFIG SET appendfsync always");
    assert_eq!(appendfsync(&mut client), "always");
    control.hold_commits();
    client.send(&["SET", "key", "value"]);
    wait_until_held(&node, &control, 1);
    assert!(client.has_no_input());
    assert_eq!(control.commit_requests(), 1);
    control.resume_commits();
    assert_eq!(client.reply(), ok());
    client.cmd_ok("CONFIG SET appendfsync no");
    control.hold_commits();
    client.call_ok(&["SET", "key", "other"]);
    node.stop();
}

#[test]
fn held_replies_are_sent_before_shutdown() {
    for (node, control) in slow_nodes() {
        let keys = node.key_per_shard();
        let mut client = node.connect();
        control.hold_commits();
        keys.iter().for_each(|key| client.send(&["SET", key, "value"]));
        wait_for_applied(&control, keys.len());
        let handle = node.blocking();
        let stopping = std::thread::spawn(move || node.shutdown());
        wait_for("the engine rejects calls", || handle.exists("x") == Err(Error::Closed));
        assert!(client.has_no_input());
        control.resume_commits();
        keys.iter().for_each(|_| assert_eq!(client.reply(), ok()));
        assert_eq!(stopping.join().unwrap(), Ok(()));
        assert_eq!(control.closed_count(), keys.len());
    }
}

/// Simulates a clock that went backwards while the node was down.
#[test]
fn new_writes_supersede_recovered_versions() {
    let control = Control::default();
    let before = Version { timestamp: Timestamp(u64::MAX >> 1), node: NodeId(0) };
    control.set_version_max(before);
    let node = Node::open(control.install(builder(SHAPES[1])));
    for key in node.key_per_shard() {
        let handle = node.handle();
        block_on(handle.set(&key, "value")).unwrap();
        let written = block_on(handle.get_versioned(&key)).unwrap().unwrap();
        assert!(written.version > before);
    }
    node.stop();
}
