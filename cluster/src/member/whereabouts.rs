//! The present addresses of members, which need no agreement.
//!
//! A member is known by its key. Its address is news that only the member itself makes: it is in everything that the
//! member sends, and others pass it on. So nodes find each other again even if all of them were restarted elsewhere at
//! the same time. The agreed topology has the addresses at which members were when it was decided, and follows once a
//! majority answers; until then it is only the place to look first.
//!
//! # Invariants
//!
//! - Of two addresses of a member, the one of its later process counts.
//! - An address is a hint: a handshake proves who answers there. So two members may be told at one address, until the
//!   one that was there before is heard elsewhere. A node that is told a wrong address keeps nobody from being found.
//! - No other member is at this node's own address.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use super::Member;
use crate::model::MemberId;
use crate::swim;
use crate::time::Now;
use crate::topology::endpoint::Endpoint;
use crate::topology::{self, Topology, agreement, is_nowhere, nowhere};

/// News about the addresses of members.
#[derive(Debug, Default)]
pub(super) struct Whereabouts {
    /// The latest known process of each member.
    processes: BTreeMap<MemberId, Process>,
    /// The addresses for clients that processes have told, while the members do not agree on them yet.
    clients: BTreeMap<MemberId, (Process, Option<Endpoint>)>,
}

/// The start of a member's process, and its address.
type Process = (u64, SocketAddr);

impl Whereabouts {
    /// Forgets what is older than a topology that was decided. Of a member that is believed alive, the failure
    /// detection knows better.
    fn install(
        &mut self,
        before: &Topology,
        agreed: &Topology,
        is_live: impl Fn(MemberId) -> bool,
    ) {
        let place = |it: &topology::Member| (it.address, it.clients.clone());
        let is_as_before = |id| before.member(id).map(place) == agreed.member(id).map(place);
        let is_lost = |id| agreed.member(id).is_some_and(|it| is_nowhere(it.address));
        self.clients.retain(|id, _| is_as_before(*id));
        self.processes.retain(|id, _| is_live(*id) || is_as_before(*id) || is_lost(*id));
    }

    /// The topology with the present addresses of its members, as far as they are known to this node.
    fn apply(&self, agreed: &Topology, own: &topology::Member) -> Topology {
        let mut present = agreed.clone();
        for member in &mut present.members {
            if let Some((_, address)) = self.processes.get(&member.id()) {
                member.address = *address;
            }
            if member.address == own.address {
                member.address = nowhere(member.node);
            }
            if member.id == own.id {
                (member.address, member.clients) = (own.address, own.clients.clone());
            } else if let Some((process, clients)) = self.clients.get(&member.id())
                && self.processes.get(&member.id()) == Some(process)
            {
                member.clients.clone_from(clients);
            }
        }
        present
    }
}

impl Member {
    /// Takes in what the failure detection knows of another node. Returns true when it is
    /// news where the node is.
    pub(super) fn hear_of(&mut self, node: &swim::Member) -> bool {
        let before = self.whereabouts.processes.insert(node.id, (node.run, node.address));
        let present = self.state.as_ref().and_then(|state| state.topology.member(node.id));
        let before = present.map(|it| it.address).or_else(|| before.map(|(_, address)| address));
        before != Some(node.address)
    }

    /// Forgets the address of a node that is no member.
    pub(super) fn forget_address(&mut self, id: MemberId) {
        if self.agreed.as_ref().is_none_or(|agreed| agreed.member(id).is_none()) {
            self.whereabouts.processes.remove(&id);
        }
    }

    /// Takes in how a member describes itself, when it asks for that to be agreed on.
    pub(super) fn hear_description(&mut self, now: Now, member: &topology::Member) {
        let (Some(state), id) = (&self.state, member.id()) else { return };
        let is_news = state.topology.member(id).is_some_and(|it| it.clients != member.clients);
        let process = self.whereabouts.processes.get(&id).copied();
        if let Some(process) = process.filter(|(_, address)| is_news && *address == member.address)
        {
            self.whereabouts.clients.insert(id, (process, member.clients.clone()));
            self.tell_addresses(now);
        }
    }

    /// Takes in a topology that was decided. Returns it with the present addresses.
    pub(super) fn place_members(&mut self, agreed: Topology) -> Arc<Topology> {
        if let Some(before) = &self.agreed {
            let is_live = |id| self.swim.member(id).is_some_and(|it| it.state.is_live());
            self.whereabouts.install(before, &agreed, is_live);
        }
        self.agreed = Some(Arc::new(agreed));
        self.present_topology().expect("the topology is set")
    }

    /// Reports the state with the present addresses.
    pub(super) fn tell_addresses(&mut self, now: Now) {
        let placement = self.state.as_ref().map(|state| Arc::clone(&state.placement));
        if let (Some(topology), Some(placement)) = (self.present_topology(), placement) {
            self.tell(now, topology, placement);
        }
    }

    pub(super) fn on_seeds(&mut self, now: Now, seeds: Vec<SocketAddr>) {
        self.tell_agreement(now, agreement::Input::Seeds(seeds));
        self.new_members = Some(self.others());
    }

    /// Addresses where other nodes may be: those of members, before and after they have moved, and seeds.
    pub(super) fn others(&self) -> Vec<SocketAddr> {
        let own = self.agreement.own();
        let present = self.state.as_ref().map(|state| &state.topology);
        let members = present.into_iter().chain(&self.agreed).flat_map(|it| &it.members);
        let members = members.map(|member| member.address);
        let mut others: Vec<SocketAddr> = members.chain(own.seeds.iter().copied()).collect();
        others.sort_unstable();
        others.dedup();
        others.retain(|address| *address != own.member.address && !is_nowhere(*address));
        others
    }

    fn present_topology(&mut self) -> Option<Arc<Topology>> {
        let others = self.whereabouts.processes.iter().map(|(id, (_, address))| (*id, *address));
        let Some(agreed) = &self.agreed else {
            // Any of them may have the first topology.
            self.agreement.set_moved(others.collect());
            return None;
        };
        let present = self.whereabouts.apply(agreed, &self.agreement.own().member);
        let pairs = agreed.members.iter().zip(&present.members);
        let moved = pairs.filter(|(agreed, present)| agreed.address != present.address);
        let moved = moved.map(|(_, present)| (present.id(), present.address));
        // A newcomer may move while the members agree on it, and has a vote on that.
        let newcomers = others.filter(|(id, _)| agreed.member(*id).is_none());
        let moved = moved.chain(newcomers).collect();
        let topology = if present == **agreed { Arc::clone(agreed) } else { Arc::new(present) };
        self.agreement.set_moved(moved);
        Some(topology)
    }
}
