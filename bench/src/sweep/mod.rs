//! Measures many contenders in rounds: one target over the values of one or two parameters, or the
//! capacities of several targets.
//!
//! | module | contents |
//! |---|---|
//! | [`list`] | parsing of a parameter and its values |
//! | `param` | applying a parameter value |
//!
//! All option errors are reported before any server is started.

pub(crate) mod knob;
pub mod list;

pub use list::{Knob, POINTS_MAX};

use crate::arena::{Arena, Contender};
use crate::compare::{self, arena_of};
use crate::options::{CapacityOptions, CompareOptions, MeasureOptions, SweepOptions, TargetName};
use crate::report::{Setting, SweepReport, words};
use crate::rounds::{Procedure, Row, best, complete_curves, run_round};
use crate::server::{Side, Values};
use crate::text;

/// A validated set of contenders, ready to be measured.
pub(crate) struct Plan {
    arena: Arena,
    /// The target of each contender.
    targets: Vec<TargetName>,
    measure: MeasureOptions,
    knobs: Vec<Knob>,
    procedure: Procedure,
    round_count: u32,
}

impl Plan {
    pub(crate) fn of_sweep(options: &SweepOptions) -> Result<Self, String> {
        options.check()?;
        let side = Side::new(&options.target, &options.commands, "", "--cmd").map_err(text)?;
        let combined = combine(&options.knobs);
        let target = side.layout(&combined[0], &options.server).map_err(text)?.target().clone();
        let placeholders = side.placeholders();
        for Knob { name, .. } in &options.knobs {
            if is_reserved(name) {
                return Err(format!("--knob {name}: {{{name}}} is a reserved placeholder"));
            }
            knob::check(name, &target, &options.measure, &placeholders)?;
        }
        let (mut arena, mut targets) = (Arena::new(&options.server), Vec::new());
        for knobs in combined {
            let mut measure = options.measure.clone();
            knobs.iter().try_for_each(|(name, value)| knob::apply(name, value, &mut measure))?;
            let name = (!knobs.is_empty()).then(|| words::knobs(&knobs));
            let contender = Contender { name, side: side.clone(), group: 0, knobs, measure };
            targets.push(arena.add(contender)?.1);
        }
        let procedure = options.knee.procedure(&options.search)?;
        let plan = Self::new((arena, targets), &options.measure, procedure, options.rounds)?;
        Ok(Self { knobs: options.knobs.clone(), ..plan })
    }

    pub(crate) fn of_capacity(options: &CapacityOptions) -> Result<Self, String> {
        let external = options.targets.iter().cloned().map(Side::from_target);
        let managed = options.commands.iter().cloned().map(Side::from_command);
        let names = options.names.iter().cloned().map(Some).chain(std::iter::repeat(None));
        let sides = external.chain(managed).zip(names).collect();
        let measure = MeasureOptions { load: !options.no_load, ..options.measure.clone() };
        let arena = arena_of(sides, &options.server, &measure)?;
        Self::new(arena, &measure, options.search.procedure()?, options.rounds)
    }

    /// Builds the plan for `compare --knee`.
    pub(crate) fn of_knees(options: &CompareOptions) -> Result<Self, String> {
        let arena = arena_of(compare::sides(options)?, &options.server, &options.measure)?;
        Self::new(arena, &options.measure, options.knee.search(&options.search)?, options.pairs)
    }

    fn new(
        (arena, targets): (Arena, Vec<TargetName>),
        measure: &MeasureOptions,
        procedure: Procedure,
        round_count: u32,
    ) -> Result<Self, String> {
        if procedure.search.is_some() {
            targets.iter().try_for_each(|it| measure.check_search(it))?;
        }
        let measure = measure.clone();
        Ok(Self { arena, targets, measure, knobs: Vec::new(), procedure, round_count })
    }

    /// Measures all contenders. A failure or a signal yields a partial report, or an error if no
    /// run has been recorded yet.
    pub(crate) fn run(mut self, command: String) -> Result<SweepReport, String> {
        let mut setting = Setting::of(command, &self.measure, &self.targets)?;
        self.knobs.iter().for_each(|it| setting.load.vary(&it.name));
        let mut rows: Vec<Row> = (0..self.targets.len()).map(Row::new).collect();
        let mut ended = (0..self.round_count as usize).try_for_each(|round| {
            // Rotate the order, so that no contender always runs first.
            let first = round * rows.len().div_ceil(self.round_count as usize);
            let mut rows: Vec<&mut Row> = rows.iter_mut().collect();
            run_round(&mut self.arena, &mut rows, first, self.procedure)
        });
        if let Some((bound, _)) = self.procedure.bound.zip(self.procedure.search) {
            setting.load.search();
            ended = ended.and_then(|()| complete_curves(&mut self.arena, &mut rows, bound));
        }
        rows.iter_mut().for_each(|it| it.describe(&self.arena));
        match ended {
            Err(reason) if rows.iter().all(|it| it.runs.is_empty()) => Err(reason),
            ended => Ok(SweepReport {
                setting,
                knobs: self.knobs,
                bound: self.procedure.bound,
                partial: ended.err(),
                best: best(&rows, self.procedure.bound),
                rows,
            }),
        }
    }
}

/// Returns all combinations of parameter values, with the last parameter varying fastest.
fn combine(knobs: &[Knob]) -> Vec<Values> {
    let mut combined = vec![Values::new()];
    for knob in knobs {
        let extended = combined.iter().flat_map(|point| {
            knob.values.iter().map(|value| {
                let mut point = point.clone();
                point.insert(knob.name.clone(), value.clone());
                point
            })
        });
        combined = extended.collect();
    }
    combined
}

/// Returns true if `name` is reserved for a port or directory placeholder.
fn is_reserved(name: &str) -> bool {
    matches!(name.trim_end_matches(|it: char| it.is_ascii_digit()), "port" | "dir")
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::options::{Cli, Command};

    fn options(line: &str) -> SweepOptions {
        let words = ["gridkv-bench", "sweep"].into_iter().chain(line.split_ascii_whitespace());
        match Cli::try_parse_from(words).unwrap_or_else(|error| panic!("{error}")).command {
            Command::Sweep(options) => options,
            _ => unreachable!("the subcommand is `sweep`"),
        }
    }

    fn refusal(line: &str) -> String {
        Plan::of_sweep(&options(line)).err().unwrap_or_else(|| panic!("{line}"))
    }

    #[test]
    fn second_knob_varies_within_the_first() {
        let options = options("resp://h:1 --knob pipeline=1,8 --knob threads=1..2+1");
        let plan = Plan::of_sweep(&options).unwrap();
        let pairs: Vec<_> = (0..4)
            .map(|it| &plan.arena.contender(it).measure)
            .map(|it| (it.pipeline, it.threads))
            .collect();
        assert_eq!(pairs, [(1, 1), (1, 2), (8, 1), (8, 2)]);
    }

    #[test]
    fn invalid_sweep_is_refused_with_a_reason() {
        for (line, expected) in [
            ("resp://h:1", "nothing to sweep"),
            ("resp://h:1 --knob speed=1", "unknown knob speed"),
            ("resp://h:1 --knob pipeline=1 --knob pipeline=2", "given twice"),
            ("resp://h:1 --knob keys=1 --knob rate=1 --knob threads=1", "at most two knobs"),
            ("resp://h:1 --knob keys=1..20+1 --knob threads=1..20+1", "the sweep has 400 points"),
            ("resp://h:1 --knob rate=1 --knee 5ms", "--knee searches over the rate"),
            ("resp://h:1 --knob pipeline=0", "--knob pipeline: invalid value '0'"),
            ("resp://h:1 --knee", "a latency bound is required"),
            ("in-core --knee 5ms", "in-core does not support an open loop"),
            ("in-core --knob pipeline=1", "--knob pipeline has no effect on in-core"),
            ("--knob pipeline=1", "no target given"),
            ("--cmd x{port} --knob port=1", "is a reserved placeholder"),
            ("resp://h:1 --key-size 6 --knob keys=1000", "--key-size 6 allows only"),
        ] {
            let refusal = refusal(line);
            assert!(refusal.contains(expected), "{line}: {refusal}");
        }
    }
}
