//! Errors of key operations, and the waits that are no errors. Each error documents whether the
//! operation took effect.

use gridkv_cluster::quorum::OpError;
use gridkv_cluster::topology::Refusal;
use gridkv_cluster::wire::message::Reason;
use gridkv_storage::ReadError;

pub(crate) type Result<T, E = Halt> = std::result::Result<T, E>;

/// An operation on the store failed. [`Error::outcome`] reports whether the store may have changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The store is full, and either its policy is to reject writes or nothing could be evicted.
    /// Not applied.
    #[error("out of memory: {used_bytes} of {max_bytes} bytes in use by the shard")]
    OutOfMemory {
        /// Bytes in use by the shard.
        used_bytes: u64,
        /// The shard's share of `max_memory`.
        max_bytes: u64,
    },
    /// The key exceeds the maximum length. Not applied.
    #[error("key of {bytes} bytes is longer than the {max_bytes} allowed")]
    KeyTooLarge {
        /// The length of the key in bytes.
        bytes: usize,
        /// The maximum key length in bytes.
        max_bytes: usize,
    },
    /// The key starts with the reserved bytes `\xffgridkv{` or `\xfegridkv{`. Not applied.
    #[error("keys that start with \\xffgridkv{{ or \\xfegridkv{{ are reserved")]
    ReservedKey,
    /// The value exceeds `max_value`, or half of `request_memory`. Not applied.
    #[error("value of {bytes} bytes is longer than the {max_bytes} allowed")]
    ValueTooLarge {
        /// The length of the value in bytes.
        bytes: usize,
        /// The maximum value length in bytes.
        max_bytes: usize,
    },
    /// A request or transaction needs more memory than its budget, for its result or its writes. Not
    /// applied.
    #[error("the request needs more than {max_bytes} bytes of memory (request_memory)")]
    RequestMemory {
        /// The option `request_memory`, in bytes.
        max_bytes: usize,
    },
    /// The writes of a transaction exceed what one log file (2 GiB) can hold, or, while a member still
    /// runs 0.3.0, one message to the replicas (512 MiB). Not applied.
    #[error(
        "the transaction writes {bytes} bytes to one shard, more than one message or log file can hold: split it"
    )]
    TransactionTooLarge {
        /// The size of the transaction's log records in that shard, in bytes.
        bytes: usize,
    },

    /// A request exceeded the limit on its memory or time that the message names. Not applied.
    #[error("{0}")]
    Limit(Box<str>),
    /// An argument of a call is invalid. Not applied.
    #[error("{0}")]
    InvalidArgument(&'static str),
    /// The value is not a 64-bit decimal integer. Not applied.
    #[error("value is not an integer or out of range")]
    NotAnInteger,
    /// The operation is for another type than the key holds. Not applied.
    #[error("the key holds another type of value")]
    WrongType,
    /// An exactly-once call (`Handle::once`) was rejected. Not applied.
    #[error("once: {0}")]
    Once(OnceRefusal),
    /// A typed key or value could not be encoded or decoded. Not applied.
    #[error("cannot encode or decode a typed key or value: {0}")]
    Codec(Box<str>),
    /// A `Transaction` was used after its attempt had ended. Not applied.
    #[error("this attempt of the transaction has ended")]
    TransactionEnded,
    /// A keyspace cannot be used. Not applied.
    #[error("keyspaces: {0}")]
    Keyspace(Box<str>),
    /// The sum does not fit into 64 bits. Not applied.
    #[error("increment or decrement would overflow")]
    Overflow,
    /// The key does not belong to the shard on which the operation was called. Not applied.
    #[error("the key belongs to another shard")]
    WrongShard,
    /// In a cluster, a key of a transaction or a move has a different hash tag than its first key.
    /// Not applied.
    #[error(
        "in a cluster, the keys of a transaction must share one hash tag: put their common part in braces, as in `{{42}}:session`"
    )]
    WrongTag,
    /// The store is still freeing space, in its write-ahead log or by eviction, and the closure of
    /// `Handle::run_on` cannot wait for that. `Local::try_run_on` also returns it
    /// instead of waiting for the disk or a lock. All other calls wait. Not applied: try again.
    #[error("the store is reading the value from disk or freeing space: try again")]
    Busy,
    /// The value could not be read from disk. Other values may be readable. Not applied.
    #[error(transparent)]
    Read(Box<ReadError>),
    /// A record of a collection is missing, outdated or malformed. Other keys are not affected, and
    /// the key can be deleted or overwritten. Not applied.
    #[error("the collection is damaged: restore or delete the key")]
    Corrupt,
    /// The disk is full. Deletions of entire keys are accepted, possibly after a delay, and free
    /// space. Removing some fields of a hash rewrites the hash and is rejected. Not applied.
    #[error("the disk is full: writes are rejected, but keys can still be read and deleted")]
    DiskFull,
    /// A write to the write-ahead log failed, so the shard rejects writes. Not applied.
    #[error(
        "the write-ahead log has failed: writes are rejected, but reads are still served; see the server log"
    )]
    LogFailed,
    /// The write-ahead log failed before the write, or the value that was read, became durable. A
    /// write was applied in memory and is lost when the engine stops.
    #[error("the write-ahead log could not be made durable: the write may be lost")]
    NotDurable,
    /// One shard applied its part of a transaction or flush, and another shard rejected its part.
    #[error("the operation was only partially applied: {0}")]
    Partly(Box<Self>),
    /// The engine was shut down before or during the call. Not applied.
    #[error("the engine is closed: it was shut down, or its `Engine` was dropped")]
    Closed,
    /// The core that owns the key stopped after a panic before the call reached it. Not applied.
    #[error("core {core} has stopped; the other cores are still running")]
    CoreStopped {
        /// The index of the core.
        core: usize,
    },
    /// The cluster cannot execute the call, because too few replicas are reachable or they rejected
    /// it. Not applied.
    #[error("{why}")]
    NotApplied {
        /// The reason.
        why: OpError,
    },
    /// The replicas did not acknowledge the call in time. A write may have been applied, or may be
    /// applied later.
    #[error("{why}: the outcome is unknown")]
    Unknown {
        /// The reason.
        why: OpError,
    },
    /// The cluster members did not reach consensus on the topology change. Not applied.
    #[error("{refusal}")]
    TopologyRefused {
        /// The reason.
        refusal: Refusal,
    },
    /// The topology change was proposed, but the cluster members did not decide it in time. It may
    /// have been applied, or may be applied later, because a member that finds the unfinished vote
    /// completes it.
    #[error("{refusal}: the outcome is unknown")]
    TopologyUnknown {
        /// The reason.
        refusal: Refusal,
    },
    /// The keys are replicated, but a closure on a core sees only this node's replica. Not applied.
    #[error("keys are replicated to other nodes: a closure on one core cannot access them")]
    Replicated,
    /// The change log is disabled (`change_log`).
    #[error("the change log is off: set `change_log` to a size, such as 16MiB")]
    ChangeLogOff,
    /// The call would deadlock its core: it is a blocking call on that core, or any call inside a
    /// closure. Not applied.
    #[error(
        "a core cannot wait for itself: use the `Shard` in a closure, and await calls in a task"
    )]
    OnCore,
    /// A closure or task of the application panicked on a core. The store keeps running.
    #[error("the closure or task panicked: {message}")]
    Panicked {
        /// The panic message.
        message: Box<str>,
        /// An update has written nothing. Other closures and tasks keep the writes
        /// that preceded the panic.
        outcome: Outcome,
    },
    /// The process forked after the engine was opened, and the child does not inherit the engine's
    /// threads. Not applied.
    #[error("the engine belongs to the parent process: open engines after `fork`")]
    Forked,
    /// The call exceeded its timeout (`Blocking::with_timeout`).
    #[error("the call timed out{}", if *outcome == Outcome::Unknown { ": the outcome is unknown" } else { "" })]
    TimedOut {
        /// A read has changed nothing. A write may have been applied, or may be applied later.
        outcome: Outcome,
    },
    /// The core or the engine stopped while the call was in flight. A write may or may not have
    /// been applied.
    #[error("the core stopped while the call was in flight: its outcome is unknown")]
    Interrupted,
}

/// What a call needs before it is retried. It has changed nothing, or has remembered its progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    /// Records that are only on disk.
    Disk,
    /// Space that the store is freeing, in its write-ahead log or by eviction.
    Space,
    /// Keys that another transaction has locked.
    Lock,
    /// The current record of a replicated key.
    Replicas,
    /// A task slot, a permit or working memory.
    Capacity,
    /// A later event loop iteration, because its time slice is spent or it must run as a task.
    Yield,
}

/// The reason why a call on a shard has returned no result. Only an [`Error`] can reach a client.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Halt {
    /// The call will be retried.
    #[error("the call has to wait: {0:?}")]
    Wait(Wait),
    /// The call has failed.
    #[error(transparent)]
    Error(Error),
}

impl Halt {
    /// Returns the error for a caller that cannot retry. A wait becomes [`Error::Busy`].
    #[must_use]
    pub fn into_error(self) -> Error {
        match self {
            Self::Wait(_) => Error::Busy,
            Self::Error(error) => error,
        }
    }

    /// Returns the error of a call that has been retried until it no longer waited.
    #[must_use]
    #[track_caller]
    pub fn into_final_error(self) -> Error {
        debug_assert!(matches!(self, Self::Error(_)), "a call has ended with {self:?}");
        self.into_error()
    }
}

impl From<Wait> for Halt {
    fn from(wait: Wait) -> Self {
        Self::Wait(wait)
    }
}

impl From<Error> for Halt {
    fn from(error: Error) -> Self {
        Self::Error(error)
    }
}

/// The reason why an exactly-once call was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OnceRefusal {
    /// The key has the reply of a different request recorded under this ID.
    #[error("this id was used for another request")]
    OtherRequest,
    /// The key has the reply of a request with this ID and a higher sequence number. This request
    /// may have been applied earlier.
    #[error("a later request of this sequence was already applied")]
    Superseded,
    /// The reply is larger than 4 KiB.
    #[error("the reply exceeds the limit of 4096 bytes for a recorded reply")]
    AnswerTooLarge,
}

/// The outcome of a failed write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The store is unchanged.
    NotApplied,
    /// The write may or may not have taken effect. Read the key before retrying.
    Unknown,
}

impl Error {
    /// Returns the error for a replicated operation that has had no effect.
    pub(crate) const fn not_applied(why: OpError) -> Self {
        match why {
            OpError::Refused(Reason::DiskFull) => Self::DiskFull,
            _ => Self::NotApplied { why },
        }
    }

    /// Returns true if a valid command failed for lack of a resource. The later commands of its
    /// transaction rely on its success, for example to delete what it should have read.
    pub(crate) const fn aborts_transaction(&self) -> bool {
        matches!(
            self,
            Self::OutOfMemory { .. }
                | Self::KeyTooLarge { .. }
                | Self::ValueTooLarge { .. }
                | Self::RequestMemory { .. }
                | Self::TransactionTooLarge { .. }
                | Self::Limit(_)
                | Self::Read(_)
                | Self::Corrupt
                | Self::DiskFull
                | Self::LogFailed
        )
    }

    /// Returns whether the store may have changed.
    #[must_use]
    pub const fn outcome(&self) -> Outcome {
        match self {
            Self::Interrupted
            | Self::NotDurable
            | Self::Partly(_)
            | Self::Unknown { .. }
            | Self::TopologyUnknown { .. } => Outcome::Unknown,
            Self::TimedOut { outcome } | Self::Panicked { outcome, .. } => *outcome,
            Self::OutOfMemory { .. }
            | Self::KeyTooLarge { .. }
            | Self::ReservedKey
            | Self::ValueTooLarge { .. }
            | Self::RequestMemory { .. }
            | Self::TransactionTooLarge { .. }
            | Self::InvalidArgument(_)
            | Self::NotAnInteger
            | Self::WrongType
            | Self::Once(_)
            | Self::Codec(_)
            | Self::TransactionEnded
            | Self::Keyspace(_)
            | Self::Overflow
            | Self::WrongShard
            | Self::WrongTag
            | Self::Forked
            | Self::OnCore
            | Self::ChangeLogOff
            | Self::Busy
            | Self::Read(_)
            | Self::Corrupt
            | Self::Limit(_)
            | Self::DiskFull
            | Self::LogFailed
            | Self::Closed
            | Self::NotApplied { .. }
            | Self::TopologyRefused { .. }
            | Self::Replicated
            | Self::CoreStopped { .. } => Outcome::NotApplied,
        }
    }
}

impl From<ReadError> for Error {
    fn from(error: ReadError) -> Self {
        Self::Read(Box::new(error))
    }
}

/// Formats an error and its chain of causes as one line.
#[must_use]
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |&cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// Runs `work` for every item, even after one has to wait, so that all missing values are read
/// concurrently.
///
/// # Errors
///
/// The first error of `work`. [`Halt::Wait`] is returned only if there is none.
pub fn try_map_all<I, T>(
    items: impl IntoIterator<Item = I>,
    mut work: impl FnMut(I) -> Result<T>,
) -> Result<Vec<T>> {
    let (mut results, mut awaited) = (Vec::new(), None);
    for item in items {
        match work(item) {
            Ok(result) => results.push(result),
            Err(Halt::Wait(wait)) => awaited = Some(wait),
            Err(error) => return Err(error),
        }
    }
    awaited.map_or(Ok(results), |wait| Err(wait.into()))
}
