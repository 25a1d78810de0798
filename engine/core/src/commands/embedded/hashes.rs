//! The operations on hashes.

use std::collections::BTreeMap;

use smallvec::smallvec;

use crate::error::Result;
use crate::shard::{Role, View};
use crate::types::hash::large::Selection;
use crate::types::hash::{Edit, Field, borrow_hash, edit_hash, increment_field};

/// The names and values of all fields of a hash.
pub type FieldMap = BTreeMap<Vec<u8>, Vec<u8>>;

/// The hash stored under one key. See [`View::hash`].
///
/// All methods fail with `Error::WrongType` if the key holds a string, and otherwise with the
/// errors of [`View::get`] or [`View::set`]. An absent key is treated as an empty hash.
#[derive(Debug)]
pub struct ShardHash<'a> {
    view: &'a mut View,
    key: &'a [u8],
}

impl<'a> ShardHash<'a> {
    /// Returns the value of a field, borrowed from the store.
    pub fn get(self, field: &[u8]) -> Result<Option<&'a [u8]>> {
        let (key, now) = (self.view.checked_key(self.key)?, self.view.now());
        Ok(borrow_hash(self.view, key, Selection::Names(&[field]))?
            .get(field, now)
            .map(|field| field.value))
    }

    /// Returns the names and values of all fields in name order, borrowed from the store.
    pub fn all(self) -> Result<impl Iterator<Item = (&'a [u8], &'a [u8])>> {
        let (key, now) = (self.view.checked_key(self.key)?, self.view.now());
        Ok(borrow_hash(self.view, key, Selection::All)?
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
        let key = self.view.checked_key(self.key)?;
        let set = |(name, value)| Edit::Set(Field { name, value, expires_at: None });
        edit_hash(self.view, key, &mut fields.into_iter().map(set).collect())
    }

    /// Removes a field, and the key if that was its last field. Returns true if the field existed.
    pub fn delete(self, field: &[u8]) -> Result<bool> {
        let key = self.view.checked_key(self.key)?;
        let edits = &mut smallvec![Edit::Remove(field)];
        self.view.with_role(Role::Consumer, |it| edit_hash(it, key, edits)).map(|count| count > 0)
    }

    /// Adds `delta` to the decimal integer in a field and returns the sum. The field keeps its
    /// expiry, and an absent field counts as 0. Can also fail with `Error::NotAnInteger` or
    /// `Error::Overflow`.
    pub fn increment(self, field: &[u8], delta: i64) -> Result<i64> {
        let key = self.view.checked_key(self.key)?;
        increment_field(self.view, key, field, delta)
    }
}

impl View {
    /// Returns an accessor for one operation on the hash under `key`.
    #[inline]
    pub const fn hash<'a>(&'a mut self, key: &'a [u8]) -> ShardHash<'a> {
        ShardHash { view: self, key }
    }
}
