//! Deleted and expired records in a store that keeps tombstones.

use super::*;
use crate::file::format::SegmentId;

fn replica(seed: u64) -> (Fixture, SimulatedDisk) {
    let disk = SimulatedDisk::new(seed, Faults::NONE);
    (Fixture::open_replica(disk.clone()), disk)
}

fn accepted_version(fx: &mut Fixture, key: &[u8]) -> Option<Version> {
    let accepted = fx.store.accepted(contract::token_of(key), key);
    accepted.version().ok().filter(|version| *version > Version::ZERO)
}

fn roll_and_commit(fx: &mut Fixture) {
    fx.roll();
    fx.commit();
}

/// Overwrites one key until compaction has recycled the file that holds `segment`.
fn churn_until_recycled(fx: &mut Fixture, disk: &SimulatedDisk, segment: SegmentId) {
    for round in 0..400 {
        fx.set(b"often", &[round as u8; 1_000]);
        fx.tick();
    }
    fx.commit();
    fx.run_until_idle(disk);
    assert!(fx.store.log.files.iter().flatten().all(|file| file.id != segment));
}

#[test]
fn expired_values_leave_the_disk() {
    const KEY_COUNT: u64 = 500;
    let (mut fx, disk) = replica(1);
    let expires_at = fx.now + Duration::from_secs(1);
    for number in 0..KEY_COUNT {
        fx.apply(&number.to_be_bytes(), Some(&[7; 2_000]), Some(expires_at));
        fx.tick();
    }
    fx.commit();
    let keys = (0..KEY_COUNT).map(u64::to_be_bytes);
    let versions: Vec<_> = keys.map(|key| accepted_version(&mut fx, &key).unwrap()).collect();
    fx.now = expires_at;
    while fx.store.collect_expired(1_000, fx.now) > 0 {}
    assert!(fx.stats().disk_bytes > 1 << 20);
    fx.run_until_idle(&disk);
    for is_reopened in [false, true] {
        let bound = KEY_COUNT * TOMBSTONE_BYTES * 3 / 2 + 6 * u64::from(SEGMENT_BYTES);
        let disk_bytes = fx.stats().disk_bytes;
        assert!(disk_bytes <= bound, "{disk_bytes} bytes, reopened: {is_reopened}");
        assert_eq!(fx.store.stats().tombstone_count, KEY_COUNT);
        for (key, version) in (0..KEY_COUNT).map(u64::to_be_bytes).zip(&versions) {
            let state = fx.store.accepted(contract::token_of(&key), &key);
            assert_eq!(state, Accepted::Expired(*version, expires_at));
        }
        fx = fx.crash(&disk);
        fx.run_until_idle(&disk);
    }
}

/// Creates a store in which a clear record shares a file with a newer tombstone.
fn cleared_with_a_tombstone() -> (Fixture, SimulatedDisk) {
    let (mut fx, disk) = replica(2);
    fx.set(b"cleared", b"v");
    fx.skip_version();
    fx.set(b"stays", &[7; 30_000]);
    roll_and_commit(&mut fx);
    fx.delete(b"deleted");
    fx.store.clear(contract::version(2)).unwrap();
    fx.commit();
    (fx, disk)
}

/// Cleared records stay cleared after the file with the clear record is recycled.
#[test]
fn flush_outlives_the_file_that_records_it() {
    for is_reopened in [false, true] {
        let (mut fx, disk) = cleared_with_a_tombstone();
        if is_reopened {
            fx = fx.crash(&disk);
        }
        roll_and_commit(&mut fx);
        let cleared_in = fx.location_of(b"deleted").0;
        let id = fx.store.log.file(cleared_in).id;
        fx.set(b"deleted", b"is back");
        fx.commit();
        churn_until_recycled(&mut fx, &disk, id);
        fx = fx.crash(&disk);
        assert_eq!(accepted_version(&mut fx, b"cleared"), None, "reopened before: {is_reopened}");
        assert_eq!(accepted_version(&mut fx, b"stays"), Some(contract::version(3)));
        assert_eq!(fx.store.floor(), contract::version(2));
    }
}

/// A deletion with a version above that of a later clear stays in effect.
#[test]
fn deletion_after_a_flush_persists() {
    let (mut fx, disk) = Fixture::new(3);
    fx.set(b"deleted", b"v");
    fx.set(b"stays", &[7; 30_000]);
    roll_and_commit(&mut fx);
    fx.set(b"often", b"v");
    fx.delete(b"deleted");
    fx.commit();
    let file = fx.location_of(b"often").0;
    let id = fx.store.log.file(file).id;
    roll_and_commit(&mut fx);
    // The clear comes from a node whose clock is behind.
    fx.store.clear(contract::version(0)).unwrap();
    churn_until_recycled(&mut fx, &disk, id);
    fx = fx.crash(&disk);
    assert_eq!(accepted_version(&mut fx, b"deleted"), None);
    assert!(accepted_version(&mut fx, b"stays").is_some());
}

/// A former cluster member is restarted standalone, and from then on keeps no tombstones.
#[test]
fn expired_record_keeps_shadowing_older_ones() {
    let (mut fx, disk) = replica(4);
    let expires_at = fx.now + Duration::from_secs(1);
    fx.set(b"ended", b"before");
    fx.set(b"stays", &[7; 30_000]);
    roll_and_commit(&mut fx);
    fx.apply(b"ended", None, Some(expires_at));
    for round in 0..40_u8 {
        fx.set(b"often", &[round; 1_000]);
    }
    roll_and_commit(&mut fx);
    let version = accepted_version(&mut fx, b"ended").unwrap();
    let token = contract::token_of(b"ended");
    assert_eq!(fx.store.accepted(token, b"ended"), Accepted::Expired(version, expires_at));
    let id = fx.store.log.file(fx.location_of(b"ended").0).id;
    disk.crash();
    let mut fx = Fixture::open(disk.clone(), small_options());
    for _ in 0..3 {
        assert_eq!(fx.store.peek(token, b"ended", fx.now), Lookup::Absent);
        fx.run_until_idle(&disk);
        fx = fx.crash(&disk);
    }
    let still_exists =
        fx.store.log.files.iter().flatten().any(|it| it.id == id && it.has_records());
    assert!(!still_exists, "the segment was compacted");
    assert_eq!(fx.store.peek(token, b"ended", fx.now), Lookup::Absent);
}

/// Regression test for standalone seed 0x248: a DEL found no key and replied immediately, and a
/// crash then undid the expiry.
#[test]
fn expired_key_is_pending_until_durable() {
    let (mut fx, _disk) = Fixture::new(1);
    fx.set(b"key", b"lasting");
    fx.commit();
    let expires_at = fx.now + Duration::from_millis(1);
    fx.apply(b"key", Some(b"lasting"), Some(expires_at));
    assert_eq!(fx.store.collect_expired(1 << 20, expires_at + Duration::from_secs(5)), 1);
    let token = contract::token_of(b"key");
    assert_eq!(fx.store.pending_position(token, b"key"), Some(fx.store.appended()));
    fx.commit();
    assert_eq!(fx.store.pending_position(token, b"key"), None);
}
