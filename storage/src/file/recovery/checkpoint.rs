//! The checkpoint: an image of the index, written when a store is closed, so that the next startup
//! reads neither the records nor the segments' tables of contents.
//!
//! ```text
//!  | header, one block, written last | 40 bytes per sealed file | 16 bytes per head | index dump |
//!                                    ^ body
//! ```
//!
//! The header's checksum covers the header, including the checksum of the body. A checkpoint is
//! valid if it is complete and names the highest existing segment. A store starts a new segment
//! before its first write, which invalidates the checkpoint as soon as it could become stale.

use gridkv_cluster::{Slot, Version};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::read_ahead::{ByteRange, ReadAhead};
use crate::backend::HeadKey;
use crate::disk::{BLOCK_BYTES, Buffer, Disk, FileId, Op, run_blocking, zeroed};
use crate::file::FileStorage;
use crate::file::format::{
    FORMAT, FORMAT_MIN, SegmentId, put_u32, put_u64, put_version, size_u32, u32_at, u64_at,
    version_at,
};
use crate::file::heads::{HeadIndex, HeadMeta};
use crate::file::index::{DumpReader, Index, Location};
use crate::file::log::{FileMeta, FileState};

/// Changes with the layout of the index, because another release may simply ignore a checkpoint.
const MAGIC: u64 = u64::from_le_bytes(*b"GridKVc2");
/// Bytes per write.
const WRITE_BYTES: usize = 4 << 20;
/// Bytes per read. Small enough that the data is still in the CPU cache when it is processed.
const READ_BYTES: usize = 512 << 10;

// Layout of the header, which starts with the checksum of its other bytes.
const MAGIC_AT: usize = 8;
const FORMAT_AT: usize = 16;
const SEGMENT_MAX_AT: usize = 20;
const FILE_COUNT_AT: usize = 24;
const HEAD_COUNT_AT: usize = 28;
const VERSION_MAX_AT: usize = 32;
const FLOOR_AT: usize = 48;
const BODY_BYTES_AT: usize = 64;
const BODY_CHECKSUM_AT: usize = 72;
const STORE_ID_AT: usize = 96;
const HEADER_BYTES: usize = 104;

// Layout of a sealed file's entry in the body, which starts with the file number.
const SEGMENT_AT: usize = 4;
const DATA_END_AT: usize = 8;
const TOMBSTONE_ORIGIN_AT: usize = 12;
const LIVE_BYTES_AT: usize = 16;
const LONGEST_BYTES_AT: usize = 20;
const TOMBSTONE_BYTES_AT: usize = 24;
const EXPIRED_BYTES_AT: usize = 32;
const FILE_ENTRY_BYTES: usize = 40;

/// Size of a head's entry in the body: slot, file number, offset and payload size.
const HEAD_ENTRY_BYTES: usize = 16;

/// The first block of a checkpoint. [`Replicable`](crate::Replicable) defines the bounds
/// `version_max` and `floor`.
struct Header {
    /// The highest segment at the time of the checkpoint.
    segment_max: SegmentId,
    file_count: u32,
    head_count: u32,
    version_max: Version,
    floor: Version,
    body_bytes: u64,
    body_checksum: u64,
    /// Id of the hash key with which the tokens in the index were computed.
    /// The id of the token key, combined with the id of the ledger's writer by exclusive or.
    store_id: u64,
}

impl Header {
    fn encode(&self) -> Buffer {
        let mut block = zeroed(BLOCK_BYTES);
        put_u64(&mut block, MAGIC_AT, MAGIC);
        put_u32(&mut block, FORMAT_AT, FORMAT);
        put_u32(&mut block, SEGMENT_MAX_AT, self.segment_max.0);
        put_u32(&mut block, FILE_COUNT_AT, self.file_count);
        put_u32(&mut block, HEAD_COUNT_AT, self.head_count);
        put_version(&mut block, VERSION_MAX_AT, self.version_max);
        put_version(&mut block, FLOOR_AT, self.floor);
        put_u64(&mut block, BODY_BYTES_AT, self.body_bytes);
        put_u64(&mut block, BODY_CHECKSUM_AT, self.body_checksum);
        put_u64(&mut block, STORE_ID_AT, self.store_id);
        let checksum = xxh3_64(&block[MAGIC_AT..HEADER_BYTES]);
        put_u64(&mut block, 0, checksum);
        block
    }

    fn decode(block: &[u8]) -> Option<Self> {
        let header = block.get(..HEADER_BYTES)?;
        let is_valid = u64_at(header, 0) == xxh3_64(&header[MAGIC_AT..])
            && u64_at(header, MAGIC_AT) == MAGIC
            && (FORMAT_MIN..=FORMAT).contains(&u32_at(header, FORMAT_AT));
        is_valid.then(|| Self {
            segment_max: SegmentId(u32_at(header, SEGMENT_MAX_AT)),
            file_count: u32_at(header, FILE_COUNT_AT),
            head_count: u32_at(header, HEAD_COUNT_AT),
            version_max: version_at(header, VERSION_MAX_AT),
            floor: version_at(header, FLOOR_AT),
            body_bytes: u64_at(header, BODY_BYTES_AT),
            body_checksum: u64_at(header, BODY_CHECKSUM_AT),
            store_id: u64_at(header, STORE_ID_AT),
        })
    }
}

fn encode_file_entry(number: FileId, file: &FileMeta) -> [u8; FILE_ENTRY_BYTES] {
    let mut entry = [0; FILE_ENTRY_BYTES];
    put_u32(&mut entry, 0, number.0);
    put_u32(&mut entry, SEGMENT_AT, file.id.0);
    put_u32(&mut entry, DATA_END_AT, file.data_end);
    put_u32(&mut entry, TOMBSTONE_ORIGIN_AT, file.tombstone_origin.0);
    put_u32(&mut entry, LIVE_BYTES_AT, size_u32(file.live_bytes as usize));
    put_u32(&mut entry, LONGEST_BYTES_AT, size_u32(file.longest_bytes));
    put_u64(&mut entry, TOMBSTONE_BYTES_AT, file.tombstone_bytes);
    put_u64(&mut entry, EXPIRED_BYTES_AT, file.expired_bytes);
    entry
}

/// Applies an entry to the file found on disk. Returns `None` if that holds another segment.
fn apply_file_entry(entry: &[u8], files: &mut [Option<FileMeta>]) -> Option<()> {
    let file = files.get_mut(u32_at(entry, 0) as usize)?.as_mut()?;
    if file.state != FileState::Free || file.id.0 != u32_at(entry, SEGMENT_AT) {
        return None;
    }
    file.state = FileState::Sealed;
    file.data_end = u32_at(entry, DATA_END_AT);
    file.tombstone_origin = SegmentId(u32_at(entry, TOMBSTONE_ORIGIN_AT));
    file.live_bytes = u32_at(entry, LIVE_BYTES_AT).into();
    file.longest_bytes = u32_at(entry, LONGEST_BYTES_AT) as usize;
    file.tombstone_bytes = u64_at(entry, TOMBSTONE_BYTES_AT);
    file.expired_bytes = u64_at(entry, EXPIRED_BYTES_AT);
    Some(())
}

fn encode_head_entry(key: HeadKey, meta: HeadMeta) -> impl Iterator<Item = u8> {
    let Location { file, offset } = meta.location;
    [u32::from(key.part) << 16 | u32::from(key.slot.number()), file.0, offset, meta.payload_bytes]
        .into_iter()
        .flat_map(u32::to_le_bytes)
}

/// Returns `None` unless the entry refers to the data of a sealed file.
fn decode_head_entry(entry: &[u8], files: &[Option<FileMeta>]) -> Option<(HeadKey, HeadMeta)> {
    let [key, file, offset, payload_bytes] = [0, 4, 8, 12].map(|at| u32_at(entry, at));
    let meta = HeadMeta { location: Location { file: FileId(file), offset }, payload_bytes };
    let file = files.get(file as usize)?.filter(|file| file.state == FileState::Sealed)?;
    let fits = u64::from(offset) + meta.record_bytes() <= u64::from(file.data_end);
    fits.then_some((HeadKey { part: (key >> 16) as u16, slot: Slot::new(key as u16)? }, meta))
}

/// The data of a valid checkpoint.
pub(super) struct Checkpoint {
    pub(crate) index: Index,
    pub(crate) heads: HeadIndex,
    pub(crate) version_max: Version,
    pub(crate) floor: Version,
}

/// Reads a directory's checkpoint and applies it to `files`. Returns `None` and leaves `files`
/// unchanged if it is stale, corrupt or unreadable. None of these is an error, because recovery
/// then rebuilds the index from the segments.
pub(crate) fn load<D: Disk>(
    disk: &mut D,
    file_bytes: u64,
    files: &mut Vec<Option<FileMeta>>,
    segment_max: SegmentId,
    store_id: u64,
) -> Option<Checkpoint> {
    let mut block = zeroed(BLOCK_BYTES);
    disk.read_blocking(FileId::CHECKPOINT, 0, &mut block).ok()?;
    let header = Header::decode(&block)?;
    let file_count = header.file_count as usize;
    let is_current = header.segment_max == segment_max
        && header.store_id == store_id
        && file_count <= files.len()
        && header.body_bytes.next_multiple_of(BLOCK_BYTES as u64) + BLOCK_BYTES as u64
            == file_bytes;
    if !is_current {
        return None;
    }
    let mut updated = files.clone();
    let mut body = BodyReader::new(disk, header.body_bytes);
    let indexes = body.read(&header, &mut updated);
    let is_valid = body.checksum.digest() == header.body_checksum;
    body.chunks.cancel(disk).ok()?;
    if !is_valid {
        return None;
    }
    let (heads, index) = indexes?;
    *files = updated;
    let Header { version_max, floor, .. } = header;
    Some(Checkpoint { index, heads, version_max, floor })
}

/// The unread remainder of a checkpoint's body.
struct BodyReader<'a, D> {
    disk: &'a mut D,
    chunks: ReadAhead,
    remaining_bytes: u64,
    checksum: Xxh3,
}

impl<'a, D: Disk> BodyReader<'a, D> {
    fn new(disk: &'a mut D, bytes: u64) -> Self {
        let chunk = |at: u64| {
            let len = ((bytes - at).min(READ_BYTES as u64) as usize).next_multiple_of(BLOCK_BYTES);
            ByteRange { file: FileId::CHECKPOINT, offset: BLOCK_BYTES as u64 + at, len }
        };
        let chunks = ReadAhead::new((0..bytes).step_by(READ_BYTES).map(chunk));
        Self { disk, chunks, remaining_bytes: bytes, checksum: Xxh3::new() }
    }

    /// Applies the entries of the files, and returns the heads and the index that follow them.
    fn read(
        &mut self,
        header: &Header,
        files: &mut [Option<FileMeta>],
    ) -> Option<(HeadIndex, Index)> {
        let file_bytes = header.file_count as usize * FILE_ENTRY_BYTES;
        let head_bytes = header.head_count as usize * HEAD_ENTRY_BYTES;
        let mut rest = Vec::new();
        while rest.len() < file_bytes + head_bytes {
            self.read_chunk(|chunk| rest.extend_from_slice(chunk))?;
        }
        // A segment that is not listed was preallocated but never used.
        for file in files.iter_mut().flatten().filter(|file| file.state == FileState::Sealed) {
            file.state = FileState::Free;
        }
        let (entries, rest) = rest.split_at(file_bytes);
        for entry in entries.chunks_exact(FILE_ENTRY_BYTES) {
            apply_file_entry(entry, files)?;
        }
        let (entries, rest) = rest.split_at(head_bytes);
        let heads = entries.chunks_exact(HEAD_ENTRY_BYTES).map(|it| decode_head_entry(it, files));
        let heads = heads.collect::<Option<_>>()?;
        let mut reader = DumpReader::new();
        reader.feed(rest)?;
        while self.remaining_bytes > 0 {
            self.read_chunk(|chunk| reader.feed(chunk))??;
        }
        Some((heads, reader.finish()?))
    }

    /// Passes the next chunk to `visit`. Returns `None` at the end of the body or on a read error.
    fn read_chunk<T>(&mut self, visit: impl FnOnce(&[u8]) -> T) -> Option<T> {
        let buffer = self.chunks.next(self.disk).ok()??;
        let chunk = &buffer[..buffer.len().min(usize::try_from(self.remaining_bytes).ok()?)];
        self.checksum.update(chunk);
        self.remaining_bytes -= chunk.len() as u64;
        let output = visit(chunk);
        self.chunks.recycle(buffer);
        Some(output)
    }
}

impl<D: Disk> FileStorage<D> {
    /// Writes the checkpoint. A failure only slows down the next startup.
    pub(crate) fn write_checkpoint(&mut self) {
        let is_closed = |it: &FileMeta| {
            matches!(it.state, FileState::Sealed | FileState::Free | FileState::Spare)
        };
        if !self.log.files.iter().flatten().all(is_closed)
            || self.log.has_failed()
            || !self.log.ledger.is_current()
            || self.dirty.len() > 0
        {
            return;
        }
        if let Err(error) = self.try_write_checkpoint() {
            tracing::info!(
                directory = %self.directory, %error,
                "cannot write the checkpoint; the next startup will be slower"
            );
        }
    }

    fn try_write_checkpoint(&mut self) -> std::io::Result<()> {
        let file = FileId::CHECKPOINT;
        let mut entries = Vec::new();
        let mut file_count = 0;
        let mut segment_max = SegmentId(0);
        for (number, file) in self.log.numbered_files() {
            segment_max = segment_max.max(file.id);
            if file.state == FileState::Sealed {
                entries.extend(encode_file_entry(number, file));
                file_count += 1;
            }
        }
        entries.extend(self.heads.iter().flat_map(|(key, meta)| encode_head_entry(key, meta)));
        let body_bytes = entries.len() as u64 + self.index.dump_bytes();
        let bytes = BLOCK_BYTES as u64 + body_bytes.next_multiple_of(BLOCK_BYTES as u64);
        let disk = &mut self.log.disk;
        run_blocking(disk, Op::Create { file, bytes, write_zeros: false })?;
        let mut body = BodyWriter::new(disk);
        body.write(&entries)?;
        self.index.dump(&mut |bytes| body.write(bytes))?;
        let (written, body_checksum) = body.finish()?;
        assert_eq!(written, body_bytes, "the index dump has its announced length");
        run_blocking(disk, Op::Sync { file })?;
        let header = Header {
            segment_max,
            file_count,
            head_count: u32::try_from(self.heads.iter().count())
                .expect("there are fewer keys of heads"),
            version_max: self.log.version_max,
            floor: self.floor,
            body_bytes,
            body_checksum,
            store_id: self.token_key.id() ^ self.log.ledger.writer_id(),
        };
        let op = Op::Write { file, offset: 0, buffer: header.encode().into(), is_durable: true };
        run_blocking(disk, op).map(|_| ())
    }
}

/// Writes the body of a checkpoint in chunks.
struct BodyWriter<'a, D> {
    disk: &'a mut D,
    chunk: Buffer,
    written_bytes: u64,
    checksum: Xxh3,
}

impl<'a, D: Disk> BodyWriter<'a, D> {
    fn new(disk: &'a mut D) -> Self {
        let chunk = Buffer::with_capacity(WRITE_BYTES);
        Self { disk, chunk, written_bytes: 0, checksum: Xxh3::new() }
    }

    fn write(&mut self, mut bytes: &[u8]) -> std::io::Result<()> {
        while !bytes.is_empty() {
            let (part, rest) = bytes.split_at(bytes.len().min(WRITE_BYTES - self.chunk.len()));
            self.chunk.extend_from_slice(part);
            bytes = rest;
            if self.chunk.len() == WRITE_BYTES {
                self.flush()?;
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        // Only the last chunk is padded, so every chunk starts at a block boundary.
        let offset = BLOCK_BYTES as u64 + self.written_bytes;
        self.checksum.update(&self.chunk);
        self.written_bytes += self.chunk.len() as u64;
        let mut buffer = std::mem::take(&mut self.chunk);
        buffer.resize(buffer.len().next_multiple_of(BLOCK_BYTES), 0);
        let op = Op::Write {
            file: FileId::CHECKPOINT,
            offset,
            buffer: buffer.into(),
            is_durable: false,
        };
        self.chunk = run_blocking(self.disk, op)?.unwrap_or_default();
        self.chunk.clear();
        Ok(())
    }

    /// Finishes the body. Returns its length in bytes and its checksum.
    fn finish(mut self) -> std::io::Result<(u64, u64)> {
        self.flush()?;
        Ok((self.written_bytes, self.checksum.digest()))
    }
}
