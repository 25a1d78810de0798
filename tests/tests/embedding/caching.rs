//! Cache features: one load shared by concurrent callers, and notifications of removed values.

use std::collections::BTreeSet;
use std::sync::mpsc::channel;
use std::time::Duration;

use futures_lite::future::{block_on, pending, poll_once, zip};
use gridkv::changes::RemovalCause;
use gridkv::config::Eviction;
use gridkv::{Error, Expiry, SetOptions};
use gridkv_tests::node::{Node, SHAPES, builder};

#[test]
fn one_caller_loads_while_others_wait() {
    let node = Node::on_one_core();
    let store = node.handle();
    // After this read, lookups of the key complete immediately, so one poll takes a caller to its
    // load.
    assert_eq!(store.blocking().get("key"), Ok(None));
    let mut dropped =
        Box::pin(store.get_or_try_insert_with::<Error>("key", Expiry::Never, pending()));
    let call = |value: Result<&'static str, Error>| {
        Box::pin(store.get_or_try_insert_with("key", Expiry::Never, async { value.map(Vec::from) }))
    };
    let mut failing = call(Err(Error::Overflow));
    assert_eq!(block_on(poll_once(&mut dropped)), None);
    assert_eq!(block_on(poll_once(&mut failing)), None);
    drop(dropped);
    assert_eq!(block_on(failing), Err(Error::Overflow));
    let both = block_on(zip(call(Ok("loaded")), call(Err(Error::Overflow))));
    assert_eq!(both, (Ok(b"loaded".to_vec()), Ok(b"loaded".to_vec())));
    let store = store.blocking();
    let racing_load = || store.set("other", "newer").map(|()| b"older".to_vec());
    let value = store.get_or_try_insert_with("other", Expiry::Never, racing_load);
    assert_eq!(value, Ok(b"newer".to_vec()));
}

#[test]
#[ignore = "slow"]
fn listener_is_notified_of_each_eviction() {
    let (sender, removals) = channel();
    let listener = move |key: &[u8], cause| {
        sender.send(key.to_vec()).unwrap();
        assert!(cause == RemovalCause::Evicted && !key.ends_with(b"00"), "on purpose");
    };
    let node =
        Node::open(builder(SHAPES[0]).max_memory(1 << 20, Eviction::Random).on_removal(listener));
    let store = node.blocking();
    let mut evicted = BTreeSet::new();
    for number in 0..3_000 {
        store.set(number.to_string(), [7; 1_000]).unwrap();
        evicted.extend(removals.try_iter().inspect(|key| assert_eq!(store.get(key), Ok(None))));
    }
    assert_eq!(evicted.len() as u64 + store.stats().unwrap().key_count, 3_000);
    assert!(evicted.len() > 1_000);
}

/// The index of the `file` backend stores no keys, and no record is in memory after a restart.
#[test]
fn listener_is_notified_of_expiry_after_restart() {
    for storage in ["memory", "file", "lsm"] {
        let directory = tempfile::tempdir().unwrap();
        let (sender, removals) = channel();
        let open = || {
            let sender = sender.clone();
            let listener = move |key: &[u8], cause| sender.send((key.to_vec(), cause)).unwrap();
            let builder = builder(SHAPES[0]).storage(storage).data(directory.path());
            Node::open(builder.on_removal(listener))
        };
        let mut node = open();
        let options = SetOptions::default().with_expiry(Expiry::After(Duration::from_secs(1)));
        let batch = node.handle().batch();
        batch.set_with("deleted", "", options.clone());
        batch.delete("deleted");
        batch.set_with("session", "", options);
        batch.run_blocking().check().unwrap();
        if storage != "memory" {
            node.stop();
            node = open();
        }
        let removal = removals.recv_timeout(Duration::from_secs(60));
        assert_eq!(removal, Ok((b"session".to_vec(), RemovalCause::Expired)), "{storage}");
    }
}

#[test]
#[ignore = "slow"]
fn eviction_keeps_keys_that_threads_read() {
    let second = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let kept = [Eviction::Lru, Eviction::Lfu].map(|policy| {
        let node = Node::open(builder(SHAPES[0]).max_memory(2 << 20, policy));
        let store = node.blocking();
        let write = |key: usize| store.set(key.to_string(), [0; 1_000]).unwrap();
        let read = || (0..100).filter(|it| store.exists(it.to_string()).unwrap()).count();
        (0..100).for_each(write);
        for round in 1..=6 {
            // Access times have a resolution of one second.
            let previous = second();
            gridkv_tests::wait_for("the next second", || {
                policy == Eviction::Lfu || second() > previous
            });
            write(100);
            read();
            (round * 600..(round + 1) * 600).for_each(write);
        }
        read()
    });
    assert!(kept.iter().all(|it| *it >= 90), "{kept:?}");
}

#[test]
#[ignore = "slow"]
fn file_backend_keeps_keys_that_threads_read() {
    let second = || std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
    for policy in [Eviction::Lru, Eviction::Lfu] {
        let directory = tempfile::tempdir().unwrap();
        let builder = gridkv_tests::data::on_disk(SHAPES[0], directory.path());
        let node = Node::open(builder.max_memory(2 << 20, policy));
        let store = node.blocking();
        let write = |keys: std::ops::Range<usize>| {
            keys.for_each(|key| drop(store.enqueued().set(key.to_string(), "v").unwrap()));
            store.sync().unwrap();
        };
        let read = || (0..100).filter(|it| store.exists(it.to_string()).unwrap()).count();
        write(0..100);
        for round in 1..=6 {
            // Access times have a resolution of one second.
            let previous = second();
            gridkv_tests::wait_for("the next second", || {
                policy == Eviction::Lfu || second() > previous
            });
            for part in round * 4..(round + 1) * 4 {
                read();
                write(part * 5_000..(part + 1) * 5_000);
            }
        }
        assert!(store.stats().unwrap().key_count < 100_000, "nothing was evicted");
        assert!(read() >= 90, "{policy:?} kept {}", read());
    }
}
