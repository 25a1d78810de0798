//! Disks on which even overwrites run out of space, and disks shared by several WALs.

use super::*;

/// Returns the fault settings of a copy-on-write disk.
fn copy_on_write(capacity_bytes: Option<u64>) -> Faults {
    Faults { is_copy_on_write: true, capacity_bytes, ..Faults::NONE }
}

fn get(rig: &mut Rig, key: &[u8]) -> Option<Vec<u8>> {
    rig.read(key).expect("reads need no free space")
}

#[test]
fn out_of_space_write_is_retried() {
    for seed in 0..20 {
        let disk = SimulatedDisk::new(seed, copy_on_write(None));
        let mut rig = Rig::open(disk.clone(), small());
        rig.set(b"before", b"1");
        rig.commit();
        disk.set_faults(copy_on_write(Some(0)));
        assert!(rig.write(b"late", Some(b"2"), None).is_ok());
        while !rig.store.is_blocked() {
            rig.turn();
        }
        for value in [Some(&b"3"[..]), None] {
            assert_eq!(rig.write(b"before", value, None), Err(Error::DiskFull));
        }
        (0..20).for_each(|_| rig.turn_after(Duration::from_millis(100)));
        assert!(rig.store.is_blocked() && !rig.store.has_failed());
        assert_eq!(rig.stats().full_count, 1);
        assert_eq!(get(&mut rig, b"before"), Some(b"1".to_vec()));
        disk.set_faults(copy_on_write(None));
        rig.commit();
        (0..20).for_each(|_| rig.turn_after(Duration::from_millis(100)));
        assert_eq!((rig.store.is_blocked(), rig.stats().full_count), (false, 0));
        rig.set(b"after", b"3");
        rig.commit();
        let mut rig = rig.crash(&disk);
        assert_eq!(rig.recovered.damages, []);
        for (key, value) in [(&b"before"[..], b"1"), (b"late", b"2"), (b"after", b"3")] {
            assert_eq!(get(&mut rig, key), Some(value.to_vec()), "seed {seed}");
        }
    }
}

/// Every kind of WAL write occasionally runs out of space: headers, tables of contents, commits,
/// and marking files as free.
#[test]
fn recurring_shortage_loses_nothing() {
    for seed in 0..20 {
        let disk = SimulatedDisk::new(seed, copy_on_write(None));
        let mut rig = Rig::open(disk.clone(), small());
        let mut model = BTreeMap::new();
        for number in 0..2_000 {
            if number % 40 == 0 {
                let is_full = number % 80 == 0;
                disk.set_faults(copy_on_write(is_full.then_some(0)));
                (0..20).for_each(|_| rig.turn_after(Duration::from_millis(50)));
            }
            let key = key(number * 7 % 300);
            let value = vec![number as u8; 400];
            if rig.write(&key, Some(&value), None).is_ok() {
                model.insert(key, value);
            }
            rig.turn();
        }
        disk.set_faults(copy_on_write(None));
        rig.commit();
        assert!(!rig.store.has_failed() && disk.counts().full_count > 0);
        rig.assert_holds(&model);
        let mut rig = rig.crash(&disk);
        assert_eq!(rig.recovered.damages, []);
        rig.assert_holds(&model);
    }
}

/// If the store has only one file, deletions may use the space reserved for compaction.
#[test]
fn small_store_takes_deletions_after_a_start() {
    let (mut rig, disk) = Rig::new(3);
    disk.set_faults(Faults { capacity_bytes: Some(0), ..Faults::NONE });
    let mut count = 0;
    while rig.write(&key(count), Some(&[1; 1_000]), None).is_ok() {
        rig.commit();
        count += 1;
    }
    assert!(count >= 2, "{count} writes");
    for number in 0..2 {
        rig.store.close();
        rig = rig.crash(&disk);
        assert_eq!(rig.write(&key(number), None, None), Ok(Applied::Won { replaced: true }));
        rig.commit();
    }
}

#[test]
fn store_starts_on_an_unwritable_disk() {
    let disk = SimulatedDisk::new(3, copy_on_write(None));
    let mut rig = Rig::open(disk.clone(), small());
    (0..500).for_each(|number| rig.set(&key(number), &[1; 300]));
    rig.commit();
    for is_clean in [false, true] {
        if is_clean {
            rig.store.close();
        }
        disk.crash();
        disk.set_faults(copy_on_write(Some(0)));
        rig = rig.reopen(disk.clone());
        assert_eq!(get(&mut rig, &key(7)), Some(vec![1; 300]));
        assert_eq!(rig.write(b"new", Some(b"v"), None), Err(Error::DiskFull));
        disk.set_faults(copy_on_write(None));
        (0..20).for_each(|_| rig.turn_after(Duration::from_millis(100)));
        rig.set(b"new", b"v");
        rig.commit();
    }
    assert_eq!(rig.store.stats().key_count, 501);
}

/// A WAL that needs a file waits for space that another WAL of the node is about to release. Writes
/// are rejected only if no such space exists.
#[test]
fn write_waits_for_space_of_another_log() {
    let space = SharedSpace::default();
    let open = |seed| {
        let disk = SimulatedDisk::new(seed, Faults::NONE);
        let rig = Rig::open(disk.clone(), Setup { space: space.clone(), ..small() });
        (rig, disk)
    };
    let ((mut releasing, _), (mut waiting, disk)) = (open(1), open(2));
    (0..2_000).for_each(|number| releasing.set(&key(number), &[1; 300]));
    releasing.commit();
    releasing.store.clear(contract::version(5_000)).unwrap();
    releasing.commit();
    (0..50).for_each(|_| releasing.turn());
    disk.set_faults(Faults { capacity_bytes: Some(0), ..Faults::NONE });
    let mut number = 0;
    let ticket = loop {
        waiting.turn();
        number += 1;
        match waiting.write(&key(number), Some(&[2; 300]), None) {
            Ok(_) => {}
            Err(Error::Busy(ticket)) => break ticket,
            Err(error) => panic!("{error}, after {number} writes"),
        }
    };
    (0..50).for_each(|_| waiting.turn_after(Duration::from_millis(10)));
    assert_eq!(waiting.stats().full_count, 0);
    // The other WAL now releases its space quickly, and keeps little.
    (0..200).for_each(|_| releasing.turn_after(Duration::from_millis(10)));
    assert!(releasing.stats().segment_count <= 3, "{:?}", releasing.stats());
    disk.set_faults(Faults::NONE);
    waiting.wait_for(ticket).unwrap();
    waiting.set(b"new", b"v");
    disk.set_faults(Faults { capacity_bytes: Some(0), ..Faults::NONE });
    let refused = loop {
        waiting.turn_after(Duration::from_millis(10));
        number += 1;
        match waiting.write(&key(number), Some(&[2; 300]), None) {
            Ok(_) | Err(Error::Busy(_)) => {}
            Err(error) => break error,
        }
    };
    assert_eq!(refused, Error::DiskFull);
}
