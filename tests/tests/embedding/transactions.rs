//! Transactions in the caller's task. See also [`gridkv_tests::checks::transactions`].

use std::assert_matches;
use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::sync::mpsc::channel;

use futures_lite::future::{block_on, or, pending, poll_once};
use gridkv::{Blocking, End, Error, OrderedTable, Table, Transaction};
use gridkv_tests::checks::transactions::{check_all, check_cold_engine};
use gridkv_tests::node::{Node, SHAPES, builder};
use gridkv_tests::stores::slow::Control;
use gridkv_tests::{DEADLINE, wait_for};

use crate::block_core;

#[test]
fn transactions_work_cold_on_two_cores() {
    check_cold_engine();
}

#[test]
fn transactions_work_warm_on_every_shape() {
    Node::of_each_shape().for_each(|node| check_all(&[node.handle()], ""));
}

/// Runs `work`, and lets `interfere` write after its first attempt has returned. Returns the number of attempts.
fn count_attempts(
    store: &Blocking,
    work: impl AsyncFn(&Transaction) -> Result<(), Error>,
    interfere: impl Fn() -> Result<(), Error>,
) -> Result<usize, Error> {
    let count = Cell::new(0);
    store.transaction(async |tx| {
        work(&tx).await?;
        if count.replace(count.get() + 1) == 0 { interfere() } else { Ok(()) }
    })?;
    Ok(count.get())
}

#[test]
fn only_a_changed_result_is_a_conflict() {
    for node in [Node::cold(), Node::on_two_cores()] {
        let store = node.blocking();
        let work = async |tx: &Transaction| {
            let is_free = !tx.exists("absent").await? && tx.hash("hash").get("a").await?.is_none();
            tx.set("result", is_free.to_string()).await
        };
        let unrelated = || store.hash("hash").set("b", "").map(drop);
        assert_eq!(count_attempts(&store, work, unrelated), Ok(1));
        assert_eq!(count_attempts(&store, work, || store.set("absent", "")), Ok(2));
        assert_eq!(store.get("result"), Ok(Some("false".into())));
    }
}

/// Each read alone returns the same as before, but the keys are never absent together.
#[test]
fn reads_in_the_calling_thread_are_consistent() {
    let node = Node::on_two_cores();
    let (store, is_first) = (node.blocking(), Cell::new(true));
    for (before, after) in
        [(["", "1"], ["1", ""]), (["1", "1"], ["2", "2"]), (["1", ""], ["", "1"])]
    {
        let write = |values: [&str; 2]| {
            ["a", "b"].into_iter().zip(values).try_for_each(|(key, value)| match value {
                "" => store.delete(key).map(drop),
                _ => store.set(key, value),
            })
        };
        write(before).unwrap();
        is_first.set(true);
        let read = async |tx: Transaction| {
            let a = tx.get("a").await?.unwrap_or_default();
            if is_first.replace(false) {
                write(after)?;
            }
            assert_eq!([a, tx.get("b").await?.unwrap_or_default()], after.map(str::as_bytes));
            Ok::<_, Error>(())
        };
        assert_eq!(store.transaction(read), Ok(()));
    }
}

/// Makes enough calls for the transaction to lock its keys.
async fn lock(tx: &Transaction, key: &str) -> Result<(), Error> {
    for _ in 0..40 {
        tx.increment(key, 1).await?;
    }
    Ok(())
}

#[test]
fn stalled_or_dropped_transaction_releases_its_keys() {
    let node = Node::cold();
    let (handle, store) = (node.handle(), node.blocking().with_timeout(DEADLINE));
    let (has_locked, escaped) = (Cell::new(false), RefCell::new(None));
    let mut transaction = Box::pin(handle.transaction(async |tx| {
        lock(&tx, "key").await?;
        has_locked.set(true);
        escaped.replace(Some(tx));
        pending::<Result<(), Error>>().await
    }));
    wait_for("the key is locked", || {
        block_on(poll_once(&mut transaction)).is_none() && has_locked.get()
    });
    assert_eq!(store.increment("key", 1), Ok(1));
    drop(transaction);
    assert_eq!(block_on(escaped.take().unwrap().set("key", "late")), Err(Error::TransactionEnded));
    assert_eq!(store.increment("key", 1), Ok(2));
}

#[test]
fn transaction_may_wait_for_its_own_key() {
    let node = Node::cold();
    let store = node.blocking().with_timeout(DEADLINE);
    let work = async |tx: Transaction| {
        lock(&tx, "key").await?;
        assert_eq!(store.get("key")?, None);
        tx.increment("key", 1).await
    };
    assert_eq!(store.transaction(work), Ok(41));
}

#[test]
#[ignore = "slow"]
fn deadlock_with_an_outside_call_ends() {
    let node = Node::cold();
    let store = node.blocking().with_timeout(6 * DEADLINE);
    let work = async |tx: Transaction| {
        tx.increment("key", 1).await?;
        store.increment("key", 1)
    };
    // Each also waits for the locks of the others, which must not add to its patience.
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| assert_matches!(store.transaction(work), Err(Error::Limit(_))));
        }
    });
}

/// A transaction that holds the keys waits for the mutex, whose holder waits for the keys. Each thread takes the
/// mutex at another point.
#[test]
#[ignore = "slow"]
fn transactions_may_take_a_mutex_at_any_point() {
    let (node, mutex) = (Node::on_two_cores(), tokio::sync::Mutex::new(()));
    let store = node.blocking().with_timeout(DEADLINE);
    let run = |calls_before_mutex: usize| {
        let work = async |tx: Transaction| {
            let mut _guard = None;
            for (position, key) in ["first", "second", "third"].into_iter().enumerate() {
                if position == calls_before_mutex {
                    _guard = Some(mutex.lock().await);
                }
                tx.increment(key, 1).await?;
            }
            Ok::<_, Error>(())
        };
        (0..10).for_each(|_| assert_eq!(store.transaction(work), Ok(())));
    };
    for points in [&[1][..], &[0, 1, 2]] {
        std::thread::scope(|scope| {
            for &point in points.iter().cycle().take(12) {
                scope.spawn(move || run(point));
            }
        });
    }
    assert_eq!(store.get("third"), Ok(Some("240".into())));
}

#[test]
fn long_read_of_cached_strings_locks_nothing() {
    let node = Node::on_two_cores();
    let store = node.blocking();
    (0..100).for_each(|key| store.set(key.to_string(), "").unwrap());
    let work = async |tx: Transaction| {
        for key in 0..100 {
            assert_eq!(poll_once(tx.exists(key.to_string())).await, Some(Ok(true)));
        }
        Ok::<_, Error>(())
    };
    let _release = block_core(&node.handle(), "0");
    assert_eq!(store.transaction(work), Ok(()));
}

#[test]
fn cancelled_call_has_no_effect() {
    let control = Control::default();
    let node = Node::open(control.install(builder(SHAPES[1])));
    let store = node.blocking().with_timeout(DEADLINE);
    for (key, should_lock) in [("first", false), ("second", true)] {
        store.set(key, "1").unwrap();
        control.put_on_disk(key);
        let work = async |tx: Transaction| {
            if should_lock {
                lock(&tx, "other").await?;
            }
            assert_eq!(or(tx.increment(key, 10), async { Ok(0) }).await, Ok(0));
            control.complete_read(key);
            tx.increment(key, 1).await
        };
        assert_eq!((store.transaction(work), store.get(key)), (Ok(2), Ok(Some("2".into()))));
    }
}

/// This is what `select!` does to a borrowed future, or to a stream.
#[test]
fn call_that_is_not_polled_blocks_nothing() {
    let control = Control::default();
    let node = Node::open(control.install(builder(SHAPES[1])));
    let (handle, store) = (node.handle(), node.blocking());
    store.set("key", "1").unwrap();
    control.put_on_disk("key");
    let mut transaction = pin!(handle.transaction(async |tx| {
        let mut first = pin!(tx.increment("key", 10));
        assert_eq!(poll_once(&mut first).await, None);
        control.complete_read("key");
        assert_eq!(tx.increment("key", 100).await, Ok(111));
        assert_eq!(first.await, Ok(11));

        control.put_on_disk("key");
        let mut range = OrderedTable::<u8, u8>::new("table").entries(&tx);
        // The core has already answered if this thread was preempted within the poll.
        assert_matches!(poll_once(range.next()).await, None | Some(Ok(None)));
        control.complete_read("key");
        Ok::<_, Error>(range)
    }));
    wait_for("the commit", || block_on(poll_once(&mut transaction)).map(Result::unwrap).is_some());
    assert_eq!(store.get("key"), Ok(Some("111".into())));
}

#[test]
fn results_wait_until_they_are_durable() {
    let control = Control::default();
    let node = Node::open(control.install(builder(SHAPES[0])));
    let handle = node.handle();
    control.hold_commits();
    let ticket = node.blocking().enqueued().set("key", "new").unwrap();
    let has_read = Cell::new(false);
    let mut failing = pin!(handle.transaction(async |tx| {
        for number in 0..40 {
            tx.set(number.to_string(), "").await?;
        }
        has_read.set(tx.get("key").await?.is_some());
        Err::<(), _>(Error::Overflow)
    }));
    wait_for("it has read", || block_on(poll_once(&mut failing)).is_none() && has_read.get());
    for _ in 0..20 {
        node.blocking().stats().unwrap();
        assert_eq!(block_on(poll_once(&mut failing)), None);
    }
    control.resume_commits();
    assert_eq!((block_on(failing), block_on(ticket)), (Err(Error::Overflow), Ok(())));
}

#[test]
fn failed_deferred_write_fails_the_transaction() {
    let node = Node::cold();
    let store = node.blocking();
    store.set("{jobs}", "not a queue").unwrap();
    let work = async |tx: Transaction| {
        tx.list("list").push(End::Back, "a").await?;
        tx.queue("jobs").push("a").await?;
        assert_eq!(tx.get("any").await, Err(Error::WrongType));
        Ok(())
    };
    assert_eq!((store.transaction(work), store.exists("list")), (Err(Error::WrongType), Ok(false)));
}

#[test]
fn transaction_borrows_within_a_spawned_task() {
    const NAMES: Table<u64, String> = Table::new("names");
    let node = Node::cold();
    let (store, (sender, receiver)) = (node.handle(), channel());
    smol::spawn(async move {
        let name = String::from("Ada");
        let work = async |tx: Transaction| {
            let (a, b) =
                futures_lite::future::zip(NAMES.set(&tx, 1, &name), NAMES.get(&tx, 2)).await;
            a.and(b)
        };
        sender.send(store.transaction(work).await)
    })
    .detach();
    assert_eq!(receiver.recv_timeout(DEADLINE), Ok(Ok(None)));
    assert_eq!(NAMES.get(&node.blocking(), 1), Ok(Some("Ada".into())));
}
