//! Writes whose caller does not wait for the result.

use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};

use gridkv_cluster::Token;
use gridkv_cluster::quorum::Level;
use gridkv_core::commands::embedded::{Call, EntryId};
use gridkv_core::error::Error;

use super::Handle;
use crate::api::operations::Store;
use crate::api::operations::reply::{Convert, Request};
use crate::api::plugin::BoxFuture;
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
    type Reply<'a, T>
        = Enqueuing<'a, T>
    where
        Self: 'a;
    type JobId = EntryId;

    #[inline]
    fn request<T>(&self, request: Request, convert: Convert<T>) -> Enqueuing<'_, T> {
        Enqueuing { handle: self.0, request: Some(request), waiting: None, convert }
    }
}

/// A future that queues a write, and returns its [`WriteTicket`]. The write has not run by then.
#[must_use = "a write is not queued unless this is awaited"]
pub struct Enqueuing<'a, T> {
    handle: &'a Handle,
    request: Option<Request>,
    waiting: Option<BoxFuture<'a, Result<Ticket, Error>>>,
    convert: Convert<T>,
}

impl<T> Future for Enqueuing<'_, T> {
    type Output = Result<WriteTicket<T>, Error>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { handle, request, waiting, convert } = &mut *self;
        if let Some(request) = request.take() {
            match handle.try_enqueue(request) {
                Ok(ticket) => return Poll::Ready(Ok(WriteTicket(ticket, *convert))),
                Err(request) => *waiting = Some(Box::pin(handle.enqueue(request))),
            }
        }
        let waiting = waiting.as_mut().expect("a future is polled after it has completed");
        waiting.as_mut().poll(context).map_ok(|ticket| WriteTicket(ticket, *convert))
    }
}

impl<T> std::fmt::Debug for Enqueuing<'_, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Enqueuing").finish_non_exhaustive()
    }
}

/// The result of an [enqueued write](Handle::enqueued). Await it, or pass it to
/// [`Blocking::wait`](crate::Blocking::wait), for the acknowledgement.
///
/// # Cancel safety
///
/// Dropping it is like [`WriteTicket::detach`]. Await a mutable reference to keep the result.
#[must_use = "the write is only queued: await the ticket to know that it is durable, or call `detach`"]
pub struct WriteTicket<T>(Ticket, Convert<T>);

impl<T> WriteTicket<T> {
    /// Lets the write run without waiting for it. A crash may lose it until [`Handle::sync`] has returned,
    /// which also reports its error.
    pub fn detach(self) {}
}

impl<T> Future for WriteTicket<T> {
    type Output = Result<T, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(context).map(|result| result.and_then(self.1))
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
    /// [`Engine::shutdown`](crate::Engine::shutdown) applies and syncs queued writes. It fails if
    /// it has to give up on some, because they keep waiting for a lock, the disk or replicas.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
    /// # let store = engine.handle();
    /// # futures_lite::future::block_on(async {
    /// store.enqueued().set("key", "value").await?.detach();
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

    #[inline]
    fn outboxes(&self, token: Token) -> Result<&Outboxes, Error> {
        self.caller.check_usable()?;
        let core = self.node().layout.core_of(token);
        if self.node().ports[core].is_stopped() {
            return Err(self.caller.stopped_error(core));
        }
        Ok(self.pending.get_or_init(|| Outboxes {
            writes: Arc::new(PendingWrites::new(Arc::clone(&self.node().failed_writes))),
            groups: self.node().ports.iter().map(|_| Mutex::default()).collect(),
            level: self.level,
        }))
    }

    /// Queues a write if that needs no waiting, and otherwise returns it.
    #[inline]
    #[expect(clippy::result_large_err, reason = "boxing would allocate")]
    fn try_enqueue(&self, request: Request) -> Result<Ticket, Request> {
        let Request::Ready(call) = request else { return Err(request) };
        let token = self.token_of(call.key());
        let may_add = !call.operation().has_second_key() && !is_in_task();
        match self.outboxes(token) {
            Ok(outboxes) if may_add && outboxes.writes.try_add(token, &call) => {
                Ok(self.add_to_group(outboxes, token, call))
            }
            _ => Err(Request::Ready(call)),
        }
    }

    async fn enqueue(&self, request: Request) -> Result<Ticket, Error> {
        let call = request.resolve(self).await?;
        let (token, has_second_key) =
            (self.token_of(call.key()), call.operation().has_second_key());
        let outboxes = self.outboxes(token)?;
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
    }

    #[inline]
    fn add_to_group(&self, outboxes: &Outboxes, token: Token, call: Call) -> Ticket {
        let core = self.node().layout.core_of(token);
        let levels = (self.is_replicated().then_some(self.level), Some(outboxes.level));
        // Posting under this lock keeps the groups in order.
        let mut latest = outboxes.groups[core].lock().unwrap_or_else(PoisonError::into_inner);
        let appended = match &*latest {
            Some(group) => group.append(levels, token, call),
            None => Err(call),
        };
        appended.unwrap_or_else(|call| {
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
        })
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
