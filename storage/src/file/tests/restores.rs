//! Restores from the WALs of several members.

use std::collections::BTreeSet;

use gridkv_cluster::DatabaseZero;

use super::*;
use crate::disk::SyncMethod;
use crate::file::format::RECORD_HEADER_BYTES;
use crate::file::offline::slot_restore::{SlotSource, restore_slots};
use crate::file::{RestoreStats, RestoreTarget, RestoreWindow, ShardCopy, read_copies, restore};

/// One member missed a flush, and the others no longer have a record of it (seed 0x817d6).
#[test]
fn restore_omits_flushed_records() {
    let root = tempfile::tempdir().unwrap();
    let make = |name: &str| create_directory(&root.path().join(name), 1);
    let from = [make("late"), make("flushed")];
    let mut lagging = open_shard(&from[0], 0);
    for number in [1, 3] {
        let (key, version) = ([number as u8], contract::version(number));
        let mutation = Mutation::new(&key, Some(b"v"), version);
        lagging.apply(lagging.token_key.token(&key), &mutation, START).unwrap();
    }
    lagging.close();
    drop(lagging);
    let cut = contract::version(3).timestamp;
    for (flushed, key_count) in [(2, 1), (3, 0), (4, 2)] {
        let window = RestoreWindow::up_to(cut).after_flush(contract::version(flushed));
        let restored = restore(&from, window, &make(&flushed.to_string()), SyncMethod::Dsync);
        assert_eq!(restored.unwrap().key_count, key_count, "flush at {flushed}");
    }
}

/// One member missed a deletion. The other has two shards, and only the first contains wanted
/// slots.
#[test]
fn slot_restore_merges_only_selected_slots() {
    let root = tempfile::tempdir().unwrap();
    let make = |name: &str, shard_count| create_directory(&root.path().join(name), shard_count);
    let keys = (0..=u8::MAX).map(|byte| [byte]);
    let low: Vec<[u8; 1]> =
        keys.filter(|key| DatabaseZero::Sharded.slot(key).number() < 8_192).take(3).collect();
    let [deleted, kept, foreign] = &low[..] else { panic!("half of all keys are low") };
    let expires_at = START + Duration::from_secs(1);
    let from = [make("late", 1), make("current", 2)];
    for directory in &from {
        let mut shard = open_shard(directory, 0);
        let values = low.iter().map(|key| Mutation::new(key, Some(b"v"), contract::version(1)));
        let values = values.map(|value| value.with_expiry(Some(expires_at)));
        let deletion = Mutation::new(deleted, None, contract::version(2));
        for mutation in values.chain((directory.shard_count() == 2).then_some(deletion)) {
            shard.apply(shard.token_key.token(mutation.key), &mutation, START).unwrap();
        }
        shard.close();
    }
    let slots =
        &BTreeSet::from([DatabaseZero::Sharded.slot(deleted), DatabaseZero::Sharded.slot(kept)]);
    assert!(!slots.contains(&DatabaseZero::Sharded.slot(foreign)));
    let sources =
        from.each_ref().map(|snapshot| SlotSource { snapshot, slots, is_standalone: false });
    let fetch =
        |_, shard| if shard == 0 { Ok(Retention::Transient) } else { Err("not wanted".to_owned()) };
    let window = RestoreWindow::up_to(contract::version(2).timestamp);
    let to =
        RestoreTarget { directory: &make("new", 1), method: SyncMethod::Dsync, now: expires_at };
    let restored = restore_slots(&sources, &fetch, &|_| true, window, to);
    let RestoreStats { key_count, expired_count, missing_count, read_shard_count, .. } =
        restored.unwrap().0;
    assert_eq!((key_count, expired_count, missing_count, read_shard_count), (1, 1, 0, 2));
}

/// Another member may still have the deleted value, so a restore must not pass over the damage.
#[test]
fn corrupt_tombstone_is_reported() {
    let disk = SimulatedDisk::new(1, Faults::NONE);
    let mut fx = Fixture::open_replica(disk.clone());
    fx.delete(b"deleted");
    // Recovery itself notices damage in a segment that is not sealed.
    (0..200).for_each(|number| fx.set(&key(number), &[7; 1_000]));
    fx.commit();
    fx.run_until_idle(&disk);
    let (file, offset) = fx.location_of(b"deleted");
    drop(fx);
    let read = || {
        let (setup, options) = (small_options(), contract::options(Tombstones::Keep));
        let copies = [ShardCopy { disk: disk.clone(), setup, options }];
        let window = RestoreWindow::up_to(Timestamp(u64::MAX / 2));
        read_copies(&copies, window, &mut |_| {}).unwrap()
    };
    assert!(!read().has_damage());
    disk.flip_bit(file, offset + RECORD_HEADER_BYTES as u64, 0);
    assert!(read().has_damage());
}
