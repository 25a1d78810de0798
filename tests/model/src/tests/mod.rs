mod scenarios;

use stateright::Checker;

use crate::omission::Omission::{self, *};
use crate::schedule::{check, run};

/// The omissions that have no [scenario](scenarios).
const OMISSIONS: &[Omission] = &[
    NoAdoption,
    VersionFromWallClock,
    NoHistory,
    ApplyWithoutProof,
    NoFetch,
    PlainSkipsLeader,
    PlainIgnoresBatch,
    PlainIgnoresStore,
    UnconfirmedRead,
    ReadIgnoresOpen,
    NoCurrentMajority,
    NoNextMajority,
    RecoveringVotes,
    ReportWhileUnsettled,
    RollWhileUnsettled,
    SharedIgnoresPromise,
    FirstTermAfterPromise,
];

#[test]
#[ignore = "slow"]
fn protocol_reaches_every_milestone_safely() {
    check(None, 0, 1_500).assert_properties();
}

#[test]
#[ignore = "slow"]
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
#[ignore = "slow"]
fn every_omission_is_caught() {
    let catches = |omission, seed| {
        run(Some(omission), seed).filter(|_| run(None, seed).is_none()).map(|it| (seed, it))
    };
    let (caught, uncaught): (Vec<_>, Vec<_>) = OMISSIONS
        .iter()
        .map(|&omission| (omission, (0..50_000).find_map(|seed| catches(omission, seed))))
        .partition(|(_, first)| first.is_some());
    println!("first catching seeds: {caught:?}");
    assert!(uncaught.is_empty(), "not caught: {uncaught:?}");
}
