//! Typed access: keys and values of the application's own types.

use std::marker::PhantomData;
use std::ops::{Bound, RangeBounds};

use gridkv_core::commands::embedded::Update;
use gridkv_core::error::Error;
use gridkv_core::shard::{Expiry, SetOptions, SetOutcome};

use crate::api::handle::Handle;
use crate::api::scan::{Entries, Keys};
use crate::api::value::ValueGuard;

/// The error returned when a key or value cannot be encoded or decoded.
pub type CodecError = Box<dyn std::error::Error + Send + Sync>;

/// A type that can be stored as bytes. The `typed` example implements it with serde and with rkyv.
pub trait Codec: Sized {
    /// Appends the encoding of `self` to `out`. Equal keys must have equal encodings.
    ///
    /// # Errors
    ///
    /// Returns an error if the value cannot be encoded. Nothing is stored in that case.
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError>;

    /// Decodes bytes produced by [`Codec::encode`]. The slice is aligned to 8 bytes.
    ///
    /// # Errors
    ///
    /// Returns an error if the bytes are not a valid encoding of this type.
    fn decode(bytes: &[u8]) -> Result<Self, CodecError>;
}

impl Codec for Vec<u8> {
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        out.extend(self);
        Ok(())
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Ok(bytes.to_vec())
    }
}

impl Codec for String {
    fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
        out.extend(self.as_bytes());
        Ok(())
    }

    fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        Ok(std::str::from_utf8(bytes)?.to_owned())
    }
}

macro_rules! integers {
    ($($integer:ty)*) => {$(
        /// Encoded big-endian as the offset from the minimum value, so that byte order matches
        /// numeric order.
        impl Codec for $integer {
            fn encode(&self, out: &mut Vec<u8>) -> Result<(), CodecError> {
                out.extend((self ^ Self::MIN).to_be_bytes());
                Ok(())
            }

            fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
                Ok(Self::from_be_bytes(bytes.try_into()?) ^ Self::MIN)
            }
        }
    )*};
}

integers!(u16 u32 u64 u128 i16 i32 i64 i128);

/// A view of the keys with one prefix as a map from `K` to `V`; see [`Handle::typed`].
///
/// Its methods return the same errors as those of a [`Handle`], and also [`Error::Codec`].
#[derive(Debug)]
pub struct Typed<K, V> {
    handle: Handle,
    prefix: Vec<u8>,
    types: PhantomData<fn(K, V)>,
}

impl<K, V> Clone for Typed<K, V> {
    fn clone(&self) -> Self {
        self.handle.typed(&self.prefix[..])
    }
}

impl Handle {
    /// Returns a typed view of the keys that start with `prefix`. The prefix of one map should not
    /// start with the prefix of another.
    #[must_use]
    pub fn typed<K, V>(&self, prefix: impl Into<Vec<u8>>) -> Typed<K, V> {
        Typed { handle: self.clone(), prefix: prefix.into(), types: PhantomData }
    }
}

impl<K: Codec, V: Codec> Typed<K, V> {
    /// Returns the encoded key including the prefix, for use with the other methods of a
    /// [`Handle`].
    pub fn key(&self, key: &K) -> Result<Vec<u8>, Error> {
        encode(&self.prefix, key)
    }

    /// Returns the decoded value of a key; see [`Handle::get`].
    #[doc = cancel_safety!(read)]
    pub async fn get(&self, key: &K) -> Result<Option<V>, Error> {
        self.handle.get_ref(self.key(key)?).await?.as_deref().map(decode).transpose()
    }

    /// Sets the value of a key; see [`Handle::set`].
    #[doc = cancel_safety!(write)]
    pub async fn set(&self, key: &K, value: &V) -> Result<(), Error> {
        self.handle.set(self.key(key)?, encode(&[], value)?).await
    }

    /// Sets the value of a key with options; see [`Handle::set_with`].
    #[doc = cancel_safety!(write)]
    pub async fn set_with(
        &self,
        key: &K,
        value: &V,
        options: SetOptions,
    ) -> Result<SetOutcome, Error> {
        self.handle.set_with(self.key(key)?, encode(&[], value)?, options).await
    }

    /// Deletes a key; see [`Handle::delete`].
    #[doc = cancel_safety!(write)]
    pub async fn delete(&self, key: &K) -> Result<bool, Error> {
        self.handle.delete(self.key(key)?).await
    }

    /// Updates the value of a key; see [`Handle::update`]. The value that `change` leaves in place
    /// is stored with `expiry`. A stored value that cannot be decoded is left unchanged.
    #[doc = cancel_safety!(write)]
    pub async fn update<T: Send + 'static>(
        &self,
        key: &K,
        expiry: Expiry,
        change: impl Fn(&mut Option<V>) -> T + Send + 'static,
    ) -> Result<T, Error> {
        let attempt = move |bytes: Option<&[u8]>| {
            let mut value = bytes.map(decode).transpose()?;
            let result = change(&mut value);
            let bytes = value.map(|value| encode(&[], &value)).transpose()?;
            Ok((bytes.map_or(Update::Delete, |bytes| Update::Set(bytes, expiry)), Ok(result)))
        };
        let keep = |error| (Update::Keep, Err(error));
        self.handle
            .update_with(self.key(key)?, move |it| attempt(it.value).unwrap_or_else(keep))
            .await?
    }

    /// Returns a scan over all keys and values of the map; see
    /// [`Keys::entries`](crate::Keys::entries).
    #[must_use]
    pub fn entries(&self) -> TypedEntries<K, V> {
        TypedEntries {
            entries: self.handle.keys().prefix(&self.prefix[..]).entries(),
            prefix_len: self.prefix.len(),
            types: PhantomData,
        }
    }

    /// Like [`Typed::entries`], for the keys whose encodings are in a range. The encodings of
    /// integers, strings and byte strings are ordered like their values. See [`Keys::range`] for the
    /// order of the results and the cost.
    pub fn range(&self, keys: impl RangeBounds<K>) -> Result<TypedEntries<K, V>, Error> {
        let encode = |bound: Bound<&K>| match bound {
            Bound::Included(key) => self.key(key).map(Bound::Included),
            Bound::Excluded(key) => self.key(key).map(Bound::Excluded),
            Bound::Unbounded => Ok(Bound::Unbounded),
        };
        let (keys, all) =
            ((encode(keys.start_bound())?, encode(keys.end_bound())?), self.entries());
        Ok(TypedEntries { entries: all.entries.map_keys(|it| it.range(keys)), ..all })
    }
}

/// A scan over the entries of a [`Typed`] map.
#[derive(Debug)]
pub struct TypedEntries<K, V> {
    entries: Entries,
    prefix_len: usize,
    types: PhantomData<fn(K, V)>,
}

impl<K: Codec, V: Codec> TypedEntries<K, V> {
    /// Makes the scan run in descending order; see [`Keys::rev`].
    #[must_use]
    pub fn rev(self) -> Self {
        Self { entries: self.entries.map_keys(Keys::rev), ..self }
    }

    /// Returns the next decoded entry; see [`Entries::next`]. After [`Error::Codec`], the scan
    /// continues with the next key.
    #[doc = cancel_safety!(stream)]
    pub async fn next(&mut self) -> Result<Option<(K, V)>, Error> {
        let Some((key, value)) = self.entries.next().await? else { return Ok(None) };
        // The guards provide the alignment that `Codec::decode` promises.
        let key = decode(&ValueGuard::from(&key[self.prefix_len..]))?;
        Ok(Some((key, decode(&ValueGuard::from(&value[..]))?)))
    }
}

fn encode(prefix: &[u8], item: &impl Codec) -> Result<Vec<u8>, Error> {
    let mut bytes = prefix.to_vec();
    item.encode(&mut bytes).map_err(|error| Error::Codec(error.to_string().into()))?;
    Ok(bytes)
}

fn decode<T: Codec>(bytes: &[u8]) -> Result<T, Error> {
    T::decode(bytes).map_err(|error| Error::Codec(error.to_string().into()))
}
