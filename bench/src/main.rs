//! The `gridkv-bench` binary.

#![forbid(unsafe_code)]

use std::process::ExitCode;

use clap::Parser;
use clap::error::ErrorKind;
use gridkv_bench::options::{Cli, usage_error_line};
use gridkv_bench::{ExitError, execute, report};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The usual exit status for an invalid command line.
const USAGE_STATUS: u8 = 2;

/// The exit status when the measurement succeeded but a `--fail-if` condition holds.
const THRESHOLD_STATUS: u8 = 3;

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return report_usage(&error),
    };
    let argv: Vec<String> =
        std::env::args_os().map(|it| it.to_string_lossy().into_owned()).collect();
    let (reason, status) = match execute(cli.command, &argv) {
        Ok(()) => return ExitCode::SUCCESS,
        Err(ExitError::Failure(reason)) => (reason, ExitCode::FAILURE),
        Err(ExitError::Threshold(reason)) => (reason, ExitCode::from(THRESHOLD_STATUS)),
    };
    report::print_failure(&reason);
    status
}

/// Prints help if it was requested, and otherwise the usage error on one line.
fn report_usage(error: &clap::Error) -> ExitCode {
    let help_kinds = [
        ErrorKind::DisplayHelp,
        ErrorKind::DisplayVersion,
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand,
    ];
    if help_kinds.contains(&error.kind()) {
        // The error cannot be reported if standard output is closed.
        let _ = error.print();
        return ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(USAGE_STATUS));
    }
    report::print_failure(&usage_error_line(error));
    ExitCode::from(USAGE_STATUS)
}
