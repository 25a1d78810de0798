//! Failing and full disks: acknowledged writes survive, rejected writes are reported, and reads
//! continue.

use std::assert_matches;

use super::*;

/// Number of event loop iterations that the store is given to react.
const TICKS: usize = 2_000;

/// Returns the counts of all operations that modify a disk.
fn write_counts(disk: &SimulatedDisk) -> [u64; 5] {
    let ops = disk.counts();
    [ops.write_count, ops.durable_write_count, ops.sync_count, ops.create_count, ops.delete_count]
}

fn check_after_failure(durability: Durability, faults: Faults) {
    let (mut fx, disk) = Fixture::with_options(1, FileOptions { durability, ..small_options() });
    let mut model = BTreeMap::new();
    for number in 0..100_u32 {
        fx.set(&number.to_be_bytes(), &[7; 1_000]);
        model.insert(number.to_be_bytes().to_vec(), vec![7; 1_000]);
    }
    fx.store.request_commit();
    fx.commit();
    fx.run_until_idle(&disk);

    disk.set_faults(faults);
    fx.set(b"staged", b"not acknowledged");
    fx.store.request_commit();
    (0..TICKS).for_each(|_| fx.tick());
    assert!(fx.store.has_failed());
    assert!(fx.store.durable() < fx.store.appended());
    assert_eq!(fx.stats().failed_count, 1);
    let before = write_counts(&disk);

    disk.set_faults(Faults::NONE);
    assert_matches!(fx.write(b"later", Some(b"x"), None), Err(Error::LogFailed));
    assert_matches!(fx.write(&[0; 4], None, None), Err(Error::LogFailed));
    assert_eq!(fx.read(b"staged").unwrap().unwrap(), b"not acknowledged");
    model.iter().for_each(|(key, value)| assert_eq!(&fx.read(key).unwrap().unwrap(), value));
    fx.store.request_commit();
    (0..TICKS).for_each(|_| fx.tick_after(Duration::from_millis(10)));
    fx.store.close();
    assert_eq!(write_counts(&disk), before, "nothing is written after a failure");
    assert!(fx.store.durable() < fx.store.appended());

    let mut fx = fx.crash(&disk);
    for (key, value) in &model {
        assert_eq!(&fx.read(key).unwrap().unwrap(), value);
    }
    fx.set(b"later", b"x");
    fx.store.request_commit();
    fx.commit();
}

#[test]
fn failed_write_makes_the_store_read_only() {
    check_after_failure(Durability::Commit, Faults { sync_failure: 1.0, ..Faults::NONE });
    check_after_failure(Durability::Commit, Faults { write_failure: 1.0, ..Faults::NONE });
}

#[test]
fn failed_sync_makes_the_store_read_only() {
    let durability = Durability::Interval(Duration::from_millis(5));
    check_after_failure(durability, Faults { sync_failure: 1.0, ..Faults::NONE });
    check_after_failure(Durability::None, Faults { sync_failure: 1.0, ..Faults::NONE });
}

/// Writes new keys until the disk is full, and returns their number.
fn fill_up(fx: &mut Fixture, model: &mut Model) -> u32 {
    fill_up_with(fx, model, 1_000)
}

fn fill_up_with(fx: &mut Fixture, model: &mut Model, value_len: usize) -> u32 {
    for number in 0_u32.. {
        let key = number.to_be_bytes();
        match fx.write(&key, Some(&vec![7; value_len]), None) {
            Ok(_) => drop(model.insert(key.to_vec(), vec![7; value_len])),
            Err(Error::Busy(ticket)) => fx.wait_for(ticket).unwrap(),
            Err(Error::DiskFull) => return number,
            Err(error) => panic!("{error}"),
        }
        fx.tick();
    }
    unreachable!("the disk is bounded")
}

fn capacity(segments: u64) -> Faults {
    let capacity_bytes = Some(segments * u64::from(SEGMENT_BYTES));
    Faults { capacity_bytes, ..Faults::NONE }
}

#[test]
fn full_disk_takes_deletions_and_recovers() {
    let (mut fx, disk) = Fixture::new(2);
    let mut model = BTreeMap::new();
    disk.set_faults(capacity(6));
    let count = fill_up(&mut fx, &mut model);
    assert!(count > 100, "{count} keys");
    assert_eq!(fx.stats().full_count, 1);
    for number in 0..10_u32 {
        fx.delete(&number.to_be_bytes());
        model.remove(&number.to_be_bytes()[..]);
    }
    assert_matches!(fx.write(b"new", Some(&[7; 1_000]), None), Err(Error::DiskFull));
    fx.commit();
    fx.assert_contents(&model);

    disk.set_faults(Faults::NONE);
    fx.tick_after(Duration::from_secs(1));
    (0..100).for_each(|_| fx.tick());
    assert_eq!(fx.stats().full_count, 0);
    fx.set(b"new", b"value");
    model.insert(b"new".to_vec(), b"value".to_vec());
    fx.commit();
    let mut fx = fx.crash(&disk);
    fx.assert_contents(&model);
}

/// Each file stays almost live, so that its copies need most of the reserve.
#[test]
fn full_disk_recovers_from_an_outage_of_reads() {
    for deletes_meanwhile in [false, true] {
        let (mut fx, disk) = Fixture::new(2);
        let mut model = BTreeMap::new();
        disk.set_faults(capacity(16));
        fill_up(&mut fx, &mut model);
        fx.commit();
        fx.config.cache_bytes_max = 0;
        let mut fx = fx.crash(&disk);
        disk.set_faults(Faults { read_failure: 1.0, ..capacity(16) });
        model.keys().for_each(|key| drop(fx.read(key)));
        assert!(fx.stats().damaged_file_count > 8);
        let doomed: Vec<_> = model.keys().step_by(8).cloned().collect();
        let mut delete_all = |fx: &mut Fixture| {
            for key in &doomed {
                if model.contains_key(key) && fx.write(key, None, None).is_ok() {
                    model.remove(key);
                }
                // A commit takes a whole block.
                fx.store.request_commit();
                (0..20).for_each(|_| fx.tick_after(Duration::from_millis(1)));
            }
        };
        if deletes_meanwhile {
            delete_all(&mut fx);
        }
        disk.set_faults(capacity(16));
        (0..3_000).for_each(|_| fx.tick_after(Duration::from_millis(10)));
        (0..2).for_each(|_| delete_all(&mut fx));
        (0..3_000).for_each(|_| fx.tick_after(Duration::from_millis(10)));
        fx.set(b"new", &[7; 1_000]);
        model.insert(b"new".to_vec(), vec![7; 1_000]);
        fx.commit();
        fx.assert_contents(&model);
        assert_eq!(fx.stats().damaged_file_count, 0);
    }
}

/// The copies of a file with a corrupt record do not free it.
#[test]
fn full_disk_recovers_beside_a_corrupt_record() {
    for corrupt_count in 1..=4 {
        let (mut fx, disk) = Fixture::new(2);
        let mut model = BTreeMap::new();
        disk.set_faults(capacity(16));
        let key_count = fill_up(&mut fx, &mut model);
        fx.commit();
        let mut files = Vec::new();
        for corrupt in (1..=corrupt_count).map(|it| (key_count * it / 8).to_be_bytes()) {
            let (file, offset) = fx.location_of(&corrupt);
            disk.flip_bit(file, offset + 500, 0);
            model.remove(&corrupt[..]);
            files.push(file);
        }
        // The corrupt files are the first that have garbage.
        let (first, rest): (Vec<_>, Vec<_>) =
            model.keys().cloned().partition(|key| files.contains(&fx.location_of(key).0));
        for (keys, step) in [(first, 3), (rest, 5)] {
            for key in keys.into_iter().step_by(step) {
                fx.delete(&key);
                model.remove(&key);
                // A commit takes a whole block.
                fx.commit();
            }
            fx.commit();
            (0..1_000).for_each(|_| fx.tick_after(Duration::from_millis(10)));
        }
        fx.set(b"new", &[7; 1_000]);
        model.iter().for_each(|(key, value)| assert_eq!(&fx.read(key).unwrap().unwrap(), value));
    }
}

/// Repairs may use over half a file more than client writes, which can never use that space.
#[test]
fn full_replica_has_space_for_repairs() {
    let disk = SimulatedDisk::new(2, capacity(8));
    let (mut fx, mut model) = (Fixture::open_replica(disk.clone()), BTreeMap::new());
    fill_up(&mut fx, &mut model);
    let mut number = 1_u32 << 20;
    while number < (1 << 20) + SEGMENT_BYTES / 2_000 {
        let key = number.to_be_bytes();
        let mutation = Mutation::new(&key, Some(&[8; 1_000]), contract::version(number.into()));
        match fx.store.repair(contract::token_of(&key), &mutation, fx.now, Reserve::Repair) {
            Err(Error::Busy(ticket)) => fx.wait_for(ticket).unwrap(),
            result => {
                assert!(result.is_ok(), "{result:?}");
                model.insert(key.to_vec(), vec![8; 1_000]);
                number += 1;
            }
        }
    }
    fx.commit();
    assert_eq!(fx.write(b"new", Some(b"value"), None), Err(Error::DiskFull));

    disk.set_faults(Faults::NONE);
    (0..100).for_each(|_| fx.tick_after(Duration::from_millis(100)));
    fx.set(b"new", b"value");
    model.insert(b"new".to_vec(), b"value".to_vec());
    fx.commit();
    fx.crash(&disk).assert_contents(&model);
}

#[test]
fn repairs_leave_space_for_consumers() {
    let mut fx = Fixture::open_replica(SimulatedDisk::new(2, capacity(8)));
    let key = fill_up(&mut fx, &mut BTreeMap::new());
    let version = contract::version(1 << 20);
    for key in (key..).map(u32::to_be_bytes) {
        let (token, missed) =
            (contract::token_of(&key), Mutation::new(&key, Some(&[8; 1_000]), version));
        if retry(&mut fx, |fx| fx.store.repair(token, &missed, fx.now, Reserve::Repair)).is_err() {
            retry(&mut fx, |fx| fx.store.admit_consumer(&[(token, missed)], fx.now)).unwrap();
            retry(&mut fx, |fx| fx.store.repair(token, &missed, fx.now, Reserve::Fetched)).unwrap();
            break;
        }
    }
}

/// A failed file creation is not retried once the file is no longer needed.
#[test]
#[ignore = "slow"]
fn previously_full_log_becomes_idle() {
    let mut full_count = 0;
    for segment_count in 4..9 {
        let (mut fx, disk) = Fixture::new(segment_count);
        let mut model = BTreeMap::new();
        disk.set_faults(capacity(segment_count));
        let count = fill_up(&mut fx, &mut model);
        for number in 0..count {
            full_count += fx.stats().full_count;
            fx.delete(&number.to_be_bytes());
            (0..2_000).for_each(|_| fx.tick());
            fx.tick_after(Duration::from_secs(1));
            // This is no multiple of the interval at which surplus files are removed.
            (0..2_500).for_each(|_| fx.tick());
            assert!(!fx.is_active(&disk), "after {number} of {count}: {:?}", fx.stats());
        }
    }
    assert!(full_count > 0, "it was full");
}

/// Each restart uses another file until none can be created, and then resumes the last one.
#[test]
fn restarts_on_full_disk_reuse_last_file() {
    let (mut fx, disk) = Fixture::with_options(7, file_options(4 * SEGMENT_BYTES, 0));
    let mut model = BTreeMap::new();
    disk.set_faults(capacity(4 * 5));
    fill_up(&mut fx, &mut model);
    for number in 0..8_u32 {
        let key = number.to_be_bytes();
        if fx.write(&key, None, None).is_ok() {
            model.remove(&key[..]);
        }
        fx.commit();
        fx = fx.crash(&disk);
        assert_eq!(fx.recovered.damages, []);
    }
    fx.assert_contents(&model);
}

/// Every deletion is eventually accepted, regardless of the number and size of the records.
#[test]
#[ignore = "slow"]
fn deletions_free_a_full_disk_across_crashes() {
    // One seed takes four times as long as a seed of the crash test.
    let seed_count = (crash::seed_count() / 5).min(200);
    for seed in 0..seed_count {
        let (mut fx, disk) = Fixture::new(seed);
        let mut rng = Rng::with_seed(seed);
        let mut model = BTreeMap::new();
        let segment_count = 5 + seed % 3;
        disk.set_faults(capacity(segment_count));
        let value_len = [0, 8, 1_000][rng.usize(..3)];
        let count = fill_up_with(&mut fx, &mut model, value_len);
        let crash_every = rng.usize(5..500);
        let mut keys: Vec<u32> = (0..count).collect();
        rng.shuffle(&mut keys);
        for (number, key) in keys.into_iter().enumerate() {
            fx.delete(&key.to_be_bytes());
            model.remove(&key.to_be_bytes()[..]);
            fx.tick_after(Duration::from_millis(1));
            if number % crash_every == crash_every - 1 {
                fx.commit();
                disk.crash();
                fx = fx.reopen(disk.clone());
                assert_eq!(fx.recovered.damages, [], "seed {seed}");
            }
        }
        fx.commit();
        fx.run_until_idle(&disk);
        fx.assert_contents(&model);
        let refill_count = fill_up_with(&mut fx, &mut model, value_len);
        assert!(refill_count * 4 > count, "seed {seed}: {refill_count} keys, and {count} at first");
    }
}

/// Small writes take whatever compaction frees, and each rejected one leaves a head on a replica.
#[test]
#[ignore = "slow"]
fn rejected_writes_leave_the_reserve() {
    for seed in 0..4 {
        let (disk, is_replica) = (SimulatedDisk::new(seed, capacity(20)), seed % 2 == 0);
        let mut fx = if is_replica {
            Fixture::open_replica(disk.clone())
        } else {
            Fixture::open(disk.clone(), small_options())
        };
        let mut model = BTreeMap::new();
        fill_up(&mut fx, &mut model);
        let large_keys: Vec<_> = model.keys().cloned().collect();
        for number in 0..2_000 {
            let slot = Slot::new(number).unwrap();
            while is_replica && let Err(error) = fx.store.put_head(slot.into(), Some(&[7; 100])) {
                fx.wait_if_busy(error);
            }
            if fx.write(&key(number.into()), Some(b"v"), None).is_ok() {
                model.insert(key(number.into()), b"v".to_vec());
            }
            fx.tick_after(Duration::from_millis(5));
            fx.commit();
            if u64::from(number) % (200 + seed) == 0 {
                fx = fx.crash(&disk);
            }
        }
        for key in large_keys {
            fx.delete(&key);
            fx.commit();
            model.remove(&key[..]);
        }
        fx.crash(&disk).assert_contents(&model);
    }
}

/// Scattered deletions of small records leave little to gain in any one file.
#[test]
#[ignore = "slow"]
fn scattered_deletions_free_a_large_store() {
    let (mut fx, disk) = Fixture::with_options(1, file_options(4 * SEGMENT_BYTES, 0));
    disk.set_faults(capacity(4 * 20));
    let mut model = BTreeMap::new();
    fill_up_with(&mut fx, &mut model, 200);
    let mut keys: Vec<_> = model.into_keys().collect();
    Rng::with_seed(1).shuffle(&mut keys);
    for keys in keys.chunks(50) {
        keys.iter().for_each(|key| fx.delete(key));
        fx.commit();
    }
    fx.run_until_idle(&disk);
    assert_eq!(fx.stats().full_count, 0);
}

#[test]
fn failed_read_does_not_fail_the_next() {
    let (mut fx, disk) = Fixture::new(4);
    for number in 0..100_u32 {
        fx.set(&number.to_be_bytes(), &[7; 1_000]);
    }
    fx.commit();
    fx.run_until_idle(&disk);
    let key = 3_u32.to_be_bytes();
    let (file, offset) = fx.location_of(&key);
    disk.set_faults(Faults { read_failure: 1.0, ..Faults::NONE });
    let error = fx.read(&key).unwrap_err();
    let ReadError::Disk { file: name, offset: at, .. } = error else { panic!("{error}") };
    assert_eq!((name, at), (format!("{:010}.log", file.0), offset));
    assert!(fx.store.load_blocking(contract::token_of(&key), &key).is_err());
    assert_eq!((fx.stats().read_error_count, fx.stats().damaged_count), (2, 0));
    assert_eq!(fx.stats().damaged_file_count, 1);
    disk.set_faults(Faults::NONE);
    assert_eq!(fx.read(&key).unwrap(), Some(vec![7; 1_000]));
    fx.run_until_idle(&disk);
    assert_eq!(fx.stats().damaged_file_count, 0, "compaction has replaced the file");
    assert!(!fx.store.has_failed());
}

#[test]
fn freed_space_wakes_the_waiters() {
    let (mut fx, _) = Fixture::new(5);
    let mut waited = 0;
    for number in 0..1_000_u32 {
        match fx.write(&number.to_be_bytes(), Some(&[7; 1_000]), None) {
            Ok(_) => {}
            Err(Error::Busy(ticket)) => {
                fx.wait_for(ticket).unwrap();
                waited += 1;
            }
            Err(error) => panic!("{error}"),
        }
    }
    assert!(waited > 5, "it waited {waited} times");
}

#[test]
fn failed_log_wakes_the_waiters() {
    let (mut fx, disk) = Fixture::with_options(6, file_options(32 << 20, 0));
    let ticket = (0_u32..).find_map(|number| {
        match fx.write(&number.to_be_bytes(), Some(&[7; 10_000]), None) {
            Ok(_) => None,
            Err(Error::Busy(ticket)) => Some(ticket),
            Err(error) => panic!("{error}"),
        }
    });
    disk.set_faults(Faults { sync_failure: 1.0, ..Faults::NONE });
    fx.wait_for(ticket.unwrap()).unwrap();
    // A new file may have woken the waiter before the sync failed.
    (0..200).for_each(|_| fx.tick());
    assert_matches!(fx.write(b"key", Some(b"value"), None), Err(Error::LogFailed));
}
