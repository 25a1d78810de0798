//! [Heads](crate::Replicable::put_head): the consensus state of each slot, stored as WAL records.
//!
//! The key of such a record is the slot number, followed by the part number unless that is 0. Its
//! value is the head. A record without a value
//! removes the head. Heads have no versions and are not in the index: the last record of a slot in
//! WAL order is the live one, and compaction copies only that one.
//!
//! # Invariants
//!
//! - The last record of a slot counts toward the live bytes of its file, even if it is a removal
//!   (40 bytes). An older head can therefore never reappear.
//! - A corrupt record stays live until it is replaced, so every recovery reports it.

mod amendment;

use std::collections::BTreeMap;

use gridkv_cluster::leader::{Records, StoredHead, StoredPart};
use gridkv_cluster::model::archive::Packed as _;
use gridkv_cluster::model::mutation::payload_bytes;
use gridkv_cluster::{Mutation, Slot, Token, Version};

use self::amendment::Base;
use super::FileStorage;
use super::damage::{Damage, DamagedPart};
use super::error::RecoveryError;
use super::format::{Kind, read_record, record_bytes, record_bytes_max, size_u32};
use super::index::Location;
use super::log::{Append, AppendError, Priority};
use super::recovery::inventory::{read, read_error};
use super::recovery::read_ahead::{ByteRange, ReadAhead};
use crate::backend::{Error, HeadKey, RESERVED_HEAD_BYTES_MAX, Tombstones};
use crate::disk::{BLOCK_BYTES, Disk};
use crate::memory::check_size;

/// A larger head has values or replies. It shrinks again once its batch is settled.
const BARE_HEAD_BYTES_MAX: u64 = 1 << 10;

/// The live record of each slot that has ever had a head.
#[derive(Debug, Default)]
pub(super) struct HeadIndex {
    /// Part 0, by slot number.
    heads: Vec<Option<HeadMeta>>,
    head_count: usize,
    /// The total size of those that are not [bare](BARE_HEAD_BYTES_MAX).
    unsettled_bytes: u64,
    parts: BTreeMap<HeadKey, HeadMeta>,
    /// The logged heads that are large enough to be amended.
    bases: BTreeMap<Slot, Base>,
}

impl HeadIndex {
    pub(super) fn get(&self, key: HeadKey) -> Option<HeadMeta> {
        if key.part > 0 {
            return self.parts.get(&key).copied();
        }
        *self.heads.get(usize::from(key.slot.number()))?
    }

    pub(super) fn insert(&mut self, key: HeadKey, meta: HeadMeta) -> Option<HeadMeta> {
        if key.part > 0 {
            return self.parts.insert(key, meta);
        }
        let index = usize::from(key.slot.number());
        self.heads.resize(self.heads.len().max(index + 1), None);
        let previous = self.heads[index].replace(meta);
        self.head_count += usize::from(previous.is_none());
        let unsettled =
            |it: HeadMeta| Some(it.record_bytes()).filter(|it| *it > BARE_HEAD_BYTES_MAX);
        self.unsettled_bytes += unsettled(meta).unwrap_or(0);
        self.unsettled_bytes -= previous.and_then(unsettled).unwrap_or(0);
        previous
    }

    /// Iterates in the order of the keys.
    pub(super) fn iter(&self) -> impl Iterator<Item = (HeadKey, HeadMeta)> + Clone {
        let heads = (0..).zip(&self.heads);
        let heads = heads.filter_map(|(slot, meta)| Some((Slot::new(slot)?.into(), (*meta)?)));
        heads.chain(self.parts.iter().map(|(key, meta)| (*key, *meta)))
    }
}

impl FromIterator<(HeadKey, HeadMeta)> for HeadIndex {
    fn from_iter<T: IntoIterator<Item = (HeadKey, HeadMeta)>>(entries: T) -> Self {
        let mut index = Self::default();
        entries.into_iter().for_each(|(key, meta)| _ = index.insert(key, meta));
        index
    }
}

/// The location and size of a head's record.
#[derive(Clone, Copy, Debug)]
pub(super) struct HeadMeta {
    pub(super) location: Location,
    /// Bytes of key and value.
    pub(super) payload_bytes: u32,
}

impl HeadMeta {
    pub(super) const fn record_bytes(&self) -> u64 {
        record_bytes(self.payload_bytes as usize) as u64
    }

    /// Returns the blocks that contain the record.
    const fn blocks(&self) -> ByteRange {
        let skipped = self.location.offset as usize % BLOCK_BYTES;
        let len = skipped + record_bytes(self.payload_bytes as usize);
        let offset = self.location.offset as u64 - skipped as u64;
        ByteRange { file: self.location.file, offset, len: len.next_multiple_of(BLOCK_BYTES) }
    }
}

/// Decodes the key of a head's record.
pub(super) fn decode_key(key: &[u8]) -> Option<HeadKey> {
    let (slot, part) = key.split_first_chunk()?;
    let part = if part.is_empty() { 0 } else { u16::from_le_bytes(part.try_into().ok()?) };
    Some(HeadKey { part, slot: Slot::new(u16::from_le_bytes(*slot))? })
}

/// Returns the token that stands for a key in a table of contents.
pub(super) const fn token_of(key: HeadKey) -> Token {
    Token(key.slot.first().0 + key.part as u64)
}

/// The inverse of [`token_of`].
pub(super) const fn key_of(token: Token) -> HeadKey {
    HeadKey { part: token.0 as u16, slot: token.slot() }
}

const fn to_append<'a>(key: HeadKey, mutation: &'a Mutation<'a>, priority: Priority) -> Append<'a> {
    let token = token_of(key);
    Append { kind: Kind::Head, origin: None, mutation, token, fingerprint: 0, priority }
}

impl<D: Disk> FileStorage<D> {
    pub(super) fn append_head(&mut self, key: HeadKey, head: Option<&[u8]>) -> Result<(), Error> {
        if key.part == 0
            && let Some(base) = self.heads.bases.get(&key.slot)
            && let Some(amendment) = head.and_then(|it| base.amendment_for(it))
        {
            let key = HeadKey { part: HeadKey::AMENDMENT, ..key };
            return self.log_head(key, Some(&amendment), Priority::Deletion);
        }
        let is_reserved = head.is_none_or(|it| self.has_reserve_for(key, it));
        let claimed = head.and_then(|it| self.claimed_bytes(key, it));
        if let Some(bytes) = claimed {
            self.with_space(Priority::Client, |log, _| log.claim(key, bytes))?;
        }
        self.log_head(
            key,
            head,
            if is_reserved { Priority::Deletion } else { Priority::Consensus },
        )?;
        self.on_head_logged(key, head.unwrap_or_default(), claimed);
        if key.part == 0 {
            self.drop_amendment(key.slot);
        }
        Ok(())
    }

    /// Makes the amendment of a slot a dead record. It needs no removal, because it names its head.
    fn drop_amendment(&mut self, slot: Slot) {
        if let Some(meta) = self.heads.parts.remove(&HeadKey { part: HeadKey::AMENDMENT, slot }) {
            self.log.file_mut(meta.location.file).live_bytes -= meta.record_bytes();
        }
    }

    /// Returns true if a head may use the space that is reserved for deletions. Open batches must leave
    /// half of that, or there would be none for applying them.
    fn has_reserve_for(&self, key: HeadKey, head: &[u8]) -> bool {
        let bytes = record_bytes(size_of::<Slot>() + head.len()) as u64;
        let unsettled_bytes = self.heads.unsettled_bytes;
        key.part == 0
            && head.len() <= RESERVED_HEAD_BYTES_MAX
            && (bytes <= BARE_HEAD_BYTES_MAX || {
                let replaced_bytes = self.heads.get(key).map_or(0, |it| it.record_bytes());
                let other_bytes = unsettled_bytes.saturating_sub(replaced_bytes);
                bytes <= replaced_bytes
                    || other_bytes == 0
                    || other_bytes + bytes <= self.log.deletion_bytes() / 2
            })
    }

    fn log_head(
        &mut self,
        key: HeadKey,
        head: Option<&[u8]>,
        priority: Priority,
    ) -> Result<(), Error> {
        let fields = [key.slot.number(), key.part].map(u16::to_le_bytes);
        let bytes = fields[..=usize::from(key.part > 0)].as_flattened();
        let mutation = Mutation::new(bytes, head, Version::ZERO);
        check_size(&mutation)?;
        let location = self.append(&to_append(key, &mutation, priority))?;
        self.index_head(key, &mutation, location);
        Ok(())
    }

    fn on_head_logged(&mut self, key: HeadKey, head: &[u8], claimed: Option<usize>) {
        match claimed {
            Some(bytes) => self.log.confirm_claim(key, bytes),
            None => self.log.release_claim(key),
        }
        if key.part == 0 {
            match Base::of(head) {
                Some(base) => self.heads.bases.insert(key.slot, base),
                None => self.heads.bases.remove(&key.slot),
            };
        }
    }

    /// Returns the size of the records of a head or a part, if one of them needs a file set aside.
    fn claimed_bytes(&self, key: HeadKey, head: &[u8]) -> Option<usize> {
        let records = match key.part {
            _ if !self.log.needs_claim(2 * head.len()) => return None,
            0 | HeadKey::SHARED => StoredHead::read(head)?.state.batch.records,
            _ => Records::read(StoredPart::read(head)?.bytes)?,
        };
        let sizes = || records.iter().map(|it| record_bytes_max(payload_bytes(&it)));
        sizes().any(|bytes| self.log.needs_claim(bytes)).then(|| sizes().sum())
    }

    /// Copies the record at `from` to the end of the WAL if it is live.
    pub(super) fn copy_head(
        &mut self,
        mutation: &Mutation<'_>,
        from: Location,
    ) -> Result<(), AppendError> {
        if let Some(key) = decode_key(mutation.key)
            && let Some(meta) = self.heads.get(key).filter(|meta| meta.location == from)
        {
            let to = self.log.append(&to_append(key, mutation, Priority::Compaction))?;
            self.compacted_bytes += meta.record_bytes();
            self.index_head(key, mutation, to);
        }
        Ok(())
    }

    fn index_head(&mut self, key: HeadKey, mutation: &Mutation<'_>, location: Location) {
        let meta = HeadMeta { location, payload_bytes: size_u32(payload_bytes(mutation)) };
        self.log.file_mut(location.file).live_bytes += meta.record_bytes();
        if let Some(previous) = self.heads.insert(key, meta) {
            self.log.file_mut(previous.location.file).live_bytes -= previous.record_bytes();
        } else {
            self.reserve_for_heads();
        }
    }

    /// Makes the WAL of a replica reserve space for the heads that its slots may still get.
    pub(super) fn reserve_for_heads(&mut self) {
        let [first, last] = [self.range.first(), self.range.last()].map(|it| it.slot().number());
        let count = u64::from(last - first + 1).saturating_sub(self.heads.head_count as u64);
        self.log.missing_head_count = (self.tombstones == Tombstones::Keep).then_some(count);
    }

    /// Adds the heads to live byte counts that were computed from the index alone.
    pub(super) fn add_live_head_bytes(&mut self) {
        for (_, meta) in self.heads.iter() {
            self.log.file_mut(meta.location.file).live_bytes += meta.record_bytes();
        }
    }

    /// Reads all heads into memory, blocking the caller. Adds the corrupt ones to `damages`.
    pub(super) fn load_heads(&mut self, damages: &mut Vec<Damage>) -> Result<(), RecoveryError> {
        let is_amendable = |it: HeadMeta| it.payload_bytes as usize >= amendment::HEAD_BYTES_MIN;
        let amended = self.heads.parts.keys().filter(|it| it.part == HeadKey::AMENDMENT);
        for slot in amended.map(|it| it.slot).collect::<Vec<_>>() {
            if !self.heads.get(slot.into()).is_some_and(is_amendable) {
                self.drop_amendment(slot);
            }
        }
        let mut reads = ReadAhead::new(self.heads.iter().map(|(_, meta)| meta.blocks()));
        for (key, meta) in self.heads.iter() {
            let ByteRange { file, offset, len } = meta.blocks();
            let segment = self.log.file(file).id;
            let disk = &mut self.log.disk;
            let blocks = match reads.next(disk).map_err(|it| read_error(disk, file, it))? {
                Some(blocks) => blocks,
                None => read(disk, file, offset, len)?,
            };
            let at = meta.location.offset as usize;
            let record = read_record(segment, &blocks[at % BLOCK_BYTES..]).filter(|record| {
                record.header.kind == Kind::Head && decode_key(record.mutation.key) == Some(key)
            });
            if let Some(record) = record {
                self.recovered_heads.extend(record.mutation.value.map(|it| (key, it.to_vec())));
            } else {
                let (file, bytes) = (disk.name(file), record_bytes(meta.payload_bytes as usize));
                tracing::error!(
                    directory = %self.directory, file, offset = at, slot = %key.slot,
                    "the consensus state of a slot is damaged"
                );
                damages.push(Damage::new(file, Some(segment), at, bytes, DamagedPart::Records));
            }
            reads.recycle(blocks);
        }
        let mut heads = std::mem::take(&mut self.recovered_heads);
        let amendments = heads.extract_if(.., |(key, _)| key.part == HeadKey::AMENDMENT);
        let amendments: BTreeMap<_, _> = amendments.map(|(key, it)| (key.slot, it)).collect();
        for (key, head) in &mut heads {
            self.on_head_logged(*key, head, self.claimed_bytes(*key, head));
            if let (0, Some(base), Some(amendment)) =
                (key.part, self.heads.bases.get(&key.slot), amendments.get(&key.slot))
            {
                base.apply(amendment, head);
            }
        }
        self.recovered_heads = heads;
        Ok(())
    }
}
