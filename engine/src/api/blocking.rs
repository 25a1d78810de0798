//! The embedded API for threads without an executor.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures_lite::future::block_on;
use gridkv_cluster::Version;
use gridkv_core::error::{Error, Outcome};
use gridkv_core::scan::Cursor;
use gridkv_core::shard::{Current, Expiry, SetOptions, SetOutcome, Shard, Update, Versioned};
use gridkv_storage::{LogStats, Stats};

use crate::api::changes::{BlockingChanges, ChangeCursor};
use crate::api::handle::Handle;
use crate::api::handle::enqueue::Receipt;
use crate::api::health::{ClusterMember, Health};
use crate::api::scan::{BlockingKeys, ScanPage};
use crate::api::value::ValueGuard;
use crate::backup::snapshot::{SnapshotError, SnapshotInfo};
use crate::runtime::spin;

/// A [`Handle`] whose calls block the calling thread.
///
/// # Errors
///
/// Each method fails like its counterpart on [`Handle`], with [`Error::OnCore`] if it is called on
/// an engine core, and with [`Error::TimedOut`] after [`Blocking::with_timeout`].
#[derive(Clone, Debug)]
pub struct Blocking {
    handle: Handle,
    /// The timeout of each call.
    timeout: Option<Duration>,
}

impl Handle {
    /// Returns the blocking API, for threads without an executor.
    #[must_use]
    pub fn blocking(&self) -> Blocking {
        Blocking { handle: self.clone(), timeout: None }
    }
}

impl Blocking {
    /// Returns a handle whose calls fail with [`Error::TimedOut`] after `timeout`. The timeout does
    /// not apply to iterators that a call returns. For futures, use the timeout of your runtime:
    /// `tokio::time::timeout(limit, store.get(key))`.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # use std::time::Duration;
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// let store = engine.handle().blocking().with_timeout(Duration::from_secs(10));
    /// assert_eq!(store.get("key")?, None);
    /// # engine.shutdown()?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self.clone() }
    }

    /// Blocks until an async call of this engine completes, such as [`Handle::publish`] or a method
    /// of [`HashHandle`](crate::HashHandle), [`Keyspace`](crate::Keyspace) or
    /// [`Typed`](crate::Typed). Fails with the error of `call`.
    pub fn wait<T, E: From<Error>>(
        &self,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        self.wait_with_outcome(Outcome::Unknown, call)
    }

    /// Like [`Blocking::wait`] for a read-only call, whose outcome is known even after a timeout.
    fn read<T>(&self, call: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
        self.wait_with_outcome(Outcome::NotApplied, call)
    }

    /// Blocks until `call` completes. On timeout, fails with `Error::TimedOut` and `outcome`.
    fn wait_with_outcome<T, E: From<Error>>(
        &self,
        outcome: Outcome,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        if spin::is_core() {
            return Err(Error::OnCore.into());
        }
        let mut call = pin!(call);
        spin::with_blocking(|| {
            // Most reads complete on the first poll and need no waker.
            let mut context = Context::from_waker(Waker::noop());
            if let Poll::Ready(result) = call.as_mut().poll(&mut context) {
                return result;
            }
            let Some(timeout) = self.timeout else { return block_on(call) };
            block_on_timeout(timeout, call)
                .unwrap_or_else(|| Err(Error::TimedOut { outcome }.into()))
        })
    }

    /// Blocking form of [`Handle::get`].
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        // Creating and polling a future would be a noticeable part of a shared read.
        if !spin::is_core()
            && let Some(value) =
                self.handle.read_shared(key.as_ref(), |it| it.map(|it| it.value.to_vec()))
        {
            return Ok(value);
        }
        self.read(self.handle.get(key))
    }

    /// Blocking form of [`Handle::inspect`].
    pub fn inspect<T>(
        &self,
        key: impl AsRef<[u8]>,
        visit: impl Fn(&[u8]) -> T,
    ) -> Result<Option<T>, Error> {
        self.read(self.handle.inspect(key, visit))
    }

    /// Blocking form of [`Handle::get_ref`].
    pub fn get_ref(&self, key: impl AsRef<[u8]>) -> Result<Option<ValueGuard>, Error> {
        self.read(self.handle.get_ref(key))
    }

    /// Blocking form of [`Handle::get_or_try_insert_with`]. The timeout does not interrupt `load`.
    pub fn get_or_try_insert_with<E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        expiry: Expiry,
        load: impl FnOnce() -> Result<Vec<u8>, E>,
    ) -> Result<Vec<u8>, E> {
        self.wait(self.handle.get_or_try_insert_with(key, expiry, async { load() }))
    }

    /// Blocking form of [`Handle::get_versioned`].
    pub fn get_versioned(&self, key: impl AsRef<[u8]>) -> Result<Option<Versioned>, Error> {
        self.read(self.handle.get_versioned(key))
    }

    /// Blocking form of [`Handle::set`].
    pub fn set(&self, key: impl AsRef<[u8]>, value: impl Into<Vec<u8>>) -> Result<(), Error> {
        self.wait(self.handle.set(key, value))
    }

    /// Blocking form of [`Handle::set_with`].
    pub fn set_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Vec<u8>>,
        options: SetOptions,
    ) -> Result<SetOutcome, Error> {
        self.wait(self.handle.set_with(key, value, options))
    }

    /// Blocking form of [`Handle::enqueue_set`].
    pub fn enqueue_set(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Vec<u8>>,
    ) -> Result<Receipt<()>, Error> {
        self.wait_with_outcome(Outcome::NotApplied, self.handle.enqueue_set(key, value))
    }

    /// Blocking form of [`Handle::enqueue_set_with`].
    pub fn enqueue_set_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Vec<u8>>,
        options: SetOptions,
    ) -> Result<Receipt<SetOutcome>, Error> {
        self.wait_with_outcome(
            Outcome::NotApplied,
            self.handle.enqueue_set_with(key, value, options),
        )
    }

    /// Blocking form of [`Handle::enqueue_delete`].
    pub fn enqueue_delete(&self, key: impl AsRef<[u8]>) -> Result<Receipt<bool>, Error> {
        self.wait_with_outcome(Outcome::NotApplied, self.handle.enqueue_delete(key))
    }

    /// Blocking form of [`Handle::enqueue_increment`].
    pub fn enqueue_increment(
        &self,
        key: impl AsRef<[u8]>,
        delta: i64,
    ) -> Result<Receipt<i64>, Error> {
        self.wait_with_outcome(Outcome::NotApplied, self.handle.enqueue_increment(key, delta))
    }

    /// Blocking form of [`Handle::compare_and_set`].
    pub fn compare_and_set(
        &self,
        key: impl AsRef<[u8]>,
        version: Version,
        value: impl Into<Vec<u8>>,
    ) -> Result<SetOutcome, Error> {
        self.wait(self.handle.compare_and_set(key, version, value))
    }

    /// Blocking form of [`Handle::delete`].
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.wait(self.handle.delete(key))
    }

    /// Blocking form of [`Handle::get_many`].
    pub fn get_many<K: AsRef<[u8]>>(
        &self,
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Vec<u8>>>, Error> {
        self.read(self.handle.get_many(keys))
    }

    /// Blocking form of [`Handle::get_and_expire`].
    pub fn get_and_expire(
        &self,
        key: impl AsRef<[u8]>,
        expiry: Expiry,
    ) -> Result<Option<Vec<u8>>, Error> {
        self.wait(self.handle.get_and_expire(key, expiry))
    }

    /// Blocking form of [`Handle::take`].
    pub fn take(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Error> {
        self.wait(self.handle.take(key))
    }

    /// Blocking form of [`Handle::compare_and_delete`].
    pub fn compare_and_delete(
        &self,
        key: impl AsRef<[u8]>,
        version: Version,
    ) -> Result<bool, Error> {
        self.wait(self.handle.compare_and_delete(key, version))
    }

    /// Blocking form of [`Handle::append`].
    pub fn append(
        &self,
        key: impl AsRef<[u8]>,
        suffix: impl Into<Vec<u8>>,
    ) -> Result<usize, Error> {
        self.wait(self.handle.append(key, suffix))
    }

    /// Returns an iterator over all keys, each step of which can fail. See [`Handle::keys`].
    pub fn keys(&self) -> Result<BlockingKeys, Error> {
        self.wait(async { Ok(BlockingKeys(self.handle.keys())) })
    }

    /// Returns an iterator that blocks for each change and ends when the engine shuts down. See
    /// [`Handle::changes`].
    pub fn changes(&self) -> Result<BlockingChanges, Error> {
        self.wait(async { self.handle.changes() }).map(BlockingChanges)
    }

    /// Returns an iterator over the changes after `cursor`. See [`Handle::changes_since`].
    pub fn changes_since(&self, cursor: &ChangeCursor) -> Result<BlockingChanges, Error> {
        self.wait(async { self.handle.changes_since(cursor) }).map(BlockingChanges)
    }

    /// Blocking form of [`Handle::sync`].
    pub fn sync(&self) -> Result<(), Error> {
        self.wait(self.handle.sync())
    }

    /// Blocking form of [`Handle::health`].
    pub fn health(&self) -> Result<Health, Error> {
        self.read(self.handle.health())
    }

    /// Blocking form of [`Handle::scan`].
    pub fn scan(&self, from: Cursor, prefix: impl AsRef<[u8]>) -> Result<ScanPage, Error> {
        self.read(self.handle.scan(from, prefix))
    }

    /// Blocking form of [`Handle::members`].
    pub fn members(&self) -> Result<Vec<ClusterMember>, Error> {
        self.read(self.handle.members())
    }

    /// Blocking form of [`Handle::metrics`].
    pub fn metrics(&self) -> Result<String, Error> {
        self.read(self.handle.metrics())
    }

    /// Blocking form of [`Handle::wait_ready`].
    pub fn wait_ready(&self) -> Result<(), Error> {
        self.read(self.handle.wait_ready())
    }

    /// Blocking form of [`Handle::exists`].
    pub fn exists(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        self.read(self.handle.exists(key))
    }

    /// Blocking form of [`Handle::increment`].
    pub fn increment(&self, key: impl AsRef<[u8]>, delta: i64) -> Result<i64, Error> {
        self.wait(self.handle.increment(key, delta))
    }

    /// Blocking form of [`Handle::expire`].
    pub fn expire(&self, key: impl AsRef<[u8]>, expiry: Expiry) -> Result<bool, Error> {
        self.wait(self.handle.expire(key, expiry))
    }

    /// Blocking form of [`Handle::time_to_live`].
    pub fn time_to_live(&self, key: impl AsRef<[u8]>) -> Result<Option<Option<Duration>>, Error> {
        self.read(self.handle.time_to_live(key))
    }

    /// Blocking form of [`Handle::run_on`].
    pub fn run_on<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        work: impl FnOnce(&mut Shard) -> T + Send + 'static,
    ) -> Result<T, Error> {
        self.wait(self.handle.run_on(key, work))
    }

    /// Blocking form of [`Handle::transaction`].
    pub fn transaction<T: Send + 'static, E: From<Error> + Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        work: impl FnMut(&mut Shard) -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        self.wait(self.handle.transaction(key, work))
    }

    /// Blocking form of [`Handle::update`].
    pub fn update<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnMut(Option<&[u8]>) -> (Option<Vec<u8>>, T) + Send + 'static,
    ) -> Result<T, Error> {
        self.wait(self.handle.update(key, change))
    }

    /// Blocking form of [`Handle::update_with`].
    pub fn update_with<T: Send + 'static>(
        &self,
        key: impl AsRef<[u8]>,
        change: impl FnMut(Current<'_>) -> (Update, T) + Send + 'static,
    ) -> Result<T, Error> {
        self.wait(self.handle.update_with(key, change))
    }

    /// Blocking form of [`Handle::run_on_all`].
    pub fn run_on_all<T: Send + 'static>(
        &self,
        work: impl Fn(&mut Shard) -> T + Clone + Send + 'static,
    ) -> Result<Vec<T>, Error> {
        self.wait(self.handle.run_on_all(work))
    }

    /// Blocking form of [`Handle::snapshot`].
    pub fn snapshot(&self, name: Option<&str>) -> Result<SnapshotInfo, SnapshotError> {
        self.wait(self.handle.snapshot(name))
    }

    /// Blocking form of [`Handle::log_stats`].
    pub fn log_stats(&self) -> Result<Option<LogStats>, Error> {
        self.read(self.handle.log_stats())
    }

    /// Blocking form of [`Handle::stats`].
    pub fn stats(&self) -> Result<Stats, Error> {
        self.read(self.handle.stats())
    }

    /// Blocking form of [`Handle::clear`].
    pub fn clear(&self) -> Result<(), Error> {
        self.wait(self.handle.clear())
    }
}

/// Runs a future on this thread for at most `timeout`. Returns `None` on timeout.
pub(crate) fn block_on_timeout<T>(timeout: Duration, future: impl Future<Output = T>) -> Option<T> {
    let (parker, unparker) = parking::pair();
    let waker = Waker::from(unparker);
    let mut context = Context::from_waker(&waker);
    // A timeout that overflows the clock is treated as no timeout.
    let deadline = Instant::now().checked_add(timeout);
    let mut future = pin!(future);
    loop {
        if let Poll::Ready(output) = future.as_mut().poll(&mut context) {
            return Some(output);
        }
        match deadline {
            None => parker.park(),
            // Poll again even if the wait timed out, so that a result that has arrived is not lost.
            Some(deadline) if Instant::now() < deadline => {
                parker.park_deadline(deadline);
            }
            Some(_) => return None,
        }
    }
}
