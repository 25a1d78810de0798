use std::assert_matches;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use gridkv_cluster::{Mutation, Slot, Token, WallTime, anti_entropy::TokenRange};
use tempfile::TempDir;

use super::*;
use crate::backend::{KeyRange, Log as _, Lookup, Step};
use crate::contract::{self, token_of, value_of, version, wait_until_durable};
use crate::disk::{IoPort, SharedSpace, SyncMethod};
use crate::registry::Registry;

const START: WallTime = WallTime::from_millis(1_700_000_000_000);

fn options(directory: &Path, durability: Durability, options: &Options) -> Options {
    let disk = DiskOptions {
        directory: directory.to_owned(),
        io: IoPort::new(),
        cache_bytes_max: 8 << 20,
        durability,
        segment_bytes: 0,
        sync_method: SyncMethod::Fdatasync,
        scrub_interval: Duration::ZERO,
        space: SharedSpace::default(),
        loss: crate::LossPolicy::default(),
    };
    Options { disk: Some(disk), ..options.clone() }
}

fn open(directory: &TempDir, tombstones: Tombstones) -> Box<dyn Storage> {
    let options = options(directory.path(), Durability::Commit, &contract::options(tombstones));
    Registry::new().get("lsm").unwrap().open(&options).unwrap()
}

/// Creates a store that drops tombstones, in a new directory.
fn create() -> (TempDir, Box<dyn Storage>) {
    let directory = tempfile::tempdir().unwrap();
    let store = open(&directory, Tombstones::Drop);
    (directory, store)
}

#[test]
#[ignore = "slow"]
fn lsm_satisfies_the_contract() {
    let registry = Registry::new();
    let directories = std::cell::RefCell::new(Vec::new());
    contract::check(&|requested| {
        let directory = tempfile::tempdir().expect("a temporary directory can be created");
        let options = options(directory.path(), Durability::None, requested);
        directories.borrow_mut().push(directory);
        registry.get("lsm").unwrap().open(&options).unwrap()
    });
}

fn apply(store: &mut dyn Storage, mutation: &Mutation<'_>) {
    contract::try_apply(store, mutation, START).expect("there is free space");
}

fn set(store: &mut dyn Storage, key: &[u8], value: &[u8], number: u64) {
    apply(store, &Mutation::new(key, Some(value), version(number)));
}

fn delete(store: &mut dyn Storage, key: &[u8], number: u64) {
    apply(store, &Mutation::new(key, None, version(number)));
}

/// Without an explicit reclaim, fjall keeps the values of deleted keys for as long as nothing is
/// written.
#[test]
#[ignore = "slow"]
fn space_of_deleted_values_is_reclaimed() {
    let (directory, mut store) = create();
    let key = |number: u64| number.to_be_bytes();
    (1..=100).for_each(|number| set(&mut *store, &key(number), &[7; 5_000], number));
    store.close();
    drop(store);
    let path = directory.path().join(LSM_DIRECTORY);
    let trees = Trees::open(&path, 1 << 20).unwrap();
    trees.reclaim(|| 1 << 30).unwrap();
    assert!(trees.values.blob_file_count() > 0);
    drop(trees);
    let mut store = open(&directory, Tombstones::Drop);
    (1..=100).for_each(|number| delete(&mut *store, &key(number), 100 + number));
    store.close();
    drop(store);
    let trees = Trees::open(&path, 1 << 20).unwrap();
    trees.reclaim(|| 1 << 30).unwrap();
    assert_eq!(trees.values.blob_file_count(), 0);
}

#[test]
#[ignore = "slow"]
fn reclaiming_leaves_no_replaced_table() {
    let directory = tempfile::tempdir().unwrap();
    let trees = Trees::open(&directory.path().join(LSM_DIRECTORY), 1 << 20).unwrap();
    trees.state.insert(record::STATE_KEY, StoreState::default().encode()).unwrap();
    (0..100_u64).for_each(|number| trees.records.insert(number.to_be_bytes(), "value").unwrap());
    trees.reclaim(|| 1 << 30).unwrap();
    let files = fs::read_dir(trees.records.path().join("tables")).unwrap();
    assert_eq!(files.count(), trees.records.table_count());
}

#[test]
#[ignore = "slow"]
fn clear_frees_the_files_of_the_trees() {
    let directory = tempfile::tempdir().unwrap();
    let trees = Trees::open(&directory.path().join(LSM_DIRECTORY), 1 << 20).unwrap();
    trees.state.insert(record::STATE_KEY, "state").unwrap();
    for number in 0..100_u64 {
        trees.values.insert(number.to_be_bytes(), vec![7; 5_000]).unwrap();
    }
    trees.flush().unwrap();
    let version = fjall::AbstractTree::current_version(&trees.values.tree);
    let files: Vec<_> = version.blob_files.iter().map(|it| it.path().to_owned()).collect();
    drop(version);
    assert!(!files.is_empty() && files.iter().all(|it| it.exists()));
    trees.clear().unwrap();
    assert!(!files.iter().any(|it| it.exists()));
}

#[test]
#[ignore = "slow"]
fn reclaiming_needs_no_space_for_intact_files() {
    let (directory, store) = create();
    drop(store);
    let with_trees = |work: &dyn Fn(&Trees)| {
        work(&Trees::open(&directory.path().join(LSM_DIRECTORY), 1 << 20).unwrap());
    };
    let key = |number: u64| number.to_be_bytes();
    for numbers in [1..=100, 101..=200] {
        let mut store = open(&directory, Tombstones::Drop);
        numbers.for_each(|number| set(&mut *store, &key(number), &[7; 5_000], number));
        store.close();
        drop(store);
        with_trees(&|trees| trees.flush().unwrap());
    }
    with_trees(&|trees| assert_eq!(trees.values.blob_file_count(), 2));
    let mut store = open(&directory, Tombstones::Drop);
    (1..=100).for_each(|number| delete(&mut *store, &key(number), 200 + number));
    store.close();
    drop(store);
    with_trees(&|trees| {
        trees.reclaim(|| 200_000).unwrap();
        assert_eq!(trees.values.blob_file_count(), 1);
    });
}

/// Copies the store's files as a process crash would leave them. fjall's threads keep running, so a
/// copy is used only if no file changed while it was made.
fn crash(directory: &TempDir) -> TempDir {
    let from = directory.path().join(LSM_DIRECTORY);
    let listing = || {
        let found = Command::new("find").arg(&from).args(["-printf", "%p %s %T@\n"]).output();
        found.expect("`find` is installed").stdout
    };
    let copy = |_| {
        let (image, before) = (tempfile::tempdir().ok()?, listing());
        let mut cp = Command::new("cp");
        let copied = cp.args(["-r", "--sparse=always"]).args([&from, image.path()]).status();
        (copied.expect("`cp` is installed").success() && listing() == before).then_some(image)
    };
    (0..100).find_map(copy).expect("the files stop changing")
}

#[test]
#[ignore = "slow"]
fn heads_survive_a_clear_and_a_crash() {
    let (directory, mut store) = create();
    let [written, pending, removed] = [1, 256, 300].map(|number| Slot::new(number).unwrap());
    for slot in [written, pending, removed] {
        store.put_head(slot.into(), Some(b"old")).unwrap();
    }
    set(&mut *store, b"key", b"v", 1);
    wait_until_durable(&mut *store);
    let large = vec![7; 20 << 20];
    store.put_head(pending.into(), None).unwrap();
    store.put_head(pending.into(), Some(&large)).unwrap();
    store.put_head(removed.into(), None).unwrap();
    store.clear(version(2)).unwrap();
    wait_until_durable(&mut *store);
    let image = crash(&directory);
    let mut reopened = open(&image, Tombstones::Drop);
    assert!(reopened.take_heads() == [(written.into(), b"old".to_vec()), (pending.into(), large)]);
    assert_eq!(reopened.log_stats().unwrap().lost_count, 0);
}

#[test]
fn unreadable_head_counts_as_lost() {
    let directory = tempfile::tempdir().unwrap();
    let trees = Trees::open(&directory.path().join(LSM_DIRECTORY), 1 << 20).unwrap();
    trees.heads.insert("not a slot", "head").unwrap();
    drop(trees);
    assert_eq!(open(&directory, Tombstones::Keep).log_stats().unwrap().lost_count, 1);
}

#[test]
fn crash_keeps_durable_records_counts_and_marks() {
    let (directory, mut store) = create();
    let large = vec![7; 100_000];
    let long_key = vec![b'k'; 60_000];
    for number in 0..200_u64 {
        set(&mut *store, format!("key:{number}").as_bytes(), &number.to_be_bytes(), number + 1);
    }
    set(&mut *store, b"large", &large, 300);
    set(&mut *store, &long_key, b"v", 301);
    delete(&mut *store, b"key:7", 302);
    wait_until_durable(&mut *store);
    // This write is not durable, and may or may not survive.
    set(&mut *store, b"late", b"v", 303);
    let image = crash(&directory);
    let mut reopened = open(&image, Tombstones::Drop);
    assert_eq!(reopened.floor(), version(302));
    assert!(reopened.version_max() >= version(302));
    assert_eq!(value_of(&mut *reopened, b"large", START), Some(large));
    assert_eq!(value_of(&mut *reopened, &long_key, START).as_deref(), Some(&b"v"[..]));
    assert_eq!(value_of(&mut *reopened, b"key:7", START), None);
    let is_late = u64::from(value_of(&mut *reopened, b"late", START).is_some());
    assert_eq!(reopened.stats().key_count, 201 + is_late);
    let entries = contract::scan_all(&mut *reopened, 100, START);
    assert_eq!(entries.len() as u64, reopened.stats().key_count);
}

#[test]
#[ignore = "slow"]
fn flush_survives_a_crash_at_any_point() {
    let (directory, mut store) = create();
    for number in 0..100_u64 {
        set(&mut *store, format!("key:{number}").as_bytes(), &[1; 2_000], number + 1);
    }
    wait_until_durable(&mut *store);
    store.clear(version(200)).unwrap();
    set(&mut *store, b"new", b"v", 201);
    store.tick(Instant::ZERO);
    for _ in 0..5 {
        let image = crash(&directory);
        let mut reopened = open(&image, Tombstones::Drop);
        let keys = contract::scan_all(&mut *reopened, 100, START).len() as u64;
        assert_eq!(keys, reopened.stats().key_count);
        // The crash may come before the clear started on disk, after it, or after the subsequent
        // write.
        assert!([100, 0, 1].contains(&keys), "{keys} keys");
        assert_eq!(keys < 100, reopened.floor() == version(200));
    }
    wait_until_durable(&mut *store);
    drop(store);
    let mut reopened = open(&directory, Tombstones::Drop);
    assert_eq!(value_of(&mut *reopened, b"new", START).as_deref(), Some(&b"v"[..]));
    assert_eq!(value_of(&mut *reopened, b"key:1", START), None);
    assert_eq!(reopened.stats().key_count, 1);
}

/// A read that started before a write does not reinstate the old value.
#[test]
fn late_read_revives_no_overwritten_value() {
    let (directory, mut store) = create();
    set(&mut *store, b"k", b"old", 1);
    wait_until_durable(&mut *store);
    drop(store);
    let mut store = open(&directory, Tombstones::Drop);
    let token = token_of(b"k");
    // This read's result is not processed until the write is in the tree.
    let slow = store.load(token, b"k");
    let quick = store.load_blocking(token, b"k").unwrap();
    assert_eq!(store.accepted(token, b"k").version(), Ok(version(1)));
    set(&mut *store, b"k", b"new", 2);
    store.release(quick);
    wait_until_durable(&mut *store);
    assert_matches!(store.peek(token, b"k", START), Lookup::Found(it) if it.value == b"new");
    store.release(slow);
    assert_eq!(value_of(&mut *store, b"k", START).as_deref(), Some(&b"new"[..]));
}

/// Invalid bytes in the tree cause an error, not a panic.
#[test]
fn foreign_bytes_are_an_error() {
    let (directory, mut store) = create();
    set(&mut *store, b"k", b"v", 1);
    wait_until_durable(&mut *store);
    drop(store);
    let trees = Trees::open(&directory.path().join(LSM_DIRECTORY), 1 << 20).unwrap();
    let tree_key = tree_key(&contract::token_key(), token_of(b"k"), b"k");
    trees.records.insert(tree_key, [1, 2, 3]).unwrap();
    trees.database.persist(fjall::PersistMode::SyncAll).unwrap();
    drop(trees);
    let mut store = open(&directory, Tombstones::Drop);
    assert_eq!(store.peek(token_of(b"k"), b"k", START), Lookup::Unknown);
    assert!(store.load_blocking(token_of(b"k"), b"k").is_err());
    let next =
        store.scan_versions(TokenRange { first: Token::MIN, last: Token::MAX }, 10, &mut |_, _| {});
    assert_eq!((next, store.log_stats().unwrap().damaged_count), (Ok(None), 1));
}

const CLEARED_COUNT: u64 = 6_000;
const EXPIRES_AT: WallTime = WallTime::from_millis(1_700_000_001_000);

/// Creates a store in which all records but the newest were cleared, so many that most are still in
/// the trees. Also returns the key that will be removed last.
fn partly_cleared(directory: &TempDir, tombstones: Tombstones) -> (Box<dyn Storage>, Vec<u8>) {
    let mut store = open(directory, tombstones);
    let keys: Vec<Vec<u8>> =
        (0..CLEARED_COUNT).map(|number| format!("key:{number}").into_bytes()).collect();
    let (value, expires_at) = (Some(&b"old"[..]), Some(EXPIRES_AT));
    let mut mutations = Vec::new();
    for (number, key) in (1..).zip(&keys) {
        let version = version(number);
        mutations.push((token_of(key), Mutation::new(key, value, version).with_expiry(expires_at)));
    }
    let mut tickets = Vec::new();
    while let Err(Error::Busy(ticket)) = store.admit(&mutations, START) {
        contract::wait_for(&mut *store, ticket);
        tickets.push(ticket);
    }
    store.apply_all(&mutations, START);
    tickets.into_iter().for_each(|ticket| store.release(ticket));
    set(&mut *store, b"newest", b"v", CLEARED_COUNT + 1);
    wait_until_durable(&mut *store);
    store.clear(version(CLEARED_COUNT)).unwrap();
    let last = keys.into_iter().max_by_key(|key| token_of(key)).unwrap();
    (store, last)
}

/// A record that replaces a cleared one does not inherit its expiry.
#[test]
#[ignore = "slow"]
fn new_record_inherits_no_expiry() {
    let directory = tempfile::tempdir().unwrap();
    let (mut store, last) = partly_cleared(&directory, Tombstones::Drop);
    let ticket = store.load_blocking(token_of(&last), &last).unwrap();
    set(&mut *store, &last, b"new", CLEARED_COUNT + 2);
    store.release(ticket);
    while store.next_tick_at().is_some() || store.durable() < store.appended() {
        store.request_commit();
        store.tick(Instant::ZERO);
    }
    drop(store);
    let mut store = open(&directory, Tombstones::Drop);
    assert_eq!(store.collect_expired(usize::MAX, EXPIRES_AT), 0);
    assert_eq!(value_of(&mut *store, &last, EXPIRES_AT).as_deref(), Some(&b"new"[..]));
    assert_eq!(contract::scan_all(&mut *store, 100, EXPIRES_AT).len(), 2);
    assert_eq!(store.stats().key_count, 2);
}

#[test]
#[ignore = "slow"]
fn collected_record_leaves_nothing_below_the_floor() {
    let directory = tempfile::tempdir().unwrap();
    let (mut store, last) = partly_cleared(&directory, Tombstones::Keep);
    assert!(store.collect_expired(usize::MAX, EXPIRES_AT) > 0);
    let late = Mutation::new(&last, Some(b"late"), version(CLEARED_COUNT));
    let applied = store.apply(token_of(&last), &late, EXPIRES_AT);
    assert_eq!(applied, Ok(Applied::Superseded));
}

/// Creates a store that was cleared entirely. Its record stays in the trees until the next tick.
fn wholly_cleared(directory: &TempDir, tombstones: Tombstones) -> Box<dyn Storage> {
    let mut store = open(directory, tombstones);
    let old = Mutation::new(b"old", Some(b"v"), version(1)).with_expiry(Some(EXPIRES_AT));
    apply(&mut *store, &old);
    store.close();
    drop(store);
    let mut store = open(directory, tombstones);
    store.clear(version(2)).unwrap();
    store
}

#[test]
fn expiry_ignores_records_of_a_pending_clear() {
    for tombstones in [Tombstones::Drop, Tombstones::Keep] {
        let directory = tempfile::tempdir().unwrap();
        let mut store = wholly_cleared(&directory, tombstones);
        assert_eq!(store.collect_expired(usize::MAX, EXPIRES_AT), 0);
        assert_eq!(store.stats().key_count, 0);

        // The sweep has passed this time, but must still find a later write.
        let new = Mutation::new(b"old", Some(b"v"), version(3)).with_expiry(Some(EXPIRES_AT));
        apply(&mut *store, &new);
        wait_until_durable(&mut *store);
        assert_eq!(store.collect_expired(usize::MAX, EXPIRES_AT), 1);
    }
}

#[test]
fn sweep_ignores_records_of_a_pending_clear() {
    let directory = tempfile::tempdir().unwrap();
    let mut store = wholly_cleared(&directory, Tombstones::Keep);
    let ticket = store.load_blocking(token_of(b"new"), b"new").unwrap();
    store.apply(token_of(b"new"), &Mutation::new(b"new", Some(b"v"), version(4)), START).unwrap();
    store.release(ticket);
    store.clear(version(3)).unwrap();
    assert_eq!(store.stats().key_count, 1);
}

/// An idle store must have no I/O in flight, because a core waits for it to complete before
/// shutting down.
#[test]
fn idle_store_has_no_io_in_flight() {
    let directory = tempfile::tempdir().unwrap();
    let options = options(directory.path(), Durability::None, &contract::options(Tombstones::Drop));
    let disk = options.disk.as_ref().unwrap();
    let io = disk.io.clone();
    let mut store = LsmStorage::open(&options, disk, Readers::start().unwrap()).unwrap();
    set(&mut store, b"k", b"v", 1);
    let deadline = std::time::Instant::now() + Duration::from_secs(10);
    loop {
        store.tick(Instant::ZERO);
        let is_written = store.written == store.appended;
        if is_written && !io.has_submissions() && io.in_flight() == 0 {
            return;
        }
        assert!(std::time::Instant::now() < deadline, "the idle store still has I/O in flight");
        io.drive(false).unwrap();
        std::thread::yield_now();
    }
}

/// If newer records remain, a clear takes many steps, and range scans must hide the keys that are
/// not removed yet.
#[test]
#[ignore = "slow"]
fn range_omits_keys_pending_removal() {
    let directory = tempfile::tempdir().unwrap();
    let options = options(directory.path(), Durability::None, &contract::options(Tombstones::Drop));
    let disk = options.disk.as_ref().unwrap();
    let mut store = LsmStorage::open(&options, disk, Readers::start().unwrap()).unwrap();
    for number in 0..5_000_u64 {
        set(&mut store, format!("key:{number}").as_bytes(), b"v", number + 1);
    }
    wait_until_durable(&mut store);
    store.clear(version(4_999)).unwrap();
    let mut list =
        || store.scan_range(&KeyRange::default(), Default::default(), 100, START, &mut |_| {});
    assert_matches!(list(), Some(Step::Loading(_)));
    // Query the trees as they are now, before the first removals are written.
    let (_, mut query) = store.listings.waiting.pop().unwrap();
    query.count_max = usize::MAX;
    let listing = query.execute(&store.trees).unwrap();
    assert_eq!(listing.entries, [(Box::<[u8]>::from(&b"key:4999"[..]), None)]);
}

#[test]
fn large_batch_requires_more_free_space() {
    let value = vec![0; 1 << 20];
    let write = (Token::MIN, Mutation::new(b"key", Some(&value), Version::ZERO));
    assert_eq!(admission::space_for(&[write], 512 << 20, 8 << 20), 520 << 20);
    let space = |count| admission::space_for(&vec![write; count], 512 << 20, 0) >> 20;
    assert_eq!([0, 1, 1_000].map(space), [4, 512, 3_000]);
}

#[test]
fn open_batch_is_written_as_a_whole() {
    for is_ended in [false, true] {
        let (directory, mut store) = create();
        set(&mut *store, b"a", b"old", 1);
        store.close();
        drop(store);
        let mut store = open(&directory, Tombstones::Drop);
        let write =
            |key, number| (token_of(key), Mutation::new(key, Some(b"new"), version(number)));
        assert!(store.begin_batch());
        // Neither key is in memory.
        for step in [write(b"a", 2), write(b"b", 3)] {
            store.apply_all(&[step], START);
            store.tick(Instant::ZERO);
            assert!(store.waiting_since().is_none(), "nothing is being written");
        }
        let (token, other) = write(b"a", 4);
        assert_matches!(store.apply(token, &other, START), Err(Error::Busy(_)));
        if is_ended {
            store.end_batch();
        }
        store.close();
        drop(store);
        let mut store = open(&directory, Tombstones::Drop);
        let values = [b"a", b"b"].map(|key| value_of(&mut *store, key, START));
        let new = Some(b"new".to_vec());
        assert_eq!(
            values,
            if is_ended { [new.clone(), new] } else { [Some(b"old".to_vec()), None] }
        );
    }
}

fn open_with(directory: &TempDir, is_fatal: bool) -> Result<Box<dyn Storage>, OpenError> {
    let requested = contract::options(Tombstones::Drop);
    let mut options = options(directory.path(), Durability::Commit, &requested);
    let lineage = crate::Lineage::new(0, 0, Some(Default::default()));
    options.disk.as_mut().unwrap().loss = crate::LossPolicy { lineage, is_fatal };
    Registry::new().get("lsm").unwrap().open(&options)
}

/// The tree `state` has all links, but the other trees needed the first journal.
#[test]
#[ignore = "slow"]
fn journal_gap_behind_flushed_links_is_reported() {
    let (directory, mut store) = create();
    set(&mut *store, b"key", b"value", 1);
    store.close();
    drop(store);
    let path = directory.path().join(LSM_DIRECTORY);
    Trees::open(&path, 1 << 20).unwrap().state.rotate_memtable_and_wait().unwrap();
    fs::rename(path.join("0.jnl"), directory.path().join("lsm/lost")).unwrap();
    fs::write(path.join("1.jnl"), []).unwrap();
    (0..2).for_each(|_| assert!(open_with(&directory, true).is_err()));
    assert_eq!(open_with(&directory, false).unwrap().stats().key_count, 0);
}

#[test]
#[ignore = "slow"]
fn corrupt_journal_keeps_its_readable_start() {
    let (directory, mut store) = create();
    for (number, value) in (1..).zip([b"first value", b"other value"]) {
        set(&mut *store, &value[..1], value, number);
        wait_until_durable(&mut *store);
    }
    drop(store);
    drop(open_with(&directory, true).unwrap());
    let journal = directory.path().join("lsm/0.jnl");
    let mut bytes = fs::read(&journal).unwrap();
    let at = bytes.windows(11).position(|it| it == b"other value").unwrap();
    bytes[at] ^= 1;
    fs::write(&journal, &bytes).unwrap();
    assert!(open_with(&directory, true).is_err());
    let mut store = open_with(&directory, false).unwrap();
    let values = [b"f", b"o"].map(|key| value_of(&mut *store, key, START));
    assert_eq!(values, [Some(b"first value".to_vec()), None]);
    assert!(fs::read(directory.path().join("unusable/lsm.1/0.jnl")).unwrap() == bytes);
}

#[test]
#[ignore = "slow"]
fn lost_batches_are_reported_until_accepted() {
    for fault in 0..8 {
        let directory = tempfile::tempdir().unwrap();
        let journal = directory.path().join("lsm/0.jnl");
        // Opening a store trims its journal to the end of the last batch.
        let ends = [1, 2, 3].map(|number: u8| {
            let mut store = open(&directory, Tombstones::Drop);
            set(&mut *store, &[number], b"value", number.into());
            store.close();
            drop(store);
            drop(open_with(&directory, true).unwrap());
            journal.metadata().unwrap().len() as usize
        });
        let mut bytes = fs::read(&journal).unwrap();
        match fault {
            0 => bytes.truncate(ends[1]),
            1 => bytes[ends[1]..].fill(0),
            // These stand for the end of an earlier journal, and for all of the first.
            2 => drop(bytes.drain(ends[0]..ends[1])),
            3 => drop(bytes.drain(..ends[0])),
            4 => fs::remove_file(directory.path().join("lsm/keyspaces/1/current")).unwrap(),
            5 => fs::remove_dir_all(directory.path().join("lsm/keyspaces/0/tables")).unwrap(),
            6 => fs::remove_dir_all(directory.path().join("lsm/keyspaces")).unwrap(),
            _ => fs::remove_file(directory.path().join("lsm/ledger")).unwrap(),
        }
        fs::write(&journal, bytes).unwrap();
        let kept_count = if fault < 4 { 2 } else { 3 };
        for _ in 0..2 {
            assert!(open_with(&directory, true).is_err(), "fault {fault}");
            let store = open_with(&directory, false).unwrap();
            assert_eq!(store.log_stats().unwrap().lost_count, 1);
            assert_eq!(store.stats().key_count, kept_count, "fault {fault}");
        }
        let mut store = open_with(&directory, false).unwrap();
        store.accept_loss();
        store.close();
        drop(store);
        let key_count = open_with(&directory, true).unwrap().stats().key_count;
        assert_eq!(key_count, kept_count);
    }
}

#[test]
#[ignore = "slow"]
fn damaged_dead_value_is_dropped_without_loss() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join(LSM_DIRECTORY);
    let mut store = open(&directory, Tombstones::Drop);
    (1..=20).for_each(|number| set(&mut *store, &[number], &[number; 5_000], number.into()));
    store.close();
    drop(store);
    let trees = Trees::open(&path, 1 << 20).unwrap();
    trees.reclaim(|| 1 << 30).unwrap();
    let blobs = fs::read_dir(trees.values.path().join("blobs")).unwrap();
    let file = blobs.map(|it| it.unwrap().path()).next().unwrap();
    drop(trees);
    let mut store = open(&directory, Tombstones::Drop);
    delete(&mut *store, &[7], 21);
    store.close();
    drop(store);
    let mut bytes = fs::read(&file).unwrap();
    let at = bytes.windows(100).position(|it| it == [7; 100]).unwrap();
    bytes[at] ^= 4;
    fs::write(&file, &bytes).unwrap();
    recovery::damage::mark_suspect(directory.path());
    for _ in 0..2 {
        let mut store = open_with(&directory, true).unwrap();
        assert_eq!((store.stats().key_count, store.log_stats().unwrap().lost_count), (19, 0));
        assert_eq!(value_of(&mut *store, &[7], START), None);
        assert_eq!(value_of(&mut *store, &[8], START), Some(vec![8; 5_000]));
        store.close();
    }
    assert!(fs::read(&file).ok().is_none_or(|it| it != bytes), "the file is replaced");
}

#[test]
fn scans_are_postponed_while_the_disk_hangs() {
    use crate::backend::Replicable as _;

    let directory = tempfile::tempdir().unwrap();
    let options = options(directory.path(), Durability::None, &contract::options(Tombstones::Keep));
    let disk = options.disk.as_ref().unwrap();
    let mut store = LsmStorage::open(&options, disk, Readers::start().unwrap()).unwrap();
    set(&mut store, b"key", b"value", 1);
    let (thaw, hang) = mpsc::channel::<()>();
    assert!(store.scanner.run(move |_| Ok(hang.recv())).is_err());
    let (all, mut count) = (TokenRange { first: Token::MIN, last: Token::MAX }, 0);
    assert!(store.scan_versions(all, 10, &mut |_, _| count += 1).is_err());
    assert_eq!(store.purge_range(all.first, all.last, 10), Some(all.first));
    assert_eq!(store.purge_tombstones(all.first, version(2), 10), Some(all.first));
    assert_eq!(store.collect_expired(10, START), 0);
    drop(thaw);
    while store.scan_versions(all, 10, &mut |_, _| count += 1).is_err() {
        std::thread::yield_now();
    }
    assert_eq!((count, store.log_stats().unwrap().damaged_count), (1, 0));
}

/// Returns a store whose key `long` has a value that is only on disk, and that value.
fn create_with_long_value() -> (TempDir, Box<dyn Storage>, Vec<u8>) {
    let ((directory, mut store), value) = (create(), vec![7; SHORT_VALUE_BYTES_MAX + 1]);
    set(&mut *store, b"long", &value, 1);
    wait_until_durable(&mut *store);
    drop(store);
    let store = open(&directory, Tombstones::Drop);
    (directory, store, value)
}

#[test]
fn long_value_is_read_after_its_size() {
    let (_directory, mut store, value) = create_with_long_value();
    let token = token_of(b"long");
    let ticket = store.load(token, b"long");
    contract::wait_for(&mut *store, ticket);
    assert_eq!(store.get(token, b"long", START), Lookup::OnDisk);
    assert_eq!(store.bytes_on_disk(token, b"long"), 4 + value.len());
    assert_eq!(store.stats().hit_count, 0);
    assert_eq!(value_of(&mut *store, b"long", START), Some(value));
}

/// A job that is retried after its first write would otherwise never get to its second.
#[test]
fn only_unwritten_records_delay_a_write() {
    let (_directory, mut store, value) = create_with_long_value();
    store.set_memory_limit(Some(RESIDENT_DIVISOR * 1_024), crate::Eviction::Refuse);
    let token = token_of(b"long");
    let _ticket = store.load_blocking(token, b"long").unwrap();
    let write = |value, number| Mutation::new(b"long", Some(value), version(number));
    let _absent = store.load_blocking(token_of(b"other"), b"other").unwrap();
    let first = Mutation::new(b"other", Some(b"short"), version(2));
    store.apply(token_of(b"other"), &first, START).unwrap();
    store.apply(token, &write(&value, 3), START).unwrap();
    assert_matches!(store.apply(token, &write(&value, 4), START), Err(Error::Busy(_)));
}

#[test]
fn rollback_restores_a_value_that_was_never_loaded() {
    let (directory, mut store, value) = create_with_long_value();
    store.set_revocable(Some(crate::backend::Revocable::ALL));
    set(&mut *store, b"long", b"short", 2);
    wait_until_durable(&mut *store);
    drop(store);
    let mut store = open(&directory, Tombstones::Drop);
    store.roll_back(version(2).timestamp..=version(2).timestamp).unwrap();
    assert_eq!(value_of(&mut *store, b"long", START), Some(value));
    assert_eq!(store.accepted(token_of(b"long"), b"long").version(), Ok(version(1)));
}

#[test]
fn revocable_deletion_copies_no_value() {
    let (directory, mut store, value) = create_with_long_value();
    store.set_revocable(Some(crate::backend::Revocable::ALL));
    delete(&mut *store, b"long", 2);
    wait_until_durable(&mut *store);
    drop(store);
    let trees = || Trees::open(&directory.path().join(LSM_DIRECTORY), 1 << 20).unwrap();
    assert!(trees().undo.iter().all(|it| it.size().unwrap() as usize * 10 < value.len()));
    let mut store = open(&directory, Tombstones::Drop);
    store.set_revocable(None);
    store.close();
    drop(store);
    assert!(trees().values.is_empty().unwrap() && trees().undo.is_empty().unwrap());
}
