//! Tracks the current addresses of members, which do not require consensus.
//!
//! A member is identified by its key. Only the member itself announces its address: it is included
//! in everything the member sends, and other nodes gossip it. Nodes therefore find each other even
//! if all of them restart at new addresses at the same time. The committed topology holds the
//! addresses from the time it was chosen and is updated once a majority is reachable. Until then it
//! only provides the first address to try.
//!
//! # Invariants
//!
//! - Of two addresses for a member, the one from the later process wins.
//! - An address is only a hint; the handshake proves which node is there. Two members may therefore
//!   appear at the same address until the previous occupant is seen elsewhere. A wrong address
//!   never prevents another node from being found.
//! - No other member is listed at this node's own address.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use super::Membership;
use crate::model::MemberId;
use crate::model::endpoint::Endpoint;
use crate::model::time::Now;
use crate::swim;
use crate::topology::{self, Topology, consensus, is_placeholder_address, placeholder_address};

/// Address information that is newer than the committed topology.
#[derive(Debug, Default)]
pub(super) struct AddressBook {
    /// The latest known process of each member.
    processes: BTreeMap<MemberId, Process>,
    /// Client addresses that processes have announced but that the topology does not contain yet.
    client_endpoints: BTreeMap<MemberId, (Process, Option<Endpoint>)>,
}

/// The start time and address of a member's process.
type Process = (u64, SocketAddr);

impl AddressBook {
    /// Discards addresses that a newly chosen topology supersedes. For a live member, the failure
    /// detector's address takes precedence.
    fn install(
        &mut self,
        previous: &Topology,
        committed: &Topology,
        is_live: impl Fn(MemberId) -> bool,
    ) {
        let addresses_of = |it: &topology::Member| (it.address, it.client_endpoint.clone());
        let is_unchanged =
            |id| previous.member(id).map(addresses_of) == committed.member(id).map(addresses_of);
        let has_no_address =
            |id| committed.member(id).is_some_and(|it| is_placeholder_address(it.address));
        self.client_endpoints.retain(|id, _| is_unchanged(*id));
        self.processes.retain(|id, _| is_live(*id) || is_unchanged(*id) || has_no_address(*id));
    }

    /// Returns the topology with the members' current addresses, as far as this node knows them.
    fn apply(&self, committed: &Topology, local: &topology::Member) -> Topology {
        let mut current = committed.clone();
        for member in &mut current.members {
            if let Some((_, address)) = self.processes.get(&member.id()) {
                member.address = *address;
            }
            if member.address == local.address {
                member.address = placeholder_address(member.node);
            }
            if member.id == local.id {
                member.address = local.address;
                member.client_endpoint.clone_from(&local.client_endpoint);
            } else if let Some((process, endpoint)) = self.client_endpoints.get(&member.id())
                && self.processes.get(&member.id()) == Some(process)
            {
                member.client_endpoint.clone_from(endpoint);
            }
        }
        current
    }
}

impl Membership {
    /// Records the failure detector's view of another node. Returns true if the node's address is
    /// new or has changed.
    pub(super) fn record_address(&mut self, node: &swim::SwimMember) -> bool {
        let previous = self.addresses.processes.insert(node.id, (node.run, node.address));
        let current = self.state.as_ref().and_then(|state| state.topology.member(node.id));
        let previous =
            current.map(|it| it.address).or_else(|| previous.map(|(_, address)| address));
        previous != Some(node.address)
    }

    /// Removes the address of a node unless it is a member.
    pub(super) fn remove_address(&mut self, id: MemberId) {
        if self.committed.as_ref().is_none_or(|committed| committed.member(id).is_none()) {
            self.addresses.processes.remove(&id);
        }
    }

    /// Records the client address from a member's request to update its description.
    pub(super) fn record_client_address(&mut self, now: Now, member: &topology::Member) {
        let Some(state) = &self.state else { return };
        let id = member.id();
        if state.topology.member(id).is_some_and(|it| it.client_endpoint != member.client_endpoint)
            && let Some(process @ (_, address)) = self.addresses.processes.get(&id).copied()
            && address == member.address
        {
            self.addresses.client_endpoints.insert(id, (process, member.client_endpoint.clone()));
            self.publish_addresses(now);
        }
    }

    /// Installs a chosen topology and returns it with the current addresses applied.
    pub(super) fn set_committed(&mut self, committed: Topology) -> Arc<Topology> {
        if let Some(previous) = &self.committed {
            let is_live = |id| self.swim.member(id).is_some_and(|it| it.state.is_live());
            self.addresses.install(previous, &committed, is_live);
        }
        self.committed = Some(Arc::new(committed));
        self.current_topology().expect("the topology is set")
    }

    /// Publishes the cluster state with the current addresses.
    pub(super) fn publish_addresses(&mut self, now: Now) {
        let placement = self.state.as_ref().map(|state| Arc::clone(&state.placement));
        if let (Some(topology), Some(placement)) = (self.current_topology(), placement) {
            self.publish_state(now, topology, placement);
        }
    }

    pub(super) fn on_seeds(&mut self, now: Now, seeds: Vec<SocketAddr>) {
        self.send_to_consensus(now, consensus::Input::Seeds(seeds));
        self.new_peer_addresses = Some(self.peer_addresses());
    }

    /// Returns all addresses where other nodes may be: the members' committed and current
    /// addresses, and the seeds.
    pub(super) fn peer_addresses(&self) -> Vec<SocketAddr> {
        let local = self.consensus.local();
        let current = self.state.as_ref().map(|state| &state.topology);
        let members = current.into_iter().chain(&self.committed).flat_map(|it| &it.members);
        let members = members.map(|member| member.address);
        let mut addresses: Vec<SocketAddr> = members.chain(local.seeds.iter().copied()).collect();
        addresses.sort_unstable();
        addresses.dedup();
        addresses.retain(|it| *it != local.member.address && !is_placeholder_address(*it));
        addresses
    }

    /// Returns the committed topology with current addresses, and reports the changed addresses to
    /// consensus.
    fn current_topology(&mut self) -> Option<Arc<Topology>> {
        let others = self.addresses.processes.iter().map(|(id, (_, address))| (*id, *address));
        let Some(committed) = &self.committed else {
            // Any of these nodes may be able to provide the first topology.
            self.consensus.set_address_overrides(others.collect());
            return None;
        };
        let current = self.addresses.apply(committed, &self.consensus.local().member);
        let pairs = committed.members.iter().zip(&current.members);
        let moved = pairs.filter(|(committed, current)| committed.address != current.address);
        let moved = moved.map(|(_, current)| (current.id(), current.address));
        // A joining node votes on its own admission and may change its address meanwhile.
        let joining = others.filter(|(id, _)| committed.member(*id).is_none());
        let moved = moved.chain(joining).collect();
        let topology =
            if current == **committed { Arc::clone(committed) } else { Arc::new(current) };
        self.consensus.set_address_overrides(moved);
        Some(topology)
    }
}
