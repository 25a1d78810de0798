//! The history of client requests and replies, ordered by a single logical clock.

use gridkv_core::shards::Layout;
use xxhash_rust::xxh3::xxh3_64;

/// The time of an event that never happened.
pub(super) const NEVER: u64 = u64::MAX;

/// The numbers of the operations that appended to a value, in order.
pub(super) type List = Vec<usize>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// Appends its own number to each key.
    Append,
    /// Like `Append`, and also gives all keys the same expiry time.
    AppendExpiring,
    /// Deletes its keys, or all keys if it names none.
    Remove,
    /// Read these values atomically.
    Read(Vec<List>),
    /// A snapshot was restored with these values.
    Restore(Vec<List>),
    /// Renames one of two keys to the other.
    Rename,
    /// Found that this many of the two renamed keys exist.
    Count(i64),
    /// A scan that returned each write-once key this many times.
    Scan(Vec<usize>),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Acknowledged,
    Refused,
    /// The operation may have been applied, possibly on only some shards.
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) number: usize,
    pub(super) client: u64,
    pub(super) keys: Vec<String>,
    pub(super) action: Action,
    pub(super) verdict: Verdict,
    pub(super) started_at: u64,
    /// [`NEVER`] unless the operation was acknowledged or rejected.
    pub(super) completed_at: u64,
}

impl Entry {
    pub(super) fn has(&self, key: &String) -> bool {
        self.keys.is_empty() || self.keys.contains(key)
    }

    /// Returns `true` if this operation was acknowledged before `other` started.
    pub(super) fn precedes(&self, other: &Self) -> bool {
        self.verdict == Verdict::Acknowledged && self.completed_at < other.started_at
    }

    /// Returns the keys that the operation read, with their values.
    pub(super) fn values(&self) -> impl Iterator<Item = (&String, &List)> {
        let lists = match &self.action {
            Action::Read(lists) | Action::Restore(lists) => &lists[..],
            _ => &[],
        };
        self.keys.iter().zip(lists)
    }
}

pub(super) struct History {
    pub(super) entries: Vec<Entry>,
    pub(super) layout: Layout,
    /// If set, any key may be evicted at any time.
    pub(super) evicts: bool,
    now: u64,
}

impl History {
    pub(super) const fn new(layout: Layout, evicts: bool) -> Self {
        Self { entries: Vec::new(), layout, evicts, now: 0 }
    }

    /// Records the start of an operation and returns its number.
    pub(super) fn begin(&mut self, client: u64, keys: &[String], action: Action) -> usize {
        self.now += 1;
        let number = self.entries.len();
        self.entries.push(Entry {
            number,
            client,
            keys: keys.to_vec(),
            action,
            verdict: Verdict::Unknown,
            started_at: self.now,
            completed_at: NEVER,
        });
        number
    }

    pub(super) fn end(&mut self, number: usize, verdict: Verdict) {
        self.now += 1;
        let entry = &mut self.entries[number];
        entry.verdict = verdict;
        entry.completed_at = if verdict == Verdict::Unknown { NEVER } else { self.now };
    }

    pub(super) fn found(&mut self, number: usize, action: Action) {
        self.entries[number].action = action;
        self.end(number, Verdict::Acknowledged);
    }

    /// Returns the operations that may have removed a key before `read` completed.
    pub(super) fn removals(&self, key: &String, read: &Entry) -> impl Iterator<Item = &Entry> {
        let removes = |it: &&Entry| matches!(it.action, Action::Remove | Action::AppendExpiring);
        let earlier = self.entries.iter().take_while(|it| it.started_at < read.completed_at);
        earlier.filter(removes).filter(|it| it.verdict != Verdict::Refused && it.has(key))
    }

    /// Returns the writes to a key that cannot have been removed before `read` completed.
    pub(super) fn surviving_writes(
        &self,
        key: &String,
        read: &Entry,
    ) -> impl Iterator<Item = &Entry> {
        let ends = self
            .removals(key, read)
            .map(|it| if it.action == Action::Remove { it.completed_at } else { NEVER });
        let since = if self.evicts { NEVER } else { ends.max().unwrap_or(0) };
        let later = self.entries[..read.number].iter().filter(move |it| it.started_at > since);
        later.filter(|it| it.action == Action::Append && it.has(key))
    }

    pub(super) fn hash(&self) -> u64 {
        let times = self.entries.iter().flat_map(|entry| entry.completed_at.to_le_bytes());
        xxh3_64(&times.collect::<Vec<u8>>())
    }
}
