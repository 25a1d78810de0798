//! Background threads of the LSM stores. fjall's calls block, so a core never calls it for anything
//! that may be slow.
//!
//! ```text
//!   core  --- Job --------->  writer, one per store: writes batches in order, and syncs them
//!                              '--> reclaimer, while the disk is full
//!         --- ReadRequest ->  readers, a pool per node: read records, and blocks for scans
//!         <-- Completion ---  followed by a wakeup of the core
//! ```
//!
//! These threads do not inherit the core's CPU affinity and may run on all CPUs of the process.
//! fjall's own flush and compaction threads run at a lower priority.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use fjall::{OwnedWriteBatch, PersistMode};
use gridkv_cluster::Token;

use super::admission::Claim;
use super::ledger::Ledger;
use super::range_scan::{Listing, Query};
use super::reclaim::Reclaimer;
use super::record::StoredRecord;
use super::recovery::files::{DirectoryWatch, JournalWatch, has_missing_files};
use super::trees::{DiskUsage, Trees};
use super::undo::Saving;
use crate::backend::{LogPosition, Ticket};
use crate::disk::WakeupSender;

/// Number of reader threads shared by all stores of a node.
const READER_COUNT: usize = 8;
/// The disk counts as full with less free space than this, because fjall does not survive a failed
/// write. A large store needs [more](Trees::reserve_bytes).
pub(super) const FREE_BYTES_MIN: u64 = 512 << 20;
/// Repairs and consumers may use parts of the space that other writes leave.
pub(super) const REPAIR_BYTES: u64 = FREE_BYTES_MIN / 2;
pub(super) const CONSUMER_FREE_BYTES_MIN: u64 = FREE_BYTES_MIN / 4;
/// With less free space than this, deletions are also rejected.
pub(super) const DELETION_FREE_BYTES_MIN: u64 = 4 << 20;
/// Interval between measurements of the files.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An idle store is woken for a change of the free space by this much.
const REPORTED_CHANGE_BYTES_MIN: u64 = 32 << 20;
/// Minimum interval between searches for missing files, which take at most this share of the time.
const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const FILE_CHECK_DIVISOR: u32 = 100;

/// Opens the trees on a temporary thread, because fjall's threads inherit its affinity. They keep
/// the normal priority: startup and writes wait for them, so a busy machine must not starve them.
pub(super) fn open_trees(directory: &Path, cache_bytes: u64) -> fjall::Result<Trees> {
    let directory = directory.to_owned();
    let opener = thread::Builder::new().name("lsm-open".to_owned()).spawn(move || {
        reset_affinity();
        Trees::open(&directory, cache_bytes)
    })?;
    opener.join().unwrap_or_else(|_| Err(io::Error::other("fjall panicked").into()))
}

/// Runs a call into fjall and converts a panic into an error, so that the store waiting for this
/// thread is notified.
pub(super) fn catch_panic<T>(work: impl FnOnce() -> fjall::Result<T>) -> fjall::Result<T> {
    let outcome = catch_unwind(AssertUnwindSafe(work));
    outcome.unwrap_or_else(|_| Err(io::Error::other("fjall panicked").into()))
}

/// Allows a thread spawned by a pinned core to run on all CPUs of the process.
fn reset_affinity() {
    let process = rustix::process::getpid();
    if let Ok(all) = rustix::thread::sched_getaffinity(Some(process)) {
        // If this is not permitted, the thread shares the core's CPU.
        let _ = rustix::thread::sched_setaffinity(None, &all);
    }
}

/// Determines when a batch must be durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncPolicy {
    Now,
    Within(Duration),
    Deferred,
}

/// A job for the writer thread.
pub(super) enum Job {
    /// Writes a batch, after which the tree has all writes up to `through`. If the memtables then
    /// exceed `memtable_bytes_max`, they are flushed before the next batch.
    Write {
        batch: Box<OwnedWriteBatch>,
        savings: Vec<Saving>,
        through: LogPosition,
        sync: SyncPolicy,
        memtable_bytes_max: u64,
    },
    /// Removes all records. `intent` is made durable first, so that recovery can finish the job.
    Clear { intent: Box<OwnedWriteBatch> },
    /// Makes everything durable.
    Sync,
}

/// A request to a reader thread.
pub(super) enum ReadRequest {
    /// Reads the record of a key. See [`Trees::read`].
    Record { token: Token, key: Box<[u8]>, tree_key: Vec<u8>, value_bytes_max: usize },
    /// Fetches the blocks of `count` records, starting at a token, into the cache.
    Blocks { from: Token, count: usize, ticket: Option<Ticket> },
    /// Lists keys in lexicographic order.
    Range { query: Query, ticket: Ticket },
}

/// The kind of work that the writer has completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriteKind {
    /// A job whose writes are not durable yet.
    BufferedJob,
    /// A job that made all writes durable.
    DurableJob,
    /// A sync at the deadline of [`SyncPolicy::Within`]. A job may still be queued.
    TimedSync,
}

/// A completion reported by a background thread.
pub(super) enum Completion {
    /// A job or a timed sync has completed.
    Written { through: LogPosition, kind: WriteKind, usage: DiskUsage, nanos: u64 },
    /// The free space has changed without a write of this store.
    Measured(DiskUsage),
    /// The reply to [`ReadRequest::Record`].
    Read { token: Token, key: Box<[u8]>, result: fjall::Result<Option<StoredRecord>> },
    /// The reply to [`ReadRequest::Blocks`].
    Cached { ticket: Option<Ticket>, result: fjall::Result<()> },
    /// The reply to [`ReadRequest::Range`].
    Listed { ticket: Ticket, result: fjall::Result<Listing> },
    /// The store accepts no more writes.
    Failed(fjall::Error),
}

/// Sends completions back to a core and wakes it.
#[derive(Clone)]
pub(super) struct ReplySender {
    pub(super) completion: mpsc::Sender<Completion>,
    pub(super) wakeup_sender: Option<WakeupSender>,
}

impl ReplySender {
    fn send(&self, completion: Completion) {
        // The send fails only if the store was dropped.
        let _ = self.completion.send(completion);
        if let Some(wakeup_sender) = &self.wakeup_sender {
            wakeup_sender.wake();
        }
    }
}

/// The writer thread of one store.
pub(super) struct Writer {
    jobs: Option<Sender<Job>>,
    thread: Option<JoinHandle<()>>,
    has_missing_files: Arc<AtomicBool>,
}

impl Writer {
    pub(super) fn start(trees: Trees, ledger: Ledger, replies: ReplySender) -> io::Result<Self> {
        let (jobs, receiver) = crossbeam_channel::unbounded();
        let has_missing_files = Arc::default();
        let mut journals = JournalWatch::default();
        journals.check(&trees);
        let state = WriterState {
            directory: DirectoryWatch::new(&trees)?,
            journals,
            usage: trees.usage(),
            memtables: Claim::new(&trees.volume, 0),
            trees,
            ledger,
            replies,
            written: LogPosition::default(),
            sync_deadline: None,
            space_check_at: Instant::now(),
            reclaimer: Reclaimer::default(),
            file_check_at: Instant::now() + FILE_CHECK_INTERVAL,
            suspects_missing_files: false,
            has_missing_files: Arc::clone(&has_missing_files),
        };
        let thread = thread::Builder::new().name("lsm-write".to_owned()).spawn(move || {
            reset_affinity();
            state.run(&receiver);
        })?;
        Ok(Self { jobs: Some(jobs), thread: Some(thread), has_missing_files })
    }

    /// Returns true while files of the store are missing.
    pub(super) fn has_missing_files(&self) -> bool {
        self.has_missing_files.load(Ordering::Relaxed)
    }

    pub(super) fn send(&self, job: Job) {
        // After a failure the thread has exited, and the store has already been notified.
        let _ = self.jobs.as_ref().map(|jobs| jobs.send(job));
    }

    /// Waits for all submitted jobs to complete, and joins the thread.
    pub(super) fn join(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            // A panic has been logged, and the store will see that its last batch was not written.
            let _ = thread.join();
        }
    }
}

struct WriterState {
    trees: Trees,
    ledger: Ledger,
    replies: ReplySender,
    written: LogPosition,
    /// Deadline by which `written` must be durable; `None` if it already is.
    sync_deadline: Option<Instant>,
    /// What the store has last been told, and the time of the next measurement of the files.
    usage: DiskUsage,
    space_check_at: Instant,
    /// The space for the next flush.
    memtables: Claim,
    reclaimer: Reclaimer,
    /// The time of the next search for missing files, and the result of the last.
    file_check_at: Instant,
    suspects_missing_files: bool,
    directory: DirectoryWatch,
    journals: JournalWatch,
    has_missing_files: Arc<AtomicBool>,
}

impl WriterState {
    fn run(mut self, jobs: &Receiver<Job>) {
        loop {
            let check_at = self.file_check_at.min(self.space_check_at);
            let sync_deadline = self.sync_deadline.filter(|at| *at <= check_at);
            let job = jobs.recv_deadline(sync_deadline.unwrap_or(check_at));
            if let Err(error) = self.directory.check() {
                // The journal is still open, so its writes can be made durable where it is now.
                let _ = catch_panic(|| self.trees.database.persist(PersistMode::SyncData));
                return self.fail(error.into());
            }
            self.check_files();
            let result = match job {
                Ok(job) => catch_panic(|| self.execute(job)),
                Err(RecvTimeoutError::Timeout) if sync_deadline.is_none() => Ok(()),
                Err(RecvTimeoutError::Timeout) => catch_panic(|| self.sync(WriteKind::TimedSync)),
                Err(RecvTimeoutError::Disconnected) => {
                    if let Err(error) = self.close() {
                        tracing::error!(
                            %error,
                            "cannot sync an LSM store at shutdown; its last writes may be lost"
                        );
                    }
                    return;
                }
            };
            if let Err(error) = result.and_then(|()| catch_panic(|| self.check_space())) {
                return self.fail(error);
            }
        }
    }

    fn fail(&self, error: fjall::Error) {
        tracing::error!(%error, "the LSM writer failed; the store accepts no more writes");
        self.replies.send(Completion::Failed(error));
    }

    /// Searches for missing files if that is due. Only two searches in a row are conclusive.
    fn check_files(&mut self) {
        let started_at = Instant::now();
        if started_at < self.file_check_at {
            return;
        }
        let is_ledger_missing = self.ledger.restore_file();
        let is_suspected = has_missing_files(&self.trees);
        let was_suspected = std::mem::replace(&mut self.suspects_missing_files, is_suspected);
        let is_journal_damaged = self.journals.check(&self.trees);
        let is_missing = is_ledger_missing || is_journal_damaged || (is_suspected && was_suspected);
        if !self.has_missing_files.swap(is_missing, Ordering::Relaxed) && is_missing {
            tracing::error!(
                path = %self.trees.records.path().display(),
                "a file in use was removed, replaced or truncated; a clean shutdown saves the data of \
                 a journal, but not that of a table"
            );
        }
        let pause = FILE_CHECK_INTERVAL.max(started_at.elapsed() * FILE_CHECK_DIVISOR);
        self.file_check_at = Instant::now() + pause;
    }

    fn close(&mut self) -> fjall::Result<()> {
        self.reclaimer.stop();
        self.ledger.restore_file();
        self.ledger.close(&self.trees)?;
        // Once the memtables are flushed, no journal is needed.
        let is_incomplete = self.journals.check(&self.trees) || has_missing_files(&self.trees);
        if is_incomplete { self.trees.flush() } else { Ok(()) }
    }

    fn execute(&mut self, job: Job) -> fjall::Result<()> {
        match job {
            Job::Write { mut batch, savings, through, sync, memtable_bytes_max } => {
                let started_at = Instant::now();
                let guard = self.trees.lock_writes();
                savings.iter().try_for_each(|it| it.save(&self.trees))?;
                let (mode, kind) = match sync {
                    SyncPolicy::Now => (PersistMode::SyncData, WriteKind::DurableJob),
                    SyncPolicy::Within(_) | SyncPolicy::Deferred => {
                        (PersistMode::Buffer, WriteKind::BufferedJob)
                    }
                };
                self.ledger.link(&self.trees, &mut batch);
                batch.durability(Some(mode)).commit()?;
                drop(guard);
                if sync == SyncPolicy::Now {
                    self.ledger.on_synced()?;
                }
                self.written = through;
                self.sync_deadline = match sync {
                    SyncPolicy::Now => None,
                    SyncPolicy::Within(time) => self.sync_deadline.or(Some(started_at + time)),
                    SyncPolicy::Deferred => self.sync_deadline,
                };
                self.report_written(kind, started_at);
                if self.trees.database.write_buffer_size() > memtable_bytes_max {
                    self.trees.flush()?;
                    self.memtables = Claim::new(&self.trees.volume, 0);
                }
                Ok(())
            }
            Job::Clear { intent } => {
                self.reclaimer.stop();
                intent.durability(Some(PersistMode::SyncData)).commit()?;
                self.trees.clear()
            }
            Job::Sync => self.sync(WriteKind::DurableJob),
        }
    }

    fn sync(&mut self, kind: WriteKind) -> fjall::Result<()> {
        let started_at = Instant::now();
        self.trees.database.persist(PersistMode::SyncData)?;
        self.ledger.on_synced()?;
        self.sync_deadline = None;
        self.report_written(kind, started_at);
        Ok(())
    }

    fn report_written(&mut self, kind: WriteKind, started_at: Instant) {
        let now = Instant::now();
        let nanos = u64::try_from((now - started_at).as_nanos()).unwrap_or(u64::MAX);
        self.memtables = Claim::new(&self.trees.volume, self.trees.database.write_buffer_size());
        self.usage.claimed_bytes = self.trees.volume.claimed_bytes();
        self.usage.free_bytes = self.trees.free_bytes();
        let through = self.written;
        self.replies.send(Completion::Written { through, kind, usage: self.usage, nanos });
    }

    /// Measures the files if that is due, and reclaims space on a full disk.
    #[expect(clippy::unnecessary_wraps, reason = "fjall may panic, which becomes an error")]
    fn check_space(&mut self) -> fjall::Result<()> {
        if Instant::now() < self.space_check_at {
            return Ok(());
        }
        self.memtables = Claim::new(&self.trees.volume, self.trees.database.write_buffer_size());
        let (usage, told) = (self.trees.usage(), self.usage);
        self.reclaimer.start_if_due(&self.trees, usage, self.written);
        if usage.is_full() != told.is_full()
            || (usage.used_bytes, usage.table_count) != (told.used_bytes, told.table_count)
            || usage.free_bytes.abs_diff(told.free_bytes) >= REPORTED_CHANGE_BYTES_MIN
        {
            self.usage = usage;
            self.replies.send(Completion::Measured(usage));
        }
        self.space_check_at = Instant::now() + SPACE_CHECK_INTERVAL;
        Ok(())
    }
}

/// The pool of reader threads shared by all stores of a node.
#[derive(Clone)]
pub(super) struct Readers(Sender<(ReadRequest, Trees, ReplySender)>);

impl Readers {
    pub(super) fn start() -> io::Result<Self> {
        let (requests, receiver) =
            crossbeam_channel::unbounded::<(ReadRequest, Trees, ReplySender)>();
        for _ in 0..READER_COUNT {
            let receiver = receiver.clone();
            thread::Builder::new().name("lsm-read".to_owned()).spawn(move || {
                reset_affinity();
                while let Ok((request, trees, replies)) = receiver.recv() {
                    let completion = execute_read(&trees, request);
                    // Drop the trees before replying, because the store may close the database as
                    // soon as it has the reply.
                    drop(trees);
                    replies.send(completion);
                }
            })?;
        }
        Ok(Self(requests))
    }

    pub(super) fn send(&self, request: ReadRequest, trees: &Trees, replies: &ReplySender) {
        let sent = self.0.send((request, trees.clone(), replies.clone()));
        assert!(sent.is_ok(), "the reader threads outlive their senders");
    }
}

fn execute_read(trees: &Trees, request: ReadRequest) -> Completion {
    match request {
        ReadRequest::Record { token, key, tree_key, value_bytes_max } => {
            let result = catch_panic(|| trees.read(&tree_key, value_bytes_max));
            Completion::Read { token, key, result }
        }
        ReadRequest::Blocks { from, count, ticket } => {
            let from = from.0.to_be_bytes().to_vec();
            let mut blocks = trees.records.range(from..).take(count);
            let result = catch_panic(|| blocks.try_for_each(|record| record.key().map(drop)));
            Completion::Cached { ticket, result }
        }
        ReadRequest::Range { query, ticket } => {
            Completion::Listed { ticket, result: catch_panic(|| query.execute(trees)) }
        }
    }
}
