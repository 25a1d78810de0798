//! The nodes of a tree, which are searched and edited in their stored form.
//!
//! ```text
//!  node  | level, 1 | cell count, 2 | end offset of each cell, 2 | cells |
//!  cell  | tag, 1 | key | value |
//!  link  | page number, 4 | stamp, 4 | size, 4 |
//! ```
//!
//! Integers are little-endian, and leaves have level 0. The low seven bits of a tag are the length
//! of the key, or [`MEDIUM_KEY`] or [`LONG_KEY`]. With the high bit, the value is a link to an
//! overflow page. In an inner node, the value is the link to a child, and the key is a lower bound
//! of the child's keys. The key of the first child is ignored.
//!
//! Only the header is validated in advance. Every access checks its own offsets.

use std::ops::Range;

use gridkv_cluster::model::edits::{Edits, Run};

use crate::error::{Error, Result};
use crate::root::Link;

const HEADER_BYTES: usize = 3;
/// Bounds the recursion over a damaged tree.
const LEVEL_MAX: u8 = 40;
/// The key follows its length of two bytes.
const MEDIUM_KEY: u8 = 126;
/// The cell has the first [`PREFIX_BYTES`] of the key, and a link to the whole key.
const LONG_KEY: u8 = 127;
const LONG_VALUE: u8 = 128;
pub(super) const PREFIX_BYTES: usize = 48;

/// For each length of a short key, the bits of a word that belong to its [`key_prefix`].
const PREFIX_MASKS: [u64; MEDIUM_KEY as usize] = {
    let (mut masks, mut len) = ([u64::MAX; _], 0);
    while len < 8 {
        masks[len] = !(u64::MAX >> (8 * len));
        len += 1;
    }
    masks
};

/// Converts the result of a bounds check.
#[inline(always)]
pub(crate) fn intact<T>(checked: Option<T>) -> Result<T> {
    let Some(value) = checked else { return Err(Error::Corrupt.into()) };
    Ok(value)
}

/// Returns the first eight bytes of a key, padded with zeros. Different prefixes order like their keys.
#[inline]
pub(crate) fn key_prefix(key: &[u8]) -> u64 {
    match (key.first_chunk::<8>(), key.first_chunk::<4>(), key.last_chunk::<4>()) {
        (Some(word), ..) => u64::from_be_bytes(*word),
        // The two halves overlap.
        (None, Some(first), Some(last)) => {
            u64::from(u32::from_be_bytes(*first)) << 32
                | u64::from(u32::from_be_bytes(*last)) << (64 - 8 * key.len())
        }
        _ => key.iter().zip([56, 48, 40]).map(|(byte, shift)| u64::from(*byte) << shift).sum(),
    }
}

/// A key or a value. With a link, a cell has only a prefix of a key, and nothing of a value.
#[derive(Clone, Copy, Default)]
pub(super) struct Field<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) overflow: Option<Link>,
}

#[derive(Clone, Copy)]
pub(super) struct Cell<'a> {
    pub(super) key: Field<'a>,
    pub(super) value: Field<'a>,
}

impl<'a> Cell<'a> {
    #[inline(always)]
    fn decode(bytes: &'a [u8]) -> Option<Self> {
        let (tag, rest) = bytes.split_first()?;
        let ((key, value), overflow) = match tag & !LONG_VALUE {
            len @ ..MEDIUM_KEY => (rest.split_at_checked(len.into())?, None),
            MEDIUM_KEY => {
                let (len, rest) = rest.split_first_chunk()?;
                (rest.split_at_checked(u16::from_le_bytes(*len).into())?, None)
            }
            _ => {
                let (key, value) = rest.split_at_checked(PREFIX_BYTES + Link::BYTES)?;
                ((&key[..PREFIX_BYTES], value), Link::decode(key))
            }
        };
        let link = if tag & LONG_VALUE == 0 { None } else { Some(Link::decode(value)?) };
        let value = Field { bytes: value, overflow: link };
        Some(Self { key: Field { bytes: key, overflow }, value })
    }

    /// Makes `out` a node with only this cell.
    #[inline]
    pub(super) fn encode(self, node: &mut Node) {
        let out = node.rewrite();
        out.extend_from_slice(&[0, 1, 0, 0, 0]);
        self.append_to(out);
        let end = short(out.len() - HEADER_BYTES - 2);
        out[HEADER_BYTES..][..2].copy_from_slice(&end);
    }

    #[inline(always)]
    fn append_to(self, out: &mut Vec<u8>) {
        let Self { key, value } = self;
        let short_len = u8::try_from(key.bytes.len()).unwrap_or(u8::MAX).min(MEDIUM_KEY);
        let tag = if key.overflow.is_some() { LONG_KEY } else { short_len };
        out.push(value.overflow.map_or(tag, |_| tag | LONG_VALUE));
        if tag == MEDIUM_KEY {
            out.extend_from_slice(&short(key.bytes.len()));
        }
        out.extend_from_slice(key.overflow.map_or(key.bytes, |_| &key.bytes[..PREFIX_BYTES]));
        if let Some(link) = key.overflow {
            out.extend_from_slice(&link.encode());
        }
        match value.overflow {
            Some(link) => out.extend_from_slice(&link.encode()),
            None => out.extend_from_slice(value.bytes),
        }
    }
}

/// Collects the cells of a leaf.
#[derive(Default)]
pub(super) struct LeafBuilder {
    ends: Vec<[u8; 2]>,
    cells: Vec<u8>,
}

impl LeafBuilder {
    #[inline]
    pub(super) fn push(&mut self, cell: Cell<'_>) {
        cell.append_to(&mut self.cells);
        self.ends.push(short(self.cells.len()));
    }

    /// Returns the size of the cells and their offsets, in bytes.
    pub(super) const fn len(&self) -> usize {
        2 * self.ends.len() + self.cells.len()
    }

    /// Moves the cells into `node`, replacing its contents.
    pub(super) fn finish(&mut self, node: &mut Node) {
        let ([low, high], out) = (short(self.ends.len()), node.rewrite());
        out.extend_from_slice(&[0, low, high]);
        out.extend_from_slice(self.ends.as_flattened());
        out.append(&mut self.cells);
        self.ends.clear();
    }
}

/// Encodes the low 16 bits of a number.
pub(super) const fn short(number: usize) -> [u8; 2] {
    let [low, high, ..] = number.to_le_bytes();
    [low, high]
}

/// Consecutive cells of a node.
#[derive(Clone, Copy, Default)]
pub(super) struct Cells<'a> {
    /// The offset of the first cell.
    start: usize,
    ends: &'a [[u8; 2]],
    bytes: &'a [u8],
}

/// The contents of a page. No bytes are an empty leaf.
#[derive(Default)]
pub(crate) struct Node {
    bytes: Vec<u8>,
    /// What remains of the stored record. Every change of the bytes must update it.
    edits: Edits,
}

impl Node {
    #[inline]
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the size in bytes.
    #[inline]
    pub(super) const fn len(&self) -> usize {
        self.bytes.len()
    }

    #[inline]
    pub(super) const fn edits(&self) -> &Edits {
        &self.edits
    }

    /// Fills an empty node with stored bytes. Given their offset in their record, it tracks its edits.
    #[inline]
    pub(super) fn load(&mut self, bytes: &[u8], offset: Option<usize>) {
        self.bytes.extend_from_slice(bytes);
        if let Some(offset) = offset {
            self.edits.push(Run::new(offset..offset + bytes.len(), 0));
        }
    }

    /// Empties the node, and returns its buffer for new contents.
    #[inline]
    pub(super) fn rewrite(&mut self) -> &mut Vec<u8> {
        self.clear();
        &mut self.bytes
    }

    #[inline]
    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.edits.clear();
    }

    /// Exchanges the contents of nodes that belong to different records.
    pub(super) fn swap(&mut self, other: &mut Self) {
        std::mem::swap(&mut self.bytes, &mut other.bytes);
        self.edits.clear();
        other.edits.clear();
    }

    /// Appends the stamp, which makes the node a page.
    #[inline]
    pub(super) fn seal(&mut self, stamp: u32) {
        self.bytes.extend_from_slice(&stamp.to_le_bytes());
    }

    #[inline]
    pub(super) fn level(&self) -> u8 {
        self.bytes.first().map_or(0, |level| LEVEL_MAX.min(*level))
    }

    /// Returns the end offsets and the bytes of all cells.
    #[inline(always)]
    fn parts(&self) -> (&[[u8; 2]], &[u8]) {
        let [_, low, high, rest @ ..] = &self.bytes[..] else { return (&[], &[]) };
        let count = usize::from(u16::from_le_bytes([*low, *high]));
        let (ends, cells) = rest.split_at_checked(2 * count).unwrap_or_default();
        (ends.as_chunks().0, cells)
    }

    #[inline]
    pub(super) fn count(&self) -> usize {
        self.parts().0.len()
    }

    /// Checks the header of a node that should have `size` entries below it.
    #[inline]
    pub(super) fn is_valid(&self, size: u32) -> bool {
        let (ends, cells) = self.parts();
        ends.last().is_some_and(|end| offset(*end) == cells.len())
            && (self.level() > 0 || ends.len() == size as usize)
    }

    pub(super) fn reset(&mut self, level: u8) {
        self.rewrite().extend_from_slice(&[level, 0, 0]);
    }

    #[inline(always)]
    pub(super) fn cells(&self, range: Range<usize>) -> Result<Cells<'_>> {
        let (all, cells) = self.parts();
        let ends = intact(all.get(range.clone()))?;
        let start = all[..range.start].last().map_or(0, |end| offset(*end));
        let bytes = intact(cells.get(start..ends.last().map_or(start, |end| offset(*end))))?;
        Ok(Cells { start, ends, bytes })
    }

    #[inline]
    pub(super) fn all(&self) -> Cells<'_> {
        let (ends, bytes) = self.parts();
        Cells { start: 0, ends, bytes }
    }

    #[inline(always)]
    pub(super) fn cell(&self, index: usize) -> Result<Cell<'_>> {
        intact(Cell::decode(self.cells(index..index + 1)?.bytes))
    }

    #[inline]
    pub(super) fn child(&self, index: usize) -> Result<Link> {
        intact(Link::decode(self.bytes.get(..self.link_end(index)?).unwrap_or_default()))
    }

    /// Returns the offset after a cell of an inner node, which ends with its link.
    #[inline(always)]
    fn link_end(&self, index: usize) -> Result<usize> {
        let ends = self.parts().0;
        let end = offset(*intact(ends.get(index))?);
        let start = index.checked_sub(1).map_or(0, |it| offset(ends[it]));
        intact((start + Link::BYTES < end).then_some(HEADER_BYTES + 2 * ends.len() + end))
    }

    #[inline]
    pub(super) fn set_child(&mut self, index: usize, link: Link) -> Result<()> {
        let (end, encoded) = (self.link_end(index)?, link.encode());
        let old: &mut [u8; Link::BYTES] =
            intact(self.bytes.get_mut(..end).and_then(<[u8]>::last_chunk_mut))?;
        // Usually the page number and the high bytes of the size stay.
        let changed = match (old[..4] == encoded[..4], old[10..] == encoded[10..]) {
            (true, true) => end - 8..end - 2,
            _ => end - Link::BYTES..end,
        };
        *old = encoded;
        self.edits.overwrite(changed);
        Ok(())
    }

    /// Returns a range of the cells from `first` on, which is 0 or 1. The keys before it have a lower [`key_prefix`]
    /// than `prefix`, and those after it a higher one. The search has no unpredictable branches.
    #[inline]
    pub(super) fn narrow(&self, first: usize, prefix: u64) -> Range<usize> {
        let (ends, cells) = self.parts();
        let prefix_of = |index: usize, start: usize| match cells.get(start..start + 9) {
            Some(&[len @ ..MEDIUM_KEY, a, b, c, d, e, f, g, h]) => {
                u64::from_be_bytes([a, b, c, d, e, f, g, h]) & PREFIX_MASKS[usize::from(len)]
            }
            _ => self.decode_prefix(index),
        };
        let Some((_, starts)) = ends.split_last() else { return first..first };
        // The cell after the one with this end offset.
        let prefix_after = |end: &[u8; 2]| {
            let index = (std::ptr::from_ref(end).addr() - starts.as_ptr().addr()) / 2 + 1;
            prefix_of(index, offset(*end))
        };
        let mut low = 1 + starts.partition_point(|end| prefix_after(end) < prefix);
        let after = low;
        if low == 1 && first == 0 && prefix_of(0, 0) >= prefix {
            low = 0;
        }
        // Few keys have equal prefixes, or else all do.
        let equal_count =
            starts[after - 1..].iter().take(2).position(|it| prefix_after(it) > prefix);
        low..equal_count.map_or(ends.len(), |count| after + count)
    }

    /// A damaged cell has the prefix 0.
    #[inline(never)]
    fn decode_prefix(&self, index: usize) -> u64 {
        self.cell(index).map_or(0, |cell| key_prefix(cell.key.bytes))
    }

    /// Returns the number of entries below each child of an inner node.
    #[inline]
    pub(super) fn sizes(&self) -> impl Iterator<Item = u64> {
        let (ends, cells) = self.parts();
        let size = |end: &[u8; 2]| cells.get(..offset(*end))?.last_chunk().copied();
        ends.iter().map(move |end| size(end).map_or(0, u32::from_le_bytes).into())
    }

    /// Returns the number of entries in or below the cells before `index`.
    pub(super) fn size_before(&self, index: usize) -> u64 {
        if self.level() == 0 { index as u64 } else { self.sizes().take(index).sum() }
    }

    /// Returns the number of leading cells that fit into `bytes`.
    pub(super) fn count_within(&self, bytes: usize) -> usize {
        let ends = self.parts().0.iter().zip(1..);
        ends.take_while(|(end, count)| offset(**end) + 2 * count <= bytes).count()
    }

    /// Replaces the cells in `range`.
    pub(super) fn splice(&mut self, range: Range<usize>, new: Cells<'_>) -> Result<()> {
        if self.count() == 0 {
            self.reset(self.level());
        }
        let Cells { start, bytes: old, .. } = self.cells(range.clone())?;
        let (old_bytes, old_count, old_len) = (old.len(), self.count(), self.bytes.len());
        let count = old_count - range.len() + new.ends.len();
        let (old_at, at) = (HEADER_BYTES + 2 * old_count + start, HEADER_BYTES + 2 * count + start);
        let (suffix, suffix_to) = (old_at + old_bytes..old_len, at + new.bytes.len());
        let len = suffix_to + suffix.len();
        intact(u16::try_from(len).ok())?;
        if (range.len(), new.ends.len(), old_bytes) == (1, 1, new.bytes.len()) {
            self.bytes[at..suffix_to].copy_from_slice(new.bytes);
            self.edits.overwrite(at..suffix_to);
            return Ok(());
        }
        let growth = u16::from_le_bytes(short(new.bytes.len().wrapping_sub(old_bytes)));
        let end_at = |index: usize| HEADER_BYTES + 2 * index;
        if !self.edits.is_empty() {
            let later_ends = end_at(range.end)..end_at(old_count);
            self.edits.apply(&[
                Run::new(0..1, 0),
                Run::new(end_at(0)..end_at(range.start), end_at(0)),
                Run::new(later_ends, end_at(range.start + new.ends.len())).with_addend(growth),
                Run::new(end_at(old_count)..old_at, end_at(count)),
                Run::new(suffix.clone(), suffix_to),
            ]);
        }
        // The later offsets and the earlier cells move together.
        let middle = end_at(range.end)..old_at;
        let middle_to = at - middle.len();
        let bytes = &mut self.bytes;
        bytes.resize(len.max(old_len), 0);
        if count < old_count {
            bytes.copy_within(middle.clone(), middle_to);
        }
        bytes.copy_within(suffix, suffix_to);
        if count > old_count {
            bytes.copy_within(middle, middle_to);
        }
        bytes[at..suffix_to].copy_from_slice(new.bytes);
        bytes.truncate(len);
        bytes[1..HEADER_BYTES].copy_from_slice(&short(count));
        let ends = &mut bytes[HEADER_BYTES..].as_chunks_mut().0[range.start..count];
        let (added, later) = ends.split_at_mut(new.ends.len());
        for (end, source) in added.iter_mut().zip(new.ends) {
            *end = short((offset(*source) + start).wrapping_sub(new.start));
        }
        for end in later {
            *end = u16::from_le_bytes(*end).wrapping_add(growth).to_le_bytes();
        }
        Ok(())
    }
}

#[inline(always)]
fn offset(end: [u8; 2]) -> usize {
    u16::from_le_bytes(end).into()
}
