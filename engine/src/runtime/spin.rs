//! Adaptive spinning: decides whether to busy-wait for an imminent reply instead of sleeping
//! immediately.
//!
//! Waking a thread takes 5 to 50 microseconds, and mostly 50 on virtual machines. A reply from a
//! core that is awake arrives within one or two microseconds, and so does the next call from a
//! thread that calls back to back. A thread therefore spins as long as spinning succeeds, and only
//! occasionally otherwise.

use std::cell::Cell;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use crate::config::Idle;

/// The maximum time to spin.
pub(crate) const SPIN_TIME_MAX: Duration = Duration::from_micros(20);

/// While spinning is unsuccessful, it is attempted only once in this many waits.
const RETRY_PERIOD: u8 = 64;
/// A success adds 1 to the score, up to this limit. Spinning backs off at a negative score.
const SCORE_MAX: i8 = 8;
const FAILURE_PENALTY: i8 = 3;

/// Tracks how often recent spins have succeeded.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AdaptiveSpin {
    score: i8,
    skipped_count: u8,
}

impl AdaptiveSpin {
    /// Returns whether to spin for this wait.
    pub(crate) const fn should_attempt(&mut self) -> bool {
        if self.score >= 0 {
            return true;
        }
        self.skipped_count = (self.skipped_count + 1) % RETRY_PERIOD;
        self.skipped_count == 0
    }

    /// Records that the reply arrived while spinning.
    pub(crate) fn record_success(&mut self) {
        self.score = (self.score.max(0) + 1).min(SCORE_MAX);
    }

    /// Records that the reply did not arrive in time.
    pub(crate) fn record_failure(&mut self) {
        self.score = (self.score - FAILURE_PENALTY).max(-1);
    }
}

thread_local! {
    static SPIN: Cell<AdaptiveSpin> =
        const { Cell::new(AdaptiveSpin { score: 0, skipped_count: 0 }) };
    /// True if this thread blocks until its single call completes.
    static IS_BLOCKED: Cell<bool> = const { Cell::new(false) };
    /// The number of calls that this thread has started to wait for.
    static CALL_COUNT: Cell<u64> = const { Cell::new(0) };
    /// True if this thread runs a core, which cannot reply while the thread waits.
    static IS_CORE: Cell<bool> = const { Cell::new(false) };
}

pub(crate) fn set_core(is_core: bool) {
    IS_CORE.set(is_core);
}

#[inline]
pub(crate) fn is_core() -> bool {
    IS_CORE.get()
}

/// Runs a blocking call, during which the thread does no other work.
#[inline]
pub(crate) fn with_blocking<T>(call: impl FnOnce() -> T) -> T {
    struct Reset(bool);
    impl Drop for Reset {
        #[inline]
        fn drop(&mut self) {
            IS_BLOCKED.set(self.0);
        }
    }
    let _reset = Reset(IS_BLOCKED.replace(true));
    call()
}

/// Waits for a reply from a core, spinning first if that is likely to succeed.
///
/// The thread's other tasks run before it spins. If any of them also makes a call, no task spins,
/// because their requests are answered as a batch.
pub(crate) fn wait_for<F: Future + Unpin>(idle: Idle, reply: F) -> Spinning<F> {
    let may_spin = !matches!(idle, Idle::Park | Idle::Batch(_)) && !is_core();
    Spinning { idle, reply, call_id: None, may_spin }
}

/// See [`wait_for`].
pub(crate) struct Spinning<F> {
    idle: Idle,
    reply: F,
    call_id: Option<u64>,
    may_spin: bool,
}

impl<F: Future + Unpin> Future for Spinning<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { idle, reply, call_id, may_spin } = &mut *self;
        let output = Pin::new(&mut *reply).poll(context);
        if output.is_ready() || !*may_spin {
            return output;
        }
        if call_id.is_none() && !IS_BLOCKED.get() {
            // Yield once, to learn if other tasks of this thread make calls too.
            CALL_COUNT.set(CALL_COUNT.get().wrapping_add(1));
            *call_id = Some(CALL_COUNT.get());
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        *may_spin = false;
        let is_only_call = call_id.is_none_or(|id| id == CALL_COUNT.get());
        if is_only_call && let Some(output) = spin_for(*idle, reply) {
            return Poll::Ready(output);
        }
        // Spinning replaced the waker, so register it again.
        Pin::new(reply).poll(context)
    }
}

/// Polls the future for up to `SPIN_TIME_MAX`, unless adaptive spinning is backing off.
fn spin_for<F: Future + Unpin>(idle: Idle, reply: &mut F) -> Option<F::Output> {
    let mut spin = SPIN.get();
    let should_attempt = idle != Idle::Auto || spin.should_attempt();
    let mut output = None;
    if should_attempt {
        let mut context = Context::from_waker(Waker::noop());
        let started_at = Instant::now();
        while output.is_none() && started_at.elapsed() < SPIN_TIME_MAX {
            match Pin::new(&mut *reply).poll(&mut context) {
                Poll::Ready(ready) => output = Some(ready),
                Poll::Pending => std::hint::spin_loop(),
            }
        }
        if output.is_some() { spin.record_success() } else { spin.record_failure() }
    }
    SPIN.set(spin);
    output
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spinning_backs_off_until_it_succeeds() {
        let mut spin = AdaptiveSpin::default();
        for _ in 0..10 {
            assert!(spin.should_attempt());
            spin.record_success();
        }
        let mut attempts = 0;
        for _ in 0..1_000 {
            if spin.should_attempt() {
                attempts += 1;
                spin.record_failure();
            }
        }
        assert!((10..30).contains(&attempts), "{attempts}");
        while !spin.should_attempt() {}
        spin.record_success();
        assert!(spin.should_attempt() && spin.should_attempt());
    }
}
