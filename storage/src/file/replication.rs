//! The replication interface of the file store: accepted records, including tombstones, and
//! heads.

use gridkv_cluster::anti_entropy::{Stalled, TokenRange};
use gridkv_cluster::model::token::hidden::OWNER_BYTES_UNIT;
use gridkv_cluster::wire::stream::{LogCursor, Sample, Survey};
use gridkv_cluster::{Mutation, Token, TokenKey, Version, WallTime};

use super::index::{KeyId, RecordMeta};
use super::log::AppendError;
use super::reads::LoadedRecord;
use super::scan_reads::ScanMode;
use super::{FileStorage, SCAN_LOADS_MAX, format};
use crate::backend::{Accepted, Error, HeadKey, Lookup, Replicable, Reserve, Step, Tombstones};
use crate::disk::Disk;

/// Limits on the records visited in one step of a scan.
const STEP_LIMITS: Limits = Limits { count: SCAN_LOADS_MAX, bytes: 512 << 10 };
/// Limits on the records that a scan reads ahead. Reading more than one step needs makes their WAL
/// locations denser.
const READ_AHEAD_LIMITS: Limits = Limits { count: 4 << 10, bytes: 2 << 20 };

/// Limits on a run of consecutive records. A single record may exceed the byte limit.
#[derive(Clone, Copy)]
struct Limits {
    count: usize,
    /// Maximum bytes of keys and values.
    bytes: u64,
}

/// A key found by a scan.
pub(super) struct ScanItem {
    pub(super) key_id: KeyId,
    pub(super) meta: RecordMeta,
}

impl<D: Disk> Replicable for FileStorage<D> {
    fn accepted(&mut self, token: Token, key: &[u8]) -> Accepted<'_> {
        if let Some(dirty) = self.dirty.get(token, key) {
            return Accepted::Value(dirty.record());
        }
        let key_id = self.key_id(token, key);
        let Some(meta) = self.index.find(key_id) else { return Accepted::Nothing };
        if meta.is_tombstone {
            return match (self.tombstones, meta.expires_at) {
                (Tombstones::Drop, _) => Accepted::Nothing,
                (Tombstones::Keep, Some(expires_at)) => Accepted::Expired(meta.version, expires_at),
                (Tombstones::Keep, None) => Accepted::Deleted(meta.version),
            };
        }
        if let Some(record) = self.cache.find_record(token, key) {
            return Accepted::Value(record);
        }
        match self.lookup_buffered(key_id, key, &meta) {
            Lookup::Found(record) => Accepted::Value(record),
            Lookup::OnDisk | Lookup::Unknown => Accepted::OnDisk(meta.version),
            Lookup::Absent => Accepted::Nothing,
        }
    }

    fn floor(&self) -> Version {
        self.floor
    }

    fn cleared(&self) -> Version {
        self.cleared
    }

    fn put_head(&mut self, key: HeadKey, head: Option<&[u8]>) -> Result<(), Error> {
        self.append_head(key, head)
    }

    fn exceeds_reserve(&self, bytes: usize) -> bool {
        // The margin covers the other fields of a head.
        self.log.needs_claim(bytes + bytes / 16)
    }

    fn admit_growth(
        &mut self,
        part: &[(Token, Mutation<'_>)],
        earlier: i64,
        is_consumer: bool,
        now: WallTime,
    ) -> Result<i64, Error> {
        let Some(limit) = self.memory_bytes_max else { return Ok(earlier) };
        let values = part.iter().filter(|(_, it)| it.value.is_some());
        let key_ids = values.map(|(token, it)| self.key_id(*token, it.key));
        let new_keys: Vec<_> = key_ids.filter(|it| self.index.find(*it).is_none()).collect();
        self.memory_bytes_max = Some(if is_consumer { Reserve::limit(limit) } else { limit });
        let reserved = self.reserve_memory(&new_keys, earlier.unsigned_abs(), now);
        self.memory_bytes_max = Some(limit);
        reserved.map(|()| earlier.saturating_add_unsigned(new_keys.len() as u64))
    }

    fn take_heads(&mut self) -> Vec<(HeadKey, Vec<u8>)> {
        std::mem::take(&mut self.recovered_heads)
    }

    fn version_max(&self) -> Version {
        self.log.version_max
    }

    fn scan_accepted(
        &mut self,
        from: Token,
        budget: usize,
        filter: &mut dyn FnMut(Token, Version) -> bool,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<Option<Token>> {
        self.scan_records(from, budget, &mut |token, meta| filter(token, meta.version), visit)
    }

    fn scan_owners(
        &mut self,
        from: Token,
        budget: usize,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<Option<Token>> {
        let mut may_be_owner = |_, meta: &RecordMeta| {
            let has_size = (meta.payload_bytes as usize).is_multiple_of(OWNER_BYTES_UNIT);
            meta.is_hidden && meta.expires_at.is_none() && has_size
        };
        self.scan_records(from, budget, &mut may_be_owner, visit)
    }

    fn survey_log(&mut self, filter: &dyn Fn(Token) -> bool) -> (Survey, Vec<Sample>) {
        self.survey(filter)
    }

    fn scan_log(
        &mut self,
        from: LogCursor,
        end: LogCursor,
        filter: &dyn Fn(Token) -> bool,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<LogCursor> {
        self.stream((from, end), ScanMode::Records, filter, visit)
    }

    fn scan_log_keys(
        &mut self,
        from: LogCursor,
        end: LogCursor,
        visit: &mut dyn FnMut(&[u8]),
    ) -> Step<LogCursor> {
        self.stream((from, end), ScanMode::Keys, &|_| true, &mut |record| visit(record.key))
    }

    fn scan_versions(
        &self,
        span: TokenRange,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Result<Option<Token>, Stalled> {
        let Some(start) = self.scan_start(span.first) else { return Ok(None) };
        let end = self.range.position(span.last.min(self.range.last()));
        let next = self.index.scan(start, end, budget, &mut |key_id, meta| {
            if let Some(token) = self.range.token_at(key_id.position)
                && token <= span.last
                && self.is_replicable(&meta)
            {
                visit(token, self.current(key_id, meta).version);
            }
        });
        Ok(next.and_then(|position| self.range.token_at(position)))
    }

    fn scan_corrupt(&self, span: TokenRange, visit: &mut dyn FnMut(Token, Version)) {
        let start = self.scan_start(span.first).filter(|_| !self.damaged_locations.is_empty());
        let Some(start) = start else { return };
        let end = self.range.position(span.last.min(self.range.last()));
        self.index.scan(start, end, usize::MAX, &mut |key_id, meta| {
            if let Some(token) = self.range.token_at(key_id.position).filter(|it| *it <= span.last)
                && !meta.is_hidden
                && self.damaged_locations.contains_key(&meta.location)
            {
                visit(token, meta.version);
            }
        });
    }

    /// The records become garbage in their segments, which are compacted and freed as usual. Until
    /// then, a purge record makes recovery skip them.
    fn purge_range(&mut self, first: Token, last: Token, budget: usize) -> Option<Token> {
        let mut purged = Vec::new();
        let from = self.range.position(first.max(self.range.first()));
        let to = self.range.position(last.min(self.range.last()));
        let next = self.index.scan(from, to, budget, &mut |key_id, meta| {
            let token = self.range.token_at(key_id.position).filter(|token| *token <= last);
            purged.extend(token.map(|token| (token, key_id, meta)));
        });
        let next = next.and_then(|position| self.range.token_at(position));
        let next = next.filter(|next| *next <= last);
        let end = next.map_or(last, |next| Token(next.0 - 1));
        if !purged.is_empty() && self.purge_records(first, end).is_err() {
            // The WAL rejected the purge record, so nothing is removed and the caller retries.
            return Some(first);
        }
        for (token, key_id, meta) in purged {
            self.uncache(token);
            self.drop_dirty(token, key_id);
            self.index.remove(key_id);
            self.mark_dead(&meta);
        }
        next
    }

    /// Removes tombstones from the index. The WAL still prevents older records from being
    /// resurrected; see the documentation of the parent module.
    fn purge_tombstones(&mut self, from: Token, through: Version, budget: usize) -> Option<Token> {
        let mut tombstones = Vec::new();
        let from = self.range.position(from.max(self.range.first()));
        let next = self.index.scan(from, u64::MAX, budget, &mut |key_id, meta| {
            if meta.is_tombstone && meta.version <= through {
                tombstones.push((key_id, meta));
            }
        });
        for (key_id, meta) in tombstones {
            // A tombstone that is not durable yet is kept until the next call.
            if self.log.pending_position(meta.location).is_none() {
                self.unindex_tombstone(key_id, &meta);
                self.index.shrink(key_id.position);
                self.log.record_collection(through);
            }
        }
        next.and_then(|position| self.range.token_at(position))
    }

    fn charged_bytes(&self) -> Option<u64> {
        self.eviction_charge().filter(|_| self.tombstones == Tombstones::Keep)
    }

    fn victim(&mut self, _: WallTime, excluded: &dyn Fn(Token) -> bool) -> Option<Mutation<'_>> {
        self.propose_victim(excluded)
    }

    fn record_access(&mut self, token: Token, now: WallTime) {
        self.evictor.record_access(token, now);
    }

    fn rekey(&mut self, token_key: &TokenKey) -> bool {
        let totals = self.index.totals();
        if totals.key_count + totals.tombstone_count > 0 {
            return false;
        }
        // Records purged under the previous token key must stay purged.
        while !self.purges.is_empty()
            && let Err(error) = self.purge_records(Token::MIN, Token::MAX)
        {
            if error != AppendError::Busy {
                return false;
            }
            self.quiesce();
        }
        if !self.cache.rekey(token_key) {
            return false;
        }
        self.discard_checkpoint();
        self.token_key = token_key.clone();
        self.log.token_key_id = token_key.id();
        true
    }
}

impl<D: Disk> FileStorage<D> {
    /// Returns false for a corrupt record, and for a tombstone that is only waiting to be dropped.
    pub(super) fn is_replicable(&self, meta: &RecordMeta) -> bool {
        let is_transient = meta.is_tombstone && self.tombstones == Tombstones::Drop;
        !is_transient && !self.damaged_locations.contains_key(&meta.location)
    }

    fn scan_records(
        &mut self,
        from: Token,
        budget: usize,
        filter: &mut dyn FnMut(Token, &RecordMeta) -> bool,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<Option<Token>> {
        let Some(from) = self.scan_start(from) else { return Step::Done(None) };
        let (mut items, next) = self.select_items(from, budget, STEP_LIMITS, filter);
        let mut next = next.and_then(|position| self.range.token_at(position));
        if let Some(missing) = items.iter().position(|it| self.resident_mutation(it).is_none()) {
            let cut = self.truncate_step(ScanMode::Records, from, &items, missing);
            let Some((count, token)) = cut else {
                let (ahead, end) =
                    self.select_items(from, READ_AHEAD_LIMITS.count, READ_AHEAD_LIMITS, filter);
                return Step::Loading(self.fetch_records(from, end, &ahead));
            };
            items.truncate(count);
            next = Some(token);
        }
        items.iter().filter_map(|it| self.resident_mutation(it)).for_each(|it| visit(&it));
        Step::Done(next)
    }

    /// Returns the keys for one step of a scan, and the position at which to resume.
    fn select_items(
        &self,
        from: u64,
        budget: usize,
        limits: Limits,
        filter: &mut dyn FnMut(Token, &RecordMeta) -> bool,
    ) -> (Vec<ScanItem>, Option<u64>) {
        let mut items: Vec<ScanItem> = Vec::new();
        let mut bytes = 0;
        let mut resume_at = None;
        let next = self.index.scan(from, u64::MAX, budget, &mut |key_id, meta| {
            let (token, meta) = (self.range.token_at(key_id.position), self.current(key_id, meta));
            if !token.is_some_and(|token| filter(token, &meta)) {
                return;
            }
            bytes += if meta.is_tombstone { 0 } else { u64::from(meta.payload_bytes) };
            // A scan resumes at a position, so keys that share one are visited together.
            let is_new_position =
                items.last().is_some_and(|last| last.key_id.position < key_id.position);
            let is_full = bytes > limits.bytes || items.len() >= limits.count;
            if is_full && is_new_position {
                resume_at.get_or_insert(key_id.position);
            }
            if resume_at.is_none() && self.is_replicable(&meta) {
                items.push(ScanItem { key_id, meta });
            }
        });
        (items, resume_at.or(next))
    }

    /// Returns the mutation of a scanned key, if it is in memory.
    pub(super) fn resident_mutation(&self, item: &ScanItem) -> Option<Mutation<'_>> {
        let ScanItem { key_id, meta } = item;
        let (version, expires_at) = (meta.version, meta.expires_at);
        if meta.is_tombstone {
            let key = self.resident_key(*key_id, meta)?;
            return Some(Mutation::new(key, None, version).with_expiry(expires_at));
        }
        if let Some(dirty) = self.dirty_record(*key_id) {
            return Some(dirty.record().mutation(&dirty.key));
        }
        let loaded = self.reads.loaded(*key_id, meta.location).and_then(LoadedRecord::record);
        let record = loaded.or_else(|| {
            let staged = self.log.staged(meta.location)?;
            format::read_record(self.log.file(meta.location.file).id, staged)
        });
        if let Some(record) = record.filter(|it| it.header.kind != format::Kind::Delta) {
            return Some(record.mutation);
        }
        let cached = || {
            let token = self.range.token_at(key_id.position)?;
            let key = self.cache.key_of_token(token)?;
            let record = self.cache.find_record(token, key)?;
            let is_match = self.key_id(token, key) == *key_id && record.version == version;
            is_match.then_some(record.mutation(key))
        };
        Some(cached().or_else(|| self.scan_reads.record(*key_id, version))?.with_expiry(expires_at))
    }
}
