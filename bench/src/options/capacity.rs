//! Options of `capacity` and `tune`, which search knees in many short runs.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};

use super::{MeasureOptions, OutputOptions, SearchOptions, ServerOptions, TargetName};
use crate::server::CommandTemplate;
use crate::tune::Loss;

/// Options of `capacity`.
#[derive(Clone, Debug, Args)]
#[command(
    mut_arg("duration", |it| it.default_value("1s")),
    mut_arg("warmup", |it| it.default_value("250ms")),
    mut_arg("keys", |it| it.default_value("100000")),
    mut_args(hidden)
)]
pub struct CapacityOptions {
    /// What to load, as in redis://HOST: any node of a cluster will do. Keys are written there: `key:` and digits, or
    /// those of --like and --replay.
    #[arg(value_name = "TARGET", required_unless_present = "commands")]
    pub targets: Vec<TargetName>,
    /// Start this server, and measure it as a further target: a command line in which {port} is a free port and {dir} a new
    /// directory. May be repeated.
    #[arg(long = "cmd", value_name = "TEMPLATE")]
    pub commands: Vec<CommandTemplate>,
    /// What the next target is called, those of --cmd last. Default: what its server says.
    #[arg(long = "name", value_name = "NAME")]
    pub names: Vec<String>,
    /// The bound on latencies; a search for a knee is refused without one.
    #[command(flatten)]
    pub search: SearchOptions,
    /// How often each target's knee is searched. The interval is that of these searches.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(2..))]
    pub rounds: u32,
    /// Do not write all keys first.
    #[arg(long, conflicts_with = "load")]
    pub no_load: bool,
    /// The CPUs and the directory of the servers of --cmd; targets that run already are not moved.
    #[command(flatten)]
    pub server: ServerOptions,
    /// The load of each run. Its rate is searched, so --rate and --requests are refused.
    #[command(flatten)]
    pub measure: MeasureOptions,
    /// Where the report goes.
    #[command(flatten)]
    pub output: OutputOptions,
}

/// What `tune` finds options for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Tuned {
    /// The program `gridkv`, as a single node.
    Server,
    /// The library, called by --threads of this process.
    Embedded,
}

/// Options of `tune`.
#[derive(Clone, Debug, Args)]
#[command(
    mut_arg("duration", |it| it.default_value("1s")),
    mut_arg("warmup", |it| it.default_value("250ms")),
    mut_arg("keys", |it| it.default_value("100000")),
    mut_arg("settings", |it| it.help("An option of GridKV that all trials have, as in `cache=4GiB`. May be repeated")),
    mut_args(hidden)
)]
pub struct TuneOptions {
    /// The program or the library. Either is started here, on new directories: no running node is touched.
    #[arg(value_enum, default_value_t = Tuned::Server)]
    pub what: Tuned,
    /// The bound on latencies; a search for a knee is refused without one.
    #[command(flatten)]
    pub search: SearchOptions,
    /// The requests a second that are needed, to hold the result against.
    #[arg(long, value_name = "RATE", value_parser = super::measure::rate)]
    pub need: Option<f64>,
    /// What a power failure may take of the writes that were answered. This alone decides which durability is allowed.
    #[arg(long, value_enum, default_value_t = Loss::None)]
    pub loss: Loss,
    /// A rival on the same CPUs: `valkey-server` or `redis-server`, which is made as safe, or a command line with {port} and
    /// {dir}. May be repeated.
    #[arg(long, value_name = "PROGRAM")]
    pub beside: Vec<CommandTemplate>,
    /// About how long it may take. Three rounds of trials and of searches are taken in any case.
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = budget)]
    pub budget: Duration,
    /// The program `gridkv`. Default: the one beside this program.
    #[arg(long, value_name = "PATH")]
    pub gridkv: Option<PathBuf>,
    /// Where the options are written, with their evidence, as a piece of node.toml.
    #[arg(long, value_name = "FILE", default_value = "tuned.toml")]
    pub toml: PathBuf,
    /// How to start servers; --dir is on the disk that they will use.
    #[command(flatten)]
    pub server: ServerOptions,
    /// The load of each run. Its rate is searched, so --rate and --requests are refused.
    #[command(flatten)]
    pub measure: MeasureOptions,
    /// Where the report goes.
    #[command(flatten)]
    pub output: OutputOptions,
}

/// Leaves out of the help what a search decides by itself.
fn hidden(argument: clap::Arg) -> clap::Arg {
    let is_decided = ["rate", "requests", "load", "hgrm"].contains(&argument.get_id().as_str());
    if is_decided { argument.hide(true) } else { argument }
}

fn budget(text: &str) -> Result<Duration, String> {
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    Ok(time.min(Duration::from_secs(7 * 24 * 3600)))
}
