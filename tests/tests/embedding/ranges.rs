//! Range scans.

use gridkv::{Engine, Error, Expiry};

fn key(number: u32) -> Vec<u8> {
    format!("key:{number:05}").into_bytes()
}

/// With an ordered backend, a scan over all shards returns keys in order, regardless of concurrent
/// writes. Other backends return the same keys in any order.
#[test]
#[ignore = "slow"]
fn range_has_the_same_keys_on_every_storage() {
    for (storage, is_ordered) in
        [("lsm", true), ("memory", false), ("memory", true), ("file", true)]
    {
        let directory = tempfile::tempdir().unwrap();
        let open = || {
            let builder = Engine::builder().storage(storage).data(directory.path());
            builder.ordered_index(is_ordered).cores(2).shards(5).open().unwrap()
        };
        let mut engine = open();
        let store = engine.handle().blocking();
        let batches = (0..10_000).collect::<Vec<_>>();
        for numbers in batches.chunks(500) {
            let batch = engine.handle().batch();
            numbers.iter().for_each(|number| _ = batch.set(key(*number), "v"));
            batch.run_blocking().check().unwrap();
        }
        store.set("other", "v").unwrap();
        if storage == "file" {
            drop(engine);
            engine = open();
        }
        let store = engine.handle().blocking();
        let in_order = |keys: Vec<Vec<u8>>| {
            let mut sorted = keys.clone();
            sorted.sort_unstable();
            assert!(!is_ordered || keys == sorted, "{storage} keeps the order");
            sorted
        };
        let found = store.keys().unwrap().range(key(2_000)..=key(7_000)).map(|key| {
            let key = key.unwrap();
            // Insert new keys before, after and between the scanned ones.
            if key.ends_with(b"00") {
                store.set([&key[..], b":new"].concat(), "v").unwrap();
                store.set([b"key:", &key[..]].concat(), "v").unwrap();
            }
            key
        });
        let found = in_order(found.filter(|it| it.len() == key(0).len()).collect());
        assert!(found.into_iter().eq((2_000..=7_000).map(key)), "{storage}");
        let found = in_order(store.keys().unwrap().prefix("key:012").map(Result::unwrap).collect());
        assert!(found.into_iter().eq((1_200..1_300).map(key)), "{storage}");
        let found = Vec::from_iter(store.keys().unwrap().range(key(100)..key(1_900)).rev());
        if is_ordered {
            assert!(found.into_iter().eq((100..1_900).rev().map(key).map(Ok)), "{storage}");
        } else {
            assert!(matches!(found[..], [Err(Error::InvalidArgument(_))]), "{storage}");
        }
        assert_eq!(store.keys().unwrap().range("o"..).count(), 1);
        assert_eq!(store.keys().unwrap().range("z".."a").count(), 0);
        store.clear().unwrap();
        assert_eq!(store.keys().unwrap().count(), 0);
        engine.shutdown().unwrap();
    }
}

#[test]
fn typed_entries_come_in_the_order_of_numbers() {
    let engine = Engine::builder().storage("memory").shards(3).ordered_index(true).open().unwrap();
    let (store, names) = (engine.handle(), engine.handle().typed::<i64, String>("name:"));
    // Run on a worker thread, which requires the futures to be `Send`.
    smol::block_on(smol::spawn(async move {
        for number in -100..100 {
            names.set(&number, &number.to_string()).await.unwrap();
        }
        store.set(names.key(&7).unwrap(), [0xff]).await.unwrap();
        assert!(matches!(names.update(&7, Expiry::Keep, Option::take).await, Err(Error::Codec(_))));
        let mut entries = names.entries();
        for number in -100..99 {
            let expected = (number != 7).then(|| Some((number, number.to_string())));
            assert_eq!(entries.next().await.ok(), expected);
            names.delete(&99).await.unwrap();
        }
        assert_eq!(entries.next().await, Ok(None));
        let mut entries = names.range(-2..1).unwrap().rev();
        for number in [Some(0), Some(-1), Some(-2), None] {
            assert_eq!(entries.next().await, Ok(number.map(|it| (it, it.to_string()))));
        }
        let space = store.keyspace("space").unwrap();
        for key in ["a", "b", "c", "d"] {
            space.set(key, "").await.unwrap();
        }
        let mut entries = space.entries("").await.unwrap().range("b"..).rev();
        assert_eq!(entries.next().await.unwrap().unwrap().0, b"d");
        assert_eq!(entries.range(.."c").next().await.unwrap().unwrap().0, b"b");
    }));
}

#[test]
fn restrictions_of_a_scan_intersect() {
    for (storage, is_ordered) in [("memory", false), ("memory", true), ("lsm", true)] {
        let directory = tempfile::tempdir().unwrap();
        let builder = Engine::builder().cores(1).storage(storage).data(directory.path());
        let engine = builder.ordered_index(is_ordered).open().unwrap();
        let store = engine.handle().blocking();
        for key in ["a:1", "a:5", "a:7", "b:1", "b:5"] {
            store.set(key, "").unwrap();
        }
        let keys = || store.keys().unwrap();
        assert_eq!(keys().prefix("a:").range("a:5"..).count(), 2);
        assert_eq!(keys().range(.."b:5").prefix("b:").count(), 1);
        assert_eq!(keys().range("a:5"..).range(..="b:1").count(), 3);
        assert_eq!(keys().prefix("a:").prefix("b:").count(), 0);
        let mut started = keys();
        started.next();
        assert_eq!(started.prefix("c:").count(), 0);
    }
}
