//! How a target is loaded.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, ValueEnum};

use super::{TargetName, WorkloadOptions, cpu_list, positive, share, usage_error_line};
use crate::pace::{Arrivals, Pace};

/// How to load a target.
#[derive(Clone, Debug, Args)]
pub struct MeasureOptions {
    /// What to ask.
    #[command(flatten)]
    pub workload: WorkloadOptions,
    /// Connections, of all load threads together.
    #[arg(long, short = 'c', default_value_t = 50, value_parser = positive)]
    pub connections: usize,
    /// Requests on their way at once on each connection. A closed loop sends them as one batch and
    /// waits for all replies; in an open loop requests beyond it wait, and their wait counts.
    #[arg(long, short = 'P', default_value_t = 1, value_parser = positive)]
    pub pipeline: usize,
    /// Load threads.
    #[arg(long, default_value_t = 1, value_parser = positive)]
    pub threads: usize,
    /// CPUs to pin load threads to, as in `1` or `1,3-4`. Default: those that the server is not
    /// pinned to, where that can be told.
    #[arg(long, value_name = "LIST", value_parser = cpu_list)]
    pub client_cpus: Option<CpuList>,
    /// Open loop: start this many requests a second, whatever the target does, and measure
    /// latencies from the intended starts. Default: closed loop.
    #[arg(long, value_parser = rate)]
    pub rate: Option<f64>,
    /// How the requests of an open loop are spaced.
    #[arg(long, value_enum, default_value_t = Arrivals::Poisson)]
    pub arrivals: Arrivals,
    /// Write all keys before measuring (once per target).
    #[arg(long)]
    pub load: bool,
    /// Run this long before measuring.
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    pub warmup: Duration,
    /// Measure this long.
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration, conflicts_with = "requests")]
    pub duration: Duration,
    /// Measure this many requests.
    #[arg(long, short = 'n', value_parser = clap::value_parser!(u64).range(1..))]
    pub requests: Option<u64>,
    /// Give up when no reply arrives for this long.
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    pub reply_timeout: Duration,
    /// Give up a connection whose oldest request is older than this: its requests count as
    /// unanswered, and another server of the address takes its place. Default: no such limit.
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    pub request_timeout: Option<Duration>,
    /// Go on for this long trying to reach servers that are gone.
    #[arg(long, value_name = "TIME", default_value = "0s", value_parser = humantime::parse_duration)]
    pub reconnect_for: Duration,
    /// Fail when more than this share of the requests is refused or stays unanswered.
    #[arg(long, value_name = "SHARE", default_value_t = 0.01, value_parser = share)]
    pub errors_max: f64,
    /// Report the server's resident memory before and after --load, and the overhead per key.
    #[arg(long, requires = "load")]
    pub report_rss: bool,
    /// Open this many idle connections first, and report the server's memory for each.
    #[arg(long, value_name = "COUNT")]
    pub idle_connections: Option<usize>,
    /// Let the `gridkv-bench agent` at this address send the load in place of this program. May be repeated: connections
    /// and rate are divided among the agents, and each has --threads.
    #[arg(long = "agent", value_name = "HOST:PORT", conflicts_with = "client_cpus")]
    pub agents: Vec<String>,
    /// How to load an engine in this process.
    #[command(flatten)]
    pub engine: EngineOptions,
}

/// How an engine in this process is opened and called.
#[derive(Clone, Debug, Args)]
pub struct EngineOptions {
    /// in-core, embedded: cores of the engine.
    #[arg(long, default_value_t = 1, value_parser = positive, conflicts_with = "cpus")]
    pub cores: usize,
    /// in-core, embedded: the CPUs of the engine's cores, as in `0` or `0,2-3`.
    #[arg(long, value_name = "LIST", value_parser = cpu_list)]
    pub cpus: Option<CpuList>,
    /// in-core, embedded: an option of the engine, as in `idle=poll` or `data={dir}` for a new
    /// directory. May be repeated.
    #[arg(long = "engine", value_name = "NAME=VALUE", value_parser = engine_option)]
    pub settings: Vec<EngineSetting>,
    /// in-core: requests made together; more than one are read by `get_many`.
    #[arg(long, default_value_t = 1, value_parser = positive)]
    pub batch: usize,
    /// in-core, embedded: time each write of --load, to find the longest while the store grows.
    #[arg(long, requires = "load")]
    pub growth: bool,
    /// embedded: how threads call the engine. `async` and `batch` have --pipeline requests on their
    /// way at once.
    #[arg(long, value_enum, default_value_t = CallStyle::Blocking)]
    pub calls: CallStyle,
    /// Where `{dir}` is made: see --dir.
    #[arg(skip)]
    pub directory: Option<PathBuf>,
}

/// How threads call an embedded engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum CallStyle {
    /// One call at a time.
    Blocking,
    /// Futures, awaited together.
    Async,
    /// One batch at a time.
    Batch,
}

/// An option of the engine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EngineSetting {
    /// Its name in the configuration file.
    pub name: String,
    /// Its value.
    pub value: String,
}

impl MeasureOptions {
    /// Closed or open loop.
    #[must_use]
    pub fn pace(&self) -> Pace {
        self.rate.map_or(Pace::Closed, |rate| Pace::Open { rate, arrivals: self.arrivals })
    }

    /// Whether `target` can be loaded like this.
    ///
    /// # Errors
    ///
    /// A sentence, if it cannot.
    pub fn check(&self, target: &TargetName) -> Result<(), String> {
        let is_resp = matches!(target, TargetName::Remote(_));
        let wrong = match target {
            TargetName::InCore if self.rate.is_some() => "has no open loop: leave out --rate",
            TargetName::Embedded if self.calls_one_by_one() && self.pipeline > 1 => {
                "makes one blocking call at a time: --pipeline needs --calls async or batch"
            }
            _ if self.idle_connections.is_some() && !is_resp => "has no --idle-connections",
            _ if !self.agents.is_empty() && !is_resp => "has no --agent",
            _ if self.engine.growth && is_resp => "has no --growth",
            _ => return Ok(()),
        };
        Err(format!("{target} {wrong}"))
    }

    /// Whether the knee of `target` can be searched like this.
    ///
    /// # Errors
    ///
    /// A sentence, if it cannot.
    pub fn check_search(&self, target: &TargetName) -> Result<(), String> {
        if *target == TargetName::InCore {
            return Err(format!("{target} has no open loop, and so no knee"));
        }
        if self.rate.is_some() || self.requests.is_some() {
            return Err(
                "the rate is searched, in runs of a --duration: leave out --rate and --requests"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// A command line with which an agent sends the same load.
    pub(crate) fn arguments(&self) -> Vec<String> {
        let time = |it: Duration| format!("{}ns", it.as_nanos());
        let options = [
            ("connections", Some(self.connections.to_string())),
            ("pipeline", Some(self.pipeline.to_string())),
            ("threads", Some(self.threads.to_string())),
            ("rate", self.rate.map(|it| it.to_string())),
            ("arrivals", self.arrivals.to_possible_value().map(|it| it.get_name().to_owned())),
            ("warmup", Some(time(self.warmup))),
            ("duration", self.requests.is_none().then(|| time(self.duration))),
            ("requests", self.requests.map(|it| it.to_string())),
            ("reply-timeout", Some(time(self.reply_timeout))),
            ("request-timeout", self.request_timeout.map(time)),
            ("reconnect-for", Some(time(self.reconnect_for.min(Duration::from_secs(1 << 24))))),
        ];
        let given =
            options.into_iter().filter_map(|(name, value)| Some(format!("--{name}={}", value?)));
        given.chain(self.workload.arguments()).collect()
    }

    /// Reads these options alone, as the command line does.
    pub(crate) fn from_arguments(arguments: &[String]) -> Result<Self, String> {
        #[derive(Parser)]
        #[command(no_binary_name = true)]
        struct Alone {
            #[command(flatten)]
            measure: MeasureOptions,
        }
        Alone::try_parse_from(arguments)
            .map(|it| it.measure)
            .map_err(|error| usage_error_line(&error))
    }

    fn calls_one_by_one(&self) -> bool {
        self.engine.calls == CallStyle::Blocking
    }
}

/// A set of CPUs. A name of its own, as a bare set would read as a repeated option.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CpuList(pub BTreeSet<usize>);

fn engine_option(text: &str) -> Result<EngineSetting, String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok(EngineSetting { name: name.to_owned(), value: value.to_owned() })
}

pub(super) fn rate(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(rate) if (0.001..=1e9).contains(&rate) => Ok(rate),
        _ => Err("expected requests a second, from 0.001 to 1e9".to_owned()),
    }
}
