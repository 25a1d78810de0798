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

impl From<Slot> for HeadKey {
    fn from(slot: Slot) -> Self {
        Self { part: 0, slot }
    }
}
