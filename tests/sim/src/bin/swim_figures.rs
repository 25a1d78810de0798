//! The `swim_figures` binary: measures failure detection time, the false positive rate, the time to
//! form a large cluster, and the cost of joins and departures in simulated clusters. All times are
//! virtual, so they depend only on the protocol and not on the host.

#![forbid(unsafe_code)]

use std::io::Write;
use std::time::Duration;

use clap::{Parser, value_parser};
use gridkv_cluster::swim::Config;
use gridkv_sim::scale::measure;
use gridkv_sim::swim::{Options, detections, false_positives, join};

/// Prints metrics of the membership protocol in simulated clusters.
#[derive(Parser)]
#[command(name = "swim_figures")]
struct Cli {
    /// Number of nodes in the cluster.
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..))]
    nodes: u32,
    /// Number of nodes to kill, one after another.
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..))]
    kills: u32,
    /// Duration of the false positive measurement.
    #[arg(long, default_value_t = 60, value_parser = value_parser!(u32).range(1..))]
    minutes: u32,
    /// Number of nodes that start simultaneously.
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(1..))]
    join: u32,
    /// Measure only the cost of joins and departures on complete nodes, at these cluster sizes.
    #[arg(long, value_delimiter = ',', value_parser = value_parser!(u32).range(2..1_000))]
    scale: Vec<u32>,
    /// Random seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

fn main() {
    let cli = Cli::parse();
    if !cli.scale.is_empty() {
        return print_scale(cli.scale.iter().map(|count| *count as usize));
    }
    let seed = cli.seed;
    print_line(&format!("seed {seed}"));
    print_detections(cli.nodes as usize, cli.kills as usize, seed);
    print_false_positives(cli.nodes as usize, cli.minutes, seed);
    let join_count = cli.join as usize;
    let joined = join(Options::lan(seed), join_count);
    print_line(&format!(
        "\n{join_count} nodes started simultaneously converge after {} s; {} datagrams and {} \
         exchanges each",
        seconds(joined.converged_after),
        joined.datagram_count / join_count as u64,
        joined.exchange_count / join_count as u64,
    ));
    let late_join = seconds(joined.late_join_after);
    print_line(&format!("an additional node is known to all members after {late_join} s"));
}

fn options(is_lifeguard: bool, loss_percent: u32, seed: u64) -> Options {
    let config = Config { is_lifeguard, ..Config::lan() };
    Options { config, loss_percent, ..Options::lan(seed) }
}

fn print_detections(nodes: usize, kills: usize, seed: u64) {
    print_line(&format!("\nfailure detection time in seconds, {kills} kills"));
    print_line("nodes  Lifeguard  first p50  first p99  last p50  last p99");
    for (count, is_lifeguard) in [(3, true), (3, false), (nodes, true), (nodes, false)] {
        let times = detections(options(is_lifeguard, 0, seed), count, kills);
        print_line(&format!(
            "{count:5}  {:9}  {:>9}  {:>9}  {:>8}  {:>8}",
            yes_or_no(is_lifeguard),
            seconds(quantile(&times.first, 50)),
            seconds(quantile(&times.first, 99)),
            seconds(quantile(&times.last, 50)),
            seconds(quantile(&times.last, 99)),
        ));
    }
}

fn print_false_positives(nodes: usize, minutes: u32, seed: u64) {
    print_line(&format!("\n{nodes} healthy nodes, observed for {minutes} minutes"));
    print_line("loss  Lifeguard  called dead per node-hour  datagrams per node-second");
    for (loss, is_lifeguard) in [(10, true), (10, false), (30, true), (30, false)] {
        let time = Duration::from_secs(60) * minutes;
        let totals = false_positives(options(is_lifeguard, loss, seed), nodes, time);
        let node_seconds = nodes as f64 * time.as_secs_f64();
        print_line(&format!(
            "{loss:3}%  {:9}  {:>25.3}  {:>25.1}",
            yes_or_no(is_lifeguard),
            totals.death_count as f64 * 3_600.0 / node_seconds,
            totals.datagram_count as f64 / node_seconds,
        ));
    }
}

fn print_scale(counts: impl Iterator<Item = usize>) {
    // Peak memory never decreases, so measure the smallest cluster first.
    let mut counts: Vec<usize> = counts.collect();
    counts.sort_unstable();
    print_line("nodes  step         seconds  epochs  messages a node  KiB a node");
    for count in counts {
        let steps = ["all start", "at rest", "one joins", "one leaves"];
        for (step, cost) in steps.iter().zip(measure(1, count)) {
            print_line(&format!(
                "{count:5}  {step:11}  {:>7}  {:>6}  {:>15}  {:>10}",
                seconds(cost.time),
                cost.epoch_count,
                cost.message_count,
                cost.byte_count >> 10,
            ));
        }
        let kib = peak_kib() / count;
        print_line(&format!(
            "{count:5}  {kib} KiB peak memory per node, including its simulated disk and network"
        ));
    }
}

/// Returns the peak resident memory of this process, in KiB.
fn peak_kib() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("this is Linux");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    peak.and_then(|it| it.trim().parse().ok()).expect("/proc/self/status has a VmHWM line")
}

fn quantile(sorted: &[Duration], percent: usize) -> Duration {
    assert!(!sorted.is_empty());
    sorted[(sorted.len() * percent / 100).min(sorted.len() - 1)]
}

fn yes_or_no(flag: bool) -> &'static str {
    if flag { "yes" } else { "no" }
}

fn seconds(time: Duration) -> String {
    format!("{:.2}", time.as_secs_f64())
}

/// Writes a line to standard output, which may be closed.
fn print_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}
