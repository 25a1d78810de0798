//! The buffers of an open collection: its root, and the pages that it has read or changed.
//!
//! ```text
//!  page   | node, overflow bytes or trunk | stamp, 4 |
//!  trunk  | numbers of free pages, 4 each | link to the next trunk, 12 |
//! ```
//!
//! The record of a freed page is deleted, and its number is reused, so that a busy queue does not
//! leave a trail of tombstones. The root holds a few free numbers. The others are in a chain of
//! trunk pages, as in SQLite's free list.

use std::ops::{Index, IndexMut};

use gridkv_cluster::model::token::hidden::PAGED;
use rustc_hash::FxHashMap;

use super::TREE_COUNT;
use super::node::{Node, intact, short};
use crate::account::Quota;
use crate::coroutine::paced;
use crate::error::{Error, Result};
use crate::root::{CONTENT_VERSION_BYTES, DETACHED, Kind, Link, MAINTAINED, PageKey, Paging, take};
use crate::shard::view::kept_pages::KeptPages;

/// The parts of a root are its trees, and the leaves before and after the first tree.
pub(super) const HEAD: usize = TREE_COUNT;
pub(super) const TAIL: usize = HEAD + 1;
pub(super) const PART_COUNT: usize = TAIL + 1;
/// The frame that holds cells on their way into a node.
pub(super) const NEW: usize = PART_COUNT;
const FIRST_PAGE: usize = NEW + 1;

/// The size of the free page numbers in a root or a trunk.
const FREE_BYTES_MAX: usize = 128;
/// Limits the frames that are kept for the next command.
const SPARE_COUNT_MAX: usize = 64;
const SPARE_BYTES_MAX: usize = 16 << 10;
/// A command that only reads keeps about this many pages, and this many bytes of long ones.
const CLEAN_COUNT_MAX: usize = 1_024;
const CLEAN_LONG_BYTES_MAX: usize = 1 << 20;
/// A task reads longer overflow pages one at a time.
pub(super) const READ_AHEAD_PAGE_BYTES_MAX: u32 = 32 << 10;
/// The work of reading a page and using its entries, in the units of the work budget.
pub(super) const PAGE_WORK: usize = 8 << 10;
/// The approximate time of a search and a change in pages that are loaded, in nanoseconds.
const SEARCH_WORK: usize = 256;
const SEARCHES_PER_CHARGE: usize = 64;

/// The store of a collection's pages.
pub(crate) trait PageSource {
    /// Returns the value of a page. After [`Halt::Wait`](crate::error::Halt::Wait), further pages may be requested.
    fn read_page(&mut self, key: &PageKey) -> Result<Option<&[u8]>>;

    /// Returns the pages that earlier commands have left open.
    fn kept_pages(&mut self) -> Option<&mut KeptPages> {
        None
    }

    /// Handles a page that is missing or has the wrong stamp. On success, it is read once more.
    fn on_bad_page(&mut self, _key: &PageKey) -> Result<()> {
        Err(Error::Corrupt.into())
    }

    /// Reports that the open stream gains a consumer, for its keyspace event.
    fn on_new_consumer(&self) {}

    /// Returns an unused memory budget of the command.
    fn quota(&self) -> Quota {
        Quota::new(usize::MAX)
    }

    /// Returns the number of pages that a removal may free itself, instead of detaching them.
    fn inline_page_count(&self) -> u64 {
        u64::MAX
    }

    /// Accounts for work other than reading a small page, in approximate nanoseconds.
    fn charge(&mut self, _work: usize) -> Result<()> {
        Ok(())
    }

    /// Makes the reads of missing pages return [`Halt::Wait`](crate::error::Halt::Wait) until
    /// [`PageSource::fetch_deferred`]. Returns false if they already do, or if reads never wait.
    fn defer_reads(&mut self) -> bool {
        false
    }

    /// Waits for the pages of all deferred reads.
    fn fetch_deferred(&mut self) {}

    /// Returns true if this source would wait within a read, so that reading ahead pays off.
    fn may_wait(&self) -> bool {
        false
    }

    /// Reads pages together that would otherwise be waited for one at a time.
    fn read_ahead(&mut self, keys: &mut dyn Iterator<Item = PageKey>) {
        if self.defer_reads() {
            keys.for_each(|key| _ = self.read_page(&key));
            self.fetch_deferred();
        }
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Clean,
    Changed,
    /// Changed, and part of the free list.
    Trunk,
    Freed,
}

#[derive(Default)]
struct Frame {
    node: Node,
    number: u32,
    /// The stamp of the stored page.
    stamp: u32,
    state: State,
    /// The share of the stored page in [`Paging::bytes`].
    stored_bytes: usize,
}

impl Frame {
    #[inline]
    fn clear(&mut self) {
        self.node.0.clear();
        self.node.0.shrink_to(SPARE_BYTES_MAX);
    }
}

/// The nodes of a collection by frame index. The frame of a part has its top node.
#[derive(Default)]
pub(crate) struct Pager {
    frames: Vec<Frame>,
    used_count: usize,
    by_number: FxHashMap<u32, usize>,
    pub(crate) paging: Paging,
    /// The page count of the stored root, which is 0 unless it has an ID.
    pub(crate) stored_page_count: u32,
    free: Vec<u8>,
    /// The top of the [detached](super::detached) pages.
    pub(super) detached: Option<Link>,
    pub(super) meta: Vec<u8>,
    /// The number of entries in each part.
    pub(super) sizes: [u32; PART_COUNT],
    /// The frame and cell index at each level of the last search, from the top.
    pub(super) path: Vec<(usize, usize)>,
    /// The stamp for changed pages.
    pub(crate) stamp: u32,
    pub(crate) is_changed: bool,
    /// The total length of the pages read.
    pub(crate) loaded_bytes: usize,
    /// The length of the long overflow pages that were used since the frames were last dropped.
    pub(super) long_bytes: usize,
    /// True while searches only read ahead.
    pub(super) is_preloading: bool,
    search_count: usize,
}

impl Index<usize> for Pager {
    type Output = Node;

    #[inline]
    fn index(&self, frame: usize) -> &Node {
        &self.frames[frame].node
    }
}

impl IndexMut<usize> for Pager {
    #[inline]
    fn index_mut(&mut self, frame: usize) -> &mut Node {
        &mut self.frames[frame].node
    }
}

impl Pager {
    /// Starts with a stored root, or with an empty collection.
    pub(crate) fn open(&mut self, root: Option<&[u8]>) -> Result<()> {
        if self.frames.is_empty() {
            self.frames.resize_with(FIRST_PAGE, Frame::default);
        }
        self.clear_trees();
        self.meta.clear();
        (self.is_changed, self.loaded_bytes, self.search_count) = (false, 0, 0);
        (self.long_bytes, self.is_preloading) = (0, false);
        root.map_or(Ok(()), |root| intact(self.decode_root(root)))
    }

    /// Removes all entries. Stored pages are left to the sweep.
    pub(super) fn clear_trees(&mut self) {
        self.close();
        self.frames[..PART_COUNT].iter_mut().for_each(|frame| frame.node.0.clear());
        self.free.clear();
        (self.paging, self.stored_page_count, self.sizes, self.detached) = Default::default();
        self.is_changed = true;
    }

    /// Drops all pages.
    #[inline]
    pub(crate) fn close(&mut self) {
        if self.used_count > FIRST_PAGE {
            self.by_number.clear();
            if self.frames.len() > SPARE_COUNT_MAX {
                paced(self.frames.drain(SPARE_COUNT_MAX..)).for_each(drop);
            }
            self.frames[FIRST_PAGE..self.used_count.min(SPARE_COUNT_MAX)]
                .iter_mut()
                .for_each(Frame::clear);
            self.frames.shrink_to(SPARE_COUNT_MAX);
            self.by_number.shrink_to(SPARE_COUNT_MAX);
        }
        self.used_count = FIRST_PAGE;
    }

    /// Leaves the first pages to the next command, and the changed ones only if they are sealed.
    /// [`Pager::close`] must follow.
    #[inline]
    pub(crate) fn keep(&mut self, kept: &mut KeptPages, is_sealed: bool) {
        for frame in &mut self.frames[FIRST_PAGE..self.used_count.min(SPARE_COUNT_MAX)] {
            let Frame { ref mut node, number, mut stamp, state, .. } = *frame;
            if state == State::Changed && is_sealed {
                node.0.truncate(node.0.len() - size_of::<u32>());
                stamp = self.stamp;
            } else if state != State::Clean {
                continue;
            }
            kept.keep(
                self.paging.id,
                Link { number, stamp, size: 0 },
                node.level() > 0,
                &mut node.0,
            );
        }
    }

    fn decode_root(&mut self, mut root: &[u8]) -> Option<()> {
        let root = &mut root;
        if root.split_off_first()? & PAGED != 0 {
            self.paging = Paging::take(root)?;
            self.stored_page_count = self.paging.page_count;
            let [len] = take(root)?;
            self.free.extend_from_slice(root.split_off(..usize::from(len))?);
        }
        if let [len @ 1..=u8::MAX] = take(root)? {
            self.meta.extend_from_slice(root.split_off(..usize::from(len))?);
        }
        let [present] = take(root)?;
        if present & MAINTAINED != 0 {
            *root = root.split_last_chunk::<CONTENT_VERSION_BYTES>()?.0;
        }
        if present & DETACHED != 0 {
            self.detached = Some(Link::decode(root.split_off(..Link::BYTES)?)?);
        }
        for part in (0..PART_COUNT).filter(|part| present >> part & 1 == 1) {
            self.sizes[part] = u32::from_le_bytes(take(root)?);
            let len = u16::from_le_bytes(take(root)?);
            self[part].0.extend_from_slice(root.split_off(..usize::from(len))?);
            self[part].is_valid(self.sizes[part]).then_some(())?;
        }
        root.iter().all(|byte| *byte == 0).then_some(())
    }

    /// Encodes the root after [`Pager::seal`].
    pub(crate) fn encode_root(&self, kind: Kind, out: &mut Vec<u8>) {
        out.clear();
        out.push(kind as u8);
        if self.paging.bytes > 0 {
            out[0] |= PAGED;
            out.extend_from_slice(&self.paging.encode());
            out.push(short(self.free.len())[0]);
            out.extend_from_slice(&self.free);
        }
        out.push(short(self.meta.len())[0]);
        out.extend_from_slice(&self.meta);
        let present_at = out.len();
        out.push(0);
        if let Some(link) = self.detached {
            out[present_at] = DETACHED;
            out.extend_from_slice(&link.encode());
        }
        for part in (0..PART_COUNT).filter(|part| self.sizes[*part] > 0) {
            out[present_at] |= 1 << part;
            out.extend_from_slice(&self.sizes[part].to_le_bytes());
            out.extend_from_slice(&short(self[part].0.len()));
            out.extend_from_slice(&self[part].0);
        }
        // A removal may refill an end, and must not need more memory for its headers.
        for _ in (HEAD..=TAIL).filter(|end| self.paging.bytes > 0 && self.sizes[*end] == 0) {
            out.extend_from_slice(&[0; 9]);
        }
    }

    pub(crate) fn is_empty(&self, kind: Kind) -> bool {
        self.sizes == [0; PART_COUNT]
            && (self.meta.is_empty() || matches!(kind, Kind::Set | Kind::SortedSet))
    }

    pub(crate) const fn has_trunks(&self) -> bool {
        self.paging.trunk.size > 0
    }

    /// Converts the changed pages into their stored form. Returns true if any must be written.
    #[inline]
    pub(crate) fn seal(&mut self) -> bool {
        let mut has_changes = false;
        let frames = self.frames[FIRST_PAGE..self.used_count].iter_mut();
        for frame in paced(frames.filter(|frame| frame.state != State::Clean)) {
            let bytes = if frame.state == State::Changed { frame.node.0.len() } else { 0 };
            let total = self.paging.bytes.saturating_add(bytes as u64);
            self.paging.bytes = total.saturating_sub(frame.stored_bytes as u64);
            frame.node.0.extend_from_slice(&self.stamp.to_le_bytes());
            has_changes = true;
        }
        has_changes && (self.paging.bytes > 0 || self.stored_page_count > 0)
    }

    /// Returns the keys and new values of the sealed pages.
    pub(crate) fn changes(&self) -> impl Iterator<Item = (PageKey, Option<&[u8]>)> {
        self.frames[FIRST_PAGE..self.used_count].iter().filter_map(|frame| {
            let value = match frame.state {
                State::Changed | State::Trunk => Some(&frame.node.0[..]),
                State::Freed if frame.number < self.stored_page_count => None,
                State::Freed | State::Clean => return None,
            };
            Some((self.paging.id.page_key(frame.number), value))
        })
    }

    /// Returns the frame of a page, which is empty if the page had none.
    fn frame_for(&mut self, number: u32, stored_bytes: usize) -> usize {
        *self.by_number.entry(number).or_insert_with(|| {
            if self.used_count == self.frames.len() {
                self.frames.push(Frame::default());
            }
            let frame = &mut self.frames[self.used_count];
            (frame.number, frame.state, frame.stored_bytes) = (number, State::Clean, stored_bytes);
            self.used_count += 1;
            self.used_count - 1
        })
    }

    /// Returns the frame of a page, which is read if necessary.
    pub(super) fn load(&mut self, source: &mut dyn PageSource, link: Link) -> Result<usize> {
        if let Some(&frame) = self.by_number.get(&link.number) {
            return intact((self.frames[frame].state != State::Freed).then_some(frame));
        }
        intact((link.number < self.stored_page_count).then_some(()))?;
        if let Some(page) = source.kept_pages().and_then(|it| it.find(self.paging.id, link)) {
            let frame = self.frame_for(link.number, page.len());
            self.loaded_bytes += page.len();
            self.frames[frame].stamp = link.stamp;
            std::mem::swap(&mut self[frame].0, page);
            return source.charge(PAGE_WORK).map(|()| frame);
        }
        let key = self.paging.id.page_key(link.number);
        if let Some(frame) = self.add_page(link, source.read_page(&key)?) {
            return Ok(frame);
        }
        source.on_bad_page(&key)?;
        intact(self.add_page(link, source.read_page(&key)?))
    }

    /// Copies a page into a new frame, unless it is missing or has the wrong stamp.
    #[inline]
    fn add_page(&mut self, link: Link, page: Option<&[u8]>) -> Option<usize> {
        let (bytes, stamp) = page?.split_last_chunk()?;
        let frame = self.frame_for(link.number, bytes.len());
        // Checking the stamp first would wait for one cache miss before starting the others.
        self[frame].0.extend_from_slice(bytes);
        if *stamp != link.stamp.to_le_bytes() {
            self.release_from(frame);
            return None;
        }
        self.loaded_bytes += bytes.len();
        self.frames[frame].stamp = link.stamp;
        Some(frame)
    }

    /// Returns the frame that the next page will get.
    pub(super) const fn next_frame(&self) -> usize {
        self.used_count
    }

    /// Drops the pages in the frames from `first` on.
    #[inline]
    pub(super) fn release_from(&mut self, first: usize) {
        for frame in &mut self.frames[first..self.used_count] {
            self.by_number.remove(&frame.number);
            frame.clear();
        }
        self.used_count = first;
    }

    /// Starts a search. Frames of earlier searches become invalid.
    #[inline]
    pub(super) fn start_search(&mut self, source: &mut dyn PageSource) -> Result<()> {
        self.path.clear();
        if (self.used_count > CLEAN_COUNT_MAX || self.long_bytes > CLEAN_LONG_BYTES_MAX)
            && !self.is_changed
        {
            self.long_bytes = 0;
            self.release_from(FIRST_PAGE);
        }
        self.search_count += 1;
        if self.search_count.is_multiple_of(SEARCHES_PER_CHARGE) {
            source.charge(SEARCHES_PER_CHARGE * SEARCH_WORK)?;
        }
        Ok(())
    }

    /// Marks a page as changed, and returns its new link.
    pub(super) fn relink(&mut self, frame: usize, size: u64) -> Result<Link> {
        let frame = &mut self.frames[frame];
        (frame.state, self.is_changed) = (State::Changed, true);
        Ok(Link { number: frame.number, stamp: self.stamp, size: intact(size.try_into().ok())? })
    }

    /// Returns the frame of a new, empty page.
    pub(super) fn allocate(&mut self, source: &mut dyn PageSource) -> Result<usize> {
        let frame = if let Some(&number) = self.free.last_chunk() {
            self.free.truncate(self.free.len() - number.len());
            self.frame_for(u32::from_le_bytes(number), 0)
        } else if self.has_trunks() {
            let index = self.load(source, self.paging.trunk)?;
            let frame = &mut self.frames[index];
            self.free.extend_from_slice(intact(frame.node.0.get(..FREE_BYTES_MAX))?);
            self.paging.trunk = intact(Link::decode(&frame.node.0))?;
            if frame.state == State::Clean {
                frame.stored_bytes = 0;
            }
            index
        } else {
            self.paging.page_count = intact(self.paging.page_count.checked_add(1))?;
            self.frame_for(self.paging.page_count - 1, 0)
        };
        self[frame].0.clear();
        Ok(frame)
    }

    pub(super) fn free(&mut self, frame: usize) {
        let Frame { node: Node(bytes), number, state, .. } = &mut self.frames[frame];
        bytes.clear();
        bytes.shrink_to(if frame < SPARE_COUNT_MAX { SPARE_BYTES_MAX } else { 0 });
        if self.free.len() < FREE_BYTES_MAX {
            self.free.extend_from_slice(&number.to_le_bytes());
            *state = State::Freed;
        } else {
            bytes.append(&mut self.free);
            bytes.extend_from_slice(&self.paging.trunk.encode());
            self.paging.trunk = Link { number: *number, stamp: self.stamp, size: 1 };
            *state = State::Trunk;
        }
    }

    /// Visits the numbers of the free pages and trunks. Fails if `is_valid` rejects one.
    pub(super) fn visit_free(
        &mut self,
        source: &mut dyn PageSource,
        mut is_valid: impl FnMut(u32) -> bool,
    ) -> Result<()> {
        let (mut numbers, mut trunk) = (self.free.clone(), self.paging.trunk);
        while numbers.as_chunks().0.iter().all(|it| is_valid(u32::from_le_bytes(*it))) {
            if trunk.size == 0 {
                return Ok(());
            }
            let frame = self.load(source, trunk)?;
            numbers = [intact(self[frame].0.get(..FREE_BYTES_MAX))?, &trunk.number.to_le_bytes()]
                .concat();
            trunk = intact(Link::decode(&self[frame].0))?;
        }
        Err(Error::Corrupt.into())
    }

    /// Frees an overflow page without reading it.
    #[inline]
    pub(super) fn free_overflow(&mut self, link: Option<Link>) {
        if let Some(link) = link {
            let frame = self.frame_for(link.number, link.size as usize);
            self.free(frame);
        }
    }

    /// Returns two different nodes.
    #[inline]
    pub(super) fn pair(&mut self, frames: [usize; 2]) -> Result<[&mut Node; 2]> {
        let [a, b] = intact(self.frames.get_disjoint_mut(frames).ok())?;
        Ok([&mut a.node, &mut b.node])
    }
}
