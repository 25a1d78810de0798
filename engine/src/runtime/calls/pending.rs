//! The unfinished writes of a handle whose caller does not wait for them.
//!
//! Their keys are tracked in a Bloom filter. A call for such a key goes to the core, where it runs
//! after them. Other calls wait at a [`Barrier`] for all earlier writes.
//!
//! ```text
//!   filter word   63..48 number of unfinished writes   47..0 their bits, reset at a count of 0
//! ```

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use event_listener::Event;
use gridkv_cluster::Token;
use gridkv_core::commands::embedded::Call;
use gridkv_core::error::Error;

use super::barrier::Barrier;

/// Maximum weight of the unfinished writes. A caller at the limit resumes at half of it.
const WEIGHT_MAX: usize = 1_024;
/// A write counts once more for each multiple of this size, so they hold about 16 MiB at most.
const BYTES_PER_WEIGHT: usize = 16 << 10;
const WORD_COUNT: usize = 512;
const ONE_WRITE: u64 = 1 << 48;

#[inline]
pub(super) fn weight(call: &Call) -> usize {
    1 + call.payload_bytes() / BYTES_PER_WEIGHT
}

pub(crate) struct PendingWrites {
    filter: [AtomicU64; WORD_COUNT],
    weight: AtomicUsize,
    drained: Event,
    barrier: Barrier,
    /// The first error that no ticket has delivered, and the number of such errors.
    unread_error: Mutex<Option<(Error, usize)>>,
    failed: Arc<FailedWrites>,
}

/// Counts the enqueued writes of a node that its shutdown must report.
#[derive(Debug, Default)]
pub(crate) struct FailedWrites {
    pub(crate) is_shutting_down: AtomicBool,
    /// Those that a core has given up on during the shutdown.
    pub(crate) abandoned_count: AtomicUsize,
    /// The others whose errors neither a ticket nor a sync has delivered.
    pub(crate) unreported_count: AtomicUsize,
}

impl FailedWrites {
    /// Returns true if the shutdown has kept a write from finishing, as opposed to a rejection.
    fn is_abandoned(&self, error: &Error) -> bool {
        use Error::{Closed, Interrupted, NotApplied, Unknown};
        matches!(error, Interrupted | Closed | NotApplied { .. } | Unknown { .. })
            && self.is_shutting_down.load(SeqCst)
    }
}

impl PendingWrites {
    pub(crate) fn new(failed: Arc<FailedWrites>) -> Self {
        let filter = [const { AtomicU64::new(0) }; WORD_COUNT];
        let (weight, drained, barrier, unread_error) = Default::default();
        Self { filter, weight, drained, barrier, unread_error, failed }
    }

    #[inline]
    fn locate(&self, Token(token): Token) -> (&AtomicU64, u64) {
        let bits = 1 << (token & 15) | 1 << 16 << (token >> 4 & 15) | 1 << 32 << (token >> 8 & 15);
        (&self.filter[(token >> 12) as usize % WORD_COUNT], bits)
    }

    /// Returns true if a write of this key may be unfinished.
    #[inline]
    pub(crate) fn contains(&self, token: Token) -> bool {
        let (word, bits) = self.locate(token);
        word.load(Acquire) & bits == bits
    }

    /// Counts a write, unless there are too many. It must then be appended to a group.
    #[inline]
    pub(crate) fn try_add(&self, token: Token, call: &Call) -> bool {
        let add = |it| (it < WEIGHT_MAX).then(|| it + weight(call));
        let is_added = self.weight.try_update(SeqCst, SeqCst, add).is_ok();
        if is_added {
            let (word, bits) = self.locate(token);
            let _ = word.try_update(Relaxed, Relaxed, |it| Some((it | bits) + ONE_WRITE));
        }
        is_added
    }

    /// Like [`PendingWrites::try_add`], but waits while there are too many.
    pub(crate) async fn add(&self, token: Token, call: &Call) {
        let mut listener = None;
        while !self.try_add(token, call) {
            match listener.take() {
                // Register and then retry, so that a notification in between is not missed.
                None => listener = Some(self.drained.listen()),
                Some(listener) => listener.await,
            }
        }
    }

    /// Makes [`PendingWrites::wait`] wait for a new group. Returns its epoch.
    pub(crate) fn begin_group(&self) -> u32 {
        self.barrier.enter()
    }

    #[inline]
    pub(super) fn on_key_done(&self, token: Token) {
        let remove = |word| Some(if word < 2 * ONE_WRITE { 0 } else { word - ONE_WRITE });
        let _ = self.locate(token).0.try_update(Release, Relaxed, remove);
    }

    /// Records that writes have their results. `epoch` is that of their group, if that is complete.
    pub(super) fn on_done(&self, weight: usize, epoch: Option<u32>) {
        let before = self.weight.fetch_sub(weight, SeqCst);
        if (before - weight..before).contains(&(WEIGHT_MAX / 2)) {
            self.drained.notify(usize::MAX);
        }
        epoch.into_iter().for_each(|epoch| self.barrier.leave(epoch));
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.barrier.is_idle()
    }

    /// Waits until the writes so far have their results.
    pub(crate) async fn wait(&self) {
        self.barrier.wait().await;
    }

    #[cold]
    pub(super) fn on_error(&self, error: &Error) {
        self.failed.abandoned_count.fetch_add(self.failed.is_abandoned(error).into(), SeqCst);
    }

    pub(super) fn on_unread_error(&self, error: Error) {
        let count = usize::from(!self.failed.is_abandoned(&error));
        self.failed.unreported_count.fetch_add(count, SeqCst);
        self.unread_error().get_or_insert((error, 0)).1 += count;
    }

    /// Returns and forgets the first error whose ticket was dropped unread.
    pub(crate) fn take_unread_error(&self) -> Option<Error> {
        let (error, count) = self.unread_error().take()?;
        self.failed.unreported_count.fetch_sub(count, SeqCst);
        Some(error)
    }

    fn unread_error(&self) -> MutexGuard<'_, Option<(Error, usize)>> {
        self.unread_error.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
