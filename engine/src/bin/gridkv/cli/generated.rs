//! `gridkv completions SHELL` and `gridkv man`: files for packaging, generated from the
//! command-line definition.

use std::io::Write;

use clap::{Arg, ArgMatches, Command, value_parser};
use clap_complete::Shell;

const MANUAL_EPILOGUE: &str = "\
Run a cache: gridkv --storage cache --max-memory 4GiB

Add a node to a cluster: gridkv --cluster 10.0.0.2:7380 --join 10.0.0.1:7380

The packaged service reads /etc/gridkv/gridkv.toml and stores its data in /var/lib/gridkv. The \
manual's chapters are in /usr/share/doc/gridkv.

A node exits with status 0 after SIGTERM, and with status 1 if it cannot start or fails.";

pub(super) fn commands() -> [Command; 2] {
    let shell = Arg::new("shell").required(true).value_name("SHELL");
    let completions = Command::new("completions")
        .about("prints a completion script for a shell")
        .arg(shell.value_parser(value_parser!(Shell)).help("the target shell"));
    let help = "writes the page to this directory instead, with one page per subcommand";
    let directory = Arg::new("directory").value_name("DIR").help(help);
    let man = Command::new("man").about("prints the manual page (roff)").arg(directory);
    [completions, man]
}

pub(super) fn run(name: &str, matches: &ArgMatches, mut root: Command) -> Result<(), String> {
    let mut out = Vec::new();
    if name == "man" {
        let root = root.disable_help_subcommand(true).after_long_help(MANUAL_EPILOGUE);
        if let Some(directory) = matches.get_one::<String>("directory") {
            return clap_mangen::generate_to(root, directory)
                .map_err(|error| format!("{directory}: {error}"));
        }
        clap_mangen::Man::new(root).render(&mut out).expect("writing to a Vec cannot fail");
    } else {
        let shell = matches.get_one::<Shell>("shell").expect("clap enforces required arguments");
        clap_complete::generate(*shell, &mut root, "gridkv", &mut out);
    }
    // Ignore errors: they mean that the reader has gone away.
    let _ = std::io::stdout().write_all(&out);
    Ok(())
}
