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
//! (Prepare, Vote), which is the first phase of a two-phase commit.

use std::ops::Range;

use gridkv_cluster::{Token, WallTime};
use smallvec::SmallVec;

use super::commit::Commit;
use super::{Transaction, TransactionProgress};
use crate::commands::failure::Failure;
use crate::commands::scope::{PART_TIME, TxnScope};
use crate::error::Error;
use crate::job::Access;
use crate::locks::BranchId;
use crate::shard::overlay::{KeyRecord, WriteSet};
use crate::shard::{Key, Shard, Versioned};
use crate::shards::Shards;

/// Maximum total size in bytes of the values that a transaction copies. The same limit applies to
/// its replies.
const VALUE_BYTES_MAX: usize = 1 << 30;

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
    Prepare(BranchId, Commit, BranchAddress),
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
}

/// A key of the transaction, with the copy of its record.
struct TransactionKey {
    entry: KeyRecord,
    needs_value: bool,
    is_copied: bool,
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
}

impl Execution {
    pub(crate) fn new(id: TransactionId, transaction: Transaction, shards: &Shards) -> Box<Self> {
        let mut keys = Vec::with_capacity(transaction.request_count());
        // Among the uses of one key, those that need its value sort first and survive
        // deduplication.
        for (key, needs_value) in transaction.keys() {
            keys.push((shards.token_key().token(key), key, !needs_value));
        }
        keys.sort_unstable();
        keys.dedup_by_key(|(token, key, _)| (*token, *key));
        let mut participants: SmallVec<[Participant; 2]> = SmallVec::new();
        let core_of = |(token, ..): &(Token, &[u8], bool)| shards.core_of(*token);
        for on_core in keys.chunk_by(|a, b| core_of(a) == core_of(b)) {
            let first = participants.last().map_or(0, |participant| participant.keys.end);
            participants.push(Participant::new(core_of(&on_core[0]), first..first + on_core.len()));
        }
        if participants.is_empty() {
            // Scripts without keys still need a shard to run on.
            participants.push(Participant::new(shards.core_of(Token::MIN), 0..0));
        }
        let transaction_keys = keys.into_iter().map(|(token, key, is_blind)| TransactionKey {
            entry: KeyRecord { key: key.to_vec(), token, record: None },
            needs_value: !is_blind,
            is_copied: false,
        });
        Box::new(Self {
            id,
            keys: transaction_keys.collect(),
            access: transaction.access(),
            transaction,
            participants,
            progress: TransactionProgress::default(),
            report_count: 1,
            concurrent_bytes: 0,
            value_bytes: 0,
            overlay: None,
            now: WallTime::EPOCH,
        })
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
        self.participants.iter().map(|it| it.core).chain([self.id.origin]).collect()
    }

    pub(crate) fn first_core(&self) -> usize {
        let origin = self.id.origin;
        let starts_at_origin =
            self.access != Access::Any && self.participants.iter().any(|it| it.core == origin);
        if starts_at_origin { origin } else { self.participants[0].core }
    }

    /// Returns the lowest core on which the transaction holds no locks yet.
    pub(crate) fn next_core(&self) -> Option<usize> {
        self.participants.iter().find(|it| it.branch.is_none()).map(|it| it.core)
    }

    pub(crate) fn participant(&mut self, core: usize) -> &mut Participant {
        let index = self.participants.binary_search_by_key(&core, |participant| participant.core);
        &mut self.participants[index.expect("a transaction visits only the cores of its keys")]
    }

    /// Returns the distinct tokens of the transaction's keys on `core`.
    pub(crate) fn tokens(&mut self, core: usize) -> SmallVec<[Token; 8]> {
        let range = self.participant(core).keys.clone();
        let mut tokens: SmallVec<_> = self.keys[range].iter().map(|key| key.entry.token).collect();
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
        Some((participant.core, participant.branch.take()?))
    }

    /// Copies the records of this core. Records on disk are requested together. After
    /// [`Error::Busy`], call it again.
    pub(crate) fn copy_records(&mut self, core: usize, shards: &mut Shards) -> Result<(), Failure> {
        let range = self.participant(core).keys.clone();
        let mut is_complete = true;
        let mut uncopied = self.keys[range].iter_mut().filter(|key| !key.is_copied);
        for key in &mut uncopied {
            let shard = shards.by_token(key.entry.token);
            self.now = self.now.max(shard.now());
            match key.copy(shard, self.access) {
                Err(Error::Busy) => is_complete = false,
                copied => self.value_bytes += copied?,
            }
            shard.check_transaction_bytes(self.value_bytes, self.concurrent_bytes)?;
            shard.budget().add_time(PART_TIME);
            if shard.budget().is_spent() || (!is_complete && shard.is_read_batch_full()) {
                break;
            }
        }
        is_complete &= uncopied.next().is_none();
        self.check_size(self.value_bytes)?;
        if is_complete { Ok(()) } else { Err(Error::Busy.into()) }
    }

    /// Runs the requests on the copied records and distributes the writes to their cores. After
    /// [`Error::Busy`], call it again.
    pub(crate) fn run(&mut self, shards: &mut Shards) -> Result<(), Failure> {
        if self.access == Access::Any {
            return Ok(());
        }
        let shard = shards.iter_mut().next().expect("the core of a key has a shard");
        let mut overlay = self.overlay.take().unwrap_or_else(|| {
            self.now = self.now.max(shard.now());
            WriteSet::from_records(self.keys.drain(..).map(
                |TransactionKey { mut entry, .. }| {
                    entry
                        .record
                        .take_if(|record| record.expires_at.is_some_and(|at| at <= self.now));
                    entry
                },
            ))
        });
        overlay.concurrent_bytes = self.concurrent_bytes;
        let saved_now = shard.now();
        shard.set_now(self.now);
        let run = |shard: &mut Shard| {
            self.transaction.resume(TxnScope::for_shard(shard), &mut self.progress)
        };
        let result = shard.with_write_set(&mut overlay, run);
        shard.set_now(saved_now);
        self.value_bytes = overlay.bytes();
        assert!(!shard.must_retry(), "a transaction accesses only its declared keys");
        let reply_bytes = self.progress.out.len();
        self.check_size(reply_bytes)?;
        if self.transaction.fallback_bytes.is_none() && reply_bytes > shard.reply_bytes_max() {
            let text = "OOM the reply of the transaction exceeds 'maxmemory'; nothing was written";
            return Err(Failure::text(text));
        }
        if let Err(error) = result {
            self.overlay = (error == Error::Busy).then_some(overlay);
            return Err(error.into());
        }
        for write in overlay.into_writes() {
            let Participant { commit, keys, .. } = self.participant(shards.core_of(write.token));
            commit.writes.reserve_exact(keys.len() - commit.writes.len());
            commit.writes.push(write);
        }
        Ok(())
    }

    /// Returns true if one core could reject its writes after another has applied its own.
    pub(crate) fn needs_votes(&self, shards: &Shards) -> bool {
        let may_reject = shards.have_logs() || shards.iter().any(Shard::has_memory_limit);
        let writers = self.participants.iter().filter(|it| !it.commit.writes.is_empty());
        may_reject && writers.count() > 1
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

impl Participant {
    fn new(core: usize, keys: Range<usize>) -> Self {
        Self { core, branch: None, commit: Commit::default(), keys }
    }
}

impl TransactionKey {
    /// Copies the record and returns the number of bytes copied. A value that is not needed is not
    /// loaded.
    fn copy(&mut self, shard: &mut Shard, access: Access) -> Result<usize, Error> {
        let key = Key { bytes: &self.entry.key, token: self.entry.token };
        self.entry.record = if self.needs_value {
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
