//! Measures many contenders in rounds: one target over the values of one or two parameters, or the
//! capacities of several targets.
//!
//! | module | contents |
//! |---|---|
//! | [`list`] | parsing of a parameter and its values |
//! | `param` | applying a parameter value |
//!
//! All option errors are reported before any server is started.

pub mod list;
pub(crate) mod param;

pub use list::{POINTS_MAX, SweepParam};

use crate::options::{CapacityOptions, CompareOptions, MeasureOptions, SweepOptions};
use crate::report::{Setup, SweepReport, facts};
use crate::rounds::{Procedure, Row, best_rows, confirm, run_round};
use crate::server::{Bindings, Deployment};
use crate::testbed::{Contender, Testbed};
use crate::{compare, error_text};

/// A validated set of contenders, ready to be measured.
pub(crate) struct SweepPlan {
    testbed: Testbed,
    measure: MeasureOptions,
    params: Vec<SweepParam>,
    procedure: Procedure,
    round_count: u32,
}

impl SweepPlan {
    pub(crate) fn for_sweep(options: &SweepOptions) -> Result<Self, String> {
        options.check()?;
        let deployment =
            Deployment::new(&options.target, &options.commands, "", "--cmd").map_err(error_text)?;
        let points = cartesian_product(&options.params);
        let target =
            deployment.plan(&points[0], &options.server).map_err(error_text)?.target().clone();
        let placeholders = deployment.placeholders();
        for SweepParam { name, .. } in &options.params {
            if is_reserved(name) {
                return Err(format!("--param {name}: {{{name}}} is a reserved placeholder"));
            }
            param::check(name, &target, &options.measure, &placeholders)?;
        }
        let mut testbed = Testbed::new(&options.server);
        for params in points {
            let mut measure = options.measure.clone();
            params.iter().try_for_each(|(name, value)| param::apply(name, value, &mut measure))?;
            let name = (!params.is_empty()).then(|| facts::params(&params));
            let contender =
                Contender { name, params, ..Contender::new(deployment.clone(), 0, measure) };
            testbed.add(contender)?;
        }
        let procedure = options.knee.procedure(&options.search)?;
        let plan = Self::new(testbed, &options.measure, procedure, options.rounds)?;
        Ok(Self { params: options.params.clone(), ..plan })
    }

    pub(crate) fn for_capacity(options: &CapacityOptions) -> Result<Self, String> {
        let external = options.targets.iter().cloned().map(Deployment::from_target);
        let managed = options.commands.iter().cloned().map(Deployment::from_command);
        let names = options.names.iter().cloned().map(Some).chain(std::iter::repeat(None));
        let measure = MeasureOptions { load: !options.no_load, ..options.measure.clone() };
        let mut testbed = Testbed::new(&options.server);
        testbed.add_deployments(external.chain(managed).zip(names), &measure)?;
        Self::new(testbed, &measure, options.search.procedure()?, options.rounds)
    }

    /// Builds the plan for `compare --knee`.
    pub(crate) fn for_comparison(options: &CompareOptions) -> Result<Self, String> {
        let testbed = compare::build_testbed(options)?;
        Self::new(testbed, &options.measure, options.knee.search(&options.search)?, options.pairs)
    }

    fn new(
        testbed: Testbed,
        measure: &MeasureOptions,
        procedure: Procedure,
        round_count: u32,
    ) -> Result<Self, String> {
        if procedure.search.is_some() {
            testbed.targets().iter().try_for_each(|it| measure.check_search(it))?;
        }
        let measure = measure.clone();
        Ok(Self { testbed, measure, params: Vec::new(), procedure, round_count })
    }

    /// Measures all contenders. A failure or a signal yields a partial report, or an error if no
    /// run has been recorded yet.
    pub(crate) fn run(mut self, command_line: String) -> Result<SweepReport, String> {
        let targets = self.testbed.targets();
        let mut setup = Setup::from_options(command_line, &self.measure, &targets)?;
        self.params.iter().for_each(|it| setup.load.mark_swept(&it.name));
        let mut rows: Vec<Row> = (0..targets.len()).map(Row::new).collect();
        let mut result = (0..self.round_count as usize).try_for_each(|round| {
            // Rotate the order, so that no contender always runs first.
            let first = round * rows.len().div_ceil(self.round_count as usize);
            let mut rows: Vec<&mut Row> = rows.iter_mut().collect();
            run_round(&mut self.testbed, &mut rows, first, self.procedure)
        });
        if let Some((bound, _)) = self.procedure.bound.zip(self.procedure.search) {
            setup.load.mark_rate_swept();
            result = result.and_then(|()| confirm(&mut self.testbed, &mut rows, bound));
        }
        rows.iter_mut().for_each(|it| it.copy_metadata(&self.testbed));
        let abort_reason = match result {
            Err(reason) if rows.iter().all(|it| it.runs.is_empty()) => return Err(reason),
            result => result.err(),
        };
        let bound = self.procedure.bound;
        let best = best_rows(&rows, bound);
        Ok(SweepReport { setup, params: self.params, bound, abort_reason, rows, best })
    }
}

/// Returns all combinations of parameter values, with the last parameter varying fastest.
fn cartesian_product(params: &[SweepParam]) -> Vec<Bindings> {
    let mut points = vec![Bindings::new()];
    for param in params {
        let extended = points.iter().flat_map(|point| {
            param.values.iter().map(|value| {
                let mut point = point.clone();
                point.insert(param.name.clone(), value.clone());
                point
            })
        });
        points = extended.collect();
    }
    points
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

    fn plan_error(line: &str) -> String {
        SweepPlan::for_sweep(&options(line)).err().unwrap_or_else(|| panic!("{line}"))
    }

    #[test]
    fn second_parameter_varies_within_the_first() {
        let options = options("resp://h:1 --param pipeline=1,8 --param threads=1..2+1");
        let plan = SweepPlan::for_sweep(&options).unwrap();
        let pairs: Vec<_> = (0..4)
            .map(|it| &plan.testbed.contender(it).measure)
            .map(|it| (it.pipeline, it.threads))
            .collect();
        assert_eq!(pairs, [(1, 1), (1, 2), (8, 1), (8, 2)]);
    }

    #[test]
    fn invalid_sweep_is_refused_with_a_reason() {
        for (line, expected) in [
            ("resp://h:1", "nothing to sweep"),
            ("resp://h:1 --param speed=1", "unknown parameter speed"),
            ("resp://h:1 --param pipeline=1 --param pipeline=2", "given twice"),
            (
                "resp://h:1 --param keys=1 --param rate=1 --param threads=1",
                "at most two parameters",
            ),
            ("resp://h:1 --param keys=1..20+1 --param threads=1..20+1", "the sweep has 400 points"),
            ("resp://h:1 --param rate=1 --knee 5ms", "--knee searches over the rate"),
            ("resp://h:1 --param pipeline=0", "--param pipeline: invalid value '0'"),
            ("resp://h:1 --knee", "a latency bound is required"),
            ("in-core --knee 5ms", "in-core does not support an open loop"),
            ("in-core --param pipeline=1", "--param pipeline has no effect on in-core"),
            ("--param pipeline=1", "no target given"),
            ("--cmd x{port} --param port=1", "is a reserved placeholder"),
            ("resp://h:1 --key-size 6 --param keys=1000", "--key-size 6 allows only"),
        ] {
            let error = plan_error(line);
            assert!(error.contains(expected), "{line}: {error}");
        }
    }
}
