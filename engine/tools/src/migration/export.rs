//! `gridkv export`: writes the keys of a running node, or of its entire cluster, to an RDB file
//! that Redis and Valkey can load.
//!
//! It lists the keys and reads each once. All its requests can be repeated on any member.

use std::collections::HashSet;
use std::io::Write;
use std::path::Path;

use clap::{Arg, ArgMatches, Command};
use gridkv_cluster::WallTime;
use gridkv_cluster::model::token::database::Database;
use gridkv_core::rdb::{Format, Value, Writer};
use gridkv_core::types::hash::Fields;
use gridkv_storage::atomic_file::{Access, AtomicFile, FileError};

use super::client::Client;
use super::keys::{BATCH_KEYS_MAX, Cursor, KeyHash, unlisted};
use super::values::{State, read_gridkv, read_libraries};
use super::{Progress, Result, describe_key, file_error, log, node_addresses, now};
use crate::cli::{flag, format_bytes, node_flag, print_line, required, switch};

const CHUNK_BYTES: usize = 256 << 10;
const FORMATS: [(&str, Format); 3] =
    [("portable", Format::Portable), ("redis", Format::Redis), ("valkey", Format::Valkey)];

/// Returns the definition of the subcommand.
pub fn command() -> Command {
    let format = "the server that will load the file; redis (7.4 and later) and valkey (9 and later) \
                  also get the expiry times of hash fields";
    let partial =
        "writes the file without the keys that cannot be read, names them, and exits with status 1";
    Command::new("export")
        .about("exports all keys and functions to a dump.rdb for Redis and Valkey")
        .arg(Arg::new("file").value_name("FILE").required(true).help("the file to write"))
        .arg(node_flag())
        .arg(
            flag("format", "FORMAT", format)
                .value_parser(FORMATS.map(|it| it.0))
                .default_value("portable"),
        )
        .arg(switch("partial", partial))
}

/// Runs the subcommand. Fails with a message for the user.
pub fn run(matches: &ArgMatches) -> Result<(), String> {
    let file = required(matches, "file");
    let format = FORMATS.iter().find(|it| it.0 == required(matches, "format")).map(|it| it.1);
    let client = Client::connect(&node_addresses(required(matches, "node"))?)?;
    let describe = |error: FileError| file_error(&error.path, error.source);
    // An existing file is replaced only by a finished one.
    let output = AtomicFile::create(Path::new(file), ".part", Access::Default).map_err(describe)?;
    let export = Export {
        client,
        output: &output,
        allows_partial: matches.get_flag("partial"),
        writer: Writer::new(format.unwrap_or_default()),
        buffer: Vec::new(),
        totals: Totals::default(),
        skipped: Vec::new(),
        progress: Progress::default(),
    };
    let Totals { key_count, bytes, expiring_count, skipped_count } = export.run()?;
    output.commit().map_err(describe)?;
    print_line(&format!("{key_count} keys were written to {file} ({})", format_bytes(bytes)));
    if expiring_count > 0 && format == Some(Format::Portable) {
        print_line(&format!(
            "{expiring_count} hashes have field expiry times, which `gridkv import` preserves but \
             Redis and Valkey ignore; use --format for them"
        ));
    }
    match skipped_count {
        0 => Ok(()),
        count => Err(format!("{file} is incomplete: {count} keys were skipped")),
    }
}

#[derive(Clone, Copy, Default)]
struct Totals {
    bytes: u64,
    key_count: u64,
    /// Number of hashes with expiring fields.
    expiring_count: u64,
    skipped_count: u64,
}

struct Export<'a> {
    client: Client,
    output: &'a AtomicFile,
    allows_partial: bool,
    writer: Writer,
    /// The bytes that follow `totals.bytes`.
    buffer: Vec<u8>,
    totals: Totals,
    /// The keys that have been named as skipped, with their databases.
    skipped: Vec<(u64, Vec<u8>)>,
    progress: Progress,
}

impl Export<'_> {
    fn run(mut self) -> Result<Totals> {
        self.writer.begin(&mut self.buffer);
        for (_, source) in read_libraries(&mut self.client)?.iter() {
            self.writer.library(&mut self.buffer, source);
        }
        let (mut cursor, mut seen) = (Cursor::default(), HashSet::new());
        while let Some(page) = cursor.scan_log(&mut self.client)? {
            for (database, mut keys) in page {
                keys.retain(|name| seen.insert(KeyHash::of(database, name)));
                self.copy(database, &keys)?;
            }
        }
        for database in Database::all().map(|it| it.index() as u64) {
            let mut cursor = Cursor::default();
            while let Some(mut keys) = cursor.scan(&mut self.client, database)? {
                keys.retain(|name| seen.insert(KeyHash::of(database, name)));
                self.copy(database, &keys)?;
            }
        }
        if let Some((count, problem)) = unlisted(&mut self.client, &self.skipped)? {
            self.skip(count, &problem)?;
        }
        self.writer.clone().finish(&mut self.buffer);
        self.flush().map(|()| self.totals)
    }

    fn copy(&mut self, database: u64, keys: &[Vec<u8>]) -> Result {
        for keys in keys.chunks(BATCH_KEYS_MAX) {
            let names: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
            for (name, reading) in
                names.iter().zip(read_gridkv(&mut self.client, database, &names)?)
            {
                let added =
                    reading.and_then(|it| it.map_or(Ok(()), |it| self.add(database, name, &it)));
                if let Err(problem) = added {
                    self.skip(1, &format!("{}: {problem}", describe_key(database, name)))?;
                    self.skipped.push((database, name.to_vec()));
                }
                if self.buffer.len() >= CHUNK_BYTES {
                    self.flush()?;
                }
            }
        }
        Ok(())
    }

    fn add(&mut self, database: u64, name: &[u8], state: &State) -> Result<(), String> {
        let stored_key = Database::new(database).ok_or("no such database")?.key(name);
        match &state.value {
            Value::Other(kind) => return Err((*kind).to_owned()),
            Value::Hash(hash) if Fields::new(hash).has_expiries() => {
                self.totals.expiring_count += 1;
            }
            _ => {}
        }
        let expires_at = state.expires_at.map(WallTime::from_millis);
        self.writer.entry(&mut self.buffer, &stored_key, &state.value, expires_at, now());
        self.totals.key_count += 1;
        Ok(())
    }

    fn skip(&mut self, count: u64, problem: &str) -> Result {
        if !self.allows_partial {
            return Err(format!("cannot export {problem}; --partial skips such keys").into());
        }
        log(&format!("skipped {problem}"));
        self.totals.skipped_count += count;
        Ok(())
    }

    fn flush(&mut self) -> Result {
        let result = self.output.file().write_all(&self.buffer);
        result.map_err(|error| file_error(self.output.temporary_path(), error))?;
        self.totals.bytes += self.buffer.len() as u64;
        self.buffer.clear();
        let Totals { key_count, bytes, .. } = self.totals;
        self.progress.show(|| format!("exported {key_count} keys ({})", format_bytes(bytes)));
        Ok(())
    }
}
