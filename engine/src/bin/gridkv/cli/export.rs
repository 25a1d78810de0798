//! `gridkv export`: writes the keys of a running node, or of its entire cluster, to an RDB file
//! that Redis and Valkey can load.

use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::Path;

use clap::{Arg, ArgMatches, Command};
use gridkv::WallTime;
use gridkv_core::commands::rdb::{Entries, Value};
use gridkv_core::types::hash::Fields;
use gridkv_storage::atomic_file::{Access, AtomicFile, FileError};

use super::admin::node_flag;
use super::target::open;
use super::{format_bytes, print_line, required};

/// Length of the EOF marker that terminates a streamed dump.
const MARKER_BYTES: usize = 40;
/// Maximum length of the first line of the reply.
const LINE_BYTES_MAX: usize = 1 << 10;
const CHUNK_BYTES: usize = 256 << 10;

pub(super) fn command() -> Command {
    Command::new("export")
        .about("exports all keys and their expiry times to a dump.rdb for Redis and Valkey")
        .arg(Arg::new("file").value_name("FILE").required(true).help("the file to write"))
        .arg(node_flag())
}

pub(super) fn run(matches: &ArgMatches) -> Result<(), String> {
    let file = required(matches, "file");
    let Totals { key_count, bytes, expiring_count } = export(file, required(matches, "node"))?;
    print_line(&format!("{key_count} keys were written to {file} ({})", format_bytes(bytes)));
    if expiring_count > 0 {
        print_line(&format!(
            "{expiring_count} hashes have field expiry times, which `gridkv import` preserves but \
             Redis and Valkey ignore"
        ));
    }
    Ok(())
}

struct Totals {
    key_count: usize,
    bytes: u64,
    /// Number of hashes with expiring fields.
    expiring_count: usize,
}

fn export(file: &str, address: &str) -> Result<Totals, String> {
    let file_error = |error: FileError| format!("{}: {}", error.path.display(), error.source);
    // An existing file is replaced only by a complete one.
    let output =
        AtomicFile::create(Path::new(file), ".part", Access::Default).map_err(file_error)?;
    download(&output, address)?;
    let temp_path = output.temporary_path();
    let totals = verify(temp_path).map_err(|error| format!("{}: {error}", temp_path.display()))?;
    output.commit().map_err(file_error)?;
    Ok(totals)
}

/// Streams a dump from the node into `output`.
fn download(output: &AtomicFile, address: &str) -> Result<(), String> {
    let mut stream = open(address)?;
    let read_error = |error: io::Error| format!("{address}: {error}");
    let file_error = |error: io::Error| format!("{}: {error}", output.temporary_path().display());
    stream.write_all(b"*1\r\n$4\r\nSYNC\r\n").map_err(read_error)?;
    let mut input = BufReader::with_capacity(CHUNK_BYTES, stream);
    let mut line = Vec::new();
    while line.last() != Some(&b'\n') {
        let mut byte = [0];
        input.read_exact(&mut byte).map_err(read_error)?;
        line.extend(byte);
        if line.len() > LINE_BYTES_MAX {
            return Err(format!("{address} sent an invalid reply to SYNC"));
        }
    }
    let line = line.trim_ascii();
    let marker = line.strip_prefix(b"$EOF:").filter(|marker| marker.len() == MARKER_BYTES);
    let marker = marker.ok_or_else(|| {
        let reply = String::from_utf8_lossy(line);
        format!("{address} refused the export: {}", reply.trim_start_matches('-'))
    })?;
    let mut file = BufWriter::new(output.file());
    // Hold back the last bytes, because they may be the EOF marker.
    let mut pending = Vec::new();
    let mut chunk = vec![0; CHUNK_BYTES];
    while pending != marker {
        let len = input.read(&mut chunk).map_err(read_error)?;
        if len == 0 {
            return Err(format!("{address} closed the connection before the dump was complete"));
        }
        pending.extend_from_slice(&chunk[..len]);
        let writable_len = pending.len().saturating_sub(MARKER_BYTES);
        file.write_all(&pending[..writable_len]).map_err(file_error)?;
        pending.drain(..writable_len);
    }
    file.flush().map_err(file_error)
}

/// Reads a dump back, which verifies its format and checksum.
fn verify(path: &Path) -> io::Result<Totals> {
    let file = File::open(path)?;
    let mut totals = Totals { key_count: 0, bytes: file.metadata()?.len(), expiring_count: 0 };
    for entry in Entries::new(BufReader::with_capacity(CHUNK_BYTES, file))? {
        totals.key_count += 1;
        if let Value::Hash(hash) = entry?.value
            && Fields::new(&hash).next_expiry(WallTime::EPOCH).is_some()
        {
            totals.expiring_count += 1;
        }
    }
    Ok(totals)
}
