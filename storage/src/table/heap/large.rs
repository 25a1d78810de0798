//! Large items, which have their own extents. Their values can be sent by reference, and can stay
//! in the buffer that they were received into.
//!
//! # Invariants
//!
//! - A value that is referenced from outside the heap is never modified. An overwrite allocates
//!   another extent, and the last reference frees the old one.

use std::sync::Arc;

use bytes::Bytes;
use gridkv_cluster::Mutation;

use super::{CELL_BITS, Heap, HeapRef, IS_LARGE, item_bytes};
use crate::arena::{SharedExtent, UNIT_BYTES, VALUE_ALIGNMENT};
use crate::backend::SHARED_VALUE_BYTES_MIN;
use crate::table::item::indirect_item;

/// A value is adopted only if its buffer has at most this many other bytes, which are not counted
/// towards the memory limit.
const BUFFER_OVERHEAD_MAX: usize = 1 << 10;

/// A large item. All fields are zero if its number is unused.
#[derive(Default)]
pub(super) struct LargeItem {
    pub(super) address: usize,
    pub(super) bytes: usize,
    /// `None` if the heap owns the extent directly.
    owner: Option<Box<Owner>>,
}

enum Owner {
    /// The item is in an extent of this heap, which readers may also refer to.
    Shared(Arc<SharedExtent>),
    /// The value is in a receive buffer, and the rest of the item is allocated separately.
    Adopted { _item: Vec<u8>, value: Bytes },
}

impl LargeItem {
    /// Returns the item's memory outside the heap's arena, in bytes.
    pub(super) fn adopted_bytes(&self) -> usize {
        if matches!(self.owner.as_deref(), Some(Owner::Adopted { .. })) { self.bytes } else { 0 }
    }

    pub(super) const fn is_reference_counted(&self) -> bool {
        self.owner.is_some()
    }
}

impl Heap {
    /// See [`Records::offer`](crate::Records::offer).
    pub(crate) fn offer(&mut self, buffer: Option<Bytes>) {
        self.offered = buffer;
    }

    /// Returns a reference to the value of a large item.
    pub(crate) fn share(&mut self, slot: HeapRef) -> Option<Bytes> {
        let value = self.item(slot).value().filter(|_| slot.is_large())?.as_ptr_range();
        let LargeItem { address, bytes, owner } = &mut self.large[slot.cell() as usize];
        // SAFETY: an item without an owner was allocated by `allocate_large`, and `free_large` does
        // not deallocate one with an owner.
        let share = || Box::new(Owner::Shared(unsafe { self.arena.share(*address, *bytes) }));
        Some(match &**owner.get_or_insert_with(share) {
            // SAFETY: every write to an item checks `is_writable` first.
            Owner::Shared(extent) => unsafe { extent.view(value.start.addr()..value.end.addr()) },
            Owner::Adopted { value, .. } => value.clone(),
        })
    }

    /// Returns true if the item may be modified in place.
    #[inline]
    pub(super) fn is_writable(&mut self, slot: HeapRef) -> bool {
        if self.publisher.is_some() {
            return false;
        }
        !slot.is_large()
            || match self.large[slot.cell() as usize].owner.as_deref_mut() {
                None => true,
                Some(Owner::Shared(extent)) => Arc::get_mut(extent).is_some(),
                Some(Owner::Adopted { .. }) => false,
            }
    }

    /// Returns the value of `mutation` if it can stay in the offered buffer.
    #[inline]
    pub(super) fn adoptable(&self, mutation: &Mutation<'_>) -> Option<Bytes> {
        let (buffer, value) = (self.offered.as_ref()?, mutation.value?);
        let is_adoptable = value.len() >= SHARED_VALUE_BYTES_MIN
            && buffer.as_ptr_range().contains(&value.as_ptr())
            && buffer.len() <= value.len() + BUFFER_OVERHEAD_MAX
            && value.as_ptr().addr().is_multiple_of(VALUE_ALIGNMENT);
        is_adoptable.then(|| buffer.slice_ref(value))
    }

    /// Adds an item that refers to `value`, which must be the value of `mutation` itself.
    pub(super) fn adopt(&mut self, mutation: &Mutation<'_>, value: Bytes) -> HeapRef {
        let item = indirect_item(&Mutation { value: Some(&value), ..*mutation });
        let (address, bytes) = (item.as_ptr().expose_provenance(), item_bytes(mutation));
        self.adopted_bytes += bytes;
        let owner = Some(Box::new(Owner::Adopted { _item: item, value }));
        self.add_large(LargeItem { address, bytes, owner }).with_expiry_of(mutation)
    }

    /// Allocates an extent for an item of `bytes` bytes.
    pub(super) fn allocate_large(&mut self, bytes: usize) -> HeapRef {
        let bytes = bytes.next_multiple_of(UNIT_BYTES);
        self.arena.collect_returned();
        let address = self.arena.allocate(bytes);
        self.add_large(LargeItem { address, bytes, owner: None })
    }

    fn add_large(&mut self, item: LargeItem) -> HeapRef {
        let number = self.free_large.pop().unwrap_or_else(|| {
            assert!(
                self.large.len() + 1 < 1 << CELL_BITS,
                "the number of an item must fit in a slot"
            );
            self.large.push(LargeItem::default());
            self.large.len() as u32 - 1
        });
        self.publisher.iter().for_each(|it| it.set_large(number, item.address));
        self.large[number as usize] = item;
        HeapRef(u64::from(number) | IS_LARGE)
    }

    pub(super) fn free_large(&mut self, number: u32) {
        let item = std::mem::take(&mut self.large[number as usize]);
        self.free_large.push(number);
        self.adopted_bytes -= item.adopted_bytes();
        if item.owner.is_none() {
            // SAFETY: this extent was allocated by `allocate_large`, and its only reference was
            // just removed.
            unsafe { self.arena.deallocate(item.address, item.bytes) };
        }
    }
}
