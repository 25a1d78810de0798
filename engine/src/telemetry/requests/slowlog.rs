//! The slow log: a core's slow and large requests, newest first, bounded in number and size.
//!
//! # Which requests are timed
//!
//! Reading the clock costs as much as a small GET. A request that completes immediately is
//! therefore timed individually only if it can be slow: its command is not marked fast, or it
//! carries much data. A request that waits for another core, the disk, other nodes or a task is
//! always timed until its reply is complete. By then, only its key or its [`Summary`] is still
//! available.

use std::collections::VecDeque;

use gridkv_cluster::WallTime;
use gridkv_cluster::model::token::database::Database;

/// Maximum number of arguments in an entry, as in Redis.
const ARGUMENT_COUNT_MAX: usize = 32;
/// Maximum length of an argument in an entry in bytes, as in Redis.
const ARGUMENT_BYTES_MAX: usize = 128;

/// The reason why a request is logged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LogKind {
    Slow,
    LargeRequest,
    LargeReply,
}

impl LogKind {
    pub(crate) const ALL: [Self; 3] = [Self::Slow, Self::LargeRequest, Self::LargeReply];

    /// Returns the name that Valkey uses for this log.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Slow => "slow",
            Self::LargeRequest => "large-request",
            Self::LargeReply => "large-reply",
        }
    }
}

/// The words that stand for a request, within the limits of an entry. They share one buffer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Summary {
    /// Each retained word as its full length (4 bytes), its retained length (1 byte) and its start.
    bytes: Vec<u8>,
    word_count: usize,
}

impl Summary {
    const HEADER_BYTES: usize = 5;

    /// Creates the summary of an empty transaction.
    pub(crate) fn of_transaction() -> Self {
        let mut summary = Self { bytes: Vec::with_capacity(256), word_count: 0 };
        summary.push_truncated(b"EXEC", 4);
        summary
    }

    #[inline]
    pub(crate) const fn is_empty(&self) -> bool {
        self.word_count == 0
    }

    #[inline]
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.word_count = 0;
    }

    /// Adds a word of `len` bytes that starts with `prefix`.
    pub(super) fn push_truncated(&mut self, prefix: &[u8], len: usize) {
        self.push_parts([prefix], len - prefix.len());
    }

    /// Adds one word that consists of `parts`, separated by spaces.
    pub(crate) fn push_joined<'p>(&mut self, parts: impl IntoIterator<Item = &'p [u8]>) {
        self.push_parts(parts, 0);
    }

    fn push_parts<'p>(&mut self, parts: impl IntoIterator<Item = &'p [u8]>, mut len: usize) {
        self.word_count += 1;
        if self.word_count > ARGUMENT_COUNT_MAX {
            return;
        }
        self.bytes.extend_from_slice(&[0; Self::HEADER_BYTES]);
        let start = self.bytes.len();
        // A `for` loop over chained iterators would be several times slower.
        parts.into_iter().enumerate().for_each(|(index, part)| {
            let free_bytes = start + ARGUMENT_BYTES_MAX - self.bytes.len();
            let space_bytes = usize::from(index > 0);
            if free_bytes > 0 {
                self.bytes.extend((index > 0).then_some(b' '));
                self.bytes.extend_from_slice(&part[..part.len().min(free_bytes - space_bytes)]);
            }
            len += space_bytes + part.len();
        });
        let [retained_len, ..] = (self.bytes.len() - start).to_le_bytes();
        let [a, b, c, d] = u32::try_from(len).unwrap_or(u32::MAX).to_le_bytes();
        self.bytes[start - Self::HEADER_BYTES..start].copy_from_slice(&[a, b, c, d, retained_len]);
    }

    /// Returns the words, with notes on what was omitted.
    pub(crate) fn words(&self) -> Vec<Vec<u8>> {
        let (mut words, mut rest) = (Vec::new(), &self.bytes[..]);
        while let Some((&[a, b, c, d, retained_len], tail)) = rest.split_first_chunk() {
            let retained;
            (retained, rest) = tail.split_at(retained_len.into());
            words.push(match u32::from_le_bytes([a, b, c, d]) - u32::from(retained_len) {
                0 => retained.to_vec(),
                omitted => [retained, format!("... ({omitted} more bytes)").as_bytes()].concat(),
            });
        }
        if self.word_count > ARGUMENT_COUNT_MAX {
            // The note replaces the last argument that would have fit.
            let omitted = self.word_count - ARGUMENT_COUNT_MAX + 1;
            words[ARGUMENT_COUNT_MAX - 1] = format!("... ({omitted} more arguments)").into_bytes();
        }
        words
    }
}

impl<'w> Extend<&'w [u8]> for Summary {
    fn extend<I: IntoIterator<Item = &'w [u8]>>(&mut self, words: I) {
        words.into_iter().for_each(|word| self.push_joined([word]));
    }
}

impl<'w> FromIterator<&'w [u8]> for Summary {
    fn from_iter<I: IntoIterator<Item = &'w [u8]>>(words: I) -> Self {
        let mut summary = Self::default();
        summary.extend(words);
        summary
    }
}

/// A request that was slow or large.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlowEntry {
    pub(crate) id: u64,
    pub(crate) at: WallTime,
    /// The duration in microseconds, or the size in bytes.
    pub(crate) amount: u64,
    pub(crate) arguments: Vec<Vec<u8>>,
    /// True if the arguments name only commands, scripts and keys.
    pub(crate) is_summary: bool,
    /// The database that the client had selected.
    pub(crate) database: Database,
    pub(crate) client_address: String,
    pub(crate) client_name: Vec<u8>,
}

/// The logs of one core.
#[derive(Default)]
pub(crate) struct Slowlog([Log; LogKind::ALL.len()]);

#[derive(Default)]
struct Log {
    entries: VecDeque<SlowEntry>,
    next_id: u64,
}

impl Slowlog {
    /// Adds an entry under the next ID, and keeps the newest `entry_count_max` entries.
    pub(crate) fn record(&mut self, kind: LogKind, entry: SlowEntry, entry_count_max: usize) {
        let log = &mut self.0[kind as usize];
        log.entries.push_front(SlowEntry { id: log.next_id, ..entry });
        log.next_id += 1;
        log.entries.truncate(entry_count_max);
    }

    pub(crate) fn entries(&self, kind: LogKind) -> impl Iterator<Item = &SlowEntry> {
        self.0[kind as usize].entries.iter()
    }

    pub(crate) fn len(&self, kind: LogKind) -> usize {
        self.0[kind as usize].entries.len()
    }

    pub(crate) fn clear(&mut self, kind: LogKind) {
        self.0[kind as usize].entries.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_is_bounded_whatever_the_command_was() {
        let long = vec![b'x'; 10_000];
        let mut summary = Summary::of_transaction();
        summary.push_joined([&b"GET"[..], b"key"]);
        summary.push_joined([&b"DEL"[..], &long, &long]);
        summary.extend([&long[..]; 97]);
        let words = summary.words();
        assert_eq!((words.len(), &words[1][..]), (ARGUMENT_COUNT_MAX, &b"GET key"[..]));
        assert!(words[2].starts_with(b"DEL xx") && words[2].ends_with(b"x... (19877 more bytes)"));
        assert!(words.iter().all(|word| word.len() < 200));
        assert!(words[31].starts_with(b"... (69 more"));
    }

    #[test]
    fn oldest_entry_goes_first() {
        let mut log = Slowlog::default();
        let entry = SlowEntry {
            id: 0,
            at: WallTime::EPOCH,
            amount: 1,
            arguments: Vec::new(),
            is_summary: false,
            database: Database::ZERO,
            client_address: String::new(),
            client_name: Vec::new(),
        };
        (0..3).for_each(|_| log.record(LogKind::LargeReply, entry.clone(), 2));
        let ids = |kind| log.entries(kind).map(|entry| entry.id).collect::<Vec<_>>();
        assert_eq!((ids(LogKind::LargeReply), ids(LogKind::Slow)), (vec![2, 1], Vec::new()));
    }
}
