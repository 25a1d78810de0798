//! A disk without room: what a log does until there is some again.
//!
//! | what finds no room | what follows |
//! |---|---|
//! | a new file | writes of values are refused; but they wait while space of removed files is about to be given back |
//! | a write into a file that has its full size | all writes are refused, and what was to be written is tried again |
//!
//! A shard is not alone on its disk. So the logs of a node tell each other who has space to give back, and who needs it:
//! then it is given back at once rather than little by little.
//!
//! # Why a write into a file may need room
//!
//! btrfs writes each block to a new place. XFS does so for blocks that another file shares, and a plain `cp` of the
//! directory makes it share all of them.

use std::io;
use std::time::Duration;

use super::{FULL_RETRY, Log, Priority, Purpose};
use crate::disk::{Disk, Room, SharedRoom};

/// Time between two attempts to create a file while others are being removed.
const COMING_RETRY: Duration = Duration::from_millis(20);
/// Writes wait no longer for space that is about to be given back.
const COMING_TIME_MAX: Duration = Duration::from_secs(10);

impl<D: Disk> Log<D> {
    /// Sets what the logs of a node share.
    pub(in crate::file) fn share_room(&mut self, shared: SharedRoom) {
        self.room = Room::new(shared);
    }

    /// Tells the other logs whether this one has space to give back. `has_emptied` says whether files wait to be freed.
    pub(in crate::file) fn tell_surplus(&mut self, has_emptied: bool) {
        let is_leaving = |it: &Purpose| matches!(it, Purpose::Free(_) | Purpose::Delete(_));
        let gives = has_emptied
            || self.holds_removed
            || self.free.len() > 1
            || self.operations.values().any(is_leaving);
        self.room.set_giver(gives);
    }

    /// True when space has to be given back as fast as possible.
    pub(super) fn is_space_wanted(&self) -> bool {
        self.is_full() || self.room.is_wanted(self.now)
    }

    /// Called when no file could be created. Returns true when there will be room soon, so that writes wait for it.
    pub(super) fn awaits_space(&mut self) -> bool {
        let since = *self.awaits_since.get_or_insert(self.now);
        // A start does not wait: reads are served without a segment.
        let is_coming = self.has_active()
            && self.now.saturating_since(since) < COMING_TIME_MAX
            && self.room.want(self.now);
        self.coming_at = is_coming.then(|| self.now + COMING_RETRY);
        is_coming
    }

    /// Called when a write into a file found no room. It is tried again later.
    pub(in crate::file) fn lack_room(&mut self, error: &io::Error) {
        if self.blocked_until.is_none() {
            tracing::error!(%error, "the disk has no room for the log, which takes no writes until there is some");
        }
        self.blocked_until = Some(self.now + FULL_RETRY);
    }

    /// Called when a write has succeeded.
    pub(super) fn tell_writable(&mut self) {
        if self.blocked_until.take().is_some() {
            tracing::info!("the log is written again");
        }
    }

    /// True after a write has found no room, until one succeeds. What was appended is not durable meanwhile.
    pub(in crate::file) const fn is_blocked(&self) -> bool {
        self.blocked_until.is_some()
    }

    /// True when it is too early for the next attempt.
    pub(super) fn is_pausing(&self) -> bool {
        self.blocked_until.is_some_and(|until| self.now < until)
    }

    /// Looks whether there is room again, where no write of its own would show it.
    pub(super) fn look_for_room(&mut self) {
        if self.is_short {
            self.is_short = self.disk.lacks_room();
        }
        if self.is_blocked() && !self.is_pausing() && !self.has_writes() {
            self.tell_writable();
        }
    }

    /// True when something is to be written, and so will show whether there is room.
    fn has_writes(&self) -> bool {
        let commits = self.queue.len() + usize::from(self.open.is_some());
        let (needs_spare, needs_free) = self.needs();
        let needs_file = needs_spare || needs_free || !self.half_free.is_empty();
        commits > 0 || !self.closing.is_empty() || needs_file || self.is_busy()
    }

    /// True when a write must not be appended, since it could not be written.
    pub(super) fn is_unwritable(&mut self, priority: Priority) -> bool {
        if self.is_blocked() {
            return true;
        }
        // Once for each commit. Deletions may take the last blocks.
        if priority.adds_data() && self.open.is_none() {
            self.is_short = self.disk.lacks_room();
        }
        self.is_short && priority.adds_data()
    }
}
