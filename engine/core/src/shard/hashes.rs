//! Hash operations on a shard. A small hash is one value in the encoding of
//! [`gridkv_cluster::hash`]. It becomes a [collection](hash) when a write makes it large.

use std::collections::BTreeMap;

use gridkv_cluster::hash::{Edit, Field, Fields, Splice};
use gridkv_cluster::{ValueType, WallTime};
use gridkv_storage::{Patch, Record};
use smallvec::{SmallVec, smallvec};

use super::collections::Mode;
use super::{Key, Role, Shard, parse_integer};
use crate::error::{Error, Result};
use crate::root::Kind;
use crate::types::hash::large;
use crate::types::hash::large::{Selection, Summary};

/// The size up to which a hash stays a single value.
const SMALL_HASH_BYTES: usize = 8 << 10;

/// Edits of one hash, in any order. If several apply to one field, the last one wins.
pub(crate) type Edits<'a> = SmallVec<[Edit<'a>; 4]>;

/// The names and values of all fields of a hash.
pub type FieldMap = BTreeMap<Vec<u8>, Vec<u8>>;

/// The hash stored under one key. See [`Shard::hash`].
///
/// All methods fail with [`Error::WrongType`] if the key holds a string, and otherwise with the
/// errors of [`Shard::get`] or [`Shard::set`]. An absent key is treated as an empty hash.
#[derive(Debug)]
pub struct ShardHash<'a> {
    shard: &'a mut Shard,
    key: &'a [u8],
}

impl<'a> ShardHash<'a> {
    /// Returns the value of a field, borrowed from the store.
    pub fn get(self, field: &[u8]) -> Result<Option<&'a [u8]>> {
        let (key, now) = (self.shard.checked_key(self.key)?, self.shard.now);
        Ok(self
            .shard
            .borrow_hash(key, Selection::Names(&[field]))?
            .get(field, now)
            .map(|field| field.value))
    }

    /// Returns the names and values of all fields in name order, borrowed from the store.
    pub fn all(self) -> Result<impl Iterator<Item = (&'a [u8], &'a [u8])>> {
        let (key, now) = (self.shard.checked_key(self.key)?, self.shard.now);
        Ok(self
            .shard
            .borrow_hash(key, Selection::All)?
            .live(now)
            .map(|field| (field.name, field.value)))
    }

    /// Sets a field without an expiry. Returns true if the field is new.
    pub fn set(self, field: &[u8], value: &[u8]) -> Result<bool> {
        self.set_all([(field, value)]).map(|new_count| new_count > 0)
    }

    /// Sets several fields atomically. Returns the number of new fields.
    pub fn set_all<'f>(
        self,
        fields: impl IntoIterator<Item = (&'f [u8], &'f [u8])>,
    ) -> Result<usize> {
        let key = self.shard.checked_key(self.key)?;
        let set = |(name, value)| Edit::Set(Field { name, value, expires_at: None });
        self.shard.edit_hash(key, &mut fields.into_iter().map(set).collect())
    }

    /// Removes a field, and the key if that was its last field. Returns true if the field existed.
    pub fn delete(self, field: &[u8]) -> Result<bool> {
        let key = self.shard.checked_key(self.key)?;
        let edits = &mut smallvec![Edit::Remove(field)];
        self.shard.with_role(Role::Consumer, |it| it.edit_hash(key, edits)).map(|count| count > 0)
    }

    /// Adds `delta` to the decimal integer in a field and returns the sum. The field keeps its
    /// expiry, and an absent field counts as 0. Can also fail with [`Error::NotAnInteger`] or
    /// [`Error::Overflow`].
    pub fn increment(self, field: &[u8], delta: i64) -> Result<i64> {
        let key = self.shard.checked_key(self.key)?;
        self.shard.increment_field(key, field, delta)
    }
}

fn is_large(record: Record<'_>) -> bool {
    record.value_type == ValueType::Collection && Kind::of(record.value) == Some(Kind::Hash)
}

/// Returns the fields of a small hash, or `None` for a large one.
#[inline]
fn small_fields(record: Option<Record<'_>>) -> Result<Option<Fields<'_>>> {
    match record {
        None => Ok(Some(Fields::default())),
        Some(Record { value, value_type: ValueType::Hash, .. }) => Ok(Some(Fields::new(value))),
        Some(record) if is_large(record) => Ok(None),
        Some(_) => Err(Error::WrongType),
    }
}

impl Shard {
    /// Returns an accessor for one operation on the hash under `key`.
    #[inline]
    pub const fn hash<'a>(&'a mut self, key: &'a [u8]) -> ShardHash<'a> {
        ShardHash { shard: self, key }
    }

    /// Runs `work` on at least the selected fields of a key, which are empty if it is absent. The
    /// summary is present if others may be missing. Counts as an access to the key.
    #[inline]
    pub(crate) fn read_hash<T>(
        &mut self,
        key: Key<'_>,
        selection: Selection<'_>,
        work: impl FnOnce(Fields<'_>, Option<Summary>) -> T,
    ) -> Result<T> {
        if let Some(fields) = small_fields(self.read_any(key)?)? {
            return Ok(work(fields, None));
        }
        self.with_scratch(|shard, scratch| {
            let summary = shard.copy_fields(key, selection, scratch)?;
            Ok(work(Fields::new(scratch), Some(summary)))
        })
    }

    /// Calls `start` with the number of live fields, and then `visit` with each. Counts as an access.
    #[inline]
    pub(crate) fn visit_hash<C, E: From<Error>>(
        &mut self,
        key: Key<'_>,
        context: &mut C,
        start: impl FnOnce(&mut C, usize),
        mut visit: impl FnMut(&mut C, Field<'_>) -> Result<(), E>,
    ) -> Result<(), E> {
        let now = self.now;
        if let Some(fields) = small_fields(self.read_any(key)?)? {
            start(context, fields.live_count(now));
            return fields.live(now).try_for_each(|field| visit(context, field));
        }
        let next_expiry =
            self.with_collection(key, Kind::Hash, Mode::Peek, |it| -> Result<_, E> {
                start(context, large::live_count(it)? as usize);
                large::for_each(it, |field| visit(context, field))?;
                Ok(large::next_expiry(it)?)
            })?;
        self.on_fields_cached(key, next_expiry);
        Ok(())
    }

    /// Runs `work` on one field, if it is live.
    #[inline]
    pub(crate) fn read_field<T>(
        &mut self,
        key: Key<'_>,
        name: &[u8],
        work: impl FnOnce(Option<Field<'_>>) -> T,
    ) -> Result<T> {
        let now = self.now;
        self.read_hash(key, Selection::Names(&[name]), |fields, _| work(fields.get(name, now)))
    }

    /// Like [`Shard::read_hash`], for a caller that keeps the fields. Costs a second lookup.
    fn borrow_hash(&mut self, key: Key<'_>, selection: Selection<'_>) -> Result<Fields<'_>> {
        if small_fields(self.read_any(key)?)?.is_some() {
            return Ok(small_fields(self.peek(key)?)?.unwrap_or_default());
        }
        let mut copy = Vec::new();
        self.copy_fields(key, selection, &mut copy)?;
        self.scratch = copy;
        Ok(Fields::new(&self.scratch))
    }

    /// Appends the selected fields of a large hash to `out`, in the encoding of a small one.
    pub(crate) fn copy_fields(
        &mut self,
        key: Key<'_>,
        selection: Selection<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Summary> {
        let summary = self
            .with_collection(key, Kind::Hash, Mode::Peek, |it| large::read(it, selection, out))?;
        self.on_fields_cached(key, summary.next_expiry);
        Ok(summary)
    }

    fn on_fields_cached(&self, key: Key<'_>, next_expiry: Option<WallTime>) {
        if self.changed_keys.directory().is_tracked() {
            self.changed_keys.on_cached(key.bytes, None, next_expiry, self.now);
        }
    }

    /// Returns when the next field expires, if the key holds a hash.
    pub(crate) fn next_field_expiry(&mut self, key: Key<'_>) -> Result<Option<WallTime>> {
        let now = self.now;
        match small_fields(self.peek(key)?) {
            Ok(None) => self.with_collection(key, Kind::Hash, Mode::Peek, large::next_expiry),
            small => Ok(small.ok().flatten().and_then(|fields| fields.next_expiry(now))),
        }
    }

    /// Applies `edits` as one write, or writes nothing if they have no effect. A hash without
    /// fields is deleted. Returns the absolute change in the number of live fields.
    pub(crate) fn edit_hash(&mut self, key: Key<'_>, edits: &mut Edits<'_>) -> Result<usize> {
        key.check_writable()?;
        let may_patch = self.overlay.is_none() && !self.has_log;
        let now = self.now;
        if may_patch
            && let [edit] = edits[..]
            && let Some(splice) = small_fields(self.peek(key)?)?.and_then(|it| it.splice(edit, now))
        {
            let changes_count = match (edit, splice.field_existed()) {
                (Edit::Set(_), existed) => !existed,
                (_, false) => return Ok(0),
                (edit, true) => matches!(edit, Edit::Remove(_)),
            };
            if self.edit_in_place(key, &splice) {
                return Ok(usize::from(changes_count));
            }
        }
        self.with_scratch(|shard, scratch| shard.edit_copy(key, edits, scratch))
    }

    /// Edits the value in place. Returns false if the store needs a newly written value instead.
    fn edit_in_place(&mut self, key: Key<'_>, splice: &Splice<'_>) -> bool {
        let value_len = splice.value_len();
        if value_len > SMALL_HASH_BYTES.min(self.value_bytes_max) {
            return false;
        }
        let version = self.clock.tick(self.now);
        let patch = Patch { version, value_len, apply: &|bytes| splice.apply(bytes) };
        self.replica.patch(key.token, key.bytes, patch, self.now)
    }

    /// Applies `edits` to a copy of the hash in `scratch`, and writes the result.
    fn edit_copy(
        &mut self,
        key: Key<'_>,
        edits: &mut Edits<'_>,
        scratch: &mut Vec<u8>,
    ) -> Result<usize> {
        let now = self.now;
        let record = self.peek(key)?;
        let expires_at = record.and_then(|it| it.expires_at);
        Edit::normalize(edits);
        let Some(fields) = small_fields(record)? else {
            let (count, next_expiry) = self.update_collection(key, Kind::Hash, |it| {
                Ok::<_, Error>((large::edit(it, edits)?, large::next_expiry(it)?))
            })?;
            self.on_fields_cached(key, next_expiry);
            return Ok(count);
        };
        edits.retain(|edit| matches!(edit, Edit::Set(_)) || fields.get(edit.name(), now).is_some());
        if edits.is_empty() {
            return Ok(0);
        }
        let old_count = fields.live_count(now);
        let remaining = fields.write(edits, expires_at, Some(now), scratch);
        if remaining == 0 {
            self.remove(key)?;
        } else if remaining >= old_count && scratch.len() > SMALL_HASH_BYTES {
            // A removal does not convert, because it must not need more space.
            match self.write_large_hash(key, Fields::new(scratch), expires_at) {
                Err(Error::TransactionTooLarge { .. }) if scratch.len() <= self.value_bytes_max => {
                    self.write_hash(key, scratch, expires_at)?;
                }
                written => written?,
            }
        } else {
            self.write_hash(key, scratch, expires_at)?;
        }
        Ok(old_count.abs_diff(remaining))
    }

    fn write_large_hash(
        &mut self,
        key: Key<'_>,
        fields: Fields<'_>,
        expires_at: Option<WallTime>,
    ) -> Result<()> {
        let edits: Vec<_> = fields.live(self.now).map(Edit::Set).collect();
        self.replace_collection(key, Kind::Hash, |it| {
            it.set_expiry(expires_at);
            large::edit(it, &edits).map(drop)
        })
    }

    pub(crate) fn increment_field(&mut self, key: Key<'_>, name: &[u8], delta: i64) -> Result<i64> {
        let (current, expires_at) = self.read_field(key, name, |field| {
            field.map_or((Some(0), None), |it| (parse_integer(it.value), it.expires_at))
        })?;
        let sum = current.ok_or(Error::NotAnInteger)?.checked_add(delta).ok_or(Error::Overflow)?;
        let mut text = itoa::Buffer::new();
        let value = text.format(sum).as_bytes();
        self.edit_hash(key, &mut smallvec![Edit::Set(Field { name, value, expires_at })])?;
        Ok(sum)
    }

    /// Writes an encoded hash with the expiry of its key.
    pub(super) fn write_hash(
        &mut self,
        key: Key<'_>,
        value: &[u8],
        expires_at: Option<WallTime>,
    ) -> Result<bool> {
        let fields = Fields::new(value);
        if value.len() > self.value_bytes_max {
            let replaces = self.contains(key)?;
            return self.write_large_hash(key, fields, expires_at).map(|()| replaces);
        }
        let record_expires_at = fields.record_expiry(expires_at);
        // In a cluster, the coordinator evaluates the expiry.
        if record_expires_at.is_some_and(|at| at <= self.now) && !self.is_dry_run() {
            return self.remove(key);
        }
        if fields.key_expiry(expires_at) == expires_at {
            return self.write_record(key, ValueType::Hash, value, record_expires_at);
        }
        let mut new = Vec::new();
        fields.write(&[], expires_at, None, &mut new);
        self.write_record(key, ValueType::Hash, &new, record_expires_at)
    }
}
