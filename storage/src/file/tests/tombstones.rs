//! Deleted and expired records in a store that keeps tombstones.

use super::*;
use crate::file::format::SegmentId;

fn keeping(seed: u64) -> (Rig, SimulatedDisk) {
    let disk = SimulatedDisk::new(seed, Faults::NONE);
    (Rig::open_keeping(disk.clone()), disk)
}

fn accepted(rig: &mut Rig, key: &[u8]) -> Option<Version> {
    let accepted = rig.store.accepted(contract::token_of(key), key);
    accepted.version().ok().filter(|version| *version > Version::ZERO)
}

fn roll(rig: &mut Rig) {
    rig.roll();
    rig.commit();
}

/// Overwrites one key until compaction has recycled the file that holds `segment`.
fn churn_until_recycled(rig: &mut Rig, disk: &SimulatedDisk, segment: SegmentId) {
    for round in 0..400 {
        rig.set(b"often", &[round as u8; 1_000]);
        rig.turn();
    }
    rig.commit();
    rig.settle(disk);
    assert!(rig.store.log.files.iter().flatten().all(|file| file.id != segment));
}

#[test]
fn expired_values_leave_the_disk() {
    const KEY_COUNT: u64 = 500;
    let (mut rig, disk) = keeping(1);
    let expires_at = rig.now + Duration::from_secs(1);
    for number in 0..KEY_COUNT {
        rig.apply(&number.to_be_bytes(), Some(&[7; 2_000]), Some(expires_at));
        rig.turn();
    }
    rig.commit();
    let keys = (0..KEY_COUNT).map(u64::to_be_bytes);
    let versions: Vec<_> = keys.map(|key| accepted(&mut rig, &key).unwrap()).collect();
    rig.now = expires_at;
    while rig.store.collect_expired(1_000, rig.now) > 0 {}
    assert!(rig.stats().disk_bytes > 1 << 20);
    rig.settle(&disk);
    for is_reopened in [false, true] {
        let bound = KEY_COUNT * TOMBSTONE_BYTES * 3 / 2 + 5 * u64::from(SEGMENT_BYTES);
        let disk_bytes = rig.stats().disk_bytes;
        assert!(disk_bytes <= bound, "{disk_bytes} bytes, reopened: {is_reopened}");
        assert_eq!(rig.store.stats().tombstone_count, KEY_COUNT);
        for (key, version) in (0..KEY_COUNT).map(u64::to_be_bytes).zip(&versions) {
            let state = rig.store.accepted(contract::token_of(&key), &key);
            assert_eq!(state, Accepted::Ended(*version, expires_at));
        }
        rig = rig.crash(&disk);
        rig.settle(&disk);
    }
}

/// Creates a store in which a clear record shares a file with a newer tombstone.
fn cleared_with_a_tombstone() -> (Rig, SimulatedDisk) {
    let (mut rig, disk) = keeping(2);
    rig.set(b"cleared", b"v");
    rig.skip_version();
    rig.set(b"stays", &[7; 30_000]);
    roll(&mut rig);
    rig.delete(b"deleted");
    rig.store.clear(contract::version(2)).unwrap();
    rig.commit();
    (rig, disk)
}

/// Cleared records stay cleared after the file with the clear record is recycled.
#[test]
fn flush_outlives_the_file_that_records_it() {
    for is_reopened in [false, true] {
        let (mut rig, disk) = cleared_with_a_tombstone();
        if is_reopened {
            rig = rig.crash(&disk);
        }
        roll(&mut rig);
        let cleared_in = rig.location_of(b"deleted").0;
        let id = rig.store.log.file(cleared_in).id;
        rig.set(b"deleted", b"is back");
        rig.commit();
        churn_until_recycled(&mut rig, &disk, id);
        rig = rig.crash(&disk);
        assert_eq!(accepted(&mut rig, b"cleared"), None, "reopened before: {is_reopened}");
        assert_eq!(accepted(&mut rig, b"stays"), Some(contract::version(3)));
        assert_eq!(rig.store.floor(), contract::version(2));
    }
}

/// A deletion with a version above that of a later clear stays in effect.
#[test]
fn deletion_after_a_flush_persists() {
    let (mut rig, disk) = Rig::new(3);
    rig.set(b"deleted", b"v");
    rig.set(b"stays", &[7; 30_000]);
    roll(&mut rig);
    rig.set(b"often", b"v");
    rig.delete(b"deleted");
    rig.commit();
    let file = rig.location_of(b"often").0;
    let id = rig.store.log.file(file).id;
    roll(&mut rig);
    // The clear comes from a node whose clock is behind.
    rig.store.clear(contract::version(0)).unwrap();
    churn_until_recycled(&mut rig, &disk, id);
    rig = rig.crash(&disk);
    assert_eq!(accepted(&mut rig, b"deleted"), None);
    assert!(accepted(&mut rig, b"stays").is_some());
}

/// A former cluster member is restarted standalone, and from then on keeps no tombstones.
#[test]
fn expired_record_keeps_covering_older_ones() {
    let (mut rig, disk) = keeping(4);
    let expires_at = rig.now + Duration::from_secs(1);
    rig.set(b"ended", b"before");
    rig.set(b"stays", &[7; 30_000]);
    roll(&mut rig);
    rig.apply(b"ended", None, Some(expires_at));
    for round in 0..40_u8 {
        rig.set(b"often", &[round; 1_000]);
    }
    roll(&mut rig);
    let version = accepted(&mut rig, b"ended").unwrap();
    let token = contract::token_of(b"ended");
    assert_eq!(rig.store.accepted(token, b"ended"), Accepted::Ended(version, expires_at));
    let id = rig.store.log.file(rig.location_of(b"ended").0).id;
    disk.crash();
    let mut rig = Rig::open(disk.clone(), small());
    for _ in 0..3 {
        assert_eq!(rig.store.peek(token, b"ended", rig.now), Lookup::Absent);
        rig.settle(&disk);
        rig = rig.crash(&disk);
    }
    let still_exists =
        rig.store.log.files.iter().flatten().any(|it| it.id == id && it.has_records());
    assert!(!still_exists, "the segment was compacted");
    assert_eq!(rig.store.peek(token, b"ended", rig.now), Lookup::Absent);
}

/// Regression test for standalone seed 0x248: a DEL found no key and replied immediately, and a
/// crash then undid the expiry.
#[test]
fn expired_key_is_unsettled_like_its_expiry() {
    let (mut rig, _disk) = Rig::new(1);
    rig.set(b"key", b"lasting");
    rig.commit();
    let expires_at = rig.now + Duration::from_millis(1);
    rig.apply(b"key", Some(b"lasting"), Some(expires_at));
    assert_eq!(rig.store.collect_expired(1 << 20, expires_at + Duration::from_secs(5)), 1);
    let token = contract::token_of(b"key");
    assert_eq!(rig.store.unsettled(token, b"key"), Some(rig.store.appended()));
    rig.commit();
    assert_eq!(rig.store.unsettled(token, b"key"), None);
}
