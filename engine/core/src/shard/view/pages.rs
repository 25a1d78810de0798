//! Writes the hidden records of collections.

use std::ops::Range;
use std::rc::Rc;
use std::sync::{Arc, Mutex, PoisonError};

use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::{Mutation, Token, ValueType, Version};
use gridkv_storage::backend::{LentEdit, LentEdits};
use smallvec::SmallVec;

use super::task_reads::Usage;
use super::{Overlay, Source, View};
use crate::coroutine::checkpoint_for;
use crate::error::{Result, try_map_all};
use crate::root::{Id, Link, Owner, PageKey};
use crate::shard::{Key, Shard};

/// The work of reading a page and using its entries, in the units of the work budget.
pub(crate) const PAGE_WORK: usize = 8 << 10;

/// The approximate time of finding a lent page, in nanoseconds. A command rarely uses all of its bytes.
const LENT_PAGE_WORK: usize = 128;

/// A long value counts as consisting of pages of this size.
const PAGE_BYTES_MAX: usize = 8 << 10;
/// A new value deletes at most this many pages of each predecessor for each of its own.
const ORPHANS_PER_NEW_PAGE: u32 = 4;

/// Some bytes of an overflow page.
pub(crate) type PagePart = (Link, Range<usize>);

/// The new value of a hidden record, or its deletion.
#[derive(Clone, Copy)]
pub(crate) struct PageWrite<'a> {
    pub(crate) key: PageKey,
    pub(crate) value: Option<&'a [u8]>,
    /// How the value differs from the one that the command has read, if that is known.
    pub(crate) edits: Option<&'a Edits>,
}

impl<'a> PageWrite<'a> {
    pub(crate) const fn whole(key: PageKey, value: Option<&'a [u8]>) -> Self {
        Self { key, value, edits: None }
    }

    pub(crate) const fn deletion(key: PageKey) -> Self {
        Self::whole(key, None)
    }
}

/// The edits of lent pages of one collection. By default there are none.
#[derive(Clone, Copy, Default)]
pub(crate) struct LentWrites<'a> {
    pub(crate) edits: &'a [LentEdit<'a>],
    /// The key of each page. Only a transaction needs them.
    pub(crate) keys: &'a [PageKey],
}

/// Like [`PageWrite`], for the root of a collection.
#[derive(Clone, Copy)]
pub(crate) struct RootWrite<'a> {
    pub(crate) token: Token,
    pub(crate) mutation: Mutation<'a>,
    pub(crate) edits: Option<&'a Edits>,
}

impl View {
    /// Like [`Self::key`], without parsing the hash tag.
    #[inline]
    pub(crate) fn page_key<'k>(&self, key: &'k PageKey) -> Key<'k> {
        Key { bytes: key, token: self.token_key.token_in_slot(Id::slot_of(key), key) }
    }

    /// Returns the value of a page. The caller has read its root, which is at least as new, so the reply
    /// need not be held for the page.
    #[inline]
    pub(crate) fn peek_page(&mut self, key: &PageKey) -> Result<Option<&[u8]>> {
        let key = self.page_key(key);
        if self.is_in_overlay(key) {
            return Ok(self.peek(key)?.map(|record| record.value));
        }
        let Self { overlay, source, .. } = self;
        if let Some(Overlay::WriteSet(writes)) = overlay
            && let Some(at) = writes.lent.position(key)
        {
            let store = source.store().shard.replica.store();
            let stored = || &store.lend(key.token, key.bytes).expect("the page is still lent")[..];
            return Ok(Some(writes.lent.pages_mut()[at].value(stored)));
        }
        source.store().peek_page(key)
    }

    /// See [`PageSource::append_pages`](crate::types::btree::pager::PageSource::append_pages).
    pub(crate) fn append_pages(
        &mut self,
        id: Id,
        parts: &[PagePart],
        out: &mut Vec<u8>,
    ) -> Result<usize> {
        let keys: Vec<_> = parts.iter().map(|(link, _)| id.page_key(link.number)).collect();
        let tokens: Vec<_> = keys.iter().map(|key| self.page_key(key).token).collect();
        // The caller needs its buffer back even if the query is never answered.
        let shared = Arc::new(Mutex::new(std::mem::take(out)));
        let (buffer, parts, mut count) = (Arc::clone(&shared), parts.to_vec(), 0);
        let result = self.query(Token(id.token), None, move |store| {
            let mut buffer = buffer.lock().unwrap_or_else(PoisonError::into_inner);
            store.shard.prefetch(&tokens[count..]);
            let (first, mut wait) = (count, Ok(()));
            for (at, (link, range)) in parts.iter().enumerate().skip(first) {
                match store.peek_page(Key { bytes: &keys[at], token: tokens[at] }) {
                    Err(halt) => wait = Err(halt),
                    Ok(_) if wait.is_err() => {}
                    Ok(page) => {
                        let part = page.and_then(|it| link.overflow_in(it)?.get(range.clone()));
                        let Some(part) = part else { break };
                        buffer.extend_from_slice(part);
                        count += 1;
                    }
                }
            }
            wait.map(|()| count)
        });
        *out = std::mem::take(&mut shared.lock().unwrap_or_else(PoisonError::into_inner));
        result
    }

    /// Returns a page and its token if the store lends it. See [`gridkv_storage::Records::lend`].
    #[inline(always)]
    pub(crate) fn lend_page(&mut self, key: &PageKey) -> Option<(Token, Rc<Vec<u8>>)> {
        let (shard, key) = (self.shard().filter(|it| it.has_log())?, self.page_key(key));
        // If the time slice is exhausted, the read that follows reports it.
        if self.slice.work_left <= PAGE_WORK || (self.overlay.is_some() && self.may_be_changed(key))
        {
            return None;
        }
        let page = Rc::clone(shard.replica.store().lend(key.token, key.bytes)?);
        self.budget.add(LENT_PAGE_WORK + page.len() / 4);
        self.slice.work_left -= PAGE_WORK;
        Some((key.token, page))
    }

    pub(crate) const fn is_in_transaction(&self) -> bool {
        matches!(self.overlay, Some(Overlay::WriteSet(_)))
    }

    /// Returns true if the view may have another version of a page than the store.
    #[inline(never)]
    fn may_be_changed(&self, key: Key<'_>) -> bool {
        self.is_in_overlay(key)
            || matches!(&self.overlay, Some(Overlay::WriteSet(it)) if it.lent.position(key).is_some())
    }

    /// Returns true if [`Self::write_pages`] can take the edits of lent pages. The arguments are as in
    /// [`gridkv_storage::Records::has_room_for_lent`].
    #[inline]
    pub(crate) fn accepts_lent(&self, record_count: usize, payload_bytes: usize) -> bool {
        let has_room =
            |it: &Shard| it.replica.store().has_room_for_lent(record_count, payload_bytes);
        match &self.overlay {
            None => self.shard().is_some_and(has_room),
            Some(Overlay::WriteSet(writes)) => writes.lent.has_room(record_count),
            Some(Overlay::DryRun(_)) => false,
        }
    }

    /// Returns the deletions of the pages and owners of earlier values of `key`, whose IDs have one of these
    /// `serials`. They must be committed with the new value, in time linear in its `page_count`.
    ///
    /// The sweep takes turns with the other writes of `key`, so it would fall behind a client that keeps
    /// rebuilding a large value, and the orphans would displace live keys. A replica does not count orphans
    /// against its limit, and leaves them to the sweep.
    #[cold]
    pub(crate) fn predecessor_deletions(
        &mut self,
        key: Key<'_>,
        serials: impl IntoIterator<Item = u32>,
        page_count: u32,
    ) -> Result<Vec<PageWrite<'static>>> {
        let mut deletions = Vec::new();
        if self.leader_slot().is_some() {
            return Ok(deletions);
        }
        for id in serials.into_iter().map(|serial| Id { token: key.token.0, serial }) {
            let owner_key = id.owner_key();
            let stored = self.page_key(&owner_key);
            // An owner on disk may be corrupt, which must not fail the new value.
            if self.contains(stored)?
                && !self.inspect(stored, Shard::is_on_disk)?
                && let Some(owner) = self.peek_page(&owner_key)?.and_then(Owner::decode)
                && owner.root_key == key.bytes
                && owner.page_count / ORPHANS_PER_NEW_PAGE <= page_count
            {
                gridkv_cluster::probe!(true, "a new value deletes the pages of its predecessor");
                let keys = id.keys(0..owner.page_count, owner.page_count);
                deletions.extend(keys.map(PageWrite::deletion));
            }
        }
        Ok(deletions)
    }

    /// Like [`Self::apply`], for a long value. In memory it takes the place of the pages that it replaces.
    #[cold]
    pub(super) fn write_long(&mut self, token: Token, mutation: Mutation<'_>) -> Result<()> {
        let (key, len) =
            (Key { bytes: mutation.key, token }, mutation.value.map_or(0, <[u8]>::len));
        self.on_long_value(len);
        if self.has_log() || self.is_dry_run() || self.leader_slot().is_some() {
            return self.apply(token, mutation);
        }
        // This also locks the key, and with it the pages.
        self.contains(key)?;
        let page_count = u32::try_from(len / PAGE_BYTES_MAX).unwrap_or(u32::MAX);
        let deletions = self.predecessor_deletions(key, 0..2, page_count)?;
        if deletions.is_empty() {
            return self.apply(token, mutation);
        }
        let root = RootWrite { token, mutation, edits: None };
        self.write_pages(&deletions, LentWrites::default(), Some(root))
    }

    /// Writes or deletes hidden records and a root, either all or none. `lent` must be empty unless
    /// [`Self::accepts_lent`].
    #[inline]
    pub(crate) fn write_pages(
        &mut self,
        pages: &[PageWrite<'_>],
        lent: LentWrites<'_>,
        root: Option<RootWrite<'_>>,
    ) -> Result<()> {
        match root {
            Some(root @ RootWrite { edits: Some(_), .. })
                if pages.is_empty() && self.overlay.is_none() =>
            {
                self.commit_edits(root, lent.edits)
            }
            _ => self.write_records(pages, lent, root),
        }
    }

    /// The common case of [`Self::write_pages`]: only edits, outside a transaction.
    fn commit_edits(&mut self, root: RootWrite<'_>, records: &[LentEdit<'_>]) -> Result<()> {
        let len = root.mutation.value.map_or(0, <[u8]>::len);
        self.budget.add(len);
        self.on_long_value(len);
        let version = if records.is_empty() { Version::ZERO } else { self.next_version() };
        let write = [(root.token, Mutation { version: self.next_version(), ..root.mutation })];
        let store = self.source.store();
        store.admit(&write, self.role)?;
        store.apply_edited(&write, &[root.edits], LentEdits { version, records });
        Ok(())
    }

    fn write_records(
        &mut self,
        pages: &[PageWrite<'_>],
        lent: LentWrites<'_>,
        root: Option<RootWrite<'_>>,
    ) -> Result<()> {
        let (mut writes, mut edits) = (SmallVec::<[_; 12]>::new(), SmallVec::<[_; 12]>::new());
        for page in pages {
            writes.push((self.page_key(&page.key).token, mutation(&page.key, page.value)));
            edits.push(page.edits);
        }
        if let Some(root) = root {
            self.report_if_new(root.token, &root.mutation)?;
            writes.push((root.token, root.mutation));
            edits.push(root.edits);
        }
        let (writes, edits) = (&mut writes[..], &edits[..]);
        for len in writes.iter().filter_map(|(_, write)| write.value).map(<[u8]>::len) {
            self.budget.add(len);
            self.on_long_value(len);
        }
        if self.is_in_batch() {
            self.load_for_batch(writes.iter().map(|(_, write)| (write.key, Usage::Version)))?;
            let mut writes = writes.iter().zip(edits);
            return writes.try_for_each(|(it, edits)| self.write_in_batch(it.0, it.1, *edits));
        }
        if let Source::Store(store) = &mut self.source {
            // An edited record has been read.
            let unread = writes.iter().zip(edits).filter(|(_, edits)| edits.is_none());
            try_map_all(unread, |((token, write), _)| {
                store.prepare_write(Key { bytes: write.key, token: *token })
            })?;
        }
        let version = if lent.edits.is_empty() { Version::ZERO } else { self.next_version() };
        for (_, write) in writes.iter_mut() {
            write.version = self.next_version();
        }
        if let Some(Overlay::WriteSet(set)) = &mut self.overlay {
            assert_eq!(
                lent.edits.len(),
                lent.keys.len(),
                "a transaction knows the keys of its pages"
            );
            lent.edits.iter().zip(lent.keys).for_each(|(edit, key)| set.lent.push(*key, edit));
        }
        if self.overlay.is_some() {
            // A write that is rejected here fails the whole transaction.
            return writes.iter().zip(edits).try_for_each(|((token, write), edits)| {
                checkpoint_for(write.value.unwrap_or_default());
                self.stage(*token, write, *edits)
            });
        }
        let store = self.source.store();
        store.admit(writes, self.role)?;
        store.apply_edited(writes, edits, LentEdits { version, records: lent.edits });
        Ok(())
    }
}

/// Returns the write of a root, an owner or a page. The type keeps clients from reading pages.
pub(crate) fn mutation<'a>(key: &'a [u8], value: Option<&'a [u8]>) -> Mutation<'a> {
    let value_type = value.map_or(ValueType::String, |_| ValueType::Collection);
    Mutation { value_type, ..Mutation::new(key, value, Version::ZERO) }
}
