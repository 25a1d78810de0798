//! Builds a [`Trace`] from recorded keys and commands.

use std::collections::{BTreeMap, HashMap};

use gridkv_core::resp::encode_command;

use super::{BYTES_MAX, COMMAND_NAME_LEN_MAX, Key, STEP_COUNT_MAX, Step, Trace, VALUE_BYTES_MAX};
use crate::workload::Operation;
use crate::workload::command::key_position;

const COMMAND_COUNT_MAX: usize = 200;

/// Commands that are skipped because they set up a connection or administer the server.
const ADMIN_COMMANDS: &str = "acl asking auth bgrewriteaof bgsave client cluster config debug \
    discard exec failover flushall flushdb function gridkv hello migrate module monitor psync quit \
    readonly readwrite replconf replicaof reset save script shutdown slaveof swapdb sync unwatch";

/// Commands of applications that are skipped because they block or change a connection.
const STATEFUL_COMMANDS: &str = "blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin \
    psubscribe punsubscribe ssubscribe subscribe sunsubscribe unsubscribe wait waitaof watch xread \
    xreadgroup";

/// A transaction whose `EXEC` has not been read yet.
#[derive(Default)]
struct Transaction {
    /// The RESP encoding of the commands after `MULTI`.
    commands: Vec<u8>,
    command_count: u32,
    /// The first key, whose database is that of the request, and the latest command's database.
    start: Option<(u32, u16)>,
}

impl Transaction {
    fn push(&mut self, arguments: &[&[u8]]) {
        encode_command(&mut self.commands, arguments);
        self.command_count += 1;
    }

    /// Adds a `SELECT` if the latest command has another database.
    fn select(&mut self, database: u16) {
        if let Some((_, latest)) = &mut self.start
            && std::mem::replace(latest, database) != database
        {
            self.push(&[b"SELECT", database.to_string().as_bytes()]);
        }
    }
}

/// A trace under construction.
#[derive(Default)]
pub(super) struct Builder {
    /// The database of the keys and commands that are added next.
    pub(super) database: u16,
    trace: Trace,
    key_indexes: BTreeMap<u16, HashMap<Vec<u8>, u32>>,
    /// The open transactions, by client.
    transactions: BTreeMap<Vec<u8>, Transaction>,
}

impl Builder {
    /// Returns true if the size limits allow more input. Otherwise marks the trace as truncated.
    pub(super) fn has_capacity(&mut self) -> bool {
        let Trace { bytes, steps, keys, .. } = &self.trace;
        self.trace.is_truncated =
            bytes.len() >= BYTES_MAX || steps.len().max(keys.len()) >= STEP_COUNT_MAX;
        !self.trace.is_truncated
    }

    pub(super) fn record_skipped(&mut self, name: &str) {
        self.trace.omitted_count += u64::from(!is_listed(ADMIN_COMMANDS, name));
        let label = if self.trace.skipped.len() < COMMAND_COUNT_MAX { name } else { "others" };
        *self.trace.skipped.entry(label.to_owned()).or_default() += 1;
    }

    /// Interns a key and returns its index. Its first use determines whether it is loaded, and the
    /// first known size becomes its value size.
    pub(super) fn intern_key(
        &mut self,
        text: &[u8],
        value_len: Option<u32>,
        is_loaded: bool,
    ) -> u32 {
        let Trace { bytes, keys, value_bytes_max, databases, .. } = &mut self.trace;
        let (database, indexes) =
            (self.database, self.key_indexes.entry(self.database).or_default());
        *value_bytes_max = (*value_bytes_max).max(value_len.unwrap_or(0) as usize);
        let index = indexes.get(text).copied().unwrap_or_else(|| {
            bytes.extend_from_slice(text);
            keys.push(Key {
                span: bytes.len() - text.len()..bytes.len(),
                database,
                value_len,
                is_loaded,
            });
            let index = u32::try_from(keys.len() - 1).expect("the key count is bounded");
            indexes.insert(text.to_vec(), index);
            databases.insert(database);
            index
        });
        let key = &mut keys[index as usize];
        key.value_len = key.value_len.or(value_len);
        index
    }

    /// Adds a request that the generator will encode.
    pub(super) fn add_request(
        &mut self,
        operation: Option<Operation>,
        key: &[u8],
        value_len: Option<u32>,
    ) {
        let key = self.intern_key(key, value_len, true);
        // `INCR` fails on the random bytes that `--load` writes.
        if operation == Some(Operation::Increment) {
            self.trace.keys[key as usize].is_loaded = false;
        }
        self.trace.steps.push(Step { operation, key, value_len, command: 0..0, command_count: 1 });
    }

    /// Adds a command of `client`, which is replayed verbatim.
    pub(super) fn add_command(&mut self, client: &[u8], arguments: &[&[u8]]) {
        let name =
            String::from_utf8_lossy(arguments.first().copied().unwrap_or_default()).to_lowercase();
        let is_name = |it: char| it.is_ascii_alphanumeric() || "._-".contains(it);
        if !(1..=COMMAND_NAME_LEN_MAX).contains(&name.len()) || !name.chars().all(is_name) {
            return self.record_skipped("unreadable");
        }
        match (name.as_str(), arguments) {
            // The parser of the file sets the database.
            ("select", _) => {}
            ("multi", _) => _ = self.transactions.entry(client.to_vec()).or_default(),
            ("exec" | "discard", _) => match self.transactions.remove(client) {
                Some(transaction) if name == "exec" => self.add_transaction(transaction),
                _ => self.record_skipped(&name),
            },
            ("script", [_, action, source]) if action.eq_ignore_ascii_case(b"load") => {
                self.trace.scripts.insert(source.to_vec());
            }
            _ => self.add_data_command(client, &name, arguments),
        }
    }

    fn add_data_command(&mut self, client: &[u8], name: &str, arguments: &[&[u8]]) {
        let operation = self.operation(name, arguments.len());
        let Some(operation) = operation else { return self.record_skipped(name) };
        // These operations are recognized only with at least three arguments.
        let value_len = matches!(operation, Operation::Set | Operation::Append)
            .then(|| clamped_len(arguments[2]));
        let text = arguments.get(key_position(name)).copied().unwrap_or_default();
        let reads_string = is_listed("get mget getex getdel getrange strlen", name);
        let key = self.intern_key(text, value_len, reads_string);
        if name == "mget" {
            for other_key in arguments.iter().skip(2) {
                self.intern_key(other_key, None, true);
            }
        }
        if name.starts_with("incr") || name.starts_with("decr") {
            self.trace.keys[key as usize].is_loaded = false;
        }
        if let Some(transaction) = self.transactions.get_mut(client) {
            transaction.start.get_or_insert((key, self.database));
            transaction.select(self.database);
            return transaction.push(arguments);
        }
        let start = self.trace.bytes.len();
        encode_command(&mut self.trace.bytes, arguments);
        let (operation, command) = (Some(operation), start..self.trace.bytes.len());
        self.trace.steps.push(Step { operation, key, value_len, command, command_count: 1 });
    }

    fn add_transaction(&mut self, mut transaction: Transaction) {
        let Some((key, _)) = transaction.start else { return };
        let Some(operation) = self.operation("multi", 1) else {
            return self.record_skipped("multi");
        };
        // The connection must end in the database in which it started.
        transaction.select(self.trace.keys[key as usize].database);
        transaction.push(&[b"EXEC"]);
        let Trace { bytes, steps, .. } = &mut self.trace;
        let start = bytes.len();
        encode_command(bytes, &[b"MULTI"]);
        bytes.extend(transaction.commands);
        let (command, command_count) = (start..bytes.len(), transaction.command_count + 1);
        steps.push(Step {
            operation: Some(operation),
            key,
            value_len: None,
            command,
            command_count,
        });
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
            _ if is_listed(ADMIN_COMMANDS, name) || is_listed(STATEFUL_COMMANDS, name) => {
                return None;
            }
            _ => {
                if !names.iter().any(|it| it == name) && names.len() < COMMAND_COUNT_MAX {
                    names.push(name.to_owned());
                }
                Operation::Command(u8::try_from(names.iter().position(|it| it == name)?).ok()?)
            }
        })
    }

    pub(super) fn finish(mut self) -> Result<Trace, String> {
        (0..self.transactions.len()).for_each(|_| self.record_skipped("multi without exec"));
        let mut trace = self.trace;
        // Without requests, the keys to load are accessed at random.
        if !trace.has_steps() && !trace.keys.iter().any(|it| it.is_loaded) {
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

pub(super) fn clamped_len(value: &[u8]) -> u32 {
    u32::try_from(value.len()).unwrap_or(u32::MAX).min(VALUE_BYTES_MAX)
}

fn is_listed(names: &str, name: &str) -> bool {
    names.split(' ').any(|it| it == name)
}
