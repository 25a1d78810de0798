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
//! skipped and counted.

mod files;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::path::PathBuf;

use gridkv_core::resp::encode_command;

use super::{CustomCommand, INVERSE_GOLDEN_RATIO, Mix, Operation};

/// Reading stops after this many bytes of keys and commands, or after this many requests.
const BYTES_MAX: usize = 1 << 30;
const STEP_COUNT_MAX: usize = 20_000_000;
const VALUE_BYTES_MAX: u32 = 512 << 20;
const COMMAND_COUNT_MAX: usize = 200;
const COMMAND_NAME_LEN_MAX: usize = 32;

/// Commands that are not replayed because they change or block a connection, or act on the whole
/// server.
const SKIPPED_COMMANDS: &str = "acl asking auth bgrewriteaof bgsave blmove blmpop blpop brpop \
    brpoplpush bzmpop bzpopmax bzpopmin client cluster config debug discard exec failover flushall \
    flushdb function gridkv hello migrate module monitor multi psubscribe psync punsubscribe quit \
    readonly readwrite replconf replicaof reset save script select shutdown slaveof ssubscribe \
    subscribe sunsubscribe swapdb sync unsubscribe unwatch wait waitaof watch xread xreadgroup";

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
    value_bytes_max: usize,
    is_truncated: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Key {
    span: Range<usize>,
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
        let parsed =
            self.command_names.iter().map(|name| CustomCommand::parse(&format!("{name}={name}")));
        parsed.map(|it| it.expect("command names were validated when read")).collect()
    }

    /// Describes the size of the trace and anything that was skipped.
    pub fn describe(&self) -> String {
        let mut text = format!("replay of {} keys", self.keys.len());
        if self.has_steps() {
            text += &format!(" in {} requests", self.steps.len());
        }
        if self.is_truncated {
            text += ", truncated";
        }
        let skipped = self.skipped.iter().map(|(name, count)| format!("{count} {name}"));
        let skipped = skipped.collect::<Vec<_>>().join(", ");
        if skipped.is_empty() { text } else { format!("{text}; skipped: {skipped}") }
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

    #[inline]
    pub(super) fn command(&self, step: u32) -> &[u8] {
        &self.bytes[self.steps[step as usize].command.clone()]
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

/// A trace under construction.
#[derive(Default)]
struct Builder {
    trace: Trace,
    key_indexes: HashMap<Vec<u8>, u32>,
}

impl Builder {
    /// Returns true if the size limits allow more input. Otherwise marks the trace as truncated.
    fn has_capacity(&mut self) -> bool {
        let Trace { bytes, steps, keys, .. } = &self.trace;
        self.trace.is_truncated =
            bytes.len() >= BYTES_MAX || steps.len().max(keys.len()) >= STEP_COUNT_MAX;
        !self.trace.is_truncated
    }

    fn record_skipped(&mut self, name: &str) {
        let label = if self.trace.skipped.len() < COMMAND_COUNT_MAX { name } else { "others" };
        *self.trace.skipped.entry(label.to_owned()).or_default() += 1;
    }

    /// Interns a key and returns its index. Its first use determines whether it is loaded, and the
    /// first known size becomes its value size.
    fn intern_key(&mut self, text: &[u8], value_len: Option<u32>, is_loaded: bool) -> u32 {
        let Trace { bytes, keys, value_bytes_max, .. } = &mut self.trace;
        *value_bytes_max = (*value_bytes_max).max(value_len.unwrap_or(0) as usize);
        let index = self.key_indexes.get(text).copied().unwrap_or_else(|| {
            bytes.extend_from_slice(text);
            keys.push(Key { span: bytes.len() - text.len()..bytes.len(), value_len, is_loaded });
            let index = u32::try_from(keys.len() - 1).expect("the key count is bounded");
            self.key_indexes.insert(text.to_vec(), index);
            index
        });
        let key = &mut keys[index as usize];
        key.value_len = key.value_len.or(value_len);
        index
    }

    /// Adds a request that the generator will encode.
    fn add_request(&mut self, operation: Option<Operation>, key: &[u8], value_len: Option<u32>) {
        let key = self.intern_key(key, value_len, true);
        // `INCR` fails on the random bytes that `--load` writes.
        if operation == Some(Operation::Increment) {
            self.trace.keys[key as usize].is_loaded = false;
        }
        self.trace.steps.push(Step { operation, key, value_len, command: 0..0 });
    }

    /// Adds a request that is replayed verbatim.
    fn add_command(&mut self, arguments: &[&[u8]]) {
        let name =
            String::from_utf8_lossy(arguments.first().copied().unwrap_or_default()).to_lowercase();
        let is_name = |it: char| it.is_ascii_alphanumeric() || "._-".contains(it);
        if !(1..=COMMAND_NAME_LEN_MAX).contains(&name.len()) || !name.chars().all(is_name) {
            return self.record_skipped("unreadable");
        }
        let operation = self.operation(&name, arguments.len());
        let Some(operation) = operation else { return self.record_skipped(&name) };
        // These operations are recognized only with at least three arguments.
        let value_len = matches!(operation, Operation::Set | Operation::Append)
            .then(|| clamped_len(arguments[2]));
        // The first key of a script follows its source and the key count.
        let is_script = name.starts_with("eval") || name.starts_with("fcall");
        let text = arguments.get(if is_script { 3 } else { 1 }).copied().unwrap_or_default();
        let reads_string =
            ["get", "mget", "getex", "getdel", "getrange", "strlen"].contains(&&*name);
        let key = self.intern_key(text, value_len, reads_string);
        if name == "mget" {
            for other_key in arguments.iter().skip(2) {
                self.intern_key(other_key, None, true);
            }
        }
        if name.starts_with("incr") || name.starts_with("decr") {
            self.trace.keys[key as usize].is_loaded = false;
        }
        let start = self.trace.bytes.len();
        encode_command(&mut self.trace.bytes, arguments);
        let command = start..self.trace.bytes.len();
        self.trace.steps.push(Step { operation: Some(operation), key, value_len, command });
    }

    /// Maps a command to its operation. Returns `None` if the command is skipped.
    fn operation(&mut self, name: &str, argument_count: usize) -> Option<Operation> {
        let names = &mut self.trace.command_names;
        Some(match (name, argument_count) {
            ("get", 2) => Operation::Get,
            ("set", 3..) => Operation::Set,
            ("del", 2..) => Operation::Delete,
            ("exists", 2..) => Operation::Exists,
            ("incr", 2) => Operation::Increment,
            ("append", 3) => Operation::Append,
            _ if SKIPPED_COMMANDS.split(' ').any(|it| it == name) => return None,
            _ => {
                if !names.iter().any(|it| it == name) && names.len() < COMMAND_COUNT_MAX {
                    names.push(name.to_owned());
                }
                Operation::Command(u8::try_from(names.iter().position(|it| it == name)?).ok()?)
            }
        })
    }

    fn finish(self) -> Result<Trace, String> {
        let mut trace = self.trace;
        if trace.keys.is_empty() {
            return Err(format!("the files contain nothing to replay ({})", trace.describe()));
        }
        let named_count = trace.steps.iter().filter(|it| it.operation.is_some()).count();
        if named_count > 0 && named_count < trace.steps.len() {
            return Err("some requests specify an operation and others do not".to_owned());
        }
        // Move the keys to load to the front, and renumber the references to them.
        let mut order: Vec<usize> = (0..trace.keys.len()).collect();
        order.sort_by_key(|it| !trace.keys[*it].is_loaded);
        let mut new_indexes = vec![0; order.len()];
        order.iter().zip(0..).for_each(|(old, new)| new_indexes[*old] = new);
        trace.steps.iter_mut().for_each(|it| it.key = new_indexes[it.key as usize]);
        trace.keys = order.iter().map(|it| trace.keys[*it].clone()).collect();
        Ok(trace)
    }
}

fn clamped_len(value: &[u8]) -> u32 {
    u32::try_from(value.len()).unwrap_or(u32::MAX).min(VALUE_BYTES_MAX)
}
