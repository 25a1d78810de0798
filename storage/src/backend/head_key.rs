//! The names of the records that hold the consensus state of a slot.

use gridkv_cluster::Slot;

/// Names the [head](super::Replicable::put_head) of a slot, or a part of a large batch in that head.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct HeadKey {
    /// The number of the part, or 0 for the head itself.
    pub part: u16,
    /// The slot.
    pub slot: Slot,
}

impl HeadKey {
    /// The part that is the shared head of the cohort which starts with the slot.
    pub const SHARED: u16 = u16::MAX;
    /// The part that is reserved for the store itself.
    pub const AMENDMENT: u16 = u16::MAX - 1;
}

impl From<Slot> for HeadKey {
    fn from(slot: Slot) -> Self {
        Self { part: 0, slot }
    }
}
