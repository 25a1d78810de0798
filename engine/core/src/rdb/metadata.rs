//! The state other than keys in dumps and logs: function libraries, and unfinished slot migrations.

use std::collections::BTreeMap;
use std::io::{self, BufRead};
use std::ops::RangeInclusive;

use gridkv_cluster::ClientSlot;

use super::{Decoder, invalid, restore_libraries};
use crate::exec::{is_keyword, parse_number, text};

/// The maximum total size of the libraries, in bytes.
const LIBRARY_BYTES_MAX: usize = 256 << 20;
/// The maximum number of slot ranges in all migrations. There are no more slots than this.
const RANGE_COUNT_MAX: usize = 1 << 14;

/// The source code of function libraries, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Libraries {
    sources: BTreeMap<String, Vec<u8>>,
    bytes: usize,
}

impl Libraries {
    /// Decodes the payload of `FUNCTION DUMP` of any server.
    pub fn from_dump(payload: &[u8]) -> io::Result<Self> {
        let mut libraries = Self::default();
        libraries.restore(payload).map(|()| libraries)
    }

    /// Iterates over the names and sources, in name order.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.sources.iter().map(|(name, source)| (&name[..], &source[..]))
    }

    /// Returns the source of a library.
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        self.sources.get(name).map(Vec::as_slice)
    }

    /// Adds or replaces the library that the first line of `source` names: `#!lua name=NAME`.
    /// Fails if all libraries together would exceed 256 MiB.
    pub fn insert(&mut self, source: Vec<u8>) -> io::Result<()> {
        let first = source.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let first = text(&first[..first.len().min(1 << 10)]);
        let name = first.split_whitespace().find_map(|word| {
            word.split_once('=').filter(|it| it.0.eq_ignore_ascii_case("name")).map(|it| it.1)
        });
        let name = name.unwrap_or("?").trim_matches(['"', '\'']);
        self.remove(name);
        if self.bytes + source.len() > LIBRARY_BYTES_MAX {
            return Err(invalid("the function libraries exceed 256 MiB"));
        }
        self.bytes += source.len();
        self.sources.insert(name.to_owned(), source);
        Ok(())
    }

    fn remove(&mut self, name: &str) {
        self.bytes -= self.sources.remove(name).map_or(0, |it| it.len());
    }

    /// Applies a `FUNCTION` command that has succeeded on a server. `args` start with the
    /// subcommand. Fails if it is unknown or malformed.
    pub fn apply(&mut self, args: &[Vec<u8>]) -> io::Result<()> {
        match args {
            [action, .., source] if is_keyword(action, "LOAD") => self.insert(source.clone())?,
            [action, name] if is_keyword(action, "DELETE") => self.remove(&text(name)),
            [action, ..] if is_keyword(action, "FLUSH") => *self = Self::default(),
            [action, payload, policy @ ..] if is_keyword(action, "RESTORE") => {
                if policy.iter().any(|it| is_keyword(it, "FLUSH")) {
                    *self = Self::default();
                }
                self.restore(payload)?;
            }
            _ => return Err(invalid("unknown subcommand of FUNCTION")),
        }
        Ok(())
    }

    fn restore(&mut self, payload: &[u8]) -> io::Result<()> {
        let sources =
            restore_libraries(payload, LIBRARY_BYTES_MAX).map_err(|it| invalid(it.to_string()))?;
        sources.into_iter().try_for_each(|source| self.insert(source))
    }
}

/// The slots that a node of a Redis or Valkey cluster was still importing. It stores their keys,
/// which may be incomplete or outdated, but does not show them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotImports {
    ranges: Vec<(Vec<u8>, RangeInclusive<u16>)>,
    is_end_unlogged: bool,
}

impl SlotImports {
    /// Returns true if `key` is in one of the slots. Linear in the number of ranges.
    pub fn hides(&self, key: &[u8]) -> bool {
        !self.ranges.is_empty() && {
            let slot = ClientSlot::for_key(key).number();
            self.ranges.iter().any(|(_, slots)| slots.contains(&slot))
        }
    }

    /// Returns true for a migration of Redis, whose append-only file does not record how it ended.
    pub const fn is_end_unlogged(&self) -> bool {
        self.is_end_unlogged
    }

    fn add(&mut self, name: &[u8], first: Option<u16>, last: Option<u16>) -> io::Result<()> {
        let slots = first.zip(last).filter(|_| self.ranges.len() < RANGE_COUNT_MAX);
        let (first, last) = slots.ok_or_else(|| invalid("a slot migration has invalid slots"))?;
        self.ranges.push((name[..name.len().min(64)].to_vec(), first..=last));
        Ok(())
    }

    /// Reads Valkey's opcode: a name, a count, and that many ranges.
    pub(super) fn decode(&mut self, input: &mut Decoder<impl BufRead>) -> io::Result<()> {
        let name = input.string()?;
        (0..input.len()?).try_for_each(|_| {
            self.add(&name, input.len()?.try_into().ok(), input.len()?.try_into().ok())
        })
    }

    /// Reads Redis' description of a migration: `id:from:to:import:state:1-5 9-9`.
    pub(super) fn on_task(&mut self, task: &[u8]) -> io::Result<()> {
        let fields: Vec<_> = task.splitn(6, |byte| *byte == b':').collect();
        let [name, _, _, b"import", state, ranges] = fields[..] else { return Ok(()) };
        if state == b"completed" {
            return Ok(());
        }
        self.is_end_unlogged = true;
        ranges.split(|byte| *byte == b' ').try_for_each(|range| {
            let mut bounds = range.split(|byte| *byte == b'-').map(parse_number);
            self.add(name, bounds.next().flatten(), bounds.next().flatten())
        })
    }

    /// Applies the arguments of Valkey's `CLUSTER SYNCSLOTS`. Returns the slots of a migration that
    /// has failed, whose keys are gone.
    pub fn apply(&mut self, args: &[Vec<u8>]) -> io::Result<Vec<RangeInclusive<u16>>> {
        let after =
            |name| args.iter().position(|it| is_keyword(it, name)).map(|at| &args[at + 1..]);
        let value = |name| after(name).and_then(<[_]>::first);
        let (Some(action), Some(name)) = (args.first(), value("NAME")) else {
            return Ok(Vec::new());
        };
        if is_keyword(action, "ESTABLISH") {
            for [first, last] in after("SLOTSRANGE").unwrap_or_default().as_chunks().0 {
                self.add(name, parse_number(first), parse_number(last))?;
            }
        } else if is_keyword(action, "FINISH") {
            let has_failed = !value("STATE").is_some_and(|it| is_keyword(it, "SUCCESS"));
            let ended = self.ranges.extract_if(.., |it| it.0 == *name).map(|it| it.1);
            return Ok(ended.filter(|_| has_failed).collect());
        }
        Ok(Vec::new())
    }
}
