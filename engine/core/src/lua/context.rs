//! The state of the running script that lives outside the interpreter: its limits, and the settings
//! that it can change. All of it is reset for each script, because scripts reuse interpreters.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use mlua::{Error, Result};

use super::server::HOST;
use crate::account::working_memory::{self, MemoryUse};
use crate::account::{LongScript, WorkBudget};
use crate::coroutine;
use crate::resp::Protocol;
use crate::shard::view::task_reads::Link;

/// Amount of garbage in bytes beyond which it is collected after a script.
pub(super) const GARBAGE_BYTES_MAX: usize = 4 << 20;

pub(crate) const MEMORY_EXCEEDED: &str = "the script needs too much memory";
const TIME_EXCEEDED: &str =
    "the script exceeded its time limit and was rolled back (script_timeout)";

const KILLED: &str = "Script killed by user with SCRIPT KILL...";
const LOAD_TIMEOUT: &str = "Error registering functions: ERR FUNCTION LOAD timeout";
const SUSPENDED: &str = "the script is repeated as a task";
/// The time for which a script runs inline, and after which it counts as long.
const SLICE: Duration = Duration::from_millis(8);
/// A task pauses once in this many checks, and whenever the coarse clock has advanced.
const PAUSE_INTERVAL: u32 = 256;

/// What a script needs to pause, and to observe its time limit.
struct Pace {
    budget: WorkBudget,
    /// The link of its task, and the task's CPU time when the script started.
    task: Option<(Rc<Link>, Duration)>,
    /// Set once the script is long.
    long: Option<Arc<LongScript>>,
    /// The CPU time of the thread at which code that must not pause fails.
    deadline: Option<Duration>,
}

pub(crate) struct Context {
    pace: RefCell<Pace>,
    /// The name of the running function. Empty for a script.
    function: RefCell<Vec<u8>>,
    /// The time of the coarse clock at which the script pauses or ends its inline attempt.
    pause_at: Cell<Duration>,
    check_count: Cell<u32>,
    output_bytes_left: Cell<usize>,
    /// The error for the limit that the script has exceeded. The script fails with it even if it
    /// catches the error.
    limit_error: Cell<Option<&'static str>>,
    /// The protocol of the replies that the script receives (`redis.setresp`).
    pub(crate) protocol: Cell<Protocol>,
    /// The state of `math.random` after `math.randomseed`.
    pub(super) random_state: Cell<Option<u64>>,
    /// The number of scripts started so far.
    pub(super) run_count: Cell<u64>,
}

pub(super) fn pause_script() {
    // The next script must not find this one's host.
    if HOST.is_set() {
        HOST.with(|_| coroutine::pause());
    } else {
        coroutine::pause();
    }
}

/// Like [`working_memory::charge`], within a script.
#[inline]
fn charge(purpose: MemoryUse, bytes: usize) {
    if !working_memory::try_charge(purpose, bytes) {
        pause_script();
    }
}

impl Context {
    pub(super) fn new(budget: &WorkBudget) -> Self {
        Self {
            pace: RefCell::new(Pace {
                budget: budget.clone(),
                task: None,
                long: None,
                deadline: None,
            }),
            function: RefCell::default(),
            pause_at: Cell::default(),
            check_count: Cell::new(0),
            output_bytes_left: Cell::new(0),
            limit_error: Cell::new(None),
            protocol: Cell::new(Protocol::Resp2),
            random_state: Cell::new(None),
            run_count: Cell::new(0),
        }
    }

    /// Resets the state for a new script.
    pub(super) fn reset(&self, budget: &WorkBudget, link: Option<&Rc<Link>>) {
        let task = link.map(|link| (Rc::clone(link), link.cpu_time.get()));
        self.pace.replace(Pace { budget: budget.clone(), task, long: None, deadline: None });
        self.function.borrow_mut().clear();
        self.pause_at.set(budget.clock().coarse() + SLICE.min(budget.limits().get().script_time));
        self.check_count.set(0);
        self.output_bytes_left.set(budget.limits().get().bytes);
        self.limit_error.set(None);
        self.protocol.set(Protocol::Resp2);
        self.random_state.set(None);
        self.run_count.set(self.run_count.get() + 1);
    }

    /// Releases the task of the script that has ended.
    pub(super) fn finish(&self) {
        let Pace { task, long, .. } = &mut *self.pace.borrow_mut();
        (*task, *long) = (None, None);
    }

    /// Records that the script calls this function.
    pub(super) fn set_function(&self, name: &[u8]) {
        self.function.borrow_mut().extend_from_slice(name);
    }

    /// Lets the top-level code of a library run outside a task, for this much CPU time.
    pub(super) fn run_without_pauses(&self, limit: Duration) {
        let deadline = self.cpu_time() + limit;
        self.pace.borrow_mut().deadline = Some(deadline);
    }

    pub(super) fn cpu_time(&self) -> Duration {
        self.pace.borrow().budget.clock().cpu_time()
    }

    /// Ends an inline attempt, even if the script catches the error.
    pub(crate) fn suspend(&self) -> Error {
        self.abort(SUSPENDED)
    }

    pub(super) fn is_task(&self) -> bool {
        self.pace.borrow().task.is_some()
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.limit_error() == Some(SUSPENDED)
    }

    pub(super) fn limit_error(&self) -> Option<&'static str> {
        self.limit_error.get()
    }

    /// Aborts the script: every later [`Context::check`] fails.
    #[cold]
    pub(crate) fn abort(&self, error: &'static str) -> Error {
        self.limit_error.set(self.limit_error.get().or(Some(error)));
        Error::runtime(error)
    }

    /// Runs `push`, and aborts the script if that runs out of memory. The script could otherwise
    /// catch the error and commit a command whose reply it has never seen.
    #[inline]
    pub(super) fn abort_if_raised<T>(&self, push: impl FnOnce() -> T) -> T {
        struct Guard<'c>(&'c Context);
        impl Drop for Guard<'_> {
            fn drop(&mut self) {
                self.0.abort(MEMORY_EXCEEDED);
            }
        }
        let guard = Guard(self);
        let result = push();
        let _ = std::mem::ManuallyDrop::new(guard);
        result
    }

    /// Counts bytes of the reply. Aborts the script if they exceed the memory budget.
    pub(super) fn charge_output(&self, len: usize) -> Result<()> {
        let remaining = self.output_bytes_left.get().checked_sub(len);
        self.output_bytes_left.set(remaining.ok_or_else(|| self.abort(MEMORY_EXCEEDED))?);
        charge(
            MemoryUse::Replies,
            self.memory_bytes_max().saturating_sub(self.output_bytes_left.get()),
        );
        Ok(())
    }

    /// Pauses the script occasionally, and fails if it has exceeded a limit.
    ///
    /// The interpreter calls this on every loop iteration, on every call and during pattern matching.
    /// The work between two calls is bounded only by the length of the script times the length of
    /// its strings.
    #[inline]
    pub(super) fn check(&self) -> Result<()> {
        if let Some(error) = self.limit_error.get() {
            return Err(self.abort(error));
        }
        self.check_count.update(|count| count.wrapping_add(1));
        let is_due = self.pace.borrow().budget.clock().coarse() >= self.pause_at.get();
        if is_due || self.check_count.get().is_multiple_of(PAUSE_INTERVAL) {
            return self.pause(is_due);
        }
        Ok(())
    }

    #[cold]
    fn pause(&self, is_due: bool) -> Result<()> {
        if let Some(deadline) = self.pace.borrow().deadline {
            self.pause_at.set(self.pace.borrow().budget.clock().coarse() + SLICE);
            return if self.cpu_time() > deadline { Err(self.abort(LOAD_TIMEOUT)) } else { Ok(()) };
        }
        if self.pace.borrow().task.is_none() {
            return if is_due { Err(self.suspend()) } else { Ok(()) };
        }
        pause_script();
        self.pause_at.set(self.pace.borrow().budget.clock().coarse() + Duration::from_nanos(1));
        self.check_cpu_time()
    }

    /// Fails if the script's task has exceeded the time limit, or must stop.
    #[inline]
    pub(crate) fn check_cpu_time(&self) -> Result<()> {
        let Pace { budget, task: Some((link, started_at)), long, .. } =
            &mut *self.pace.borrow_mut()
        else {
            return Ok(());
        };
        let cpu_time = link.cpu_time.get().saturating_sub(*started_at);
        if cpu_time >= SLICE {
            let register = || budget.long_scripts().borrow().register(&self.function.borrow());
            long.get_or_insert_with(register).set_cpu_time(cpu_time);
        }
        if link.is_cancelled.get() || long.as_ref().is_some_and(|it| it.is_killed()) {
            return Err(self.abort(KILLED));
        }
        if cpu_time >= budget.limits().get().script_time {
            return Err(self.abort(TIME_EXCEEDED));
        }
        Ok(())
    }

    pub(super) fn memory_bytes_max(&self) -> usize {
        self.pace.borrow().budget.limits().get().bytes
    }

    /// Like [`Context::check`], for a function that is about to use a result buffer of `len` bytes.
    pub(super) fn check_buffer(&self, len: usize) -> Result<()> {
        if len > self.memory_bytes_max() {
            return Err(self.abort(MEMORY_EXCEEDED));
        }
        charge(MemoryUse::Scratch, len);
        self.check()
    }
}
