//! A promise survives every change to the files that contain it.

use super::*;
use crate::disk::SyncMethod;

const PROMISED: Version = contract::version(u64::MAX >> 1);

fn overwrite(fx: &mut Fixture) {
    for number in 0..2_000_u64 {
        fx.set(&(number % 100).to_be_bytes(), &[number as u8; 1_000]);
        fx.tick();
    }
    fx.commit();
}

/// Creates a store whose promise exists only in headers, because the file with its record was
/// recycled.
fn promise_in_headers_only() -> (Fixture, SimulatedDisk) {
    let (mut fx, disk) = Fixture::new(1);
    fx.set(b"first", b"v");
    fx.store.promise(PROMISED).unwrap();
    let file = fx.location_of(b"first").0;
    let id = fx.store.log.file(file).id;
    fx.commit();
    overwrite(&mut fx);
    fx.run_until_idle(&disk);
    assert!(fx.store.log.files[file.0 as usize].is_none_or(|file| file.id != id));
    (fx, disk)
}

#[test]
fn promise_survives_crashes_compaction_and_stops() {
    let (mut fx, disk) = promise_in_headers_only();
    for round in 0..6 {
        if round % 2 == 0 {
            fx.store.close();
        }
        fx = fx.crash(&disk);
        assert_eq!(fx.recovered.has_checkpoint, round % 2 == 0);
        assert_eq!(fx.store.promised(), PROMISED);
        assert!(fx.store.version_max() < PROMISED);
        overwrite(&mut fx);
        fx.run_until_idle(&disk);
    }
}

/// Returns the promise of a store that is restored from a snapshot.
fn snapshot_promise(fx: &mut Fixture, disk: &SimulatedDisk) -> Version {
    fx.store.pin();
    fx.roll();
    fx.commit();
    fx.run_until_idle(disk);
    let (names, copy) = (fx.store.closed_segments().unwrap(), SimulatedDisk::new(2, Faults::NONE));
    for (file, _) in disk.files() {
        if names.contains(&disk.name(file)) {
            copy.put(file, disk.bytes(file).unwrap());
        }
    }
    fx.store.unpin();
    Fixture::open(copy, small_options()).store.promised()
}

#[test]
fn snapshot_files_contain_the_promise() {
    let (mut fx, disk) = promise_in_headers_only();
    assert_eq!(snapshot_promise(&mut fx, &disk), PROMISED);
}

/// Covers the case where the next file was prepared before the promise, and the file with the
/// promise record is gone.
#[test]
fn snapshot_carries_the_latest_promise() {
    for count in (0..160).step_by(10) {
        let (mut fx, disk) = Fixture::new(count);
        (0..20).for_each(|_| fx.set(b"key", &[7; 1_000]));
        fx.run_until_idle(&disk);
        fx.store.promise(PROMISED).unwrap();
        (0..count).for_each(|_| fx.set(b"key", &[7; 1_000]));
        fx.run_until_idle(&disk);
        assert_eq!(snapshot_promise(&mut fx, &disk), PROMISED, "after {count} writes");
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
    restore(&[from], RestoreWindow::up_to(cut), &to, SyncMethod::Dsync).unwrap();
    for index in 0..3 {
        assert_eq!(open_shard(&to, index).promised(), PROMISED);
    }
}
