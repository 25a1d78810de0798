//! A transaction on its way over the cores of its keys, with the records that it has copied, and its messages.
//!
//! ```text
//!   client's core            second core              last core
//!   lock, copy --Visit-->    lock, copy --Visit-->    lock, copy, run, write, unlock
//!                            write, unlock <--Commit--+
//!   write, unlock <--Commit---------------------------+
//!   reply <--Report----------+------------------------+
//! ```
//!
//! It begins at its client's core, which costs no message, and then visits the others in the order of their numbers.
//! So over two cores it takes one batch there and one back. Where stores can be full, the last core first asks the
//! others whether they would take their writes (Prepare, Vote): the first phase of a two-phase commit.

use std::ops::Range;

use gridkv_cluster::{Token, WallTime};
use smallvec::SmallVec;

use super::commit::Commit;
use super::{Transaction, TransactionProgress};
use crate::commands::failure::Failure;
use crate::commands::scope::{PART_TIME, TransactionScope};
use crate::error::Error;
use crate::job::Access;
use crate::locks::BranchId;
use crate::shard::overlay::{KeyRecord, WriteSet};
use crate::shard::{Key, Shard, Versioned};
use crate::shards::Shards;

/// Largest total length of the values that a transaction copies, and of its replies, in bytes.
const VALUE_BYTES_MAX: usize = 1 << 30;

/// A transaction, by its client's core and a number that this one gives out.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TransactionId {
    pub(crate) home: usize,
    pub(crate) number: u64,
}

/// The numbers of the cores that a transaction needs.
pub(crate) type Participants = SmallVec<[usize; 4]>;

/// A message of a transaction.
pub(crate) enum TransactionStep {
    /// Lock and copy the keys here, and go on.
    Visit(Box<Execution>),
    /// Check these writes, and send them back with a vote.
    Prepare(BranchId, Commit, BranchAddress),
    /// For the last core.
    Vote(BranchId, Vote),
    /// Write, unlock, and report if there was something to write.
    Commit(BranchId, Commit),
    /// For the client's core: the part of one core is durable, or has failed.
    Report(Report),
}

#[derive(Clone, Copy)]
pub(crate) struct BranchAddress {
    pub(crate) core: usize,
    pub(crate) id: BranchId,
}

pub(crate) struct Vote {
    pub(crate) core: usize,
    pub(crate) commit: Commit,
    pub(crate) refusal: Option<Failure>,
}

pub(crate) struct Report {
    pub(crate) number: u64,
    pub(crate) failure: Option<Failure>,
    pub(crate) has_written: bool,
    /// Only from the core on which the transaction has ended its way.
    pub(crate) execution: Option<Box<Execution>>,
}

/// A core on the way.
pub(crate) struct Stop {
    pub(crate) core: usize,
    /// Set while the transaction holds its locks there.
    pub(crate) branch: Option<BranchId>,
    pub(crate) commit: Commit,
    keys: Range<usize>,
}

struct WantedKey {
    found: KeyRecord,
    needs_value: bool,
    is_copied: bool,
}

pub(crate) struct Execution {
    pub(crate) id: TransactionId,
    pub(crate) transaction: Transaction,
    /// [`Access::Any`] for a flush.
    pub(crate) access: Access,
    /// In the order of cores.
    pub(crate) stops: SmallVec<[Stop; 2]>,
    pub(crate) progress: TransactionProgress,
    /// The reports that the client's core has to wait for.
    pub(crate) report_count: usize,
    /// Bytes that the other large transactions of the current core hold.
    pub(crate) concurrent_bytes: usize,
    /// In the order of tokens, and so of cores. They move into the overlay when it runs.
    keys: Vec<WantedKey>,
    /// Bytes of the values that it has copied or written.
    value_bytes: usize,
    overlay: Option<WriteSet>,
    /// The latest time at which a record was copied: all expiries are judged by it.
    now: WallTime,
}

impl Execution {
    pub(crate) fn new(id: TransactionId, transaction: Transaction, shards: &Shards) -> Box<Self> {
        let mut keys = Vec::with_capacity(transaction.request_count());
        // Of the uses of one key, those that need its value sort first, and one of them stays.
        keys.extend(
            transaction.keys().map(|(key, needs)| (shards.token_key().token(key), key, !needs)),
        );
        keys.sort_unstable();
        keys.dedup_by_key(|(token, key, _)| (*token, *key));
        let mut stops: SmallVec<[Stop; 2]> = SmallVec::new();
        for own in keys.chunk_by(|a, b| shards.core_of(a.0) == shards.core_of(b.0)) {
            let first = stops.last().map_or(0, |stop| stop.keys.end);
            stops.push(Stop::new(shards.core_of(own[0].0), first..first + own.len()));
        }
        if stops.is_empty() {
            // Scripts without keys still need a shard to run on.
            stops.push(Stop::new(shards.core_of(Token::MIN), 0..0));
        }
        let wanted = keys.into_iter().map(|(token, key, is_blind)| WantedKey {
            found: KeyRecord { key: key.to_vec(), token, record: None },
            needs_value: !is_blind,
            is_copied: false,
        });
        Box::new(Self {
            id,
            keys: wanted.collect(),
            access: transaction.access(),
            transaction,
            stops,
            progress: TransactionProgress::default(),
            report_count: 1,
            concurrent_bytes: 0,
            value_bytes: 0,
            overlay: None,
            now: WallTime::EPOCH,
        })
    }

    /// Removes all keys. It locks whole cores, so that each other transaction is before it on all of them, or after it.
    pub(crate) fn of_flush(id: TransactionId, shards: &Shards) -> Box<Self> {
        let mut flush = Self::new(id, Transaction::default(), shards);
        flush.access = Access::Any;
        flush.stops = (0..shards.layout().core_count).map(|core| Stop::new(core, 0..0)).collect();
        flush.stops.iter_mut().for_each(|stop| stop.commit.is_flush = true);
        flush
    }

    pub(crate) fn participants(&self) -> Participants {
        self.stops.iter().map(|stop| stop.core).chain([self.id.home]).collect()
    }

    pub(crate) fn first_core(&self) -> usize {
        let has_home = self.stops.iter().any(|stop| stop.core == self.id.home);
        if has_home && self.access != Access::Any { self.id.home } else { self.stops[0].core }
    }

    /// The lowest core on which it has no locks.
    pub(crate) fn next_core(&self) -> Option<usize> {
        self.stops.iter().find(|stop| stop.branch.is_none()).map(|stop| stop.core)
    }

    pub(crate) fn stop(&mut self, core: usize) -> &mut Stop {
        let index = self.stops.binary_search_by_key(&core, |stop| stop.core);
        &mut self.stops[index.expect("a transaction visits only the cores of its keys")]
    }

    /// The tokens of its keys on a core, each once.
    pub(crate) fn tokens(&mut self, core: usize) -> SmallVec<[Token; 8]> {
        let range = self.stop(core).keys.clone();
        let mut tokens: SmallVec<_> = self.keys[range].iter().map(|key| key.found.token).collect();
        tokens.dedup();
        tokens
    }

    /// Forgets the copies from a core above `core`, which it visits again later. Returns the locks to release there.
    /// Only the client's core is visited out of order, so there is one at most.
    pub(crate) fn retreat(&mut self, core: usize) -> Option<(usize, BranchId)> {
        let stop = self.stops.iter_mut().find(|stop| stop.core > core && stop.branch.is_some())?;
        for key in &mut self.keys[stop.keys.clone()] {
            self.value_bytes -= key.found.record.take().map_or(0, |record| record.value.len());
            key.is_copied = false;
        }
        Some((stop.core, stop.branch.take()?))
    }

    /// Copies the records of this core. All that are on disk are asked for together.
    ///
    /// # Errors
    ///
    /// After [`Error::Busy`] it is called again.
    pub(crate) fn copy(&mut self, core: usize, shards: &mut Shards) -> Result<(), Failure> {
        let (range, mut is_complete) = (self.stop(core).keys.clone(), true);
        let mut left = self.keys[range].iter_mut().filter(|key| !key.is_copied);
        for key in &mut left {
            let shard = shards.of(key.found.token);
            self.now = self.now.max(shard.now());
            match key.copy(shard, self.access) {
                Err(Error::Busy) => is_complete = false,
                copied => self.value_bytes += copied?,
            }
            shard.check_transaction_bytes(self.value_bytes, self.concurrent_bytes)?;
            shard.effort().add_time(PART_TIME);
            if shard.effort().is_spent() || (!is_complete && shard.lacks_enough()) {
                break;
            }
        }
        is_complete &= left.next().is_none();
        self.check_size(self.value_bytes)?;
        if is_complete { Ok(()) } else { Err(Error::Busy.into()) }
    }

    /// Runs the requests on the copies, and gives each stop its writes.
    ///
    /// # Errors
    ///
    /// After [`Error::Busy`] it is called again.
    pub(crate) fn run(&mut self, shards: &mut Shards) -> Result<(), Failure> {
        if self.access == Access::Any {
            return Ok(());
        }
        let shard = shards.iter_mut().next().expect("the core of a key has a shard");
        let mut overlay = self.overlay.take().unwrap_or_else(|| {
            self.now = self.now.max(shard.now());
            WriteSet::of(self.keys.drain(..).map(|WantedKey { mut found, .. }| {
                found.record.take_if(|record| record.expires_at.is_some_and(|at| at <= self.now));
                found
            }))
        });
        overlay.concurrent_bytes = self.concurrent_bytes;
        let present = shard.now();
        shard.set_now(self.now);
        let run = |shard: &mut Shard| {
            self.transaction.resume(TransactionScope::shard(shard), &mut self.progress)
        };
        let ran = shard.with_write_set(&mut overlay, run);
        shard.set_now(present);
        self.value_bytes = overlay.bytes();
        assert!(!shard.lacks_something(), "a transaction uses only the keys that it names");
        self.check_size(self.progress.out.len())?;
        if let Err(error) = ran {
            self.overlay = (error == Error::Busy).then_some(overlay);
            return Err(error.into());
        }
        for write in overlay.into_written() {
            let Stop { commit, keys, .. } = self.stop(shards.core_of(write.token));
            commit.writes.reserve_exact(keys.len() - commit.writes.len());
            commit.writes.push(write);
        }
        Ok(())
    }

    /// True when one core could refuse its writes after another has applied its own.
    pub(crate) fn needs_votes(&self, shards: &Shards) -> bool {
        (shards.have_logs() || shards.iter().any(Shard::has_memory_limit))
            && self.stops.iter().filter(|stop| !stop.commit.writes.is_empty()).count() > 1
    }

    /// Bytes of the values that it has copied or written.
    pub(crate) const fn value_bytes(&self) -> usize {
        self.value_bytes
    }

    fn check_size(&self, bytes: usize) -> Result<(), Failure> {
        let max = self.transaction.declined_above.unwrap_or(VALUE_BYTES_MAX);
        if bytes > max {
            return Err(Failure::text(format!(
                "ERR the values of a transaction have at most {max} bytes"
            )));
        }
        Ok(())
    }
}

impl Stop {
    fn new(core: usize, keys: Range<usize>) -> Self {
        Self { core, branch: None, commit: Commit::default(), keys }
    }
}

impl WantedKey {
    /// Returns the bytes that were copied. A value that is not needed stays where it is, perhaps on disk.
    fn copy(&mut self, shard: &mut Shard, access: Access) -> Result<usize, Error> {
        let key = Key { bytes: &self.found.key, token: self.found.token };
        self.found.record = if self.needs_value {
            shard.copy_record(key)?
        } else {
            if access == Access::Read {
                shard.uses(key)?;
            }
            let blank = |version| Versioned::new(Vec::new(), version, None);
            shard.version_of(key)?.map(blank)
        };
        self.is_copied = true;
        Ok(self.found.record.as_ref().map_or(0, |record| record.value.len()))
    }
}
