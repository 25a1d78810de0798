//! The future of an operation.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use gridkv_core::commands::embedded::{Call, Output};
use gridkv_core::error::Error;
use gridkv_core::exec::job::Access;

use crate::api::handle::Handle;
use crate::api::plugin::BoxFuture;
use crate::runtime::calls::group::Ticket;
use crate::runtime::spin::Spinning;

/// Starts a call. It takes the call unless it is done.
type Start<'a, T> = fn(&'a Handle, &mut Option<Call>) -> Step<'a, T>;

pub(crate) enum Step<'a, T> {
    Unsent(&'a Handle, Start<'a, T>),
    Sent {
        handle: &'a Handle,
        ticket: Spinning<Ticket>,
        access: Access,
        core: usize,
        convert: fn(Output) -> Result<T, Error>,
    },
    Boxed(BoxFuture<'a, Result<T, Error>>),
    Done(Result<T, Error>),
    Taken,
}

/// A future of `Result<T, Error>`, which works with any executor. It owns a copy of the arguments,
/// and does nothing until it is polled.
#[must_use = "an operation does nothing unless it is awaited"]
pub struct Reply<'a, T> {
    call: Option<Call>,
    step: Step<'a, T>,
}

impl<'a, T> Reply<'a, T> {
    #[inline]
    pub(crate) const fn new(handle: &'a Handle, call: Call, start: Start<'a, T>) -> Self {
        Self { call: Some(call), step: Step::Unsent(handle, start) }
    }

    pub(crate) fn boxed(future: impl Future<Output = Result<T, Error>> + Send + 'a) -> Self {
        Self { call: None, step: Step::Boxed(Box::pin(future)) }
    }
}

impl<T> Unpin for Reply<'_, T> {}

impl<T> Future for Reply<'_, T> {
    type Output = Result<T, Error>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { call, step } = &mut *self;
        if let Step::Unsent(handle, start) = *step {
            match start(handle, call) {
                Step::Done(result) => {
                    *step = Step::Taken;
                    return Poll::Ready(result);
                }
                next => *step = next,
            }
        }
        let result = match step {
            Step::Sent { handle, ticket, access, core, convert } => {
                let result = ready!(Pin::new(ticket).poll(context));
                result.map_err(|error| handle.refine(error, *access, *core)).and_then(*convert)
            }
            Step::Boxed(future) => ready!(future.as_mut().poll(context)),
            _ => panic!("a future is polled after it has completed"),
        };
        *step = Step::Taken;
        Poll::Ready(result)
    }
}

impl<T> std::fmt::Debug for Reply<'_, T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reply").finish_non_exhaustive()
    }
}
