//! Contract tests for [`Disk`] that run against every implementation.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::{BLOCK_BYTES, Buffer, Completion, Disk, FileId, Op, OpId, zeroed};

pub(super) const BLOCK: u64 = BLOCK_BYTES as u64;
pub(super) const FILE: FileId = FileId(7);

pub(super) fn wait_all(disk: &mut dyn Disk, ids: &[OpId]) -> BTreeMap<OpId, Completion> {
    let mut pending: BTreeSet<OpId> = ids.iter().copied().collect();
    let mut completed = BTreeMap::new();
    while !pending.is_empty() {
        disk.wait().unwrap();
        while let Some(completion) = disk.poll() {
            assert!(pending.remove(&completion.id), "an operation completes only once");
            completed.insert(completion.id, completion);
        }
    }
    completed
}

/// Runs one operation to completion.
pub(super) fn run(disk: &mut dyn Disk, op: Op) -> Completion {
    let id = disk.submit(op);
    wait_all(disk, &[id]).remove(&id).unwrap()
}

pub(super) fn run_ok(disk: &mut dyn Disk, op: Op) -> Option<Buffer> {
    let Completion { result, buffer, .. } = run(disk, op);
    result.unwrap();
    buffer
}

pub(super) fn create(block_count: u64, write_zeros: bool) -> Op {
    Op::Create { file: FILE, bytes: block_count * BLOCK, write_zeros }
}

pub(super) fn write(block: u64, block_count: usize, byte: u8, is_durable: bool) -> Op {
    let mut buffer = zeroed(block_count * BLOCK_BYTES);
    buffer.fill(byte);
    Op::Write { file: FILE, offset: block * BLOCK, buffer: buffer.into(), is_durable }
}

pub(super) fn read(block: u64, block_count: usize) -> Op {
    let buffer = zeroed(block_count * BLOCK_BYTES);
    Op::Read { file: FILE, offset: block * BLOCK, buffer }
}

fn is_not_found(completion: &Completion) -> bool {
    completion.result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Runs all checks, each on an empty disk.
pub(super) fn check(mut new_disk: impl FnMut() -> Box<dyn Disk>) {
    new_file_is_zeroed(&mut *new_disk());
    reads_return_written_data(&mut *new_disk());
    operations_overlap(&mut *new_disk());
    create_replaces_an_existing_file(&mut *new_disk());
    missing_file_or_range_is_rejected(&mut *new_disk());
    removed_file_is_gone(&mut *new_disk());
    name_is_reusable_while_removed_file_is_read(&mut *new_disk());
}

fn new_file_is_zeroed(disk: &mut dyn Disk) {
    assert_eq!(disk.files(), []);
    for write_zeros in [false, true] {
        assert!(run_ok(disk, create(300, write_zeros)).is_none());
        let mut expected = zeroed(300 * BLOCK_BYTES);
        assert_eq!(*run_ok(disk, read(0, 300)).unwrap(), *expected);
        expected.fill(1);
        disk.read_blocking(FILE, 0, &mut expected).unwrap();
        assert!(expected.iter().all(|byte| *byte == 0));
    }
}

fn reads_return_written_data(disk: &mut dyn Disk) {
    run_ok(disk, create(4, true));
    let written = run_ok(disk, write(1, 2, 5, true)).unwrap();
    assert_eq!(written.len(), 2 * BLOCK_BYTES);
    assert!(written.iter().all(|byte| *byte == 5));
    run_ok(disk, write(2, 1, 6, false));
    assert!(run_ok(disk, Op::Sync { file: FILE }).is_none());
    let bytes = run_ok(disk, read(0, 4)).unwrap();
    let firsts: Vec<u8> = bytes.chunks(BLOCK_BYTES).map(|it| it[0]).collect();
    assert_eq!(firsts, [0, 5, 6, 0]);
    let mut buffer = zeroed(BLOCK_BYTES);
    disk.read_blocking(FILE, 2 * BLOCK, &mut buffer).unwrap();
    assert!(buffer.iter().all(|byte| *byte == 6));
}

fn operations_overlap(disk: &mut dyn Disk) {
    const COUNT: u8 = 100;
    run_ok(disk, create(u64::from(COUNT), false));
    let ids: Vec<OpId> = (0..COUNT)
        .map(|index| disk.submit(write(u64::from(index), 1, index, index % 3 == 0)))
        .collect();
    assert!(wait_all(disk, &ids).values().all(|it| it.result.is_ok()));
    let ids: Vec<OpId> = (0..COUNT).map(|index| disk.submit(read(u64::from(index), 1))).collect();
    let mut completed = wait_all(disk, &ids);
    for (id, index) in ids.iter().zip(0..) {
        let buffer = completed.remove(id).unwrap().buffer.unwrap();
        assert!(buffer.iter().all(|byte| *byte == index));
    }
}

fn create_replaces_an_existing_file(disk: &mut dyn Disk) {
    run_ok(disk, create(2, true));
    run_ok(disk, write(0, 2, 9, true));
    run_ok(disk, create(1, false));
    assert_eq!(run_ok(disk, read(0, 1)).unwrap()[0], 0);
    let past_new_end = run(disk, read(1, 1)).result.unwrap_err();
    assert_eq!(past_new_end.kind(), io::ErrorKind::UnexpectedEof);
}

fn missing_file_or_range_is_rejected(disk: &mut dyn Disk) {
    assert!(is_not_found(&run(disk, Op::Sync { file: FILE })));
    assert!(is_not_found(&run(disk, Op::Delete { file: FILE })));
    for op in [read(0, 1), write(0, 1, 1, true)] {
        let rejected = run(disk, op);
        assert!(is_not_found(&rejected));
        assert!(rejected.buffer.is_some());
    }
    assert!(disk.read_blocking(FILE, 0, &mut zeroed(BLOCK_BYTES)).is_err());
    run_ok(disk, create(2, false));
    for (block, block_count) in [(2, 1), (1, 2), ((1 << 51) - 1, 2)] {
        let rejected = run(disk, read(block, block_count));
        assert_eq!(rejected.result.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }
    assert!(disk.read_blocking(FILE, 2 * BLOCK, &mut zeroed(BLOCK_BYTES)).is_err());
    assert!(disk.wait().is_err());
    assert_eq!(disk.name(FILE), "0000000007.log");
}

fn removed_file_is_gone(disk: &mut dyn Disk) {
    run_ok(disk, create(64, true));
    run_ok(disk, write(0, 64, 3, false));
    let reads: Vec<OpId> = (0..16).map(|_| disk.submit(read(0, 64))).collect();
    let delete = disk.submit(Op::Delete { file: FILE });
    assert!(disk.read_blocking(FILE, 0, &mut zeroed(BLOCK_BYTES)).is_err());
    let late = disk.submit(read(0, 1));
    let mut completed = wait_all(disk, &[&reads[..], &[delete, late]].concat());
    assert!(is_not_found(&completed.remove(&late).unwrap()));
    completed.remove(&delete).unwrap().result.unwrap();
    // Reads submitted before the file was removed complete normally.
    for completion in completed.into_values() {
        completion.result.unwrap();
        assert!(completion.buffer.unwrap().iter().all(|byte| *byte == 3));
    }
    assert!(is_not_found(&run(disk, read(0, 1))));
    run_ok(disk, create(1, true));
    assert_eq!(run_ok(disk, read(0, 1)).unwrap()[0], 0);
}

fn name_is_reusable_while_removed_file_is_read(disk: &mut dyn Disk) {
    run_ok(disk, create(64, true));
    run_ok(disk, write(0, 64, 3, false));
    let mut pending: BTreeSet<OpId> = (0..16).map(|_| disk.submit(read(0, 64))).collect();
    let delete = disk.submit(Op::Delete { file: FILE });
    pending.insert(delete);
    while pending.contains(&delete) {
        disk.wait().unwrap();
        while let Some(completion) = disk.poll() {
            completion.result.unwrap();
            pending.remove(&completion.id);
        }
    }
    pending.insert(disk.submit(create(1, false)));
    let pending: Vec<OpId> = pending.into_iter().collect();
    assert!(wait_all(disk, &pending).values().all(|it| it.result.is_ok()));
    run_ok(disk, write(0, 1, 4, true));
    assert_eq!(run_ok(disk, read(0, 1)).unwrap()[0], 4);
    run_ok(disk, Op::Delete { file: FILE });
}
