//! Sealing a segment: its table of contents is written after its records.

use std::collections::VecDeque;
use std::io;

use super::{Active, File, Log, Purpose, State};
use crate::backend::LogPosition;
use crate::disk::{Buffer, Disk, FileId, Op, is_out_of_space};
use crate::file::contents::Contents;
use crate::file::format::{Entry, SegmentId, contents_bytes};

/// A segment that is being sealed.
pub(super) struct Closing {
    pub(super) id: SegmentId,
    file: FileId,
    data_end: usize,
    /// All commits of the segment are durable once the WAL is durable up to this position.
    pub(super) after: LogPosition,
    progress: ClosingProgress,
    is_writing: bool,
}

enum ClosingProgress {
    /// Some commits may not be durable yet.
    AwaitingSync(Contents),
    /// The unwritten chunks of the table of contents, and the offset of the next one.
    Writing { chunks: VecDeque<Buffer>, offset: u64 },
}

impl Closing {
    pub(super) fn bytes(&self) -> usize {
        match &self.progress {
            ClosingProgress::AwaitingSync(contents) => contents.bytes(),
            ClosingProgress::Writing { chunks, .. } => chunks.iter().map(Buffer::capacity).sum(),
        }
    }
}

impl<D: Disk> Log<D> {
    /// Queues the formerly active segment to be sealed once its commits are durable.
    pub(super) fn start_sealing(&mut self, active: Active) {
        assert!(self.open.is_none(), "the open commit must be closed before its segment");
        assert_eq!(self.file(active.file).state, State::Active);
        self.file_mut(active.file).state = State::Closing;
        self.closing.push_back(Closing {
            id: active.id,
            file: active.file,
            data_end: active.end,
            after: self.position,
            progress: ClosingProgress::AwaitingSync(active.contents),
            is_writing: false,
        });
    }

    /// Starts sealing a segment that recovery found unsealed, using its recovered entries.
    pub(in crate::file) fn close_recovered(&mut self, file: FileId, entries: &[Entry]) {
        let File { id, data_end, bytes, .. } = *self.file(file);
        let mut contents = Contents::new(bytes as usize);
        entries.iter().for_each(|entry| contents.push(entry));
        self.file_mut(file).state = State::Closing;
        self.closing.push_back(Closing {
            id,
            file,
            data_end: data_end as usize,
            after: LogPosition(0),
            progress: ClosingProgress::AwaitingSync(contents),
            is_writing: false,
        });
    }

    /// Reactivates a segment that contains these records and no data after them.
    pub(in crate::file) fn resume_segment<'e>(
        &mut self,
        file: FileId,
        commit_index: u32,
        entries: impl Iterator<Item = &'e Entry>,
    ) {
        assert!(self.active.is_none());
        assert!(self.closing.is_empty());
        let File { id, data_end, bytes, .. } = *self.file(file);
        let mut contents = Contents::new(bytes as usize);
        entries.for_each(|entry| contents.push(entry));
        self.file_mut(file).state = State::Active;
        // This run continues the previous run's segment, so no header needs to record its end.
        self.before = None;
        let (bytes, end) = (bytes as usize, data_end as usize);
        self.active = Some(Active { file, id, bytes, end, commit_index, contents });
    }

    /// Returns true if the WAL cannot make progress: no operation is in flight, and either writes
    /// are blocked or all segments are sealed and no file is free.
    pub(in crate::file) fn is_stuck(&self) -> bool {
        let is_exhausted = self.closing.is_empty() && self.free.is_empty();
        (is_exhausted || self.is_blocked()) && !self.is_busy()
    }

    /// Writes the next chunk of the table of contents of a segment whose records are durable.
    pub(super) fn write_contents(&mut self) {
        let version_max = self.version_max;
        let Some(closing) = self.closing.front_mut() else { return };
        if closing.is_writing || closing.after > self.durable {
            return;
        }
        if let ClosingProgress::AwaitingSync(contents) = &mut closing.progress {
            let file_bytes =
                self.files[closing.file.0 as usize].expect("the segment has a file").bytes as usize;
            let contents = std::mem::take(contents);
            let data_end = u32::try_from(closing.data_end).expect("a segment has at most 64 MiB");
            let trailer = contents.trailer(data_end, version_max);
            let offset = (file_bytes - contents_bytes(contents.count() as usize)) as u64;
            let chunks = contents.close(closing.id, &trailer);
            closing.progress = ClosingProgress::Writing { chunks, offset };
        }
        let ClosingProgress::Writing { chunks, offset } = &mut closing.progress else { return };
        let buffer = chunks.pop_front().expect("a segment that is being sealed has a chunk left");
        let (file, at) = (closing.file, *offset);
        *offset += buffer.len() as u64;
        closing.is_writing = true;
        self.start(Purpose::Contents, Op::Write { file, offset: at, buffer, is_durable: true });
    }

    pub(super) fn complete_contents(&mut self, result: &io::Result<()>, buffer: Option<Buffer>) {
        let closing = self.closing.front_mut().expect("a segment is being sealed");
        assert!(closing.is_writing);
        closing.is_writing = false;
        if let Err(error) = result {
            if let (ClosingProgress::Writing { chunks, offset }, Some(buffer)) =
                (&mut closing.progress, buffer)
                && is_out_of_space(error)
            {
                *offset -= buffer.len() as u64;
                chunks.push_front(buffer);
                return self.on_out_of_space(error);
            }
            return self.fail(error);
        }
        if matches!(&closing.progress, ClosingProgress::Writing { chunks, .. } if chunks.is_empty())
        {
            let file = closing.file;
            self.closing.pop_front();
            let file = self.file_mut(file);
            if file.state == State::Closing {
                file.state = State::Sealed;
            }
        }
        self.on_writable();
    }
}
