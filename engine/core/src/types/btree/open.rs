//! Opens [collections](super) on a view, and writes their changes atomically.

use std::cell::RefCell;
use std::rc::Rc;

use gridkv_cluster::model::delta::VALUE_BYTES_MIN;
use gridkv_cluster::model::edits::Edits;
use gridkv_cluster::model::token::hidden::{OWNER_BYTES_UNIT, is_hidden};
use gridkv_cluster::{Timestamp, Token, ValueType, Version, WallTime};
use gridkv_storage::Record;
use smallvec::SmallVec;

use super::Collection;
use super::pager::{PageSource, Pager};
use crate::account::Quota;
use crate::error::{Error, Halt, Result, Wait};
use crate::pubsub::changed::Detail;
use crate::root::{Id, Kind, Owner, PageKey, Paging};
use crate::shard::view::pages::{LentWrites, PAGE_WORK, PagePart, PageWrite, RootWrite, mutation};
use crate::shard::{Key, SMALL_VALUE_BYTES, View};

const SPARE_COUNT_MAX: usize = 8;

thread_local! {
    /// The buffers of collections that have been closed.
    #[expect(clippy::vec_box, reason = "the boxes are reused")]
    static SPARE: RefCell<Vec<Box<Buffers>>> = const { RefCell::new(Vec::new()) };
}

#[derive(Default)]
struct Buffers {
    pager: Pager,
    root: Vec<u8>,
    root_edits: Edits,
    owner: Vec<u8>,
    lent_keys: Vec<PageKey>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Read,
    /// A read that does not count as an access.
    Peek,
    Update,
    /// An update that also opens a sorted set whose import is incomplete.
    Build,
    /// An update that keeps the [content version](crate::root::content_version).
    Maintain,
    Replace,
    /// Like `Replace`, for another form of the same value. It keeps the content version.
    Convert,
}

impl Mode {
    const fn is_read_only(self) -> bool {
        matches!(self, Self::Read | Self::Peek)
    }
}

/// Fails for a sorted set whose trees an import is still building.
#[inline]
fn check_complete(kind: Kind, pager: &Pager) -> Result<()> {
    if kind == Kind::SortedSet && pager.sizes[0] != pager.sizes[1] {
        return Err(Error::InvalidArgument("the import of this sorted set is incomplete").into());
    }
    Ok(())
}

impl PageSource for View {
    fn read_page(&mut self, key: &PageKey) -> Result<Option<&[u8]>> {
        self.charge_work(PAGE_WORK)?;
        self.peek_page(key)
    }

    fn peek_page(&mut self, key: &PageKey) -> Result<Option<&[u8]>> {
        Self::peek_page(self, key)
    }

    fn lend_page(&mut self, key: &PageKey) -> Option<(Token, Rc<Vec<u8>>)> {
        Self::lend_page(self, key)
    }

    fn on_new_consumer(&self) {
        self.changed_keys().on_detail(Detail::NewConsumer);
    }

    fn on_bad_page(&mut self, key: &PageKey) -> Result<()> {
        let page = self.page_key(key);
        let Some(task) = self.task_mut() else { return Err(self.refetch(page)) };
        task.reads.refetch(key, page.token);
        Ok(())
    }

    fn quota(&self) -> Quota {
        Self::quota(self)
    }

    fn inline_page_count(&self) -> u64 {
        (self.slice.freeing_work / PAGE_WORK) as u64
    }

    fn may_wait(&self) -> bool {
        self.task().is_some_and(|it| it.may_wait)
    }

    fn can_append_pages(&self) -> bool {
        self.task().is_some_and(|it| it.may_wait && !it.is_remote())
    }

    fn append_pages(&mut self, id: Id, parts: &[PagePart], out: &mut Vec<u8>) -> Result<usize> {
        Self::append_pages(self, id, parts, out)
    }

    fn charge(&mut self, work: usize) -> Result<()> {
        self.charge_work(work)
    }

    fn defer_reads(&mut self) -> bool {
        self.task_mut().is_some_and(|it| it.may_wait && it.reads.defer())
    }

    fn fetch_deferred(&mut self) {
        self.task_mut().into_iter().for_each(|it| it.reads.fetch_deferred());
    }
}

/// Runs `work` on the collection under `key`, which is empty if the key is absent. Changes are
/// dropped. Fails with [`Error::WrongType`] for another type or kind.
#[inline]
pub fn read_collection<T, E: From<Halt>>(
    view: &mut View,
    key: Key<'_>,
    kind: Kind,
    work: impl FnOnce(&mut Collection<'_>) -> Result<T, E>,
) -> Result<T, E> {
    with_collection(view, key, kind, Mode::Read, work)
}

/// Like [`read_collection`], and applies all changes atomically if `work` succeeds. A
/// collection without entries and metadata is deleted. Can also fail like [`View::set`].
#[inline]
pub fn update_collection<T, E: From<Halt>>(
    view: &mut View,
    key: Key<'_>,
    kind: Kind,
    work: impl FnOnce(&mut Collection<'_>) -> Result<T, E>,
) -> Result<T, E> {
    with_collection(view, key, kind, Mode::Update, work)
}

/// Like [`update_collection`], for changes that break no watch and invalidate no client-side cache.
#[inline]
pub(crate) fn maintain_collection<T, E: From<Halt>>(
    view: &mut View,
    key: Key<'_>,
    kind: Kind,
    work: impl FnOnce(&mut Collection<'_>) -> Result<T, E>,
) -> Result<T, E> {
    with_collection(view, key, kind, Mode::Maintain, work)
}

/// Like [`update_collection`], but starts with an empty collection without an expiry,
/// which replaces any value.
#[inline]
pub fn replace_collection<T, E: From<Halt>>(
    view: &mut View,
    key: Key<'_>,
    kind: Kind,
    work: impl FnOnce(&mut Collection<'_>) -> Result<T, E>,
) -> Result<T, E> {
    with_collection(view, key, kind, Mode::Replace, work)
}

/// The source of a collection that is read without its store.
pub(super) struct NoPages;

impl PageSource for NoPages {
    fn read_page(&mut self, _: &PageKey) -> Result<Option<&[u8]>> {
        Err(Wait::Disk.into())
    }
}

/// Like [`read_collection`], on any thread, for a `root` without pages. `work` must not use the time.
#[inline]
pub(crate) fn read_root<T>(
    root: Option<&[u8]>,
    kind: Kind,
    work: impl FnOnce(&mut Collection<'_>) -> Result<T>,
) -> Result<T> {
    if root.is_some_and(|it| Kind::of(it) != Some(kind)) {
        return Err(Error::WrongType.into());
    }
    // The thread may be exiting.
    let mut buffers = SPARE.try_with(|it| it.borrow_mut().pop()).ok().flatten().unwrap_or_default();
    let (source, pager, exists) = (&mut NoPages, &mut buffers.pager, root.is_some());
    pager.open(root)?;
    check_complete(kind, pager)?;
    let (now, expires_at, value_bytes_max) = (WallTime::EPOCH, None, 0);
    let result =
        work(&mut Collection { source, pager, kind, exists, now, expires_at, value_bytes_max });
    let _ = SPARE.try_with(|it| it.borrow_mut().push(buffers));
    result
}

/// Returns the kind of the collection under `key`, or `None` if the key holds none.
pub fn collection_kind(view: &mut View, key: Key<'_>) -> Result<Option<Kind>> {
    let root = view.peek(key)?.filter(|it| it.value_type == ValueType::Collection);
    Ok(root.and_then(|root| Kind::of(root.value)))
}

#[inline]
pub(crate) fn with_collection<T, E: From<Halt>>(
    view: &mut View,
    key: Key<'_>,
    kind: Kind,
    mode: Mode,
    work: impl FnOnce(&mut Collection<'_>) -> Result<T, E>,
) -> Result<T, E> {
    look_up_root(view, key, kind, mode)?.run(view, work)
}

fn look_up_root<'k>(view: &mut View, key: Key<'k>, kind: Kind, mode: Mode) -> Result<OpenRoot<'k>> {
    let opener = Opener::new(view, key, kind, mode);
    opener.open(match mode {
        Mode::Read => view.read_any(key)?,
        Mode::Peek | Mode::Update | Mode::Build | Mode::Maintain => view.peek(key)?,
        // The read also keeps this from becoming a plain write in a cluster.
        Mode::Replace | Mode::Convert => view.contains(key).map(|_| None)?,
    })
}

/// Opens a collection from a record that the caller has looked up. A type that may also be a single record
/// thus needs only one lookup. The opener must be created before that lookup, which borrows the view.
#[derive(Clone, Copy)]
pub(crate) struct Opener<'k> {
    key: Key<'k>,
    kind: Kind,
    mode: Mode,
    tracks_edits: bool,
}

impl<'k> Opener<'k> {
    #[inline]
    pub(crate) fn new(view: &View, key: Key<'k>, kind: Kind, mode: Mode) -> Self {
        Self { key, kind, mode, tracks_edits: !mode.is_read_only() && view.logs_edits() }
    }

    /// Decodes the record of the key. Fails with [`Error::WrongType`] for another type or kind.
    #[inline]
    pub(crate) fn open(self, root: Option<Record<'_>>) -> Result<OpenRoot<'k>> {
        let buffers = self.decode(root.as_ref())?;
        let (exists, expires_at) = (root.is_some(), root.and_then(|root| root.expires_at));
        Ok(OpenRoot { opener: self, buffers, exists, expires_at })
    }

    fn decode(&self, root: Option<&Record<'_>>) -> Result<Box<Buffers>> {
        let Self { key, kind, mode, tracks_edits } = *self;
        if let Some(root) = root
            && (root.value_type != ValueType::Collection
                || Kind::of(root.value) != Some(kind)
                || is_hidden(key.bytes))
        {
            return Err(Error::WrongType.into());
        }
        let mut buffers = SPARE.with_borrow_mut(Vec::pop).unwrap_or_default();
        let pager = &mut buffers.pager;
        match root {
            Some(root) if tracks_edits => pager.open_for_edits(root.value)?,
            _ => pager.open(root.map(|root| root.value))?,
        }
        pager.is_read_only = mode.is_read_only();
        if mode != Mode::Build {
            check_complete(kind, pager)?;
        }
        if pager.stored_page_count > 0 && Token(pager.paging.id.token).slot() != key.token.slot() {
            return Err(Error::Corrupt.into());
        }
        Ok(buffers)
    }
}

/// A decoded root, which no longer borrows from its view.
pub(crate) struct OpenRoot<'k> {
    opener: Opener<'k>,
    buffers: Box<Buffers>,
    exists: bool,
    expires_at: Option<WallTime>,
}

impl OpenRoot<'_> {
    /// Runs `work` on the collection, and writes its changes as the [`Mode`] says. The view must not have
    /// changed since the root was looked up.
    #[inline]
    pub(crate) fn run<T, E: From<Halt>>(
        mut self,
        view: &mut View,
        work: impl FnOnce(&mut Collection<'_>) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut collection = self.collection(view);
        let (result, expires_at) = (work(&mut collection), collection.expires_at);
        self.expires_at = expires_at;
        let written = match result {
            Ok(_) if self.must_write() => self.write(view),
            // Only a write has counted as an access so far.
            Ok(_) if self.exists && !self.opener.mode.is_read_only() => {
                view.touch(self.opener.key).map(drop)
            }
            _ => Ok(()),
        };
        close(view, self.buffers);
        written?;
        result
    }

    #[inline]
    fn collection<'a>(&'a mut self, view: &'a mut View) -> Collection<'a> {
        let Self { opener: Opener { kind, mode, .. }, exists, expires_at, .. } = *self;
        let pager = &mut self.buffers.pager;
        let now = if kind == Kind::Stream { view.now() } else { view.now_for_expiry() };
        let value_bytes_max = view.value_bytes_max();
        if !mode.is_read_only() {
            // The generator of a standalone node repeats its sequence after a restart.
            let seed = view.rng().u64(..) ^ now.as_millis();
            pager.stamp = (seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) as u32;
        }
        Collection { source: view, pager, kind, exists, now, expires_at, value_bytes_max }
    }

    #[inline]
    fn must_write(&self) -> bool {
        match self.opener.mode {
            Mode::Read | Mode::Peek => false,
            Mode::Update | Mode::Build | Mode::Maintain => self.buffers.pager.is_changed,
            Mode::Replace | Mode::Convert => true,
        }
    }

    fn write(&mut self, view: &mut View) -> Result<()> {
        let Opener { key, kind, mode, .. } = self.opener;
        let content_version = match mode {
            Mode::Maintain | Mode::Convert => view.version_to_maintain(key)?,
            _ => None,
        };
        write_collection(view, key, kind, self.expires_at, content_version, &mut self.buffers)?;
        view.on_final_write();
        Ok(())
    }
}

/// Drops the pages of a collection, and keeps its buffers for the next one.
fn close(view: &View, mut buffers: Box<Buffers>) {
    // Sessions limit their pipelines by the longest value, and a range of entries is like one.
    if !buffers.pager.is_changed && buffers.pager.loaded_bytes > SMALL_VALUE_BYTES {
        view.on_long_value(buffers.pager.loaded_bytes.min(view.value_bytes_max()));
    }
    buffers.pager.close();
    SPARE.with_borrow_mut(|spare| {
        if spare.len() < SPARE_COUNT_MAX {
            spare.push(buffers);
        }
    });
}

fn write_collection(
    view: &mut View,
    key: Key<'_>,
    kind: Kind,
    expires_at: Option<WallTime>,
    content_version: Option<Version>,
    Buffers { pager, root, root_edits, owner, lent_keys }: &mut Buffers,
) -> Result<()> {
    view.check_sizes(key, &[])?;
    let sealed = pager.seal();
    let has_pages = sealed.is_some();
    let mut orphans = Vec::new();
    if has_pages && pager.stored_page_count == 0 {
        assign_id(view, key, &mut pager.paging)?;
        // Successive values alternate between two adjacent IDs.
        let Paging { id: Id { serial, .. }, page_count, .. } = pager.paging;
        let serials = [serial.checked_sub(1), serial.checked_add(1)].into_iter().flatten();
        orphans = view.predecessor_deletions(key, serials, page_count)?;
    }
    let parts = pager.encode_root(kind, root);
    if content_version.is_some() {
        crate::root::set_content_version(root, content_version);
    }
    let expires_at = crate::root::record_expiry(root, expires_at);
    if expires_at.is_some_and(|at| at <= view.now_for_expiry())
        || (pager.is_empty(kind) && !has_pages)
    {
        return view.remove(key).map(drop);
    }
    let value = (!pager.is_empty(kind)).then_some(&root[..]);
    let edits = value.filter(|it| has_pages || it.len() >= VALUE_BYTES_MIN);
    let edits = edits.and_then(|root| pager.root_edits((root, parts), root_edits));
    let mutation = mutation(key.bytes, value).with_expiry(value.and(expires_at));
    let root_bytes = key.bytes.len() + root.len();
    let root = Some(RootWrite { token: key.token, mutation, edits });
    if !has_pages && edits.is_some() {
        return view.write_pages(&[], LentWrites::default(), root);
    }
    let Some(sealed) = sealed else {
        view.budget().add(value.map_or(0, <[u8]>::len));
        return view.apply(key.token, mutation);
    };
    let owner_bytes = key.bytes.len() + 2 * OWNER_BYTES_UNIT;
    let payload_bytes = sealed.payload_bytes + root_bytes + owner_bytes;
    if sealed.has_lent && !view.accepts_lent(sealed.count + 2, payload_bytes) {
        pager.own_sealed();
    }
    let Paging { id, page_count, bytes, .. } = pager.paging;
    let (has_trunks, has_grown) = (pager.has_trunks(), page_count != pager.stored_page_count);
    lent_keys.clear();
    if sealed.has_lent && view.is_in_transaction() {
        lent_keys.extend(pager.lent_keys());
    }
    let (mut pages, mut lent) = (SmallVec::new(), SmallVec::new());
    if !orphans.is_empty() {
        // A commit that is applied in steps must free their memory first.
        pages.extend(orphans);
    }
    pager.take_changes(&mut pages, &mut lent);
    if bytes == 0 && !has_trunks {
        pages.push(PageWrite::deletion(id.owner_key()));
    } else if has_grown || view.leader_slot().is_some() {
        // A cluster flushes by version, and no page may outlast its owner.
        Owner { root_key: key.bytes, page_count }.encode(owner);
        pages.push(PageWrite::whole(id.owner_key(), Some(owner)));
    }
    view.write_pages(&pages, LentWrites { edits: &lent, keys: lent_keys }, root)
}

/// Chooses an unused ID for the pages of `key`, in O(log n) lookups for n IDs in use.
///
/// Only a writer of `key` can take IDs with its token, so no further lock is needed.
pub(crate) fn assign_id(view: &mut View, key: Key<'_>, paging: &mut Paging) -> Result<()> {
    let id = |serial| Id { token: key.token.0, serial };
    let (mut low, mut unused) = (0, 0_u32);
    // The value is not read, because a corrupt owner would otherwise make the key unusable.
    let mut is_used = |serial| {
        let owner_key = id(serial).owner_key();
        view.contains(view.page_key(&owner_key))
    };
    while is_used(unused)? {
        (low, unused) = (unused + 1, unused.checked_mul(2).ok_or(Error::Corrupt)?.max(1));
    }
    while low < unused {
        let middle = low.midpoint(unused);
        if is_used(middle)? {
            low = middle + 1;
        } else {
            unused = middle;
        }
    }
    paging.id = id(unused);
    let after_flush = Timestamp(view.flushed_at().0.saturating_add(1));
    paging.created_at = Timestamp::from_wall(view.now_for_expiry()).max(after_flush);
    Ok(())
}
