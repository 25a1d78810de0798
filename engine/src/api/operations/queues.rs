//! Work queues. See [`gridkv_core::commands::embedded::queues`] for their representation.

use std::ops::RangeInclusive;
use std::time::Duration;

use gridkv_cluster::model::token::hash_tag;
use gridkv_core::commands::embedded::output::FromOutput;
use gridkv_core::commands::embedded::queues::{
    Attempt, Claimed, QueueCounts, QueueOperation, Receipt,
};
use gridkv_core::commands::embedded::{Call, EntryId, Output};
use gridkv_core::error::{Error, Outcome};

use super::line::Membership;
use super::reply::Request;
use super::{DirectStore, KeyBytes, Store};
use crate::api::blocking::Blocking;
use crate::api::handle::Handle;
use crate::api::table::codec::{Codec, Encode, decode, encode};
use crate::api::transaction::Transaction;
use crate::runtime::calls::undelivered::Delivery;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const DEFAULT_BACKOFF: RangeInclusive<Duration> =
    Duration::from_millis(200)..=Duration::from_secs(300);
const SCHEDULE_SUFFIX: &[u8] = b":schedule";
const DEAD_LETTER_SUFFIX: &[u8] = b":dead";

/// Decides when a job that has failed is delivered again.
#[derive(Clone, Debug)]
struct RetryPolicy {
    backoff: RangeInclusive<Duration>,
    deliveries_max: u64,
}

impl RetryPolicy {
    /// Returns the delay after this many deliveries. `random` is from 0 to 1.
    fn delay(&self, deliveries: u64, random: f64) -> Duration {
        if deliveries == self.deliveries_max {
            // The next claim moves it to the dead letters.
            return Duration::ZERO;
        }
        let doublings = u32::try_from(deliveries.saturating_sub(1)).unwrap_or(u32::MAX);
        let delay = self.backoff.start().saturating_mul(2_u32.saturating_pow(doublings));
        let delay = delay.min(*self.backoff.end());
        delay - (delay / 4).mul_f64(random)
    }
}

/// A work queue that delivers each job at least once, in the order in which jobs become available.
///
/// A claimed job stays in the store until it is [acknowledged](Job::ack). It is delivered again after a
/// [backoff](Queue::with_backoff) if its [`Job`] is dropped, and after the [timeout](Queue::with_timeout) if its worker hangs
/// or its process crashes. In a cluster, workers and producers can be on any node.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
/// # let store = engine.handle();
/// # futures_lite::future::block_on(async {
/// store.transaction(async |tx| {
///     tx.hash("user:1").set("name", "Ada").await?;
///     tx.queue("mail").push("welcome user:1").await
/// }).await?;
///
/// let job = store.queue("mail").claim().await?;
/// assert_eq!((job.payload(), job.deliveries()), (&b"welcome user:1"[..], 1));
/// job.ack().await?;
/// # Ok(())
/// # })
/// # }
/// ```
///
/// The jobs are the entries of the stream `{NAME}`, so a Redis client can list them with `XRANGE` and
/// push one with `XADD {NAME} * payload BYTES`. The sorted set `{NAME}:schedule` has the claimed and
/// the delayed ones. A name that has a hash tag gets no further braces, so in a cluster, a transaction
/// on `{user}` can push to `{user}:mail`. If the schedule is evicted or deleted, its jobs are
/// delivered again; if the stream is, they are lost. Each call takes amortized O(log n).
///
/// # Errors
///
/// As for a [`StreamHandle`](crate::collections::StreamHandle). `WrongType` means that one of the two keys has
/// another type. A push whose [outcome](Error::outcome) is unknown may have added its job, so
/// repeating it can add a second one.
#[derive(Clone, Debug)]
pub struct Queue<S = Handle> {
    store: S,
    jobs: KeyBytes,
    schedule: KeyBytes,
    timeout: Duration,
    retries: RetryPolicy,
    membership: Membership,
}

impl<S> Queue<S> {
    pub(super) fn new(store: S, name: &[u8]) -> Self {
        let is_tagged = hash_tag(name).len() < name.len();
        let parts: [&[u8]; 3] = match name {
            _ if is_tagged => [b"", name, b""],
            // An empty pair of braces is not a tag.
            [] | [b'}', ..] => [b"{{", name, b"}"],
            _ => [b"{", name, b"}"],
        };
        let jobs: KeyBytes = parts.into_iter().flatten().copied().collect();
        let schedule = jobs.iter().chain(SCHEDULE_SUFFIX).copied().collect();
        let membership = Membership::default();
        let retries = RetryPolicy { backoff: DEFAULT_BACKOFF, deliveries_max: u64::MAX };
        Self { store, jobs, schedule, timeout: DEFAULT_TIMEOUT, retries, membership }
    }

    /// Sets how long the jobs that this handle claims are hidden from other workers, in whole
    /// milliseconds. The default is 30 seconds. [`Job::extend`] restarts that time.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Sets the delay before a job that this handle has claimed, and that is dropped, is delivered again. It
    /// doubles with each delivery, from the start of the range to its end, and is shortened at random by up
    /// to a quarter. The default is 200 ms to 5 minutes.
    #[must_use]
    pub fn with_backoff(self, delays: RangeInclusive<Duration>) -> Self {
        Self { retries: RetryPolicy { backoff: delays, ..self.retries }, ..self }
    }

    /// Makes this handle move a job to the [dead letters](Queue::dead_letters) instead of delivering it more
    /// than `count` times, which is at least 1. Deliveries that a crash or a timeout has ended count too. By
    /// default there is no limit.
    #[must_use]
    pub fn with_delivery_limit(self, count: u64) -> Self {
        Self { retries: RetryPolicy { deliveries_max: count.max(1), ..self.retries }, ..self }
    }

    /// Returns the queue `{NAME}:dead`, which has the payloads of the jobs that have reached the
    /// [delivery limit](Queue::with_delivery_limit). A claim moves each of them atomically.
    #[must_use]
    pub fn dead_letters(&self) -> Self
    where
        S: Clone,
    {
        Self::new(self.store.clone(), &[&self.jobs, DEAD_LETTER_SUFFIX].concat())
    }

    fn call(&self, operation: QueueOperation) -> Call {
        Call::new(operation, &self.jobs).with([&self.schedule])
    }
}

impl<S: Store> Queue<S> {
    /// Adds a job. Returns its ID, except in a transaction.
    #[doc = cancel_safety!(write)]
    pub fn push(&self, payload: impl AsRef<[u8]>) -> S::Reply<'_, S::JobId> {
        self.store.call(Call::new(QueueOperation::Push, &self.jobs).with([payload]))
    }

    /// Like [`Queue::push`], for a payload of the type `T`, which [`Job::value`] returns. It can also fail
    /// with [`Error::Codec`].
    #[doc = cancel_safety!(write)]
    pub fn push_value<T: Codec>(&self, value: impl Encode<T>) -> S::Reply<'_, S::JobId> {
        let call =
            |payload| Request::Ready(Call::new(QueueOperation::Push, &self.jobs).with([payload]));
        self.store
            .request(encode(&[], &value).map_or_else(Request::Invalid, call), S::JobId::from_output)
    }

    /// Adds a job that becomes available after `delay`, in whole milliseconds. Returns its ID, except in a
    /// transaction.
    #[doc = cancel_safety!(write)]
    pub fn push_after(&self, delay: Duration, payload: impl AsRef<[u8]>) -> S::Reply<'_, S::JobId> {
        self.store.call(self.call(QueueOperation::PushAfter(delay)).with([payload]))
    }

    /// Removes the job of a [receipt](Job::receipt). Returns false if it was already removed.
    ///
    /// In a transaction, this makes the other writes take effect exactly once for the job, provided
    /// that they are made only if it returns true. The receipt of another queue is an `InvalidArgument`.
    #[doc = cancel_safety!(write)]
    pub fn ack(&self, receipt: Receipt) -> S::Reply<'_, bool> {
        self.store.call(self.call(QueueOperation::Acknowledge(receipt)))
    }

    /// Counts the jobs that have not been acknowledged.
    #[doc = cancel_safety!(read)]
    pub fn counts(&self) -> S::Reply<'_, QueueCounts> {
        self.store.call(self.call(QueueOperation::Count))
    }

    async fn claim_in(&self, store: &impl DirectStore) -> Result<Job, Error> {
        let (handle, prefix) = store.scope();
        let claim = self.call(QueueOperation::Claim(self.timeout)).with_prefix(prefix);
        loop {
            let result = self.membership.next(handle, &claim).await;
            let claimed = self.or_scheduled(handle, &claim, result).await?.job;
            let claimed = claimed.expect("a result that can be undone has a job");
            if let Some(job) = self.deliver(handle, &claim, claimed).await? {
                return Ok(job);
            }
        }
    }

    async fn try_claim_in(&self, store: &impl DirectStore) -> Result<Option<Job>, Error> {
        let (handle, prefix) = store.scope();
        let claim = self.call(QueueOperation::Claim(self.timeout)).with_prefix(prefix);
        loop {
            match self.or_scheduled(handle, &claim, handle.on_core(claim.clone()).await).await? {
                Attempt { job: Some(claimed), .. } => {
                    if let Some(job) = self.deliver(handle, &claim, claimed).await? {
                        return Ok(Some(job));
                    }
                }
                Attempt { retry_after: Some(Duration::ZERO), .. } => {}
                Attempt { .. } => return Ok(None),
            }
        }
    }

    /// Returns the result of a claim. If the store lacks the space to schedule a new job, claims one that has failed
    /// before, because only an acknowledgement frees any.
    async fn or_scheduled(
        &self,
        handle: &Handle,
        claim: &Call,
        result: Result<Output, Error>,
    ) -> Result<Attempt, Error> {
        let Err(error @ (Error::OutOfMemory { .. } | Error::DiskFull)) = result else {
            return Attempt::from_output(result?);
        };
        let call = sibling(claim, QueueOperation::ClaimScheduled(self.timeout));
        loop {
            match Attempt::from_output(handle.on_core(call.clone()).await?)? {
                attempt @ Attempt { job: Some(_), .. } => return Ok(attempt),
                Attempt { retry_after: Some(Duration::ZERO), .. } => {}
                Attempt { .. } => return Err(error),
            }
        }
    }

    /// Returns the job, or else moves it to the dead letters.
    async fn deliver(
        &self,
        handle: &Handle,
        claim: &Call,
        claimed: Claimed,
    ) -> Result<Option<Job>, Error> {
        let delay = self.retries.delay(claimed.receipt.deliveries, fastrand::f64());
        let job = Job::new(handle, claim.clone(), claimed, delay)?;
        if job.deliveries() <= self.retries.deliveries_max {
            return Ok(Some(job));
        }
        Box::pin(job.move_to_dead_letters()).await.map(|()| None)
    }
}

impl<S: DirectStore> Queue<S> {
    /// Waits for a job and claims it. Each job wakes one waiting caller, so a future that is kept but
    /// no longer polled can hold up a job until its timeout.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: a job that was claimed for a dropped future goes to another caller, or else back
    /// to the queue, and that does not count as a delivery.
    pub async fn claim(&self) -> Result<Job, Error> {
        self.claim_in(&self.store).await
    }

    /// Claims a job if one is available.
    #[doc = cancel_safety!(undo)]
    pub async fn try_claim(&self) -> Result<Option<Job>, Error> {
        self.try_claim_in(&self.store).await
    }
}

impl Queue<Blocking> {
    /// Blocks until a job is available, and claims it. Pass the calls of the job to
    /// [`Blocking::wait`].
    pub fn claim(&self) -> Result<Job, Error> {
        self.store.wait_with_outcome(Outcome::NotApplied, self.claim_in(&self.store.handle))
    }

    /// Claims a job if one is available.
    pub fn try_claim(&self) -> Result<Option<Job>, Error> {
        self.store.wait_with_outcome(Outcome::NotApplied, self.try_claim_in(&self.store.handle))
    }
}

/// A claimed job of a [`Queue`]. Unless it is acknowledged, dropping it or shutting the engine down
/// makes it available again after its [backoff](Queue::with_backoff).
#[must_use = "a job that is not acknowledged is delivered again"]
pub struct Job {
    handle: Handle,
    /// The call that has claimed it, which has the keys of its queue.
    claim: Call,
    claimed: Claimed,
    release: Delivery,
}

impl std::fmt::Debug for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Job").field("receipt", &self.receipt()).finish_non_exhaustive()
    }
}

/// Returns a call on the same queue as `claim`.
fn sibling(claim: &Call, operation: QueueOperation) -> Call {
    Call::new(operation, claim.key()).with(claim.keys().skip(1))
}

impl Job {
    fn new(handle: &Handle, claim: Call, claimed: Claimed, delay: Duration) -> Result<Self, Error> {
        let release = sibling(&claim, QueueOperation::Reschedule(claimed.receipt, delay));
        let release =
            Delivery::new(handle.caller(), handle.levels(handle.token_of(claim.key())), release)?;
        Ok(Self { handle: handle.clone(), claim, claimed, release })
    }

    /// Returns the bytes that were pushed.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        &self.claimed.payload
    }

    /// Decodes the payload that [`Queue::push_value`] has pushed.
    ///
    /// # Errors
    ///
    /// [`Error::Codec`] if the payload is not a `T`.
    pub fn value<T: Codec>(&self) -> Result<T, Error> {
        decode(self.payload())
    }

    /// Returns the ID that its push has returned.
    #[must_use]
    pub const fn id(&self) -> EntryId {
        self.claimed.receipt.id
    }

    /// Returns how often the job has been delivered, starting at 1. The count survives crashes, so it
    /// can stop a job that keeps killing its workers.
    #[must_use]
    pub const fn deliveries(&self) -> u64 {
        self.claimed.receipt.deliveries
    }

    /// Returns the value that [`Queue::ack`] needs to acknowledge the job within a transaction. Keep
    /// the job until that has finished.
    #[must_use]
    pub const fn receipt(&self) -> Receipt {
        self.claimed.receipt
    }

    /// Removes the job from its queue, even after its timeout. Returns false if the worker of another
    /// delivery has done so first.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the job may be delivered again, as it may after an error.
    pub async fn ack(self) -> Result<bool, Error> {
        let operation = QueueOperation::Acknowledge(self.receipt());
        self.finish(operation).await
    }

    /// Makes the job available again after `delay`. Returns false if that is too late, because the
    /// job has been delivered again or removed.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the job may become available after its backoff, as it may after an error.
    pub async fn retry_after(self, delay: Duration) -> Result<bool, Error> {
        let operation = QueueOperation::Reschedule(self.receipt(), delay);
        self.finish(operation).await
    }

    /// Hides the job from other workers for `timeout` from now on. Returns false if that is too late.
    #[doc = cancel_safety!(write)]
    pub async fn extend(&self, timeout: Duration) -> Result<bool, Error> {
        self.handle
            .call(sibling(&self.claim, QueueOperation::Reschedule(self.receipt(), timeout)))
            .await
    }

    async fn move_to_dead_letters(self) -> Result<(), Error> {
        let remove = sibling(&self.claim, QueueOperation::Acknowledge(self.receipt()));
        let dead_letters = [self.claim.key(), DEAD_LETTER_SUFFIX].concat();
        let add = Call::new(QueueOperation::Transfer, &dead_letters).with([self.payload()]);
        let (remove, add) = (&remove, &add);
        let work = move |tx: Transaction| async move {
            if tx.call::<bool>(remove.clone()).await? { tx.call(add.clone()).await } else { Ok(()) }
        };
        self.handle.transaction(work).await?;
        // A shutdown may have released the job, which no longer exists.
        let _ = self.release.accept();
        Ok(())
    }

    async fn finish(self, operation: QueueOperation) -> Result<bool, Error> {
        let result = self.handle.call(sibling(&self.claim, operation)).await?;
        // A shutdown may have released the job, which changes nothing that the result promises.
        let _ = self.release.accept();
        Ok(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_its_limit() {
        let policy = RetryPolicy { backoff: DEFAULT_BACKOFF, deliveries_max: 5 };
        let millis = |deliveries, random| policy.delay(deliveries, random).as_millis();
        assert_eq!([1, 2, 4, 5, 6].map(|it| millis(it, 0.0)), [200, 400, 1_600, 0, 6_400]);
        assert_eq!([12, u64::MAX].map(|it| millis(it, 1.0)), [225_000; 2]);
        let endless = RetryPolicy { backoff: Duration::MAX..=Duration::MAX, deliveries_max: 5 };
        assert!(endless.delay(9, 1.0) > Duration::MAX / 2);
    }
}
