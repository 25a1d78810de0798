//! The history of client requests and replies, ordered by a single logical clock.

use gridkv_core::shard::Layout;
use xxhash_rust::xxh3::xxh3_64;

use super::node::NodeOptions;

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
pub(super) enum Outcome {
    Acknowledged,
    Rejected,
    /// The operation may have been applied. See also [`History::may_be_partial`].
    Unknown,
}

#[derive(Clone, Debug)]
pub(super) struct Operation {
    pub(super) id: usize,
    pub(super) client: u64,
    pub(super) keys: Vec<String>,
    pub(super) action: Action,
    pub(super) outcome: Outcome,
    pub(super) started_at: u64,
    /// [`NEVER`] unless the operation was acknowledged or rejected.
    pub(super) completed_at: u64,
}

impl Operation {
    pub(super) fn touches(&self, key: &String) -> bool {
        self.keys.is_empty() || self.keys.contains(key)
    }

    /// Returns `true` if this operation was acknowledged before `other` started.
    pub(super) fn precedes(&self, other: &Self) -> bool {
        self.outcome == Outcome::Acknowledged && self.completed_at < other.started_at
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
    pub(super) operations: Vec<Operation>,
    pub(super) layout: Layout,
    /// If set, any key may be evicted at any time.
    pub(super) evicts: bool,
    /// True once a core has stopped, on a node that has no logs to roll back.
    has_stopped_core: bool,
    /// True if a flush clears each shard on its own, instead of being a transaction.
    clears_shards: bool,
    now: u64,
}

impl History {
    pub(super) const fn new(options: &NodeOptions) -> Self {
        Self {
            operations: Vec::new(),
            layout: options.layout,
            evicts: options.evicts,
            has_stopped_core: false,
            clears_shards: options.flushed_database.is_none(),
            now: 0,
        }
    }

    pub(super) const fn on_core_stopped(&mut self) {
        self.has_stopped_core = true;
    }

    /// Returns true if the operation may have been applied on only some shards. With logs, that
    /// can happen only to `FLUSHALL`.
    pub(super) fn may_be_partial(&self, operation: &Operation) -> bool {
        operation.outcome == Outcome::Unknown
            && (self.has_stopped_core || (self.clears_shards && operation.keys.is_empty()))
    }

    /// Records the start of an operation and returns its number.
    pub(super) fn begin(&mut self, client: u64, keys: &[String], action: Action) -> usize {
        self.now += 1;
        let id = self.operations.len();
        self.operations.push(Operation {
            id,
            client,
            keys: keys.to_vec(),
            action,
            outcome: Outcome::Unknown,
            started_at: self.now,
            completed_at: NEVER,
        });
        id
    }

    pub(super) fn complete(&mut self, id: usize, outcome: Outcome) {
        self.now += 1;
        let entry = &mut self.operations[id];
        entry.outcome = outcome;
        entry.completed_at = if outcome == Outcome::Unknown { NEVER } else { self.now };
    }

    pub(super) fn complete_read(&mut self, id: usize, action: Action) {
        self.operations[id].action = action;
        self.complete(id, Outcome::Acknowledged);
    }

    /// Returns the operations that may have removed a key before `read` completed.
    pub(super) fn removals(
        &self,
        key: &String,
        read: &Operation,
    ) -> impl Iterator<Item = &Operation> {
        let removes =
            |it: &&Operation| matches!(it.action, Action::Remove | Action::AppendExpiring);
        let earlier = self.operations.iter().take_while(|it| it.started_at < read.completed_at);
        earlier.filter(removes).filter(|it| it.outcome != Outcome::Rejected && it.touches(key))
    }

    /// Returns the writes to a key that cannot have been removed before `read` completed.
    pub(super) fn surviving_writes(
        &self,
        key: &String,
        read: &Operation,
    ) -> impl Iterator<Item = &Operation> {
        let ends = self
            .removals(key, read)
            .map(|it| if it.action == Action::Remove { it.completed_at } else { NEVER });
        let since = if self.evicts { NEVER } else { ends.max().unwrap_or(0) };
        let later = self.operations[..read.id].iter().filter(move |it| it.started_at > since);
        later.filter(|it| it.action == Action::Append && it.touches(key))
    }

    pub(super) fn hash(&self) -> u64 {
        let times = self.operations.iter().flat_map(|entry| entry.completed_at.to_le_bytes());
        xxh3_64(&times.collect::<Vec<u8>>())
    }
}
