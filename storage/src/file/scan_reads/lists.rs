//! Reads the keys of a window from the [key lists](crate::file::format::key_list) of their segments.

use std::io;
use std::ops::Range;

use gridkv_cluster::{Mutation, Version};

use super::window::ScanWindow;
use crate::disk::{BLOCK_BYTES, Buffer, Disk, FileId, Op, OpId};
use crate::file::FileStorage;
use crate::file::format::SegmentId;
use crate::file::format::key_list::{self, Directory};
use crate::file::log::FileState;

/// Fewer keys of a segment are read from their records.
const WANTED_COUNT_MIN: usize = 4;
/// Most directories have at most this size.
const DIRECTORY_BYTES: usize = 4 * BLOCK_BYTES;
/// The keys of a read are hashed and searched in about half a millisecond.
const READ_BYTES_MAX: usize = 64 << 10;

/// What a window has yet to read of one list.
#[derive(Clone, Debug)]
pub(super) struct ListRead {
    window_id: u64,
    file: FileId,
    segment: SegmentId,
    /// The number of keys that the window lacks, and whose records are in the segment.
    wanted_count: usize,
    part: Part,
}

/// Bytes of a list, relative to its start.
#[derive(Clone, Debug)]
enum Part {
    /// This many, which should include the directory.
    Directory(usize),
    Keys(Range<usize>),
}

impl<D: Disk> FileStorage<D> {
    /// Chooses the lists for a window whose keys have been selected.
    pub(super) fn plan_lists(&self, window: &mut ScanWindow) {
        let mut counts = vec![0; self.log.files.len()];
        for file in window.unread_files() {
            counts.get_mut(file.0 as usize).into_iter().for_each(|count| *count += 1);
        }
        for (file, meta) in self.log.numbered_files() {
            let (wanted_count, part) = (counts[file.0 as usize], Part::Directory(DIRECTORY_BYTES));
            if wanted_count >= WANTED_COUNT_MIN {
                let (window_id, segment) = (window.id, meta.id);
                window.lists.push(ListRead { window_id, file, segment, wanted_count, part });
            }
        }
    }

    /// Starts a read of a list, or replaces it by the next one.
    pub(super) fn start_list_read(&mut self, window: &mut ScanWindow, mut read: ListRead) {
        let meta = self.log.files.get(read.file.0 as usize).copied().flatten();
        let is_sealed = |state| matches!(state, FileState::Sealed | FileState::Damaged);
        let Some(meta) = meta.filter(|it| it.id == read.segment && is_sealed(it.state)) else {
            return;
        };
        let bytes = match (read.part.clone(), self.scan_reads.directories.get(&read.segment)) {
            (Part::Directory(len), None) => 0..len,
            (Part::Directory(_), Some(directory)) => {
                let [first, last] = window.bounds().map(|it| self.range.token_at(it));
                let bytes = first.zip(last).map_or(0..0, |it| directory.locate(it.0, it.1));
                if bytes.len() / BLOCK_BYTES <= read.wanted_count {
                    window.lists.push(ListRead { part: Part::Keys(bytes), ..read });
                }
                return;
            }
            (Part::Keys(bytes), _) => {
                let end = bytes.end.min(bytes.start + READ_BYTES_MAX);
                if end < bytes.end {
                    window
                        .lists
                        .push(ListRead { part: Part::Keys(end..bytes.end), ..read.clone() });
                }
                read.part = Part::Keys(bytes.start..end);
                bytes.start..end
            }
        };
        let start = meta.data_end as usize + bytes.start;
        let len = bytes.len().min((meta.bytes as usize).saturating_sub(start));
        if len > 0 {
            let id = self.submit_scan_read(window, read.file, start, len);
            self.scan_reads.lists_in_flight.insert(id, (read, len));
        }
    }

    /// Handles the completion of a read of a list. After an error, the records are read instead.
    pub(super) fn complete_list_read(
        &mut self,
        id: OpId,
        result: &io::Result<()>,
        buffer: Option<Buffer>,
    ) {
        let Some((read, len)) = self.scan_reads.lists_in_flight.remove(&id) else { return };
        let (at, mut window) = self.end_scan_read(read.window_id, read.file, len);
        let bytes = buffer.as_deref().filter(|_| result.is_ok()).unwrap_or_default();
        match read.part {
            Part::Directory(requested) => match Directory::read(read.segment, bytes) {
                Ok(directory) => {
                    self.scan_reads.directories.insert(read.segment, directory);
                    window.lists.push(read);
                }
                Err(len) if len > requested => {
                    window.lists.push(ListRead { part: Part::Directory(len), ..read });
                }
                Err(_) => {}
            },
            Part::Keys(_) => {
                for key in key_list::read_keys(read.segment, bytes) {
                    let token =
                        Some(self.token_key.token(key)).filter(|it| self.range.contains(*it));
                    if let Some(item) =
                        token.and_then(|it| window.unread_item(self.key_id(it, key)))
                    {
                        window.put(item, &Mutation::new(key, None, Version::ZERO));
                    }
                }
            }
        }
        self.resume_window(at, window, buffer);
    }

    pub(super) fn submit_scan_read(
        &mut self,
        window: &mut ScanWindow,
        file: FileId,
        offset: usize,
        len: usize,
    ) -> OpId {
        window.reads_in_flight += 1;
        self.log.file_mut(file).reader_count += 1;
        self.reads.read_count += 1;
        self.scan_reads.in_flight_bytes += len;
        let mut buffer = self.scan_reads.buffers.pop().unwrap_or_default();
        buffer.resize(len, 0);
        self.log.disk.submit(Op::Read { file, offset: offset as u64, buffer })
    }
}
