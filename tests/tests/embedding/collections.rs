//! Lists, sets, sorted sets and streams in the embedded API.

use std::pin::{Pin, pin};

use futures_lite::future::{block_on, poll_once};
use gridkv::{Blocking, End, Engine, Error};
use gridkv_tests::check_operations;
use gridkv_tests::checks::check_collection_calls;
use gridkv_tests::node::{Node, SHAPES, builder, with};

#[test]
fn collection_calls_work_on_every_shape() {
    for node in Node::of_each_shape() {
        block_on(check_collection_calls(&node.handle(), &node.handle())).unwrap();
    }
}

#[test]
fn long_call_lets_other_calls_run() {
    let node = Node::on_one_core();
    let (handle, store) = (node.handle(), node.blocking());
    gridkv_tests::pages::fill(&mut node.connect(), "RPUSH jobs", 0..200, 500);
    block_on(handle.run_on(["jobs"], |shard| shard.view().set_step_work(1))).unwrap();
    // The core is held before and after the start of the call.
    let hold = || {
        let (release, gate) = std::sync::mpsc::channel::<()>();
        let (notify, started) = std::sync::mpsc::channel();
        assert!(
            block_on(poll_once(handle.run_on(["other"], move |_| (notify.send(()), gate.recv()))))
                .is_none()
        );
        (release, started)
    };
    let (list, first) = (handle.list("jobs"), hold());
    let mut range = pin!(list.range(0..u64::MAX));
    assert!(block_on(poll_once(&mut range)).is_none());
    let second = hold();
    drop(first);
    second.1.recv().unwrap();
    assert!(block_on(poll_once(&mut range)).is_none());
    drop(second);
    let expected: Vec<_> =
        (0..200).map(|it| gridkv_tests::pages::element(it, 500).into_bytes()).collect();
    assert_eq!(block_on(range), Ok(expected));
    assert_eq!(store.delete("jobs"), Ok(true));
}

#[test]
fn each_store_has_all_operations() {
    let directory = tempfile::tempdir().unwrap();
    let node = Node::open(builder(SHAPES[2]).storage("file").data(directory.path()));
    let (handle, blocking) = (node.handle(), node.blocking());
    check_operations!(handle, |reply| block_on(reply));
    check_operations!(blocking, |reply| reply);
    check_operations!(handle.enqueued(), |reply| block_on(reply).and_then(block_on));
    check_operations!(blocking.enqueued(), |reply| reply.and_then(block_on));
    check_operations!(handle.database(3).unwrap(), |reply| block_on(reply));
    let in_transaction = blocking.transaction(|tx| {
        Box::pin(async move {
            check_operations!(tx, |reply| reply.await);
            Ok::<_, Error>(())
        })
    });
    assert_eq!(blocking.run_on(["{t}"], |shard| check_operations!(*shard, |reply| reply)), Ok(()));
    assert_eq!(in_transaction, Ok(()));
    let mut batch = handle.batch();
    check_operations!(batch, |entry| std::mem::replace(&mut batch, handle.batch())
        .run_blocking()
        .take(entry));
}

#[test]
fn batch_keeps_moves_in_order() {
    let node = Node::start(SHAPES[2]);
    let (batch, keys) = (node.handle().batch(), node.key_per_shard());
    (0..200).for_each(|number| _ = batch.list(&keys[0]).push(End::Back, format!("{number}")));
    keys.windows(2).for_each(|it| _ = batch.list(&it[0]).move_to(End::Back, &it[1], End::Back));
    let last = batch.list(&keys[4]).range(..);
    assert_eq!(batch.run_blocking().take(last), Ok(vec!["199".into()]));
}

/// Polls `recv` until it waits for a change. Each of its steps ends within two calls of the only core.
fn settle(store: &Blocking, mut recv: Pin<&mut impl Future>) {
    for _ in 0..20 {
        assert!(block_on(poll_once(&mut recv)).is_none());
        store.stats().expect("the engine is open");
    }
}

/// Without shared reads or a server, nothing else observes the changes of the store.
#[test]
fn receiver_wakes_for_a_push_and_shutdown() {
    let engine =
        with(Engine::builder().cores(1).storage("memory"), "shared_reads", "false").open().unwrap();
    let store = engine.handle().blocking().with_timeout(std::time::Duration::from_secs(60));
    let jobs = engine.handle().list("jobs");
    let (receiver, cancelled) = (jobs.receiver(End::Front), jobs.receiver(End::Front));
    settle(&store, pin!(cancelled.recv()));
    let mut recv = pin!(receiver.recv());
    settle(&store, recv.as_mut());
    store.wait(jobs.push(End::Back, "a")).unwrap();
    assert_eq!(store.wait(recv).unwrap(), b"a");
    let mut recv = pin!(cancelled.recv());
    settle(&store, recv.as_mut());
    engine.shutdown().unwrap();
    assert_eq!(store.wait(recv), Err(Error::Closed));
}

#[test]
fn undelivered_element_is_returned_to_a_full_store() {
    let builder = Engine::builder().cores(1).storage("memory");
    let engine = builder.max_memory(1 << 20, gridkv::config::Eviction::Refuse).open().unwrap();
    let (store, element) = (engine.handle(), [7; 4_000]);
    let (list, sorted) = (store.list("list"), store.sorted_set("sorted"));
    block_on(list.push(End::Back, element)).unwrap();
    block_on(sorted.insert(element, 1.0)).unwrap();
    let release = crate::block_core(&store, "");
    let mut pops = (list.pop(End::Front), sorted.pop(End::Front));
    assert_eq!(block_on(poll_once(&mut pops.0)), None);
    assert_eq!(block_on(poll_once(&mut pops.1)), None);
    drop(release);
    // A producer takes the memory that the pops have freed.
    assert!((0..100_000).any(|key| block_on(store.set(key.to_string(), [0; 500])).is_err()));
    drop(pops);
    store.blocking().sync().unwrap();
    assert_eq!((block_on(list.len()), block_on(sorted.len())), (Ok(1), Ok(1)));
}

#[test]
fn undelivered_elements_are_returned() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Engine::builder().cores(1).storage("file").data(directory.path()).open().unwrap();
    let engine = open();
    let store = engine.handle();
    let (list, sorted) = (store.list("list"), store.sorted_set("sorted"));
    for element in ["a", "b", "c", "d", "e"] {
        block_on(list.push(End::Back, element)).unwrap();
    }
    block_on(sorted.insert("a", 1.5)).unwrap();
    let cancel = || {
        let (release, mut pop) = (crate::block_core(&store, ""), list.pop(End::Front));
        assert_eq!(block_on(poll_once(&mut pop)), None);
        (pop, release)
    };
    // The future is dropped after its pop has completed.
    let (pop, _) = cancel();
    assert_eq!(store.blocking().run_on([""], |shard| shard.list("list").len()), Ok(Ok(4)));
    drop(pop);
    store.blocking().sync().unwrap();
    assert_eq!(block_on(list.range(0..1)).unwrap(), [b"a"]);

    // One future outlives the engine, and the other pops are still in flight at its shutdown.
    let (survivor, _) = cancel();
    let (pop, release) = cancel();
    assert_eq!(block_on(poll_once(list.pop(End::Back))), None);
    assert_eq!(block_on(poll_once(sorted.receiver(End::Back).recv())), None);
    drop((pop, release));
    engine.shutdown().unwrap();
    assert_eq!(block_on(survivor), Err(Error::Closed));
    let engine = open();
    assert_eq!(block_on(engine.handle().list("list").len()), Ok(5));
    assert_eq!(
        block_on(engine.handle().sorted_set("sorted").rank_and_score("a")),
        Ok(Some((0, 1.5)))
    );
}
