//! The filters of `CLIENT LIST` and `CLIENT KILL`. They test the line that describes a client.

use gridkv_core::exec::{integer, is_keyword, text};
use gridkv_core::resp::failure::Failure;

use super::Result;
use crate::api::handle::Handle;

/// The filters that compare a field with their argument. Each field has the name of its filter.
const FIELDS: [&str; 7] = ["addr", "laddr", "user", "name", "lib-name", "lib-ver", "db"];
/// The client types of Valkey. Only the first two exist here.
const TYPES: [&str; 6] = ["normal", "pubsub", "master", "primary", "replica", "slave"];
/// More conditions would repeat a filter. Each is tested for every client.
const CONDITION_COUNT_MAX: usize = 32;

#[derive(Clone)]
enum Condition {
    Equals(&'static str, String),
    AtLeast(&'static str, u64),
    /// The IDs are sorted.
    HasId(Vec<u64>),
    HasFlags(String),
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
            Self::Equals(name, value) => field(name) == value,
            Self::AtLeast(name, seconds) => number(name) >= *seconds,
            Self::HasId(ids) => ids.binary_search(&number("id")).is_ok(),
            Self::HasFlags(flags) => flags.chars().all(|it| field("flags").contains(it)),
            Self::HasType(name) => *name == TYPES[usize::from(field("flags").contains('P'))],
        }
    }
}

/// The clients that a command selects.
#[derive(Clone, Default)]
pub(super) struct ClientFilter {
    /// Each condition with the result that it must have.
    conditions: Vec<(Condition, bool)>,
    /// The client that is exempt because of `SKIPME`.
    skipped: Option<u64>,
}

impl ClientFilter {
    pub(super) fn of_address(address: &[u8]) -> Self {
        Self { conditions: vec![(Condition::Equals("addr", text(address)), true)], skipped: None }
    }

    /// Parses the filters that the client `caller` has sent. `skipped` applies without `SKIPME`.
    pub(super) fn parse(
        handle: &Handle,
        mut args: &[Vec<u8>],
        caller: u64,
        skipped: Option<u64>,
    ) -> Result<Self> {
        let mut filter = Self { conditions: Vec::new(), skipped };
        while let [name, values @ ..] = args {
            let name = text(name).to_ascii_lowercase();
            let (name, expected) =
                name.strip_prefix("not-").map_or((&*name, true), |it| (it, false));
            let id_count = values.iter().take_while(|it| integer(it).is_ok()).count();
            let count = if name == "id" { id_count.max(1) } else { 1 };
            let (values, rest) = values.split_at_checked(count).ok_or(Failure::Syntax)?;
            match name {
                "skipme" if is_keyword(&values[0], "yes") => filter.skipped = Some(caller),
                "skipme" if is_keyword(&values[0], "no") => filter.skipped = None,
                _ => filter.conditions.push((parse_condition(handle, name, values)?, expected)),
            }
            if filter.conditions.len() > CONDITION_COUNT_MAX {
                return Err(Failure::Syntax);
            }
            args = rest;
        }
        Ok(filter)
    }

    /// Returns true if it selects the client with this ID and line of `CLIENT LIST`.
    pub(super) fn selects(&self, id: u64, line: &str) -> bool {
        self.skipped != Some(id)
            && self
                .conditions
                .iter()
                .all(|(condition, expected)| condition.holds(line) == *expected)
    }
}

fn parse_condition(handle: &Handle, name: &str, values: &[Vec<u8>]) -> Result<Condition> {
    let value = text(&values[0]);
    let seconds = || u64::try_from(integer(&values[0])?).map_err(|_| Failure::Syntax);
    Ok(match name {
        "id" => {
            let parse = |id: &Vec<u8>| u64::try_from(integer(id).ok()?).ok().filter(|it| *it > 0);
            let ids: Option<Vec<u64>> = values.iter().map(parse).collect();
            let mut ids =
                ids.ok_or_else(|| Failure::text("ERR client-id should be greater than 0"))?;
            ids.sort_unstable();
            Condition::HasId(ids)
        }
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
        "flags" if value.len() <= 26 => Condition::HasFlags(value),
        _ => {
            let field = FIELDS.into_iter().find(|it| *it == name);
            Condition::Equals(field.ok_or(Failure::Syntax)?, value)
        }
    })
}
