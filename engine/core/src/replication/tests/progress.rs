//! Tests of slow leaders and replicas, and of how they are reported.

use super::*;
use crate::machine::Submission;
use crate::machine::stalls::Awaited;

#[test]
fn request_without_a_reply_is_reported() {
    let mut trio = Trio::new();
    let tag = trio.tag([2, 1, 3]);
    trio.cores.iter_mut().flat_map(|it| it.shards.views()).for_each(|it| it.set_step_work(1));
    let line = format!("GRIDKV BLOCK {tag} multi{}", format!(" 2 INCR {tag}").repeat(700));
    trio.run(Level::Linearizable, &[line]);
    for (seconds, expected) in [(9, None), (3, Some(Awaited::Leader)), (60, None)] {
        (0..50 * seconds).for_each(|_| trio.advance(20));
        let stalls = trio.cores[0].stalls();
        assert_eq!(stalls.oldest.map(|it| it.awaited), expected, "{}", trio.replies);
        assert!(expected.is_none() || stalls.is_working, "a restart would not help");
    }
    assert!(trio.replies.ends_with(":700\r\n"), "{}", trio.replies);
}

#[test]
fn leader_announces_reading_a_long_value() {
    let mut trio = Trio::new();
    (1..=3).for_each(|node| trio.store(node, Some(&vec![0; 20 << 20])));
    trio.call("INCR {k}a");
    let token = token_key().token(b"k");
    let leader = trio.cores.iter().position(|it| it.replication.as_ref().unwrap().leads(token));
    let origin = (leader.unwrap() + 1) % 3;
    let (command, args) = parse("STRLEN k");
    let header = RequestHeader { level: Level::Linearizable, ..header(command, b"k") };
    let reply_to = ReplyTo::Client(ReplyPosition { connection: 0, sequence: 0 });
    trio.cores[origin].submit(Submission::Key { header, args: &args, reply_to });
    // The leader is silent from its second iteration on.
    trio.advance(1);
    trio.frozen = Some(origin as u16 + 1);
    (0..15).for_each(|_| trio.advance(100));
    let origin = trio.cores[origin].replication.as_ref().unwrap();
    assert_eq!((origin.hosts.request_count, origin.coordinator.stats().retries), (1, 0));
}

#[test]
fn series_of_timeouts_is_reported() {
    let mut trio = Trio::new();
    for (frozen, seconds, is_reported) in [
        (Some(2), 8, false),
        (None, 9, false),
        (Some(2), 8, false),
        (Some(2), 7, true),
        (None, 9, false),
    ] {
        trio.frozen = frozen;
        for _ in 0..seconds {
            trio.run(Level::All, &["GET k"]);
            (0..10).for_each(|_| trio.advance(100));
        }
        assert_eq!(trio.cores[0].stalls().timing_out_for.is_some(), is_reported, "{seconds}");
    }
}

#[test]
#[ignore = "slow"]
fn evictions_wait_for_slow_leaders() {
    let mut trio = Trio::new();
    let writes: Vec<_> = (0..10_000).map(|it| format!("SET {it} v")).collect();
    trio.run(Level::All, &writes);
    (0..100).for_each(|_| trio.advance(1));
    trio.is_lost = |_, _, _| true;
    for shard in trio.cores[0].shards.iter_mut() {
        shard.set_memory_limit(Some(1), gridkv_storage::Eviction::Lru);
    }
    (0..20).for_each(|_| trio.advance(1));
    let count = trio.cores[0].replication.as_ref().unwrap().request_count();
    assert!((1..1_000).contains(&count), "{count} evictions are in flight");
}

/// The shortage ends before catch-up, whose rejection would have the same effect.
#[test]
fn dropped_batch_starts_a_comparison() {
    let mut trio = Trio::new();
    let tag = trio.tag([1, 2, 3]);
    for limit in [None, Some(1), None] {
        for shard in trio.cores[2].shards.iter_mut() {
            shard.set_memory_limit(limit, gridkv_storage::Eviction::Refuse);
        }
        trio.call(&format!("APPEND {tag} {}", "v".repeat(1_000)));
    }
    (0..20).for_each(|_| trio.advance(100));
    assert_eq!(gridkv_cluster::probe::take().get("dropped writes are fetched"), Some(&1));
}
