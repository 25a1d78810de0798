//! What the subcommands of the `gridkv` binary share: flags, output, and connections to servers.

pub mod connection;
pub mod tls;

use std::io::Write as _;

use clap::{Arg, ArgAction, ArgMatches};

/// Returns the flag that selects the node of a subcommand.
pub fn node_flag() -> Arg {
    let help = "the node's client address or unix:PATH; use tls://ADDR for TLS, or USER@ADDR with \
                GRIDKV_PASSWORD set";
    flag("node", "ADDR", help).aliases(["to", "from", "listen"]).default_value("127.0.0.1:7379")
}

/// Defines a flag that takes a value.
pub fn flag(name: &'static str, value: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).value_name(value).help(help)
}

/// Defines a flag that takes no value.
pub fn switch(name: &'static str, help: &'static str) -> Arg {
    Arg::new(name).long(name).action(ArgAction::SetTrue).help(help)
}

/// Returns the value of a flag, if it has one.
pub fn optional<'a>(matches: &'a ArgMatches, name: &str) -> Option<&'a str> {
    matches.get_one::<String>(name).map(String::as_str)
}

/// Returns the value of a flag that is required or has a default. Panics for any other flag that is
/// absent.
pub fn required<'a>(matches: &'a ArgMatches, name: &str) -> &'a str {
    optional(matches, name).expect("clap enforces required arguments")
}

/// Prints one line to standard output. Errors are ignored, because they mean that the reader has
/// gone away.
pub fn print_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Formats a size like `1.5MiB`.
pub fn format_bytes(bytes: u64) -> String {
    bytesize::ByteSize::b(bytes).display().iec().to_string().replace(' ', "")
}
