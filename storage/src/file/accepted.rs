//! The replication interface of the file store: accepted records, including tombstones, and
//! promises.
//!
//! # Where a promise is stored
//!
//! A promise is a WAL record. It is repeated in the header of every segment that is started or
//! freed afterwards. Compaction therefore never needs to copy the record, because a header carries
//! the promise before the record's segment is reclaimed. A snapshot contains only segments with
//! records, so the promise is appended again before those segments are closed.

use gridkv_cluster::anti_entropy::Stretch;
use gridkv_cluster::{Mutation, Token, Version};

use super::format::{self, Kind, record_bytes};
use super::index::{Indexed, KeyId};
use super::log::{Append, Priority};
use super::reads::Loaded;
use super::scan_reads::Content;
use super::{FileStorage, SCAN_LOADS_MAX};
use crate::backend::{Accepted, Error, Lookup, Step, Tombstones};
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
pub(super) struct Visit {
    pub(super) key_id: KeyId,
    pub(super) indexed: Indexed,
    /// True for a tombstone, including that of an expired record whose value was freed.
    is_dead: bool,
}

impl<D: Disk> FileStorage<D> {
    /// Returns the accepted record of a key, without reading from disk.
    pub(super) fn find_accepted(&self, token: Token, key: &[u8]) -> Accepted<'_> {
        let key_id = self.key_id(token, key);
        let Some(indexed) = self.index.find(key_id) else { return Accepted::Nothing };
        if indexed.is_tombstone && self.tombstones == Tombstones::Drop {
            return Accepted::Nothing;
        }
        if indexed.is_tombstone {
            return match indexed.expires_at {
                Some(expires_at) => Accepted::Ended(indexed.version, expires_at),
                None => Accepted::Deleted(indexed.version),
            };
        }
        if let Some(record) = self.cache.find_record(token, key) {
            return Accepted::Value(record);
        }
        match self.in_memory(key_id, key, &indexed) {
            Lookup::Found(record) => Accepted::Value(record),
            Lookup::OnDisk | Lookup::Unknown => Accepted::OnDisk(indexed.version),
            Lookup::Absent => Accepted::Nothing,
        }
    }

    /// Appends a promise record to the WAL.
    pub(super) fn append_promise(&mut self, through: Version) -> Result<(), Error> {
        let mutation = Mutation::new(b"", None, through);
        // Deletions, which free space, also need promises.
        self.append(&Append {
            kind: Kind::Promise,
            origin: None,
            mutation: &mutation,
            token: Token::MIN,
            fingerprint: 0,
            priority: Priority::Deletion,
        })?;
        assert!(self.log.promised >= through);
        Ok(())
    }

    /// Visits mutations in token order.
    pub(super) fn scan_mutations(
        &mut self,
        from: Token,
        budget: usize,
        wants: &mut dyn FnMut(Token, Version) -> bool,
        visit: &mut dyn FnMut(&Mutation<'_>),
    ) -> Step<Option<Token>> {
        if !self.range.contains(from) && from > self.range.first() {
            return Step::Done(None);
        }
        let from = self.range.position(from.max(self.range.first()));
        let (mut visits, next) = self.next_visits(from, budget, STEP_LIMITS, wants);
        let mut next = next.and_then(|position| self.range.token_at(position));
        if let Some(missing) = visits.iter().position(|it| self.mutation_of(it).is_none()) {
            let position = |it: &Visit| it.key_id.position;
            let cut = self.cut_before(Content::Records, from, &visits, missing, position);
            let Some((count, token)) = cut else {
                let (ahead, end) =
                    self.next_visits(from, READ_AHEAD_LIMITS.count, READ_AHEAD_LIMITS, wants);
                return Step::Loading(self.fetch_records(from, end, &ahead));
            };
            visits.truncate(count);
            next = Some(token);
        }
        visits.iter().filter_map(|it| self.mutation_of(it)).for_each(|it| visit(&it));
        Step::Done(next)
    }

    /// Visits tokens and versions from the index, in token order.
    pub(super) fn scan_index(
        &self,
        Stretch { first: from, last: to }: Stretch,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Option<Token> {
        let (first, last) = (self.range.first(), self.range.last());
        if !self.range.contains(from) && from > first {
            return None;
        }
        let (start, end) =
            (self.range.position(from.max(first)), self.range.position(to.min(last)));
        let next = self.index.walk(start, end, budget, &mut |key_id, indexed| {
            let is_transient = indexed.is_tombstone && self.tombstones == Tombstones::Drop;
            let token = self.range.token_at(key_id.position).filter(|token| *token <= to);
            let is_visible = !is_transient && !self.damaged_locations.contains(&indexed.location);
            if let Some(token) = token.filter(|_| is_visible) {
                visit(token, indexed.version);
            }
        });
        next.and_then(|position| self.range.token_at(position))
    }

    /// Removes a token range from the index and the cache. Its records become garbage in their
    /// segments, which are compacted and freed as usual. Until then, [recovery skips
    /// them](super::purge).
    pub(super) fn purge_range(
        &mut self,
        first: Token,
        last: Token,
        budget: usize,
    ) -> Option<Token> {
        let mut found = Vec::new();
        let from = self.range.position(first.max(self.range.first()));
        let to = self.range.position(last.min(self.range.last()));
        let next = self.index.walk(from, to, budget, &mut |key_id, indexed| {
            let token = self.range.token_at(key_id.position);
            found
                .extend(token.filter(|token| *token <= last).map(|token| (token, key_id, indexed)));
        });
        let next = next.and_then(|position| self.range.token_at(position));
        let next = next.filter(|next| *next <= last);
        let end = next.map_or(last, |next| Token(next.0 - 1));
        if !found.is_empty() && self.purge_records(first, end).is_err() {
            return Some(first);
        }
        for (token, key_id, indexed) in found {
            while let Some(key) = self.cache.key_of_token(token).map(<[u8]>::to_vec) {
                self.cache.forget(token, &key);
            }
            self.index.remove(key_id);
            self.mark_dead(&indexed);
        }
        next
    }

    /// Removes tombstones from the index. The WAL still prevents older records from being
    /// resurrected; see the documentation of the parent module.
    pub(super) fn purge_tombstones(
        &mut self,
        from: Token,
        through: Version,
        budget: usize,
    ) -> Option<Token> {
        let mut found = Vec::new();
        let from = self.range.position(from.max(self.range.first()));
        let next = self.index.walk(from, u64::MAX, budget, &mut |key_id, indexed| {
            if indexed.is_tombstone && indexed.version <= through {
                found.push((key_id, indexed));
            }
        });
        for (key_id, indexed) in found {
            // A tombstone that is not durable yet is kept until the next call.
            if self.log.unsettled(indexed.location).is_none() {
                self.remove_indexed(key_id, &indexed);
                self.index.shrink(key_id.position);
            }
        }
        next.and_then(|position| self.range.token_at(position))
    }

    /// Removes a record from the index and accounts for it as garbage in its segment.
    fn remove_indexed(&mut self, key_id: KeyId, indexed: &Indexed) {
        self.index.remove(key_id);
        self.mark_dead(indexed);
        if indexed.is_tombstone {
            let bytes = record_bytes(indexed.payload_bytes as usize) as u64;
            let file = self.log.file_mut(indexed.location.file);
            file.tombstone_bytes += bytes;
            if indexed.expires_at.is_some() {
                // An expired record has no origin, so use the segment that holds it.
                file.tombstone_origin = file.tombstone_origin.max(file.id);
            }
        }
    }

    /// Returns the keys for one step of a scan, and the position at which to resume.
    fn next_visits(
        &self,
        from: u64,
        budget: usize,
        limits: Limits,
        wants: &mut dyn FnMut(Token, Version) -> bool,
    ) -> (Vec<Visit>, Option<u64>) {
        let mut visits: Vec<Visit> = Vec::new();
        let mut bytes = 0;
        let mut cut_at = None;
        let next = self.index.walk(from, u64::MAX, budget, &mut |key_id, indexed| {
            let token = self.range.token_at(key_id.position);
            if !token.is_some_and(|token| wants(token, indexed.version)) {
                return;
            }
            let is_dead = indexed.is_tombstone;
            bytes += if is_dead { 0 } else { u64::from(indexed.payload_bytes) };
            // Keys with the same position are visited together, because a scan resumes at a
            // position.
            let is_new_position =
                visits.last().is_some_and(|last| last.key_id.position < key_id.position);
            let is_full = bytes > limits.bytes || visits.len() >= limits.count;
            if is_full && is_new_position {
                cut_at.get_or_insert(key_id.position);
            }
            let is_transient = indexed.is_tombstone && self.tombstones == Tombstones::Drop;
            if cut_at.is_none()
                && !is_transient
                && !self.damaged_locations.contains(&indexed.location)
            {
                visits.push(Visit { key_id, indexed, is_dead });
            }
        });
        (visits, cut_at.or(next))
    }

    /// Returns the mutation of a scanned key, if it is in memory.
    pub(super) fn mutation_of(&self, visit: &Visit) -> Option<Mutation<'_>> {
        let Visit { key_id, indexed, is_dead } = visit;
        let (version, expires_at) = (indexed.version, indexed.expires_at);
        if *is_dead {
            let key = self.key_of(*key_id, indexed)?;
            return Some(Mutation::new(key, None, version).with_expiry(expires_at));
        }
        let loaded = self.reads.loaded(*key_id, indexed.location).and_then(Loaded::record);
        let record = loaded.or_else(|| {
            let staged = self.log.staged(indexed.location)?;
            format::read_record(self.log.file(indexed.location.file).id, staged)
        });
        if let Some(record) = record {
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
