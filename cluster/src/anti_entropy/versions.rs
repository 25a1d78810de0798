//! What anti-entropy needs to know about the stores of its core.

use super::GarbageStats;
use crate::model::Version;
use crate::model::digest::{Stalled, TokenRange};
use crate::model::token::Token;

/// Read access to the record versions in this core's stores.
pub trait Versions {
    /// Visits the tokens and versions in `range` in token order. Stops after about `budget` entries
    /// or at the end of the first token's shard, and returns the token at which to resume in that
    /// shard.
    ///
    /// # Errors
    ///
    /// Fails if the store's disk does not respond.
    fn scan_versions(
        &self,
        range: TokenRange,
        budget: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Result<Option<Token>, Stalled>;

    /// Returns true if corruption was found in the stores, at startup or later, so that records may
    /// be missing.
    fn is_damaged(&self) -> bool;

    /// Returns true if a store's disk is full. Needed only on the requesting side.
    fn is_disk_full(&self) -> bool {
        false
    }

    /// Returns true if a store's memory or disk is full. Needed only on the requesting side.
    fn lacks_space(&self) -> bool {
        self.is_disk_full()
    }

    /// Returns true if a store is too far behind to take further writes. Needed only on the
    /// requesting side.
    fn has_backlog(&self) -> bool {
        false
    }

    /// Returns true if this node leads the token's slot, and puts off its plain writes. Needed only on the
    /// requesting side.
    fn is_reserved(&self, _token: Token) -> bool {
        false
    }

    /// Returns how much tombstone garbage collection would free. Needed only on the requesting
    /// side.
    fn garbage(&self) -> GarbageStats {
        GarbageStats::default()
    }
}

/// Returns the version of the only record or tombstone with this token, or `None` unless exactly
/// one exists.
pub(super) fn only_version(
    versions: &impl Versions,
    token: Token,
) -> Result<Option<Version>, Stalled> {
    let (mut last, mut count) = (None, 0);
    versions.scan_versions(TokenRange { first: token, last: token }, 1, &mut |_, version| {
        last = Some(version);
        count += 1;
    })?;
    Ok(last.filter(|_| count == 1))
}
