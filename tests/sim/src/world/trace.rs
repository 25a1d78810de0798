//! The event trace of a run: a hash of all events, plus a text log when a failed run is replayed.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;

use gridkv_cluster::Instant;
use gridkv_cluster::leader;
use gridkv_cluster::model::archive::List;
use gridkv_cluster::wire::message::{self, Message, PeerRequestKind, ReplyKind};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum size of an event log, in bytes.
const BYTES_MAX: usize = 64 << 20;

/// The events of one run.
#[derive(Debug)]
pub(crate) struct Trace {
    hash: u64,
    file: Option<BufWriter<File>>,
    bytes_left: usize,
}

impl Trace {
    /// Creates a trace. It always computes the hash, and also writes a log if `path` is given.
    pub(crate) fn new(path: Option<&Path>) -> Self {
        let file = path.and_then(|path| {
            std::fs::create_dir_all(path.parent()?).ok()?;
            File::create(path).ok().map(BufWriter::new)
        });
        Self { hash: 0, file, bytes_left: BYTES_MAX }
    }

    /// Adds an event to the hash, as its kind (unique per call site), its node, and a detail.
    pub(crate) fn record(&mut self, now: Instant, [kind, node, detail]: [u64; 3]) {
        let words = [now.as_nanos(), kind, node, detail].map(u64::to_le_bytes);
        self.hash = xxh3_64_with_seed(words.as_flattened(), self.hash);
    }

    /// Writes a description of an event to the log, if logging is enabled.
    pub(crate) fn log(&mut self, now: Instant, describe: impl FnOnce() -> String) {
        if self.bytes_left == 0 {
            return;
        }
        let Some(file) = &mut self.file else { return };
        let micros = now.as_nanos() / 1_000;
        let line = format!("{:>4}.{:06} {}\n", micros / 1_000_000, micros % 1_000_000, describe());
        self.bytes_left = self.bytes_left.saturating_sub(line.len());
        // Errors while writing the log are ignored.
        let _ = file.write_all(line.as_bytes());
    }

    /// Returns a hash of all events so far.
    pub(crate) const fn hash(&self) -> u64 {
        self.hash
    }
}

/// Describes the replication messages of a frame, one per line.
pub(crate) fn describe_messages(body: &[u8]) -> String {
    let mut lines = Vec::new();
    for message in message::read(body).flatten() {
        let (header, is_envelope, record) = match message {
            Message::PeerRequest(it, record) => {
                (format!("{it:?}"), it.kind == PeerRequestKind::Slots, Some(record))
            }
            Message::Reply(it, record) => (format!("{it:?}"), it.kind == ReplyKind::Slots, record),
        };
        if is_envelope {
            let entries = envelope_entries(record.and_then(|it| it.value).unwrap_or_default());
            lines.extend(entries.map(|(slot, id, message)| format!("{slot:?} #{id} {message:?}")));
        } else {
            lines.push(format!("{header} {record:?}"));
        }
    }
    lines.join("\n    ")
}

/// Iterates over the messages for slot leaders in an envelope.
pub(crate) fn envelope_entries(
    bytes: &[u8],
) -> impl Iterator<Item = (leader::Instance, u64, leader::Message<'_>)> {
    List::<leader::SlotMessage<'_>>::new(bytes).iter().map(|it| (it.instance, it.id, it.message))
}
