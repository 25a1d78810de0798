mod scenarios;

use stateright::Checker;

use crate::history::Invariant::{self, *};
use crate::omission::Omission::{self, *};
use crate::schedule::{check, run};

/// Each omission that has no [scenario](scenarios), an invariant that it violates, and a seed that
/// shows it. When a change to the model invalidates seeds, the test prints new ones.
const COUNTEREXAMPLES: &[(Omission, Invariant, u64)] = &[
    (ApplyOnAccept, ReadsAreAtomic, 5),
    (NoAdoption, OneBatchPerNumber, 28),
    (NoReaccept, OneBatchPerNumber, 3),
    (IgnoreTerm, OneBatchPerNumber, 3280),
    (AcceptOverGap, BatchesAreSerial, 32),
    (NoPreviousId, OneBatchPerNumber, 10),
    (LaggingLeader, OneBatchPerNumber, 339),
    (VersionFromWallClock, LaterWritesWin, 2),
    (SendBeforeAccepting, SnapshotsAreComplete, 83),
    (MarkFromPeer, BatchesAreSerial, 581),
    (NoPassWithNewReplica, ProgressIsPossible, 2145),
    (UnconfirmedRead, LeaderReadsAreCurrent, 1259),
    (ReadIgnoresOpen, QuorumReadsAreCurrent, 47),
    (PlainSkipsLeader, BatchesAreCurrent, 12),
    (PlainMixesTerms, BatchesAreCurrent, 252),
    (NoOpeningBatch, BatchesAreCurrent, 15897),
    (PlainIgnoresStore, LaterWritesWin, 8),
    (PlainIgnoresBatch, NoLostUpdate, 2),
    (NoResolution, BatchesAreCurrent, 0),
    (LossKeepsEpoch, NoResurrection, 10589),
    (NoCurrentMajority, QuorumReadsAreCurrent, 3),
    (NoNextMajority, QuorumReadsAreCurrent, 138),
    (MigrateWithoutBatch, QuorumReadsAreCurrent, 3038),
    (RecoveringVotes, OneBatchPerNumber, 92),
    (FloorIgnoresOpen, NoResurrection, 270),
    (ClockStaysBelowCut, SnapshotsAreComplete, 64),
    (RollWhileOpen, SnapshotsAreComplete, 0),
    (RollWhileAhead, SnapshotsAreAtomic, 67),
    (RepairCrossesCut, SnapshotsAreAtomic, 547),
];

#[test]
fn protocol_reaches_every_milestone_safely() {
    check(None, 0, 500).assert_properties();
}

#[test]
fn protocol_keeps_every_invariant() {
    let count = std::env::var("GRIDKV_MODEL_SEEDS").map_or(10_000, |it| it.parse().unwrap());
    for seed in 0..count {
        if let Some(invariant) = run(None, seed) {
            let trace = check(None, seed, 1).discoveries().remove(&*format!("{invariant:?}"));
            panic!("{}seed {seed} violates {invariant:?}", trace.unwrap());
        }
    }
}

#[test]
fn every_omission_is_caught() {
    let mut outdated = Vec::new();
    for &(omission, invariant, seed) in COUNTEREXAMPLES {
        if check(Some(omission), seed, 1).discoveries().contains_key(&*format!("{invariant:?}")) {
            assert_eq!(run(None, seed), None, "seed {seed} fails without {omission:?} too");
        } else {
            let found = (0..50_000).find(|seed| run(Some(omission), *seed) == Some(invariant));
            println!("new seed: {:?}", (omission, found));
            outdated.push(omission);
        }
    }
    assert!(outdated.is_empty(), "not caught by their seeds: {outdated:?}");
}
