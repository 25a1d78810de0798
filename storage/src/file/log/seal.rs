//! Sealing a segment: its table of contents is written after its records.

use std::collections::VecDeque;
use std::io;

use super::{ActiveSegment, FileMeta, FileState, Purpose, Wal};
use crate::backend::LogPosition;
use crate::disk::{Buffer, Disk, FileId, Op, is_out_of_space};
use crate::file::format::{SegmentId, TocEntry, toc_bytes};
use crate::file::toc::TocBuilder;

/// A segment that is being sealed.
pub(super) struct SealJob {
    pub(super) id: SegmentId,
    file: FileId,
    data_end: usize,
    /// All commits of the segment are durable once the WAL is durable up to this position.
    pub(super) last_commit: LogPosition,
    stage: SealStage,
    is_writing: bool,
}

enum SealStage {
    /// Some commits may not be durable yet.
    AwaitingSync(TocBuilder),
    /// The unwritten chunks of the table of contents, and the offset of the next one.
    Writing { chunks: VecDeque<Buffer>, offset: u64 },
}

impl SealJob {
    pub(super) fn memory_bytes(&self) -> usize {
        match &self.stage {
            SealStage::AwaitingSync(toc) => toc.memory_bytes(),
            SealStage::Writing { chunks, .. } => chunks.iter().map(Buffer::capacity).sum(),
        }
    }
}

impl<D: Disk> Wal<D> {
    /// Queues the formerly active segment to be sealed once its commits are durable.
    pub(super) fn start_sealing(&mut self, active: ActiveSegment) {
        assert!(self.open.is_none(), "the open commit must be closed before its segment");
        assert_eq!(self.file(active.file).state, FileState::Active);
        self.file_mut(active.file).state = FileState::Sealing;
        self.sealing.push_back(SealJob {
            id: active.id,
            file: active.file,
            data_end: active.end,
            last_commit: self.position,
            stage: SealStage::AwaitingSync(active.toc),
            is_writing: false,
        });
    }

    /// Starts sealing a segment that recovery found unsealed, using its recovered entries.
    pub(in crate::file) fn seal_recovered(&mut self, file: FileId, entries: &[TocEntry]) {
        let FileMeta { id, data_end, bytes, .. } = *self.file(file);
        let mut toc = TocBuilder::new(bytes as usize);
        entries.iter().for_each(|entry| toc.push(entry));
        self.file_mut(file).state = FileState::Sealing;
        self.sealing.push_back(SealJob {
            id,
            file,
            data_end: data_end as usize,
            last_commit: LogPosition(0),
            stage: SealStage::AwaitingSync(toc),
            is_writing: false,
        });
    }

    /// Reactivates a segment that contains these records and no data after them.
    pub(in crate::file) fn resume_segment<'e>(
        &mut self,
        file: FileId,
        commit_index: u32,
        entries: impl Iterator<Item = &'e TocEntry>,
    ) {
        assert!(self.active.is_none());
        assert!(self.sealing.is_empty());
        let FileMeta { id, data_end, bytes, .. } = *self.file(file);
        let mut toc = TocBuilder::new(bytes as usize);
        entries.for_each(|entry| toc.push(entry));
        self.file_mut(file).state = FileState::Active;
        // This run continues the previous run's segment, so no header needs to record its end.
        self.prior_end = None;
        let (bytes, end) = (bytes as usize, data_end as usize);
        self.active = Some(ActiveSegment { file, id, bytes, end, commit_index, toc });
    }

    /// Returns true if the WAL cannot make progress: no operation is in flight, and either writes
    /// are blocked or all segments are sealed and no file is free.
    pub(in crate::file) fn is_stuck(&self) -> bool {
        let is_exhausted = self.sealing.is_empty() && self.free.is_empty();
        (is_exhausted || self.is_blocked()) && !self.is_busy()
    }

    /// Writes the next chunk of the table of contents of a segment whose records are durable.
    pub(super) fn write_toc(&mut self) {
        let version_max = self.version_max;
        let Some(job) = self.sealing.front_mut() else { return };
        if job.is_writing || job.last_commit > self.durable {
            return;
        }
        if let SealStage::AwaitingSync(toc) = &mut job.stage {
            let file_bytes =
                self.files[job.file.0 as usize].expect("the segment has a file").bytes as usize;
            let toc = std::mem::take(toc);
            let data_end = u32::try_from(job.data_end).expect("a segment has at most 64 MiB");
            let trailer = toc.trailer(data_end, version_max);
            let offset = (file_bytes - toc_bytes(toc.count() as usize)) as u64;
            let chunks = toc.finish(job.id, &trailer);
            job.stage = SealStage::Writing { chunks, offset };
        }
        let SealStage::Writing { chunks, offset } = &mut job.stage else { return };
        let buffer = chunks.pop_front().expect("a segment that is being sealed has a chunk left");
        let (file, at) = (job.file, *offset);
        *offset += buffer.len() as u64;
        job.is_writing = true;
        self.submit(Purpose::Toc, Op::Write { file, offset: at, buffer, is_durable: true });
    }

    pub(super) fn complete_toc(&mut self, result: &io::Result<()>, buffer: Option<Buffer>) {
        let job = self.sealing.front_mut().expect("a segment is being sealed");
        assert!(job.is_writing);
        job.is_writing = false;
        if let Err(error) = result {
            if let (SealStage::Writing { chunks, offset }, Some(buffer)) = (&mut job.stage, buffer)
                && is_out_of_space(error)
            {
                *offset -= buffer.len() as u64;
                chunks.push_front(buffer);
                return self.on_out_of_space(error);
            }
            return self.fail(error);
        }
        if matches!(&job.stage, SealStage::Writing { chunks, .. } if chunks.is_empty()) {
            let file = job.file;
            self.sealing.pop_front();
            let file = self.file_mut(file);
            if file.state == FileState::Sealing {
                file.state = FileState::Sealed;
            }
        }
        self.on_writable();
    }
}
