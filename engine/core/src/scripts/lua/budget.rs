//! The time and the memory that one script may take.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use mlua::Error;

use crate::clock::Clock;
use crate::commands::time_limit::TimeLimit;

/// Processor time after which a script is aborted. The interpreter asks at each step back of a loop, each call and
/// within patterns; what lies between two of these is bounded by the memory of a script.
const TIME_MAX: Duration = Duration::from_millis(50);

/// Largest number of bytes that a script may hand to commands, and largest reply of one. What is copied out of the
/// interpreter is not in its own limit.
const BYTES_MAX: usize = 64 << 20;

pub(super) const TOO_MUCH_MEMORY: &str = "ERR the script needs too much memory";

/// What is left of one script's share.
#[derive(Debug)]
pub(super) struct Budget {
    clock: RefCell<Rc<dyn Clock>>,
    time: TimeLimit,
    bytes: Cell<usize>,
}

impl Budget {
    pub(super) fn new(clock: &Rc<dyn Clock>) -> Self {
        let clock = RefCell::new(Rc::clone(clock));
        Self { clock, time: TimeLimit::new(TIME_MAX), bytes: Cell::new(0) }
    }

    /// Called when a script begins.
    pub(super) fn renew(&self, clock: &Rc<dyn Clock>) {
        self.clock.replace(Rc::clone(clock));
        self.time.start(&**clock);
        self.bytes.set(BYTES_MAX);
    }

    /// Counts bytes that the script hands out.
    ///
    /// # Errors
    ///
    /// When it has handed out too many.
    pub(super) fn take_bytes(&self, len: usize) -> Result<(), Error> {
        let left = self.bytes.get().checked_sub(len);
        self.bytes.set(left.ok_or_else(|| Error::runtime(TOO_MUCH_MEMORY))?);
        Ok(())
    }

    /// Checks the time.
    ///
    /// # Errors
    ///
    /// When the script has taken too long; from then on at each call.
    pub(super) fn check_time(&self) -> Result<(), Error> {
        if self.time.is_reached(&**self.clock.borrow()) {
            return Err(Error::runtime("ERR the script takes too long: nothing of it was done"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::ManualClock;

    #[test]
    fn script_gets_its_share_anew() {
        let step = Duration::from_millis(1);
        let clock: Rc<dyn Clock> = Rc::new(ManualClock { step, ..ManualClock::default() });
        let budget = Budget::new(&clock);
        for _ in 0..2 {
            budget.renew(&clock);
            assert!(budget.take_bytes(BYTES_MAX).is_ok());
            assert!(budget.take_bytes(1).is_err());
            assert_eq!((1..99).find(|_| budget.check_time().is_err()), Some(50));
            assert!(budget.check_time().is_err(), "a script may catch the first error");
        }
    }
}
