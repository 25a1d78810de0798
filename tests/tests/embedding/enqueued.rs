//! Writes that return a ticket.

use std::time::{Duration, SystemTime};

use futures_lite::future::{block_on, poll_once};
use gridkv::{End, Error, Expiry, Handle, SetOptions};
use gridkv_tests::node::{Node, SHAPES, builder};
use gridkv_tests::stores::slow::Control;

use crate::block_core;

#[test]
fn handle_reads_its_own_writes() {
    let node = Node::on_one_core();
    let (store, other) = (node.handle(), node.handle());
    let release = block_core(&store, "");
    store.blocking().enqueued().set("key", "value").unwrap().detach();
    assert_eq!(block_on(poll_once(store.get("key"))), None, "clones share their pending writes");
    let failed = block_on(store.enqueued().increment("key", 1)).unwrap();
    assert_eq!(block_on(poll_once(other.get("key"))), Some(Ok(None)));
    let mut read = Box::pin(store.get("key"));
    assert_eq!(block_on(poll_once(&mut read)), None);
    drop(release);
    assert_eq!(block_on(read), Ok(Some(b"value".to_vec())));
    assert_eq!(block_on(failed), Err(Error::NotAnInteger));
    let _release = block_core(&store, "");
    assert_eq!(block_on(poll_once(store.exists("key"))), Some(Ok(true)));
}

#[test]
fn stalled_core_applies_backpressure() {
    let node = Node::on_one_core();
    let store = node.handle();
    let release = block_core(&store, "");
    let enqueued = store.enqueued();
    let enqueue = || block_on(poll_once(enqueued.increment("key", 1)));
    assert_eq!(std::iter::from_fn(enqueue).take(2_000).count(), 1_024);
    let mut waiting = Box::pin(enqueued.increment("key", 1));
    assert!(block_on(poll_once(&mut waiting)).is_none());
    drop(release);
    assert_eq!(block_on(block_on(waiting).unwrap()), Ok(1_025));
}

#[test]
fn shutdown_completes_writes_without_tickets() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Node::open(builder(SHAPES[0]).storage("file").data(directory.path()));
    let node = open();
    let store = node.blocking();
    (0..3_000).for_each(|_| drop(store.enqueued().increment("key", 1).unwrap()));
    node.stop();
    assert_eq!(store.enqueued().delete("key").err(), Some(Error::Closed));
    assert_eq!(open().blocking().get("key"), Ok(Some(b"3000".to_vec())));
}

#[test]
#[ignore = "slow"]
fn shutdown_reports_writes_that_it_gives_up_on() {
    let control = Control::default();
    let node = Node::open(control.install(builder(SHAPES[0])));
    let store = node.blocking();
    store.set("cold", "1").unwrap();
    store.set("text", "no number").unwrap();
    control.put_on_disk("cold");
    for key in ["cold", "warm", "text", "cold"] {
        store.enqueued().increment(key, 1).unwrap().detach();
    }
    let error = node.shutdown().unwrap_err();
    assert_eq!((error.abandoned_write_count, error.failed_write_count), (2, 1));
}

#[test]
fn large_values_apply_backpressure() {
    let node = Node::on_one_core();
    let store = node.handle();
    let release = block_core(&store, "");
    let enqueued = store.enqueued();
    let enqueue = || Box::pin(enqueued.set("key", vec![0; 1 << 20]));
    assert_eq!(std::iter::from_fn(|| block_on(poll_once(enqueue()))).take(99).count(), 16);
    let (mut waiting, mut release) = (enqueue(), Some(release));
    // Only a notification polls the call again.
    let ticket = std::future::poll_fn(|context| {
        let result = waiting.as_mut().poll(context);
        drop(release.take());
        result
    });
    assert_eq!(block_on(block_on(ticket).unwrap()), Ok(()));
}

#[test]
fn call_behind_slow_work_gets_current_time() {
    let node = Node::on_one_core();
    let store = node.blocking();
    let release = block_core(&node.handle(), "");
    let (start, hour) = (SystemTime::now() + Duration::from_millis(2), Duration::from_secs(3_600));
    gridkv_tests::wait_for("the clock advances", || SystemTime::now() > start);
    store
        .enqueued()
        .set_with("key", "", SetOptions::default().with_expiry(Expiry::After(hour)))
        .unwrap()
        .detach();
    drop(release);
    assert!(store.get_versioned("key").unwrap().unwrap().expires_at >= Some((start + hour).into()));
}

/// Starts `call` while an enqueued increment of `{t}n` from 1 to 2 waits for the disk. Returns
/// true if the call has waited for it.
fn waits_for_enqueued<T>(call: impl AsyncFnOnce(&Handle) -> Result<T, Error>) -> bool {
    let control = Control::default();
    let node = Node::open(control.install(builder(SHAPES[0])));
    let (store, other) = (node.handle(), node.blocking());
    other.set("{t}n", "1").expect("the store is open");
    control.put_on_disk("{t}n");
    let ticket = block_on(store.enqueued().increment("{t}n", 1)).expect("the store is open");
    let mut call = Box::pin(call(&store));
    let has_waited =
        (0..10).all(|_| other.sync().is_ok() && block_on(poll_once(&mut call)).is_none());
    control.complete_all_reads();
    has_waited && block_on(call).is_ok() && block_on(ticket) == Ok(2)
}

#[test]
fn calls_on_several_keys_follow_enqueued_writes() {
    let waited = [
        waits_for_enqueued(async |it| it.sync().await),
        waits_for_enqueued(async |it| it.clear().await),
        waits_for_enqueued(async |it| it.transaction(async |tx| tx.set("{t}n", "9").await).await),
        waits_for_enqueued(async |it| it.run_on(["{t}"], |_| ()).await),
        waits_for_enqueued(async |it| it.run_on_all(|_| ()).await),
        waits_for_enqueued(async |it| it.spawn_on("{t}", async |_| ()).await),
        waits_for_enqueued(async |it| it.list("l").move_to(End::Back, "{t}n", End::Back).await),
        waits_for_enqueued(async |it| it.keys().next().await),
        waits_for_enqueued(async |it| it.publish("channel", "written").await),
    ];
    assert_eq!(waited, [true; 9]);
}

#[test]
fn sync_reports_errors_of_dropped_tickets() {
    let node = Node::cold();
    let store = node.blocking();
    store.set("key", "text").unwrap();
    drop(store.enqueued().increment("key", 1));
    // The creation of a keyspace syncs too.
    let table = gridkv::Table::<String, String>::in_keyspace("new");
    assert_eq!(table.set(&store, "key", "value"), Ok(()));
    assert_eq!(store.sync(), Err(Error::NotAnInteger));
    assert_eq!(block_on(store.enqueued().increment("key", 1).unwrap()), Err(Error::NotAnInteger));
    assert_eq!(store.sync(), Ok(()), "each error is reported once");
}
