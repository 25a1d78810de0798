//! ACL rules. A rule is either a single word or a selector, which is a list of rules in
//! parentheses.

use std::fmt;

use gridkv_cluster::model::token::database::{Database, name_of};

use super::denied::{Denial, Reason};
use super::{PasswordDigest, User, password_digest};
use crate::exec::key_use::{KeyUse, is_anchor};
use crate::exec::{Command, Flag, integer};
use crate::glob;
use crate::pubsub::TopicKind;

/// The commands that rules can name.
#[derive(Debug)]
pub struct RuleNames {
    /// The command table. Only its rows may be passed to [`User::check`].
    pub commands: &'static [Command],
    /// Returns true for a command or category that exists only in Redis or Valkey.
    pub is_unsupported: fn(&str) -> bool,
}

impl RuleNames {
    /// Returns the commands that `name` denotes: a command and its subcommands, or a category.
    /// Takes linear time in the size of the table.
    pub fn matching(&self, name: &str) -> Vec<&'static Command> {
        let subcommand_prefix = format!("{name}|");
        let is_selected = |command: &&Command| match name.strip_prefix('@') {
            Some(_) => command.acl_categories().contains(&name),
            None => command.name == name || command.name.starts_with(&subcommand_prefix),
        };
        self.commands.iter().filter(is_selected).collect()
    }
}

/// A pattern for keys that a user may read or write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyRule {
    pattern: String,
    may_read: bool,
    may_write: bool,
}

impl KeyRule {
    pub(crate) fn all() -> Self {
        Self { pattern: "*".to_owned(), may_read: true, may_write: true }
    }

    /// Parses `~pattern`, optionally preceded by `%R`, `%W` or `%RW`.
    fn parse(rule: &str) -> Option<Self> {
        let (access, pattern) = rule.split_once('~')?;
        let (may_read, may_write) = match access.to_ascii_uppercase().as_str() {
            "" | "%RW" | "%WR" => (true, true),
            "%R" => (true, false),
            "%W" => (false, true),
            _ => return None,
        };
        (!pattern.is_empty()).then(|| Self { pattern: pattern.to_owned(), may_read, may_write })
    }

    pub(crate) fn is_all(&self) -> bool {
        *self == Self::all()
    }

    pub(crate) fn reads_all(&self) -> bool {
        self.may_read && self.pattern == "*"
    }

    pub(crate) fn allows(&self, key: &[u8], KeyUse { reads, writes, .. }: KeyUse) -> bool {
        let is_access_allowed = (self.may_read || !reads) && (self.may_write || !writes);
        is_access_allowed && glob::matches(self.pattern.as_bytes(), name_of(key))
    }
}

impl fmt::Display for KeyRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.may_read, self.may_write) {
            (true, false) => f.write_str("%R")?,
            (false, _) => f.write_str("%W")?,
            (true, true) => {}
        }
        write!(f, "~{}", self.pattern)
    }
}

/// The commands that a user may send.
#[derive(Clone, Debug)]
pub(crate) struct CommandRules {
    /// The command table, once a rule has named a part of it.
    table: &'static [Command],
    /// Indexed by position in `table`.
    allowed: Vec<bool>,
    /// Applies while `allowed` is empty.
    allows_all: bool,
    /// The rules that produced `allowed`, starting with the last `+@all` or `-@all`.
    rules: Vec<String>,
}

impl CommandRules {
    pub(crate) fn none() -> Self {
        Self { table: &[], allowed: Vec::new(), allows_all: false, rules: vec!["-@all".to_owned()] }
    }

    pub(crate) fn all() -> Self {
        Self { table: &[], allowed: Vec::new(), allows_all: true, rules: vec!["+@all".to_owned()] }
    }

    #[inline]
    pub(crate) fn is_all(&self) -> bool {
        self.rules.len() == 1 && self.rules[0] == "+@all"
    }

    pub(crate) fn allows(&self, command: &Command) -> bool {
        if self.allowed.is_empty() { self.allows_all } else { self.allowed[self.index_of(command)] }
    }

    fn index_of(&self, command: &Command) -> usize {
        (std::ptr::from_ref(command).addr() - self.table.as_ptr().addr()) / size_of::<Command>()
    }

    /// Returns true if `SELECT` is allowed for the database with this number.
    pub(crate) fn allows_database(&self, number: &[u8]) -> bool {
        let select = self.table.binary_search_by_key(&"select", |command| command.name);
        select.map_or(self.allows_all, |index| self.allowed[index]) || self.names_database(number)
    }

    /// Returns true if there is a rule such as `+select|3` for this number.
    fn names_database(&self, number: &[u8]) -> bool {
        let mut numbers = self.rules.iter().filter_map(|rule| rule.strip_prefix("+select|"));
        numbers.any(|it| it.as_bytes() == number)
    }

    /// Returns true for a `SELECT` that a rule such as `+select|3` allows.
    fn allows_select(&self, command: &Command, args: &[&[u8]]) -> bool {
        command.has(Flag::Selects) && args.get(1).is_some_and(|it| self.names_database(it))
    }

    /// Allows or denies the command or `@category` called `name`.
    fn apply(&mut self, is_allowed: bool, name: &str, names: &RuleNames) -> Result<(), String> {
        let name = name.to_ascii_lowercase();
        if name == "@all" {
            *self = if is_allowed { Self::all() } else { Self::none() };
            return Ok(());
        }
        let selected = names.matching(&name);
        let number = name.strip_prefix("select|").filter(|_| is_allowed);
        let is_database =
            number.is_some_and(|it| integer(it.as_bytes()).ok().and_then(Database::new).is_some());
        if selected.is_empty() && !is_database && !(names.is_unsupported)(&name) {
            return Err("Unknown command or category name in ACL".to_owned());
        }
        self.table = names.commands;
        self.allowed.resize(self.table.len(), self.allows_all);
        for command in selected {
            let index = self.index_of(command);
            self.allowed[index] = is_allowed;
            if command.has(Flag::Selects) {
                self.rules.retain(|rule| !rule.starts_with("+select|"));
            }
        }
        // Replaces earlier rules for the same name.
        self.rules.retain(|rule| rule[1..] != name);
        self.rules.push(format!("{}{name}", if is_allowed { '+' } else { '-' }));
        Ok(())
    }
}

impl fmt::Display for CommandRules {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.rules.join(" "))
    }
}

/// Returns true if `text` contains a NUL or a byte that separates words in an ACL file.
pub fn has_whitespace(text: &str) -> bool {
    text.bytes().any(|byte| byte == 0 || byte == 0x0b || byte.is_ascii_whitespace())
}

/// Parses the text after the prefix of a password rule: a plain password after `>` or `<`, and
/// otherwise its digest as 64 lowercase hexadecimal digits.
fn parse_password(prefix: char, text: &str) -> Result<PasswordDigest, String> {
    if matches!(prefix, '>' | '<') {
        return Ok(password_digest(text.as_bytes()));
    }
    if text.len() != 64 || !text.bytes().all(|it| matches!(it, b'0'..=b'9' | b'a'..=b'f')) {
        let message = "The provided password hash must be exactly 64 characters and contain only \
                       lowercase hexadecimal characters";
        return Err(message.to_owned());
    }
    let byte = |index: usize| u8::from_str_radix(&text[2 * index..][..2], 16);
    Ok(std::array::from_fn(|index| byte(index).expect("the digits are hexadecimal")))
}

fn syntax_error() -> String {
    "Syntax error".to_owned()
}

/// Splits a rule into its first character and the remainder.
fn split_prefix(rule: &str) -> Result<(char, &str), String> {
    let mut characters = rule.chars();
    Ok((characters.next().ok_or_else(syntax_error)?, characters.as_str()))
}

/// Joins the words of each selector into one rule.
pub fn join_selectors<'w>(mut words: impl Iterator<Item = &'w str>) -> Result<Vec<String>, String> {
    let mut rules = Vec::new();
    while let Some(first) = words.next() {
        let unmatched = || format!("Unmatched parenthesis in acl selector starting at '{first}'.");
        let mut rule = first.to_owned();
        while rule.starts_with('(') && !rule.ends_with(')') {
            rule.extend([" ", words.next().ok_or_else(unmatched)?]);
        }
        rules.push(rule);
    }
    Ok(rules)
}

/// A set of commands and the keys and channels they may access. A single selector must allow the
/// entire request.
#[derive(Clone, Debug)]
pub struct Selector {
    pub(crate) commands: CommandRules,
    pub(crate) keys: Vec<KeyRule>,
    /// Channel patterns. A single `*` allows all channels.
    pub(crate) channels: Vec<String>,
}

impl Default for Selector {
    fn default() -> Self {
        Self { commands: CommandRules::none(), keys: Vec::new(), channels: Vec::new() }
    }
}

impl Selector {
    pub(crate) fn check(&self, command: &Command, args: &[&[u8]]) -> Result<(), Denial> {
        if !self.commands.allows(command)
            && !self.commands.allows_select(command, args)
            && !command.has(Flag::NoAuth)
        {
            return Err(Denial::new(Reason::Command, command.name.as_bytes()));
        }
        for (key, key_use) in command.key_uses(args).filter(|(key, _)| !is_anchor(key)) {
            if !self.keys.iter().any(|rule| rule.allows(key, key_use)) {
                return Err(Denial::new(Reason::Key, name_of(key)));
            }
        }
        let (kind, names) = command.channels(args);
        let denied = names.iter().find(|name| !self.allows_channel(kind, name));
        denied.map_or(Ok(()), |name| Err(Denial::new(Reason::Channel, name)))
    }

    pub(crate) fn has_all_channels(&self) -> bool {
        self.channels == ["*"]
    }

    /// Returns true if the channel is allowed. A pattern subscription must equal a rule literally.
    pub(crate) fn allows_channel(&self, kind: TopicKind, name: &[u8]) -> bool {
        let allows = |rule: &[u8]| {
            if kind == TopicKind::Pattern { rule == name } else { glob::matches(rule, name) }
        };
        self.has_all_channels() || self.channels.iter().any(|rule| allows(rule.as_bytes()))
    }

    /// Returns the channel patterns in the format of `ACL GETUSER`.
    pub fn channel_rules(&self) -> String {
        self.channels.iter().map(|rule| format!("&{rule}")).collect::<Vec<_>>().join(" ")
    }

    /// Returns the command rules in the format of `ACL GETUSER`.
    pub fn command_rules(&self) -> String {
        self.commands.to_string()
    }

    /// Returns the key patterns in the format of `ACL GETUSER`.
    pub fn key_rules(&self) -> String {
        self.keys.iter().map(ToString::to_string).collect::<Vec<_>>().join(" ")
    }

    /// Returns the commands and categories in the rules that exist only in Redis or Valkey.
    pub fn unsupported_names(&self, names: &RuleNames) -> impl Iterator<Item = &str> {
        self.commands
            .rules
            .iter()
            .map(|rule| &rule[1..])
            .filter(|name| (names.is_unsupported)(name))
    }

    fn apply(&mut self, rule: &str, names: &RuleNames) -> Result<(), String> {
        match rule.to_ascii_lowercase().as_str() {
            "allkeys" => self.keys = vec![KeyRule::all()],
            "resetkeys" => self.keys.clear(),
            "allcommands" => self.commands = CommandRules::all(),
            "nocommands" => self.commands = CommandRules::none(),
            "allchannels" | "&*" => self.channels = vec!["*".to_owned()],
            "resetchannels" => self.channels.clear(),
            // There are no rules for single databases.
            "alldbs" => {}
            _ => return self.apply_prefixed(rule, names),
        }
        Ok(())
    }

    /// Applies a command, key or channel rule, which starts with `+`, `-`, `~`, `%` or `&`.
    fn apply_prefixed(&mut self, rule: &str, names: &RuleNames) -> Result<(), String> {
        let (prefix, rest) = split_prefix(rule)?;
        // Patterns are written to the ACL file unquoted.
        if matches!(prefix, '&' | '~' | '%') && has_whitespace(rest) {
            return Err(syntax_error());
        }
        match prefix {
            '+' | '-' => return self.commands.apply(prefix == '+', rest, names),
            '&' if self.has_all_channels() => {
                let message = "Adding a pattern after the * pattern (or the 'allchannels' flag) is \
                    not valid and does not have any effect. Try 'resetchannels' to start with an \
                    empty list of channels";
                return Err(message.to_owned());
            }
            '&' if self.channels.iter().any(|existing| existing == rest) => {}
            '&' => self.channels.push(rest.to_owned()),
            '~' | '%' => {
                let rule = KeyRule::parse(rule).ok_or_else(syntax_error)?;
                if !self.keys.contains(&rule) {
                    self.keys.push(rule);
                }
            }
            _ => return Err(syntax_error()),
        }
        Ok(())
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.keys.iter().try_for_each(|rule| write!(f, "{rule} "))?;
        if !self.has_all_channels() {
            f.write_str("resetchannels ")?;
        }
        self.channels.iter().try_for_each(|rule| write!(f, "&{rule} "))?;
        write!(f, "{}", self.commands)
    }
}

impl User {
    /// Applies a rule to the user. Fails with the reason if the rule is invalid.
    pub fn apply(&mut self, rule: &str, names: &RuleNames) -> Result<(), String> {
        match rule.to_ascii_lowercase().as_str() {
            "on" => self.is_enabled = true,
            "off" => self.is_enabled = false,
            "nopass" => self.set_password(None),
            "resetpass" => {
                self.is_nopass = false;
                self.passwords.clear();
            }
            "clearselectors" => self.selectors.clear(),
            "sanitize-payload" | "skip-sanitize-payload" => {}
            "reset" => *self = Self::new(&self.name),
            _ => self.apply_prefixed(rule, names)?,
        }
        self.is_unrestricted =
            self.root.commands.is_all() && self.root.keys.iter().any(KeyRule::is_all);
        Ok(())
    }

    /// Applies a rule that starts with a symbol, such as `>` or `(`.
    fn apply_prefixed(&mut self, rule: &str, names: &RuleNames) -> Result<(), String> {
        let (prefix, rest) = split_prefix(rule)?;
        match prefix {
            '>' | '#' => {
                let password = parse_password(prefix, rest)?;
                self.is_nopass = false;
                if !self.passwords.contains(&password) {
                    self.passwords.push(password);
                }
            }
            '<' | '!' => {
                let password = parse_password(prefix, rest)?;
                let missing = "The password you are trying to remove from the user does not exist";
                let index = self.passwords.iter().position(|it| *it == password).ok_or(missing)?;
                self.passwords.remove(index);
            }
            '(' => {
                let mut selector = Selector::default();
                let rules = rest.strip_suffix(')').ok_or_else(syntax_error)?;
                for rule in rules.split_ascii_whitespace() {
                    // In the ACL file, this parenthesis would close the selector.
                    if rule.ends_with(')') {
                        return Err(syntax_error());
                    }
                    selector.apply(rule, names)?;
                }
                self.selectors.push(selector);
            }
            _ => return self.root.apply(rule, names),
        }
        Ok(())
    }
}
