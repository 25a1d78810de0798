//! Calls for one core that travel in one message, and their results.
//!
//! # Invariants
//!
//! - Each call gets exactly one result. A [`Submission`] that is dropped supplies the missing ones.
//! - No call is appended once the core has taken the calls.
//! - No waker runs under the lock.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};

use gridkv_cluster::Token;
use gridkv_cluster::quorum::Level;
use gridkv_core::commands::embedded::{Call, Output};
use gridkv_core::error::Error;
use gridkv_net::ring::Doorbell;
use smallvec::SmallVec;

use super::pending::{PendingWrites, weight};

/// The calls of a group are the bits of one word.
pub(crate) const CALL_COUNT_MAX: usize = u64::BITS as usize;
/// The number of groups that a thread keeps for reuse.
const SPARE_COUNT_MAX: usize = 64;

thread_local! {
    /// The groups that this thread has used, oldest first. Some may still be in flight.
    static SPARE: RefCell<VecDeque<Arc<Group>>> = const { RefCell::new(VecDeque::new()) };
}

/// The consistency level of calls if their keys are replicated, and the level at which they are
/// [ordered](gridkv_core::exec::job::Job::ordered_at).
pub(crate) type Levels = (Option<Level>, Option<Level>);

/// The handle that accounts for the calls of a group, because their caller does not wait.
pub(crate) struct Owner {
    pub(crate) writes: Arc<PendingWrites>,
    /// See [`PendingWrites::begin_group`].
    pub(crate) epoch: u32,
    /// Rung when a caller starts to wait, because the core may be waiting for more writes.
    pub(crate) doorbell: Weak<Doorbell>,
}

#[derive(Default)]
pub(crate) struct Group {
    state: Mutex<State>,
    /// One bit for each call that has its result. It changes under the lock.
    finished: AtomicU64,
}

#[derive(Default)]
struct State {
    calls: Vec<(Token, Call)>,
    slots: Vec<Slot>,
    levels: Levels,
    owner: Option<Owner>,
    is_started: bool,
}

struct Slot {
    token: Token,
    weight: usize,
    result: Option<Result<Output, Error>>,
    waker: Option<Waker>,
    has_ticket: bool,
}

impl State {
    #[inline]
    fn push(&mut self, token: Token, call: Call) -> usize {
        let weight = weight(&call);
        self.slots.push(Slot { token, weight, result: None, waker: None, has_ticket: true });
        self.calls.push((token, call));
        self.slots.len() - 1
    }

    /// Leaves an error that no ticket will deliver to the owner.
    fn discard(&self, result: Option<Result<Output, Error>>) {
        if let (Some(owner), Some(Err(error))) = (&self.owner, result) {
            owner.writes.on_unread_error(error);
        }
    }
}

impl Group {
    /// Starts a group with its first call.
    #[inline]
    pub(crate) fn open(
        levels: Levels,
        owner: Option<Owner>,
        token: Token,
        call: Call,
    ) -> (Submission, Ticket) {
        // The thread may be exiting.
        let group = SPARE.try_with(|it| Self::reuse(&mut it.borrow_mut())).unwrap_or_default();
        let (mut state, is_enqueued) = (group.state(), owner.is_some());
        state.slots.clear();
        state.calls.clear();
        (state.levels, state.owner, state.is_started) = (levels, owner, false);
        group.finished.store(0, Relaxed);
        state.push(token, call);
        drop(state);
        (
            Submission { group: Arc::clone(&group), calls: u64::MAX, is_enqueued },
            Ticket::new(group, 0),
        )
    }

    fn reuse(spare: &mut VecDeque<Arc<Self>>) -> Arc<Self> {
        // The core may still hold the oldest one for a moment, and a ticket for much longer.
        let unused = spare.iter().take(2).position(|it| Arc::strong_count(it) == 1);
        let group = unused.and_then(|index| spare.remove(index)).unwrap_or_default();
        if unused.is_none() && spare.len() == SPARE_COUNT_MAX {
            spare.pop_front();
        }
        spare.push_back(Arc::clone(&group));
        group
    }

    /// Appends a call, or returns it if it needs a new group.
    #[inline]
    #[expect(clippy::result_large_err, reason = "boxing would allocate")]
    pub(crate) fn append(
        self: &Arc<Self>,
        levels: Levels,
        token: Token,
        call: Call,
    ) -> Result<Ticket, Call> {
        let mut state = self.state();
        if state.is_started || state.levels != levels || state.slots.len() == CALL_COUNT_MAX {
            return Err(call);
        }
        Ok(Ticket::new(Arc::clone(self), state.push(token, call)))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The duty to supply results for some calls of a group.
pub(crate) struct Submission {
    pub(crate) group: Arc<Group>,
    /// One bit for each of those calls.
    calls: u64,
    /// True if no caller waits for them yet.
    pub(crate) is_enqueued: bool,
}

impl Submission {
    /// Takes the calls. [`Submission::complete`] returns the vector.
    pub(super) fn start(&mut self) -> (Vec<(Token, Call)>, Levels) {
        let mut state = self.group.state();
        state.is_started = true;
        self.calls &= u64::MAX >> (CALL_COUNT_MAX - state.slots.len());
        (std::mem::take(&mut state.calls), state.levels)
    }

    /// Makes a separate submission responsible for one call.
    pub(super) fn split_off(&mut self, index: usize) -> SingleCall {
        self.calls &= !(1 << index);
        SingleCall {
            submission: Self { group: Arc::clone(&self.group), calls: 1 << index, ..*self },
            index,
        }
    }

    /// Stores the results of calls with these indexes, and wakes their tickets.
    pub(super) fn complete(
        &mut self,
        results: impl Iterator<Item = (usize, Result<Output, Error>)>,
        buffer: Option<Vec<(Token, Call)>>,
    ) {
        let (mut state, mut wakers) = (self.group.state(), SmallVec::<[Waker; 4]>::new());
        buffer.into_iter().for_each(|it| state.calls = it);
        let (before, mut done, mut weight) = (self.group.finished.load(Relaxed), 0, 0);
        for (index, result) in results {
            let State { slots, owner, .. } = &mut *state;
            let slot = &mut slots[index];
            owner.iter().for_each(|it| it.writes.on_key_done(slot.token));
            if let (Some(owner), Err(error)) = (owner, &result) {
                owner.writes.on_error(error);
            }
            (done, weight) = (done | 1 << index, weight + slot.weight);
            wakers.extend(slot.waker.take());
            if slot.has_ticket { slot.result = Some(result) } else { state.discard(Some(result)) }
        }
        self.calls &= !done;
        self.group.finished.store(before | done, Release);
        if let Some(owner) = state.owner.as_ref().filter(|_| done != 0) {
            let is_last = (before | done).count_ones() as usize == state.slots.len();
            let (writes, epoch) = (Arc::clone(&owner.writes), is_last.then_some(owner.epoch));
            drop(state);
            writes.on_done(weight, epoch);
        } else {
            drop(state);
        }
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl Drop for Submission {
    #[inline]
    fn drop(&mut self) {
        if self.calls != 0 {
            drop(self.start());
            let calls = self.calls;
            let indexes = (0..CALL_COUNT_MAX).filter(|index| calls >> index & 1 != 0);
            self.complete(indexes.map(|index| (index, Err(Error::Interrupted))), None);
        }
    }
}

/// The duty to supply the result of one call.
pub(super) struct SingleCall {
    submission: Submission,
    index: usize,
}

impl gridkv_core::exec::job::Completion<Output> for SingleCall {
    fn complete(mut self, result: Result<Output, Error>) {
        self.submission.complete([(self.index, result)].into_iter(), None);
    }

    fn is_awaited(&self) -> bool {
        let state = self.submission.group.state();
        state.owner.is_some() || state.slots[self.index].has_ticket
    }
}

/// Waits for the result of one call.
pub(crate) struct Ticket {
    /// `None` once the result has been read.
    group: Option<Arc<Group>>,
    index: usize,
    /// The addresses in the waker that the group holds. A spinning caller must not take the lock.
    waker: [usize; 2],
}

impl Ticket {
    const fn new(group: Arc<Group>, index: usize) -> Self {
        Self { group: Some(group), index, waker: [0; 2] }
    }
}

impl Future for Ticket {
    type Output = Result<Output, Error>;

    #[inline]
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { group: ticket, index, waker: registered } = &mut *self;
        let (group, waker) = (ticket.as_ref().expect("a result is read once"), context.waker());
        let addresses = [waker.data().addr(), std::ptr::from_ref(waker.vtable()).addr()];
        if group.finished.load(Acquire) >> *index & 1 == 0 && *registered == addresses {
            return Poll::Pending;
        }
        let mut state = group.state();
        if let Some(result) = state.slots[*index].result.take() {
            drop(state);
            *ticket = None;
            return Poll::Ready(result);
        }
        let replaced = state.slots[*index].waker.replace(waker.clone());
        let owner = state.owner.as_ref().filter(|_| replaced.is_none());
        let doorbell = owner.and_then(|it| it.doorbell.upgrade());
        drop(state);
        doorbell.iter().for_each(|it| it.ring());
        *registered = addresses;
        Poll::Pending
    }
}

impl Drop for Ticket {
    #[inline]
    fn drop(&mut self) {
        if let Some(group) = &self.group {
            let mut state = group.state();
            let slot = &mut state.slots[self.index];
            slot.has_ticket = false;
            let (result, waker) = (slot.result.take(), slot.waker.take());
            state.discard(result);
            drop((state, waker));
        }
    }
}
