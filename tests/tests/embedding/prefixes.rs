//! Scans of the keys with a prefix.

use gridkv::Engine;
use gridkv_tests::node::keys_with_prefix;

fn key(number: u32) -> Vec<u8> {
    format!("key:{number:05}").into_bytes()
}

/// `lsm` scans in key order, and the other backends in token order.
#[test]
#[ignore = "slow"]
fn scan_has_the_same_keys_on_every_storage() {
    for storage in ["lsm", "memory", "file"] {
        let directory = tempfile::tempdir().unwrap();
        let builder = Engine::builder().storage(storage).data(directory.path());
        let engine = builder.cores(2).shards(5).open().unwrap();
        let (store, batch) = (engine.handle().blocking(), engine.handle().batch());
        (0..12_000).for_each(|number| _ = batch.set(key(number), "v"));
        batch.run_blocking().check().unwrap();
        let scan = store.iter(store.handle().keys().prefix("key:0")).unwrap();
        let found = scan.map(Result::unwrap).inspect(|key| {
            // Insert new keys before, after and between the scanned ones.
            if key.ends_with(b"00") {
                store.set([&key[..], b":new"].concat(), "v").unwrap();
                store.set([b"key:", &key[..]].concat(), "v").unwrap();
            }
        });
        let mut found = Vec::from_iter(found.filter(|it| it.len() == key(0).len()));
        found.sort_unstable();
        assert!(found.into_iter().eq((0..10_000).map(key)), "{storage}");
        store.clear().unwrap();
        assert!(keys_with_prefix(&store, "").is_empty());
    }
}

#[test]
fn prefixes_of_a_scan_intersect() {
    for storage in ["memory", "lsm"] {
        let directory = tempfile::tempdir().unwrap();
        let engine = Engine::builder().cores(1).storage(storage).data(directory.path());
        let engine = engine.open().unwrap();
        let (handle, store) = (engine.handle(), engine.handle().blocking());
        for key in ["a:1", "a:5", "a:57", "b:1"] {
            store.set(key, "").unwrap();
        }
        let count = |keys| store.iter(keys).unwrap().count();
        assert_eq!(count(handle.keys().prefix("a:").prefix("a:5")), 2);
        assert_eq!(count(handle.keys().prefix("a:").prefix("b:")), 0);
        let mut started = handle.keys();
        store.wait(started.next()).unwrap();
        assert_eq!(count(started.prefix("c:")), 0);
    }
}
