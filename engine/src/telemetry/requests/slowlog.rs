//! The slow log: a core's slow and large requests, newest first, bounded in number and size.
//!
//! # Which requests are timed
//!
//! Reading the clock costs as much as a small GET. A request that completes immediately is
//! therefore timed individually only if it can be slow: its command is not marked fast, or it
//! carries much data. A request that waits for another core, the disk, other nodes or a task is
//! always timed until its reply is complete. By then, only its key is still available.

use std::collections::VecDeque;

use gridkv_cluster::WallTime;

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

/// A request that was slow or large.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlowEntry {
    pub(crate) id: u64,
    pub(crate) at: WallTime,
    /// The duration in microseconds, or the size in bytes.
    pub(crate) amount: u64,
    pub(crate) arguments: Vec<Vec<u8>>,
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
    /// Adds an entry with truncated arguments, and keeps the newest `entry_count_max` entries.
    pub(crate) fn record(
        &mut self,
        kind: LogKind,
        amount: u64,
        entry_count_max: usize,
        at: WallTime,
        arguments: &[&[u8]],
        (client_address, client_name): (String, Vec<u8>),
    ) {
        let mut logged: Vec<Vec<u8>> =
            arguments.iter().take(ARGUMENT_COUNT_MAX).map(|it| truncated(it, it.len())).collect();
        if arguments.len() > ARGUMENT_COUNT_MAX {
            // The note replaces the last argument that would have fit.
            let omitted = arguments.len() - ARGUMENT_COUNT_MAX + 1;
            logged[ARGUMENT_COUNT_MAX - 1] = format!("... ({omitted} more arguments)").into_bytes();
        }
        let log = &mut self.0[kind as usize];
        let id = log.next_id;
        log.next_id += 1;
        let entry = SlowEntry { id, at, amount, arguments: logged, client_address, client_name };
        log.entries.push_front(entry);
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

/// Formats an argument of `len` bytes that starts with `prefix`, noting how much is omitted.
pub(super) fn truncated(prefix: &[u8], len: usize) -> Vec<u8> {
    let mut shown = prefix[..prefix.len().min(ARGUMENT_BYTES_MAX)].to_vec();
    if len > shown.len() {
        shown.extend_from_slice(format!("... ({} more bytes)", len - shown.len()).as_bytes());
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entry_is_bounded_whatever_the_command_was() {
        let mut log = Slowlog::default();
        let long = vec![b'x'; 10_000];
        let arguments: Vec<&[u8]> = vec![&long; 100];
        let client = (String::new(), Vec::new());
        log.record(LogKind::Slow, 1, 2, WallTime::EPOCH, &arguments, client);
        let entry = log.entries(LogKind::Slow).next().unwrap();
        assert_eq!(entry.arguments.len(), ARGUMENT_COUNT_MAX);
        assert!(entry.arguments.iter().all(|argument| argument.len() < 200));
        assert!(entry.arguments[31].starts_with(b"... (69 more"));
    }

    #[test]
    fn oldest_entry_goes_first() {
        let mut log = Slowlog::default();
        for _ in 0..3 {
            let client = (String::new(), Vec::new());
            log.record(LogKind::LargeReply, 1, 2, WallTime::EPOCH, &[b"GET"], client);
        }
        let ids = |kind| log.entries(kind).map(|entry| entry.id).collect::<Vec<_>>();
        assert_eq!((ids(LogKind::LargeReply), ids(LogKind::Slow)), (vec![2, 1], Vec::new()));
    }
}
