//! `gridkv completions SHELL` and `gridkv man`: files for packages, generated from the command line.

use std::io::Write;
use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command, value_parser};
use clap_complete::Shell;

/// The last section of the manual page.
const MANUAL_END: &str = "\
A cache: gridkv --storage cache --max-memory 4GiB

A further node of a cluster: gridkv --cluster 10.0.0.2:7380 --join 10.0.0.1:7380

The package's service reads /etc/gridkv/gridkv.toml, and keeps its data in /var/lib/gridkv. The chapters of the manual \
are in /usr/share/doc/gridkv.

A node ends with status 0 after SIGTERM, and with 1 when it cannot start or has failed.";

pub(super) fn commands() -> impl Iterator<Item = Command> {
    let shell = Arg::new("shell").required(true).value_name("SHELL");
    let completions = Command::new("completions")
        .about("prints a completion script for a shell")
        .arg(shell.value_parser(value_parser!(Shell)).help("which shell"));
    let man = Command::new("man").about("prints the manual page (roff)").arg(
        Arg::new("directory")
            .value_name("DIR")
            .help("writes it there instead, with a page for each subcommand"),
    );
    [completions, man].into_iter()
}

pub(super) fn run(name: &str, matches: &ArgMatches, mut whole: Command) -> ExitCode {
    let mut out = Vec::new();
    if name == "man" {
        let whole = whole.disable_help_subcommand(true).after_long_help(MANUAL_END);
        if let Some(directory) = matches.get_one::<String>("directory") {
            return match clap_mangen::generate_to(whole, directory) {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => crate::fail(&format!("{directory}: {error}")),
            };
        }
        clap_mangen::Man::new(whole).render(&mut out).expect("memory takes it");
    } else {
        let shell = matches.get_one::<Shell>("shell").expect("clap has asked for it");
        clap_complete::generate(*shell, &mut whole, "gridkv", &mut out);
    }
    // An error means that nobody reads it.
    let _ = std::io::stdout().write_all(&out);
    ExitCode::SUCCESS
}
