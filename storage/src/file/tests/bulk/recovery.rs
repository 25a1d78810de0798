//! Recovery of a log that has far more dead records than live ones.

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Writes keys that are deleted or expire at once, and reclaims them. Compaction must be prevented.
fn churn(fx: &mut Fixture, numbers: std::ops::Range<u32>) {
    for number in numbers {
        fx.apply(&key(number), Some(b"v"), (number % 2 == 0).then(|| fx.now + SECOND));
        if number % 2 == 1 {
            fx.delete(&key(number));
        }
        if number % 100 == 99 {
            fx.commit();
            fx.now = fx.now + SECOND;
            fx.store.collect_expired(20_000, fx.now);
            fx.store.purge_tombstones(Token::MIN, fx.store.version_max(), usize::MAX);
        }
    }
}

fn pinned(tombstones: Tombstones) -> (Fixture, SimulatedDisk) {
    let (disk, options) = (SimulatedDisk::new(5, Faults::NONE), file_options(1 << 18, 1 << 16));
    let mut fx = Fixture::try_open_with(disk.clone(), options, tombstones).unwrap();
    fx.store.pin();
    (fx, disk)
}

#[test]
fn dead_records_take_no_memory() {
    for tombstones in [Tombstones::Drop, Tombstones::Keep] {
        let (mut fx, disk) = pinned(tombstones);
        write_keys(&mut fx, 0..100);
        churn(&mut fx, 100..6_000);
        fx.run_until_idle(&disk);
        let mut fx = fx.crash(&disk);
        assert!(fx.recovered.entry_count_max < 1_000, "{:?}", fx.recovered);
        fx.assert_contents(&(0..100).map(|it| (key(it), VALUE.to_vec())).collect());
    }
}

/// Recovery removes the image from the index long before it finds the delta.
#[test]
fn late_delta_revives_a_pruned_image() {
    let (old, new) = ([1; 2_000], [&[1; 1_999][..], &[2]].concat());
    for tombstones in [Tombstones::Drop, Tombstones::Keep] {
        let (mut fx, disk) = pinned(tombstones);
        fx.apply(b"key", Some(&old), Some(fx.now + 100 * SECOND));
        churn(&mut fx, 0..2_000);
        fx.set(b"key", &new);
        assert_eq!(fx.store.dirty.len(), 1);
        fx.now = fx.now + 100 * SECOND;
        churn(&mut fx, 2_000..2_100);
        // A new file makes the ledger record the sweep. After a pause, the key would also get an image.
        fx.roll();
        churn(&mut fx, 2_100..2_200);
        assert_eq!(fx.store.dirty.len(), 1, "no later image has replaced the delta");
        assert!(fx.crash(&disk).read(b"key") == Ok(Some(new.clone())));
    }
}
