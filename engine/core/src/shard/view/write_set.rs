//! Write sets for atomic transactions. Commands run in sequence and each sees the writes of its
//! predecessors. Either all writes are applied or none.
//!
//! While a transaction is open, its writes are buffered and all other keys are read from the store.
//! An attempt that has to wait therefore has no side effects.
//!
//! # Memory
//!
//! A short request can create or copy a long value, so the size of a request does not bound its
//! write set. Each write is therefore checked against `View::request_bytes_max` before its
//! value is copied. A rejection is permanent for that write set, because a transaction commits all
//! its writes or none.

use std::collections::BTreeSet;

use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Mutation, Token, ValueType, Version, WallTime};
use gridkv_storage::backend::{LentEdit, LentEdits};
use gridkv_storage::{Record, Storage};
use hashbrown::HashTable;
use smallvec::SmallVec;

use super::lent_pages::{LentPage, LentPages};
use super::pages::mutation;
use super::spare_buffers::SpareBuffers;
use super::{Overlay, View};
use crate::account::Quota;
use crate::account::working_memory::{self, MemoryUse};
use crate::coroutine::{checkpoint, paced};
use crate::error::{Error, Halt, Result};
use crate::root::{is_maintained, set_content_version};
use crate::shard::{Key, Role, Shard};

/// A transaction may always hold this many bytes of values.
pub(crate) const SMALL_TRANSACTION_BYTES: usize = 1 << 20;

/// A write set with up to this many keys is searched without an index.
const UNINDEXED_COUNT_MAX: usize = 8;
/// A shard reuses a write set that has room for at most this many keys.
const RECYCLED_COUNT_MAX: usize = 64;

/// A key and its new value, or its deletion.
pub struct KeyWrite {
    /// The key.
    pub key: Vec<u8>,
    pub(crate) token: Token,
    /// The new value. `None` deletes the key.
    pub value: Option<Vec<u8>>,
    /// How the value differs from the one that the task has read, if that is known.
    pub(crate) edits: Option<Edits>,
    pub(crate) value_type: ValueType,
    /// The expiry, or `None` if the value never expires.
    pub expires_at: Option<WallTime>,
    pub(crate) role: Role,
}

impl KeyWrite {
    pub(crate) fn mutation(&self, version: Version) -> Mutation<'_> {
        let Self { value_type, expires_at, .. } = *self;
        Mutation { key: &self.key, value: self.value.as_deref(), value_type, version, expires_at }
    }
}

/// The writes of a transaction to one view. Once it has been [cleared](WriteSet::clear), similar
/// writes of small records allocate no memory.
#[derive(Debug, Default)]
pub(crate) struct WriteSet {
    /// One for each key, in the order of their first use.
    entries: Vec<Entry>,
    /// Has the bit `n % 64` set if an entry may have the token `n`.
    token_bits: u64,
    /// The positions of the entries from [`UNINDEXED_COUNT_MAX`] on.
    index: HashTable<usize>,
    /// The tokens and positions of the first entries. Only a scan adds them.
    ordered: BTreeSet<(Token, usize)>,
    /// The positions written since the outermost active savepoint, with their earlier entries.
    undo_log: Vec<(usize, Option<Entry>)>,
    spare: SpareBuffers,
    /// The lengths of `undo_log` and `lent` at each active savepoint.
    savepoints: Vec<(usize, usize)>,
    pub(super) lent: LentPages,
    /// Bytes of the values in `entries` and `undo_log`.
    bytes: usize,

    /// Set when a write has exceeded the memory bound.
    error: Option<Error>,
}

#[derive(Debug)]
struct Entry {
    key: SmallVec<[u8; 64]>,
    token: Token,
    /// `None` for an absent or deleted key.
    value: Option<Vec<u8>>,
    /// How the value differs from the stored one, if that is known.
    edits: Option<Edits>,
    value_type: ValueType,
    version: Version,
    expires_at: Option<WallTime>,
    /// [`Role::Producer`] if a producer has contributed to the value.
    role: Role,
    /// The index in the undo log at which the key was last saved. It may be stale.
    undo_index: usize,
}

impl Entry {
    /// Drops an entry, and returns the length of its value.
    #[inline]
    fn recycle(entry: Option<Self>, spare: &mut SpareBuffers) -> usize {
        entry.map_or(0, |it| spare.recycle(it.value, it.edits))
    }

    fn bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Vec::len)
    }

    fn mutation(&self) -> Mutation<'_> {
        let Self { value_type, version, expires_at, .. } = *self;
        Mutation { key: &self.key, value: self.value.as_deref(), value_type, version, expires_at }
    }
}

/// Moves the slot, which many keys share, away from the high and low bits that the index uses.
const fn index_hash(token: Token) -> u64 {
    token.0.rotate_right(8)
}

impl WriteSet {
    #[inline(always)]
    fn position(&self, key: Key<'_>) -> Option<usize> {
        if self.token_bits >> (key.token.0 % 64) & 1 == 0 { None } else { self.search(key) }
    }

    fn search(&self, key: Key<'_>) -> Option<usize> {
        let matches = |entry: &Entry| entry.token == key.token && *entry.key == *key.bytes;
        let unindexed = self.entries.iter().take(UNINDEXED_COUNT_MAX).position(matches);
        unindexed.or_else(|| {
            self.index.find(index_hash(key.token), |at| matches(&self.entries[*at])).copied()
        })
    }

    /// Replaces the entry at `position` and returns it, or adds the first entry of a key.
    #[inline]
    fn insert(&mut self, position: Option<usize>, entry: Entry) -> Option<Entry> {
        if let Some(position) = position {
            return Some(std::mem::replace(&mut self.entries[position], entry));
        }
        if self.entries.len() >= UNINDEXED_COUNT_MAX {
            let rehash = |at: &usize| index_hash(self.entries[*at].token);
            self.index.insert_unique(index_hash(entry.token), self.entries.len(), rehash);
        }
        self.token_bits |= 1 << (entry.token.0 % 64);
        self.entries.push(entry);
        None
    }

    /// Removes the entry that was added last.
    fn pop(&mut self) -> Option<Entry> {
        let entry = self.entries.pop()?;
        self.ordered.remove(&(entry.token, self.entries.len()));
        if let Ok(indexed) =
            self.index.find_entry(index_hash(entry.token), |at| *at == self.entries.len())
        {
            indexed.remove();
        }
        Some(entry)
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the bytes of the values and of the room for keys.
    pub(crate) const fn memory_bytes(&self) -> usize {
        self.bytes + self.entries.capacity() * size_of::<Entry>()
    }

    /// Fails if a write has exceeded the memory bound.
    pub(crate) fn check(&self) -> Result<()> {
        self.error.clone().map_or(Ok(()), |error| Err(error.into()))
    }

    /// Removes and returns the writes, in the order in which they were made.
    pub(crate) fn take_writes(&mut self) -> Vec<KeyWrite> {
        self.entries.sort_unstable_by(|a, b| {
            checkpoint();
            a.version.cmp(&b.version)
        });
        let to_write =
            |Entry { key, token, value, edits, value_type, expires_at, role, .. }| KeyWrite {
                key: key.into_vec(),
                token,
                value,
                edits,
                value_type,
                expires_at,
                role,
            };
        paced(self.entries.drain(..)).map(to_write).collect()
    }

    /// Sets a savepoint to which later writes can be rolled back, at the cost of retaining the
    /// entries that they replace. Savepoints must be released or rolled back in reverse order.
    pub(super) fn savepoint(&mut self) -> usize {
        self.savepoints.push((self.undo_log.len(), self.lent.len()));
        self.undo_log.len()
    }

    /// Releases the latest savepoint and keeps its writes.
    pub(super) fn release_savepoint(&mut self) {
        self.savepoints.pop();
        if self.savepoints.is_empty() {
            while let Some((_, replaced)) = self.undo_log.pop() {
                self.bytes -= Entry::recycle(replaced, &mut self.spare);
            }
        }
    }

    /// Rolls back the writes since `savepoint`, which must be the latest one.
    pub(super) fn roll_back(&mut self, savepoint: usize) {
        while self.undo_log.len() > savepoint {
            let dropped = match self.undo_log.pop() {
                Some((position, Some(previous))) => self.insert(Some(position), previous),
                _ => self.pop(),
            };
            self.bytes -= Entry::recycle(dropped, &mut self.spare);
        }
        self.lent.truncate(self.savepoints.last().map_or(0, |(_, lent_count)| *lent_count));
        self.release_savepoint();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns true if the innermost [`View::transaction`] has writes that were not rolled back.
    pub(super) fn has_new_writes(&self) -> bool {
        self.savepoints.last().map_or(!self.is_empty(), |(mark, _)| self.undo_log.len() > *mark)
    }

    /// Rolls back to the empty write set. No savepoint may be active.
    pub(crate) fn clear(&mut self) {
        assert!(self.savepoints.is_empty(), "savepoints end in reverse order");
        self.entries.drain(..).for_each(|entry| _ = Entry::recycle(Some(entry), &mut self.spare));
        self.index.clear();
        self.token_bits = 0;
        self.lent.truncate(0);
        if !self.ordered.is_empty() {
            self.ordered.clear();
        }
        self.bytes = 0;
    }

    pub(crate) fn contains(&self, key: Key<'_>) -> bool {
        self.position(key).is_some()
    }

    pub(super) fn read(&self, key: Key<'_>) -> Option<Record<'_>> {
        Record::from_mutation(&self.entries[self.position(key)?].mutation())
    }

    /// Returns how the value of `key` differs from the stored one, if that is known.
    pub(crate) fn edits_of(&self, key: Key<'_>) -> Option<&Edits> {
        self.entries[self.position(key)?].edits.as_ref()
    }

    pub(super) fn version(&self, key: Key<'_>) -> Option<Version> {
        Some(self.entries[self.position(key)?].version)
    }

    pub(crate) fn role(&self) -> Role {
        Role::of_all(self.entries.iter().map(|entry| entry.role))
    }

    /// Adds a write that no command has requested, regardless of the memory bound.
    pub(crate) fn put(&mut self, token: Token, mutation: &Mutation<'_>) {
        self.write(token, (mutation, None), Role::Consumer, |_| Ok(()))
            .expect("only the check can fail");
    }

    /// A rollback needs only the first version of a key after a savepoint.
    #[inline]
    fn must_save(&self, position: Option<usize>, undo_index: usize) -> bool {
        let is_entry = |it: &(usize, Option<Entry>)| Some(it.0) == position;
        self.savepoints.last().is_some_and(|(savepoint, _)| {
            undo_index < *savepoint || !self.undo_log.get(undo_index).is_some_and(is_entry)
        })
    }

    /// Adds a write, unless `check` rejects the resulting size in bytes. Its edits are relative to the
    /// value that this set or else the store has.
    fn write(
        &mut self,
        token: Token,
        (mutation, edits): (&Mutation<'_>, Option<&Edits>),
        role: Role,
        check: impl FnOnce(usize) -> Result<()>,
    ) -> Result<()> {
        let Mutation { key, value, value_type, version, expires_at } = *mutation;
        let position = self.position(Key { bytes: key, token });
        let existing = position.map(|position| &self.entries[position]);
        let role = match value {
            Some(_) => existing.map_or(role, |it| it.role.min(role)),
            None => role.max(Role::Consumer),
        };
        let undo_index = existing.map_or(usize::MAX, |existing| existing.undo_index);
        let must_save = self.must_save(position, undo_index);
        let freed = if must_save { 0 } else { existing.map_or(0, Entry::bytes) };
        let bytes = self.bytes - freed + value.map_or(0, <[u8]>::len);
        if bytes > self.bytes {
            check(bytes)
                .inspect_err(|error| self.error = Some(error.clone().into_final_error()))?;
        }
        working_memory::charge(MemoryUse::Writes, bytes + size_of_val(&self.entries[..]));
        self.bytes = bytes;
        let edits = edits.and_then(|edits| {
            let lent =
                || self.lent.position(Key { bytes: key, token }).map(|at| &self.lent.pages()[at]);
            let (earlier, len) = match existing {
                Some(it) => (it.edits.as_ref()?, it.bytes()),
                None => match lent() {
                    Some(page) => (&page.edits, page.len),
                    None => return Some(self.spare.copy_edits(edits)),
                },
            };
            // Longer edits would not be logged, and would be copied for each further write.
            let mut all =
                self.spare.copy_edits((earlier.body().len() <= len / 2).then_some(earlier)?);
            all.compose(edits);
            Some(all)
        });
        let write = Entry {
            edits,
            token,
            key: SmallVec::from_slice(key),
            value: value.map(|value| self.spare.copy(value)),
            value_type,
            version,
            expires_at,
            role,
            undo_index: if must_save { self.undo_log.len() } else { undo_index },
        };
        let previous = self.insert(position, write);
        if must_save {
            self.undo_log.push((position.unwrap_or(self.entries.len() - 1), previous));
        } else {
            Entry::recycle(previous, &mut self.spare);
        }
        Ok(())
    }

    /// Returns the writes as mutations, in the order in which they were made.
    pub(crate) fn mutations(&self) -> SmallVec<[(Token, Mutation<'_>); 2]> {
        let mut mutations = SmallVec::<[_; 2]>::with_capacity(self.entries.len());
        for write in &self.entries {
            mutations.push((write.token, write.mutation()));
        }
        mutations.sort_unstable_by_key(|(_, mutation)| mutation.version);
        mutations
    }

    /// Returns the writes of a store, which has the pages that are still lent.
    fn batch(&self) -> Batch<'_> {
        let mut entries: SmallVec<[_; 16]> = self.entries.iter().collect();
        entries.sort_unstable_by_key(|it| it.version);
        let mut batch = Batch::default();
        let has_edits = entries.iter().any(|it| it.edits.is_some()) || self.lent.len() > 0;
        for entry in entries {
            batch.mutations.push((entry.token, entry.mutation()));
            batch.edits.extend(has_edits.then_some(entry.edits.as_ref()));
        }
        for LentPage { key, token, edits, len, .. } in self.lent.pages() {
            if !self.contains(Key { bytes: key, token: *token }) {
                batch.lent.push(LentEdit { token: *token, edits, len: *len });
            }
        }
        batch
    }

    /// Turns the edits of lent pages into ordinary writes, unless `store` has room for them as they are.
    fn fit_lent(&mut self, store: &dyn Storage) {
        let lens = self.lent.pages().iter().map(|it| it.key.len() + it.len);
        let bytes =
            self.bytes + lens.chain(self.entries.iter().map(|it| it.key.len())).sum::<usize>();
        if store.has_room_for_lent(self.entries.len() + self.lent.len(), bytes) {
            return;
        }
        gridkv_cluster::probe!(true, "a transaction copies its lent pages");
        let mut lent = std::mem::take(&mut self.lent);
        let version = lent.version;
        for page in lent.pages_mut() {
            let (key, token) = (page.key, page.token);
            if !self.contains(Key { bytes: &key, token }) {
                let value = page.value(|| store.lend(token, &key).expect("the page is still lent"));
                self.put(token, &Mutation { version, ..mutation(&key, Some(value)) });
            }
        }
    }
}

/// The arguments of [`gridkv_storage::Records::apply_edited`].
#[derive(Default)]
struct Batch<'w> {
    mutations: SmallVec<[(Token, Mutation<'w>); 4]>,
    edits: SmallVec<[Option<&'w Edits>; 16]>,
    lent: SmallVec<[LentEdit<'w>; 12]>,
}

impl View {
    pub(crate) fn has_written(&self, key: Key<'_>) -> bool {
        matches!(&self.overlay, Some(Overlay::WriteSet(writes)) if writes.contains(key))
    }

    /// Returns the value to write if maintenance replaces a buffered change. The store will see only the later
    /// write, which must therefore count as a change.
    #[inline]
    fn without_content_version(&self, token: Token, mutation: &Mutation<'_>) -> Option<Vec<u8>> {
        let root = mutation.value.filter(|it| is_maintained(mutation.value_type, it))?;
        let Some(Overlay::WriteSet(writes)) = &self.overlay else { return None };
        let earlier = writes.read(Key { bytes: mutation.key, token })?;
        if is_hidden(mutation.key) || is_maintained(earlier.value_type, earlier.value) {
            return None;
        }
        let mut root = root.to_vec();
        set_content_version(&mut root, None);
        Some(root).filter(|it| !is_maintained(mutation.value_type, it))
    }

    /// Returns the keys with tokens from `from` up to `end` that the open transaction has written,
    /// and whether they have values.
    pub(crate) fn written_keys(&mut self, from: Token, end: Option<Token>) -> Vec<(Vec<u8>, bool)> {
        let Some(Overlay::WriteSet(WriteSet { entries, ordered, .. })) = &mut self.overlay else {
            return Vec::new();
        };
        ordered.extend(paced(ordered.len()..entries.len()).map(|at| (entries[at].token, at)));
        let selected = ordered.range((from, 0)..).take_while(|it| end.is_none_or(|end| it.0 < end));
        paced(selected)
            .map(|(_, at)| (entries[*at].key.to_vec(), entries[*at].value.is_some()))
            .collect()
    }

    /// Returns true if a task's copy of `key` has a value, regardless of its own writes.
    pub(crate) fn has_stored(&self, key: &[u8]) -> bool {
        self.task().is_some_and(|it| it.reads.is_present(key))
    }

    /// Returns the memory budget of a request, in bytes.
    pub(crate) fn request_bytes_max(&self) -> usize {
        self.budget.limits().get().bytes
    }

    pub(crate) fn quota(&self) -> Quota {
        Quota::new(self.request_bytes_max())
    }

    /// Checks that a transaction may hold `bytes` of values, in addition to the keys that it has read.
    #[inline]
    pub(crate) fn check_transaction_bytes(&self, bytes: usize) -> Result<()> {
        let bytes = bytes.saturating_add(self.task().map_or(0, |it| it.reads.link.key_bytes.get()));
        let max_bytes = self.request_bytes_max();
        if bytes <= max_bytes { Ok(()) } else { Err(Error::RequestMemory { max_bytes }.into()) }
    }

    /// Adds a write to the open write set. Its `edits` are relative to the value that the view has.
    pub(crate) fn stage(
        &mut self,
        token: Token,
        mutation: &Mutation<'_>,
        edits: Option<&Edits>,
    ) -> Result<()> {
        if let Some(root) = self.without_content_version(token, mutation) {
            return self.stage(token, &Mutation { value: Some(&root), ..*mutation }, None);
        }
        self.changed_keys.on_write(mutation);
        if let Some(Overlay::WriteSet(writes)) = &mut self.overlay
            && writes.bytes + mutation.value.map_or(0, <[u8]>::len) <= SMALL_TRANSACTION_BYTES
        {
            return writes.write(token, (mutation, edits), self.role, |_| Ok(()));
        }
        let mut writes = self.suspend_write_set();

        let check = |bytes| self.check_transaction_bytes(bytes);
        let staged = writes.write(token, (mutation, edits), self.role, check);
        self.resume_write_set(writes);
        staged
    }

    /// Fails if a write of the open transaction has exceeded the memory bound.
    pub(crate) fn check_write_set(&self) -> Result<()> {
        match &self.overlay {
            Some(Overlay::WriteSet(writes)) => writes.check(),
            _ => Ok(()),
        }
    }

    /// Prevents the open transaction from committing.
    pub(crate) fn fail_write_set(&mut self, error: Error) {
        if let Some(Overlay::WriteSet(writes)) = &mut self.overlay {
            writes.error = Some(error);
        }
    }

    /// Like [`Self::check_write_set`], for a caller that then undoes the writes of the transaction.
    pub(crate) fn take_write_set_error(&mut self) -> Result<(), Error> {
        match &mut self.overlay {
            Some(Overlay::WriteSet(writes)) => writes.error.take().map_or(Ok(()), Err),
            _ => Ok(()),
        }
    }

    pub(super) fn resume_write_set(&mut self, writes: WriteSet) {
        assert!(self.overlay.is_none(), "a shard has one overlay at a time");
        self.overlay = Some(Overlay::WriteSet(writes));
    }

    pub(super) fn suspend_write_set(&mut self) -> WriteSet {
        let Some(Overlay::WriteSet(writes)) = self.overlay.take() else {
            unreachable!("the overlay is a write set")
        };
        writes
    }

    /// Runs `work` and applies all its writes atomically, or none if it fails. After a crash,
    /// either all or none are present. `work` sees its own writes. A nested transaction becomes
    /// part of the outer one.
    ///
    /// The writes have the node's durability, regardless of
    /// [`SetOptions::durability`](super::SetOptions).
    ///
    /// # Errors
    ///
    /// The errors of `work`. Its writes can fail with the errors of [`Self::set`],
    /// [`Error::RequestMemory`] and [`Error::TransactionTooLarge`].
    pub fn transaction<T, E: From<Halt>>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T, E>,
    ) -> Result<T, E> {
        if self.overlay.is_some() {
            let savepoint = self.savepoint();
            let result = work(self);
            self.suspend_if_waiting();
            self.end_savepoint(savepoint, result.is_ok());
            return result;
        }
        self.open_write_set();
        let mut result = work(self);
        if result.is_ok() && (self.store().is_blocking || !self.store().must_retry()) {
            result = self.commit_write_set().map_err(E::from).and(result);
        } else {
            self.discard_write_set();
        }
        // If a value was missing, `work` is repeated as a task regardless of its result.
        self.suspend_if_waiting();
        result
    }

    /// Starts buffering writes in a new write set.
    pub(crate) fn open_write_set(&mut self) {
        let mut writes = std::mem::take(&mut self.spare_writes);
        let may_lend = self.shard().is_some_and(Shard::has_log);
        writes.lent.version = if may_lend { self.next_version() } else { Version::ZERO };
        self.resume_write_set(writes);
    }

    /// Runs `work` on a new write set, and returns its writes instead of applying them. Returns `None` if
    /// `work` does, has to wait, or exceeds the memory bound.
    pub(crate) fn collect_writes(
        &mut self,
        work: impl FnOnce(&mut Self) -> Option<()>,
    ) -> Option<Vec<KeyWrite>> {
        let mut writes = std::mem::take(&mut self.spare_writes);
        // The store lends a page only until its next tick.
        writes.lent.version = Version::ZERO;
        self.resume_write_set(writes);
        self.defers_commit = true;
        let result = work(self);
        self.defers_commit = false;
        let mut writes = self.suspend_write_set();
        let is_complete = result.is_some() && writes.check().is_ok() && !self.store().must_retry();
        let taken = is_complete.then(|| writes.take_writes());
        self.recycle_write_set(writes);
        taken
    }

    /// Admits and applies the writes of the transaction, or drops them. Fails like [`Self::write`].
    pub(crate) fn commit_write_set(&mut self) -> Result<()> {
        let mut writes = self.suspend_write_set();
        writes.check()?;
        if writes.lent.len() > 0 {
            writes.fit_lent(self.store().shard.replica.store());
        }
        if !writes.is_empty() {
            let Batch { mutations, edits, lent } = &writes.batch();
            self.store().admit(mutations, writes.role())?;
            let lent = LentEdits { version: writes.lent.version, records: lent };
            self.store().apply_edited(mutations, edits, lent);
        }
        self.recycle_write_set(writes);
        Ok(())
    }

    /// Keeps the memory of a small write set that was applied.
    #[inline]
    pub(super) fn recycle_write_set(&mut self, mut writes: WriteSet) {
        if writes.error.is_none()
            && (1..=RECYCLED_COUNT_MAX)
                .contains(&writes.entries.capacity().max(writes.undo_log.capacity()))
        {
            writes.clear();
            self.spare_writes = writes;
        }
    }

    pub(crate) fn discard_write_set(&mut self) {
        self.suspend_write_set();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    #[ignore = "slow"]
    fn write_set_matches_a_map_with_snapshots() {
        // Pairs of keys share a token.
        let token = |key: u8| Token(u64::from(key / 2).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let (mut rng, mut writes) = (fastrand::Rng::with_seed(1), WriteSet::default());
        let (mut model, mut snapshots) = (BTreeMap::new(), Vec::new());
        for step in 0..20_000_u32 {
            match (rng.u8(..20), snapshots.len()) {
                (0 | 1, ..4) => snapshots.push((writes.savepoint(), model.clone())),
                (2, 1..) => {
                    snapshots.pop();
                    writes.release_savepoint();
                }
                (3 | 4, 1..) => {
                    let (savepoint, snapshot) = snapshots.pop().unwrap();
                    writes.roll_back(savepoint);
                    model = snapshot;
                }
                (5, 0) => {
                    assert_eq!(
                        writes.bytes(),
                        model.values().flatten().map(Vec::len).sum::<usize>()
                    );
                    writes.clear();
                    model.clear();
                }
                _ => {
                    let (key, value) =
                        (rng.u8(..30), rng.bool().then(|| step.to_string().into_bytes()));
                    writes.put(token(key), &Mutation::new(&[key], value.as_deref(), Version::ZERO));
                    model.insert(key, value);
                }
            }
            for name in 0..30 {
                let key = Key { bytes: &[name], token: token(name) };
                let found = writes.contains(key).then(|| writes.read(key).map(|it| it.value));
                assert_eq!(found, model.get(&name).map(Option::as_deref));
            }
        }
    }
}
