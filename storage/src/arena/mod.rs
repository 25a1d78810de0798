//! Page-granular memory for a table's heap and for large requests, mapped from the kernel.
//!
//! A general-purpose allocator keeps freed blocks resident in per-size-class pages. Values that
//! grow pass through many size classes, so the resident set can reach twice the live data. The
//! arena instead allocates *extents* (runs of 4 KiB units) by best fit, coalesces free neighbours,
//! and tracks which free units are still resident.
//!
//! ```text
//!   chunk:  | used | used | free, resident | used | free, purged | used | free, untouched ... |
//! ```
//!
//! Resident free units are reused first, because they cause no page fault. Those beyond a budget
//! are *purged* with `MADV_DONTNEED`. This is the design of jemalloc's extent allocator, with a
//! size budget in place of a decay time.
//!
//! # Invariants
//!
//! - After an allocation, resident free memory is at most 1/32 of the used memory plus 512 KiB,
//!   unless that allocation did not increase the resident set. A deallocation only defers work to
//!   [`Arena::purge_step`].
//! - No two free extents are adjacent.
//! - No decision depends on an address, so a simulation replays exactly.

mod shared;

use std::alloc::{Layout, handle_alloc_error};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::ptr::{null_mut, with_exposed_provenance_mut};
use std::sync::Arc;

use crossbeam_channel::{Receiver, Sender};
use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous, munmap};

pub(crate) use self::shared::SharedExtent;
pub use self::shared::{ReceiveBuffer, ReceivePool};

/// The alignment of long values, in bytes.
pub(crate) const VALUE_ALIGNMENT: usize = 8;
/// Extents are multiples of this size, and aligned to it.
pub(crate) const UNIT_BYTES: usize = 4 << 10;

const HUGE_PAGE_UNITS: usize = (2 << 20) / UNIT_BYTES;
const CHUNK_UNITS: usize = (64 << 20) / UNIT_BYTES;
/// The budget for resident free units: this fraction of the used ones, plus [`SPARE_UNITS`].
const SPARE_DIVISOR: usize = 32;
const SPARE_UNITS: usize = (512 << 10) / UNIT_BYTES;
/// One purge may go this far below the budget, to amortize the system call.
const PURGE_UNITS_MIN: usize = 32;
/// From this many page faults on, one system call that populates them all is cheaper.
const POPULATE_UNITS_MIN: usize = 4;

/// The position of a unit within a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    chunk: usize,
    unit: usize,
}

/// An anonymous mapping, which is unmapped on drop.
struct Mapping {
    address: usize,
    bytes: usize,
}

/// When the pages of a new extent become resident.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Paging {
    Immediate,
    OnDemand,
}

/// A mapping and the state of its units.
struct Chunk {
    mapping: Arc<Mapping>,
    unit_count: usize,
    /// One bit per unit that was allocated since it was last purged.
    resident: Vec<u64>,
    resident_units: usize,
    has_huge_pages: bool,
}

/// Returns the words of a bitmap that cover `units`, each with the mask of those units.
fn bitmap_words(units: Range<usize>) -> impl DoubleEndedIterator<Item = (usize, u64)> {
    (units.start / 64..units.end.div_ceil(64)).map(move |word| {
        let below = |unit: usize| !u64::MAX.unbounded_shl(unit.saturating_sub(word * 64) as u32);
        (word, below(units.end) & !below(units.start))
    })
}

impl Chunk {
    /// Aborts the process if the kernel refuses the mapping.
    fn map(unit_count: usize) -> Self {
        let bytes = unit_count * UNIT_BYTES;
        let (protection, flags) = (ProtFlags::READ | ProtFlags::WRITE, MapFlags::PRIVATE);
        // SAFETY: the kernel chooses the address, so no existing mapping is replaced.
        let Ok(base) = (unsafe { mmap_anonymous(null_mut(), bytes, protection, flags) }) else {
            handle_alloc_error(Layout::array::<u8>(bytes).expect("a chunk is at most 2 GiB"));
        };
        let mut chunk = Self {
            mapping: Arc::new(Mapping { address: base.expose_provenance(), bytes }),
            unit_count,
            resident: vec![0; unit_count.div_ceil(64)],
            resident_units: 0,
            has_huge_pages: true,
        };
        chunk.advise(0..unit_count, Advice::LinuxHugepage);
        chunk.adjust_huge_pages();
        chunk
    }

    /// Applies `advice` to the whole kernel pages within `units`. Errors are ignored: an
    /// unsupported advice only costs time or memory.
    fn advise(&self, units: Range<usize>, advice: Advice) {
        let page_bytes = rustix::param::page_size();
        let start = (units.start * UNIT_BYTES).next_multiple_of(page_bytes);
        let end = units.end * UNIT_BYTES / page_bytes * page_bytes;
        // Miri does not emulate every kind of advice.
        if start < end && !cfg!(miri) {
            let base = with_exposed_provenance_mut(self.mapping.address + start);
            // SAFETY: the range lies in this mapping. Only `purge` passes an advice that changes
            // its contents, and only for units that are not in use.
            let _ = unsafe { madvise(base, end - start, advice) };
        }
    }

    /// Enables or disables huge pages. They save TLB misses, but the kernel would refill purged
    /// units to form them, so neither a chunk with gaps nor the small first chunk uses them.
    fn adjust_huge_pages(&mut self) {
        let gap_count = self.unit_count - self.resident_units;
        // The two thresholds add hysteresis, so that the advice does not flap.
        let gap_count_max = self.unit_count / if self.has_huge_pages { 32 } else { 64 };
        let should_enable = self.unit_count >= CHUNK_UNITS
            && (self.resident_units == 0 || gap_count <= gap_count_max);
        if should_enable != self.has_huge_pages {
            self.has_huge_pages = should_enable;
            let advice =
                if should_enable { Advice::LinuxHugepage } else { Advice::LinuxNoHugepage };
            self.advise(0..self.unit_count, advice);
        }
    }

    /// Returns the highest resident unit within `units`.
    fn last_resident(&self, units: Range<usize>) -> Option<usize> {
        bitmap_words(units).rev().find_map(|(word, mask)| {
            Some(word * 64 + (self.resident[word] & mask).checked_ilog2()? as usize)
        })
    }

    /// Marks units as resident, and returns how many of them were not resident before.
    fn populate(&mut self, units: Range<usize>, paging: Paging) -> usize {
        let mut count = 0;
        for (word, mask) in bitmap_words(units.clone()) {
            count += (!self.resident[word] & mask).count_ones() as usize;
            self.resident[word] |= mask;
        }
        self.resident_units += count;
        if count > 0 && !self.has_huge_pages {
            if count >= POPULATE_UNITS_MIN && paging == Paging::Immediate {
                self.advise(units, Advice::LinuxPopulateWrite);
            }
            self.adjust_huge_pages();
        }
        count
    }

    /// Releases unused units to the kernel, and returns how many of them were resident.
    fn purge(&mut self, units: Range<usize>) -> usize {
        let count = self.unmark(units.clone());
        self.adjust_huge_pages();
        self.advise(units, Advice::LinuxDontNeed);
        count
    }

    /// Stops counting units as resident, and returns how many of them were.
    fn unmark(&mut self, units: Range<usize>) -> usize {
        let mut count = 0;
        for (word, mask) in bitmap_words(units) {
            count += (self.resident[word] & mask).count_ones() as usize;
            self.resident[word] &= !mask;
        }
        self.resident_units -= count;
        count
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        let base = with_exposed_provenance_mut(self.address);
        // SAFETY: `Chunk::map` created this mapping, and its arena and shared extents are gone.
        let _ = unsafe { munmap(base, self.bytes) };
    }
}

/// An allocator of extents. Allocation and deallocation take `O(log n)` for `n` free extents.
/// Dropping it frees all extents that are not [shared].
#[derive(Default)]
pub(crate) struct Arena {
    chunks: Vec<Chunk>,
    /// Chunk numbers by start address.
    by_address: BTreeMap<usize, usize>,
    /// Free extents with their lengths in units.
    free: BTreeMap<Position, usize>,
    /// The free extents by length: those with at least one resident unit (warm), and the rest
    /// (cold).
    warm: BTreeSet<(usize, Position)>,
    cold: BTreeSet<(usize, Position)>,
    used_units: usize,
    resident_units: usize,
    /// Free units that may stay resident in addition to the budget.
    retained_units: usize,
    /// Shared extents with their lengths in units.
    shared: BTreeMap<Position, usize>,
    /// Created when the first extent is shared.
    returns: Option<ReturnChannel>,
}

/// Carries the addresses of shared extents that are no longer referenced.
type ReturnChannel = (Sender<Range<usize>>, Receiver<Range<usize>>);

impl Arena {
    /// Allocates `bytes` bytes, a positive multiple of [`UNIT_BYTES`], and returns their address.
    /// The contents are unspecified. Aborts the process if the kernel refuses the mapping.
    pub(crate) fn allocate(&mut self, bytes: usize) -> usize {
        self.allocate_with(bytes, Paging::Immediate)
    }

    /// Like [`Arena::allocate`], for memory that may never be written.
    fn allocate_on_demand(&mut self, bytes: usize) -> usize {
        self.allocate_with(bytes, Paging::OnDemand)
    }

    fn allocate_with(&mut self, bytes: usize, paging: Paging) -> usize {
        assert!(bytes > 0 && bytes.is_multiple_of(UNIT_BYTES));
        let count = bytes / UNIT_BYTES;
        let minimum = (count, Position { chunk: 0, unit: 0 });
        let fit = self.warm.range(minimum..).next().or_else(|| self.cold.range(minimum..).next());
        let start = fit.map(|(_, start)| *start).unwrap_or_else(|| self.add_chunk(count));
        let len = self.take_free(start);
        if len > count {
            self.add_free(Position { unit: start.unit + count, ..start }, len - count);
        }
        let added = self.chunks[start.chunk].populate(start.unit..start.unit + count, paging);
        self.used_units += count;
        self.resident_units += added;
        // Purging as much as was added keeps the resident set from growing, at a cost proportional
        // to the request.
        let target = self.resident_units - added;
        while self.resident_units > target && self.needs_purge() {
            self.purge_step();
        }
        self.chunks[start.chunk].mapping.address + start.unit * UNIT_BYTES
    }

    /// Frees an extent.
    ///
    /// # Safety
    ///
    /// [`Arena::allocate`] must have returned `address` for `bytes`, and the extent must not be
    /// used or freed again.
    pub(crate) unsafe fn deallocate(&mut self, address: usize, bytes: usize) {
        let mut start = self.position_of(address);
        let mut len = bytes / UNIT_BYTES;
        self.used_units -= len;
        let next = Position { unit: start.unit + len, ..start };
        if self.free.contains_key(&next) {
            len += self.take_free(next);
        }
        if let Some((&previous, &previous_len)) = self.free.range(..start).next_back()
            && (previous.chunk, previous.unit + previous_len) == (start.chunk, start.unit)
        {
            len += self.take_free(previous);
            start = previous;
        }
        self.add_free(start, len);
    }

    fn position_of(&self, address: usize) -> Position {
        let (base, &chunk) =
            self.by_address.range(..=address).next_back().expect("an extent lies in a chunk");
        Position { chunk, unit: (address - base) / UNIT_BYTES }
    }

    /// Maps a chunk of at least `count` units, and returns its only extent, which is free.
    fn add_chunk(&mut self, count: usize) -> Position {
        let minimum = if self.chunks.is_empty() { HUGE_PAGE_UNITS } else { CHUNK_UNITS };
        let unit_count =
            if count <= minimum { minimum } else { count.next_power_of_two().max(CHUNK_UNITS) };
        let chunk = Chunk::map(unit_count);
        let start = Position { chunk: self.chunks.len(), unit: 0 };
        self.by_address.insert(chunk.mapping.address, start.chunk);
        self.chunks.push(chunk);
        self.add_free(start, unit_count);
        start
    }

    fn add_free(&mut self, start: Position, len: usize) {
        let is_warm =
            self.chunks[start.chunk].last_resident(start.unit..start.unit + len).is_some();
        let by_len = if is_warm { &mut self.warm } else { &mut self.cold };
        by_len.insert((len, start));
        self.free.insert(start, len);
    }

    /// Removes a free extent from all indexes, and returns its length.
    fn take_free(&mut self, start: Position) -> usize {
        let len = self.free.remove(&start).expect("the extent is free");
        let was_indexed = self.warm.remove(&(len, start)) || self.cold.remove(&(len, start));
        assert!(was_indexed, "a free extent is warm or cold");
        len
    }

    /// Returns the physical memory in bytes: the used extents, and the free ones that have not been
    /// purged.
    pub(crate) const fn resident_bytes(&self) -> usize {
        self.resident_units * UNIT_BYTES
    }

    /// Returns the number of resident units beyond the budget.
    const fn excess_units(&self) -> usize {
        let budget = self.used_units + self.used_units / SPARE_DIVISOR + SPARE_UNITS;
        self.resident_units.saturating_sub(budget + self.retained_units)
    }

    /// Returns true if [`Arena::purge_step`] has work to do.
    #[inline]
    pub(crate) const fn needs_purge(&self) -> bool {
        self.excess_units() > 0
    }

    /// Purges at most 2 MiB with one system call. It takes the shortest extent, which is the least
    /// likely to be reused.
    pub(crate) fn purge_step(&mut self) {
        let Some(&(len, start)) = self.warm.first() else { return };
        let count = self.excess_units().clamp(PURGE_UNITS_MIN, HUGE_PAGE_UNITS);
        let chunk = &mut self.chunks[start.chunk];
        let end =
            1 + chunk.last_resident(start.unit..start.unit + len).expect("the extent is warm");
        self.resident_units -= chunk.purge(end.saturating_sub(count).max(start.unit)..end);
        // Index the extent again, because it may have become cold.
        self.take_free(start);
        self.add_free(start, len);
    }

    /// Releases the last huge page's worth of memory, used or not, if at most `bytes_max` of it is
    /// resident. Returns the bytes released; `None` when nothing is left.
    ///
    /// # Safety
    ///
    /// Only shared extents may be used afterwards, and no method may be called but this one and
    /// [`Arena::resident_bytes`].
    pub(crate) unsafe fn teardown_step(&mut self, bytes_max: usize) -> Option<usize> {
        loop {
            let number = self.chunks.len().checked_sub(1)?;
            let chunk = &mut self.chunks[number];
            let Some(last) = chunk.last_resident(0..chunk.unit_count) else {
                self.chunks.pop();
                continue;
            };
            // Shared extents stay intact until the last of them unmaps the chunk.
            let at = |unit| Position { chunk: number, unit };
            let shared = self.shared.range(at(0)..=at(last)).next_back();
            let shared = shared.map_or(0..0, |(start, len)| start.unit..start.unit + len);
            if shared.contains(&last) {
                self.resident_units -= chunk.unmark(shared);
                continue;
            }
            let page = last / HUGE_PAGE_UNITS * HUGE_PAGE_UNITS;
            let (start, end) = (page.max(shared.end), page + HUGE_PAGE_UNITS);
            if (last + 1 - start).min(chunk.resident_units) * UNIT_BYTES > bytes_max {
                return Some(0);
            }
            let next_shared = self.shared.range(at(last)..at(end)).next();
            let count = chunk.purge(start..next_shared.map_or(end, |(start, _)| start.unit));
            self.resident_units -= count;
            return Some(count * UNIT_BYTES);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns pointers to the first byte of each unit of an extent.
    fn marks(address: usize, bytes: usize) -> impl Iterator<Item = *mut u8> {
        (address..address + bytes).step_by(UNIT_BYTES).map(with_exposed_provenance_mut)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        /// Overlapping extents, or a purge of a used one, would change the marks.
        #[test]
        #[ignore = "slow"]
        fn extents_keep_their_contents_within_the_budget(
            steps in prop::collection::vec((0_u8..40, prop_oneof![0_usize..8, 0_usize..700]), 1..200),
        ) {
            let (mut arena, mut extents) = (Arena::default(), BTreeMap::new());
            for (name, count) in steps.into_iter().chain((0..40).map(|name| (name, 0))) {
                if let Some((address, bytes)) = extents.remove(&name) {
                    // SAFETY: the extent is allocated, and its marks were written below.
                    let is_intact = marks(address, bytes).all(|mark| unsafe { mark.read() } == name + 1);
                    prop_assert!(is_intact);
                    // SAFETY: it was just removed from the model.
                    unsafe { arena.deallocate(address, bytes) };
                }
                if count > 0 {
                    let previous = arena.resident_units;
                    let address = arena.allocate(count * UNIT_BYTES);
                    prop_assert!(arena.resident_units <= previous || !arena.needs_purge());
                    // SAFETY: the extent was just allocated.
                    marks(address, count * UNIT_BYTES).for_each(|mark| unsafe { mark.write(name + 1) });
                    extents.insert(name, (address, count * UNIT_BYTES));
                }
            }
            while arena.needs_purge() {
                arena.purge_step();
            }
            prop_assert!(arena.resident_units <= SPARE_UNITS);
            prop_assert_eq!(arena.free.len(), arena.chunks.len(), "free extents coalesce");
        }
    }

    #[test]
    fn freed_extents_are_reused_for_other_sizes() {
        let mut arena = Arena::default();
        let small = [(); 8].map(|()| arena.allocate(3 * UNIT_BYTES));
        // SAFETY: each extent is freed once, and was never used.
        small.iter().for_each(|address| unsafe { arena.deallocate(*address, 3 * UNIT_BYTES) });
        assert_eq!(arena.allocate(24 * UNIT_BYTES), small[0]);
        assert_eq!(arena.resident_bytes(), 24 * UNIT_BYTES);
    }
}
