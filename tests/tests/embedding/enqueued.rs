//! Writes that return a receipt.

use futures_lite::future::{block_on, poll_once};
use gridkv::Error;
use gridkv_tests::node::{Node, SHAPES, builder};

use crate::block_core;

#[test]
fn handle_reads_its_own_writes() {
    let node = Node::on_one_core();
    let (store, other) = (node.handle(), node.handle());
    let release = block_core(&store, "");
    store.blocking().enqueue_set("key", "value").unwrap();
    assert_eq!(block_on(poll_once(store.get("key"))), None, "clones share their pending writes");
    let failed = block_on(store.enqueue_increment("key", 1)).unwrap();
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
    let enqueue = || block_on(poll_once(store.enqueue_increment("key", 1)));
    assert_eq!(std::iter::from_fn(enqueue).take(2_000).count(), 1_024);
    let mut waiting = Box::pin(store.enqueue_increment("key", 1));
    assert!(block_on(poll_once(&mut waiting)).is_none());
    drop(release);
    assert_eq!(block_on(block_on(waiting).unwrap()), Ok(1_025));
}

#[test]
fn shutdown_completes_writes_without_receipts() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Node::open(builder(SHAPES[0]).storage("file").data(directory.path()));
    let node = open();
    let store = node.blocking();
    (0..3_000).for_each(|_| drop(store.enqueue_increment("key", 1).unwrap()));
    node.stop();
    assert_eq!(store.enqueue_delete("key").err(), Some(Error::Closed));
    assert_eq!(open().blocking().get("key"), Ok(Some(b"3000".to_vec())));
}
