//! Checks of embedded transactions that hold on any engine: cold, on several cores, and on a replica.
//!
//! Each takes the handles of all nodes, and the start of its keys, which is a hash tag in a cluster.

use std::cell::{Cell, RefCell};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, RwLock};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use futures_lite::future::block_on;
use gridkv::{
    Blocking, Error, Expiry, Handle, OrderedTable, SetOptions, SetOutcome, Table, Transaction,
};

use crate::node::Node;
use crate::{DEADLINE, wait_for};

const ROUND_COUNT: i64 = 20;

thread_local! {
    static BUFFER: RefCell<String> = const { RefCell::new(String::new()) };
    /// Set for the duration of a scope, as by the scoped variables of other libraries.
    static TENANT: Cell<Option<usize>> = const { Cell::new(None) };
}

/// Runs `work` on `count` threads for each node, with the index of the thread.
fn on_threads(stores: &[Handle], count: usize, work: impl Fn(Blocking, usize) + Sync) {
    thread::scope(|scope| {
        for (index, store) in stores.iter().cycle().take(count * stores.len()).enumerate() {
            let (store, work) = (store.blocking().with_timeout(DEADLINE), &work);
            scope.spawn(move || work(store, index));
        }
    });
}

/// Runs all checks on a cold engine with two cores. `tests/panic_abort.sh` calls it with `panic = "abort"`.
pub fn check_cold_engine() {
    let node = Node::cold();
    check_all(&[node.handle()], "");
}

/// Runs all checks.
pub fn check_all(stores: &[Handle], prefix: &str) {
    check_application_state(stores, prefix);
    check_consistent_attempts(stores, prefix);
    for (index, store) in stores.iter().enumerate() {
        let (store, prefix) = (store.blocking().with_timeout(DEADLINE), format!("{prefix}{index}"));
        check_slow_transaction(&store, &stores[(index + 1) % stores.len()], &prefix);
        check_changing_results(&store, &prefix);
        check_times(&store, &prefix);
        for len in [1, 1 << 20] {
            check_expiring_reads(&store, &format!("{prefix}lease"), &vec![7; len]);
            check_expiring_reads(&store, "untagged lease", &vec![7; len]);
        }
        check_plain_writer(&store, &stores[(index + 1) % stores.len()]);
        check_long_transaction(&store, &prefix);
    }
}

/// The locks and scoped variables of the application stay intact, however a transaction has to wait.
fn check_application_state(stores: &[Handle], prefix: &str) {
    let (step, config) = (Mutex::new(1), RwLock::new(1));
    let keys = Vec::from_iter((0..4).map(|it| format!("{prefix}state{it}")));
    on_threads(stores, 2, |store, tenant| {
        let caller = thread::current().id();
        let work = async |tx: Transaction| {
            {
                let factors = (
                    step.lock().expect("it is not poisoned"),
                    config.read().expect("it is not poisoned"),
                );
                tx.increment(&keys[0], *factors.0 * *factors.1).await?;
            }
            tx.increment(&keys[1], 1).await?;
            BUFFER.with_borrow_mut(|key| {
                key.clone_from(&keys[2]);
                block_on(tx.increment(key.as_str(), 1))
            })?;
            assert_eq!(TENANT.replace(Some(tenant)), None);
            let result = block_on(tx.increment(&keys[3], 1));
            assert_eq!((TENANT.take(), thread::current().id()), (Some(tenant), caller));
            result
        };
        for _ in 0..ROUND_COUNT {
            store.transaction(work).expect("the transaction commits");
            *config.write().expect("it is not poisoned") = 1;
        }
    });
    let total = (2 * stores.len() as i64 * ROUND_COUNT).to_string().into_bytes();
    assert_eq!(stores[0].blocking().get_many(&keys), Ok(vec![Some(total); 4]));
}

/// Even an attempt that is retried sees all keys of one commit, and no update is lost.
fn check_consistent_attempts(stores: &[Handle], prefix: &str) {
    let table = Table::<u8, i64>::named(format!("{prefix}equal"));
    let index = OrderedTable::<i64, ()>::named(format!("{prefix}index"));
    let read = async |tx: &Transaction| {
        let first = table.get(tx, 0).await?;
        for key in 1..4 {
            assert_eq!(table.get(tx, key).await?, first);
        }
        assert_eq!(index.last(tx).await?.map(|it| it.0), first);
        Ok::<_, Error>(first.unwrap_or(0))
    };
    let increment = async |tx: Transaction| {
        let next = read(&tx).await? + 1;
        for key in 0..4 {
            table.set(&tx, key, next).await?;
        }
        index.set(&tx, next, ()).await
    };
    on_threads(stores, 3, |store, _| {
        for _ in 0..ROUND_COUNT {
            store.transaction(increment).expect("the transaction commits");
            store.transaction(async |tx| read(&tx).await).expect("the transaction reads");
        }
    });
    let total = 3 * stores.len() as i64 * ROUND_COUNT;
    assert_eq!(table.get(&stores[0].blocking(), 3), Ok(Some(total)));
}

/// A transaction finishes although a plain writer changes its key whenever it can.
fn check_slow_transaction(store: &Blocking, other: &Handle, prefix: &str) {
    let (key, other) = (format!("{prefix}busy"), other.blocking());
    let (is_done, attempt_count) = (AtomicBool::new(false), AtomicUsize::new(0));
    let (write_count, copied) = thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let writes = std::iter::repeat_with(|| other.increment(&key, 1).expect("it is valid"));
            writes.take_while(|_| !is_done.load(Ordering::SeqCst)).count() + 1
        });
        let copied = store.transaction(async |tx| {
            let value = tx.increment(&key, 0).await?;
            if attempt_count.fetch_add(1, Ordering::SeqCst) == 0 {
                // The first attempt holds no lock, so this write succeeds.
                other.increment(&key, 1)?;
            }
            // Other work of the engine proceeds meanwhile.
            other.sync()?;
            tx.set(&key, (value + 1_000_000).to_string()).await
        });
        is_done.store(true, Ordering::SeqCst);
        (writer.join().expect("the writer has not panicked"), copied)
    });
    assert!(copied.is_ok() && attempt_count.into_inner() > 1, "{copied:?}");
    assert_eq!(store.increment(&key, 0), Ok(1_000_001 + write_count as i64));
}

/// IDs, versions and times differ between two executions of a call, which must not matter.
fn check_changing_results(store: &Blocking, prefix: &str) {
    let (stream, key) = (format!("{prefix}stream"), format!("{prefix}versioned"));
    let id = store.transaction(async |tx| {
        let SetOutcome::Written(version) = tx.set_with(&key, "a", SetOptions::default()).await?
        else {
            panic!("the write has no condition")
        };
        assert!(matches!(tx.compare_and_set(&key, version, "b").await?, SetOutcome::Written(_)));
        assert_eq!(tx.increment(&key, 1).await, Err(Error::NotAnInteger));
        tx.stream(&stream).add([("a", "1")]).await
    });
    let entries = store.stream(&stream).range(.., 9).expect("it is a stream");
    assert_eq!(Vec::from_iter(entries.iter().map(|it| Ok(it.id))), [id]);
    assert_eq!(store.get(&key), Ok(Some("b".into())));
}

/// Times count from their call, with and without locks, and their passing is no conflict.
fn check_times(store: &Blocking, prefix: &str) {
    let (key, hour) = (format!("{prefix}expiring"), Duration::from_secs(3_600));
    let tick = || {
        let start = SystemTime::now();
        wait_for("the clock advances", || SystemTime::now() > start + Duration::from_millis(2));
        start
    };
    for padding_count in [0, 40] {
        let attempt_count = Cell::new(0);
        let earliest = store.transaction(async |tx| {
            attempt_count.update(|count| count + 1);
            for _ in 0..padding_count {
                tx.increment(format!("{prefix}padding"), 1).await?;
            }
            tick();
            let earliest = tick() + hour;
            tx.set_with(&key, "", SetOptions::default().with_expiry(Expiry::After(hour))).await?;
            tx.time_to_live(&key).await?;
            tx.stream(format!("{prefix}audit")).add([("a", "1")]).await?;
            tick();
            Ok::<_, Error>(earliest)
        });
        let stored =
            store.get_versioned(&key).expect("it is a string").and_then(|it| it.expires_at);
        assert!(stored >= Some(earliest.expect("the transaction commits").into()));
        assert_eq!(attempt_count.get(), 1);
    }
}

/// A transaction with many calls runs once, and its failure leaves nothing behind.
fn check_long_transaction(store: &Blocking, prefix: &str) {
    let keys = Vec::from_iter((0..100).map(|it| format!("{prefix}long{it}")));
    for (result, expected) in [(Err(Error::Overflow), None), (Ok(()), Some("2".into()))] {
        let attempt_count = Cell::new(0);
        let work = async |tx: Transaction| {
            attempt_count.update(|count| count + 1);
            for key in &keys {
                assert_eq!(tx.get(key).await?, None);
                tx.set(key, "1").await?;
                assert_eq!(tx.increment(key, 1).await?, 2);
            }
            result.clone()
        };
        assert_eq!((store.transaction(work), attempt_count.get()), (result.clone(), 1));
        assert_eq!(store.get_many(&keys), Ok(vec![expected; keys.len()]));
    }
}

/// A transaction commits although a key that it has read expires during each attempt.
fn check_expiring_reads(store: &Blocking, lease: &str, value: &[u8]) {
    let attempt_count = Cell::new(0);
    let work = async |tx: Transaction| {
        let number = attempt_count.replace(attempt_count.get() + 1);
        if number == 10 * ROUND_COUNT {
            return Err(Error::Interrupted);
        }
        let expires_at = SystemTime::now() + Duration::from_millis(100);
        let options = SetOptions::default().with_expiry(Expiry::At(expires_at.into()));
        store.handle().set_with(lease, "held", options).await?;
        if tx.get(lease).await?.is_none() {
            return Ok(false);
        }
        wait_for("the expiry", || SystemTime::now() > expires_at + Duration::from_millis(20));
        // In a cluster, a key without a hash tag is alone in its transaction.
        let order = if lease.contains(' ') { lease.to_owned() } else { format!("{lease}{number}") };
        tx.exists(&order).await?;
        tx.set(order, value).await.map(|()| true)
    };
    // On a slow machine, the key can expire before it is read.
    wait_for("a commit", || {
        attempt_count.set(0);
        store.transaction(work).expect("the transaction ends")
    });
}

/// A transaction finishes beside the writes of a key without a hash tag, which need no leader.
fn check_plain_writer(store: &Blocking, other: &Handle) {
    let (is_done, write_count) = (AtomicBool::new(false), AtomicUsize::new(0));
    let (other, attempt_count) = (other.blocking(), Cell::new(0));
    let work = async |tx: Transaction| {
        if attempt_count.replace(attempt_count.get() + 1) == 10 * ROUND_COUNT {
            return Err(Error::Interrupted);
        }
        tx.get("price").await?;
        let (before, started_at) = (write_count.load(Ordering::SeqCst), Instant::now());
        wait_for("two writes, unless they are blocked", || {
            write_count.load(Ordering::SeqCst) > before + 1
                || started_at.elapsed().as_millis() > 100
        });
        tx.set("price", "final").await
    };
    let result = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::SeqCst) {
                let value = write_count.fetch_add(1, Ordering::SeqCst).to_string();
                other.set("price", value).expect("the write succeeds");
            }
        });
        let result = store.transaction(work);
        is_done.store(true, Ordering::SeqCst);
        result
    });
    assert_eq!(result, Ok(()));
}
