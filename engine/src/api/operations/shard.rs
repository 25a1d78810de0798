//! The keys of a store, as a closure on a core sees them.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use gridkv_cluster::{ShardRange, Version, WallTime};
use gridkv_core::commands::embedded::output::FromOutput;
use gridkv_core::commands::embedded::strings::{StringRead, StringWrite};
use gridkv_core::commands::embedded::{Call, Current, EntryId, Update};
use gridkv_core::error::{Error, Halt};
use gridkv_core::shard::{Condition, Expiry, SetOptions, SetOutcome, Versioned, View};
use gridkv_storage::Stats;
use ref_cast::{RefCastCustom, ref_cast_custom};

use super::Store;
use super::reply::{Convert, Request};

/// The keys that a closure on a core can use, which are those of one shard. It has the operations of a
/// [`Handle`](crate::Handle), which return at once. Not `Send`: it stays on its core.
///
/// # Errors
///
/// Those of the same method of a `Handle`, and [`Error::WrongShard`] for a key of another shard. A write
/// can also fail with [`Error::Busy`]. After an error, the key is unchanged.
#[derive(Debug, RefCastCustom)]
#[repr(transparent)]
pub struct Shard(View);

/// A [`Shard`] as a [`Store`], for its collections and for tables.
#[derive(Debug)]
pub struct InShard<'s>(RefCell<&'s mut Shard>);

impl Store for InShard<'_> {
    type Reply<'a, T>
        = Result<T, Error>
    where
        Self: 'a;
    type JobId = EntryId;

    fn request<T>(&self, request: Request, convert: Convert<T>) -> Result<T, Error> {
        match request {
            Request::Ready(call) => {
                call.run(&mut self.0.borrow_mut().0).map_err(Halt::into_error).and_then(convert)
            }
            Request::InKeyspace(..) => Err(Error::OnCore),
            Request::Invalid(error) => Err(error),
        }
    }
}

/// Why the closure of a nested transaction has not succeeded.
enum Exit<E> {
    Failed(E),
    Unwinding(Box<dyn std::any::Any + Send>),
    Store(Error),
}

impl<E> From<Halt> for Exit<E> {
    fn from(halt: Halt) -> Self {
        Self::Store(halt.into_error())
    }
}

impl Shard {
    #[ref_cast_custom]
    pub(crate) fn of(view: &mut View) -> &mut Self;

    /// For the server and the tests of the engine.
    #[doc(hidden)]
    pub const fn view(&mut self) -> &mut View {
        &mut self.0
    }

    /// Returns the shard in the form that the methods of a [`Table`](crate::Table) accept. A table in a
    /// keyspace fails with [`Error::OnCore`].
    #[must_use]
    pub const fn as_store(&mut self) -> InShard<'_> {
        InShard(RefCell::new(self))
    }

    /// Returns the range of tokens that the shard owns.
    #[must_use]
    pub fn range(&self) -> ShardRange {
        self.0.range()
    }

    /// Returns true if the shard owns `key`.
    #[must_use]
    pub fn owns(&self, key: impl AsRef<[u8]>) -> bool {
        self.0.owns(key.as_ref())
    }

    /// Returns the time against which expiry is evaluated: the wall clock at the core's last event
    /// loop iteration or the last [`Shard::refresh_time`].
    #[must_use]
    pub fn now(&self) -> WallTime {
        self.0.now()
    }

    /// Rereads the wall clock. A closure that uses a shard for milliseconds should call this so
    /// that values expire on time.
    pub fn refresh_time(&mut self) {
        self.0.refresh_time();
    }

    /// Returns the statistics of the shard's store.
    #[must_use]
    pub fn stats(&self) -> Stats {
        self.0.stats()
    }

    /// Runs `work` and applies all its writes atomically, or none if it fails. After a crash, either
    /// all or none are present. `work` sees its own writes. A nested transaction becomes part of the
    /// outer one. The writes have the node's durability, regardless of [`SetOptions::durability`].
    ///
    /// # Errors
    ///
    /// The errors of `work`. Its writes can fail with those of [`Shard::set`],
    /// [`Error::RequestMemory`] and [`Error::TransactionTooLarge`].
    pub fn transaction<T, E: From<Error>>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        // The savepoint must end before the unwinding continues.
        let result = self.0.transaction(|view| {
            let result = catch_unwind(AssertUnwindSafe(|| work(Self::of(view))));
            result.map_err(Exit::Unwinding)?.map_err(Exit::Failed)
        });
        result.map_err(|exit| match exit {
            Exit::Failed(error) => error,
            Exit::Unwinding(payload) => resume_unwind(payload),
            Exit::Store(error) => error.into(),
        })
    }

    /// Calls `visit` with the index and value of each of `keys`, in order. This is faster than
    /// separate calls of [`Shard::get`], because the records are fetched together. A collection is
    /// reported as absent.
    pub fn get_many(
        &mut self,
        keys: &[&[u8]],
        visit: impl FnMut(usize, Option<&[u8]>),
    ) -> Result<(), Error> {
        self.0.get_many(keys, visit).map_err(Halt::into_error)
    }

    /// Returns the value of `key`, borrowed from the store.
    #[inline]
    pub fn get(&mut self, key: impl AsRef<[u8]>) -> Result<Option<&[u8]>, Error> {
        self.0.get(key.as_ref()).map_err(Halt::into_error)
    }

    /// Like [`Shard::get`], but the value is aligned to 8 bytes, as `rkyv::access` and casts to numeric
    /// slices require. In-memory values of 512 bytes or more are not copied.
    #[inline]
    pub fn get_aligned(&mut self, key: impl AsRef<[u8]>) -> Result<Option<&[u8]>, Error> {
        self.0.get_aligned(key.as_ref()).map_err(Halt::into_error)
    }

    /// Returns the value of `key` with its version.
    #[inline]
    pub fn get_versioned(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>, Error> {
        self.0.get_versioned(key.as_ref()).map_err(Halt::into_error)
    }

    /// Returns true if `key` exists.
    #[inline]
    pub fn exists(&mut self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.0.exists(key.as_ref()).map_err(Halt::into_error)
    }

    /// Returns the expiry of `key`: `None` if the key is absent, and `Some(None)` if it never expires.
    #[inline]
    pub fn expires_at(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Option<WallTime>>, Error> {
        self.0.expires_at(key.as_ref()).map_err(Halt::into_error)
    }

    /// Sets `key` to a value that does not expire.
    #[inline]
    pub fn set(&mut self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Result<(), Error> {
        self.0.set(key.as_ref(), value.as_ref()).map_err(Halt::into_error)
    }

    /// Sets `key` to a value if the condition in `options` holds.
    #[inline]
    pub fn set_with(
        &mut self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
        options: SetOptions,
    ) -> Result<SetOutcome, Error> {
        self.0.set_with(key.as_ref(), value.as_ref(), &options).map_err(Halt::into_error)
    }

    /// Deletes `key`, of any type. Returns true if it existed.
    #[inline]
    pub fn delete(&mut self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.0.delete(key.as_ref()).map_err(Halt::into_error)
    }

    /// Deletes `key` if its value still has `version`. Returns true if it was deleted.
    #[inline]
    pub fn compare_and_delete(
        &mut self,
        key: impl AsRef<[u8]>,
        version: Version,
    ) -> Result<bool, Error> {
        self.0.compare_and_delete(key.as_ref(), version).map_err(Halt::into_error)
    }

    /// Deletes `key` and returns its value.
    #[inline]
    pub fn take(&mut self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        self.0.take(key.as_ref()).map_err(Halt::into_error)
    }

    /// Sets or removes the expiry of `key`, of any type. Returns true if the key exists.
    #[inline]
    pub fn expire(&mut self, key: impl AsRef<[u8]>, expiry: Expiry) -> Result<bool, Error> {
        self.0.expire(key.as_ref(), expiry).map_err(Halt::into_error)
    }

    /// Appends to the value of `key`, keeping its expiry. Returns the new length in bytes.
    #[inline]
    pub fn append(
        &mut self,
        key: impl AsRef<[u8]>,
        suffix: impl AsRef<[u8]>,
    ) -> Result<usize, Error> {
        self.0.append(key.as_ref(), suffix.as_ref()).map_err(Halt::into_error)
    }

    /// Adds `delta` to the decimal integer at `key` and returns the sum. A missing key counts as 0.
    #[inline]
    pub fn increment(&mut self, key: impl AsRef<[u8]>, delta: i64) -> Result<i64, Error> {
        self.0.increment(key.as_ref(), delta).map_err(Halt::into_error)
    }

    /// Replaces the value of `key` by the one that `change` returns, keeping its expiry; `None` deletes
    /// the key. Returns the second value that `change` returned.
    #[inline]
    pub fn update<T>(
        &mut self,
        key: impl AsRef<[u8]>,
        change: impl FnOnce(Option<&[u8]>) -> (Option<Vec<u8>>, T),
    ) -> Result<T, Error> {
        self.0.update(key.as_ref(), change).map_err(Halt::into_error)
    }

    /// Like [`Shard::update`], but `change` also receives the current time and chooses the expiry. An
    /// unchanged record is not written.
    #[inline]
    pub fn update_with<T>(
        &mut self,
        key: impl AsRef<[u8]>,
        change: impl FnOnce(Current<'_>) -> (Update, T),
    ) -> Result<T, Error> {
        self.0.update_with(key.as_ref(), change).map_err(Halt::into_error)
    }

    /// Like [`Handle::compare_and_set`](crate::Handle::compare_and_set).
    pub fn compare_and_set(
        &mut self,
        key: impl AsRef<[u8]>,
        version: Version,
        value: impl AsRef<[u8]>,
    ) -> Result<SetOutcome, Error> {
        let options = SetOptions::default().with_condition(Condition::Version(version));
        self.set_with(key, value, options.with_expiry(Expiry::Keep))
    }

    /// Like [`Handle::get_and_expire`](crate::Handle::get_and_expire).
    pub fn get_and_expire(
        &mut self,
        key: impl AsRef<[u8]>,
        expiry: Expiry,
    ) -> Result<Option<Vec<u8>>, Error> {
        self.call(&Call::new(StringWrite::GetAndExpire(expiry.into()), key.as_ref()))
    }

    /// Like [`Handle::time_to_live`](crate::Handle::time_to_live).
    pub fn time_to_live(
        &mut self,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<Option<Duration>>, Error> {
        self.call(&Call::new(StringRead::TimeToLive, key.as_ref()))
    }

    fn call<T: FromOutput>(&mut self, call: &Call) -> Result<T, Error> {
        call.run(&mut self.0).map_err(Halt::into_error).and_then(T::from_output)
    }
}
