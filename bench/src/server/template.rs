//! Command lines and targets with placeholders.
//!
//! A placeholder is a name in braces, as in `--port {port}`. Other text in braces is left
//! unchanged. A command line is first split into arguments by shell quoting rules, without running
//! a shell. Placeholders are substituted afterwards, so their values are never split.

use std::collections::BTreeSet;
use std::str::FromStr;

use super::{Bindings, Error};
use crate::options::{TargetName, mask_argument_passwords, mask_url_passwords};

/// A command line with placeholders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandTemplate {
    argv: Vec<String>,
}

impl CommandTemplate {
    /// Creates a template from its arguments, the first of which is the executable.
    pub fn new(argv: Vec<String>) -> Self {
        assert!(!argv.is_empty());
        Self { argv }
    }

    /// Returns the arguments, starting with the executable.
    pub fn argv(&self) -> &[String] {
        &self.argv
    }

    /// Returns the file name of the executable, skipping wrappers such as `env` and `taskset`.
    pub fn program(&self) -> &str {
        let is_wrapper = |word: &str| {
            ["env", "nice", "numactl", "taskset"].contains(&word)
                || word.contains('=')
                || word.starts_with(|it: char| it == '-' || it.is_ascii_digit())
        };
        let word = self.argv.iter().find(|it| !is_wrapper(it)).unwrap_or(&self.argv[0]);
        word.rsplit('/').next().unwrap_or(word)
    }

    pub(super) fn placeholders(&self) -> BTreeSet<String> {
        self.argv.iter().flat_map(|it| placeholders(it)).collect()
    }

    /// Returns the arguments with all placeholders substituted. Fails if one is not in `values`.
    pub(super) fn substitute(&self, values: &Bindings) -> Result<Vec<String>, Error> {
        self.argv.iter().map(|it| substitute(it, values)).collect()
    }
}

impl FromStr for CommandTemplate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let argv = shlex::split(text).ok_or("unterminated quote")?;
        if argv.first().is_none_or(String::is_empty) {
            return Err("the command line must start with an executable".to_owned());
        }
        Ok(Self { argv })
    }
}

/// A target that may contain placeholders.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TargetTemplate {
    /// The RESP server that the first command starts.
    Auto,
    /// A target without placeholders.
    Fixed(TargetName),
    /// A string that is parsed as a target after placeholder substitution.
    Pattern(String),
}

impl TargetTemplate {
    /// The text of [`Self::Auto`].
    pub const AUTO: &str = "resp://127.0.0.1:{port}";

    pub(super) fn placeholders(&self) -> BTreeSet<String> {
        match self {
            Self::Auto => placeholders(Self::AUTO),
            Self::Fixed(_) => BTreeSet::new(),
            Self::Pattern(pattern) => placeholders(pattern),
        }
    }

    /// Fails if a placeholder is not in `values` or the result is not a valid target.
    pub(super) fn substitute(&self, values: &Bindings) -> Result<TargetName, Error> {
        let text = match self {
            Self::Auto => substitute(Self::AUTO, values)?,
            Self::Fixed(target) => return Ok(target.clone()),
            Self::Pattern(pattern) => substitute(pattern, values)?,
        };
        text.parse().map_err(|reason| Error::Target { text: mask_url_passwords(&text), reason })
    }
}

impl FromStr for TargetTemplate {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == "auto" {
            Ok(Self::Auto)
        } else if placeholders(text).is_empty() {
            text.parse().map(Self::Fixed)
        } else {
            Ok(Self::Pattern(text.to_owned()))
        }
    }
}

enum Segment<'a> {
    Literal(&'a str),
    Placeholder(&'a str),
}

fn segments(mut text: &str) -> Vec<Segment<'_>> {
    let is_name = |name: &str| {
        name.starts_with(|it: char| it.is_ascii_alphabetic())
            && name.chars().all(|it| it.is_ascii_alphanumeric() || "-_".contains(it))
    };
    let mut segments = Vec::new();
    let mut from = 0;
    while let Some(open) = text[from..].find('{').map(|it| it + from) {
        if let Some((name, rest)) = text[open + 1..].split_once('}')
            && is_name(name)
        {
            segments.push(Segment::Literal(&text[..open]));
            segments.push(Segment::Placeholder(name));
            text = rest;
            from = 0;
        } else {
            from = open + 1;
        }
    }
    segments.push(Segment::Literal(text));
    segments
}

fn placeholders(text: &str) -> BTreeSet<String> {
    let names = segments(text).into_iter().filter_map(|segment| match segment {
        Segment::Placeholder(name) => Some(name.to_owned()),
        Segment::Literal(_) => None,
    });
    names.collect()
}

fn substitute(text: &str, values: &Bindings) -> Result<String, Error> {
    let mut filled = String::with_capacity(text.len());
    for segment in segments(text) {
        filled.push_str(match segment {
            Segment::Literal(text) => text,
            Segment::Placeholder(name) => values.get(name).ok_or_else(|| Error::Placeholder {
                text: mask_argument_passwords(&[text.to_owned()]).concat(),
                name: name.to_owned(),
                known: known_placeholders(values),
            })?,
        });
    }
    Ok(filled)
}

/// Lists the built-in placeholders and those in `values`, for error messages.
fn known_placeholders(values: &Bindings) -> String {
    let built_in = ["port", "port2", "port3", "dir", "dir2"].map(|it| format!("{{{it}}}"));
    let others = values.keys().map(|it| format!("{{{it}}}")).filter(|it| !built_in.contains(it));
    let names: Vec<String> = built_in.iter().cloned().chain(others).collect();
    format!("{} and so on", names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn values() -> Bindings {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        [pair("port", "7000"), pair("dir", "/a b"), pair("io-threads", "4")].into()
    }

    #[test]
    fn arguments_are_split_before_substitution() {
        let command: CommandTemplate =
            "server --port {port} --save \"\" 'a b'{dir}/x --t={io-threads}".parse().unwrap();
        let expected = ["server", "--port", "7000", "--save", "", "a b/a b/x", "--t=4"];
        assert_eq!(command.substitute(&values()).unwrap(), expected);
        let names: Vec<String> = command.placeholders().into_iter().collect();
        assert_eq!(names, ["dir", "io-threads", "port"]);
    }

    #[test]
    fn braces_without_a_name_are_literal() {
        for text in ["{}", "{a b}", "{\"a\": {port2", "}{", "{1}", "{{"] {
            let command: CommandTemplate = format!("x '{text}'").parse().unwrap();
            assert_eq!(command.substitute(&values()).unwrap(), ["x", text]);
        }
        let command: CommandTemplate = "x '{ {port}}'".parse().unwrap();
        assert_eq!(command.substitute(&values()).unwrap(), ["x", "{ 7000}"]);
    }

    #[test]
    fn unknown_placeholder_error_lists_known_ones() {
        let command: CommandTemplate = "x --p={prot}".parse().unwrap();
        assert_eq!(
            command.substitute(&values()).unwrap_err().to_string(),
            "`--p={prot}` has the unknown placeholder {prot}; expected {port}, {port2}, {port3}, \
             {dir}, {dir2}, {io-threads} and so on"
        );
    }

    #[test]
    fn malformed_command_lines_are_rejected() {
        for text in ["", "  ", "x 'y", "'' x", "# nothing"] {
            assert!(text.parse::<CommandTemplate>().is_err(), "{text}");
        }
    }

    #[test]
    fn target_may_have_placeholders() {
        let target = |text: &str| text.parse::<TargetTemplate>().unwrap().substitute(&values());
        let resp = |address: &str| TargetName::Remote(format!("resp://{address}"));
        assert_eq!(target("auto").unwrap(), resp("127.0.0.1:7000"));
        assert_eq!(target("resp://h:{port}?wait=1").unwrap(), resp("h:7000?wait=1"));
        assert_eq!(target("in-core").unwrap(), TargetName::InCore);
        assert!(target("rsp://h:{port}").is_err());
        assert!("nonsense".parse::<TargetTemplate>().is_err());
    }
}
