//! `gridkv export`: writes the keys of a running node, or of its entire cluster, to an RDB file
//! that Redis and Valkey can load.
//!
//! `GRIDKV EXPORT` streams the keys with cursors in between. After a failure, the file is cut back
//! to the last cursor, and the export continues from there on any node.

use std::fs::File;
use std::io::{BufReader, Seek, SeekFrom, Write};
use std::path::Path;
use std::time::Instant;

use clap::{Arg, ArgMatches, Command};
use gridkv_cluster::WallTime;
use gridkv_cluster::model::token::database::Database;
use gridkv_core::rdb::{
    EXPORT_CURSOR, EXPORT_ERROR, EXPORT_PLACEHOLDER, Entries, Entry, Format, Value, Writer,
};
use gridkv_core::types::hash::Fields;
use gridkv_storage::atomic_file::{Access, AtomicFile, FileError};

use super::client::{Client, OUTAGE_TIMEOUT, RETRY_INTERVAL};
use super::values::read_large;
use super::{Progress, Result, describe_key, file_error, log, node_addresses, now};
use crate::cli::connection::{Connection, Failure, Socket, request};
use crate::cli::node_flag;
use crate::cli::{flag, format_bytes, print_line, required};

const CHUNK_BYTES: usize = 256 << 10;
const FORMATS: [(&str, Format); 3] =
    [("portable", Format::Portable), ("redis", Format::Redis), ("valkey", Format::Valkey)];

/// Returns the definition of the subcommand.
pub fn command() -> Command {
    let format = "the server that will load the file; redis (7.4 and later) and valkey (9 and later) \
                  also get the expiry times of hash fields";
    Command::new("export")
        .about("exports all keys and functions to a dump.rdb for Redis and Valkey")
        .arg(Arg::new("file").value_name("FILE").required(true).help("the file to write"))
        .arg(node_flag())
        .arg(
            flag("format", "FORMAT", format)
                .value_parser(FORMATS.map(|it| it.0))
                .default_value("portable"),
        )
}

/// Runs the subcommand. Fails with a message for the user.
pub fn run(matches: &ArgMatches) -> Result<(), String> {
    let file = required(matches, "file");
    let format = FORMATS.iter().find(|it| it.0 == required(matches, "format")).map(|it| it.1);
    let client = Client::connect(&node_addresses(required(matches, "node"))?)?;
    let describe = |error: FileError| file_error(&error.path, error.source);
    // An existing file is replaced only by a complete one.
    let output = AtomicFile::create(Path::new(file), ".part", Access::Default).map_err(describe)?;
    let position =
        Position { writer: Writer::new(format.unwrap_or_default()), ..Position::default() };
    let export = Export {
        client,
        output: &output,
        buffer: Vec::new(),
        position,
        progress: Progress::default(),
    };
    let Position { key_count, bytes, expiring_count, .. } = export.run()?;
    output.commit().map_err(describe)?;
    print_line(&format!("{key_count} keys were written to {file} ({})", format_bytes(bytes)));
    if expiring_count > 0 && format == Some(Format::Portable) {
        print_line(&format!(
            "{expiring_count} hashes have field expiry times, which `gridkv import` preserves but \
             Redis and Valkey ignore; use --format for them"
        ));
    }
    Ok(())
}

/// A point in the file.
#[derive(Clone, Default)]
struct Position {
    writer: Writer,
    bytes: u64,
    key_count: u64,
    /// Number of hashes with expiring fields.
    expiring_count: u64,
}

struct Export<'a> {
    client: Client,
    output: &'a AtomicFile,
    /// The bytes that follow `position.bytes`.
    buffer: Vec<u8>,
    position: Position,
    progress: Progress,
}

impl Export<'_> {
    fn run(mut self) -> Result<Position, String> {
        self.position.writer.begin(&mut self.buffer);
        self.flush()?;
        let (mut resume, mut advanced_at) =
            ((b"0".to_vec(), self.position.clone()), Instant::now());
        loop {
            let cursor = resume.0.clone();
            let problem = match self.copy(&mut resume) {
                Ok(()) => break,
                Err(Failure::Broken(problem)) => problem,
                Err(Failure::Fatal(problem)) => return Err(problem),
            };
            if resume.0 != cursor {
                advanced_at = Instant::now();
                log(&format!("resuming after: {problem}"));
            } else if advanced_at.elapsed() > OUTAGE_TIMEOUT {
                return Err(problem);
            }
            self.buffer.clear();
            self.position = resume.1.clone();
            let (mut file, bytes): (&File, _) = (self.output.file(), self.position.bytes);
            let result = file.set_len(bytes).and_then(|()| file.seek(SeekFrom::Start(bytes)));
            result.map_err(|error| file_error(self.output.temporary_path(), error))?;
            self.client.on_break();
            std::thread::sleep(RETRY_INTERVAL);
        }
        self.position.writer.clone().finish(&mut self.buffer);
        self.flush().map(|()| self.position)
    }

    /// Copies the keys from the cursor of `resume` on, and advances that.
    fn copy(&mut self, resume: &mut (Vec<u8>, Position)) -> Result<(), Failure> {
        let mut connection = Connection::open(self.client.address())?;
        connection.write(&request(&[b"GRIDKV", b"EXPORT", &resume.0]))?;
        let line = connection.read_line().map_err(|error| connection.failure(&error))?;
        if !line.starts_with(b"$EOF:") {
            return Err(connection.refusal(b"the export", line.strip_prefix(b"-").unwrap_or(&line)));
        }
        match self.copy_entries(&mut connection.input, resume) {
            Ok(Ok(None)) => Ok(()),
            Ok(Ok(Some(error))) => Err(connection.refusal(b"the export", &error)),
            Ok(Err(problem)) => Err(Failure::Fatal(problem)),
            Err(error) => Err(connection.failure(&error)),
        }
    }

    /// Returns the error with which the node has ended the export, if any.
    fn copy_entries(
        &mut self,
        input: &mut BufReader<Socket>,
        resume: &mut (Vec<u8>, Position),
    ) -> std::io::Result<Result<Option<Vec<u8>>, String>> {
        let mut entries = Entries::new(input)?;
        while let Some(entry) = entries.next().transpose()? {
            let cursor = entries.take_field(EXPORT_CURSOR);
            if cursor.is_some() || self.buffer.len() >= CHUNK_BYTES {
                if let Err(problem) = self.flush() {
                    return Ok(Err(problem));
                }
                if let Some(cursor) = cursor {
                    *resume = (cursor, self.position.clone());
                }
            }
            if let Err(problem) = self.add(entry, entries.take_field(EXPORT_PLACEHOLDER).is_some())
            {
                return Ok(Err(problem));
            }
        }
        // They precede the keys of every attempt, so only the last attempt writes them.
        entries
            .libraries()
            .iter()
            .for_each(|it| self.position.writer.library(&mut self.buffer, it.1));
        Ok(Ok(entries.take_field(EXPORT_ERROR)))
    }

    fn add(&mut self, entry: Entry, is_placeholder: bool) -> Result<(), String> {
        let Entry { database, key, mut value, mut expires_at } = entry;
        let unreadable =
            |problem: &str| format!("cannot export {}: {problem}", describe_key(database, &key));
        if is_placeholder {
            let state =
                read_large(&mut self.client, database, &key)?.map_err(|it| unreadable(&it))?;
            let Some(state) = state else { return Ok(()) };
            (value, expires_at) = (state.value, state.expires_at);
        }
        let stored_key =
            Database::new(database).ok_or_else(|| unreadable("no such database"))?.key(&key);
        match &value {
            Value::Other(kind) => return Err(unreadable(kind)),
            Value::Hash(hash) if Fields::new(hash).has_expiries() => {
                self.position.expiring_count += 1;
            }
            _ => {}
        }
        let expires_at = expires_at.map(WallTime::from_millis);
        self.position.writer.entry(&mut self.buffer, &stored_key, &value, expires_at, now());
        self.position.key_count += 1;
        Ok(())
    }

    fn flush(&mut self) -> Result<(), String> {
        let result = self.output.file().write_all(&self.buffer);
        result.map_err(|error| file_error(self.output.temporary_path(), error))?;
        self.position.bytes += self.buffer.len() as u64;
        self.buffer.clear();
        let Position { key_count, bytes, .. } = self.position;
        self.progress.show(|| format!("exported {key_count} keys ({})", format_bytes(bytes)));
        Ok(())
    }
}
