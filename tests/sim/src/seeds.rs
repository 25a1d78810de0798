//! Runs the simulator as a test, with regression seeds and fixed seeds. CI also runs new seeds,
//! derived from the commit, for a limited time.
//!
//! ```text
//! SEED=0x2a cargo test --workspace --lib seeds:: -- --nocapture   replays one run
//! SIM_SECONDS=60 cargo test --workspace --lib seeds::             also runs new seeds
//! cargo run --release -p gridkv-sim -- --seeds 10000              runs many seeds
//! ```

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::report::Report;
use crate::{Failure, RunSummary, assert_coverage, eprint_line, parse_seed, run, standalone};

/// Seeds that found bugs, with a description of each bug. A seed produces different events whenever
/// the simulator changes, so each bug also has a unit test next to the affected state machine.
const REGRESSION_SEEDS: [(u64, &str); 8] = [
    (0x8bfc_f381_afb7_f608, "a checker expected a sole member to know that its clock was wrong"),
    (0x1_3a4b, "a read at `one` ignored the open batch of a sole replica"),
    (0xd3c6_261e_8811_80f0, "a write above a snapshot's cut displaced part of a batch below it"),
    (0x49d, "a node never repeated an unanswered request for a newer topology"),
    (0x23c35670, "a node whose disk was full during a flush never served again"),
    (0x7cd47, "a node that had issued far-future versions never completed anti-entropy"),
    (0x817d6, "a restore resurrected flushed keys from a member that had missed the flush"),
    (0x83933, "joining nodes requested the first topology from its owner's old address"),
];

/// Number of seeds that run every time.
const FIXED_COUNT: u64 = 40;
const SCHEDULE_COUNT: u64 = 500;
/// A node with a fast clock creates a collection through another leader, just before a flush.
const FAST_ORIGIN_SEED: u64 = 0x252;
/// A root expires between the reads and the writes of a forwarded closure.
const EXPIRED_READ_SEED: u64 = 0x1841;

fn replay_seed() -> Option<u64> {
    std::env::var("SEED").ok().map(|text| parse_seed(&text).expect("SEED is a number"))
}

/// Runs seeds on all CPUs until they are exhausted or one fails.
fn run_all(
    run: fn(u64) -> Result<RunSummary, Failure>,
    seeds: impl Iterator<Item = u64> + Send,
) -> (Report, u64) {
    let seeds = Mutex::new(seeds);
    let failed: Mutex<Option<Failure>> = Mutex::new(None);
    let totals = Mutex::new((Report::default(), 0));
    let work = || {
        while failed.lock().unwrap().is_none() {
            let Some(seed) = seeds.lock().unwrap().next() else { return };
            match run(seed) {
                Ok(summary) => {
                    let mut totals = totals.lock().unwrap();
                    totals.0.merge(&summary.report);
                    totals.1 += 1;
                }
                Err(failure) => *failed.lock().unwrap() = Some(failure),
            }
        }
    };
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(work);
        }
    });
    if let Some(Failure { seed, reason }) = failed.into_inner().unwrap() {
        panic!("seed {seed:#x}: {reason}");
    }
    totals.into_inner().unwrap()
}

/// Returns a number derived from the current commit hash.
fn commit_number() -> u64 {
    let head = || {
        let git = std::process::Command::new("git").args(["rev-parse", "HEAD"]).output().ok()?;
        String::from_utf8(git.stdout).ok()
    };
    let text = std::env::var("GITHUB_SHA").ok().or_else(head).unwrap_or_default();
    let digits = text.get(..15).unwrap_or_default();
    u64::from_str_radix(digits, 16).unwrap_or(0x5eed)
}

#[test]
fn guarantees_hold_under_all_faults() {
    if let Some(seed) = replay_seed() {
        let summary = run(seed).unwrap_or_else(|failure| panic!("{}", failure.reason));
        eprint_line(&format!("{}", summary.report));
        return;
    }
    let regressions = REGRESSION_SEEDS.iter().map(|(seed, _)| *seed);
    let (mut report, mut count) = run_all(run, regressions.chain(0..FIXED_COUNT));
    let seconds = std::env::var("SIM_SECONDS").ok().and_then(|it| it.parse().ok()).unwrap_or(0);
    let deadline = Instant::now() + Duration::from_secs(seconds);
    let first = commit_number() << 4;
    let fresh = (first..).take_while(move |_| Instant::now() < deadline);
    let (fresh_report, fresh_count) = run_all(run, fresh);
    report.merge(&fresh_report);
    count += fresh_count;
    eprint_line(&format!("{count} seeds, {fresh_count} of them from {first:#x} on\n{report}"));
    assert_coverage(&report, count);
}

#[test]
fn slot_survives_adversarial_schedules() {
    let (report, count) = run_all(
        crate::schedules::run,
        (0..SCHEDULE_COUNT).chain([FAST_ORIGIN_SEED, EXPIRED_READ_SEED]),
    );
    crate::schedules::assert_coverage(&report, count);
}

#[test]
fn cache_survives_adversarial_schedules() {
    let (report, count) = run_all(crate::schedules::run, crate::schedules::cache::SEEDS.take(40));
    crate::schedules::assert_coverage(&report, count);
}

#[test]
fn same_seed_produces_the_same_run() {
    if replay_seed().is_some() {
        return;
    }
    for seed in 0..5 {
        assert_eq!(run(seed).unwrap(), run(seed).unwrap(), "seed {seed}");
    }
}

#[test]
fn standalone_node_upholds_its_guarantees() {
    if replay_seed().is_some() {
        return;
    }
    let (report, count) =
        run_all(standalone::run, (0..200).chain((commit_number() << 4..).take(50)));
    standalone::assert_coverage(&report, count);
    for seed in 0..5 {
        assert_eq!(standalone::run(seed).unwrap(), standalone::run(seed).unwrap(), "seed {seed}");
    }
}
