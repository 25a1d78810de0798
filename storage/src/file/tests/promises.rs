//! A promise survives every change to the files that contain it.

use super::*;
use crate::disk::SyncMethod;

const PROMISED: Version = contract::version(u64::MAX >> 1);

fn overwrite(rig: &mut Rig) {
    for number in 0..2_000_u64 {
        rig.set(&(number % 100).to_be_bytes(), &[number as u8; 1_000]);
        rig.turn();
    }
    rig.commit();
}

/// Creates a store whose promise exists only in headers, because the file with its record was
/// recycled.
fn promised_long_ago() -> (Rig, SimulatedDisk) {
    let (mut rig, disk) = Rig::new(1);
    rig.set(b"first", b"v");
    rig.store.promise(PROMISED).unwrap();
    let file = rig.location_of(b"first").0;
    let id = rig.store.log.file(file).id;
    rig.commit();
    overwrite(&mut rig);
    rig.settle(&disk);
    assert!(rig.store.log.files[file.0 as usize].is_none_or(|file| file.id != id));
    (rig, disk)
}

#[test]
fn promise_survives_crashes_compaction_and_stops() {
    let (mut rig, disk) = promised_long_ago();
    for round in 0..6 {
        if round % 2 == 0 {
            rig.store.close();
        }
        rig = rig.crash(&disk);
        assert_eq!(rig.recovered.has_checkpoint, round % 2 == 0);
        assert_eq!(rig.store.promised(), PROMISED);
        assert!(rig.store.version_max() < PROMISED);
        overwrite(&mut rig);
        rig.settle(&disk);
    }
}

/// Returns the promise of a store that is restored from a snapshot.
fn promised_by_a_snapshot(rig: &mut Rig, disk: &SimulatedDisk) -> Version {
    rig.store.pin();
    rig.roll();
    rig.commit();
    rig.settle(disk);
    let (names, copy) = (rig.store.record_files().unwrap(), SimulatedDisk::new(2, Faults::NONE));
    for (file, _) in disk.files() {
        if names.contains(&disk.name(file)) {
            copy.put(file, disk.bytes(file).unwrap());
        }
    }
    rig.store.unpin();
    Rig::open(copy, small()).store.promised()
}

#[test]
fn snapshot_files_contain_the_promise() {
    let (mut rig, disk) = promised_long_ago();
    assert_eq!(promised_by_a_snapshot(&mut rig, &disk), PROMISED);
}

/// Covers the case where the next file was prepared before the promise, and the file with the
/// promise record is gone.
#[test]
fn snapshot_carries_the_latest_promise() {
    for count in (0..160).step_by(10) {
        let (mut rig, disk) = Rig::new(count);
        (0..20).for_each(|_| rig.set(b"key", &[7; 1_000]));
        rig.settle(&disk);
        rig.store.promise(PROMISED).unwrap();
        (0..count).for_each(|_| rig.set(b"key", &[7; 1_000]));
        rig.settle(&disk);
        assert_eq!(promised_by_a_snapshot(&mut rig, &disk), PROMISED, "after {count} writes");
    }
}

#[test]
fn restored_directory_keeps_the_promises_of_all_shards() {
    let root = tempfile::tempdir().unwrap();
    let from = create_directory(&root.path().join("from"), 2);
    let to = create_directory(&root.path().join("to"), 3);
    for (index, through) in [(0, contract::version(5)), (1, PROMISED)] {
        let mut store = open_shard(&from, index);
        store.promise(through).unwrap();
        store.close();
    }
    let cut = gridkv_cluster::Timestamp(1);
    restore(&[from], Window::up_to(cut), &to, SyncMethod::Dsync).unwrap();
    for index in 0..3 {
        assert_eq!(open_shard(&to, index).promised(), PROMISED);
    }
}
