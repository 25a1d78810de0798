//! Reopening an embedded store's directory with more cores.

use std::time::Duration;

use gridkv::{Engine, Expiry, SetOptions};

#[test]
#[ignore = "slow"]
fn directory_gets_a_shard_for_each_core() {
    let directory = tempfile::tempdir().unwrap();
    let open = |cores| Engine::builder().cores(cores).data(directory.path()).open().unwrap();
    let keys = || (0..2_000).map(|number| format!("key-{number}"));
    let engine = open(1);
    let store = engine.handle().blocking();
    store.set("flushed", "v").unwrap();
    store.clear().unwrap();
    let batch = engine.handle().batch();
    keys().for_each(|key| _ = batch.set(key.clone(), key));
    assert_eq!(batch.run_blocking().check(), Ok(()));
    store.delete("key-0").unwrap();
    let expiring = SetOptions::default().with_expiry(Expiry::After(Duration::from_secs(3_600)));
    store.set_with("key-1", "expires", expiring).unwrap();
    let snapshot = store.snapshot(None).unwrap();
    let before: Vec<_> = keys().map(|key| store.get_versioned(key).unwrap()).collect();
    engine.shutdown().unwrap();

    for cores in [2, 1] {
        let engine = open(cores);
        let store = engine.handle().blocking();
        assert_eq!((engine.handle().shard_count(), store.stats().unwrap().key_count), (2, 1_999));
        assert!(keys().map(|key| store.get_versioned(key).unwrap()).eq(before.iter().cloned()));
        assert!(snapshot.path.join("MANIFEST").exists());
        engine.shutdown().unwrap();
    }
}

/// Without an ordered index, a prefix scan reads the keys from disk. Regression test: it used to do
/// so forever.
#[test]
#[ignore = "slow"]
fn prefix_scan_completes_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Engine::builder().cache(1 << 20).data(directory.path()).open().unwrap();
    let engine = open();
    let keys = (0..100_000).map(|number| format!("session:{number:09}"));
    let batch = engine.handle().batch();
    keys.for_each(|key| _ = batch.set(key, [7; 100]));
    assert_eq!(batch.run_blocking().check(), Ok(()));
    engine.shutdown().unwrap();
    let engine = open();
    let found =
        gridkv_tests::node::keys_with_prefix(&engine.handle().blocking(), "session:00001234");
    assert_eq!(found.len(), 10);
}

/// Resharding with the `file` backend would find no records to copy.
#[test]
fn directory_of_another_backend_keeps_its_shards() {
    let directory = tempfile::tempdir().unwrap();
    let builder = |storage| Engine::builder().storage(storage).data(directory.path());
    let engine = builder("lsm").open().unwrap();
    engine.handle().blocking().set("key", "value").unwrap();
    engine.shutdown().unwrap();
    assert!(builder("file").cores(2).open().is_err());
    let engine = builder("lsm").cores(2).open().unwrap();
    assert_eq!(engine.handle().blocking().exists("key"), Ok(true));
}
