//! `gridkv import`: copies the keys of a Redis or Valkey dump or append-only log to a running node.
//!
//! 1. Validate all input, so that nothing of a corrupt file is written.
//! 2. Replay the logged commands in this process ([`gridkv_core::commands::aof`]), on the keys that they
//!    name.
//! 3. Write the final value of each key. The other keys of the dump are streamed.
//!
//! A key is written exactly or not at all. Each skipped key is named, and makes the exit status 1
//! unless `--partial` is given. Every write replaces a whole key, so an import can be repeated.

use std::collections::BTreeMap;
use std::io::{BufWriter, Stderr, Write};
use std::path::Path;
use std::time::SystemTime;

use clap::{Arg, ArgMatches, Command, value_parser};
use gridkv::backup::restore::random_bytes;
use gridkv::migration::Source;
use gridkv::{KEY_BYTES_MAX, WallTime};
use gridkv_cluster::model::token::database::{Database, is_reserved};
use gridkv_cluster::{ShardRange, TokenKey};
use gridkv_core::commands::aof::{OutOfMemory, RecoveredKey, Replay, ReplayResult};
use gridkv_core::commands::rdb::{Value, dump};
use gridkv_core::types::hash::Fields;
use gridkv_storage::{Eviction, MemoryStorage, Options, Tombstones};

use super::admin::node_flag;
use super::doctor::available_memory_bytes;
use super::target::Pipeline;
use super::{flag, print_line, required, switch};

/// Maximum number of bytes printed of a skipped key.
const PRINTED_KEY_BYTES_MAX: usize = 1 << 10;
/// The reason for skipping a value that exceeds the node's limit.
const TOO_LARGE: &str = "larger than the node's --max-value";
/// A larger collection is sent in parts, so that no request occupies a core for long.
const PART_BYTES_MAX: usize = 256 << 10;
/// The maximum value size of Redis, in bytes.
const VALUE_BYTES_MAX: usize = 512 << 20;

pub(super) fn command() -> Command {
    let path = Arg::new("file").value_name("PATH").required(true);
    let database = flag("database", "N", "imports only database N, into database 0 [default: all]");
    let about = "copies the keys of a Redis or Valkey dump or append-only log to a running node";
    Command::new("import")
        .about(about)
        .arg(path.help("a dump.rdb, an appendonlydir, its manifest, or a single append-only file"))
        .arg(node_flag())
        .arg(database.value_parser(value_parser!(u64)))
        .arg(switch("partial", "exits with status 0 even if data was skipped"))
}

pub(super) fn run(matches: &ArgMatches) -> Result<(), String> {
    let path = Path::new(required(matches, "file"));
    let report = import(path, required(matches, "node"), matches.get_one("database").copied())?;
    print_line(&report.summary());
    if report.skipped.is_empty() || matches.get_flag("partial") {
        return Ok(());
    }
    Err("the import is incomplete; use --partial to accept the skipped data".to_owned())
}

#[derive(Default)]
struct Report {
    written_count: u64,
    replayed_count: usize,
    expired_count: u64,
    /// Counts by category.
    skipped: BTreeMap<String, u64>,
}

impl Report {
    fn summary(&self) -> String {
        let mut text = format!("{} keys were written", self.written_count);
        if self.replayed_count > 0 {
            text.push_str(&format!(" after replaying {} commands", self.replayed_count));
        }
        if self.expired_count > 0 {
            text.push_str(&format!("; {} had expired", self.expired_count));
        }
        let skipped = self.skipped.iter().map(|(category, count)| format!("{category} ({count})"));
        if !self.skipped.is_empty() {
            text.push_str(&format!("; skipped: {}", skipped.collect::<Vec<_>>().join(", ")));
        }
        text
    }
}

fn import(path: &Path, address: &str, database: Option<u64>) -> Result<Report, String> {
    let source = Source::open(path)?;
    let value_bytes_max = Pipeline::connect(address)?.value_bytes_max.min(VALUE_BYTES_MAX);
    let replayed_count = source.parts.iter().map(|part| part.command_count).sum();
    let recovered = replay(&source, value_bytes_max, replayed_count)?;
    let mut importer = Importer {
        // Reconnect, because the node may close a connection that is idle during a long replay.
        target: Pipeline::connect(address)?,
        database,
        current: 0,
        now: now(),
        report: Report { replayed_count, ..Report::default() },
        log: BufWriter::new(std::io::stderr()),
    };
    importer.report_non_keys(&source, &recovered);
    let result = importer.write_all(&source, recovered);
    let written_count = importer.target.written_count;
    result
        .map_err(|problem| format!("{problem}; {written_count} keys were written before that"))?;
    Ok(Report { written_count, ..importer.report })
}

fn now() -> WallTime {
    SystemTime::now().into()
}

/// Replays the logged commands in an in-memory store, starting from the keys of the dump that they
/// name.
fn replay(
    source: &Source,
    value_bytes_max: usize,
    command_count: usize,
) -> Result<ReplayResult, String> {
    let token_key = TokenKey::new(random_bytes()?);
    let store = MemoryStorage::new(&Options {
        range: ShardRange::new(0, 1),
        token_key: token_key.clone(),
        disk: None,
        memory_bytes_max: available_memory_bytes().map(|bytes| bytes / 2),
        eviction: Eviction::Refuse,
        tombstones: Tombstones::Drop,
        seed: 0,
    });
    let mut replay =
        Replay::new(Box::new(store), token_key, value_bytes_max, now(), &source.libraries);
    let too_large =
        |error: OutOfMemory| format!("{error}; import a dump (SAVE) instead, which is streamed");
    if command_count > 0 {
        source.for_each_entry(|entry| {
            let is_touched = source.touched.contains(&entry.key);
            if is_touched { replay.load(entry).map_err(too_large) } else { Ok(()) }
        })?;
    }
    for part in &source.parts {
        replay.begin_file();
        part.for_each_command(|arguments| replay.apply(arguments).map_err(too_large))?;
    }
    Ok(replay.finish())
}

/// Writes keys to the node and reports the skipped ones.
struct Importer {
    target: Pipeline,
    /// The database selected with `--database`. If `None`, each database keeps its number.
    database: Option<u64>,
    /// The database to which the current key is written.
    current: u64,
    now: WallTime,
    report: Report,
    log: BufWriter<Stderr>,
}

impl Importer {
    fn write_all(&mut self, source: &Source, recovered: ReplayResult) -> Result<(), String> {
        let evicted_before = self.target.evicted_count()?;
        let has_commands = self.report.replayed_count > 0;
        source.for_each_entry(|entry| {
            if has_commands && source.touched.contains(&entry.key) {
                return Ok(());
            }
            recovered.untouched(entry).map_or(Ok(()), |key| self.write(key))
        })?;
        recovered.into_keys().try_for_each(|key| self.write(key))?;
        self.target.flush_batch()?;
        for (database, key) in std::mem::take(&mut self.target.oversized_keys) {
            self.current = database.index() as u64;
            self.skip_key(&key, "too large", TOO_LARGE);
        }
        let evicted_count = self.target.evicted_count()?.saturating_sub(evicted_before);
        if evicted_count > 0 {
            self.report.skipped.insert("evicted by the node".to_owned(), evicted_count);
        }
        Ok(())
    }

    fn write(&mut self, recovered: RecoveredKey) -> Result<(), String> {
        let RecoveredKey { database, key, value, expires_at } = recovered;
        if self.database.is_some_and(|chosen| chosen != database) {
            return Ok(());
        }
        let expires_at = expires_at.map(|at| WallTime::from_millis(at).as_millis());
        let live_count = |hash: &[u8]| Fields::new(hash).live_count(self.now);
        let is_expired = expires_at.is_some_and(|at| at <= self.now.as_millis())
            || matches!(&value, Ok(Value::Hash(hash)) if live_count(hash) == 0);
        if is_expired {
            self.report.expired_count += 1;
            return Ok(());
        }
        self.current = if self.database.is_some() { 0 } else { database };
        let Some(target) = Database::new(self.current) else {
            self.skip_key(
                &key,
                &format!("database {database}"),
                "no such database; see --database",
            );
            return Ok(());
        };
        self.target.select(target)?;
        let key_bytes_max = KEY_BYTES_MAX - target.prefix().len();
        match value {
            Err(reason) => self.skip_key(&key, "not reproducible", &reason),
            Ok(Value::Other(kind)) => {
                self.skip_key(&key, kind, &format!("unsupported type: {kind}"));
            }
            Ok(_) if is_reserved(&key) => self.skip_key(&key, "reserved", "the name is reserved"),
            Ok(_) if key.len() > key_bytes_max => {
                self.skip_key(&key, "too large", &format!("the key exceeds {key_bytes_max} bytes"));
            }
            Ok(Value::String(value)) if value.len() > self.target.value_bytes_max => {
                self.skip_key(&key, "too large", TOO_LARGE);
            }
            Ok(Value::String(value)) => self.target.set(&key, &value, expires_at)?,
            // `RESTORE` limits the size of a hash and the number of its fields.
            Ok(Value::Hash(hash))
                if hash.len() > PART_BYTES_MAX.min(self.target.value_bytes_max / 8) =>
            {
                self.target.set_fields(&key, Fields::new(&hash).live(self.now), expires_at)?;
            }
            Ok(hash @ Value::Hash(_)) => {
                self.target.restore(&key, &dump(&hash, self.now), expires_at)?;
            }
            Ok(Value::Collection(contents)) => {
                let bytes_max = self.target.value_bytes_max;
                let parts = contents.into_parts(PART_BYTES_MAX.min(bytes_max / 2)).into_iter();
                let counted = parts.map(|part| (part.count(), Value::Collection(part)));
                let parts: Vec<_> =
                    counted.map(|(count, it)| (dump(&it, self.now), count)).collect();
                match &parts[..] {
                    _ if parts.iter().any(|it| it.0.len() > bytes_max) => {
                        self.skip_key(&key, "too large", TOO_LARGE);
                    }
                    [(payload, _)] => self.target.restore(&key, payload, expires_at)?,
                    parts => self.target.restore_parts(&key, parts, expires_at)?,
                }
            }
        }
        Ok(())
    }

    /// Reports skipped data other than keys.
    fn report_non_keys(&mut self, source: &Source, recovered: &ReplayResult) {
        for name in recovered.libraries() {
            self.skip("function library", &format!("function library {name:?}"));
        }
        for (name, count) in recovered.opaque_commands() {
            let risk = "which may also have changed keys that they do not name";
            self.skip("unsupported command", &format!("{count} {name:?} commands, {risk}"));
        }
        if source.is_truncated {
            let description = "the incomplete command or transaction at the end of the log";
            self.skip("truncated tail", description);
        }
    }

    fn skip_key(&mut self, key: &[u8], category: &str, reason: &str) {
        let escaped = key[..key.len().min(PRINTED_KEY_BYTES_MAX)].escape_ascii();
        let ellipsis = if key.len() > PRINTED_KEY_BYTES_MAX { "..." } else { "" };
        let place =
            if self.current > 0 { format!(" in database {}", self.current) } else { String::new() };
        self.skip(category, &format!("key \"{escaped}\"{ellipsis}{place}: {reason}"));
    }

    fn skip(&mut self, category: &str, description: &str) {
        *self.report.skipped.entry(category.to_owned()).or_default() += 1;
        // The exit status reports the loss even if standard error is closed.
        let _ = writeln!(self.log, "skipped {description}");
    }
}
