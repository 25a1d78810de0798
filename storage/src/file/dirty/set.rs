//! The dirty records of a store, and their memory.

use std::collections::BTreeSet;
use std::ops::Range;

use gridkv_cluster::{Mutation, Token, ValueType, Version, WallTime};
use rustc_hash::FxHashMap;
use smallvec::SmallVec;

use crate::backend::{LogPosition, Record};
use crate::file::index::{KeyId, Location, RecordMeta};

/// The memory of a record's entries in the maps, with their unused space.
const ENTRY_BYTES: usize = size_of::<Dirty>() + 64;

/// A delta in the WAL.
#[derive(Clone, Copy, Debug)]
pub(in crate::file) struct Link {
    pub(in crate::file) version: Version,
    pub(in crate::file) location: Location,
    pub(in crate::file) record_bytes: u32,
}

/// A record whose latest changes the WAL has only as deltas.
pub(in crate::file) struct Dirty {
    pub(in crate::file) key: SmallVec<[u8; 32]>,
    pub(in crate::file) key_id: KeyId,
    /// As in the index: the location and size of the image, and the latest version and expiry.
    pub(in crate::file) meta: RecordMeta,
    pub(in crate::file) value: Vec<u8>,
    pub(in crate::file) value_type: ValueType,
    /// The deltas since the image, oldest first, and their total size.
    pub(in crate::file) chain: Vec<Link>,
    pub(in crate::file) chain_bytes: usize,
    /// The position of the latest change.
    pub(in crate::file) position: LogPosition,
    pub(in crate::file) accessed_at: WallTime,
    /// The bytes that clients had appended to the WAL before the first delta.
    pub(super) since: u64,
    /// While a change is deferred: the last logged version, and the range of `bases` with its value.
    pub(super) logged: Option<(Version, Range<usize>)>,
}

impl Dirty {
    /// Creates a record that equals its image.
    pub(in crate::file) fn new(
        key_id: KeyId,
        meta: RecordMeta,
        key: &[u8],
        image: Record<'_>,
    ) -> Box<Self> {
        Box::new(Self {
            key: key.into(),
            key_id,
            meta,
            value: image.value.to_vec(),
            value_type: image.value_type,
            chain: Vec::new(),
            chain_bytes: 0,
            position: LogPosition::default(),
            accessed_at: WallTime::EPOCH,
            since: 0,
            logged: None,
        })
    }

    #[inline]
    pub(in crate::file) fn record(&self) -> Record<'_> {
        let RecordMeta { version, expires_at, .. } = self.meta;
        Record { value: &self.value, value_type: self.value_type, version, expires_at }
    }

    pub(in crate::file) fn payload_bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }

    pub(in crate::file) fn push(&mut self, link: Link) {
        self.chain_bytes += link.record_bytes as usize;
        self.chain.push(link);
    }

    /// Takes all fields of a mutation except its value, and makes room for that.
    #[inline]
    pub(super) fn begin_change(&mut self, mutation: &Mutation<'_>) {
        (self.meta.version, self.meta.expires_at) = (mutation.version, mutation.expires_at);
        self.value_type = mutation.value_type;
        self.reserve(mutation.value.map_or(0, <[u8]>::len));
    }

    /// Makes room for a value of `len` bytes. Doubling would waste much of the budget.
    pub(super) fn reserve(&mut self, len: usize) {
        if len > self.value.capacity() {
            self.value.reserve_exact(len + len / 8 - self.value.len());
        }
    }

    fn memory_bytes(&self) -> u64 {
        let chain_bytes = self.chain.capacity() * size_of::<Link>();
        (ENTRY_BYTES + self.key.len() + self.value.capacity() + chain_bytes) as u64
    }

    fn growth(&self) -> i64 {
        self.payload_bytes() as i64 - i64::from(self.meta.payload_bytes)
    }
}

/// The dirty records by token. Of several keys with one token, only one can be dirty.
#[derive(Default)]
pub(in crate::file) struct DirtySet {
    records: FxHashMap<Token, Box<Dirty>>,
    by_age: BTreeSet<(u64, Token)>,
    memory_bytes: u64,
    growth: i64,
}

impl DirtySet {
    #[inline]
    pub(in crate::file) fn get(&self, token: Token, key: &[u8]) -> Option<&Dirty> {
        self.at(token).filter(|it| *it.key == *key)
    }

    #[inline]
    pub(in crate::file) fn at(&self, token: Token) -> Option<&Dirty> {
        self.records.get(&token).map(|it| &**it)
    }

    /// Records an access. Returns true if the key is dirty.
    #[inline]
    pub(in crate::file) fn touch(&mut self, token: Token, key: &[u8], now: WallTime) -> bool {
        let found = self.records.get_mut(&token).filter(|it| *it.key == *key);
        found.map(|it| it.accessed_at = now).is_some()
    }

    #[inline]
    pub(in crate::file) fn update<T>(
        &mut self,
        token: Token,
        change: impl FnOnce(&mut Dirty) -> T,
    ) -> T {
        let record = self.records.get_mut(&token).expect("the record is dirty");
        let (memory_bytes, growth) = (record.memory_bytes(), record.growth());
        let result = change(record);
        self.memory_bytes = self.memory_bytes + record.memory_bytes() - memory_bytes;
        self.growth += record.growth() - growth;
        result
    }

    pub(in crate::file) fn insert(&mut self, token: Token, record: Box<Dirty>) {
        self.memory_bytes += record.memory_bytes();
        self.growth += record.growth();
        self.by_age.insert((record.since, token));
        assert!(self.records.insert(token, record).is_none(), "a token has one dirty record");
    }

    pub(super) fn remove(&mut self, token: Token) -> Box<Dirty> {
        let record = self.records.remove(&token).expect("the record is dirty");
        self.memory_bytes -= record.memory_bytes();
        self.growth -= record.growth();
        self.by_age.remove(&(record.since, token));
        record
    }

    /// Removes the records up to `version`, without any effect on the WAL.
    pub(in crate::file) fn clear(&mut self, version: Version) {
        let records = std::mem::take(self).records.into_iter();
        records.filter(|it| it.1.meta.version > version).for_each(|it| self.insert(it.0, it.1));
    }

    /// Returns the record that has been dirty for the longest time, with its `since`.
    #[inline]
    pub(super) fn oldest(&self) -> Option<(u64, Token)> {
        self.by_age.first().copied()
    }

    pub(in crate::file) fn links(&self) -> impl Iterator<Item = &Link> {
        self.records.values().flat_map(|it| &it.chain)
    }

    pub(in crate::file) fn len(&self) -> usize {
        self.records.len()
    }

    pub(in crate::file) const fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    /// Returns by how many bytes the records exceed their images.
    pub(in crate::file) const fn growth(&self) -> i64 {
        self.growth
    }
}
