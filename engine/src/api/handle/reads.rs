//! Reads of one key: from the shard's read index in the calling thread, or else from its core.

use std::cell::Cell;
use std::time::Duration;

use gridkv_cluster::WallTime;
use gridkv_cluster::replication::Level;
use gridkv_core::error::Error;
use gridkv_core::job::Access;
use gridkv_core::shard::{Condition, Expiry, SetOptions, SetOutcome, Shard, Versioned};
use gridkv_core::views::SAMPLED_ONE_IN;
use gridkv_storage::read_index::Hit;

use super::Handle;
use crate::api::value::ValueGuard;
use crate::runtime::clock::wall_time;

impl Handle {
    /// The value of `key`.
    ///
    /// A key that was recently read or written by a single call is read in the calling thread, without a lock
    /// ([`Builder::shared_reads`](crate::Builder::shared_reads)); so are keys without a value. The result is the one that the
    /// core would give. In a cluster that needs [`Consistency::One`](crate::Consistency::One) and a copy on this node.
    /// The future is then ready at once, so a loop of reads does not yield to other tasks, and it does not wait for a write
    /// that has had no answer yet.
    ///
    /// # Errors
    ///
    /// [`Error::WrongType`] for a hash; [`Error::Closed`], [`Error::CoreStopped`], [`Error::Interrupted`]; with a store on disk also
    /// [`Error::Read`], and [`Error::NotDurable`] for a value whose write will not be durable.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        let get = |shard: &mut Shard, key: &[u8]| Ok(shard.get(key)?.map(<[u8]>::to_vec));
        self.read(key, |hit| hit.value(), get).await
    }

    /// Like [`Handle::get`], but the value is aligned to 16 bytes, for `rkyv::access` and its like, and its memory is
    /// used again by the thread's next read.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`].
    pub async fn get_ref(&self, key: impl AsRef<[u8]>) -> Result<Option<ValueGuard>, Error> {
        let get = |shard: &mut Shard, key: &[u8]| Ok(shard.get(key)?.map(ValueGuard::from));
        self.read(key, ValueGuard::of_hit, get).await
    }

    /// The value of `key` with its version, for a later compare-and-set.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`].
    pub async fn get_versioned(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>, Error> {
        let copy = |hit: &Hit<'_>| {
            Some(hit.value()?.map(|it| Versioned::new(it, hit.version, hit.expires_at)))
        };
        self.read(key, copy, Shard::get_versioned).await
    }

    /// Whether `key` has a value.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`].
    pub async fn exists(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.read(key, |hit| Some(hit.value_len().is_some()), Shard::exists).await
    }

    /// The time until `key` expires: `None` without a value, `Some(None)` if it never expires.
    ///
    /// # Errors
    ///
    /// As [`Handle::get`].
    pub async fn time_to_live(
        &self,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<Option<Duration>>, Error> {
        let expiry =
            self.read(key, |hit| Some(hit.value_len().map(|_| hit.expires_at)), Shard::expires_at);
        let left = |at: WallTime| at.saturating_since(wall_time());
        Ok(expiry.await?.map(|at| at.map(left)))
    }

    /// The value of `key`. If there is none, `load` makes it, and it is stored with this expiry. A value that was written
    /// meanwhile stays, and is returned.
    ///
    /// Of this engine's callers one at a time loads a key, while the others wait for its value. If it fails or is dropped,
    /// the next one loads. So `load` must not make this call for the same key.
    ///
    /// # Errors
    ///
    /// The error of this caller's `load`, and as [`Handle::set`].
    pub async fn get_or_try_insert_with<E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        expiry: Expiry,
        load: impl Future<Output = Result<Vec<u8>, E>>,
    ) -> Result<Vec<u8>, E> {
        let (key, mut permit) = (key.as_ref(), None);
        loop {
            // Also with the permit: another load may have ended just before.
            match self.get(key).await? {
                Some(value) => return Ok(value),
                None if permit.is_some() => break,
                None => permit = self.node.loads.begin_or_wait(key).await,
            }
        }
        let value = load.await?;
        let options = SetOptions::default().with_expiry(expiry).with_condition(Condition::Absent);
        Ok(match self.set_with(key, &value[..], options).await? {
            SetOutcome::Written(_) => value,
            SetOutcome::ConditionFailed => self.get(key).await?.unwrap_or(value),
        })
    }

    #[inline]
    async fn read<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        here: impl FnOnce(&Hit<'_>) -> Option<T>,
        on_core: fn(&mut Shard, &[u8]) -> Result<T, Error>,
    ) -> Result<T, Error> {
        match self.read_shared(key.as_ref(), here) {
            Some(found) => Ok(found),
            // Boxed, since callers move this future before they poll it.
            None => Box::pin(self.on_owner(Access::Read, key.as_ref().to_vec(), on_core)).await,
        }
    }

    #[inline]
    pub(crate) fn may_share(&self) -> bool {
        !self.node.index_readers.is_empty() && (!self.is_replicated() || self.level == Level::One)
    }

    /// Reads a key in this thread; `None` if its core has to be asked.
    #[inline]
    pub(crate) fn read_shared<T>(
        &self,
        key: &[u8],
        copy: impl FnOnce(&Hit<'_>) -> Option<T>,
    ) -> Option<T> {
        let node = &*self.node;
        if !self.may_share() {
            return None;
        }
        self.check_usable().ok()?;
        let token = self.token_of(key);
        let hit =
            node.index_readers[usize::from(node.layout.shard_of(token))].get()?.find(token, key)?;
        if hit.expires_at.is_some_and(|at| at <= wall_time()) {
            return None;
        }
        if is_sampled() && hit.sample() {
            node.ports[node.layout.core_of(token)].bell().ring();
        }
        copy(&hit)
    }
}

/// Chooses reads at random distances, so that no cycle of keys is always seen at the same one.
#[inline]
fn is_sampled() -> bool {
    thread_local! {
        static SKIP_COUNT: Cell<u8> = const { Cell::new(SAMPLED_ONE_IN / 2) };
    }
    let left = SKIP_COUNT.get().checked_sub(1);
    SKIP_COUNT.set(left.unwrap_or_else(|| fastrand::u8(..SAMPLED_ONE_IN * 2 - 1)));
    left.is_none()
}
