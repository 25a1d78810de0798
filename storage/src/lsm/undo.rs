//! The records that [revocable](Revocable) writes have replaced. The tree `undo` has each under the
//! timestamp of that write, from the same batch or from just before it.
//!
//! A deletion must not need the space of its value. A long value therefore stays in `values` for as long as its
//! replacement is revocable, and `undo` has only a *stub*: the record without the value, under a key with a
//! suffix. The value is copied if its key gets another long one meanwhile.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::RangeInclusive;

use fjall::Slice;
use gridkv_cluster::model::mutation;
use gridkv_cluster::{Mutation, Timestamp, Token, Version};

use super::record::{self, DecodeError, RecordMeta, StoredRecord};
use super::trees::Trees;
use super::{LsmStorage, RESIDENT_BYTES_MAX};
use crate::backend::{Log as _, LogPosition, Revocable};

#[derive(Default)]
pub(super) struct Undo {
    revocable: Option<Revocable>,
    /// The timestamps of the tree, in order, each with the tree key of its record if that has had a stub.
    entries: VecDeque<(Timestamp, Option<Slice>)>,
    /// The stubs whose values are still in `values`, by tree key.
    kept: BTreeMap<Slice, Stub>,
}

#[derive(Clone)]
pub(super) struct Stub {
    replaced_at: Timestamp,
    /// The mutation, with an empty value.
    archive: Slice,
    value_len: usize,
}

/// What the writer does before a batch. Both are in their order, unlike the writes of a batch.
pub(super) enum Saving {
    Stub(Stub),
    /// Saves the whole record, because the batch replaces the value of this tree key.
    Copy(Stub, Slice),
}

fn stub_key(replaced_at: Timestamp) -> Vec<u8> {
    [&replaced_at.0.to_be_bytes()[..], &[0]].concat()
}

impl Saving {
    pub(super) fn save(&self, trees: &Trees) -> fjall::Result<()> {
        match self {
            Self::Stub(stub) => trees.undo.insert(stub_key(stub.replaced_at), stub.archive.clone()),
            Self::Copy(stub, tree_key) => {
                let value = trees.values.get(tree_key)?.ok_or(DecodeError)?;
                let old = mutation::access(&stub.archive).map_err(|_| DecodeError)?;
                let old = mutation::encode(&Mutation { value: Some(&value), ..old });
                trees.undo.insert(stub.replaced_at.0.to_be_bytes(), &old[..])
            }
        }
    }
}

impl Undo {
    pub(super) fn open(trees: &Trees, token_key: &gridkv_cluster::TokenKey) -> fjall::Result<Self> {
        let mut undo = Self::default();
        for entry in trees.undo.iter() {
            let (key, archive) = entry.into_inner_if(|key| key.len() > size_of::<u64>())?;
            let replaced_at = Timestamp(u64::from_be_bytes(*key.first_chunk().ok_or(DecodeError)?));
            let Some(archive) = archive else {
                undo.entries.push_back((replaced_at, None));
                continue;
            };
            let key = mutation::access(&archive).map_err(|_| DecodeError)?.key;
            let tree_key = Slice::from(record::tree_key(token_key, token_key.token(key), key));
            let is_in_use = trees.read(&tree_key, 0)?.is_some_and(|it| it.meta(0).is_separated());
            undo.entries.push_back((replaced_at, Some(tree_key.clone())));
            // Of several stubs of one key, the last has the value.
            if let Some(len) = trees.values.size_of(&tree_key)?.filter(|_| !is_in_use) {
                undo.kept.insert(tree_key, Stub { replaced_at, archive, value_len: len as usize });
            }
        }
        Ok(undo)
    }

    /// Returns the length of the replaced value that `values` has for this tree key, if any.
    pub(super) fn kept_len(&self, tree_key: &[u8]) -> Option<usize> {
        self.kept.get(tree_key).map(|it| it.value_len)
    }

    pub(super) const fn is_active(&self) -> bool {
        self.revocable.is_some()
    }

    /// Handles the removal of all values.
    pub(super) fn on_cleared(&mut self) {
        self.kept.clear();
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
        let (key, replaced_at) = (write.key, write.version.timestamp);
        let entry = self.resident.find(token, key);
        let old = match entry {
            Some(entry) => entry.mutation(),
            None => self.cache.find_record(token, key).map(|it| it.mutation(key)),
        };
        // The writer can copy only what the trees have before the batch.
        let is_pending =
            !self.pending.is_empty() && entry.is_some_and(|it| it.written_at == self.appended);
        let is_long = |it: &Mutation<'_>| RecordMeta::from_mutation(it).is_separated();
        let stub = match old {
            Some(old) => (is_long(&old) && !is_long(write) && !is_pending).then_some(old),
            None => entry.and_then(|it| it.stored.as_ref()).map(|it| StoredRecord::header(it, key)),
        };
        if let Some(old) = stub {
            let archive = Slice::from(&mutation::encode(&Mutation { value: Some(&[]), ..old })[..]);
            let value_len = self.known_meta(token, key).flatten().and_then(|it| it.value_len);
            let stub = Stub { replaced_at, archive, value_len: value_len.unwrap_or(0) };
            let tree_key = Slice::from(record::tree_key(&self.token_key, token, key));
            self.pending.savings.push(Saving::Stub(stub.clone()));
            self.undo.entries.push_back((replaced_at, Some(tree_key.clone())));
            self.undo.kept.insert(tree_key, stub);
            return;
        }
        let old = mutation::encode(&old.unwrap_or_else(|| Mutation::new(key, None, Version::ZERO)));
        self.undo.entries.push_back((replaced_at, None));
        self.pending.bytes += old.len() as u64;
        self.pending.batch.insert(&self.trees.undo, replaced_at.0.to_be_bytes(), &old[..]);
    }

    /// Prepares the write of a long value with this version. Returns false if `values` has that very value.
    pub(super) fn must_write_value(
        &mut self,
        token: Token,
        tree_key: &[u8],
        version: Version,
    ) -> bool {
        let Some((tree_key, stub)) = self.undo.kept.remove_entry(tree_key) else { return true };
        let is_restored = mutation::access(&stub.archive).is_ok_and(|it| it.version == version);
        if !is_restored {
            let position = self.append();
            self.resident.add_dirty(token, stub.value_len as u64, position);
            self.pending.savings.push(Saving::Copy(stub, tree_key));
        }
        !is_restored
    }

    /// Drops the saved records that are no longer needed, with the next batch.
    pub(super) fn limit_undo(&mut self, revocable: Option<Revocable>) {
        self.undo.revocable = revocable;
        while let Some((at, tree_key)) =
            self.undo.entries.pop_front_if(|(at, _)| revocable.is_none_or(|it| *at < it.since))
        {
            self.pending.batch.remove(&self.trees.undo, at.0.to_be_bytes());
            let Some(tree_key) = tree_key else { continue };
            self.pending.batch.remove(&self.trees.undo, stub_key(at));
            if self.undo.kept.get(&tree_key).is_some_and(|it| it.replaced_at == at) {
                self.undo.kept.remove(&tree_key);
                self.pending.batch.remove(&self.trees.values, tree_key);
                // A full disk may accept no other write that would carry this one.
                self.append();
            }
        }
    }

    /// See [`Log::roll_back`](crate::Log::roll_back).
    pub(super) fn undo(&mut self, undone: &RangeInclusive<Timestamp>) -> fjall::Result<()> {
        let (tree, mut seen) = (self.trees.undo.clone(), BTreeSet::new());
        // A copy precedes the stub that it has replaced.
        for entry in tree.range(undone.start().0.to_be_bytes().to_vec()..=stub_key(*undone.end())) {
            let (key, bytes) = entry.into_inner()?;
            let mut old = mutation::access(&bytes).map_err(|_| DecodeError)?;
            if !seen.insert(old.key.to_vec()) {
                continue;
            }
            let token = self.token_key.token(old.key);
            let tree_key = record::tree_key(&self.token_key, token, old.key);
            let value;
            if key.len() > size_of::<u64>() {
                // Without its value, the stub has been restored already, or its write was never logged.
                let is_kept = self.undo.kept.contains_key(&tree_key[..]);
                value = if is_kept { self.trees.values.get(&tree_key)? } else { None };
                let Some(value) = &value else { continue };
                old.value = Some(value);
            }
            let current = match self.known_meta(token, old.key) {
                Some(meta) => meta,
                None => self.trees.read(&tree_key, 0)?.map(|it| it.meta(old.key.len())),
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
