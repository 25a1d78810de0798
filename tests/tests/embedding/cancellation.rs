//! Drops the futures of the embedded API at each of their await points.

use std::task::{Context, Waker};
use std::time::Duration;

use futures_lite::future::block_on;
use gridkv::End::{Back, Front};
use gridkv::collections::EntryId;
use gridkv::scan::Cursor;
use gridkv::{Error, Expiry, Handle, SetOptions, Table, Update};
use gridkv_tests::node::{Node, SHAPES, builder};
use gridkv_tests::wait_for;

use crate::block_core;

/// What a dropped future may leave behind.
#[derive(Clone, Copy, PartialEq)]
enum Leaves {
    Nothing,
    AllOrNothing,
}

fn fill(store: &Handle) -> Result<(), Error> {
    let store = store.blocking();
    store.clear()?;
    store.set("key", "1")?;
    store.list("list").push_all(Back, ["a", "b"])?;
    store.sorted_set("sorted").insert_all([("a", 1.0), ("b", 2.0)])?;
    store.stream("stream").add([("a", "1")])?;
    store.queue("queue").push("a").map(drop)
}

/// Describes the keys, including what the next claim would return, without changing them.
fn state(store: &Handle) -> String {
    let describe = store.blocking().run_on([""], |shard| {
        let lists = [shard.list("list").range(..)?, shard.list("other").range(..)?];
        let (sorted, jobs) =
            (shard.sorted_set("sorted").range(..)?, shard.queue("queue").counts()?);
        let claims = shard.sorted_set("{queue}:schedule").range(..)?;
        let is_undelivered = claims.iter().all(|it| it.0.ends_with(b":0"));
        Ok::<_, Error>(format!(
            "{:?}",
            (shard.get("key")?, lists, sorted, jobs.total, is_undelivered)
        ))
    });
    describe.flatten().expect("the engine is open")
}

/// Polls `call` up to `poll_count` times, and drops it before or after the core has served the last
/// poll. Returns its result if it has completed.
fn interrupt<T>(
    store: &Handle,
    call: impl Future<Output = T>,
    poll_count: usize,
    is_early: bool,
) -> Option<T> {
    let mut call = Box::pin(call);
    for remaining in (0..poll_count).rev() {
        let release = block_core(store, "");
        if let std::task::Poll::Ready(result) =
            call.as_mut().poll(&mut Context::from_waker(Waker::noop()))
        {
            return Some(result);
        }
        if remaining == 0 && is_early {
            drop(call);
            return None;
        }
        drop(release);
        (0..3).for_each(|_| store.blocking().sync().expect("the engine is open"));
    }
    None
}

#[track_caller]
fn check<T>(node: &Node, leaves: Leaves, call: impl AsyncFn(&Handle) -> Result<T, Error>) {
    let store = node.handle();
    fill(&store).expect("the engine is open");
    let before = state(&store);
    let result = block_on(call(&store)).expect("the call is valid");
    let after = state(&store);
    drop(result);
    for (poll_count, is_early) in (1..).flat_map(|it| [(it, true), (it, false)]) {
        fill(&store).expect("the engine is open");
        if let Some(result) = interrupt(&store, call(&node.handle()), poll_count, is_early) {
            assert!(result.is_ok() && state(&store) == after);
            return;
        }
        (0..3).for_each(|_| store.blocking().sync().expect("the engine is open"));
        wait_for("the call is complete or undone", || {
            let now = state(&store);
            now == before || (now == after && leaves == Leaves::AllOrNothing)
        });
    }
}

fn open(directory: &tempfile::TempDir) -> Node {
    let builder = builder(SHAPES[0]).storage("file").data(directory.path());
    // Reads then have await points too.
    Node::open(builder.shared_reads(false))
}

#[test]
fn cancel_safe_calls_leave_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let node = &open(&directory);
    let leaves = Leaves::Nothing;
    check(node, leaves, async |it| it.list("list").pop(Front).await);
    check(node, leaves, async |it| it.sorted_set("sorted").pop(Back).await);
    check(node, leaves, async |it| it.list("list").receiver(Back).recv().await);
    check(node, leaves, async |it| it.sorted_set("sorted").receiver(Front).recv().await);
    check(node, leaves, async |it| it.queue("queue").claim().await);
    check(node, leaves, async |it| it.queue("queue").try_claim().await);
    check(node, leaves, async |it| it.queue("queue").counts().await);
    check(node, leaves, async |it| it.stream("stream").wait(EntryId::default(), 1).await);
    check(node, leaves, async |it| it.get("key").await);
    check(node, leaves, async |it| it.inspect("key", <[u8]>::len).await);
    check(node, leaves, async |it| it.get_many(["key", "absent"]).await);
    check(node, leaves, async |it| it.list("list").range(..).await);
    check(node, leaves, async |it| Table::<u8, u8>::in_keyspace("space").get(it, 1).await);
    check(node, leaves, async |it| Table::<u8, u8>::in_keyspace("space").raw_key(it, 1).await);
    check(node, leaves, async |it| it.scan(Cursor::START, "").await);
    check(node, leaves, async |it| it.subscribe("channel").await.map(drop));
    check(node, leaves, async |it| it.sync().await);
    check(node, leaves, async |it| it.stats().await);
    check(node, leaves, async |it| it.health().await);
    check(node, leaves, async |it| it.metrics().await);
    // A load that is dropped must not keep the next one waiting.
    check(node, leaves, async |it| {
        it.get_or_try_insert_with("new", Expiry::Never, async { Ok(vec![]) }).await
    });
    assert_eq!(block_on(node.handle().publish("channel", "")), Ok(0));
}

#[test]
#[ignore = "slow"]
fn other_calls_take_effect_as_a_whole() {
    let directory = tempfile::tempdir().unwrap();
    let node = &open(&directory);
    let leaves = Leaves::AllOrNothing;
    check(node, leaves, async |it| it.set("key", "2").await);
    check(node, leaves, async |it| it.set_with("key", "2", SetOptions::default()).await);
    check(node, leaves, async |it| it.take("key").await);
    check(node, leaves, async |it| it.list("list").push_all(Back, ["c", "d"]).await);
    check(node, leaves, async |it| it.list("list").move_to(Back, "other", Back).await);
    check(node, leaves, async |it| {
        it.enqueued().list("list").move_to(Back, "other", Back).await?.await
    });
    check(node, leaves, async |it| it.enqueued().set("key", "2").await?.await);
    check(node, leaves, async |it| it.update_with("key", |_| (Update::Delete, ())).await);
    check(node, leaves, async |it| it.once("id").increment("key", 1).await);
    check(node, leaves, async |it| it.run_on(["key"], |shard| shard.delete("key")).await);
    check(node, leaves, async |it| {
        it.spawn_on("key", async |it| it.delete("key").await).await?.await
    });
    check(node, leaves, async |it| it.clear().await);
    check(node, leaves, async |it| {
        it.transaction(async |tx| tx.delete("key").await.and(tx.delete("list").await)).await
    });
}

#[test]
fn cancelled_ack_removes_or_releases_the_job() {
    let node = Node::on_one_core();
    let store = node.handle();
    let queue = node.blocking().queue("queue").with_timeout(Duration::MAX);
    let queue = queue.with_backoff(Duration::ZERO..=Duration::ZERO);
    for (poll_count, is_early) in (0..3).flat_map(|it| [(it, true), (it, false)]) {
        queue.push("a").unwrap();
        interrupt(&store, queue.claim().unwrap().ack(), poll_count, is_early);
        let again = queue.try_claim().unwrap().map(|job| block_on(job.ack()));
        assert_eq!((again.is_some(), queue.counts().unwrap().total), (poll_count == 0, 0));
    }
}

#[test]
fn cancelled_scan_loses_no_key() {
    let node = Node::open(builder(SHAPES[0]).shared_reads(false));
    let store = node.handle();
    (0..100).for_each(|key| store.blocking().set(format!("{key}"), "").unwrap());
    let (mut entries, mut count) = (store.keys().entries(), 0);
    for poll_count in [1, 1, 2, 3, 20].into_iter().cycle() {
        match interrupt(&store, entries.next(), poll_count, count % 2 == 0).map(Result::unwrap) {
            Some(Some(_)) => count += 1,
            Some(None) => break,
            None => {}
        }
    }
    assert_eq!(count, 100);
}
