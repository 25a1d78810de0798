//! Mutants of the protocol. Each shows that a rule is needed, and that the checker can fail.

/// One weakened rule.
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(crate) enum Omission {
    /// C2: a candidate abandons the batches of other leaders too.
    NoAdoption,
    /// C3: a batch's version ignores the versions that it read.
    VersionFromWallClock,
    /// C4: the history proves nothing.
    NoHistory,
    /// C4: a replica applies every batch that it replaces.
    ApplyWithoutProof,
    /// C5: the history is dropped after the opening batch.
    EarlyPruning,
    /// C6: a new leader relies on its own store.
    NoFetch,
    /// P1: any quorum acknowledges a plain write.
    PlainSkipsLeader,
    /// P2: a newer record in the open batch is not a conflict.
    PlainIgnoresBatch,
    /// A newer stored record is not a conflict.
    PlainIgnoresStore,
    /// R1: the confirmation does not check the term.
    UnconfirmedRead,
    /// R3: a read at `quorum` ignores open batches.
    ReadIgnoresOpen,
    /// M1: a majority of the next replicas is a quorum.
    NoCurrentMajority,
    /// M1: a majority of the current replicas is a quorum.
    NoNextMajority,
    /// M1: a recovering replica votes.
    RecoveringVotes,
    /// G1: garbage collection ignores heads.
    ReportWhileUnsettled,
    /// G1: snapshots ignore heads.
    RollWhileUnsettled,
    /// C1: the promise is not durable.
    ForgetPromise,
    /// R2: the confirmation carries no witness.
    NoWriteBack,
    /// M1: a recovering replica vouches that the slot has no leader.
    RecoveringVouches,
    /// M2: passes carry only records.
    NoHeadTransfer,
    /// One pass completes a recovery.
    BackfillFromOnePeer,
    /// G2: records up to the horizon are merged.
    NoHorizon,
    /// The fence becomes the horizon after one round.
    EarlyHorizon,
    /// Plain writes are accepted below the fence.
    NoFence,
    /// A member rolls its log as soon as its own head is settled.
    RollBeforeOthersSettle,
    /// S2: a replica accepts a shared batch although the slot has promised a higher term.
    SharedIgnoresPromise,
    /// S3: a restart forgets the shared batches of a slot.
    NoProjection,
    /// S6: a replica that has promised a lower term takes part in a first term.
    FirstTermAfterPromise,
}
