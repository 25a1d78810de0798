//! The `swim_figures` binary: measures failure detection time, the false positive rate, the time to
//! form a large cluster, and the cost of joins and departures in simulated clusters. All times are
//! virtual, so they depend only on the protocol and not on the host.

#![forbid(unsafe_code)]

use std::io::Write;
use std::time::Duration;

use clap::{Arg, ArgMatches, Command, value_parser};
use gridkv_cluster::swim::Config;
use gridkv_sim::scale::measure;
use gridkv_sim::swim::{Options, detections, false_positives, join};

fn main() {
    let matches = command().get_matches();
    if let Some(counts) = matches.get_many::<u32>("scale") {
        return print_scale(counts.map(|count| *count as usize));
    }
    let number = |name| *matches.get_one::<u32>(name).expect("it has a default");
    let seed = *matches.get_one::<u64>("seed").expect("it has a default");
    print_line(&format!("seed {seed}"));
    print_detections(&matches, seed);
    let (nodes, minutes) = (number("nodes") as usize, number("minutes"));
    print_false_positives(nodes, minutes, seed);
    let join_count = number("join") as usize;
    let joined = join(Options::lan(seed), join_count);
    print_line(&format!(
        "\n{join_count} nodes started simultaneously converge after {} s; {} datagrams and {} exchanges each",
        seconds(joined.converged_after),
        joined.datagram_count / join_count as u64,
        joined.exchange_count / join_count as u64,
    ));
    print_line(&format!(
        "an additional node is known to all members after {} s",
        seconds(joined.late_join_after)
    ));
}

fn command() -> Command {
    let number = |name: &'static str, help: &'static str, default: &'static str| {
        let parser = value_parser!(u32).range(1..);
        Arg::new(name)
            .long(name)
            .value_name("N")
            .help(help)
            .default_value(default)
            .value_parser(parser)
    };
    Command::new("swim_figures")
        .about("Prints metrics of the membership protocol in simulated clusters.")
        .arg(number("nodes", "number of nodes in the cluster", "100"))
        .arg(number("kills", "number of nodes to kill, one after another", "100"))
        .arg(number("minutes", "duration of the false positive measurement", "60"))
        .arg(number("join", "number of nodes that start simultaneously", "1000"))
        .arg(
            Arg::new("scale")
                .long("scale")
                .value_name("N,..")
                .help("measure only the cost of joins and departures on complete nodes, at these cluster sizes")
                .value_delimiter(',')
                .value_parser(value_parser!(u32).range(2..1_000)),
        )
        .arg(
            Arg::new("seed")
                .long("seed")
                .value_name("N")
                .help("random seed")
                .default_value("1")
                .value_parser(value_parser!(u64)),
        )
}

fn options(is_lifeguard: bool, loss_percent: u32, seed: u64) -> Options {
    let config = Config { is_lifeguard, ..Config::lan() };
    Options { config, loss_percent, ..Options::lan(seed) }
}

fn print_detections(matches: &ArgMatches, seed: u64) {
    let nodes = *matches.get_one::<u32>("nodes").expect("it has a default") as usize;
    let kills = *matches.get_one::<u32>("kills").expect("it has a default") as usize;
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
