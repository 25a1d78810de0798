//! The [`Storage`](crate::Storage) implementation of the LSM store.

use std::io;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gridkv_cluster::anti_entropy::{Stalled, TokenRange};
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Instant, Mutation, Timestamp, Token, Version, WallTime};

use super::loads::LoadKey;
use super::record::{self, RecordMeta, StoreState, StoredRecord, Totals};
use super::resident::Entry as ResidentEntry;
use super::scan::{ScanPage, ScannedRecord};
use super::threads::{DELETION_FREE_BYTES_MIN, FREE_BYTES_MIN, Job, REPAIR_BYTES, ReadRequest};
use super::{
    LsmStorage, PendingBatch, RECORD_CACHE_DIVISOR, RESIDENT_BYTES_MAX, SHORT_VALUE_BYTES_MAX,
    Sample, cache_entry,
};
use crate::backend::shared::{ReadGate, SharedTable};
use crate::backend::{
    Applied, Entry, Error, Eviction, KeyOrder, KeyRange, Keyspace, Log, LogPosition, LogStats,
    Lookup, Observer, ReadError, Record, Records, Reporting, Reservation, Reserve, Revocable,
    Stats, Step, Ticket, Tombstones,
};

/// Maximum number of records read for one ticket. The limit is a count because record sizes are
/// unknown until they are read.
const LOADED_COUNT_MAX: usize = 64;
/// The limit for the pages of a collection, whose command restarts after each load.
const LOADED_PAGE_COUNT_MAX: usize = 4_096;
/// Maximum number of random samples remembered while their blocks are read.
const PENDING_SAMPLES_MAX: usize = 255;
/// Number of consecutive records from which a random one is chosen.
const SAMPLE_RECORDS: usize = 32;
/// Records that [`Keyspace::clear`] examines immediately if it cannot simply empty the trees.
const CLEARED_PER_CALL: usize = 4_096;
/// Number of records examined in each event loop iteration after that.
const CLEARED_PER_TICK: usize = 256;

impl Records for LsmStorage {
    fn get(&mut self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_> {
        self.now = now;
        if self.resident.find(token, key).is_none() {
            if let Some(slot) = self.cache.touch(token, key, now) {
                self.counters.hit_count += 1;
                return Lookup::Found(self.cache.record_at(slot));
            }
            if self.cache.find_record(token, key).is_none() {
                return Lookup::Unknown;
            }
        }
        let meta = self.known_meta(token, key).expect("the key is loaded");
        let is_live = meta.is_some_and(|meta| meta.is_live(now));
        if is_live && self.resident.find(token, key).is_some_and(ResidentEntry::lacks_value) {
            // The lookup is counted when it is retried after the read.
            return Lookup::OnDisk;
        }
        self.counters.hit_count += u64::from(is_live);
        self.counters.miss_count += u64::from(!is_live);
        if let Some(meta) = meta.filter(RecordMeta::is_value)
            && !is_live
            && self.tombstones == Tombstones::Drop
            && self.usage.free_bytes >= DELETION_FREE_BYTES_MIN
        {
            self.expire(token, key, meta);
        }
        self.resident.find(token, key).map_or(Lookup::Absent, |entry| lookup(entry, now))
    }

    fn peek(&self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_> {
        if let Some(entry) = self.resident.find(token, key) {
            return lookup(entry, now);
        }
        match self.cache.find_record(token, key) {
            Some(record) if record.expires_at.is_none_or(|at| at > now) => Lookup::Found(record),
            Some(_) => Lookup::Absent,
            None => Lookup::Unknown,
        }
    }

    fn expiry_on_disk(&self, token: Token, key: &[u8]) -> Option<Option<WallTime>> {
        Some(self.known_meta(token, key)??.expires_at)
    }

    fn version_on_disk(&self, token: Token, key: &[u8]) -> Option<Version> {
        Some(self.known_meta(token, key)??.version)
    }

    fn bytes_on_disk(&self, token: Token, key: &[u8]) -> usize {
        self.known_meta(token, key).flatten().map_or(0, |meta| meta.payload_bytes() as usize)
    }

    fn apply(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
    ) -> Result<Applied, Error> {
        self.check_and_merge(token, mutation, now, self.usage.free_bytes_min())
    }

    fn repair(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
        reserve: Reserve,
    ) -> Result<Applied, Error> {
        let bytes_min = match reserve {
            Reserve::Committed => DELETION_FREE_BYTES_MIN,
            Reserve::Repair => self.usage.free_bytes_min() - REPAIR_BYTES,
            Reserve::Fetched | Reserve::Recovery => {
                FREE_BYTES_MIN - REPAIR_BYTES + self.usage.claimed_bytes
            }
        };
        self.check_and_merge(token, mutation, now, bytes_min)
    }

    fn admit(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) -> Result<(), Error> {
        self.load_batch(mutations, now)?;
        self.check_batch(mutations, self.usage.free_bytes_min())
    }

    fn admit_consumer(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        now: WallTime,
    ) -> Result<(), Error> {
        self.load_batch(mutations, now)?;
        self.check_batch(mutations, self.usage.consumer_bytes_min())
    }

    fn admit_move(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        now: WallTime,
    ) -> Result<(), Error> {
        self.load_batch(mutations, now)?;
        self.check_batch(mutations, DELETION_FREE_BYTES_MIN)
    }

    fn reserve(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        is_consumer: bool,
        now: WallTime,
    ) -> Result<Reservation, Error> {
        self.load_batch(mutations, now)?;
        self.reserve_batch(
            mutations,
            if is_consumer { self.usage.consumer_bytes_min() } else { self.usage.free_bytes_min() },
        )
    }

    fn admit_reserved(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        now: WallTime,
    ) -> Result<(), Error> {
        self.load_batch(mutations, now)?;
        self.check_writable()
    }

    fn apply_all(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) {
        self.apply_admitted(mutations, now);
    }

    fn begin_batch(&mut self) -> bool {
        self.open_batch.replace(Vec::new()).is_none()
    }

    fn end_batch(&mut self) {
        self.open_batch.take().into_iter().flatten().for_each(|ticket| self.release(ticket));
    }

    fn share(&mut self, token: Token, key: &[u8]) -> Option<Bytes> {
        match self.resident.find(token, key) {
            Some(entry) => entry.stored.as_ref()?.value.clone().map(Bytes::from_owner),
            None => self.cache.share(token, key),
        }
    }

    fn offer(&mut self, buffer: Option<Bytes>) {
        self.cache.offer(buffer);
    }

    fn prefetch(&self, tokens: &[Token]) {
        self.cache.prefetch(tokens);
    }

    fn load_all(&mut self, keys: &[(Token, &[u8])]) -> Ticket {
        let are_pages = keys.iter().all(|(_, key)| is_hidden(key));
        let count = if are_pages { LOADED_PAGE_COUNT_MAX } else { LOADED_COUNT_MAX };
        let keys = keys.iter().take(count).map(|(token, key)| (*token, Box::from(*key)));
        self.read_first(keys.collect(), are_pages)
    }

    fn load_blocking(&mut self, token: Token, key: &[u8]) -> Result<Ticket, ReadError> {
        let read = self.trees.read(&record::tree_key(&self.token_key, token, key), usize::MAX);
        let stored = read.map_err(|error| self.report_read_error(&error))?;
        self.log_counters.read_count += 1;
        self.pin(token, key, stored, 1);
        Ok(self.loads.pinned_ticket((token, key.into())))
    }

    fn set_observer(&mut self, observer: Observer) -> Reporting {
        self.observer = Some(observer);
        Reporting::Keys
    }

    fn share_reads(&mut self, gate: Rc<ReadGate>) -> Option<Arc<dyn SharedTable>> {
        self.cache.share_reads(gate)
    }

    fn cache_absence(&mut self, token: Token, key: &[u8]) {
        self.cache.put_absence(token, key, self.now);
    }

    fn poll_ready(&mut self) -> Option<(Ticket, Result<(), ReadError>)> {
        self.loads.poll_ready()
    }

    fn release(&mut self, ticket: Ticket) {
        if let Some(tickets) = &mut self.open_batch {
            return tickets.push(ticket);
        }
        self.listings.release(ticket);
        for (token, key) in self.loads.release(ticket).into_iter().flat_map(|it| it.pinned) {
            let is_being_read = self.loads.is_being_read(token, &key);
            if let Some(entry) = self.resident.unpin(token, &key, is_being_read) {
                cache_entry(&mut self.cache, token, &entry, self.now);
            }
        }
    }
}

impl Log for LsmStorage {
    fn tick(&mut self, now: Instant) {
        self.cache.tick(now);
        self.poll_completions();
        self.continue_clearing(CLEARED_PER_TICK);
        let since = self.writing_since.filter(|_| self.is_writing).unwrap_or(now);
        self.send_batch();
        self.writing_since = self.is_writing.then_some(since);
        if let Some(wakeup) = &mut self.wakeup
            && (self.is_writing || self.loads.is_reading())
        {
            // Arm only while a reply is certain to come, because a core waits for this read before
            // it shuts down.
            wakeup.arm();
        }
    }

    fn next_tick_at(&self) -> Option<Instant> {
        let can_write = !self.is_writing && !self.has_failed && self.open_batch.is_none();
        let has_work = can_write && (self.must_sync || !self.pending.is_empty());
        let is_due = has_work || self.loads.has_ready() || self.clear_cursor.is_some();
        if is_due { Some(Instant::ZERO) } else { self.cache.next_tick_at() }
    }

    fn appended(&self) -> LogPosition {
        self.appended
    }

    fn durable(&self) -> LogPosition {
        self.durable
    }

    fn pending_position(&self, token: Token, key: &[u8]) -> Option<LogPosition> {
        if self.stable() == self.appended {
            return None;
        }
        let written_at = self.resident.find(token, key).map(|entry| entry.written_at);
        // A key that is not resident may have been written by the most recent batch.
        let position = written_at.unwrap_or(self.written).max(self.clear_position);
        (position > self.stable()).then_some(position)
    }

    fn set_revocable(&mut self, revocable: Option<Revocable>) {
        self.limit_undo(revocable);
    }

    fn roll_back(&mut self, undone: RangeInclusive<Timestamp>) -> io::Result<()> {
        self.undo(&undone).map_err(io::Error::other)
    }

    fn request_commit(&mut self) {
        self.must_sync |= self.durable < self.appended;
    }

    fn waiting_since(&self) -> Option<Instant> {
        self.writing_since
    }

    fn has_failed(&self) -> bool {
        self.has_failed
    }

    fn close(&mut self) {
        self.finish_writes();
    }

    fn accept_loss(&mut self) {
        if std::mem::take(&mut self.has_loss) {
            self.pending.batch.remove(&self.trees.state, super::LOSS_KEY);
            self.append();
        }
    }

    fn log_stats(&self) -> Option<LogStats> {
        let trees = &self.trees;
        Some(LogStats {
            disk_bytes: self.usage.used_bytes,
            live_bytes: self.state.totals.payload_bytes,
            segment_count: self.usage.table_count,
            damaged_count: self.damaged_count.get() + u64::from(self.has_loss),
            // A block that cannot be read is never rewritten.
            unrepaired_count: self.damaged_count.get(),
            damaged_file_count: self.log_counters.damaged_file_count.max(self.has_bad_block.into())
                + u64::from(self.writer.has_missing_files()),
            lost_count: u64::from(self.recovered_heads.is_none() || self.has_loss),
            cache_bytes: self.cache.memory_bytes() + trees.database.cache_size(),
            buffer_bytes: self.resident.bytes() + trees.database.write_buffer_size(),
            failed_count: u64::from(self.has_failed),
            full_count: u64::from(self.usage.is_full()),
            ..self.log_counters
        })
    }
}

impl Keyspace for LsmStorage {
    fn scan(
        &mut self,
        from: Token,
        budget: usize,
        now: WallTime,
        visit: &mut dyn FnMut(Entry<'_>),
    ) -> Step<Option<Token>> {
        let (records, next) = match self.scan_cached(from, budget) {
            Step::Done(records) => records,
            Step::Loading(ticket) => return Step::Loading(ticket),
        };
        records.iter().filter(|it| is_listed(it, now)).for_each(|it| visit(scan_entry(it)));
        Step::Done(next)
    }

    fn scan_range(
        &mut self,
        range: &KeyRange,
        order: KeyOrder,
        budget: usize,
        now: WallTime,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Option<Step<Option<Vec<u8>>>> {
        Some(self.range_step((range, order), budget, now, visit))
    }

    fn collect_expired(&mut self, budget: usize, now: WallTime) -> usize {
        self.now = now;
        self.cache.collect_expired(budget / 2, now);
        if !self.may_expire(now) || self.usage.free_bytes < DELETION_FREE_BYTES_MIN {
            return 0;
        }
        let (records, next) = match self.scan_expired(budget, now) {
            Ok(Ok(expired)) => expired,
            Err(Stalled) => return 0,
            Ok(Err(error)) => {
                self.report_read_error(&error);
                return 0;
            }
        };
        let mut collected = 0;
        for record in &records {
            // The in-memory state may be newer than the tree.
            let known = self.known_meta(record.token, record.key());
            if known.is_none_or(|meta| meta == Some(record.meta())) {
                self.expire(record.token, record.key(), record.meta());
                collected += 1;
            }
        }
        self.expiry_cursor = next;
        collected
    }

    fn random(&mut self, now: WallTime) -> Step<Option<Entry<'_>>> {
        let Totals { key_count, hidden_count, tombstone_count, .. } = self.state.totals;
        if key_count == hidden_count {
            return Step::Done(None);
        }
        // Samples are interchangeable, so use any that has been loaded, even for another request.
        let loaded =
            self.pending_samples.iter().position(|sample| self.loads.has_blocks(sample.from));
        let sample = loaded.and_then(|at| self.pending_samples.remove(at)).unwrap_or_else(|| {
            let (first, last) = (self.range.first().0, self.range.last().0);
            Sample { from: Token(self.rng.u64(first..=last)), examined: 0 }
        });
        let (mut records, next) = match self.scan_cached(sample.from, SAMPLE_RECORDS) {
            Step::Done(records) => records,
            Step::Loading(ticket) => {
                self.defer_sample(sample);
                return Step::Loading(ticket);
            }
        };
        let examined = sample.examined + records.len() as u64;
        records.retain(|it| is_listed(it, now));
        if records.is_empty() {
            if examined > key_count + tombstone_count {
                return Step::Done(None);
            }
            // Wrap around to the start of the range.
            let from = next.unwrap_or_else(|| self.range.first());
            self.defer_sample(Sample { from, examined: examined.max(sample.examined + 1) });
            return Step::Loading(self.fetch_blocks(from, SAMPLE_RECORDS));
        }
        let record = records.swap_remove(self.rng.usize(..records.len()));
        Step::Done(Some(scan_entry(self.last_sample.insert(record))))
    }

    fn idle_time(&self, token: Token, key: &[u8], now: WallTime) -> Option<Duration> {
        let Some(entry) = self.resident.find(token, key) else {
            return self.cache.idle_time(token, key, now);
        };
        // A record that had to be loaded for this call has not been accessed for a long time.
        let is_written = entry.written_at > LogPosition::default();
        let idle_max = Duration::from_secs(u64::from(crate::table::STAMP_AGE_MAX));
        let idle = if is_written { Duration::ZERO } else { idle_max };
        (lookup(entry, now) != Lookup::Absent).then_some(idle)
    }

    fn frequency(&self, token: Token) -> Option<u8> {
        self.cache.frequency(token)
    }

    fn record_bytes(&self, token: Token, key: &[u8], now: WallTime) -> Option<u64> {
        let meta = self.known_meta(token, key)??;
        let cached = self.cache.record_bytes(token, key, now).unwrap_or(0);
        meta.is_live(now).then(|| cached.max(meta.payload_bytes()))
    }

    fn clear(&mut self, version: Version) -> Result<(), Error> {
        if version <= self.state.cleared {
            return Ok(());
        }
        self.check_space(DELETION_FREE_BYTES_MIN)?;
        let state = &mut self.state;
        state.floor = state.floor.max(version);
        state.cleared = version;
        self.cache.remove_all();
        if version < state.version_max {
            // Newer records may exist, so the older ones must be removed one by one.
            state.is_sweeping = true;
            self.clear_cursor = Some(self.range.first());
            self.clear_position = self.append();
            for (token, key, meta) in self.resident.records_up_to(version) {
                self.replace(token, &key, Some(meta), None);
            }
            self.continue_clearing(CLEARED_PER_CALL);
            return Ok(());
        }
        // Every record is cleared, so the writer empties the trees and the pending batch is moot.
        state.totals = Totals::default();
        self.clear_cursor = None;
        self.wiped = version;
        self.undo.on_cleared();
        state.is_sweeping = false;
        let heads = std::mem::take(&mut self.pending.heads);
        self.pending = PendingBatch { heads, ..PendingBatch::new(&self.trees) };
        let mut intent = Box::new(self.trees.database.batch());
        let intent_state = StoreState { is_clearing: true, ..self.state };
        intent.insert(&self.trees.state, record::STATE_KEY, intent_state.encode());
        self.pending.clear_job = Some(Job::Clear { intent });
        // The clear gets its own position, whether or not the discarded batch had one.
        self.clear_position = self.append();
        self.resident.clear(self.clear_position);
        Ok(())
    }

    fn stats(&self) -> Stats {
        let totals = self.state.totals;
        Stats {
            key_count: totals.key_count - totals.hidden_count,
            expiring_key_count: totals.expiring_key_count - totals.expiring_hidden_count,
            hidden_count: totals.hidden_count,
            expiry_sum_ms: totals.expiry_sum_ms,
            tombstone_count: totals.tombstone_count,
            payload_bytes: totals.payload_bytes,
            memory_bytes: self.memory_bytes(),
            fragmentation_bytes: self.cache.fragmentation_bytes(),
            retired_bytes: self.cache.retired_bytes(),
            ..self.counters
        }
    }

    fn reset_stats(&mut self) {
        self.counters = Stats::default();
    }

    fn set_cache_limit(&mut self, bytes: u64) {
        // The block cache cannot be resized, so the record cache takes the difference.
        self.cache_bytes_max =
            bytes.saturating_sub(self.block_cache_bytes).max(bytes / RECORD_CACHE_DIVISOR);
        self.set_memory_limit(self.memory_bytes_max, Eviction::Refuse);
    }

    fn set_memory_limit(&mut self, memory_bytes_max: Option<u64>, _: Eviction) {
        self.memory_bytes_max = memory_bytes_max;
        let share = memory_bytes_max.map_or(u64::MAX, |bytes| bytes / super::CACHE_DIVISOR);
        self.cache.set_memory_limit(Some(self.cache_bytes_max.min(share)), Eviction::Lfu);
    }
}

impl LsmStorage {
    fn defer_sample(&mut self, sample: Sample) {
        self.pending_samples.truncate(PENDING_SAMPLES_MAX);
        self.pending_samples.push_front(sample);
    }

    /// Starts reading the keys that are not being read yet, and returns a ticket for all of them.
    /// A value above `first_bytes_max` is read only if its record is already resident.
    pub(super) fn read_all(&mut self, keys: Vec<LoadKey>, first_bytes_max: usize) -> Ticket {
        let (ticket, unread) = self.loads.wait_for_keys(keys);
        for (token, key) in unread {
            let tree_key = record::tree_key(&self.token_key, token, &key);
            let is_second = self.resident.find(token, &key).is_some_and(ResidentEntry::lacks_value);
            let value_bytes_max = if is_second { usize::MAX } else { first_bytes_max };
            let request = ReadRequest::Record { token, key, tree_key, value_bytes_max };
            self.readers.send(request, &self.trees, &self.replies);
        }
        ticket
    }

    /// Like [`Self::read_all`], with the short values unless they might take too much memory. A batch
    /// keeps all its keys in memory until it is applied, but needs none of their values.
    pub(super) fn read_first(&mut self, keys: Vec<LoadKey>, are_pages: bool) -> Ticket {
        let has_room = self.resident.bytes() < RESIDENT_BYTES_MAX / 2
            && (are_pages || keys.len() <= LOADED_COUNT_MAX);
        self.read_all(keys, if has_room { SHORT_VALUE_BYTES_MAX } else { 0 })
    }

    /// Handles the completion of a record read, pinning the key for the tickets that wait for it.
    pub(super) fn on_read(
        &mut self,
        token: Token,
        key: &[u8],
        result: fjall::Result<Option<StoredRecord>>,
    ) {
        self.log_counters.read_count += 1;
        let (stored, result) = match result {
            Ok(stored) => (stored, Ok(())),
            Err(error) => (None, Err(self.report_read_error(&error))),
        };
        let pin_count = self.loads.on_read(&(token, key.into()), &result);
        if pin_count > 0 {
            self.pin(token, key, stored, pin_count);
        } else {
            self.resident.remove_if_unused(token, key);
        }
    }

    /// Makes a record that was read resident, with `count` pins. A cleared record counts as absent.
    fn pin(&mut self, token: Token, key: &[u8], stored: Option<StoredRecord>, count: u32) {
        let meta = stored.as_ref().map(|stored| stored.meta(key.len()));
        let removed = meta.filter(|meta| meta.version <= self.state.cleared);
        if let Some(meta) = removed.filter(|meta| !self.is_wiped(meta))
            && self.clear_cursor.is_some()
            && self.resident.find(token, key).is_none()
        {
            // Remove the cleared record now, so that its replacement inherits neither its counts
            // nor its expiry.
            self.replace(token, key, Some(meta), None);
        }
        self.resident.pin(token, key, if removed.is_some() { None } else { stored }, count);
    }

    /// Removes cleared records that are still in the trees but are already invisible to lookups.
    fn continue_clearing(&mut self, budget: usize) {
        let Some(from) = self.clear_cursor else { return };
        let cleared = self.state.cleared;
        let span = TokenRange { first: from, last: Token::MAX };
        let Ok(scanned) = self.scan_with_cleared(span, budget) else { return };
        let Ok((found, next)) = scanned.inspect_err(|error| self.report_damage(error)) else {
            // `is_sweeping` stays set, so the removal starts again after a restart.
            self.clear_cursor = None;
            return;
        };
        for record in found.iter().filter(|record| record.meta().version <= cleared) {
            self.replace(record.token, record.key(), Some(record.meta()), None);
        }
        self.clear_cursor = next;
        self.prefetch_blocks(next, budget);
        if next.is_none() {
            self.state.is_sweeping = false;
            self.append();
        }
    }

    /// Runs a scan step for a caller that cannot wait. An error is counted as damage, because the
    /// scan is then incomplete.
    pub(super) fn scan_blocking(
        &self,
        span: TokenRange,
        budget: usize,
    ) -> Result<ScanPage, Stalled> {
        Ok(self.scan_visible(span, budget)?.unwrap_or_else(|error| {
            self.report_damage(&error);
            (Vec::new(), None)
        }))
    }

    pub(super) fn report_damage(&self, error: &fjall::Error) {
        tracing::error!(
            directory = %self.directory.display(), %error, "cannot read records during a scan"
        );
        if self.damaged_count.replace(self.damaged_count.get() + 1) == 0 {
            self.mark_suspect();
        }
    }
}

fn lookup(entry: &ResidentEntry, now: WallTime) -> Lookup<'_> {
    let Some(stored) = &entry.stored else { return Lookup::Absent };
    let Some(mutation) = stored.mutation(&entry.key) else {
        let is_live = stored.meta(entry.key.len()).is_live(now);
        return if is_live { Lookup::OnDisk } else { Lookup::Absent };
    };
    match Record::from_mutation(&mutation) {
        Some(record) if record.expires_at.is_none_or(|at| at > now) => Lookup::Found(record),
        _ => Lookup::Absent,
    }
}

fn is_listed(record: &ScannedRecord, now: WallTime) -> bool {
    record.meta().is_live(now) && !is_hidden(record.key())
}

fn scan_entry(record: &ScannedRecord) -> Entry<'_> {
    let meta @ RecordMeta { version, expires_at, .. } = record.meta();
    let payload_bytes = meta.payload_bytes();
    Entry { token: record.token, key: record.key(), version, expires_at, payload_bytes }
}
