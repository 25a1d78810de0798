use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use rustix::event::{EventfdFlags, eventfd};

use super::*;
use crate::disk::BLOCK_BYTES;
use crate::disk::contract::{self, FILE, create, read, run, run_ok, wait_all, write};

const METHODS: [SyncMethod; 2] = [SyncMethod::Fdatasync, SyncMethod::Dsync];

fn open(directory: &Path, method: SyncMethod) -> DirectDisk {
    DirectDisk::open(directory, IoPort::new(), method).unwrap()
}

/// Runs all steps in flight, including those that produce no completion.
fn drain(disk: &mut DirectDisk) {
    while !disk.in_flight.is_empty() {
        disk.port.drive(true).unwrap();
        disk.drain_inbox();
    }
}

fn check_contract(new_port: fn() -> IoPort) {
    for method in METHODS {
        let mut directories = Vec::new();
        contract::check(|| {
            directories.push(tempfile::tempdir().unwrap());
            let path = directories.last().unwrap().path();
            Box::new(DirectDisk::open(path, new_port(), method).unwrap())
        });
    }
}

#[test]
fn direct_disk_satisfies_the_contract() {
    check_contract(IoPort::new);
}

#[test]
fn writes_survive_reopening() {
    for method in METHODS {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("notes.txt"), "not a log").unwrap();
        std::fs::write(directory.path().join("7.log"), "not a log").unwrap();
        std::fs::write(directory.path().join("9999999999.log"), "not a log").unwrap();
        let mut disk = open(directory.path(), method);
        assert_eq!(disk.files(), []);
        run_ok(&mut disk, create(3, true));
        run_ok(&mut disk, write(1, 1, 8, true));
        assert_eq!(disk.files(), [], "only files that existed at open are listed");
        drop(disk);
        let mut disk = open(directory.path(), method);
        assert_eq!(disk.files(), [(FILE, 3 * BLOCK_BYTES as u64)]);
        let bytes = run_ok(&mut disk, read(0, 3)).unwrap();
        let firsts: Vec<u8> = bytes.chunks(BLOCK_BYTES).map(|it| it[0]).collect();
        assert_eq!(firsts, [0, 8, 0]);
        run_ok(&mut disk, Op::Delete { file: FILE });
        drop(disk);
        assert_eq!(open(directory.path(), method).files(), []);
        assert!(directory.path().join("7.log").exists());
    }
}

#[test]
fn file_that_does_not_fit_leaves_nothing_behind() {
    let directory = tempfile::tempdir().unwrap();
    let mut disk = open(directory.path(), SyncMethod::Dsync);
    let too_much = Op::Create { file: FILE, bytes: 1 << 60, write_zeros: true };
    assert!(run(&mut disk, too_much).result.is_err());
    assert!(std::fs::read_dir(directory.path()).unwrap().next().is_none());
    assert!(disk.read_blocking(FILE, 0, &mut crate::disk::zeroed(BLOCK_BYTES)).is_err());
    run_ok(&mut disk, create(1, false));
}

#[test]
fn removed_file_is_freed_in_steps() {
    let directory = tempfile::tempdir().unwrap();
    let mut disk = open(directory.path(), SyncMethod::Fdatasync);
    run_ok(&mut disk, create(64, true));
    let number = disk.files[&FILE].fd.as_raw_fd();
    let link = format!("/proc/self/fd/{number}");
    let target = std::fs::read_link(&link).unwrap();
    assert!(target.starts_with(directory.path()));
    let reading = disk.submit(read(0, 64));
    let deleting = disk.submit(Op::Delete { file: FILE });
    wait_all(&mut disk, &[reading, deleting]);
    let blocks = || std::fs::metadata(&link).unwrap().blocks();
    let mut remaining = blocks();
    while disk.release_space(16 * BLOCK_BYTES as u64) {
        drain(&mut disk);
        assert!(disk.completed.is_empty(), "truncation produces no completions");
        remaining -= 16 * BLOCK_BYTES as u64 / 512;
        assert_eq!(blocks(), remaining);
    }
    assert_eq!(remaining, 16 * BLOCK_BYTES as u64 / 512);
    drain(&mut disk);
    assert!(!std::fs::read_link(&link).is_ok_and(|it| it.starts_with(directory.path())));
}

/// A snapshot holds hard links to WAL segments, so removing a segment must not truncate it.
#[test]
fn removed_file_stays_intact_through_hard_link() {
    let (directory, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut disk = open(directory.path(), SyncMethod::Fdatasync);
    run_ok(&mut disk, create(64, true));
    run_ok(&mut disk, write(0, 64, 3, true));
    let copy = other.path().join("copy");
    std::fs::hard_link(directory.path().join(disk.name(FILE)), &copy).unwrap();
    run_ok(&mut disk, Op::Delete { file: FILE });
    while disk.release_space(BLOCK_BYTES as u64) || !disk.in_flight.is_empty() {
        disk.port.drive(!disk.in_flight.is_empty()).unwrap();
        disk.drain_inbox();
    }
    assert!(std::fs::read(copy).unwrap() == [3; 64 * BLOCK_BYTES]);
}

#[test]
fn disks_on_one_port_get_own_completions() {
    let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let port = IoPort::new();
    let mut disks = directories
        .each_ref()
        .map(|it| DirectDisk::open(it.path(), port.clone(), SyncMethod::Dsync).unwrap());
    for disk in &mut disks {
        run_ok(disk, create(8, false));
    }
    let ids = disks
        .each_mut()
        .map(|disk| (0..8).map(|block| disk.submit(write(block, 1, 1, true))).collect::<Vec<_>>());
    for (disk, ids) in disks.iter_mut().zip(ids) {
        assert_eq!(wait_all(disk, &ids).len(), 8);
    }
    assert_eq!(port.in_flight(), 0);
    assert!(!port.has_submissions());
}

#[test]
fn dropped_busy_disk_leaves_the_port_usable() {
    let directories = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let port = IoPort::new();
    let open = |index: usize| {
        let path = directories[index].path();
        DirectDisk::open(path, port.clone(), SyncMethod::Fdatasync).unwrap()
    };
    let mut disk = open(0);
    run_ok(&mut disk, create(64, true));
    disk.submit(write(0, 32, 1, true));
    port.drive(false).unwrap();
    disk.submit(write(32, 32, 1, true));
    disk.submit(Op::Create { file: FileId(8), bytes: 1 << 20, write_zeros: true });
    drop(disk);
    let mut other = open(1);
    run_ok(&mut other, create(1, true));
    port.close_private_ring();
    assert_eq!(port.in_flight(), 0);
    assert!(port.next_submission().is_none());
}

#[test]
fn missing_directory_error_names_the_path() {
    let path = Path::new("/nowhere/at/all");
    let error = DirectDisk::open(path, IoPort::new(), SyncMethod::Dsync).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::NotFound);
    assert!(error.to_string().contains("/nowhere/at/all"));
}

#[test]
fn recreating_file_preserves_hard_linked_copy() {
    for method in METHODS {
        let directory = tempfile::tempdir().unwrap();
        let mut disk = open(directory.path(), method);
        run_ok(&mut disk, create(1, true));
        run_ok(&mut disk, write(0, 1, 8, true));
        let snapshot_link = directory.path().join("link");
        std::fs::hard_link(directory.path().join(FILE.name()), &snapshot_link).unwrap();
        run_ok(&mut disk, create(1, true));
        let bytes = run_ok(&mut disk, read(0, 1)).unwrap();
        assert!(bytes.iter().all(|byte| *byte == 0), "the new file is zeroed");
        assert!(std::fs::read(snapshot_link).unwrap().iter().all(|byte| *byte == 8));
    }
}

#[test]
fn disk_without_io_uring_satisfies_the_contract() {
    check_contract(|| IoPort::with_workers(eventfd(0, EventfdFlags::CLOEXEC).unwrap()));
}
