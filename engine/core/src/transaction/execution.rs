//! The state and messages of a transaction that travels across the cores of its keys, copying their
//! records.
//!
//! ```text
//!   client's core            second core              last core
//!   lock, copy --Visit-->    lock, copy --Visit-->    lock, copy, run, write, unlock
//!                            write, unlock <--Commit--+
//!   write, unlock <--Commit---------------------------+
//!   reply <--Report----------+------------------------+
//! ```
//!
//! A transaction starts on its client's core, which costs no message, and then visits the other
//! cores in index order. Over two cores it therefore takes one batch in each direction. If stores
//! can be full, the last core first asks the others whether they would accept their writes
//! (Prepare, Vote), which is the first phase of a two-phase commit. Stores with a log vote only once
//! their writes are [prepared](crate::shard::prepared) on disk.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::{Token, WallTime};
use smallvec::SmallVec;

use super::commit::Commit;
use super::{Transaction, TransactionProgress};
use crate::collections::root::PageKey;
use crate::commands::failure::Failure;
use crate::commands::scope::{Attempts, PART_TIME, TxnScope, Undeclared};
use crate::error::Error;
use crate::job::Access;
use crate::locks::BranchId;
use crate::shard::overlay::{KeyRecord, WriteSet};
use crate::shard::prepared::Lane;
use crate::shard::{Key, Shard, Versioned};
use crate::shards::Shards;

/// Maximum total size in bytes of the values that a transaction copies. The same limit applies to
/// its replies.
const VALUE_BYTES_MAX: usize = 1 << 30;
/// Limits the attempts of a script that keeps finding undeclared keys to about a second of CPU time.
const SEARCH_WORK_MAX: usize = 1 << 30;
/// The work charged for each such attempt, and for each of its keys in addition to its bytes.
const ATTEMPT_WORK: usize = 64 << 10;
const KEY_WORK: usize = 4 << 10;
/// This many records on disk are requested together even if the work budget is spent.
const READ_COUNT_MIN: usize = 64;
/// Merged scripts share their locks and the time for expiry. Those that have not run after this
/// long are left to another transaction.
const MERGED_TIME_MAX: Duration = Duration::from_millis(10);

/// Identifies a transaction by its client's core and a number assigned by that core.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TransactionId {
    pub(crate) origin: usize,
    pub(crate) number: u64,
}

/// The indexes of the cores that take part in a transaction.
pub(crate) type CoreIds = SmallVec<[usize; 4]>;

/// A transaction message between cores.
pub(crate) enum TxnMessage {
    /// Lock and copy this core's keys, then continue.
    Visit(Box<Execution>),
    /// Check these writes and return them with a vote.
    Prepare(BranchId, Commit, BranchAddress, Option<Arc<Lane>>),
    /// A participant's vote, sent to the last core.
    Vote(BranchId, Vote),
    /// Apply the writes and unlock. Send a report if there were any writes.
    Commit(BranchId, Commit),
    /// Tells the client's core that one core's writes are durable or have failed.
    Report(Report),
}

/// Identifies a branch across the cores of a node.
#[derive(Clone, Copy)]
pub(crate) struct BranchAddress {
    pub(crate) core: usize,
    pub(crate) id: BranchId,
}

/// A participant's reply to `Prepare`. It returns the writes, with the error if they were rejected.
pub(crate) struct Vote {
    pub(crate) core: usize,
    pub(crate) commit: Commit,
    pub(crate) failure: Option<Failure>,
}

/// The result of a transaction on one core, sent to the client's core.
pub(crate) struct Report {
    pub(crate) number: u64,
    pub(crate) failure: Option<Failure>,
    pub(crate) has_written: bool,
    /// Set only by the last core that the transaction visited.
    pub(crate) execution: Option<Box<Execution>>,
}

/// A core that the transaction visits.
pub(crate) struct Participant {
    pub(crate) core: usize,
    /// Set while the transaction holds its locks on this core.
    pub(crate) branch: Option<BranchId>,
    pub(crate) commit: Commit,
    /// The range of this core's keys in [`Execution::keys`].
    keys: Range<usize>,
    /// True if the transaction has all records that it is known to need from this core.
    is_copied: bool,
}

/// A key of the transaction, with the copy of its record.
struct TransactionKey {
    entry: KeyRecord,
    usage: Usage,
    is_copied: bool,
}

/// What a transaction needs of a record. The first use of a key in this order covers the others.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Usage {
    Value,
    Version,
    /// The value of a hidden record, which the lock of its root protects.
    Page,
}

/// A transaction in progress. It moves from core to core until the last one runs it.
pub(crate) struct Execution {
    pub(crate) id: TransactionId,
    pub(crate) transaction: Transaction,
    /// [`Access::Any`] for a flush.
    pub(crate) access: Access,
    /// Sorted by core.
    pub(crate) participants: SmallVec<[Participant; 2]>,
    pub(crate) progress: TransactionProgress,
    /// The number of reports that the client's core must wait for.
    pub(crate) report_count: usize,
    /// Bytes that the other large transactions of the current core hold.
    pub(crate) concurrent_bytes: usize,
    /// Sorted by token, and therefore by core. They move into the overlay when the transaction
    /// runs.
    keys: Vec<TransactionKey>,
    /// The bytes of the values copied or written.
    value_bytes: usize,
    overlay: Option<WriteSet>,
    /// The latest time at which a record was copied. All expiries are evaluated against it.
    now: WallTime,
    /// The cores on which a script may use undeclared keys.
    pub(crate) reachable: CoreIds,
    /// The expiries of the copied records.
    expiries: SmallVec<[WallTime; 4]>,
    /// The latest time at which a key was copied, including those found while running.
    copied_at: WallTime,
    attempts: Attempts,
    /// A token of the shard that ran the last attempt.
    last_token: Option<Token>,
    /// The core of that shard, if it has a task to which the transaction must return.
    task_core: Option<usize>,
    /// The work spent on attempts that found undeclared keys.
    search_work: usize,
}

impl Execution {
    pub(crate) fn new(id: TransactionId, transaction: Transaction, shards: &Shards) -> Box<Self> {
        // A script may read a key that another request only overwrites.
        let reads_all = transaction.may_find_keys();
        let usage = |is_read| if is_read || reads_all { Usage::Value } else { Usage::Version };
        let keys = sorted_keys(transaction.keys().map(|(key, it)| (key, usage(it))), shards);
        let mut execution = Box::new(Self {
            id,
            keys: Vec::new(),
            access: transaction.access(),
            transaction,
            participants: SmallVec::new(),
            progress: TransactionProgress::default(),
            report_count: 1,
            concurrent_bytes: 0,
            value_bytes: 0,
            overlay: None,
            now: WallTime::EPOCH,
            reachable: CoreIds::new(),
            attempts: Attempts::default(),
            expiries: SmallVec::new(),
            copied_at: WallTime::EPOCH,
            last_token: None,
            task_core: None,
            search_work: 0,
        });
        execution.set_keys(keys, shards);
        if execution.participants.is_empty() {
            // Scripts without keys still need a shard to run on.
            execution.participants.push(Participant::new(shards.core_of(Token::MIN), 0..0));
        }
        execution
    }

    /// Sets the records to copy next, and adds their cores to the participants.
    fn set_keys(&mut self, keys: Vec<TransactionKey>, shards: &Shards) {
        let core_of = |key: &TransactionKey| shards.core_of(key.entry.token);
        let mut range = 0..0;
        self.participants.iter_mut().for_each(|it| it.keys = 0..0);
        for on_core in keys.chunk_by(|a, b| core_of(a) == core_of(b)) {
            range = range.end..range.end + on_core.len();
            let new = Participant::new(core_of(&on_core[0]), range.clone());
            match self.participants.binary_search_by_key(&new.core, |it| it.core) {
                Ok(at) => {
                    self.participants[at] =
                        Participant { branch: self.participants[at].branch, ..new }
                }
                Err(at) => self.participants.insert(at, new),
            }
        }
        self.keys = keys;
    }

    /// Starts over without locks. The undeclared keys found so far count as declared.
    pub(crate) fn restart(self, shards: &Shards) -> Box<Self> {
        let mut new = Self::new(self.id, self.transaction, shards);
        (new.reachable, new.search_work) = (self.reachable, self.search_work);
        new
    }

    /// Returns true if a copied record had expired when a further key was copied. The copies are
    /// then of no single point in time, and the transaction must start over.
    pub(crate) fn is_outdated(&self) -> bool {
        let mut expiries = self.expiries.iter();
        self.has_run() && expiries.any(|at| self.now < *at && *at <= self.copied_at)
    }

    /// Returns true if the requests have started to run, and have not completed.
    pub(crate) const fn has_run(&self) -> bool {
        self.overlay.is_some()
    }

    /// Creates a transaction that removes all keys. It locks entire cores, so every other
    /// transaction is ordered either before it on all cores or after it on all cores.
    pub(crate) fn flush_all(id: TransactionId, shards: &Shards) -> Box<Self> {
        let mut flush = Self::new(id, Transaction::default(), shards);
        flush.access = Access::Any;
        flush.participants =
            (0..shards.layout().core_count).map(|core| Participant::new(core, 0..0)).collect();
        flush.participants.iter_mut().for_each(|participant| participant.commit.is_flush = true);
        flush
    }

    pub(crate) fn core_ids(&self) -> CoreIds {
        self.participants
            .iter()
            .map(|it| it.core)
            .chain([self.id.origin])
            .chain(self.reachable.iter().copied())
            .collect()
    }

    pub(crate) fn first_core(&self) -> usize {
        let origin = self.id.origin;
        let starts_at_origin =
            self.access != Access::Any && self.participants.iter().any(|it| it.core == origin);
        if starts_at_origin { origin } else { self.participants[0].core }
    }

    /// Returns a core from which records must still be copied: `current`, or else the lowest.
    /// Finally, returns the core of a task.
    pub(crate) fn next_core(&self, current: usize) -> Option<usize> {
        let cores = self.participants.iter().filter(|it| !it.is_copied).map(|it| it.core);
        cores
            .min_by_key(|core| *core != current)
            .or_else(|| self.task_core.filter(|core| *core != current))
    }

    pub(crate) fn participant(&mut self, core: usize) -> &mut Participant {
        let index = self.participants.binary_search_by_key(&core, |participant| participant.core);
        &mut self.participants[index.expect("a transaction visits only the cores of its keys")]
    }

    /// Returns the distinct tokens of the transaction's keys on `core`.
    pub(crate) fn tokens(&mut self, core: usize) -> SmallVec<[Token; 8]> {
        let range = self.participant(core).keys.clone();
        let mut tokens: SmallVec<_> = self.keys[range]
            .iter()
            .filter(|key| key.usage != Usage::Page)
            .map(|key| key.entry.token)
            .collect();
        tokens.dedup();
        tokens
    }

    /// Discards the copies from a core above `core`, which is visited again later. Returns the
    /// branch whose locks must be released there. Only the client's core is visited out of order,
    /// so there is at most one such core.
    pub(crate) fn back_off(&mut self, core: usize) -> Option<(usize, BranchId)> {
        let mut locked = self.participants.iter_mut().filter(|it| it.branch.is_some());
        let participant = locked.find(|it| it.core > core)?;
        for key in &mut self.keys[participant.keys.clone()] {
            self.value_bytes -= key.entry.record.take().map_or(0, |record| record.value.len());
            key.is_copied = false;
        }
        participant.is_copied = false;
        Some((participant.core, participant.branch.take()?))
    }

    /// Copies the records of this core. Records on disk are requested together. After
    /// [`Error::Busy`], call it again.
    pub(crate) fn copy_records(&mut self, core: usize, shards: &mut Shards) -> Result<(), Failure> {
        let range = self.participant(core).keys.clone();
        let mut is_complete = true;
        let mut uncopied = self.keys[range].iter_mut().filter(|key| !key.is_copied);
        for (index, key) in uncopied.by_ref().enumerate() {
            let shard = shards.by_token(key.entry.token);
            if self.overlay.is_none() {
                self.now = self.now.max(shard.now());
            }
            if key.usage != Usage::Page {
                self.copied_at = self.copied_at.max(shard.now());
            }
            match key.copy(shard, self.access) {
                Err(Error::Busy) => is_complete = false,
                copied => self.value_bytes += copied?,
            }
            self.expiries.extend(key.entry.record.as_ref().and_then(|it| it.expires_at));
            shard.check_transaction_bytes(self.value_bytes, self.concurrent_bytes)?;
            shard.budget().add_time(PART_TIME);
            // Requesting a record is cheap, whereas each further step waits for the disk again.
            let may_pause = key.is_copied || index >= READ_COUNT_MIN;
            let must_pause = may_pause && shard.budget().is_spent();
            if must_pause || (!is_complete && shard.is_read_batch_full()) {
                break;
            }
        }
        is_complete &= uncopied.next().is_none();
        self.check_size(self.value_bytes)?;
        self.participant(core).is_copied = is_complete && !self.is_outdated();
        if is_complete { Ok(()) } else { Err(Error::Busy.into()) }
    }

    /// Runs the requests on the copied records and distributes the writes to their cores. After
    /// [`Error::Busy`], or after the visits of [`Execution::next_core`], call it again.
    pub(crate) fn run(&mut self, shards: &mut Shards) -> Result<(), Failure> {
        if self.access == Access::Any {
            return Ok(());
        }
        let token = self.choose_shard(shards);
        let (core, shard) = (shards.core_of(token), shards.by_token(token));
        self.begin_step(shard);
        let mut overlay = self.overlay.take().unwrap_or_default();
        overlay.add_records(self.keys.drain(..).map(|TransactionKey { mut entry, .. }| {
            entry.record.take_if(|record| record.expires_at.is_some_and(|at| at <= self.now));
            entry
        }));
        overlay.concurrent_bytes = self.concurrent_bytes;
        let saved_now = shard.now();
        // Reading this clock is a system call, which the first attempts do without.
        let started_at =
            (self.search_work > 2 * ATTEMPT_WORK).then(|| shard.budget().clock().cpu_time());
        shard.set_now(self.now);
        shard.foreign_pages.clear();
        let run = |shard: &mut Shard| {
            let undeclared = if self.reachable.is_empty() {
                Undeclared::None
            } else {
                Undeclared::Copied(&mut self.attempts)
            };
            self.transaction
                .resume(TxnScope::for_shard(shard).with_undeclared(undeclared), &mut self.progress)
        };
        let result = shard.with_write_set(&mut overlay, run);
        shard.set_now(saved_now);
        self.task_core = shard.steps.is_long().then_some(core);
        self.value_bytes = overlay.bytes();
        let pages = std::mem::take(&mut shard.foreign_pages);
        let reply_bytes = self.progress.output_bytes();
        self.check_size(reply_bytes)?;
        // Requests that can run individually must not add up to a large commit.
        self.check_size(self.transaction.fallback_bytes.map_or(0, |_| self.value_bytes))?;
        if self.transaction.fallback_bytes.is_none() && reply_bytes > shard.reply_bytes_max() {
            let text = "OOM the reply of the transaction exceeds 'maxmemory'; nothing was written";
            return Err(Failure::text(text));
        }
        if let Err(error) = result {
            self.overlay = (error == Error::Busy).then_some(overlay);
            if self.has_run() && !(pages.is_empty() && self.attempts.missing_keys.is_empty()) {
                return self.request(shards, &pages, started_at);
            }
            return Err(error.into());
        }
        for write in overlay.into_writes() {
            let Participant { commit, keys, .. } = self.participant(shards.core_of(write.token));
            commit.writes.reserve_exact(keys.len().saturating_sub(commit.writes.len()));
            commit.writes.push(write);
        }
        Ok(())
    }

    /// Sets the time and the random seed for the next step, and ends merged scripts that are late.
    fn begin_step(&mut self, shard: &mut Shard) {
        if !self.has_run() {
            self.now = self.now.max(shard.now());
            if !self.reachable.is_empty() {
                self.attempts.time = shard.budget().clock().since_epoch();
            }
        } else if shard.now().saturating_since(self.now) > MERGED_TIME_MAX
            // There is no boundary within a MULTI, or before the first request has run.
            && !self.progress.boundaries.is_empty()
            && self.transaction.has_scripts()
        {
            self.progress.boundaries.pop();
            self.progress.next = self.transaction.request_count();
        }
        let TransactionId { origin, number } = self.id;
        shard.seed_retries((origin, number, self.progress.next, self.now.as_millis()));
        self.attempts.seed = shard.fork_rng().get_seed();
    }

    /// Returns a token of the shard for the next attempt. Its own pages need not be copied.
    fn choose_shard(&mut self, shards: &Shards) -> Token {
        let copied =
            self.keys.iter().map(|key| key.entry.token).filter(|_| self.task_core.is_none());
        let token = copied.chain(self.last_token).find(|it| shards.owns(*it));
        *self
            .last_token
            .insert(token.or_else(|| shards.first_token()).expect("the core of a key has a shard"))
    }

    /// Plans the visits for the records that an attempt has missed. `started_at` is in CPU time.
    fn request(
        &mut self,
        shards: &Shards,
        pages: &[PageKey],
        started_at: Option<Duration>,
    ) -> Result<(), Failure> {
        let keys = std::mem::take(&mut self.attempts.missing_keys);
        if !keys.is_empty() {
            let key_work: usize = keys.iter().map(|key| KEY_WORK + 16 * key.len()).sum();
            let elapsed =
                started_at.map(|at| shards.budget().clock().cpu_time().saturating_sub(at));
            let work = elapsed.unwrap_or_default().as_nanos().try_into().unwrap_or(SEARCH_WORK_MAX);
            self.search_work += work + ATTEMPT_WORK + key_work;
        }
        if self.search_work > SEARCH_WORK_MAX {
            let text =
                "ERR the script uses too many keys that are not among its KEYS: declare them";
            return Err(Failure::text(text));
        }
        let pages = pages.iter().map(|key| (&key[..], Usage::Page));
        self.set_keys(
            sorted_keys(keys.iter().map(|it| (&it[..], Usage::Value)).chain(pages), shards),
            shards,
        );
        self.transaction.inner_keys.extend(keys);
        let is_stopped =
            |it: &&Participant| it.branch.is_none() && !self.reachable.contains(&it.core);
        self.participants
            .iter()
            .find(is_stopped)
            .map_or(Ok(()), |it| Err(Error::CoreStopped { core: it.core }.into()))
    }

    /// Returns true if one core could reject its writes after another has applied its own.
    pub(crate) fn needs_votes(&self, shards: &Shards) -> bool {
        let may_reject = shards.have_logs() || shards.iter().any(Shard::has_memory_limit);
        let writers = self.participants.iter().filter(|it| !it.commit.writes.is_empty());
        may_reject && writers.count() > 1
    }

    /// Returns true if a crash could keep the writes of only some shards.
    pub(crate) fn needs_lane(&self, shards: &Shards) -> bool {
        let writes = self.participants.iter().flat_map(|it| &it.commit.writes);
        let mut written = writes.map(|it| shards.layout().shard_of(it.token));
        shards.iter().any(Shard::waits_for_log)
            && written.next().is_some_and(|first| written.any(|it| it != first))
    }

    pub(crate) const fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    fn check_size(&self, bytes: usize) -> Result<(), Failure> {
        let max = self.transaction.fallback_bytes.unwrap_or(VALUE_BYTES_MAX);
        if bytes > max {
            let text = format!("ERR the values of the transaction exceed the limit of {max} bytes");
            return Err(Failure::Text(text));
        }
        Ok(())
    }
}

/// Sorts keys by token, and removes duplicates.
fn sorted_keys<'k>(
    keys: impl Iterator<Item = (&'k [u8], Usage)>,
    shards: &Shards,
) -> Vec<TransactionKey> {
    let with_token = |(key, usage)| (shards.token_key().token(key), key, usage);
    let mut keys: SmallVec<[_; 16]> = keys.map(with_token).collect();
    keys.sort_unstable();
    keys.dedup_by_key(|(token, key, _)| (*token, *key));
    let keys = keys.into_iter().map(|(token, key, usage)| TransactionKey {
        entry: KeyRecord { key: key.to_vec(), token, record: None },
        usage,
        is_copied: false,
    });
    keys.collect()
}

impl Participant {
    fn new(core: usize, keys: Range<usize>) -> Self {
        Self { core, branch: None, commit: Commit::default(), keys, is_copied: false }
    }
}

impl TransactionKey {
    /// Copies the record and returns the number of bytes copied. A value that is not needed is not
    /// loaded.
    fn copy(&mut self, shard: &mut Shard, access: Access) -> Result<usize, Error> {
        let key = Key { bytes: &self.entry.key, token: self.entry.token };
        self.entry.record = if self.usage == Usage::Page {
            shard.peek(key)?.map(Versioned::from)
        } else if self.usage == Usage::Value {
            shard.read_any(key)?.map(Versioned::from)
        } else {
            if access == Access::Read {
                shard.touch(key)?;
            }
            let blank = |version| Versioned::new(Vec::new(), version, None);
            shard.version_of(key)?.map(blank)
        };
        self.is_copied = true;
        Ok(self.entry.record.as_ref().map_or(0, |record| record.value.len()))
    }
}
