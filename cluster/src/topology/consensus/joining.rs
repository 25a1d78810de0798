//! Joining or bootstrapping a cluster: the new node's requests, the members' replies, and the
//! addresses at which nodes are reached until the topology has them.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use super::request::{Request, Response};
use super::update::{Stamp, TopologyUpdate};
use super::{
    Consensus, ConsensusOutput, LISTEN_INTERVAL_COUNT, LISTEN_TIME, LocalConfig, REQUEST_INTERVAL,
    ReplyTo,
};
use crate::model::MemberId;
use crate::model::time::Instant;
use crate::model::token::database::DatabaseZero;
use crate::topology::Survey;
use crate::topology::{Change, Member, Refusal, Topology, placeholder_address};

/// What a node states about itself in a [`Request::Join`].
#[derive(Clone, Copy, Debug)]
pub(super) struct JoinClaim<'a> {
    pub(super) cluster: u64,
    pub(super) is_empty: bool,
    pub(super) replaces: &'a str,
}

/// Returns what a node without a cluster sends as its cluster ID. It is admitted only to a cluster
/// that places database 0 in the same way.
fn new_node_id(token_secret: &[u8; 16]) -> u64 {
    match DatabaseZero::of_secret(token_secret) {
        DatabaseZero::Sharded => 0,
        DatabaseZero::Single => u64::MAX,
    }
}

impl Consensus {
    /// Returns true if this node can never become a member of the cluster of `topology`.
    pub(super) fn is_foreign(&self, topology: &Topology) -> bool {
        match &self.durable.current {
            Some(current) => current.cluster != topology.cluster,
            None => new_node_id(&self.local.token_secret) != new_node_id(&topology.token_secret),
        }
    }

    /// Reports that the member at `from` does not admit this node.
    pub(super) fn on_rejected(&mut self, from: SocketAddr, mut refusal: Refusal) {
        if refusal == Refusal::OtherCluster && self.current().is_none() {
            refusal = Refusal::OtherDatabaseZero;
        }
        self.outputs.push_back(ConsensusOutput::Rejected(from, refusal));
    }

    /// Returns true if the topology does not contain this node's current description.
    pub fn must_join(&self) -> bool {
        let Some(current) = &self.durable.current else { return true };
        let local = &self.local.member;
        let Some(known) = current.member(local.id()) else { return !self.has_left };
        *known != Member { node: known.node, ring_seed: known.ring_seed, ..local.clone() }
    }

    /// Sets the current addresses of members whose address differs from the topology, and of
    /// non-member nodes.
    pub fn set_address_overrides(&mut self, overrides: BTreeMap<MemberId, SocketAddr>) {
        self.address_overrides = overrides;
    }

    /// Returns the current address of a member or joining node.
    pub(super) fn address_of(&self, member: &Member) -> SocketAddr {
        self.address_overrides.get(&member.id()).copied().unwrap_or(member.address)
    }

    /// Returns the change needed to free an address that the topology still assigns to another
    /// member that has moved. That member later announces its new address itself.
    fn release_address(&self, current: &Topology, joiner: &Member) -> Option<Change> {
        // A moved member's address is released only for an existing member.
        current.member(joiner.id())?;
        let has_address = |it: &&Member| it.id != joiner.id && it.address == joiner.address;
        let occupant = current.members.iter().find(has_address)?;
        let has_moved = self.address_of(occupant) != occupant.address;
        has_moved.then(|| {
            Change::Join(Member { address: placeholder_address(occupant.node), ..occupant.clone() })
        })
    }

    /// Assigns this node's store a new identity and schedules its announcement to the members.
    pub fn on_data_loss_suspected(&mut self, now: Instant, store: u64) {
        self.local.member.store = store;
        self.join_at = Some(now);
    }

    /// Returns true if this node is known to hold no data.
    pub(super) fn is_empty_joiner(&self) -> bool {
        self.local_survey.is_some_and(|survey| survey.is_empty)
    }

    /// Returns true if this node belongs to no cluster and holds keys that are not in this one.
    pub(super) fn has_foreign_data(&self, topology: &Topology) -> bool {
        let has_data = self.local_survey.is_some_and(|survey| !survey.is_empty);
        has_data && self.current().is_none() && !self.is_member(topology)
    }

    pub(super) fn on_local_survey(&mut self, now: Instant, survey: Survey) {
        self.local_survey = Some(survey);
        self.join_at = self.must_join().then_some(now);
    }

    /// Records that a cluster with this name exists, which prevents this node from bootstrapping
    /// one.
    pub(super) fn on_cluster_seen(&mut self, from: SocketAddr) {
        if self.listening.take().is_some() {
            self.outputs.push_back(ConsensusOutput::Rejected(from, Refusal::ClusterLives));
        }
    }

    /// Counts one listening interval in which no cluster was detected. After the last one,
    /// bootstraps a new cluster.
    pub(super) fn on_listen_interval(&mut self, now: Instant) {
        let Some((intervals_left, _)) = self.listening else { return };
        if intervals_left > 0 {
            self.listening = Some((intervals_left - 1, now + LISTEN_TIME / LISTEN_INTERVAL_COUNT));
            return;
        }
        self.listening = None;
        let first = initial_topology(&self.local, self.new_cluster_id);
        self.learn(now, &first, Stamp::new(&first), None);
        assert_eq!(self.durable.current, Some(first));
    }

    /// Sends a join request to the next candidate node.
    pub(super) fn request_join(&mut self, now: Instant) {
        if !self.must_join() {
            self.join_at = None;
            return;
        }
        let is_new = self.current().is_none_or(|current| !self.is_member(current));
        if is_new && self.local_survey.is_none() {
            // The survey is repeated, in case it was lost.
            self.outputs.push_back(ConsensusOutput::Survey(ReplyTo::LOCAL_SURVEY));
            self.join_at = Some(now + REQUEST_INTERVAL);
            return;
        }
        let local = &self.local.member;
        let members = self.durable.current.iter().flat_map(|current| &current.members);
        let known = members.filter(|member| member.id != local.id).map(|it| self.address_of(it));
        let known: Vec<SocketAddr> = known.collect();
        let seeds = self.local.seeds.iter().copied();
        let mut candidates: Vec<SocketAddr> = seeds.chain(known.iter().copied()).collect();
        candidates.retain(|address| *address != local.address);
        // The sole member of a cluster admits itself, unless one of the seeds has a newer topology.
        if known.is_empty() && self.durable.current.is_some() {
            candidates.push(local.address);
        }
        if let Some(address) = candidates.get(self.join_count % candidates.len().max(1)) {
            let current = self.durable.current.as_ref();
            let cluster =
                current.map_or_else(|| new_node_id(&self.local.token_secret), |it| it.cluster);
            // A former member sends its old number, since it may have been removed.
            let node = current.and_then(|it| it.member(local.id())).map_or(0, |known| known.node);
            let member = Member { node, ..local.clone() };
            let is_empty = self.is_empty_joiner();
            let replaces = self.local.replaces.clone();
            self.send(*address, Request::Join { member, cluster, is_empty, replaces });
        }
        self.join_count += 1;
        self.join_at = Some(now + REQUEST_INTERVAL);
    }

    /// Validates a join request, queues the change that admits the node, and returns the reply.
    pub(super) fn on_join(
        &mut self,
        now: Instant,
        member: Member,
        claim: JoinClaim<'_>,
    ) -> Response {
        let JoinClaim { cluster, is_empty, replaces } = claim;
        let Some(current) = self.current() else {
            return Response::Update(TopologyUpdate::UpToDate);
        };
        if cluster != new_node_id(&current.token_secret) && cluster != current.cluster {
            return Response::Rejected(Refusal::OtherCluster);
        }
        if !self.is_member(current) {
            // This node is not a member, so it redirects the joining node by sending the topology.
            return Response::Update(TopologyUpdate::snapshot(current));
        }
        let id = member.id();
        let is_new = current.member(id).is_none();
        let change = if is_new && !replaces.is_empty() {
            let Some(old) = current.find_member(replaces) else {
                return Response::Rejected(Refusal::Unknown);
            };
            Change::Replace { joiner: member, old_id: old.id }
        } else {
            self.release_address(current, &member).unwrap_or(Change::Join(member))
        };
        let would_lose = current.slots_lost_by(&change) > 0;
        let has_foreign_data = is_new && !is_empty;
        let refusal = match current.apply(&change) {
            Err(refusal) => refusal,
            Ok(None) => return Response::Update(TopologyUpdate::snapshot(current)),
            Ok(_) if would_lose => Refusal::WouldLose,
            Ok(_) if has_foreign_data && cluster == current.cluster => Refusal::WasRemoved,
            Ok(_) if has_foreign_data => Refusal::HoldsOwnData,
            Ok(_) => {
                self.enqueue_once(now, change);
                let Some(earlier) = self.join_refusals.remove(&id) else {
                    return Response::Pending;
                };
                earlier
            }
        };
        Response::Rejected(refusal)
    }
}

/// Returns the initial topology of a cluster that this node bootstraps.
pub(super) fn initial_topology(local: &LocalConfig, cluster: u64) -> Topology {
    let member = local.member.clone();
    let first = Topology::bootstrap(cluster, local.token_secret, local.replica_count, member);
    Topology { acks_min: local.acks_min, ..first }
}
