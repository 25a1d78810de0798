//! The embedded API for threads without an executor.

use std::pin::pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures_lite::Stream;
use futures_lite::future::block_on;
use gridkv_core::commands::embedded::{Current, Effect, EntryId, Update};
use gridkv_core::error::{Error, Outcome};
use gridkv_core::scan::Cursor;
use gridkv_core::shard::{Expiry, Versioned};
use gridkv_storage::{LogStats, Stats};

use crate::api::handle::Handle;
use crate::api::handle::enqueue::{Enqueued, WriteTicket};
use crate::api::health::{ClusterMember, Health};
use crate::api::operations::Store;
use crate::api::operations::reply::{Convert, Request};
use crate::api::operations::shard::Shard;
use crate::api::scan::ScanPage;
use crate::api::transaction::Transaction;
use crate::api::value::ValueGuard;
use crate::backup::snapshot::{SnapshotError, SnapshotInfo, StoredSnapshot};
use crate::runtime::spin;

/// A [`Handle`] whose calls block the calling thread.
///
/// # Errors
///
/// Each method fails like its counterpart on [`Handle`], with [`Error::OnCore`] if it is called on
/// an engine core, and with [`Error::TimedOut`] after [`Blocking::with_timeout`].
#[derive(Clone, Debug)]
pub struct Blocking {
    pub(super) handle: Handle,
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

impl Store for Blocking {
    type Reply<'a, T> = Result<T, Error>;
    type JobId = EntryId;

    #[inline(always)]
    fn request<T>(&self, request: Request, convert: Convert<T>) -> Result<T, Error> {
        let is_read = match &request {
            Request::Ready(call) => call.operation().effect() == Effect::Read,
            Request::InKeyspace(_, call) => call.operation().effect() == Effect::Read,
            Request::Invalid(_) => true,
        };
        // Creating and polling a future would be a noticeable part of a shared read.
        if is_read
            && !spin::is_core()
            && let Request::Ready(call) = &request
            && let Some(output) = self.handle.read_call(call)
        {
            return convert(output);
        }
        let outcome = if is_read { Outcome::NotApplied } else { Outcome::Unknown };
        self.wait_with_outcome(outcome, self.handle.request(request, convert))
    }
}

impl Store for Enqueued<'_, Blocking> {
    type Reply<'a, T>
        = Result<WriteTicket<T>, Error>
    where
        Self: 'a;
    type JobId = EntryId;

    #[inline]
    fn request<T>(&self, request: Request, convert: Convert<T>) -> Result<WriteTicket<T>, Error> {
        let is_awaited = matches!(&request, Request::Ready(it) if it.operation().has_second_key());
        let outcome = if is_awaited { Outcome::Unknown } else { Outcome::NotApplied };
        self.0.wait_with_outcome(outcome, self.0.handle.enqueued().request(request, convert))
    }
}

impl Blocking {
    /// Returns the asynchronous handle, whose futures and streams [`Blocking::wait`] and [`Blocking::iter`]
    /// accept.
    #[must_use]
    pub const fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Blocking form of [`Handle::enqueued`].
    #[must_use]
    pub const fn enqueued(&self) -> Enqueued<'_, Self> {
        Enqueued(self)
    }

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
    /// of [`Job`](crate::Job). Fails with the error of `call`.
    pub fn wait<T, E: From<Error>>(
        &self,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        self.wait_with_outcome(Outcome::Unknown, call)
    }

    /// Blocks until `call` completes. On timeout, fails with `Error::TimedOut` and `outcome`.
    pub(super) fn wait_with_outcome<T, E: From<Error>>(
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
        self.wait_with_outcome(Outcome::NotApplied, self.handle.get(key))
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

    /// Returns an iterator that blocks for each item of a stream of this engine, such as [`Handle::keys`],
    /// [`Handle::changes`] or a [range](crate::Table::range). Pass a mutable reference to keep the stream.
    ///
    /// # Errors
    ///
    /// Only [`Error::OnCore`].
    pub fn iter<S: Stream + Unpin>(
        &self,
        stream: S,
    ) -> Result<impl Iterator<Item = S::Item> + use<S>, Error> {
        if spin::is_core() {
            Err(Error::OnCore)
        } else {
            Ok(futures_lite::stream::block_on(stream))
        }
    }

    /// Blocking form of [`Handle::transaction`]. This thread runs the async closure, so it needs no
    /// executor. The timeout covers all attempts.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// let store = engine.handle().blocking();
    /// let total = store.transaction(async |tx| {
    ///     tx.increment("ada", 1).await?;
    ///     tx.increment("total", 1).await
    /// })?;
    /// assert_eq!(total, 1);
    /// # Ok(())
    /// # }
    /// ```
    pub fn transaction<T, E: From<Error>, F: Future<Output = Result<T, E>>>(
        &self,
        work: impl Fn(Transaction) -> F,
    ) -> Result<T, E> {
        self.wait(self.handle.transaction(work))
    }
}

/// Defines methods that block on the [`Handle`] method of the same name. `$outcome` is the outcome
/// of a call that times out. Generic parameters are written in square brackets.
macro_rules! blocking_methods {
    ($outcome:expr; $(
        fn $name:ident $([$($generic:tt)+])? ($($arg:ident: $type:ty),* $(,)?) -> $result:ty;
    )+) => {
        impl Blocking {$(
            #[doc = concat!("Blocking form of [`Handle::", stringify!($name), "`].")]
            pub fn $name $(<$($generic)+>)? (&self, $($arg: $type),*) -> $result {
                self.wait_with_outcome($outcome, self.handle.$name($($arg),*))
            }
        )+}
    };
}

// Calls that only read have no effect if they time out.
blocking_methods! {
    Outcome::NotApplied;
    fn inspect[T](key: impl AsRef<[u8]>, visit: impl Fn(&[u8]) -> T) -> Result<Option<T>, Error>;
    fn get_ref(key: impl AsRef<[u8]>) -> Result<Option<ValueGuard>, Error>;
    fn get_versioned(key: impl AsRef<[u8]>) -> Result<Option<Versioned>, Error>;
    fn get_many[K: AsRef<[u8]>](
        keys: impl IntoIterator<Item = K>,
    ) -> Result<Vec<Option<Vec<u8>>>, Error>;
    fn health() -> Result<Health, Error>;
    fn scan(from: Cursor, prefix: impl AsRef<[u8]>) -> Result<ScanPage, Error>;
    fn members() -> Result<Vec<ClusterMember>, Error>;
    fn metrics() -> Result<String, Error>;
    fn wait_ready() -> Result<(), Error>;
    fn exists(key: impl AsRef<[u8]>) -> Result<bool, Error>;
    fn time_to_live(key: impl AsRef<[u8]>) -> Result<Option<Option<Duration>>, Error>;
    fn log_stats() -> Result<Option<LogStats>, Error>;
    fn stats() -> Result<Stats, Error>;
}

blocking_methods! {
    Outcome::Unknown;
    fn sync() -> Result<(), Error>;
    fn run_on[T: Send + 'static](
        keys: impl IntoIterator<Item: AsRef<[u8]>>,
        work: impl FnOnce(&mut Shard) -> T + Send + 'static,
    ) -> Result<T, Error>;
    fn update[T: Send + 'static](
        key: impl AsRef<[u8]>,
        change: impl Fn(Option<&[u8]>) -> (Option<Vec<u8>>, T) + Send + 'static,
    ) -> Result<T, Error>;
    fn update_with[T: Send + 'static](
        key: impl AsRef<[u8]>,
        change: impl Fn(Current<'_>) -> (Update, T) + Send + 'static,
    ) -> Result<T, Error>;
    fn run_on_all[T: Send + 'static](
        work: impl Fn(&mut Shard) -> T + Clone + Send + 'static,
    ) -> Result<Vec<T>, Error>;
    fn snapshot(name: Option<&str>) -> Result<SnapshotInfo, SnapshotError>;
    fn snapshots() -> Result<Vec<StoredSnapshot>, SnapshotError>;
    fn remove_snapshot(name: &str) -> Result<(), SnapshotError>;
    fn clear() -> Result<(), Error>;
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
