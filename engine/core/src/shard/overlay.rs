//! Several writes as one: commands run one after the other, each sees the writes of those before it, and
//! all writes are applied at once, or none.
//!
//! While a transaction is open its writes are kept aside; all other keys are read from the store. So a command that
//! has to wait for the disk leaves nothing behind, and the whole transaction is run again.

use std::collections::BTreeMap;

use gridkv_cluster::{Mutation, Token, ValueType, Version, WallTime};
use gridkv_storage::Record;

use super::{Overlay, Shard, Versioned};
use crate::error::Error;

/// A key with its record, whichever shard owns it.
#[derive(Clone)]
pub struct KeyRecord {
    /// The key.
    pub key: Vec<u8>,
    /// The key's token.
    pub token: Token,
    /// `None` for a key without a value.
    pub record: Option<Versioned>,
}

/// A key with its new value; without one, the key is deleted.
pub struct Written {
    /// The key.
    pub key: Vec<u8>,
    pub(crate) token: Token,
    /// `None` deletes.
    pub value: Option<Vec<u8>>,
    pub(crate) value_type: ValueType,
    /// `None` for never.
    pub expires_at: Option<WallTime>,
}

/// The writes of a transaction to one shard.
#[derive(Debug, Default)]
pub(crate) struct WriteSet {
    writes: BTreeMap<Vec<u8>, Write>,
    /// What was replaced since the first of the marks that are set: see [`WriteSet::mark`].
    replaced: Vec<(Vec<u8>, Option<Write>)>,
    mark_count: usize,
}

#[derive(Debug)]
struct Write {
    /// Whether the transaction wrote it, rather than read it.
    is_new: bool,
    token: Token,
    /// `None` deletes.
    value: Option<Vec<u8>>,
    value_type: ValueType,
    version: Version,
    expires_at: Option<WallTime>,
}

impl Write {
    fn mutation<'a>(&'a self, key: &'a [u8]) -> Mutation<'a> {
        let Self { value_type, version, expires_at, .. } = *self;
        Mutation { key, value: self.value.as_deref(), value_type, version, expires_at }
    }
}

impl WriteSet {
    /// A transaction that has read these records.
    pub(crate) fn of(found: impl IntoIterator<Item = KeyRecord>) -> Self {
        let read = |KeyRecord { key, token, record }| {
            let version = record.as_ref().map_or(Version::ZERO, |record| record.version);
            let expires_at = record.as_ref().and_then(|record| record.expires_at);
            let value_type = record.as_ref().map(|record| record.value_type).unwrap_or_default();
            let value = record.map(|record| record.value);
            (key, Write { is_new: false, token, value, value_type, version, expires_at })
        };
        Self { writes: found.into_iter().map(read).collect(), ..Self::default() }
    }

    /// Its writes, in the order in which they were made.
    pub(crate) fn into_written(self) -> Vec<Written> {
        let new = self.writes.into_iter().filter(|(_, write)| write.is_new);
        let mut new: Vec<_> = new.collect();
        new.sort_unstable_by_key(|(_, write)| write.version);
        let written =
            new.into_iter().map(|(key, Write { token, value, value_type, expires_at, .. })| {
                Written { key, token, value, value_type, expires_at }
            });
        written.collect()
    }

    /// Marks the writes so far: later ones can be taken back, at the cost of what they replace. Each mark ends with
    /// [`WriteSet::keep`] or [`WriteSet::take_back`], the latest first.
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

    /// Whether the transaction has written the key.
    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.writes.contains_key(key)
    }

    pub(super) fn read(&self, key: &[u8]) -> Option<Record<'_>> {
        let (key, write) = self.writes.get_key_value(key)?;
        Record::of(&write.mutation(key))
    }

    pub(super) fn write(&mut self, token: Token, mutation: &Mutation<'_>) {
        let Mutation { key, value, value_type, version, expires_at } = *mutation;
        let write = Write {
            is_new: true,
            token,
            value: value.map(<[u8]>::to_vec),
            value_type,
            version,
            expires_at,
        };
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
        let mut mutations: Vec<_> =
            self.writes.iter().map(|(key, write)| (write.token, write.mutation(key))).collect();
        mutations.sort_unstable_by_key(|(_, mutation)| mutation.version);
        mutations
    }
}

impl Shard {
    /// Runs `work` on a transaction that was begun before, and leaves it unwritten.
    pub(crate) fn with_write_set<T>(
        &mut self,
        writes: &mut WriteSet,
        work: impl FnOnce(&mut Self) -> T,
    ) -> T {
        self.resume_write_set(std::mem::take(writes));
        let result = work(self);
        *writes = self.suspend_write_set();
        result
    }

    fn resume_write_set(&mut self, writes: WriteSet) {
        assert!(self.overlay.is_none(), "a shard has one overlay at a time");
        self.overlay = Some(Overlay::WriteSet(writes));
    }

    fn suspend_write_set(&mut self) -> WriteSet {
        let Some(Overlay::WriteSet(writes)) = self.overlay.take() else {
            unreachable!("the overlay is a write set")
        };
        writes
    }

    /// Gives new versions to those of `writes` that belong to this shard.
    pub(crate) fn stamp<'w>(&mut self, writes: &'w [Written]) -> Vec<(Token, Mutation<'w>)> {
        let mut mutations = Vec::with_capacity(writes.len());
        for write in writes.iter().filter(|write| self.range.contains(write.token)) {
            let (value, version) = (write.value.as_deref(), self.clock.tick(self.now));
            mutations.push((
                write.token,
                Mutation {
                    key: &write.key,
                    value,
                    value_type: write.value_type,
                    version,
                    expires_at: write.expires_at,
                },
            ));
        }
        mutations
    }

    /// Checks that mutations can be applied now. Fails like [`Shard::write`].
    pub(crate) fn admit(&mut self, mutations: &[(Token, Mutation<'_>)]) -> Result<(), Error> {
        if mutations.is_empty() {
            return Ok(());
        }
        let admitted = self.replicated.store_mut().admit(mutations, self.now);
        admitted.map_err(|refused| self.refused(refused))
    }

    /// Like [`Shard::admit`], for mutations that were admitted before. If others have taken their memory since, the store
    /// goes beyond its bound by that much.
    pub(crate) fn admit_again(&mut self, mutations: &[(Token, Mutation<'_>)]) -> Result<(), Error> {
        let admitted = self.admit(mutations);
        let (Err(Error::OutOfMemory { .. }), Some((bytes, eviction))) =
            (&admitted, self.memory_limit)
        else {
            return admitted;
        };
        self.replicated.store_mut().set_memory_limit(Some(bytes.saturating_mul(2)), eviction);
        let admitted = self.admit(mutations);
        self.replicated.store_mut().set_memory_limit(Some(bytes), eviction);
        admitted
    }

    pub(crate) const fn has_memory_limit(&self) -> bool {
        self.memory_limit.is_some()
    }

    /// Applies mutations that were admitted. After a crash all of them are there, or none.
    pub(crate) fn apply_all(&mut self, mutations: &[(Token, Mutation<'_>)]) {
        if !mutations.is_empty() {
            self.replicated.apply_all(mutations, self.now);
            self.hold_written();
        }
    }

    /// Runs `work`, and writes all its changes at once, or none if it fails. After a crash either all of them are
    /// there or none. `work` sees its own writes. A transaction inside another is a part of it.
    ///
    /// The changes are as durable as the node's writes are, whatever [`SetOptions::durability`](super::SetOptions)
    /// says.
    ///
    /// # Errors
    ///
    /// The errors of `work`, and for its writes those of [`Shard::set`].
    pub fn transaction<T, E: From<Error>>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        if self.overlay.is_some() {
            let before = self.save_overlay();
            let result = work(self);
            self.end_saved(before, result.is_ok());
            return result;
        }
        self.open_write_set();
        let result = work(self).and_then(|result| {
            self.admit_write_set()?;
            Ok(result)
        });
        // If a value was missing, `work` is run again from its start, whatever it has returned.
        self.close_write_set(result.is_ok() && (self.reads_now || !self.lacks_something()));
        result
    }

    /// Begins to keep writes aside.
    pub(crate) fn open_write_set(&mut self) {
        self.resume_write_set(WriteSet::default());
    }

    /// Checks that the writes of the transaction can be applied now.
    ///
    /// # Errors
    ///
    /// As [`Shard::write`]; [`Error::Busy`] if the transaction must be run again.
    pub(crate) fn admit_write_set(&mut self) -> Result<(), Error> {
        let writes = self.suspend_write_set();
        let admitted = self.admit(&writes.mutations());
        self.resume_write_set(writes);
        admitted
    }

    /// Admits and applies the writes of the transaction, or drops them. Fails like [`Shard::admit_write_set`].
    pub(crate) fn commit_write_set(&mut self) -> Result<(), Error> {
        let writes = self.suspend_write_set();
        let mutations = writes.mutations();
        self.admit(&mutations).map(|()| self.apply_all(&mutations))
    }

    /// Applies the writes of the transaction, which were just admitted, or drops them.
    pub(crate) fn close_write_set(&mut self, applies: bool) {
        let writes = self.suspend_write_set();
        if applies {
            self.apply_all(&writes.mutations());
        }
    }
}
