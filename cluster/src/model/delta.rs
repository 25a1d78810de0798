//! A *delta* turns one version of a value, its *base*, into a later one.
//!
//! ```text
//!   delta | version of the base, 10 | body |
//!   body  | new length | edit | edit | ... |
//!   edit  | unchanged bytes before it | length and kind | operand |
//! ```
//!
//! Numbers are in LEB128. The base is first truncated, or padded with zeros, to the new length. Each
//! edit then overwrites a range:
//!
//! | kind | operand | the new bytes |
//! |---|---|---|
//! | 0 | bytes | the operand |
//! | 1 | offset | those at that offset of the base |
//! | 2 | offset, addend | the same, with a number added to each 16-bit word |
//!
//! The last kind covers the offset table of a slotted page, which an insertion changes throughout.
//! Compare Percival, "Naive differences of executable code" (2003).
//!
//! The body can instead consist of the [operations](edits) that have changed the value.

use std::ops::Range;

use super::{NodeId, Timestamp, Version, edits};

/// A shorter value is not worth a delta.
pub const VALUE_BYTES_MIN: usize = 256;
/// Bytes move only within values up to this size. Other deltas are applied in place.
pub const MOVABLE_BYTES_MAX: usize = 16 << 10;
/// The size of the version that precedes the body.
pub const VERSION_BYTES: usize = 10;

const LITERAL: usize = 0;
const MOVE: usize = 1;
const MOVE_AND_ADD: usize = 2;
/// The length of the shortest match, and the distance between the positions that are examined.
const WORD: usize = 8;
/// The search ends once the literal bytes exceed half of those examined by this much.
const LITERAL_SLACK_BYTES: usize = 1 << 10;
/// How far a move is searched for, if it does not follow from the previous one.
const SEARCH_BYTES: usize = 512;

/// Returns the version of the base.
pub fn base_version(delta: &[u8]) -> Option<Version> {
    let (timestamp, rest) = delta.split_first_chunk()?;
    let node = NodeId(u16::from_le_bytes(*rest.first_chunk()?));
    Some(Version { timestamp: Timestamp(u64::from_le_bytes(*timestamp)), node })
}

/// Returns the start of a delta whose base has this version.
#[inline]
pub fn encode_version(base: Version) -> [u8; VERSION_BYTES] {
    let mut bytes = [0; _];
    bytes[..8].copy_from_slice(&base.timestamp.0.to_le_bytes());
    bytes[8..].copy_from_slice(&base.node.0.to_le_bytes());
    bytes
}

/// Replaces `out` with the delta from `old` to `new`. Returns false instead if that would exceed
/// half of `new`. Takes linear time.
pub fn diff(base: Version, old: &[u8], new: &[u8], out: &mut Vec<u8>) -> bool {
    let mut writer = Writer::new(base, new.len(), out);
    let mut search = Search { old, new, shift: 0 };
    // The bytes from `start` to `at` have no match.
    let (mut start, mut at) = (0, 0);
    while at + WORD <= new.len() {
        if let Some(found) = search.find(start, at) {
            writer.literal(new, start..found.range.start);
            (start, at) = (found.range.end, found.range.end);
            writer.copy(&found);
        } else {
            at += WORD;
        }
        if writer.out.len() + at - start > (at / 2 + LITERAL_SLACK_BYTES).min(new.len() / 2) {
            return false;
        }
    }
    writer.literal(new, start..new.len());
    out.len() <= new.len() / 2
}

/// Replaces `out` with the delta that takes the `changed` ranges from `new`. They must be sorted by
/// their starts, and lie within `new`.
pub fn of_ranges(base: Version, new: &[u8], changed: &[Range<usize>], out: &mut Vec<u8>) {
    let mut writer = Writer::new(base, new.len(), out);
    changed.iter().for_each(|it| writer.literal(new, it.start.max(writer.end)..it.end));
}

/// Returns an upper bound on the size of the result of [`of_ranges`].
pub fn bytes_max(changed: &[Range<usize>]) -> usize {
    changed.iter().fold(20, |bytes, range| bytes + 12 + range.len())
}

/// Turns the base in `value` into the new value. The caller checks the [`base_version`]. Takes time
/// linear in the delta and the growth, plus [`MOVABLE_BYTES_MAX`].
///
/// Returns `None` if the delta is malformed or the result would exceed `bytes_max`. `value` is then
/// arbitrary.
pub fn apply(delta: &[u8], value: &mut Vec<u8>, bytes_max: usize) -> Option<()> {
    apply_body(delta.get(VERSION_BYTES..)?, value, bytes_max)
}

/// Like [`apply`], for a delta without its version.
pub fn apply_body(mut body: &[u8], value: &mut Vec<u8>, bytes_max: usize) -> Option<()> {
    if let Some(operations) = body.strip_prefix(&edits::TAG) {
        return edits::apply(operations, value).filter(|()| value.len() <= bytes_max);
    }
    let delta = &mut body;
    let len = take_number(delta).filter(|len| *len <= bytes_max)?;
    let old = if value.len() <= MOVABLE_BYTES_MAX { value.clone() } else { Vec::new() };
    value.resize(len, 0);
    let mut rest = &mut value[..];
    while !delta.is_empty() {
        rest = rest.get_mut(take_number(delta)?..)?;
        let (header, target);
        header = take_number(delta)?;
        (target, rest) = rest.split_at_mut_checked(header >> 2)?;
        let source = match header & 3 {
            LITERAL => delta.split_off(..target.len())?,
            MOVE | MOVE_AND_ADD => old.get(take_number(delta)?..)?.get(..target.len())?,
            _ => return None,
        };
        target.copy_from_slice(source);
        if header & 3 == MOVE_AND_ADD {
            let addend = u16::try_from(take_number(delta)?).ok()?;
            for word in target.as_chunks_mut().0 {
                *word = u16::from_le_bytes(*word).wrapping_add(addend).to_le_bytes();
            }
        }
    }
    Some(())
}

fn take_number(bytes: &mut &[u8]) -> Option<usize> {
    let len = bytes.iter().take(5).position(|byte| *byte < 0x80)? + 1;
    let digits = bytes.split_off(..len)?.iter();
    Some(digits.rfold(0, |number, byte| number << 7 | usize::from(byte & 0x7f)))
}

struct Writer<'a> {
    out: &'a mut Vec<u8>,
    /// The end of the last edit.
    end: usize,
}

impl<'a> Writer<'a> {
    fn new(base: Version, len: usize, out: &'a mut Vec<u8>) -> Self {
        out.clear();
        out.extend(encode_version(base));
        let mut writer = Self { out, end: 0 };
        writer.number(len);
        writer
    }

    /// Appends the low `len` bytes of `word`, at most 8. A copy of fixed length needs no call.
    #[inline(always)]
    fn word(&mut self, word: u64, len: usize) {
        let end = self.out.len() + len;
        self.out.extend_from_slice(&word.to_le_bytes());
        self.out.truncate(end);
    }

    #[inline(always)]
    fn number(&mut self, number: usize) {
        match short_number(number) {
            Some((word, len)) => self.word(word, len),
            None => self.long_number(number),
        }
    }

    fn long_number(&mut self, mut number: usize) {
        while number >= 0x80 {
            self.out.push(number.to_le_bytes()[0] | 0x80);
            number >>= 7;
        }
        self.out.push(number.to_le_bytes()[0]);
    }

    #[inline(always)]
    fn edit(&mut self, range: &Range<usize>, kind: usize) {
        let (gap, header) = (range.start - self.end, range.len() << 2 | kind);
        if let (Some((low, low_len)), Some((high, high_len))) =
            (short_number(gap), short_number(header))
        {
            self.word(low | high << (8 * low_len), low_len + high_len);
        } else {
            self.long_number(gap);
            self.long_number(header);
        }
        self.end = range.end;
    }

    #[inline(always)]
    fn literal(&mut self, new: &[u8], range: Range<usize>) {
        if range.is_empty() {
            return;
        }
        self.edit(&range, LITERAL);
        match new[..range.end].last_chunk::<WORD>() {
            Some(last) if range.len() <= WORD => {
                self.word(u64::from_le_bytes(*last) >> (8 * (WORD - range.len())), range.len());
            }
            _ => self.out.extend_from_slice(&new[range]),
        }
    }

    #[inline(always)]
    fn copy(&mut self, Match { range, from, addend }: &Match) {
        if (*from, *addend) != (range.start, 0) {
            self.edit(range, if *addend == 0 { MOVE } else { MOVE_AND_ADD });
            self.number(*from);
            if *addend != 0 {
                self.number((*addend).into());
            }
        }
    }
}

/// Returns the encoding of a number and its length, if that is at most two bytes.
#[inline(always)]
const fn short_number(number: usize) -> Option<(u64, usize)> {
    let number = number as u64;
    match number {
        ..0x80 => Some((number, 1)),
        0x80..0x4000 => Some((number & 0x7f | 0x80 | number >> 7 << 8, 2)),
        _ => None,
    }
}

/// A range of the new value that follows from the bytes at `from` in the old one.
struct Match {
    range: Range<usize>,
    from: usize,
    addend: u16,
}

struct Search<'a> {
    old: &'a [u8],
    new: &'a [u8],
    /// The distance from the last match to its source.
    shift: isize,
}

impl Search<'_> {
    /// Finds a match that covers the word at `at`, and begins no earlier than `start`.
    #[inline]
    fn find(&mut self, start: usize, at: usize) -> Option<Match> {
        let mut found = self.exact(at, self.shift);
        // Most short changes of a value that keeps its length move nothing.
        let is_in_place =
            self.old.len() == self.new.len() && self.shift == 0 && at - start < 2 * WORD;
        if found.is_none()
            && !is_in_place
            && self.old.len().max(self.new.len()) <= MOVABLE_BYTES_MAX
        {
            found = self.find_moved(start, at);
        }
        let Match { mut range, mut from, addend } = found?;
        let earlier = self.new[start..range.start].iter().rev().zip(self.old[..from].iter().rev());
        let count = earlier.take_while(|(new, old)| addend == 0 && new == old).count();
        (range.start, from) = (range.start - count, from - count);
        self.shift = from.cast_signed() - range.start.cast_signed();
        Some(Match { range, from, addend })
    }

    fn find_moved(&self, start: usize, at: usize) -> Option<Match> {
        let (&Self { old, new, shift }, missed) = (self, at - start);
        // An inserted or removed cell moves the offsets after its own, and the cells after itself.
        let nearby = [shift - 2, shift + 2, shift];
        let from_end = old.len().cast_signed() - new.len().cast_signed();
        let exact =
            [from_end, shift - 2, shift + 2, 0].into_iter().filter_map(|it| self.exact(at, it));
        let added = nearby.into_iter().filter(|_| missed < 3 * WORD);
        let added =
            added.flat_map(|it| [at, at + 1].into_iter().filter_map(move |at| self.added(at, it)));
        exact.chain(added).next().or_else(|| {
            let needle =
                new.get(at..at + 2 * WORD).filter(|_| missed >= 32 && missed.is_power_of_two())?;
            let first = at.saturating_add_signed(shift).saturating_sub(SEARCH_BYTES);
            let window = old.get(first..old.len().min(first + 2 * SEARCH_BYTES))?;
            let from = first + memchr::memmem::find(window, needle)?;
            self.exact(at, from.cast_signed() - at.cast_signed())
        })
    }

    #[inline(always)]
    fn exact(&self, at: usize, shift: isize) -> Option<Match> {
        let from = at.checked_add_signed(shift)?;
        let (old, new) = (self.old.get(from..)?, &self.new[at..]);
        (old.first_chunk::<WORD>()? == new.first_chunk()?).then(|| Match {
            range: at..at + common_prefix(old, new),
            from,
            addend: 0,
        })
    }

    #[inline(always)]
    fn added(&self, at: usize, shift: isize) -> Option<Match> {
        let from = at.checked_add_signed(shift)?;
        let pairs = self.old.get(from..)?.as_chunks().0.iter().zip(self.new[at..].as_chunks().0);
        let mut addends =
            pairs.map(|(old, new)| u16::from_le_bytes(*new).wrapping_sub(u16::from_le_bytes(*old)));
        let addend = addends.next().filter(|it| *it != 0)?;
        let len = 2 + 2 * addends.take_while(|it| *it == addend).count();
        (len >= WORD).then_some(Match { range: at..at + len, from, addend })
    }
}

/// Returns the number of equal bytes at the start.
#[inline]
pub fn common_prefix(a: &[u8], b: &[u8]) -> usize {
    let blocks = a.as_chunks::<32>().0.iter().zip(b.as_chunks::<32>().0);
    let mut len = 32 * blocks.take_while(|(a, b)| a == b).count();
    for (a, b) in a[len..].as_chunks::<WORD>().0.iter().zip(b[len..].as_chunks::<WORD>().0) {
        let difference = u64::from_le_bytes(*a) ^ u64::from_le_bytes(*b);
        len += difference.trailing_zeros() as usize / 8;
        if difference != 0 {
            return len;
        }
    }
    len + a[len..].iter().zip(&b[len..]).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;

    fn random(rng: &mut Rng, len: usize) -> Vec<u8> {
        let limit = [1, 3, u8::MAX][rng.usize(..3)];
        (0..len).map(|_| rng.u8(..=limit)).collect()
    }

    /// Returns the size of the delta, after checking it.
    fn delta_bytes(old: &[u8], new: &[u8]) -> Option<usize> {
        let (mut delta, mut value) = (Vec::new(), old.to_vec());
        diff(Version::MAX, old, new, &mut delta).then(|| {
            assert_eq!(base_version(&delta), Some(Version::MAX));
            assert!(apply(&delta, &mut value, new.len()).is_some() && value == new);
            delta.len()
        })
    }

    #[test]
    fn delta_reproduces_any_edits() {
        let (mut rng, mut count) = (Rng::with_seed(1), 0);
        for round in 0..2_000 {
            let len = rng.usize(..if round % 50 == 0 { 2 * MOVABLE_BYTES_MAX } else { 1_000 });
            let old = random(&mut rng, len);
            let mut new = old.clone();
            for _ in 0..rng.u8(..4) {
                let (start, len) = (rng.usize(..=new.len()), rng.usize(..30));
                let removed = if rng.bool() { len } else { rng.usize(..30) };
                new.splice(start..new.len().min(start + removed), random(&mut rng, len));
            }
            count += usize::from(delta_bytes(&old, &new).is_some());
        }
        assert!(count > 1_500, "{count}");
    }

    #[test]
    fn change_of_a_page_costs_its_size() {
        let page = |cells: &[Vec<u8>]| {
            let ends = (1..=cells.len()).map(|it| u16::try_from(cells[..it].concat().len()));
            let ends = ends.flat_map(|it| it.unwrap().to_le_bytes()).collect();
            [vec![0, cells.len().to_le_bytes()[0], 0], ends, cells.concat()].concat()
        };
        let mut rng = Rng::with_seed(1);
        let mut cell = || (0..rng.u8(8..16)).map(|_| rng.u8(..)).collect::<Vec<_>>();
        let cells: Vec<_> = (0..120).map(|_| cell()).collect();
        for at in 0..=cells.len() {
            let mut more = cells.clone();
            more.insert(at, cell());
            let (short, long) = (page(&cells), page(&more));
            let sizes = [delta_bytes(&short, &long), delta_bytes(&long, &short)];
            assert!(sizes.iter().all(|it| it.is_some_and(|it| it < 80)), "{at}: {sizes:?}");
        }
        assert_eq!(delta_bytes(&page(&cells[..60]), &page(&cells[60..])), None);
    }

    #[test]
    fn ranges_may_overlap_and_skip_padding() {
        let (mut delta, mut value) = (Vec::new(), b"abcdef".to_vec());
        of_ranges(Version::ZERO, b"aXYZef\0\0!", &[1..4, 2..3, 8..9], &mut delta);
        apply(&delta, &mut value, 9).unwrap();
        assert_eq!(value, b"aXYZef\0\0!");
        assert_eq!(apply(&delta, &mut value, 8), None);
    }

    #[test]
    fn arbitrary_bytes_cause_no_panic() {
        let mut rng = Rng::with_seed(1);
        for _ in 0..20_000 {
            let len = rng.usize(..24);
            let delta: Vec<u8> = (0..len).map(|_| rng.u8(..) >> rng.u8(..8)).collect();
            let mut value = vec![1; 40];
            apply(&delta, &mut value, 100);
            assert!(value.len() <= 100);
        }
    }
}
