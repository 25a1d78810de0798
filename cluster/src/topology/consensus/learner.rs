//! The Paxos learner: fetches and installs chosen topologies, and computes other nodes' updates.

use std::net::SocketAddr;

use super::request::Request;
use super::update::{self, Stamp, Step, TopologyUpdate};
use super::{ChangeRequest, Consensus, ConsensusOutput, PendingFetch, REQUEST_INTERVAL};
use crate::model::time::Instant;
use crate::topology::{Epoch, FlushScope, Topology};

impl Consensus {
    /// Requests the newer topology from the node that reported it.
    pub(super) fn on_newer_epoch(&mut self, now: Instant, from: SocketAddr, epoch: Epoch) {
        if epoch.0 < self.durable.next_epoch() {
            return;
        }
        self.on_cluster_seen(from);
        self.fetch = Some(PendingFetch { from, epoch, retry_at: now + REQUEST_INTERVAL });
        self.send(from, Request::Fetch(self.stamp));
    }

    /// Retries the request for a newer topology until it arrives. It goes round-robin to the node
    /// that reported it, all members, and all other known nodes, which may have joined since. The
    /// retries are needed because an epoch is reported only once.
    pub(super) fn fetch_newer(&mut self, now: Instant) {
        let Some(PendingFetch { from, epoch, .. }) = self.fetch.take() else { return };
        if epoch.0 < self.durable.next_epoch() {
            return;
        }
        let members = self.durable.current.iter().flat_map(|current| &current.members);
        let mut candidates = vec![from];
        candidates.extend(members.map(|member| self.address_of(member)));
        candidates.extend(self.address_overrides.values());
        candidates.retain(|address| *address != self.local.member.address);
        if let Some(address) = candidates.get(self.fetch_count % candidates.len().max(1)) {
            self.send(*address, Request::Fetch(self.stamp));
        }
        self.fetch_count += 1;
        self.fetch = Some(PendingFetch { from, epoch, retry_at: now + REQUEST_INTERVAL });
    }

    /// Returns the update that brings a node from topology `known` to the latest one.
    pub(super) fn update_since(&self, known: Stamp) -> TopologyUpdate {
        if known == self.stamp {
            return TopologyUpdate::UpToDate;
        }
        let snapshot = || self.current().map_or(TopologyUpdate::UpToDate, TopologyUpdate::snapshot);
        self.history.changes_since(known, self.stamp).unwrap_or_else(snapshot)
    }

    /// Applies an update of chosen changes. Fails with the stamp from which an update must start
    /// for this node to apply it.
    pub(super) fn apply_update(
        &mut self,
        now: Instant,
        update: &TopologyUpdate,
    ) -> Result<(), Stamp> {
        let (base, changes, latest) = match update {
            TopologyUpdate::UpToDate => return Ok(()),
            TopologyUpdate::Snapshot(topology) => {
                if self.learn(now, topology, Stamp::new(topology), None) {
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
        let applied_count = self.stamp.epoch.checked_sub(base.epoch).ok_or(self.stamp)?;
        let changes = usize::try_from(applied_count).ok().and_then(|count| changes.get(count..));
        let changes = changes.expect("a valid update has one change per epoch");
        let (topology, stamp, steps) =
            update::apply_changes(current, self.stamp, changes).ok_or(Stamp::NONE)?;
        if stamp != latest {
            // The replay diverged from the sender's topology, so ask for a snapshot.
            return Err(Stamp::NONE);
        }
        self.learn_steps(now, &topology, stamp, steps);
        Ok(())
    }

    /// Learns the topology that `steps` lead to, and retains them for lagging nodes.
    pub(super) fn learn_steps(
        &mut self,
        now: Instant,
        topology: &Topology,
        stamp: Stamp,
        steps: Vec<Step>,
    ) {
        if self.learn(now, topology, stamp, Some(&steps)) {
            self.history.extend(steps);
        }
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
        // A joining node must not bring data into the cluster.
        if self.current().is_none() && !self.is_member(topology) && !self.is_empty_joiner() {
            return false;
        }
        let previous = self.durable.current.clone();
        if self.is_foreign(topology) || !self.durable.install(topology) {
            return false;
        }
        self.stamp = stamp;
        self.updated_peers.clear();
        // The node may have been removed without knowing it.
        if let Some(previous) = previous.as_ref().filter(|it| self.is_member(it))
            && !self.is_member(topology)
        {
            self.on_removed(now, previous, topology);
        }
        self.proposal = None;
        (self.backoff_until, self.slowdown, self.aborted_ballot) = (None, 1, None);
        self.must_freeze = FlushScope::NONE;
        self.freeze = None;
        self.listening = None;
        self.persist();
        self.outputs.push_back(ConsensusOutput::Install(topology.clone()));
        for (reply_to, (base, _)) in std::mem::take(&mut self.pending_prepares) {
            self.respond_with_update(reply_to, base);
        }
        self.join_at = self.must_join().then_some(now + REQUEST_INTERVAL);
        let has_flushed = previous.is_some_and(|it| it.flushes != topology.flushes);
        self.revise_queue(topology, steps, has_flushed);
        self.retry_at = (!self.queue.is_empty()).then(|| now + self.proposal_delay());
        true
    }

    /// Completes or drops the queued change requests that a newly learned topology settles.
    fn revise_queue(&mut self, topology: &Topology, steps: Option<&[Step]>, has_flushed: bool) {
        // A stale change request must not readmit a node that has joined and left in the meantime.
        // A node that still wants to join repeats its request.
        let is_stale = |request: &ChangeRequest| {
            let joiner = request.change.joiner();
            let was_admitted = |steps: &[Step]| steps.iter().any(|it| it.change.joiner() == joiner);
            joiner.is_some() && request.tag.is_none() && steps.is_none_or(was_admitted)
        };
        self.queue.retain(|it| !is_stale(it));
        for mut request in std::mem::take(&mut self.queue) {
            // Votes for the change request expired with their epoch. Votes for a flush may have
            // produced this topology, however, in which case data was flushed, but not with the
            // cutoff that this request needs.
            request.has_sent_accept &= request.change.is_flush() && has_flushed;
            match request.resolve(topology) {
                Ok(Some(_)) => self.queue.push_back(request),
                Ok(None) => self.finish_request(&request, Ok(topology.epoch())),
                Err(refusal) => self.finish_request(&request, Err(refusal)),
            }
        }
    }
}
