//! Whom to believe about old records.
//!
//! Up to a version that the members agree on ([`collected`](crate::topology::collection)) all copies are equal, and
//! deletions are forgotten. So a store that was set back, or has lost data, may have a record that all others have deleted,
//! and nothing in any store says so. These rules keep it from coming back:
//!
//! - A node that lacks nothing takes no such record from a peer that may lack something.
//! - A node that does, or fills slots, takes it from peers that lack nothing, as long as there is one: these have each old
//!   record that was not deleted. It believes them, too, that a record of its own is gone.
//! - A node whose files are damaged takes it from a peer that may lack something only if it has no better peer.

use super::{AntiEntropy, Versions};
use crate::model::{NodeId, Version};

impl AntiEntropy {
    /// Version up to which peers are believed about deletions; zero unless the store was replaced, or is being filled
    /// with the slots that are compared.
    pub(super) fn doubted_through(&self) -> Version {
        let is_new = self.pass.as_ref().is_some_and(|(at, _)| !self.sections[*at].is_present);
        let view = self.view.as_ref().filter(|_| self.is_behind() || is_new);
        view.map_or(Version::ZERO, |view| view.topology.collection.collected())
    }

    /// Version up to which a peer that is behind is not asked for its records, while this node lacks some: another peer
    /// has those that were not deleted.
    pub(super) fn passed_over_through(&self) -> Version {
        let view = self.view.as_ref().filter(|view| {
            let section = self.pass.as_ref().map(|(at, _)| &self.sections[*at]);
            self.is_lacking && section.is_some_and(|section| section.has_sure_peer(view))
        });
        view.map_or(Version::ZERO, |view| view.topology.collection.collected())
    }

    /// True when damage may have cost this node old records, and `peer` is the best source that is left.
    pub(super) fn needs_old_records_of(&self, peer: NodeId, versions: &impl Versions) -> bool {
        let Some((view, (at, _))) = self.view.as_ref().zip(self.pass.as_ref()) else {
            return false;
        };
        versions.are_damaged() && self.sections[*at].sure_peers(view).all(|sure| sure == peer)
    }

    /// Version up to which dead records can be forgotten; zero while this node lacks records.
    pub(super) fn collected(&self) -> Version {
        let view = self.view.as_ref().filter(|_| !self.is_lacking);
        view.map_or(Version::ZERO, |view| view.topology.collection.collected())
    }
}
