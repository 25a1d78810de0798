//! The time and the memory that one script may take.

use std::cell::Cell;
use std::time::{Duration, Instant};

use mlua::Error;
use rustix::time::{ClockId, clock_gettime};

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
    /// The processor time of this thread when the script was run last.
    began_at: Cell<Duration>,
    /// What it had taken before that, if it had to wait for the disk.
    taken_before: Cell<Duration>,
    /// No look at the processor time is needed before. Reading it costs a system call, this clock does not.
    look_at: Cell<Instant>,
    bytes: Cell<usize>,
}

impl Budget {
    pub(super) fn new() -> Self {
        Self {
            began_at: Cell::new(thread_time()),
            taken_before: Cell::default(),
            look_at: Cell::new(Instant::now()),
            bytes: Cell::new(0),
        }
    }

    /// Called when a script begins, or begins again: then it has already taken some time.
    pub(super) fn renew(&self, taken_before: Duration) {
        self.began_at.set(thread_time());
        self.taken_before.set(taken_before);
        self.look_at.set(Instant::now() + TIME_MAX.saturating_sub(taken_before));
        self.bytes.set(BYTES_MAX);
    }

    /// The processor time that the script has taken, each time that it was run.
    pub(super) fn taken(&self) -> Duration {
        self.taken_before.get() + thread_time().saturating_sub(self.began_at.get())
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

    /// Checks the time. A thread that other programs keep from running is not at fault.
    ///
    /// # Errors
    ///
    /// When the script has taken too long; from then on at each call.
    pub(super) fn check_time(&self) -> Result<(), Error> {
        let now = Instant::now();
        if now < self.look_at.get() {
            return Ok(());
        }
        match TIME_MAX.checked_sub(self.taken()) {
            Some(left) if !left.is_zero() => {
                self.look_at.set(now + left);
                Ok(())
            }
            _ => Err(Error::runtime("ERR the script takes too long: nothing of it was done")),
        }
    }
}

/// The processor time that this thread has taken.
fn thread_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::try_from(time).expect("a thread's time is not negative")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn script_gets_its_share_anew() {
        let budget = Budget::new();
        assert!(budget.take_bytes(1).is_err());
        budget.renew(Duration::ZERO);
        assert_eq!(budget.take_bytes(BYTES_MAX).map_err(|it| it.to_string()), Ok(()));
        assert!(budget.take_bytes(1).is_err());
        while budget.check_time().is_ok() {}
        assert!(budget.check_time().is_err(), "a script may catch the first error");
        budget.renew(Duration::ZERO);
        assert!(budget.check_time().is_ok() && budget.take_bytes(1).is_ok());
    }

    #[test]
    fn script_has_one_share_however_often_it_waits() {
        let budget = Budget::new();
        let (mut taken, mut run_count) = (Duration::ZERO, 0);
        loop {
            budget.renew(taken);
            if (0..1_000).any(|_| budget.check_time().is_err()) {
                break;
            }
            let began_at = thread_time();
            while thread_time() - began_at < TIME_MAX / 10 {}
            taken = budget.taken();
            run_count += 1;
        }
        assert!((1..=10).contains(&run_count), "{run_count} times a tenth of the share");
    }
}
