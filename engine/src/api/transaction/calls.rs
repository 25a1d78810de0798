//! Runs the calls of one attempt one at a time, in the order in which they are first polled.
//!
//! The application may stop polling a call without dropping it, as `select!` does with a borrowed future or a
//! stream. The call in progress therefore belongs to the attempt, and not to its caller's future. Both its
//! caller and the task of the transaction advance it, so it never holds up later calls or the commit.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use gridkv_core::commands::embedded::Output;
use gridkv_core::error::Error;

use super::attempt::{Attempt, Checked, Conflict};
use crate::api::operations::reply::Request;
use crate::api::plugin::BoxFuture;

/// The state that the clones of a [`Transaction`](super::Transaction) share.
pub(super) struct Calls {
    /// Locked by the call in progress, and after the [end](Calls::end) by the commit.
    pub(super) attempt: async_lock::Mutex<Attempt>,
    queue: Mutex<Queue>,
    wakers: Mutex<Wakers>,
    has_conflict: AtomicBool,
}

/// The calls whose callers have no result yet, by their numbers.
#[derive(Default)]
struct Queue {
    call_count: u64,
    waiting: BTreeMap<u64, (Request, Waker)>,
    running: Option<(u64, BoxFuture<'static, Checked<Output>>)>,
    results: BTreeMap<u64, Checked<Output>>,
    has_ended: bool,
}

/// The tasks that advance the call in progress.
#[derive(Clone, Default)]
struct Wakers {
    caller: Option<Waker>,
    transaction: Option<Waker>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Wake for Calls {
    fn wake(self: Arc<Self>) {
        let Wakers { caller, transaction } = lock(&self.wakers).clone();
        let is_caller = |it: &Waker| caller.as_ref().is_some_and(|caller| caller.will_wake(it));
        transaction.filter(|it| !is_caller(it)).into_iter().chain(caller).for_each(Waker::wake);
    }
}

impl Calls {
    pub(super) fn new(attempt: Attempt) -> Arc<Self> {
        let (queue, wakers, has_conflict) = Default::default();
        Arc::new(Self { attempt: attempt.into(), queue, wakers, has_conflict })
    }

    pub(super) fn has_conflict(&self) -> bool {
        self.has_conflict.load(Ordering::Acquire)
    }

    /// Runs a call. If the future is dropped while the call waits or runs, the attempt goes on without it.
    pub(super) fn run(self: &Arc<Self>, request: Request) -> Turn<'_> {
        Turn { calls: self, request: Some(request), number: None }
    }

    /// Advances the calls from the task of the transaction, which is woken whenever that is due.
    pub(super) fn assist(self: &Arc<Self>, context: &Context<'_>) {
        lock(&self.wakers).transaction = Some(context.waker().clone());
        self.advance(&mut lock(&self.queue), None);
    }

    /// Cancels the remaining calls, and makes later ones fail.
    pub(super) fn end(&self) {
        let ended = Queue { has_ended: true, ..Queue::default() };
        let Queue { waiting, running, .. } = std::mem::replace(&mut *lock(&self.queue), ended);
        let caller = std::mem::take(&mut *lock(&self.wakers)).caller.filter(|_| running.is_some());
        waiting.into_values().map(|it| it.1).chain(caller).for_each(Waker::wake);
    }

    /// Runs calls until one has to wait. Wakes the callers of those that finish, except for that of `polled`.
    fn advance(self: &Arc<Self>, queue: &mut Queue, polled: Option<u64>) {
        loop {
            if queue.running.is_none() {
                let Some((number, (request, waker))) = queue.waiting.pop_first() else { return };
                lock(&self.wakers).caller = Some(waker);
                queue.running = Some((number, Box::pin(Arc::clone(self).execute(request))));
            }
            let (number, future) = queue.running.as_mut().expect("a call has started");
            let waker = Waker::from(Arc::clone(self));
            let Poll::Ready(result) = future.as_mut().poll(&mut Context::from_waker(&waker)) else {
                return;
            };
            if polled != Some(*number) {
                waker.wake();
            }
            queue.results.insert(*number, result);
            queue.running = None;
        }
    }

    async fn execute(self: Arc<Self>, request: Request) -> Checked<Output> {
        if self.has_conflict() {
            return Ok(Err(Conflict));
        }
        let result = self.attempt.lock().await.run(request).await;
        self.has_conflict.store(matches!(result, Ok(Err(Conflict))), Ordering::Release);
        result
    }
}

/// The future of [`Calls::run`].
pub(super) struct Turn<'a> {
    calls: &'a Arc<Calls>,
    /// Set until the first poll.
    request: Option<Request>,
    /// Set while the call is in the queue.
    number: Option<u64>,
}

impl Future for Turn<'_> {
    type Output = Checked<Output>;

    fn poll(mut self: std::pin::Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let calls = self.calls;
        let mut queue = lock(&calls.queue);
        if queue.has_ended {
            return Poll::Ready(Err(Error::TransactionEnded));
        }
        if let Some(mut request) = self.request.take() {
            if queue.waiting.is_empty()
                && !calls.has_conflict()
                && let Some(mut attempt) = calls.attempt.try_lock()
                && !attempt.uses_keyspaces()
                && let Request::Ready(call) = request
            {
                match attempt.run_at_once(call)? {
                    Ok(output) => return Poll::Ready(Ok(Ok(output))),
                    Err(call) => request = Request::Ready(call),
                }
            }
            queue.call_count += 1;
            let number = *self.number.insert(queue.call_count);
            queue.waiting.insert(number, (request, context.waker().clone()));
        }
        let number = self.number.expect("a finished call is not polled");
        if let Some((_, waker)) = queue.waiting.get_mut(&number) {
            waker.clone_from(context.waker());
        } else if queue.running.as_ref().is_some_and(|it| it.0 == number) {
            lock(&calls.wakers).caller = Some(context.waker().clone());
        }
        calls.advance(&mut queue, Some(number));
        let Some(result) = queue.results.remove(&number) else { return Poll::Pending };
        self.number = None;
        Poll::Ready(result)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let Some(number) = self.number else { return };
        let mut queue = lock(&self.calls.queue);
        queue.waiting.remove(&number);
        queue.results.remove(&number);
        queue.running.take_if(|it| it.0 == number);
        if queue.running.is_none()
            && let Some((_, (_, next))) = queue.waiting.first_key_value()
        {
            lock(&self.calls.wakers).caller = Some(next.clone());
            Arc::clone(self.calls).wake();
        }
    }
}
