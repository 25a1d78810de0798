//! Tracks how a value differs from its *base* while it is edited, so that its [delta](super::delta)
//! needs no search.
//!
//! ```text
//!   base   | a a a a | b b b b b b |
//!               |           \
//!   value  | a a a a | n e w | b b b b b b |
//! ```
//!
//! This is a piece table (Crowley, "Data structures for text sequences", 1998). It lists only the *runs*
//! that come from the base. All other bytes are new, and are read from the value when it is encoded.
//!
//! # Invariants
//!
//! - The runs are sorted, do not overlap, and are not empty.
//! - A run with an addend consists of whole 16-bit words.
//! - Dropping any run keeps the description correct, and only makes the delta longer.

use std::ops::Range;

use super::delta::{MOVABLE_BYTES_MAX, Match, Writer, common_prefix};

/// A value with more runs counts as new. This bounds the cost of an edit.
const RUN_COUNT_MAX: usize = 48;

/// Bytes that move within a value, or from one value into another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    from: u32,
    to: u32,
    len: u32,
    addend: u16,
}

impl Run {
    /// Describes the bytes of `source` at their new offset `to`. All offsets must be below 4 GiB.
    #[inline(always)]
    #[must_use]
    #[expect(clippy::cast_possible_truncation, reason = "a value has less than 4 GiB")]
    pub const fn new(source: Range<usize>, to: usize) -> Self {
        let len = source.end.saturating_sub(source.start) as u32;
        Self { from: source.start as u32, to: to as u32, len, addend: 0 }
    }

    /// Adds a number to each little-endian 16-bit word of the run, whose length must be even.
    #[inline(always)]
    #[must_use]
    pub const fn with_addend(self, addend: u16) -> Self {
        Self { addend, ..self }
    }

    /// Returns the part of this run that `next` moves on, as one run from the first value to the last.
    #[inline(always)]
    fn then(self, next: Self) -> Option<Self> {
        let (start, end) = (self.to.max(next.from), (self.to + self.len).min(next.from + next.len));
        if start >= end {
            return None;
        }
        let (own_offset, next_offset, len) = (start - self.to, start - next.from, end - start);
        let cuts_word = |run: Self, offset: u32| run.addend != 0 && (offset | len) & 1 == 1;
        if cuts_word(self, own_offset) || cuts_word(next, next_offset) {
            return None;
        }
        let addend = self.addend.wrapping_add(next.addend);
        Some(Self { from: self.from + own_offset, to: next.to + next_offset, len, addend })
    }
}

/// The parts of a value that come from its base. By default there are none.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Edits {
    runs: Vec<Run>,
}

impl Clone for Edits {
    fn clone(&self) -> Self {
        Self { runs: self.runs.clone() }
    }

    fn clone_from(&mut self, source: &Self) {
        self.runs.clone_from(&source.runs);
    }
}

impl Edits {
    /// Returns true if the whole value is new.
    #[inline]
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Declares the whole value new.
    #[inline]
    pub fn clear(&mut self) {
        self.runs.clear();
    }

    /// Adds a run of the base, which must follow all others in the value.
    #[inline]
    pub fn push(&mut self, run: Run) {
        match self.runs.last_mut() {
            _ if run.len == 0 => {}
            Some(last)
                if (last.from + last.len, last.to + last.len, last.addend)
                    == (run.from, run.to, run.addend) =>
            {
                last.len += run.len;
            }
            _ => self.runs.push(run),
        }
    }

    /// Adds the common prefix and suffix of `old`, which is at `from` in the base, and `new`, which is at
    /// `to` in the value. Takes linear time in their length.
    #[inline]
    pub fn push_common(&mut self, (old, from): (&[u8], usize), (new, to): (&[u8], usize)) {
        let prefix = common_prefix(old, new);
        self.push(Run::new(from..from + prefix, to));
        let suffix = common_suffix(&old[prefix..], &new[prefix..]);
        self.push(Run::new(from + old.len() - suffix..from + old.len(), to + new.len() - suffix));
    }

    /// Adds the runs of a part of the value that has the same base, and begins at offset `to`.
    #[inline]
    pub fn push_part(&mut self, part: &Self, to: usize) {
        let shift = Run::new(0..0, to).to;
        for run in &part.runs {
            self.push(Run { to: run.to + shift, ..*run });
        }
    }

    /// Records a change of the value that keeps only the bytes of `moves`, which are sorted by their
    /// targets. Takes time proportional to the product of their number and that of the runs.
    #[inline]
    pub fn apply(&mut self, moves: &[Run]) {
        let count = self.runs.len();
        if count == 0 || count > RUN_COUNT_MAX {
            return self.clear();
        }
        for next in moves {
            for index in 0..count {
                if let Some(run) = self.runs[index].then(*next) {
                    self.runs.push(run);
                }
            }
        }
        self.runs.drain(..count);
    }

    /// Like [`Edits::apply`], for edits whose base is the current value.
    #[inline]
    pub fn compose(&mut self, later: &Self) {
        self.apply(&later.runs);
    }

    /// Records that the bytes of `range` are overwritten.
    #[inline]
    pub fn overwrite(&mut self, range: Range<usize>) {
        let Run { from: start, len, .. } = Run::new(range, 0);
        let end = start + len;
        let Some(index) = self.runs.iter().position(|it| it.to + it.len > start) else { return };
        let run = self.runs[index];
        if run.to >= end {
            return;
        }
        if run.addend == 0 && run.to < start && end < run.to + run.len {
            let offset = end - run.to;
            self.runs[index].len = start - run.to;
            let rest = Run { from: run.from + offset, to: end, len: run.len - offset, addend: 0 };
            self.runs.insert(index + 1, rest);
            if self.runs.len() > RUN_COUNT_MAX {
                self.clear();
            }
        } else {
            let after = Run { from: end, to: end, len: u32::MAX - end, addend: 0 };
            self.apply(&[Run { from: 0, to: 0, len: start, addend: 0 }, after]);
        }
    }

    /// Appends the body of the delta that turns a base of `base_len` bytes into `value`. Returns false,
    /// leaving a part of it, if it would exceed `bytes_max`.
    ///
    /// # Panics
    ///
    /// Panics if a run lies outside the base or the value.
    #[inline]
    pub fn encode(
        &self,
        base_len: usize,
        value: &[u8],
        bytes_max: usize,
        out: &mut Vec<u8>,
    ) -> bool {
        let limit = out.len() + bytes_max;
        let mut writer = Writer::body(value.len(), out);
        let (may_move, mut end) = (base_len <= MOVABLE_BYTES_MAX, 0);
        for run in &self.runs {
            let (from, to, len) = (run.from as usize, run.to as usize, run.len as usize);
            assert!(from + len <= base_len, "the edits fit their base");
            let is_in_place = (from, run.addend) == (to, 0);
            if !is_in_place && !may_move {
                continue;
            }
            if to > end {
                if writer.len() + (to - end) > limit {
                    return false;
                }
                writer.literal(value, end..to);
            }
            end = to + len;
            writer.copy(&Match { range: to..end, from, addend: run.addend });
        }
        let rest = value.len().checked_sub(end).expect("the edits fit their value");
        if writer.len() + rest > limit {
            return false;
        }
        writer.literal(value, end..value.len());
        writer.len() <= limit
    }
}

/// Returns the number of equal bytes at the end.
#[inline]
fn common_suffix(a: &[u8], b: &[u8]) -> usize {
    let words = a.as_rchunks::<8>().1.iter().rev().zip(b.as_rchunks::<8>().1.iter().rev());
    let mut len = 0;
    for (a, b) in words {
        let difference = u64::from_le_bytes(*a) ^ u64::from_le_bytes(*b);
        len += difference.leading_zeros() as usize / 8;
        if difference != 0 {
            break;
        }
    }
    len
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;
    use crate::model::delta;

    fn random(rng: &mut Rng, len: usize) -> Vec<u8> {
        (0..len).map(|_| rng.u8(..)).collect()
    }

    /// Makes one random change, and records it.
    fn change(rng: &mut Rng, value: &mut Vec<u8>, edits: &mut Edits) {
        let start = rng.usize(..=value.len());
        let (end, len) = (value.len().min(start + rng.usize(..30)), value.len());
        match rng.u8(..4) {
            0 => {
                value[start..end].copy_from_slice(&random(rng, end - start));
                edits.overwrite(start..end);
            }
            1 => {
                let (end, addend) = (end - (end - start) % 2, rng.u16(..));
                for word in value[start..end].as_chunks_mut().0 {
                    *word = u16::from_le_bytes(*word).wrapping_add(addend).to_le_bytes();
                }
                let added = Run::new(start..end, start).with_addend(addend);
                edits.apply(&[Run::new(0..start, 0), added, Run::new(end..len, end)]);
            }
            kind => {
                let (old, added) = (value.clone(), rng.usize(..30));
                value.splice(start..end, random(rng, added));
                if kind == 2 {
                    edits.apply(&[Run::new(0..start, 0), Run::new(end..len, start + added)]);
                } else {
                    let mut later = Edits::default();
                    later.push_common((&old, 0), (value, 0));
                    edits.compose(&later);
                }
            }
        }
    }

    #[test]
    fn delta_reproduces_any_sequence_of_edits() {
        let (mut rng, mut delta_bytes) = (Rng::with_seed(1), 0);
        for round in 0..5_000 {
            let len = if round % 500 == 0 { 2 * MOVABLE_BYTES_MAX } else { 300 };
            let mut base = random(&mut rng, len);
            let (mut value, mut edits, mut body) = (base.clone(), Edits::default(), Vec::new());
            edits.push(Run::new(0..len, 0));
            for _ in 0..if round % 50 == 1 { 100 } else { rng.u8(..6) } {
                change(&mut rng, &mut value, &mut edits);
            }
            assert!(edits.encode(len, &value, 1 << 20, &mut body));
            assert!(delta::apply_body(&body, &mut base, 1 << 20).is_some() && base == value);
            delta_bytes += if len == 300 { body.len() } else { 0 };
        }
        assert!(delta_bytes < 5_000 * 80, "{delta_bytes}");
    }

    #[test]
    fn long_delta_is_refused() {
        let mut edits = Edits::default();
        edits.push(Run::new(0..100, 0));
        assert!(edits.encode(100, &[1; 110], 20, &mut Vec::new()));
        assert!(!edits.encode(100, &[1; 130], 20, &mut Vec::new()));
    }
}
