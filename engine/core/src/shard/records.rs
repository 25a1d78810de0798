//! Records as commands see them: optionally filtered by type, with the expiry of the key itself.

use bytes::Bytes;
use gridkv_cluster::hash::Fields;
use gridkv_cluster::{TokenKey, ValueType, WallTime};
use gridkv_storage::{Lookup, Record};

use super::task_reads::Usage;
use super::{Key, Shard};
use crate::account::WorkBudget;
use crate::error::{Error, Result};
use crate::pubsub::changed::ChangedKeys;

/// Returns the record, or `WrongType` if it is not a string.
#[inline]
pub(crate) fn require_string(record: Option<Record<'_>>) -> Result<Option<Record<'_>>> {
    let is_string = record.is_none_or(|it| it.value_type == ValueType::String);
    if is_string { Ok(record) } else { Err(Error::WrongType) }
}

/// Converts a stored record into the form that commands see.
pub(super) struct RecordDecoder<'a> {
    pub(super) budget: &'a WorkBudget,
    pub(super) changed_keys: &'a ChangedKeys,
    pub(super) now: WallTime,
}

impl RecordDecoder<'_> {
    #[inline(always)]
    pub(super) fn decode<'r>(&self, key: &[u8], mut record: Record<'r>) -> Record<'r> {
        self.budget.add(record.value.len());
        if record.value_type != ValueType::String || record.expires_at.is_some() {
            if record.value_type == ValueType::Legacy {
                (record.value_type, record.value) = ValueType::decode_legacy(record.value);
            }
            record.expires_at = Self::key_expiry(self.changed_keys, self.now, key, record);
        }
        record
    }

    /// Returns the expiry of the key and sets the timer for client-side caches. Kept out of line,
    /// so that reads of plain strings do not pay for it.
    #[inline(never)]
    fn key_expiry(
        changed_keys: &ChangedKeys,
        now: WallTime,
        key: &[u8],
        record: Record<'_>,
    ) -> Option<WallTime> {
        let hash = (record.value_type == ValueType::Hash).then_some(record.value);
        if changed_keys.directory().is_tracked() {
            changed_keys.on_cached(key, hash, record.expires_at, now);
        }
        // If the record has no expiry, neither has the key.
        let expires_at = Some(record.expires_at?);
        if record.value_type == ValueType::Collection {
            return crate::root::key_expiry(record.value, expires_at);
        }
        hash.map_or(expires_at, |hash| Fields::new(hash).key_expiry(expires_at))
    }
}

#[doc(hidden)] // For drivers only; not part of the embedded API.
impl Shard {
    /// Returns the string under `key`, or [`Error::WrongType`] for another type. Counts as an
    /// access to the key.
    #[inline]
    pub fn read(&mut self, key: Key<'_>) -> Result<Option<Record<'_>>> {
        require_string(self.lookup::<true>(key)?)
    }

    /// Like `read`, for the hottest caller. Returns only the value.
    #[inline(always)]
    pub(crate) fn read_inlined(&mut self, key: Key<'_>) -> Result<Option<&[u8]>> {
        match self.lookup::<true>(key)? {
            Some(Record { value, value_type: ValueType::String, .. }) => Ok(Some(value)),
            Some(_) => Err(Error::WrongType),
            None => Ok(None),
        }
    }

    /// See [`gridkv_storage::Records::share`].
    pub(crate) fn share(&mut self, key: Key<'_>) -> Option<Bytes> {
        self.replica.store_mut().share(key.token, key.bytes)
    }

    /// See [`gridkv_storage::Records::offer`].
    pub(crate) fn offer(&mut self, buffer: Option<Bytes>) {
        self.replica.store_mut().offer(buffer);
    }

    /// Like `read`, but treats other types as absent, as multi-key reads do.
    #[inline]
    pub fn read_if_string(&mut self, key: Key<'_>) -> Result<Option<Record<'_>>> {
        Ok(self.read_any(key)?.filter(|record| record.value_type == ValueType::String))
    }

    /// Returns the record of `key`, of any type. Counts as an access to the key.
    #[inline]
    pub fn read_any(&mut self, key: Key<'_>) -> Result<Option<Record<'_>>> {
        self.lookup::<true>(key)
    }

    /// Returns the record of `key`, of any type. Does not count as an access.
    #[inline]
    pub fn peek(&mut self, key: Key<'_>) -> Result<Option<Record<'_>>> {
        self.lookup::<false>(key)
    }

    /// Returns true if [`Shard::peek`] would have to wait for the disk.
    pub fn is_on_disk(&self, key: Key<'_>) -> bool {
        let found = self.replica.store().peek(key.token, key.bytes, self.now);
        matches!(found, Lookup::OnDisk | Lookup::Unknown)
    }

    /// Looks up a record. `TOUCH` selects whether that counts as an access for eviction.
    #[inline(always)]
    fn lookup<const TOUCH: bool>(&mut self, key: Key<'_>) -> Result<Option<Record<'_>>> {
        if self.is_in_overlay(key) {
            return self.read_overlay(key, if TOUCH { Usage::Access } else { Usage::Value });
        }
        if self.has_log {
            self.prepare_read(key)?;
        }
        let (store, now) = (self.replica.store_mut(), self.now);
        let lookup = if TOUCH {
            store.get(key.token, key.bytes, now)
        } else {
            store.peek(key.token, key.bytes, now)
        };
        match lookup {
            Lookup::Found(record) => {
                let decoder =
                    RecordDecoder { budget: &self.budget, changed_keys: &self.changed_keys, now };
                Ok(Some(decoder.decode(key.bytes, record)))
            }
            Lookup::Absent => Ok(None),
            Lookup::OnDisk | Lookup::Unknown => Err(self.missing.need_record(key.token, key.bytes)),
        }
    }

    /// Writes a value of any type with the expiry of its key. Returns true if it replaced a value.
    /// The root of a collection with pages may be written only to the key that its owner names.
    pub fn write_as(
        &mut self,
        key: Key<'_>,
        value_type: ValueType,
        value: &[u8],
        expires_at: Option<WallTime>,
    ) -> Result<bool> {
        match value_type {
            ValueType::Hash => self.write_hash(key, value, expires_at),
            ValueType::Collection => {
                self.check_sizes(key, &[])?;
                let mut value = value.to_vec();
                let expires_at = crate::root::record_expiry(&mut value, expires_at);
                let root = super::collections::mutation(key.bytes, Some(&value));
                self.apply(key.token, root.with_expiry(expires_at))
            }
            _ => self.write(key, value, expires_at),
        }
    }

    /// Returns a random number generator for one command.
    pub(crate) fn fork_rng(&mut self) -> fastrand::Rng {
        self.rng.fork()
    }

    pub(crate) const fn token_key(&self) -> &TokenKey {
        &self.token_key
    }

    pub(crate) fn changed_keys(&self) -> &ChangedKeys {
        &self.changed_keys
    }
}
