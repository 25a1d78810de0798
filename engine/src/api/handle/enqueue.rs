//! Writes whose caller does not wait for the result.

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use gridkv_cluster::Token;
use gridkv_cluster::quorum::Level;
use gridkv_core::commands::embedded::Call;
use gridkv_core::commands::embedded::output::FromOutput;
use gridkv_core::commands::embedded::strings::StringWrite;
use gridkv_core::error::Error;

use super::Handle;
use crate::api::operations::Store;
use crate::api::operations::reply::{Reply, Step};
use crate::runtime::calls::group::{Group, Owner, Ticket};
use crate::runtime::calls::pending::PendingWrites;
use crate::runtime::tasks::{check_yielding, is_in_task};

/// The enqueued writes of a handle and its clones.
pub(super) struct Outboxes {
    pub(super) writes: Arc<PendingWrites>,
    /// For each core, the latest group. Writes join it until the core takes it.
    groups: Box<[Mutex<Option<Arc<Group>>>]>,
    /// The level of the first write. Calls at all levels are ordered as if they had this one.
    pub(super) level: Level,
}

/// A handle whose calls return a [`WriteTicket`] as soon as they are queued. See
/// [`Handle::enqueued`].
#[derive(Debug)]
pub struct Enqueued<'h, H = Handle>(pub(crate) &'h H);

impl<H> Clone for Enqueued<'_, H> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<H> Copy for Enqueued<'_, H> {}

impl Store for Enqueued<'_> {
    type Reply<'a, T: FromOutput>
        = Reply<'a, WriteTicket<T>>
    where
        Self: 'a;

    #[inline]
    fn call<T: FromOutput>(&self, call: Call) -> Reply<'_, WriteTicket<T>> {
        Reply::new(self.0, call, Handle::enqueue)
    }
}

/// The result of an [enqueued write](Handle::enqueued). Await it, or pass it to
/// [`Blocking::wait`](crate::Blocking::wait), for the acknowledgement.
///
/// # Cancel safety
///
/// Dropping it does not cancel the write, and leaves its error to the next [`Handle::sync`]. Await a
/// mutable reference to keep the result.
pub struct WriteTicket<T>(Ticket, PhantomData<fn() -> T>);

impl<T: FromOutput> Future for WriteTicket<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|result| result.and_then(T::from_output))
    }
}

impl<T> std::fmt::Debug for WriteTicket<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WriteTicket").finish_non_exhaustive()
    }
}

impl Handle {
    /// Returns a handle with the same operations, which return as soon as they are queued. They wait
    /// only while this handle has about 1,000 unfinished writes or 16 MiB in them. An operation on two
    /// keys, such as a move, returns once it has finished, and is not cancel safe.
    ///
    /// Later calls on this handle and all its clones, blocking ones included, run after a write if
    /// they may access its key. So do [`Handle::sync`], snapshots and publications. For other handles,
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
    /// store.enqueued().set("key", "value").await?;
    /// let ticket = store.enqueued().hash("visits").increment("ada", 1).await?;
    /// assert_eq!(store.get("key").await?.as_deref(), Some(&b"value"[..]));
    /// assert_eq!(ticket.await?, 1);
    /// # Ok::<(), gridkv::Error>(())
    /// # })?;
    /// # engine.shutdown()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// A call fails with [`Error::Closed`] and [`Error::CoreStopped`]. Its ticket has all other errors.
    #[must_use]
    pub const fn enqueued(&self) -> Enqueued<'_> {
        Enqueued(self)
    }

    /// The short form of [`enqueued`](Handle::enqueued)`().set(key, value)`.
    #[doc = cancel_safety!(enqueue)]
    #[inline]
    pub fn enqueue_set(
        &self,
        key: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Reply<'_, WriteTicket<()>> {
        Reply::new(self, Call::new(StringWrite::Set, key.as_ref()).with([value]), Self::enqueue)
    }

    fn enqueue<T: FromOutput>(&self, call: &mut Option<Call>) -> Step<'_, WriteTicket<T>> {
        let call = call.take().expect("a call starts once");
        let (token, has_second_key) =
            (self.token_of(call.key()), call.operation().has_second_key());
        let core = self.node().layout.core_of(token);
        if let Err(error) = self.caller.check_usable() {
            return Step::Done(Err(error));
        } else if self.node().ports[core].is_stopped() {
            return Step::Done(Err(self.caller.stopped_error(core)));
        }
        let outboxes = self.pending.get_or_init(|| Outboxes {
            writes: Arc::new(PendingWrites::new()),
            groups: self.node().ports.iter().map(|_| Mutex::default()).collect(),
            level: self.level,
        });
        if !has_second_key && !is_in_task() && outboxes.writes.try_add(token, &call) {
            return Step::Done(Ok(self.add_to_group(outboxes, token, call)));
        }
        Step::Boxed(Box::pin(async move {
            check_yielding().await?;
            // Only the first key keeps a call in order with others.
            if has_second_key {
                self.check_tags(&call)?;
                self.await_enqueued().await?;
            }
            outboxes.writes.add(token, &call).await;
            let ticket = self.add_to_group(outboxes, token, call);
            if has_second_key {
                outboxes.writes.wait().await;
            }
            Ok(ticket)
        }))
    }

    #[inline]
    fn add_to_group<T>(&self, outboxes: &Outboxes, token: Token, call: Call) -> WriteTicket<T> {
        let core = self.node().layout.core_of(token);
        let levels = (self.is_replicated().then_some(self.level), Some(outboxes.level));
        // Posting under this lock keeps the groups in order.
        let mut latest = outboxes.groups[core].lock().unwrap_or_else(PoisonError::into_inner);
        let appended = match &*latest {
            Some(group) => group.append(levels, token, call),
            None => Err(call),
        };
        let ticket = appended.unwrap_or_else(|call| {
            let (port, writes) = (&self.node().ports[core], Arc::clone(&outboxes.writes));
            let owner = Owner {
                epoch: writes.begin_group(),
                writes,
                doorbell: Arc::downgrade(port.doorbell()),
            };
            let (submission, ticket) = Group::open(levels, Some(owner), token, call);
            *latest = Some(Arc::clone(&submission.group));
            port.post_enqueued(submission);
            ticket
        });
        WriteTicket(ticket, PhantomData)
    }

    /// Waits until the writes that this handle and its clones have enqueued so far are finished.
    pub(crate) async fn await_enqueued(&self) -> Result<(), Error> {
        if let Some(outboxes) = self.pending.get().filter(|it| !it.writes.is_idle()) {
            self.caller.check_usable()?;
            check_yielding().await?;
            outboxes.writes.wait().await;
        }
        Ok(())
    }

    /// Returns and forgets the first error whose ticket was dropped unread.
    pub(crate) fn take_enqueued_error(&self) -> Result<(), Error> {
        self.pending.get().and_then(|it| it.writes.take_unread_error()).map_or(Ok(()), Err)
    }

    /// Returns true if an enqueued write of this key may be unfinished.
    #[inline]
    pub(crate) fn is_pending(&self, token: Token) -> bool {
        self.pending.get().is_some_and(|it| it.writes.contains(token))
    }
}
