//! `gridkv import`: writes the strings and hashes of a file of Redis or Valkey to a running node: a dump (`dump.rdb`), an
//! append-only file, or a dump with commands behind it.
//!
//! The file is read twice: its checksum comes last, and nothing of a damaged file is written.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind};
use std::process::ExitCode;
use std::time::{SystemTime, UNIX_EPOCH};

use clap::{Arg, ArgMatches, Command, value_parser};
use gridkv::rdb::{Commands, Entries, Entry, Value, dump};
use gridkv::{KEY_BYTES_MAX, ValueType, WallTime};
use gridkv_cluster::hash::Fields;
use gridkv_core::resp;

use super::admin::node_flag;
use super::target::{Refused, Target};
use super::{flag, human, required, say};

/// Commands of an append-only file that are sent as they are.
const REPLAYED: [&str; 42] = [
    "append",
    "bitfield",
    "bitop",
    "copy",
    "decr",
    "decrby",
    "del",
    "expire",
    "expireat",
    "getdel",
    "getex",
    "getset",
    "hdel",
    "hexpire",
    "hexpireat",
    "hgetdel",
    "hgetex",
    "hincrby",
    "hincrbyfloat",
    "hmset",
    "hpersist",
    "hpexpire",
    "hpexpireat",
    "hset",
    "hsetex",
    "hsetnx",
    "incr",
    "incrby",
    "incrbyfloat",
    "mset",
    "msetnx",
    "persist",
    "pexpire",
    "pexpireat",
    "psetex",
    "rename",
    "renamenx",
    "set",
    "setbit",
    "setex",
    "setrange",
    "unlink",
];

/// Number of keys that are named, and of bytes of each name.
const NAMED_COUNT: usize = 10;
const NAMED_BYTES: usize = 64;

pub(super) fn command() -> Command {
    let file = Arg::new("file").value_name("FILE").required(true);
    let database = flag("database", "N", "which of the file's databases [default: 0]");
    Command::new("import")
        .about(
            "writes the strings and hashes of a dump.rdb or an append-only file to a running node",
        )
        .arg(file.help("the file of Redis or Valkey"))
        .arg(node_flag())
        .arg(database.value_parser(value_parser!(u64)))
}

pub(super) fn run(matches: &ArgMatches) -> ExitCode {
    let database = matches.get_one::<u64>("database").copied().unwrap_or(0);
    match import(required(matches, "file"), required(matches, "node"), database) {
        Ok(imported) => {
            say(&imported.describe());
            ExitCode::SUCCESS
        }
        Err(problem) => crate::fail(&problem),
    }
}

/// The results for the keys and commands of a file.
#[derive(Default)]
struct Imported {
    written: u64,
    /// Commands behind the dump, or of an append-only file.
    replayed: u64,
    /// Keys that had expired.
    ended: u64,
    /// What was skipped, by the reason.
    left_out: BTreeMap<String, u64>,
    /// Keys that are too long, or have too long values, with the lengths of both.
    too_long: Vec<(Vec<u8>, usize)>,
    libraries: Vec<String>,
    /// Whether the file ends within a command.
    is_cut: bool,
}

impl Imported {
    fn describe(&self) -> String {
        let mut text = format!("{} keys were written", self.written);
        if self.replayed > 0 {
            text.push_str(&format!(", and {} commands behind them", self.replayed));
        }
        if self.ended > 0 {
            text.push_str(&format!(", {} had ended", self.ended));
        }
        let left_out = self.left_out.iter().map(|(what, count)| format!("{count} {what}"));
        let mut left_out: Vec<String> = left_out.collect();
        if !self.libraries.is_empty() {
            let names = self.libraries.join(", ");
            left_out.push(format!("{} libraries of functions ({names})", self.libraries.len()));
        }
        if !self.too_long.is_empty() {
            left_out.push(self.describe_too_long());
        }
        if self.is_cut {
            left_out.push("the last command, which the file has only in part".to_owned());
        }
        if !left_out.is_empty() {
            text.push_str(&format!("; left out: {}", left_out.join(", ")));
        }
        text
    }

    fn describe_too_long(&self) -> String {
        let name = |(key, len): &(Vec<u8>, usize)| {
            let shown = key[..key.len().min(NAMED_BYTES)].escape_ascii();
            let dots = if key.len() > NAMED_BYTES { "..." } else { "" };
            format!("{shown}{dots}: {}", human(*len as u64))
        };
        let mut names: Vec<String> = self.too_long.iter().take(NAMED_COUNT).map(name).collect();
        if self.too_long.len() > NAMED_COUNT {
            names.push("...".to_owned());
        }
        format!(
            "{} longer than the node takes (--max-value; {})",
            self.too_long.len(),
            names.join(", ")
        )
    }

    fn leave_out(&mut self, what: String) {
        *self.left_out.entry(what).or_default() += 1;
    }
}

/// A part of a file.
enum Item {
    Key(Entry),
    Command(Vec<Vec<u8>>),
}

/// Reads a file from its beginning. Returns the names of its libraries, and whether it ends within a command.
fn read(
    file: &str,
    mut visit: impl FnMut(Item) -> Result<(), String>,
) -> Result<(Vec<String>, bool), String> {
    let unreadable = |error: std::io::Error| format!("{file}: {error}");
    let mut input = BufReader::with_capacity(1 << 20, File::open(file).map_err(unreadable)?);
    let mut libraries = Vec::new();
    // An append-only file may have no dump at its beginning.
    let first = input.fill_buf().map_err(unreadable)?.first().copied();
    if !matches!(first, Some(b'*' | b'#')) {
        let mut entries = Entries::new(input).map_err(unreadable)?;
        for entry in entries.by_ref() {
            visit(Item::Key(entry.map_err(unreadable)?))?;
        }
        libraries = entries.libraries().to_vec();
        input = entries.into_rest();
    }
    for command in Commands::new(input) {
        match command {
            Ok(words) => visit(Item::Command(words))?,
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Ok((libraries, true)),
            Err(error) => return Err(unreadable(error)),
        }
    }
    Ok((libraries, false))
}

/// The name of a command, in lower case.
fn name_of(words: &[Vec<u8>]) -> String {
    String::from_utf8_lossy(&words[0]).to_lowercase()
}

/// Follows the database that the commands of a file use.
#[derive(Default)]
struct Selected(u64);

impl Selected {
    /// Whether the command has selected a database.
    fn follow(&mut self, words: &[Vec<u8>]) -> bool {
        let is_select = name_of(words) == "select" && words.len() == 2;
        if is_select {
            let number = std::str::from_utf8(&words[1]).ok().and_then(|it| it.parse().ok());
            self.0 = number.unwrap_or(u64::MAX);
        }
        is_select
    }
}

/// Takes the place of an expiry that has passed, in the year 6429.
const PUT_OFF_MILLIS: u64 = 1 << 47;

/// Expiries of keys that have passed. They are applied last: commands that came in time may have changed them, and would
/// else make a part of the value anew.
struct Overdue {
    now: u128,
    /// The first keys of the file's commands.
    named: BTreeSet<Vec<u8>>,
    /// Keys that may have [`PUT_OFF_MILLIS`].
    keys: BTreeSet<Vec<u8>>,
}

impl Overdue {
    /// Puts off such an expiry in a command.
    fn rewrite(&mut self, words: &mut Vec<Vec<u8>>) {
        let at = match (&name_of(words)[..], &words[1..]) {
            ("pexpireat", _) => {
                // Its condition held when it was logged.
                words.truncate(3);
                Some(2)
            }
            ("set", _) => (4..words.len()).find(|at| words[at - 1].eq_ignore_ascii_case(b"pxat")),
            ("rename" | "renamenx" | "copy", [from, to, ..]) if self.keys.contains(from) => {
                self.keys.insert(to.clone());
                None
            }
            _ => None,
        };
        let is_past = |at: &&mut Vec<u8>| {
            String::from_utf8_lossy(at).parse().is_ok_and(|at: u128| at <= self.now)
        };
        if let Some(time) = at.and_then(|at| words.get_mut(at)).filter(is_past) {
            *time = PUT_OFF_MILLIS.to_string().into_bytes();
            self.keys.insert(words[1].clone());
        }
    }

    /// Deletes the keys that still have it.
    fn end(self, target: &mut Target) -> Result<(), String> {
        for key in self.keys {
            if target.ask(&[b"PEXPIRETIME", &key])?
                == resp::Value::Integer(PUT_OFF_MILLIS.cast_signed())
            {
                target.ask(&[b"DEL", &key])?;
            }
        }
        Ok(())
    }
}

/// Checks a file. Returns the number of items before and with its last flush of the database, and the first keys of
/// its commands.
fn check(file: &str, database: u64) -> Result<(u64, BTreeSet<Vec<u8>>), String> {
    let (mut count, mut flushed, mut selected, mut named) =
        (0, 0, Selected::default(), BTreeSet::new());
    read(file, |item| {
        count += 1;
        if let Item::Command(words) = item
            && !selected.follow(&words)
        {
            let name = name_of(&words);
            let is_here = name == "flushdb" && selected.0 == database;
            flushed = if name == "flushall" || is_here { count } else { flushed };
            named.extend(words.into_iter().nth(1));
        }
        Ok(())
    })?;
    Ok((flushed, named))
}

fn import(file: &str, to: &str, database: u64) -> Result<Imported, String> {
    // A flush would also remove what the node has had before.
    let (flushed, named) = check(file, database)?;
    let mut target = Target::connect(to)?;
    let (mut imported, mut count) = (Imported::default(), 0);
    let mut selected = Selected::default();
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let mut overdue = Overdue { now, named, keys: BTreeSet::new() };
    let done = read(file, |item| {
        count += 1;
        match item {
            Item::Command(words) if selected.follow(&words) => Ok(()),
            _ if count <= flushed => Ok(()),
            Item::Key(entry) => {
                import_key(&mut target, &mut imported, entry, database, &mut overdue)
            }
            Item::Command(_) if selected.0 != database => {
                imported.leave_out(format!("commands in database {}", selected.0));
                Ok(())
            }
            Item::Command(mut words) => {
                overdue.rewrite(&mut words);
                replay(&mut target, &mut imported, &words)
            }
        }
    });
    let done = done.and_then(|done| {
        target.settle()?;
        overdue.end(&mut target)?;
        Ok(done)
    });
    let refused = target.take_refused();
    imported.written = target.written_count;
    for Refused { name, len, is_key } in refused {
        if is_key {
            imported.too_long.push((name, len));
        } else {
            imported.replayed -= 1;
            imported.leave_out(String::from_utf8_lossy(&name).into_owned());
        }
    }
    match done {
        Ok((libraries, is_cut)) => Ok(Imported { libraries, is_cut, ..imported }),
        Err(problem) => {
            let written = target.written_count;
            Err(format!("{problem}; {written} keys before that were written"))
        }
    }
}

fn import_key(
    target: &mut Target,
    imported: &mut Imported,
    entry: Entry,
    database: u64,
    overdue: &mut Overdue,
) -> Result<(), String> {
    let (Entry { database: its, key, value, mut expires_at }, now) = (entry, overdue.now);
    if its == database
        && overdue.named.contains(&key)
        && expires_at.is_some_and(|at| u128::from(at) <= now)
    {
        overdue.keys.insert(key.clone());
        expires_at = Some(PUT_OFF_MILLIS);
    }
    let wall = WallTime::from_millis(u64::try_from(now).unwrap_or(u64::MAX));
    match value {
        _ if its != database => imported.leave_out(format!("in database {its}")),
        Value::Other(name) => imported.leave_out(format!("of type {name}")),
        Value::Hash(value) if Fields::of(&value).live_count(wall) == 0 => imported.ended += 1,
        Value::String(_) | Value::Hash(_) if expires_at.is_some_and(|at| u128::from(at) <= now) => {
            imported.ended += 1;
        }
        Value::String(value) | Value::Hash(value)
            if key.len() > KEY_BYTES_MAX || value.len() > target.value_bytes_max =>
        {
            let len = key.len() + value.len();
            imported.too_long.push((key, len));
        }
        Value::String(value) => {
            target.set(&key, &value, expires_at)?;
        }
        Value::Hash(value) => {
            target.restore(&key, &dump(ValueType::Hash, &value, wall), expires_at)?;
        }
    }
    Ok(())
}

/// Sends a command of an append-only file.
fn replay(target: &mut Target, imported: &mut Imported, words: &[Vec<u8>]) -> Result<(), String> {
    let name = name_of(words);
    if matches!(&name[..], "multi" | "exec") {
        return Ok(());
    }
    let is_long = |word: &Vec<u8>| word.len() > target.value_bytes_max.max(KEY_BYTES_MAX);
    if let Some(long) = words.iter().position(is_long) {
        let key = words.get(1).cloned().unwrap_or_default();
        imported.too_long.push((key, words[long].len()));
        return Ok(());
    }
    if !REPLAYED.contains(&&name[..]) {
        imported.leave_out(format!("{} commands", name.to_uppercase()));
        return Ok(());
    }
    imported.replayed += 1;
    target.replay(words)
}
