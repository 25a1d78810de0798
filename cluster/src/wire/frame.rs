//! Frames: the unit of transmission on a connection between nodes.
//!
//! ```text
//!  0      4        5      6      8      12     16     24        32      48
//!  | GKVF | format | kind | zero | body | zero | wall | counter | check | body ... |
//! ```
//!
//! Integers are little-endian. `body` is the body length in bytes. `wall` is the
//! sender's clock in milliseconds since the Unix epoch. `counter` numbers the frames of one
//! direction from 0. Each frame is zero-padded to a multiple of 16 bytes.
//!
//! `check` covers the preceding header fields and the body. On a connection without keys it is
//! xxh3-128. With keys it is the first 16 bytes of keyed BLAKE3, so frames cannot be forged,
//! modified, replayed, dropped or reordered.
//!
//! A frame is valid if its check matches and its counter is the next in sequence. An invalid frame
//! closes the connection, because the start of the following frame is unknown.
//!
//! A [`FrameReader`] collects bytes in a buffer that is aligned for rkyv archives, so bodies are
//! read in place.

use rkyv::util::AlignedVec;
use xxhash_rust::xxh3::Xxh3;

use super::{field, put};

/// Length of the header, in bytes.
pub const HEADER_BYTES: usize = 48;
/// Maximum body length in bytes: enough for the largest value and its key.
pub const BODY_BYTES_MAX: usize = 513 << 20;
/// Maximum body length in bytes before the sender has authenticated.
pub const PRE_AUTH_BODY_BYTES_MAX: usize = 4 << 10;

const MAGIC: [u8; 4] = *b"GKVF";
const FORMAT: u8 = 1;
const FORMAT_OFFSET: usize = 4;
const KIND_OFFSET: usize = 5;
const BODY_LEN_OFFSET: usize = 8;
const WALL_OFFSET: usize = 16;
const COUNTER_OFFSET: usize = 24;
const CHECK_OFFSET: usize = 32;
const CHECK_BYTES: usize = 16;
/// Alignment of frames, and therefore of their bodies.
const ALIGNMENT: usize = 16;
/// Maximum buffer capacity that an idle reader retains. A reader also frees a buffer that has been
/// mostly unused for a while.
const IDLE_BYTES_MAX: usize = 1 << 20;
/// A buffer up to this capacity is always retained.
const IDLE_BYTES_MIN: usize = 64 << 10;

const _: () = assert!(CHECK_OFFSET + CHECK_BYTES == HEADER_BYTES);
const _: () = assert!(HEADER_BYTES.is_multiple_of(ALIGNMENT));

/// The kind of a frame's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    /// A part of the handshake.
    Handshake = 1,
    /// Replication messages between coordinators and replicas.
    Messages = 2,
    /// A topology consensus request.
    Consensus = 3,
    /// A full exchange of membership state.
    Exchange = 4,
    /// A [remote call](super::call).
    Call = 5,
    /// Pub/sub messages and subscription updates.
    PubSub = 6,
    /// The reply to a topology consensus request.
    ConsensusReply = 7,
    /// The reply to a remote call.
    CallReply = 8,
}

/// The integrity check applied to the frames of one direction.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Integrity {
    /// A checksum, which detects accidental corruption.
    #[default]
    Checksum,
    /// A MAC keyed with a secret that both ends share, which also detects forgery.
    Mac([u8; 32]),
}

impl std::fmt::Debug for Integrity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Checksum => "Checksum",
            Self::Mac(_) => "Mac(..)",
        })
    }
}

impl Integrity {
    fn compute(&self, header: &[u8], body: &[u8]) -> [u8; CHECK_BYTES] {
        match self {
            Self::Checksum => {
                let mut hash = Xxh3::new();
                hash.update(header);
                hash.update(body);
                hash.digest128().to_le_bytes()
            }
            Self::Mac(key) => {
                let mut hash = blake3::Hasher::new_keyed(key);
                hash.update(header);
                hash.update(body);
                *hash.finalize().as_bytes().first_chunk().expect("the hash is longer than a check")
            }
        }
    }
}

/// A framing error. It closes the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The bytes do not start with a valid frame header.
    #[error("invalid frame header")]
    InvalidHeader,
    /// The declared body length exceeds the limit.
    #[error("frame of {bytes} bytes exceeds the limit of {max} bytes")]
    TooLong {
        /// The declared length.
        bytes: usize,
        /// The maximum body length.
        max: usize,
    },
    /// The checksum or MAC does not match.
    #[error("frame failed its integrity check")]
    Corrupt,
    /// The frame counter is not the next in sequence.
    #[error("frame is out of sequence: a frame was repeated or dropped")]
    OutOfOrder,
}

/// A received frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The kind of the body.
    pub kind: Kind,
    /// The sender's clock, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The body, aligned for rkyv archives.
    pub body: &'a [u8],
}

/// Reserves space in `out` for a frame header. Everything appended afterwards is the body. Returns
/// the frame's offset, to be passed to [`FrameWriter::finish`].
pub fn begin(out: &mut Vec<u8>) -> usize {
    let start = out.len();
    out.resize(start + HEADER_BYTES, 0);
    start
}

/// Writes the frames of one direction.
#[derive(Debug, Default)]
pub struct FrameWriter {
    integrity: Integrity,
    counter: u64,
}

impl FrameWriter {
    /// Sets the integrity check for subsequent frames.
    pub fn set_integrity(&mut self, integrity: Integrity) {
        self.integrity = integrity;
    }

    /// Appends a frame to `out`.
    ///
    /// # Panics
    ///
    /// Panics if the body exceeds [`BODY_BYTES_MAX`].
    pub fn write(&mut self, kind: Kind, wall_ms: u64, body: &[u8], out: &mut Vec<u8>) {
        let start = begin(out);
        out.extend_from_slice(body);
        self.finish(kind, wall_ms, start, out);
    }

    /// Completes the frame at the offset `start` returned by [`begin`]. The bytes appended since
    /// then are its body.
    ///
    /// # Panics
    ///
    /// Panics under the same conditions as [`FrameWriter::write`].
    pub fn finish(&mut self, kind: Kind, wall_ms: u64, start: usize, out: &mut Vec<u8>) {
        let (header, body) = out[start..].split_at_mut(HEADER_BYTES);
        assert!(body.len() <= BODY_BYTES_MAX);
        put(header, 0, MAGIC);
        header[FORMAT_OFFSET] = FORMAT;
        header[KIND_OFFSET] = kind as u8;
        let len = u32::try_from(body.len()).expect("the body length fits 32 bits");
        put(header, BODY_LEN_OFFSET, len.to_le_bytes());
        put(header, WALL_OFFSET, wall_ms.to_le_bytes());
        put(header, COUNTER_OFFSET, self.counter.to_le_bytes());
        let check = self.integrity.compute(&header[..CHECK_OFFSET], body);
        put(header, CHECK_OFFSET, check);
        self.counter += 1;
        out.resize(start + padded(out.len() - start), 0);
    }
}

/// Reassembles the frames of one direction from received bytes.
#[derive(Default)]
pub struct FrameReader {
    integrity: Integrity,
    counter: u64,
    is_authenticated: bool,
    buffer: AlignedVec,
    /// Offset of the first unread frame.
    start: usize,
    /// Recent peak of the buffered bytes.
    peak_bytes: usize,
}

impl FrameReader {
    /// Sets the integrity check for subsequent frames and lifts the pre-authentication size limit.
    /// Called once the sender has authenticated.
    pub fn set_authenticated(&mut self, integrity: Integrity) {
        self.integrity = integrity;
        self.is_authenticated = true;
    }

    /// Appends received bytes. The buffer never holds more than the declared frame plus the bytes
    /// received with it.
    pub fn push(&mut self, bytes: &[u8]) {
        if self.start > 0 {
            let rest = self.buffer.len() - self.start;
            self.buffer.as_mut_slice().copy_within(self.start.., 0);
            self.buffer.resize(rest, 0);
            self.start = 0;
        }
        if self.buffer.is_empty() {
            // The peak decays, so that a buffer that grew for one burst is eventually freed.
            self.peak_bytes -= self.peak_bytes / 16;
            let is_oversized = self.buffer.capacity() > IDLE_BYTES_MIN.max(self.peak_bytes * 4);
            if is_oversized || self.buffer.capacity() > IDLE_BYTES_MAX {
                self.buffer = AlignedVec::new();
            }
        }
        self.buffer.extend_from_slice(bytes);
        self.peak_bytes = self.peak_bytes.max(self.buffer.len());
    }

    /// Returns true if some received bytes have not been returned as a frame.
    pub fn has_unread(&self) -> bool {
        self.start < self.buffer.len()
    }

    /// Returns the buffer capacity in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.buffer.capacity()
    }

    /// Returns the next frame, or `None` if it has not been fully received.
    ///
    /// # Errors
    ///
    /// Returns a [`FrameError`], after which the connection is unusable.
    pub fn next_frame(&mut self) -> Result<Option<Frame<'_>>, FrameError> {
        let rest = &self.buffer[self.start..];
        let Some(header) = rest.get(..HEADER_BYTES) else {
            let is_prefix = MAGIC.starts_with(&rest[..rest.len().min(MAGIC.len())]);
            return if is_prefix { Ok(None) } else { Err(FrameError::InvalidHeader) };
        };
        if !header.starts_with(&MAGIC) || header[FORMAT_OFFSET] != FORMAT {
            return Err(FrameError::InvalidHeader);
        }
        let kind = decode_kind(header[KIND_OFFSET]).ok_or(FrameError::InvalidHeader)?;
        let bytes = u32::from_le_bytes(field(header, BODY_LEN_OFFSET)) as usize;
        let max = if self.is_authenticated { BODY_BYTES_MAX } else { PRE_AUTH_BODY_BYTES_MAX };
        if bytes > max {
            return Err(FrameError::TooLong { bytes, max });
        }
        let wall_ms = u64::from_le_bytes(field(header, WALL_OFFSET));
        let end = HEADER_BYTES + bytes;
        if rest.len() < padded(end) {
            return Ok(None);
        }
        if u64::from_le_bytes(field(header, COUNTER_OFFSET)) != self.counter {
            return Err(FrameError::OutOfOrder);
        }
        let (fields, check) = header.split_at(CHECK_OFFSET);
        if self.integrity.compute(fields, &rest[HEADER_BYTES..end]) != *check {
            return Err(FrameError::Corrupt);
        }
        self.counter += 1;
        let body = self.start + HEADER_BYTES..self.start + end;
        self.start += padded(end);
        assert!(self.start.is_multiple_of(ALIGNMENT));
        Ok(Some(Frame { kind, wall_ms, body: &self.buffer[body] }))
    }
}

/// Returns the length of a frame including its padding.
const fn padded(len: usize) -> usize {
    len.next_multiple_of(ALIGNMENT)
}

const fn decode_kind(byte: u8) -> Option<Kind> {
    Some(match byte {
        1 => Kind::Handshake,
        2 => Kind::Messages,
        3 => Kind::Consensus,
        4 => Kind::Exchange,
        5 => Kind::Call,
        6 => Kind::PubSub,
        7 => Kind::ConsensusReply,
        8 => Kind::CallReply,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: Integrity = Integrity::Mac([7; 32]);

    fn frames(integrity: Integrity, bodies: &[Vec<u8>]) -> Vec<u8> {
        let (mut writer, mut out) = (FrameWriter::default(), Vec::new());
        writer.set_integrity(integrity);
        for body in bodies {
            writer.write(Kind::Messages, 77, body, &mut out);
        }
        out
    }

    fn reader(integrity: Integrity) -> FrameReader {
        let mut reader = FrameReader::default();
        reader.set_authenticated(integrity);
        reader
    }

    proptest! {
        #[test]
        fn frames_round_trip_under_any_split(
            lens in proptest::collection::vec(0_usize..40, 1..8),
            cut in 1_usize..200,
            has_key: bool,
        ) {
            let integrity = if has_key { KEY } else { Integrity::Checksum };
            let bodies: Vec<Vec<u8>> = (0_u8..).zip(&lens).map(|(it, len)| vec![it; len * 7]).collect();
            let bytes = frames(integrity, &bodies);
            let (mut reader, mut found) = (reader(integrity), Vec::new());
            for piece in bytes.chunks(cut) {
                reader.push(piece);
                while let Some(frame) = reader.next_frame().unwrap() {
                    prop_assert_eq!(frame.body.as_ptr().align_offset(16), 0);
                    prop_assert_eq!(frame.wall_ms, 77);
                    found.push(frame.body.to_vec());
                }
            }
            prop_assert_eq!(found, bodies);
        }

        #[test]
        fn arbitrary_bytes_are_refused_without_a_panic(bytes: Vec<u8>) {
            let mut reader = reader(KEY);
            reader.push(&bytes);
            prop_assert!(!matches!(reader.next_frame(), Ok(Some(_))));
        }

        #[test]
        fn flipped_bit_is_found(at: prop::sample::Index, bit in 0..8, has_key: bool) {
            let integrity = if has_key { KEY } else { Integrity::Checksum };
            let mut bytes = frames(integrity, &[vec![1; 64]]);
            let at = at.index(bytes.len());
            bytes[at] ^= 1_u8 << bit;
            let mut reader = reader(integrity);
            reader.push(&bytes);
            prop_assert!(!matches!(reader.next_frame(), Ok(Some(_))));
        }
    }

    #[test]
    fn repeated_skipped_or_unkeyed_frame_is_refused() {
        let bytes = frames(KEY, &[vec![1; 8], vec![2; 8]]);
        let half = bytes.len() / 2;
        let mut twice = reader(KEY);
        twice.push(&bytes[..half]);
        assert!(twice.next_frame().unwrap().is_some());
        twice.push(&bytes[..half]);
        assert_eq!(twice.next_frame(), Err(FrameError::OutOfOrder));
        let mut second = reader(KEY);
        second.push(&bytes[half..]);
        assert_eq!(second.next_frame(), Err(FrameError::OutOfOrder));
        for integrity in [Integrity::Mac([8; 32]), Integrity::Checksum] {
            let mut reader = reader(KEY);
            reader.push(&frames(integrity, &[vec![1; 8]]));
            assert_eq!(reader.next_frame(), Err(FrameError::Corrupt));
        }
    }

    #[test]
    fn unauthenticated_frame_size_is_limited() {
        let bytes = frames(Integrity::Checksum, &[vec![1; PRE_AUTH_BODY_BYTES_MAX + 8]]);
        let mut reader = FrameReader::default();
        reader.push(&bytes[..HEADER_BYTES]);
        let (bytes, max) = (PRE_AUTH_BODY_BYTES_MAX + 8, PRE_AUTH_BODY_BYTES_MAX);
        assert_eq!(reader.next_frame(), Err(FrameError::TooLong { bytes, max }));
        let mut text = FrameReader::default();
        text.push(b"GET ");
        assert_eq!(text.next_frame(), Err(FrameError::InvalidHeader));
    }
}
