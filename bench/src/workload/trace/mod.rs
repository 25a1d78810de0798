//! Traces: keys and requests that are read from the user's files.
//!
//! | file | provides |
//! |---|---|
//! | `MONITOR` output | requests, which are replayed verbatim |
//! | append-only file | the same, preceded by the keys of its RDB preamble |
//! | RDB dump | the keys of strings and the sizes of their values |
//! | CSV | the keys of requests; with a header, also their operations and sizes |
//!
//! Requests are replayed in order and cyclically, at the configured pace and spread over all
//! connections. Commands that depend on connection state or administer the server are therefore
//! skipped and counted. Each request keeps its database, a transaction is one request, and the
//! scripts of `SCRIPT LOAD` are loaded before a run.

mod builder;
mod files;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;

use self::builder::Builder;
use super::{CustomCommand, INVERSE_GOLDEN_RATIO, Mix, Operation};

/// Reading stops after this many bytes of keys and commands, or after this many requests.
const BYTES_MAX: usize = 1 << 30;
const STEP_COUNT_MAX: usize = 20_000_000;
const VALUE_BYTES_MAX: u32 = 512 << 20;
const COMMAND_NAME_LEN_MAX: usize = 32;

/// Recorded keys and requests.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Trace {
    /// The bytes of all keys and RESP-encoded commands.
    bytes: Vec<u8>,
    /// All keys, with those that `--load` writes first.
    keys: Vec<Key>,
    steps: Vec<Step>,
    /// The names of the commands that have no built-in [`Operation`].
    command_names: Vec<String>,
    /// Counts of skipped requests and keys, by command or type.
    skipped: BTreeMap<String, u64>,
    /// Number of skipped requests and keys that belong to the application's workload.
    omitted_count: u64,
    databases: BTreeSet<u16>,
    scripts: BTreeSet<Vec<u8>>,
    value_bytes_max: usize,
    is_truncated: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Key {
    span: Range<usize>,
    database: u16,
    value_len: Option<u32>,
    /// True if the recorded server held a non-counter string at this key, so that `--load` writes
    /// one.
    is_loaded: bool,
}

/// One request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Step {
    /// `None` if the operation is drawn from the mix.
    pub(super) operation: Option<Operation>,
    pub(super) key: u32,
    pub(super) value_len: Option<u32>,
    /// The RESP encoding in [`Trace::bytes`]; empty unless the request is replayed verbatim.
    command: Range<usize>,
    command_count: u32,
}

impl Trace {
    /// Reads the files in order, detecting each format from the contents.
    ///
    /// # Errors
    ///
    /// Returns a message if a file cannot be read or the files contain nothing to replay.
    pub fn read(paths: &[PathBuf]) -> Result<Self, String> {
        let mut builder = Builder::default();
        for path in paths {
            let read = std::fs::File::open(path).and_then(|it| files::read(it, &mut builder));
            read.map_err(|error| format!("--replay {}: {error}", path.display()))?;
        }
        builder.finish().map_err(|reason| format!("--replay: {reason}"))
    }

    /// Returns the number of keys that `--load` writes.
    pub fn loaded_count(&self) -> u64 {
        self.keys.partition_point(|it| it.is_loaded) as u64
    }

    /// Returns the operation mix, or `None` if the files do not specify operations.
    pub fn mix(&self) -> Option<Mix> {
        let mut counts = BTreeMap::new();
        for step in &self.steps {
            *counts.entry(step.operation?).or_insert(0.0) += 1.0;
        }
        Mix::new(&counts.into_iter().collect::<Vec<_>>()).ok()
    }

    /// Returns the commands that [`Operation::Command`] indexes.
    pub fn commands(&self) -> Vec<CustomCommand> {
        self.command_names.iter().map(|name| CustomCommand::label(name, name)).collect()
    }

    /// Describes the size of the trace and anything that was skipped.
    pub fn describe(&self) -> String {
        let mut text = format!("replay of {} keys", self.keys.len());
        if self.has_steps() {
            text += &format!(" in {} requests", self.steps.len());
        }
        if self.has_databases() {
            let numbers: Vec<String> = self.databases.iter().map(u16::to_string).collect();
            text += &format!(", databases {}", numbers.join(","));
        }
        if self.is_truncated {
            text += ", truncated";
        }
        let skipped = self.skipped.iter().map(|(name, count)| format!("{count} {name}"));
        let skipped = skipped.collect::<Vec<_>>().join(", ");
        if skipped.is_empty() { text } else { format!("{text}; skipped: {skipped}") }
    }

    /// Returns a warning if the replay lacks part of the application's workload.
    pub fn caveat(&self) -> Option<String> {
        match (self.omitted_count, self.is_truncated) {
            (0, false) => None,
            (0, true) => Some("the files were too large and were truncated".to_owned()),
            (count, _) => Some(format!("{count} recorded requests or keys were skipped")),
        }
    }

    /// Returns true if the files name a database other than 0.
    #[inline]
    fn has_databases(&self) -> bool {
        self.databases.last().is_some_and(|it| *it > 0)
    }

    pub(super) fn databases(&self) -> Vec<u16> {
        self.databases.iter().copied().filter(|_| self.has_databases()).collect()
    }

    #[inline]
    pub(super) fn database(&self, key: u64) -> Option<u16> {
        self.has_databases().then(|| self.keys[key as usize].database)
    }

    pub(super) fn scripts(&self) -> impl Iterator<Item = &Vec<u8>> {
        self.scripts.iter()
    }

    pub(super) fn has_steps(&self) -> bool {
        !self.steps.is_empty()
    }

    /// Returns the first step of a run. The golden ratio spreads short runs over the entire trace.
    pub(super) fn first_step(&self, run_number: u32) -> u64 {
        ((f64::from(run_number) * INVERSE_GOLDEN_RATIO).fract() * self.steps.len() as f64) as u64
    }

    /// Returns the step at position `count`, wrapping around, and its index.
    #[inline]
    pub(super) fn step(&self, count: u64) -> (u32, &Step) {
        // A trace has fewer than 2^32 steps.
        let index = (count % self.steps.len() as u64) as u32;
        (index, &self.steps[index as usize])
    }

    /// Returns the RESP encoding of a step, and its number of commands.
    #[inline]
    pub(super) fn commands_of(&self, step: u32) -> (&[u8], u32) {
        let Step { command, command_count, .. } = &self.steps[step as usize];
        (&self.bytes[command.clone()], *command_count)
    }

    #[inline]
    pub(super) fn key(&self, index: u64) -> &[u8] {
        &self.bytes[self.keys[index as usize].span.clone()]
    }

    #[inline]
    pub(super) fn value_len(&self, key: u64) -> Option<u32> {
        self.keys[key as usize].value_len
    }

    pub(super) const fn value_bytes_max(&self) -> usize {
        self.value_bytes_max
    }

    /// Returns the total size of the loaded keys and their values, assuming `default_len` bytes for
    /// values of unknown size.
    pub(super) fn payload_bytes(&self, default_len: f64) -> f64 {
        let loaded = self.keys.iter().filter(|it| it.is_loaded);
        loaded.map(|it| it.span.len() as f64 + it.value_len.map_or(default_len, f64::from)).sum()
    }
}
