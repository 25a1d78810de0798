//! Rebuilds [dirty](crate::file::dirty) records from their images and deltas.
//!
//! The records are read in the order of their locations. If a chain has a gap or a damaged record,
//! the index points to its last delta, which no read accepts as a value.

use std::collections::BTreeMap;

use gridkv_cluster::model::{delta, mutation};
use gridkv_cluster::{Mutation, Token};
use rkyv::util::AlignedVec;

use super::inventory::{read, read_error};
use super::read_ahead::{ByteRange, ReadAhead};
use crate::backend::Record;
use crate::disk::{BLOCK_BYTES, Disk};
use crate::file::dirty::{Dirty, Link};
use crate::file::format::{Kind, read_record, size_u32};
use crate::file::index::{KeyId, Location, RecordMeta};
use crate::file::{FileStorage, RecoveryError};
use crate::table::item::VALUE_LEN_MAX;

/// Records are read together up to this size, if the gaps between them are small.
const READ_BYTES_MAX: usize = 1 << 20;
const GAP_BYTES_MAX: usize = 32 << 10;

/// The intact records that have been read, by location.
type Archives = BTreeMap<Location, (Kind, AlignedVec)>;

impl<D: Disk> FileStorage<D> {
    /// Applies deltas, which are in WAL order and newer than the records in the index.
    pub(super) fn recover_deltas(
        &mut self,
        mut deltas: Vec<(KeyId, RecordMeta)>,
    ) -> Result<(), RecoveryError> {
        // Of the copies that compaction has made, the last one counts.
        deltas.reverse();
        deltas.sort_by_key(|(key_id, meta)| (*key_id, meta.version));
        deltas.dedup_by_key(|(key_id, meta)| (*key_id, meta.version));
        let chains = || deltas.chunk_by(|a, b| a.0 == b.0);
        let images = chains().filter_map(|it| self.index.find(it[0].0));
        let archives = self.read_archives(images.chain(deltas.iter().map(|it| it.1)).collect())?;
        for chain in chains() {
            let (key_id, last) = chain[chain.len() - 1];
            let (image, token) = (self.index.find(key_id), self.range.token_at(key_id.position));
            let dirty =
                image.and_then(|it| rebuild(key_id, it, chain.iter().map(|it| it.1), &archives));
            if let Some((token, dirty)) =
                token.filter(|it: &Token| self.dirty.at(*it).is_none()).zip(dirty)
            {
                self.index.put(key_id, &dirty.meta);
                self.dirty.insert(token, dirty);
            } else {
                self.index.put(key_id, &last);
                image.iter().for_each(|it| self.mark_dead(it));
                self.mark_live(&last);
                self.damaged_locations.insert(last.location);
            }
        }
        Ok(())
    }

    /// Reads and verifies records, blocking the caller.
    fn read_archives(&mut self, mut records: Vec<RecordMeta>) -> Result<Archives, RecoveryError> {
        records.sort_unstable_by_key(|it| it.location);
        // Each range, with the number of its records.
        let mut ranges = Vec::<(ByteRange, usize)>::new();
        for meta in &records {
            let (file, at) = (meta.location.file, meta.location.offset as usize);
            let end = (at + meta.record_bytes() as usize).next_multiple_of(BLOCK_BYTES);
            let (start, end) =
                (at / BLOCK_BYTES * BLOCK_BYTES, end.min(self.log.file(file).bytes as usize));
            match ranges.last_mut() {
                Some((last, count))
                    if last.file == file
                        && start <= last.offset as usize + last.len + GAP_BYTES_MAX
                        && last.len < READ_BYTES_MAX =>
                {
                    (last.len, *count) = (last.len.max(end - last.offset as usize), *count + 1);
                }
                _ => ranges.push((
                    ByteRange { file, offset: start as u64, len: end.saturating_sub(start) },
                    1,
                )),
            }
        }
        let mut reads = ReadAhead::new(ranges.iter().map(|it| it.0));
        let (mut archives, mut records) = (Archives::new(), records.iter());
        for (ByteRange { file, offset, len }, count) in ranges {
            let (segment, disk) = (self.log.file(file).id, &mut self.log.disk);
            let blocks = match reads.next(disk).map_err(|it| read_error(disk, file, it))? {
                Some(blocks) => blocks,
                None => read(disk, file, offset, len)?,
            };
            for meta in records.by_ref().take(count) {
                let bytes = blocks.get(meta.location.offset as usize - offset as usize..);
                let record = bytes.and_then(|it| read_record(segment, it));
                if let Some(record) = record.filter(|it| it.mutation.version == meta.version) {
                    archives.insert(
                        meta.location,
                        (record.header.kind, mutation::encode(&record.mutation)),
                    );
                }
            }
            reads.recycle(blocks);
        }
        Ok(archives)
    }
}

/// Applies deltas to an image. Returns `None` unless all are intact and each follows the previous one.
fn rebuild(
    key_id: KeyId,
    image: RecordMeta,
    deltas: impl Iterator<Item = RecordMeta>,
    archives: &Archives,
) -> Option<Box<Dirty>> {
    let find = |meta: &RecordMeta, expected: Kind| -> Option<Mutation<'_>> {
        let (_, archive) = archives.get(&meta.location).filter(|it| it.0 == expected)?;
        mutation::access(archive).ok()
    };
    let base = find(&image, Kind::Value)?;
    let mut dirty = Dirty::new(key_id, image, base.key, Record::from_mutation(&base)?);
    for meta @ RecordMeta { version, expires_at, location, .. } in deltas {
        let change = find(&meta, Kind::Delta).filter(|it| it.key == base.key)?;
        let bytes =
            change.value.filter(|it| delta::base_version(it) == Some(dirty.meta.version))?;
        delta::apply(bytes, &mut dirty.value, VALUE_LEN_MAX)?;
        (dirty.meta.version, dirty.meta.expires_at, dirty.value_type) =
            (version, expires_at, change.value_type);
        dirty.push(Link {
            version,
            location,
            record_bytes: size_u32(meta.record_bytes() as usize),
        });
    }
    Some(dirty)
}
