//! The `networks` binary: measures the cost of each consistency level under packet delay and loss.

#![forbid(unsafe_code)]

use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, Command, value_parser};
use gridkv_tests::network::costs::{Options, run};
use gridkv_tests::process::{eprint_line, interrupt_flag, print_line};

fn main() -> ExitCode {
    let matches = command().get_matches();
    let text = |name| matches.get_one::<String>(name).cloned().unwrap_or_default();
    let number = |name| *matches.get_one::<u64>(name).expect("the flag has a default");
    let options = Options {
        duration: Duration::from_secs(number("seconds")),
        seed: number("seed"),
        transport: text("transport"),
        only: text("only"),
    };
    print_line(&format!("{}: {options:?}\n", gridkv_tests::program::path().display()));
    match run(&options, &interrupt_flag(), print_line) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            eprint_line(&format!("FAILED: {failure}"));
            ExitCode::FAILURE
        }
    }
}

fn command() -> Command {
    let option = |name: &'static str, value: &'static str, help: &'static str| {
        Arg::new(name).long(name).value_name(value).help(help)
    };
    let seconds = option("seconds", "N", "duration per network profile").default_value("30");
    let seed = option("seed", "N", "random seed for packet delay and loss").default_value("1");
    Command::new("networks")
        .about("Measures GET, SET and INCR at each level on bad networks. Needs root and iproute2.")
        .arg(seconds.value_parser(value_parser!(u64).range(1..)))
        .arg(seed.value_parser(value_parser!(u64)))
        .arg(option("transport", "NAME", "tcp or quic").default_value("tcp"))
        .arg(option("only", "TEXT", "measure only the network profiles whose names contain TEXT"))
}
