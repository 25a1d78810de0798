//! The `sim` binary: simulates whole clusters, one run per seed, and reports violated properties.

#![forbid(unsafe_code)]

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use clap::Parser;
use gridkv_sim::report::Report;
use gridkv_sim::shrink::{Reduction, failure_kind};
use gridkv_sim::{
    Failure, RunSummary, assert_coverage, eprint_line, parse_seed, run, run_reduced, schedules,
    standalone,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs deterministic cluster simulations with fault injection and checks their properties.
#[derive(Parser)]
#[command(name = "sim")]
struct Cli {
    /// Simulate one node with transactions, scans and snapshots instead of a cluster.
    #[arg(long)]
    standalone: bool,
    /// Simulate one slot under adversarial message schedules.
    #[arg(long, conflicts_with = "standalone")]
    schedules: bool,
    /// Number of seeds to run.
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    seeds: u64,
    /// First seed.
    #[arg(long, value_name = "N", default_value_t = 0)]
    first: u64,
    /// Number of seeds to run in parallel.
    #[arg(long, value_name = "N", default_value_t = 1)]
    threads: u64,
    /// Stop after this many failures.
    #[arg(long, value_name = "N", default_value_t = 10)]
    failures: u64,
    /// Run only this seed.
    #[arg(long, value_parser = parse_seed)]
    seed: Option<u64>,
    /// With --seed: disable these features.
    #[arg(long, value_name = "NAME,..", requires = "seed")]
    #[arg(value_parser = Reduction::parse_features)]
    without: Option<BTreeSet<&'static str>>,
    /// With --seed: shorten the fault phase to N ms.
    #[arg(long = "fault-ms", value_name = "N", requires = "seed")]
    fault_duration_ms: Option<u64>,
    /// With --seed: reduce the number of keys to N.
    #[arg(long, value_name = "N", requires = "seed")]
    keys: Option<usize>,
    /// With --seed: reduce the number of clients to N.
    #[arg(long, value_name = "N", requires = "seed")]
    clients: Option<usize>,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    if let Some(seed) = cli.seed {
        if cli.schedules {
            return print_result(schedules::run(seed));
        }
        if cli.standalone {
            return print_result(standalone::run(seed));
        }
        let reduction = Reduction {
            without: cli.without.unwrap_or_default(),
            fault_duration_ms: cli.fault_duration_ms,
            key_count: cli.keys,
            client_count: cli.clients,
        };
        eprint_line(&format!("{:#?}", reduction.options(seed)));
        return print_result(run_reduced(seed, &reduction));
    }
    let count = cli.seeds;
    let start = Instant::now();
    let (report, failed) = run_all(&cli);
    let seconds = start.elapsed().as_secs_f64();
    let rate = count as f64 / seconds;
    print_line(&format!("{report}\n{count} seeds in {seconds:.1} s: {rate:.1} per second"));
    if failed.is_empty() {
        // Panics, naming the first expected event that no seed triggered.
        if cli.schedules {
            schedules::assert_coverage(&report, count);
        } else if cli.standalone {
            standalone::assert_coverage(&report, count);
        } else {
            assert_coverage(&report, count);
        }
        return ExitCode::SUCCESS;
    }
    let mut by_reason = BTreeMap::<String, Vec<u64>>::new();
    for failure in failed {
        by_reason.entry(failure_kind(&failure.reason)).or_default().push(failure.seed);
    }
    for (reason, seeds) in by_reason {
        let examples = &seeds[..seeds.len().min(5)];
        print_line(&format!("FAILED {} times: {reason}: {examples:#x?}", seeds.len()));
    }
    ExitCode::FAILURE
}

/// Prints the counters and the hash of a successful run, and returns the exit code.
fn print_result(result: Result<RunSummary, Failure>) -> ExitCode {
    let Ok(RunSummary { report, hash }) = result else { return ExitCode::FAILURE };
    print_line(&format!("{report}\nhash {hash:#x}"));
    ExitCode::SUCCESS
}

/// Runs the seeds in parallel, and returns the merged report and the failures.
fn run_all(cli: &Cli) -> (Report, Vec<Failure>) {
    let &Cli { first, seeds: count, threads, failures: failures_max, .. } = cli;
    let run = if cli.standalone {
        standalone::run
    } else if cli.schedules {
        schedules::run
    } else {
        run
    };
    let failure_count = AtomicU64::new(0);
    let work = |thread: u64| {
        let (mut report, mut failed) = (Report::default(), Vec::new());
        for seed in (first..first + count).filter(|seed| seed % threads == thread) {
            if failure_count.load(Ordering::Relaxed) >= failures_max {
                break;
            }
            match run(seed) {
                Ok(done) => report.merge(&done.report),
                Err(failure) => {
                    failure_count.fetch_add(1, Ordering::Relaxed);
                    failed.push(failure);
                }
            }
        }
        (report, failed)
    };
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|it| scope.spawn(move || work(it))).collect();
        let (mut report, mut failed) = (Report::default(), Vec::new());
        for worker in workers {
            let (worker_report, worker_failures) =
                worker.join().expect("runs catch their own panics");
            report.merge(&worker_report);
            failed.extend(worker_failures);
        }
        (report, failed)
    })
}

fn print_line(line: &str) {
    // The line is dropped if standard output is closed.
    let _ = writeln!(std::io::stdout(), "{line}");
}
