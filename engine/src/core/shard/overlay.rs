//! Several writes as one: commands run one after the other, each sees the writes of those before it, and
//! all writes are applied at once, or none.
//!
//! While a block is open its writes are kept aside; all other keys are read from the store. So a command that
//! has to wait for the disk leaves nothing behind, and the whole block is run again.

use std::collections::BTreeMap;

use gridkv_cluster::{Mutation, Token, Version, WallTime};
use gridkv_storage::Record;

use super::{Aside, Shard, Versioned};
use crate::core::error::Error;

/// The work of one part of a large block's writes, and that of a write besides its value, in bytes.
pub(crate) const PART_COST: usize = 8 << 20;
pub(crate) const WRITE_COST: usize = 4 << 10;

/// A key with its record, whichever shard owns it.
#[derive(Clone)]
pub(crate) struct Found {
    pub(crate) key: Vec<u8>,
    pub(crate) token: Token,
    pub(crate) record: Option<Versioned>,
}

/// A key with its new value; without one, the key is deleted.
pub(crate) struct Written {
    pub(crate) key: Vec<u8>,
    pub(crate) token: Token,
    pub(crate) value: Option<Vec<u8>>,
    pub(crate) expires_at: Option<WallTime>,
}

/// The writes of a block to one shard.
#[derive(Debug, Default)]
pub(crate) struct Block {
    writes: BTreeMap<Vec<u8>, Write>,
    /// What was replaced since the first of the marks that are set: see [`Block::mark`].
    replaced: Vec<(Vec<u8>, Option<Write>)>,
    mark_count: usize,
}

#[derive(Debug)]
struct Write {
    /// Whether the block wrote it, rather than read it.
    is_new: bool,
    token: Token,
    /// `None` deletes.
    value: Option<Vec<u8>>,
    version: Version,
    expires_at: Option<WallTime>,
}

impl Block {
    /// A block that has read these records.
    pub(crate) fn of(found: Vec<Found>) -> Self {
        let read = |Found { key, token, record }| {
            let version = record.as_ref().map_or(Version::ZERO, |record| record.version);
            let expires_at = record.as_ref().and_then(|record| record.expires_at);
            let value = record.map(|record| record.value);
            (key, Write { is_new: false, token, value, version, expires_at })
        };
        Self { writes: found.into_iter().map(read).collect(), ..Self::default() }
    }

    /// What it has written.
    pub(crate) fn into_written(self) -> Vec<Written> {
        let new = self.writes.into_iter().filter(|(_, write)| write.is_new);
        let written = new.map(|(key, Write { token, value, expires_at, .. })| Written {
            key,
            token,
            value,
            expires_at,
        });
        written.collect()
    }

    /// Marks the writes so far: later ones can be taken back, at the cost of what they replace. Each mark ends with
    /// [`Block::keep`] or [`Block::take_back`], the latest first.
    pub(super) fn mark(&mut self) -> usize {
        self.mark_count += 1;
        self.replaced.len()
    }

    /// Keeps the writes since the latest mark.
    pub(super) fn keep(&mut self) {
        self.mark_count -= 1;
        if self.mark_count == 0 {
            self.replaced = Vec::new();
        }
    }

    /// Takes back the writes since the latest mark, which was set at `mark`.
    pub(super) fn take_back(&mut self, mark: usize) {
        for (key, before) in self.replaced.drain(mark..).rev() {
            match before {
                Some(write) => drop(self.writes.insert(key, write)),
                None => drop(self.writes.remove(&key)),
            }
        }
        self.keep();
    }

    /// Whether the block has written the key.
    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.writes.contains_key(key)
    }

    pub(super) fn read(&self, key: &[u8]) -> Option<Record<'_>> {
        let Write { value, version, expires_at, .. } = self.writes.get(key)?;
        value.as_ref().map(|value| Record { value, version: *version, expires_at: *expires_at })
    }

    pub(super) fn write(&mut self, token: Token, mutation: &Mutation<'_>) {
        let Mutation { key, value, version, expires_at } = *mutation;
        let write =
            Write { is_new: true, token, value: value.map(<[u8]>::to_vec), version, expires_at };
        let before = match self.writes.get_mut(key) {
            Some(known) => Some(std::mem::replace(known, write)),
            None => self.writes.insert(key.to_vec(), write),
        };
        if self.mark_count > 0 {
            self.replaced.push((key.to_vec(), before));
        }
    }

    /// The writes as mutations, in the order in which they were written.
    fn mutations(&self) -> Vec<(Token, Mutation<'_>)> {
        let mut mutations = Vec::with_capacity(self.writes.len());
        for (key, Write { token, value, version, expires_at, .. }) in &self.writes {
            let (value, version, expires_at) = (value.as_deref(), *version, *expires_at);
            mutations.push((*token, Mutation { key, value, version, expires_at }));
        }
        mutations.sort_unstable_by_key(|(_, mutation)| mutation.version);
        mutations
    }
}

impl Shard {
    /// Runs `work` on the records of keys that may belong to other shards. Returns its result and its writes.
    ///
    /// # Errors
    ///
    /// The errors of `work`, which uses no other keys.
    pub(crate) fn apart<T>(
        &mut self,
        found: Vec<Found>,
        work: impl FnOnce(&mut Self) -> Result<T, Error>,
    ) -> Result<(T, Vec<Written>), Error> {
        let mut block = Block::of(found);
        let result = self.with_block(&mut block, work);
        Ok((result?, block.into_written()))
    }

    /// Runs `work` on a block that was begun before, and leaves it unwritten.
    pub(crate) fn with_block<T>(
        &mut self,
        block: &mut Block,
        work: impl FnOnce(&mut Self) -> T,
    ) -> T {
        self.resume_block(std::mem::take(block));
        let result = work(self);
        *block = self.suspend_block();
        result
    }

    pub(crate) fn resume_block(&mut self, block: Block) {
        assert!(self.aside.is_none(), "one block at a time");
        self.aside = Some(Aside::Block(Box::new(block)));
    }

    pub(crate) fn suspend_block(&mut self) -> Block {
        let Some(Aside::Block(block)) = self.aside.take() else { unreachable!("it was put there") };
        *block
    }

    /// Applies writes of a block that was admitted: all of them at once if a crash could divide them, otherwise the
    /// next ones. Returns whether none is left.
    pub(crate) fn write_part(&mut self, block: &mut Block) -> bool {
        let (mut part, mut left) = (Block::default(), PART_COST);
        while let Some((key, mut write)) =
            if left > 0 || self.has_log { block.writes.pop_first() } else { None }
        {
            left = left.saturating_sub(WRITE_COST + write.value.as_ref().map_or(0, Vec::len));
            // Something may have been written since, by work that waits for no claim.
            write.version = self.clock.tick(self.now);
            part.writes.insert(key, write);
        }
        self.resume_block(part);
        self.close_block(true);
        block.writes.is_empty()
    }

    /// Runs `work`, and writes all its changes at once, or none if it fails. After a crash either all of them are
    /// there or none. `work` sees its own writes. A transaction inside another is a part of it.
    ///
    /// The changes are as durable as the node's writes are, whatever [`SetOptions::durability`](crate::SetOptions)
    /// says.
    ///
    /// # Errors
    ///
    /// The errors of `work`, and for its writes those of [`Shard::set`].
    pub fn transaction<T, E: From<Error>>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        if self.aside.is_some() {
            let before = self.save_aside();
            let result = work(self);
            self.end_saved(before, result.is_ok());
            return result;
        }
        self.open_block();
        let result = work(self).and_then(|result| {
            self.admit_block()?;
            Ok(result)
        });
        // If a value was missing, `work` is run again from its start, whatever it has returned.
        self.close_block(result.is_ok() && (self.reads_now || !self.lacks_something()));
        result
    }

    /// Begins to keep writes aside.
    pub(crate) fn open_block(&mut self) {
        self.resume_block(Block::default());
    }

    /// Checks that the writes of the block can be applied now.
    ///
    /// # Errors
    ///
    /// As [`Shard::write`]; [`Error::Busy`] if the block must be run again.
    pub(crate) fn admit_block(&mut self) -> Result<(), Error> {
        let Some(Aside::Block(block)) = &self.aside else { unreachable!("it was opened") };
        if block.writes.is_empty() {
            return Ok(());
        }
        let admitted = self.replicated.store_mut().admit(&block.mutations(), self.now);
        admitted.map_err(|refused| self.refused(refused))
    }

    /// Applies the writes of the block, which were just admitted, or drops them.
    pub(crate) fn close_block(&mut self, applies: bool) {
        let block = self.suspend_block();
        if applies && !block.writes.is_empty() {
            self.replicated.apply_all(&block.mutations(), self.now);
            if self.has_log {
                self.note_write();
            }
        }
    }
}
