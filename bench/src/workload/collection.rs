//! Collections that `--load` fills and that custom commands refer to.
//!
//! The keys, their sizes and their members depend only on the definition of the collection. A later
//! run therefore finds the members that an earlier one loaded.

use std::fmt;
use std::io::Write as _;
use std::str::FromStr;

use gridkv_core::resp::encode_command;

use super::values::{ValueId, ValuePool};
use super::{Sizes, stream_rng};

/// The maximum size of one collection, which is loaded by a single request.
const BYTES_MAX: usize = 1 << 30;
const KEY_COUNT_MAX: u64 = 1 << 40;

/// The approximate size of an element in a request, beyond its own bytes.
const ELEMENT_OVERHEAD_BYTES: usize = 24;

/// Maximum number of elements that one command adds.
const BATCH_LEN: u64 = 128;

/// A prime above [`KEY_COUNT_MAX`], so that multiplying by it permutes the keys.
const SCATTER_FACTOR: u128 = (1 << 61) - 1;

const SYNTAX_HINT: &str = "expected hash, list, set, zset or stream, followed by keys=COUNT, \
    elements=SIZES or bytes=SIZES, such as 'hash keys=1000 elements=20'";

/// The data type of a [`Collection`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the variants are the data types of Redis")]
pub enum CollectionType {
    Hash,
    List,
    Set,
    SortedSet,
    Stream,
}

impl CollectionType {
    const ALL: [Self; 5] = [Self::Hash, Self::List, Self::Set, Self::SortedSet, Self::Stream];

    /// Returns the name that `TYPE` reports, which is also that of the placeholder.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Hash => "hash",
            Self::List => "list",
            Self::Set => "set",
            Self::SortedSet => "zset",
            Self::Stream => "stream",
        }
    }

    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.name() == name)
    }

    /// Returns true if the elements have names.
    pub(super) const fn has_members(self) -> bool {
        !matches!(self, Self::List | Self::Stream)
    }
}

/// The keys of one data type, written as `hash keys=1000 elements=20 bytes=64`.
#[derive(Clone, Debug, PartialEq)]
pub struct Collection {
    /// The data type.
    pub kind: CollectionType,
    /// Number of keys. Default: 1,000.
    pub key_count: u64,
    /// The distribution of the number of elements per key. Default: 10.
    pub element_counts: Sizes,
    /// The distribution of the size of an element, or of the value of a field. Default: 16.
    pub element_sizes: Sizes,
}

impl Collection {
    /// Estimates the size of all elements in bytes.
    pub(super) fn payload_bytes(&self) -> f64 {
        self.key_count as f64 * self.element_counts.mean() * self.element_sizes.mean()
    }

    /// Estimates the size of the largest request that loads a key.
    pub(crate) fn request_bytes_max(&self) -> usize {
        let element_bytes = self.element_sizes.mean() as usize;
        self.element_counts
            .max()
            .saturating_mul(element_bytes.saturating_add(ELEMENT_OVERHEAD_BYTES))
    }

    pub(super) fn write_key(&self, key: u64, out: &mut Vec<u8>) {
        out.extend_from_slice(self.kind.name().as_bytes());
        out.extend_from_slice(b":key:");
        out.extend_from_slice(itoa::Buffer::new().format(key).as_bytes());
    }

    /// Returns the number of elements of a key. Weighted counts occur in their exact proportions,
    /// because a random choice could omit the one large key among a few.
    pub(super) fn element_count(&self, key: u64) -> u64 {
        let count = if let Sizes::Weighted(parts) = &self.element_counts {
            let rank = u128::from(key) * SCATTER_FACTOR % u128::from(self.key_count);
            Sizes::weighted_at(parts, (rank as f64 + 0.5) / self.key_count as f64)
        } else {
            self.element_counts.draw(&mut stream_rng(self.kind as u64, key))
        };
        count as u64
    }

    /// Appends the name of a field, or a member, which is its number padded to the element size.
    pub(super) fn write_member(&self, key: u64, element: u64, out: &mut Vec<u8>) {
        if self.kind == CollectionType::Hash {
            return write!(out, "field:{element}").expect("a vector accepts all writes");
        }
        let mut digits = itoa::Buffer::new();
        let digits = digits.format(element).as_bytes();
        let size = self.element_sizes.draw(&mut stream_rng(key, element));
        out.resize(out.len() + size.saturating_sub(digits.len()), b'm');
        out.extend_from_slice(digits);
    }

    pub(super) fn value_id(&self, seed: u64) -> ValueId {
        // Sizes are bounded far below 4 GiB, so the cast is lossless.
        ValueId { seed, len: self.element_sizes.draw(&mut stream_rng(seed, 0)) as u32 }
    }

    /// Appends the commands that replace a key with its elements, and returns their number. The
    /// score of a member of a sorted set is its number.
    pub(super) fn encode_load(&self, key: u64, values: &mut ValuePool, out: &mut Vec<u8>) -> usize {
        let mut name = Vec::new();
        self.write_key(key, &mut name);
        encode_command(out, &[b"DEL", &name]);
        let (command, batch_len): (&[u8], _) = match self.kind {
            CollectionType::Hash => (b"HSET", BATCH_LEN),
            CollectionType::List => (b"RPUSH", BATCH_LEN),
            CollectionType::Set => (b"SADD", BATCH_LEN),
            CollectionType::SortedSet => (b"ZADD", BATCH_LEN),
            CollectionType::Stream => (b"XADD", 1),
        };
        let (count, mut command_count) = (self.element_count(key), 1);
        for first in (0..count).step_by(batch_len as usize) {
            let elements = first..count.min(first + batch_len);
            let elements: Vec<_> = elements.flat_map(|it| self.element(key, it, values)).collect();
            let arguments = [command, &name].into_iter().chain(elements.iter().map(Vec::as_slice));
            encode_command(out, &arguments.collect::<Vec<_>>());
            command_count += 1;
        }
        command_count
    }

    /// Returns the arguments that add one element.
    fn element(&self, key: u64, element: u64, values: &mut ValuePool) -> Vec<Vec<u8>> {
        let member = || {
            let mut name = Vec::new();
            self.write_member(key, element, &mut name);
            name
        };
        let mut value = || values.bytes(self.value_id(stream_rng(key, element).u64(..))).to_vec();
        match self.kind {
            CollectionType::Hash => vec![member(), value()],
            CollectionType::List => vec![value()],
            CollectionType::Set => vec![member()],
            CollectionType::SortedSet => vec![element.to_string().into(), member()],
            CollectionType::Stream => vec![b"*".into(), b"data".into(), value()],
        }
    }
}

impl FromStr for Collection {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut words = text.split_ascii_whitespace();
        let mut collection = Self {
            kind: words.next().and_then(CollectionType::from_name).ok_or(SYNTAX_HINT)?,
            key_count: 1000,
            element_counts: Sizes::Fixed(10),
            element_sizes: Sizes::Fixed(16),
        };
        for word in words {
            match word.split_once('=').ok_or(SYNTAX_HINT)? {
                ("keys", count) => collection.key_count = count.parse().map_err(|_| SYNTAX_HINT)?,
                ("elements", sizes) => collection.element_counts = sizes.parse()?,
                ("bytes", sizes) => collection.element_sizes = sizes.parse()?,
                _ => return Err(SYNTAX_HINT.to_owned()),
            }
        }
        if !(1..=KEY_COUNT_MAX).contains(&collection.key_count) {
            return Err(format!("the number of keys must be from 1 to {KEY_COUNT_MAX}"));
        }
        if collection.element_counts.min() == 0 {
            return Err("a collection has at least one element".to_owned());
        }
        if collection.request_bytes_max() > BYTES_MAX {
            return Err("the elements of one key must not exceed 1 GiB".to_owned());
        }
        Ok(collection)
    }
}

impl fmt::Display for Collection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { kind, key_count, element_counts, element_sizes } = self;
        let kind = kind.name();
        write!(f, "{kind} keys={key_count} elements={element_counts} bytes={element_sizes}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weighted_element_counts_are_exact() {
        for key_count in 2..50 {
            let text = format!("zset keys={key_count} elements=5:{},5000:1", key_count - 1);
            let collection: Collection = text.parse().unwrap();
            let large = (0..key_count).filter(|it| collection.element_count(*it) == 5000);
            assert_eq!(large.count(), 1, "{text}");
        }
    }

    #[test]
    fn invalid_definitions_are_rejected() {
        for text in
            ["", "tree", "set keys=0", "set elements=0-5", "set x=1", "set elements=99999999"]
        {
            assert!(text.parse::<Collection>().is_err(), "{text}");
        }
    }
}
