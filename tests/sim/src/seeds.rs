//! Runs the simulator as a test. By default it uses fixed seeds only. `SIM_SECONDS` adds new seeds,
//! which start at `SIM_FIRST_SEED` or at a number derived from the commit.
//!
//! A seed produces different events whenever the simulator changes, so a bug that a seed finds
//! needs a unit test or a scripted case.
//!
//! ```text
//! cargo xtask sim --seed 0x2a      replays one run
//! cargo xtask sim --seeds 10000    runs many seeds
//! ```

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::options::{FIRST_PATIENT_SEED, FIRST_SHORTAGE_SEED, Options};
use crate::report::Report;
use crate::{Failure, RunSummary, assert_coverage, eprint_line, parse_seed, run, standalone};

/// Number of seeds that run every time.
const FIXED_COUNT: u64 = 48;
const STANDALONE_COUNT: u64 = 250;
const SCHEDULE_COUNT: u64 = 501;
const SHORTAGE_COUNT: usize = 16;
const BACKLOG_COUNT: u64 = 6;
/// A node with a fast clock creates a collection through another leader, just before a flush.
const FAST_ORIGIN_SEED: u64 = 0x252;

fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(parse_seed(&text).unwrap_or_else(|error| panic!("{name}={text}: {error}")))
}

fn replay_seed() -> Option<u64> {
    env_number("SEED")
}

/// Returns the first new seed and the time for new seeds, if the environment asks for any.
fn new_seeds() -> Option<(u64, Duration)> {
    let seconds = env_number("SIM_SECONDS").filter(|seconds| *seconds > 0)?;
    let first = env_number("SIM_FIRST_SEED").unwrap_or_else(|| commit_number() << 4);
    Some((first, Duration::from_secs(seconds)))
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
#[ignore = "slow"]
fn guarantees_hold_under_all_faults() {
    if let Some(seed) = replay_seed() {
        let summary = run(seed).unwrap_or_else(|failure| panic!("{}", failure.reason));
        eprint_line(&format!("{}", summary.report));
        return;
    }
    let (mut report, mut count) = run_all(run, 0..FIXED_COUNT);
    if let Some((first, duration)) = new_seeds() {
        let deadline = Instant::now() + duration;
        let seeds = (first..).take_while(move |_| Instant::now() < deadline);
        let (new_report, new_count) = run_all(run, seeds);
        eprint_line(&format!("{new_count} new seeds from {first:#x} on"));
        report.merge(&new_report);
        count += new_count;
    }
    eprint_line(&format!("{count} seeds\n{report}"));
    assert_coverage(&report, count);
}

#[test]
#[ignore = "slow"]
fn guarantees_hold_under_shortages() {
    let has_shortages = |seed: &u64| Options::from_seed(*seed).faults.shortage.is_some();
    let seeds = (FIRST_SHORTAGE_SEED..).filter(has_shortages).take(SHORTAGE_COUNT);
    let (report, _) = run_all(run, seeds);
    for name in ["shortages: hung disk", "shortages: memory", "checked: keys after shortages"] {
        assert!(report.sum(name) > 0, "none of {name}:\n{report}");
    }
}

#[test]
#[ignore = "slow"]
fn slot_survives_adversarial_schedules() {
    let (report, count) =
        run_all(crate::schedules::run, (0..SCHEDULE_COUNT).chain([FAST_ORIGIN_SEED]));
    crate::schedules::assert_coverage(&report, count);
}

#[test]
#[ignore = "slow"]
fn guarantees_hold_while_requests_wait() {
    let (mut report, _) = run_all(run, (FIRST_PATIENT_SEED..).take(12));
    report.merge(&run_all(crate::schedules::run, (FIRST_PATIENT_SEED..).take(100)).0);
    for name in [
        "probe: a request waits for a majority",
        "probe: an overdue operation continues",
        "elements put back",
    ] {
        assert!(report.sum(name) > 0, "none of {name}:\n{report}");
    }
}

#[test]
#[ignore = "slow"]
fn votes_may_overtake_other_messages() {
    let (report, count) =
        run_all(crate::schedules::run, (crate::schedules::FIRST_CONGESTED_SEED..).take(60));
    let name = "probe: a request for a vote passes a backlog";
    assert!(report.sum(name) >= count, "too few of {name}:\n{report}");
}

#[test]
#[ignore = "slow"]
fn cache_survives_adversarial_schedules() {
    let (report, count) = run_all(crate::schedules::run, crate::schedules::cache::SEEDS.take(40));
    crate::schedules::assert_coverage(&report, count);
}

#[test]
#[ignore = "slow"]
fn requests_finish_while_disks_stay_full() {
    // Every fourth seed has much longer values, and takes longer.
    let seeds =
        crate::schedules::full_disks::SEEDS.take(30).filter(|it| it % 4 < 3 || it % 16 == 3);
    // In this one, an admission and compaction undid each other forever.
    let seeds = seeds.chain([0x2_0001_0107]);
    let (report, count) = run_all(crate::schedules::run, seeds);
    crate::schedules::assert_coverage(&report, count);
}

#[test]
#[ignore = "slow"]
fn slow_links_cause_no_errors_or_resends() {
    run_all(crate::schedules::run, crate::schedules::slow_links::SEEDS.take(24));
}

#[test]
#[ignore = "slow"]
fn neighboring_slots_fail_over_together() {
    run_all(crate::schedules::run, crate::schedules::neighbors::SEEDS.take(30));
}

#[test]
#[ignore = "slow"]
fn backlog_survives_adversarial_schedules() {
    use crate::schedules::backlog::{FIRST_SEED, PERIOD};
    let seeds = (0..BACKLOG_COUNT).map(|it| FIRST_SEED + it * PERIOD);
    let (report, count) = run_all(crate::schedules::run, seeds);
    for name in ["checked: scripts", "probe: anti-entropy completes a leader"] {
        assert!(report.sum(name) >= count, "too few of {name}:\n{report}");
    }
}

#[test]
#[ignore = "slow"]
fn same_seed_produces_the_same_run() {
    if replay_seed().is_some() {
        return;
    }
    for seed in 0..5 {
        assert_eq!(run(seed).unwrap(), run(seed).unwrap(), "seed {seed}");
    }
}

#[test]
#[ignore = "slow"]
fn standalone_node_upholds_its_guarantees() {
    if replay_seed().is_some() {
        return;
    }
    let new = new_seeds().into_iter().flat_map(|(first, _)| (first..).take(50));
    // Mutant 404 survives if this seed no longer produces its rare schedule.
    let seeds = (0..STANDALONE_COUNT).chain([0x5cf]).chain(new);
    let (report, count) = run_all(standalone::run, seeds);
    standalone::assert_coverage(&report, count);
    for seed in 0..5 {
        assert_eq!(standalone::run(seed).unwrap(), standalone::run(seed).unwrap(), "seed {seed}");
    }
}
