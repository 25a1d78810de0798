//! The [`Storage`](crate::Storage) implementation of the file store.

use std::io;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::{Instant, Mutation, Timestamp, Token, Version, WallTime};

use super::dirty::Dirty;
use super::format::record_bytes;
use super::index::{KeyId, RecordMeta};
use super::log::{FileState, Priority, Wal, reservation_bytes};
use super::reads::{Purpose, ReadRequest};
use super::replication::ScanItem;
use super::scan_reads::ScanMode;
use super::{FileStorage, SCAN_LOADS_MAX, is_expired};
use crate::backend::shared::{ReadGate, SharedTable};
use crate::backend::{
    Applied, Entry, Error, Eviction, Keyspace, LentEdits, Log, LogPosition, LogStats, Lookup,
    Observer, Patch, ReadError, Record, Records, Reporting, Reservation, Reserve, Revocable, Stats,
    Step, Ticket, Tombstones, apply_admitted,
};
use crate::disk::{BLOCK_BYTES, Disk, parse_file_name};

/// The number of keys whose cache entries a scan prefetches together.
const PREFETCH_COUNT: usize = 32;
/// The expiry sweep frees one partition of a cleared index per this many slots of its budget.
const SLOTS_PER_FREED_PARTITION: usize = 256;
/// Maximum bytes of records loaded for one ticket. A single record may exceed it.
const LOADED_BYTES_MAX: usize = 64 << 20;
/// Maximum number of randomly sampled keys remembered while their records are read.
const PENDING_SAMPLES_MAX: usize = 255;

impl<D: Disk> FileStorage<D> {
    /// Has `apply` write an admitted batch.
    #[inline]
    fn apply_batch(&mut self, apply: impl FnOnce(&mut Self)) {
        // `admit` has reserved the memory, so the limit must not reject part of the batch.
        let saved_limit = self.memory_bytes_max.take();
        self.log.set_in_batch(true);
        apply(self);
        self.log.set_in_batch(false);
        self.memory_bytes_max = saved_limit;
    }
}

impl<D: Disk> Records for FileStorage<D> {
    #[inline]
    fn get(&mut self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_> {
        self.now = now;
        self.evictor.record_access(token, now);
        if let Some(location) = self.cache.touch(token, key, now) {
            self.counters.hit_count += 1;
            return Lookup::Found(self.cache.record_at(location));
        }
        if self.dirty.touch(token, key, now) && self.peek(token, key, now) != Lookup::Absent {
            self.counters.hit_count += 1;
            return self.peek(token, key, now);
        }
        let key_id = self.key_id(token, key);
        let Some(meta) = self.index.find(key_id).filter(|meta| !meta.is_tombstone) else {
            self.counters.miss_count += 1;
            return Lookup::Absent;
        };
        if is_expired(meta.expires_at, now) {
            self.counters.miss_count += 1;
            self.cache.remove_record(token, key);
            if self.tombstones == Tombstones::Drop {
                self.expire(key_id);
            }
            return Lookup::Absent;
        }
        match self.lookup_buffered(key_id, key, &meta) {
            Lookup::Found(_) => self.counters.hit_count += 1,
            Lookup::Absent => self.counters.miss_count += 1,
            // The lookup is counted when it is retried after the read.
            Lookup::OnDisk | Lookup::Unknown => {}
        }
        // Looked up again because the result borrows `self`, which the counters need mutably.
        self.lookup_buffered(key_id, key, &meta)
    }

    fn peek(&self, token: Token, key: &[u8], now: WallTime) -> Lookup<'_> {
        if let Some(dirty) = self.dirty.get(token, key) {
            return if dirty.meta.is_live(now) {
                Lookup::Found(dirty.record())
            } else {
                Lookup::Absent
            };
        }
        let cached = self.cache.peek(token, key, now);
        if let Lookup::Found(_) = cached {
            return cached;
        }
        let key_id = self.key_id(token, key);
        match self.find_live(key_id, now) {
            Some(meta) => self.lookup_buffered(key_id, key, &meta),
            None => Lookup::Absent,
        }
    }

    fn knows_all_keys(&self) -> bool {
        true
    }

    fn expiry_on_disk(&self, token: Token, key: &[u8]) -> Option<Option<WallTime>> {
        self.index.find(self.key_id(token, key)).map(|meta| meta.expires_at)
    }

    fn version_on_disk(&self, token: Token, key: &[u8]) -> Option<Version> {
        self.index.find(self.key_id(token, key)).map(|meta| meta.version)
    }

    fn bytes_on_disk(&self, token: Token, key: &[u8]) -> usize {
        self.index.find(self.key_id(token, key)).map_or(0, |meta| meta.payload_bytes as usize)
    }

    fn apply(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
    ) -> Result<Applied, Error> {
        self.merge(token, (mutation, None), now, None)
    }

    fn repair(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        now: WallTime,
        reserve: Reserve,
    ) -> Result<Applied, Error> {
        self.merge(token, (mutation, None), now, Some(reserve))
    }

    fn repair_with_delta(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        delta: &[u8],
        now: WallTime,
        reserve: Reserve,
    ) -> Result<Applied, Error> {
        self.merge(token, (mutation, Some(delta)), now, Some(reserve))
    }

    fn patch(
        &mut self,
        token: Token,
        key: &[u8],
        patch: Patch<'_>,
        now: WallTime,
    ) -> Option<Record<'_>> {
        self.now = now;
        self.patch_dirty(token, key, patch)?;
        self.dirty.at(token).map(Dirty::record)
    }

    fn admit(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) -> Result<(), Error> {
        self.admit_as(mutations, now, Priority::Client)
    }

    fn admit_consumer(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        now: WallTime,
    ) -> Result<(), Error> {
        self.admit_as(mutations, now, Priority::Consumer)
    }

    fn admit_move(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        now: WallTime,
    ) -> Result<(), Error> {
        let limit = self.memory_bytes_max.take();
        let admitted = self.admit_as(mutations, now, Priority::Deletion);
        self.memory_bytes_max = limit;
        admitted
    }

    fn reserve(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        is_consumer: bool,
        now: WallTime,
    ) -> Result<Reservation, Error> {
        let priority = if is_consumer { Priority::Consumer } else { Priority::Client };
        let priority = self.prepare_batch(mutations, now, priority)?;
        let bytes = reservation_bytes(self.batch_bytes(mutations)?);
        self.with_space(priority, |log, priority| log.reserve(bytes, priority))
    }

    fn admit_reserved(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        _: WallTime,
    ) -> Result<(), Error> {
        if self.log.has_failed() {
            return Err(Error::LogFailed);
        }
        if self.log.is_batch_open() {
            return Err(Error::Busy(self.reads.wait_for_batch()));
        }
        let bytes = self.batch_bytes(mutations)?;
        self.log.admit_reserved(bytes);
        Ok(())
    }

    fn apply_all(&mut self, mutations: &[(Token, Mutation<'_>)], now: WallTime) {
        self.apply_batch(|store| apply_admitted(store, mutations, now));
    }

    fn apply_edited(
        &mut self,
        mutations: &[(Token, Mutation<'_>)],
        edits: &[Option<&Edits>],
        lent: LentEdits<'_>,
        now: WallTime,
    ) {
        assert_eq!(mutations.len(), edits.len(), "each mutation has an element");
        self.now = now;
        self.apply_batch(|store| store.apply_with_edits(mutations, edits, lent));
    }

    fn lend(&self, token: Token, key: &[u8]) -> Option<&Rc<Vec<u8>>> {
        let dirty = self.dirty.get(token, key)?;
        (dirty.meta.is_hidden && dirty.meta.expires_at.is_none()).then_some(&dirty.value)
    }

    fn has_room_for_lent(&self, record_count: usize, payload_bytes: usize) -> bool {
        // This also covers the padding of each record.
        let overhead_bytes = 2 * record_count * record_bytes(0);
        let bytes = self.log.batch_bytes(payload_bytes + overhead_bytes, record_count);
        bytes.is_some_and(|it| self.log.fits_commit(it, record_count)) && !self.log.is_short()
    }

    fn begin_batch(&mut self) -> bool {
        self.log.open_batch()
    }

    fn end_batch(&mut self) {
        self.log.close_batch();
        self.reads.wake_batch_waiters();
    }

    fn share(&mut self, token: Token, key: &[u8]) -> Option<Bytes> {
        self.cache.share(token, key).or_else(|| {
            // The image of a dirty record is outdated.
            let (key_id, meta) = self.locate(token, key);
            let meta = meta.filter(|_| self.dirty.get(token, key).is_none())?;
            self.reads.loaded(key_id, meta.location)?.share()
        })
    }

    fn offer(&mut self, buffer: Option<Bytes>) {
        self.cache.offer(buffer);
    }

    fn prefetch(&self, tokens: &[Token]) {
        self.cache.prefetch(tokens);
        self.index.prefetch(tokens.iter().map(|token| self.range.position(*token)));
    }

    fn load_all(&mut self, keys: &[(Token, &[u8])]) -> Ticket {
        let (mut requests, mut bytes) = (Vec::new(), 0);
        for (token, key) in keys {
            let key_id = self.key_id(*token, key);
            let Some(meta) = self.index.find(key_id) else { continue };
            bytes += (meta.payload_bytes as usize).max(BLOCK_BYTES);
            if bytes > LOADED_BYTES_MAX && !requests.is_empty() {
                break;
            }
            requests.push(ReadRequest { key_id, meta, needs_value: true });
        }
        self.start_loading(requests, Purpose::Client)
    }

    fn load_blocking(&mut self, token: Token, key: &[u8]) -> Result<Ticket, ReadError> {
        let key_id = self.key_id(token, key);
        match self.index.find(key_id) {
            Some(meta) => self.read_blocking(key_id, &meta),
            None => Ok(self.reads.new_ticket()),
        }
    }

    fn set_observer(&mut self, observer: Observer) -> Reporting {
        self.observer = Some(observer);
        Reporting::Tokens
    }

    fn share_reads(&mut self, gate: Rc<ReadGate>) -> Option<Arc<dyn SharedTable>> {
        self.cache.share_reads(gate)
    }

    fn cache_absence(&mut self, token: Token, key: &[u8]) {
        self.cache.put_absence(token, key, self.now);
    }

    fn poll_ready(&mut self) -> Option<(Ticket, Result<(), ReadError>)> {
        self.reads.poll_ready()
    }

    fn release(&mut self, ticket: Ticket) {
        self.chunks.release(ticket);
        if !self.scan_reads.release(ticket, self.log.now()) {
            self.release_loaded(ticket);
        }
    }
}

impl<D: Disk> Log for FileStorage<D> {
    fn tick(&mut self, now: Instant) {
        self.log.set_now(now);
        self.log.disk.watch(now);
        self.poll_completions();
        self.evict();
        self.write_due_images();
        self.log.tick(now);
        self.drop_durable_tombstones();
        self.advance_checkpoint();
        self.compact();
        self.scrub();
        self.advance_scans();
        self.chunks.expire(now);
        self.cache.tick(now);
        if self.is_reclaiming_memory {
            self.reclaim_memory(0, self.now);
        }
        if self.log.accepts_writes() {
            self.log.starved = None;
            self.reads.wake_space_waiters();
        }
        if !self.log.is_preparing_oversized() {
            self.reads.wake_oversized_waiters();
        }
    }

    fn next_tick_at(&self) -> Option<Instant> {
        let has_space = self.reads.has_space_waiters() && self.log.accepts_writes();
        let has_work_now = has_space
            || self.scan_reads.is_selecting()
            || self.is_reclaiming_memory
            || self.cache.next_tick_at().is_some();
        let now = has_work_now.then(|| self.log.now());
        let deadlines = [
            now,
            self.log.due_at(),
            self.compaction_due_at(),
            self.checkpoint_due_at(),
            self.scrub.due_at(),
            self.log.disk.watch_due_at(),
            self.eviction_due_at(),
            self.images_due_at(),
        ];
        deadlines.into_iter().flatten().min()
    }

    fn appended(&self) -> LogPosition {
        self.log.appended()
    }

    fn durable(&self) -> LogPosition {
        self.log.durable()
    }

    fn pending_position(&self, token: Token, key: &[u8]) -> Option<LogPosition> {
        if self.stable() == self.log.appended() {
            return None;
        }
        if let Some(Dirty { position, meta, .. }) = self.dirty.get(token, key) {
            let pending = Some(*position).filter(|it| *it > self.log.durable());
            return pending.or_else(|| self.revocable_position(meta));
        }
        match self.index.find(self.key_id(token, key)) {
            Some(meta) => self.unstable_position(&meta),
            None => (self.removal_position > self.stable()).then_some(self.removal_position),
        }
    }

    fn request_commit(&mut self) {
        self.log.request_commit();
    }

    fn set_revocable(&mut self, revocable: Option<Revocable>) {
        self.revocable = revocable;
    }

    fn roll_back(&mut self, undone: RangeInclusive<Timestamp>) -> io::Result<()> {
        self.undo(&undone)
    }

    fn is_blocked(&self) -> bool {
        self.log.is_blocked()
    }

    fn waiting_since(&self) -> Option<Instant> {
        self.log.waiting_since().into_iter().chain(self.reads.waiting_since()).min()
    }

    fn has_failed(&self) -> bool {
        self.log.has_failed()
    }

    fn close(&mut self) {
        self.scan_reads.cancel();
        self.quiesce();
        self.log.disk.restore_missing_files();
        self.write_all_images();
        self.quiesce();
        self.log.close();
        self.quiesce();
        self.log.ledger.request_write();
        self.quiesce();
        self.drop_durable_tombstones();
        self.write_last_checkpoint();
    }

    fn pin(&mut self) {
        self.pin_count += 1;
    }

    fn unpin(&mut self) {
        assert!(self.pin_count > 0, "the store is pinned");
        self.pin_count -= 1;
    }

    fn roll(&mut self) -> Result<(), Error> {
        self.with_space(Priority::Client, Wal::force_roll)
    }

    fn closed_segments(&self) -> Option<Vec<String>> {
        // A file that is being released is not needed, and may vanish before it can be linked.
        let closed = self.log.numbered_files().filter(|(_, file)| {
            file.has_records() && !matches!(file.state, FileState::Active | FileState::Releasing)
        });
        Some(closed.map(|(number, _)| self.log.disk.name(number)).collect())
    }

    fn is_sealing(&self, name: &str) -> bool {
        let file = parse_file_name(name).and_then(|it| *self.log.files.get(it.0 as usize)?);
        file.is_some_and(|it| it.state == FileState::Sealing)
    }

    fn accept_loss(&mut self) {
        if std::mem::take(&mut self.lost_count) > 0 {
            self.log.ledger.accept_loss();
        }
    }

    fn log_stats(&self) -> Option<LogStats> {
        let files = || self.log.files.iter().flatten();
        Some(LogStats {
            disk_bytes: files().map(|file| u64::from(file.bytes)).sum::<u64>()
                + self.checkpointer.disk_bytes(),
            live_bytes: files().map(|file| file.compacted_bytes()).sum(),
            segment_count: files().count() as u64,
            compacted_bytes: self.compacted_bytes,
            read_count: self.reads.read_count,
            damaged_count: self.damaged_count,
            unrepaired_count: self.damaged_locations.len() as u64,
            corrupt_key_count: self.damaged_locations.values().filter(|it| !**it).count() as u64,
            damaged_file_count: self.damaged_file_count(),
            lost_count: self.lost_count,
            scrubbed_bytes: self.scrub.verified_bytes,
            read_error_count: self.reads.error_count,
            index_bytes: self.index.memory_bytes() + self.evictor.memory_bytes(),
            exempt_index_bytes: self.exempt_bytes(),
            cache_bytes: self.cache.memory_bytes(),
            dirty_bytes: self.dirty.memory_bytes(),
            buffer_bytes: self.log.buffer_bytes()
                + self.compaction.buffer_bytes()
                + self.checkpointer.buffer_bytes()
                + (self.scan_reads.memory_bytes() + self.chunks.memory_bytes()) as u64,
            failed_count: u64::from(self.log.has_failed()),
            full_count: u64::from(self.log.is_full()),
            ..self.log.counters
        })
    }
}

impl<D: Disk> Keyspace for FileStorage<D> {
    fn scan(
        &mut self,
        from: Token,
        budget: usize,
        now: WallTime,
        visit: &mut dyn FnMut(Entry<'_>),
    ) -> Step<Option<Token>> {
        self.now = now;
        let Some(from) = self.scan_start(from) else { return Step::Done(None) };
        self.scan_reads.touch(from, self.log.now());
        let budget = budget.min(SCAN_LOADS_MAX);
        let mut items = Vec::new();
        let next = self.index.scan(from, u64::MAX, budget, &mut |key_id, meta| {
            if self.is_scannable(&meta) {
                items.push(ScanItem { key_id, meta });
            }
        });
        // The index finishes a partition, but finding a key costs far more than its entry.
        let next = limit_step(&mut items, budget).or(next);
        let mut next = next.and_then(|position| self.range.token_at(position));
        let tokens: Vec<_> = (items.iter())
            .map(|it| self.range.token_at(it.key_id.position).unwrap_or(Token::MIN))
            .collect();
        let mut keys = Vec::with_capacity(items.len());
        for (tokens, items) in tokens.chunks(PREFETCH_COUNT).zip(items.chunks(PREFETCH_COUNT)) {
            self.cache.prefetch(tokens);
            let end = keys.len() + items.len();
            keys.extend(items.iter().map_while(|it| self.resident_key(it.key_id, &it.meta)));
            if keys.len() < end {
                break;
            }
        }
        if let Some(missing) = items.get(keys.len()) {
            let cut = self.truncate_step(ScanMode::Keys, from, &items, keys.len());
            let Some((count, token)) = cut else {
                return Step::Loading(self.fetch_keys(from, missing.key_id, budget));
            };
            keys.truncate(count);
            next = Some(token);
        }
        for ((key, token), item) in keys.into_iter().zip(tokens).zip(&items) {
            visit(scan_entry(token, key, &item.meta));
        }
        Step::Done(next)
    }

    fn collect_expired(&mut self, budget: usize, now: WallTime) -> usize {
        self.now = now;
        self.index.free_retired(budget.div_ceil(SLOTS_PER_FREED_PARTITION));
        self.cache.collect_expired(budget / 2, now);
        self.evictor.urgent_sweep.allow(now);
        self.sweep_expired(budget, now)
    }

    fn random(&mut self, now: WallTime) -> Step<Option<Entry<'_>>> {
        self.now = now;
        // Samples are interchangeable, so use any that has been loaded, even for another request.
        let is_loaded = |key_id: &KeyId| {
            self.find_live(*key_id, now).is_some_and(|meta| self.is_key_resident(*key_id, &meta))
        };
        let sample = self.pending_samples.iter().position(is_loaded);
        let sample = sample.and_then(|at| self.pending_samples.remove(at));
        let sample = sample.and_then(|key_id| Some((key_id, self.find_live(key_id, now)?)));
        let Some((key_id, meta)) = sample.or_else(|| self.sample_live(now)) else {
            return Step::Done(None);
        };
        if !self.is_key_resident(key_id, &meta) {
            self.pending_samples.truncate(PENDING_SAMPLES_MAX);
            self.pending_samples.push_front(key_id);
            let requests = vec![ReadRequest { key_id, meta, needs_value: false }];
            return Step::Loading(self.start_loading(requests, Purpose::Scan));
        }
        let token = self.range.token_at(key_id.position).unwrap_or(Token::MIN);
        Step::Done(self.resident_key(key_id, &meta).map(|key| scan_entry(token, key, &meta)))
    }

    fn idle_time(&self, token: Token, key: &[u8], now: WallTime) -> Option<Duration> {
        let dirty = self.dirty.get(token, key).filter(|it| it.meta.is_live(now));
        let seconds =
            |it: &Dirty| now.as_millis().saturating_sub(it.accessed_at.as_millis()) / 1_000;
        let cached = (self.cache.idle_time(token, key, now))
            .or_else(|| dirty.map(seconds).map(Duration::from_secs));
        // A record that is not cached has not been accessed for a long time.
        let idle_max = Duration::from_secs(u64::from(crate::table::STAMP_AGE_MAX));
        cached.or_else(|| self.find_live(self.key_id(token, key), now).map(|_| idle_max))
    }

    fn frequency(&self, token: Token) -> Option<u8> {
        self.cache.frequency(token)
    }

    fn record_bytes(&self, token: Token, key: &[u8], now: WallTime) -> Option<u64> {
        let meta = self.find_live(self.key_id(token, key), now)?;
        let dirty = self.dirty.get(token, key).map(|it| record_bytes(it.payload_bytes()) as u64);
        let cached = self.cache.record_bytes(token, key, now).or(dirty).unwrap_or(0);
        // Report the larger size rather than the sum, because both hold the same record.
        Some(cached.max(meta.record_bytes()))
    }

    fn clear(&mut self, version: Version) -> Result<(), Error> {
        if self.floor >= version && !self.index.has_version_up_to(version) {
            // Nothing is left to remove, as after a restart, so no clear record is needed.
            self.cleared = self.cleared.max(version);
            return Ok(());
        }
        let is_newest = version >= self.log.version_max;
        let location = self.append_clear(version)?;
        self.floor = self.floor.max(version);
        self.cleared = self.cleared.max(version);
        self.log.floor = self.floor;
        self.removal_position = self.log.appended();
        self.cache.remove_all();
        self.discard_checkpoint();
        self.clear_dirty(version);
        let remaining = self.index.clear(version);
        self.is_reclaiming_memory = true;
        let clear_segment = self.log.file(location.file).id;
        for file in self.log.files.iter_mut().flatten() {
            (file.live_bytes, file.expired_bytes) = (0, 0);
            if file.id < clear_segment && is_newest {
                // The clear record shadows everything that this file's tombstones shadow.
                file.tombstone_bytes = 0;
            }
        }
        remaining.iter().for_each(|(_, meta)| self.add_live_bytes(meta));
        let locations = remaining.iter().map(|(_, meta)| (meta.location, meta.is_hidden));
        self.damaged_locations =
            locations.filter(|it| self.damaged_locations.contains_key(&it.0)).collect();
        self.add_live_head_bytes();
        self.add_live_delta_bytes();
        // Other shards may need the space.
        self.trigger_compaction();
        Ok(())
    }

    fn stats(&self) -> Stats {
        let totals = self.index.totals();
        Stats {
            key_count: totals.key_count - totals.hidden_count,
            expiring_key_count: totals.expiring_key_count - totals.expiring_hidden_count,
            hidden_count: totals.hidden_count,
            expiry_sum_ms: totals.expiry_sum_ms,
            // With `Tombstones::Drop`, tombstones exist only until they are durable.
            tombstone_count: match self.tombstones {
                Tombstones::Keep => totals.tombstone_count,
                Tombstones::Drop => 0,
            },
            tombstone_bytes: match self.tombstones {
                Tombstones::Keep => self.index.tombstone_bytes(),
                Tombstones::Drop => 0,
            },
            payload_bytes: totals.payload_bytes.saturating_add_signed(self.dirty.growth()),
            memory_bytes: self.memory_bytes(),
            fragmentation_bytes: self.cache.fragmentation_bytes(),
            retired_bytes: self.cache.retired_bytes(),
            ..self.counters
        }
    }

    fn reset_stats(&mut self) {
        self.counters = Stats::default();
    }

    fn set_cache_limit(&mut self, cache_bytes_max: u64) {
        self.cache_bytes_max = cache_bytes_max;
        // The cache gets at most half, which leaves the rest to the index.
        let half = self.memory_bytes_max.map_or(u64::MAX, |bytes| bytes / 2);
        self.images.deducted_bytes = self.dirty.memory_bytes();
        let clean_bytes = cache_bytes_max.saturating_sub(self.images.deducted_bytes);
        self.cache.set_memory_limit(Some(clean_bytes.min(half)), Eviction::Lfu);
    }

    fn set_memory_limit(&mut self, memory_bytes_max: Option<u64>, eviction: Eviction) {
        self.evictor.configure(memory_bytes_max, eviction, self.index.live_bytes());
        self.memory_bytes_max = memory_bytes_max;
        self.set_cache_limit(self.cache_bytes_max);
        self.images.memory_bytes_max = memory_bytes_max.map(|bytes| bytes / 16);
        self.is_reclaiming_memory = true;
    }
}

/// Drops the items after about `count_max`, if any. Returns the position with the most trailing zeros
/// at which to resume, so that a cursor can represent it.
fn limit_step(items: &mut Vec<ScanItem>, count_max: usize) -> Option<u64> {
    let position = |at: usize| items[at].key_id.position;
    let count = (count_max.max(1)..items.len()).find(|it| position(it - 1) < position(*it))?;
    let next = position(count) & u64::MAX << (position(count - 1) ^ position(count)).ilog2();
    items.truncate(count);
    Some(next)
}

fn scan_entry<'a>(token: Token, key: &'a [u8], meta: &RecordMeta) -> Entry<'a> {
    let payload_bytes = meta.payload_bytes.into();
    Entry { token, key, version: meta.version, expires_at: meta.expires_at, payload_bytes }
}
