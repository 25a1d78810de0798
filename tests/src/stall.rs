//! Support for tests whose client must be faster than one of a node's timers.
//!
//! Such a test is repeated only if it has measured that the client was too slow. A panic, such as a
//! failed assertion, is never retried.

use std::fmt::Debug;
use std::time::{Duration, Instant};

use crate::process::eprint_line;

const ATTEMPT_COUNT: usize = 5;

/// The machine delayed the test for this long, so the attempt proves nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stall(pub Duration);

/// Runs `test` until an attempt completes without a stall.
///
/// # Panics
///
/// Panics if `test` does, or if five attempts stall.
pub fn retry_on_stall(mut test: impl FnMut() -> Result<(), Stall>) {
    for _ in 0..ATTEMPT_COUNT {
        let Err(Stall(delay)) = test() else { return };
        eprint_line(&format!("the test stalled for {delay:?}"));
    }
    panic!("all {ATTEMPT_COUNT} attempts stalled");
}

/// Measures the intervals between the steps of a client.
#[derive(Debug)]
pub struct Pace {
    interval_max: Duration,
    stepped_at: Instant,
    longest: Duration,
}

impl Pace {
    /// Starts the first interval. One of `interval_max` or more is a stall.
    pub fn new(interval_max: Duration) -> Self {
        Self { interval_max, stepped_at: Instant::now(), longest: Duration::ZERO }
    }

    /// Ends an interval.
    ///
    /// # Errors
    ///
    /// Fails if any interval so far was too long.
    pub fn check(&mut self) -> Result<(), Stall> {
        let started_at = std::mem::replace(&mut self.stepped_at, Instant::now());
        self.longest = self.longest.max(started_at.elapsed());
        if self.longest < self.interval_max { Ok(()) } else { Err(Stall(self.longest)) }
    }

    /// Ends an interval with the result of a socket operation.
    ///
    /// # Errors
    ///
    /// Fails if the connection has ended after a stall.
    ///
    /// # Panics
    ///
    /// Panics if it has ended although the client kept its pace.
    #[track_caller]
    pub fn step<T>(&mut self, result: Result<T, impl Debug>) -> Result<T, Stall> {
        match (result, self.check()) {
            (Ok(value), _) => Ok(value),
            (Err(_), Err(stall)) => Err(stall),
            (Err(end), Ok(())) => panic!("an active client was disconnected: {end:?}, {self:?}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[should_panic(expected = "attempt 2")]
    fn only_a_stall_is_retried() {
        let mut count = 0;
        retry_on_stall(|| {
            count += 1;
            assert!(count != 2, "attempt {count}");
            if count == 1 { Pace::new(Duration::ZERO).check() } else { Ok(()) }
        });
    }
}
