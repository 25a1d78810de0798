//! The checkpoint: an image of the index, written when a store is closed, so that the next startup
//! reads neither the records nor the segments' tables of contents.
//!
//! ```text
//!  | header, one block, written last | 40 bytes per sealed file | index dump |
//!                                    ^ body
//!  header   0 checksum           24 file count         64 body size
//!           8 magic              28 zero               72 body checksum
//!          16 format             32 highest version    80 promise
//!          20 highest segment    48 floor              96 token key id
//! ```
//!
//! The header's checksum covers the header, including the checksum of the body. A checkpoint is
//! valid if it is complete and names the highest existing segment. A store starts a new segment
//! before its first write, which invalidates the checkpoint as soon as it could become stale.

use gridkv_cluster::Version;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::FileStorage;
use super::format::{FORMAT, FORMAT_MIN, SegmentId, u32_at, u64_at, version_at, write_version};
use super::index::{DumpReader, Index};
use super::log::{FileMeta, FileState};
use super::read_ahead::ReadAhead;
use crate::disk::{BLOCK_BYTES, Buffer, Disk, FileId, Op, zeroed};

const MAGIC: u64 = u64::from_le_bytes(*b"GridKVcp");
const HEADER_BYTES: usize = 104;
/// Size of the metadata of one sealed file in the body.
const FILE_ENTRY_BYTES: usize = 40;
/// Bytes per write.
const WRITE_BYTES: usize = 4 << 20;
/// Bytes per read. Small enough that the data is still in the CPU cache when it is processed.
const READ_BYTES: usize = 512 << 10;

/// The first block of a checkpoint. See the module documentation for its layout.
struct Header {
    /// The highest segment at the time of the checkpoint.
    segment_max: SegmentId,
    file_count: u32,
    version_max: Version,
    floor: Version,
    body_bytes: u64,
    body_checksum: u64,
    promised: Version,
    /// Id of the hash key with which the tokens in the index were computed.
    token_key_id: u64,
}

impl Header {
    fn encode(&self) -> Buffer {
        let mut block = zeroed(BLOCK_BYTES);
        block[8..16].copy_from_slice(&MAGIC.to_le_bytes());
        block[16..20].copy_from_slice(&FORMAT.to_le_bytes());
        block[20..24].copy_from_slice(&self.segment_max.0.to_le_bytes());
        block[24..28].copy_from_slice(&self.file_count.to_le_bytes());
        write_version(&mut block[32..48], self.version_max);
        write_version(&mut block[48..64], self.floor);
        block[64..72].copy_from_slice(&self.body_bytes.to_le_bytes());
        block[72..80].copy_from_slice(&self.body_checksum.to_le_bytes());
        write_version(&mut block[80..96], self.promised);
        block[96..104].copy_from_slice(&self.token_key_id.to_le_bytes());
        let checksum = xxh3_64(&block[8..HEADER_BYTES]);
        block[..8].copy_from_slice(&checksum.to_le_bytes());
        block
    }

    fn decode(block: &[u8]) -> Option<Self> {
        let header = block.get(..HEADER_BYTES)?;
        let is_valid = u64_at(header, 0) == xxh3_64(&header[8..])
            && u64_at(header, 8) == MAGIC
            && (FORMAT_MIN..=FORMAT).contains(&u32_at(header, 16));
        is_valid.then(|| Self {
            segment_max: SegmentId(u32_at(header, 20)),
            file_count: u32_at(header, 24),
            version_max: version_at(header, 32),
            floor: version_at(header, 48),
            body_bytes: u64_at(header, 64),
            body_checksum: u64_at(header, 72),
            promised: version_at(header, 80),
            token_key_id: u64_at(header, 96),
        })
    }
}

/// Appends the metadata of a sealed file to the body of a checkpoint.
fn encode_file_entry(number: u32, file: &FileMeta, out: &mut Vec<u8>) {
    out.extend_from_slice(&number.to_le_bytes());
    out.extend_from_slice(&file.id.0.to_le_bytes());
    out.extend_from_slice(&file.data_end.to_le_bytes());
    out.extend_from_slice(&file.tombstone_origin.0.to_le_bytes());
    out.extend_from_slice(&file.live_bytes.to_le_bytes());
    out.extend_from_slice(&file.tombstone_bytes.to_le_bytes());
    out.extend_from_slice(&file.expired_bytes.to_le_bytes());
}

/// Applies an entry to the file found on disk. Returns `None` if that holds another segment.
fn apply_file_entry(entry: &[u8], files: &mut [Option<FileMeta>]) -> Option<()> {
    let file = files.get_mut(u32_at(entry, 0) as usize)?.as_mut()?;
    if file.state != FileState::Free || file.id.0 != u32_at(entry, 4) {
        return None;
    }
    file.state = FileState::Sealed;
    file.data_end = u32_at(entry, 8);
    file.tombstone_origin = SegmentId(u32_at(entry, 12));
    file.live_bytes = u64_at(entry, 16);
    file.tombstone_bytes = u64_at(entry, 24);
    file.expired_bytes = u64_at(entry, 32);
    Some(())
}

/// The data of a valid checkpoint.
pub(super) struct Checkpoint {
    pub(super) index: Index,
    pub(super) version_max: Version,
    pub(super) floor: Version,
    pub(super) promised: Version,
}

/// Reads a directory's checkpoint and applies it to `files`. If the directory has no valid
/// checkpoint, returns `None` and leaves `files` unchanged.
pub(super) fn load<D: Disk>(
    disk: &mut D,
    bytes: u64,
    files: &mut Vec<Option<FileMeta>>,
    segment_max: SegmentId,
    token_key: u64,
) -> Option<Checkpoint> {
    let mut block = zeroed(BLOCK_BYTES);
    disk.read_blocking(FileId::CHECKPOINT, 0, &mut block).ok()?;
    let header = Header::decode(&block)?;
    let file_count = header.file_count as usize;
    let is_current = header.segment_max == segment_max
        && header.token_key_id == token_key
        && file_count <= files.len()
        && header.body_bytes.next_multiple_of(BLOCK_BYTES as u64) + BLOCK_BYTES as u64 == bytes;
    if !is_current {
        return None;
    }
    let mut updated = files.clone();
    let mut body = BodyReader::new(disk, header.body_bytes);
    let index = body.read(file_count, &mut updated);
    let is_valid = body.checksum.digest() == header.body_checksum;
    body.chunks.cancel(disk).ok()?;
    let index = index.filter(|_| is_valid)?;
    *files = updated;
    let Header { version_max, floor, promised, .. } = header;
    Some(Checkpoint { index, version_max, floor, promised })
}

/// The unread remainder of a checkpoint's body.
struct BodyReader<'a, D> {
    disk: &'a mut D,
    chunks: ReadAhead,
    remaining: u64,
    checksum: Xxh3,
}

impl<'a, D: Disk> BodyReader<'a, D> {
    fn new(disk: &'a mut D, bytes: u64) -> Self {
        let chunk = |at: u64| {
            let len = (bytes - at).min(READ_BYTES as u64) as usize;
            (FileId::CHECKPOINT, BLOCK_BYTES as u64 + at, len.next_multiple_of(BLOCK_BYTES))
        };
        let chunks = ReadAhead::new((0..bytes).step_by(READ_BYTES).map(chunk));
        Self { disk, chunks, remaining: bytes, checksum: Xxh3::new() }
    }

    /// Applies the entries of `file_count` files, and returns the index that follows them.
    fn read(&mut self, file_count: usize, files: &mut [Option<FileMeta>]) -> Option<Index> {
        let mut rest = Vec::new();
        while rest.len() < file_count * FILE_ENTRY_BYTES {
            self.read_chunk(|chunk| rest.extend_from_slice(chunk))?;
        }
        // A segment that is not listed was preallocated but never used.
        for file in files.iter_mut().flatten().filter(|file| file.state == FileState::Sealed) {
            file.state = FileState::Free;
        }
        let (entries, rest) = rest.split_at(file_count * FILE_ENTRY_BYTES);
        for entry in entries.chunks_exact(FILE_ENTRY_BYTES) {
            apply_file_entry(entry, files)?;
        }
        let mut reader = DumpReader::new();
        reader.feed(rest)?;
        while self.remaining > 0 {
            self.read_chunk(|chunk| reader.feed(chunk))??;
        }
        reader.finish()
    }

    /// Passes the next chunk to `visit`. Returns `None` at the end of the body or on a read error.
    fn read_chunk<T>(&mut self, visit: impl FnOnce(&[u8]) -> T) -> Option<T> {
        let buffer = self.chunks.next(self.disk).ok()??;
        let chunk = &buffer[..buffer.len().min(usize::try_from(self.remaining).ok()?)];
        self.checksum.update(chunk);
        self.remaining -= chunk.len() as u64;
        let output = visit(chunk);
        self.chunks.recycle(buffer);
        Some(output)
    }
}

impl<D: Disk> FileStorage<D> {
    /// Writes the checkpoint. A failure only slows down the next startup.
    pub(super) fn write_checkpoint(&mut self) {
        let is_closed = |it: &FileMeta| {
            matches!(it.state, FileState::Sealed | FileState::Free | FileState::Spare)
        };
        if !self.log.files.iter().flatten().all(is_closed) || self.log.has_failed() {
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
                encode_file_entry(number.0, file, &mut entries);
                file_count += 1;
            }
        }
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
            version_max: self.log.version_max,
            floor: self.floor,
            body_bytes,
            body_checksum,
            promised: self.log.promised,
            token_key_id: self.token_key.id(),
        };
        let op = Op::Write { file, offset: 0, buffer: header.encode(), is_durable: true };
        run_blocking(disk, op).map(|_| ())
    }
}

/// Writes the body of a checkpoint in chunks.
struct BodyWriter<'a, D> {
    disk: &'a mut D,
    chunk: Buffer,
    offset: u64,
    written: u64,
    checksum: Xxh3,
}

impl<'a, D: Disk> BodyWriter<'a, D> {
    fn new(disk: &'a mut D) -> Self {
        let chunk = Buffer::with_capacity(WRITE_BYTES);
        Self { disk, chunk, offset: BLOCK_BYTES as u64, written: 0, checksum: Xxh3::new() }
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
        self.checksum.update(&self.chunk);
        self.written += self.chunk.len() as u64;
        let mut buffer = std::mem::take(&mut self.chunk);
        buffer.resize(buffer.len().next_multiple_of(BLOCK_BYTES), 0);
        let (file, offset) = (FileId::CHECKPOINT, self.offset);
        self.offset += buffer.len() as u64;
        let buffer =
            run_blocking(self.disk, Op::Write { file, offset, buffer, is_durable: false })?;
        self.chunk = buffer.unwrap_or_default();
        self.chunk.clear();
        Ok(())
    }

    /// Finishes the body. Returns its length in bytes and its checksum.
    fn finish(mut self) -> std::io::Result<(u64, u64)> {
        self.flush()?;
        Ok((self.written, self.checksum.digest()))
    }
}

/// Runs one operation and blocks until it completes. No other operation may be in flight.
pub(super) fn run_blocking<D: Disk>(disk: &mut D, op: Op) -> std::io::Result<Option<Buffer>> {
    let id = disk.submit(op);
    loop {
        disk.wait()?;
        while let Some(completion) = disk.poll() {
            if completion.id == id {
                return completion.result.map(|()| completion.buffer);
            }
        }
    }
}
