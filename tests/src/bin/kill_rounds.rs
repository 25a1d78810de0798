//! The `kill_rounds` binary: repeatedly kills a node while clients write, and checks after each
//! restart that no acknowledged write was lost.

#![forbid(unsafe_code)]

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command, value_parser};
use gridkv_tests::durability::rounds::{Options, Summary, arguments, directory, run};
use gridkv_tests::process::{eprint_line, print_line};

fn main() -> ExitCode {
    let matches = command().get_matches();
    let is_temporary = !matches.contains_id("data");
    let options = options(&matches);
    print_line(&format!("seed {}, data in {}", options.seed, options.data.display()));
    match run(&options, &mut print_line) {
        Ok(summary) => {
            print_line(&format_summary(&summary));
            if is_temporary {
                // A leftover directory is harmless.
                let _ = std::fs::remove_dir_all(&options.data);
            }
            ExitCode::SUCCESS
        }
        Err(failure) => {
            eprint_line(&format!("FAILED: {failure}\nseed {}", options.seed));
            eprint_line(&format!("the directory is kept: {}", options.data.display()));
            ExitCode::FAILURE
        }
    }
}

fn command() -> Command {
    let number = |name: &'static str, help: &'static str| {
        Arg::new(name).long(name).value_name("N").help(help)
    };
    let path = |name: &'static str, value: &'static str, help: &'static str| {
        let parser = value_parser!(PathBuf);
        Arg::new(name).long(name).value_name(value).value_parser(parser).help(help)
    };
    let rounds = number("rounds", "number of times to stop the node").default_value("50");
    let clients = number("clients", "number of writing clients").default_value("4");
    let cores = number("cores", "number of cores for the node").default_value("1");
    let storage = Arg::new("storage").long("storage").value_name("NAME").default_value("file");
    let storage = storage.help("storage backend of the node");
    let program_help = "path of the gridkv binary [default: built from this workspace]";
    Command::new("kill_rounds")
        .about("Kills a node at random times under load and checks for lost writes.")
        .arg(rounds.value_parser(value_parser!(u32).range(1..)))
        .arg(clients.value_parser(value_parser!(u16).range(1..=256)))
        .arg(cores.value_parser(value_parser!(u16).range(1..)))
        .arg(storage)
        .arg(number("seed", "random seed for the workload").value_parser(value_parser!(u64)))
        .arg(path("program", "PATH", program_help))
        .arg(path("data", "DIR", "a new or empty directory [default: a temporary one]"))
}

fn options(matches: &ArgMatches) -> Options {
    let cores = *matches.get_one::<u16>("cores").expect("the flag has a default");
    let storage = matches.get_one::<String>("storage").expect("the flag has a default");
    Options {
        round_count: *matches.get_one("rounds").expect("the flag has a default"),
        seed: matches.get_one("seed").copied().unwrap_or_else(|| fastrand::u64(..)),
        program: matches.get_one("program").cloned(),
        arguments: arguments(storage, usize::from(cores)),
        data: matches.get_one("data").cloned().unwrap_or_else(directory),
        client_count: *matches.get_one("clients").expect("the flag has a default"),
    }
}

fn format_summary(summary: &Summary) -> String {
    let Summary { round_count, kill_count, acknowledged_count, unanswered_count, .. } = summary;
    format!(
        "{round_count} rounds, {kill_count} kills: {acknowledged_count} writes acknowledged, none \
         lost; {unanswered_count} unacknowledged, none torn; {} keys verified; longest \
         start {:.1?}",
        summary.verified_count, summary.recovery_max,
    )
}
