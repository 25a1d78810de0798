//! Idempotent calls, which take effect once however often they are retried.

use gridkv_core::commands::embedded::hashes::HashWrite;
use gridkv_core::commands::embedded::output::FromOutput;
use gridkv_core::commands::embedded::{Call, Current, Update};
use gridkv_core::error::{Error, Halt, OnceRefusal};
use gridkv_core::exec::job::{Access, ReplicationHooks};
use gridkv_core::shard::{RequestId, SetOptions, SetOutcome};

use super::Handle;
use crate::runtime::closure::{self, Guarded};
use gridkv_core::shard::View;

/// A handle for calls with an idempotency ID. See [`Handle::once`].
///
/// # Errors
///
/// Each method fails like its counterpart on [`Handle`], or with [`Error::Once`].
#[derive(Clone, Debug)]
pub struct Once {
    handle: Handle,
    id: Vec<u8>,
    sequence: u64,
}

impl Handle {
    /// Returns a handle for calls that are safe to retry after an [unknown
    /// outcome](crate::Outcome::Unknown).
    ///
    /// The first call with this `id` that modifies a key stores its result atomically. A retry
    /// within two minutes, through any node and after any crash, returns that result and has no
    /// effect. The manual's chapter on consistency has the limits.
    ///
    /// Without an executor, pass its calls to [`Blocking::wait`](crate::Blocking::wait).
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// let payment = store.once("payment:17");
    /// assert_eq!(payment.increment("balance", 30).await?, 30);
    /// assert_eq!(store.increment("balance", 1).await?, 31);
    /// assert_eq!(payment.increment("balance", 30).await?, 30, "the original result");
    /// assert_eq!(store.get("balance").await?.as_deref(), Some(&b"31"[..]));
    /// # Ok::<(), gridkv::Error>(())
    /// # })?;
    /// # engine.shutdown()?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn once(&self, id: impl Into<Vec<u8>>) -> Once {
        Once { handle: self.clone(), id: id.into(), sequence: 0 }
    }
}

impl Once {
    /// Sets the sequence number of the call, for a caller that issues one call at a time under the
    /// same ID. A higher number replaces the stored result of a lower one, so a busy key stores
    /// only one result per caller.
    #[must_use]
    pub fn sequence(&self, number: u64) -> Self {
        Self { sequence: number, ..self.clone() }
    }

    /// Adds `delta` to the integer at `key`. A retry returns the result of the first call, not the
    /// current value.
    #[doc = cancel_safety!(once)]
    pub async fn increment(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<i64, Error> {
        let id = self.request_id(&[b"increment", &delta.to_le_bytes()]);
        let add = move |shard: &mut View, key: &[u8]| {
            Ok(shard.increment(key, delta)?.to_le_bytes().into())
        };
        self.run(key.as_ref(), id, 0, add).await.and_then(integer_bytes).map(i64::from_le_bytes)
    }

    /// Adds `delta` to the integer in a hash field. An ID applies to the entire key, so each field
    /// needs a different one. Fails like [`HashHandle::increment`](crate::collections::HashHandle::increment).
    #[doc = cancel_safety!(once)]
    pub async fn increment_field(
        &self,
        key: impl AsRef<[u8]>,
        field: impl Into<Vec<u8>>,
        delta: i64,
    ) -> Result<i64, Error> {
        let field = field.into();
        let id = self.request_id(&[b"increment_field", &field, &delta.to_le_bytes()]);
        let bytes = field.len();
        let add = move |shard: &mut View, key: &[u8]| {
            let sum = Call::new(HashWrite::Increment(delta), key).with([&field]).run(shard)?;
            Ok(i64::from_output(sum)?.to_le_bytes().into())
        };
        self.run(key.as_ref(), id, bytes, add).await.and_then(integer_bytes).map(i64::from_le_bytes)
    }

    /// Appends to the value of `key`. A retry returns the length in bytes after the first call.
    #[doc = cancel_safety!(once)]
    pub async fn append(
        &self,
        key: impl AsRef<[u8]>,
        suffix: impl Into<Vec<u8>>,
    ) -> Result<usize, Error> {
        let suffix = suffix.into();
        let id = self.request_id(&[b"append", &suffix]);
        let bytes = suffix.len();
        let append = move |shard: &mut View, key: &[u8]| {
            Ok((shard.append(key, &suffix)? as u64).to_le_bytes().into())
        };
        let len = self.run(key.as_ref(), id, bytes, append).await.and_then(integer_bytes)?;
        Ok(u64::from_le_bytes(len) as usize)
    }

    /// Like [`Handle::set_with`], with the node's default durability. Returns true if the condition
    /// held, so a caller whose reply was lost can learn, for example, that it acquired a lock.
    #[doc = cancel_safety!(once)]
    pub async fn set_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Vec<u8>>,
        options: SetOptions,
    ) -> Result<bool, Error> {
        let value = value.into();
        let encoded_options = format!("{:?}", (&options.condition, options.expiry));
        let id = self.request_id(&[b"set_with", &value, encoded_options.as_bytes()]);
        let bytes = value.len();
        let set = move |shard: &mut View, key: &[u8]| {
            let is_written = shard.set_with(key, &value, &options)? != SetOutcome::ConditionFailed;
            Ok(vec![u8::from(is_written)])
        };
        Ok(self.run(key.as_ref(), id, bytes, set).await? == [1])
    }

    /// Like [`Handle::update_with`], with a result of at most 4 KiB. Closures cannot be compared,
    /// so any update with this ID counts as a retry.
    #[doc = cancel_safety!(once)]
    pub async fn update_with(
        &self,
        key: impl AsRef<[u8]>,
        change: impl Fn(Current<'_>) -> (Update, Vec<u8>) + Send + 'static,
    ) -> Result<Vec<u8>, Error> {
        let mut update = closure::update(change);
        let update =
            move |shard: &mut View, key: &[u8]| update(shard, key).map(Guarded::into_inner);
        self.run(key.as_ref(), self.request_id(&[b"update_with"]), 0, update).await
    }

    fn request_id(&self, arguments: &[&[u8]]) -> RequestId {
        RequestId::new(&self.id, self.sequence, arguments)
    }

    /// Runs `work` on the core that owns `key`, unless a result is already stored for `id`.
    async fn run(
        &self,
        key: &[u8],
        id: RequestId,
        bytes: usize,
        mut work: impl FnMut(&mut View, &[u8]) -> Result<Vec<u8>, Halt> + Send + 'static,
    ) -> Result<Vec<u8>, Error> {
        let once = move |shard: &mut View, key: &[u8]| {
            shard.once(shard.key(key), id, |shard| work(shard, key))
        };
        self.handle
            .on_owner_with(Access::Write, key.to_vec(), bytes, ReplicationHooks::default(), once)
            .await
    }
}

/// Checks that a stored result is a 64-bit integer. Otherwise another kind of call used the ID.
fn integer_bytes(stored: Vec<u8>) -> Result<[u8; 8], Error> {
    stored.try_into().map_err(|_| Error::Once(OnceRefusal::OtherRequest))
}
