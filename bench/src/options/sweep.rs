//! Options of `sweep`.

use clap::Args;

use super::{KneeOption, MeasureOptions, OutputOptions, SearchOptions, ServerOptions};
use crate::server::{CommandTemplate, TargetTemplate};
use crate::sweep::{Knob, POINTS_MAX};

/// Options of `sweep`.
#[derive(Clone, Debug, Args)]
#[command(mut_arg("duration", |it| it.default_value("2s")), mut_arg("warmup", |it| it.default_value("500ms")))]
pub struct SweepOptions {
    /// What to load: resp://HOST:PORT, `in-core` or `embedded`. With --cmd it may have the
    /// placeholders of the command, and `auto` is resp://127.0.0.1:{port}.
    #[arg(default_value = "auto")]
    pub target: TargetTemplate,
    /// What to vary, as in `pipeline=1,8,64`, `connections=1..64*2` or `value-size=100..1000+300`.
    /// May be given twice. Knobs: pipeline, connections, threads, value-size, keys, rate, batch,
    /// consistency (one, quorum, all, linearizable), any placeholder of the command, and for an engine in this process
    /// any of its options, such as cores, idle or durability (commit, interval:100ms, none).
    #[arg(long = "knob", value_name = "NAME=LIST")]
    pub knobs: Vec<Knob>,
    /// How often each point is measured. Points take turns, and their intervals are those of these rounds.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Whether the knee of each point is searched.
    #[command(flatten)]
    pub knee: KneeOption,
    /// What is in time. Only such a point can be the best.
    #[command(flatten)]
    pub search: SearchOptions,
    /// Start this server first, and stop it in the end: a command line in which {port} is a free
    /// port, {dir} a new directory, and the name of a knob its value. May be repeated for servers
    /// of several processes.
    #[arg(long = "cmd", value_name = "TEMPLATE")]
    pub commands: Vec<CommandTemplate>,
    /// How to start it.
    #[command(flatten)]
    pub server: ServerOptions,
    /// How to load it.
    #[command(flatten)]
    pub measure: MeasureOptions,
    /// Where the report goes.
    #[command(flatten)]
    pub output: OutputOptions,
}

impl SweepOptions {
    /// Checks that the knobs make a sweep.
    ///
    /// # Errors
    ///
    /// A sentence, if they do not.
    pub fn check(&self) -> Result<(), String> {
        let names: Vec<&str> = self.knobs.iter().map(|it| it.name.as_str()).collect();
        let point_count: usize = self.knobs.iter().map(|it| it.values.len()).product();
        match names[..] {
            [] if self.knee.knee.is_none() => {
                Err("nothing to sweep: give --knob NAME=LIST, or --knee".to_owned())
            }
            [first, second] if first == second => Err(format!("--knob {first} is given twice")),
            [_, _, _, ..] => Err("more than two knobs".to_owned()),
            _ if self.knee.knee.is_some() && names.contains(&"rate") => {
                Err("--knee searches the rate: leave out --knob rate".to_owned())
            }
            _ if point_count > POINTS_MAX => {
                Err(format!("{point_count} points are more than {POINTS_MAX}"))
            }
            _ => Ok(()),
        }
    }
}
