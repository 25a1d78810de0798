//! The state of the running script that lives outside the interpreter: its limits, and the settings
//! that it can change. All of it is reset for each script, because the clients of a core share one
//! interpreter.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use mlua::{Error, Result};

use crate::account::WorkBudget;
use crate::clock::Clock;
use crate::resp::Protocol;
use crate::time_limit::TimeLimit;

/// Memory limit of one core's interpreter in bytes, which also bounds the size of a string.
pub(super) const MEMORY_BYTES_MAX: usize = 32 << 20;
/// Amount of garbage in bytes beyond which it is collected after a script.
pub(super) const GARBAGE_BYTES_MAX: usize = 4 << 20;
/// Maximum total size in bytes of a script's command arguments and its reply.
const OUTPUT_BYTES_MAX: usize = 64 << 20;

pub(super) const MEMORY_EXCEEDED: &str = "the script needs too much memory";
const TIME_EXCEEDED: &str =
    "the script exceeded its time limit and was rolled back (script_timeout)";

#[derive(Debug)]
pub(super) struct Context {
    clock: RefCell<Rc<dyn Clock>>,
    /// The interpreter checks it on every loop iteration, on every call and during pattern matching.
    /// The work between two checks is bounded only by the length of the script times the length of
    /// its strings.
    pub(super) time_limit: Rc<TimeLimit>,
    output_bytes_left: Cell<usize>,
    /// The error for the limit that the script has exceeded. The script fails with it even if it
    /// catches the error.
    limit_error: Cell<Option<&'static str>>,
    /// The protocol of the replies that the script receives (`redis.setresp`).
    pub(super) protocol: Cell<Protocol>,
    /// The state of `math.random` after `math.randomseed`.
    pub(super) random_state: Cell<Option<u64>>,
    /// The number of scripts started so far.
    pub(super) run_count: Cell<u64>,
}

impl Context {
    pub(super) fn new(clock: &Rc<dyn Clock>) -> Self {
        Self {
            clock: RefCell::new(Rc::clone(clock)),
            time_limit: Rc::default(),
            output_bytes_left: Cell::new(0),
            limit_error: Cell::new(None),
            protocol: Cell::new(Protocol::Resp2),
            random_state: Cell::new(None),
            run_count: Cell::new(0),
        }
    }

    /// Resets the state for a new script.
    pub(super) fn reset(&self, budget: &WorkBudget) {
        self.clock.replace(Rc::clone(budget.clock()));
        self.time_limit.start(budget);
        self.output_bytes_left.set(OUTPUT_BYTES_MAX);
        self.limit_error.set(None);
        self.protocol.set(Protocol::Resp2);
        self.random_state.set(None);
        self.run_count.set(self.run_count.get() + 1);
    }

    pub(super) fn cpu_time(&self) -> Duration {
        self.clock.borrow().cpu_time()
    }

    pub(super) fn limit_error(&self) -> Option<&'static str> {
        self.limit_error.get()
    }

    /// Aborts the script: every later [`Context::check`] fails.
    #[cold]
    pub(super) fn abort(&self, error: &'static str) -> Error {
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

    /// Counts bytes that are copied out of the interpreter. Aborts the script beyond
    /// [`OUTPUT_BYTES_MAX`].
    pub(super) fn charge_output(&self, len: usize) -> Result<()> {
        let remaining = self.output_bytes_left.get().checked_sub(len);
        self.output_bytes_left.set(remaining.ok_or_else(|| self.abort(MEMORY_EXCEEDED))?);
        Ok(())
    }

    /// Fails if the script has exceeded a limit. Reads the coarse clock.
    #[inline]
    pub(super) fn check(&self) -> Result<()> {
        match self.limit_error.get() {
            Some(error) => Err(self.abort(error)),
            None if self.time_limit.is_reached(&**self.clock.borrow()) => {
                Err(self.abort(TIME_EXCEEDED))
            }
            None => Ok(()),
        }
    }

    /// Like [`Context::check`], for a function that is about to use a result buffer of `len` bytes.
    pub(super) fn check_buffer(&self, len: usize) -> Result<()> {
        if len > MEMORY_BYTES_MAX { Err(self.abort(MEMORY_EXCEEDED)) } else { self.check() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::ManualClock;

    #[test]
    fn limits_are_sticky_until_the_next_script() {
        let step = Duration::from_millis(1);
        let clock: Rc<dyn Clock> = Rc::new(ManualClock { step, ..ManualClock::default() });
        let context = Context::new(&clock);
        let budget = WorkBudget::new(clock);
        for millis in [50, 70] {
            budget.script_time_max().set(Duration::from_millis(millis));
            context.reset(&budget);
            assert_eq!((1..99).find(|_| context.check().is_err()), Some(millis));
            assert!(context.check().is_err(), "a script may catch the first error");
            context.reset(&budget);
            assert!(context.charge_output(OUTPUT_BYTES_MAX).is_ok());
            assert!(context.charge_output(1).is_err() && context.check().is_err());
        }
    }
}
