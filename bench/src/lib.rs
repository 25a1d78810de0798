//! Loads key-value stores and reports the measurements.
//!
//! | module | contents |
//! |---|---|
//! | [`options`] | the command line |
//! | [`keys`], [`workload`] | the requests, as a pure function of the seed |
//! | [`pace`] | the intended start of each request |
//! | [`record`] | latencies and errors |
//! | [`timeline`], [`progress`], [`live`] | the same over time, a progress line, and Prometheus |
//! | [`target`] | the stores that can be loaded |
//! | [`server`] | servers that this program starts and stops |
//! | [`interrupt`] | ends the program early for the user |
//! | [`proc`] | figures of `/proc` about the server and the machine |
//! | [`arena`] | measures one of several targets, while the others rest |
//! | [`rounds`] | their turns, their knees, and which is the best |
//! | [`summary`], [`statistics`] | the figures that are compared, and their intervals |
//! | [`threshold`] | conditions that fail a build |
//! | `compare` | one or two targets, or two saved reports |
//! | [`tune`] | the options of GridKV for a workload |
//! | [`cluster`] | nodes on this machine, and the effects of faults |
//! | [`report`] | tables, JSON and pages |
//! | [`responder`] | a server that does nothing, to measure this program itself |
//! | [`sweep`] | one target with many values of a knob; the capacity of several |
//! | [`transport`] | the transports between nodes |
//!
//! # Invariants
//!
//! - Only measured figures are printed.
//! - A latency counts from the intended start of the request, so that a stall shows in every
//!   request that it delayed.
//! - Errors stand beside every rate.

#![forbid(unsafe_code)]

pub mod arena;
pub mod cluster;
mod compare;
pub mod interrupt;
pub mod keys;
pub mod live;
pub mod options;
pub mod pace;
pub mod proc;
pub mod progress;
pub mod record;
pub mod report;
pub mod responder;
pub mod rounds;
pub mod server;
pub mod statistics;
pub mod summary;
pub mod sweep;
pub mod target;
pub mod threshold;
pub mod timeline;
pub mod transport;
pub mod tune;
pub mod workload;

use options::{
    AgentOptions, ClusterOptions, Command, Compared, OutputOptions, RespondOptions, join,
    without_passwords,
};
use report::{ClusterReport, Figures, Report, Setting, publish};
use responder::Responder;
use sweep::Plan;

/// Why the program does not end well, in one line.
#[derive(Debug)]
pub enum Stop {
    /// There is no report, or it is partial or not reliable.
    Failure(String),
    /// A condition of `--fail-if` holds.
    Threshold(String),
}

impl From<String> for Stop {
    fn from(why: String) -> Self {
        Self::Failure(why)
    }
}

/// Runs the command that was read from `words`, and prints the report.
///
/// # Errors
///
/// [`Stop`].
pub fn execute(command: Command, words: &[String]) -> Result<(), Stop> {
    let mut command = command.with_likeness(words)?;
    interrupt::listen().map_err(|error| format!("signals cannot be handled: {error}"))?;
    server::orphans::adopt().map_err(|error| format!("orphans cannot be adopted: {error}"))?;
    let is_ratio = matches!(command, Command::Compare(_));
    if let Some((_, output)) = command.options() {
        output.fail_if.iter().try_for_each(|it| it.check(is_ratio))?;
        export(output.prometheus)?;
    }
    let line = join(&without_passwords(words));
    match command {
        Command::Capacity(it) => end(&it.output, &Plan::of_capacity(&it)?.run(line)?, is_ratio),
        Command::Tune(it) => {
            let report = tune::run(&it, line)?;
            let saved = report.toml().map_or(Ok(()), |text| std::fs::write(&it.toml, text));
            end(&it.output, &report, is_ratio)?;
            Ok(saved.map_err(|error| format!("cannot write {}: {error}", it.toml.display()))?)
        }
        Command::Run(it) => end(&it.output, &compare::run(&it, line)?, is_ratio),
        Command::Compare(it) => match (&it.a, &it.b) {
            (Compared::File(old), Compared::File(new)) => {
                end(&it.output, &compare::files(old, new, line)?, is_ratio)
            }
            _ if it.has_knees() => end(&it.output, &Plan::of_knees(&it)?.run(line)?, is_ratio),
            _ => end(&it.output, &compare::targets(&it, line)?, is_ratio),
        },
        Command::Sweep(it) => end(&it.output, &Plan::of_sweep(&it)?.run(line)?, is_ratio),
        Command::Cluster(it) => end(&it.output, &load_cluster(&it, line)?, is_ratio),
        Command::Respond(it) => Ok(respond(&it)?),
        Command::Transport(it) => Ok(transport::run(&it)?),
        Command::Agent(it) => Ok(serve_as_agent(&it)?),
    }
}

/// Publishes a report, and judges it.
fn end(output: &OutputOptions, report: &impl Report, is_ratio: bool) -> Result<(), Stop> {
    publish(output, report).map_err(|error| format!("cannot write the report: {error}"))?;
    report.failure().map_or(Ok(()), Err)?;
    let figures = report.judged(is_ratio);
    for threshold in &output.fail_if {
        threshold.judge(&figures, is_ratio)?.map_or(Ok(()), |why| Err(Stop::Threshold(why)))?;
    }
    Ok(())
}

fn load_cluster(options: &ClusterOptions, command: String) -> Result<ClusterReport, String> {
    let workload = options.measure.workload.workload()?;
    // Before any node is started.
    options.faults().map_err(text)?;
    if !options.measure.agents.is_empty() {
        return Err("the nodes of `cluster` serve this machine only: leave out --agent".to_owned());
    }
    live::set_target("cluster");
    let outcome = cluster::run(options, &workload).map_err(text)?;
    let node_options: Vec<String> =
        options.node.iter().flat_map(|it| it.0.iter().cloned()).collect();
    Ok(ClusterReport {
        setting: Setting::observe(command, &workload, &options.measure, &[&outcome.target]),
        nodes: options.nodes,
        replicas: options.replica_count(),
        consistency: options.consistency.clone(),
        node_options: without_passwords(&node_options),
        target: outcome.target.to_string(),
        preparation: outcome.preparation,
        figures: Figures {
            offered_rate: options.measure.rate,
            ..Figures::new(&outcome.measurement)
        },
        events: outcome.events,
        effects: outcome.effects,
    })
}

fn export(address: Option<std::net::SocketAddr>) -> Result<(), String> {
    address
        .map_or(Ok(()), |it| live::serve(it).map_err(|error| format!("--prometheus {it}: {error}")))
}

fn serve_as_agent(options: &AgentOptions) -> Result<(), String> {
    export(options.prometheus)?;
    // An agent works without its output, too.
    target::agent::serve(options.listen, |address| {
        drop(report::print(&format!("listening at {address}\n")));
    })
}

/// Serves until a signal comes.
fn respond(options: &RespondOptions) -> Result<(), String> {
    let failed = |error: std::io::Error| format!("cannot serve at {}: {error}", options.listen);
    let responder = Responder::bind(options.listen, options.stall()).map_err(failed)?;
    let address = responder.address().map_err(failed)?;
    report::print(&format!("listening at {address}\n")).map_err(failed)?;
    responder.serve(interrupt::flag()).map_err(failed)
}

fn text(error: impl std::error::Error) -> String {
    error.to_string()
}
