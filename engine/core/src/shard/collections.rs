//! Opens [collections](crate::types::btree) on a shard, and writes their changes atomically.

use std::sync::atomic::Ordering;

use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Mutation, Timestamp, Token, ValueType, Version, WallTime};
use smallvec::SmallVec;

use super::task_reads::Usage;
use super::{Key, SMALL_VALUE_BYTES, Shard};
use crate::account::Quota;
use crate::coroutine::checkpoint_for;
use crate::error::{Error, Result, try_map_all};
use crate::root::{Id, Kind, Owner, PageKey, Paging};
use crate::types::btree::Collection;
use crate::types::btree::pager::{PageSource, Pager};

/// The buffers that a shard reuses for all collections.
#[derive(Default)]
pub(super) struct Buffers {
    pager: Pager,
    root: Vec<u8>,
    owner: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mode {
    Read,
    /// A read that does not count as an access.
    Peek,
    Update,
    Replace,
}

/// The work of reading a page and using its entries, in the units of the work budget.
const PAGE_WORK: usize = 8 << 10;

impl PageSource for Shard {
    fn read_page(&mut self, key: &PageKey) -> Result<Option<&[u8]>> {
        self.charge_work(PAGE_WORK)?;
        Ok(self.peek(self.page_key(key))?.map(|record| record.value))
    }

    fn on_bad_page(&mut self, key: &PageKey) -> Result<()> {
        let page = self.page_key(key);
        let Some(task) = &mut self.task else { return Err(self.refetch(page)) };
        task.reads.refetch(key, page.token);
        Ok(())
    }

    fn quota(&self) -> Quota {
        Self::quota(self)
    }

    fn may_wait(&self) -> bool {
        self.task.as_ref().is_some_and(|it| it.may_wait)
    }

    fn charge(&mut self, work: usize) -> Result<()> {
        self.charge_work(work)
    }

    fn defer_reads(&mut self) -> bool {
        self.task.as_mut().is_some_and(|it| it.may_wait && it.reads.defer())
    }

    fn fetch_deferred(&mut self) {
        self.task.iter_mut().for_each(|it| it.reads.fetch_deferred());
    }
}

impl Shard {
    /// Like [`Shard::key`], without parsing the hash tag.
    #[inline]
    fn page_key<'k>(&self, key: &'k PageKey) -> Key<'k> {
        Key { bytes: key, token: self.token_key.token_in_slot(Id::slot_of(key), key) }
    }
}

#[doc(hidden)] // For drivers only; not part of the embedded API.
impl Shard {
    /// Runs `work` on the collection under `key`, which is empty if the key is absent. Changes are
    /// dropped. Fails with [`Error::WrongType`] for another type or kind.
    #[inline]
    pub fn read_collection<T, E: From<Error>>(
        &mut self,
        key: Key<'_>,
        kind: Kind,
        work: impl FnOnce(&mut Collection<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        self.with_collection(key, kind, Mode::Read, work)
    }

    /// Like [`Shard::read_collection`], and applies all changes atomically if `work` succeeds. A
    /// collection without entries and metadata is deleted. Can also fail like [`Shard::set`].
    #[inline]
    pub fn update_collection<T, E: From<Error>>(
        &mut self,
        key: Key<'_>,
        kind: Kind,
        work: impl FnOnce(&mut Collection<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        self.with_collection(key, kind, Mode::Update, work)
    }

    /// Like [`Shard::update_collection`], but starts with an empty collection without an expiry,
    /// which replaces any value.
    #[inline]
    pub fn replace_collection<T, E: From<Error>>(
        &mut self,
        key: Key<'_>,
        kind: Kind,
        work: impl FnOnce(&mut Collection<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        self.with_collection(key, kind, Mode::Replace, work)
    }

    /// Returns the kind of the collection under `key`, or `None` if the key holds none.
    pub fn collection_kind(&mut self, key: Key<'_>) -> Result<Option<Kind>> {
        let root = self.peek(key)?.filter(|it| it.value_type == ValueType::Collection);
        Ok(root.and_then(|root| Kind::of(root.value)))
    }

    #[inline]
    pub(super) fn with_collection<T, E: From<Error>>(
        &mut self,
        key: Key<'_>,
        kind: Kind,
        mode: Mode,
        work: impl FnOnce(&mut Collection<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut buffers = self.collection_buffers.take().unwrap_or_default();
        let run = || {
            let mut collection = self.open_collection(key, kind, mode, &mut buffers.pager)?;
            let result = work(&mut collection)?;
            let expires_at = collection.expires_at;
            if mode == Mode::Replace || (mode == Mode::Update && buffers.pager.is_changed) {
                self.write_collection(key, kind, expires_at, &mut buffers)?;
                if self.overlay.is_none() {
                    // A retry would not undo this write.
                    self.steps.end_slice();
                }
            }
            Ok(result)
        };
        let result = run();
        // Sessions limit their pipelines by the longest value, and a range of entries is like one.
        if !buffers.pager.is_changed && buffers.pager.loaded_bytes > SMALL_VALUE_BYTES {
            let bytes = buffers.pager.loaded_bytes.min(self.value_bytes_max);
            self.longest_value.fetch_max(bytes, Ordering::Relaxed);
        }
        buffers.pager.close();
        self.collection_buffers = Some(buffers);
        result
    }

    fn open_collection<'a>(
        &'a mut self,
        key: Key<'_>,
        kind: Kind,
        mode: Mode,
        pager: &'a mut Pager,
    ) -> Result<Collection<'a>> {
        let root = match mode {
            Mode::Read => self.read_any(key)?,
            Mode::Peek | Mode::Update => self.peek(key)?,
            // The read also keeps this from becoming a plain write in a cluster.
            Mode::Replace => self.contains(key).map(|_| None)?,
        };
        if let Some(root) = root
            && (root.value_type != ValueType::Collection
                || Kind::of(root.value) != Some(kind)
                || is_hidden(key.bytes))
        {
            return Err(Error::WrongType);
        }
        pager.open(root.map(|root| root.value))?;
        let (exists, expires_at) = (root.is_some(), root.and_then(|root| root.expires_at));
        if pager.stored_page_count > 0 && Token(pager.paging.id.token).slot() != key.token.slot() {
            return Err(Error::Corrupt);
        }
        let Self { now, value_bytes_max, .. } = *self;
        // The generator repeats its sequence on every node and after a restart.
        pager.stamp = (self.rng.u64(..) >> 32 ^ now.as_millis() & 0xffff_ffff) as u32;
        Ok(Collection { source: self, pager, kind, exists, now, expires_at, value_bytes_max })
    }

    fn write_collection(
        &mut self,
        key: Key<'_>,
        kind: Kind,
        expires_at: Option<WallTime>,
        Buffers { pager, root, owner }: &mut Buffers,
    ) -> Result<()> {
        self.check_sizes(key, &[])?;
        let has_pages = pager.seal();
        if has_pages && pager.stored_page_count == 0 {
            self.assign_id(key, &mut pager.paging)?;
        }
        pager.encode_root(kind, root);
        let expires_at = crate::root::record_expiry(root, expires_at);
        if expires_at.is_some_and(|at| at <= self.now) || (pager.is_empty(kind) && !has_pages) {
            return self.remove(key).map(drop);
        }
        let value = (!pager.is_empty(kind)).then_some(&root[..]);
        let root = mutation(key.bytes, value).with_expiry(value.and(expires_at));
        if !has_pages {
            self.budget.add(value.map_or(0, <[u8]>::len));
            return self.apply(key.token, root).map(drop);
        }
        let mut pages: SmallVec<[_; 16]> = pager.changes().collect();
        let Paging { id, page_count, bytes, .. } = pager.paging;
        if bytes == 0 && !pager.has_trunks() {
            pages.push((id.owner_key(), None));
        } else if page_count != pager.stored_page_count || self.leader_slot().is_some() {
            // A cluster flushes by version, and no page may outlast its owner.
            Owner { root_key: key.bytes, page_count }.encode(owner);
            pages.push((id.owner_key(), Some(owner)));
        }
        self.write_pages(&pages, Some((key.token, root)))
    }

    /// Chooses an unused ID for the pages of `key`, in O(log n) reads for n IDs in use.
    ///
    /// Only a writer of `key` can take IDs with its token, so no further lock is needed.
    pub(crate) fn assign_id(&mut self, key: Key<'_>, paging: &mut Paging) -> Result<()> {
        let id = |serial| Id { token: key.token.0, serial };
        let (mut low, mut unused) = (0, 0_u32);
        while self.read_page(&id(unused).owner_key())?.is_some() {
            (low, unused) = (unused + 1, unused.checked_mul(2).ok_or(Error::Corrupt)?.max(1));
        }
        while low < unused {
            let middle = low.midpoint(unused);
            match self.read_page(&id(middle).owner_key())? {
                Some(_) => low = middle + 1,
                None => unused = middle,
            }
        }
        paging.id = id(unused);
        let after_flush = Timestamp(self.flushed_at.0.saturating_add(1));
        paging.created_at = Timestamp::from_wall(self.now).max(after_flush);
        Ok(())
    }

    /// Writes or deletes hidden records and a root, either all or none.
    pub(crate) fn write_pages(
        &mut self,
        pages: &[(PageKey, Option<&[u8]>)],
        root: Option<(Token, Mutation<'_>)>,
    ) -> Result<()> {
        let pages =
            pages.iter().map(|(key, value)| (self.page_key(key).token, mutation(key, *value)));
        let mut writes: SmallVec<[_; 16]> = pages.chain(root).collect();
        for len in writes.iter().filter_map(|(_, write)| write.value).map(<[u8]>::len) {
            self.budget.add(len);
            if len > SMALL_VALUE_BYTES {
                self.longest_value.fetch_max(len, Ordering::Relaxed);
            }
        }
        if self.is_in_batch() {
            self.load_for_batch(writes.iter().map(|(_, write)| (write.key, Usage::Version)))?;
            return writes.iter().try_for_each(|it| self.write_in_batch(it.0, it.1).map(drop));
        }
        if self.has_log && self.range.contains(writes[0].0) {
            // Some stores must read from disk to know whether a key exists.
            try_map_all(&writes, |it| {
                self.contains(Key { bytes: it.1.key, token: it.0 }).map(drop)
            })?;
        }
        writes.iter_mut().for_each(|(_, write)| write.version = self.clock.tick(self.now));
        if self.overlay.is_some() {
            // A write that is rejected here fails the whole transaction.
            return writes.iter().try_for_each(|(token, write)| {
                checkpoint_for(write.value.unwrap_or_default());
                self.stage(*token, write)
            });
        }
        self.admit(&writes, self.role).map(|()| self.apply_all(&writes))
    }
}

/// Returns the write of a root, an owner or a page. The type keeps clients from reading pages.
pub(crate) fn mutation<'a>(key: &'a [u8], value: Option<&'a [u8]>) -> Mutation<'a> {
    let value_type = value.map_or(ValueType::String, |_| ValueType::Collection);
    Mutation { value_type, ..Mutation::new(key, value, Version::ZERO) }
}
