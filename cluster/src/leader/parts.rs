//! The records of a large batch, or a long reply, in parts that each take one event loop iteration to handle.

use rkyv::{Archive, Deserialize, Serialize};

use super::message::Records;
use crate::model::Version;
use crate::model::archive::{List, Nested, Packed, Unaligned, packed};
use crate::model::mutation::{Mutation, encode_root};
use crate::model::token::Token;

/// Describes the parts of a batch or reply. Records have distinct keys, and the versions with which they are packed mean nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Parts {
    /// A random number that identifies their contents.
    #[rkyv(with = Unaligned)]
    pub id: u64,
    /// Their number.
    #[rkyv(with = Unaligned)]
    pub count: u16,
    /// The size of the largest, in bytes.
    #[rkyv(with = Unaligned)]
    pub largest_bytes: usize,
    /// The version of all their records. The other records of the batch are older.
    pub version: Version,
}
packed!(Parts where |it| (1..=Self::COUNT_MAX).contains(&it.count));

impl Parts {
    /// A replica numbers the parts of several batches together.
    pub const COUNT_MAX: u16 = u16::MAX / 2;
}

/// A part in the write-ahead log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct StoredPart<'a> {
    /// See [`Parts::id`].
    #[rkyv(with = Unaligned)]
    pub id: u64,
    /// Its position among the parts.
    #[rkyv(with = Unaligned)]
    pub index: u16,
    /// Its packed records, or its share of a reply.
    #[rkyv(with = Nested)]
    pub bytes: &'a [u8],
}
packed!(StoredPart<'a>);

/// A part in memory. It is empty if it was applied before a restart.
#[derive(Debug, Default)]
pub(super) struct Part {
    /// Its number in the write-ahead log, or 0 if it is not there.
    pub(super) number: u16,
    pub(super) bytes: Vec<u8>,
    pub(super) tokens: Vec<Token>,
}

impl Part {
    pub(super) fn records(&self, version: Version) -> impl Iterator<Item = (Token, Mutation<'_>)> {
        let records = List::<Mutation<'_>>::new(&self.bytes).iter();
        self.tokens.iter().copied().zip(records.map(move |it| Mutation { version, ..it }))
    }

    /// Returns the packed records, after giving them `version` in place.
    pub(super) fn stamp(&mut self, version: Version) -> Records<'_> {
        let mut rest = &self.bytes[..];
        let mut roots = Vec::with_capacity(self.tokens.len());
        while let Some(record) = Mutation::unpack(&mut rest) {
            roots.push((
                self.bytes.len() - rest.len(),
                encode_root(&Mutation { version, ..record }),
            ));
        }
        for (end, root) in roots {
            self.bytes[end - root.len()..end].copy_from_slice(&root);
        }
        List::new(&self.bytes)
    }
}

/// The first parts of a batch, or all of them.
#[derive(Debug, Default)]
pub struct PartList {
    pub(super) id: u64,
    pub(super) version: Version,
    pub(super) parts: Vec<Part>,
    /// The state of their [admission](super::slots::Store::admit_growth).
    pub(super) growth: i64,
    /// True once the batch is known to be committed (L3).
    pub(super) is_committed: bool,
    pub(super) applied_count: usize,
}

impl PartList {
    pub(super) fn describe(&self) -> Parts {
        let largest_bytes = self.parts.iter().map(|it| it.bytes.len()).max().unwrap_or(0);
        Parts { id: self.id, count: self.count(), largest_bytes, version: self.version }
    }

    pub(super) fn count(&self) -> u16 {
        self.parts.len().try_into().expect("the number of parts is bounded")
    }

    pub(super) fn bytes(&self) -> usize {
        self.parts.iter().map(|it| it.bytes.len()).sum()
    }

    /// Returns their numbers in the write-ahead log.
    pub(super) fn numbers(&self) -> impl Iterator<Item = u16> {
        self.parts.iter().map(|it| it.number).filter(|it| *it > 0)
    }
}
