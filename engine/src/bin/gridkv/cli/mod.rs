//! The subcommands of the `gridkv` binary, other than `node`. `config` and `doctor` take the
//! options of a node and are dispatched by `main`; all others are dispatched by [`run`].
//!
//! Each reports an error in one line that includes the remedy, and exits with a status that scripts
//! can distinguish.

mod admin;
pub(crate) mod backup;
mod check;
mod client;
pub(crate) mod config;
pub(crate) mod doctor;
mod generated;
mod keygen;
mod members;
pub(crate) mod redis_options;
mod status;

use std::process::ExitCode;

use clap::{ArgMatches, Command};
use gridkv::config::Config;
use gridkv_core::error::error_chain;
use gridkv_tools::cli::{
    connection, flag, format_bytes, node_flag, optional, print_line, required, switch, tls,
};
use gridkv_tools::migration;

/// Returns the clap definitions of the subcommands.
pub(crate) fn commands() -> impl Iterator<Item = Command> {
    let data = [check::command(), backup::snapshot::command(), backup::snapshots::command()];
    let restores = [backup::plan::command(), backup::restore::command()];
    let redis =
        [migration::import::command(), migration::verify::command(), migration::export::command()];
    let cluster = [client::command(), status::command(), keygen::command()];
    let others = members::commands().into_iter().chain(generated::commands());
    data.into_iter().chain(restores).chain(redis).chain(cluster).chain(others).map(tls::with_flags)
}

/// Runs the subcommand `name`, or returns `None` if it is not defined here. `root_command` builds
/// the definition of the entire command line.
pub(crate) fn run(
    name: &str,
    matches: &ArgMatches,
    root_command: fn() -> Command,
) -> Option<ExitCode> {
    if let Err(error) = tls::configure(matches) {
        return Some(crate::fail(&error));
    }
    migration::set_machine_memory(Config::machine_memory());
    let result = match name {
        "check" => return Some(check::run(matches)),
        "cli" => return Some(client::run(matches).unwrap_or_else(|error| crate::fail(&error))),
        "status" => return Some(status::run(matches)),
        "snapshot" => backup::snapshot::run(matches),
        "snapshots" => backup::snapshots::run(matches),
        "plan" => backup::plan::run(matches),
        "restore" => backup::restore::run(matches),
        "import" => migration::import::run(matches),
        "verify" => migration::verify::run(matches),
        "export" => migration::export::run(matches),
        "keygen" => keygen::run(matches),
        "completions" | "man" => generated::run(name, matches, root_command()),
        "drain" | "leave" | "remove" | "revoke" | "cancel" | "replicas" | "leaders" | "repair"
        | "recover" => members::run(name, matches),
        _ => return None,
    };
    Some(result.map_or_else(|error| crate::fail(&error), |()| ExitCode::SUCCESS))
}
