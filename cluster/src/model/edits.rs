//! The *edits* of a value: the operations that have changed it since its *base*, in order. They are the
//! body of a [delta](super::delta), which therefore needs no search.
//!
//! ```text
//!   edits    | 0x80 | 0 | operation | operation | ... |
//!   replace  | 1 | offset, 2 | old length, 2 | length, 2 | bytes |
//!   word     | 2 | offset, 2 | bytes, 8 |
//!   tail     | 3 | bytes, 4 |
//!   splice   | 4 | index, 2 | removed cells, 2 | count, 2 | end offset of each cell, 2 | cells |
//!   part     | 5 | offset, 2 | length, 2 | operations |
//!
//!   slotted page  | any, 1 | cell count, 2 | end offset of each cell, 2 | cells |
//! ```
//!
//! Integers are little-endian. `replace` changes a range, `word` eight bytes, and `tail` the last four.
//! `splice` replaces cells of a slotted page, and moves all bytes that follow them. The offsets of the
//! operations in a `part` are relative to its own. No other body starts with these two bytes, because they
//! encode the length 0.
//!
//! This is physiological logging: Gray and Reuter, "Transaction Processing" (1993), section 10.3.6.

use std::ops::Range;

/// Offsets and lengths must not exceed this.
pub const OFFSET_MAX: usize = u16::MAX as usize;
/// The bytes before the offsets of a slotted page.
pub const PAGE_HEADER_BYTES: usize = 3;

pub(super) const TAG: [u8; 2] = [0x80, 0];
const REPLACE: u8 = 1;
const WORD: u8 = 2;
const TAIL: u8 = 3;
const SPLICE: u8 = 4;
const PART: u8 = 5;
const REPLACE_HEADER_BYTES: usize = 7;

/// Encodes the low 16 bits of a number.
#[inline(always)]
#[must_use]
pub const fn short(number: usize) -> [u8; 2] {
    let [low, high, ..] = number.to_le_bytes();
    [low, high]
}

/// Decodes the result of [`short`].
#[inline(always)]
#[must_use]
pub const fn offset(bytes: [u8; 2]) -> usize {
    u16::from_le_bytes(bytes) as usize
}

/// Consecutive cells of a slotted page.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cells<'a> {
    /// The offset of the first cell among all cells of its page.
    pub start: usize,
    /// The offset after each cell, in the same terms.
    pub ends: &'a [[u8; 2]],
    /// The contents of these cells.
    pub bytes: &'a [u8],
}

/// The operations that turn a base into a value. The default has no base, and records nothing.
///
/// Recording takes time linear in the new bytes. Arguments above [`OFFSET_MAX`] make the result invalid.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Edits {
    bytes: Vec<u8>,
}

impl Clone for Edits {
    fn clone(&self) -> Self {
        Self { bytes: self.bytes.clone() }
    }

    fn clone_from(&mut self, source: &Self) {
        self.bytes.clone_from(&source.bytes);
    }
}

impl Edits {
    /// Returns true if the value has a base.
    #[inline]
    #[must_use]
    pub const fn has_base(&self) -> bool {
        !self.bytes.is_empty()
    }

    /// Returns true if the value has a base, and has been changed since.
    #[inline]
    #[must_use]
    pub const fn has_operations(&self) -> bool {
        self.bytes.len() > TAG.len()
    }

    /// Returns the body of the delta, which is empty without a base.
    #[inline]
    #[must_use]
    pub fn body(&self) -> &[u8] {
        &self.bytes
    }

    /// Makes the current value the base.
    #[inline]
    pub fn start(&mut self) {
        self.bytes.clear();
        self.bytes.extend_from_slice(&TAG);
    }

    /// Declares the whole value new.
    #[inline]
    pub fn clear(&mut self) {
        self.bytes.clear();
    }

    #[inline(always)]
    fn push<const N: usize>(&mut self, operation: [u8; N], operand: &[u8]) {
        if self.has_base() {
            self.bytes.extend_from_slice(&operation);
            if !operand.is_empty() {
                self.bytes.extend_from_slice(operand);
            }
        }
    }

    /// Records that `new` replaces a range.
    #[inline]
    pub fn replace(&mut self, range: Range<usize>, new: &[u8]) {
        let [[a, b], [c, d], [e, f]] = [short(range.start), short(range.len()), short(new.len())];
        self.push([REPLACE, a, b, c, d, e, f], new);
    }

    /// Records that `new` replaces `old`, which is at offset `at`. Omits most bytes that are equal.
    #[inline]
    pub fn replace_changed(&mut self, at: usize, old: &[u8], new: &[u8]) {
        if old.len() != new.len() || old.len() < 8 {
            return self.replace_middle(at, old, new);
        }
        let words = old.as_chunks::<8>().0.iter().zip(new.as_chunks().0).zip((at..).step_by(8));
        words
            .filter(|((old, new), _)| old != new)
            .for_each(|((_, new), at)| self.set_word(at, *new));
        if let (Some(old), Some(last)) = (old.last_chunk::<8>(), new.last_chunk())
            && old != last
            && !new.len().is_multiple_of(8)
        {
            self.set_word(at + new.len() - 8, *last);
        }
    }

    fn replace_middle(&mut self, at: usize, old: &[u8], new: &[u8]) {
        let prefix = common_prefix(old, new);
        let (old, new) = (&old[prefix..], &new[prefix..]);
        let suffix = old.iter().rev().zip(new.iter().rev()).take_while(|(a, b)| a == b).count();
        if old.len().max(new.len()) > suffix {
            self.replace(at + prefix..at + prefix + old.len() - suffix, &new[..new.len() - suffix]);
        }
    }

    /// Starts over with a base of `old_len` bytes, which has been padded with zeros or truncated to the
    /// length of `new`, and then `changed` in some ranges. Leaves no base if the offsets would be too large.
    pub fn set_ranges(&mut self, old_len: usize, new: &[u8], changed: &[Range<usize>]) {
        self.clear();
        if Self::bytes_max(old_len, new.len(), changed).is_none() {
            return;
        }
        self.start();
        let common = old_len.min(new.len());
        if old_len != new.len() {
            self.replace(common..old_len, &new[common..]);
        }
        let ranges = changed.iter().map(|it| it.start..it.end.min(common));
        ranges.filter(|it| !it.is_empty()).for_each(|it| self.replace(it.clone(), &new[it]));
    }

    /// Starts over with the base `old`, for a value whose structure is unknown. Takes linear time, and finds
    /// no bytes that have moved. Leaves no base if the offsets would be too large.
    pub fn set_opaque(&mut self, old: &[u8], new: &[u8]) {
        self.clear();
        if old.len().max(new.len()) <= OFFSET_MAX {
            self.start();
            self.replace_changed(0, old, new);
        }
    }

    /// Returns an upper bound on the body after [`Edits::set_ranges`], or `None` if that leaves no base.
    #[must_use]
    pub fn bytes_max(old_len: usize, new_len: usize, changed: &[Range<usize>]) -> Option<usize> {
        let is_unchanged = old_len == new_len && changed.is_empty();
        let lens = changed.iter().map(Range::len).chain([new_len.saturating_sub(old_len)]);
        (is_unchanged || old_len.max(new_len) <= OFFSET_MAX)
            .then(|| TAG.len() + lens.map(|len| REPLACE_HEADER_BYTES + len).sum::<usize>())
    }

    /// Returns true if the edits turn `base` into `value`. Uses `scratch` for a copy.
    #[must_use]
    pub fn produce(&self, base: &[u8], value: &[u8], scratch: &mut Vec<u8>) -> bool {
        if !self.has_operations() {
            return self.has_base() && base == value;
        }
        base.clone_into(scratch);
        self.apply(scratch).is_some() && scratch == value
    }

    /// Records that eight bytes are overwritten.
    #[inline]
    pub fn set_word(&mut self, at: usize, [a, b, c, d, e, f, g, h]: [u8; 8]) {
        let [low, high] = short(at);
        self.push([WORD, low, high, a, b, c, d, e, f, g, h], &[]);
    }

    /// Records that the last four bytes are overwritten.
    #[inline]
    pub fn set_tail(&mut self, [a, b, c, d]: [u8; 4]) {
        self.push([TAIL, a, b, c, d], &[]);
    }

    /// Records a call of [`splice`] on the page at the start of the value.
    #[inline(always)]
    pub fn splice(&mut self, range: Range<usize>, new: Cells<'_>) {
        let [[a, b], [c, d], [e, f]] =
            [short(range.start), short(range.len()), short(new.ends.len())];
        self.push([SPLICE, a, b, c, d, e, f], &[]);
        if let Some((_, ends)) = new.ends.split_last() {
            ends.iter().for_each(|end| self.push(short(offset(*end).wrapping_sub(new.start)), &[]));
            self.push(short(new.bytes.len()), new.bytes);
        }
    }

    /// Adds the edits of the part of the value that begins at offset `at`. They must have
    /// neither a part nor a tail.
    #[inline]
    pub fn push_part(&mut self, at: usize, part: &Self) {
        if part.has_operations() {
            let operations = &part.bytes[TAG.len()..];
            let ([a, b], [c, d]) = (short(at), short(operations.len()));
            self.push([PART, a, b, c, d], operations);
        }
    }

    /// Adds edits whose base is the current value.
    #[inline]
    pub fn compose(&mut self, later: &Self) {
        match later.bytes.get(TAG.len()..) {
            Some(operations) => self.push([], operations),
            None => self.clear(),
        }
    }

    /// Turns the base in `value` into the new value. Each operation that changes the length moves the rest
    /// of the value. Returns `None`, and leaves an arbitrary value, if the edits do not fit it.
    #[inline(always)]
    pub fn apply(&self, value: &mut Vec<u8>) -> Option<()> {
        apply(self.bytes.get(TAG.len()..)?, value)
    }
}

/// Applies operations that may be malformed. The value grows by less than their size.
#[inline(always)]
pub(super) fn apply(mut operations: &[u8], value: &mut Vec<u8>) -> Option<()> {
    // The offset of the current part, and the length of the operations after it.
    let (mut part_origin, mut part_end) = (0, 0);
    while let Some((&kind, rest)) = operations.split_first() {
        let origin = if operations.len() > part_end { part_origin } else { 0 };
        operations = match (kind, rest) {
            (TAIL, _) => {
                let (tail, rest) = rest.split_first_chunk::<4>()?;
                *value.last_chunk_mut()? = *tail;
                rest
            }
            (WORD, [low, high, rest @ ..]) => {
                let (word, rest) = rest.split_first_chunk::<8>()?;
                *value.get_mut(origin + offset([*low, *high])..)?.first_chunk_mut()? = *word;
                rest
            }
            (SPLICE, &[a, b, c, d, e, f, ref rest @ ..]) => {
                let (ends, rest) = rest.split_at_checked(2 * offset([e, f]))?;
                let (ends, first) = (ends.as_chunks().0, offset([a, b]));
                let (bytes, rest) =
                    rest.split_at_checked(ends.last().map_or(0, |it| offset(*it)))?;
                splice(
                    value,
                    origin,
                    first..first + offset([c, d]),
                    Cells { start: 0, ends, bytes },
                )?;
                rest
            }
            (REPLACE, &[a, b, c, d, e, f, ref rest @ ..]) => {
                let (new, rest) = rest.split_at_checked(offset([e, f]))?;
                let start = origin + offset([a, b]);
                replace(value, start..start + offset([c, d]), new)?;
                rest
            }
            (PART, &[a, b, c, d, ref rest @ ..]) => {
                (part_origin, part_end) = (offset([a, b]), rest.len().checked_sub(offset([c, d]))?);
                rest
            }
            _ => return None,
        };
    }
    Some(())
}

/// Returns the number of equal bytes at the start.
#[inline]
fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    let blocks = a.as_chunks::<32>().0.iter().zip(b.as_chunks::<32>().0);
    let mut len = 32 * blocks.take_while(|(a, b)| a == b).count();
    for (a, b) in a[len..].as_chunks::<8>().0.iter().zip(b[len..].as_chunks::<8>().0) {
        let difference = u64::from_le_bytes(*a) ^ u64::from_le_bytes(*b);
        len += difference.trailing_zeros() as usize / 8;
        if difference != 0 {
            return len;
        }
    }
    len + a[len..].iter().zip(&b[len..]).take_while(|(a, b)| a == b).count()
}

fn replace(value: &mut Vec<u8>, range: Range<usize>, new: &[u8]) -> Option<()> {
    match value.get_mut(range.clone())? {
        old if old.len() == new.len() => old.copy_from_slice(new),
        _ => _ = value.splice(range, new.iter().copied()),
    }
    Some(())
}

/// Replaces the cells in `range` of the slotted page at offset `origin`, in time linear in the rest of the
/// value. Returns `None`, and changes nothing, if they do not exist or the offsets would overflow.
pub fn splice(
    value: &mut Vec<u8>,
    origin: usize,
    range: Range<usize>,
    new: Cells<'_>,
) -> Option<()> {
    let [_, low, high, rest @ ..] = value.get(origin..)? else { return None };
    let (old_count, old_len) = (offset([*low, *high]), value.len());
    let (ends, cells) = rest.split_at_checked(2 * old_count)?;
    let ends = ends.as_chunks().0;
    let start_of = |index: usize| Some(ends.get(..index)?.last().map_or(0, |it| offset(*it)));
    let start = start_of(range.start)?;
    let old_bytes = cells.get(start..start_of(range.end)?)?.len();
    let (count, table) = (old_count - range.len() + new.ends.len(), origin + PAGE_HEADER_BYTES);
    let (old_at, at) = (table + 2 * old_count + start, table + 2 * count + start);
    let (suffix, suffix_to) = (old_at + old_bytes..old_len, at + new.bytes.len());
    let len = Some(suffix_to + suffix.len()).filter(|len| len - origin <= OFFSET_MAX)?;
    if len > old_len {
        value.resize(len, 0);
    }
    // The later offsets and the earlier cells move together.
    let middle = table + 2 * range.end..old_at;
    let middle_to = at - middle.len();
    if count < old_count {
        value.copy_within(middle.clone(), middle_to);
    }
    if suffix.start != suffix_to {
        value.copy_within(suffix, suffix_to);
    }
    if count > old_count {
        value.copy_within(middle, middle_to);
    }
    if at < suffix_to {
        value[at..suffix_to].copy_from_slice(new.bytes);
    }
    value.truncate(len);
    value[table - 2..table].copy_from_slice(&short(count));
    let ends = &mut value[table..].as_chunks_mut().0[range.start..count];
    let (added, later) = ends.split_at_mut(new.ends.len());
    let shift = start.wrapping_sub(new.start);
    match (added, new.ends) {
        ([], _) => {}
        ([end], [source]) => *end = short(offset(*source).wrapping_add(shift)),
        (added, _) => {
            added.copy_from_slice(new.ends);
            add_to_all(added, shift);
        }
    }
    add_to_all(later, new.bytes.len().wrapping_sub(old_bytes));
    Some(())
}

/// Adds the low 16 bits of `addend` to offsets.
#[inline(always)]
fn add_to_all(offsets: &mut [[u8; 2]], addend: usize) {
    let addend = u16::from_le_bytes(short(addend));
    for offset in offsets {
        *offset = u16::from_le_bytes(*offset).wrapping_add(addend).to_le_bytes();
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;
    use crate::model::delta::apply_body;

    fn bytes(rng: &mut Rng, len: usize) -> Vec<u8> {
        (0..len).map(|_| rng.u8(..3)).collect()
    }

    fn page(cells: &[Vec<u8>]) -> Vec<u8> {
        let ends = cells.iter().scan(0, |end, cell| {
            *end += cell.len();
            Some(short(*end))
        });
        let table: Vec<u8> = ends.flatten().collect();
        [&[7], &short(cells.len())[..], &table, &cells.concat()].concat()
    }

    /// A value is a head, a page and a tail. Returns a base, a later value and the edits between them.
    fn history(rng: &mut Rng) -> (Vec<u8>, Vec<u8>, Edits) {
        let cells = |rng: &mut Rng| -> Vec<_> {
            (0..rng.usize(..5)).map(|_| vec![rng.u8(..); rng.usize(1..9)]).collect()
        };
        let (mut head, mut model, mut tail) = (bytes(rng, 20), cells(rng), [0; 4]);
        let base = [&head[..], &page(&model), &tail].concat();
        let [mut all, mut step, mut part] = [(); 3].map(|()| Edits::default());
        all.start();
        for _ in 0..6 {
            step.start();
            part.start();
            let (new, first) = (cells(rng), rng.usize(..=model.len()));
            let (range, source) = (first..rng.usize(first..=model.len()), page(&new));
            let (ends, contents) = source[PAGE_HEADER_BYTES..].split_at(2 * new.len());
            part.splice(
                range.clone(),
                Cells { start: 0, ends: ends.as_chunks().0, bytes: contents },
            );
            model.splice(range, new);
            step.push_part(head.len(), &part);
            let len = if rng.bool() { head.len() } else { rng.usize(..30) };
            let new_head = bytes(rng, len);
            step.replace_changed(0, &head, &new_head);
            (head, tail) = (new_head, rng.u32(..).to_le_bytes());
            step.set_tail(tail);
            all.compose(&step);
        }
        (base, [&head[..], &page(&model), &tail].concat(), all)
    }

    #[test]
    fn edits_turn_the_base_into_the_value() {
        for seed in 0..500 {
            let (mut base, value, edits) = history(&mut Rng::with_seed(seed));
            assert_eq!(apply_body(edits.body(), &mut base, usize::MAX), Some(()));
            assert_eq!(base, value);
        }
    }

    #[test]
    fn damaged_edits_cause_no_panic() {
        for seed in 0..5_000 {
            let rng = &mut Rng::with_seed(seed);
            let (mut base, _, edits) = history(rng);
            let (mut body, len) = (edits.body().to_vec(), base.len());
            let damaged = if rng.bool() { &mut body[TAG.len()..] } else { &mut base[..] };
            damaged[rng.usize(..damaged.len())] = if rng.bool() { rng.u8(..8) } else { rng.u8(..) };
            apply_body(&body, &mut base, usize::MAX);
            assert!(base.len() <= len + body.len());
        }
    }
}
