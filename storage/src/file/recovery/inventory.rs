//! The first phase of recovery: determines the state of each file from its first and last blocks.

use gridkv_cluster::Version;

use crate::disk::{BLOCK_BYTES, Buffer, Disk, FileId, zeroed};
use crate::file::damage::{Damage, DamagedPart};
use crate::file::error::RecoveryError;
use crate::file::format::{
    DATA_START, FILE_BYTES_MAX, HEADER_COUNT, HeaderBlock, LogLocation, SEGMENT_BYTES_MIN,
    SegmentHeader, SegmentId, Trailer, parse_header, read_trailer, u64_at,
};
use crate::file::log::{FileMeta, FileState};

/// A segment found in a file.
pub(crate) struct SegmentInfo {
    pub(crate) file: FileId,
    pub(crate) id: SegmentId,
    /// Size of the file, in bytes.
    pub(crate) bytes: usize,
    /// `None` if the segment is not sealed.
    pub(crate) trailer: Option<Trailer>,
    /// Id of the hash key used for the tokens in the table of contents.
    pub(crate) token_key_id: u64,
    /// In the first segment of a run, the location at which the preceding WAL ends.
    pub(crate) prior_end: Option<LogLocation>,
    /// True if one of the two header copies is blank.
    pub(super) has_blank_copy: bool,
}

/// The files of a directory.
#[derive(Default)]
pub(super) struct Inventory {
    /// Indexed by file number.
    pub(crate) files: Vec<Option<FileMeta>>,
    pub(crate) segments: Vec<SegmentInfo>,
    pub(crate) version_max: Version,
    pub(crate) floor: Version,
    pub(crate) damages: Vec<Damage>,
    /// The highest segment number in any header.
    pub(crate) segment_max: SegmentId,
    /// Size of the checkpoint file, if one exists.
    pub(super) checkpoint_bytes: Option<u64>,
    /// Files whose header write was interrupted. They hold no needed data.
    pub(super) torn_files: Vec<FileId>,
}

enum HeaderState {
    /// Both copies are the same.
    Intact(SegmentHeader),
    OneCorrupt(SegmentHeader),
    /// One copy is blank: either a crash interrupted the first header write of a new file, or the
    /// copy is corrupt.
    OneBlank(SegmentHeader),
    /// A crash tore the header write, so the copies differ. The file has no records yet, or none
    /// that are needed. Monotonic values are taken from both copies.
    Torn([SegmentHeader; HEADER_COUNT]),
    Blank,
    UnknownFormat(u32),
    Damaged,
}

impl HeaderState {
    fn parse(blocks: &[u8]) -> Self {
        match [parse_header(&blocks[..BLOCK_BYTES]), parse_header(&blocks[BLOCK_BYTES..])] {
            [HeaderBlock::Valid(one), HeaderBlock::Valid(other)] if one == other => {
                Self::Intact(one)
            }
            // The torn write either freed the file or started a segment in a free file. In both
            // cases the file holds no needed records.
            [HeaderBlock::Valid(one), HeaderBlock::Valid(other)] => Self::Torn([one, other]),
            [HeaderBlock::Blank, HeaderBlock::Blank] => Self::Blank,
            // Equal checksums show that both copies were written in the same, known format.
            [HeaderBlock::Valid(header), HeaderBlock::Unknown(_)]
            | [HeaderBlock::Unknown(_), HeaderBlock::Valid(header)]
                if u64_at(blocks, 0) == u64_at(blocks, BLOCK_BYTES) =>
            {
                Self::OneCorrupt(header)
            }
            [HeaderBlock::Unknown(format), _] | [_, HeaderBlock::Unknown(format)] => {
                Self::UnknownFormat(format)
            }
            [HeaderBlock::Valid(header), HeaderBlock::Blank]
            | [HeaderBlock::Blank, HeaderBlock::Valid(header)] => Self::OneBlank(header),
            [HeaderBlock::Valid(header), _] | [_, HeaderBlock::Valid(header)] => {
                Self::OneCorrupt(header)
            }
            _ => Self::Damaged,
        }
    }
}

/// Reads the header and the trailer of every file. The segments are returned in WAL order.
pub(super) fn take_inventory<D: Disk>(
    disk: &mut D,
    segment_bytes: usize,
) -> Result<Inventory, RecoveryError> {
    let mut inventory = Inventory::default();
    for (file, bytes) in disk.files() {
        if file == FileId::CHECKPOINT {
            inventory.checkpoint_bytes = Some(bytes);
            continue;
        }
        let index = file.0 as usize;
        if inventory.files.len() <= index {
            inventory.files.resize(index + 1, None);
        }
        inventory.add_file(disk, file, bytes, segment_bytes)?;
    }
    inventory.segments.sort_unstable_by_key(|segment| (segment.id, segment.file));
    inventory.exclude_duplicates(disk);
    Ok(inventory)
}

impl Inventory {
    fn add_file<D: Disk>(
        &mut self,
        disk: &mut D,
        file: FileId,
        bytes: u64,
        segment_bytes: usize,
    ) -> Result<(), RecoveryError> {
        let header_state = if bytes < DATA_START as u64 {
            HeaderState::Blank
        } else {
            HeaderState::parse(&read(disk, file, 0, DATA_START)?)
        };
        let is_regular = bytes.is_power_of_two()
            && (SEGMENT_BYTES_MIN as u64..=segment_bytes as u64).contains(&bytes);
        let is_oversized = bytes.is_multiple_of(SEGMENT_BYTES_MIN as u64)
            && (segment_bytes as u64..=FILE_BYTES_MAX as u64).contains(&bytes);
        let name = disk.name(file);
        let size = u32::try_from(bytes).unwrap_or(u32::MAX);
        let has_blank_copy = matches!(header_state, HeaderState::OneBlank(_));
        let (state, header) = match header_state {
            HeaderState::UnknownFormat(format) => {
                return Err(RecoveryError::UnknownFormat { file: name, format });
            }
            // The creation of the file was interrupted.
            HeaderState::Blank if !is_regular => (FileState::Releasing, None),
            HeaderState::Blank => (FileState::Free, None),
            HeaderState::Torn(headers) => {
                headers.iter().for_each(|header| self.merge_watermarks(header));
                self.torn_files.push(file);
                (FileState::Releasing, None)
            }
            HeaderState::Damaged => {
                let part = DamagedPart::BothHeaders;
                self.damages.push(Damage::new(name.clone(), None, 0, DATA_START, part));
                (FileState::Damaged, None)
            }
            HeaderState::OneCorrupt(header) => {
                let part = DamagedPart::OneHeader;
                self.damages.push(Damage::new(name.clone(), header.segment, 0, BLOCK_BYTES, part));
                (FileState::Free, Some(header))
            }
            HeaderState::Intact(header) | HeaderState::OneBlank(header) => {
                (FileState::Free, Some(header))
            }
        };
        self.files[file.0 as usize] = Some(FileMeta::new(state, SegmentId(0), size));
        let Some(header) = header else { return Ok(()) };
        if bytes != u64::from(header.file_bytes) || !(is_regular || is_oversized) {
            let expected = u64::from(header.file_bytes);
            return Err(RecoveryError::SizeMismatch { file: name, found: bytes, expected });
        }
        self.merge_watermarks(&header);
        let Some(id) = header.segment else { return Ok(()) };
        // Recovery corrects the state of a segment that turns out to be unsealed.
        self.files[file.0 as usize] = Some(FileMeta::new(FileState::Sealed, id, size));
        let tail = read(disk, file, bytes - BLOCK_BYTES as u64, BLOCK_BYTES)?;
        self.segments.push(SegmentInfo {
            file,
            id,
            bytes: size as usize,
            trailer: read_trailer(id, &tail),
            token_key_id: header.token_key_id,
            prior_end: header.prior_end,
            has_blank_copy,
        });
        Ok(())
    }

    /// Merges the monotonically increasing values of a header.
    fn merge_watermarks(&mut self, header: &SegmentHeader) {
        self.version_max = self.version_max.max(header.version_max);
        self.floor = self.floor.max(header.floor);
        self.segment_max = self.segment_max.max(header.segment.unwrap_or_default());
    }

    /// Keeps the first of several files with the same segment number. The others can only be manual
    /// copies, and are reported as damage.
    fn exclude_duplicates<D: Disk>(&mut self, disk: &D) {
        let mut last = None;
        self.segments.retain(|segment| {
            let is_first = last.replace(segment.id) != Some(segment.id);
            if !is_first {
                let duplicate =
                    FileMeta::new(FileState::Damaged, SegmentId(0), segment.bytes as u32);
                self.files[segment.file.0 as usize] = Some(duplicate);
                let part = DamagedPart::DuplicateSegment;
                let name = disk.name(segment.file);
                self.damages.push(Damage::new(name, Some(segment.id), 0, 0, part));
            }
            is_first
        });
    }
}

/// Reads a range of a file, blocking the caller.
pub(crate) fn read<D: Disk>(
    disk: &mut D,
    file: FileId,
    offset: u64,
    len: usize,
) -> Result<Buffer, RecoveryError> {
    let mut buffer = zeroed(len);
    disk.read_blocking(file, offset, &mut buffer)
        .map_err(|source| read_error(disk, file, source))?;
    Ok(buffer)
}

pub(crate) fn read_error<D: Disk>(disk: &D, file: FileId, source: std::io::Error) -> RecoveryError {
    RecoveryError::Read { file: disk.name(file), source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn header_survives_any_single_bit_flip() {
        let header = SegmentHeader {
            segment: Some(SegmentId(1)),
            version_max: Version::ZERO,
            floor: Version::ZERO,
            token_key_id: 7,
            file_bytes: 1 << 20,
            prior_end: None,
        };
        for bit in 0..DATA_START * 8 {
            let mut blocks = header.encode();
            blocks[bit / 8] ^= 1 << (bit % 8);
            match HeaderState::parse(&blocks) {
                HeaderState::Intact(read) | HeaderState::OneCorrupt(read) => {
                    assert_eq!(read, header);
                }
                _ => panic!("bit {bit} makes the header unreadable"),
            }
        }
    }
}
