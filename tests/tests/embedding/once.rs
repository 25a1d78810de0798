//! Idempotent calls with a request ID, and the visibility of their stored replies.

use gridkv::{Change, Condition, Error, Expiry, OnceRefusal, SetOptions, Update};
use gridkv_tests::data::{on_disk, reopened};
use gridkv_tests::node::{Node, SHAPES, builder, with};

#[test]
fn calls_are_done_once_across_a_restart() {
    for storage in ["file", "lsm"] {
        let directory = tempfile::tempdir().unwrap();
        for builder in [on_disk(SHAPES[1], directory.path()), reopened(2, directory.path())] {
            let engine = builder.storage(storage).open().unwrap();
            let (store, once) = (engine.handle().blocking(), engine.handle().once("id"));
            // After the restart, this is the shard's first access to a key with a stored reply.
            let sum = store.increment("n", 0).unwrap();
            assert!(sum == 0 || sum == 5);
            assert_eq!(store.wait(once.increment("n", 5)), Ok(5));
            assert_eq!(store.wait(once.increment_field("h", "f", 2)), Ok(2));
            assert_eq!(store.wait(once.append("text", "ab")), Ok(2));
            let absent = SetOptions::default().with_condition(Condition::Absent);
            assert_eq!(store.wait(once.set_with("lock", "me", absent)), Ok(true));
            let other = store.wait(once.set_with("lock", "me", SetOptions::default()));
            assert_eq!(other, Err(Error::Once(OnceRefusal::OtherRequest)));
            let update = once.update_with("u", |it| {
                (Update::Set(vec![1], Expiry::Never), vec![u8::from(it.value.is_some())])
            });
            assert_eq!(store.wait(update), Ok(vec![0]));
            assert_eq!(store.get("text").unwrap().as_deref(), Some(&b"ab"[..]));
            engine.shutdown().unwrap();
        }
    }
}

/// Evicting a stored reply to make space for a new one would let its request take effect twice.
#[test]
fn full_key_refuses_ids_but_takes_sequences() {
    let engine = builder(SHAPES[0]).open().unwrap();
    let (handle, store) = (engine.handle(), engine.handle().blocking());
    let add = |id: i64, number| {
        store.wait(handle.once(id.to_string()).sequence(number).increment("n", 1))
    };
    let full = (1..2_000).find(|id| add(*id, 0) != Ok(*id)).expect("the IDs per key are limited");
    assert!(full > 1_000);
    assert_eq!((add(full, 0), add(1, 0)), (Err(Error::Once(OnceRefusal::Full)), Ok(1)));
    assert_eq!((add(1, 1), add(1, 2)), (Ok(full), Ok(full + 1)));
    engine.shutdown().unwrap();
}

#[test]
fn followers_see_values_without_stored_replies() {
    let engine = with(builder(SHAPES[0]), "change_log", "1MiB").open().unwrap();
    let store = engine.handle().blocking();
    let mut changes = store.changes().unwrap();
    store.wait(engine.handle().once("id").increment("n", 5)).unwrap();
    assert!(matches!(changes.next(), Some(Change::Set { value, .. }) if value == b"5"));
    store.wait(engine.handle().once("id").increment_field("h", "f", 5)).unwrap();
    assert!(matches!(changes.next(), Some(Change::Hash { fields, .. }) if fields.len() == 1));
    engine.shutdown().unwrap();
}

#[test]
fn id_grants_no_permissions_and_publishes_once() {
    let node = Node::on_two_cores();
    let (mut client, mut subscriber) = (node.connect(), node.connect());
    subscriber.cmd("SUBSCRIBE c");
    let script = "redis.call('publish', 'c', KEYS[1]) return redis.call('incr', KEYS[1])";
    for key in node.key_per_shard() {
        for _ in 0..2 {
            client.call(&["GRIDKV", "ONCE", "id", "EVAL", script, "1", &key]);
        }
        assert_eq!(subscriber.reply_text(), format!("message c {key}"));
    }
    client.cmd("PUBLISH c end");
    assert_eq!(subscriber.reply_text(), "message c end");
    client.cmd_ok("ACL SETUSER it on >secret ~own +@all -append");
    client.cmd_ok("AUTH it secret");
    assert_eq!(client.cmd_text("GRIDKV ONCE id INCR own"), "1");
    for request in ["GRIDKV ONCE id INCR other", "GRIDKV ONCE new APPEND own x"] {
        assert!(client.cmd_error(request).starts_with("NOPERM"), "{request}");
    }
    let script = "return redis.call('append', KEYS[1], 'x')";
    client.call(&["GRIDKV", "ONCE", "new", "EVAL", script, "1", "own"]);
    assert_eq!(client.cmd_text("GET own"), "1");
}
