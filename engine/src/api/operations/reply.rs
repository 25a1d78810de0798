//! An operation on its way to a [`Store`](super::Store), and its future.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use gridkv_core::commands::embedded::{Call, Output};
use gridkv_core::error::Error;
use gridkv_core::exec::job::Access;

use crate::api::handle::Handle;
use crate::api::plugin::BoxFuture;
use crate::runtime::calls::group::Ticket;
use crate::runtime::spin::Spinning;

/// Converts the result of an operation to its type. It runs on the caller's thread.
pub(crate) type Convert<T> = fn(Output) -> Result<T, Error>;

/// An operation as a store receives it.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "boxing would allocate for each call")]
#[expect(unnameable_types, reason = "it seals `Store`")]
pub enum Request {
    /// A call on keys of the store.
    Ready(Call),
    /// A call whose keys still lack the prefix of the keyspace with this name.
    InKeyspace(Arc<str>, Box<Call>),
    /// An argument could not be encoded.
    Invalid(Error),
}

impl Request {
    /// Returns the same request on the keys of a numbered database. Database 0 has no prefix.
    #[inline]
    pub(crate) fn in_database(self, prefix: &[u8]) -> Self {
        match self {
            _ if prefix.is_empty() => self,
            Self::Ready(call) => Self::Ready(call.with_prefix(prefix)),
            Self::InKeyspace(..) => Self::Invalid(crate::api::keyspaces::IN_DATABASE),
            Self::Invalid(_) => self,
        }
    }

    /// Returns the call on the keys of the store. This may read the catalog of keyspaces.
    pub(crate) async fn resolve(self, handle: &Handle) -> Result<Call, Error> {
        match self {
            Self::Ready(call) => Ok(call),
            Self::InKeyspace(name, call) => handle.resolve_in_keyspace(&name, &call).await,
            Self::Invalid(error) => Err(error),
        }
    }
}

pub(crate) enum Progress<'a> {
    Unsent(&'a Handle),
    Sent { handle: &'a Handle, ticket: Spinning<Ticket>, access: Access, core: usize },
    Boxed(BoxFuture<'a, Result<Output, Error>>),
    Taken,
}

thread_local! {
    /// The total of the innermost [`measure_waits`] in this thread.
    static WAITED: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Runs `poll`, and adds to `total` how long the operations that it polls have waited since their last poll.
pub(crate) fn measure_waits<T>(total: &mut Duration, poll: impl FnOnce() -> T) -> T {
    let outer = WAITED.replace(Some(Duration::ZERO));
    let result = poll();
    let waited = WAITED.get().unwrap_or_default();
    WAITED.set(outer.map(|it| it + waited));
    *total += waited;
    result
}

/// A future of `Result<T, Error>`, which works with any executor. It owns a copy of the arguments,
/// and does nothing until it is polled.
#[must_use = "an operation does nothing unless it is awaited"]
pub struct Reply<'a, T> {
    call: Option<Call>,
    progress: Progress<'a>,
    convert: Convert<T>,
    /// Set only within [`measure_waits`].
    polled_at: Option<Instant>,
}

impl<'a, T> Reply<'a, T> {
    #[inline]
    pub(crate) const fn new(handle: &'a Handle, call: Call, convert: Convert<T>) -> Self {
        Self { call: Some(call), progress: Progress::Unsent(handle), convert, polled_at: None }
    }

    pub(crate) fn boxed(
        future: impl Future<Output = Result<Output, Error>> + Send + 'a,
        convert: Convert<T>,
    ) -> Self {
        Self { call: None, progress: Progress::Boxed(Box::pin(future)), convert, polled_at: None }
    }
}

impl<T> Future for Reply<'_, T> {
    type Output = Result<T, Error>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { call, progress, convert, polled_at } = &mut *self;
        if let Progress::Unsent(handle) = *progress {
            *progress = Progress::Taken;
            if let Some(output) = call.as_ref().and_then(|it| handle.read_call(it)) {
                return Poll::Ready(convert(output));
            }
            *progress = handle.send(call.take().expect("a call starts once"))?;
        }
        let waited = WAITED.get();
        let poll = match progress {
            Progress::Sent { handle, ticket, access, core } => {
                let poll = Pin::new(ticket).poll(context);
                poll.map_err(|error| handle.refine(error, *access, *core))
            }
            Progress::Boxed(future) => future.as_mut().poll(context),
            _ => panic!("a future is polled after it has completed"),
        };
        if let Some(waited) = waited {
            let now = Instant::now();
            WAITED.set(Some(waited + (now - polled_at.replace(now).unwrap_or(now))));
        }
        let result = ready!(poll);
        *progress = Progress::Taken;
        Poll::Ready(result.and_then(*convert))
    }
}

impl<T> std::fmt::Debug for Reply<'_, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reply").finish_non_exhaustive()
    }
}
