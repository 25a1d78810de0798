//! Tests of transactions over two logs. Core 0 owns the key `b`, and core 1 owns `a`.

use std::collections::BTreeSet;
use std::io;

use gridkv_cluster::model::token::database::Database;
use gridkv_storage::Durability;
use gridkv_storage::backend::RecoveryPoint;
use gridkv_storage::disk::{Faults, SimulatedDisk};

use super::{NOW, Pair, core_with, parse, token_key};
use crate::exec::transaction::Transaction;
use crate::machine::Core;
use crate::machine::core_forwarding::Mail;
use crate::shard::{ShardOptions, Store};

pub(super) fn disks() -> [SimulatedDisk; 2] {
    [1, 2].map(|seed| SimulatedDisk::new(seed, Faults::NONE))
}

pub(super) fn pair_on(disks: &[SimulatedDisk; 2]) -> Pair {
    pair_with(disks, Durability::Commit)
}

fn pair_with(disks: &[SimulatedDisk; 2], durability: Durability) -> Pair {
    let options = ShardOptions { durability, ..ShardOptions::new(token_key(), 1 << 20) };
    let cores = [0, 1].map(|id| core_with(id, Some(&disks[id]), options.clone(), 1 << 20));
    Pair { cores, replies: Vec::new() }
}

fn store(pair: &mut Pair, id: usize) -> &mut Store {
    pair.cores[id].shards.by_index(id as u16).store()
}

/// Crashes, and recovers with at most `tick_count` ticks of the stores.
fn try_recover(disks: &[SimulatedDisk; 2], mut tick_count: usize) -> io::Result<Pair> {
    disks.iter().for_each(SimulatedDisk::crash);
    let mut pair = pair_on(disks);
    let all = [0, 1].map(|id| store(&mut pair, id).read_markers());
    let point = RecoveryPoint::of(&all);
    let run_disk = &mut || {
        tick_count = tick_count.checked_sub(1).ok_or(io::ErrorKind::Interrupted)?;
        Ok(NOW.at)
    };
    for (id, own) in all.iter().enumerate() {
        store(&mut pair, id).roll_back(point, own, run_disk)?;
    }
    for (id, own) in all.iter().enumerate() {
        if !store(&mut pair, id).retire_recovered(point, own, run_disk) {
            return Err(io::ErrorKind::Interrupted.into());
        }
    }
    for (id, own) in all.iter().enumerate() {
        store(&mut pair, id).resume_flushes()?;
        store(&mut pair, id).delete_lanes(own);
    }
    Ok(pair)
}

/// Crashes, also at each step of the recovery, and returns the replies to `lines`.
pub(super) fn after_crash(disks: &[SimulatedDisk; 2], lines: &[&str]) -> Vec<String> {
    let mut pair = (0..).find_map(|tick_count| try_recover(disks, tick_count).ok()).unwrap();
    pair.send_all(lines);
    pair.run_until_idle();
    while [0, 1].iter().any(|id| store(&mut pair, *id).shard.is_reclaiming()) {
        (0..2).for_each(|id| _ = pair.run_iteration(id));
    }
    assert!([0, 1].iter().all(|id| store(&mut pair, *id).shard.stats().hidden_count == 0));
    pair.replies
}

/// Exchanges mail until no lock is held, without a tick of any store.
fn exchange(pair: &mut Pair) {
    for id in (0..1_000).map(|it| it % 2) {
        pair.cores[id].budget().reset();
        pair.cores[id].advance_transactions();
        pair.deliver_mail(id);
    }
    assert!(!pair.cores.iter().any(|it| it.has_locks()));
}

/// Makes the log of one core durable.
fn sync(pair: &mut Pair, id: usize) {
    store(pair, id).sync_and_hold();
    store(pair, id).take_hold();
    (0..100).for_each(|_| _ = pair.cores[id].run_iteration(NOW));
}

/// Returns a node on which `a` was renamed to `b`, which only the log of `synced` has.
fn torn_rename(disks: &[SimulatedDisk; 2], durability: Durability, synced: usize) -> Pair {
    let mut pair = pair_with(disks, durability);
    pair.send("SET a old");
    pair.run_until_idle();
    (0..2).for_each(|id| sync(&mut pair, id));
    pair.exec(&["RENAME a b"]);
    exchange(&mut pair);
    pair.send_all(&["APPEND b er", "SET {a}2 later"]);
    exchange(&mut pair);
    sync(&mut pair, synced);
    exchange(&mut pair);
    pair
}

#[test]
fn crash_between_two_syncs_destroys_no_old_data() {
    let interval = Durability::Interval(std::time::Duration::from_secs(1));
    for durability in [Durability::Commit, interval, Durability::None] {
        for synced in 0..2 {
            let disks = disks();
            let pair = torn_rename(&disks, durability, synced);
            let is_acknowledged = pair.replies[1..].iter().any(|it| !it.is_empty());
            assert_eq!(is_acknowledged, durability != Durability::Commit);
            assert_eq!(
                after_crash(&disks, &["GET a", "GET b", "GET {a}2"]),
                ["$3 old", "$-1", "$-1"]
            );
        }
    }
}

#[test]
fn read_of_a_revocable_write_waits() {
    let disks = disks();
    let mut pair = torn_rename(&disks, Durability::Commit, 0);
    pair.send("GET b");
    assert_eq!(pair.replies[4], "");
    pair.run_until_idle();
    assert_eq!(pair.replies[1..], ["*1 +OK", ":5", "+OK", "$5 older"]);
    assert_eq!(after_crash(&disks, &["GET a", "GET b"]), ["$-1", "$5 older"]);
}

#[test]
fn durable_write_makes_the_other_log_sync() {
    let disks = disks();
    let mut pair = torn_rename(&disks, Durability::None, 0);
    pair.run_until_idle();
    assert_eq!(after_crash(&disks, &["GET a", "GET b"]), ["$-1", "$5 older"]);
}

#[test]
fn stopped_core_leaves_no_partial_transaction() {
    let disks = disks();
    let mut pair = torn_rename(&disks, Durability::Commit, 0);
    pair.cores[0].on_core_stopped(1);
    while pair.replies[2].is_empty() {
        pair.run_iteration(0);
    }
    assert!(pair.replies[2].contains("UNKNOWN"), "{}", pair.replies[2]);
    assert_eq!(after_crash(&disks, &["GET a", "GET b"]), ["$3 old", "$-1"]);
}

#[test]
fn transactions_on_two_logs_share_their_syncs() {
    let disks = disks();
    let mut pair = pair_on(&disks);
    (0..50).for_each(|_| pair.exec(&["INCR a", "INCR b"]));
    pair.run_until_idle();
    assert_eq!(pair.replies[49], "*2 :50 :50");
    let syncs = [0, 1].map(|id| store(&mut pair, id).shard.log_stats().unwrap().sync_count);
    // The first runs alone, and the others follow it.
    assert_eq!(syncs, [2, 2]);
}

/// A flush removes the markers of a shard, which the other then seems to lack.
#[test]
fn interrupted_flush_rolls_nothing_back() {
    for count in 0..40 {
        let disks = disks();
        let mut pair = pair_on(&disks);
        pair.exec(&["INCR a", "INCR b"]);
        pair.run_until_idle();
        pair.cores[0].flush(None, Box::new(drop));
        (0..count).for_each(|it| _ = pair.run_iteration(it % 2));
        sync(&mut pair, 1);
        let is_flushed = store(&mut pair, 0).shard.stats().key_count == 0;
        assert!(is_flushed || after_crash(&disks, &["GET b"]) == ["$1 1"], "{count}");
    }
}

#[test]
fn interrupted_flushdb_removes_all_or_nothing() {
    let mut outcomes = BTreeSet::new();
    for (count, synced) in (0..24).flat_map(|count| [(count, 0), (count, 1)]) {
        let disks = disks();
        let mut pair = pair_on(&disks);
        pair.send_all(&["SET a old", "SET b old"]);
        pair.run_until_idle();
        pair.cores[0].flush(Some(Database::ZERO), Box::new(drop));
        exchange(&mut pair);
        (0..count).for_each(|it| _ = pair.run_iteration(it % 2));
        sync(&mut pair, synced);
        outcomes.insert(after_crash(&disks, &["GET a", "GET b"]).join(" "));
    }
    assert_eq!(Vec::from_iter(outcomes), ["$-1 $-1", "$3 old $3 old"]);
}

#[test]
fn flushdb_outlasts_a_crash_before_its_sweep() {
    let disks = disks();
    let mut pair = pair_on(&disks);
    pair.send_all(&["SET a old", "SET b old"]);
    pair.run_until_idle();
    pair.cores.iter_mut().for_each(Core::stop_sweep);
    pair.cores[0].flush(Some(Database::ZERO), Box::new(drop));
    exchange(&mut pair);
    pair.send_all(&["GET a", "APPEND b new"]);
    assert_eq!(pair.replies[2], "", "a crash could still undo the flush");
    pair.run_until_idle();
    assert_eq!(pair.replies[2..], ["$-1", ":3"]);
    assert!(store(&mut pair, 1).shard.is_reclaiming());
    assert_eq!(after_crash(&disks, &["GET a", "GET b"]), ["$-1", "$3 new"]);
}

#[test]
fn failed_log_makes_its_partner_read_only() {
    let disks = disks();
    let mut pair = torn_rename(&disks, Durability::Commit, 0);
    disks[1].set_faults(Faults { write_failure: 1.0, ..Faults::NONE });
    pair.run_until_idle();
    pair.send("SET c 1");
    pair.run_until_idle();
    assert!(
        pair.replies[1..].iter().all(|it| it.contains("UNKNOWN") || it.contains("MISCONF")),
        "{:?}",
        pair.replies
    );
    disks[1].set_faults(Faults::NONE);
    // A write that has failed may still have reached the disk.
    let found = after_crash(&disks, &["GET a", "GET b"]);
    assert!(found == ["$3 old", "$-1"] || found == ["$-1", "$5 older"], "{found:?}");
}

#[test]
fn flush_lets_no_incomplete_transaction_stand() {
    let disks = disks();
    let mut pair = torn_rename(&disks, Durability::None, 0);
    pair.cores[0].flush(None, Box::new(drop));
    for id in (0..20).map(|it| it % 2) {
        pair.deliver_mail(id);
        pair.run_iteration(0);
    }
    assert_eq!(after_crash(&disks, &["GET a", "GET b"]), ["$3 old", "$-1"]);
}

#[test]
fn rollback_completes_on_a_full_disk() {
    let disks = disks();
    drop(torn_rename(&disks, Durability::None, 0));
    disks.iter().for_each(|it| it.set_faults(Faults { capacity_bytes: Some(0), ..Faults::NONE }));
    disks.iter().for_each(SimulatedDisk::crash);
    let mut pair = try_recover(&disks, 10_000).unwrap();
    pair.send_all(&["GET a", "GET b"]);
    pair.run_until_idle();
    assert_eq!(pair.replies, ["$3 old", "$-1"]);
}

/// Each core decides one of the transactions, and learns of the other afterwards.
#[test]
fn logs_have_transactions_in_the_same_order() {
    let mut pair = pair_on(&disks());
    pair.exec(&["INCR {a}1", "INCR {b}1"]);
    let mut other = Transaction::multi();
    for (command, args) in ["INCR {a}2", "INCR {b}2"].map(parse) {
        other.push(command, command, &args);
    }
    let slot = pair.next_slot();
    pair.cores[1].begin(other, slot);
    for _ in 0..4 {
        let mut mail = Vec::new();
        for core in &mut pair.cores {
            core.post(|to, it| {
                mail.push((to, it));
                None
            });
        }
        for (to, it) in mail {
            let Mail::Transactions(batch) = it else { unreachable!("there are no other requests") };
            pair.cores[to].on_transaction_batch(batch);
        }
    }
    exchange(&mut pair);
    let [one, other] = [(0, "{b}"), (1, "{a}")].map(|(id, tag)| {
        let store = store(&mut pair, id);
        let [first, second] = [1, 2].map(|it| {
            store.version_of(store.shard.key(format!("{tag}{it}").as_bytes())).unwrap().unwrap()
        });
        first < second
    });
    assert_eq!(one, other);
}

/// The deleted values are several times as large as the space that the log has left.
#[test]
#[ignore = "slow"]
fn rollback_needs_no_space_for_old_values() {
    let disks = disks();
    let mut pair = pair_with(&disks, Durability::None);
    let keys: Vec<_> = (0..20).map(|it| format!("{{b}}{it}")).chain(["a".to_owned()]).collect();
    for key in &keys {
        pair.send(&format!("SET {key} {}", "v".repeat(300_000)));
        pair.run_until_idle();
    }
    (0..2).for_each(|id| sync(&mut pair, id));
    pair.exec(&[&format!("DEL {}", keys.join(" "))]);
    exchange(&mut pair);
    sync(&mut pair, 0);
    assert_eq!(store(&mut pair, 0).shard.stats().key_count, 0);
    disks.iter().for_each(|it| it.set_faults(Faults { capacity_bytes: Some(0), ..Faults::NONE }));
    for _ in 0..2 {
        let mut pair = try_recover(&disks, 10_000).unwrap();
        keys.iter().for_each(|key| pair.send(&format!("STRLEN {key}")));
        pair.run_until_idle();
        assert_eq!(pair.replies, [":300000"; 21]);
    }
}

/// Other writes use all the space that they can get between the vote of core 0 and its commit.
#[test]
#[ignore = "slow"]
fn vote_keeps_its_space_on_a_filling_disk() {
    let disks = disks();
    let mut pair = pair_on(&disks);
    pair.send_all(&[&format!("SET a {}", "v".repeat(600_000)), "SET c 1"]);
    pair.run_until_idle();
    (0..2).for_each(|id| sync(&mut pair, id));
    disks[0].set_faults(Faults { capacity_bytes: Some(0), ..Faults::NONE });
    pair.exec(&["RENAME a b"]);
    for id in (0..1_000).map(|it| it % 2) {
        pair.cores[id].run_iteration(NOW);
        pair.deliver_mail(id);
        if store(&mut pair, 1).shard.stats().key_count == 0 {
            break;
        }
    }
    assert_eq!([0, 1].map(|id| store(&mut pair, id).shard.stats().key_count), [1, 0]);
    for number in 0..100 {
        pair.send(&format!("SETRANGE {{b}}{number} 49999 v"));
        (0..20).for_each(|_| _ = pair.cores[0].run_iteration(NOW));
    }
    pair.run_until_idle();
    assert_eq!(pair.replies[2], "*1 +OK");
    assert!(pair.replies.iter().any(|it| it.contains("DISKFULL")));
}
