//! The operations on ordered tables. A table is a sorted set whose scores are 0, so every tool and
//! every client can copy it.
//!
//! ```text
//!   member:  | escaped key | 0 | value |
//! ```
//!
//! The escaped key has `1 1` for the byte 0 and `1 2` for the byte 1. It contains no 0, so members are
//! ordered like their keys.

use std::ops::Range;

use super::{Args, End, MALFORMED, Output, exactly};
use crate::error::{Error, Halt, Result};
use crate::types::btree::Direction;
use crate::types::{SortedSet, span, window};

/// A page of a range ends with the entry that takes it above this size.
const PAGE_BYTES_MAX: usize = 256 << 10;

/// A read of an ordered table. Its first argument is a key.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub enum TableRead {
    /// Returns the value.
    Get,
    /// Returns true if the key exists.
    Contains,
    /// Returns up to this many entries from one end of a range. The range includes the first argument,
    /// and excludes the second if there is one. The result has keys and values in turn, and 1 if the
    /// range has more entries.
    Range(End, u64),
}

/// A write of an ordered table. Its first argument is a key.
#[derive(Clone, Debug, PartialEq)]
#[cfg_attr(feature = "commands", derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize))]
pub enum TableWrite {
    /// Sets the value to the second argument.
    Set,
    /// Removes the key, and returns true if it existed.
    Delete,
}

/// Appends `bytes` without any 0, and then a 0. Such strings are ordered like the originals, whatever
/// follows them.
pub fn write_terminated(bytes: &[u8], out: &mut Vec<u8>) {
    for &byte in bytes {
        match byte {
            0 | 1 => out.extend([1, byte + 1]),
            _ => out.push(byte),
        }
    }
    out.push(0);
}

/// The inverse of [`write_terminated`]. Also returns the bytes that follow. Returns `None` if the input
/// is malformed.
#[must_use]
pub fn read_terminated(bytes: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let (mut original, mut rest) = (Vec::new(), bytes);
    loop {
        let (byte, tail) = match rest {
            [0, tail @ ..] => return Some((original, tail)),
            [1, code @ (1 | 2), tail @ ..] => (code - 1, tail),
            [byte @ 2..=u8::MAX, tail @ ..] => (*byte, tail),
            _ => return None,
        };
        original.push(byte);
        rest = tail;
    }
}

/// Returns the start of the member for `key`. The members of all lower keys precede it.
fn member_prefix(key: &[u8]) -> Vec<u8> {
    let mut prefix = Vec::with_capacity(2 * key.len() + 1);
    write_terminated(key, &mut prefix);
    prefix
}

/// Returns the member that starts with `prefix`.
fn find(set: &mut SortedSet<'_, '_>, prefix: &[u8]) -> Result<Option<Vec<u8>>> {
    let (rank, mut found) = (set.count_before_unscored(prefix)?, None);
    set.for_each(rank..rank + 1, Direction::Forward, |member, _| -> Result<()> {
        found = member.starts_with(prefix).then(|| member.to_vec());
        Ok(())
    })?;
    Ok(found)
}

/// Why a visit of members has ended early.
enum Stop {
    PageFull,
    Failed(Halt),
}

impl From<Halt> for Stop {
    fn from(error: Halt) -> Self {
        Self::Failed(error)
    }
}

fn page(set: &mut SortedSet<'_, '_>, ranks: Range<u64>, from: End, count: u64) -> Result<Output> {
    let (mut strings, mut bytes) = (Vec::new(), 0);
    let visited =
        set.for_each(window(ranks.clone(), from.into(), 0, count), from.into(), |member, _| {
            // A client may have added any member to the sorted set.
            let (key, value) = read_terminated(member).ok_or(Halt::Error(Error::WrongType))?;
            strings.extend([key, value.to_vec()]);
            bytes += member.len();
            if bytes > PAGE_BYTES_MAX { Err(Stop::PageFull) } else { Ok(()) }
        });
    if let Err(Stop::Failed(error)) = visited {
        return Err(error);
    }
    let has_more = (strings.len() as u64 / 2) < span(&ranks);
    Ok((strings, u64::from(has_more)).into())
}

impl TableRead {
    pub(super) fn run(&self, set: &mut SortedSet<'_, '_>, args: Args<'_>) -> Result<Output> {
        let [key, rest @ ..] = args else { return Err(MALFORMED) };
        let prefix = member_prefix(key);
        Ok(match *self {
            Self::Get => find(set, &prefix)?.map(|mut it| it.split_off(prefix.len())).into(),
            Self::Contains => find(set, &prefix)?.is_some().into(),
            Self::Range(from, count) => {
                let start = if key.is_empty() { 0 } else { set.count_before_unscored(&prefix)? };
                let end = match rest {
                    [] => set.len(),
                    [end, ..] => set.count_before_unscored(&member_prefix(end))?,
                };
                page(set, start..end.max(start), from, count)?
            }
        })
    }
}

impl TableWrite {
    pub(super) fn run(&self, set: &mut SortedSet<'_, '_>, args: Args<'_>) -> Result<Output> {
        let mut member = member_prefix(args.first().ok_or(MALFORMED)?);
        let old = find(set, &member)?;
        if *self == Self::Set {
            let [_, value] = exactly(args)?;
            member.extend_from_slice(value);
            set.insert(&member, 0.0)?;
        }
        if let Some(old) = old.as_ref().filter(|old| *self == Self::Delete || **old != member) {
            set.remove(old)?;
        }
        Ok(if *self == Self::Set { ().into() } else { old.is_some().into() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminated_strings_keep_their_order() {
        let mut rng = fastrand::Rng::with_seed(1);
        let mut word =
            || -> Vec<u8> { (0..rng.u8(..4)).map(|_| [0, 1, 2, 255][rng.usize(..4)]).collect() };
        for _ in 0..10_000 {
            let entries = [(word(), word()), (word(), word())];
            let [a, b] = entries.each_ref().map(|(key, value)| {
                let member = [&member_prefix(key)[..], value].concat();
                assert_eq!(read_terminated(&member), Some((key.clone(), &value[..])));
                member
            });
            assert_eq!(a.cmp(&b), entries[0].cmp(&entries[1]));
        }
        for malformed in [&[][..], &[2], &[1], &[1, 0], &[1, 3, 0]] {
            assert_eq!(read_terminated(malformed), None);
        }
    }
}
