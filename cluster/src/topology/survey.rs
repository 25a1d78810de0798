//! The summary that a node gives of its data before it joins or before a flush.

/// A summary of the data that a node holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Survey {
    /// True if the node has no keys and no tombstones.
    pub is_empty: bool,
    /// The latest timestamp that any of the node's clocks has issued or observed. The node has
    /// accepted no writes since.
    pub latest: u64,
}
