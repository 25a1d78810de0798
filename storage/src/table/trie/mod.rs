//! A radix tree that maps the leading bits of a position to a number. It is deep only where
//! positions are clustered.
//!
//! ```text
//!   position   001010100101 11010011 10...
//!              | root, 12 | node, 8 | node, 8 ...
//!
//!   root   [ leaf 0 | leaf 0 | node | leaf 7 | ... ]      a leaf with fewer bits than its node
//!                                |                        occupies a run of entries
//!                                +--> [ leaf 4 | leaf 5 ]
//! ```
//!
//! Each node has as many entries as its deepest leaf requires: it doubles up to its limit and then
//! gains child nodes. Adding a leaf therefore copies at most one node of 16 KiB. The list of the
//! root's children (at most 200 KiB) is copied only a dozen times while the tree grows to a million
//! leaves. These bounds hold however many positions share a prefix.
//!
//! # Invariants
//!
//! - The entries of a leaf form a run whose length is a power of two, aligned to that length.
//! - Only a node at its maximum width has children, and each child occupies exactly one entry.
//!
//! # Why the root is larger
//!
//! With uniformly distributed positions, the tree needs no second level below thousands of leaves
//! and no third level below a million. Lower nodes are kept small because clustered positions
//! create nodes with few leaves.

#[cfg(test)]
mod tests;

use super::chunks::vec_bytes;

/// Maximum number of position bits that index the root.
const ROOT_BITS_MAX: u32 = 12;
/// Maximum number of position bits that index any other node.
const NODE_BITS_MAX: u32 = 8;
/// Flag bit of an entry that refers to a child node.
const CHILD_FLAG: u32 = 1 << 31;

/// The value for a prefix: a leaf, or a child node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Entry(u32);

impl Entry {
    fn from_leaf(leaf: u32) -> Self {
        assert!(leaf < CHILD_FLAG);
        Self(leaf)
    }

    fn from_child(child: usize) -> Self {
        Self(CHILD_FLAG | u32::try_from(child).expect("the number of children fits in a u32"))
    }

    /// Returns the index of the child node, or `None` for a leaf.
    #[inline]
    const fn child(self) -> Option<usize> {
        if self.0 & CHILD_FLAG == 0 { None } else { Some((self.0 & !CHILD_FLAG) as usize) }
    }
}

/// A node, with an entry for each value of the next few bits.
struct Node {
    /// The length is a power of two and at least two.
    entries: Box<[Entry]>,
    /// Right shift that turns the remaining position bits into an index into `entries`.
    shift: u32,
    children: Vec<Self>,
}

impl Node {
    /// Creates a node that is `bits` bits wide and whose entries all map to `leaf`.
    fn new(bits: u32, leaf: Entry) -> Self {
        assert!(bits > 0, "a node must be at least one bit wide");
        let entries = vec![leaf; 1 << bits].into_boxed_slice();
        Self { entries, shift: 64 - bits, children: Vec::new() }
    }

    const fn bits(&self) -> u32 {
        64 - self.shift
    }

    #[inline]
    const fn entry(&self, rest: u64) -> Entry {
        self.entries[(rest >> self.shift) as usize]
    }

    /// Returns the memory used by this node alone, in bytes.
    const fn bytes(&self) -> u64 {
        vec_bytes::<Entry>(self.entries.len()) + vec_bytes::<Self>(self.children.capacity())
    }

    fn subtree_bytes(&self) -> u64 {
        self.bytes() + self.children.iter().map(Self::subtree_bytes).sum::<u64>()
    }

    /// Widens the node to at least `bits` bits.
    fn widen(&mut self, bits: u32) {
        if bits <= self.bits() {
            return;
        }
        assert!(self.children.is_empty(), "a node with children is already at its maximum width");
        let run = 1 << (bits - self.bits());
        let repeated = |entry: &Entry| std::iter::repeat_n(*entry, run);
        self.entries = self.entries.iter().flat_map(repeated).collect();
        self.shift = 64 - bits;
        assert_eq!(self.entries.len(), 1 << bits);
    }

    /// Reassigns the run of entries for the first `bits` bits of `rest` from another leaf to
    /// `leaf`.
    fn fill(&mut self, rest: u64, bits: u32, leaf: Entry) {
        let run = 1_usize << (self.bits() - bits);
        let first = (rest >> self.shift) as usize & !(run - 1);
        let entries = &mut self.entries[first..first + run];
        let previous = entries[0];
        assert!(previous.child().is_none());
        assert!(entries.iter().all(|it| *it == previous), "a run must belong to a single leaf");
        entries.fill(leaf);
    }

    /// Returns the child node at an entry. A leaf entry is first replaced by a node of `bits` bits.
    fn child_or_insert(&mut self, rest: u64, bits: u32) -> &mut Self {
        let index = (rest >> self.shift) as usize;
        let child = self.entries[index].child().unwrap_or_else(|| {
            self.children.push(Self::new(bits, self.entries[index]));
            self.children.len() - 1
        });
        self.entries[index] = Entry::from_child(child);
        &mut self.children[child]
    }
}

/// Maps each position to a leaf number, which all positions with the leaf's prefix share.
pub(crate) struct Trie {
    root: Node,
    bytes: u64,
}

impl Trie {
    /// Creates a trie that maps all positions to leaf 0.
    pub(crate) fn new() -> Self {
        let root = Node::new(1, Entry::from_leaf(0));
        let bytes = root.bytes();
        Self { root, bytes }
    }

    /// Returns the number of the leaf for a position.
    #[inline]
    pub(crate) fn leaf(&self, position: u64) -> u32 {
        let mut node = &self.root;
        let mut entry = node.entry(position);
        let mut rest = position << ROOT_BITS_MAX;
        while let Some(child) = entry.child() {
            node = &node.children[child];
            entry = node.entry(rest);
            rest <<= NODE_BITS_MAX;
        }
        entry.0
    }

    /// Assigns to `leaf` all positions that share the first `depth` bits of `position`. They must
    /// currently belong to a single leaf whose prefix is no longer than that.
    pub(crate) fn set(&mut self, position: u64, depth: u8, leaf: u32) {
        let leaf = Entry::from_leaf(leaf);
        let (mut node, mut bytes) = (&mut self.root, self.bytes);
        let (mut rest, mut bits_left, mut bits_max) = (position, u32::from(depth), ROOT_BITS_MAX);
        while bits_left > bits_max {
            bytes -= node.bytes();
            node.widen(bits_max);
            let child_count = node.children.len();
            // Two lookups: the first may grow this node, which must be accounted before descending.
            node.child_or_insert(rest, (bits_left - bits_max).min(NODE_BITS_MAX));
            bytes += node.bytes();
            let is_new = node.children.len() > child_count;
            node = node.child_or_insert(rest, NODE_BITS_MAX);
            bytes += if is_new { node.bytes() } else { 0 };
            rest <<= bits_max;
            bits_left -= bits_max;
            bits_max = NODE_BITS_MAX;
        }
        bytes -= node.bytes();
        node.widen(bits_left);
        node.fill(rest, bits_left, leaf);
        self.bytes = bytes + node.bytes();
    }

    /// Returns an upper bound on the bytes added by splitting the leaf of `position` into leaves
    /// with prefixes of at most `depth` bits.
    pub(crate) fn growth_bytes_max(&self, position: u64, depth: u8) -> u64 {
        let mut node = &self.root;
        let (mut rest, mut bits_left, mut bits_max) = (position, u32::from(depth), ROOT_BITS_MAX);
        while let Some(child) = node.entry(rest).child() {
            node = &node.children[child];
            rest <<= bits_max;
            bits_left = bits_left.saturating_sub(bits_max);
            bits_max = NODE_BITS_MAX;
        }
        let bits = bits_left.min(bits_max);
        let mut bytes = if bits > node.bits() { vec_bytes::<Entry>(1 << bits) } else { 0 };
        let mut capacity = node.children.capacity();
        while bits_left > bits_max {
            (bits_left, bits_max) = (bits_left - bits_max, NODE_BITS_MAX);
            // The list of children at most doubles, and `Vec` starts at a capacity of 4.
            bytes += vec_bytes::<Node>((capacity + 4) * 2);
            bytes += vec_bytes::<Entry>(1 << bits_left.min(NODE_BITS_MAX));
            capacity = 0;
        }
        bytes
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Frees one subtree of the root, after which its positions can no longer be looked up. Returns
    /// true once only the root is left.
    pub(crate) fn free_subtree(&mut self) -> bool {
        if let Some(node) = self.root.children.pop() {
            self.bytes -= node.subtree_bytes();
        }
        self.root.children.is_empty()
    }
}
