//! Disks on which even overwrites run out of space, and disks shared by several WALs.

use super::*;

/// Returns the fault settings of a copy-on-write disk.
fn copy_on_write(capacity_bytes: Option<u64>) -> Faults {
    Faults { is_copy_on_write: true, capacity_bytes, ..Faults::NONE }
}

fn get(fx: &mut Fixture, key: &[u8]) -> Option<Vec<u8>> {
    fx.read(key).expect("reads need no free space")
}

#[test]
fn out_of_space_write_is_retried() {
    for seed in 0..20 {
        let disk = SimulatedDisk::new(seed, copy_on_write(None));
        let mut fx = Fixture::open(disk.clone(), small_options());
        fx.set(b"before", b"1");
        fx.commit();
        disk.set_faults(copy_on_write(Some(0)));
        assert!(fx.write(b"late", Some(b"2"), None).is_ok());
        while !fx.store.is_blocked() {
            fx.tick();
        }
        for value in [Some(&b"3"[..]), None] {
            assert_eq!(fx.write(b"before", value, None), Err(Error::DiskFull));
        }
        (0..20).for_each(|_| fx.tick_after(Duration::from_millis(100)));
        assert!(fx.store.is_blocked() && !fx.store.has_failed());
        assert_eq!(fx.stats().full_count, 1);
        assert_eq!(get(&mut fx, b"before"), Some(b"1".to_vec()));
        disk.set_faults(copy_on_write(None));
        fx.commit();
        (0..20).for_each(|_| fx.tick_after(Duration::from_millis(100)));
        assert_eq!((fx.store.is_blocked(), fx.stats().full_count), (false, 0));
        fx.set(b"after", b"3");
        fx.commit();
        let mut fx = fx.crash(&disk);
        assert_eq!(fx.recovered.damages, []);
        for (key, value) in [(&b"before"[..], b"1"), (b"late", b"2"), (b"after", b"3")] {
            assert_eq!(get(&mut fx, key), Some(value.to_vec()), "seed {seed}");
        }
    }
}

/// Every kind of WAL write occasionally runs out of space: headers, tables of contents, commits,
/// and marking files as free.
#[test]
#[ignore = "slow"]
fn intermittently_full_disk_loses_nothing() {
    for seed in 0..20 {
        let disk = SimulatedDisk::new(seed, copy_on_write(None));
        let mut fx = Fixture::open(disk.clone(), small_options());
        let mut model = BTreeMap::new();
        for number in 0..2_000 {
            if number % 40 == 0 {
                let is_full = number % 80 == 0;
                disk.set_faults(copy_on_write(is_full.then_some(0)));
                (0..20).for_each(|_| fx.tick_after(Duration::from_millis(50)));
            }
            let key = key(number * 7 % 300);
            let value = vec![number as u8; 400];
            if fx.write(&key, Some(&value), None).is_ok() {
                model.insert(key, value);
            }
            fx.tick();
        }
        disk.set_faults(copy_on_write(None));
        fx.commit();
        assert!(!fx.store.has_failed() && disk.counts().disk_full_count > 0);
        fx.assert_contents(&model);
        let mut fx = fx.crash(&disk);
        assert_eq!(fx.recovered.damages, []);
        fx.assert_contents(&model);
    }
}

/// If the store has only one file, deletions may use the space reserved for compaction.
#[test]
fn small_store_takes_deletions_after_a_start() {
    let (mut fx, disk) = Fixture::new(3);
    disk.set_faults(Faults { capacity_bytes: Some(0), ..Faults::NONE });
    let mut count = 0;
    while fx.write(&key(count), Some(&[1; 1_000]), None).is_ok() {
        fx.commit();
        count += 1;
    }
    assert!(count >= 2, "{count} writes");
    for number in 0..2 {
        fx.store.close();
        fx = fx.crash(&disk);
        assert_eq!(fx.write(&key(number), None, None), Ok(Applied::Won { replaced: true }));
        fx.commit();
    }
}

#[test]
fn store_starts_on_an_unwritable_disk() {
    let disk = SimulatedDisk::new(3, copy_on_write(None));
    let mut fx = Fixture::open(disk.clone(), small_options());
    (0..500).for_each(|number| fx.set(&key(number), &[1; 300]));
    fx.commit();
    for is_clean in [false, true] {
        if is_clean {
            fx.store.close();
        }
        disk.crash();
        disk.set_faults(copy_on_write(Some(0)));
        fx = fx.reopen(disk.clone());
        assert_eq!(get(&mut fx, &key(7)), Some(vec![1; 300]));
        assert_eq!(fx.write(b"new", Some(b"v"), None), Err(Error::DiskFull));
        disk.set_faults(copy_on_write(None));
        (0..20).for_each(|_| fx.tick_after(Duration::from_millis(100)));
        fx.set(b"new", b"v");
        fx.commit();
    }
    assert_eq!(fx.store.stats().key_count, 501);
}

/// A WAL that needs a file waits for space that another WAL of the node is about to release. Writes
/// are rejected only if no such space exists.
#[test]
fn write_waits_for_space_of_another_log() {
    let space = SharedSpace::default();
    let open =
        |seed| Fixture::with_options(seed, FileOptions { space: space.clone(), ..small_options() });
    let ((mut releasing, _), (mut waiting, disk)) = (open(1), open(2));
    (0..2_000).for_each(|number| releasing.set(&key(number), &[1; 300]));
    releasing.commit();
    releasing.store.clear(contract::version(5_000)).unwrap();
    releasing.commit();
    (0..50).for_each(|_| releasing.tick());
    disk.set_faults(Faults { capacity_bytes: Some(0), ..Faults::NONE });
    let mut number = 0;
    let ticket = loop {
        waiting.tick();
        number += 1;
        match waiting.write(&key(number), Some(&[2; 300]), None) {
            Ok(_) => {}
            Err(Error::Busy(ticket)) => break ticket,
            Err(error) => panic!("{error}, after {number} writes"),
        }
    };
    (0..50).for_each(|_| waiting.tick_after(Duration::from_millis(10)));
    assert_eq!(waiting.stats().full_count, 0);
    // The other WAL now releases its space quickly, and keeps little.
    (0..200).for_each(|_| releasing.tick_after(Duration::from_millis(10)));
    assert!(releasing.stats().segment_count <= 3, "{:?}", releasing.stats());
    disk.set_faults(Faults::NONE);
    waiting.wait_for(ticket).unwrap();
    waiting.set(b"new", b"v");
    disk.set_faults(Faults { capacity_bytes: Some(0), ..Faults::NONE });
    let rejected = loop {
        waiting.tick_after(Duration::from_millis(10));
        number += 1;
        match waiting.write(&key(number), Some(&[2; 300]), None) {
            Ok(_) | Err(Error::Busy(_)) => {}
            Err(error) => break error,
        }
    };
    assert_eq!(rejected, Error::DiskFull);
}

/// A store that waits for something else must not ask for a tick, or its core would spin.
#[test]
fn waiting_store_lets_its_core_sleep() {
    for seed in 0..crash::seed_count() / 25 {
        let mut rng = Rng::with_seed(seed);
        let (mut fx, disk) = Fixture::new(seed);
        let is_copy_on_write = rng.bool();
        for step in 0..60 {
            match rng.u8(..10) {
                0 => {
                    let capacity_bytes = [None, Some(0), Some(500_000)][rng.usize(..3)];
                    disk.set_faults(Faults { is_copy_on_write, capacity_bytes, ..Faults::NONE });
                }
                1 if fx.store.pin_count == 0 => fx.store.pin(),
                1 => fx.store.unpin(),
                2 => fx.store.set_revocable((rng.u8(..4) == 0).then_some(Revocable::ALL)),
                3 | 4 => fx.tick_after(Duration::from_millis(rng.u64(..3_000))),
                _ => {
                    let len_max = [100, 5_000, 30_000, 100_000][rng.usize(..4)];
                    for _ in 0..rng.u32(..30) {
                        let value = (rng.u8(..5) > 0).then(|| vec![1; rng.usize(..len_max)]);
                        // Rejected and waiting writes are part of the load.
                        let _ = fx.write(&key(rng.u32(..40)), value.as_deref(), None);
                        fx.tick();
                    }
                }
            }
            let is_idle = (0..10_000).any(|_| {
                fx.tick_after(Duration::from_nanos(1));
                !fx.is_active(&disk)
            });
            assert!(is_idle, "seed {seed}, step {step}: {:?}", fx.stats());
        }
    }
}

/// The snapshot may itself wait for the writer, in another shard.
#[test]
fn no_write_waits_for_pinned_files() {
    let (mut fx, disk) = Fixture::new(1);
    fx.store.pin();
    for number in 0..300_u32 {
        fx.set(b"key", &[number.to_le_bytes()[0]; 2 << 10]);
        fx.commit();
    }
    fx.store.trigger_compaction();
    fx.run_by_deadlines(&disk);
    assert!(fx.store.can_free() && !fx.store.can_reclaim());
    fx.store.unpin();
    assert!(fx.store.can_reclaim());
}
