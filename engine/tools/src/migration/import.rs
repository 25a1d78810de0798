//! `gridkv import`: copies the keys of a Redis or Valkey dump, append-only log or live
//! server to a running node. For files:
//!
//! 1. Validate all input, so that nothing of a corrupt file is written.
//! 2. Replay the logged commands in this process ([`crate::aof`]), on the keys that they
//!    name.
//! 3. Write the final value of each key. The other keys of the dump are streamed.
//!
//! Each skipped key is named, and makes the exit status 1 unless `--partial` is given.

use std::path::{Path, PathBuf};

use clap::{Arg, ArgMatches, Command};
use gridkv_cluster::{ShardRange, TokenKey};
use gridkv_core::rdb::{Value, join};
use gridkv_core::types::hash::Fields;
use gridkv_storage::atomic_file::{self, Access};
use gridkv_storage::{Eviction, MemoryStorage, Options, Tombstones};
use rustix::rand::{GetRandomFlags, getrandom};

use super::loader::{Loader, Report};
use super::{
    Progress, Result, database_flag, describe_key, file_error, live, log, mapping, node_addresses,
    now, source_address, source_tls_flags, value_memory_bytes,
};
use crate::aof::{OutOfMemory, RecoveredKey, Replay, ReplayResult};
use crate::cli::node_flag;
use crate::cli::{flag, optional, print_line, required, switch};
use crate::migration::source::{PART_BYTES_MAX, Parts, Source};

/// The type name reported for a key whose commands cannot be replayed because of its size.
const TOO_LARGE: &str = "collection that is too large to replay";

/// A resumed import checks that the target still has one in this many of the earlier keys.
const SAMPLE_INTERVAL: u64 = 1_024;

/// Returns the definition of the subcommand.
pub fn command() -> Command {
    let source = "redis://[USER[:PASSWORD]@]HOST[:PORT], rediss:// for TLS, a dump.rdb, an \
                  appendonlydir, its manifest, or a single append-only file";
    let node = "the node's client address, as for `gridkv cli`; add other members after commas to \
                continue if it fails";
    let state = "where to keep the progress, so that the same command resumes after an interruption \
                 [default with --follow: gridkv-import]";
    let pause =
        "when interrupted, pauses the writes of the server for this long, so that none is missed";
    Command::new("import")
        .about("copies the keys of a Redis or Valkey server, dump or append-only log to a running node")
        .arg(Arg::new("source").value_name("SOURCE").required(true).help(source))
        .arg(node_flag().help(node))
        .arg(switch("follow", "keeps applying the writes of the server until it is interrupted"))
        .arg(flag("pause", "TIME", pause).requires("follow").value_parser(humantime::parse_duration))
        .arg(database_flag())
        .arg(flag("state", "DIR", state))
        .arg(switch("partial", "exits with status 0 even if data was skipped"))
        .args(source_tls_flags())
}

/// Runs the subcommand. Fails with a message for the user.
pub fn run(matches: &ArgMatches) -> Result<(), String> {
    let (source, state) = (required(matches, "source"), optional(matches, "state").map(Path::new));
    let (nodes, mapping) = (node_addresses(required(matches, "node"))?, mapping(matches)?);
    let (follows, is_partial) = (matches.get_flag("follow"), matches.get_flag("partial"));
    let report = if source.contains("://") {
        let source = source_address(source, matches)?;
        let pause = matches.get_one("pause").copied();
        let options = live::Options { source, nodes, mapping, is_partial, pause };
        if follows {
            live::follow(options, state.unwrap_or_else(|| Path::new("gridkv-import")))?
        } else {
            live::copy_once(options, state)?
        }
    } else if follows {
        return Err("--follow needs a server, such as redis://HOST:6379".to_owned());
    } else {
        let source = Source::open(Path::new(source), value_memory_bytes())?;
        let mut loader = Loader::connect(&nodes, "gridkv-import", &mapping)?;
        let target = format!("{} {}", nodes[0].endpoint, loader.client.loss_stamp()?);
        let identity = format!("{} {target} {mapping:?}", source.identity());
        let checkpoint = state.map(|it| Checkpoint::open(it, identity)).transpose()?;
        import(&source, &mut loader, checkpoint)?;
        loader.report
    };
    print_line(&report.summary());
    if report.skipped.is_empty() || is_partial {
        return Ok(());
    }
    Err("the import is incomplete; use --partial to accept the skipped data".to_owned())
}

/// A file with the number of keys that an interrupted import has dealt with.
pub(super) struct Checkpoint {
    path: PathBuf,
    /// Describes the input and the target.
    identity: String,
    done_count: u64,
}

impl Checkpoint {
    fn open(directory: &Path, identity: String) -> Result<Self, String> {
        std::fs::create_dir_all(directory).map_err(|error| file_error(directory, error))?;
        let path = directory.join("progress");
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let done_count = text.strip_prefix(&identity).and_then(|it| it.trim().parse().ok());
        done_count.inspect(|count| log(&format!("resuming after {count} keys")));
        Ok(Self { path, identity, done_count: done_count.unwrap_or(0) })
    }

    /// Fails if the target lacks a key that the interrupted import has written, and that cannot have expired.
    fn confirm(&self, written: &RecoveredKey, loader: &mut Loader) -> Result<(), String> {
        let RecoveredKey { database, key, value, expires_at } = written;
        let is_lasting = match value {
            Ok(Value::Hash(hash)) => Fields::new(hash).stored().any(|it| it.expires_at.is_none()),
            Ok(Value::String(_) | Value::Collection(_)) => true,
            Ok(Value::Other(_)) | Err(_) => false,
        };
        let is_expected = is_lasting && expires_at.is_none() && loader.target(*database).is_some();
        if is_expected && loader.count_existing(*database, &[key])? == 0 {
            let key = describe_key(*database, key);
            return Err(file_error(
                &self.path,
                format!("the target has lost {key}; remove this file to start again"),
            ));
        }
        Ok(())
    }

    fn save(&self, done_count: u64) -> Result<(), String> {
        let text = format!("{}\n{done_count}\n", self.identity);
        let result = atomic_file::replace(&self.path, ".new", Access::Default, text.as_bytes());
        result.map_err(|error| file_error(&error.path, error.source))
    }
}

/// Writes all keys and libraries of `source`.
pub(super) fn import(
    source: &Source,
    loader: &mut Loader,
    checkpoint: Option<Checkpoint>,
) -> Result<(), String> {
    let command_count: usize = source.parts.iter().map(|part| part.command_count).sum();
    loader.report.replayed_count += command_count as u64;
    let recovered = replay(source, loader.value_bytes_max, command_count)?;
    report_non_keys(&mut loader.report, source, &recovered);
    let result = write_all(source, recovered, loader, checkpoint.as_ref());
    let written_count = loader.report.written_count;
    result
        .map_err(|problem| format!("{problem}; {written_count} keys were written before that"))?;
    if let Some(checkpoint) = checkpoint {
        // A short import has saved none.
        let _ = std::fs::remove_file(checkpoint.path);
    }
    Ok(())
}

/// Replays the logged commands in an in-memory store, starting from the keys of the dump that they
/// name.
fn replay(
    source: &Source,
    value_bytes_max: usize,
    command_count: usize,
) -> Result<ReplayResult, String> {
    let mut secret = [0; TokenKey::BYTES];
    rustix::io::retry_on_intr(|| getrandom(&mut secret[..], GetRandomFlags::empty()))
        .map_err(|error| format!("cannot get random bytes: {error}"))?;
    let token_key = TokenKey::new(secret);
    let store = MemoryStorage::new(&Options {
        range: ShardRange::new(0, 1),
        token_key: token_key.clone(),
        disk: None,
        memory_bytes_max: Some(super::machine_memory() / 2),
        eviction: Eviction::Refuse,
        tombstones: Tombstones::Drop,
        seed: 0,
    });
    let metadata = (source.libraries.clone(), source.slot_imports.clone());
    let mut replay = Replay::new(Box::new(store), token_key, value_bytes_max, now(), metadata);
    let too_large =
        |error: OutOfMemory| format!("{error}; import a dump (SAVE) instead, which is streamed");
    if command_count > 0 {
        source.for_each_entry(PART_BYTES_MAX, |mut entry, later| {
            if !source.touched.contains(&entry.key) {
                return Ok(());
            }
            entry.value = join_parts(entry.value, later)?;
            replay.load(entry).map_err(too_large)
        })?;
    }
    let (mut progress, mut replayed_count) = (Progress::default(), 0);
    for part in &source.parts {
        replay.begin_file();
        part.for_each_command(|arguments| {
            progress.show(|| format!("replayed {replayed_count} of {command_count} commands"));
            replayed_count += 1;
            replay.apply(arguments).map_err(too_large)
        })?;
    }
    Ok(replay.finish())
}

/// Returns a whole value, or the name of the reason why it cannot be replayed.
fn join_parts(first: Value, later: Parts<'_>) -> Result<Value, String> {
    let mut parts = vec![first];
    for part in later {
        if parts.len() * PART_BYTES_MAX > value_memory_bytes() {
            return Ok(Value::Other(TOO_LARGE));
        }
        parts.push(part?);
    }
    let unsupported = parts.iter().position(|it| matches!(it, Value::Other(_)));
    Ok(match unsupported {
        Some(index) => parts.swap_remove(index),
        None => join(parts).unwrap_or(Value::Other(TOO_LARGE)),
    })
}

fn write_all(
    source: &Source,
    recovered: ReplayResult,
    loader: &mut Loader,
    checkpoint: Option<&Checkpoint>,
) -> Result<(), String> {
    recovered.libraries().iter().try_for_each(|(name, code)| loader.write_library(name, code))?;
    let has_commands = source.parts.iter().any(|part| part.command_count > 0);
    let (slot_imports, skipped_count) =
        (recovered.slot_imports().clone(), loader.report.skipped_count());
    let (mut progress, mut count) = (Progress::default(), 0);
    let part_bytes = loader.part_bytes();
    let mut write = |mut key: RecoveredKey, later: Parts<'_>| -> Result<(), String> {
        count += 1;
        if let Some(checkpoint) = checkpoint.filter(|it| count <= it.done_count) {
            let is_sampled = count % SAMPLE_INTERVAL == 1 && !slot_imports.hides(&key.key);
            return if is_sampled { checkpoint.confirm(&key, loader) } else { Ok(()) };
        }
        if slot_imports.hides(&key.key) {
            if !has_commands || !slot_imports.is_end_unlogged() {
                loader.report.hidden_count += 1;
                return Ok(());
            }
            key.value = Err("the log does not show whether its slot migration has finished".into());
        }
        loader.write_parts(key, later)?;
        loader.skipped_keys.clear();
        let total = source.key_count.max(count);
        if progress.show(|| format!("imported {count} of {total} keys")) {
            loader.flush()?;
            // A resumed import must report all skipped keys again.
            let checkpoint = checkpoint.filter(|_| loader.report.skipped_count() == skipped_count);
            checkpoint.map_or(Ok(()), |it| it.save(count))?;
        }
        Ok(())
    };
    source.for_each_entry(part_bytes, |entry, later| {
        if has_commands && source.touched.contains(&entry.key) {
            return Ok(());
        }
        recovered.untouched(entry).map_or(Ok(()), |key| write(key, later))
    })?;
    recovered.into_keys().try_for_each(|key| write(key, &mut std::iter::empty()))?;
    Ok(loader.confirm()?)
}

/// Reports skipped data other than keys.
fn report_non_keys(report: &mut Report, source: &Source, recovered: &ReplayResult) {
    for (name, count) in recovered.opaque_commands() {
        let risk = "which may also have changed keys that they do not name";
        report.skip("unsupported command", &format!("{count} {name:?} commands, {risk}"));
    }
    if source.is_truncated {
        report
            .skip("truncated tail", "the incomplete command or transaction at the end of the log");
    }
}
