//! Options of `sweep`.

use clap::Args;

use super::{KneeOption, MeasureOptions, OutputOptions, SearchOptions, ServerOptions};
use crate::server::{CommandTemplate, TargetTemplate};
use crate::sweep::{POINTS_MAX, SweepParam};

/// Options of `sweep`.
#[derive(Clone, Debug, Args)]
#[command(
    mut_arg("duration", |it| it.default_value("2s")),
    mut_arg("warmup", |it| it.default_value("500ms"))
)]
pub struct SweepOptions {
    /// The target: resp://HOST:PORT, `in-core` or `embedded`. With --cmd it may use the command's
    /// placeholders, and `auto` means resp://127.0.0.1:{port}.
    #[arg(default_value = "auto")]
    pub target: TargetTemplate,
    /// A parameter to vary, such as `pipeline=1,8,64`, `connections=1..64*2` or
    /// `value-size=100..1000+300`. May be given twice. Parameters: pipeline, connections, threads,
    /// value-size, keys, rate, batch, consistency (one, quorum, all, linearizable), any placeholder
    /// of the command, and any option of an in-process engine, such as cores, idle or durability
    /// (commit, interval:100ms, none).
    #[arg(long = "param", value_name = "NAME=LIST")]
    pub params: Vec<SweepParam>,
    /// Number of measurements per point. Points are interleaved, and confidence intervals are
    /// computed across rounds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Enables a saturation point search for each point.
    #[command(flatten)]
    pub knee: KneeOption,
    /// The latency bound. Only a point that meets it can be the best.
    #[command(flatten)]
    pub search: SearchOptions,
    /// Start this server before the sweep and stop it afterwards. In the command line, {port}
    /// expands to a free port, {dir} to a new directory, and a parameter's name in braces to its value.
    /// May be repeated for multi-process servers.
    #[arg(long = "cmd", value_name = "TEMPLATE")]
    pub commands: Vec<CommandTemplate>,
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

impl SweepOptions {
    /// Checks the constraints between options that clap cannot express.
    pub(crate) fn check(&self) -> Result<(), String> {
        let names: Vec<&str> = self.params.iter().map(|it| it.name.as_str()).collect();
        let point_count: usize = self.params.iter().map(|it| it.values.len()).product();
        match names[..] {
            [] if self.knee.knee.is_none() => {
                Err("nothing to sweep: give --param NAME=LIST, or --knee".to_owned())
            }
            [first, second] if first == second => Err(format!("--param {first} is given twice")),
            [_, _, _, ..] => Err("at most two parameters can be given".to_owned()),
            _ if self.knee.knee.is_some() && names.contains(&"rate") => {
                Err("--knee searches over the rate: omit --param rate".to_owned())
            }
            _ if point_count > POINTS_MAX => {
                Err(format!("the sweep has {point_count} points; the limit is {POINTS_MAX}"))
            }
            _ => Ok(()),
        }
    }
}
