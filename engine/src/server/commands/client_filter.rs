//! The filters of `CLIENT LIST` and `CLIENT KILL`. They test the line that describes a client.

use std::collections::{BTreeMap, BTreeSet};

use gridkv_cluster::model::token::database::Database;
use gridkv_core::exec::{integer, is_keyword, text};
use gridkv_core::resp::failure::Failure;

use super::Result;
use crate::api::handle::Handle;

/// The filters that compare a field with their argument. Each field has the name of its filter.
const FIELDS: [&str; 6] = ["addr", "laddr", "user", "name", "lib-name", "lib-ver"];
/// The filters that cannot be negated.
const POSITIVE_FILTERS: [&str; 3] = ["skipme", "maxage", "idle"];
/// The client flags of Valkey. Some never occur here.
const FLAGS: &str = "bcdeirtuxABIMNOPRSTU";
/// The client types of Valkey. Only the first two exist here.
const TYPES: [&str; 6] = ["normal", "pubsub", "master", "primary", "replica", "slave"];

#[derive(Clone)]
enum Condition {
    Equals(&'static str, String),
    AtLeast(&'static str, u64),
    HasId(BTreeSet<u64>),
    HasFlags(String),
    HasIp(String),
    HasType(&'static str),
}

impl Condition {
    fn holds(&self, line: &str) -> bool {
        let field = |name: &str| {
            let mut fields = line.split_ascii_whitespace().filter_map(|it| it.split_once('='));
            fields.find(|it| it.0 == name).map_or("", |it| it.1)
        };
        let number = |name| field(name).parse().unwrap_or(0);
        match self {
            // An empty field has not been set.
            Self::Equals(name, value) => !value.is_empty() && field(name) == value,
            Self::AtLeast(name, seconds) => number(name) >= *seconds,
            Self::HasId(ids) => ids.contains(&number("id")),
            Self::HasFlags(flags) => flags.chars().all(|it| field("flags").contains(it)),
            Self::HasIp(ip) => field("addr")
                .rsplit_once(':')
                .is_some_and(|(host, _)| host.trim_matches(['[', ']']) == ip),
            Self::HasType(name) => *name == TYPES[usize::from(field("flags").contains('P'))],
        }
    }
}

/// What happens to the selected clients.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    List,
    Kill,
}

/// The clients that a command selects.
#[derive(Clone, Default)]
pub(super) struct ClientFilter {
    /// The conditions, by the name of their filter and the result that they must have.
    conditions: BTreeMap<(String, bool), Condition>,
    /// The client that is exempt because of `SKIPME`.
    skipped: Option<u64>,
}

impl ClientFilter {
    pub(super) fn of_address(address: &[u8]) -> Self {
        let mut filter = Self::default();
        filter.add("addr", Condition::Equals("addr", text(address)), true);
        filter
    }

    /// Parses the filters that the client `caller` has sent.
    pub(super) fn parse(
        handle: &Handle,
        mut args: &[Vec<u8>],
        caller: u64,
        action: Action,
    ) -> Result<Self> {
        let skipped = (action == Action::Kill).then_some(caller);
        let mut filter = Self { conditions: BTreeMap::new(), skipped };
        while let [name, values @ ..] = args {
            let name = text(name).to_ascii_lowercase();
            let negated = name.strip_prefix("not-").filter(|it| !POSITIVE_FILTERS.contains(it));
            let (name, expected) = negated.map_or((&*name, true), |it| (it, false));
            let id_count = values.iter().take_while(|it| integer(it).is_ok()).count();
            let count = if name == "id" { id_count.max(1) } else { 1 };
            let (values, rest) = values.split_at_checked(count).ok_or(Failure::Syntax)?;
            match name {
                "skipme" if is_keyword(&values[0], "yes") => filter.skipped = Some(caller),
                "skipme" if is_keyword(&values[0], "no") => filter.skipped = None,
                "id" => filter.add(name, parse_ids(values, action)?, expected),
                _ => filter.add(name, parse_condition(handle, name, &values[0])?, expected),
            }
            args = rest;
        }
        Ok(filter)
    }

    /// Adds a condition. As in Valkey, a repeated `ID` extends the earlier list, and any other repeated
    /// filter replaces the earlier one.
    fn add(&mut self, name: &str, condition: Condition, expected: bool) {
        let key = (name.to_owned(), expected);
        match (self.conditions.get_mut(&key), condition) {
            (Some(Condition::HasId(ids)), Condition::HasId(more)) => ids.extend(more),
            (_, condition) => _ = self.conditions.insert(key, condition),
        }
    }

    /// Returns true if it selects the client with this ID and line of `CLIENT LIST`.
    pub(super) fn selects(&self, id: u64, line: &str) -> bool {
        self.skipped != Some(id)
            && self
                .conditions
                .iter()
                .all(|((_, expected), condition)| condition.holds(line) == *expected)
    }
}

fn parse_ids(args: &[Vec<u8>], action: Action) -> Result<Condition> {
    let parse = |id: &Vec<u8>| u64::try_from(integer(id).ok()?).ok().filter(|it| *it > 0);
    let message = match action {
        Action::List => "ERR Invalid client ID",
        Action::Kill => "ERR client-id should be greater than 0",
    };
    let ids: Option<_> = args.iter().map(parse).collect();
    ids.map(Condition::HasId).ok_or_else(|| Failure::text(message))
}

fn parse_condition(handle: &Handle, name: &str, arg: &[u8]) -> Result<Condition> {
    let value = text(arg);
    let seconds = || {
        let seconds = u64::try_from(integer(arg)?).ok().filter(|it| *it > 0);
        seconds.ok_or_else(|| Failure::text(format!("ERR {name} should be greater than 0")))
    };
    Ok(match name {
        "type" => {
            let known = TYPES.into_iter().find(|it| it.eq_ignore_ascii_case(&value));
            let unknown = || Failure::text(format!("ERR Unknown client type '{value}'"));
            Condition::HasType(known.ok_or_else(unknown)?)
        }
        "user" if handle.node().server().users.get(&value).is_none() => {
            return Err(Failure::text(format!("ERR No such user '{value}'")));
        }
        "maxage" => Condition::AtLeast("age", seconds()?),
        "idle" => Condition::AtLeast("idle", seconds()?),
        "flags" if value.len() > FLAGS.len() || !value.chars().all(|it| FLAGS.contains(it)) => {
            return Err(Failure::text("ERR Unknown flags found in the provided filter"));
        }
        "ip" => Condition::HasIp(value),
        "flags" => Condition::HasFlags(value),
        "db" if Database::new(integer(arg)?).is_none() => {
            return Err(Failure::text("ERR DB number should be between 0 and 15"));
        }
        "db" => Condition::Equals("db", value),
        _ => {
            let field = FIELDS.into_iter().find(|it| *it == name);
            Condition::Equals(field.ok_or(Failure::Syntax)?, value)
        }
    })
}
