//! Parsers for the trace file formats.

use std::io::{self, BufRead, BufReader, ErrorKind, Read};

use gridkv_core::rdb::{Commands, Entries, Value};

use super::builder::{Builder, clamped_len};
use super::{BYTES_MAX, COMMAND_NAME_LEN_MAX, VALUE_BYTES_MAX};
use crate::workload::Operation;

/// Number of leading bytes from which the format is detected.
const HEAD_BYTES: u64 = 64;

/// Adds the contents of a file to `builder`, detecting the format from its first bytes.
pub(super) fn read(mut file: impl Read, builder: &mut Builder) -> io::Result<()> {
    let mut head = Vec::new();
    file.by_ref().take(HEAD_BYTES).read_to_end(&mut head)?;
    let has_prefix = |prefix: &str| head.starts_with(prefix.as_bytes());
    // `MONITOR` output starts with an optional `OK` line, a timestamp and ` [`.
    let after_time = head.iter().position(|it| !b"0123456789.OK\r\n".contains(it));
    let is_monitor = after_time.is_some_and(|at| at > 0 && head[at..].starts_with(b" ["));
    let input = BufReader::new(head.as_slice().chain(file));
    builder.database = 0;
    if has_prefix("REDIS0") || has_prefix("VALKEY0") {
        read_rdb(input, builder)
    } else if has_prefix("*") || has_prefix("#TS:") {
        read_aof(input, builder)
    } else if ["ERR ", "NOAUTH ", "NOPERM ", "(error) "].into_iter().any(has_prefix) {
        Err(invalid(1, "this is an error from a server, not a recording"))
    } else if is_monitor {
        read_monitor(input, builder)
    } else {
        read_csv(input, builder)
    }
}

fn invalid(line: u64, reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("line {line}: {reason}"))
}

fn parse_database(digits: &[u8]) -> Option<u16> {
    str::from_utf8(digits).ok()?.parse().ok()
}

fn invalid_database() -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "a database number must be from 0 to 65535")
}

fn read_rdb(input: impl BufRead, builder: &mut Builder) -> io::Result<()> {
    let mut entries = Entries::new(input)?;
    while builder.has_capacity() {
        let Some(entry) = entries.next().transpose()? else {
            // If the dump is the preamble of an append-only file, commands follow.
            return read_aof(entries.into_inner(), builder);
        };
        builder.database = entry.database.try_into().map_err(|_| invalid_database())?;
        match entry.value {
            Value::String(value) => {
                builder.intern_key(&entry.key, Some(clamped_len(&value)), true);
            }
            Value::Hash(_) => builder.record_skipped("of type hash"),
            Value::Collection(it) => {
                builder.record_skipped(&format!("of type {}", it.kind().name()));
            }
            Value::Other(kind) => builder.record_skipped(&format!("of type {kind}")),
        }
    }
    Ok(())
}

fn read_aof(input: impl BufRead, builder: &mut Builder) -> io::Result<()> {
    builder.database = 0;
    for arguments in Commands::new(input) {
        match arguments {
            _ if !builder.has_capacity() => break,
            Ok(arguments) => {
                if let [name, number] = &arguments[..]
                    && name.eq_ignore_ascii_case(b"select")
                {
                    builder.database = parse_database(number).ok_or_else(invalid_database)?;
                }
                builder.add_command(b"", &arguments.iter().map(Vec::as_slice).collect::<Vec<_>>());
            }
            // The file of a running server may end in the middle of a command.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => break,
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Parses `MONITOR` lines such as `1339518083.107412 [0 127.0.0.1:60866] "set" "key" "a\x00"`.
fn read_monitor(mut input: impl BufRead, builder: &mut Builder) -> io::Result<()> {
    let mut line = Vec::new();
    for number in 1.. {
        line.clear();
        input.by_ref().take(BYTES_MAX as u64).read_until(b'\n', &mut line)?;
        // A recording is stopped by a signal, possibly in the middle of a line.
        if line.last() != Some(&b'\n') || !builder.has_capacity() {
            break;
        }
        let line = line.trim_ascii();
        if line.is_empty() || line == b"OK" {
            continue;
        }
        let (database, client, arguments) =
            parse_monitor_line(line).ok_or_else(|| invalid(number, "invalid MONITOR output"))?;
        // Skip commands issued by a script, because replaying the script issues them again.
        if client != b"lua" {
            builder.database = database;
            builder.add_command(client, &arguments.iter().map(Vec::as_slice).collect::<Vec<_>>());
        }
    }
    Ok(())
}

/// The database, the client and the arguments of a command.
type MonitorLine<'a> = (u16, &'a [u8], Vec<Vec<u8>>);

fn parse_monitor_line(line: &[u8]) -> Option<MonitorLine<'_>> {
    let end = line.windows(3).position(|it| it == b"] \"")?;
    let mut words = line[..end].splitn(3, |it| *it == b' ').skip(1);
    let database = parse_database(words.next()?.strip_prefix(b"[")?)?;
    Some((database, words.next()?, unquote(&line[end + 2..])?))
}

/// Parses double-quoted arguments with C escapes.
fn unquote(text: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (mut arguments, mut bytes) = (Vec::new(), text.iter().copied());
    while let Some(first) = bytes.find(|it| *it != b' ') {
        if first != b'"' {
            return None;
        }
        let mut word = Vec::new();
        loop {
            word.push(match bytes.next()? {
                b'"' => break,
                b'\\' => match bytes.next()? {
                    b'n' => b'\n',
                    b'r' => b'\r',
                    b't' => b'\t',
                    b'a' => b'\x07',
                    b'b' => b'\x08',
                    b'x' => {
                        let hex = [bytes.next()?, bytes.next()?];
                        u8::from_str_radix(str::from_utf8(&hex).ok()?, 16).ok()?
                    }
                    other => other,
                },
                other => other,
            });
        }
        arguments.push(word);
    }
    Some(arguments)
}

/// Parses CSV. The key is in the first column, unless a header names the columns `key`, `op` and
/// `size`.
fn read_csv(input: impl Read, builder: &mut Builder) -> io::Result<()> {
    let mut options = csv::ReaderBuilder::new();
    // Bound the input, because a file without line breaks would be read as a single record.
    let mut rows =
        options.has_headers(false).flexible(true).from_reader(input.take(BYTES_MAX as u64 * 2));
    let (mut key_column, mut operation_column, mut size_column) = (0, None, None);
    for (row, line) in rows.byte_records().zip(1..) {
        let row = row?;
        let column = |names: &[&str]| {
            row.iter().position(|cell| {
                names.iter().any(|it| cell.trim_ascii().eq_ignore_ascii_case(it.as_bytes()))
            })
        };
        if line == 1
            && let Some(at) = column(&["key"])
        {
            key_column = at;
            operation_column = column(&["op", "operation", "command"]);
            size_column = column(&["size", "value_size"]);
            continue;
        }
        if !builder.has_capacity() {
            break;
        }
        let cell = |at| row.get(at).ok_or_else(|| invalid(line, "a column is missing"));
        let word = |at| cell(at).map(|it| String::from_utf8_lossy(it).trim().to_lowercase());
        let size = size_column.map(word).transpose()?.filter(|it| !it.is_empty()).map(|text| {
            let size = text.parse().ok().filter(|it| *it <= VALUE_BYTES_MAX);
            size.ok_or_else(|| invalid(line, "the size must be a number of bytes up to 512 MiB"))
        });
        let name = operation_column.map(word).transpose()?;
        let operation = name.as_deref().and_then(csv_operation);
        if let (Some(unknown), None) = (name, operation) {
            let name: String = unknown.chars().take(COMMAND_NAME_LEN_MAX).collect();
            builder.record_skipped(&name.escape_debug().to_string());
            continue;
        }
        builder.add_request(operation, cell(key_column)?, size.transpose()?);
    }
    Ok(())
}

fn csv_operation(name: &str) -> Option<Operation> {
    match name {
        "get" | "gets" | "read" => Some(Operation::Get),
        "set" | "add" | "replace" | "write" => Some(Operation::Set),
        "del" | "delete" => Some(Operation::Delete),
        "exists" | "incr" | "append" => Operation::from_name(name),
        _ => None,
    }
}
