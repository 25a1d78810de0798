//! Compares embedded GridKV with other embedded stores in interleaved runs.
//!
//! ```text
//! cargo bench -p gridkv-benches --bench stores -- --dir DIR --load --keys 100000 --duration 2s
//! ```
//!
//! Each run opens one store in its own directory, loads the keys, runs the workload and closes the
//! store, so that no store competes with the threads or caches of another. The order is GridKV,
//! redb, fjall, GridKV, and so on. The workload, caller threads, timing and metrics are the same as
//! in `gridkv-bench run embedded`. Ratios are computed within each round, and the report shows
//! their median and range.
//!
//! To test a data set whose index does not fit in memory, limit each store to 2 GiB:
//!
//! ```text
//! mkdir /sys/fs/cgroup/memory/small && echo 2G > /sys/fs/cgroup/memory/small/memory.limit_in_bytes
//! echo $$ > /sys/fs/cgroup/memory/small/cgroup.procs
//! stores="cargo bench -p gridkv-benches --bench stores -- --dir DIR --keep --stores lsm,fjall \
//!     --keys 50000000 --key-size 16 --value-size 100 --reads 1 --threads 16 \
//!     --cache-bytes 1073741824 --pairs 1"
//! $stores --load && $stores --distribution zipfian
//! ```
//!
//! Without `--dir` the benchmark does nothing, so a plain `cargo bench` skips it.
//!
//! # Comparability
//!
//! - With `--durability commit`, every store has an acknowledged write on disk, using `fdatasync`
//!   or an equivalent.
//! - With `--calls batch`, the requests of one call form one group: a GridKV batch, a redb
//!   transaction or a fjall batch. With `--calls async`, GridKV runs them concurrently; the other
//!   stores have no asynchronous API and run them sequentially.
//! - All stores get the same cache size for on-disk records. In addition, GridKV keeps an index of
//!   all keys in memory, and fjall has its memtables.
//! - GridKV runs on a core whose CPU no caller uses. The other stores run in the callers' threads,
//!   and fjall also has background threads that may use any CPU. All stores therefore have the same
//!   CPUs available unless `--client-cpus` is given.
//! - GridKV partitions keys by hash, so a scan becomes one point read per key. The other stores run
//!   a range scan.

#![forbid(unsafe_code)]

mod report;
mod store;

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Parser, ValueEnum};
use gridkv_bench::drivers::{EmbeddedTarget, Target, TargetError};
use gridkv_bench::interrupt;
use gridkv_bench::options::{EngineSetting, MeasureOptions, TargetName};
use gridkv_bench::report::{RunMetrics, Setup, print_failure, write_json};
use gridkv_bench::workload::Workload;
use report::{Report, Run};
use store::{Durability, StoreOptions, StoreTarget};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The `statfs` file system type of tmpfs.
const TMPFS_MAGIC: u64 = 0x0102_1994;

/// Benchmarks GridKV and other embedded stores in interleaved runs, and reports their results and
/// ratios.
#[derive(Clone, Debug, Parser)]
#[command(name = "stores")]
struct Cli {
    /// Parent directory for the stores' files. Each store gets a new subdirectory, which is removed
    /// afterwards.
    #[arg(long)]
    dir: PathBuf,
    /// Keep the stores in `--dir`. A later run with this option and without `--load` reuses them.
    #[arg(long)]
    keep: bool,
    /// When a write is acknowledged: once it is on disk, or immediately.
    #[arg(long, value_enum, default_value_t = Durability::Commit)]
    durability: Durability,
    /// Cache size for on-disk records, in bytes. Applies to every store.
    #[arg(long, default_value_t = 256 << 20)]
    cache_bytes: u64,
    /// The stores, in running order. Ratios compare the first store with each of the others.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "gridkv,redb,fjall")]
    stores: Vec<StoreKind>,
    /// Number of rounds. Each store runs once per round.
    #[arg(long = "pairs", value_name = "PAIRS", default_value_t = 5)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    round_count: u32,
    /// Load generation options.
    #[command(flatten)]
    measure: MeasureOptions,
    /// Write the report as JSON to this file.
    #[arg(long, value_name = "FILE")]
    json: Option<String>,
    /// Passed by `cargo bench`.
    #[arg(long, hide = true)]
    bench: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum StoreKind {
    /// GridKV with its write-ahead log, or in memory with `--durability none`.
    #[value(name = "gridkv")]
    GridKv,
    /// GridKV with the `lsm` storage backend.
    Lsm,
    /// redb.
    Redb,
    /// fjall, on which the `lsm` backend is built.
    Fjall,
}

impl StoreKind {
    const fn name(self) -> &'static str {
        match self {
            Self::GridKv => "gridkv",
            Self::Lsm => "lsm",
            Self::Redb => "redb",
            Self::Fjall => "fjall",
        }
    }
}

fn main() -> ExitCode {
    let enables_run =
        |it: String| ["--dir", "-h", "--help"].iter().any(|word| it.starts_with(word));
    if !std::env::args().any(enables_run) {
        let _ = writeln!(io::stdout(), "stores: skipped because --dir DIR was not given");
        return ExitCode::SUCCESS;
    }
    let command_line = std::env::args().collect::<Vec<_>>().join(" ");
    match execute(&Cli::parse(), command_line) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            print_failure(&failure);
            ExitCode::FAILURE
        }
    }
}

fn execute(cli: &Cli, command_line: String) -> Result<(), String> {
    let workload = cli.measure.workload.workload()?;
    cli.measure.check(&TargetName::Embedded)?;
    fs::create_dir_all(&cli.dir).map_err(|it| path_error(&cli.dir, &it))?;
    reject_tmpfs(cli)?;
    interrupt::install_handlers().map_err(|it| it.to_string())?;
    let setup = Setup::new(command_line, &workload, &cli.measure, &[TargetName::Embedded]);
    let (runs, abort_reason) = run_rounds(cli, &workload)?;
    let report = Report::new(setup, cli, runs, abort_reason.clone());
    report::print(&report).map_err(|it| format!("cannot write the report: {it}"))?;
    if let Some(path) = &cli.json {
        write_json(path, &report).map_err(|it| format!("cannot write {path}: {it}"))?;
    }
    abort_reason.map_or(Ok(()), Err)
}

/// Rejects tmpfs for `--durability commit`, because a sync succeeds there without any disk I/O.
fn reject_tmpfs(cli: &Cli) -> Result<(), String> {
    let stat = rustix::fs::statfs(&cli.dir).map_err(|it| path_error(&cli.dir, &it.into()))?;
    let is_in_memory = u64::try_from(stat.f_type) == Ok(TMPFS_MAGIC);
    if is_in_memory && cli.durability == Durability::Commit {
        return Err(format!(
            "{} is on an in-memory file system: --durability commit needs a disk",
            cli.dir.display()
        ));
    }
    Ok(())
}

/// Runs all rounds. Returns the runs of each store and, if the benchmark stopped early, the reason.
fn run_rounds(cli: &Cli, workload: &Workload) -> Result<(Vec<Vec<Run>>, Option<String>), String> {
    let mut runs = vec![Vec::new(); cli.stores.len()];
    for round in 0..cli.round_count {
        for (index, &kind) in cli.stores.iter().enumerate() {
            match run_store(cli, workload, kind) {
                Ok(run) => runs[index].push(run),
                // A report needs at least one run of every store.
                Err(failure) if round == 0 => return Err(failure),
                Err(failure) => return Ok((runs, Some(failure))),
            }
        }
    }
    Ok((runs, None))
}

/// Opens, measures and closes one store.
fn run_store(cli: &Cli, workload: &Workload, kind: StoreKind) -> Result<Run, String> {
    let owner = if cli.keep { "kept".to_owned() } else { std::process::id().to_string() };
    let directory = cli.dir.join(format!("stores-{owner}-{}", kind.name()));
    fs::create_dir_all(&directory).map_err(|it| path_error(&directory, &it))?;
    // Remove the directory before reporting any error.
    let measured = measure(&mut *target(cli, workload, kind, &directory));
    let disk_bytes = disk_bytes(&directory);
    let removed = if cli.keep { Ok(()) } else { fs::remove_dir_all(&directory) };
    let metrics = measured.map_err(|it| format!("{}: {it}", kind.name()))?;
    removed.map_err(|it| path_error(&directory, &it))?;
    if let Some(reason) = metrics.abort_reason {
        return Err(reason);
    }
    let disk_bytes = disk_bytes.map_err(|it| path_error(&directory, &it))?;
    Ok(Run { metrics, disk_bytes })
}

fn target(cli: &Cli, workload: &Workload, kind: StoreKind, directory: &Path) -> Box<dyn Target> {
    let options = StoreOptions {
        directory: directory.to_owned(),
        durability: cli.durability,
        cache_bytes: cli.cache_bytes,
    };
    let open = match kind {
        StoreKind::GridKv | StoreKind::Lsm => {
            let options = engine_options(cli, kind, directory);
            return Box::new(EmbeddedTarget::new(workload.clone(), options));
        }
        StoreKind::Redb => store::open_redb,
        StoreKind::Fjall => store::open_fjall,
    };
    let (workload, measure) = (workload.clone(), cli.measure.clone());
    Box::new(StoreTarget::new(kind.name(), open, options, workload, measure))
}

/// Returns the options with the storage settings inserted before the user's own settings.
fn engine_options(cli: &Cli, kind: StoreKind, directory: &Path) -> MeasureOptions {
    let mut options = cli.measure.clone();
    let (storage, durability) = match (kind, cli.durability) {
        (StoreKind::Lsm, Durability::Commit) => ("lsm", "commit"),
        (StoreKind::Lsm, Durability::None) => ("lsm", "none"),
        (_, Durability::Commit) => ("file", "commit"),
        (_, Durability::None) => ("memory", "none"),
    };
    let defaults = [
        EngineSetting::new("storage", storage),
        EngineSetting::new("durability", durability),
        EngineSetting::new("data", &directory.display().to_string()),
        EngineSetting::new("cache", &format!("{}B", cli.cache_bytes)),
    ];
    options.engine.settings.splice(0..0, defaults);
    options
}

fn measure(target: &mut dyn Target) -> Result<RunMetrics, TargetError> {
    target.prepare()?;
    let measurement = target.measure();
    target.release();
    Ok(RunMetrics::new(&measurement?))
}

/// Returns the disk space allocated to the files under `directory`, in bytes.
fn disk_bytes(directory: &Path) -> io::Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        sum += if metadata.is_dir() { disk_bytes(&entry.path())? } else { metadata.blocks() * 512 };
    }
    Ok(sum)
}

fn path_error(path: &Path, error: &io::Error) -> String {
    format!("{}: {error}", path.display())
}
