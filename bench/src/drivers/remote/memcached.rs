//! The memcached text protocol, as specified in its `doc/protocol.txt`. Encodes requests and
//! determines the length and kind of replies.

use std::time::Duration;

use gridkv_core::resp::{ReplyKind, ScannedReply};

use crate::workload::{Operation, Request};

pub(super) const KEY_BYTES_MAX: usize = 250;

/// The maximum length of a reply line.
const LINE_BYTES_MAX: usize = 2048;

/// memcached interprets longer expiry times as Unix timestamps.
const EXPIRY_MAX: Duration = Duration::from_secs(30 * 24 * 3600);

pub(super) fn unsupported_reason(operation: Operation) -> Option<&'static str> {
    match operation {
        Operation::Exists => Some("memcached:// does not support exists"),
        Operation::Command(_) => Some("memcached:// does not support --command"),
        _ => None,
    }
}

/// Appends a request. For a read-modify-write, appends only the read.
pub(super) fn encode(out: &mut Vec<u8>, request: &Request<'_>) {
    match request.operation {
        Operation::Get | Operation::ReadModifyWrite => {
            append(out, &[b"get ", request.key, b"\r\n"]);
        }
        Operation::Set | Operation::Insert => {
            encode_store(out, b"set ", request.key, request.value, request.time_to_live);
        }
        Operation::Append => encode_store(out, b"append ", request.key, request.value, None),
        Operation::Scan => {
            out.extend_from_slice(b"get");
            request.rows.iter().for_each(|row| append(out, &[b" ", row]));
            out.extend_from_slice(b"\r\n");
        }
        Operation::Delete => append(out, &[b"delete ", request.key, b"\r\n"]),
        Operation::Increment => append(out, &[b"incr ", request.key, b" 1\r\n"]),
        Operation::Exists | Operation::Command(_) => {
            unreachable!("rejected when the target was opened")
        }
    }
}

/// Appends a command that carries a value.
fn encode_store(
    out: &mut Vec<u8>,
    verb: &[u8],
    key: &[u8],
    value: &[u8],
    time_to_live: Option<Duration>,
) {
    let seconds = time_to_live.map_or(0, |it| it.min(EXPIRY_MAX).as_secs_f64().ceil() as u64);
    let (mut len, mut expiry) = (itoa::Buffer::new(), itoa::Buffer::new());
    let (len, expiry) = (len.format(value.len()).as_bytes(), expiry.format(seconds).as_bytes());
    append(out, &[verb, key, b" 0 ", expiry, b" ", len, b"\r\n", value, b"\r\n"]);
}

fn append(out: &mut Vec<u8>, parts: &[&[u8]]) {
    parts.iter().for_each(|part| out.extend_from_slice(part));
}

/// Scans the reply at the start of `input`. Returns `None` if it is incomplete.
pub(super) fn scan_reply(input: &[u8]) -> Result<Option<ScannedReply>, String> {
    let mut consumed = 0;
    let mut has_value = false;
    loop {
        let rest = &input[consumed..];
        let Some(end) = rest.iter().take(LINE_BYTES_MAX).position(|it| *it == b'\n') else {
            let is_too_long = rest.len() >= LINE_BYTES_MAX;
            return if is_too_long { Err("reply line is too long".to_owned()) } else { Ok(None) };
        };
        let line = rest[..end].trim_ascii_end();
        consumed += end + 1;
        let malformed = || format!("{:?}", String::from_utf8_lossy(line));
        let mut words = line.split(|it| *it == b' ');
        let kind = match words.next().unwrap_or_default() {
            // `VALUE <key> <flags> <bytes>`, followed by the data and CRLF.
            b"VALUE" => {
                let len = words.nth(2).and_then(parse_number).ok_or_else(malformed)?;
                consumed = consumed.saturating_add(len).saturating_add(b"\r\n".len());
                if consumed > input.len() {
                    return Ok(None);
                }
                has_value = true;
                continue;
            }
            b"END" if has_value => ReplyKind::Value,
            b"STORED" | b"DELETED" | b"OK" | b"VERSION" => ReplyKind::Value,
            b"END" | b"NOT_FOUND" | b"NOT_STORED" => ReplyKind::Null,
            b"ERROR" | b"CLIENT_ERROR" | b"SERVER_ERROR" => ReplyKind::Error,
            number if parse_number(number).is_some() => ReplyKind::Value,
            _ => return Err(malformed()),
        };
        return Ok(Some(ScannedReply { len: consumed, kind }));
    }
}

fn parse_number(digits: &[u8]) -> Option<usize> {
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kinds(mut input: &[u8]) -> Vec<ReplyKind> {
        let mut kinds = Vec::new();
        while let Some(reply) = scan_reply(input).unwrap() {
            kinds.push(reply.kind);
            input = &input[reply.len..];
        }
        assert!(input.is_empty());
        kinds
    }

    #[test]
    fn replies_have_their_lengths_and_kinds() {
        use ReplyKind::{Error, Null, Value};
        let input = b"STORED\r\nVALUE k 0 5\r\nEND\r\n\r\nEND\r\nEND\r\nNOT_FOUND\r\n17\r\n\
                      VALUE a 0 1\r\nx\r\nVALUE b 0 0\r\n\r\nEND\r\nSERVER_ERROR out of memory\r\n";
        assert_eq!(kinds(input), [Value, Value, Null, Null, Value, Value, Error]);
    }

    #[test]
    fn partial_reply_is_waited_for() {
        let input = b"VALUE k 0 5\r\nabcde\r\nEND\r\n";
        for len in 0..input.len() {
            assert_eq!(scan_reply(&input[..len]), Ok(None), "{len}");
        }
        assert!(scan_reply(input).unwrap().is_some());
    }

    #[test]
    fn malformed_replies_are_rejected() {
        for input in [&b"-ERR no\r\n"[..], b"VALUE k\r\n", b"\r\n", &[b'x'; 4096]] {
            assert!(scan_reply(input).is_err());
        }
    }

    #[test]
    fn requests_follow_the_protocol() {
        let request = |operation| Request {
            operation,
            key_index: 1,
            key: b"k",
            value: b"abc",
            encoded: &[],
            command_count: 1,
            database: None,
            rows: &[],
            time_to_live: Some(Duration::from_millis(1500)),
        };
        for (operation, expected) in [
            (Operation::Get, "get k\r\n"),
            (Operation::Set, "set k 0 2 3\r\nabc\r\n"),
            (Operation::Append, "append k 0 0 3\r\nabc\r\n"),
            (Operation::Increment, "incr k 1\r\n"),
            (Operation::Delete, "delete k\r\n"),
        ] {
            let mut out = Vec::new();
            encode(&mut out, &request(operation));
            assert_eq!(String::from_utf8(out).unwrap(), expected);
        }
        let rows = [b"a".to_vec(), b"b".to_vec()];
        let mut out = Vec::new();
        encode(&mut out, &Request { rows: &rows, ..request(Operation::Scan) });
        assert_eq!(out, b"get a b\r\n");
    }
}
