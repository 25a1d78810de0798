//! Failing and full disks: acknowledged writes survive, rejected writes are reported, and reads
//! continue.

use super::*;

/// Number of event loop iterations that the store is given to react.
const TICKS: usize = 2_000;
/// Maximum number of attempts for a write that has to wait.
const TRIES_MAX: usize = 20_000;

/// Returns the counts of all operations that modify a disk.
fn write_counts(disk: &SimulatedDisk) -> [u64; 5] {
    let it = disk.counts();
    [it.write_count, it.durable_write_count, it.sync_count, it.create_count, it.delete_count]
}

fn check_after_failure(durability: Durability, faults: Faults) {
    let disk = SimulatedDisk::new(1, Faults::NONE);
    let mut rig = Rig::open(disk.clone(), Setup { durability, ..small() });
    let mut model = BTreeMap::new();
    for number in 0..100_u32 {
        rig.set(&number.to_be_bytes(), &[7; 1_000]);
        model.insert(number.to_be_bytes().to_vec(), vec![7; 1_000]);
    }
    rig.store.request_commit();
    rig.commit();
    rig.settle(&disk);

    disk.set_faults(faults);
    rig.set(b"staged", b"not acknowledged");
    rig.store.request_commit();
    (0..TICKS).for_each(|_| rig.turn());
    assert!(rig.store.has_failed());
    assert!(rig.store.durable() < rig.store.appended());
    assert_eq!(rig.stats().failed_count, 1);
    let before = write_counts(&disk);

    disk.set_faults(Faults::NONE);
    assert!(matches!(rig.write(b"later", Some(b"x"), None), Err(Error::LogFailed)));
    assert!(matches!(rig.write(&[0; 4], None, None), Err(Error::LogFailed)));
    assert_eq!(rig.read(b"staged").unwrap().unwrap(), b"not acknowledged");
    model.iter().for_each(|(key, value)| assert_eq!(&rig.read(key).unwrap().unwrap(), value));
    rig.store.request_commit();
    (0..TICKS).for_each(|_| rig.turn_after(Duration::from_millis(10)));
    rig.store.close();
    assert_eq!(write_counts(&disk), before, "nothing is written after a failure");
    assert!(rig.store.durable() < rig.store.appended());

    let mut rig = rig.crash(&disk);
    for (key, value) in &model {
        assert_eq!(&rig.read(key).unwrap().unwrap(), value);
    }
    rig.set(b"later", b"x");
    rig.store.request_commit();
    rig.commit();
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
fn fill_up(rig: &mut Rig, model: &mut Model) -> u32 {
    fill_up_with(rig, model, 1_000)
}

fn fill_up_with(rig: &mut Rig, model: &mut Model, value_len: usize) -> u32 {
    for number in 0_u32.. {
        let key = number.to_be_bytes();
        match rig.write(&key, Some(&vec![7; value_len]), None) {
            Ok(_) => drop(model.insert(key.to_vec(), vec![7; value_len])),
            Err(Error::Busy(ticket)) => rig.wait_for(ticket).unwrap(),
            Err(Error::DiskFull) => return number,
            Err(error) => panic!("{error}"),
        }
        rig.turn();
    }
    unreachable!("the disk is bounded")
}

fn full(segments: u64) -> Faults {
    let capacity_bytes = Some(segments * u64::from(SEGMENT_BYTES));
    Faults { capacity_bytes, ..Faults::NONE }
}

#[test]
fn full_disk_takes_deletions_and_recovers() {
    let (mut rig, disk) = Rig::new(2);
    let mut model = BTreeMap::new();
    disk.set_faults(full(6));
    let count = fill_up(&mut rig, &mut model);
    assert!(count > 140, "{count} keys");
    assert_eq!(rig.stats().full_count, 1);
    for number in 0..10_u32 {
        rig.delete(&number.to_be_bytes());
        model.remove(&number.to_be_bytes()[..]);
    }
    assert!(matches!(rig.write(b"new", Some(&[7; 1_000]), None), Err(Error::DiskFull)));
    rig.commit();
    rig.assert_holds(&model);

    disk.set_faults(Faults::NONE);
    rig.turn_after(Duration::from_secs(1));
    (0..100).for_each(|_| rig.turn());
    assert_eq!(rig.stats().full_count, 0);
    rig.set(b"new", b"value");
    model.insert(b"new".to_vec(), b"value".to_vec());
    rig.commit();
    let mut rig = rig.crash(&disk);
    rig.assert_holds(&model);
}

/// Repairs may use about one file more than client writes, which can never use that file.
#[test]
fn full_replica_has_space_for_repairs() {
    let disk = SimulatedDisk::new(2, full(8));
    let (mut rig, mut model) = (Rig::open_keeping(disk.clone()), BTreeMap::new());
    fill_up(&mut rig, &mut model);
    let mut number = 1_u32 << 20;
    while number < (1 << 20) + SEGMENT_BYTES / 2_000 {
        let key = number.to_be_bytes();
        let mutation = Mutation::new(&key, Some(&[8; 1_000]), contract::version(number.into()));
        match rig.store.repair(contract::token_of(&key), &mutation, rig.now, Reserve::Repair) {
            Err(Error::Busy(ticket)) => rig.wait_for(ticket).unwrap(),
            result => {
                assert!(result.is_ok(), "{result:?}");
                model.insert(key.to_vec(), vec![8; 1_000]);
                number += 1;
            }
        }
    }
    rig.commit();
    assert_eq!(rig.write(b"new", Some(b"value"), None), Err(Error::DiskFull));

    disk.set_faults(Faults::NONE);
    (0..100).for_each(|_| rig.turn_after(Duration::from_millis(100)));
    rig.set(b"new", b"value");
    model.insert(b"new".to_vec(), b"value".to_vec());
    rig.commit();
    rig.crash(&disk).assert_holds(&model);
}

/// A failed file creation is not retried once the file is no longer needed.
#[test]
fn previously_full_log_becomes_idle() {
    let mut full_count = 0;
    for segment_count in 4..9 {
        let (mut rig, disk) = Rig::new(segment_count);
        let mut model = BTreeMap::new();
        disk.set_faults(full(segment_count));
        let count = fill_up(&mut rig, &mut model);
        for number in 0..count {
            full_count += rig.stats().full_count;
            delete(&mut rig, &number.to_be_bytes());
            (0..2_000).for_each(|_| rig.turn());
            rig.turn_after(Duration::from_secs(1));
            (0..2_000).for_each(|_| rig.turn());
            assert!(!rig.is_active(&disk), "after {number} of {count}: {:?}", rig.stats());
        }
    }
    assert!(full_count > 0, "it was full");
}

/// Deletes a key, waiting and retrying like a client. Returns false if the disk is full even for
/// deletions.
fn delete(rig: &mut Rig, key: &[u8]) -> bool {
    for _ in 0..TRIES_MAX {
        match rig.write(key, None, None) {
            Ok(_) => return true,
            Err(Error::Busy(ticket)) => rig.wait_for(ticket).unwrap(),
            // Crashes have left no segment with space for the live records of another.
            Err(Error::DiskFull) => return false,
            Err(error) => panic!("a deletion was refused: {error}"),
        }
    }
    panic!("a deletion waits for ever: {:?}", rig.stats());
}

/// Each restart uses another file until none can be created, and then resumes the last one.
#[test]
fn restarts_on_full_disk_reuse_last_file() {
    let disk = SimulatedDisk::new(7, Faults::NONE);
    let mut rig = Rig::open(disk.clone(), setup(4 * SEGMENT_BYTES, 0));
    let mut model = BTreeMap::new();
    disk.set_faults(full(4 * 5));
    fill_up(&mut rig, &mut model);
    for number in 0..8_u32 {
        let key = number.to_be_bytes();
        if rig.write(&key, None, None).is_ok() {
            model.remove(&key[..]);
        }
        rig.commit();
        rig = rig.crash(&disk);
        assert_eq!(rig.recovered.damages, []);
    }
    rig.assert_holds(&model);
}

/// Every deletion is eventually accepted, regardless of the number and size of the records.
#[test]
fn deletions_free_a_full_disk_across_crashes() {
    let mut stuck_count = 0;
    // One seed takes four times as long as a seed of the crash test.
    let seed_count = (crash::seed_count() / 5).min(200);
    for seed in 0..seed_count {
        let disk = SimulatedDisk::new(seed, Faults::NONE);
        let mut rig = Rig::open(disk.clone(), small());
        let mut rng = Rng::with_seed(seed);
        let mut model = BTreeMap::new();
        let mut segment_count = 5 + seed % 3;
        disk.set_faults(full(segment_count));
        let mut has_crashed = false;
        let value_len = [0, 8, 1_000][rng.usize(..3)];
        let count = fill_up_with(&mut rig, &mut model, value_len);
        let crash_every = rng.usize(5..500);
        let mut keys: Vec<u32> = (0..count).collect();
        rng.shuffle(&mut keys);
        for (number, key) in keys.into_iter().enumerate() {
            while !delete(&mut rig, &key.to_be_bytes()) {
                assert!(has_crashed, "seed {seed}: only crashes exhaust compaction's reserve");
                stuck_count += 1;
                segment_count += 1;
                disk.set_faults(full(segment_count));
                rig.turn_after(Duration::from_secs(1));
            }
            model.remove(&key.to_be_bytes()[..]);
            rig.turn_after(Duration::from_millis(1));
            if number % crash_every == crash_every - 1 {
                rig.commit();
                disk.crash();
                has_crashed = true;
                rig = rig.reopen(disk.clone());
                assert_eq!(rig.recovered.damages, [], "seed {seed}");
            }
        }
        rig.commit();
        rig.settle(&disk);
        rig.assert_holds(&model);
        let refill_count = fill_up_with(&mut rig, &mut model, value_len);
        assert!(refill_count * 4 > count, "seed {seed}: {refill_count} keys, and {count} at first");
    }
    // This happens in eight of 1,500 seeds.
    assert!(stuck_count < 4, "{stuck_count} times");
}

#[test]
fn failed_read_does_not_fail_the_next() {
    let (mut rig, disk) = Rig::new(4);
    for number in 0..100_u32 {
        rig.set(&number.to_be_bytes(), &[7; 1_000]);
    }
    rig.commit();
    rig.settle(&disk);
    let key = 3_u32.to_be_bytes();
    let (file, offset) = rig.location_of(&key);
    disk.set_faults(Faults { read_failure: 1.0, ..Faults::NONE });
    let error = rig.read(&key).unwrap_err();
    let ReadError::Disk { file: name, offset: at, .. } = error else { panic!("{error}") };
    assert_eq!((name, at), (format!("{:010}.log", file.0), offset));
    assert!(rig.store.load_now(contract::token_of(&key), &key).is_err());
    assert_eq!((rig.stats().read_error_count, rig.stats().damaged_count), (2, 0));
    disk.set_faults(Faults::NONE);
    assert_eq!(rig.read(&key).unwrap(), Some(vec![7; 1_000]));
    assert!(!rig.store.has_failed());
}

#[test]
fn freed_space_wakes_the_waiters() {
    let (mut rig, _) = Rig::new(5);
    let mut waited = 0;
    for number in 0..1_000_u32 {
        match rig.write(&number.to_be_bytes(), Some(&[7; 1_000]), None) {
            Ok(_) => {}
            Err(Error::Busy(ticket)) => {
                rig.wait_for(ticket).unwrap();
                waited += 1;
            }
            Err(error) => panic!("{error}"),
        }
    }
    assert!(waited > 5, "it waited {waited} times");
}

#[test]
fn failed_log_wakes_the_waiters() {
    let disk = SimulatedDisk::new(6, Faults::NONE);
    let mut rig = Rig::open(disk.clone(), setup(32 << 20, 0));
    let ticket = (0_u32..).find_map(|number| {
        match rig.write(&number.to_be_bytes(), Some(&[7; 10_000]), None) {
            Ok(_) => None,
            Err(Error::Busy(ticket)) => Some(ticket),
            Err(error) => panic!("{error}"),
        }
    });
    disk.set_faults(Faults { sync_failure: 1.0, ..Faults::NONE });
    rig.wait_for(ticket.unwrap()).unwrap();
    assert!(matches!(rig.write(b"key", Some(b"value"), None), Err(Error::LogFailed)));
}
