//! Compaction of damaged files, which gives damage an end.
//!
//! Compaction skips what it cannot read, and copies the rest. The file is then kept only as long as
//! an unreadable record may matter:
//!
//! - A live record stays until it is repaired, replaced or deleted, and its reads fail meanwhile.
//! - A tombstone is still effective through the table of contents, but cannot be copied without its
//!   key. The older segments are compacted instead, after which it shadows nothing.
//!
//! An error of the disk may end at any time. The records on bad blocks are therefore read again at growing intervals.
//! A file is tried again once such a read succeeds, and after an outage.
//!
//! On a full disk, the copies of any file may use the reserve only after a dry run has shown that they will free it.

use std::time::Duration;

use gridkv_cluster::Instant;

use super::shortage::copy_bytes;
use super::{Candidate, Job, Stage, retained_bytes};
use crate::disk::{BLOCK_BYTES, Buffer, Disk, FileId};
use crate::file::FileStorage;
use crate::file::format::{COMMIT_HEADER_BYTES, CommitHeader, GRANULE_BYTES, read_record};
use crate::file::log::{FileMeta, FileState};

/// Bytes to read for a commit of unknown length. A longer commit consists of a single record.
const UNKNOWN_COMMIT_BYTES: usize = 1 << 20;
const RETRY_INTERVAL_MIN: Duration = Duration::from_secs(1);
const RETRY_INTERVAL_MAX: Duration = Duration::from_mins(10);

/// The schedule on which the files with failed reads are tried again.
#[derive(Default)]
pub(super) struct Retry {
    pub(super) due_at: Option<Instant>,
    /// Zero once a retry has found no such file.
    interval: Duration,
}

impl super::Compaction {
    /// Makes the next retry follow soon.
    pub(in crate::file) fn skip_backoff(&mut self) {
        self.retry = Retry {
            due_at: self.retry.due_at.filter(|_| self.retry.interval.is_zero()),
            ..Retry::default()
        };
    }
}

impl<D: Disk> FileStorage<D> {
    pub(in crate::file) fn schedule_retry(&mut self, file: FileId) {
        self.log.file_mut(file).damage.awaits_retry = true;
        self.start_retry_timer();
    }

    pub(super) fn start_retry_timer(&mut self) {
        let Retry { due_at, interval } = &mut self.compaction.retry;
        due_at.get_or_insert(self.log.now() + RETRY_INTERVAL_MIN.max(*interval));
    }

    /// Makes those files candidates again, if that is due.
    pub(super) fn retry_failed_reads(&mut self) {
        let now = self.log.now();
        if self.compaction.retry.due_at.is_none_or(|at| now < at) {
            return;
        }
        let mut has_found = false;
        let damaged = self.log.numbered_files().filter(|(_, it)| it.state == FileState::Damaged);
        for file in damaged.map(|(file, _)| file).collect::<Vec<_>>() {
            let FileMeta { id, damage, live_bytes, .. } = self.log.file_mut(file);
            damage.is_salvaged &= !std::mem::take(&mut damage.awaits_retry);
            if !damage.is_salvaged {
                damage.is_readable.take_if(|it| !*it);
                has_found |= damage.is_readable.is_none();
            } else if damage.has_bad_blocks && *live_bytes > 0 {
                self.scrub.repeat_check(file, *id);
                has_found = true;
            }
        }
        let doubled = 2 * self.compaction.retry.interval;
        let interval = doubled.clamp(RETRY_INTERVAL_MIN, RETRY_INTERVAL_MAX);
        let next = Retry { due_at: Some(now + interval), interval };
        self.compaction.retry = if has_found { next } else { Retry::default() };
        self.trigger_compaction();
    }

    /// Marks a sealed file as damaged. Its readable records remain available.
    pub(in crate::file) fn quarantine(&mut self, file: FileId, offset: usize, reason: &str) {
        self.damaged_count += 1;
        self.request_images();
        self.log.mark_damaged(file);
        let file = self.log.disk.name(file);
        tracing::error!(
            directory = %self.directory, file, offset, reason,
            "a WAL segment is damaged; its readable records will be copied"
        );
    }

    /// Returns the number of damaged files that a snapshot would include. Missing files count as one.
    pub(in crate::file) fn damaged_file_count(&self) -> u64 {
        let is_damaged = |file: &&FileMeta| match file.state {
            FileState::Emptied => file.damage.is_salvaged,
            state => state == FileState::Damaged,
        };
        self.log.files.iter().flatten().filter(is_damaged).count() as u64
            + u64::from(self.log.disk.has_missing_files())
    }

    /// Chooses the next step towards freeing a damaged file.
    pub(super) fn pick_for_damage(&self) -> Option<Job> {
        // The file may be the only evidence of a loss.
        if !self.log.ledger.is_durable() {
            return None;
        }
        let oldest_segments = self.log.oldest_segments();
        let candidate = |(file, meta): (FileId, &FileMeta)| {
            let retained = retained_bytes(file, meta, &oldest_segments);
            Candidate { retained, gain: 0, file, segment: meta.id }
        };
        let is_oldest =
            |it: &FileMeta| it.id == oldest_segments.oldest() && it.state == FileState::Sealed;
        let mut damaged =
            self.log.numbered_files().filter(|(_, it)| it.state == FileState::Damaged);
        let job = |chosen| Job { is_urgent: false, ..self.new_job(chosen) };
        damaged.find_map(|(file, meta)| {
            let (own, damage) = (candidate((file, meta)), meta.damage);
            match meta.live_bytes {
                0 if own.retained == 0 => Some(job(own)),
                _ if !damage.is_salvaged && self.can_afford(&own) => Some(job(own)),
                _ if !damage.is_salvaged && damage.is_readable.is_none() => {
                    Some(Job { is_dry_run: true, ..job(own) })
                }
                _ if self.log.is_short() => None,
                0 => {
                    self.log.numbered_files().find(|(_, it)| is_oldest(it)).map(candidate).map(job)
                }
                _ => None,
            }
        })
    }

    /// Begins a dry run of the rest of a job if its copies would need the reserve, and may not free its file.
    pub(super) fn protect_reserve(&self, job: &mut Job) {
        if self.log.is_short() && !job.is_dry_run && (job.has_skipped || !job.is_verified) {
            let retained =
                retained_bytes(job.file, self.log.file(job.file), &self.log.oldest_segments());
            if !self.can_afford(&Candidate {
                retained,
                gain: 0,
                file: job.file,
                segment: job.segment,
            }) {
                (job.is_dry_run, job.resume_offset) = (true, Some(job.offset));
            }
        }
    }

    /// An interrupted job continues if the rest is intact. A file that is readable again competes for the space of a
    /// full disk like an intact one.
    pub(super) fn finish_dry_run(&mut self, job: Job) {
        if let Some(offset) = job.resume_offset.filter(|_| !job.has_skipped) {
            let stage = Stage::NeedsRead;
            self.compaction.job =
                Some(Job { offset, is_dry_run: false, is_verified: true, stage, ..job });
            return;
        }
        self.log.file_mut(job.file).damage.is_readable = Some(!job.has_skipped);
        if job.has_skipped {
            self.start_retry_timer();
        }
    }

    /// Returns true if the copies would leave the shares of compaction and deletions, even if they free nothing.
    fn can_afford(&self, candidate: &Candidate) -> bool {
        let file = self.log.file(candidate.file);
        !self.log.is_short()
            || (copy_bytes(file, candidate.retained) <= self.log.spare_bytes()
                && self.can_copy(candidate.file, candidate.retained)
                && self.returns_space(candidate))
    }

    /// Records that the bytes at offset `at` of the current chunk are invalid.
    fn on_invalid_bytes(&mut self, job: &mut Job, at: usize) {
        // Recovery has given up on the unreadable records of an incomplete file.
        if !job.has_skipped && !self.log.file(job.file).damage.is_incomplete {
            job.has_skipped = true;
            self.quarantine(job.file, job.offset + at, "a commit is damaged");
        }
    }

    /// Handles a chunk that does not start with a valid commit.
    pub(super) fn skip_commit_header(&mut self, job: &mut Job, bytes: Buffer) {
        self.on_invalid_bytes(job, 0);
        let FileMeta { data_end, damage, .. } = *self.log.file(job.file);
        let mut blocks = (BLOCK_BYTES..bytes.len()).step_by(BLOCK_BYTES);
        let next = blocks.find(|at| CommitHeader::read(job.segment, &bytes[*at..]).is_some());
        let has_more = job.offset + bytes.len() < data_end as usize;
        if next.is_none() && has_more && bytes.len() < UNKNOWN_COMMIT_BYTES {
            return self.read_chunk(job, UNKNOWN_COMMIT_BYTES);
        }
        let end = next.unwrap_or(bytes.len());
        // The records of this commit are in use only if a table of contents has listed them.
        let at = if damage.is_incomplete { end } else { COMMIT_HEADER_BYTES };
        job.stage = Stage::Copying { bytes, at, end };
    }

    /// Returns the offset of the next valid record after `at`, or of the place to resume the search.
    pub(super) fn skip_record(&mut self, job: &mut Job, commit: &[u8], at: usize) -> usize {
        self.on_invalid_bytes(job, at);
        let end = (at + BLOCK_BYTES).min(commit.len());
        let mut offsets = (at + GRANULE_BYTES..end).step_by(GRANULE_BYTES);
        offsets.find(|it| read_record(job.segment, &commit[*it..]).is_some()).unwrap_or(end)
    }
}
