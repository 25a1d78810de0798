//! Mutants of the protocol. Each shows that a rule is needed, and that the checker can fail.

/// One weakened rule.
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(crate) enum Omission {
    /// C7: a replica merges a batch when it accepts it.
    ApplyOnAccept,
    /// C3: a new leader ignores open batches.
    NoAdoption,
    /// C3: it applies the adopted batch without proposing it.
    NoReaccept,
    /// C3: it adopts the first open batch that it receives.
    IgnoreTerm,
    /// C7: a lagging replica skips to the proposed batch.
    AcceptOverGap,
    /// C7: the open batch is identified by its number alone.
    NoPreviousId,
    /// C1: the promise is not durable.
    ForgetPromise,
    /// C2: a candidate leads although a replica has applied more.
    LaggingLeader,
    /// C5: a batch's version ignores the versions that it read.
    VersionFromWallClock,
    /// C6: the leader accepts its batch concurrently with the other replicas.
    SendBeforeAccepting,
    /// A2: the target is read at the end of the pass.
    MarkFromPeer,
    /// A2: passes fetch only from current replicas.
    NoPassWithNewReplica,
    /// A3: a pass merges records without advancing the head.
    PassKeepsHead,
    /// R1: the confirmation does not check the term.
    UnconfirmedRead,
    /// R2: the confirmation carries no record.
    NoWriteBack,
    /// R3: a read at `quorum` ignores open batches.
    ReadIgnoresOpen,
    /// P1: the quorum need not include the leader.
    PlainSkipsLeader,
    /// P1: replies of different terms count together.
    PlainMixesTerms,
    /// P2: the leader replies before its opening batch is chosen.
    NoOpeningBatch,
    /// P3: a newer stored record is not a conflict.
    PlainIgnoresStore,
    /// P3: a newer record in the batch in flight is not a conflict.
    PlainIgnoresBatch,
    /// P4: a new leader relies on its own store.
    NoResolution,
    /// M1: replicas handle messages of other epochs.
    IgnoreEpoch,
    /// M1: a lost disk does not start an epoch.
    LossKeepsEpoch,
    /// M2: a majority of the next replicas is a quorum.
    NoCurrentMajority,
    /// M2: a majority of the current replicas is a quorum.
    NoNextMajority,
    /// M3: one pass is enough.
    BackfillFromOnePeer,
    /// M3: passes alone complete a migration.
    MigrateWithoutBatch,
    /// M3: passes alone complete a recovery.
    RecoverWithoutBatch,
    /// M4: a recovering replica counts towards all quorums.
    RecoveringVotes,
    /// M4: it counts towards the quorums of plain writes.
    RecoveringAcknowledges,

    /// G1: the floor is the clock.
    FloorIgnoresOpen,
    /// G1 and S2: only the batch that is open now is unsettled.
    ReplacementSettles,
    /// G2: the fence becomes the horizon after one round.
    EarlyHorizon,
    /// G3: plain writes are accepted below the fence.
    NoFence,
    /// G4: all records are merged.
    ResolutionIgnoresHorizon,
    /// G4: records are ignored up to the fence, like read repairs.
    ResolutionObeysFence,
    /// S2: a member does not advance its clock.
    ClockStaysBelowCut,
    /// S2: it does not wait for unsettled batches.
    RollWhileOpen,
    /// S3: it does not wait for its head to catch up with its store.
    RollWhileAhead,
    /// S4: repair never fails a part.
    RepairCrossesCut,
}
