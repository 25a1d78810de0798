//! The node's budget for the memory in which suspended requests work: copies of records, write sets,
//! replies and Lua values.
//!
//! A request does not know in advance how much it needs, so requests that only shared a pool could
//! each hold a part of it and wait for the rest. A request therefore takes its memory from
//!
//! 1. its *allowance*, for which it accesses nothing that other cores use,
//! 2. the node's *pool*, in units of at least that size, as far as that needs no waiting, and then
//! 3. the *overdraft*, which one request at a time holds, in the order of arrival. Only the
//!    [limits](super::RequestLimits) of a single request apply to it.
//!
//! This is the banker's algorithm (Dijkstra, EWD 108) for customers with equal maximum claims.
//!
//! The batches that a replica has accepted cannot wait. They *occupy* the pool, and so
//! slow down the requests that would add more. A core whose clients have yet to read many replies
//! *withholds* the memory for a short time, for the same purpose.
//!
//! # Invariants
//!
//! - Memory is charged before it is used. A task that lacks memory is not resumed.
//! - The holder of the overdraft waits for nothing that a request in its queue can hold. See the
//!   order of resources in `account::Resource`.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{Resource, WorkBudget};
use crate::coroutine;

thread_local! {
    /// The charges of the task that is running on this thread.
    static RUNNING: Cell<Option<Charges>> = const { Cell::new(None) };
}

/// The sizes of a node's working memory, in bytes.
#[derive(Clone, Copy, Debug)]
pub struct WorkingLimits {
    /// What each request may use without the pool. At least 1.
    pub allowance_bytes: usize,
    /// What all requests of the node share.
    pub pool_bytes: usize,
    /// What a task keeps of the values that it has read.
    pub read_bytes: usize,
}

impl WorkingLimits {
    /// Returns the sizes for a node with `core_count` cores, on which a single request may use
    /// `request_bytes`.
    pub const fn new(request_bytes: usize, core_count: usize) -> Self {
        Self {
            allowance_bytes: 128 << 10,
            pool_bytes: request_bytes / 32 + core_count * (4 << 20),
            read_bytes: request_bytes,
        }
    }
}

/// The pool and the overdraft. All cores of a node must share one.
#[derive(Debug, Default)]
pub struct WorkingMemory {
    ledger: Mutex<Ledger>,
    release_count: AtomicU64,
}

#[derive(Debug, Default)]
struct Ledger {
    pooled_bytes: usize,
    /// The numbers of the requests that need the overdraft. The first holds it.
    queue: VecDeque<u64>,
    last_number: u64,
    /// The number of [`Withholding`] guards.
    withholding_count: usize,
}

impl WorkingMemory {
    /// Grants no further memory until the result is dropped, which must not depend on any request.
    pub fn withhold(self: &Arc<Self>) -> Withholding {
        self.ledger().withholding_count += 1;
        Withholding(self.clone())
    }

    /// Returns the bytes that requests have taken from the pool.
    pub fn pooled_bytes(&self) -> usize {
        self.ledger().pooled_bytes
    }

    /// Returns the number of requests that hold or wait for the overdraft.
    pub fn queue_len(&self) -> usize {
        self.ledger().queue.len()
    }

    /// Returns a number that increases whenever a waiting request may be able to continue.
    pub(super) fn release_count(&self) -> u64 {
        self.release_count.load(Ordering::Relaxed)
    }

    fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn release(&self, pooled_bytes: usize, number: Option<u64>) {
        let mut ledger = self.ledger();
        assert!(pooled_bytes <= ledger.pooled_bytes, "the pool covers its grants");
        ledger.pooled_bytes -= pooled_bytes;
        ledger.queue.retain(|it| Some(*it) != number);
        self.release_count.fetch_add(1, Ordering::Relaxed);
    }
}

/// The guard of [`WorkingMemory::withhold`].
#[derive(Debug)]
pub struct Withholding(Arc<WorkingMemory>);

impl Drop for Withholding {
    fn drop(&mut self) {
        self.0.ledger().withholding_count -= 1;
        self.0.release(0, None);
    }
}

/// What a task uses memory for, apart from copies of records. It is charged the peak of each.
#[derive(Clone, Copy)]
pub(crate) enum MemoryUse {
    Writes,
    Replies,
    /// The elements or the value that one command builds.
    Scratch,
    #[cfg(feature = "scripts")]
    Lua,
}

/// The memory of one request, in bytes.
#[derive(Clone, Copy, Default)]
struct Charges {
    copies: usize,
    /// Indexed by [`MemoryUse`].
    peaks: [usize; 4],
    /// The total up to which the request may continue.
    granted: usize,
}

impl Charges {
    fn total(&self) -> usize {
        self.peaks.into_iter().fold(self.copies, usize::saturating_add)
    }
}

/// Pauses the running task until it may hold `bytes` in total for this use. Does nothing inline, where a
/// core runs one request at a time.
#[inline]
pub(crate) fn charge(purpose: MemoryUse, bytes: usize) {
    if !try_charge(purpose, bytes) {
        coroutine::pause();
    }
}

/// Like [`charge`], but returns false instead of pausing. The caller must then pause.
#[inline]
pub(crate) fn try_charge(purpose: MemoryUse, bytes: usize) -> bool {
    let Some(mut charges) = RUNNING.get() else { return true };
    let peak = &mut charges.peaks[purpose as usize];
    *peak = bytes.max(*peak);
    RUNNING.set(Some(charges));
    charges.total() <= charges.granted
}

/// Records that the running task has dropped copies of records. It can reuse their memory.
pub(crate) fn release_copies(bytes: usize) {
    if let Some(charges) = RUNNING.get() {
        RUNNING.set(Some(Charges { copies: charges.copies.saturating_sub(bytes), ..charges }));
    }
}

/// What a request does if the pool is exhausted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnShortage {
    /// It joins the queue for the overdraft, and must repeat its call until that succeeds.
    Wait,
    /// It does without the memory.
    Skip,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Standing {
    #[default]
    Pooled,
    /// It has this number in the queue.
    Queued(u64),
    Overdrawn(u64),
    Exempt,
}

/// The working memory of one request. It may move between cores, and is released on drop.
#[derive(Default)]
pub(crate) struct Grant {
    charges: Charges,
    pooled_bytes: usize,
    standing: Standing,
    /// Set once the request has exceeded its allowance.
    memory: Option<Arc<WorkingMemory>>,
}

impl Grant {
    /// Lets the request run without waiting for a task slot, a permit or memory.
    pub(crate) fn exempt(&mut self) {
        assert!(self.number().is_none(), "a request is exempted before it waits for memory");
        self.standing = Standing::Exempt;
        self.charges.granted = usize::MAX;
    }

    /// Returns true if other requests may be waiting for this one to end.
    pub(crate) const fn has_priority(&self) -> bool {
        matches!(self.standing, Standing::Overdrawn(_) | Standing::Exempt)
    }

    /// Panics if waiting for `resource` would violate the order of resources.
    pub(crate) fn assert_may_wait_for(&self, resource: Resource) {
        if self.standing != Standing::Pooled {
            Resource::Memory.assert_precedes(resource);
        }
    }

    /// Returns true if the request has the memory for its charges and `extra_bytes` more.
    #[inline]
    pub(crate) fn cover(
        &mut self,
        extra_bytes: usize,
        on_shortage: OnShortage,
        budget: &WorkBudget,
    ) -> bool {
        let limits = budget.limits().get().working;
        self.charges.granted = self.charges.granted.max(limits.allowance_bytes);
        let bytes = self.charges.total().saturating_add(extra_bytes);
        if bytes > self.charges.granted {
            self.borrow(bytes - self.charges.granted, on_shortage, budget);
        }
        bytes <= self.charges.granted
    }

    /// Leaves the queue for the overdraft, because the pool has sufficed after all.
    pub(crate) fn stop_waiting(&mut self) {
        if let (Standing::Queued(number), Some(memory)) = (self.standing, &self.memory) {
            memory.release(0, Some(number));
            self.standing = Standing::Pooled;
        }
    }

    /// Sets the part of the pool that this grant has to `bytes`, in whole units, even if that exceeds
    /// the pool. It is for memory that is already in use, and that no request owns.
    #[inline]
    pub(crate) fn occupy(&mut self, bytes: usize, budget: &WorkBudget) {
        let unit_bytes = budget.limits().get().working.allowance_bytes;
        if !(self.pooled_bytes..self.pooled_bytes + unit_bytes).contains(&bytes) {
            self.resize(bytes - bytes % unit_bytes, budget);
        }
    }

    #[cold]
    fn resize(&mut self, bytes: usize, budget: &WorkBudget) {
        let memory = self.memory.get_or_insert_with(|| budget.working_memory().borrow().clone());
        match std::mem::replace(&mut self.pooled_bytes, bytes) {
            previous if previous > bytes => memory.release(previous - bytes, None),
            previous => memory.ledger().pooled_bytes += bytes - previous,
        }
    }

    /// Returns the memory of the request's copies of records.
    pub(crate) const fn copied_bytes(&self) -> usize {
        self.charges.copies
    }

    /// Charges for a copy of a record, which [`Grant::cover`] has accepted.
    pub(crate) fn add_copy(&mut self, bytes: usize) {
        self.charges.copies += bytes;
        assert!(self.charges.total() <= self.charges.granted, "memory is granted before its use");
    }

    /// Runs a step of the request's task, whose calls of [`charge`] apply to this grant.
    pub(crate) fn meter<T>(&mut self, step: impl FnOnce() -> T) -> T {
        assert!(self.charges.total() <= self.charges.granted, "a task runs only with its memory");
        RUNNING.set(Some(self.charges));
        let result = step();
        self.charges = RUNNING.take().expect("tasks are not nested");
        result
    }

    #[cold]
    fn borrow(&mut self, lacking_bytes: usize, on_shortage: OnShortage, budget: &WorkBudget) {
        let WorkingLimits { allowance_bytes, pool_bytes, .. } = budget.limits().get().working;
        // The units grow, so that a large request takes the lock only a few times.
        let bytes = lacking_bytes
            .max(self.pooled_bytes / 4)
            .checked_next_multiple_of(allowance_bytes)
            .unwrap_or(usize::MAX);
        let memory = self.memory.get_or_insert_with(|| budget.working_memory().borrow().clone());
        let mut ledger = memory.ledger();
        let is_open = ledger.withholding_count == 0;
        if is_open && bytes <= pool_bytes.saturating_sub(ledger.pooled_bytes) {
            ledger.pooled_bytes += bytes;
            self.pooled_bytes += bytes;
            self.charges.granted += bytes;
            return;
        }
        if self.standing == Standing::Pooled && on_shortage == OnShortage::Wait {
            let number = ledger.last_number + 1;
            ledger.last_number = number;
            ledger.queue.push_back(number);
            self.standing = Standing::Queued(number);
            gridkv_cluster::probe!(ledger.queue.len() > 1, "a request waits for memory");
        }
        if let Standing::Queued(number) = self.standing
            && ledger.queue.front() == Some(&number)
            && is_open
        {
            drop(ledger);
            memory.release(std::mem::take(&mut self.pooled_bytes), None);
            self.standing = Standing::Overdrawn(number);
            self.charges.granted = usize::MAX;
        }
    }

    const fn number(&self) -> Option<u64> {
        match self.standing {
            Standing::Queued(number) | Standing::Overdrawn(number) => Some(number),
            Standing::Pooled | Standing::Exempt => None,
        }
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        if let Some(memory) = &self.memory {
            memory.release(self.pooled_bytes, self.number());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;

    use super::OnShortage::{Skip, Wait};
    use super::*;
    use crate::account::RequestLimits;
    use crate::clock::ManualClock;

    fn budget() -> WorkBudget {
        let budget = WorkBudget::new(Rc::new(ManualClock::default()));
        let working =
            WorkingLimits { allowance_bytes: 10, pool_bytes: 100, read_bytes: usize::MAX };
        budget.limits().set(RequestLimits { working, ..RequestLimits::DEFAULT });
        budget
    }

    #[test]
    fn overdraft_is_granted_in_order_of_arrival() {
        let budget = &budget();
        let [mut first, mut second, mut third, mut small] = <[Grant; 4]>::default();
        assert!(first.cover(110, Skip, budget));
        assert!(small.cover(10, Skip, budget) && !small.cover(11, Skip, budget));
        assert!(first.cover(1_000, Wait, budget));
        assert!(!second.cover(1_000, Wait, budget) && !third.cover(1_000, Wait, budget));
        assert!(small.cover(110, Skip, budget), "the holder has returned its part of the pool");
        drop(first);
        assert!(!third.cover(1_000, Wait, budget) && second.cover(1_000, Wait, budget));
        drop((second, third, small));
        let memory = budget.working_memory().borrow();
        assert_eq!((memory.pooled_bytes(), memory.queue_len()), (0, 0));
    }

    #[test]
    fn occupied_pool_leaves_only_the_overdraft() {
        let budget = &budget();
        let [mut batches, mut first, mut second] = <[Grant; 3]>::default();
        batches.occupy(155, budget);
        assert!(first.cover(20, Wait, budget) && !second.cover(20, Wait, budget));
        batches.occupy(95, budget);
        assert!(second.cover(20, Wait, budget) && !second.cover(21, Wait, budget));
    }

    #[test]
    fn withheld_memory_leaves_only_the_allowance() {
        let budget = &budget();
        let (mut grant, guard) = (Grant::default(), budget.working_memory().borrow().withhold());
        assert!(grant.cover(10, Wait, budget) && !grant.cover(11, Wait, budget));
        let release_count = budget.release_count();
        drop(guard);
        assert!(budget.release_count() > release_count && grant.cover(11, Wait, budget));
    }

    #[test]
    #[should_panic(expected = "must not wait for")]
    fn overdraft_precludes_waiting_for_a_lock() {
        let mut grant = Grant::default();
        assert!(grant.cover(1_000, Wait, &budget()));
        grant.assert_may_wait_for(Resource::Lock);
    }
}
