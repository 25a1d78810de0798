//! Hashes: maps of fields to values, stored under one key.

use gridkv_core::commands::embedded::FieldMap;
use gridkv_core::error::Error;
use gridkv_core::exec::equivalent;
use gridkv_core::exec::job::Access;

use super::{Handle, KeyRequest};
use crate::Shard;
use crate::api::keyspaces::Keyspace;

/// The hash stored at one key. See [`Handle::hash`].
///
/// A missing key behaves as an empty hash. [`Handle::delete`] and [`Handle::expire`] apply to the
/// entire hash. In a cluster, every write goes through consensus regardless of the handle's
/// consistency level; reads use that level.
///
/// Reads fail like [`HashHandle::get`], and writes like [`HashHandle::set`].
#[derive(Clone, Debug)]
pub struct HashHandle {
    handle: Handle,
    key: Vec<u8>,
}

impl Handle {
    /// Returns a handle to the hash at `key`, the same one that Redis clients access with `HSET`
    /// and `HGET`. Without an executor, pass its calls to
    /// [`Blocking::wait`](crate::Blocking::wait).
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
    /// assert_eq!(user.all().await?.len(), 2);
    /// # Ok::<(), gridkv::Error>(())
    /// # })?;
    /// # engine.shutdown()?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn hash(&self, key: impl Into<Vec<u8>>) -> HashHandle {
        HashHandle { handle: self.clone(), key: key.into() }
    }
}

impl Keyspace {
    /// Returns a handle to the hash at `key`. It is valid until the keyspace is dropped. Creates the
    /// keyspace if necessary.
    pub async fn hash(&self, key: impl AsRef<[u8]>) -> Result<HashHandle, Error> {
        Ok(self.handle.hash(self.resolve_or_create(key.as_ref()).await?))
    }
}

impl HashHandle {
    /// Returns the value of a field.
    ///
    /// # Errors
    ///
    /// [`Error::WrongType`] if the key holds a string, and the errors of [`Handle::get`].
    pub async fn get(&self, field: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let field = field.as_ref().to_vec();
        let get = move |shard: &mut Shard, key: &[u8]| {
            Ok(shard.hash(key).get(&field)?.map(<[u8]>::to_vec))
        };
        self.handle.on_owner(Access::Read, self.key.clone(), get).await
    }

    /// Returns the names and values of all fields.
    pub async fn all(&self) -> Result<FieldMap, Error> {
        let all = |shard: &mut Shard, key: &[u8]| {
            let to_owned = |(name, value): (&[u8], &[u8])| (name.to_vec(), value.to_vec());
            Ok(shard.hash(key).all()?.map(to_owned).collect())
        };
        self.handle.on_owner(Access::Read, self.key.clone(), all).await
    }

    /// Sets a field to a value that does not expire. Returns true if the field is new.
    ///
    /// # Errors
    ///
    /// As [`HashHandle::get`] and [`Handle::set`]. `max_value` limits the size of each field.
    pub async fn set(
        &self,
        field: impl Into<Vec<u8>>,
        value: impl Into<Vec<u8>>,
    ) -> Result<bool, Error> {
        self.set_all([(field, value)]).await.map(|new_count| new_count > 0)
    }

    /// Sets multiple fields atomically. Returns the number of new fields.
    pub async fn set_all(
        &self,
        fields: impl IntoIterator<Item = (impl Into<Vec<u8>>, impl Into<Vec<u8>>)>,
    ) -> Result<usize, Error> {
        let fields: Vec<(Vec<u8>, Vec<u8>)> =
            fields.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        let bytes = fields.iter().map(|(name, value)| name.len() + value.len()).sum();
        let arguments = || (!fields.is_empty()).then(|| equivalent::set_fields(&self.key, &fields));
        let hooks = self.handle.forwarding_hooks(arguments, equivalent::to_len);
        let set = move |shard: &mut Shard, key: &[u8]| {
            shard.hash(key).set_all(fields.iter().map(|(name, value)| (&name[..], &value[..])))
        };
        self.handle.on_owner_with(self.write_request(bytes), set, hooks).await
    }

    /// Removes a field, and the key if it was the last one. Returns true if the field existed.
    pub async fn delete(&self, field: impl AsRef<[u8]>) -> Result<bool, Error> {
        let field = field.as_ref().to_vec();
        let arguments = || Some(equivalent::delete_field(&self.key, &field));
        let hooks = self.handle.forwarding_hooks(arguments, equivalent::to_bool);
        let request = self.write_request(field.len());
        let delete = move |shard: &mut Shard, key: &[u8]| shard.hash(key).delete(&field);
        self.handle.on_owner_with(request, delete, hooks).await
    }

    /// Adds `delta` to the decimal integer in a field and returns the new value. A missing field
    /// counts as 0.
    ///
    /// # Errors
    ///
    /// [`Error::NotAnInteger`], [`Error::Overflow`], and the errors of [`HashHandle::set`].
    pub async fn increment(&self, field: impl AsRef<[u8]>, delta: i64) -> Result<i64, Error> {
        let field = field.as_ref().to_vec();
        let arguments = || Some(equivalent::increment_field(&self.key, &field, delta));
        let hooks = self.handle.forwarding_hooks(arguments, equivalent::to_integer);
        let request = self.write_request(field.len());
        let add = move |shard: &mut Shard, key: &[u8]| shard.hash(key).increment(&field, delta);
        self.handle.on_owner_with(request, add, hooks).await
    }

    fn write_request(&self, bytes: usize) -> KeyRequest {
        KeyRequest::write(self.key.clone(), bytes)
    }
}
