//! The report over all runs, as a text table or as JSON.

use std::io::{self, Write as _};

use gridkv_bench::proc::Machine;
use gridkv_bench::report::{RunMetrics, Setup};
use gridkv_bench::statistics::Spread;
use serde::Serialize;

use crate::store::Durability;
use crate::{Cli, StoreKind};

/// The lock file, from which the versions of the other stores are read.
const CARGO_LOCK: &str = include_str!("../../../Cargo.lock");

/// Placeholder for a value that was not measured.
const ABSENT: &str = "-";

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Run {
    #[serde(flatten)]
    pub(crate) metrics: RunMetrics,
    /// Disk usage of the store after it was closed, in bytes.
    pub(crate) disk_bytes: u64,
}

#[derive(Clone, Debug, Serialize)]
pub(crate) struct Report {
    /// The workload and the machine.
    #[serde(flatten)]
    setup: Setup,
    /// The reason why the benchmark stopped early, if it did.
    abort_reason: Option<String>,
    /// Each store's cache size for on-disk records, in bytes.
    cache_bytes: u64,
    stores: Vec<StoreReport>,
}

#[derive(Clone, Debug, Serialize)]
struct StoreReport {
    name: &'static str,
    version: String,
    /// The durability guarantee of an acknowledged write.
    guarantee: &'static str,
    read_path: &'static str,
    metrics: Summary,
    /// Per-round ratios of the first store's results to this store's.
    first_ratios: Summary,
    runs: Vec<Run>,
}

/// Metrics, or ratios of metrics, summarized over all runs.
#[derive(Clone, Debug, Serialize)]
struct Summary {
    rate: Option<Spread>,
    p50_us: Option<Spread>,
    p99_us: Option<Spread>,
    p99_9_us: Option<Spread>,
    process_cpu_us_per_request: Option<Spread>,
    disk_bytes: Option<Spread>,
}

type Metric = fn(&Run) -> Option<f64>;

impl Summary {
    fn new(spread: impl Fn(Metric) -> Option<Spread>) -> Self {
        Self {
            rate: spread(|it| it.metrics.rate),
            p50_us: spread(|it| Some(it.metrics.latency.as_ref()?.p50_us)),
            p99_us: spread(|it| Some(it.metrics.latency.as_ref()?.p99_us)),
            p99_9_us: spread(|it| Some(it.metrics.latency.as_ref()?.p99_9_us)),
            process_cpu_us_per_request: spread(|it| it.metrics.server.as_ref()?.cpu_us_per_request),
            // A store in memory has no files.
            disk_bytes: spread(|it| (it.disk_bytes > 0).then_some(it.disk_bytes as f64)),
        }
    }

    fn from_runs(runs: &[Run]) -> Self {
        Self::new(|metric| Spread::new(runs.iter().filter_map(metric)))
    }

    fn ratios(a: &[Run], b: &[Run]) -> Self {
        let ratio = |a: f64, b: f64| (b > 0.0).then(|| a / b);
        Self::new(|metric| {
            let pairs = a.iter().zip(b);
            Spread::new(pairs.filter_map(|(a, b)| ratio(metric(a)?, metric(b)?)))
        })
    }

    /// Returns the values in the order of [`COLUMNS`].
    fn columns(&self) -> [Option<Spread>; 6] {
        let cpu = self.process_cpu_us_per_request;
        [self.rate, self.p50_us, self.p99_us, self.p99_9_us, cpu, self.disk_bytes]
    }
}

impl Report {
    /// Summarizes `runs`, which holds one list of runs per store.
    pub(crate) fn new(
        setup: Setup,
        cli: &Cli,
        runs: Vec<Vec<Run>>,
        abort_reason: Option<String>,
    ) -> Self {
        let first = runs[0].clone();
        let stores = cli.stores.iter().copied().zip(runs).map(|(kind, runs)| StoreReport {
            name: kind.name(),
            version: version(kind),
            guarantee: write_guarantee(kind, cli.durability),
            read_path: read_path(kind),
            metrics: Summary::from_runs(&runs),
            first_ratios: Summary::ratios(&first, &runs),
            runs,
        });
        Self { setup, abort_reason, cache_bytes: cli.cache_bytes, stores: stores.collect() }
    }
}

fn version(kind: StoreKind) -> String {
    if matches!(kind, StoreKind::GridKv | StoreKind::Lsm) {
        return env!("CARGO_PKG_VERSION").to_owned();
    }
    let head = format!("name = \"{}\"\nversion = \"", kind.name());
    let rest = CARGO_LOCK.split_once(&head).map(|(_, rest)| rest);
    rest.and_then(|it| it.split('"').next()).unwrap_or(ABSENT).to_owned()
}

const fn write_guarantee(kind: StoreKind, durability: Durability) -> &'static str {
    match (kind, durability) {
        (StoreKind::GridKv, Durability::Commit) => {
            "on disk (storage=file, durability=commit): one sync commits the pending writes of \
             all threads"
        }
        (StoreKind::GridKv, Durability::None) => {
            "in memory (storage=memory): lost when the process exits"
        }
        (StoreKind::Lsm, Durability::Commit) => {
            "on disk (storage=lsm, durability=commit): one sync commits the pending writes of all \
             threads"
        }
        (StoreKind::Lsm, Durability::None) => {
            "queued for the operating system (storage=lsm, durability=none)"
        }
        (StoreKind::Redb, Durability::Commit) => {
            "on disk (Durability::Immediate, fdatasync): a transaction for each write, or for each \
             batch; one writer at a time"
        }
        (StoreKind::Redb, Durability::None) => {
            "in memory (InMemoryBackend, Durability::None): a transaction for each write, or for \
             each batch; lost when the process exits"
        }
        (StoreKind::Fjall, Durability::Commit) => {
            "on disk (PersistMode::SyncData, fdatasync): persisted after each write, or with each \
             batch; one writer at a time"
        }
        (StoreKind::Fjall, Durability::None) => {
            "buffered in the process (manual_journal_persist, never persisted by the caller): \
             flushed to its files when memtables are full"
        }
    }
}

/// Describes a store's read path, which does not depend on the durability setting.
const fn read_path(kind: StoreKind) -> &'static str {
    match kind {
        StoreKind::GridKv | StoreKind::Lsm => "sent to the core that owns the key, and awaited",
        StoreKind::Redb => {
            "in the caller's thread, in a read transaction that is reused until the next commit"
        }
        StoreKind::Fjall => "in the caller's thread, through a handle shared by all threads",
    }
}

/// Prints the report as text to standard output.
pub(crate) fn print(report: &Report) -> io::Result<()> {
    let mut out = io::stdout().lock();
    let Setup { command, date, machine, workload, load, .. } = &report.setup;
    writeln!(out, "{command}")?;
    let Machine { cpu_model, cpu_count, kernel, load_average } = machine;
    write!(out, "{date}, {cpu_model}, {cpu_count} CPUs, ")?;
    writeln!(out, "Linux {kernel}, load average {load_average}")?;
    let mix = workload.mix.iter().map(|it| format!("{:.1} % {}", it.share * 100.0, it.operation));
    let mix: Vec<String> = mix.collect();
    writeln!(
        out,
        "workload  {}; {} keys of {} B, {}; {}values of {} B; no compression",
        mix.join(", "),
        workload.keys,
        workload.key_bytes,
        workload.distribution,
        if workload.distinct { "distinct " } else { "" },
        workload.value_bytes
    )?;
    writeln!(
        out,
        "load      {} threads, {} calls of {} requests; cache of {} MiB in each store",
        load.threads.unwrap_or(1),
        load.calls.unwrap_or(ABSENT),
        load.pipeline.unwrap_or(1),
        report.cache_bytes >> 20
    )?;
    print_cpus(&mut out, report)?;
    if let Some(reason) = &report.abort_reason {
        writeln!(out, "PARTIAL   {reason}")?;
    }
    print_metrics(&mut out, report)?;
    print_ratios(&mut out, report)?;
    writeln!(out, "\ndurability of an acknowledged write")?;
    for store in &report.stores {
        writeln!(out, "  {:<8}{}", store.name, store.guarantee)?;
    }
    writeln!(out, "read path")?;
    for store in &report.stores {
        writeln!(out, "  {:<8}{}", store.name, store.read_path)?;
    }
    Ok(())
}

/// Prints the CPUs that each store used in its first run.
fn print_cpus(out: &mut impl io::Write, report: &Report) -> io::Result<()> {
    for store in &report.stores {
        let Some(run) = store.runs.first() else { continue };
        let pinned = run.metrics.generator.as_ref().map(|it| &it.pinned_cpus);
        let callers = match pinned {
            Some(cpus) if !cpus.is_empty() => format!("callers on CPU {cpus:?}"),
            _ => "callers on any CPU".to_owned(),
        };
        let cores = &run.metrics.engine_cpus;
        let cores = if cores.is_empty() { String::new() } else { format!(", cores on {cores:?}") };
        writeln!(out, "{:<10}{callers}{cores}", store.name)?;
    }
    Ok(())
}

const COLUMNS: [&str; 6] = ["req/s", "p50 us", "p99 us", "p99.9 us", "CPU us/req", "disk MiB"];

fn print_metrics(out: &mut impl io::Write, report: &Report) -> io::Result<()> {
    let header = format_row(COLUMNS);
    writeln!(out, "\n{:<9}{:<10}{header}  CPUs awaited, errors, missing", "median", "version")?;
    for store in &report.stores {
        let StoreReport { name, version, runs, .. } = store;
        let awaited = runs.iter().filter_map(|run| run.metrics.server.as_ref()?.cpus_awaited);
        let awaited = format_number(Spread::new(awaited).map(|it| it.median), 2);
        let [rate, p50, p99, p99_9, cpu, disk] = store.metrics.columns().map(|it| Some(it?.median));
        let disk = disk.map(|it| it / f64::from(1 << 20));
        let cells = format_row([
            format_number(rate, 0),
            format_number(p50, 1),
            format_number(p99, 1),
            format_number(p99_9, 1),
            format_number(cpu, 2),
            format_number(disk, 1),
        ]);
        let sum = |count: fn(&Run) -> u64| runs.iter().map(count).sum::<u64>();
        let errors = sum(|it| it.metrics.errors.error_replies);
        let missing = sum(|it| it.metrics.missing_keys);
        writeln!(out, "{name:<9}{version:<10}{cells}  {awaited}, {errors}, {missing}")?;
        let first = runs.iter().find_map(|run| run.metrics.errors.first_error_reply.as_ref());
        if let Some(text) = first {
            writeln!(out, "         first error: {text}")?;
        }
    }
    Ok(())
}

fn print_ratios(out: &mut impl io::Write, report: &Report) -> io::Result<()> {
    let pairs = report.stores[0].runs.len();
    let first = format!("{} /", report.stores[0].name);
    writeln!(out, "\n{first:<19}{}  median of {pairs} rounds, and range", format_row(COLUMNS))?;
    for store in report.stores.iter().skip(1) {
        let ratios = store.first_ratios.columns();
        let row = |pick: fn(Spread) -> f64| ratios.map(|it| format_number(it.map(pick), 3));
        writeln!(out, "{:<19}{}", store.name, format_row(row(|it| it.median)))?;
        writeln!(out, "{:<19}{}", "  min", format_row(row(|it| it.min)))?;
        writeln!(out, "{:<19}{}", "  max", format_row(row(|it| it.max)))?;
    }
    Ok(())
}

fn format_row(cells: [impl std::fmt::Display; 6]) -> String {
    cells.iter().map(|it| format!("{it:>12}")).collect()
}

fn format_number(metric: Option<f64>, decimals: usize) -> String {
    metric.map_or_else(|| ABSENT.to_owned(), |it| format!("{it:.decimals$}"))
}
