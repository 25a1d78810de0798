//! The references from the index to the [heap](super::heap), whose documentation has their layout.

use gridkv_cluster::Mutation;

/// Stamps are stored modulo this value.
pub(crate) const STAMP_COUNT: u16 = 1 << STAMP_BITS;

const STAMP_BITS: u32 = 15;
const STAMP_SHIFT: u32 = 32;
const STAMP_MASK: u64 = (STAMP_COUNT as u64 - 1) << STAMP_SHIFT;
pub(super) const IS_LARGE: u64 = 1 << 31;
const HAS_EXPIRY: u64 = 1 << 47;

pub(super) const CELL_BITS: u32 = 31;
pub(super) const CELL_MASK: u64 = (1 << CELL_BITS) - 1;
pub(super) const INDEX_BITS: u32 = 12;
const INDEX_MASK: u32 = (1 << INDEX_BITS) - 1;
/// Cell sizes are multiples of this.
pub(super) const CELL_UNIT: usize = 4;

/// A reference to an item in a heap, as stored in an index slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HeapRef(pub(super) u64);

impl HeapRef {
    #[inline]
    pub(super) const fn cell(self) -> u32 {
        (self.0 & CELL_MASK) as u32
    }

    #[inline]
    pub(super) const fn is_large(self) -> bool {
        self.0 & IS_LARGE != 0
    }

    /// Returns true if the item has a value with an expiry, without reading the item.
    #[inline]
    pub(crate) const fn has_expiry(self) -> bool {
        self.0 & HAS_EXPIRY != 0
    }

    /// Returns the stamp, which is below [`STAMP_COUNT`].
    #[inline]
    pub(crate) const fn stamp(self) -> u16 {
        ((self.0 & STAMP_MASK) >> STAMP_SHIFT) as u16
    }

    #[inline]
    pub(crate) const fn with_stamp(self, stamp: u16) -> Self {
        debug_assert!(stamp < STAMP_COUNT);
        Self(self.0 & !STAMP_MASK | (stamp as u64) << STAMP_SHIFT)
    }

    pub(super) const fn with_expiry_of(self, mutation: &Mutation<'_>) -> Self {
        let has_expiry = mutation.expires_at.is_some() && mutation.value.is_some();
        Self(self.0 & !HAS_EXPIRY | if has_expiry { HAS_EXPIRY } else { 0 })
    }
}

/// The address of a page, with its cell size in the high 16 bits in units of [`CELL_UNIT`]. 0 for
/// an unused page number.
#[derive(Clone, Copy)]
pub(super) struct Page(pub(super) u64);

impl Page {
    const ADDRESS_BITS: u32 = 48;
    pub(super) const NONE: Self = Self(0);

    pub(super) fn new(address: usize, cell_bytes: usize) -> Self {
        assert!(address >> Self::ADDRESS_BITS == 0, "a user-space address has at most 48 bits");
        Self(address as u64 | ((cell_bytes / CELL_UNIT) as u64) << Self::ADDRESS_BITS)
    }

    #[inline]
    pub(super) const fn address(self) -> usize {
        (self.0 & ((1 << Self::ADDRESS_BITS) - 1)) as usize
    }

    #[inline]
    pub(super) const fn cell_bytes(self) -> usize {
        (self.0 >> Self::ADDRESS_BITS) as usize * CELL_UNIT
    }

    #[inline]
    pub(super) const fn cell_address(self, cell: u32) -> usize {
        self.address() + (cell & INDEX_MASK) as usize * self.cell_bytes()
    }
}
