//! Compaction on a full disk, where it is the only source of space.
//!
//! It starts before the WAL's reserve is used up, so that deletions rarely wait, and settles for a
//! smaller gain once they do. The active segment is a candidate too: every commit takes a block, so
//! deletions and heads turn the reserve into padding there.

use super::{Candidate, GAIN_PERCENT_MIN, Job, Stage, gain, retained_bytes};
use crate::disk::{BLOCK_BYTES, Disk, FileId};
use crate::file::FileStorage;
use crate::file::format::DATA_START;
use crate::file::log::{AppendError, FileDamage, FileMeta, FileState, Priority, capacity};

/// The copies of a segment's records need at most their size divided by this for padding.
const PADDING_DIVISOR: u64 = 128;

/// Returns an upper bound on the space for copies of `retained` bytes of a file's records. Their
/// table of contents is no larger than they are, or than the one that the file has.
pub(super) fn copy_bytes(file: &FileMeta, retained: u64) -> u64 {
    let toc_bytes = u64::from(file.bytes - file.data_end).saturating_sub(BLOCK_BYTES as u64);
    retained + retained.min(toc_bytes)
}

impl<D: Disk> FileStorage<D> {
    /// Returns true if compaction can free space for the appends that were denied.
    pub(in crate::file) fn can_reclaim(&self) -> bool {
        // The next job starts only after the files of the last one have been freed.
        let has_next_step =
            || if self.can_free() { self.can_free_now() } else { self.pick_for_space().is_some() };
        self.compaction.job.is_some() || self.log.is_freeing() || has_next_step()
    }

    /// Returns false if the rest of the reserve is needed for a damaged file, once the errors of the disk have ended.
    pub(in crate::file) fn may_overdraw(&self) -> bool {
        let oldest_segments = self.log.oldest_segments();
        let may_recover = |&(number, file): &(FileId, &FileMeta)| {
            let FileDamage { is_readable, has_bad_blocks, is_salvaged, awaits_retry, .. } =
                file.damage;
            file.state == FileState::Damaged
                && (is_readable != Some(false) || has_bad_blocks)
                && (!is_salvaged || awaits_retry)
                && !self.log.disk.is_hard_linked(number)
        };
        // Returns `None` if it is too late for the file.
        let has_margin = |(number, file): (FileId, &FileMeta)| {
            let needed = copy_bytes(file, retained_bytes(number, file, &oldest_segments));
            let spare_bytes = self.log.compaction_space(file).checked_sub(needed)?;
            Some(spare_bytes > u64::from(file.bytes) / 32 + 2 * BLOCK_BYTES as u64)
        };
        self.log.numbered_files().filter(may_recover).filter_map(has_margin).max().unwrap_or(true)
    }

    /// Chooses the file that frees the most space, if the disk is full.
    pub(super) fn pick_for_space(&self) -> Option<Job> {
        if !self.log.is_short() {
            return None;
        }
        let (oldest_segments, denied) = (self.log.oldest_segments(), self.log.denied_priority());
        let copies_since = self.compaction.copies_since.filter(|it| it.0 == self.log.client_bytes);
        let (mut candidates, mut oldest, mut tombstone_bytes) = (Vec::new(), None, 0);
        for (number, file) in self.log.numbered_files() {
            let retained = retained_bytes(number, file, &oldest_segments);
            let is_active = file.state == FileState::Active;
            let gain = match file.state {
                FileState::Active => {
                    u64::from(file.data_end).saturating_sub(DATA_START as u64 + retained)
                }
                FileState::Damaged if file.damage.is_readable != Some(true) => continue,
                FileState::Sealing | FileState::Sealed | FileState::Damaged => {
                    gain(file, retained, !self.log.awaits_admitted())
                }
                _ => continue,
            };
            tombstone_bytes += retained - file.compacted_bytes();
            let share = u64::from(file.bytes) * GAIN_PERCENT_MIN / 100;
            let gain_min = match denied {
                None | Some(Priority::Client) if is_active => retained.max(2 * share),
                // Its padding is that of compaction, and would only be produced again.
                _ if copies_since.is_some_and(|it| file.id >= it.1) => share.max(retained / 4),
                None => share,
                Some(_) => retained / PADDING_DIVISOR,
            };
            let candidate = Candidate { retained, gain, file: number, segment: file.id };
            if gain > gain_min + BLOCK_BYTES as u64 {
                candidates.push(candidate);
            } else if file.id == oldest_segments.oldest() && !is_active {
                oldest = Some((candidate, share));
            }
        }
        candidates.sort_unstable_by_key(|it| std::cmp::Reverse(it.gain));
        // Tombstones are dropped only after the segments that precede them have been rewritten.
        let oldest =
            oldest.filter(|it| denied >= Some(Priority::Deletion) && tombstone_bytes > it.1);
        candidates.extend(oldest.map(|(candidate, _)| candidate));
        let is_feasible =
            |it: &Candidate| self.can_copy(it.file, it.retained) && self.returns_space(it);
        candidates.into_iter().find(is_feasible).map(|it| self.new_job(it))
    }

    /// Returns false if the disk is too full for `retained` bytes of a file's records.
    pub(super) fn can_copy(&self, number: FileId, retained: u64) -> bool {
        let file = self.log.file(number);
        let has_space = !self.log.is_short()
            || copy_bytes(file, retained).max(1) <= self.log.compaction_space(file);
        (retained == 0 && file.state != FileState::Active)
            || (has_space && !self.compaction.abandoned.contains(&number))
    }

    /// Returns false if the copies would use up the reserve, because a snapshot keeps the file.
    pub(super) fn returns_space(&self, candidate: &Candidate) -> bool {
        !self.log.is_short()
            || candidate.retained == 0
            || !self.log.disk.is_hard_linked(candidate.file)
    }

    /// Returns a lower bound on the writable space that the rest of the running job adds.
    pub(super) fn expected_bytes(&self) -> u64 {
        let file =
            self.compaction.job.iter().find(|it| !it.is_dry_run).map(|job| self.log.file(job.file));
        file.filter(|file| file.state != FileState::Active && self.log.is_short()).map_or(0, |it| {
            capacity(it).saturating_sub(copy_bytes(it, it.compacted_bytes() + it.tombstone_bytes))
        })
    }

    pub(super) fn is_unsealed(&self, job: &Job) -> bool {
        matches!(self.log.file(job.file).state, FileState::Active | FileState::Sealing)
    }

    /// Closes the job's segment if it is still active, and starts the writes that this needs.
    pub(super) fn close_segment(&mut self, job: &mut Job) {
        if self.log.file(job.file).state == FileState::Active {
            if self.log.force_roll(Priority::Compaction) == Err(AppendError::Full) {
                job.stage = Stage::Abandoned;
            }
            self.log.tick(self.log.now());
        }
    }
}
