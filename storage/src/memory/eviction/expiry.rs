//! Runs the expiry sweep on demand, so that a full store frees expired records before it evicts a
//! live one or rejects a write.
//!
//! A store does not know whether any record has expired, and cannot search all of them for each
//! write. It therefore sweeps in steps for as long as they find expired records, as Redis does in
//! its active expiry cycle, and otherwise takes one step per millisecond.

use gridkv_cluster::WallTime;

use crate::backend::Tombstones;

/// The budget of a step, in index slots. A part of the index without expired records costs one.
pub(crate) const SWEEP_STEP_SLOTS: usize = 4_096;
/// A store that can evict pauses after a step that finds fewer records, because most of its CPU time
/// would otherwise go into the search for the last percent of its memory.
const YIELD_COUNT_MIN: usize = 32;

/// Decides when a store at its memory limit takes a step of the expiry sweep.
#[derive(Debug, Default)]
pub(crate) struct UrgentSweep {
    /// The cutoff of the caller's last sweep. A replica may reclaim no later record.
    allowed_cutoff: Option<WallTime>,
    /// The cutoff for which no further step is worthwhile.
    exhausted_cutoff: Option<WallTime>,
    has_progressed: bool,
}

impl UrgentSweep {
    /// Records the cutoff of a sweep that the store's caller has requested.
    pub(crate) const fn allow(&mut self, cutoff: WallTime) {
        self.allowed_cutoff = Some(cutoff);
    }

    /// Returns the cutoff for a step, if one is due.
    pub(crate) fn start_step(&mut self, tombstones: Tombstones, now: WallTime) -> Option<WallTime> {
        self.has_progressed = false;
        let cutoff = match tombstones {
            Tombstones::Drop => now,
            Tombstones::Keep => self.allowed_cutoff?,
        };
        (self.exhausted_cutoff != Some(cutoff)).then_some(cutoff)
    }

    /// Records that a step has reclaimed `count` records of a store that could evict
    /// `candidate_count` others.
    pub(crate) fn finish_step(&mut self, cutoff: WallTime, count: usize, candidate_count: u64) {
        let count_min = if candidate_count > 0 { YIELD_COUNT_MIN } else { 1 };
        self.has_progressed = count >= count_min;
        self.exhausted_cutoff = (!self.has_progressed).then_some(cutoff);
    }

    /// Returns true if the next step is likely to free more, so that writes should wait for it.
    pub(crate) const fn has_progressed(&self) -> bool {
        self.has_progressed
    }
}
