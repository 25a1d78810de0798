//! Reservations: space in the active segment for batches that are appended later.
//!
//! # Invariants
//!
//! - The active segment has space for all reservations, each in a commit of its own.
//! - The WAL therefore does not roll over while it has any. Once an append waits for that, no further
//!   reservation is made.

use super::{AppendError, Priority, Wal};
use crate::backend::{Reservation, Reservations};
use crate::disk::{BLOCK_BYTES, Disk};
use crate::file::format::COMMIT_HEADER_BYTES;

#[derive(Default)]
pub(super) struct Reserved {
    pub(super) total: Reservations,
    /// True if an append waits for all reservations to end.
    pub(super) is_awaited: bool,
}

/// Returns the space to reserve for a batch of [`Wal::batch_bytes`].
pub(in crate::file) const fn reservation_bytes(batch_bytes: usize) -> usize {
    (COMMIT_HEADER_BYTES + batch_bytes).next_multiple_of(BLOCK_BYTES)
}

impl<D: Disk> Wal<D> {
    /// Like [`Wal::admit`], but keeps the space. `bytes` is a result of [`reservation_bytes`].
    pub(in crate::file) fn reserve(
        &mut self,
        bytes: usize,
        priority: Priority,
    ) -> Result<Reservation, AppendError> {
        if self.reserved.is_awaited && !self.has_failed && !self.is_blocked() {
            return Err(AppendError::Busy);
        }
        self.admit(bytes, priority)?;
        Ok(self.reserved.total.add(bytes))
    }

    /// Like [`Wal::admit`], for a batch that has a reservation.
    pub(in crate::file) fn admit_reserved(&mut self, bytes: usize) {
        let reserved_bytes = self.reserved.total.bytes();
        assert!(reservation_bytes(bytes) <= reserved_bytes, "the batch has a reservation");
        let open_bytes = self.open_commit.as_ref().map_or(0, |open| open.bytes.len());
        let rest =
            self.active.as_ref().and_then(|it| it.rest_after(open_bytes + reserved_bytes, 0));
        assert!(rest.is_some(), "the active segment has space for all reservations");
        self.close_commit_before(bytes);
    }
}
