//! Per-core byte accounting: memory held for pending requests and clients, and the work budget of
//! one event loop iteration.

mod resource;
pub mod working_memory;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use gridkv_cluster::WallTime;

pub(crate) use self::resource::Resource;
use self::working_memory::{MemoryUse, WorkingLimits, WorkingMemory};
use crate::clock::Clock;
use crate::error::Error;

/// One connection may use the core's limit for client state divided by this, so that it cannot
/// starve the others.
const CONNECTION_DIVISOR: usize = 2;
/// Like [`CONNECTION_DIVISOR`], for all connections of a restricted user together.
const USER_DIVISOR: usize = 2;

/// Approximate overhead of one entry in bytes, excluding its key or name.
pub const ENTRY_BYTES: usize = 64;

/// A byte counter. Clones share the same total, within one core.
#[derive(Clone, Debug, Default)]
pub struct Account(Rc<Cell<usize>>);

impl Account {
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.0.get()
    }

    pub(crate) fn add(&self, bytes: usize) {
        self.0.set(self.0.get().saturating_add(bytes));
    }

    /// Subtracts bytes that were added earlier. Panics if they exceed the total.
    pub(crate) fn subtract(&self, bytes: usize) {
        let remaining = self.0.get().checked_sub(bytes);
        self.0.set(remaining.expect("the account covers its charges"));
    }

    /// Changes one contribution to the total from `previous` to `current`.
    #[inline]
    pub(crate) fn replace(&self, previous: usize, current: usize) {
        if previous != current {
            self.subtract(previous);
            self.add(current);
        }
    }

    /// Adds `bytes` until the returned guard is dropped.
    pub fn charge(&self, bytes: usize) -> ChargeGuard {
        self.add(bytes);
        ChargeGuard { account: self.clone(), bytes }
    }
}

/// The budgets of one request or transaction. Exceeding one aborts it.
#[derive(Clone, Copy, Debug)]
pub struct RequestLimits {
    /// The memory for each of its replies, its writes, its messages and its Lua values.
    pub bytes: usize,
    /// The CPU time of a script.
    pub script_time: Duration,
    /// The most entries that approximate trimming of a stream treats as a unit. It is at least 1.
    pub stream_node_len: u64,
    /// The memory that it shares with other requests. A lack of that only makes it wait.
    pub working: WorkingLimits,
}

impl RequestLimits {
    /// The limits of a node without a memory limit.
    pub const DEFAULT: Self = Self {
        bytes: 1 << 30,
        script_time: Duration::from_secs(5),
        stream_node_len: 100,
        working: WorkingLimits::new(1 << 30, 1),
    };
    /// The lower bound of [`RequestLimits::value_bytes_max`].
    pub const VALUE_BYTES_MIN: usize = 16 << 20;

    /// Returns the maximum size of a value. A request can hold both the old and the new one.
    pub fn value_bytes_max(self) -> usize {
        (self.bytes / 2).max(Self::VALUE_BYTES_MIN)
    }
}

/// The memory that one request has used of its budget.
#[derive(Clone)]
pub(crate) struct Quota {
    used_bytes: u64,
    max_bytes: usize,
}

impl Quota {
    /// The amount charged for an element in addition to its length.
    const ELEMENT_BYTES: u64 = 32;
    /// Less than this is not worth charging to the working memory.
    const UNMETERED_BYTES: u64 = 16 << 10;

    pub(crate) const fn new(max_bytes: usize) -> Self {
        Self { used_bytes: 0, max_bytes }
    }

    /// Charges for one element of `len` bytes. The first is accepted regardless of its length.
    #[inline]
    pub(crate) fn charge_len(&mut self, len: usize) -> Result<(), Error> {
        self.charge_count(1)?;
        self.used_bytes += len as u64;
        self.meter();
        Ok(())
    }

    /// Charges for `count` empty elements.
    #[inline]
    pub(crate) fn charge_count(&mut self, count: u64) -> Result<(), Error> {
        let Self { used_bytes, max_bytes } = self;
        *used_bytes = used_bytes.saturating_add(count.saturating_mul(Self::ELEMENT_BYTES));
        if *used_bytes <= *max_bytes as u64 {
            self.meter();
            Ok(())
        } else {
            Err(Error::RequestMemory { max_bytes: *max_bytes })
        }
    }

    #[inline]
    fn meter(&self) {
        if self.used_bytes > Self::UNMETERED_BYTES {
            working_memory::charge(MemoryUse::Scratch, self.used_bytes as usize);
        }
    }
}

/// The work that a core has done since it last yielded, measured in bytes of requests, replies and
/// values. Once it reaches [`WorkBudget::PER_ITERATION`], the core yields to other work and resumes
/// later.
#[derive(Clone, Debug)]
pub struct WorkBudget {
    spent: Account,
    clock: Rc<dyn Clock>,
    shared: Rc<CoreShared>,
}

/// The state that all budgets of a core share.
#[derive(Debug)]
struct CoreShared {
    limits: Cell<RequestLimits>,
    long_scripts: RefCell<Arc<LongScripts>>,
    working_memory: RefCell<Arc<WorkingMemory>>,
    ended_task_count: Cell<u64>,
    /// The number of tasks that have started at each time.
    task_times: RefCell<BTreeMap<WallTime, usize>>,
    task_step_count: Cell<u64>,
}

impl WorkBudget {
    /// The budget of one event loop iteration: a few milliseconds of work.
    pub const PER_ITERATION: usize = 8 << 20;
    /// The fixed cost of a request, in addition to its bytes.
    pub const REQUEST: usize = 4 << 10;

    /// Creates a counter at zero. `clock` measures long-running work.
    pub fn new(clock: Rc<dyn Clock>) -> Self {
        let shared = CoreShared {
            limits: Cell::new(RequestLimits::DEFAULT),
            long_scripts: RefCell::default(),
            working_memory: RefCell::default(),
            ended_task_count: Cell::new(0),
            task_times: RefCell::default(),
            task_step_count: Cell::new(0),
        };
        Self { spent: Account::default(), clock, shared: Rc::new(shared) }
    }

    /// Returns a counter at zero with the same clock and limits.
    pub(crate) fn separate(&self) -> Self {
        Self { spent: Account::default(), ..self.clone() }
    }

    /// Returns the registry of the node's long scripts.
    pub fn long_scripts(&self) -> &RefCell<Arc<LongScripts>> {
        &self.shared.long_scripts
    }

    /// Returns the working memory of the node. The driver sets it before the first request.
    pub fn working_memory(&self) -> &RefCell<Arc<WorkingMemory>> {
        &self.shared.working_memory
    }

    /// Records that a task judges expiry by `now`, until [`Self::on_task_dropped`].
    pub(crate) fn on_task_started(&self, now: WallTime) {
        *self.shared.task_times.borrow_mut().entry(now).or_default() += 1;
    }

    pub(crate) fn on_task_dropped(&self, now: WallTime) {
        let mut times = self.shared.task_times.borrow_mut();
        let count = times.get_mut(&now).expect("the task has started");
        *count -= 1;
        if *count == 0 {
            times.remove(&now);
        }
    }

    /// Returns the earliest time by which a task of this core judges expiry.
    pub(crate) fn earliest_task_time(&self) -> WallTime {
        self.shared.task_times.borrow().keys().next().copied().unwrap_or(WallTime::MAX)
    }

    /// Records that a task has released its slot and its permit.
    pub(crate) fn on_task_ended(&self) {
        self.shared.ended_task_count.update(|count| count + 1);
    }

    /// Returns a number that increases whenever a task slot, a permit or memory is released.
    pub(crate) fn release_count(&self) -> u64 {
        self.shared.ended_task_count.get() + self.working_memory().borrow().release_count()
    }

    /// Returns the counter of the steps that the tasks of this core have run.
    pub(crate) fn task_step_count(&self) -> &Cell<u64> {
        &self.shared.task_step_count
    }

    /// Returns the limits of one request. Clones share them.
    pub fn limits(&self) -> &Cell<RequestLimits> {
        &self.shared.limits
    }

    /// Returns the clock that measures long-running work.
    pub fn clock(&self) -> &Rc<dyn Clock> {
        &self.clock
    }

    /// Adds the time since `started_at`, a reading of [`Clock::monotonic`].
    pub(crate) fn add_since(&self, started_at: Duration) {
        self.add_time(self.clock.monotonic().saturating_sub(started_at));
    }

    /// Adds bytes that were copied or read.
    #[inline]
    pub fn add(&self, bytes: usize) {
        self.spent.add(bytes);
    }

    /// Subtracts bytes that were just added, but have not been read after all.
    #[inline]
    pub(crate) fn refund(&self, bytes: usize) {
        self.spent.subtract(bytes);
    }

    /// Adds timed work, counting one nanosecond as one byte.
    pub fn add_time(&self, elapsed: Duration) {
        self.spent.add(usize::try_from(elapsed.as_nanos()).unwrap_or(usize::MAX));
    }

    /// Returns the work done since the last reset.
    pub(crate) fn spent(&self) -> usize {
        self.spent.bytes()
    }

    /// Returns true if the budget is exhausted and the core should yield.
    #[inline]
    pub fn is_spent(&self) -> bool {
        self.spent.bytes() >= Self::PER_ITERATION
    }

    /// Resets the counter to zero.
    pub fn reset(&self) {
        self.spent.replace(self.spent.bytes(), 0);
    }
}

/// A script or function that has run for more than a time slice.
#[derive(Debug, Default)]
pub(crate) struct LongScript {
    /// Empty for a script.
    function: String,
    cpu_millis: AtomicU64,
    is_killed: AtomicBool,
}

#[cfg(feature = "scripts")]
impl LongScript {
    pub(crate) fn set_cpu_time(&self, time: Duration) {
        self.cpu_millis.store(time.as_millis().try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    pub(crate) fn is_killed(&self) -> bool {
        self.is_killed.load(Ordering::Relaxed)
    }
}

/// The long scripts and functions of a node, for `SCRIPT KILL` and `FUNCTION STATS`.
#[derive(Debug, Default)]
pub struct LongScripts(Mutex<Vec<Weak<LongScript>>>);

impl LongScripts {
    /// Adds a script until the result is dropped.
    #[cfg(feature = "scripts")]
    pub(crate) fn register(&self, function: &[u8]) -> Arc<LongScript> {
        let function = String::from_utf8_lossy(function).into_owned();
        let (script, mut scripts) =
            (Arc::new(LongScript { function, ..LongScript::default() }), self.scripts());
        scripts.retain(|it| it.strong_count() > 0);
        scripts.push(Arc::downgrade(&script));
        script
    }

    /// Stops those that have used at least `cpu_time_min`. Returns false if there were none.
    pub fn kill(&self, cpu_time_min: Duration) -> bool {
        let mut running: Vec<_> = self.scripts().iter().filter_map(Weak::upgrade).collect();
        running.retain(|it| {
            Duration::from_millis(it.cpu_millis.load(Ordering::Relaxed)) >= cpu_time_min
        });
        running.iter().for_each(|script| script.is_killed.store(true, Ordering::Relaxed));
        !running.is_empty()
    }

    /// Returns the name and the CPU time of the function that has used the most.
    pub fn longest_function(&self) -> Option<(String, Duration)> {
        let running: Vec<_> = self.scripts().iter().filter_map(Weak::upgrade).collect();
        let functions = running.iter().filter(|it| !it.function.is_empty());
        let (millis, name) =
            functions.map(|it| (it.cpu_millis.load(Ordering::Relaxed), &it.function)).max()?;
        Some((name.clone(), Duration::from_millis(millis)))
    }

    fn scripts(&self) -> MutexGuard<'_, Vec<Weak<LongScript>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Counts the reply bytes that clients have not read yet.
#[derive(Clone, Debug, Default)]
pub struct UnreadReplies {
    total: Account,
    /// Counts the clients that have unread replies, not bytes.
    client_count: Account,
}

impl UnreadReplies {
    /// Returns the total over all clients.
    pub fn bytes(&self) -> usize {
        self.total.bytes()
    }

    /// Changes one client's unread bytes from `previous` to `current`.
    #[inline]
    pub fn replace(&self, previous: usize, current: usize) {
        self.total.replace(previous, current);
        self.client_count.replace(usize::from(previous > 0), usize::from(current > 0));
    }

    /// Returns true if a client with `client_bytes` unread must be paused: the total has reached
    /// `limit` and the client exceeds an equal share of it.
    ///
    /// Shares shrink as clients arrive, so their sum is unbounded. From a quarter above the limit,
    /// a client must therefore read all its replies first.
    pub fn must_pause(&self, client_bytes: usize, limit: usize) -> bool {
        let Some(excess) = self.bytes().checked_sub(limit) else { return false };
        let share = if excess < limit / 4 { limit / self.client_count.bytes().max(1) } else { 0 };
        client_bytes > share
    }
}

/// A charge against an account, released on drop.
#[derive(Debug)]
pub struct ChargeGuard {
    account: Account,
    bytes: usize,
}

impl ChargeGuard {
    pub(crate) fn resize(&mut self, bytes: usize) {
        self.account.replace(self.bytes, bytes);
        self.bytes = bytes;
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn add(&mut self, bytes: usize) {
        self.account.add(bytes);
        self.bytes += bytes;
    }
}

impl Drop for ChargeGuard {
    fn drop(&mut self) {
        self.account.subtract(self.bytes);
    }
}

/// Memory that a core holds for its clients between requests: queued requests, watched keys and
/// subscriptions.
#[derive(Debug, Default)]
pub struct ClientMemory {
    /// The total over all clients.
    pub total: Account,
    /// The total of each user with restricted permissions.
    users: BTreeMap<String, Account>,
}

impl ClientMemory {
    /// Returns the accounts to charge for a connection. `user` is the connection's user if that
    /// user is restricted. `limit` applies to the total over all clients, in bytes.
    pub fn accounts(&mut self, user: Option<&str>, limit: usize) -> ClientAccounts {
        let user = user.map(|name| match self.users.get(name) {
            Some(account) => account.clone(),
            None => {
                self.users.retain(|_, account| account.bytes() > 0);
                self.users.entry(name.to_owned()).or_default().clone()
            }
        });
        ClientAccounts { total: self.total.clone(), user, limit }
    }
}

/// The accounts to which one connection's memory is charged.
#[derive(Clone, Debug)]
pub struct ClientAccounts {
    total: Account,
    user: Option<Account>,
    limit: usize,
}

/// Memory that a core holds for one connection, released on drop.
#[derive(Debug)]
pub struct ClientCharge {
    total: ChargeGuard,
    user: Option<ChargeGuard>,
    limit: usize,
}

impl ClientAccounts {
    /// Opens a charge of zero bytes against these accounts.
    pub fn charge(&self) -> ClientCharge {
        let user = self.user.as_ref().map(|account| account.charge(0));
        ClientCharge { total: self.total.charge(0), user, limit: self.limit }
    }
}

impl ClientCharge {
    /// Releases bytes that were added earlier.
    pub fn subtract(&mut self, bytes: usize) {
        for charge in std::iter::once(&mut self.total).chain(&mut self.user) {
            charge.account.subtract(bytes);
            charge.bytes -= bytes;
        }
    }

    /// Adds `bytes`, or returns the name of the limit that they would exceed.
    pub fn add(&mut self, bytes: usize) -> Result<(), &'static str> {
        if self.total.bytes + bytes > self.limit / CONNECTION_DIVISOR {
            return Err("one connection");
        }
        let user_bytes = self.user.as_ref().map_or(0, |charge| charge.account.bytes());
        if user_bytes + bytes > self.limit / USER_DIVISOR {
            return Err("one user");
        }
        if self.total.account.bytes() + bytes > self.limit {
            return Err("all clients");
        }
        self.total.add(bytes);
        if let Some(charge) = &mut self.user {
            charge.add(bytes);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_limits_each_connection_and_user() {
        let mut memory = ClientMemory::default();
        let fill = |accounts: ClientAccounts| {
            let mut charge = accounts.charge();
            let limit_name =
                std::iter::repeat_with(|| charge.add(10)).find_map(Result::err).unwrap();
            (charge, limit_name)
        };
        let (first, limit_name) = fill(memory.accounts(Some("a"), 800));
        assert_eq!((first.total.bytes(), limit_name), (400, "one connection"));
        let (second, limit_name) = fill(memory.accounts(Some("a"), 800));
        assert_eq!((second.total.bytes(), limit_name), (0, "one user"));
        let others: Vec<_> = (0..2).map(|_| fill(memory.accounts(None, 800))).collect();
        assert_eq!((others[0].0.total.bytes(), others[0].1), (400, "one connection"));
        assert_eq!((others[1].0.total.bytes(), others[1].1), (0, "all clients"));
        drop((first, second, others));
        assert_eq!(memory.total.bytes(), 0);
        drop(memory.accounts(Some("b"), 800));
        assert_eq!(memory.users.len(), 1, "users without bytes are forgotten");
    }

    /// Clients that never read exhaust the limit, but a slow reader still gets its share.
    #[test]
    fn unread_limit_gives_each_client_a_share() {
        let unread = UnreadReplies::default();
        unread.replace(0, 60);
        assert!(!unread.must_pause(60, 100));
        unread.replace(0, 50);
        assert!(unread.must_pause(60, 100));
        assert!(!unread.must_pause(50, 100));
        unread.replace(0, 10);
        assert!(unread.must_pause(50, 100) && !unread.must_pause(10, 100));
        unread.replace(60, 0);
        assert!(!unread.must_pause(60, 100));
    }

    #[test]
    fn late_clients_add_one_reply_each() {
        let unread = UnreadReplies::default();
        for _ in 0..100 {
            let mut bytes = 0;
            while !unread.must_pause(bytes, 1_000) {
                unread.replace(bytes, bytes + 1);
                bytes += 1;
            }
            assert!(bytes > 0, "a client without unread replies is served");
        }
        assert!(unread.bytes() <= 1_250 + 100, "{}", unread.bytes());
    }

    #[test]
    fn budget_stays_exhausted_until_reset() {
        let budget = WorkBudget::new(Rc::new(crate::clock::ManualClock::default()));
        budget.add(WorkBudget::PER_ITERATION - 1_000_000);
        assert!(!budget.is_spent());
        budget.add_time(Duration::from_millis(1));
        assert!(budget.is_spent());
        budget.reset();
        assert!(!budget.is_spent());
    }

    #[test]
    fn dropped_charge_is_released() {
        let account = Account::default();
        let (one, other) = (account.charge(3), account.charge(4));
        account.add(5);
        assert_eq!(account.bytes(), 12);
        drop(one);
        account.replace(5, 1);
        assert_eq!(account.bytes(), 5);
        drop(other);
        account.subtract(1);
        assert_eq!(account.bytes(), 0);
    }

    #[test]
    #[should_panic(expected = "covers its charges")]
    fn account_underflow_panics() {
        let account = Account::default();
        account.add(1);
        account.subtract(2);
    }
}
