//! Frees the space of deleted records on a full disk.
//!
//! Long values are in *value files*, to which the tables of the tree `values` point. A compaction of those
//! tables removes the files without live values. It also rewrites a quarter of the files of which a quarter is
//! dead, and cannot be told to do less. Writes leave the space for that. Other files are emptied by inserting
//! their values again.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, TryLockError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use fjall::{AbstractTree as _, Keyspace, Slice};

use super::admission::Claim;
use super::recovery::files::list_journals;
use super::threads::{FREE_BYTES_MIN, REPAIR_BYTES, catch_panic};
use super::trees::{DiskUsage, Trees};
use crate::backend::LogPosition;

/// The pause between two attempts. It is at least as long as the first took.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// The free space that an attempt needs, besides twice the memtables.
const FLUSH_BYTES_MIN: u64 = 64 << 20;
/// Each compaction empties a quarter of the value files that are worth it.
const RECLAIM_PASS_COUNT_MAX: usize = 8;
/// A little more than the size at which fjall ends a journal.
const JOURNAL_BYTES: u64 = 64 << 20;
const PADDING_BYTES: u16 = 32 << 10;
/// The size of a value's header in its file, without the key.
const HEADER_BYTES: u64 = 38;
/// fjall's type of an entry that points to a value file.
const POINTER_TYPE: u8 = 4;
/// A file is emptied if at least one byte in this many is dead.
const DEAD_DIVISOR: u64 = 32;
/// One attempt moves at most this many bytes, because the disk may have enough space after that.
const MOVED_BYTES_MAX: u64 = 128 << 20;
/// The memtables are flushed whenever they have this many bytes of such values.
const BUFFERED_BYTES_MAX: u64 = 16 << 20;

/// Runs the attempts of one store on a thread of their own, because a large store takes minutes.
#[derive(Default)]
pub(super) struct Reclaimer {
    running: Option<JoinHandle<Attempt>>,
    is_stopping: Arc<AtomicBool>,
    /// The write position before the last attempt. The deletions of an earlier run may still await one.
    reclaimed_through: Option<LogPosition>,
    paused_until: Option<Instant>,
}

/// The result of an attempt.
struct Attempt {
    /// True if another one may free more without further deletions.
    has_more: bool,
    paused_until: Instant,
}

impl Reclaimer {
    /// Starts an attempt if the disk is full, and the writes up to `written` may have deleted something.
    pub(super) fn start_if_due(&mut self, trees: &Trees, usage: DiskUsage, written: LogPosition) {
        if self.running.as_ref().is_some_and(JoinHandle::is_finished) {
            self.join();
        }
        if !usage.is_full()
            || self.running.is_some()
            || self.reclaimed_through == Some(written)
            || self.paused_until.is_some_and(|at| Instant::now() < at)
        {
            return;
        }
        let (trees, is_stopping) = (trees.clone(), Arc::clone(&self.is_stopping));
        let work = move || attempt(&trees, &is_stopping);
        match thread::Builder::new().name("lsm-reclaim".to_owned()).spawn(work) {
            Ok(thread) => (self.running, self.reclaimed_through) = (Some(thread), Some(written)),
            Err(error) => tracing::warn!(%error, "cannot reclaim the space of deleted records"),
        }
    }

    /// Ends the attempt in progress after its current compaction.
    pub(super) fn stop(&mut self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.join();
        self.is_stopping.store(false, Ordering::Relaxed);
    }

    fn join(&mut self) {
        if let Some(Ok(Attempt { has_more, paused_until })) =
            self.running.take().map(JoinHandle::join)
        {
            self.reclaimed_through.take_if(|_| has_more);
            self.paused_until = Some(paused_until);
        }
    }
}

impl Drop for Reclaimer {
    fn drop(&mut self) {
        self.stop();
    }
}

fn attempt(trees: &Trees, is_stopping: &AtomicBool) -> Attempt {
    let is_stopping = || is_stopping.load(Ordering::Relaxed);
    let _guard = loop {
        match trees.volume.reclaiming.try_lock() {
            Ok(guard) => break guard,
            Err(TryLockError::Poisoned(error)) => break error.into_inner(),
            Err(_) if is_stopping() => {
                return Attempt { has_more: true, paused_until: Instant::now() };
            }
            Err(_) => thread::sleep(Duration::from_millis(10)),
        }
    };
    let (started_at, is_full) = (Instant::now(), || !is_stopping() && trees.usage().is_full());
    let free_bytes = || {
        let unclaimed = trees.free_bytes().saturating_sub(trees.volume.claimed_bytes());
        if is_stopping() { 0 } else { unclaimed }
    };
    let has_more = catch_panic(|| {
        // Reclaiming first flushes the memtables, and fjall does not survive a failed write.
        let needed_bytes = FLUSH_BYTES_MIN + 2 * trees.database.write_buffer_size();
        if !is_full() || trees.free_bytes() < needed_bytes {
            return Ok(true);
        }
        trees.reclaim(free_bytes)?;
        if is_full() && free_bytes() > 2 * JOURNAL_BYTES {
            trees.end_journal()?;
        }
        let has_moved = is_full() && trees.move_values(free_bytes())?;
        if has_moved {
            trees.reclaim(free_bytes)?;
        }
        Ok(has_moved || is_stopping())
    });
    if let Err(error) = &has_more {
        tracing::warn!(%error, "cannot reclaim the space of deleted records");
    }
    let paused_until = Instant::now() + PAUSE_MIN.max(started_at.elapsed());
    Attempt { has_more: has_more.unwrap_or(false), paused_until }
}

impl Trees {
    /// Returns the free space that ordinary writes must leave, so that any deletions can be reclaimed.
    pub(super) fn reserve_bytes(&self) -> u64 {
        FREE_BYTES_MIN.max(reclaim_bytes(&self.values) + REPAIR_BYTES)
    }

    /// Reclaims the space of deleted records, in each tree whose compaction fits into the free
    /// space. Without new writes, fjall would keep its journals and the files of deleted values.
    pub(super) fn reclaim(&self, free_bytes: impl Fn() -> u64) -> fjall::Result<()> {
        for pass in 0..RECLAIM_PASS_COUNT_MAX {
            self.flush()?;
            let live_bytes = self.read_state()?.unwrap_or_default().totals.payload_bytes;
            let garbage_bytes = self.values.fragmented_blob_bytes();
            for tree in self.all() {
                let spare_bytes = free_bytes();
                let bytes = compaction_bytes(tree)?;
                if live_bytes < spare_bytes / 4 || bytes < spare_bytes / 4 * 3 {
                    let _claim = Claim::new(&self.volume, bytes.min(spare_bytes / 4 * 3));
                    tree.major_compact()?;
                }
            }
            // The first compaction only detects which values are dead.
            if pass > 0 && self.values.fragmented_blob_bytes() >= garbage_bytes {
                break;
            }
        }
        // This removes the earlier journals, and the tables that the last compactions have replaced.
        self.flush()
    }

    /// Frees the current journal, unless it is short. fjall starts another only once it has [`JOURNAL_BYTES`], so it
    /// is filled with deletions of a key that does not exist.
    fn end_journal(&self) -> fjall::Result<()> {
        let directory = self.records.path().ancestors().nth(2).expect("a tree is in its database");
        let [journal] = &list_journals(directory)?[..] else { return Ok(()) };
        // The file is sparse.
        let used_bytes = journal.metadata()?.blocks() * 512;
        if used_bytes < JOURNAL_BYTES / 8 {
            return Ok(());
        }
        let key = Slice::from(vec![0; PADDING_BYTES.into()]);
        let padding_bytes = JOURNAL_BYTES.saturating_sub(used_bytes);
        for _ in 0..padding_bytes / u64::from(PADDING_BYTES) {
            let _guard = self.lock_writes();
            self.undo.remove(key.clone())?;
        }
        // The first flush starts the next journal, and the second removes this one.
        self.flush().and_then(|()| self.flush())
    }

    /// Inserts the values of the most wasteful files again, so that the next [`Trees::reclaim`] removes those.
    /// Returns false if none is worth it, or fits.
    pub(super) fn move_values(&self, free_bytes: u64) -> fjall::Result<bool> {
        let mut files = files_with_garbage(&self.values);
        if files.is_empty() {
            return Ok(false);
        }
        self.visit_pointers(|key, id, bytes| {
            files
                .entry(id)
                .and_modify(|it| it.live_bytes += HEADER_BYTES + key.len() as u64 + bytes);
            Ok(())
        })?;
        let mut files =
            Vec::from_iter(files.into_iter().filter(|it| it.1.is_wasteful(DEAD_DIVISOR)));
        files.sort_by_key(|(_, it)| it.live_bytes.saturating_mul(1_000) / it.bytes.max(1));
        // A value is written to the journal and to a file, and the compaction must still fit.
        let spare_bytes = free_bytes.saturating_sub(compaction_bytes(&self.values)? / 3 * 4);
        let (mut budget, mut chosen) = (MOVED_BYTES_MAX.min(spare_bytes / 3), BTreeSet::new());
        for (id, file) in files {
            if let Some(rest) = budget.checked_sub(file.live_bytes) {
                budget = rest;
                chosen.insert(id);
            }
        }
        let mut has_moved = false;
        if !chosen.is_empty() {
            self.visit_pointers(|key, id, _| {
                if chosen.contains(&id)
                    && let guard = self.lock_writes()
                    && let Some(value) = self.values.get(key)?
                {
                    has_moved = true;
                    self.values.insert(key.clone(), value)?;
                    drop(guard);
                    if self.database.write_buffer_size() > BUFFERED_BYTES_MAX {
                        self.flush()?;
                    }
                }
                Ok(())
            })?;
        }
        Ok(has_moved)
    }

    /// Visits the key, the file and the length of each value that a table points to.
    ///
    /// fjall has no accessor for a pointer, so this reads its disk format. The result only decides which values
    /// are moved.
    fn visit_pointers(
        &self,
        mut visit: impl FnMut(&Slice, u64, u64) -> fjall::Result<()>,
    ) -> fjall::Result<()> {
        let version = self.values.tree.current_version();
        for entry in version.iter_tables().flat_map(|it| it.iter()) {
            let entry = entry?;
            if u8::from(entry.key.value_type) == POINTER_TYPE
                && let mut numbers = decode_numbers(&entry.value).skip(1)
                && let (Some(id), Some(bytes)) = (numbers.next(), numbers.next())
            {
                visit(&entry.key.user_key, id, bytes)?;
            }
        }
        Ok(())
    }
}

/// Decodes a sequence of LEB128 numbers.
fn decode_numbers(bytes: &[u8]) -> impl Iterator<Item = u64> {
    let decode = |it: &[u8]| it.iter().rfold(0, |sum, byte| (sum << 7) | u64::from(byte & 0x7f));
    bytes.split_inclusive(|byte| *byte < 0x80).map(decode)
}

struct ValueFile {
    bytes: u64,
    live_bytes: u64,
}

impl ValueFile {
    const fn is_wasteful(&self, divisor: u64) -> bool {
        self.bytes.saturating_sub(self.live_bytes) >= self.bytes / divisor
    }
}

/// Returns the value files that are known to have dead values, by ID. The caller counts their live bytes.
fn files_with_garbage(tree: &Keyspace) -> BTreeMap<u64, ValueFile> {
    let version = tree.tree.current_version();
    let files = version.blob_files.iter().filter(|it| version.gc_stats().contains_key(&it.id()));
    files.map(|it| (it.id(), ValueFile { bytes: file_bytes(it.path()), live_bytes: 0 })).collect()
}

fn file_bytes(path: &std::path::Path) -> u64 {
    path.metadata().map_or(0, |it| it.len())
}

fn table_bytes(tree: &Keyspace) -> u64 {
    tree.tree.current_version().iter_tables().map(|it| it.metadata.file_size).sum()
}

/// Returns the sum of the largest quarter of `sizes`.
fn largest_quarter(mut sizes: Vec<u64>) -> u64 {
    sizes.sort_unstable();
    sizes.iter().rev().take(sizes.len() / 4).sum()
}

/// Returns the free space in which a major compaction fits, whichever values are deleted before it.
fn reclaim_bytes(tree: &Keyspace) -> u64 {
    let version = tree.tree.current_version();
    let sizes = version.blob_files.iter().map(|it| file_bytes(it.path())).collect();
    // The deletions themselves enlarge the tables.
    largest_quarter(sizes) + 3 * table_bytes(tree)
}

/// Returns an upper bound on the bytes that a major compaction writes.
fn compaction_bytes(tree: &Keyspace) -> fjall::Result<u64> {
    let mut files = files_with_garbage(tree);
    for table in tree.tree.current_version().iter_tables() {
        for link in table.list_blob_file_references()?.into_iter().flatten() {
            // The keys are left out, so that a file can only seem more wasteful than it is.
            let bytes = link.on_disk_bytes + HEADER_BYTES * link.len as u64;
            files.entry(link.blob_file_id).and_modify(|it| it.live_bytes += bytes);
        }
    }
    files.retain(|_, it| it.is_wasteful(5));
    let live_bytes = files.values().map(|it| it.live_bytes).sum::<u64>();
    let quarter_bytes = largest_quarter(files.values().map(|it| it.bytes).collect()) / 4 * 3;
    // The tables have all keys, and a rewritten file has them again.
    Ok(table_bytes(tree) + quarter_bytes.min(live_bytes + table_bytes(tree)))
}

#[cfg(test)]
mod tests {
    use super::super::record::{STATE_KEY, StoreState, Totals};
    use super::*;

    const VALUE_BYTES: u64 = 5_000;
    const FILE_BYTES: u64 = 100 * VALUE_BYTES;

    fn value(number: u64) -> Vec<u8> {
        number.to_be_bytes().repeat(VALUE_BYTES as usize / 8)
    }

    /// Returns trees with `count` value files of 100 values, of which those below `dead_percent` are deleted.
    fn trees(count: u64, dead_percent: u64) -> (tempfile::TempDir, Trees) {
        let directory = tempfile::tempdir().unwrap();
        let trees = Trees::open(directory.path(), 1 << 20).unwrap();
        let totals = Totals { payload_bytes: count * FILE_BYTES, ..Totals::default() };
        trees
            .state
            .insert(STATE_KEY, StoreState { totals, ..Default::default() }.encode())
            .unwrap();
        for file in 0..count {
            for number in 100 * file..100 * (file + 1) {
                trees.values.insert(number.to_be_bytes(), value(number)).unwrap();
            }
            trees.flush().unwrap();
        }
        for number in (0..100 * count).filter(|it| it % 100 < dead_percent) {
            trees.values.remove(number.to_be_bytes()).unwrap();
        }
        (directory, trees)
    }

    /// The free space is that of four files, and fjall would rewrite none by itself.
    #[test]
    #[ignore = "slow"]
    fn scattered_deletions_are_reclaimed() {
        for (count, dead_percent) in [(20, 10), (2, 50)] {
            let (_directory, trees) = trees(count, dead_percent);
            let used_bytes = || trees.values.tree.current_version().blob_files.on_disk_size();
            let free_bytes = || (count + 4) * FILE_BYTES - used_bytes();
            for _ in 0..count {
                trees.reclaim(free_bytes).unwrap();
                if !trees.move_values(free_bytes()).unwrap() {
                    break;
                }
            }
            trees.reclaim(free_bytes).unwrap();
            assert_eq!(used_bytes(), count * (100 - dead_percent) * VALUE_BYTES);
            for number in 0..100 * count {
                let expected = (number % 100 >= dead_percent).then(|| value(number).into());
                assert_eq!(trees.values.get(number.to_be_bytes()).unwrap(), expected);
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn long_journal_is_freed() {
        let (directory, trees) = trees(20, 100);
        let journal_bytes = || -> u64 {
            let journals = list_journals(directory.path()).unwrap();
            journals.iter().map(|it| it.metadata().map_or(0, |it| it.blocks() * 512)).sum()
        };
        assert!(journal_bytes() > 20 * FILE_BYTES);
        trees.end_journal().unwrap();
        // fjall removes the file after the flush has ended.
        let deadline = Instant::now() + Duration::from_secs(60);
        while journal_bytes() > FILE_BYTES {
            assert!(Instant::now() < deadline, "the journal remains");
            trees.flush().unwrap();
        }
        assert!(trees.undo.is_empty().unwrap());
    }

    #[test]
    #[ignore = "slow"]
    fn reserve_covers_the_largest_compaction() {
        let (_directory, trees) = trees(16, 26);
        let reserve = reclaim_bytes(&trees.values);
        trees.reclaim(|| reserve).unwrap();
        assert!(trees.values.fragmented_blob_bytes() < 5 * FILE_BYTES * 26 / 100);
    }
}
