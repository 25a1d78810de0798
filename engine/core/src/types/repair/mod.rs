//! Rebuilds a damaged collection from its readable pages, for `gridkv check --repair`.
//!
//! The second trees of hashes and sorted sets are derived again, and a member of a sorted set survives if either
//! tree has it. Orphans do not name their tree, so their entries are recognized by their form.

mod streams;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use gridkv_cluster::model::field_expiries::key_expiry;
use gridkv_cluster::model::token::hidden::OWNER;
use gridkv_cluster::{Timestamp, ValueType, WallTime};

use super::btree::Collection;
use super::btree::pager::Pager;
use super::btree::salvage::{self, Piece, Remains};
use super::hash::{Edit, large};
use super::reference::Reference;
use super::set::{decode_score, hash};
use super::sorted_set::from_ordered;
use super::string::CHUNK_BYTES;
use super::{Buffer, Set, SortedSet};
use crate::error::Result;
use crate::root::{Id, Kind, Owner, record_expiry};

/// A collection without any readable root is taken for the first of these kinds that explains its entries.
const INFERRED_KINDS: [Kind; 6] =
    [Kind::List, Kind::Set, Kind::Hash, Kind::SortedSet, Kind::String, Kind::Stream];
/// A description names at most this many gaps.
const NAMED_GAP_COUNT_MAX: usize = 100;

/// The root of a damaged key.
#[derive(Clone, Copy, Debug)]
pub enum Root<'a> {
    /// It is readable.
    Current(&'a [u8]),
    /// It is not, but an owner record names the key.
    Lost {
        /// The key of that record.
        owner_key: &'a [u8],
        /// The last readable value of the key, if any.
        earlier: Option<&'a [u8]>,
        /// What is left of the last value that was written in full.
        image: &'a [u8],
        /// The keys of the hidden records that were written with the lost one.
        written_with: &'a [Vec<u8>],
    },
}

/// The records that replace those of a damaged collection.
#[derive(Debug)]
pub struct Rebuilt {
    /// The new root, or `None` if nothing is left.
    pub root: Option<Vec<u8>>,
    /// The expiry of its record.
    pub expires_at: Option<WallTime>,
    /// The keys and values of the new pages and their owner.
    pub pages: Vec<(Vec<u8>, Vec<u8>)>,
    /// The prefixes of the keys of the old pages and their owner.
    pub obsolete: Vec<Vec<u8>>,
    /// What is missing, as a phrase for the operator. It is `None` if the content is complete.
    pub loss: Option<String>,
}

/// Returns the key of the collection that an owner record belongs to, or `None` for any other record.
pub fn owned_key<'v>(key: &[u8], value: &'v [u8]) -> Option<&'v [u8]> {
    Id::of_key(key).filter(|_| key[11] == OWNER)?;
    Owner::decode(value).map(|it| it.root_key)
}

/// Rebuilds the collection under `key`, whose root record has this timestamp and expiry. `read` returns the
/// value of a hidden record. Needs memory for about three copies of the collection, and O(n log n) time.
/// Returns `None` if the pages cannot be interpreted.
pub fn rebuild(
    key: &[u8],
    root: Root<'_>,
    (timestamp, expires_at): (Timestamp, Option<WallTime>),
    read: &mut dyn FnMut(&[u8]) -> Option<Vec<u8>>,
) -> Option<Rebuilt> {
    let pager = &mut Pager::default();
    let (kind, id, page_count, expires_at) = match root {
        Root::Current(root) => {
            pager.open(Some(root)).ok()?;
            (
                Some(Kind::of(root)?),
                pager.paging.id,
                pager.stored_page_count,
                key_expiry(ValueType::Collection, root, expires_at),
            )
        }
        Root::Lost { owner_key, earlier, image, written_with } => {
            let id = Id::of_key(owner_key)?;
            // The pages of a collection that has been replaced remain until they are swept.
            if Id::of_root(image) != Some(id)
                && !written_with.iter().any(|it| Id::of_key(it) == Some(id))
            {
                return None;
            }
            // The members of a set share a prefix in its root. Their hashes show whether that is intact.
            let has_prefix = matches!(Kind::of(image), Some(Kind::Set | Kind::SortedSet));
            let mut roots = earlier.into_iter().chain(has_prefix.then_some(image));
            let earlier = roots.find(|it| pager.open(Some(it)).is_ok() && pager.paging.id == id);
            pager.open(earlier).ok()?;
            (earlier.and_then(Kind::of), id, 0, expires_at)
        }
    };
    let is_current = matches!(root, Root::Current(_));
    // A root lacks the newest pages if one of its edits is lost.
    let owner_count = read(&id.owner_key()).and_then(|it| Some(Owner::decode(&it)?.page_count));
    let numbers = 0..owner_count.unwrap_or(0).max(page_count);
    let has_pages = !numbers.is_empty();
    let pages = numbers.filter_map(|number| Some((number, read(&id.page_key(number))?)));
    let remains = salvage::collect(pager, kind, is_current, pages.collect());
    let source = Source { remains: &remains, meta: salvage::meta(pager), is_current };
    let kind = kind.or_else(|| INFERRED_KINDS.into_iter().find(|kind| source.suggests(*kind)))?;
    let has_prefix = !is_current && matches!(kind, Kind::Set | Kind::SortedSet);
    if has_prefix && source.entries().all(|(_, key, _)| source.indexed_member(key).is_none()) {
        return None;
    }
    let mut outcome = Outcome::default();
    let fill = |to: &mut Collection<'_>| source.fill(to).map(|it| outcome = it);
    let (mut new_root, pages) = salvage::build(key, kind, (id, timestamp), fill).ok()?;
    Some(Rebuilt {
        expires_at: new_root.as_mut().and_then(|root| record_expiry(root, expires_at)),
        root: new_root,
        pages: pages.into_iter().map(|(key, value)| (key.to_vec(), value)).collect(),
        obsolete: id.key_prefixes().into_iter().filter(|_| has_pages).collect(),
        loss: source.describe(kind, salvage::entry_count(pager), outcome),
    })
}

/// The result of filling a collection.
#[derive(Default)]
struct Outcome {
    /// The number of elements, or of chunks of a string.
    kept_count: u64,
    /// Losses that the gaps of the first tree do not show.
    notes: Vec<String>,
}

/// The readable part of a collection.
struct Source<'a> {
    remains: &'a Remains,
    meta: &'a [u8],
    /// False if its root is lost.
    is_current: bool,
}

type Entry<'a> = (Option<usize>, &'a [u8], &'a [u8]);

impl<'a> Source<'a> {
    fn entries(&self) -> impl Iterator<Item = Entry<'a>> + use<'a> {
        self.remains.pieces.iter().filter_map(|piece| match piece {
            Piece::Entry { tree, key, value } => Some((*tree, &key[..], &value[..])),
            Piece::Gap(_) => None,
        })
    }

    /// Returns the member in a key of the member index, provided that it has the hash before it.
    fn indexed_member(&self, key: &[u8]) -> Option<Vec<u8>> {
        let (head, stored) = key.split_first_chunk()?;
        self.member(stored).filter(|member| hash(member) == *head)
    }

    fn member(&self, stored: &[u8]) -> Option<Vec<u8>> {
        Some(Reference::new(self.meta).ok()?.decode(stored, &mut Buffer::new()).ok()?.to_vec())
    }

    /// Returns the member and the score in an entry of either tree of a sorted set.
    fn scored_member(&self, (tree, key, value): Entry<'_>) -> Option<(Vec<u8>, f64)> {
        let found = match self.indexed_member(key).filter(|_| tree != Some(1)) {
            Some(member) => (member, decode_score(Kind::SortedSet, value).ok()?),
            None => {
                let (score, stored) =
                    key.split_first_chunk().filter(|_| tree != Some(0) && value.is_empty())?;
                (self.member(stored)?, from_ordered(u64::from_be_bytes(*score)))
            }
        };
        Some(found).filter(|(_, score)| !score.is_nan())
    }

    fn suggests(&self, kind: Kind) -> bool {
        let is_member = |key| self.indexed_member(key).is_some();
        match kind {
            _ if self.entries().next().is_none() => false,
            Kind::List => self.entries().all(|(_, key, _)| key.is_empty()),
            Kind::Set => self.entries().all(|(_, key, value)| value.is_empty() && is_member(key)),
            Kind::Hash => {
                self.entries().any(|(_, key, value)| large::recognize(key, value).is_some())
            }
            Kind::SortedSet => self.entries().any(|(_, key, _)| is_member(key)),
            Kind::String => self.entries().all(|entry| chunk(entry).is_some()),
            Kind::Stream => self.entries().any(|entry| streams::entry_id(entry).is_some()),
        }
    }

    fn fill(&self, to: &mut Collection<'_>) -> Result<Outcome> {
        match to.kind {
            Kind::List => {
                for (_, _, value) in self.entries().filter(|(_, key, _)| key.is_empty()) {
                    to.insert_at(0, to.len(0), value)?;
                }
            }
            Kind::Set => {
                for member in self.entries().filter_map(|(_, key, _)| self.indexed_member(key)) {
                    Set(to).insert(&member)?;
                }
            }
            Kind::SortedSet => {
                for (member, score) in self.entries().filter_map(|it| self.scored_member(it)) {
                    SortedSet(to).insert(&member, score)?;
                }
            }
            Kind::Hash => {
                for field in
                    self.entries().filter_map(|(_, key, value)| large::recognize(key, value))
                {
                    large::edit(to, &[Edit::Set(field)])?;
                }
            }
            Kind::String => return self.fill_string(to),
            Kind::Stream => return streams::fill(self, to),
        }
        Ok(Outcome { kept_count: to.len(0), notes: Vec::new() })
    }

    /// Puts zeros in place of the missing chunks.
    fn fill_string(&self, to: &mut Collection<'_>) -> Result<Outcome> {
        let chunks: BTreeMap<u32, &[u8]> = self.entries().filter_map(chunk).collect();
        let found_count = chunks.last_key_value().map_or(0, |(last, _)| u64::from(*last) + 1);
        let stored_len = self.meta.try_into().map_or(0, u64::from_be_bytes);
        let is_covered = stored_len.div_ceil(CHUNK_BYTES as u64) >= found_count;
        let len = if is_covered { stored_len } else { found_count * CHUNK_BYTES as u64 };
        let numbers = 0..u32::try_from(len.div_ceil(CHUNK_BYTES as u64)).unwrap_or(u32::MAX);
        let keys: Vec<_> = numbers.clone().map(u32::to_be_bytes).collect();
        let (zeros, mut outcome) = ([0; CHUNK_BYTES], Outcome::default());
        let content =
            |key: &[u8; 4]| chunks.get(&u32::from_be_bytes(*key)).copied().unwrap_or(&zeros);
        to.set_meta(&len.to_be_bytes());
        to.append_all(0, keys.iter().map(|key| (&key[..], content(key))))?;
        let missing: Vec<u64> =
            numbers.filter(|it| !chunks.contains_key(it)).map(u64::from).collect();
        for run in missing.chunk_by(|a, b| a + 1 == *b) {
            let [start, end] = [run[0], run[run.len() - 1] + 1].map(|it| it * CHUNK_BYTES as u64);
            outcome.notes.push(format!("bytes {start} to {} are now zeros", end.min(len) - 1));
        }
        outcome.kept_count = chunks.len() as u64;
        Ok(outcome)
    }

    fn describe(&self, kind: Kind, entry_count: u64, outcome: Outcome) -> Option<String> {
        let Outcome { kept_count, notes } = outcome;
        let (lost_count, mut phrases) = (entry_count.saturating_sub(kept_count), Vec::new());
        if !self.is_current {
            phrases.push(match kind {
                Kind::String => "its root, so its length may differ".to_owned(),
                Kind::List | Kind::Stream => format!(
                    "its root, with its last changes and up to 768 bytes at each end; {kept_count} elements remain"
                ),
                _ => format!("its root, with its last changes; {kept_count} elements remain"),
            });
        } else if lost_count > 0 && kind != Kind::String {
            phrases.push(format!(
                "{lost_count} of {entry_count} elements{}",
                self.describe_gaps(kind)
            ));
        }
        let Remains { orphan_count, lost_node_count, .. } = *self.remains;
        if kind == Kind::List && orphan_count + lost_node_count > 2 - usize::from(!self.is_current)
        {
            phrases.push(format!("the order of {orphan_count} runs of elements"));
        }
        phrases.extend(notes);
        (!phrases.is_empty()).then(|| format!("{}: {}", kind.name(), phrases.join("; ")))
    }

    /// Names the former indexes of the missing elements of a list, or their neighbors in a stream.
    fn describe_gaps(&self, kind: Kind) -> String {
        if !matches!(kind, Kind::List | Kind::Stream) || self.remains.orphan_count > 0 {
            return String::new();
        }
        let (mut rank, mut previous, mut places) = (0, None, Vec::new());
        for piece in &self.remains.pieces {
            match piece {
                Piece::Entry { tree, key, value } => {
                    (rank, previous) = (rank + 1, streams::entry_id((*tree, key, value)));
                }
                Piece::Gap(count) => {
                    places.push(match previous {
                        _ if kind == Kind::List => {
                            format!("at indexes {rank} to {}", (rank + count).saturating_sub(1))
                        }
                        Some(id) => format!("{count} after {}-{}", id.millis(), id.sequence()),
                        None => format!("the first {count}"),
                    });
                    rank += count;
                }
            }
        }
        let more = if places.len() > NAMED_GAP_COUNT_MAX { ", ..." } else { "" };
        places.truncate(NAMED_GAP_COUNT_MAX);
        format!(" ({}{more})", places.join(", "))
    }
}

/// Returns the number and the bytes of a chunk of a string.
fn chunk((_, key, value): Entry<'_>) -> Option<(u32, &[u8])> {
    (value.len() == CHUNK_BYTES).then_some((u32::from_be_bytes(key.try_into().ok()?), value))
}
