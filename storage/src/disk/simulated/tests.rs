use std::collections::BTreeSet;

use super::*;
use crate::disk::contract::{self, BLOCK, FILE, create, read, run, run_ok, wait_all, write};
use crate::disk::{BLOCK_BYTES, zeroed};

const SEED_COUNT: u64 = 200;
const SYNC: Op = Op::Sync { file: FILE };
const DELETE: Op = Op::Delete { file: FILE };

/// Returns a disk with one file of `block_count` blocks.
fn disk(seed: u64, block_count: u64) -> SimulatedDisk {
    let mut disk = SimulatedDisk::new(seed, Faults::NONE);
    run_ok(&mut disk, create(block_count, true));
    disk
}

fn errno(completion: &Completion) -> Option<i32> {
    completion.result.as_ref().err().and_then(io::Error::raw_os_error)
}

/// Returns the first byte of each block of the file.
fn first_bytes(disk: &SimulatedDisk) -> Vec<u8> {
    disk.bytes(FILE).unwrap().chunks(BLOCK_BYTES).map(|it| it[0]).collect()
}

#[test]
fn operations_complete_in_any_order() {
    let mut orders = BTreeSet::new();
    for seed in 0..SEED_COUNT {
        let mut disk = disk(seed, 4);
        let ids: Vec<OpId> = (0..3).map(|block| disk.submit(write(block, 1, 1, false))).collect();
        let mut order = Vec::new();
        while order.len() < 3 {
            if let Some(completion) = disk.poll() {
                completion.result.unwrap();
                order.push(ids.iter().position(|id| *id == completion.id).unwrap());
            }
        }
        assert_eq!(disk.in_flight_count(), 0);
        orders.insert(order);
    }
    assert_eq!(orders.len(), 6);
}

#[test]
fn wait_fails_when_idle() {
    let mut disk = disk(1, 1);
    assert!(disk.wait().is_err());
    disk.submit(read(0, 1));
    disk.wait().unwrap();
    // A completion that has not been polled makes the next wait return immediately.
    disk.wait().unwrap();
    assert!(disk.poll().is_some());
    assert!(disk.poll().is_none());
    assert!(disk.wait().is_err());
}

#[test]
fn read_sees_completed_writes() {
    for seed in 0..SEED_COUNT {
        let mut disk = disk(seed, 4);
        run_ok(&mut disk, write(1, 2, 7, false));
        run_ok(&mut disk, write(2, 1, 8, true));
        let bytes = run_ok(&mut disk, read(0, 4)).unwrap();
        let seen: Vec<u8> = bytes.chunks(BLOCK_BYTES).map(|it| it[0]).collect();
        assert_eq!(seen, [0, 7, 8, 0]);
        let mut buffer = zeroed(2 * BLOCK_BYTES);
        disk.read_blocking(FILE, BLOCK, &mut buffer).unwrap();
        assert_eq!((buffer[0], buffer[BLOCK_BYTES]), (7, 8));
    }
}

#[test]
fn read_may_see_a_partial_write() {
    let mut seen = BTreeSet::new();
    for seed in 0..SEED_COUNT {
        let mut disk = disk(seed, 2);
        disk.submit(write(0, 2, 5, true));
        let mut buffer = zeroed(2 * BLOCK_BYTES);
        disk.read_blocking(FILE, 0, &mut buffer).unwrap();
        seen.insert((buffer[0], buffer[BLOCK_BYTES]));
    }
    assert_eq!(seen, BTreeSet::from([(0, 0), (0, 5), (5, 0), (5, 5)]));
}

#[test]
fn unsynced_write_is_kept_lost_or_torn() {
    let (mut kept, mut lost, mut torn) = (0, 0, 0);
    for seed in 0..SEED_COUNT {
        let mut disk = disk(seed, 8);
        run_ok(&mut disk, write(0, 8, 3, false));
        assert_eq!(first_bytes(&disk), [3; 8]);
        disk.crash();
        for block in disk.bytes(FILE).unwrap().chunks(BLOCK_BYTES) {
            let new_count = block.iter().filter(|it| **it == 3).count();
            assert_eq!(new_count % 512, 0);
            match new_count {
                0 => lost += 1,
                BLOCK_BYTES => kept += 1,
                _ => torn += 1,
            }
        }
        let counts = disk.counts();
        let total = counts.kept_block_count + counts.lost_block_count + counts.torn_block_count;
        assert_eq!(total, 8);
    }
    assert!(kept > 100);
    assert!(lost > 100);
    assert!(torn > 100);
}

#[test]
fn rewritten_block_may_show_either_write() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..SEED_COUNT {
        let mut disk = disk(seed, 1);
        run_ok(&mut disk, write(0, 1, 1, false));
        run_ok(&mut disk, write(0, 1, 2, false));
        disk.crash();
        let bytes = disk.bytes(FILE).unwrap();
        if bytes.iter().all(|it| *it == bytes[0]) {
            outcomes.insert(bytes[0]);
        }
    }
    assert_eq!(outcomes, BTreeSet::from([0, 1, 2]));
}

#[test]
fn sync_covers_writes_completed_before_it() {
    let mut later_was_lost = false;
    for seed in 0..SEED_COUNT {
        let mut disk = disk(seed, 2);
        run_ok(&mut disk, write(0, 1, 1, false));
        let sync = disk.submit(SYNC);
        let later = disk.submit(write(1, 1, 2, false));
        assert!(wait_all(&mut disk, &[sync, later]).values().all(|it| it.result.is_ok()));
        disk.crash();
        assert!(disk.bytes(FILE).unwrap()[..BLOCK_BYTES].iter().all(|it| *it == 1));
        later_was_lost |= first_bytes(&disk)[1] == 0;
    }
    assert!(later_was_lost);
}

/// A sync makes the version that it covers durable, even if the block is rewritten concurrently.
#[test]
fn sync_keeps_its_version_of_rewritten_block() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..SEED_COUNT {
        let mut disk = disk(seed, 1);
        run_ok(&mut disk, write(0, 1, 1, false));
        disk.submit(SYNC);
        disk.submit(write(0, 1, 2, false));
        while disk.in_flight_count() > 0 {
            disk.poll();
        }
        disk.crash();
        outcomes.extend(disk.bytes(FILE).unwrap().iter().copied());
    }
    assert_eq!(outcomes, BTreeSet::from([1, 2]));
}

#[test]
fn durable_write_makes_itself_durable_and_nothing_else() {
    let mut neighbour_was_lost = false;
    for seed in 0..SEED_COUNT {
        let mut disk = disk(seed, 2);
        run_ok(&mut disk, write(0, 1, 1, false));
        run_ok(&mut disk, write(1, 1, 2, true));
        disk.crash();
        assert!(disk.bytes(FILE).unwrap()[BLOCK_BYTES..].iter().all(|it| *it == 2));
        neighbour_was_lost |= first_bytes(&disk)[0] == 0;
    }
    assert!(neighbour_was_lost);
}

#[test]
fn crash_tears_in_flight_writes_by_sectors() {
    let mut mixed = 0;
    for seed in 0..SEED_COUNT {
        let mut disk = disk(seed, 1);
        disk.submit(write(0, 1, 9, true));
        disk.crash();
        let bytes = disk.bytes(FILE).unwrap();
        for sector in bytes.chunks(512) {
            assert!(sector.iter().all(|it| *it == sector[0]));
        }
        mixed += u64::from(bytes.contains(&0) && bytes.contains(&9));
        assert_eq!(disk.counts().interrupted_count, 1);
    }
    assert!(mixed > SEED_COUNT / 2);
}

#[test]
fn crash_drops_in_flight_operations() {
    let mut disk = disk(3, 1);
    let mut store = disk.clone();
    store.submit(write(0, 1, 9, true));
    disk.crash();
    assert!(disk.wait().is_err());
    assert!(disk.poll().is_none());
    // The store from before the crash has no effect.
    let before = disk.bytes(FILE);
    store.submit(write(0, 1, 4, true));
    store.submit(DELETE);
    assert!(store.wait().is_err());
    assert!(store.poll().is_none());
    assert!(store.read_blocking(FILE, 0, &mut zeroed(BLOCK_BYTES)).is_err());
    assert_eq!(disk.in_flight_count(), 0);
    assert_eq!(disk.bytes(FILE), before);
    // A handle cloned after the crash works.
    let mut next = disk.clone();
    run_ok(&mut next, write(0, 1, 4, true));
    assert_eq!(first_bytes(&disk), [4]);
}

#[test]
fn crash_leaves_new_file_absent_short_or_whole() {
    let mut lengths = BTreeSet::new();
    for seed in 0..SEED_COUNT {
        let mut disk = SimulatedDisk::new(seed, Faults::NONE);
        disk.submit(create(2, true));
        assert_eq!(disk.files(), []);
        disk.crash();
        lengths.insert(disk.files().first().map(|(_, bytes)| *bytes));
        assert!(disk.bytes(FILE).is_none_or(|it| it.iter().all(|byte| *byte == 0)));
    }
    assert_eq!(lengths, BTreeSet::from([None, Some(0), Some(BLOCK), Some(2 * BLOCK)]));
}

#[test]
fn crash_undoes_only_unfinished_removals() {
    let mut outcomes = BTreeSet::new();
    for seed in 0..SEED_COUNT {
        let mut disk = disk(seed, 1);
        disk.submit(DELETE);
        disk.crash();
        outcomes.insert(disk.files().len());
        if disk.files().len() == 1 {
            run_ok(&mut disk, DELETE);
        }
        disk.crash();
        assert_eq!(disk.files(), []);
    }
    assert_eq!(outcomes, BTreeSet::from([0, 1]));
}

#[test]
fn replaced_file_is_empty_and_durable() {
    let mut disk = disk(5, 1);
    run_ok(&mut disk, write(0, 1, 9, true));
    run_ok(&mut disk, create(3, true));
    disk.crash();
    assert_eq!(disk.files(), [(FILE, 3 * BLOCK)]);
    assert_eq!(first_bytes(&disk), [0; 3]);
}

#[test]
fn operations_on_a_missing_file_fail() {
    let mut disk = SimulatedDisk::new(1, Faults::NONE);
    for op in [read(0, 1), write(0, 1, 1, false), SYNC, DELETE] {
        assert_eq!(errno(&run(&mut disk, op)), Some(libc::ENOENT));
    }
    run_ok(&mut disk, create(1, true));
    let late = run(&mut disk, read(1, 1));
    assert_eq!(late.result.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    // Operations fail while the file is still being created or is already being removed.
    let ids = [disk.submit(DELETE), disk.submit(SYNC)];
    assert_eq!(errno(&wait_all(&mut disk, &ids)[&ids[1]]), Some(libc::ENOENT));
}

#[test]
fn read_outlives_removal_of_its_file() {
    for seed in 0..SEED_COUNT {
        let mut disk = disk(seed, 1);
        run_ok(&mut disk, write(0, 1, 6, false));
        let ids = [disk.submit(read(0, 1)), disk.submit(DELETE)];
        assert_eq!(wait_all(&mut disk, &ids)[&ids[0]].buffer.as_ref().unwrap()[0], 6);
    }
}

/// Blocks dropped by a failed sync remain readable, but the next sync does not make them durable.
#[test]
fn failed_sync_loses_its_blocks_permanently() {
    let mut lost = 0;
    for seed in 0..SEED_COUNT {
        let mut disk = disk(seed, 8);
        run_ok(&mut disk, write(0, 8, 4, false));
        disk.set_faults(Faults { sync_failure: 1.0, ..Faults::NONE });
        assert_eq!(errno(&run(&mut disk, SYNC)), Some(libc::EIO));
        disk.set_faults(Faults::NONE);
        run_ok(&mut disk, SYNC);
        assert_eq!(first_bytes(&disk), [4; 8]);
        let doomed = disk.counts().doomed_block_count;
        disk.crash();
        let zeroed_count = first_bytes(&disk).iter().filter(|it| **it == 0).count() as u64;
        assert_eq!(zeroed_count, doomed);
        assert_eq!(disk.counts().lost_block_count, doomed);
        lost += zeroed_count;
    }
    assert!(lost > SEED_COUNT);
}

#[test]
fn failed_write_may_be_partially_applied() {
    let faults = [
        Faults { write_failure: 1.0, ..Faults::NONE },
        Faults { sync_failure: 1.0, ..Faults::NONE },
    ];
    let mut outcomes = BTreeSet::new();
    for seed in 0..SEED_COUNT {
        let mut disk = disk(seed, 1);
        disk.set_faults(faults[usize::from(seed % 2 == 0)]);
        let failed = run(&mut disk, write(0, 1, 4, true));
        assert_eq!(errno(&failed), Some(libc::EIO));
        assert!(failed.buffer.is_some());
        assert_eq!(disk.counts().failed_write_count, 1);
        let seen = first_bytes(&disk)[0];
        disk.crash();
        outcomes.insert((seen, first_bytes(&disk)[0]));
    }
    assert_eq!(outcomes, BTreeSet::from([(0, 0), (4, 0), (4, 4)]));
}

#[test]
fn read_failures_are_injected() {
    let mut disk = disk(1, 1);
    disk.set_faults(Faults { read_failure: 1.0, ..Faults::NONE });
    let failed = run(&mut disk, read(0, 1));
    assert_eq!(errno(&failed), Some(libc::EIO));
    assert!(failed.buffer.is_some());
    assert!(disk.read_blocking(FILE, 0, &mut zeroed(BLOCK_BYTES)).is_err());
    assert_eq!(disk.counts().failed_read_count, 2);
}

#[test]
fn file_without_space_is_refused() {
    let mut disk = disk(1, 2);
    disk.set_faults(Faults { capacity_bytes: Some(3 * BLOCK), ..Faults::NONE });
    let other = FileId(FILE.0 + 1);
    let refused = run(&mut disk, Op::Create { file: other, bytes: 2 * BLOCK, write_zeros: false });
    assert_eq!(errno(&refused), Some(libc::ENOSPC));
    assert_eq!(disk.counts().disk_full_count, 1);
    assert_eq!(disk.files(), [(FILE, 2 * BLOCK)]);
    run_ok(&mut disk, Op::Create { file: other, bytes: BLOCK, write_zeros: false });
    assert_eq!(disk.files(), [(FILE, 2 * BLOCK), (other, BLOCK)]);
}

#[test]
fn slow_operation_takes_many_polls() {
    let mut disk = disk(1, 1);
    disk.set_faults(Faults { slow_operation: 1.0, ..Faults::NONE });
    let mut poll_count_max = 0;
    for _ in 0..10 {
        disk.submit(read(0, 1));
        let mut poll_count = 0;
        while disk.poll().is_none() {
            poll_count += 1;
        }
        poll_count_max = poll_count_max.max(poll_count);
    }
    assert!(poll_count_max > 100);
    assert_eq!(disk.counts().slow_count, 10);
}

#[test]
fn killed_process_keeps_unsynced_writes() {
    let (mut in_flight_seen, mut lost_later) = (false, false);
    for seed in 0..SEED_COUNT {
        let mut disk = disk(seed, 2);
        run_ok(&mut disk, write(0, 1, 1, false));
        disk.submit(write(1, 1, 2, true));
        disk.kill();
        assert!(disk.wait().is_err());
        assert_eq!(first_bytes(&disk)[0], 1);
        in_flight_seen |= first_bytes(&disk)[1] == 2;
        disk.crash();
        lost_later |= first_bytes(&disk)[0] == 0;
    }
    assert!(in_flight_seen);
    assert!(lost_later);
}

#[test]
fn damage_is_seen_by_reads_and_survives_crash() {
    let mut disk = disk(1, 2);
    run_ok(&mut disk, write(0, 1, 0xf0, false));
    disk.flip_bit(FILE, 5, 0);
    assert_eq!(run_ok(&mut disk, read(0, 1)).unwrap()[5], 0xf1);
    run_ok(&mut disk, SYNC);
    let before = disk.bytes(FILE).unwrap();
    let (file, at) = disk.flip_random_bit(&mut Rng::with_seed(1)).unwrap();
    assert_eq!(file, FILE);
    disk.corrupt(FILE, BLOCK, b"astray");
    disk.truncate(FILE, BLOCK + 6);
    disk.crash();
    let after = disk.bytes(FILE).unwrap();
    assert_eq!(&after[BLOCK_BYTES..], b"astray");
    assert_eq!(disk.files(), [(FILE, BLOCK + 6)]);
    if at < BLOCK {
        assert_eq!((before[to_usize(at)] ^ after[to_usize(at)]).count_ones(), 1);
    }
    assert_eq!(SimulatedDisk::new(1, Faults::NONE).flip_random_bit(&mut Rng::with_seed(1)), None);
}

#[test]
fn image_reproduces_the_durable_disk() {
    let mut disk = disk(1, 2);
    run_ok(&mut disk, write(0, 1, 1, true));
    run_ok(&mut disk, write(1, 1, 2, false));
    let image = disk.snapshot_image();
    let disks: Vec<SimulatedDisk> =
        (0..2).map(|seed| SimulatedDisk::from_image(seed, Faults::NONE, &image)).collect();
    for copy in &disks {
        assert_eq!(copy.files(), [(FILE, 2 * BLOCK)]);
        assert_eq!(first_bytes(copy), [1, 0]);
    }
    disks[0].remove(FILE);
    disks[0].put(FileId(9), vec![1; 10]);
    assert_eq!(disks[0].files(), [(FileId(9), 10)]);
    assert_eq!(disks[1].files(), [(FILE, 2 * BLOCK)]);
}

/// Runs a random workload that triggers every kind of event.
fn random_run(seed: u64) -> (u64, Counts, Image) {
    let mut rng = Rng::with_seed(seed);
    let faults = Faults {
        sync_failure: 0.1,
        write_failure: 0.1,
        read_failure: 0.1,
        slow_operation: 0.05,
        ..Faults::NONE
    };
    let mut disk = disk(seed, 16);
    disk.set_faults(faults);
    for _ in 0..500 {
        let block = rng.u64(..15);
        let op = match rng.u8(..4) {
            0 => SYNC,
            1 => read(block, 2),
            _ => write(block, 2, rng.u8(..), rng.bool()),
        };
        disk.submit(op);
        disk.poll();
        if rng.u8(..50) == 0 {
            disk.crash();
        }
    }
    (disk.event_hash(), disk.counts(), disk.snapshot_image())
}

#[test]
fn same_seed_is_deterministic() {
    let first = random_run(42);
    assert_eq!(first, random_run(42));
    assert_ne!(first.0, random_run(43).0);
    let counts = first.1;
    assert!(counts.crash_count > 0);
    assert!(counts.failed_sync_count > 0);
    assert!(counts.failed_write_count > 0);
    assert!(counts.failed_read_count > 0);
    assert!(counts.slow_count > 0);
    assert!(counts.torn_block_count > 0);
    assert!(counts.lost_sector_count > 0);
    assert!(counts.interrupted_count > 0);
}

#[test]
#[should_panic(expected = "cannot create a file with operations in flight")]
fn create_during_read_panics() {
    let mut disk = disk(1, 1);
    disk.submit(read(0, 1));
    disk.submit(create(1, true));
}

#[test]
#[should_panic(expected = "must not extend its file")]
fn write_past_end_of_file_panics() {
    disk(1, 1).submit(write(1, 1, 1, false));
}

#[test]
#[ignore = "slow"]
fn simulated_disk_satisfies_the_contract() {
    for seed in 0..20 {
        contract::check(|| Box::new(SimulatedDisk::new(seed, Faults::NONE)));
    }
}
