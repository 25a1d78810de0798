//! Work queues. See [`gridkv_core::commands::embedded::queues`] for their representation.

use std::time::Duration;

use gridkv_cluster::model::token::hash_tag;
use gridkv_core::commands::embedded::output::FromOutput;
use gridkv_core::commands::embedded::queues::{
    Attempt, Claimed, QueueCounts, QueueOperation, Receipt,
};
use gridkv_core::commands::embedded::{Call, EntryId};
use gridkv_core::error::{Error, Outcome};

use super::line::Membership;
use super::{AsyncStore, KeyBytes, Store, resolve};
use crate::api::blocking::Blocking;
use crate::api::handle::Handle;
use crate::runtime::calls::undelivered::Delivery;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
const SCHEDULE_SUFFIX: &[u8] = b":schedule";

/// A work queue that delivers each job at least once, in the order in which jobs become available.
///
/// A claimed job stays in the store until it is [acknowledged](Job::ack). It is delivered again at
/// once if its [`Job`] is dropped, and after the [timeout](Queue::with_timeout) if its worker hangs
/// or its process crashes. In a cluster, workers and producers can be on any node.
///
/// ```
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let engine = gridkv::Engine::builder().cores(1).storage("memory").open()?;
/// # let store = engine.handle();
/// # futures_lite::future::block_on(async {
/// store.transaction("user:1", |shard| {
///     shard.hash("user:1").set("name", "Ada")?;
///     shard.queue("mail").push("welcome user:1")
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
/// As for a [`StreamHandle`](crate::StreamHandle). `WrongType` means that one of the two keys has
/// another type. A push whose [outcome](Error::outcome) is unknown may have added its job, so
/// repeating it can add a second one.
#[derive(Clone, Debug)]
pub struct Queue<S = Handle> {
    store: S,
    jobs: KeyBytes,
    schedule: KeyBytes,
    timeout: Duration,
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
        Self { store, jobs, schedule, timeout: DEFAULT_TIMEOUT, membership }
    }

    /// Sets how long the jobs that this handle claims are hidden from other workers, in whole
    /// milliseconds. The default is 30 seconds. [`Job::extend`] restarts that time.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    fn call(&self, operation: QueueOperation) -> Call {
        Call::new(operation, &self.jobs).with([&self.schedule])
    }
}

impl<S: Store> Queue<S> {
    /// Adds a job. Returns its ID.
    #[doc = cancel_safety!(write)]
    pub fn push(&self, payload: impl AsRef<[u8]>) -> S::Reply<'_, EntryId> {
        self.store.call(Call::new(QueueOperation::Push, &self.jobs).with([payload]))
    }

    /// Adds a job that becomes available after `delay`, in whole milliseconds. Returns its ID.
    #[doc = cancel_safety!(write)]
    pub fn push_after(&self, delay: Duration, payload: impl AsRef<[u8]>) -> S::Reply<'_, EntryId> {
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

    async fn claim_in(&self, store: &impl AsyncStore) -> Result<Job, Error> {
        let (handle, keyspace) = store.scope();
        let claim = self.call(QueueOperation::Claim(self.timeout));
        let (claim, output) = self.membership.next(handle, keyspace, &claim).await?;
        let job = Attempt::from_output(output)?.job;
        Job::new(handle, claim, job.expect("a result that can be undone has a job"))
    }

    async fn try_claim_in(&self, store: &impl AsyncStore) -> Result<Option<Job>, Error> {
        let (handle, keyspace) = store.scope();
        let claim = resolve(keyspace, &self.call(QueueOperation::Claim(self.timeout))).await?;
        loop {
            match Attempt::from_output(handle.on_core(claim.clone()).await?)? {
                Attempt { job: None, retry_after: Some(Duration::ZERO) } => {}
                Attempt { job, .. } => {
                    return job.map(|it| Job::new(handle, claim, it)).transpose();
                }
            }
        }
    }
}

impl<S: AsyncStore> Queue<S> {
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
/// makes it available again, behind the jobs that are waiting.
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
    fn new(handle: &Handle, claim: Call, claimed: Claimed) -> Result<Self, Error> {
        let release = sibling(&claim, QueueOperation::Reschedule(claimed.receipt, Duration::ZERO));
        let release =
            Delivery::new(handle.caller(), handle.levels(handle.token_of(claim.key())), release)?;
        Ok(Self { handle: handle.clone(), claim, claimed, release })
    }

    /// Returns the bytes that were pushed.
    #[must_use]
    pub fn payload(&self) -> &[u8] {
        &self.claimed.payload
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
    /// Not cancel safe: the job may become available at once, as it may after an error.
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

    async fn finish(self, operation: QueueOperation) -> Result<bool, Error> {
        let result = self.handle.call(sibling(&self.claim, operation)).await?;
        // A shutdown may have released the job, which changes nothing that the result promises.
        let _ = self.release.accept();
        Ok(result)
    }
}
