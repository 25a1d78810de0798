//! Single-key reads, served from the shard's table on the calling thread if possible, and
//! otherwise by the shard's core.

use std::cell::Cell;
use std::time::Duration;

use gridkv_cluster::quorum::Level;
use gridkv_cluster::{Instant, Now, ValueType, WallTime};
use gridkv_core::commands::embedded::{Call, Output};
use gridkv_core::error::{Error, Halt};
use gridkv_core::exec::job::Access;
use gridkv_core::shard::{Condition, Expiry, SAMPLE_INTERVAL, SetOptions, SetOutcome, Versioned};
use gridkv_storage::Record;

use super::Handle;
use crate::api::plugin::ApiState;
use crate::api::value::ValueGuard;
use crate::clock::wall_time;
use gridkv_core::shard::View;

impl Handle {
    /// Returns the value of `key`.
    ///
    /// A string in memory is read on the calling thread, without a message, lock or system call
    /// ([`Builder::shared_reads`](crate::Builder::shared_reads)). The future is then ready
    /// immediately, so a loop of reads does not yield to other tasks. While a write of the key waits
    /// for the disk, it returns the last durable value. The read goes to the core if the key is on
    /// disk or is locked by a transaction.
    ///
    /// In a cluster, this path requires [`Consistency::One`](crate::Consistency::One) and a replica
    /// on this node. With `read_leases`, it also serves linearizable reads of linearizable writes,
    /// in the slots that this node leads.
    ///
    /// # Errors
    ///
    /// [`Error::WrongType`] for a collection, [`Error::Closed`], [`Error::CoreStopped`] and
    /// [`Error::Interrupted`]. With on-disk storage, also [`Error::Read`], and
    /// [`Error::NotDurable`] for a value whose write cannot be made durable.
    #[doc = cancel_safety!(read)]
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let get = |shard: &mut View, key: &[u8]| Ok(shard.get(key)?.map(<[u8]>::to_vec));
        self.read(key, |it| it.map(|it| it.value.to_vec()), get).await
    }

    /// Like [`Handle::get`], but the value is aligned to 16 bytes for zero-copy access such as
    /// `rkyv::access`, and its buffer is reused by the thread's next read.
    #[doc = cancel_safety!(read)]
    pub async fn get_ref(&self, key: impl AsRef<[u8]>) -> Result<Option<ValueGuard>, Error> {
        let get = |shard: &mut View, key: &[u8]| Ok(shard.get(key)?.map(ValueGuard::from));
        self.read(key, |it| it.map(|it| it.value.into()), get).await
    }

    /// Passes the value of `key` to `visit` on the calling thread, and returns the result. A value in
    /// memory is not copied, so the cost does not depend on its length. Fails like [`Handle::get`].
    ///
    /// Writers do not wait for `visit`, but the shard reuses no memory while it runs, and
    /// [`Engine::shutdown`](crate::Engine::shutdown) waits for it. It may run twice while the node
    /// joins a cluster.
    #[doc = cancel_safety!(read)]
    pub async fn inspect<T>(
        &self,
        key: impl AsRef<[u8]>,
        visit: impl Fn(&[u8]) -> T,
    ) -> Result<Option<T>, Error> {
        if let Some(result) = self.read_shared(key.as_ref(), |it| it.map(|it| visit(it.value))) {
            return Ok(result);
        }
        Ok(self.get_ref(key).await?.as_deref().map(visit))
    }

    /// Returns the value of `key` with its version, for a later compare-and-set.
    #[doc = cancel_safety!(read)]
    pub async fn get_versioned(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>, Error> {
        let copy = |it: &Record<'_>| Versioned::new(it.value.to_vec(), it.version, it.expires_at);
        self.read(key, |it| it.map(copy), View::get_versioned).await
    }

    /// Returns true if `key` exists.
    #[doc = cancel_safety!(read)]
    pub async fn exists(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.read(key, |it| it.is_some(), View::exists).await
    }

    /// Returns the time until `key` expires: `None` if it does not exist, `Some(None)` if it has no
    /// expiry.
    #[doc = cancel_safety!(read)]
    pub async fn time_to_live(
        &self,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<Option<Duration>>, Error> {
        let expiry = self.read(key, |it| it.map(|it| it.expires_at), View::expires_at);
        let remaining = |at: WallTime| at.saturating_since(wall_time());
        Ok(expiry.await?.map(|at| at.map(remaining)))
    }

    /// Returns the value of `key`. If the key does not exist, computes the value with `load` and
    /// stores it with `expiry`. If another write sets the key in the meantime, that value is kept
    /// and returned.
    ///
    /// Within one engine, only one caller at a time loads a key while the others wait for its
    /// value. If that load fails or is dropped, the next caller loads. `load` must therefore not
    /// call this method for the same key.
    ///
    /// # Errors
    ///
    /// The error of this caller's `load`, and the errors of [`Handle::set`].
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: `load` is dropped with the future, and another caller takes over. A value that was
    /// loaded may still be stored.
    pub async fn get_or_try_insert_with<E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        expiry: Expiry,
        load: impl Future<Output = Result<Vec<u8>, E>>,
    ) -> Result<Vec<u8>, E> {
        let key = key.as_ref();
        let mut permit = None;
        loop {
            // Check again after getting the permit, because another load may have just completed.
            match self.get(key).await? {
                Some(value) => return Ok(value),
                None if permit.is_some() => break,
                None => permit = ApiState::of(self.node()).single_flight.acquire_or_wait(key).await,
            }
        }
        let value = load.await?;
        let options = SetOptions::default().with_expiry(expiry).with_condition(Condition::Absent);
        Ok(match self.set_with(key, &value[..], options).await? {
            SetOutcome::Written(_) => value,
            SetOutcome::ConditionFailed => self.get(key).await?.unwrap_or(value),
        })
    }

    /// Reads a key on the calling thread with `extract`, or else on its core with `on_core`.
    #[inline]
    async fn read<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        extract: impl Fn(Option<&Record<'_>>) -> T,
        on_core: fn(&mut View, &[u8]) -> Result<T, Halt>,
    ) -> Result<T, Error> {
        match self.read_shared(key.as_ref(), extract) {
            Some(value) => Ok(value),
            // Boxed to keep this future small, because callers move it before polling it.
            None => Box::pin(self.on_owner(Access::Read, key.as_ref().to_vec(), on_core)).await,
        }
    }

    /// Returns true if reads through this handle may be served on the calling thread.
    #[inline]
    pub(crate) fn allows_shared_reads(&self) -> bool {
        !self.node().shared_readers.is_empty()
            && (!self.is_replicated()
                || self.level == Level::One
                || (self.level == Level::Linearizable
                    && self.node().config.cluster.has_read_leases))
    }

    /// Reads a string on the calling thread. Returns `None` if the read must go to the key's core.
    #[inline(always)]
    pub(crate) fn read_shared<T>(
        &self,
        key: &[u8],
        extract: impl Fn(Option<&Record<'_>>) -> T,
    ) -> Option<T> {
        self.read_record(key, |record| {
            record.is_none_or(|it| it.value_type == ValueType::String).then(|| extract(record))
        })
    }

    /// Like [`Handle::read_shared`], for a call of any kind.
    #[inline]
    pub(crate) fn read_call(&self, call: &Call) -> Option<Output> {
        if call.access() != Access::Read || call.operation().has_second_key() {
            return None;
        }
        // Returning the output through each level of the lookup would copy it several times.
        let output = Cell::new(None);
        self.read_record(call.key(), |record| {
            call.read(record, wall_time).map(|it| output.set(Some(it)))
        })?;
        output.into_inner()
    }

    /// Like [`Handle::read_shared`], for a record of any type. `extract` may decline it.
    #[inline(always)]
    pub(crate) fn read_record<T>(
        &self,
        key: &[u8],
        extract: impl Fn(Option<&Record<'_>>) -> Option<T>,
    ) -> Option<T> {
        let node = self.node();
        if !self.allows_shared_reads() {
            return None;
        }
        let token_key = node.token_keys.current();
        let token = token_key.token(key);

        let reader = node.shared_readers[usize::from(node.layout.shard_of(token))].get()?;
        reader.prefetch(token);
        if self.caller.check_usable().is_err() || self.is_pending(token) {
            return None;
        }
        let is_sampled = should_sample();
        let value = if self.is_replicated() && self.level == Level::Linearizable {
            let clock = || Now::new(Instant::ZERO + node.started_at.elapsed(), wall_time());
            reader.read_leased(token, key, clock, extract)??
        } else {
            reader.read_any(token, key, wall_time, extract)?
        };
        if is_sampled {
            reader.sample(token);
        }
        // The token is outdated if the node has joined a cluster in the meantime.
        std::ptr::eq(token_key, node.token_keys.current()).then_some(value)
    }
}

/// Samples reads at random intervals, so that a cyclic access pattern does not always sample the
/// same key.
#[inline]
fn should_sample() -> bool {
    thread_local! {
        static SKIP_COUNT: Cell<u8> = const { Cell::new(SAMPLE_INTERVAL / 2) };
    }
    SKIP_COUNT.with(|count| {
        // The mean distance between samples is `SAMPLE_INTERVAL`.
        let next =
            count.get().checked_sub(1).unwrap_or_else(|| fastrand::u8(..SAMPLE_INTERVAL * 2 - 1));
        count.replace(next) == 0
    })
}
