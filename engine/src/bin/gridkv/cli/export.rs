//! `gridkv export`: writes the keys of a running node, or of its entire cluster, to an RDB file
//! that Redis and Valkey can load.

use std::fs::File;
use std::io::{BufReader, BufWriter, Read, Write};
use std::process::ExitCode;

use clap::{Arg, ArgMatches, Command};
use gridkv::WallTime;
use gridkv::rdb::{Entries, Value};
use gridkv_cluster::hash::Fields;

use super::admin::node_flag;
use super::target::open;
use super::{human, required, say};

/// Length of the EOF marker that terminates a streamed dump.
const MARK_BYTES: usize = 40;
/// Maximum length of the first line of the reply.
const LINE_BYTES_MAX: usize = 1 << 10;

pub(super) fn command() -> Command {
    Command::new("export")
        .about("exports all keys and their expiry times to a dump.rdb for Redis and Valkey")
        .arg(Arg::new("file").value_name("FILE").required(true).help("the file to write"))
        .arg(node_flag())
}

pub(super) fn run(matches: &ArgMatches) -> ExitCode {
    let file = required(matches, "file");
    match export(file, required(matches, "node")) {
        Ok(Exported { count, bytes, expiring_count }) => {
            say(&format!("{count} keys were written to {file} ({})", human(bytes)));
            if expiring_count > 0 {
                say(&format!(
                    "{expiring_count} hashes have field expiry times, which `gridkv import` preserves but Redis and Valkey ignore"
                ));
            }
            ExitCode::SUCCESS
        }
        Err(problem) => crate::fail(&problem),
    }
}

/// Totals of an export: keys, file size in bytes, and hashes with expiring fields.
struct Exported {
    count: usize,
    bytes: u64,
    expiring_count: usize,
}

fn export(file: &str, from: &str) -> Result<Exported, String> {
    // Write to a temporary file, so that an existing file is replaced only by a complete one.
    let part = format!("{file}.part");
    let exported = export_to(&part, from).and_then(|done| {
        std::fs::rename(&part, file).map_err(|error| format!("{file}: {error}"))?;
        Ok(done)
    });
    if exported.is_err() {
        // The temporary file may not have been created.
        let _ = std::fs::remove_file(&part);
    }
    exported
}

/// Streams a dump from the node into the file at `part`, then verifies the file.
fn export_to(part: &str, from: &str) -> Result<Exported, String> {
    let mut stream = open(from)?;
    let broken = |error: std::io::Error| format!("{from}: {error}");
    let unwritten = |error: std::io::Error| format!("{part}: {error}");
    stream.write_all(b"*1\r\n$4\r\nSYNC\r\n").map_err(broken)?;
    let mut input = BufReader::with_capacity(256 << 10, stream);
    let mut line = Vec::new();
    while line.last() != Some(&b'\n') {
        let mut byte = [0];
        input.read_exact(&mut byte).map_err(broken)?;
        line.extend(byte);
        if line.len() > LINE_BYTES_MAX {
            return Err(format!("{from} sent an invalid reply to SYNC"));
        }
    }
    let line = line.trim_ascii();
    let mark = line.strip_prefix(b"$EOF:").filter(|mark| mark.len() == MARK_BYTES);
    let mark = mark.ok_or_else(|| {
        let said = String::from_utf8_lossy(line);
        format!("{from} refused the export: {}", said.trim_start_matches('-'))
    })?;
    let mut file = BufWriter::new(File::create(part).map_err(unwritten)?);
    // Hold back the last bytes, because they may be the EOF marker.
    let (mut held, mut chunk, mut bytes) = (Vec::new(), vec![0; 256 << 10], 0);
    while held != mark {
        let len = input.read(&mut chunk).map_err(broken)?;
        if len == 0 {
            return Err(format!("{from} closed the connection before the dump was complete"));
        }
        held.extend_from_slice(&chunk[..len]);
        let ready = held.len().saturating_sub(MARK_BYTES);
        file.write_all(&held[..ready]).map_err(unwritten)?;
        bytes += ready as u64;
        held.drain(..ready);
    }
    let file = file.into_inner().map_err(|error| unwritten(error.into_error()))?;
    file.sync_all().map_err(unwritten)?;
    // Read the file back to verify its format and checksum.
    let written = BufReader::with_capacity(1 << 20, File::open(part).map_err(unwritten)?);
    let (mut count, mut expiring_count) = (0, 0);
    for entry in Entries::new(written).map_err(unwritten)? {
        if let Value::Hash(hash) = entry.map_err(unwritten)?.value {
            expiring_count += usize::from(Fields::of(&hash).next_expiry(WallTime::EPOCH).is_some());
        }
        count += 1;
    }
    Ok(Exported { count, bytes, expiring_count })
}
