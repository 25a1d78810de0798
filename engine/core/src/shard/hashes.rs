//! Hash operations on a shard. The encoding is that of [`gridkv_cluster::hash`].

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use gridkv_cluster::hash::{Edit, Field, Fields, Splice};
use gridkv_cluster::{ValueType, WallTime};
use gridkv_storage::{Patch, Record};
use smallvec::{SmallVec, smallvec};

use super::{Key, SMALL_VALUE_BYTES, Shard, parse_integer};
use crate::error::{Error, Result};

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
        Ok(self.shard.read_hash(key)?.get(field, now).map(|field| field.value))
    }

    /// Returns the names and values of all fields in name order, borrowed from the store.
    pub fn all(self) -> Result<impl Iterator<Item = (&'a [u8], &'a [u8])>> {
        let (key, now) = (self.shard.checked_key(self.key)?, self.shard.now);
        Ok(self.shard.read_hash(key)?.live(now).map(|field| (field.name, field.value)))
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
        self.shard.edit_hash(key, &mut smallvec![Edit::Remove(field)]).map(|count| count > 0)
    }

    /// Adds `delta` to the decimal integer in a field and returns the sum. The field keeps its
    /// expiry, and an absent field counts as 0. Can also fail with [`Error::NotAnInteger`] or
    /// [`Error::Overflow`].
    pub fn increment(self, field: &[u8], delta: i64) -> Result<i64> {
        let key = self.shard.checked_key(self.key)?;
        self.shard.increment_field(key, field, delta)
    }
}

fn hash_fields(record: Option<Record<'_>>) -> Result<Fields<'_>> {
    match record {
        None => Ok(Fields::default()),
        Some(Record { value, value_type: ValueType::Hash, .. }) => Ok(Fields::new(value)),
        Some(_) => Err(Error::WrongType),
    }
}

impl Shard {
    /// Returns an accessor for one operation on the hash under `key`.
    #[inline]
    pub const fn hash<'a>(&'a mut self, key: &'a [u8]) -> ShardHash<'a> {
        ShardHash { shard: self, key }
    }

    /// Returns the fields of a key, which are empty if it is absent. Counts as an access to the
    /// key.
    #[inline]
    pub(crate) fn read_hash(&mut self, key: Key<'_>) -> Result<Fields<'_>> {
        hash_fields(self.read_any(key)?)
    }

    /// Applies `edits` as one write, or writes nothing if they have no effect. A hash without
    /// fields is deleted. Returns the absolute change in the number of live fields.
    pub(crate) fn edit_hash(&mut self, key: Key<'_>, edits: &mut Edits<'_>) -> Result<usize> {
        key.check_writable()?;
        let may_patch = self.overlay.is_none() && !self.has_log;
        let now = self.now;
        if may_patch
            && let [edit] = edits[..]
            && let Some(splice) = hash_fields(self.peek(key)?)?.splice(edit, now)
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
        if value_len > self.value_bytes_max {
            return false;
        }
        if value_len > SMALL_VALUE_BYTES {
            self.longest_value.fetch_max(value_len, Ordering::Relaxed);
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
        let (fields, expires_at) = (hash_fields(record)?, record.and_then(|it| it.expires_at));
        Edit::normalize(edits);
        edits.retain(|edit| matches!(edit, Edit::Set(_)) || fields.get(edit.name(), now).is_some());
        if edits.is_empty() {
            return Ok(0);
        }
        let old_count = fields.live_count(now);
        let remaining = fields.write(edits, expires_at, Some(now), scratch);
        if remaining == 0 {
            self.remove(key)?;
        } else {
            self.write_as(key, ValueType::Hash, scratch, expires_at)?;
        }
        Ok(old_count.abs_diff(remaining))
    }

    pub(crate) fn increment_field(&mut self, key: Key<'_>, name: &[u8], delta: i64) -> Result<i64> {
        let now = self.now;
        let field = self.read_hash(key)?.get(name, now);
        let current =
            field.map_or(Some(0), |it| parse_integer(it.value)).ok_or(Error::NotAnInteger)?;
        let sum = current.checked_add(delta).ok_or(Error::Overflow)?;
        let expires_at = field.and_then(|it| it.expires_at);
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
