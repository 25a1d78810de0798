//! A *delta* turns one version of a value, its *base*, into a later one.
//!
//! ```text
//!   delta | version of the base, 10 | body |
//! ```
//!
//! The body consists of the [edits] that a command has recorded. Release 0.4.0 compared the values instead,
//! and wrote this format, which is still read:
//!
//! ```text
//!   body  | new length | range | range | ... |
//!   range | unchanged bytes before it | length and kind | operand |
//! ```
//!
//! Numbers are in LEB128. The base is first truncated, or padded with zeros, to the new length. Each
//! range is then overwritten:
//!
//! | kind | operand | the new bytes |
//! |---|---|---|
//! | 0 | bytes | the operand |
//! | 1 | offset | those at that offset of the base |
//! | 2 | offset, addend | the same, with a number added to each 16-bit word |

use super::edits::{self, Edits};
use super::{NodeId, Timestamp, Version};

/// A shorter value is not worth a delta.
pub const VALUE_BYTES_MIN: usize = 256;
/// In the format of release 0.4.0, bytes move only within values up to this size.
pub const MOVABLE_BYTES_MAX: usize = 16 << 10;
/// The size of the version that precedes the body.
pub const VERSION_BYTES: usize = 10;

const LITERAL: usize = 0;
const MOVE: usize = 1;
const MOVE_AND_ADD: usize = 2;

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

/// Replaces `out` with the delta that consists of `edits`, which must have a base.
#[inline]
pub fn encode(base: Version, edits: &Edits, out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(&encode_version(base));
    out.extend_from_slice(edits.body());
}

/// Turns the base in `value` into the new value. The caller checks the [`base_version`]. Takes time
/// linear in the growth, and in the value for each operation.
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

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;

    #[test]
    fn format_of_the_previous_release_is_read() {
        let body = [
            &[12][..],
            &[1, 2 << 2, b'X', b'Y'],
            &[0, 2 << 2 | 1, 0],
            &[1, 2 << 2 | 2, 2, 1],
            &[3, 1 << 2, b'!'],
        ]
        .concat();
        let mut value = b"abcdef".to_vec();
        apply_body(&body, &mut value, 12).unwrap();
        assert_eq!(value, b"aXYabfdd\0\0\0!");
        assert_eq!(apply_body(&body, &mut value, 11), None);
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
