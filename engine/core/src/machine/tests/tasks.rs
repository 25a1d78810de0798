//! Tests of suspended transactions, and of their logs.

use std::assert_matches;
use std::time::Duration;

use gridkv_cluster::Now;
use gridkv_storage::disk::SimulatedDisk;

use super::recovery::{after_crash, disks, pair_on};
use super::{NOW, Pair};
use crate::account::RequestLimits;
use crate::account::working_memory::{Grant, OnShortage, WorkingLimits};
use crate::machine::stalls::Awaited;
use crate::shard::view::TaskLimits;

pub(super) fn probe_count(name: &str) -> u64 {
    gridkv_cluster::probe::take().into_iter().find(|it| it.0 == name).map_or(0, |it| it.1)
}

#[test]
fn one_shard_holds_no_lock_across_a_sync() {
    for is_cold in [false, true] {
        let disks = disks();
        let mut pair = pair_on(&disks);
        pair.send("SET a 0");
        pair.run_until_idle();
        if is_cold {
            disks.iter().for_each(SimulatedDisk::crash);
            pair = pair_on(&disks);
        }
        let sync_count = |pair: &Pair| {
            pair.cores[1].shards.iter().next().unwrap().log_stats().unwrap().sync_count
        };
        let before = sync_count(&pair);
        (0..50).for_each(|_| pair.exec(&["INCR a", "EXPIRE a 100"]));
        pair.run_until_idle();
        assert_eq!(pair.replies.last().unwrap(), "*2 :50 :1");
        assert!(sync_count(&pair) - before <= 3, "{}", sync_count(&pair) - before);
    }
}

/// Each script holds the key that the other finds.
#[test]
fn conflicting_scripts_start_over_at_most_once() {
    let mut pair = Pair::new(None);
    let script = "EVAL redis.call('incr',KEYS[1])return\tredis.call('incr',ARGV[1]) 1";
    for _ in 0..10 {
        pair.exec(&[&format!("{script} a b")]);
        pair.exec(&[&format!("{script} b a")]);
    }
    pair.run_until_idle();
    assert!((1..=20).contains(&probe_count("a transaction starts over")));
    pair.send_all(&["GET a", "GET b"]);
    pair.run_until_idle();
    assert_eq!(pair.replies[20..], ["$2 20", "$2 20"]);
}

#[test]
fn chain_of_undeclared_keys_runs_once() {
    let mut pair = Pair::new(None);
    (0..200).for_each(|it| pair.send(&format!("SET {it} {}", it + 1)));
    pair.run_until_idle();
    pair.exec(&["EVAL local\tk=0;for\ti=1,200\tdo\tk=redis.call('get',k)end;return\tk 0"]);
    pair.run_until_replied();
    assert_eq!((&*pair.replies[200], probe_count("a transaction starts over")), ("*1 $3 200", 0));
}

/// Sends a request, and runs the cores until its commit has paused.
fn pair_within_commit(disks: &[SimulatedDisk; 2], send: impl FnOnce(&mut Pair)) -> Pair {
    let mut pair = pair_on(disks);
    pair.send("SET b{b} old");
    pair.run_until_idle();
    for core in &mut pair.cores {
        core.shards.views().for_each(|view| view.set_step_work(8 << 10));
    }
    probe_count("");
    send(&mut pair);
    let has_paused = (0..400).any(|id| {
        pair.run_iteration(id % 2);
        probe_count("a commit pauses") > 0
    });
    assert!(has_paused);
    pair
}

#[test]
fn stepped_command_is_isolated_from_exclusive_scripts() {
    let disks = disks();
    let push = format!("RPUSH b{}", format!(" {}", "v".repeat(3_000)).repeat(100));
    let mut pair = pair_within_commit(&disks, |pair| pair.send(&push));
    pair.exec(&["EVAL redis.call('dbsize')return\tredis.call('llen','b') 0"]);
    pair.send_all(&["GET b{b}", "SET b{b} new"]);
    pair.run_until_idle();
    assert_eq!(pair.replies[1..], [":100", "*1 :100", "$3 old", "+OK"]);
}

#[test]
fn stepped_transaction_is_atomic_across_a_crash() {
    let sets = (0..20).flat_map(|it| ["a", "b"].map(|tag| format!("SET {{{tag}}}{it} v")));
    let sets: Vec<_> = sets.collect();
    let sets: Vec<_> = sets.iter().map(String::as_str).collect();
    let reads = ["GET {a}0", "GET {a}19", "GET {b}0", "GET {b}19"];
    for iteration_count in 0.. {
        let disks = disks();
        let mut pair = pair_within_commit(&disks, |pair| pair.exec(&sets));
        (0..iteration_count).for_each(|id| _ = pair.run_iteration(id % 2));
        let replies = after_crash(&disks, &reads);
        assert!(replies.iter().all(|it| *it == replies[0]), "{replies:?}");
        if !pair.replies[1].is_empty() {
            return assert_eq!(replies[0], "$1 v");
        }
    }
}

#[test]
fn tasks_wait_while_others_hold_much_memory() {
    for source in [
        "redis.call('setrange',KEYS[1],500000,'v')",
        "local\ts=string.rep('v',500000)",
        "local\ts='v';for\ti=1,19\tdo\ts=s..s\tend;",
    ] {
        let mut pair = Pair::new(None);
        let working =
            WorkingLimits { allowance_bytes: 20_000, pool_bytes: 0, read_bytes: usize::MAX };
        pair.cores[0].budget().limits().set(RequestLimits { working, ..RequestLimits::DEFAULT });
        // The key on the other core keeps each script from completing in one step.
        let script = format!("EVAL {source}redis.call('get','{{a}}'..KEYS[1]) 1");
        (0..5).for_each(|it| pair.exec(&[&format!("{script} {{b}}{it}")]));
        pair.run_until_idle();
        assert_eq!(probe_count("a request waits for memory"), 4, "{source}");
        assert_eq!(pair.replies, ["*1 $-1"; 5]);
    }
}

#[test]
fn exclusive_transaction_passes_the_tasks_it_stops() {
    let mut pair = Pair::new(None);
    let working = WorkingLimits { allowance_bytes: 1, pool_bytes: 0, read_bytes: usize::MAX };
    for core in &mut pair.cores {
        core.budget().limits().set(RequestLimits { working, ..RequestLimits::DEFAULT });
        for view in core.shards.views() {
            view.set_step_work(1);
            view.set_task_limits(TaskLimits { task_count: 2, permit_count: 1, permit_work: 0 });
        }
    }
    pair.exec(&["EVAL return\t#redis.call('keys','*') 0"]);
    pair.send(&format!("RPUSH a{}", format!(" {}", "v".repeat(3_000)).repeat(100)));
    pair.run_until_idle();
    assert_eq!(pair.replies, ["*1 :0", ":100"]);
}

/// Lets a millisecond pass in each iteration until a request has its reply. Returns the time then.
fn run_while_keys_expire(pair: &mut Pair, request: usize) -> gridkv_cluster::WallTime {
    let mut now = NOW.wall;
    for id in 0.. {
        now = now + Duration::from_millis(1);
        pair.cores[id % 2].shards.set_now(now);
        pair.cores[id % 2].collect_expired(Now::new(NOW.at, now), 1_000);
        pair.run_iteration(id % 2);
        if !pair.replies[request].is_empty() {
            break;
        }
    }
    now
}

/// The keys expire in the order of their numbers, faster than the script reads them.
#[test]
fn script_sees_one_time_for_expiry() {
    let mut pair = Pair::new(None);
    (1..=100).for_each(|it| pair.send(&format!("SET {it} v PX {}", 10 + it / 4)));
    pair.run_until_idle();
    let source = "local\ts=''for\ti=1,100\tdo\ts=s..redis.call('exists',i)end;return\ts";
    pair.exec(&[&format!("EVAL {source} 0")]);
    let now = run_while_keys_expire(&mut pair, 100);
    let found = pair.replies[100].rsplit(' ').next().unwrap().as_bytes();
    assert!(found.is_sorted() && (found[0], found[99]) == (b'0', b'1'), "{}", pair.replies[100]);
    assert_eq!(probe_count("a transaction starts over"), 1);
    pair.send("SET b v PX 5");
    pair.cores[0].shards.set_now(now + Duration::from_millis(3));
    pair.send("STRLEN b");
    assert_eq!(pair.replies[102], ":1");
}

#[test]
fn listings_see_one_time_for_expiry() {
    let mut pair = Pair::new(None);
    (1..=100).for_each(|it| pair.send(&format!("SET {it} v PX {}", 10 + it)));
    pair.run_until_idle();
    let source = "local\ts={}for\ti=1,20\tdo\ts[i]=#redis.call('keys','*')end;return\ts[1]-s[20]";
    pair.exec(&[&format!("EVAL {source} 0")]);
    run_while_keys_expire(&mut pair, 100);
    assert!(pair.replies[100].ends_with(":0"), "{}", pair.replies[100]);
}

/// A script that starts over stops the time for expiry. Each read begins after its key has expired.
#[test]
fn stopped_time_revives_no_key() {
    let (mut pair, mut now) = (Pair::new(None), NOW.wall);
    (1..=100).for_each(|it| pair.send(&format!("SET {it} v PX {}", 10 + it / 4)));
    (1..=400).for_each(|it| pair.send(&format!("SET other{it} v PX {it}")));
    pair.run_until_idle();
    let source = "local\ts=''for\ti=1,100\tdo\ts=s..redis.call('exists',i)end;return\ts";
    pair.exec(&[&format!("EVAL {source} 0")]);
    for id in 1..=400 {
        now = now + Duration::from_millis(1);
        pair.cores.iter_mut().for_each(|core| core.shards.set_now(now));
        pair.send(&format!("STRLEN other{id}"));
        pair.run_iteration(id % 2);
    }
    pair.run_until_idle();
    assert_eq!(probe_count("a transaction starts over"), 1);
    assert_eq!(pair.replies[501..], [":0"; 400]);
}

/// The key is removed without a lock, as by eviction, at each point of the script.
#[test]
fn dropped_value_is_read_repeatably() {
    for removed_at in 0..30 {
        let mut pair = Pair::new(None);
        pair.send_all(&["SET a v", "SET b v"]);
        pair.run_until_idle();
        for core in &pair.cores {
            let working = WorkingLimits { read_bytes: 0, ..RequestLimits::DEFAULT.working };
            core.budget().limits().set(RequestLimits { working, ..RequestLimits::DEFAULT });
        }
        let reads = ["a", "b", "a", "b", "a"].map(|it| format!("redis.call('strlen','{it}')"));
        pair.exec(&[&format!("EVAL return\t{} 0", reads.join(".."))]);
        (0..removed_at).for_each(|id| _ = pair.run_iteration(id % 2));
        let view = pair.cores[1].shards.views().next().unwrap();
        view.remove(view.key(b"a")).unwrap();
        pair.run_until_idle();
        let reply = &*pair.replies[2];
        assert_matches!(reply, "*1 $5 11111" | "*1 $5 01010", "{reply}");
    }
    assert!(probe_count("a transaction starts over") > 0);
}

/// Runs core 0 alone for these seconds. Returns what its oldest request waits for, if it seems deadlocked.
fn deadlock_after(pair: &mut Pair, seconds: std::ops::Range<u64>) -> Option<Awaited> {
    for second in seconds {
        pair.cores[0].run_iteration(Now::new(NOW.at + Duration::from_secs(second), NOW.wall));
    }
    let stalls = pair.cores[0].stalls();
    stalls.oldest.filter(|_| !stalls.is_working).map(|it| it.awaited)
}

#[test]
fn wait_for_a_lock_is_reported() {
    let mut pair = Pair::new(None);
    pair.exec(&["INCR a", "INCR b"]);
    pair.send("GET b");
    assert_eq!(deadlock_after(&mut pair, 0..10), None);
    assert_eq!(deadlock_after(&mut pair, 10..12), Some(Awaited::Lock));
    pair.run_until_idle();
    assert_eq!(deadlock_after(&mut pair, 12..13), None);
}

#[test]
fn wait_for_memory_is_reported() {
    let mut pair = Pair::new(None);
    let working = WorkingLimits { allowance_bytes: 1, pool_bytes: 0, read_bytes: usize::MAX };
    pair.cores[0].budget().limits().set(RequestLimits { working, ..RequestLimits::DEFAULT });
    let mut holder = Grant::default();
    assert!(holder.cover(100, OnShortage::Wait, pair.cores[0].budget()));
    pair.exec(&["INCR b"]);
    assert_eq!(deadlock_after(&mut pair, 0..15), Some(Awaited::Capacity));
    drop(holder);
    assert_eq!(deadlock_after(&mut pair, 15..20), None);
}
