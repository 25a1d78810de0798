//! Claims: files that are set aside for the [oversized](super::oversized) records of open batches.
//!
//! A replica logs such a record twice: in a part before it votes, and again when the batch has committed.
//! The second write must not be refused, and no file of the [reserve](super::reserve) is large enough.
//!
//! ```text
//!   claim -> create the file -> log the part -> confirm -> redeem: the file becomes the spare -> release
//! ```
//!
//! Recovery derives the claims from the parts, and finds their files among the free ones.
//!
//! # Invariants
//!
//! - A claimed file is free, but is neither on the free list nor part of the reserve.

use std::collections::BTreeMap;
use std::time::Duration;

use gridkv_cluster::Instant;

use super::{AppendError, Wal};
use crate::backend::HeadKey;
use crate::disk::{Disk, FileId};

/// How long a file that is ready waits for its caller to try again.
const RETRY_TIME: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Claims {
    by_part: BTreeMap<HeadKey, Claim>,
    /// The claim whose file is becoming the next segment.
    redeemed: Option<Claim>,
}

#[derive(Clone, Copy)]
struct Claim {
    record_bytes: usize,
    file: Option<FileId>,
    /// `None` while its part is in the log.
    expires_at: Option<Instant>,
}

impl Claims {
    pub(super) fn files(&self) -> impl Iterator<Item = FileId> {
        self.by_part.values().chain(&self.redeemed).filter_map(|it| it.file)
    }

    /// Returns true if a free file is set aside.
    pub(super) fn holds(&self, file: FileId) -> bool {
        self.files().any(|it| it == file)
    }

    /// Returns the size of a record whose part waits for a file.
    pub(super) fn unmet_bytes(&self) -> Option<usize> {
        self.by_part.values().find(|it| it.is_unmet()).map(|it| it.record_bytes)
    }

    pub(super) fn drop_unmet(&mut self) {
        self.by_part.retain(|_, it| !it.is_unmet());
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
    /// Sets a file aside for a record of `bytes` bytes, whose `part` is about to be logged.
    pub(in crate::file) fn claim(
        &mut self,
        part: HeadKey,
        bytes: usize,
    ) -> Result<(), AppendError> {
        if self.has_failed {
            return Err(AppendError::Failed);
        } else if self.is_blocked() {
            return Err(AppendError::Unwritable);
        }
        self.insert_claim(part, bytes, Some(self.now + RETRY_TIME));
        if self.oversized.claims.by_part[&part].file.is_some() {
            Ok(())
        } else {
            Err(self.request_file(bytes))
        }
    }

    /// Keeps a file for a record of `bytes` bytes until the claim of its `part` is released.
    pub(in crate::file) fn confirm_claim(&mut self, part: HeadKey, bytes: usize) {
        self.insert_claim(part, bytes, None);
    }

    fn insert_claim(&mut self, part: HeadKey, record_bytes: usize, expires_at: Option<Instant>) {
        if self
            .oversized
            .claims
            .by_part
            .get(&part)
            .is_some_and(|it| it.record_bytes != record_bytes)
        {
            self.release_claim(part);
        }
        let new = Claim { record_bytes, file: None, expires_at };
        self.oversized.claims.by_part.entry(part).or_insert(new).expires_at = expires_at;
        self.meet_claims();
    }

    pub(in crate::file) fn release_claim(&mut self, part: HeadKey) {
        if let Some(file) = self.oversized.claims.by_part.remove(&part).and_then(|it| it.file) {
            self.push_free(file);
        }
    }

    /// Gives free files to the claims that have none, and updates the totals.
    pub(super) fn meet_claims(&mut self) {
        let mut claims = std::mem::take(&mut self.oversized.claims.by_part);
        for claim in claims.values_mut().filter(|it| it.file.is_none()) {
            claim.file = self.smallest_free(claim.record_bytes).map(|at| self.free.swap_remove(at));
        }
        self.oversized.claims.by_part = claims;
        self.update_totals();
    }

    /// Has the file of a committed record become the next segment. Returns false if it has none.
    pub(super) fn redeem_claim(&mut self, bytes: usize) -> bool {
        let Claims { by_part, redeemed } = &mut self.oversized.claims;
        if redeemed.is_some_and(|it| it.record_bytes == bytes) {
            return true;
        }
        let confirmed =
            by_part.values_mut().filter(|it| it.file.is_some() && it.expires_at.is_none());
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

    /// Returns true until the file of a redeemed claim is ready.
    pub(super) fn is_redeeming(&self) -> bool {
        self.oversized.claims.redeemed().is_some_and(|(file, _)| self.spare != Some(file))
    }

    /// Ends the claims whose callers have not returned. Their time runs only while they could.
    #[inline]
    pub(super) fn expire_claims(&mut self) {
        if self.oversized.claims.by_part.is_empty() && self.oversized.claims.redeemed.is_none() {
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
            self.oversized.claims.by_part.extract_if(.., |_, it| has_expired(it, is_preparing));
        let files: Vec<_> = expired.filter_map(|(_, it)| it.file).collect();
        files.into_iter().for_each(|file| self.push_free(file));
    }
}
