//! The heap that stores a table's items: a compacting slab allocator with about 250 size classes,
//! in pages of up to 96 KiB from an [`Arena`].
//!
//! A general-purpose allocator rounds an item up by an eighth on average, and cannot move it. This
//! heap rounds up by a sixtieth, and an index slot refers to a cell with 31 bits instead of an
//! address:
//!
//! ```text
//!  slot   47          46..32  31        30..12       11..0
//!         has_expiry  stamp   is_large  page number  cell number within the page
//! ```
//!
//! The slot duplicates `has_expiry` for items with a value, so that the expiry sweep reads no other
//! items. It also holds a `stamp`, which is opaque to the heap. If `is_large` is set, the 31 bits
//! identify an item with its own extent. This is used for long items, and for any item once the 32
//! GiB addressable through pages are exhausted.
//!
//! # Holes
//!
//! The cells of a size class form one sequence that spans several pages. A freed cell is a *hole*,
//! which the next item of that class reuses. When more than 1/32 of a class's cells are holes, its
//! last item is repeatedly [moved](Heap::relocate) into a hole until few remain, and the emptied
//! pages at the end are returned to the arena. Memory use therefore follows the current sizes of
//! the records rather than their past sizes. A class with few cells uses small pages, which bounds
//! the unused part of its last page.
//!
//! # Safety
//!
//! The table's unsafe code is in this module, `arena`, `item`, `shared` and `cpu`. It relies on these
//! invariants:
//!
//! - A table passes its heap only slots that this heap returned and that have not been freed since.
//! - The cell of such a slot holds an item written by `write_item`, and no other slot refers to it.
//! - An [`Item`] borrows the heap, so it can neither outlive its cell nor observe a change to it.

mod large;
mod sharing;
#[cfg(test)]
mod tests;

use std::ptr::{copy_nonoverlapping, with_exposed_provenance, with_exposed_provenance_mut};

use bytes::Bytes;
use gridkv_cluster::Mutation;

use self::large::LargeItem;
use super::bucket::Bucket;
use super::item::{Item, encoded_len, patch_item, write_item};
use super::shared::{EPOCH_BYTES, Garbage, Publisher};
use super::slot::{CELL_BITS, CELL_MASK, CELL_UNIT, HeapRef, INDEX_BITS, IS_LARGE, Page};
use crate::arena::{Arena, UNIT_BYTES, VALUE_ALIGNMENT};
use crate::backend::Patch;
use crate::cpu::prefetch_line;

const PAGE_COUNT_MAX: usize = 1 << (CELL_BITS - INDEX_BITS);

/// The page size of a class with many cells. A page may be up to 50% larger if its cells fit
/// better.
const PAGE_BYTES: usize = 64 << 10;
/// A new page grows its size class by this fraction, up to [`PAGE_BYTES`].
const GROWTH_DIVISOR: usize = 16;
const CELL_BYTES_MIN: usize = 16;
/// Maximum size of an item stored in a page.
const CELL_BYTES_MAX: usize = 16 << 10;
/// Number of size classes per doubling.
const CLASS_STEPS: usize = 32;
const CLASS_COUNT: usize = class_of(CELL_BYTES_MAX) + 1;

/// Number of large items that one step of a retired heap examines.
const RETIRED_ITEMS_PER_STEP: usize = 256;

/// A size class is sparse when more than one in this many of its cells are holes.
const SPARSE_DIVISOR: usize = 32;
/// Items of a sparse class are moved until at most one in this many cells is a hole.
const COMPACTED_DIVISOR: usize = 64;
/// An overwritten item keeps its cell if at most this fraction of the cell is unused.
const SLACK_DIVISOR: usize = 16;

const _: () = assert!(PAGE_BYTES / CELL_BYTES_MIN <= 1 << INDEX_BITS);
const _: () = assert!(UNIT_BYTES.is_multiple_of(VALUE_ALIGNMENT));
const _: () = assert!(CELL_BYTES_MAX / CELL_UNIT <= u16::MAX as usize);
const _: () = assert!(cfg!(target_endian = "little"), "a hole's mark must overlay an item's flags");

/// Returns the size of the block that the global allocator provides for a request of `size` bytes.
///
/// These are the size classes of mimalloc: multiples of 16 up to 128, then four classes per
/// doubling, then whole pages. With another allocator, the memory total is only an estimate.
pub(crate) const fn allocation_bytes(size: usize) -> usize {
    const PAGES_FROM: usize = 512 << 10;
    if size <= 128 {
        size.next_multiple_of(16)
    } else if size <= PAGES_FROM {
        let shift = (size - 1).ilog2() - 2;
        (((size - 1) >> shift) + 1) << shift
    } else {
        size.next_multiple_of(4096)
    }
}

/// Returns the cell size for an item of `bytes` bytes, as a count of power-of-two units and the
/// base-2 logarithm of the unit.
const fn cell_units(bytes: usize) -> (usize, u32) {
    let last = if bytes < CELL_BYTES_MIN { CELL_BYTES_MIN - 1 } else { bytes - 1 };
    let shift = last.ilog2().saturating_sub(CLASS_STEPS.ilog2());
    let shift = if shift < CELL_UNIT.ilog2() { CELL_UNIT.ilog2() } else { shift };
    ((last >> shift) + 1, shift)
}

/// Returns the size class for an item of `bytes` bytes.
const fn class_of(bytes: usize) -> usize {
    let (count, shift) = cell_units(bytes);
    (shift - CELL_UNIT.ilog2()) as usize * CLASS_STEPS + count - 1
}

/// Returns the size of the cell or extent for an item of `bytes` bytes.
const fn cell_bytes(bytes: usize) -> usize {
    if bytes > CELL_BYTES_MAX {
        return bytes.next_multiple_of(UNIT_BYTES);
    }
    let (count, shift) = cell_units(bytes);
    count << shift
}

/// Returns the memory used by the item of `mutation`, in bytes.
pub(super) const fn item_bytes(mutation: &Mutation<'_>) -> usize {
    cell_bytes(encoded_len(mutation))
}

/// Returns true if an item of `bytes` bytes may stay in a cell, because it fits and wastes little.
const fn fits_cell(bytes: usize, capacity: usize) -> bool {
    bytes <= capacity
        && (capacity - bytes <= capacity / SLACK_DIVISOR || cell_bytes(bytes) == capacity)
}

/// Returns the number of cells in the next page of a size class that has `cell_count` cells of
/// `cell_bytes` bytes.
fn next_page_len(cell_count: usize, cell_bytes: usize) -> usize {
    let target_bytes = (cell_count * cell_bytes / GROWTH_DIVISOR).clamp(cell_bytes, PAGE_BYTES);
    let units_min = target_bytes.div_ceil(UNIT_BYTES);
    let sizes = (units_min..=units_min + (units_min / 2).max(2)).map(|units| units * UNIT_BYTES);
    // Choose the smallest size that wastes less than 1/64 after its last cell, or else the least
    // wasteful one.
    let bytes = sizes.min_by_key(|bytes| bytes % cell_bytes * 64 / bytes);
    (bytes.expect("the range is not empty") / cell_bytes).min(1 << INDEX_BITS)
}

const fn page_bytes(cell_count: usize, cell_bytes: usize) -> usize {
    (cell_count * cell_bytes).next_multiple_of(UNIT_BYTES)
}

/// A size class: all cells of one size.
#[derive(Default)]
struct SizeClass {
    /// The number and the cell count of each page.
    pages: Vec<(u32, u32)>,
    cell_count: usize,
    /// Number of cells in the last page that have been allocated at least once; 0 without a page.
    last_page_used: u32,
    holes: Vec<u32>,
    is_sparse: bool,
    /// The last epoch in which an item of a shared heap was moved away from the end.
    moved_epoch: Option<u64>,
}

impl SizeClass {
    /// Returns the last cell that has been allocated.
    fn last_cell(&self) -> Option<u32> {
        self.pages.last().map(|(page, _)| page << INDEX_BITS | (self.last_page_used - 1))
    }

    /// Returns the number of cells in the last page, or 0 without a page.
    fn last_page_len(&self) -> u32 {
        self.pages.last().map_or(0, |(_, len)| *len)
    }
}

/// The next action needed to defragment a heap.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CompactionStep {
    /// No action, because few holes remain.
    Done,
    /// Some work was done; call again.
    Continue,
    /// Call [`Heap::relocate`] for the item in this cell.
    Move(u32),
}

/// The allocator and storage for items.
pub(crate) struct Heap {
    /// Present if other threads read the items. It must be dropped first.
    pub(super) publisher: Option<Box<Publisher>>,
    arena: Arena,
    pages: Vec<Page>,
    /// Unused page numbers.
    free_pages: Vec<u32>,
    classes: Box<[SizeClass]>,
    sparse_classes: Vec<usize>,
    large: Vec<LargeItem>,
    free_large: Vec<u32>,
    /// The buffer whose value may be adopted.
    offered: Option<Bytes>,
    /// The memory of the items with adopted values.
    adopted_bytes: usize,
}

impl Heap {
    pub(super) fn new() -> Self {
        Self {
            publisher: None,
            arena: Arena::default(),
            pages: Vec::new(),
            free_pages: Vec::new(),
            classes: std::iter::repeat_with(SizeClass::default).take(CLASS_COUNT).collect(),
            sparse_classes: Vec::new(),
            large: Vec::new(),
            free_large: Vec::new(),
            offered: None,
            adopted_bytes: 0,
        }
    }

    #[inline]
    const fn page(&self, cell: u32) -> Page {
        self.pages.as_slice()[(cell >> INDEX_BITS) as usize]
    }

    #[inline]
    const fn cell_address(&self, cell: u32) -> usize {
        self.page(cell).cell_address(cell)
    }

    #[inline]
    fn address(&self, slot: HeapRef) -> usize {
        if slot.is_large() {
            self.large[slot.cell() as usize].address
        } else {
            self.cell_address(slot.cell())
        }
    }

    #[inline]
    pub(crate) fn item(&self, slot: HeapRef) -> Item<'_> {
        // SAFETY: the slot's cell holds an item, which can change only while the heap is borrowed
        // exclusively.
        unsafe { Item::from_address(self.address(slot)) }
    }

    /// Prefetches up to the first three cache lines of an item.
    #[inline]
    pub(super) fn prefetch(&self, slot: HeapRef) {
        const LINE_BYTES: usize = 64;
        let address = self.address(slot);
        prefetch_line(address);
        prefetch_line(address + LINE_BYTES);
        prefetch_line(address + (self.bytes_of(slot) - 1).min(2 * LINE_BYTES));
    }

    pub(super) fn prefetch_items(&self, bucket: &Bucket) {
        bucket.occupied().for_each(|slot| self.prefetch(bucket.slot(slot)));
    }

    /// Returns the memory used by an item, in bytes.
    #[inline]
    pub(crate) fn bytes_of(&self, slot: HeapRef) -> usize {
        if slot.is_large() {
            self.large[slot.cell() as usize].bytes
        } else {
            self.page(slot.cell()).cell_bytes()
        }
    }

    /// Adds an item with stamp 0.
    pub(super) fn insert(&mut self, mutation: &Mutation<'_>) -> HeapRef {
        if let Some(value) = self.adoptable(mutation) {
            return self.adopt(mutation, value);
        }
        let bytes = encoded_len(mutation);
        let slot = match self.allocate_cell(bytes) {
            Some(cell) => HeapRef(u64::from(cell)),
            None => self.allocate_large(bytes),
        };
        self.write(slot, mutation)
    }

    #[inline]
    fn write(&mut self, slot: HeapRef, mutation: &Mutation<'_>) -> HeapRef {
        assert!(encoded_len(mutation) <= self.bytes_of(slot), "an item fits its cell");
        let base = with_exposed_provenance_mut(self.address(slot));
        // SAFETY: only this slot refers to the cell, and the item fits. The heap is borrowed
        // exclusively, so the mutation cannot borrow from it.
        unsafe { write_item(base, mutation) };
        slot.with_expiry_of(mutation)
    }

    /// Replaces an item, in place if it fits its cell with little slack. The stamp is preserved.
    pub(super) fn overwrite(&mut self, slot: HeapRef, mutation: &Mutation<'_>) -> HeapRef {
        if fits_cell(encoded_len(mutation), self.bytes_of(slot))
            && self.is_writable(slot)
            && self.adoptable(mutation).is_none()
        {
            return self.write(slot, mutation);
        }
        self.free(slot);
        self.insert(mutation).with_stamp(slot.stamp())
    }

    /// Modifies a value in place. Returns false if the new value needs a different cell.
    pub(super) fn patch(&mut self, slot: HeapRef, patch: Patch<'_>) -> bool {
        let cell_bytes = self.bytes_of(slot);
        assert!(!self.item(slot).is_tombstone(), "a tombstone cannot be patched");
        if !self.is_writable(slot) {
            return false;
        }
        // SAFETY: the cell holds an item with a value, and the heap is borrowed exclusively.
        // `fits_cell` accepts only sizes that fit into the cell.
        unsafe { patch_item(self.address(slot), patch, |bytes| fits_cell(bytes, cell_bytes)) }
    }

    pub(super) fn free(&mut self, slot: HeapRef) {
        self.discard(Garbage::Item(slot), self.bytes_of(slot));
    }

    fn free_now(&mut self, slot: HeapRef) {
        let number = slot.cell();
        if slot.is_large() {
            return self.free_large(number);
        }
        assert_eq!(self.hole_index(number), None, "double free of a cell");
        let cell_bytes = self.page(number).cell_bytes();
        let class = &mut self.classes[class_of(cell_bytes)];
        class.holes.push(number);
        let hole_count = class.holes.len();
        // Overwrites in a shared heap cycle through the cells of two epochs.
        let spare_count = if self.publisher.is_some() { 2 * EPOCH_BYTES / cell_bytes } else { 1 };
        let is_sparse = hole_count > class.cell_count / SPARSE_DIVISOR + spare_count;
        if is_sparse && !class.is_sparse {
            class.is_sparse = true;
            self.sparse_classes.push(class_of(cell_bytes));
        }
        self.mark_hole(number, hole_count - 1);
    }

    /// Writes into a hole its index in the hole list of its size class. The lowest bit is 0,
    /// whereas an item's is 1.
    fn mark_hole(&mut self, cell: u32, index: usize) {
        let mark = u32::try_from(index << 1).expect("a heap has less than 2^31 cells of one size");
        let base = with_exposed_provenance_mut::<u32>(self.cell_address(cell));
        // SAFETY: every cell has at least 16 bytes, and no slot refers to this one.
        unsafe { base.write_unaligned(mark) };
    }

    /// Returns the index of a hole in the hole list of its size class, or `None` if the cell holds
    /// an item.
    fn hole_index(&self, cell: u32) -> Option<usize> {
        let base = with_exposed_provenance::<u32>(self.cell_address(cell));
        // SAFETY: every cell that has been allocated starts with an item's header or a hole's mark.
        let mark = unsafe { base.read_unaligned() };
        (mark & 1 == 0).then_some(mark as usize >> 1)
    }

    /// Allocates a cell for an item of `bytes` bytes. Returns `None` if the item is too large or
    /// all page numbers are in use.
    fn allocate_cell(&mut self, bytes: usize) -> Option<u32> {
        if bytes > CELL_BYTES_MAX {
            return None;
        }
        let class = &mut self.classes[class_of(bytes)];
        if let Some(cell) = class.holes.pop() {
            return Some(cell);
        }
        if let (Some(epoch), Some(publisher)) = (class.moved_epoch, &self.publisher)
            && !publisher.has_passed(epoch)
        {
            // Readers may still be using the cells after the last one.
            return self.allocate_cell(cell_bytes(bytes) + 1);
        }
        if class.last_page_used == class.last_page_len() {
            self.add_page(cell_bytes(bytes))?;
        }
        let class = &mut self.classes[class_of(bytes)];
        class.last_page_used += 1;
        class.last_cell()
    }

    /// Adds a page to the size class of `cell_bytes`. Returns `None` if all page numbers are in
    /// use.
    fn add_page(&mut self, cell_bytes: usize) -> Option<()> {
        let number = match self.free_pages.pop() {
            Some(number) => number,
            None if self.pages.len() < PAGE_COUNT_MAX => {
                self.pages.push(Page::NONE);
                self.pages.len() as u32 - 1
            }
            None => return None,
        };
        let class = &mut self.classes[class_of(cell_bytes)];
        let len = next_page_len(class.cell_count, cell_bytes);
        class.pages.push((number, len as u32));
        class.cell_count += len;
        class.last_page_used = 0;
        let address = self.arena.allocate(page_bytes(len, cell_bytes));
        self.pages[number as usize] = Page::new(address, cell_bytes);
        self.publisher.iter().for_each(|it| it.set_page(number, self.pages[number as usize]));
        Some(())
    }

    /// Shrinks a size class by its last cell, which must be neither an item nor in the hole list.
    /// Frees the last page if it becomes empty.
    fn pop_cell(&mut self, class: usize) {
        let class = &mut self.classes[class];
        assert!(class.last_page_used > 0, "a size class with pages has cells");
        class.last_page_used -= 1;
        if class.last_page_used != 0 {
            return;
        }
        let (number, len) = class.pages.pop().expect("a size class with cells has pages");
        class.cell_count -= len as usize;
        class.last_page_used = class.last_page_len();
        let bytes = page_bytes(len as usize, self.pages[number as usize].cell_bytes());
        self.discard(Garbage::Page { number, bytes }, bytes);
    }

    fn free_page(&mut self, number: u32, bytes: usize) {
        let page = std::mem::replace(&mut self.pages[number as usize], Page::NONE);
        self.free_pages.push(number);
        // SAFETY: this extent was allocated by `add_page`, it holds no items, and its only
        // reference was just removed.
        unsafe { self.arena.deallocate(page.address(), bytes) };
    }

    /// Returns the physical memory in bytes, including holes and free extents.
    pub(super) const fn resident_bytes(&self) -> usize {
        self.arena.resident_bytes() + self.adopted_bytes
    }

    /// Returns true if any size class has many holes.
    pub(super) const fn needs_compaction(&self) -> bool {
        !self.sparse_classes.is_empty()
    }

    /// Returns true if [`Heap::purge_step`] has work to do.
    pub(super) const fn needs_purge(&self) -> bool {
        self.arena.needs_purge()
    }

    /// Releases some surplus memory to the kernel, with at most one system call.
    #[inline]
    pub(super) fn purge_step(&mut self) {
        self.arena.collect_returned();
        if self.needs_purge() {
            self.arena.purge_step();
        }
    }

    /// Performs or returns the next step of defragmentation.
    #[inline]
    pub(super) fn compaction_step(&mut self) -> CompactionStep {
        let Some(class) = self.sparse_classes.last() else { return CompactionStep::Done };
        self.compact_class(*class)
    }

    fn compact_class(&mut self, class: usize) -> CompactionStep {
        let cells = &self.classes[class];
        let has_many_holes = cells.holes.len() > cells.cell_count / COMPACTED_DIVISOR;
        if !has_many_holes {
            self.end_compaction();
            return CompactionStep::Continue;
        }
        let last = cells.last_cell().expect("a size class with holes has cells");
        let Some(index) = self.hole_index(last) else { return CompactionStep::Move(last) };
        let holes = &mut self.classes[class].holes;
        holes.swap_remove(index);
        if let Some(moved) = holes.get(index).copied() {
            self.mark_hole(moved, index);
        }
        self.pop_cell(class);
        CompactionStep::Continue
    }

    /// Stops compacting the current size class, until another of its cells is freed.
    pub(super) fn end_compaction(&mut self) {
        let class = self.sparse_classes.pop().expect("a size class is being compacted");
        self.classes[class].is_sparse = false;
    }

    /// Returns the item in the cell that [`Heap::compaction_step`] just returned.
    pub(super) fn item_to_move(&self, cell: u32) -> Item<'_> {
        self.item(HeapRef(u64::from(cell)))
    }

    pub(super) const fn refers_to(slot: HeapRef, cell: u32) -> bool {
        !slot.is_large() && slot.cell() == cell
    }

    /// Moves the item that [`Heap::compaction_step`] just chose into a hole. Returns its new slot.
    pub(super) fn relocate(&mut self, slot: HeapRef) -> HeapRef {
        let cell_bytes = self.bytes_of(slot);
        let class = class_of(cell_bytes);
        let last_cell = self.classes[class].last_cell();
        assert_eq!(last_cell, Some(slot.cell()), "only the last item is moved");
        let hole = self.classes[class].holes.pop().expect("a sparse size class has holes");
        let from = with_exposed_provenance::<u8>(self.address(slot));
        let to = with_exposed_provenance_mut(self.cell_address(hole));
        // SAFETY: both cells have the same size, and they are distinct because only one holds an
        // item.
        unsafe { copy_nonoverlapping(from, to, cell_bytes) };
        self.classes[class].moved_epoch = self.publisher.as_deref().map(Publisher::epoch);
        self.pop_cell(class);
        HeapRef(slot.0 & !CELL_MASK | u64::from(hole))
    }

    /// Discards all items, so that their memory can be released incrementally.
    pub(super) fn retire(self) -> RetiredHeap {
        let Self { publisher, arena, large, adopted_bytes, .. } = self;
        RetiredHeap { publisher, arena, large, adopted_bytes, credit_bytes: 0 }
    }
}

/// The memory of a discarded heap.
pub(super) struct RetiredHeap {
    /// Present until the last reader has left. It must be dropped first.
    publisher: Option<Box<Publisher>>,
    arena: Arena,
    large: Vec<LargeItem>,
    adopted_bytes: usize,
    /// Unused release budget from earlier steps, in bytes.
    credit_bytes: usize,
}

impl RetiredHeap {
    /// Returns true while other threads may be reading the table, so that nothing may be freed.
    pub(super) fn has_readers(&mut self) -> bool {
        self.publisher.take_if(|publisher| publisher.close());
        self.publisher.is_some()
    }

    /// Returns the remaining physical memory, in bytes.
    pub(super) const fn resident_bytes(&self) -> usize {
        self.arena.resident_bytes() + self.adopted_bytes
    }

    /// Releases [`PAGE_BYTES`] per call on average: nothing in most calls, and a huge page in some.
    /// Returns that average, or the size of an adopted item, or `None` once nothing is left.
    pub(super) fn step(&mut self) -> Option<usize> {
        // Drop the references first, because the arena skips extents that are still referenced.
        if !self.large.is_empty() {
            let mut items = std::iter::from_fn(|| self.large.pop()).take(RETIRED_ITEMS_PER_STEP);
            let bytes =
                items.find(LargeItem::is_reference_counted).map_or(0, |it| it.adopted_bytes());
            self.adopted_bytes -= bytes;
            self.arena.collect_returned();
            return Some(bytes);
        }
        self.credit_bytes += PAGE_BYTES;
        // SAFETY: the heap is gone, so no slot can be resolved to an address any more.
        let bytes = unsafe { self.arena.teardown_step(self.credit_bytes) }?;
        self.credit_bytes -= bytes;
        Some(PAGE_BYTES)
    }
}
