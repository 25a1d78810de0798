//! Hashes: maps of fields to values, stored under one key.

use gridkv_core::commands::embedded::FieldMap;
use gridkv_core::commands::embedded::hashes::{HashRead, HashWrite};

use super::{Store, with_pairs};

collection! {
    /// The hash at one key, the same that Redis clients access with `HSET` and `HGET`. One of up to
    /// 8 KiB is read on the calling thread. `max_value` limits the size of each field.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// let user = store.hash("user:1");
    /// user.set("name", "Ada").await?;
    /// assert_eq!(user.increment("visits", 1).await?, 1);
    /// assert_eq!(user.get("name").await?.as_deref(), Some(&b"Ada"[..]));
    /// # Ok(())
    /// # })
    /// # }
    /// ```
    HashHandle
}

impl<S: Store> HashHandle<S> {
    /// Returns the number of fields.
    #[doc = cancel_safety!(read)]
    pub fn len(&self) -> S::Reply<'_, u64> {
        self.store.call(self.call(HashRead::Count))
    }

    /// Returns true if the key is missing or has no elements.
    #[doc = cancel_safety!(read)]
    pub fn is_empty(&self) -> S::Reply<'_, bool> {
        super::is_empty(&self.store, self.call(HashRead::Count))
    }

    /// Returns true if the hash has this field.
    #[doc = cancel_safety!(read)]
    pub fn contains(&self, field: impl AsRef<[u8]>) -> S::Reply<'_, bool> {
        self.store.call(self.call(HashRead::Contains).with([field]))
    }

    /// Returns the value of a field.
    #[doc = cancel_safety!(read)]
    pub fn get(&self, field: impl AsRef<[u8]>) -> S::Reply<'_, Option<Vec<u8>>> {
        self.store.call(self.call(HashRead::Get).with([field]))
    }

    /// Returns the values of these fields, in the same order.
    #[doc = cancel_safety!(read)]
    pub fn get_many(
        &self,
        fields: impl IntoIterator<Item: AsRef<[u8]>>,
    ) -> S::Reply<'_, Vec<Option<Vec<u8>>>> {
        self.store.call(self.call(HashRead::GetMany).with(fields))
    }

    /// Returns the names and values of all fields.
    #[doc = cancel_safety!(read)]
    pub fn all(&self) -> S::Reply<'_, FieldMap> {
        self.store.call(self.call(HashRead::All))
    }

    /// Returns about `count` fields and the next cursor. A scan starts and ends with cursor 0, and
    /// returns each field that exists throughout it exactly once.
    #[doc = cancel_safety!(read)]
    pub fn scan(&self, cursor: u64, count: u64) -> S::Reply<'_, (FieldMap, u64)> {
        self.store.call(self.call(HashRead::Scan(cursor, count)))
    }

    /// Sets a field to a value that does not expire. Returns true if the field is new.
    #[doc = cancel_safety!(write)]
    pub fn set(&self, field: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> S::Reply<'_, bool> {
        self.store.call(self.call(HashWrite::Set).with([field.as_ref(), value.as_ref()]))
    }

    /// Sets a field unless it exists. Returns true if it is new.
    #[doc = cancel_safety!(write)]
    pub fn set_if_absent(
        &self,
        field: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> S::Reply<'_, bool> {
        self.store.call(self.call(HashWrite::SetIfAbsent).with([field.as_ref(), value.as_ref()]))
    }

    /// Sets several fields. Returns the number of new ones.
    #[doc = cancel_safety!(write)]
    pub fn set_all(
        &self,
        fields: impl IntoIterator<Item = (impl AsRef<[u8]>, impl AsRef<[u8]>)>,
    ) -> S::Reply<'_, u64> {
        self.store.call(with_pairs(self.call(HashWrite::SetAll), fields))
    }

    /// Removes a field. Returns true if it existed.
    #[doc = cancel_safety!(write)]
    pub fn delete(&self, field: impl AsRef<[u8]>) -> S::Reply<'_, bool> {
        self.store.call(self.call(HashWrite::Delete).with([field]))
    }

    /// Removes several fields. Returns the number that existed.
    #[doc = cancel_safety!(write)]
    pub fn delete_all(&self, fields: impl IntoIterator<Item: AsRef<[u8]>>) -> S::Reply<'_, u64> {
        self.store.call(self.call(HashWrite::DeleteAll).with(fields))
    }

    /// Adds `delta` to the decimal integer in a field and returns the sum. A missing field counts as
    /// 0. Can also fail with `NotAnInteger` and `Overflow`.
    #[doc = cancel_safety!(write)]
    pub fn increment(&self, field: impl AsRef<[u8]>, delta: i64) -> S::Reply<'_, i64> {
        self.store.call(self.call(HashWrite::Increment(delta)).with([field]))
    }
}
