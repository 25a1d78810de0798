//! The `sim` binary: simulates whole clusters, one run per seed, and reports violated properties.

#![forbid(unsafe_code)]

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use clap::{Arg, ArgAction, ArgMatches, Command, value_parser};
use gridkv_sim::report::Report;
use gridkv_sim::shrink::{Reduction, kind_of};
use gridkv_sim::{
    Failure, RunSummary, assert_coverage, eprint_line, histories, parse_seed, run, run_reduced,
    standalone,
};

fn main() -> ExitCode {
    let matches = command().get_matches();
    let number = |name: &str| *matches.get_one::<u64>(name).expect("it has a default");
    let is_standalone = matches.get_flag("standalone");
    if let Some(text) = matches.get_one::<String>("seed") {
        let seed = parse_seed(text).expect("a number");
        if is_standalone {
            return print_result(standalone::run(seed));
        }
        let reduction = match reduction(&matches) {
            Ok(reduction) => reduction,
            Err(message) => {
                eprint_line(&message);
                return ExitCode::FAILURE;
            }
        };
        if let Some(directory) = matches.get_one::<String>("histories") {
            return write_histories(Path::new(directory), seed, &reduction);
        }
        eprint_line(&format!("{:#?}", reduction.options(seed)));
        return print_result(run_reduced(seed, &reduction));
    }
    let (first, count, threads) = (number("first"), number("seeds"), number("threads"));
    let start = Instant::now();
    let run = if is_standalone { standalone::run } else { run };
    let (report, failed) = run_all(run, first, count, threads, number("failures"));
    let seconds = start.elapsed().as_secs_f64();
    print_line(&format!("{report}"));
    print_line(&format!(
        "{} seeds in {seconds:.1} s: {:.1} per second",
        count,
        count as f64 / seconds
    ));
    if failed.is_empty() {
        // Panics, naming the first expected event that no seed triggered.
        if is_standalone {
            standalone::assert_coverage(&report, count);
        } else {
            assert_coverage(&report, count);
        }
        return ExitCode::SUCCESS;
    }
    let mut by_reason: std::collections::BTreeMap<String, Vec<u64>> = Default::default();
    for failure in failed {
        by_reason.entry(kind_of(&failure.reason)).or_default().push(failure.seed);
    }
    for (reason, seeds) in by_reason {
        print_line(&format!(
            "FAILED {} times: {reason}: {:#x?}",
            seeds.len(),
            &seeds[..seeds.len().min(5)]
        ));
    }
    ExitCode::FAILURE
}

/// Prints the counters and the hash of a successful run, and returns the exit code.
fn print_result(result: Result<RunSummary, Failure>) -> ExitCode {
    match result {
        Ok(done) => {
            print_line(&format!("{}\nhash {:#x}", done.report, done.hash));
            ExitCode::SUCCESS
        }
        Err(_) => ExitCode::FAILURE,
    }
}

/// Writes the history of each linearizable key to a file.
fn write_histories(directory: &Path, seed: u64, reduction: &Reduction) -> ExitCode {
    for (key, text) in histories(seed, reduction) {
        let file = directory.join(format!("{seed:x}-{key}.edn"));
        if let Err(error) = std::fs::write(&file, text) {
            eprint_line(&format!("{}: {error}", file.display()));
            return ExitCode::FAILURE;
        }
    }
    ExitCode::SUCCESS
}

/// Runs `count` seeds in parallel, stopping after `failures_max` failures. Returns the merged
/// report and the failures.
fn run_all(
    run: fn(u64) -> Result<RunSummary, Failure>,
    first: u64,
    count: u64,
    threads: u64,
    failures_max: u64,
) -> (Report, Vec<Failure>) {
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

fn command() -> Command {
    let number = |name: &'static str, default: &'static str, help: &'static str| {
        let parser = value_parser!(u64);
        Arg::new(name)
            .long(name)
            .value_name("N")
            .default_value(default)
            .help(help)
            .value_parser(parser)
    };
    let text = |name: &'static str, value: &'static str, help: &'static str| {
        Arg::new(name).long(name).value_name(value).help(help).requires("seed")
    };
    Command::new("sim")
        .about(
            "Runs deterministic cluster simulations with fault injection and checks their properties.",
        )
        .arg(
            Arg::new("standalone")
                .long("standalone")
                .action(ArgAction::SetTrue)
                .help("simulate one node with transactions, scans and snapshots instead of a cluster"),
        )
        .arg(number("seeds", "1000", "number of seeds to run"))
        .arg(number("first", "0", "first seed"))
        .arg(number("threads", "1", "number of seeds to run in parallel"))
        .arg(number("failures", "10", "stop after this many failures"))
        .arg(text("without", "NAME,..", "with --seed: disable these features"))
        .arg(text("trouble-ms", "N", "with --seed: shorten the fault phase to N ms"))
        .arg(text("keys", "N", "with --seed: reduce the number of keys to N"))
        .arg(text("clients", "N", "with --seed: reduce the number of clients to N"))
        .arg(text(
            "histories",
            "DIR",
            "with --seed: write the histories to files for external checkers",
        ))
        .arg(Arg::new("seed").long("seed").value_name("SEED").help("run only this seed"))
}

/// Parses the reduction options from the command line.
fn reduction(matches: &ArgMatches) -> Result<Reduction, String> {
    let text = |name: &str| matches.get_one::<String>(name);
    let number = |name: &str| {
        let parse = |it: &String| it.parse::<u64>().map_err(|error| format!("--{name}: {error}"));
        text(name).map(parse).transpose()
    };
    let count = |name: &str| Ok::<_, String>(number(name)?.map(|it| it as usize));
    Ok(Reduction {
        without: Reduction::without(text("without").map_or("", String::as_str))?,
        trouble_ms: number("trouble-ms")?,
        key_count: count("keys")?,
        client_count: count("clients")?,
    })
}

fn print_line(line: &str) {
    // The line is dropped if standard output is closed.
    let _ = writeln!(std::io::stdout(), "{line}");
}
