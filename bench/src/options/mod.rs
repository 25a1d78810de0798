//! The command line.

mod capacity;
mod cluster;
mod latency;
mod measure;
mod output;
mod respond;
mod scenario;
mod search;
mod server;
mod sweep;
mod target;
mod transport;
mod workload;

use std::path::PathBuf;

use clap::parser::ValueSource;
use clap::{Args, CommandFactory, Parser, Subcommand};

pub use capacity::{CapacityOptions, TuneMode, TuneOptions};
pub use cluster::{Arguments, ClusterOptions};
pub use latency::{LatencyOptions, LatencyPhase, LatencyStore};
pub use measure::{CallStyle, CpuList, EngineOptions, EngineSetting, MeasureOptions, Routing};
pub use output::OutputOptions;
pub use respond::{AgentOptions, RespondOptions};
pub use scenario::ScenarioOptions;
pub use search::{KneeOption, SearchOptions};
pub use server::ServerOptions;
pub use sweep::SweepOptions;
pub use target::{TargetName, mask_argument_passwords, mask_url_passwords, shell_join};
pub use transport::{TransportOptions, TransportTarget};
pub use workload::{DistributionName, WorkloadOptions};

use crate::drivers::WorkloadProfile;
use crate::proc::parse_cpu_list;
use crate::server::{CommandTemplate, TargetTemplate};

/// A load generator and benchmark harness for key-value stores.
#[derive(Clone, Debug, Parser)]
#[command(name = "gridkv-bench", version, about)]
pub struct Cli {
    /// The subcommand.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands.
#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Find the maximum throughput within a latency bound for a Redis, Valkey or GridKV node or
    /// cluster.
    Capacity(CapacityOptions),
    /// Find the best GridKV options for a workload on this machine, and write them with the
    /// supporting results.
    Tune(TuneOptions),
    /// Measure the throughput, latency, errors and server CPU time of one target.
    Run(RunOptions),
    /// Measure two targets alternately (A B A B ...) and report the ratios and their significance,
    /// or compare two saved reports.
    Compare(CompareOptions),
    /// Start a local cluster, inject faults under load, and report their effects.
    Cluster(ClusterOptions),
    /// Run the steps of a scenario file: servers, clusters and a matrix of benchmarks.
    Scenario(ScenarioOptions),
    /// Run a no-op RESP server, to measure the limits and accuracy of the load generator.
    Respond(RespondOptions),
    /// Measure one target over the values of one or two parameters, and report the best
    /// combination.
    Sweep(SweepOptions),
    /// Measure the inter-node transports, or monitor the traffic between a running node and its
    /// peers.
    Transport(TransportOptions),
    /// Measure the latency of embedded calls during background work, compared with in-process maps.
    Latency(LatencyOptions),
    /// Generate load from this machine on behalf of a remote gridkv-bench; see --agent.
    Agent(AgentOptions),
}

impl Command {
    /// Returns the load and output options, or `None` if the subcommand has none.
    pub fn options(&mut self) -> Option<(&mut MeasureOptions, &OutputOptions)> {
        match self {
            Self::Capacity(it) => Some((&mut it.measure, &it.output)),
            Self::Tune(it) => Some((&mut it.measure, &it.output)),
            Self::Run(it) => Some((&mut it.measure, &it.output)),
            Self::Compare(it) => Some((&mut it.measure, &it.output)),
            Self::Cluster(it) => Some((&mut it.measure, &it.output)),
            Self::Sweep(it) => Some((&mut it.measure, &it.output)),
            Self::Scenario(_)
            | Self::Respond(_)
            | Self::Transport(_)
            | Self::Latency(_)
            | Self::Agent(_) => None,
        }
    }

    /// Samples the `--like` server and parses `argv` again, adding the sampled values for options
    /// that the user did not give.
    ///
    /// # Errors
    ///
    /// Returns a message if the server cannot be sampled, or its workload cannot be reproduced.
    pub fn with_sampled_profile(mut self, argv: &[String]) -> Result<Self, String> {
        let given = self.options().map(|(measure, _)| measure.workload.clone());
        let Some((like, given)) = given.and_then(|it| Some((it.like.clone()?, it))) else {
            return Ok(self);
        };
        let TargetName::Remote(url) = &like else {
            return Err(format!("--like {like}: expected the address of a server"));
        };
        let profile =
            WorkloadProfile::sample(url).map_err(|failure| format!("--like: {failure}"))?;
        let matches =
            Cli::command().try_get_matches_from(argv).map_err(|error| usage_error_line(&error))?;
        let (_, matches) = matches.subcommand().expect("the command line was already parsed once");
        let is_given = |name: &str| matches.value_source(name) == Some(ValueSource::CommandLine);
        let mut derived = profile
            .derive(&given, &is_given)
            .map_err(|reason| format!("--like {like}: {reason}"))?;
        let argv = argv.iter().chain(&derived.arguments);
        let Cli { mut command } = Cli::try_parse_from(argv)
            .map_err(|error| format!("--like: {}", usage_error_line(&error)))?;
        let (measure, _) = command.options().expect("the subcommand is unchanged");
        derived.origin = format!("like {like}: {}", derived.origin);
        measure.workload.derived = Some(derived);
        Ok(command)
    }
}

/// Formats a command-line error on one line, without the usage text.
pub fn usage_error_line(error: &clap::Error) -> String {
    let text = error.to_string();
    let message = text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
    mask_url_passwords(&message.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Options of `run`.
#[derive(Clone, Debug, Args)]
pub struct RunOptions {
    /// The target: resp://HOST:PORT, `in-core` or `embedded`. With --cmd it may use the command's
    /// placeholders, and `auto` means resp://127.0.0.1:{port}.
    #[arg(default_value = "auto")]
    pub target: TargetTemplate,
    /// Start this server before the run and stop it afterwards. In the command line, {port} expands
    /// to a free port and {dir} to a new directory. May be repeated for multi-process servers.
    #[arg(long = "cmd", value_name = "TEMPLATE")]
    pub commands: Vec<CommandTemplate>,
    /// Number of runs. More than one yields confidence intervals, which a baseline for `compare`
    /// needs.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Server startup options.
    #[command(flatten)]
    pub server: ServerOptions,
    /// Load generation options.
    #[command(flatten)]
    pub measure: MeasureOptions,
    /// Report output options.
    #[command(flatten)]
    pub output: OutputOptions,
}

/// Options of `compare`.
#[derive(Clone, Debug, Args)]
pub struct CompareOptions {
    /// The first target; ratios are A/B. With --a-cmd it may use the command's placeholders, and
    /// `auto` means resp://127.0.0.1:{port}. Alternatively, give OLD.json NEW.json as saved by
    /// `run` or `capacity`; ratios are then NEW/OLD.
    #[arg(default_value = "auto")]
    pub a: CompareOperand,
    /// The second target, in the same form.
    #[arg(default_value = "auto")]
    pub b: CompareOperand,
    /// Start this server for A and stop it afterwards. In the command line, {port} expands to a
    /// free port and {dir} to a new directory. May be repeated for multi-process servers.
    #[arg(long = "a-cmd", value_name = "TEMPLATE")]
    pub a_commands: Vec<CommandTemplate>,
    /// Like --a-cmd, for B.
    #[arg(long = "b-cmd", value_name = "TEMPLATE")]
    pub b_commands: Vec<CommandTemplate>,
    /// Server startup options.
    #[command(flatten)]
    pub server: ServerOptions,
    /// Display name of the first target. Default: the name that the server reports.
    #[arg(long, value_name = "NAME")]
    pub a_name: Option<String>,
    /// Display name of the second target.
    #[arg(long, value_name = "NAME")]
    pub b_name: Option<String>,
    /// Number of A/B pairs of runs. At least 5 are needed to distinguish a difference from noise.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(5..))]
    pub pairs: u32,
    /// Selects a comparison of saturation points. A latency bound implies it.
    #[command(flatten)]
    pub knee: KneeOption,
    /// The latency bound, which a saturation point search requires.
    #[command(flatten)]
    pub search: SearchOptions,
    /// Load generation options.
    #[command(flatten)]
    pub measure: MeasureOptions,
    /// Report output options.
    #[command(flatten)]
    pub output: OutputOptions,
}

impl CompareOptions {
    /// Returns true if saturation points are compared instead of single runs. Unlike in `sweep`, a
    /// latency bound alone implies this.
    pub const fn compares_knees(&self) -> bool {
        self.knee.knee.is_some() || self.search.p99.is_some() || self.search.bound.is_some()
    }
}

/// One side of `compare`.
#[derive(Clone, Debug)]
pub enum CompareOperand {
    /// A target.
    Target(TargetTemplate),
    /// A report that was saved as JSON.
    File(PathBuf),
}

impl std::str::FromStr for CompareOperand {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.ends_with(".json") {
            Ok(Self::File(text.into()))
        } else {
            text.parse().map(Self::Target)
        }
    }
}

impl CompareOperand {
    pub(crate) fn target(&self) -> Result<TargetTemplate, String> {
        match self {
            Self::Target(target) => Ok(target.clone()),
            Self::File(_) => Err("a report can only be compared with a report: \
                save one with `run --rounds 5 --json`"
                .to_owned()),
        }
    }
}

/// Formats each option that has a value as `--name=value`.
fn long_options(
    options: impl IntoIterator<Item = (&'static str, Option<String>)>,
) -> impl Iterator<Item = String> {
    options.into_iter().filter_map(|(name, value)| Some(format!("--{name}={}", value?)))
}

fn parse_cpus(text: &str) -> Result<CpuList, String> {
    parse_cpu_list(text).map(CpuList).ok_or_else(|| "expected a CPU list such as 1,3-4".to_owned())
}

fn parse_positive(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(number) if number > 0 => Ok(number),
        _ => Err("expected a positive integer".to_owned()),
    }
}

fn parse_fraction(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(share) if (0.0..=1.0).contains(&share) => Ok(share),
        _ => Err("expected a number from 0 to 1".to_owned()),
    }
}

/// Parses the options of a run against `target`, for tests.
#[cfg(test)]
pub(crate) fn parse_measure(target: &str, line: &str) -> MeasureOptions {
    tests::parse_run(target, line).unwrap_or_else(|error| panic!("{error}")).measure
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::keys::Distribution;
    use crate::pace::{Arrivals, Pacing};
    use crate::workload::{CustomCommand, Mix, Operation, Preset, Sizes, Workload};

    fn parse(line: &str) -> Result<RunOptions, String> {
        parse_run("resp://[::1]:7000", line)
    }

    pub(super) fn parse_run(target: &str, line: &str) -> Result<RunOptions, String> {
        let arguments = ["gridkv-bench", "run", target].map(str::to_owned);
        let arguments = arguments.into_iter().chain(shlex::split(line).unwrap());
        match Cli::try_parse_from(arguments).map_err(|it| it.to_string())?.command {
            Command::Run(options) => Ok(options),
            _ => unreachable!("the subcommand is `run`"),
        }
    }

    #[test]
    fn options_describe_a_workload() {
        let options = parse(
            "--mix get=95,ttl=5 --keys 500 --key-size 32 --value-size 16-1024 --distinct \
             --distribution zipfian --zipf-theta 0.9 --scan-rows 5 --ttl 10s-1m --seed 9 \
             --command ttl=TTL_{key}",
        )
        .unwrap();
        let workload = Workload {
            name: None,
            key_count: 500,
            key_sizes: Sizes::Fixed(32),
            value_sizes: Sizes::Uniform(16, 1024),
            is_distinct: true,
            mix: Mix::new(&[(Operation::Get, 95.0), (Operation::Command(0), 5.0)]).unwrap(),
            sets_on_miss: false,
            consumer_count: 0,
            commands: vec![CustomCommand::parse("ttl=TTL_{key}").unwrap()],
            collections: Vec::new(),
            distribution: Distribution::Zipfian { theta: 0.9 },
            scan_rows: (5, 5),
            time_to_live: Some((Duration::from_secs(10), Duration::from_secs(60))),
            seed: 9,
            run_number: 0,
            trace: None,
            origin: None,
            caveats: Vec::new(),
        };
        assert_eq!(options.measure.workload.workload(), Ok(workload));
        let target = TargetName::Remote("resp://[::1]:7000".to_owned());
        assert_eq!(options.target, TargetTemplate::Fixed(target));
        assert_eq!(options.measure.pace(), Pacing::Closed);
    }

    #[test]
    fn explicit_options_override_the_preset() {
        let workload = |line| parse(line).unwrap().measure.workload.workload().unwrap();
        let named = workload("--workload ycsb-d");
        let preset = Preset::from_name("ycsb-d").unwrap();
        assert_eq!((named.name, named.mix), (Some("ycsb-d"), preset.mix));
        assert_eq!(named.value_sizes, Sizes::Fixed(1000));
        assert_eq!(named.distribution, preset.distribution);
        let changed = workload("--workload ycsb-d --reads 1 --distribution uniform --value-size 5");
        assert_eq!(changed.mix, Mix::from_read_share(1.0));
        assert_eq!(changed.distribution, Distribution::Uniform);
        assert_eq!(changed.value_sizes, Sizes::Fixed(5));
    }

    #[test]
    fn unknown_option_lists_the_known_ones() {
        let error = parse("--workload ycsb-g").unwrap_err();
        assert!(error.contains("expected one of ycsb-a, ycsb-b"), "{error}");
        let mix = |line| parse(line).unwrap().measure.workload.workload().unwrap_err();
        assert!(mix("--mix get=0.5,fly=0.5").contains("expected get, set"));
        assert!(mix("--mix get=0").contains("at least one must be positive"));
        assert_eq!(mix("--command x=PING"), "--command x is not part of --mix");
        assert!(mix("--mix x=1 --command 'x=HLEN {hash}'").contains("needs --collection 'hash"));
        assert!(mix("--collection set --collection set").contains("given twice"));
    }

    #[test]
    fn arguments_for_agents_give_the_same_load() {
        for line in [
            "--workload ycsb-e --keys 7 --key-size 9:1,20:3 --scan-rows 2-3 --ttl 1s-90s -n 5 \
             --distinct --seed 3",
            "--mix get=3,x=1 --command x=TTL_{key} --value-size lognormal:9:1:99 --distribution \
             hotspot --hot-keys 0.1 --collection 'set keys=3 elements=1:1,9:3 bytes=2-5'",
            "--reads 0.3 --set-on-miss -c 7 -P 3 --threads 2 --rate 1234.5 --arrivals fixed --warmup 1ms \
             --duration 7ms --request-timeout 1s",
        ] {
            let original = parse(line).unwrap().measure;
            let parsed = MeasureOptions::from_arguments(&original.to_arguments()).unwrap();
            assert_eq!(format!("{parsed:?}"), format!("{original:?}"));
        }
    }

    #[test]
    fn all_commands_have_consistent_options() {
        Cli::command().debug_assert();
    }

    #[test]
    fn rate_makes_an_open_loop() {
        let pace = parse("--rate 5e4 --arrivals fixed").unwrap().measure.pace();
        assert_eq!(pace, Pacing::Open { rate: 50_000.0, arrivals: Arrivals::Fixed });
    }

    #[test]
    fn targets_reject_unsupported_options() {
        let (in_core, embedded) = (TargetName::InCore, TargetName::Embedded);
        let resp = TargetName::Remote("resp://host:1".to_owned());
        for (line, target, expected) in [
            ("--rate 5", &in_core, "in-core does not support an open loop: omit --rate"),
            ("--idle-connections 5", &embedded, "embedded does not support --idle-connections"),
            ("--load --growth", &resp, "resp://host:1 does not support --growth"),
        ] {
            let check = parse(line).unwrap().measure.check(target);
            assert_eq!(check, Err(expected.to_owned()));
        }
        assert!(parse("-P 2").unwrap().measure.check(&embedded).is_err());
        let line = "-P 2 --rate 5 --calls async --engine idle=poll --engine shards=2";
        let measure = parse(line).unwrap().measure;
        assert_eq!(measure.check(&embedded), Ok(()));
        assert_eq!(measure.engine.settings.len(), 2);
    }

    #[test]
    fn invalid_and_conflicting_options_are_rejected() {
        for line in [
            "--reads 0.5 --mix get=1",
            "--reads 1.5",
            "--hot-keys 0",
            "--scan-rows 5-2",
            "--ttl 0s",
            "--value-size 1:x",
            "--key-size 70000",
            "--rate 0",
            "--rate inf",
            "--connections 0",
            "--requests 5 --duration 1s",
            "--value-size 9-5",
            "--client-cpus x",
            "--zipf-theta 1",
            "--report-rss",
            "--growth",
            "--cores 1 --cpus 0",
            "--engine idle",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
        let options = parse("--keys 1000 --key-size 6").unwrap();
        let error = options.measure.workload.workload().unwrap_err();
        assert_eq!(error, "--key-size 6 allows only 100 keys, but --keys is 1000");
    }
}
