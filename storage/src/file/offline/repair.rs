//! Copies a damaged directory into a new one, with replacements for the collections that are incomplete.
//!
//! The tables of contents show which record is the newest of each key, even if it is unreadable. Such a key is
//! reported, and never gets an earlier value.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use gridkv_cluster::model::mutation;
use gridkv_cluster::model::token::hidden::is_hidden;
use gridkv_cluster::{Mutation, Timestamp, ValueType, Version, WallTime};

use super::restore::{MergeSource, Opened, Retention, Sink, copy_live};
use super::writers::write_shards;
use super::{OfflineError, RestoreStats, RestoreTarget, RestoreWindow};
use crate::directory::Directory;
use crate::disk::{BLOCK_BYTES, DirectDisk, Disk, FileId, SyncMethod};
use crate::file::format::{
    Kind, RECORD_HEADER_BYTES, TocEntry, read_key, read_record, record_bytes_max,
};
use crate::file::index::{KeyId, RecordMeta};
use crate::file::recovery::inventory::read;
use crate::file::{Damage, FileStorage, RecoveryError};

/// Returns the value of a hidden record, unless it is missing or unreadable.
type ReadRecord<'a> = &'a mut dyn FnMut(&[u8]) -> Option<Vec<u8>>;

/// The knowledge of collections that a store lacks.
pub trait Collections: Sync {
    /// Returns the current time. A key that has expired is not lost.
    fn now(&self) -> WallTime;

    /// Returns true if the collection with this root needs no repair.
    fn is_intact(&self, root: &Mutation<'_>, read: ReadRecord<'_>) -> bool;

    /// If a hidden record is the owner of pages, returns the key of their root.
    fn owned_key<'r>(&self, record: &Mutation<'r>) -> Option<&'r [u8]>;

    /// Rebuilds a collection. Returns `None` if nothing of it can be used.
    fn rebuild(&self, damaged: &DamagedKey, read: ReadRecord<'_>) -> Option<Replacement>;
}

/// A key whose record is unreadable, or is the root of an incomplete collection.
#[derive(Clone, Debug, Default)]
pub struct DamagedKey {
    /// The stored key. It is empty if no readable record names it.
    pub key: Vec<u8>,
    /// The version of its newest record.
    pub version: Version,
    /// The expiry of that record.
    pub expires_at: Option<WallTime>,
    /// True if `root` is the value of that record.
    pub is_readable: bool,
    /// The newest readable root that the key has had.
    pub root: Option<Vec<u8>>,
    /// For an unreadable record, the key of the owner of its pages.
    pub owner_key: Option<Vec<u8>>,
    /// For an unreadable record, the unverified value of the key's newest image.
    pub image: Vec<u8>,
    /// For an unreadable record, the keys of the hidden values that were written with it.
    pub written_with: Vec<Vec<u8>>,
}

/// The records that take the place of a damaged collection.
#[derive(Debug, Default)]
pub struct Replacement {
    /// The keys, values and expiries of its new records.
    pub records: Vec<(Vec<u8>, Vec<u8>, Option<WallTime>)>,
    /// The prefixes of the hidden keys of its old records.
    pub obsolete: Vec<Vec<u8>>,
    /// What is missing from it, or `None` if it is complete.
    pub loss: Option<String>,
}

/// Data that a repaired directory lacks.
#[derive(Debug)]
pub enum Loss {
    /// A whole key.
    Key(Vec<u8>),
    /// A part of a collection, with its description.
    Part(Vec<u8>, String),
    /// A key whose name is unreadable too, by the shard, file and offset of its record.
    UnknownKey(u16, String, u32),
    /// An unknown number of writes of a shard. Their keys may be missing, or have earlier values.
    Writes(u16, Damage),
}

/// Fills a new directory with the readable records of a standalone node, and returns what is missing. It reads
/// all data twice, and holds the damaged collections of a shard in memory one at a time.
///
/// # Errors
///
/// [`OfflineError`]; the new directory is then unusable.
pub fn repair(
    from: &Directory,
    to: &Directory,
    method: SyncMethod,
    collections: &dyn Collections,
) -> Result<Vec<Loss>, OfflineError> {
    let source = MergeSource {
        shards: (0..from.shard_count()).map(|index| (from, index)).collect(),
        are_replicas: false,
        has_recovery_point: true,
        fetch: &|_| Ok(Retention::Kept),
    };
    let (cuts, shards) = (source.cuts(Timestamp(u64::MAX))?, &source.shards);
    let mut losses = Vec::new();
    write_shards(RestoreTarget { directory: to, method, now: collections.now() }, |writers| {
        let copy = |number: usize, opened| {
            writers.with_sink(|sink| {
                repair_shard(opened, shards[number].1, cuts[number], collections, sink)
            })
        };
        source.read_each(&cuts, copy, |found| losses.extend(found))?;
        Ok(RestoreStats::default())
    })?;
    Ok(losses)
}

fn repair_shard(
    (mut store, recovered): Opened<DirectDisk>,
    shard: u16,
    cut: Timestamp,
    collections: &dyn Collections,
    sink: Sink<'_>,
) -> Result<Vec<Loss>, OfflineError> {
    let unknown = recovered.damages.iter().filter(|it| it.loses_records());
    let mut losses: Vec<_> = unknown.map(|it| Loss::Writes(shard, it.clone())).collect();
    let (flushed, mut obsolete) = (store.unreclaimed_flushes(), BTreeSet::new());
    let mut prefixes = BTreeSet::<Vec<u8>>::new();
    let found = store.find_damaged(cut, collections).map_err(|source| store.open_error(source))?;
    for (meta, damaged) in found.into_values() {
        let DamagedKey { key, version, .. } = &damaged;
        if key.is_empty() {
            let file = store.log.disk.name(meta.location.file);
            losses.push(Loss::UnknownKey(shard, file, meta.location.offset));
        } else if flushed.tombstone(key, *version).is_none() {
            let replacement = collections.rebuild(&damaged, &mut |key| store.read_value(key));
            let Replacement { records, obsolete: pages, loss } = replacement.unwrap_or_default();
            for (key, value, expires_at) in &records {
                let record = Mutation::new(key, Some(value), *version).with_expiry(*expires_at);
                sink(&Mutation { value_type: ValueType::Collection, ..record })?;
            }
            let part = loss.map(|loss| Loss::Part(key.clone(), loss));
            losses.extend(if records.is_empty() { Some(Loss::Key(key.clone())) } else { part });
            prefixes.extend(pages);
            obsolete.insert(damaged.key);
        }
    }
    let includes = |record: &Mutation<'_>| {
        let before =
            prefixes.range::<[u8], _>((Bound::Unbounded, Bound::Included(record.key))).next_back();
        !obsolete.contains(record.key) && before.is_none_or(|it| !record.key.starts_with(it))
    };
    copy_live((store, recovered), RestoreWindow::up_to(cut), &includes, sink)?;
    Ok(losses)
}

/// The damaged keys of a shard, with their index entries.
type Found = BTreeMap<KeyId, (RecordMeta, DamagedKey)>;

impl<D: Disk> FileStorage<D> {
    fn find_damaged(
        &mut self,
        cut: Timestamp,
        collections: &dyn Collections,
    ) -> Result<Found, RecoveryError> {
        let (mut found, mut owners) = (Found::new(), Vec::new());
        for file in self.segment_files() {
            let (segment, bytes) = self.read_segment(file)?;
            let mut roots = Vec::new();
            self.visit_toc(file, &mut |store, entry| {
                let Some(key_id) = store.live_key_at(file, &entry) else { return };
                let Some(meta) = store.find_live(key_id, collections.now()) else { return };
                let stored =
                    bytes.get(entry.offset as usize..).and_then(|it| read_record(segment, it));
                let stored =
                    stored.filter(|it| it.header.kind == Kind::Value).map(|it| it.mutation);
                let dirty = store.dirty_record(key_id).map(|it| it.record().mutation(&it.key));
                match dirty.or(stored) {
                    None if meta.is_hidden => {}
                    None => _ = found.insert(key_id, (meta, DamagedKey::new(&meta))),
                    Some(record) if is_hidden(record.key) => {
                        let owner =
                            |root: &[u8]| (record.version, record.key.to_vec(), root.to_vec());
                        owners.extend(collections.owned_key(&record).map(owner));
                    }
                    Some(record) if record.value_type == ValueType::Collection => {
                        roots.push((key_id, meta, mutation::encode(&record)));
                    }
                    Some(_) => {}
                }
            })?;
            for (key_id, meta, root) in roots {
                let root = mutation::access(&root).expect("a local archive is valid");
                if !collections.is_intact(&root, &mut |key| self.read_value(key)) {
                    let (key, root) = (root.key.to_vec(), root.value.map(<[u8]>::to_vec));
                    let damaged =
                        DamagedKey { key, root, is_readable: true, ..DamagedKey::new(&meta) };
                    found.insert(key_id, (meta, damaged));
                }
            }
        }
        // Earlier values of a key may still have owners, so the newest one counts.
        owners.sort_unstable();
        for (_, owner_key, key) in owners {
            let key_id = self.key_id(self.token_key.token(&key), &key);
            if let Some((_, damaged)) = found.get_mut(&key_id).filter(|it| !it.1.is_readable) {
                (damaged.key, damaged.owner_key) = (key, Some(owner_key));
            }
        }
        self.read_history(cut, &mut found)?;
        Ok(found)
    }

    /// Completes the keys whose records are unreadable from all their records, oldest first.
    fn read_history(&mut self, cut: Timestamp, found: &mut Found) -> Result<(), RecoveryError> {
        let unreadable = found.iter().filter(|(_, it)| !it.1.is_readable);
        let versions: BTreeSet<_> = unreadable.map(|(_, it)| it.1.version).collect();
        let (mut history, mut siblings) = (Vec::new(), Vec::new());
        for file in self.segment_files() {
            self.visit_toc(file, &mut |store, entry| {
                let key_id = store.key_id_of(store.log.file(file).id, &entry, cut);
                let is_wanted = |it: &KeyId| found.get(it).is_some_and(|it| !it.1.is_readable);
                history.extend(key_id.filter(is_wanted).map(|key_id| (key_id, file, entry)));
                if entry.is_hidden && entry.kind == Kind::Value && versions.contains(&entry.version)
                {
                    siblings.push((file, entry));
                }
            })?;
        }
        for (file, entry) in siblings {
            let Some(key) = read_key(&self.read_entry(file, &entry)?).map(<[u8]>::to_vec) else {
                continue;
            };
            let written = found.values_mut().filter(|it| it.1.version == entry.version);
            written.for_each(|it| it.1.written_with.push(key.clone()));
        }
        history.sort_by_key(|(_, _, entry)| entry.version);
        for (key_id, file, entry) in history {
            let (bytes, segment) = (self.read_entry(file, &entry)?, self.log.file(file).id);
            let Some((_, damaged)) = found.get_mut(&key_id) else { continue };
            if let Some(key) =
                read_key(&bytes).filter(|it| self.key_id(self.token_key.token(it), it) == key_id)
            {
                damaged.key = key.to_vec();
            }
            if entry.kind == Kind::Delta {
                continue;
            }
            let payload = bytes.get(RECORD_HEADER_BYTES..).unwrap_or_default();
            let image = payload.get(damaged.key.len()..entry.payload_bytes as usize);
            damaged.image = image.unwrap_or_default().to_vec();
            if let Some(Mutation { value, value_type, .. }) =
                read_record(segment, &bytes).map(|it| it.mutation)
            {
                damaged.root =
                    value.filter(|_| value_type == ValueType::Collection).map(<[u8]>::to_vec);
            }
        }
        Ok(())
    }

    /// Returns the unverified bytes of a record, as far as its file has them.
    fn read_entry(&mut self, file: FileId, entry: &TocEntry) -> Result<Vec<u8>, RecoveryError> {
        let at = entry.offset as usize;
        let end =
            (at + record_bytes_max(entry.payload_bytes as usize)).next_multiple_of(BLOCK_BYTES);
        let (start, end) =
            (at / BLOCK_BYTES * BLOCK_BYTES, end.min(self.log.file(file).bytes as usize));
        if start >= end {
            return Ok(Vec::new());
        }
        Ok(read(&mut self.log.disk, file, start as u64, end - start)?[at - start..].to_vec())
    }
}

impl DamagedKey {
    fn new(meta: &RecordMeta) -> Self {
        Self { version: meta.version, expires_at: meta.expires_at, ..Self::default() }
    }
}
