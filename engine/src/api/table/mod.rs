//! Typed tables: maps whose keys and values are the application's own types.

#[cfg(feature = "serde")]
pub(crate) mod cbor;
pub(crate) mod codec;
pub(crate) mod ordered;

use std::borrow::Cow;
use std::marker::PhantomData;
use std::sync::Arc;

use gridkv_core::commands::embedded::output::FromOutput;
use gridkv_core::commands::embedded::strings::{StringRead, StringWrite};
use gridkv_core::commands::embedded::tables::{TableRead, TableWrite};
use gridkv_core::commands::embedded::{Call, Effect, Operation, Output};
use gridkv_core::error::Error;
use gridkv_core::shard::{SetOptions, SetOutcome};

use self::codec::{Codec, Encode, decode, encode};
use crate::api::operations::reply::Request;
use crate::api::operations::{DirectStore, Store};
use crate::api::scan::Entries;

/// A map from `K` to `V`. It is only a name and two types: each method takes the [`Store`] to use, such as
/// a [`Handle`](crate::Handle), a [`Batch`](crate::Batch) or a [`Transaction`](crate::Transaction). A table
/// that was never written is empty.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
/// # let store = engine.handle();
/// use gridkv::{OrderedTable, Table};
///
/// const NAMES: Table<u64, String> = Table::new("names");
/// const BY_NAME: OrderedTable<(String, u64), ()> = Table::new("by-name");
///
/// # futures_lite::future::block_on(async {
/// store.transaction(async |tx| {
///     NAMES.set(&tx, 7, "Ada").await?;
///     BY_NAME.set(&tx, ("Ada", 7), ()).await
/// }).await?;
/// assert_eq!(BY_NAME.first(&store).await?, Some((("Ada".into(), 7), ())));
/// assert_eq!(NAMES.get(&store.blocking(), 7)?.as_deref(), Some("Ada"));
/// # Ok(())
/// # })
/// # }
/// ```
///
/// | | `Table` | [`OrderedTable`] |
/// |---|---|---|
/// | is stored as | one string for each entry | one sorted set, which holds each entry twice |
/// | is placed on | all cores and nodes, unless its name has a hash tag | one core and one set of replicas |
/// | one entry costs | O(1) | O(log n) |
/// | listing entries | visits all keys of the store, in no order | costs O(log n) and the result |
/// | entries can expire | yes | no |
///
/// In a cluster, the keys of a transaction must share a hash tag. Give its tables names such as
/// `{shop}:orders` and `{shop}:stock`, or use a [numbered database](crate::Handle::database).
///
/// # Errors
///
/// Reads fail like [`Handle::get`](crate::Handle::get), and writes like
/// [`Handle::set`](crate::Handle::set). Both can also fail with [`Error::Codec`] and [`Error::WrongType`].
pub struct Table<K, V, const ORDERED: bool = false> {
    place: Place,
    types: PhantomData<fn(K, V)>,
}

/// A [`Table`] that keeps its keys in order, and has [ranges](Table::range).
pub type OrderedTable<K, V> = Table<K, V, true>;

#[derive(Clone, Debug)]
enum Place {
    /// The key of an ordered table. The keys of another have this prefix and a colon.
    Name(Cow<'static, str>),
    Prefix(Vec<u8>),
    Keyspace(Arc<str>),
}

impl<K, V, const ORDERED: bool> Clone for Table<K, V, ORDERED> {
    fn clone(&self) -> Self {
        Self::at(self.place.clone())
    }
}

impl<K, V, const ORDERED: bool> std::fmt::Debug for Table<K, V, ORDERED> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Table").field("place", &self.place).field("is_ordered", &ORDERED).finish()
    }
}

impl<K, V, const ORDERED: bool> Table<K, V, ORDERED> {
    /// Defines a table. An ordered one is stored at the key `name`, and the entries of another at the keys
    /// `name:KEY`. No other key should start with `name:`.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self::at(Place::Name(Cow::Borrowed(name)))
    }

    /// Like [`Table::new`], for a name that is computed, such as that of one tenant's table.
    #[must_use]
    pub fn named(name: impl Into<String>) -> Self {
        Self::at(Place::Name(Cow::Owned(name.into())))
    }

    const fn at(place: Place) -> Self {
        Self { place, types: PhantomData }
    }

    /// Returns the start of the keys of an unordered table, without the prefix of its keyspace.
    fn key_prefix(&self) -> [&[u8]; 2] {
        match &self.place {
            Place::Name(name) => [name.as_bytes(), b":"],
            Place::Prefix(prefix) => [prefix, b""],
            Place::Keyspace(_) => [b"", b""],
        }
    }

    /// Returns the call for one entry.
    #[inline]
    fn call(
        &self,
        (unordered, ordered): (impl Into<Operation>, impl Into<Operation>),
        key: &impl Encode<K>,
    ) -> Result<Call, Error> {
        let [name, separator] = self.key_prefix();
        if ORDERED {
            return Ok(Call::new(ordered, name).with([encode(&[], key)?]));
        }
        let mut bytes = Vec::with_capacity(name.len() + 32);
        bytes.extend_from_slice(name);
        bytes.extend_from_slice(separator);
        key.encode_as(&mut bytes).map_err(codec::codec_error)?;
        Ok(Call::new(unordered, &bytes))
    }

    #[inline]
    fn request(&self, call: Result<Call, Error>) -> Request {
        match (call, &self.place) {
            (Err(error), _) => Request::Invalid(error),
            (Ok(call), Place::Keyspace(name)) => Request::InKeyspace(Arc::clone(name), call.into()),
            (Ok(call), _) => Request::Ready(call),
        }
    }
}

impl<K: Codec, V: Codec, const ORDERED: bool> Table<K, V, ORDERED> {
    /// Returns the value of `key`.
    #[doc = cancel_safety!(read)]
    #[inline]
    pub fn get<'s, S: Store>(&self, store: &'s S, key: impl Encode<K>) -> S::Reply<'s, Option<V>> {
        let convert = |output: Output| {
            Option::<Vec<u8>>::from_output(output)?.as_deref().map(decode).transpose()
        };
        store.request(self.request(self.call((StringRead::Get, TableRead::Get), &key)), convert)
    }

    /// Returns true if the table has `key`.
    #[doc = cancel_safety!(read)]
    pub fn contains_key<'s, S: Store>(
        &self,
        store: &'s S,
        key: impl Encode<K>,
    ) -> S::Reply<'s, bool> {
        let call = self.call((StringRead::Exists, TableRead::Contains), &key);
        store.request(self.request(call), bool::from_output)
    }

    /// Sets the value of `key`. It does not expire.
    #[doc = cancel_safety!(write)]
    pub fn set<'s, S: Store>(
        &self,
        store: &'s S,
        key: impl Encode<K>,
        value: impl Encode<V>,
    ) -> S::Reply<'s, ()> {
        let call = self.call((StringWrite::Set, TableWrite::Set), &key);
        let call = call.and_then(|call| Ok(call.with([encode(&[], &value)?])));
        store.request(self.request(call), <()>::from_output)
    }

    /// Deletes `key`. Returns true if it existed.
    #[doc = cancel_safety!(write)]
    pub fn delete<'s, S: Store>(&self, store: &'s S, key: impl Encode<K>) -> S::Reply<'s, bool> {
        let call = self.call((StringWrite::Delete, TableWrite::Delete), &key);
        store.request(self.request(call), bool::from_output)
    }
}

impl<K: Codec, V: Codec> Table<K, V> {
    /// Defines a table whose entries are at the keys `prefix` + `KEY`. It need not end with a colon.
    #[must_use]
    pub fn with_prefix(prefix: impl Into<Vec<u8>>) -> Self {
        Self::at(Place::Prefix(prefix.into()))
    }

    /// Defines a table that [`Handle::drop_keyspace`](crate::Handle::drop_keyspace) empties at once. The
    /// name must be 1 to 64 bytes without control characters, and a store has at most 256 keyspaces.
    /// Otherwise its calls fail with [`Error::Keyspace`].
    ///
    /// Each call first reads the catalog of keyspaces, which in a cluster costs a round trip. Only the
    /// table's keys can have a hash tag, not its name. A write that is concurrent with a drop may be dropped.
    #[must_use]
    pub fn in_keyspace(name: &str) -> Self {
        Self::at(Place::Keyspace(name.into()))
    }

    /// Sets the value of `key` with the expiry in `options`, if the condition in `options` holds.
    #[doc = cancel_safety!(write)]
    pub fn set_with<'s, S: Store>(
        &self,
        store: &'s S,
        key: impl Encode<K>,
        value: impl Encode<V>,
        options: SetOptions,
    ) -> S::Reply<'s, SetOutcome> {
        let (operation, expected) = StringWrite::with_options(&options);
        let call = self.call((operation.clone(), operation), &key);
        let call = call.and_then(|call| Ok(call.with([&encode(&[], &value)?[..], expected])));
        store.request(self.request(call), SetOutcome::from_output)
    }

    /// Returns the key at which `store` has the entry of `key`, for its untyped methods. It is valid until the
    /// table's keyspace, if any, is dropped.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe, except that the keyspace may have been created.
    pub async fn raw_key(
        &self,
        store: &impl DirectStore,
        key: impl Encode<K>,
    ) -> Result<Vec<u8>, Error> {
        let prefix = self.resolve_prefix(store, Effect::Produce).await?;
        encode(&prefix[store.scope().1.len()..], &key)
    }

    /// Returns all entries, in no particular order. This [scans](crate::Handle::keys) the keys of the whole
    /// store; use an [`OrderedTable`] to list a small table in a large store.
    pub fn entries(&self, store: &impl DirectStore) -> Entries<K, V> {
        // The future must not depend on the lifetimes of the types.
        let (table, store) = (Table::<(), ()>::at(self.place.clone()), store.clone());
        Entries::with_prefix(async move {
            let prefix = table.resolve_prefix(&store, Effect::Read).await?;
            Ok((store.scope().0.clone(), prefix))
        })
    }

    /// Returns the prefix of the table's keys in database 0.
    async fn resolve_prefix(
        &self,
        store: &impl DirectStore,
        effect: Effect,
    ) -> Result<Vec<u8>, Error> {
        match (&self.place, store.scope()) {
            (Place::Keyspace(name), (handle, [])) => handle.keyspace_prefix(name, effect).await,
            (Place::Keyspace(_), _) => Err(crate::api::keyspaces::IN_DATABASE),
            (_, (_, database)) => Ok([database, &self.key_prefix().concat()].concat()),
        }
    }
}
