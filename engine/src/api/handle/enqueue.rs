//! Writes whose caller does not wait for the result.
//!
//! A handle tracks the keys of its unfinished writes in a Bloom filter. A call for such a key goes
//! to the core, where it runs after them. Other calls wait at a [`Barrier`] for all earlier writes.
//!
//! ```text
//!   filter word   63..48 number of unfinished writes   47..0 their bits, reset at a count of 0
//! ```

use std::pin::Pin;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use event_listener::Event;
use gridkv_cluster::Token;
use gridkv_cluster::quorum::Level;
use gridkv_core::error::Error;
use gridkv_core::exec::equivalent;
use gridkv_core::exec::job::ReplicationHooks;
use gridkv_core::shard::{SetOptions, SetOutcome};
use gridkv_net::ring::Doorbell;

use super::barrier::Barrier;
use super::{Handle, KeyRequest};
use crate::Shard;
use crate::runtime::mailbox::Message;
use crate::runtime::tasks::check_yielding;

/// Maximum number of unfinished writes of a handle. A caller at the limit resumes at half of it.
const PENDING_COUNT_MAX: usize = 1_024;
/// A write counts once more for each multiple of this size, so they hold about 16 MiB at most.
const BYTES_PER_COUNT: usize = 16 << 10;
const WORD_COUNT: usize = 512;
const ONE_WRITE: u64 = 1 << 48;

/// The unfinished writes of a handle.
pub(super) struct PendingWrites {
    filter: [AtomicU64; WORD_COUNT],
    count: AtomicUsize,
    drained: Event,
    barrier: Barrier,
    /// The first error that no ticket has delivered.
    unread_error: Mutex<Option<Error>>,
    /// The level of the first write. Calls at all levels are ordered as if they had this one.
    pub(super) level: Level,
}

impl PendingWrites {
    fn new(level: Level) -> Arc<Self> {
        let filter = [const { AtomicU64::new(0) }; WORD_COUNT];
        let (count, drained, barrier, unread_error) = Default::default();
        Arc::new(Self { filter, count, drained, barrier, unread_error, level })
    }

    fn unread_error(&self) -> MutexGuard<'_, Option<Error>> {
        self.unread_error.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[inline]
    fn locate(&self, Token(token): Token) -> (&AtomicU64, u64) {
        let bits = 1 << (token & 15) | 1 << 16 << (token >> 4 & 15) | 1 << 32 << (token >> 8 & 15);
        (&self.filter[(token >> 12) as usize % WORD_COUNT], bits)
    }

    fn try_add(self: &Arc<Self>, token: Token, count: usize) -> Option<PendingWrite> {
        self.count
            .fetch_update(SeqCst, SeqCst, |it| (it < PENDING_COUNT_MAX).then_some(it + count))
            .ok()?;
        let (word, bits) = self.locate(token);
        let _ = word.fetch_update(Relaxed, Relaxed, |it| Some((it | bits) + ONE_WRITE));
        Some(PendingWrite { writes: Arc::clone(self), token, count })
    }

    async fn add(self: &Arc<Self>, token: Token, bytes: usize) -> PendingWrite {
        let mut listener = None;
        loop {
            match (self.try_add(token, 1 + bytes / BYTES_PER_COUNT), listener.take()) {
                (Some(write), _) => return write,
                // Register and then retry, so that a notification in between is not missed.
                (None, None) => listener = Some(self.drained.listen()),
                (None, Some(listener)) => listener.await,
            }
        }
    }
}

/// Part of a job, and dropped with it.
struct PendingWrite {
    writes: Arc<PendingWrites>,
    token: Token,
    count: usize,
}

impl Drop for PendingWrite {
    fn drop(&mut self) {
        let remove = |word| Some(if word < 2 * ONE_WRITE { 0 } else { word - ONE_WRITE });
        let _ = self.writes.locate(self.token).0.fetch_update(Release, Relaxed, remove);
        let before = self.writes.count.fetch_sub(self.count, SeqCst);
        if (before - self.count..before).contains(&(PENDING_COUNT_MAX / 2)) {
            self.writes.drained.notify(usize::MAX);
        }
    }
}

/// Holds back the [`Barrier`] until the result of a write has been sent.
struct Unfinished {
    writes: Arc<PendingWrites>,
    epoch: u32,
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        self.writes.barrier.leave(self.epoch);
    }
}

/// The error of a write. If it is dropped unread, [`Handle::sync`] reports it.
struct Failed {
    writes: Arc<PendingWrites>,
    error: Option<Error>,
}

impl Drop for Failed {
    fn drop(&mut self) {
        if let Some(error) = self.error.take() {
            self.writes.unread_error().get_or_insert(error);
        }
    }
}

/// The result of an [enqueued write](Handle::enqueue_set). Await it, or pass it to
/// [`Blocking::wait`](crate::Blocking::wait), for the acknowledgement. Dropping it does not cancel
/// the write, and leaves its error to the next [`Handle::sync`].
pub struct WriteTicket<T> {
    result: oneshot::AsyncReceiver<Result<T, Failed>>,
    /// Rung when the caller starts to wait, because the core may be waiting for more writes.
    doorbell: Option<Arc<Doorbell>>,
}

impl<T> Future for WriteTicket<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let result = Pin::new(&mut self.result).poll(context);
        if let Some(doorbell) = self.doorbell.take_if(|_| result.is_pending()) {
            doorbell.ring();
        }
        let read = |mut failed: Failed| failed.error.take().expect("an error is read once");
        result.map(|result| result.map_err(|_| Error::Interrupted)?.map_err(read))
    }
}

impl<T> std::fmt::Debug for WriteTicket<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriteTicket").finish_non_exhaustive()
    }
}

impl Handle {
    /// Like [`Handle::set`], but returns as soon as the write is queued. It waits only while this
    /// handle has about 1,000 unfinished writes or 16 MiB in them, or the core's mailbox is full.
    ///
    /// Later calls on this handle and all its clones, blocking ones included, run after the write if
    /// they may access `key`. So do [`Handle::sync`], snapshots and publications. For other handles,
    /// the write takes effect by the time its [`WriteTicket`] completes.
    /// Unless a caller waits for it, the core may delay it by 0.2 ms to collect a batch. In a cluster,
    /// a read at [`Consistency::One`](crate::Consistency::One) may miss it like any other write.
    ///
    /// Clones share the limit and 4 KiB of state. Threads that need not see each other's unfinished
    /// writes wait less with separate handles from [`Engine::handle`](crate::Engine::handle).
    ///
    /// [`Engine::shutdown`](crate::Engine::shutdown) applies and syncs queued writes, but gives up
    /// on those that wait for a disk read or for replicas for more than a second.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// let ticket = store.enqueue_set("key", "value").await?;
    /// assert_eq!(store.get("key").await?.as_deref(), Some(&b"value"[..]));
    /// ticket.await?;
    /// # Ok::<(), gridkv::Error>(())
    /// # })?;
    /// # engine.shutdown()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::Closed`] and [`Error::CoreStopped`]. The ticket has the errors of [`Handle::set`].
    pub async fn enqueue_set(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Vec<u8>>,
    ) -> Result<WriteTicket<()>, Error> {
        let value = value.into();
        let request = KeyRequest::write(key.as_ref().to_vec(), value.len());
        self.enqueue(request, move |shard, key| shard.set(key, &value), ReplicationHooks::default())
            .await
    }

    /// The [enqueued](Handle::enqueue_set) form of [`Handle::set_with`].
    pub async fn enqueue_set_with(
        &self,
        key: impl AsRef<[u8]>,
        value: impl Into<Vec<u8>>,
        options: SetOptions,
    ) -> Result<WriteTicket<SetOutcome>, Error> {
        let (key, value) = (key.as_ref().to_vec(), value.into());
        let hooks = self.set_hooks(&key, &value, &options);
        let request = KeyRequest::write(key, value.len());
        self.enqueue(request, move |shard, key| shard.set_with(key, &value, &options), hooks).await
    }

    /// The [enqueued](Handle::enqueue_set) form of [`Handle::delete`].
    pub async fn enqueue_delete(&self, key: impl AsRef<[u8]>) -> Result<WriteTicket<bool>, Error> {
        let key = key.as_ref().to_vec();
        let hooks = self.forwarding_hooks(|| Some(equivalent::delete(&key)), equivalent::to_bool);
        self.enqueue(KeyRequest::write(key, 0), Shard::delete, hooks).await
    }

    /// The [enqueued](Handle::enqueue_set) form of [`Handle::increment`].
    pub async fn enqueue_increment(
        &self,
        key: impl AsRef<[u8]>,
        delta: i64,
    ) -> Result<WriteTicket<i64>, Error> {
        let key = key.as_ref().to_vec();
        let hooks = self
            .forwarding_hooks(|| Some(equivalent::increment(&key, delta)), equivalent::to_integer);
        self.enqueue(
            KeyRequest::write(key, 0),
            move |shard, key| shard.increment(key, delta),
            hooks,
        )
        .await
    }

    async fn enqueue<T: Send + 'static>(
        &self,
        request: KeyRequest,
        mut work: impl FnMut(&mut Shard, &[u8]) -> Result<T, Error> + Send + 'static,
        hooks: ReplicationHooks<T>,
    ) -> Result<WriteTicket<T>, Error> {
        self.caller.check_usable()?;
        let token = self.token_of(&request.key);
        let pending = self
            .pending
            .get_or_init(|| PendingWrites::new(self.level))
            .add(token, request.key.len() + request.payload_bytes)
            .await;
        let unfinished = Unfinished {
            epoch: pending.writes.barrier.enter(),
            writes: Arc::clone(&pending.writes),
        };
        let (sender, result) = oneshot::async_channel();
        let complete = move |result: Result<T, Error>| {
            let fail =
                |error| Failed { writes: Arc::clone(&unfinished.writes), error: Some(error) };
            drop(sender.send(result.map_err(fail)));
            drop(unfinished);
        };
        let work = move |shard: &mut Shard, key: &[u8]| {
            let _captured = &pending;
            work(shard, key)
        };
        let job = self.keyed_job(token, request, work, hooks, complete);
        let core = self.node().layout.core_of(token);
        self.caller.post(core, Message::Enqueued(job)).await?;
        Ok(WriteTicket { result, doorbell: Some(Arc::clone(self.node().ports[core].doorbell())) })
    }

    /// Waits until the writes that this handle and its clones have enqueued so far are finished.
    pub(crate) async fn await_enqueued(&self) -> Result<(), Error> {
        if let Some(pending) = self.pending.get().filter(|it| !it.barrier.is_idle()) {
            self.caller.check_usable()?;
            check_yielding().await?;
            pending.barrier.wait().await;
        }
        Ok(())
    }

    /// Returns and forgets the first error whose ticket was dropped unread.
    pub(crate) fn take_enqueued_error(&self) -> Result<(), Error> {
        self.pending.get().and_then(|it| it.unread_error().take()).map_or(Ok(()), Err)
    }

    /// Returns true if an enqueued write of this key may be unfinished.
    #[inline]
    pub(crate) fn is_pending(&self, token: Token) -> bool {
        self.pending
            .get()
            .map(|it| it.locate(token))
            .is_some_and(|(word, bits)| word.load(Acquire) & bits == bits)
    }
}
