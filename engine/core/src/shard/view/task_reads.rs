//! The reads of a task. It asks its driver for records, and pauses until it has copies.
//!
//! A task can read more than fits into memory. It keeps the version of each key to the end, but drops
//! the values whenever they exceed its budget. Reads are still repeatable: if a value that is read
//! again has changed, the task starts over. Of the hidden records, only recent copies are kept.

use std::cell::{Cell, RefCell};
use std::collections::hash_map::Entry;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use gridkv_cluster::model::field_expiries::FieldExpiries;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Token, ValueType, Version, WallTime};
use gridkv_storage::Record;
use gridkv_storage::backend::SHARED_VALUE_BYTES_MIN;
use rustc_hash::FxHashMap;

use super::View;
use crate::account::working_memory::{self, Grant, OnShortage};
use crate::coroutine;
use crate::error::{Error, Halt, Result, Wait};
use crate::root::has_expiring_fields;
use crate::root::{Id, PageKey};
use crate::shard::{Key, Store};

/// The size at which the newer of the two generations of hidden records replaces the older.
const GENERATION_BYTES: usize = 4 << 20;
/// A driver requests no further records from disk in a round once they have this size.
pub(crate) const LOADING_BYTES_MAX: usize = 8 << 20;
const COPY_OVERHEAD_BYTES: usize = 128;
/// The approximate CPU time that a store needs to load and verify a value again.
const REREAD_NANOS_PER_BYTE: u64 = 1;

/// What a request needs of a record. Each variant covers the later ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Usage {
    /// Its value, which counts as an access to the key.
    Access,
    /// Its value.
    Value,
    /// Its existence, version and expiry, which counts as an access to the key.
    Touch,
    /// Its existence, version and expiry.
    Version,
    /// Only its lock, because it is overwritten. A leader still needs its version.
    Overwrite,
}

/// A record that a task needs.
pub(crate) struct Read {
    pub(crate) key: Vec<u8>,
    pub(crate) token: Token,
    pub(crate) usage: Usage,
    /// True if the value may be omitted, because the task only reads ahead.
    is_ahead: bool,
    /// The size of the record on disk, once it is known. A store may have to read to tell it again.
    stored_bytes: usize,
}

/// The result of a [`Read`]. The value is empty unless it was requested.
pub(crate) type Found = Result<Option<OwnedRecord>>;

/// A record that does not borrow from its store. A long value is shared with the store if possible.
pub(crate) struct OwnedRecord {
    value: Bytes,
    value_type: ValueType,
    pub(crate) version: Version,
    pub(crate) expires_at: Option<WallTime>,
}

impl OwnedRecord {
    /// Returns the latest time up to `now` at which the record may have changed. The expiry of a field after `start`
    /// is a change too.
    pub(crate) fn changed_at(&self, start: WallTime, now: WallTime) -> WallTime {
        if self.next_expiry(start).is_some_and(|at| at <= now) {
            now
        } else {
            self.version.timestamp.wall().min(now)
        }
    }

    /// Returns a lower bound on the first time after `now` at which the record or one of its fields expires.
    pub(crate) fn next_expiry(&self, now: WallTime) -> Option<WallTime> {
        let field_expiry = match self.value_type {
            ValueType::Hash => FieldExpiries::of(&self.value).next(now),
            // The times are in its pages.
            ValueType::Collection if has_expiring_fields(&self.value) => {
                Some(now + Duration::from_millis(1))
            }
            _ => None,
        };
        self.expires_at.into_iter().chain(field_expiry).min()
    }
}

impl From<Record<'_>> for OwnedRecord {
    fn from(Record { value, value_type, version, expires_at }: Record<'_>) -> Self {
        Self { value: Bytes::copy_from_slice(value), value_type, version, expires_at }
    }
}

impl Read {
    pub(crate) fn new(key: Key<'_>, usage: Usage) -> Self {
        Self { key: key.bytes.to_vec(), token: key.token, usage, is_ahead: false, stored_bytes: 0 }
    }

    /// Returns a read of a key whose value the task can request again when it needs it.
    pub(crate) fn ahead(key: Key<'_>, usage: Usage) -> Self {
        Self { is_ahead: true, ..Self::new(key, usage) }
    }

    pub(crate) fn key(&self) -> Key<'_> {
        Key { bytes: &self.key, token: self.token }
    }

    /// Copies the record from its shard, and charges `grant` for it. A value that is not needed is not
    /// loaded. Returns `None` if the request lacks the memory. `loading_bytes` sums the values that the
    /// caller's current round of reads is going to load.
    pub(crate) fn copy(
        &mut self,
        view: &mut View,
        grant: &mut Grant,
        on_shortage: OnShortage,
        loading_bytes: &mut usize,
    ) -> Option<Found> {
        if self.is_ahead
            && self.usage <= Usage::Value
            && grant.copied_bytes() > view.budget().limits().get().working.read_bytes
        {
            (self.usage, self.stored_bytes) = (Usage::Touch, 0);
        }
        let overhead_bytes = COPY_OVERHEAD_BYTES + self.key.len();
        let needs_value = self.usage <= Usage::Value;
        // Loading a value is wasted if it cannot be kept. A leader loads it for any read.
        if let Some(shard) = view.shard().filter(|it| it.has_log)
            && (needs_value || view.is_in_batch())
        {
            let bytes = shard.replica.store().bytes_on_disk(self.token, &self.key);
            self.stored_bytes = self.stored_bytes.max(bytes);
        }
        let stored_bytes = self.stored_bytes;
        if !grant.cover(*loading_bytes + overhead_bytes + stored_bytes, on_shortage, view.budget())
        {
            return None;
        }
        let found = if needs_value { self.copy_if_short(view) } else { self.copy_version(view) };
        let (mut record, len) = match found {
            Ok(Some((record, len))) => (Some(record), len),
            Ok(None) => (None, 0),
            Err(error) => {
                *loading_bytes += overhead_bytes + stored_bytes;
                return Some(Err(error));
            }
        };
        if !grant.cover(overhead_bytes + len, on_shortage, view.budget()) {
            self.stored_bytes = len;
            return None;
        }
        grant.add_copy(overhead_bytes + len);
        if let Some(record) = record.as_mut().filter(|it| it.value.len() < len) {
            // A value of an old format is stored with a prefix, and is therefore longer.
            let Some(value) = view.share(self.key()).filter(|it| it.len() == len) else {
                return Some(view.peek(self.key()).map(|it| it.map(OwnedRecord::from)));
            };
            record.value = value;
        }
        Some(Ok(record))
    }

    /// Returns the record and the length of its value. A long value is omitted.
    fn copy_if_short(&self, view: &mut View) -> Result<Option<(OwnedRecord, usize)>> {
        let record = match self.usage {
            Usage::Access => view.read_any(self.key())?,
            _ => view.peek(self.key())?,
        };
        Ok(record.map(|record| {
            let len = record.value.len();
            let value = if len < SHARED_VALUE_BYTES_MIN { record.value } else { &[] };
            (Record { value, ..record }.into(), len)
        }))
    }

    /// Like [`Read::copy_if_short`], as if the value were empty.
    fn copy_version(&self, view: &mut View) -> Result<Option<(OwnedRecord, usize)>> {
        if self.usage == Usage::Touch {
            view.touch(self.key())?;
        }
        let Some(version) = view.version_of(self.key())? else { return Ok(None) };
        let expires_at = view.store().known_expiry(self.key());
        let record = Record { value: &[], value_type: ValueType::String, version, expires_at };
        Ok(Some((record.into(), 0)))
    }
}

/// Returns the approximate memory of a copy.
pub(crate) fn copy_bytes(read: &Read, found: &Found) -> usize {
    COPY_OVERHEAD_BYTES + read.key.len() + value_bytes(found)
}

fn value_bytes(found: &Found) -> usize {
    found.iter().flatten().map(|it| it.value.len()).sum()
}

/// The work of a [`Query`]. It is repeated after [`Halt::Wait`].
pub(crate) type QueryWork = Box<dyn FnMut(&mut Store) -> Result<()> + Send>;

/// A question about a store that no copy of a record answers.
pub(crate) struct Query {
    /// Selects the shard.
    pub(crate) token: Token,
    /// The last token of a range that starts at `token`, and must not change until the commit.
    pub(crate) frozen_through: Option<Token>,
    pub(crate) work: QueryWork,
}

/// The requests of a paused task, and their results.
#[derive(Default)]
pub(crate) struct Exchange {
    pub(crate) wanted: Vec<Read>,
    pub(crate) found: Vec<(Read, Found)>,
    pub(crate) query: Option<Query>,
    /// A page that a leader should fetch from other replicas first.
    pub(crate) bad_page: Option<PageKey>,
    /// True if the task must start over, because a key has changed between two reads.
    pub(crate) is_stale: bool,
    /// The first expiry among the keys that it has listed.
    pub(crate) listed_expiry: Option<WallTime>,
    /// True until a leader has checked that all reads so far are current.
    pub(crate) awaits_validation: bool,
}

/// The state that a task shares with its driver.
#[derive(Default)]
pub(crate) struct Link {
    pub(crate) exchange: RefCell<Exchange>,
    /// The work that the task has charged with its last pause.
    pub(crate) work: Cell<usize>,
    /// The CPU time of the completed steps, and of loading dropped values again.
    pub(crate) cpu_time: Cell<Duration>,
    /// The memory of the copies of keys, without their values.
    pub(crate) key_bytes: Cell<usize>,
    /// True if its last pause was to wait for its caller.
    pub(crate) awaits_caller: Cell<bool>,
    /// Set when it is about to pass a result to its caller.
    pub(crate) has_served_caller: Cell<bool>,
    /// True if the result is no longer wanted. All further reads fail.
    pub(crate) is_cancelled: Cell<bool>,
}

impl Link {
    /// Pauses the task. Fails if it has been cancelled meanwhile.
    pub(super) fn pause(&self) -> Result<()> {
        coroutine::pause();
        if self.is_cancelled.get() { Err(Error::Closed.into()) } else { Ok(()) }
    }

    /// Pauses the task until its driver has run `work`.
    pub(super) fn query<T: Send + 'static>(
        &self,
        token: Token,
        frozen_through: Option<Token>,
        mut work: impl FnMut(&mut Store) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let (sender, receiver) = oneshot::channel();
        let mut sender = Some(sender);
        let work = Box::new(move |store: &mut Store| {
            let result = work(store)?;
            let _ = sender.take().map(|it| it.send(result));
            Ok(())
        });
        self.exchange.borrow_mut().query = Some(Query { token, frozen_through, work });
        coroutine::pause();
        receiver.try_recv().map_err(|_| Error::Closed.into())
    }
}

struct RecordCopy {
    found: Found,
    /// The broadest usage that it serves.
    usage: Usage,
    /// True if the task has had the value.
    was_dropped: bool,
}

pub(crate) struct TaskReads {
    pub(crate) link: Rc<Link>,
    /// The copies of keys, and the newer and the older generation of hidden records.
    copies: [FxHashMap<Vec<u8>, RecordCopy>; 3],
    /// The size of the values of keys, and that above which they are dropped.
    value_bytes: usize,
    value_bytes_max: usize,
    generation_bytes: usize,
    older_generation_bytes: usize,
    /// If set, collects the reads that have no copy. They return [`Halt::Wait`].
    deferred: Option<Vec<Read>>,
}

impl TaskReads {
    pub(crate) fn new(link: Rc<Link>, value_bytes_max: usize) -> Self {
        Self {
            link,
            copies: Default::default(),
            value_bytes: 0,
            value_bytes_max,
            generation_bytes: 0,
            older_generation_bytes: 0,
            deferred: None,
        }
    }

    fn find(&self, key: &[u8], usage: Usage) -> Option<&Found> {
        let maps = if is_hidden(key) { &self.copies[1..] } else { &self.copies[..1] };
        let copy = maps.iter().find_map(|it| it.get(key))?;
        (copy.usage <= usage).then_some(&copy.found)
    }

    pub(crate) fn has_copy(&self, key: &[u8], usage: Usage) -> bool {
        self.find(key, usage).is_some()
    }

    /// Returns true if the key is known to have a value.
    pub(crate) fn is_present(&self, key: &[u8]) -> bool {
        matches!(self.find(key, Usage::Version), Some(Ok(Some(_))))
    }

    pub(crate) fn read(&mut self, key: Key<'_>, usage: Usage) -> Result<Option<Record<'_>>> {
        if !self.has_copy(key.bytes, usage) {
            if let Some(deferred) = &mut self.deferred {
                deferred.push(Read::new(key, usage));
                return Err(Wait::Disk.into());
            }
            self.fetch(vec![Read::new(key, usage)]);
        }
        // A cancelled task gets no copy.
        let found = self.find(key.bytes, usage).ok_or(Error::Closed)?;
        let copy = found.as_ref().map_err(Halt::clone)?.as_ref();
        Ok(copy.map(|&OwnedRecord { ref value, value_type, version, expires_at }| Record {
            value,
            value_type,
            version,
            expires_at,
        }))
    }

    /// Returns false if reads are already deferred.
    pub(crate) fn defer(&mut self) -> bool {
        self.deferred.is_none() && self.deferred.replace(Vec::new()).is_none()
    }

    /// Fetches the deferred records together.
    pub(crate) fn fetch_deferred(&mut self) {
        let reads = self.deferred.take().unwrap_or_default();
        self.fetch(reads);
    }

    /// Reads a page again, after a leader has fetched it from a quorum.
    pub(crate) fn refetch(&mut self, page: &PageKey, token: Token) {
        self.link.exchange.borrow_mut().bad_page = Some(*page);
        self.fetch(vec![Read::new(Key { bytes: page, token }, Usage::Value)]);
    }

    pub(crate) fn fetch(&mut self, mut reads: Vec<Read>) {
        if reads.is_empty() {
            return;
        }
        if self.generation_bytes >= GENERATION_BYTES {
            self.copies.swap(1, 2);
            self.copies[1].clear();
            working_memory::release_copies(self.older_generation_bytes);
            self.older_generation_bytes = std::mem::take(&mut self.generation_bytes);
        }
        let adds_value = |it: &Read| it.usage <= Usage::Value && !is_hidden(&it.key);
        if self.value_bytes > self.value_bytes_max && reads.iter().any(adds_value) {
            self.drop_values();
        }
        sort_reads(&mut reads);
        self.link.exchange.borrow_mut().wanted = reads;
        coroutine::pause();
        self.take_found();
    }

    /// Keeps only the existence, version and expiry of each key.
    #[cold]
    fn drop_values(&mut self) {
        for copy in coroutine::paced(self.copies[0].values_mut()) {
            if let Ok(Some(record)) = &mut copy.found {
                copy.was_dropped |= !record.value.is_empty();
                (record.value, copy.usage) = (Bytes::new(), Usage::Touch);
            }
        }
        gridkv_cluster::probe!(true, "a task drops its values");
        working_memory::release_copies(std::mem::take(&mut self.value_bytes));
    }

    /// Stores the copies that the driver has supplied.
    pub(crate) fn take_found(&mut self) {
        let found = std::mem::take(&mut self.link.exchange.borrow_mut().found);
        for (read, found) in coroutine::paced(found) {
            let usage = match read.usage {
                Usage::Overwrite => Usage::Overwrite,
                Usage::Touch | Usage::Version if matches!(found, Ok(Some(_))) => Usage::Touch,
                _ => Usage::Access,
            };
            if is_hidden(&read.key) {
                self.generation_bytes += copy_bytes(&read, &found);
                self.copies[1].insert(read.key, RecordCopy { found, usage, was_dropped: false });
            } else {
                self.insert_key(read, RecordCopy { found, usage, was_dropped: false });
            }
        }
    }

    fn insert_key(&mut self, read: Read, mut copy: RecordCopy) {
        let Read { key, stored_bytes, .. } = read;
        let key_bytes = COPY_OVERHEAD_BYTES + key.len();
        self.value_bytes += value_bytes(&copy.found);
        let entry = self.copies[0].entry(key);
        if let Entry::Occupied(earlier) = &entry {
            working_memory::release_copies(key_bytes);
            if earlier.get().was_dropped {
                // An endless script would otherwise spend nearly all its time outside its own steps.
                let time = Duration::from_nanos(stored_bytes as u64 * REREAD_NANOS_PER_BYTE);
                self.link.cpu_time.update(|total| total + time);
            }
            if let (Ok(Some(earlier)), Ok(later)) = (&earlier.get().found, &copy.found)
                && later.as_ref().is_none_or(|it| it.version != earlier.version)
            {
                self.link.exchange.borrow_mut().is_stale = true;
                copy.found = Err(Error::Closed.into());
            }
        } else {
            self.link.key_bytes.update(|bytes| bytes + key_bytes);
        }
        entry.insert_entry(copy);
    }

    /// Frees the copies in steps.
    pub(crate) fn clear(&mut self) {
        coroutine::paced(std::mem::take(&mut self.copies).into_iter().flatten()).for_each(drop);
    }
}

/// Sorts reads by slot, and therefore by core, and keeps the broadest read of each key. Pages follow in
/// the order of their numbers, which is that on disk if they were written together.
pub(crate) fn sort_reads(reads: &mut Vec<Read>) {
    let place = |read: &Read| match Id::page_order(&read.key) {
        Some(order) => (read.token.slot().last(), Some(order)),
        None => (read.token, None),
    };
    reads.sort_unstable_by(|a, b| {
        coroutine::checkpoint();
        (place(a), &a.key, a.usage).cmp(&(place(b), &b.key, b.usage))
    });
    reads.dedup_by(|later, first| later.token == first.token && later.key == first.key);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A long read is divided into rounds, each of which should be contiguous on disk.
    #[test]
    fn pages_are_read_in_numerical_order() {
        let keys: Vec<_> = (0..600).map(|it| Id { token: 0, serial: 0 }.page_key(it)).collect();
        let read = |(key, token): (&PageKey, u64)| {
            Read::new(Key { bytes: key, token: Token(token) }, Usage::Value)
        };
        let mut reads = keys.iter().rev().zip(0..).map(read).collect();
        sort_reads(&mut reads);
        assert!(reads.iter().map(|it| &it.key[..]).eq(keys.iter().map(|it| &it[..])));
    }
}
