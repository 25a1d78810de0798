//! Errors of calls on keys, each with the state that it leaves behind.

use gridkv_cluster::replication::Why;
use gridkv_cluster::topology::Refusal;
use gridkv_storage::ReadError;

/// A call to a store failed. [`Error::outcome`] says whether the store may have changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The store is full and its policy is to refuse writes, or nothing could be evicted. Not
    /// applied.
    #[error("out of memory: {used_bytes} of {max_bytes} bytes in use by the shard")]
    OutOfMemory {
        /// Bytes in use by the shard.
        used_bytes: u64,
        /// The shard's part of `max_memory`.
        max_bytes: u64,
    },
    /// The key is longer than allowed. Not applied.
    #[error("key of {bytes} bytes is longer than the {max_bytes} allowed")]
    KeyTooLarge {
        /// The key's length.
        bytes: usize,
        /// The longest allowed key.
        max_bytes: usize,
    },
    /// The value is longer than `max_value`. Not applied.
    #[error("value of {bytes} bytes is longer than the {max_bytes} allowed")]
    ValueTooLarge {
        /// The value's length.
        bytes: usize,
        /// The longest allowed value.
        max_bytes: usize,
    },
    /// The values that a transaction reads and writes need more memory than is available to it. Not applied.
    #[error(
        "the transaction needs more than the {max_bytes} bytes of memory available to it: split it"
    )]
    TransactionOutOfMemory {
        /// The bytes that were available. They depend on `max_memory`, the free memory and concurrent transactions.
        max_bytes: usize,
    },
    /// The writes of a transaction to one shard do not fit into one segment of its write-ahead log. Not applied.
    #[error(
        "the transaction writes {bytes} bytes to one shard, more than one log segment holds: split it"
    )]
    TransactionTooLarge {
        /// The size of its log records in that shard.
        bytes: usize,
    },
    /// The value is not a decimal integer of 64 bits. Not applied.
    #[error("value is not an integer or out of range")]
    NotAnInteger,
    /// The key has a hash and the call is for strings, or the other way round. Not applied.
    #[error("the key holds another type of value")]
    WrongType,
    /// A member of the cluster runs a version that cannot keep hashes, or the answers of `once`. Not applied.
    #[error("this needs all members of the cluster to be upgraded")]
    NotUpgraded,
    /// A call with an id (`Handle::once`) is refused, for this reason. Not applied.
    #[error("once: {0}")]
    Once(OnceRefusal),
    /// A typed key or value could not be encoded or decoded, for this reason. Not applied.
    #[error("a key or value does not fit its type: {0}")]
    Codec(Box<str>),
    /// A keyspace cannot be used, for this reason. Not applied.
    #[error("keyspaces: {0}")]
    Keyspace(Box<str>),
    /// The sum does not fit into 64 bits. Not applied.
    #[error("increment or decrement would overflow")]
    Overflow,
    /// The key belongs to another shard than the one that was used. Not applied.
    #[error("the key belongs to another shard")]
    WrongShard,
    /// A key of a transaction has another hash tag than the key that the transaction was begun with. Not applied.
    #[error(
        "the keys of a transaction need one hash tag: put their common part in braces, as in `{{42}}:session`"
    )]
    WrongTag,
    /// The value must be read from disk first, or the store is still making room: in its log, or by eviction. Only a
    /// [`Shard`](crate::shard::Shard) returns this. A transaction then runs again, a closure of
    /// `Handle::run_on` does not; all other calls wait. Not applied: try again.
    #[error("the store has no room for the write at the moment: try again")]
    Busy,
    /// The value could not be read from disk. Other values may be readable. Not applied.
    #[error(transparent)]
    Read(Box<ReadError>),
    /// The disk is full. Deletions of whole keys are accepted, if not always at once, and free space. Removing some
    /// fields of a hash rewrites it, and is refused. Not applied.
    #[error("the disk is full: writes are refused, reads and deletions of whole keys are served")]
    DiskFull,
    /// A write to the log has failed, so the shard refuses writes. Not applied.
    #[error("the log has failed: writes are refused, reads are served; see the node's log")]
    LogFailed,
    /// The log failed before the write, or the value that was read, was durable. A write has been
    /// applied, and is lost when the engine ends.
    #[error("the log could not be made durable: the write may be lost")]
    NotDurable,
    /// One shard has written its part of a transaction or a flush, and another has refused its part.
    #[error("only a part was written: {0}")]
    Partly(Box<Self>),
    /// The engine has been shut down, or was when the call was made. Not applied.
    #[error("the engine is closed: it was shut down, or its `Engine` was dropped")]
    Closed,
    /// The core that owns the key stopped after a panic before the call reached it. Not applied.
    #[error("core {core} has stopped; the others go on")]
    CoreStopped {
        /// The core's number.
        core: usize,
    },
    /// The cluster cannot carry out the call: too few replicas answer, or they refuse. Not applied.
    #[error("{why}")]
    NotApplied {
        /// The reason.
        why: Why,
    },
    /// The replicas did not confirm the call in time. A write may have been applied, or be applied
    /// later.
    #[error("{why}: whether it was done is not known")]
    Unknown {
        /// The reason.
        why: Why,
    },
    /// The members of the cluster do not agree on the change. Not applied.
    #[error("{refusal}")]
    TopologyRefused {
        /// The reason.
        refusal: Refusal,
    },
    /// The members of the cluster were asked to vote for the change, and did not decide in time. It may
    /// have been applied, or be applied later: a member that finds the unfinished vote completes it.
    #[error("{refusal}: whether it was done is not known")]
    TopologyUnknown {
        /// The reason.
        refusal: Refusal,
    },
    /// A closure on a core has only this node's copy of a key. Not applied.
    #[error("keys have copies on other nodes: closures on one core cannot use them")]
    Replicated,
    /// The engine keeps no changes to follow (`change_log`).
    #[error("the change log is off: set `change_log` to a size, such as 16MiB")]
    ChangeLogOff,
    /// A core would wait for itself: a blocking call was made on it, or any call within a closure. Not applied.
    #[error(
        "a core cannot wait for itself: use the `Shard` in a closure, and await calls in a task"
    )]
    OnCore,
    /// A closure or a task of the service has panicked on a core. The store goes on.
    #[error("the closure or task has panicked: {message}")]
    Panicked {
        /// The message of the panic.
        message: Box<str>,
        /// An update or a transaction has written nothing. Other closures and tasks keep their earlier writes.
        outcome: Outcome,
    },
    /// The process was forked after the engine was opened, and a child has none of its threads. Not applied.
    #[error("the engine belongs to the parent of this process: open engines after `fork`")]
    Forked,
    /// The call took longer than its limit (`Blocking::with_timeout`).
    #[error("no answer in time{}", if *outcome == Outcome::Unknown { ": whether it was done is not known" } else { "" })]
    TimedOut {
        /// The outcome: a read has changed nothing; a write may have been applied, or be applied
        /// later.
        outcome: Outcome,
    },
    /// The core, or the engine, stopped while the call was under way. A write may or may not have
    /// been applied.
    #[error("the core stopped while the call was under way: its outcome is unknown")]
    Interrupted,
}

/// The reason why a call with an id is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OnceRefusal {
    /// The key has the answer of another request under this id.
    #[error("this id was used for another request")]
    OtherRequest,
    /// The key has the answer of a request with this id and a higher number. This one may have been done before that.
    #[error("a later request of this sequence was done")]
    Superseded,
    /// The call would remove the key, so that nothing could keep its answer.
    #[error("the request would remove the key, with which its answer is kept")]
    RemovesKey,
    /// The answer has more than 4 KiB.
    #[error("the answer is longer than the 4096 bytes that are kept")]
    AnswerTooLarge,
    /// The key has 64 KiB of answers that must still be kept. Try again later, or use a sequence.
    #[error(
        "the key has too many recent answers: try again later, or number the requests of one id"
    )]
    Full,
}

/// The outcome of a write that failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The store is unchanged.
    NotApplied,
    /// The write may or may not have taken effect: read before trying again.
    Unknown,
}

impl Error {
    /// Whether the store may have changed.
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
            | Self::ValueTooLarge { .. }
            | Self::TransactionOutOfMemory { .. }
            | Self::TransactionTooLarge { .. }
            | Self::NotAnInteger
            | Self::WrongType
            | Self::NotUpgraded
            | Self::Once(_)
            | Self::Codec(_)
            | Self::Keyspace(_)
            | Self::Overflow
            | Self::WrongShard
            | Self::WrongTag
            | Self::Forked
            | Self::OnCore
            | Self::ChangeLogOff
            | Self::Busy
            | Self::Read(_)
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
