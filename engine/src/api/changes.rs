//! The change stream: every change that this node applies, in order within each shard.
//!
//! Each shard keeps its recent changes in a lock-free ring buffer ([`gridkv_storage::changes`]),
//! which any number of consumers read on their own threads. A core with new changes notifies the
//! consumers once per event loop iteration.

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::str::FromStr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use event_listener::EventListener;
use futures_lite::Stream;
use gridkv_cluster::{Mutation, ValueType, Version, WallTime};
use gridkv_core::commands::embedded::FieldMap;
use gridkv_core::error::Error;
use gridkv_core::types::hash::Fields;
use gridkv_storage::changes::ChangeRead;
use gridkv_storage::sync_log::Sequence;
use rkyv::util::AlignedVec;

use crate::api::handle::Handle;
use crate::runtime::change_logs::ChangeLogs;
use crate::runtime::node::Node;

/// A change that this node has applied. See [`Handle::changes`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Change {
    /// A key was set to a value.
    Set {
        /// The key.
        key: Vec<u8>,
        /// The new value.
        value: Vec<u8>,
        /// The version of the write.
        version: Version,
        /// The expiry time of the key. The expiry itself is not reported as a change.
        expires_at: Option<WallTime>,
    },
    /// A hash was created or modified.
    Hash {
        /// The key.
        key: Vec<u8>,
        /// All fields of the hash after the change.
        fields: FieldMap,
        /// The expiry times of the fields that have one. An expiry is not reported as a change.
        field_expiries: BTreeMap<Vec<u8>, WallTime>,
        /// The version of the write.
        version: Version,
        /// The expiry time of the key.
        expires_at: Option<WallTime>,
    },
    /// A list, set, sorted set, stream or large hash has changed, or a part of a string above 32 KiB. Its
    /// contents are not included.
    Collection {
        /// The key.
        key: Vec<u8>,
        /// The type, as `TYPE` reports it: `list`, `set`, `zset`, `stream`, `hash` or `string`.
        type_name: &'static str,
        /// The version of the write.
        version: Version,
        /// When the key expires.
        expires_at: Option<WallTime>,
    },
    /// A key was deleted.
    Deleted {
        /// The key.
        key: Vec<u8>,
        /// The version of the deletion.
        version: Version,
    },
    /// All keys of a shard were removed.
    Cleared {
        /// The shard: see [`Handle::shard_of`].
        shard: u16,
    },
    /// A client's `FLUSHDB` has removed the keys of one database from a shard.
    Flushed {
        /// The shard: see [`Handle::shard_of`].
        shard: u16,
        /// The number of the database: see [`Handle::database`].
        database: u8,
    },
    /// The consumer fell behind, and changes of a shard were overwritten before it read them (see
    /// the `change_log` option). Values cached for the keys of this shard may be stale and should
    /// be read again.
    Lagged {
        /// The shard: see [`Handle::shard_of`].
        shard: u16,
    },
}

impl Change {
    fn from_mutation(mutation: Mutation<'_>) -> Self {
        let Mutation { key, value, value_type, version, expires_at } = mutation;
        let key = key.to_vec();
        let Some(value) = value else { return Self::Deleted { key, version } };
        if value_type == ValueType::Collection {
            let type_name = gridkv_core::root::type_name(value_type, value);
            return Self::Collection { key, type_name, version, expires_at };
        }
        if value_type != ValueType::Hash {
            return Self::Set { key, value: value.to_vec(), version, expires_at };
        }
        let hash = Fields::new(value);
        let live = || hash.live(version.timestamp.wall());
        let fields = live().map(|field| (field.name.to_vec(), field.value.to_vec())).collect();
        let field_expiries =
            live().filter_map(|field| Some((field.name.to_vec(), field.expires_at?))).collect();
        Self::Hash { key, fields, field_expiries, version, expires_at: hash.key_expiry(expires_at) }
    }
}

/// Stands for a shard whose [`Change::Lagged`] has not been returned yet.
const LAGGED: u64 = u64::MAX;

/// A position in the change stream ([`Changes::cursor`]). It can be stored as text and is valid
/// until the engine restarts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeCursor {
    run_id: String,
    /// The next sequence number to read from each shard, or [`LAGGED`].
    sequences: Vec<u64>,
}

impl fmt::Display for ChangeCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.run_id)?;
        self.sequences.iter().try_for_each(|next| write!(f, ".{next}"))
    }
}

/// The error returned when text cannot be parsed as a [`ChangeCursor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid change cursor")]
pub struct ChangeCursorError;

impl FromStr for ChangeCursor {
    type Err = ChangeCursorError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut parts = text.split('.');
        let run_id = parts.next().unwrap_or_default().to_owned();
        let sequences: Vec<u64> =
            parts.map(str::parse).collect::<Result<_, _>>().map_err(|_| ChangeCursorError)?;
        if run_id.is_empty() || sequences.is_empty() {
            return Err(ChangeCursorError);
        }
        Ok(Self { run_id, sequences })
    }
}

impl Handle {
    /// Returns a stream of the changes that this node applies from now on: writes from clients,
    /// from this process, and replicated from other nodes.
    ///
    /// Changes to one key arrive in order. Changes in different shards are unordered. A change that
    /// a crash could undo is not reported until it is on disk, which may be shortly after the write
    /// was acknowledged. Expiry is not reported, and eviction only in a cluster, as a deletion.
    ///
    /// Up to `change_log` bytes of recent changes are kept in memory ([`Builder::change_log`]). The
    /// cores never wait for a slow consumer.
    ///
    /// ```
    /// # fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use gridkv::changes::Change;
    ///
    /// let builder = gridkv::Engine::builder().storage("memory");
    /// let engine = builder.change_log(1 << 20).open()?;
    /// let store = engine.handle().blocking();
    /// let mut changes = store.iter(store.handle().changes()?)?;
    /// store.set("greeting", "hello")?;
    /// let Some(Change::Set { key, value, .. }) = changes.next() else { unreachable!() };
    /// assert_eq!(key, b"greeting");
    /// assert_eq!(value, b"hello");
    /// # engine.shutdown()?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::ChangeLogOff`] if the change log is disabled.
    ///
    /// [`Builder::change_log`]: crate::Builder::change_log
    pub fn changes(&self) -> Result<Changes, Error> {
        Changes::new(self.node())
    }

    /// Like [`Handle::changes`], but resumes at `cursor`. If the cursor is from another run of the
    /// engine, every shard starts with [`Change::Lagged`].
    ///
    /// # Errors
    ///
    /// As [`Handle::changes`].
    pub fn changes_since(&self, cursor: &ChangeCursor) -> Result<Changes, Error> {
        let mut changes = self.changes()?;
        if cursor.run_id == self.node().run_id && cursor.sequences.len() == changes.next.len() {
            // Clamp positions that were never issued to the valid range.
            for (next, &resumed) in changes.next.iter_mut().zip(&cursor.sequences) {
                *next = Sequence(resumed).max(Sequence::FIRST).min(*next);
            }
            let shards = (0..).zip(&cursor.sequences);
            changes.lagged = shards.filter(|it| *it.1 == LAGGED).map(|it| it.0).collect();
        } else {
            changes.lagged = (0..self.shard_count()).collect();
        }
        Ok(changes)
    }
}

/// A consumer of the change stream. See [`Handle::changes`]. It implements [`Stream`] and ends when
/// the engine shuts down.
pub struct Changes {
    node: Arc<Node>,
    /// The next sequence number to read from each shard.
    next: Vec<Sequence>,
    /// Shards for which [`Change::Lagged`] is still to be reported.
    lagged: Vec<u16>,
    /// The next shard to read, round-robin.
    next_shard: usize,
    /// A key must start with all of these.
    prefixes: Vec<Vec<u8>>,
    buffer: AlignedVec,
    listener: Option<EventListener>,
}

impl fmt::Debug for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").field("next", &self.next).finish_non_exhaustive()
    }
}

impl Changes {
    /// Creates a consumer that starts at the current end of the stream.
    fn new(node: &Arc<Node>) -> Result<Self, Error> {
        let change_logs = node.change_logs.as_ref().ok_or(Error::ChangeLogOff)?;
        let shards = 0..change_logs.shard_count();
        Ok(Self {
            node: Arc::clone(node),
            next: shards.map(|shard| change_logs.reader(shard).next()).collect(),
            lagged: Vec::new(),
            next_shard: 0,
            prefixes: Vec::new(),
            buffer: AlignedVec::new(),
            listener: None,
        })
    }

    fn change_logs(&self) -> &ChangeLogs {
        self.node.change_logs.as_ref().expect("the change log is enabled")
    }

    /// Reports only changes to keys that start with `prefix`, and events that concern a whole
    /// shard. Earlier prefixes still apply.
    #[must_use]
    pub fn prefix(mut self, prefix: impl Into<Vec<u8>>) -> Self {
        self.prefixes.push(prefix.into());
        self
    }

    /// Returns the position after the last returned change, for [`Handle::changes_since`].
    #[must_use]
    pub fn cursor(&self) -> ChangeCursor {
        let mut sequences: Vec<_> = self.next.iter().map(|next| next.0).collect();
        self.lagged.iter().for_each(|shard| sequences[usize::from(*shard)] = LAGGED);
        ChangeCursor { run_id: self.node.run_id.clone(), sequences }
    }

    /// Waits for the next change. Returns `None` once the engine has shut down.
    #[doc = cancel_safety!(stream)]
    pub async fn next(&mut self) -> Option<Change> {
        std::future::poll_fn(|context| self.poll_change(context)).await
    }

    /// Returns the next change if one is available, without waiting.
    pub fn try_next(&mut self) -> Option<Change> {
        if let Some(shard) = self.lagged.pop() {
            return Some(Change::Lagged { shard });
        }
        let change_logs = self.node.change_logs.as_ref().expect("the change log is enabled");
        let shard_count = self.next.len();
        for _ in 0..shard_count {
            // Round-robin, so that a busy shard cannot starve the others.
            let shard = self.next_shard;
            self.next_shard = (shard + 1) % shard_count;
            let index = u16::try_from(shard).expect("shard indexes fit in 16 bits");
            let reader = change_logs.reader(shard);
            loop {
                let sequence = self.next[shard];
                let entry = reader.read(sequence, &mut self.buffer);
                self.next[shard] = match entry {
                    ChangeRead::End => break,
                    ChangeRead::Overrun { oldest } => oldest,
                    _ => sequence.next(),
                };
                match entry {
                    ChangeRead::Overrun { .. } => return Some(Change::Lagged { shard: index }),
                    ChangeRead::Cleared(_) => return Some(Change::Cleared { shard: index }),
                    ChangeRead::Flushed(database) => {
                        return Some(Change::Flushed { shard: index, database: database.number() });
                    }
                    ChangeRead::Changed(mutation)
                        if self.prefixes.iter().all(|it| mutation.key.starts_with(it)) =>
                    {
                        return Some(Change::from_mutation(mutation.decoded()));
                    }
                    _ => {}
                }
            }
        }
        None
    }

    fn poll_change(&mut self, context: &mut Context<'_>) -> Poll<Option<Change>> {
        loop {
            // Load the flag before reading, so that the last changes are not missed.
            let is_closed = self.change_logs().is_closed();
            if let Some(change) = self.try_next() {
                return Poll::Ready(Some(change));
            }
            if is_closed {
                return Poll::Ready(None);
            }
            match &mut self.listener {
                // Check again after registering, because a change may have arrived in between.
                None => self.listener = Some(self.change_logs().listen()),
                Some(listener) => {
                    ready!(Pin::new(listener).poll(context));
                    self.listener = None;
                }
            }
        }
    }
}

impl Stream for Changes {
    type Item = Change;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Change>> {
        self.poll_change(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_round_trips_as_text() {
        let cursor = ChangeCursor { run_id: "ab12".to_owned(), sequences: vec![1, 77] };
        assert_eq!(cursor.to_string().parse(), Ok(cursor));
        for text in ["", "ab12", ".1", "ab12.x", "ab12.1.", "ab12.-1"] {
            assert_eq!(text.parse::<ChangeCursor>(), Err(ChangeCursorError), "{text}");
        }
    }
}
