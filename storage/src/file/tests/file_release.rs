//! Releasing WAL files: a file that is being released is never listed for a snapshot, and a file
//! that a snapshot links to is never written.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::rc::Rc;

use super::*;
use crate::disk::{Buffer, Completion, Op, OpId};

/// File metadata tracked by the test.
#[derive(Debug, Default)]
struct Links {
    /// Files that are also hard-linked elsewhere.
    shared: BTreeSet<FileId>,
    /// Files that are being deleted, or whose header is being written.
    releasing: BTreeMap<OpId, FileId>,
    deleted_shared_count: u64,
}

/// A disk that simulates hard links and checks that linked files are not written.
struct LinkedDisk {
    disk: SimulatedDisk,
    links: Rc<RefCell<Links>>,
}

impl Disk for LinkedDisk {
    fn submit(&mut self, op: Op) -> OpId {
        let file = op.file();
        let mut links = self.links.borrow_mut();
        let is_shared = links.shared.contains(&file);
        let is_release = match &op {
            Op::Create { .. } | Op::Write { .. } if is_shared => {
                panic!("write to hard-linked file {}", file.0)
            }
            Op::Delete { .. } => {
                links.deleted_shared_count += u64::from(links.shared.remove(&file));
                file.is_log()
            }
            Op::Write { offset, .. } => *offset == 0 && file.is_log(),
            Op::Create { .. } | Op::Sync { .. } | Op::Read { .. } => false,
        };
        let id = self.disk.submit(op);
        if is_release {
            links.releasing.insert(id, file);
        }
        id
    }

    fn poll(&mut self) -> Option<Completion> {
        let completion = self.disk.poll()?;
        self.links.borrow_mut().releasing.remove(&completion.id);
        Some(completion)
    }

    fn wait(&mut self) -> io::Result<()> {
        self.disk.wait()
    }

    fn read_blocking(&mut self, file: FileId, offset: u64, buffer: &mut Buffer) -> io::Result<()> {
        self.disk.read_blocking(file, offset, buffer)
    }

    fn files(&self) -> Vec<(FileId, u64)> {
        self.disk.files()
    }

    fn is_hard_linked(&self, file: FileId) -> bool {
        self.links.borrow().shared.contains(&file)
    }
}

/// A store that keeps overwriting its keys, so that files are freed and deleted.
struct Churn {
    fx: Fixture<LinkedDisk>,
    links: Rc<RefCell<Links>>,
    rng: Rng,
    releasing_count: u64,
}

impl Churn {
    fn new(seed: u64) -> Self {
        let disk = SimulatedDisk::new(seed, Faults { slow_operation: 0.05, ..Faults::NONE });
        let links = Rc::new(RefCell::new(Links::default()));
        let fx = Fixture::open(LinkedDisk { disk, links: Rc::clone(&links) }, small_options());
        Self { fx, links, rng: Rng::with_seed(seed), releasing_count: 0 }
    }

    /// Overwrites a key, and checks the files.
    fn step(&mut self) {
        let key = self.rng.u32(..100).to_be_bytes();
        self.fx.set(&key, &vec![7; self.rng.usize(..3_000)]);
        (0..2).for_each(|_| self.fx.tick());
        if self.rng.u8(..50) == 0 {
            self.fx.tick_after(Duration::from_secs(5));
        }
        let listed = self.fx.store.closed_segments().unwrap();
        for file in self.links.borrow().releasing.values() {
            assert!(!listed.contains(&file.name()), "file {} is listed during release", file.0);
            let is_releasing = self.fx.store.log.file(*file).state == FileState::Releasing;
            self.releasing_count += u64::from(is_releasing);
        }
    }

    /// Hard-links a file that is in one of these states.
    fn link_one(&mut self, states: &[FileState]) -> Option<FileId> {
        let log = &self.fx.store.log;
        let (file, _) = log.numbered_files().find(|(_, file)| states.contains(&file.state))?;
        let is_quiet = !self.links.borrow().releasing.values().any(|it| *it == file);
        (is_quiet && self.links.borrow_mut().shared.insert(file)).then_some(file)
    }
}

#[test]
#[ignore = "slow"]
fn free_or_deleted_file_is_not_listed() {
    for seed in 0..4 {
        let mut churn = Churn::new(seed);
        for _ in 0..4_000 {
            churn.step();
        }
        assert!(churn.releasing_count > 100, "{} releases observed", churn.releasing_count);
    }
}

#[test]
#[ignore = "slow"]
fn linked_free_file_is_deleted_not_reused() {
    for states in [&[FileState::Free][..], &[FileState::Sealed, FileState::Emptied]] {
        let mut churn = Churn::new(9);
        let mut shared_count = 0;
        for _ in 0..6_000 {
            churn.step();
            if churn.rng.u8(..20) == 0 {
                shared_count += u64::from(churn.link_one(states).is_some());
            }
        }
        let links = churn.links.borrow();
        assert!(links.deleted_shared_count > 10, "{} were deleted", links.deleted_shared_count);
        assert_eq!(links.deleted_shared_count + links.shared.len() as u64, shared_count);
    }
}

/// A linked file is deleted without a final header, so another header must carry the floor first.
#[test]
fn linked_file_waits_for_the_floor() {
    let (mut churn, file) = (Churn::new(1), FileId(0));
    let (initial, later) = (Version::ZERO, contract::version(5));
    for floor in [initial, later] {
        let log = &mut churn.fx.store.log;
        log.floor = floor;
        churn.links.borrow_mut().shared.clear();
        assert!(log.may_free(file));
        churn.links.borrow_mut().shared.insert(file);
        assert_eq!(log.may_free(file), floor == initial);
    }
}

#[test]
fn rewrites_of_linked_records_spare_the_reserve() {
    let disk = SimulatedDisk::new(1, Faults { capacity_bytes: Some(2 << 20), ..Faults::NONE });
    let links = Rc::new(RefCell::new(Links::default()));
    let mut fx = Fixture::open(LinkedDisk { disk, links: Rc::clone(&links) }, small_options());
    let value = [7; 3_000];
    let fits = |key: &Vec<u8>| retry(&mut fx, |fx| fx.write(key, Some(&value), None)).is_ok();
    let keys: Vec<_> = (0..).map(key).take_while(fits).collect();
    (0..1_000).for_each(|_| fx.tick());
    let sealed = fx.store.log.numbered_files().filter(|(_, it)| it.state == FileState::Sealed);
    links.borrow_mut().shared.extend(sealed.map(|it| it.0));
    for key in &keys {
        let version = contract::version(1 << 20);
        let batch = [(contract::token_of(key), Mutation::new(key, Some(&value), version))];
        if retry(&mut fx, |fx| fx.store.admit_consumer(&batch, fx.now)).is_ok() {
            fx.store.apply_all(&batch, fx.now);
            fx.commit();
        }
    }
    for key in &keys {
        let tombstone = Mutation::new(key, None, contract::version(2 << 20));
        retry(&mut fx, |fx| fx.store.apply(contract::token_of(key), &tombstone, fx.now)).unwrap();
        fx.commit();
    }
}

/// Compaction cannot free linked files on a full disk, so writes must not wait for it.
#[test]
fn writes_end_while_links_keep_a_disk_full() {
    let capacity_bytes = Some(40 * u64::from(SEGMENT_BYTES));
    let disk = SimulatedDisk::new(1, Faults { capacity_bytes, ..Faults::NONE });
    let links = Rc::new(RefCell::new(Links::default()));
    let mut fx = Fixture::open(LinkedDisk { disk, links: Rc::clone(&links) }, small_options());
    let set = |fx: &mut Fixture<LinkedDisk>, number| loop {
        match fx.write(&key(number), Some(&[7; 3_000]), None) {
            Err(Error::Busy(ticket)) => fx.wait_for(ticket).unwrap(),
            result => break result.is_ok(),
        }
    };
    let count = (0..).take_while(|it| set(&mut fx, *it)).count() as u32;
    fx.commit();
    let sealed = fx.store.log.numbered_files().filter(|it| it.1.state == FileState::Sealed);
    links.borrow_mut().shared.extend(sealed.map(|it| it.0));
    (0..count).filter(|it| it % 8 != 0).for_each(|it| fx.delete(&key(it)));
    for number in count..count + 2_000 {
        fx.tick_after(Duration::from_millis(10));
        set(&mut fx, number);
    }
}
