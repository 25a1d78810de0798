//! `gridkv config`: shows the effective configuration, checks it, and prints a template.

use std::fmt::Write as _;
use std::process::ExitCode;

use clap::{Arg, ArgAction, ArgMatches, Command};
use gridkv::{Config, OPTIONS};

use super::say;

/// Adds the subcommand's own flags to a command that has all options.
pub(crate) fn command(command: Command) -> Command {
    let flag = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
    command
        .about("prints the effective configuration")
        .arg(flag("check").help("only says whether it is right (ends with 1 if it is not)"))
        .arg(flag("init").help("prints a file with all options, their defaults and what they do"))
}

/// Runs the subcommand. The configuration was read, and is valid.
pub(crate) fn run(config: &Config, matches: &ArgMatches) -> ExitCode {
    if matches.get_flag("check") {
        if let Err(error) = config.check_files() {
            return crate::fail(&super::describe(&error));
        }
        let file = config.file.as_ref();
        say(&format!(
            "{}: ok",
            file.map_or_else(|| "configuration".into(), |file| file.to_string_lossy())
        ));
    } else if matches.get_flag("init") {
        say(template().trim_end());
    } else {
        say(config.to_string().trim_end());
    }
    ExitCode::SUCCESS
}

/// All options, group by group, each commented out.
fn template() -> String {
    let mut out = "# Options of a gridkv node. What is commented out is the default.\n".to_owned();
    let mut groups: Vec<&str> = Vec::new();
    for option in OPTIONS {
        if !groups.contains(&option.group()) {
            groups.push(option.group());
        }
    }
    for group in groups {
        // Writing into a string does not fail.
        let _ = writeln!(out, "\n# {group}");
        for option in OPTIONS.iter().filter(|option| option.group() == group) {
            let _ = writeln!(out, "\n# {}: {}", option.value, option.help);
            let _ = writeln!(out, "# {} = {:?}", option.name, option.default);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The file to begin with says the defaults when it is read.
    #[test]
    fn sample_file_gives_the_defaults() {
        let template = template();
        // All options at once, with each line that sets one uncommented.
        let is_option = |line: &&str| {
            let name = line.trim_start_matches("# ").split(" = ").next().unwrap_or_default();
            line.contains(" = ") && OPTIONS.iter().any(|option| option.name == name)
        };
        let options: Vec<&str> = template.lines().filter(is_option).collect();
        assert_eq!(options.len(), OPTIONS.len());
        let text: String = options.iter().map(|line| format!("{}\n", &line[2..])).collect();
        let mut config = Config::default();
        config.set_from_toml(&text, "template").unwrap();
        assert_eq!(config.to_string(), Config::default().to_string());
        assert_eq!(template.parse::<toml::Table>().unwrap().len(), 0);
    }
}
