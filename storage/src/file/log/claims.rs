//! Claims: files that are set aside for the long records of open batches.
//!
//! A replica logs such a record twice: in a head or a part before it votes, and again when the batch has
//! committed. The second write must not be refused, but the [reserve](super::reserve) may consist of files
//! that are too small for it.
//!
//! ```text
//!   claim -> create the file -> log the head -> confirm -> redeem: the file becomes the spare -> release
//! ```
//!
//! Recovery derives the claims from the heads and parts, and finds their files among the free ones.
//!
//! # Invariants
//!
//! - A claimed file is free, but is neither on the free list nor part of the reserve.

use std::collections::BTreeMap;
use std::time::Duration;

use gridkv_cluster::Instant;

use super::{AppendError, FIRST_FILE_BYTES, Priority, Wal, capacity};
use crate::backend::HeadKey;
use crate::disk::{Disk, FileId};

/// How long a file that is ready waits for its caller to try again.
pub(super) const RETRY_TIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Claims {
    by_head: BTreeMap<(Stage, HeadKey), Claim>,
    /// The claim whose file is becoming the next segment.
    redeemed: Option<Claim>,
}

/// A logged head keeps its claim until its successor is logged, and is the first to get a free file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Logged,
    Requested,
}

#[derive(Clone, Copy)]
struct Claim {
    record_bytes: usize,
    file: Option<FileId>,
    /// `None` while its head is in the log.
    expires_at: Option<Instant>,
}

impl Claims {
    pub(super) fn files(&self) -> impl Iterator<Item = FileId> {
        self.by_head.values().chain(&self.redeemed).filter_map(|it| it.file)
    }

    /// Returns true if a free file is set aside.
    pub(super) fn holds(&self, file: FileId) -> bool {
        self.files().any(|it| it == file)
    }

    /// Returns the size of a record whose head waits for a file.
    pub(super) fn unmet_bytes(&self) -> Option<usize> {
        self.by_head.values().find(|it| it.is_unmet()).map(|it| it.record_bytes)
    }

    pub(super) fn drop_unmet(&mut self) {
        self.by_head.retain(|_, it| !it.is_unmet());
    }

    /// Returns the file that is becoming the next segment, and the size of the record that it is for.
    pub(super) fn redeemed(&self) -> Option<(FileId, usize)> {
        self.redeemed.and_then(|it| Some((it.file?, it.record_bytes)))
    }

    /// Records that a file has become the active segment, or has returned to the free list.
    pub(super) fn on_reassigned(&mut self, file: FileId) {
        self.redeemed.take_if(|it| it.file == Some(file));
    }
}

impl Claim {
    const fn is_unmet(&self) -> bool {
        self.file.is_none() && self.expires_at.is_some()
    }
}

impl<D: Disk> Wal<D> {
    /// Returns true if a record of `bytes` bytes does not fit into every empty file.
    pub(in crate::file) fn needs_claim(&self, bytes: usize) -> bool {
        self.file_bytes_for(bytes) > self.segment_bytes.min(FIRST_FILE_BYTES)
    }

    /// Sets a file aside for a record of `bytes` bytes, whose `head` is about to be logged.
    pub(in crate::file) fn claim(
        &mut self,
        head: HeadKey,
        bytes: usize,
    ) -> Result<(), AppendError> {
        if self.has_failed {
            return Err(AppendError::Failed);
        } else if self.is_blocked() {
            return Err(AppendError::Unwritable);
        }
        let key = (Stage::Requested, head);
        self.replace_claim(key, bytes, Some(self.now + RETRY_TIME));
        if self.oversized.claims.by_head[&key].file.is_some() {
            Ok(())
        } else {
            Err(self.request_file(bytes))
        }
    }

    /// Keeps a file for a record of `bytes` bytes until the claim of its `head` is released.
    pub(in crate::file) fn confirm_claim(&mut self, head: HeadKey, bytes: usize) {
        if let Some(requested) = self.oversized.claims.by_head.remove(&(Stage::Requested, head))
            && let Some(Claim { file: Some(replaced), .. }) =
                self.oversized.claims.by_head.insert((Stage::Logged, head), requested)
        {
            self.push_free(replaced);
        }
        self.replace_claim((Stage::Logged, head), bytes, None);
    }

    /// The new claim keeps the file of the old one if that is large enough.
    fn replace_claim(
        &mut self,
        key: (Stage, HeadKey),
        record_bytes: usize,
        expires_at: Option<Instant>,
    ) {
        let mut old = self.oversized.claims.by_head.get(&key).and_then(|it| it.file);
        let file = old.take_if(|it| self.fits_file(self.file(*it), record_bytes));
        self.oversized.claims.by_head.insert(key, Claim { record_bytes, file, expires_at });
        old.into_iter().for_each(|file| self.push_free(file));
        self.meet_claims();
    }

    pub(in crate::file) fn release_claim(&mut self, head: HeadKey) {
        let claim = self.oversized.claims.by_head.remove(&(Stage::Logged, head));
        if let Some(file) = claim.and_then(|it| it.file) {
            self.push_free(file);
        }
    }

    /// Gives free files to the claims that have none, and updates the totals.
    pub(super) fn meet_claims(&mut self) {
        self.update_totals();
        let unmet = self.oversized.claims.by_head.iter().filter(|(_, it)| it.file.is_none());
        for (key, claim) in unmet.map(|(key, it)| (*key, *it)).collect::<Vec<_>>() {
            let Some(at) = self.smallest_free(claim.record_bytes) else { continue };
            let rest = self.writable_bytes() - capacity(self.file(self.free[at]));
            if key.0 == Stage::Logged || rest >= self.reserved_bytes(Priority::Consensus) {
                let file = Some(self.free.swap_remove(at));
                self.oversized.claims.by_head.insert(key, Claim { file, ..claim });
                self.update_totals();
            }
        }
    }

    /// Has a claimed file become the next segment. Returns false if none is large enough.
    pub(super) fn redeem_claim(&mut self, bytes: usize) -> bool {
        let Claims { by_head, redeemed } = &mut self.oversized.claims;
        if redeemed.is_some_and(|it| it.record_bytes == bytes) {
            return true;
        }
        let confirmed =
            by_head.values_mut().filter(|it| it.file.is_some() && it.expires_at.is_none());
        let fitting = confirmed.filter(|it| it.record_bytes >= bytes);
        let Some(claim) = fitting.min_by_key(|it| it.record_bytes) else { return false };
        let expires_at = Some(self.now + RETRY_TIME);
        redeemed.get_or_insert_with(|| Claim {
            record_bytes: bytes,
            file: claim.file.take(),
            expires_at,
        });
        true
    }

    /// Lets others use the spare if the record of `bytes` bytes for which it was redeemed has found other space.
    #[inline]
    pub(super) fn end_redemption(&mut self, bytes: usize) {
        let spare = self.spare;
        self.oversized.claims.redeemed.take_if(|it| (it.record_bytes, it.file) == (bytes, spare));
    }

    /// Returns true until the file of a redeemed claim is ready.
    pub(super) fn is_redeeming(&self) -> bool {
        self.oversized.claims.redeemed().is_some_and(|(file, _)| self.spare != Some(file))
    }

    /// Ends the claims whose callers have not returned. Their time runs only while they could.
    #[inline]
    pub(super) fn expire_claims(&mut self) {
        if self.oversized.claims.by_head.is_empty() && self.oversized.claims.redeemed.is_none() {
            return;
        }
        let (now, is_redeeming) = (self.now, self.is_redeeming());
        let is_preparing = is_redeeming || self.is_preparing_oversized();
        let has_expired = |claim: &mut Claim, must_wait: bool| {
            claim.expires_at =
                claim.expires_at.map(|at| if must_wait { now + RETRY_TIME } else { at });
            claim.expires_at.is_some_and(|at| at <= now)
        };
        self.oversized.claims.redeemed.take_if(|it| has_expired(it, is_redeeming));
        let expired =
            self.oversized.claims.by_head.extract_if(.., |_, it| has_expired(it, is_preparing));
        let files: Vec<_> = expired.filter_map(|(_, it)| it.file).collect();
        files.into_iter().for_each(|file| self.push_free(file));
    }
}
