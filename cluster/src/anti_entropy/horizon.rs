//! Rules for which peers to trust about records older than the garbage collection horizon.
//!
//! A record is *old* if its version is at most the [horizon](crate::topology::gc), up to which
//! all replicas are equal and tombstones are purged. A store that was rolled back or lost data may
//! therefore hold a record that all other replicas have deleted, with no tombstone left anywhere.
//! These rules prevent such a record from being resurrected:
//!
//! - A complete node does not accept an old record from a peer that may be incomplete.
//! - A node that is recovering or backfilling slots accepts old records only from complete peers,
//!   as long as one exists, because those hold every old record that was not deleted. It also
//!   trusts them when they report one of its own records as deleted.
//! - A node with corrupt files accepts an old record from a possibly incomplete peer only if it has
//!   no better source.

use super::section::Section;
use super::{AntiEntropy, Versions};
use crate::model::{NodeId, Version};

impl AntiEntropy {
    /// Returns the version up to which peers are trusted about deletions. It is zero unless the
    /// store was replaced or the compared slots are being backfilled.
    pub(super) fn trusted_deletions_through(&self, section: &Section) -> Version {
        let view = self.view.as_ref().filter(|_| self.is_recovering() || !section.is_replica);
        view.map_or(Version::ZERO, |view| view.topology.gc.horizon())
    }

    /// Returns the version up to which this node, while incomplete, ignores the records of a
    /// recovering peer, because another peer holds those that were not deleted.
    pub(super) fn ignored_through(&self, section: &Section) -> Version {
        let Some(view) = &self.view else { return Version::ZERO };
        let has_source = || section.has_intact_peer(view);
        if self.is_incomplete && has_source() { view.topology.gc.horizon() } else { Version::ZERO }
    }

    /// Returns true if this node may have lost old records to corruption and `peer` is the best
    /// remaining source.
    pub(super) fn needs_old_records_from(
        &self,
        section: &Section,
        peer: NodeId,
        versions: &impl Versions,
    ) -> bool {
        let Some(view) = &self.view else { return false };
        versions.is_damaged() && section.intact_peers(view).all(|node| node == peer)
    }

    /// Returns the version up to which tombstones and expired records can be purged. It is zero
    /// while this node is missing records.
    pub(super) fn purged_through(&self) -> Version {
        match &self.view {
            Some(view) if !self.is_incomplete => view.topology.gc.horizon(),
            _ => Version::ZERO,
        }
    }
}
