//! The Paxos learner: installs chosen topologies, and computes the updates that other nodes lack.

use super::update::{self, Stamp, Step, TopologyUpdate};
use super::{ChangeRequest, Consensus, ConsensusOutput, REQUEST_INTERVAL, Response};
use crate::time::Instant;
use crate::topology::{Change, Topology};

impl Consensus {
    /// Returns the update that brings a node from topology `known` to the latest one.
    pub(super) fn update_since(&self, known: Stamp) -> TopologyUpdate {
        if known == self.stamp {
            return TopologyUpdate::Nothing;
        }
        let snapshot = || match &self.durable.current {
            Some(current) => TopologyUpdate::Snapshot(Box::new(current.clone())),
            None => TopologyUpdate::Nothing,
        };
        self.history.since(known, self.stamp).unwrap_or_else(snapshot)
    }

    /// Applies an update of chosen changes.
    ///
    /// # Errors
    ///
    /// Returns the stamp from which an update must start for this node to apply it.
    pub(super) fn apply_update(
        &mut self,
        now: Instant,
        update: &TopologyUpdate,
    ) -> Result<(), Stamp> {
        let (base, changes, latest) = match update {
            TopologyUpdate::Nothing => return Ok(()),
            TopologyUpdate::Snapshot(topology) => {
                if self.learn(now, topology, Stamp::of(topology), None) {
                    self.history.clear();
                }
                return Ok(());
            }
            TopologyUpdate::Changes { base, changes, latest } => (*base, changes, *latest),
        };
        if latest.epoch <= self.stamp.epoch {
            return Ok(());
        }
        let current = self.durable.current.as_ref().ok_or(Stamp::NONE)?;
        let known = self.stamp.epoch.checked_sub(base.epoch).ok_or(self.stamp)?;
        let changes = usize::try_from(known).ok().and_then(|known| changes.get(known..));
        let changes = changes.expect("each change makes an epoch");
        let (topology, stamp, steps) =
            update::apply_changes(current, self.stamp, changes).ok_or(Stamp::NONE)?;
        if stamp != latest {
            return Err(Stamp::NONE);
        }
        if self.learn(now, &topology, stamp, Some(&steps)) {
            self.history.extend(steps);
        }
        Ok(())
    }

    /// Learns a chosen topology. `steps` are the changes since the previous one, if known. Returns
    /// false if the topology was not installed.
    pub(super) fn learn(
        &mut self,
        now: Instant,
        topology: &Topology,
        stamp: Stamp,
        steps: Option<&[Step]>,
    ) -> bool {
        self.on_cluster_seen(topology.members[0].address);
        if self.durable.current.is_none() && self.is_new_to(topology) && !self.is_empty_joiner() {
            return false;
        }
        let before = self.durable.current.clone();
        if self.is_of_other_cluster(topology) || !self.durable.install(topology) {
            return false;
        }
        self.stamp = stamp;
        self.updated.clear();
        // The node may have been removed without knowing it.
        if let Some(before) = before.as_ref().filter(|it| self.is_member(it))
            && !self.is_member(topology)
        {
            self.leave(now, before, topology);
        }
        self.proposal = None;
        self.backoff_until = None;
        self.must_freeze = false;
        self.freeze = None;
        self.listening = None;
        self.persist();
        self.outputs.push_back(ConsensusOutput::Install(topology.clone()));
        for (reply_to, (base, _)) in std::mem::take(&mut self.prepares) {
            let update = self.update_since(base);
            self.respond(reply_to, Response::Update(update));
        }
        self.join_at = self.must_join().then_some(now + REQUEST_INTERVAL);
        let requested = std::mem::take(&mut self.requested);
        let has_flushed = before.is_some_and(|it| it.cleared() < topology.cleared());
        // A stale change request must not readmit a node that has joined and left in the meantime.
        // A node that still wants to join repeats its request.
        let is_stale = |change_request: &ChangeRequest| {
            let id = change_request.change.joiner().filter(|_| change_request.tag.is_none());
            let was_admitted =
                |steps: &[Step]| steps.iter().any(|(_, change)| change.joiner() == id);
            id.is_some() && steps.is_none_or(was_admitted)
        };
        for change_request in
            requested.into_iter().filter(|change_request| !is_stale(change_request))
        {
            // Votes for the change request expired with their epoch. Votes for a flush may have
            // produced this topology, however, in which case data was flushed, but not with the
            // cutoff that this request needs.
            let is_removal = matches!(change_request.change, Change::Clear(..));
            let has_sent_accept = change_request.has_sent_accept && is_removal && has_flushed;
            let change_request = ChangeRequest { has_sent_accept, ..change_request };
            match change_request.after(topology) {
                Ok(Some(_)) => self.requested.push_back(change_request),
                Ok(None) => self.finish_request(&change_request, Ok(topology.epoch())),
                Err(refusal) => self.finish_request(&change_request, Err(refusal)),
            }
        }
        self.retry_at = (!self.requested.is_empty()).then(|| now + self.proposal_delay());
        true
    }
}
