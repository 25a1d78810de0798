//! The records that [revocable](Revocable) writes have replaced. The tree `undo` has each under the
//! timestamp of that write, from the same batch or from just before it.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use gridkv_cluster::model::mutation;
use gridkv_cluster::{Mutation, Timestamp, Token, Version};

use super::record::{self, DecodeError};
use super::trees::Trees;
use super::{LsmStorage, RESIDENT_BYTES_MAX};
use crate::backend::{Log as _, LogPosition, Revocable};

pub(super) struct Undo {
    revocable: Option<Revocable>,
    /// The keys of the tree, in order.
    timestamps: VecDeque<Timestamp>,
}

impl Undo {
    pub(super) fn open(trees: &Trees) -> fjall::Result<Self> {
        let timestamp = |entry: fjall::Guard| {
            let bytes = entry.key()?[..].try_into().map_err(|_| DecodeError)?;
            Ok(Timestamp(u64::from_be_bytes(bytes)))
        };
        let timestamps = trees.undo.iter().map(timestamp).collect::<fjall::Result<_>>()?;
        Ok(Self { revocable: None, timestamps })
    }
}

/// A long value that a revocable write has replaced without loading it.
pub(super) struct ReplacedValue {
    key: Box<[u8]>,
    tree_key: Vec<u8>,
    replaced_at: Timestamp,
}

impl ReplacedValue {
    /// Copies the record into the tree `undo`. The batch of the write must follow.
    pub(super) fn save(&self, trees: &Trees) -> fjall::Result<()> {
        let stored = trees.read(&self.tree_key, usize::MAX)?.ok_or(DecodeError)?;
        let old = mutation::encode(&stored.mutation(&self.key).ok_or(DecodeError)?);
        trees.undo.insert(self.replaced_at.0.to_be_bytes(), &old[..])
    }
}

impl LsmStorage {
    /// Returns the position up to which the writes are durable and will not be rolled back.
    pub(super) fn stable(&self) -> LogPosition {
        self.undo.revocable.map_or(self.durable, |it| it.after.min(self.durable))
    }

    /// Saves the loaded record that `write` is about to replace, if that is revocable.
    pub(super) fn save_replaced(&mut self, token: Token, write: &Mutation<'_>) {
        if self.undo.revocable.is_none() {
            return;
        }
        self.undo.timestamps.push_back(write.version.timestamp);
        let old = match self.resident.find(token, write.key) {
            Some(entry) if entry.lacks_value() => {
                return self.pending.replaced.push(ReplacedValue {
                    key: write.key.into(),
                    tree_key: record::tree_key(&self.token_key, token, write.key),
                    replaced_at: write.version.timestamp,
                });
            }
            Some(entry) => entry.mutation(),
            None => self.cache.find_record(token, write.key).map(|it| it.mutation(write.key)),
        };
        let old =
            mutation::encode(&old.unwrap_or_else(|| Mutation::new(write.key, None, Version::ZERO)));
        self.pending.bytes += old.len() as u64;
        self.pending.batch.insert(
            &self.trees.undo,
            write.version.timestamp.0.to_be_bytes(),
            &old[..],
        );
    }

    /// Drops the saved records that are no longer needed, with the next batch.
    pub(super) fn limit_undo(&mut self, revocable: Option<Revocable>) {
        self.undo.revocable = revocable;
        let count =
            self.undo.timestamps.partition_point(|at| revocable.is_none_or(|it| *at < it.since));
        for timestamp in self.undo.timestamps.drain(..count) {
            self.pending.batch.remove(&self.trees.undo, timestamp.0.to_be_bytes());
        }
    }

    /// See [`Log::roll_back`](crate::Log::roll_back).
    pub(super) fn undo(&mut self, undone: &RangeInclusive<Timestamp>) -> fjall::Result<()> {
        let (tree, mut seen) = (self.trees.undo.clone(), std::collections::BTreeSet::new());
        for entry in tree.range(undone.start().0.to_be_bytes()..=undone.end().0.to_be_bytes()) {
            let bytes = entry.value()?;
            let old = mutation::access(&bytes).map_err(|_| DecodeError)?;
            if !seen.insert(old.key.to_vec()) {
                continue;
            }
            let token = self.token_key.token(old.key);
            let current = match self.known_meta(token, old.key) {
                Some(meta) => meta,
                None => {
                    let stored =
                        self.trees.read(&record::tree_key(&self.token_key, token, old.key), 0)?;
                    stored.map(|it| it.meta(old.key.len()))
                }
            };
            // Under its old timestamp, it would replace the saved record of an earlier write.
            let revocable = self.undo.revocable.take();
            self.merge(token, &old, self.now, current);
            self.undo.revocable = revocable;
            if self.resident.bytes() > RESIDENT_BYTES_MAX {
                // This only writes and syncs what is pending.
                self.close();
            }
        }
        Ok(())
    }
}
