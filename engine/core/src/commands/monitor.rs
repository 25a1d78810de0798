//! The lines that `MONITOR` shows, without their timestamps.
//!
//! A script may run on any core or node, and more than once. The lines for its commands are therefore
//! [attached](crate::pubsub::published) to its reply, and the client's core passes them on.

use std::io::Write as _;

use gridkv_cluster::model::token::database::Database;

use crate::pubsub::{Entry, TopicKind};

/// The topic of attached lines. No client can subscribe to it.
const TOPIC: &[u8] = b"monitor";
/// The bytes of a request that its line shows, counting a few extra for each argument.
const SHOWN_BYTES_MAX: usize = 32 << 10;
const ARGUMENT_BYTES: usize = 4;
/// The size of the attachments of one reply, beyond which no more lines are added.
#[cfg(feature = "scripts")]
const ATTACHED_BYTES_MAX: usize = 1 << 20;

/// Returns a line such as `[0 127.0.0.1:50000] "GET" "key"`, which is printable ASCII if `source`
/// is. The end of a long request is replaced by a note, so the cost is bounded.
pub fn describe(database: Database, source: &str, args: &[&[u8]]) -> Vec<u8> {
    let mut line = format!("[{} {source}]", database.index()).into_bytes();
    let mut bytes_left = SHOWN_BYTES_MAX;
    for (at, arg) in args.iter().enumerate() {
        // Writing to a vector cannot fail.
        if bytes_left == 0 {
            let _ = write!(line, " \"... ({} more arguments)\"", args.len() - at);
            break;
        }
        let (shown, rest) = arg.split_at(arg.len().min(bytes_left));
        line.extend(b" \"");
        shown.iter().for_each(|byte| escape(*byte, &mut line));
        if !rest.is_empty() {
            let _ = write!(line, "... ({} more bytes)", rest.len());
        }
        line.push(b'"');
        bytes_left = bytes_left.saturating_sub(arg.len() + ARGUMENT_BYTES);
    }
    line
}

fn escape(byte: u8, line: &mut Vec<u8>) {
    match byte {
        b'\'' => line.push(byte),
        0x07 => line.extend(b"\\a"),
        0x08 => line.extend(b"\\b"),
        _ => line.extend(byte.escape_ascii()),
    }
}

/// Appends the line for a command of a script to `entries`. The reply has `attached_bytes` of other
/// attachments.
#[cfg(feature = "scripts")]
#[cold]
pub(crate) fn attach(
    entries: &mut Vec<u8>,
    attached_bytes: usize,
    database: Database,
    args: &[&[u8]],
) {
    let is_full = |entries: &[u8]| entries.len() + attached_bytes >= ATTACHED_BYTES_MAX;
    let add = |entries: &mut Vec<u8>, args: &[&[u8]]| {
        let payload = &describe(database, "lua", args);
        Entry::Message { kind: TopicKind::Events, channel: TOPIC, payload }.encode(entries);
    };
    if !is_full(entries) {
        add(entries, args);
        if is_full(entries) {
            add(entries, &[b"... (further commands are omitted)"]);
        }
    }
}

/// Returns the lines among the entries that were attached to a reply.
pub fn attached_lines(entries: &[u8]) -> impl Iterator<Item = &[u8]> {
    Entry::decode_all(entries).filter_map(|entry| match entry {
        Entry::Message { kind: TopicKind::Events, channel: TOPIC, payload } => Some(payload),
        _ => None,
    })
}
