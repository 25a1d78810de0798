//! Runs commands for a slot leader. They may access any key of the slot, their writes collect in a
//! write set, and their reads are tracked. See [`gridkv_cluster::leader`] for the rules.

use std::time::Duration;

use gridkv_cluster::leader::Ballot;
use gridkv_cluster::leader::slots::{Current, Effects, KeyList};
use gridkv_cluster::model::archive::Packed;
use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::model::token::hidden;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Mutation, Slot, Token, Version, WallTime};
use gridkv_storage::{Accepted, Record};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use super::suspension::{PART_WORK, STEP_WORK};
use super::task_reads::Usage;
use super::write_set::WriteSet;
use super::{Overlay, View};
use crate::KEY_BYTES_MAX;
use crate::error::{Error, Halt, Result, Wait};
use crate::root::Paging;
use crate::shard::records::RecordDecoder;
use crate::shard::{Key, Store};

/// Further missing keys are requested when the command is retried.
const MISSING_BYTES_MAX: usize = 1 << 20;
/// A page that is still bad after a fetch is an error for this long.
const REFETCH_DELAY: Duration = Duration::from_secs(1);

/// The accesses of the commands of one batch.
#[derive(Default)]
pub(crate) struct BatchAccess {
    /// Set while a batch is executed.
    slot: Option<Slot>,
    current: Current,
    /// The ballot of the previous batch.
    last: Ballot,
    /// The work for which the origins will wait, and that of reading a long value which exceeds it.
    announced_work: usize,
    unannounced_work: usize,
    /// True if the first command has written in parts.
    has_parts: bool,
    /// True if no command may follow.
    is_closed: bool,
    /// The version for the writes of the running command.
    version: Version,
    /// The version of the record that it read last.
    last_read: Version,
    has_written: bool,
    /// True if its next read counts as a hit or a miss.
    is_read_counted: bool,
    /// Its counted reads that found a value, and those that found none.
    hit_count: u64,
    miss_count: u64,
    /// True if it has accessed a key that is not current.
    has_missed: bool,
    has_missed_page: bool,
    /// True if it waits until all keys of the slot are current.
    needs_slot: bool,
    /// True while keys may be read although they are not current, because they are validated later.
    is_optimistic: bool,
    /// True if the running command only requests its records, because an earlier one has to wait.
    is_lookahead: bool,
    /// The keys that were accessed and are not current, in wire format.
    missing: Vec<u8>,
    /// The keys whose records were read and are plain writes (R2).
    witnesses: KeyList,
    /// The keys that a deletion did not find. A minority may hold a plain write of them. They stand for
    /// tombstones, and are therefore rolled back with the writes.
    absent: KeyList,
    /// The pages that were found missing or outdated, in any slot of the shard.
    bad_pages: FxHashMap<Token, BadPage>,
}

#[derive(Clone, Copy)]
enum BadPage {
    /// A command with this time waits for it. A task keeps its time if the clock is set back.
    Requested(WallTime),
    Fetched(WallTime),
}

impl BatchAccess {
    pub(super) const fn is_active(&self) -> bool {
        self.slot().is_some()
    }

    pub(crate) const fn slot(&self) -> Option<Slot> {
        self.slot
    }

    /// Confines the following commands to `slot`.
    pub(crate) const fn confine(&mut self, slot: Slot) {
        self.slot = Some(slot);
    }

    pub(crate) const fn start_command(&mut self, version: Version) {
        self.version = version;
        self.last_read = Version::ZERO;
        (self.has_written, self.has_missed, self.has_missed_page) = (false, false, false);
        (self.is_read_counted, self.hit_count, self.miss_count) = (false, 0, 0);
    }

    /// Sets the ballot of the previous batch, and the work for which the origins of the next will wait.
    pub(crate) const fn follow(&mut self, last: Ballot, announced_work: usize) {
        self.last = last;
        self.announced_work = announced_work;
    }

    pub(crate) const fn last(&self) -> Ballot {
        self.last
    }

    /// Returns the version for the writes of the running command.
    pub(crate) const fn version(&self) -> Version {
        self.version
    }

    /// Returns the version of the record that the running command read last.
    pub(crate) const fn read_version(&self) -> Version {
        self.last_read
    }

    pub(crate) const fn has_written(&self) -> bool {
        self.has_written
    }

    pub(crate) const fn has_missed(&self) -> bool {
        self.has_missed
    }

    pub(crate) const fn has_missed_page(&self) -> bool {
        self.has_missed_page
    }

    pub(crate) const fn is_closed(&self) -> bool {
        self.is_closed
    }

    pub(crate) const fn is_lookahead(&self) -> bool {
        self.is_lookahead
    }

    /// Returns the keys that must be fetched, in wire format.
    pub(crate) fn missing(&self) -> &[u8] {
        &self.missing
    }

    /// Returns the numbers of hits and of misses among the counted reads of the running command.
    pub(crate) const fn lookup_counts(&self) -> (u64, u64) {
        (self.hit_count, self.miss_count)
    }

    /// Makes the running command only request its records, because an earlier one has to wait.
    pub(crate) const fn begin_lookahead(&mut self) {
        self.is_lookahead = true;
    }

    /// Ends the running command, whose writes have been undone unless it `keeps_writes`.
    pub(crate) const fn end_command(&mut self, keeps_writes: bool) {
        self.has_written &= keeps_writes;
        self.has_parts &= keeps_writes;
        self.is_lookahead = false;
    }

    /// Lets no further command join the batch.
    pub(crate) const fn close(&mut self) {
        self.is_closed = true;
    }

    /// Sets whether keys may be read although they are not current. The caller validates them later.
    pub(crate) const fn set_optimistic(&mut self, is_optimistic: bool) {
        self.is_optimistic = is_optimistic;
    }

    /// Sets whether the next read counts as a hit or a miss.
    pub(super) const fn set_read_counted(&mut self, is_counted: bool) {
        self.is_read_counted = is_counted;
    }

    /// Records that the result of the running command depends on a record with this version.
    pub(crate) fn on_read(&mut self, version: Version) {
        self.last_read = self.last_read.max(version);
    }

    /// Records that the running command has written in parts, so that no other may follow.
    pub(crate) const fn on_parts_written(&mut self) {
        self.has_written = true;
        self.has_parts = true;
        self.close();
    }

    /// Records that the running command has undone its writes since [`BatchAccess::has_written`]
    /// returned `had_written`.
    pub(crate) const fn on_undo(&mut self, had_written: bool) {
        self.has_written = had_written;
    }

    /// Records keys that a deletion did not find.
    pub(crate) fn add_absent(
        &mut self,
        keys: impl IntoIterator<Item = <KeyList as IntoIterator>::Item>,
    ) {
        self.absent.extend(keys);
    }

    pub(super) const fn absent_count(&self) -> usize {
        self.absent.len()
    }

    /// Undoes all but the first `count` deletions that did not find their keys.
    pub(super) fn truncate_absent(&mut self, count: usize) {
        self.absent.truncate(count);
    }

    pub(super) fn take_absent(&mut self) -> KeyList {
        std::mem::take(&mut self.absent)
    }

    /// Moves the accesses of a batch that has ended to `effects`, whose buffers it reuses. Returns true
    /// if a command waits until all keys of the slot are current.
    pub(crate) fn report<W>(&mut self, effects: &mut Effects<W>) -> bool {
        effects.has_parts = self.has_parts;
        effects.unannounced_work = std::mem::take(&mut self.unannounced_work);
        std::mem::swap(&mut effects.missing, &mut self.missing);
        std::mem::swap(&mut effects.witnesses, &mut self.witnesses);
        std::mem::swap(&mut effects.absent, &mut self.absent);
        std::mem::take(&mut self.needs_slot)
    }

    /// Returns the version that the running command wrote, or else the last one that it read.
    pub(crate) const fn result_version(&self) -> Version {
        if self.has_written { self.version } else { self.last_read }
    }

    /// Returns true if the store has every acknowledged write of the key. That holds outside a batch.
    pub(crate) fn is_current(&self, token: Token) -> bool {
        match &self.current {
            Current::All => true,
            Current::Fetched(tokens) => tokens.contains(&token),
            Current::None => false,
        }
    }

    /// Requests those of `keys` that are not current. Returns [`Halt::Wait`] if there are any.
    /// The search begins at `start`, which it updates, so that repeated calls take linear time in total.
    pub(crate) fn request_all<'k>(
        &mut self,
        keys: impl Iterator<Item = Key<'k>> + Clone,
        start: &mut usize,
    ) -> Result<()> {
        if !matches!(self.current, Current::All) {
            let (keys, mut first) = (keys.enumerate(), None);
            for (at, key) in keys.clone().skip(*start).chain(keys.take(*start)) {
                if first.is_some_and(|first| at < first || self.missing.len() >= MISSING_BYTES_MAX)
                {
                    break;
                } else if !self.is_current(key.token) {
                    *start = *first.get_or_insert(at);
                    self.request(key);
                }
            }
        }
        if self.is_active() && self.has_missed { Err(Wait::Replicas.into()) } else { Ok(()) }
    }

    /// Returns [`Halt::Wait`] until all keys of the slot are current. Any fetch checks for that.
    pub(crate) fn request_slot(&mut self) -> Result<()> {
        match (self.slot, &self.current) {
            (None, _) | (_, Current::All) => Ok(()),
            (Some(slot), _) => {
                self.needs_slot = true;
                Err(self.request(Key { bytes: &hidden::slot_prefix(slot), token: slot.first() }))
            }
        }
    }

    fn check(&mut self, key: Key<'_>, is_read: bool) -> Result<()> {
        if self.slot != Some(key.token.slot()) {
            return Err(Error::WrongTag.into());
        }
        if key.bytes.len() > KEY_BYTES_MAX {
            return Err(
                Error::KeyTooLarge { bytes: key.bytes.len(), max_bytes: KEY_BYTES_MAX }.into()
            );
        }
        // Even a leader's blind write needs the record, because it must get a higher version.
        let is_blind = !is_read && matches!(self.current, Current::None);
        if self.is_current(key.token) || self.is_optimistic || is_blind {
            return Ok(());
        }
        Err(self.request(key))
    }

    /// Records that `version` of a key has been read, if that is a plain write (R2).
    #[inline]
    fn add_witness(&mut self, key: Key<'_>, version: Version) {
        let is_plain = version > Version::ZERO && !version.is_from_leader();
        if is_plain && self.witnesses.last().is_none_or(|(token, _)| *token != key.token) {
            self.witnesses.push((key.token, SmallVec::from_slice(key.bytes)));
        }
    }

    fn request(&mut self, key: Key<'_>) -> Halt {
        self.has_missed = true;
        self.has_missed_page |= is_hidden(key.bytes);
        if self.missing.len() < MISSING_BYTES_MAX {
            key.bytes.pack(&mut self.missing);
        }
        Halt::Wait(Wait::Replicas)
    }
}

impl View {
    /// Makes the following commands part of a batch for `slot`, which starts with `writes`.
    pub(crate) fn begin_batch(&mut self, slot: Slot, current: Current, writes: WriteSet) {
        self.resume_write_set(writes);
        (self.batch.slot, self.batch.current) = (Some(slot), current);
        (self.batch.has_parts, self.batch.is_closed) = (false, false);
        self.batch.missing.clear();
        self.batch.witnesses.clear();
        self.batch.absent.clear();
    }

    /// Ends the batch without applying its writes.
    pub(crate) fn end_batch(&mut self) -> (Current, WriteSet) {
        self.batch.slot = None;
        (std::mem::take(&mut self.batch.current), self.suspend_write_set())
    }

    /// Returns true while a batch is executed.
    pub(crate) const fn is_in_batch(&self) -> bool {
        self.batch.is_active()
    }

    /// Requests all missing records of `keys` together, so that a command is not retried for each.
    /// Does nothing outside a batch.
    pub(crate) fn load_for_batch<'k>(
        &mut self,
        keys: impl Iterator<Item = (&'k [u8], Usage)>,
    ) -> Result<()> {
        if !self.is_in_batch()
            || (matches!(self.batch.current, Current::All) && !self.store().shard.has_log)
        {
            return Ok(());
        }
        let mut result = Ok(());
        for (key, usage) in keys {
            // Unlike a task, an inline attempt would go through all keys again after each round.
            self.charge_work(PART_WORK / 4)?;
            let (key, is_read) = (self.key(key), usage < Usage::Version);
            match self.batch.check(key, is_read) {
                Err(Halt::Wait(wait)) => result = Err(wait.into()),
                Ok(())
                    if is_read
                        && self.store().shard.is_on_disk(key)
                        && !self.store().is_read_batch_full() =>
                {
                    let read = self.read_in_batch(key, true).map(drop);
                    result = result.and(read);
                }
                // The command reports an invalid key.
                _ => {}
            }
        }
        result
    }

    /// Makes a leader fetch a missing or outdated page from a quorum, unless that has just failed.
    pub(crate) fn refetch(&mut self, key: Key<'_>) -> Halt {
        if !self.is_in_batch() || matches!(self.batch.current, Current::None) {
            return Error::Corrupt.into();
        }
        let now = self.now();
        let earlier = self.batch.bad_pages.get(&key.token);
        if matches!(earlier, Some(BadPage::Fetched(at)) if now < *at + REFETCH_DELAY) {
            return Error::Corrupt.into();
        }
        self.batch.bad_pages.insert(key.token, BadPage::Requested(now));
        self.batch.request(key)
    }

    /// Records that the leader of `slot` has fetched these keys from a quorum.
    pub(crate) fn on_fetched<'k>(&mut self, slot: Slot, keys: impl Iterator<Item = &'k [u8]>) {
        let (now, pages) = (self.now(), &mut self.batch.bad_pages);
        for key in keys.filter(|key| is_hidden(key)) {
            pages.entry(self.token_key.token(key)).and_modify(|page| {
                let (BadPage::Requested(at) | BadPage::Fetched(at)) = *page;
                *page = BadPage::Fetched(at.max(now));
            });
        }
        pages.retain(|token, page| match *page {
            // The fetch of another slot may still be in flight.
            BadPage::Requested(_) => token.slot() != slot,
            BadPage::Fetched(at) => now < at + REFETCH_DELAY,
        });
    }

    /// Returns true if the stored record of `key` has this version. Its value is not loaded. For a
    /// leader, this counts as reading it (R2).
    pub(crate) fn confirm_version(&mut self, key: Key<'_>, version: Version) -> Result<bool> {
        if !self.is_in_batch() {
            return Ok(self.version_of(key)? == Some(version));
        }
        if !version.is_from_leader() {
            self.batch.witnesses.push((key.token, SmallVec::from_slice(key.bytes)));
        }
        self.batch.on_read(version);
        Ok(self.store().stored_version(key).map_err(|_| Halt::Wait(Wait::Disk))? == version)
    }

    /// Returns true if the record of `key` has this version, or no value if there is none, and only
    /// a leader's batch can change that. Unlike a read, it has no effect on the batch.
    pub(crate) fn is_settled(&mut self, key: Key<'_>, version: Option<Version>) -> Result<bool> {
        if !is_hidden(key.bytes) && !self.token_key.is_tagged(key.bytes) {
            return Ok(false);
        }
        let Store { shard, missing, .. } = self.store();
        Ok(match (shard.replica.store_mut().accepted(key.token, key.bytes), version) {
            (Accepted::Unknown, _) => return Err(missing.need_record(key.token, key.bytes)),
            (Accepted::Nothing, None) => true,
            (Accepted::Deleted(found) | Accepted::Expired(found, _), None) => {
                found.is_from_leader()
            }
            (found, Some(version)) => found.version() == Ok(version) && version.is_from_leader(),
            (_, None) => false,
        })
    }

    /// Returns the version of a value that has expired, unless something else has removed it. Unlike a read,
    /// this does not delete the value.
    pub(crate) fn expired_version(&mut self, key: Key<'_>) -> Result<Option<Version>> {
        if self.has_written(key) {
            return Ok(None);
        }
        if self.task_link().is_some() {
            let (bytes, token) = (key.bytes.to_vec(), key.token);
            let find =
                move |store: &mut Store| Ok(store.expired_version(Key { bytes: &bytes, token }));
            return self.query(token, None, find);
        }
        self.batch.check(key, true)?;
        let version = self.store().expired_version(key);
        self.batch.add_witness(key, version.unwrap_or_default());
        Ok(version)
    }

    /// Reads a record, as stored or decoded. An expired record is deleted, so that no later leader
    /// with a slower clock can return it.
    pub(crate) fn read_in_batch(
        &mut self,
        key: Key<'_>,
        is_raw: bool,
    ) -> Result<Option<Record<'_>>> {
        let Self { batch, overlay: Some(Overlay::WriteSet(writes)), source, .. } = self else {
            unreachable!("a batch has a write set")
        };
        let Store { shard, missing, .. } = source.store();
        let (version, record) = if let Some(version) = writes.version(key) {
            (version, writes.read(key))
        } else {
            batch.check(key, true)?;
            shard.replica.lease_mut().0.on_replica_read();
            let (version, record) = match shard.replica.store_mut().accepted(key.token, key.bytes) {
                Accepted::Nothing => (Version::ZERO, None),
                Accepted::Value(record)
                    if record.expires_at.is_some_and(|at| at <= shard.now)
                        || (Paging::is_flushed(record, shard.flushed_at)
                            && !is_hidden(key.bytes)) =>
                {
                    writes.put(key.token, &Mutation::new(key.bytes, None, batch.version));
                    (batch.version, None)
                }
                // Copying it may take longer than a leader may be silent.
                Accepted::Value(Record { value, .. })
                    if value.len() > STEP_WORK && value.len() / 2 > batch.announced_work =>
                {
                    batch.unannounced_work = batch.unannounced_work.max(value.len());
                    return Err(missing.need_pause());
                }
                Accepted::Value(record) => (record.version, Some(record)),
                Accepted::Deleted(version) | Accepted::Expired(version, _) => (version, None),
                Accepted::OnDisk(_) | Accepted::Unknown => {
                    return Err(missing.need_record(key.token, key.bytes));
                }
            };
            batch.add_witness(key, version);
            (version, record)
        };
        if std::mem::take(&mut batch.is_read_counted) {
            shard.evictions.on_read(key.token);
            batch.hit_count += u64::from(record.is_some());
            batch.miss_count += u64::from(record.is_none());
        }
        batch.last_read = version;
        let decoder = RecordDecoder {
            budget: &self.budget,
            changed_keys: &self.changed_keys,
            now: shard.now,
        };
        Ok(record.map(|record| if is_raw { record } else { decoder.decode(key.bytes, record) }))
    }

    /// Buffers a write. The `edits` are relative to the value that the view has.
    pub(crate) fn write_in_batch(
        &mut self,
        token: Token,
        mutation: Mutation<'_>,
        edits: Option<&Edits>,
    ) -> Result<()> {
        self.batch.check(Key { bytes: mutation.key, token }, false)?;
        self.budget.add(mutation.key.len());
        if mutation.value.is_some_and(|it| it.len() > STEP_WORK) {
            self.charge_work(STEP_WORK)?;
        }
        // A value that another node has computed may have expired on its way here.
        let is_expired = mutation.expires_at.is_some_and(|at| at <= self.now());
        let mutation =
            if is_expired { Mutation::new(mutation.key, None, Version::ZERO) } else { mutation };
        let edits = edits.filter(|_| !is_expired);
        self.stage(token, &Mutation { version: self.batch.version, ..mutation }, edits)?;
        self.batch.has_written = true;
        Ok(())
    }
}

impl Store {
    fn expired_version(&mut self, key: Key<'_>) -> Option<Version> {
        let shard = &mut self.shard;
        let version = match shard.replica.store_mut().accepted(key.token, key.bytes) {
            Accepted::Value(record) if record.expires_at.is_some_and(|at| at <= shard.now) => {
                record.version
            }
            Accepted::Expired(version, _) => version,
            _ => return None,
        };
        let is_flushed = version.timestamp <= shard.flushed_at
            || shard.replica.cutoffs().tombstone(key.bytes, version).is_some();
        (!is_flushed).then_some(version)
    }
}
