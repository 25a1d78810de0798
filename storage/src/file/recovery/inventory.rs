//! The first phase of recovery: determines the state of each file from its first and last blocks,
//! and compares the files with the ledger.

use gridkv_cluster::Version;

use crate::disk::{BLOCK_BYTES, Buffer, Disk, FileId, zeroed};
use crate::file::damage::{Damage, DamagedPart};
use crate::file::error::RecoveryError;
use crate::file::format::ledger::{Condition, Ledger, LedgerEntry};
use crate::file::format::{
    CommitHeader, DATA_START, FILE_BYTES_MAX, HEADER_COUNT, HeaderBlock, LogLocation,
    SEGMENT_BYTES_MIN, SegmentHeader, SegmentId, Trailer, parse_header, read_trailer, size_u32,
    u64_at,
};
use crate::file::index::FILE_COUNT_MAX;
use crate::file::log::{FileMeta, FileState, LedgerFile, LedgerWriter};
use crate::lineage::{Lineage, NO_OWNER};

/// What a directory is known to have contained.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Expected {
    /// A shard of a data directory: it has a ledger if its [`Lineage`] has recorded any progress.
    #[default]
    Ledger,
    /// A snapshot of a release up to 0.4.0: every file has a header.
    Headers,
    /// A snapshot: every file holds a sealed segment.
    SealedSegments,
}

/// A segment found in a file.
pub(crate) struct SegmentInfo {
    pub(crate) file: FileId,
    pub(crate) id: SegmentId,
    /// Size of the file, in bytes.
    pub(crate) bytes: usize,
    /// `None` if the segment is not sealed.
    pub(crate) trailer: Option<Trailer>,
    /// Id of the hash key used for the tokens in the table of contents; `None` if it is lost.
    pub(crate) token_key_id: Option<u64>,
    /// The run in its header, or else in the ledger.
    run: u32,
    /// In the first segment of a run, the location at which the preceding WAL ends.
    pub(crate) prior_end: Option<LogLocation>,
    /// True if one of the two header copies is blank.
    pub(super) has_blank_copy: bool,
    /// The segment's entry in the ledger.
    pub(crate) listed: Option<LedgerEntry>,
    /// The damage that the first and last blocks show, unless it is limited to one header copy.
    pub(crate) damage: Option<DamagedPart>,
}

impl SegmentInfo {
    /// Returns the end of a segment in which an earlier recovery has found a loss.
    pub(super) fn incomplete_end(&self) -> Option<usize> {
        self.listed.filter(|it| it.condition == Condition::Incomplete).map(|it| it.end as usize)
    }
}

/// The files of a directory.
#[derive(Default)]
pub(crate) struct Inventory {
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
    /// Files whose header write or release was interrupted. They hold no needed data.
    pub(super) torn_files: Vec<FileId>,
    ledger: Option<(LedgerFile, Ledger)>,
    /// True if the ledger is that of another shard, which then also wrote the files without an owner.
    has_foreign_ledger: bool,
    expected: Expected,
    lineage: Lineage,
    /// The maximum size of a file that is not oversized.
    segment_bytes: usize,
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
pub(crate) fn take_inventory<D: Disk>(
    disk: &mut D,
    segment_bytes: usize,
    expected: Expected,
    lineage: Lineage,
) -> Result<Inventory, RecoveryError> {
    let mut ledger = read_ledger(disk)?;
    let foreign_ledger = ledger.take_if(|(_, it)| lineage.is_foreign(it.stamp.owner()));
    let mut inventory = Inventory {
        ledger,
        has_foreign_ledger: foreign_ledger.is_some(),
        expected,
        lineage,
        segment_bytes,
        ..Inventory::default()
    };
    for (file, bytes) in disk.files() {
        if file == FileId::CHECKPOINT {
            inventory.checkpoint_bytes = Some(bytes);
        }
        if !file.is_log() {
            continue;
        }
        let index = file.0 as usize;
        if inventory.files.len() <= index {
            inventory.files.resize(index + 1, None);
        }
        inventory.add_file(disk, file, bytes)?;
    }
    match foreign_ledger {
        Some((file, _)) => inventory.report_foreign(disk, file.id),
        None => inventory.report_missing(disk),
    }
    inventory
        .segments
        .sort_unstable_by_key(|segment| (segment.id, segment.listed.is_none(), segment.file));
    inventory.exclude_duplicates(disk);
    Ok(inventory)
}

/// Reads the ledger. If a crash has interrupted its growth, the larger valid file is the newer one.
fn read_ledger<D: Disk>(disk: &mut D) -> Result<Option<(LedgerFile, Ledger)>, RecoveryError> {
    let sizes = Ledger::bytes_for(0) as u64..=Ledger::bytes_for(FILE_COUNT_MAX as usize) as u64;
    let mut files = disk.files();
    files.retain(|(id, bytes)| {
        FileId::LEDGERS.contains(id) && bytes.is_power_of_two() && sizes.contains(bytes)
    });
    files.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    for (id, bytes) in files {
        let file = LedgerFile { id, bytes: bytes as usize };
        if let Some(ledger) = Ledger::decode(&read(disk, id, 0, file.bytes)?) {
            return Ok(Some((file, ledger)));
        }
    }
    Ok(None)
}

impl Inventory {
    /// Returns the state in which the WAL continues the ledger.
    pub(super) fn ledger_writer<D: Disk>(&self, disk: &D) -> LedgerWriter {
        let used = self.ledger.as_ref().map_or(FileId::LEDGERS[0], |(file, _)| file.id);
        let mut names = disk.files().into_iter().map(|(id, _)| id);
        let obsolete = names.find(|id| FileId::LEDGERS.contains(id) && *id != used);
        let runs = self.segments.iter().rev().map(|it| (it.id, it.run)).collect();
        LedgerWriter::new(self.ledger.as_ref(), obsolete, self.lineage.clone(), runs)
    }

    fn listed(&self, file: FileId) -> Option<LedgerEntry> {
        self.ledger.as_ref()?.1.entry(file)
    }

    /// Returns true if the ledger proves that a file holds no needed records.
    fn is_unlisted(&self, file: FileId) -> bool {
        self.ledger.as_ref().is_some_and(|(_, it)| it.entries.get(file.0 as usize) == Some(&None))
    }

    /// Returns true if compaction had replaced this segment. A crash has interrupted the release of
    /// its file, or the file is an older copy, whose records would resurrect deleted keys.
    fn is_replaced<D: Disk>(
        &self,
        disk: &mut D,
        file: FileId,
        id: SegmentId,
    ) -> Result<bool, RecoveryError> {
        let listed = || self.ledger.iter().flat_map(|(_, it)| it.numbered_entries());
        Ok(self.is_unlisted(file)
            && listed().any(|(_, it)| it.segment > id)
            && listed().all(|(_, it)| it.segment != id)
            && CommitHeader::read(id, &read(disk, file, DATA_START as u64, BLOCK_BYTES)?).is_some())
    }

    /// Returns true if a file was written by another shard, or by a copy of the directory.
    fn is_foreign(&self, file: FileId, header: &SegmentHeader) -> bool {
        let current = self.ledger.as_ref().filter(|(_, it)| !self.lineage.is_stale(it.stamp));
        let listed = current.and_then(|(_, it)| it.entry(file));
        self.lineage.is_foreign(header.owner)
            || (header.owner == NO_OWNER && self.has_foreign_ledger)
            || listed.is_some_and(|it| Some(it.segment) == header.segment && it.run != header.run)
    }

    fn report_foreign<D: Disk>(&mut self, disk: &D, file: FileId) {
        self.damages.push(Damage::new(disk.name(file), None, 0, 0, DamagedPart::ForeignFile));
    }

    fn is_regular_size(&self, bytes: u64) -> bool {
        bytes.is_power_of_two()
            && (SEGMENT_BYTES_MIN as u64..=self.segment_bytes as u64).contains(&bytes)
    }

    fn is_valid_size(&self, bytes: u64) -> bool {
        let is_oversized = bytes.is_multiple_of(SEGMENT_BYTES_MIN as u64)
            && (self.segment_bytes as u64..=FILE_BYTES_MAX as u64).contains(&bytes);
        is_oversized || self.is_regular_size(bytes)
    }

    /// Records a file without a known segment. One that is `Releasing` will be deleted.
    fn set_state(&mut self, file: FileId, state: FileState, bytes: u64) {
        let mut meta = FileMeta::new(state, SegmentId(0), u32::try_from(bytes).unwrap_or(u32::MAX));
        meta.damage.is_truncated = !self.is_valid_size(bytes);
        self.files[file.0 as usize] = Some(meta);
    }

    fn add_file<D: Disk>(
        &mut self,
        disk: &mut D,
        file: FileId,
        bytes: u64,
    ) -> Result<(), RecoveryError> {
        let header_state = if bytes < DATA_START as u64 {
            HeaderState::Blank
        } else {
            HeaderState::parse(&read(disk, file, 0, DATA_START)?)
        };
        let name = disk.name(file);
        let header = match header_state {
            HeaderState::UnknownFormat(format) => {
                return Err(RecoveryError::UnknownFormat { file: name, format });
            }
            HeaderState::Blank | HeaderState::Damaged => {
                return self.add_headerless(disk, file, bytes, &header_state);
            }
            HeaderState::Torn(_) if self.expected == Expected::SealedSegments => {
                return self.add_headerless(disk, file, bytes, &header_state);
            }
            HeaderState::Torn(headers) => {
                headers.iter().for_each(|header| self.merge_watermarks(header));
                self.torn_files.push(file);
                self.set_state(file, FileState::Releasing, bytes);
                return Ok(());
            }
            HeaderState::OneCorrupt(header) => {
                let part = DamagedPart::OneHeader;
                self.damages.push(Damage::new(name.clone(), header.segment, 0, BLOCK_BYTES, part));
                header
            }
            HeaderState::Intact(header) | HeaderState::OneBlank(header) => header,
        };
        if self.is_foreign(file, &header) {
            self.report_foreign(disk, file);
            return Ok(());
        }
        let expected = u64::from(header.file_bytes);
        if bytes > expected || !self.is_valid_size(expected) {
            return Err(RecoveryError::SizeMismatch { file: name, found: bytes, expected });
        }
        self.merge_watermarks(&header);
        let is_truncated = bytes < expected;
        let Some(id) = header.segment.filter(|_| !is_truncated || !self.is_unlisted(file)) else {
            let state = if is_truncated { FileState::Releasing } else { FileState::Free };
            self.set_state(file, state, bytes);
            return Ok(());
        };
        if self.is_replaced(disk, file, id)? {
            self.torn_files.push(file);
            self.set_state(file, FileState::Releasing, bytes);
            return Ok(());
        }
        let must_be_sealed = self.expected == Expected::SealedSegments;
        let segment = self.add_segment(disk, file, bytes, id)?;
        segment.token_key_id = Some(header.token_key_id);
        segment.run = header.run;
        segment.prior_end = header.prior_end;
        segment.has_blank_copy = matches!(header_state, HeaderState::OneBlank(_));
        if is_truncated || (must_be_sealed && segment.trailer.is_none()) {
            segment.damage = Some(DamagedPart::Tail);
        }
        Ok(())
    }

    /// Adds a file in which neither copy of the header is valid.
    fn add_headerless<D: Disk>(
        &mut self,
        disk: &mut D,
        file: FileId,
        bytes: u64,
        header_state: &HeaderState,
    ) -> Result<(), RecoveryError> {
        let has_data = ((DATA_START + BLOCK_BYTES) as u64..=FILE_BYTES_MAX as u64).contains(&bytes);
        if let Some(listed) = self.listed(file).filter(|_| has_data) {
            let segment = self.add_segment(disk, file, bytes, listed.segment)?;
            // Without a trailer, nothing shows that the damage is limited to the header.
            let part = segment.trailer.map_or(DamagedPart::Records, |_| DamagedPart::ListedHeaders);
            segment.damage = Some(part);
            return Ok(());
        }
        let is_new = matches!(header_state, HeaderState::Blank)
            && self.expected == Expected::Ledger
            && (!has_data || is_blank_inside(disk, file, bytes)?);
        // An oversized file may have been set aside for an open batch.
        let state = if is_new && self.is_valid_size(bytes) {
            FileState::Free
        } else if is_new || self.is_unlisted(file) {
            // The creation of the file was interrupted, or it is damaged but not needed.
            FileState::Releasing
        } else {
            let part = DamagedPart::BothHeaders;
            self.damages.push(Damage::new(disk.name(file), None, 0, DATA_START, part));
            FileState::Damaged
        };
        self.set_state(file, state, bytes);
        Ok(())
    }

    /// Adds a segment without the fields of its header.
    fn add_segment<D: Disk>(
        &mut self,
        disk: &mut D,
        file: FileId,
        file_bytes: u64,
        id: SegmentId,
    ) -> Result<&mut SegmentInfo, RecoveryError> {
        let bytes = file_bytes as usize / BLOCK_BYTES * BLOCK_BYTES;
        // Recovery corrects the state of a segment that turns out to be unsealed.
        let mut meta = FileMeta::new(FileState::Sealed, id, size_u32(bytes));
        meta.damage.is_truncated = !self.is_valid_size(file_bytes);
        self.files[file.0 as usize] = Some(meta);
        let tail = read(disk, file, (bytes - BLOCK_BYTES) as u64, BLOCK_BYTES)?;
        self.segments.push(SegmentInfo {
            file,
            id,
            bytes,
            trailer: read_trailer(id, &tail).filter(|_| !meta.damage.is_truncated),
            token_key_id: None,
            run: self.listed(file).map_or(0, |it| it.run),
            prior_end: None,
            has_blank_copy: false,
            listed: self.listed(file).filter(|it| it.segment == id),
            damage: None,
        });
        Ok(self.segments.last_mut().expect("a segment was added"))
    }

    /// Reports what the directory should contain but does not.
    fn report_missing<D: Disk>(&mut self, disk: &D) {
        let mut report = |file, segment, part| {
            self.damages.push(Damage::new(disk.name(file), segment, 0, 0, part));
        };
        let Some((ledger_file, ledger)) = &self.ledger else {
            if self.lineage.recorded().is_some() {
                report(FileId::LEDGERS[0], None, DamagedPart::Ledger);
            }
            return;
        };
        if self.lineage.is_stale(ledger.stamp) {
            report(ledger_file.id, None, DamagedPart::UnknownRecords(Lineage::STALE));
        }
        if ledger.has_loss {
            report(ledger_file.id, None, DamagedPart::UnacceptedLoss);
        }
        for (file, LedgerEntry { segment, .. }) in ledger.numbered_entries() {
            self.segment_max = self.segment_max.max(segment);
            let found = self.files.get(file.0 as usize).copied().flatten();
            if found.is_none_or(|it| it.id != segment) {
                report(file, Some(segment), DamagedPart::Segment);
            }
        }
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
                if let Some(duplicate) = &mut self.files[segment.file.0 as usize] {
                    duplicate.state = FileState::Damaged;
                    duplicate.id = SegmentId(0);
                }
                let part = DamagedPart::DuplicateSegment;
                let name = disk.name(segment.file);
                self.damages.push(Damage::new(name, Some(segment.id), 0, 0, part));
            }
            is_first
        });
    }
}

/// Returns true if a file has neither a first commit nor a trailer, like one that was never used.
fn is_blank_inside<D: Disk>(disk: &mut D, file: FileId, bytes: u64) -> Result<bool, RecoveryError> {
    let last = (bytes / BLOCK_BYTES as u64 - 1) * BLOCK_BYTES as u64;
    for offset in [DATA_START as u64, last] {
        if read(disk, file, offset, BLOCK_BYTES)?.iter().any(|byte| *byte != 0) {
            return Ok(false);
        }
    }
    Ok(true)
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
            owner: 3,
            run: 5,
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
