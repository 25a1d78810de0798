//! Length-prefixed frame bodies, used for all frame kinds except replication messages.
//!
//! ```text
//!   | len 4 | bytes ... | zero padding to a multiple of 8 |
//! ```
//!
//! Requests and replies start with a tag byte: [`REQUEST`] or [`REPLY`].

use super::frame::{self, FrameWriter, Kind};

/// Tag byte of a request.
pub const REQUEST: u8 = 0;
/// Tag byte of a reply.
pub const REPLY: u8 = 1;

const LEN_BYTES: usize = 4;

/// Reserves space in `out` for a frame header and the body length. Everything appended afterwards
/// is the body. Returns the frame's offset, to be passed to [`finish`].
pub fn begin(out: &mut Vec<u8>) -> usize {
    let start = frame::begin(out);
    out.extend_from_slice(&[0; LEN_BYTES]);
    start
}

/// Completes the frame at the offset `start` returned by [`begin`]. The bytes appended since then
/// are its body.
///
/// # Panics
///
/// Panics if the body exceeds [`frame::BODY_BYTES_MAX`].
pub fn finish(writer: &mut FrameWriter, kind: Kind, wall_ms: u64, start: usize, out: &mut Vec<u8>) {
    let body = start + frame::HEADER_BYTES;
    let len = u32::try_from(out.len() - body - LEN_BYTES).expect("a frame is below 4 GiB");
    out[body..body + LEN_BYTES].copy_from_slice(&len.to_le_bytes());
    out.resize(body + (out.len() - body).next_multiple_of(frame::BODY_UNIT_BYTES), 0);
    writer.finish(kind, wall_ms, start, out);
}

/// Appends a frame that contains `bytes` to `out`.
///
/// # Panics
///
/// Panics if the body exceeds [`frame::BODY_BYTES_MAX`].
pub fn write(writer: &mut FrameWriter, kind: Kind, wall_ms: u64, bytes: &[u8], out: &mut Vec<u8>) {
    let start = begin(out);
    out.extend_from_slice(bytes);
    finish(writer, kind, wall_ms, start, out);
}

/// Returns the payload of a body, or `None` if its length field is invalid.
#[must_use]
pub fn read(mut body: &[u8]) -> Option<&[u8]> {
    super::take_prefixed(&mut body)
}

/// Prefixes `bytes` with a request or reply tag.
#[must_use]
pub fn tagged(tag: u8, bytes: &[u8]) -> Vec<u8> {
    [&[tag], bytes].concat()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::frame::{FrameReader, HEADER_BYTES, Integrity};
    use super::*;

    proptest! {
        #[test]
        fn bodies_round_trip(
            bodies in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 0..50), 1..5),
        ) {
            let (mut writer, mut out) = (FrameWriter::default(), Vec::new());
            for body in &bodies {
                write(&mut writer, Kind::Command, 1, body, &mut out);
            }
            let mut reader = FrameReader::default();
            reader.set_authenticated(Integrity::Checksum);
            reader.push(&out);
            for body in &bodies {
                let frame = reader.next_frame().unwrap().expect("the frame is complete");
                prop_assert_eq!(read(frame.body), Some(&body[..]));
            }
        }

        #[test]
        fn length_beyond_body_is_rejected(bytes in proptest::collection::vec(any::<u8>(), 0..40)) {
            let len = read(&bytes).map(<[u8]>::len);
            prop_assert!(len.is_none_or(|len| len + LEN_BYTES <= bytes.len()));
        }
    }

    #[test]
    fn begin_reserves_header_and_length() {
        let mut out = vec![7; 16];
        assert_eq!(begin(&mut out), 16);
        assert_eq!(out.len(), 16 + HEADER_BYTES + LEN_BYTES);
    }
}
