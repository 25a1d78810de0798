//! The embedded API on a cluster whose nodes all run in this process.

use std::assert_matches;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_lite::future::{block_on, poll_once};
use gridkv::changes::Change;
use gridkv::transport::{Encryption, Registry, Transport};
use gridkv::{
    Blocking, Builder, Condition, Consistency, End, Engine, Error, Expiry, Handle, SetOptions,
    SetOutcome,
};
use gridkv_tests::check_operations;
use gridkv_tests::checks::{check_collection_calls, check_queue};
use gridkv_tests::cluster::free_address;
use gridkv_tests::node::{keys_with_prefix, with};
use gridkv_tests::wait_for;

/// Returns a builder for a cluster node that joins through `seed`.
fn node(directory: &std::path::Path, address: SocketAddr, seed: Option<SocketAddr>) -> Builder {
    let mut builder = Engine::builder().storage("memory").cores(1).data(directory);
    builder = with(builder.change_log(1 << 20), "request_timeout", "3s");
    builder = with(builder, "quorum_timeout", "4s");
    builder = with(with(builder, "cluster", &address.to_string()), "replicas", "2");
    if let Some(seed) = seed {
        builder = with(builder, "join", &seed.to_string());
    }
    builder
}

fn open(directory: &std::path::Path, address: SocketAddr, seed: Option<SocketAddr>) -> Engine {
    node(directory, address, seed).open().expect("an engine opens")
}

fn linearizable(engine: &Engine) -> Handle {
    engine.handle().with_consistency(Consistency::Linearizable)
}

/// Waits until both nodes serve linearizable calls, and returns their stores. Sets `key` to `0`.
fn serving_stores(engines: [&Engine; 2]) -> [Blocking; 2] {
    let [first, second] = engines.map(|engine| linearizable(engine).blocking());
    // The first node listens for other nodes before it bootstraps a cluster.
    assert_eq!((first.wait_ready(), second.wait_ready()), (Ok(()), Ok(())));
    wait_for("both serve", || first.set("key", "0") == Ok(()) && second.get("key").is_ok());
    [first, second]
}

/// Checks that calls return the same results as on a standalone node, whichever node executes them.
fn check_calls(one: &Handle, other: &Handle, key: &str) {
    let (first, second) = (one.blocking(), other.blocking());
    let hashes = [one, other].map(|it| it.hash(format!("{key}:hash")));
    assert_eq!(first.wait(hashes[0].set("a", "1")), Ok(true));
    assert_eq!(second.wait(hashes[1].increment("a", 2)), Ok(3));
    assert_eq!(first.wait(hashes[0].delete("a")), Ok(true));
    assert_eq!(second.wait(hashes[1].get("a")), Ok(None));
    let absent = SetOptions::default().with_condition(Condition::Absent);
    assert_matches!(first.set_with(key, "7", absent.clone()), Ok(SetOutcome::Written(_)));
    assert_eq!(second.set_with(key, "8", absent.clone()), Ok(SetOutcome::ConditionFailed));
    assert_eq!((first.increment(key, -9), second.increment(key, 3)), (Ok(-2), Ok(1)));
    assert_eq!((first.append(key, "x"), second.append(key, "yz")), (Ok(2), Ok(4)));
    assert_eq!(first.increment(key, 1), Err(Error::NotAnInteger));
    assert_eq!(second.increment(key, 1), Err(Error::NotAnInteger));
    let hour = Expiry::After(Duration::from_secs(3_600));
    assert_eq!((first.expire(key, hour), second.expire(key, hour)), (Ok(true), Ok(true)));
    assert_matches!(second.time_to_live(key), Ok(Some(Some(_))));
    for store in [&first, &second] {
        assert_eq!(store.get_and_expire(key, Expiry::Never), Ok(Some(b"1xyz".to_vec())));
        assert_eq!(store.time_to_live(key), Ok(Some(None)));
    }

    let if_equal = SetOptions::default().with_condition(Condition::Equals(b"1xyz".to_vec()));
    let written = second.set_with(key, "a", if_equal);
    let version = first.get_versioned(key).expect("it is open").expect("it is there").version;
    assert_eq!(written, Ok(SetOutcome::Written(version)));
    assert_eq!((second.take(key), first.take(key)), (Ok(Some(b"a".to_vec())), Ok(None)));
    assert_eq!(first.set(key, "b"), Ok(()));
    assert_eq!((second.delete(key), first.delete(key)), (Ok(true), Ok(false)));
    let batch = other.batch();
    let entries = (batch.increment(key, 5), batch.set_with(key, "c", absent), batch.delete(key));
    let mut results = batch.run_blocking();
    assert_eq!((results.take(entries.0), results.take(entries.2)), (Ok(5), Ok(true)));
    assert_eq!(results.take(entries.1), Ok(SetOutcome::ConditionFailed));
}

/// A scan runs in key order if all nodes maintain it, and otherwise in token order.
#[test]
#[ignore = "slow"]
fn scan_has_the_same_keys_on_every_node() {
    for storages in [["lsm", "lsm"], ["lsm", "memory"]] {
        let dir = tempfile::tempdir().unwrap();
        let seed = free_address();
        let one = node(&dir.path().join("n1"), seed, None).storage(storages[0]);
        let other = node(&dir.path().join("n2"), free_address(), Some(seed)).storage(storages[1]);
        let engines = [one.open().unwrap(), other.open().unwrap()];
        let stores = serving_stores(engines.each_ref());
        let key = |number: u32| format!("key:{number:04}").into_bytes();
        for number in 0..1_000 {
            stores[number as usize % 2].set(key(number), "v").unwrap();
        }
        assert_eq!(stores[0].delete(key(700)), Ok(true));
        // Together, these keys are too large for a single reply from a node.
        let long = |number: u32| [&vec![b'l'; 60_000], &key(number)[..]].concat();
        (0..150).for_each(|number| stores[0].set(long(number), "").unwrap());
        assert!(keys_with_prefix(&stores[1], "l").into_iter().eq((0..150).map(long)));
        for store in &stores {
            assert!(keys_with_prefix(store, "key:07").into_iter().eq((701..800).map(key)));
        }
        engines.into_iter().for_each(|engine| engine.shutdown().unwrap());
    }
}

#[test]
#[ignore = "slow"]
fn two_engines_of_one_cluster_serve_same_keys() {
    let dir = tempfile::tempdir().unwrap();
    let seed = free_address();
    let one = open(&dir.path().join("n1"), seed, None);
    let other = open(&dir.path().join("n2"), free_address(), Some(seed));
    let [first, second] = serving_stores([&one, &other]);

    // Both nodes hold replicas, and each reports the changes to its own.
    for engine in [&one, &other] {
        let mut changes =
            first.iter(engine.handle().changes().unwrap().prefix("followed")).unwrap();
        first.set("followed", "value").unwrap();
        assert_matches!(changes.next(), Some(Change::Set { value, .. }) if value == b"value");
    }
    assert_eq!(keys_with_prefix(&first, ""), [&b"followed"[..], b"key"]);
    assert_eq!(block_on(one.handle().members()).map(|it| it.len()), Ok(2));

    assert_eq!(second.get("key"), Ok(Some(b"0".to_vec())));
    let seen = first.get_versioned("key").unwrap().unwrap();
    let swapped = second.compare_and_set("key", seen.version, "second").unwrap();
    assert_matches!(swapped, SetOutcome::Written(version) if version > seen.version);
    let again = first.compare_and_set("key", seen.version, "first").unwrap();
    assert_eq!(again, SetOutcome::ConditionFailed);
    assert_eq!(first.get("key"), Ok(Some(b"second".to_vec())));

    // Both nodes increment the same counter concurrently.
    let threads = [&one, &other].map(|engine| {
        let store = engine.handle().blocking();
        std::thread::spawn(move || [(); 50].map(|()| store.increment("count", 1)))
    });
    let (mut done, mut unknown) = (0, 0);
    for result in threads.into_iter().flat_map(|thread| thread.join().unwrap()) {
        match result {
            Ok(_) => done += 1,
            Err(Error::NotApplied { .. }) => {}
            Err(Error::Unknown { .. }) => unknown += 1,
            Err(error) => panic!("{error}"),
        }
    }
    let count = first.get("count").unwrap().unwrap();
    let count: i64 = String::from_utf8(count).unwrap().parse().unwrap();
    assert!((done..=done + unknown).contains(&count), "{count}: {done} and {unknown} unknown");
    assert!(done > 0);

    // The same holds for a closure, which may run several times before its result is accepted.
    let append = |store: &Blocking| {
        store.update("long", |old| (Some([old.unwrap_or(b""), b"x"].concat()), ()))
    };
    std::thread::scope(|scope| {
        let others = scope.spawn(|| (0..20).filter(|_| append(&second).is_ok()).count());
        let done = (0..20).filter(|_| append(&first).is_ok()).count() + others.join().unwrap();
        let length = first.get("long").unwrap().map_or(0, |value| value.len());
        assert!(done > 0 && (done..=40).contains(&length), "{length}: {done} were acknowledged");
    });

    // With this many keys, each node is the preferred proposer for some of them.
    for key in 0..12 {
        check_calls(&linearizable(&one), &linearizable(&other), &format!("both:{key}"));
    }

    assert_eq!(first.run_on(["key"], |_| ()), Err(Error::Replicated));
    assert_eq!(other.shutdown(), Ok(()));
    assert_eq!(one.shutdown(), Ok(()));
}

#[test]
#[ignore = "slow"]
fn nodes_use_a_custom_transport() {
    let dir = tempfile::tempdir().unwrap();
    let opened = Arc::new(AtomicUsize::new(0));
    let open = |name: &str, address, seed| {
        let (opened, registry) = (Arc::clone(&opened), Registry::new());
        let tcp = registry.get("tcp").unwrap().clone();
        let custom = Transport::new(Encryption::Optional, move |options| {
            opened.fetch_add(1, Ordering::Relaxed);
            tcp.open(options)
        });
        let builder = node(&dir.path().join(name), address, seed).register_transport("own", custom);
        with(builder, "transport", "own").open().unwrap()
    };
    let seed = free_address();
    let (one, other) = (open("n1", seed, None), open("n2", free_address(), Some(seed)));
    let [first, _second] = serving_stores([&one, &other]);
    assert_eq!(opened.load(Ordering::Relaxed), 2);

    // A handle that outlives its engine does not keep the address bound.
    one.shutdown().unwrap();
    wait_for("its address is free", || TcpListener::bind(seed).is_ok());
    assert!(first.get("key").is_err());
}

#[test]
#[ignore = "slow"]
fn level_one_reads_in_the_callers_thread() {
    let (directory, seed) = (tempfile::tempdir().unwrap(), free_address());
    let one = open(&directory.path().join("one"), seed, None);
    let other = open(&directory.path().join("other"), free_address(), Some(seed));
    let writer = one.handle().with_consistency(Consistency::All).blocking();
    let reader = other.handle().with_consistency(Consistency::One).blocking();
    let reads_directly = |reader: &Blocking| {
        let before = reader.stats().unwrap().shared_read_count;
        (0..200).all(|_| reader.get("key").is_ok())
            && reader.stats().unwrap().shared_read_count > before
    };
    wait_for("the replica serves reads", || {
        reads_directly(&reader) && writer.set("key", "").is_ok()
    });
    for number in 0..50 {
        writer.set("key", [number]).unwrap();
        assert_eq!(reader.get("key"), Ok(Some(vec![number])));
    }
    let panicked: Result<(), Error> = writer.update("key", |_| panic!("on purpose"));
    assert_eq!(panicked.unwrap_err().outcome(), gridkv::Outcome::NotApplied);
    assert!(!reads_directly(&other.handle().blocking()), "a quorum is asked each time");
    writer.clear().unwrap();
    assert_eq!(reader.get("key"), Ok(None));
}

#[test]
#[ignore = "slow"]
fn lease_holder_reads_on_the_calling_thread() {
    let directory = tempfile::tempdir().unwrap();
    let seed = free_address();
    let [one, other] = [("one", seed, None), ("other", free_address(), Some(seed))].map(
        |(name, address, seed)| {
            with(node(&directory.path().join(name), address, seed), "read_leases", "true")
                .open()
                .unwrap()
        },
    );
    let stores = serving_stores([&one, &other]);
    let name = stores[0].members().unwrap().into_iter().find(|it| it.is_self).unwrap().name;
    wait_for("the first replica serves reads directly", || {
        for writer in stores.iter().cycle().take(50) {
            let sum = writer.increment("key", 1).unwrap().to_string().into_bytes();
            stores.iter().for_each(|it| assert_eq!(it.get("key").unwrap().as_ref(), Some(&sum)));
        }
        let replicas = stores[0].wait(one.handle().replicas_of("key")).unwrap();
        replicas.len() == 2
            && stores[usize::from(replicas[0] != name)].stats().unwrap().shared_read_count > 0
    });
}

#[test]
#[ignore = "slow"]
fn enqueued_writes_keep_their_order() {
    let directory = tempfile::tempdir().unwrap();
    let seed = free_address();
    let one = open(&directory.path().join("one"), seed, None);
    let other = open(&directory.path().join("other"), free_address(), Some(seed));
    for store in
        [serving_stores([&one, &other]), [&one, &other].map(|it| it.handle().blocking())].concat()
    {
        for number in 0..20 {
            store.enqueued().set("key", "text").unwrap().detach();
            store.enqueued().set("key", number.to_string()).unwrap().detach();
            store.enqueued().increment("key", 100).unwrap().detach();
            assert_eq!(store.get("key"), Ok(Some((number + 100).to_string().into())));
            // A transaction has another consistency level.
            store.enqueued().set("key", "0").unwrap().detach();
            store.enqueued().increment("key", 1).unwrap().detach();
            assert_eq!(store.transaction(async |tx| tx.increment("key", 1).await), Ok(2));
        }
    }
}

/// An embedded member has no admin port.
#[test]
#[ignore = "slow"]
fn health_covers_the_other_members() {
    let (directory, seed) = (tempfile::tempdir().unwrap(), free_address());
    let one = open(&directory.path().join("one"), seed, None);
    let other = node(&directory.path().join("other"), free_address(), Some(seed));
    let other = with(other, "max_memory", "4MiB").open().unwrap();
    let [store, _] = serving_stores([&one, &other]);
    wait_for("two replicas", || {
        block_on(one.handle().replicas_of("")).is_ok_and(|it| it.len() == 2)
    });
    assert!((0..1_000).any(|key| store.set(key.to_string(), [7; 50_000]).is_err()));
    wait_for("the report", || !store.wait(one.handle().health()).unwrap().accepts_writes());
}

#[test]
#[ignore = "slow"]
fn transactions_are_atomic_from_any_node() {
    let directory = tempfile::tempdir().unwrap();
    let seed = free_address();
    let one = open(&directory.path().join("one"), seed, None);
    let other = open(&directory.path().join("other"), free_address(), Some(seed));
    let stores = serving_stores([&one, &other]);
    let run = |engine: &Engine| {
        let store = engine.handle().blocking();
        for _ in 0..50 {
            let difference = store.transaction(async |tx| {
                Ok::<_, Error>(tx.increment("{t}a", 1).await? - tx.increment("{t}b", 1).await?)
            });
            assert_eq!(difference, Ok(0));
            let failed = store.transaction(async |tx| {
                tx.set("{t}a", "x").await?;
                tx.set("other", "x").await
            });
            assert_eq!(failed, Err(Error::WrongTag));
            let values = store.get_many(["{t}a", "{t}b"]).unwrap();
            assert_eq!(values[0], values[1]);
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| run(&other));
        run(&one);
    });
    assert_eq!(stores[0].get("{t}b"), Ok(Some("100".into())));
}

/// One node runs each write itself, and the other forwards it as a command.
#[test]
#[ignore = "slow"]
fn collection_calls_work_through_either_node() {
    let (root, seed) = (tempfile::tempdir().unwrap(), free_address());
    let first = open(&root.path().join("1"), seed, None);
    let second = open(&root.path().join("2"), free_address(), Some(seed));
    let [store, _] = serving_stores([&first, &second]);
    store.wait(check_collection_calls(&first.handle(), &second.handle())).unwrap();
    store.wait(check_collection_calls(&second.handle(), &first.handle())).unwrap();
    for engine in [&first, &second] {
        store.clear().unwrap();
        check_operations!(engine.handle().blocking(), |reply| reply);
        store.wait(check_queue(&engine.handle(), &first.handle())).unwrap();
    }
    let moved = store.list("a").move_to(End::Front, "b", End::Back);
    assert_eq!(moved, Err(Error::WrongTag));
}

/// The second node leads some of the keys, and forwards the pops of the others.
#[test]
#[ignore = "slow"]
fn stopping_node_returns_undelivered_elements() {
    let (root, seed) = (tempfile::tempdir().unwrap(), free_address());
    let engines = [0, 1, 2].map(|index| {
        let (address, join) = if index == 0 { (seed, None) } else { (free_address(), Some(seed)) };
        let builder =
            with(node(&root.path().join(index.to_string()), address, join), "replicas", "3");
        with(builder, "request_timeout", "10s").open().unwrap()
    });
    let keys = || (0..12).map(|it| format!("jobs:{it}"));
    let [first, second, third] = engines;
    serving_stores([&first, &third]);
    let [store, other] = serving_stores([&first, &second]);
    let is_replicated =
        |key| block_on(first.handle().replicas_of(key)).is_ok_and(|it| it.len() == 3);
    wait_for("three replicas", || keys().all(is_replicated));
    keys().for_each(|key| {
        assert_eq!(store.wait(first.handle().sorted_set(key).insert("a", 1.0)), Ok(true));
    });
    drop(other.enqueued().increment("key", 1));
    assert_eq!((other.sync(), store.get("key")), (Ok(()), Ok(Some("1".into()))));

    let cancel =
        |key| block_on(poll_once(second.handle().sorted_set(key).receiver(End::Front).recv()));
    let expected: Vec<_> = keys().map(|key| Ok(cancel(key).is_none().into())).collect();
    second.shutdown().unwrap();
    let counts = keys().map(|key| store.wait(first.handle().sorted_set(key).len()));
    assert_eq!(counts.collect::<Vec<_>>(), expected);
}

#[test]
#[ignore = "slow"]
fn transactions_are_ordinary_rust_on_replicas() {
    let (root, seed) = (tempfile::tempdir().unwrap(), free_address());
    let engines = [0, 1, 2].map(|index| {
        let (address, join) = if index == 0 { (seed, None) } else { (free_address(), Some(seed)) };
        let builder = Engine::builder().cores(2).data(root.path().join(index.to_string()));
        with(builder.cluster(address).join(Vec::from_iter(join)), "request_timeout", "10s")
            .open()
            .unwrap()
    });
    let stores = engines.each_ref().map(Engine::handle);
    stores.iter().for_each(|it| it.blocking().wait_ready().unwrap());
    wait_for("three replicas", || {
        block_on(stores[0].replicas_of("{t}")).is_ok_and(|it| it.len() == 3)
    });
    gridkv_tests::checks::transactions::check_all(&stores, "{t}");
}
