//! Workload options.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::{long_options, parse_fraction, parse_positive};
use crate::drivers::DerivedOptions;
use crate::keys::{Distribution, KeyBuffer};
use crate::workload::{
    Collection, CustomCommand, Mix, Operation, PRESET_NAMES, Preset, Queue, ROW_BYTES, Sizes,
    Trace, Workload,
};

/// The default value size in bytes, unless a preset or an option overrides it.
const VALUE_BYTES: usize = 64;
const CUSTOM_COMMANDS_MAX: usize = 100;
const KEY_BYTES_MAX: usize = 64 << 10;
const SCAN_ROWS_MAX: usize = 10_000;

/// Options that define the workload.
#[derive(Clone, Debug, Args)]
pub struct WorkloadOptions {
    /// A preset workload with values of 1000 B: ycsb-a (50 % reads, 50 % writes), ycsb-b (95 %
    /// reads), ycsb-c (read-only), ycsb-d (reads of the latest keys, inserts), ycsb-e (scans,
    /// inserts) or ycsb-f (reads, read-modify-writes). Or up to 16 job queues, with a count of
    /// lost jobs: queue-list, queue-zset or queue-stream. Other options override the preset.
    #[arg(long, value_name = "NAME", value_parser = parse_preset)]
    pub workload: Option<Preset>,
    /// For a queue workload: this many consumers each block on one queue, with connections and
    /// threads of their own. The load then consists of pushes. Default: pops are part of the mix.
    #[arg(long, value_name = "COUNT", value_parser = parse_positive, requires = "workload")]
    #[arg(conflicts_with_all = ["mix", "reads"])]
    pub consumers: Option<usize>,
    /// Number of keys.
    #[arg(long, default_value_t = 1_000_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=1 << 48))]
    pub keys: u64,
    /// Key size in bytes, including the `key:` prefix: a number such as `16`, or a distribution as
    /// for --value-size.
    #[arg(long, value_name = "BYTES", default_value = "16", value_parser = parse_key_sizes)]
    pub key_size: Sizes,
    /// Value size in bytes: `64`; `16-1024` for a uniform range; `64:90,4096:10` for weighted
    /// sizes; or `lognormal:MEDIAN:SIGMA:MAX`. Default: 64.
    #[arg(long, value_name = "BYTES")]
    pub value_size: Option<Sizes>,
    /// Generate fresh random bytes for every value, to defeat compression and deduplication.
    /// Default: values are slices of a 1 MiB pool of random bytes.
    #[arg(long)]
    pub distinct: bool,
    /// Fraction of requests that are reads; the rest are writes. Default: 0.5.
    #[arg(long, value_parser = parse_fraction)]
    pub reads: Option<f64>,
    /// Operation weights, such as `get=0.95,set=0.05` or `get=90,del=5,push=5`. Operations: get,
    /// set, insert, scan, rmw (read-modify-write), del, exists, incr, append, and any defined by
    /// --command.
    #[arg(long, value_name = "NAME=SHARE,...", conflicts_with = "reads")]
    pub mix: Option<String>,
    /// Write the key whenever a get finds none, as the user of a cache does, and report the hit
    /// rate. The latency of a miss includes the write. The default mix is then `get=1`.
    #[arg(long)]
    pub set_on_miss: bool,
    /// Define a custom operation for --mix, such as `push=LPUSH {key} {value}` or `pay=MULTI; DECR
    /// {key}; INCR {key2}; EXEC`. Quotes work as in a shell. Placeholders: {key}, {key2} to {key9},
    /// {value}, {rand:MIN-MAX}, {tag} (a constant hash tag), {tag:COUNT} (one of COUNT), {sha:FILE}
    /// (a script for EVALSHA), the keys of a --collection ({hash}, {list}, {set}, {zset}, {stream})
    /// and {member}. May be repeated.
    #[arg(long = "command", value_name = "NAME=COMMAND", value_parser = CustomCommand::parse)]
    pub custom_commands: Vec<CustomCommand>,
    /// Define the keys of one type for --load and --command, such as `hash keys=1000 elements=20
    /// bytes=64`. Types: hash, list, set, zset and stream. `elements` (default 10) and `bytes` per
    /// element (default 16) have the syntax of --value-size. May be repeated.
    #[arg(long = "collection", value_name = "DEFINITION", conflicts_with = "replay")]
    pub collections: Vec<Collection>,
    /// Distribution of requests over keys. Default: uniform.
    #[arg(long, value_enum)]
    pub distribution: Option<DistributionName>,
    /// Exponent for --distribution zipfian and latest.
    #[arg(long, default_value_t = 0.99, value_parser = parse_open_fraction)]
    pub zipf_theta: f64,
    /// For --distribution hotspot and exponential: the fraction of keys that are hot or recent.
    #[arg(long, default_value_t = 0.2, value_parser = parse_open_fraction)]
    pub hot_keys: f64,
    /// For --distribution hotspot and exponential: the fraction of requests that go to the hot or
    /// recent keys.
    #[arg(long, default_value_t = 0.8, value_parser = parse_open_fraction)]
    pub hot_requests: f64,
    /// Rows per scan, fixed or uniform over a range, such as `10` or `1-100`.
    #[arg(long, value_name = "COUNT", default_value = "1-100", value_parser = parse_row_range)]
    pub scan_rows: (u32, u32),
    /// Time to live of written keys, such as `60s` or `30s-90s`. Default: no expiry.
    #[arg(long, value_name = "TIME", value_parser = parse_time_range)]
    pub ttl: Option<(Duration, Duration)>,
    /// Seed for all random choices.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Number of preceding runs. Passed to agents.
    #[arg(long, default_value_t = 0, hide = true)]
    pub run_number: u32,
    /// Derive the mix, the types, the sizes and the key and connection counts from this running
    /// server or cluster, unless other options set them. Implies --load. Sampling is read-only and
    /// takes a few seconds. Fails if over 1 % of the commands or keys cannot be reproduced.
    #[arg(long, value_name = "URL", conflicts_with = "replay")]
    pub like: Option<super::TargetName>,
    /// The workload that --like has read from a server, with its caveats. `None` without --like.
    #[arg(skip)]
    pub derived: Option<DerivedOptions>,
    /// Replay the requests in this file: MONITOR output, an append-only file, or a CSV with the
    /// columns key, op and size, or with keys only. An RDB dump supplies keys and sizes. May be
    /// repeated.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["workload", "keys", "key_size"])]
    pub replay: Vec<PathBuf>,
    /// The parsed --replay files. They are read once and shared by all clones of these options.
    #[arg(skip)]
    trace: Arc<OnceLock<Result<Arc<Trace>, String>>>,
}

/// The distribution of requests over keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum DistributionName {
    /// All keys are equally likely.
    Uniform,
    /// A few hot keys, scattered over the key range.
    Zipfian,
    /// Zipfian by age: the newest keys are the hottest.
    Latest,
    /// A fixed set of hot keys, accessed uniformly.
    Hotspot,
    /// The newest keys are the hottest, and the probability decays exponentially with age.
    Exponential,
}

impl WorkloadOptions {
    /// Builds the workload that the options describe.
    ///
    /// # Errors
    ///
    /// Returns a message if the options conflict.
    pub fn workload(&self) -> Result<Workload, String> {
        let key_count_max = KeyBuffer::key_count_max(self.key_size.min());
        if self.keys > key_count_max {
            return Err(format!(
                "--key-size {} allows only {key_count_max} keys, but --keys is {}",
                self.key_size, self.keys
            ));
        }
        let preset = self.workload.as_ref();
        let queue = self.queue();
        let consumer_count = self.consumers.unwrap_or(0);
        let commands =
            queue.map_or_else(|| self.custom_commands.clone(), |it| it.commands(consumer_count));
        let mix = self.build_mix(&commands)?;
        self.check_queue(&mix)?;
        self.check_commands(&mix)?;
        let uses_strings = mix.operations().any(|it| match it {
            Operation::Command(index) => commands[usize::from(index)].uses_keys(),
            _ => true,
        });
        let has_sampled_strings = self.derived.as_ref().is_some_and(|it| it.has_strings);
        let key_count = match queue {
            // Every queue needs a consumer.
            Some(_) => {
                self.keys.min(Queue::COUNT_MAX).min(self.consumers.unwrap_or(usize::MAX) as u64)
            }
            None if uses_strings || has_sampled_strings || self.collections.is_empty() => self.keys,
            None => 0,
        };
        let value_bytes = if preset.is_some() && queue.is_none() { ROW_BYTES } else { VALUE_BYTES };
        let workload = Workload {
            name: preset.map(|it| it.name),
            key_count,
            key_sizes: self.key_size.clone(),
            value_sizes: self.value_size.clone().unwrap_or(Sizes::Fixed(value_bytes)),
            is_distinct: self.distinct,
            mix,
            sets_on_miss: self.set_on_miss,
            consumer_count,
            commands,
            collections: self.collections.clone(),
            distribution: match (self.distribution, preset) {
                (Some(name), _) => self.build_distribution(name),
                (None, Some(preset)) => preset.distribution,
                (None, None) => Distribution::Uniform,
            },
            scan_rows: self.scan_rows,
            time_to_live: self.ttl,
            seed: self.seed,
            run_number: self.run_number,
            trace: None,
            origin: self.derived.as_ref().map(|it| it.origin.clone()),
            caveats: self.derived.iter().flat_map(|it| it.caveats.clone()).collect(),
        };
        let workload = if self.replay.is_empty() { workload } else { self.apply_trace(workload)? };
        if self.set_on_miss && !workload.mix.contains(Operation::Get) {
            return Err("--set-on-miss needs the operation get in the mix".to_owned());
        }
        Ok(workload)
    }

    /// Returns the kind of queue, if the options describe a queue workload.
    pub(crate) fn queue(&self) -> Option<&'static Queue> {
        Queue::from_name(self.workload.as_ref()?.name)
    }

    fn build_mix(&self, commands: &[CustomCommand]) -> Result<Mix, String> {
        match (&self.mix, self.reads, &self.workload) {
            _ if self.consumers.is_some() => Mix::new(&[(Queue::PUSH, 1.0)]),
            (Some(mix), ..) => Self::parse_mix(mix, commands),
            (None, Some(reads), _) => Ok(Mix::from_read_share(reads)),
            (None, None, Some(preset)) => Ok(preset.mix.clone()),
            (None, None, None) => {
                Ok(Mix::from_read_share(if self.set_on_miss { 1.0 } else { 0.5 }))
            }
        }
    }

    fn check_queue(&self, mix: &Mix) -> Result<(), String> {
        let has_others = mix.operations().any(|it| it != Queue::PUSH && it != Queue::POP)
            || !self.custom_commands.is_empty()
            || !self.collections.is_empty();
        match self.queue() {
            Some(_) if has_others => {
                Err("a queue workload has only the operations push and pop".into())
            }
            None if self.consumers.is_some() => Err("--consumers needs a queue workload".into()),
            _ => Ok(()),
        }
    }

    /// Checks that the custom commands, the collections and the mix refer to each other correctly.
    fn check_commands(&self, mix: &Mix) -> Result<(), String> {
        if self.custom_commands.len() > CUSTOM_COMMANDS_MAX {
            return Err(format!("--command can be given at most {CUSTOM_COMMANDS_MAX} times"));
        }
        let count = |kind| self.collections.iter().filter(|it| it.kind == kind).count();
        if let Some(repeated) = self.collections.iter().find(|it| count(it.kind) > 1) {
            return Err(format!("--collection {} is given twice", repeated.kind.name()));
        }
        for (command, index) in self.custom_commands.iter().zip(0..) {
            let name = &command.name;
            if !mix.contains(Operation::Command(index)) {
                return Err(format!("--command {name} is not part of --mix"));
            }
            if let Some(kind) = command.collection_types().find(|it| count(*it) == 0) {
                let kind = kind.name();
                return Err(format!(
                    "--command {name} needs --collection '{kind} keys=N elements=N'"
                ));
            }
        }
        Ok(())
    }

    fn apply_trace(&self, mut workload: Workload) -> Result<Workload, String> {
        let trace = self.trace.get_or_init(|| Trace::read(&self.replay).map(Arc::new)).clone()?;
        if let Some(mix) = trace.mix() {
            if self.mix.is_some() || self.reads.is_some() {
                let conflict = "the files define the operations: omit --mix and --reads";
                return Err(format!("--replay: {conflict}"));
            }
            workload.mix = mix;
            workload.commands = trace.commands();
        }
        if workload.mix.contains(Operation::Scan) || workload.mix.contains(Operation::Insert) {
            return Err("--replay cannot scan or insert: its keys are not numbered".to_owned());
        }
        let (key_count, origin) = (trace.loaded_count(), Some(trace.describe()));
        let caveats = Vec::from_iter(trace.caveat());
        Ok(Workload { key_count, origin, caveats, trace: Some(trace), ..workload })
    }

    /// Returns the arguments that reproduce this workload.
    pub(super) fn to_arguments(&self) -> Vec<String> {
        let is_synthetic = self.replay.is_empty();
        let distribution = self.distribution.and_then(|it| it.to_possible_value());
        let (rows_min, rows_max) = self.scan_rows;
        let options = [
            ("workload", self.workload.as_ref().map(|it| it.name.to_owned())),
            ("consumers", self.consumers.map(|it| it.to_string())),
            ("keys", is_synthetic.then(|| self.keys.to_string())),
            ("key-size", is_synthetic.then(|| self.key_size.to_string())),
            ("value-size", self.value_size.as_ref().map(Sizes::to_string)),
            ("reads", self.reads.map(|it| it.to_string())),
            ("mix", self.mix.clone()),
            ("distribution", distribution.map(|it| it.get_name().to_owned())),
            ("zipf-theta", Some(self.zipf_theta.to_string())),
            ("hot-keys", Some(self.hot_keys.to_string())),
            ("hot-requests", Some(self.hot_requests.to_string())),
            ("scan-rows", Some(format!("{rows_min}-{rows_max}"))),
            (
                "ttl",
                self.ttl.map(|(min, max)| format!("{}ns-{}ns", min.as_nanos(), max.as_nanos())),
            ),
            ("seed", Some(self.seed.to_string())),
            ("run-number", Some(self.run_number.to_string())),
        ];
        let commands =
            self.custom_commands.iter().map(|it| format!("--command={}={}", it.name, it.text));
        let files = self.replay.iter().map(|it| format!("--replay={}", it.display()));
        let flags = [(self.distinct, "--distinct"), (self.set_on_miss, "--set-on-miss")];
        let flags = flags.into_iter().filter(|it| it.0).map(|it| it.1.to_owned());
        let collections = self.collections.iter().map(|it| format!("--collection={it}"));
        long_options(options).chain(commands).chain(collections).chain(files).chain(flags).collect()
    }

    fn build_distribution(&self, name: DistributionName) -> Distribution {
        let (theta, keys, requests) = (self.zipf_theta, self.hot_keys, self.hot_requests);
        match name {
            DistributionName::Uniform => Distribution::Uniform,
            DistributionName::Zipfian => Distribution::Zipfian { theta },
            DistributionName::Latest => Distribution::Latest { theta },
            DistributionName::Hotspot => Distribution::Hotspot { keys, requests },
            DistributionName::Exponential => Distribution::Exponential { keys, requests },
        }
    }

    fn parse_mix(text: &str, commands: &[CustomCommand]) -> Result<Mix, String> {
        let mut weights = Vec::new();
        for part in text.split(',') {
            let (name, weight) =
                part.split_once('=').ok_or("--mix: expected NAME=SHARE,NAME=SHARE")?;
            let weight =
                weight.parse().map_err(|_| format!("--mix: {weight:?} is not a number"))?;
            let custom = || {
                let index = commands.iter().position(|it| it.name == name)?;
                u8::try_from(index).ok().map(Operation::Command)
            };
            let operation = Operation::from_name(name).or_else(custom).ok_or_else(|| {
                let known = Operation::BUILT_IN.map(|(_, name)| name).join(", ");
                format!(
                    "--mix: unknown operation {name:?}: expected {known}, or a name from --command"
                )
            })?;
            weights.push((operation, weight));
        }
        Mix::new(&weights).map_err(|error| format!("--mix: {error}"))
    }
}

fn parse_preset(text: &str) -> Result<Preset, String> {
    Preset::from_name(text)
        .ok_or_else(|| format!("unknown workload: expected one of {}", PRESET_NAMES.join(", ")))
}

fn parse_key_sizes(text: &str) -> Result<Sizes, String> {
    let sizes: Sizes = text.parse()?;
    if sizes.max() > KEY_BYTES_MAX {
        return Err(format!("the maximum key size is {KEY_BYTES_MAX} bytes"));
    }
    Ok(sizes)
}

fn parse_open_fraction(text: &str) -> Result<f64, String> {
    match text.parse() {
        Ok(share) if share > 0.0 && share < 1.0 => Ok(share),
        _ => Err("expected a number above 0 and below 1".to_owned()),
    }
}

fn parse_row_range(text: &str) -> Result<(u32, u32), String> {
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    match (parse_positive(min), parse_positive(max)) {
        (Ok(min), Ok(max)) if min <= max && max <= SCAN_ROWS_MAX => Ok((min as u32, max as u32)),
        _ => Err(format!("expected a row count such as 10 or 1-100, at most {SCAN_ROWS_MAX}")),
    }
}

fn parse_time_range(text: &str) -> Result<(Duration, Duration), String> {
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    match (humantime::parse_duration(min), humantime::parse_duration(max)) {
        (Ok(min), Ok(max)) if min <= max && min >= Duration::from_millis(1) => Ok((min, max)),
        _ => Err("expected a duration such as 60s or 30s-90s, at least 1ms".to_owned()),
    }
}
