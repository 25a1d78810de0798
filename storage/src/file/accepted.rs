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
use gridkv_cluster::{Mutation, Token, TokenKey, Version};

use super::format::{self, Kind};
use super::index::{Indexed, KeyId};
use super::log::Refusal;
use super::reads::Loaded;
use super::scan_reads::Content;
use super::{FileStorage, SCAN_LOADS_MAX};
use crate::backend::{Accepted, Error, Lookup, Replicable, Step, Tombstones};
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
}

impl<D: Disk> Replicable for FileStorage<D> {
    fn accepted(&mut self, token: Token, key: &[u8]) -> Accepted<'_> {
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

    fn floor(&self) -> Version {
        self.floor
    }

    fn cleared(&self) -> Version {
        self.cleared
    }

    fn promise(&mut self, through: Version) -> Result<(), Error> {
        if through > self.log.promised {
            self.append_marker(Kind::Promise, through)?;
        }
        assert!(self.log.promised >= through);
        Ok(())
    }

    fn promised(&self) -> Version {
        self.log.promised
    }

    fn version_max(&self) -> Version {
        self.log.version_max
    }

    fn walk_accepted(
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

    fn walk_versions(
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
            let token = self.range.token_at(key_id.position).filter(|token| *token <= to);
            if let Some(token) = token.filter(|_| self.is_replicable(&indexed)) {
                visit(token, indexed.version);
            }
        });
        next.and_then(|position| self.range.token_at(position))
    }

    /// The records become garbage in their segments, which are compacted and freed as usual. Until
    /// then, a purge record makes recovery skip them.
    fn forget(&mut self, first: Token, last: Token, budget: usize) -> Option<Token> {
        let mut found = Vec::new();
        let from = self.range.position(first.max(self.range.first()));
        let to = self.range.position(last.min(self.range.last()));
        let next = self.index.walk(from, to, budget, &mut |key_id, indexed| {
            let token = self.range.token_at(key_id.position).filter(|token| *token <= last);
            found.extend(token.map(|token| (token, key_id, indexed)));
        });
        let next = next.and_then(|position| self.range.token_at(position));
        let next = next.filter(|next| *next <= last);
        let end = next.map_or(last, |next| Token(next.0 - 1));
        if !found.is_empty() && self.purge_records(first, end).is_err() {
            return Some(first);
        }
        for (token, key_id, indexed) in found {
            while let Some(key) = self.cache.key_of_token(token).map(<[u8]>::to_vec) {
                self.cache.remove_record(token, &key);
            }
            self.index.remove(key_id);
            self.mark_dead(&indexed);
        }
        next
    }

    /// Removes tombstones from the index. The WAL still prevents older records from being
    /// resurrected; see the documentation of the parent module.
    fn forget_dead(&mut self, from: Token, through: Version, budget: usize) -> Option<Token> {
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
                self.unindex_tombstone(key_id, &indexed);
                self.index.shrink(key_id.position);
            }
        }
        next.and_then(|position| self.range.token_at(position))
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
            if error != Refusal::Busy {
                return false;
            }
            self.quiesce();
        }
        if !self.cache.rekey(token_key) {
            return false;
        }
        self.token_key = token_key.clone();
        self.log.token_key = token_key.id();
        true
    }
}

impl<D: Disk> FileStorage<D> {
    /// Returns false for a corrupt record, and for a tombstone that is only waiting to be dropped.
    fn is_replicable(&self, indexed: &Indexed) -> bool {
        let is_transient = indexed.is_tombstone && self.tombstones == Tombstones::Drop;
        !is_transient && !self.damaged_locations.contains(&indexed.location)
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
            bytes += if indexed.is_tombstone { 0 } else { u64::from(indexed.payload_bytes) };
            // A scan resumes at a position, so keys that share one are visited together.
            let is_new_position =
                visits.last().is_some_and(|last| last.key_id.position < key_id.position);
            let is_full = bytes > limits.bytes || visits.len() >= limits.count;
            if is_full && is_new_position {
                cut_at.get_or_insert(key_id.position);
            }
            if cut_at.is_none() && self.is_replicable(&indexed) {
                visits.push(Visit { key_id, indexed });
            }
        });
        (visits, cut_at.or(next))
    }

    /// Returns the mutation of a scanned key, if it is in memory.
    pub(super) fn mutation_of(&self, visit: &Visit) -> Option<Mutation<'_>> {
        let Visit { key_id, indexed } = visit;
        let (version, expires_at) = (indexed.version, indexed.expires_at);
        if indexed.is_tombstone {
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
