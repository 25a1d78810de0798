//! `gridkv config`: shows the effective configuration, checks it, and prints a template.

use std::fmt::Write as _;
use std::process::ExitCode;

use clap::{ArgMatches, Command};
use gridkv::config::{Config, OPTIONS};

use super::{print_line, switch};

/// Adds the subcommand's flags to a command that already has all configuration options.
pub(crate) fn command(command: Command) -> Command {
    let init = "prints a configuration file with every option, its default and its description";
    command
        .about("prints the effective configuration")
        .arg(switch("check", "only validates the configuration (exit status 1 if it is invalid)"))
        .arg(switch("init", init))
}

/// Runs the subcommand. The configuration has already been read and validated.
pub(crate) fn run(config: &Config, matches: &ArgMatches) -> ExitCode {
    if matches.get_flag("check") {
        if let Err(error) = config.check_backend().and_then(|()| config.check_files()) {
            return crate::fail(&super::error_chain(&error));
        }
        let file = config.file.as_ref().map(|file| file.to_string_lossy());
        print_line(&format!("{}: ok", file.as_deref().unwrap_or("configuration")));
    } else if matches.get_flag("init") {
        print_line(template().trim_end());
    } else {
        print_line(config.to_string().trim_end());
    }
    ExitCode::SUCCESS
}

/// Returns a configuration file with every option commented out, ordered by group.
fn template() -> String {
    let mut out =
        "# GridKV node configuration. Commented-out values are the defaults.\n".to_owned();
    let mut groups: Vec<&str> = Vec::new();
    for option in OPTIONS {
        if !groups.contains(&option.group()) {
            groups.push(option.group());
        }
    }
    for group in groups {
        // Writing to a `String` cannot fail.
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

    #[test]
    fn template_yields_the_defaults() {
        let template = template();
        // Uncomment every line that sets an option.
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
