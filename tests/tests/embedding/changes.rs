//! The change stream: following an engine's changes while clients write.

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_lite::StreamExt;
use futures_lite::future::block_on;
use gridkv::changes::{Change, ChangeCursor};
use gridkv::{Engine, Error, Expiry, SetOptions};
use gridkv_tests::node::{Node, SHAPES, builder};

/// The follower receives every change exactly once, in per-key order, for any mix of writers and
/// any number of cores.
#[test]
#[ignore = "slow"]
fn follower_mirrors_the_store() {
    for shape in SHAPES {
        let node = Node::open(builder(shape).change_log(64 << 20));
        let store = node.handle();
        let mut changes = store.changes().unwrap();
        let follower = std::thread::spawn(move || {
            let mut mirror: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
            while let Some(change) = block_on(changes.next()) {
                match change {
                    Change::Set { key, value, .. } => mirror.insert(key, value),
                    Change::Deleted { key, .. } => mirror.remove(&key),
                    other => panic!("{other:?}"),
                };
            }
            mirror
        });
        std::thread::scope(|scope| {
            for seed in 0..3 {
                let (store, mut client) = (store.blocking(), node.connect());
                scope.spawn(move || {
                    let mut rng = fastrand::Rng::with_seed(seed);
                    for number in 0..3_000 {
                        let (key, value) = (rng.u8(..100).to_string(), number.to_string());
                        match rng.u8(..4) {
                            0 => assert!(store.delete(&key).is_ok()),
                            1 => assert!(store.append(&key, "x").is_ok()),
                            2 => client.call_ok(&["SET", &key, &value]),
                            _ => assert_eq!(store.set(&key, value), Ok(())),
                        }
                    }
                });
            }
        });
        let keys: Vec<Vec<u8>> = gridkv_tests::node::keys_with_prefix(&store.blocking(), "");
        let values = store.blocking().get_many(&keys).unwrap();
        node.stop();
        let mirror = follower.join().unwrap();
        assert_eq!(mirror.len(), keys.len());
        for (key, value) in keys.iter().zip(values) {
            assert_eq!(mirror.get(key), value.as_ref());
        }
    }
}

/// A follower can resume from a cursor, and is notified if it missed changes.
#[test]
#[ignore = "slow"]
fn follower_resumes_and_learns_of_gaps() {
    let engine = Engine::builder().storage("memory").cores(1).change_log(64 << 10).open().unwrap();
    let store = engine.handle().blocking();
    let set = |key: &str| store.set(key, "value").unwrap();
    let key_of = |change: Option<Change>| match change {
        Some(Change::Set { key, .. }) => String::from_utf8(key).unwrap(),
        other => panic!("{other:?}"),
    };
    let mut changes = engine.handle().changes().unwrap();
    ["a", "b", "other:c", "d"].iter().for_each(|key| set(key));
    assert_eq!(key_of(block_on(changes.next())), "a");
    let cursor: ChangeCursor = changes.cursor().to_string().parse().unwrap();
    assert_eq!(key_of(block_on(changes.next())), "b");
    let mut resumed = engine.handle().changes_since(&cursor).unwrap();
    assert_eq!(
        [key_of(block_on(resumed.next())), key_of(block_on(resumed.next()))],
        ["b", "other:c"]
    );
    let mut filtered = engine.handle().changes_since(&cursor).unwrap().prefix("other:").prefix("");
    assert_eq!(
        (key_of(block_on(filtered.next())), filtered.try_next()),
        ("other:c".to_owned(), None)
    );

    store.clear().unwrap();
    assert_eq!(block_on(filtered.next()), Some(Change::Cleared { shard: 0 }));
    // Write more changes than the change log retains.
    (0..5_000).for_each(|number| set(&format!("other:{number}")));
    assert_eq!(block_on(filtered.next()), Some(Change::Lagged { shard: 0 }));
    let mut rest = vec![key_of(block_on(filtered.next()))];
    while rest.last().is_some_and(|key| key != "other:4999") {
        rest.push(key_of(block_on(filtered.next())));
    }
    let retained = 5_000 - rest.len()..5_000;
    assert!(retained.start > 0 && rest.len() > 100, "{retained:?}");
    assert!(rest.iter().eq(&retained.map(|number| format!("other:{number}")).collect::<Vec<_>>()));
    engine.shutdown().unwrap();

    // A new engine instance has no record of the changes in between.
    let engine = Engine::builder().storage("memory").cores(1).change_log(64 << 10).open().unwrap();
    let mut changes = engine.handle().changes_since(&cursor).unwrap();
    assert_eq!(
        (block_on(changes.next()), changes.try_next()),
        (Some(Change::Lagged { shard: 0 }), None)
    );
    engine.shutdown().unwrap();
    assert_eq!(block_on(changes.next()), None, "the stream ends at shutdown");
}

#[test]
fn cursor_keeps_the_lags_that_were_not_returned() {
    let builder = Engine::builder().storage("memory").cores(1).shards(2);
    let engine = builder.change_log(64 << 10).open().unwrap();
    let mut cursor = "earlier.1.1".parse().unwrap();
    for shard in [Some(1), Some(0), None] {
        let mut changes = engine.handle().changes_since(&cursor).unwrap();
        assert_eq!(changes.try_next(), shard.map(|shard| Change::Lagged { shard }));
        cursor = changes.cursor();
    }
    engine.shutdown().unwrap();
}

#[test]
fn durable_changes_are_shown_at_any_durability() {
    for durability in ["commit", "interval:10ms", "none"] {
        let directory = tempfile::tempdir().unwrap();
        let builder = Engine::builder().data(directory.path()).cores(1).change_log(1 << 20);
        let engine = builder.set("durability", durability).unwrap().open().unwrap();
        let store = engine.handle().blocking();
        let mut changes = engine.handle().changes().unwrap();
        let expiry = Expiry::After(Duration::from_secs(100));
        let options = SetOptions::default().with_expiry(expiry);
        store.set_with("key", "value", options).unwrap();
        let Some(Change::Set { version, expires_at: Some(_), .. }) = block_on(changes.next())
        else {
            panic!("expected a set with an expiry")
        };
        assert_eq!(store.get_versioned("key").unwrap().map(|it| it.version), Some(version));
        assert_eq!(store.take("key"), Ok(Some(b"value".to_vec())));
        assert_matches!(block_on(changes.next()), Some(Change::Deleted { key, .. }) if key == b"key");
        engine.shutdown().unwrap();
    }
}

/// The core's event loop is suspended while tasks run.
#[test]
fn running_tasks_writes_reach_followers() {
    let engine = Engine::builder().storage("memory").cores(1).change_log(1 << 20).open().unwrap();
    let store = engine.handle();
    let mut changes = engine.handle().changes().unwrap();
    let task = store.spawn_on("key", |local| async move {
        local.set("key", "value").await?;
        local.stopping().await;
        Ok::<_, Error>(())
    });
    drop(block_on(task));
    let change = block_on(StreamExt::next(&mut changes));
    assert_matches!(change, Some(Change::Set { .. }));
    engine.shutdown().unwrap();
}

#[test]
fn changes_fails_without_a_change_log() {
    let engine = Engine::builder().storage("memory").cores(1).open().unwrap();
    assert_eq!(engine.handle().changes().map(|_| ()), Err(Error::ChangeLogOff));
    engine.shutdown().unwrap();
}

#[test]
fn busy_shard_does_not_starve_the_others() {
    let builder = Engine::builder().storage("memory").cores(1).shards(2).change_log(1 << 20);
    let engine = builder.open().unwrap();
    let (handle, store) = (engine.handle(), engine.handle().blocking());
    let mut changes = engine.handle().changes().unwrap();
    (0..100).for_each(|number| store.set(number.to_string(), "value").unwrap());
    let mut next_shard = || match block_on(changes.next()) {
        Some(Change::Set { key, .. }) => handle.shard_of(key),
        other => panic!("{other:?}"),
    };
    assert_ne!(next_shard(), next_shard());
}
