//! A delta can carry the deltas of other records, its *attachments*. One record thus logs all changes of
//! a command in a collection.
//!
//! ```text
//!   delta with attachments  | version of the base, 10 | 0 | length, 2 | attachments | body |
//!   attachment              | shared, 1 | length, 1 | rest of the key | time, 2 | base, 4 | length, 2 | body |
//! ```
//!
//! Integers are little-endian. A [body](delta) never starts with 0, because no delta empties its value.
//! A key shares a prefix with that of the previous attachment. `time` and `base` are the low bits of the
//! timestamps of the new version and of its base. The new version is the latest one up to that of the
//! carrier that has these bits. An attachment changes neither the type nor the expiry of its record.

use gridkv_cluster::model::delta::{self, VERSION_BYTES};
use gridkv_cluster::model::token::hidden::PAGE_KEY_BYTES;
use gridkv_cluster::{NodeId, Timestamp, Version};
use smallvec::SmallVec;

/// The timestamps of a carrier and of its attachments differ by at most this much.
pub(crate) const TIME_SPAN_MAX: u64 = u16::MAX as u64;
pub(crate) const KEY_BYTES_MAX: usize = u8::MAX as usize;
/// Limits the body of one attachment, and the attachments that may precede it.
pub(crate) const BYTES_MAX: usize = 16 << 10;
const HEADER_BYTES: usize = VERSION_BYTES + 3;
/// The key of a page without its number.
const PAGE_PREFIX_BYTES: usize = PAGE_KEY_BYTES - 4;

/// Returns what an attachment keeps of the version of its base.
pub(crate) const fn abridged(base: Version) -> Version {
    Version { timestamp: Timestamp(base.timestamp.0 & u32::MAX as u64), node: NodeId(0) }
}

/// The change of one record.
#[derive(Clone, Copy)]
pub(crate) struct Change<'a> {
    /// The version of the base, which may be [`abridged`].
    pub(crate) base: Version,
    pub(crate) body: &'a [u8],
}

impl Change<'_> {
    /// Returns true if it applies to the record with this version.
    pub(crate) fn follows(&self, version: Version) -> bool {
        self.base == version || self.base == abridged(version)
    }

    /// Returns it as a delta without attachments.
    pub(crate) fn to_delta(self) -> Vec<u8> {
        [&delta::encode_version(self.base)[..], self.body].concat()
    }
}

/// Splits a logged delta into its own change and its attachments. Returns `None` if it is malformed.
pub(crate) fn split(delta: &[u8]) -> Option<(Change<'_>, &[u8])> {
    let (base, rest) = (delta::base_version(delta)?, &delta[VERSION_BYTES..]);
    let [0, low, high, rest @ ..] = rest else { return Some((Change { base, body: rest }, &[])) };
    let (attachments, body) = rest.split_at_checked(u16::from_le_bytes([*low, *high]).into())?;
    Some((Change { base, body }, attachments))
}

/// Reads the attachments of one delta.
pub(crate) struct Attachments<'a> {
    bytes: &'a [u8],
    carrier: Version,
    key: SmallVec<[u8; 32]>,
}

impl<'a> Attachments<'a> {
    /// Starts with a logged delta that has this version.
    pub(crate) fn of(delta: &'a [u8], carrier: Version) -> Self {
        let bytes = split(delta).map_or(&[][..], |it| it.1);
        Self { bytes, carrier, key: SmallVec::new() }
    }

    /// Returns the key, the new version and the change of the next attachment, unless it is malformed.
    pub(crate) fn next(&mut self) -> Option<(&[u8], Version, Change<'a>)> {
        let [shared, len] = self.take()?;
        self.key.truncate(shared.into());
        self.key.extend_from_slice(self.bytes.split_off(..usize::from(len))?);
        let age = (self.carrier.timestamp.0 as u16).wrapping_sub(u16::from_le_bytes(self.take()?));
        let timestamp = Timestamp(self.carrier.timestamp.0.checked_sub(age.into())?);
        let base = Timestamp(u32::from_le_bytes(self.take()?).into());
        let len = u16::from_le_bytes(self.take()?);
        let body = self.bytes.split_off(..usize::from(len))?;
        let change = Change { base: Version { timestamp: base, node: NodeId(0) }, body };
        Some((&self.key, Version { timestamp, ..self.carrier }, change))
    }

    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.bytes.split_off(..N)?.try_into().ok()
    }
}

/// Builds a delta, with or without attachments.
#[derive(Default)]
pub(crate) struct DeltaBuilder {
    /// Empty, or a header and attachments.
    bytes: Vec<u8>,
    /// The offsets of the last attachment and of its body.
    last: (usize, usize),
    /// The start of the key of the last attachment.
    prefix: Option<[u8; PAGE_PREFIX_BYTES]>,
}

impl DeltaBuilder {
    #[inline]
    pub(crate) const fn has_attachments(&self) -> bool {
        self.bytes.len() > HEADER_BYTES
    }

    /// Adds an attachment. Returns false if it does not fit.
    #[inline(always)]
    pub(crate) fn attach(
        &mut self,
        key: &[u8],
        (base, version): (Version, Version),
        body: &[u8],
    ) -> bool {
        let bytes = &mut self.bytes;
        if bytes.len() > BYTES_MAX || key.len() > KEY_BYTES_MAX || body.len() > BYTES_MAX {
            return false;
        }
        if bytes.is_empty() {
            bytes.extend_from_slice(&[0; HEADER_BYTES]);
        }
        let start = bytes.len();
        let times = u64::from(version.timestamp.0 as u16) | abridged(base).timestamp.0 << 16;
        let numbers = (times | (body.len() as u64) << 48).to_le_bytes();
        // The pages of one collection differ only in their numbers.
        match key.split_first_chunk() {
            Some((prefix, number @ [_, _, _, _])) if self.prefix.as_ref() == Some(prefix) => {
                let mut header = [0; 14];
                header[..2].copy_from_slice(&[PAGE_PREFIX_BYTES as u8, 4]);
                header[2..6].copy_from_slice(number);
                header[6..].copy_from_slice(&numbers);
                bytes.extend_from_slice(&header);
            }
            _ => {
                self.prefix = key.first_chunk().copied();
                bytes.extend_from_slice(&[0, key.len() as u8]);
                bytes.extend_from_slice(key);
                bytes.extend_from_slice(&numbers);
            }
        }
        self.last = (start, bytes.len());
        bytes.extend_from_slice(body);
        true
    }

    /// Completes the delta with the carrier's own change, and returns it. [`Self::clear`] must follow.
    #[inline]
    pub(crate) fn finish(&mut self, base: Version, body: &[u8]) -> &[u8] {
        if self.has_attachments() {
            let len =
                u16::try_from(self.bytes.len() - HEADER_BYTES).expect("the attachments are short");
            self.bytes[VERSION_BYTES + 1..HEADER_BYTES].copy_from_slice(&len.to_le_bytes());
        } else {
            self.bytes.resize(VERSION_BYTES, 0);
        }
        self.bytes[..VERSION_BYTES].copy_from_slice(&delta::encode_version(base));
        self.bytes.extend_from_slice(body);
        &self.bytes
    }

    /// Like [`Self::finish`], but makes the last attachment, whose base has this version, the carrier.
    pub(crate) fn promote_last(&mut self, base: Version) -> &[u8] {
        let body = self.bytes.split_off(self.last.1);
        self.bytes.truncate(self.last.0);
        self.finish(base, &body)
    }

    /// Starts the next delta.
    #[inline]
    pub(crate) fn clear(&mut self) {
        self.bytes.clear();
        self.prefix = None;
        self.bytes.shrink_to(8 * BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(timestamp: u64) -> Version {
        Version { timestamp: Timestamp(timestamp), node: NodeId(7) }
    }

    #[test]
    fn attachments_keep_their_format() {
        let (mut builder, base) = (DeltaBuilder::default(), version(0x1_0000_0005));
        let (first, second) = (version(0x1_0000_ffff), version(0x1_0001_0000));
        let keys = [b"the prefix of all pages:0001", b"the prefix of all pages:0002"];
        assert!(builder.attach(keys[0], (base, first), b"a"));
        assert!(!builder.attach(keys[0], (base, first), &[0; BYTES_MAX + 1]));
        assert!(builder.attach(keys[1], (base, second), b"bc"));
        let delta = builder.finish(base, b"own");
        let expected = b"\x05\0\0\0\x01\0\0\0\x07\0\0\x37\0\0\x1cthe prefix of all pages:0001\
                         \xff\xff\x05\0\0\0\x01\0a\x18\x040002\0\0\x05\0\0\0\x02\0bcown";
        assert_eq!(delta, expected);

        assert_eq!(split(delta).unwrap().0.body, b"own");
        let mut attachments = Attachments::of(delta, version(0x1_0001_0001));
        for expected in [(&keys[0][..], first, &b"a"[..]), (keys[1], second, b"bc")] {
            let (key, version, change) = attachments.next().unwrap();
            assert_eq!((key, version, change.body), expected);
            assert!(change.follows(base) && !change.follows(first));
        }
        assert!(attachments.next().is_none());
    }

    #[test]
    fn arbitrary_bytes_cause_no_panic() {
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let bytes: Vec<u8> = (0..rng.u8(..60)).map(|_| rng.u8(..) >> rng.u8(..8)).collect();
            let mut attachments = Attachments::of(&bytes, version(3));
            while attachments.next().is_some() {}
        }
    }
}
