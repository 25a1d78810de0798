//! One core's connections to its peers.
//!
//! A core dials one link to each peer shard whose token range overlaps its own. If all nodes have
//! the same number of shards, one per core, that is one link per core and node. A further link
//! connects the control cores. Messages are batched into frames, which are sent before and after
//! the stores advance. Replies return on the same link.
//!
//! Once a link has had a backlog, it gets a second one as its [lane](Lane) for votes. While that is failing,
//! the first carries its messages, so it never makes a peer unavailable.
//!
//! # Invariants
//!
//! - Queues are bounded: a message is rejected if its link [is full](Link::is_full) or the message
//!   is too large for a frame. The sender is notified that it will not arrive.
//! - Unauthenticated connections are read only for the handshake, last at most
//!   [`PeerTransport::connect_timeout`], and are [limited in number](super::acceptor).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::identity::{
    Credentials, Handshake, Hello, Peer, PublicKey, Reason, Refusal, Security, Step, Trust,
};
use gridkv_cluster::leader::slots::Lane;
use gridkv_cluster::model::MemberId;
use gridkv_cluster::topology::{Epoch, Topology};
use gridkv_cluster::wire::frame::{BODY_BYTES_MAX, Integrity, Kind};
use gridkv_cluster::wire::message::{self, DecodeError, Message, PeerRequest, Reply, ReplyKind};
use gridkv_cluster::wire::preamble::{CONTROL, Preamble};
use gridkv_cluster::{Instant, NodeId, ShardRange, Token, WallTime};
use gridkv_core::replication::PeerShard;
use gridkv_core::reply_to::LinkId;
use gridkv_net::ring::{ConnectionId, DataRing};

use super::log::LinkLog;
use super::metrics::{ClusterMetrics, Traffic};
use super::transport::{PeerTransport, pre_auth_limits};
use super::{Link, LinkState, Target};
use crate::runtime::sockets::pre_auth::PreAuth;

/// Time allowed for sending the rejection reason to a peer before closing.
const REJECTION_LINGER: Duration = Duration::from_millis(100);

/// Maximum size of a frame between control cores, in bytes. Larger frames are dropped.
const CONTROL_FRAME_BYTES_MAX: usize = BODY_BYTES_MAX - 64;

/// Lower ring tokens are reserved for `Control`.
const FIRST_LINK_TOKEN: u32 = 16;

/// The cluster ID in the `Hello` of a node that has not joined a cluster.
const NO_CLUSTER: u64 = 0;

/// The peer links of one core, with their indexes and counters.
pub(crate) struct Links {
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) hello: Hello,
    pub(crate) transport: PeerTransport,
    pub(crate) links: BTreeMap<LinkId, Link>,
    /// Links that may not be open and need their timers checked. Unauthenticated accepted links
    /// share one timer instead.
    pub(super) unopened: BTreeSet<LinkId>,
    /// Accepted links whose peer has not authenticated yet.
    pub(super) unauthenticated: PreAuth<LinkId, Instant>,
    by_target: BTreeMap<Target, LinkId>,
    /// Indexed by the connection's ring slot.
    by_slot: Vec<Option<(ConnectionId, LinkId)>>,
    next_ring_token: u32,
    /// Traffic totals of closed links, by member.
    pub(super) closed_link_traffic: BTreeMap<NodeId, Traffic>,
    flush_queue: Vec<LinkId>,
    /// Connections that will be closed once their final data has been sent.
    closing: Vec<(ConnectionId, Instant)>,
    /// Links to close because their peer has left the cluster or changed its address.
    to_remove: Vec<LinkId>,
    /// Links that must repeat the handshake, for example because this node's store ID changed.
    to_reconnect: Vec<LinkId>,
    /// Node IDs by member identity in the current topology.
    nodes: BTreeMap<MemberId, NodeId>,
    /// Addresses of the members.
    addresses: BTreeSet<SocketAddr>,
    /// Store IDs, which distinguish a member's store from its replacement: those in the topology,
    /// and those that the members last reported.
    stores: BTreeMap<NodeId, u64>,
    reported_stores: BTreeMap<NodeId, u64>,
    /// Nodes whose keys are revoked, in the topology or locally.
    revoked: BTreeSet<MemberId>,
    /// Keys revoked through this node.
    pub(crate) local_bans: BTreeSet<PublicKey>,
    link_log: LinkLog,
    /// An address where this node's own key was seen.
    pub(super) duplicate_address: Option<SocketAddr>,
    /// Address and epoch of a cluster member that connected while this node is in no cluster.
    pub(super) discovered_cluster: Option<(SocketAddr, Epoch)>,
    pub(crate) bytes_in: u64,
    pub(crate) bytes_out: u64,
    pub(crate) frames_in: u64,
    pub(crate) frames_out: u64,
    /// The number of connections that were closed because of invalid data.
    pub(crate) refused_count: u64,
}

impl Links {
    pub(crate) fn new(local: Arc<Credentials>, hello: Hello, transport: PeerTransport) -> Self {
        Self {
            credentials: local,
            hello,
            unauthenticated: PreAuth::new(pre_auth_limits(transport.connect_timeout)),
            transport,
            links: BTreeMap::new(),
            unopened: BTreeSet::new(),
            by_target: BTreeMap::new(),
            by_slot: Vec::new(),
            next_ring_token: FIRST_LINK_TOKEN,
            closed_link_traffic: BTreeMap::new(),
            flush_queue: Vec::new(),
            closing: Vec::new(),
            to_remove: Vec::new(),
            to_reconnect: Vec::new(),
            nodes: BTreeMap::new(),
            addresses: BTreeSet::new(),
            stores: BTreeMap::new(),
            reported_stores: BTreeMap::new(),
            revoked: BTreeSet::new(),
            local_bans: BTreeSet::new(),
            link_log: LinkLog::default(),
            duplicate_address: None,
            discovered_cluster: None,
            bytes_in: 0,
            bytes_out: 0,
            frames_in: 0,
            frames_out: 0,
            refused_count: 0,
        }
    }

    /// Applies a topology change and closes links to removed members. `token_range` is the first
    /// and last token of this core.
    pub(super) fn set_topology(
        &mut self,
        topology: &Topology,
        token_range: Option<(Token, Token)>,
    ) {
        self.hello.epoch = topology.epoch;
        self.hello.cluster_id = topology.cluster;
        let members = &topology.members;
        self.nodes = members.iter().map(|it| (it.id(), it.node())).collect();
        self.addresses = members.iter().map(|it| it.address).collect();
        self.stores = members.iter().map(|it| (it.node(), it.store)).collect();
        let is_member = |node: &NodeId| members.iter().any(|it| it.node() == *node);
        self.closed_link_traffic.retain(|node, _| is_member(node));
        self.revoked = topology.revoked.iter().map(|key| PublicKey(*key).id()).collect();
        self.revoked.extend(self.local_bans.iter().map(PublicKey::id));
        self.close_revoked_links();
        let address_of = |node| topology.by_node(node).map(|member| member.address);
        self.by_target.retain(|target, id| {
            let is_current =
                target.node.is_none_or(|node| address_of(node) == Some(target.address));
            if !is_current {
                self.to_remove.push(*id);
            }
            is_current
        });
        // Dial eagerly, so that unreachable peers are known before there is anything to send.
        let Some((first, last)) = token_range else { return };
        let local_address = self.hello.address;
        for member in members.iter().filter(|it| it.address != local_address) {
            for shard in ShardRange::owners(first, last, member.shard_count) {
                self.dial(Target::member(member.node(), member.address, shard));
            }
        }
    }

    /// Bans a key on this core, regardless of the committed topology.
    pub(crate) fn ban(&mut self, key: PublicKey) {
        self.local_bans.insert(key);
        self.revoked.insert(key.id());
        self.close_revoked_links();
    }

    /// Schedules the links to banned peers for closing.
    fn close_revoked_links(&mut self) {
        let is_revoked = |link: &Link| link.peer.is_some_and(|it| self.revoked.contains(&it));
        let revoked = self.links.iter().filter(|(_, link)| is_revoked(link));
        self.to_reconnect.extend(revoked.map(|(id, _)| *id));
    }

    /// Closes the links to all peers that are not in `peers`.
    pub(crate) fn retain_peers(&mut self, peers: &BTreeSet<MemberId>) {
        let is_other = |link: &Link| link.peer.is_some_and(|it| !peers.contains(&it));
        let others = self.links.iter().filter(|(_, link)| is_other(link));
        self.to_reconnect.extend(others.map(|(id, _)| *id));
    }

    /// Replaces the trusted keys. Links to peers that are no longer trusted must reconnect.
    pub(crate) fn set_trust(&mut self, local: &Arc<Credentials>) {
        self.credentials = Arc::clone(local);
        let Security::Sign(Trust::Keys(keys)) = &local.security else { return };
        self.retain_peers(&keys.iter().map(PublicKey::id).collect());
    }

    /// Sets this node's store ID. If it changed, all links reconnect so that peers learn it from
    /// the handshake.
    pub(super) fn set_store(&mut self, store: u64) {
        if std::mem::replace(&mut self.hello.store, store) != store {
            self.to_reconnect.extend(self.links.keys().copied());
        }
    }

    /// Returns true if links use TLS.
    pub(super) const fn is_encrypted(&self) -> bool {
        self.transport.tls.is_some()
    }

    pub(crate) fn add_counters(&self, metrics: &mut ClusterMetrics) {
        metrics.bytes_in += self.bytes_in;
        metrics.bytes_out += self.bytes_out;
        metrics.frames_in += self.frames_in;
        metrics.frames_out += self.frames_out;
        metrics.refused_count += self.refused_count + self.unauthenticated.evicted_count();
        metrics.evicted_count += self.unauthenticated.evicted_count();
    }

    /// Allocates a ring token for a link.
    pub(super) fn allocate_token(&mut self) -> u32 {
        let token = self.next_ring_token;
        self.next_ring_token = self.next_ring_token.checked_add(1).unwrap_or(FIRST_LINK_TOKEN);
        token
    }

    pub(crate) fn by_connection(&self, connection: ConnectionId) -> Option<LinkId> {
        let (registered, id) = (*self.by_slot.get(connection.slot())?)?;
        (registered == connection).then_some(id)
    }

    /// Queues a link that has TLS output to send.
    pub(super) fn queue_tls_output(&mut self, id: LinkId) {
        if self.links.get(&id).is_some_and(Link::has_tls_output) {
            self.flush_queue.push(id);
        }
    }

    pub(crate) fn is_revoked(&self, id: MemberId) -> bool {
        self.revoked.contains(&id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (LinkId, &Link)> {
        self.links.iter().map(|(id, link)| (*id, link))
    }

    pub(crate) fn get_mut(&mut self, id: LinkId) -> Option<&mut Link> {
        self.links.get_mut(&id)
    }

    /// Returns two sets of nodes. The first cannot count towards a quorum: they have no open link,
    /// or their store ID differs from the topology because they lost data. The second have a
    /// failing link, so messages to them would be lost.
    pub(super) fn unavailable_nodes(&self) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
        let (mut unconnected, mut failing) = (BTreeSet::new(), BTreeSet::new());
        for link in self.unopened.iter().filter_map(|id| self.links.get(id)) {
            let Some(node) = link.shard_peer() else { continue };
            unconnected.insert(node);
            if link.is_failing() {
                failing.insert(node);
            }
        }
        let is_replaced = |(node, store): &(&NodeId, &u64)| self.stores.get(node) != Some(store);
        unconnected.extend(self.reported_stores.iter().filter(is_replaced).map(|(node, _)| *node));
        (unconnected, failing)
    }

    pub(super) fn is_member_ip(&self, ip: IpAddr) -> bool {
        let ip = ip.to_canonical();
        let first = SocketAddr::new(ip, 0);
        let next = self.addresses.range(first..).next();
        next.is_some_and(|address| address.ip() == ip)
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let closing = self.closing.iter().map(|(_, at)| *at);
        let links = self.unopened.iter().filter_map(|id| self.links.get(id)?.poll_timeout());
        let has_work = !self.to_remove.is_empty() || !self.to_reconnect.is_empty();
        let now = has_work.then_some(Instant::ZERO);
        links.chain(closing).chain(self.unauthenticated.poll_timeout()).chain(now).min()
    }

    /// Queues requests on the link to a peer's shard. Returns `false` if they will not arrive.
    pub(crate) fn send_requests(
        &mut self,
        to: PeerShard,
        count: u64,
        len: usize,
        write: impl FnOnce(&mut Vec<u8>),
    ) -> bool {
        let mut id = self.dial(to.into());
        if to.lane == Lane::Votes && self.links[&id].is_failing() {
            id = self.dial(Target::member(to.node, to.address, to.shard));
        }
        let link = self.links.get_mut(&id).expect("dial creates the link");
        if link.is_failing() || link.is_full() {
            return false;
        }
        let was_empty = link.queued_bytes() == 0;
        let is_queued = link.push_messages(count, len, write);
        if was_empty && is_queued {
            self.flush_queue.push(id);
        }
        is_queued
    }

    /// Queues a reply on the link that carried the request, if that link still exists.
    pub(crate) fn send_reply(&mut self, id: LinkId, reply: Reply, record: &[u8]) {
        self.send_replies(id, 1, record.len(), |frame| message::push_reply(reply, record, frame));
    }

    pub(crate) fn send_replies(
        &mut self,
        id: LinkId,
        count: u64,
        len: usize,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        let Some(link) = self.links.get_mut(&id) else { return };
        if !link.is_open() || link.is_full() {
            return;
        }
        let was_empty = link.queued_bytes() == 0;
        if link.push_messages(count, len, write) && was_empty {
            self.flush_queue.push(id);
        }
    }

    /// Rejects all requests in a frame because of an epoch mismatch. The peer retries them.
    pub(super) fn refuse_all(&mut self, id: LinkId, body: &[u8]) -> Result<(), DecodeError> {
        let kind = ReplyKind::Refused { epoch: 0, reason: message::Reason::Epoch };
        for message in message::read(body) {
            if let Message::PeerRequest(PeerRequest { id: request @ 1.., .. }, _) = message? {
                self.send_reply(id, Reply::new(request, kind), &[]);
            }
        }
        Ok(())
    }

    /// Queues a frame of any other kind. It is dropped if it is too large or the queue is full.
    pub(crate) fn send_frame(&mut self, id: LinkId, kind: Kind, body: Vec<u8>) {
        let Some(link) = self.links.get_mut(&id) else { return };
        if link.is_full() || body.len() > CONTROL_FRAME_BYTES_MAX {
            return;
        }
        link.other_frames.push((kind, body));
        link.traffic.messages_out += 1;
        self.flush_queue.push(id);
    }

    /// Returns the link to a target, creating it if necessary.
    pub(crate) fn dial(&mut self, target: Target) -> LinkId {
        if let Some(id) = self.by_target.get(&target) {
            return *id;
        }
        let id = LinkId(self.allocate_token());
        self.links.insert(id, Link::dialled(target, Instant::ZERO));
        self.unopened.insert(id);
        self.by_target.insert(target, id);
        id
    }

    pub(super) fn register_connection(&mut self, connection: ConnectionId, id: LinkId) {
        if connection.slot() >= self.by_slot.len() {
            self.by_slot.resize(connection.slot() + 1, None);
        }
        self.by_slot[connection.slot()] = Some((connection, id));
    }
}

#[derive(Debug)]
pub(super) enum LinkChange {
    Opened(LinkId),
    /// Requests sent on the link will get no reply. Has the member if it was a shard link.
    Closed(Option<NodeId>),
    /// Like `Closed`, for the lane for votes to this member.
    VotesLost(NodeId),
}

/// Connection setup, handshakes, failures and sending.
impl Links {
    /// Returns the node at the other end, if it is a member.
    pub(crate) fn node_of(&self, id: LinkId) -> Option<NodeId> {
        let link = self.links.get(&id)?;
        self.nodes.get(&link.peer?).copied()
    }

    /// Dials the links that are due and abandons connection attempts that have timed out.
    pub(super) fn on_timeout(&mut self, ring: &mut DataRing, now: Instant) -> Vec<LinkChange> {
        let mut changes = Vec::new();
        self.evict_expired(ring, now);
        for (connection, _) in self.closing.extract_if(.., |(_, at)| *at <= now) {
            ring.close(connection);
        }
        for id in std::mem::take(&mut self.to_remove) {
            if let Some(link) = self.remove(id) {
                close(ring, &link, id);
                // A member that changed its address will not reply to requests sent to the old one.
                let is_member = |node: &NodeId| self.nodes.values().any(|it| it == node);
                changes.push(LinkChange::Closed(link.shard_peer().filter(is_member)));
            }
        }
        for id in std::mem::take(&mut self.to_reconnect) {
            changes.extend(self.disconnect(ring, id, now));
        }
        let is_due = |id: &&LinkId| {
            self.links.get(id).and_then(Link::poll_timeout).is_some_and(|at| at <= now)
        };
        let due: Vec<LinkId> = self.unopened.iter().filter(is_due).copied().collect();
        for id in due {
            if !matches!(self.links[&id].state, LinkState::Backoff(_)) {
                changes.extend(self.fail(ring, id, now, "connection timed out"));
            } else if let Err(error) = self.connect(ring, id, now) {
                changes.extend(self.fail(ring, id, now, &error.to_string()));
            }
        }
        changes
    }

    fn connect(&mut self, ring: &mut DataRing, id: LinkId, now: Instant) -> std::io::Result<()> {
        let link = self.links.get_mut(&id).expect("the link exists");
        let dialled = self.transport.streams.dial(link.address)?;
        ring.watch(Arc::clone(&dialled.socket), dialled.interest, id.0);
        link.state = LinkState::Connecting(dialled.socket, now + self.transport.connect_timeout);
        Ok(())
    }

    /// Called when a connecting socket has connected or failed.
    pub(super) fn on_connected(
        &mut self,
        ring: &mut DataRing,
        id: LinkId,
        now: Instant,
    ) -> Option<LinkChange> {
        let link = self.links.get_mut(&id)?;
        let LinkState::Connecting(socket, _) = &link.state else { return None };
        let socket = Arc::clone(socket);
        // Drop the link's reference, because `finish_dial` needs the only one.
        link.state = LinkState::Backoff(now);
        let target = link.target.expect("only dialled links connect");
        let preamble = Preamble::new(target.shard, self.is_encrypted());
        let socket = match self.transport.finish_dial(socket, preamble) {
            Ok(socket) => socket,
            Err(error) => return self.fail(ring, id, now, &error.to_string()),
        };
        let transport_key = self.transport.peer_key(&socket);
        let connection = ring.adopt(socket);
        let (handshake, first) =
            Handshake::initiate(&self.credentials, self.hello, random_bytes(), target.shard);
        let link = self.links.get_mut(&id).expect("the link exists");
        let deadline = now + self.transport.connect_timeout;
        link.state = LinkState::Handshaking(connection, Box::new(handshake), deadline);
        link.transport_key = transport_key;
        link.tls = self.transport.tls.as_ref().map(|tls| Box::new(tls.dial()));
        link.other_frames.insert(0, (Kind::Handshake, first));
        self.flush_queue.push(id);
        self.register_connection(connection, id);
        None
    }

    /// Handles one handshake message. The error is the reason for rejecting the peer.
    pub(super) fn on_handshake(
        &mut self,
        id: LinkId,
        bytes: &[u8],
    ) -> Result<Option<LinkChange>, String> {
        let local = Arc::clone(&self.credentials);
        let Some(link) = self.links.get_mut(&id) else { return Ok(None) };
        let LinkState::Handshaking(connection, handshake, _) = &mut link.state else {
            return Err("the peer repeated its handshake".to_owned());
        };
        let connection = *connection;
        let is_revoked = |id: MemberId| self.revoked.contains(&id);
        let step = match handshake.on_message(&local, bytes) {
            Ok(_) if handshake.claimed_id().is_some_and(is_revoked) => Err(Refusal::Revoked),
            step => step,
        };
        let step = match step {
            Ok(step) => step,
            Err(refusal) => {
                if matches!(refusal, Refusal::SameKey | Refusal::ByPeer(Reason::SameKey)) {
                    self.duplicate_address = link.target.map(|target| target.address);
                }
                if let Some(reason) = refusal.encode() {
                    link.other_frames.push((Kind::Handshake, reason));
                    self.flush_queue.push(id);
                }
                return Err(refusal.to_string());
            }
        };
        if self.hello.cluster_id == NO_CLUSTER
            && let Some(peer_hello) = handshake.claimed_hello()
            && peer_hello.cluster_id != NO_CLUSTER
        {
            self.discovered_cluster = Some((peer_hello.address, Epoch(peer_hello.epoch)));
        }
        match step {
            Step::Send(bytes) => {
                link.other_frames.push((Kind::Handshake, bytes));
                self.flush_queue.push(id);
                Ok(None)
            }
            Step::Finished { send, peer } => self.open(id, connection, send, &peer).map(Some),
        }
    }

    /// Completes a handshake: checks that the peer is the expected, unbanned member of this
    /// cluster, and opens the link.
    fn open(
        &mut self,
        id: LinkId,
        connection: ConnectionId,
        send: Option<Vec<u8>>,
        peer: &Peer,
    ) -> Result<LinkChange, String> {
        let node = self.nodes.get(&peer.id).copied();
        self.reported_stores.extend(node.map(|node| (node, peer.hello.store)));
        if self.revoked.contains(&peer.id) {
            return Err(Refusal::Revoked.to_string());
        }
        let link = self.links.get_mut(&id).expect("the link exists");
        if link.target.is_some_and(|target| target.node.is_some() && target.node != node) {
            return Err("the node at this address is not the expected member".to_owned());
        }
        let (ours, theirs) = (self.hello.cluster_id, peer.hello.cluster_id);
        if ours != NO_CLUSTER && theirs != NO_CLUSTER && ours != theirs {
            return Err("the peer belongs to a different cluster with the same name".to_owned());
        }
        let is_encrypted = self.transport.verify_encryption(link, peer)?;
        if let Some(last) = send {
            link.final_handshake_message = Some(last);
            self.flush_queue.push(id);
        }
        let (send, receive) = match &peer.keys {
            Some(keys) if !is_encrypted => {
                (Integrity::Mac(keys.send), Integrity::Mac(keys.receive))
            }
            // Either authentication is off, or encryption already authenticates the data.
            _ => (Integrity::Checksum, Integrity::Checksum),
        };
        link.receive_integrity = receive;
        link.next_send_integrity = Some(send);
        link.state = LinkState::Open(connection);
        self.unopened.remove(&id);
        self.unauthenticated.remove(id);
        link.peer = Some(peer.id);
        link.failure_count = 0;
        let address = link.target.map_or(link.address, |target| target.address);
        self.link_log.on_connected(address);
        self.flush_queue.push(id);
        Ok(LinkChange::Opened(id))
    }

    /// Returns the integrity check of the peer's frames on a newly opened link.
    pub(super) fn receive_integrity(&self, id: LinkId) -> Integrity {
        self.links.get(&id).map_or(Integrity::Checksum, |link| link.receive_integrity)
    }

    pub(crate) fn remove(&mut self, id: LinkId) -> Option<Link> {
        self.unopened.remove(&id);
        self.unauthenticated.remove(id);
        self.links.remove(&id)
    }

    /// Closes a link whose connection was lost or is no longer usable.
    pub(super) fn disconnect(
        &mut self,
        ring: &mut DataRing,
        id: LinkId,
        now: Instant,
    ) -> Option<LinkChange> {
        let node = self.node_of(id);
        let link = self.links.get_mut(&id)?;
        let node = node.or_else(|| link.target?.node);
        let rejection = link.take_rejection();
        match link.connection() {
            Some(connection) if !rejection.is_empty() && !ring.is_sending(connection) => {
                self.by_slot[connection.slot()] = None;
                ring.send(connection, link.encrypt(rejection));
                self.closing.push((connection, now + REJECTION_LINGER));
            }
            _ => close(ring, link, id),
        }
        if let Some(node) = node {
            *self.closed_link_traffic.entry(node).or_default() += std::mem::take(&mut link.traffic);
        }
        let (target, was_in_use) = (link.target, !link.is_failing());
        link.fail(now);
        self.unopened.insert(id);
        let Some(target) = target else {
            self.remove(id);
            return None;
        };
        if target.shard == CONTROL {
            // Control links are redialled on demand.
            self.remove(id);
            self.by_target.remove(&target);
            return Some(LinkChange::Closed(None));
        }
        match target.lane {
            Lane::Data => Some(LinkChange::Closed(node)),
            Lane::Votes => node.filter(|_| was_in_use).map(LinkChange::VotesLost),
        }
    }

    /// Returns the latest problem with a dialled peer.
    pub(crate) fn last_problem(&self) -> Option<String> {
        self.link_log.last_problem()
    }

    /// Logs why a peer is unreachable and disconnects it.
    pub(super) fn fail(
        &mut self,
        ring: &mut DataRing,
        id: LinkId,
        now: Instant,
        reason: &str,
    ) -> Option<LinkChange> {
        self.link_log.on_failure(self.links.get(&id)?, reason);
        self.disconnect(ring, id, now)
    }

    /// Logs why a handshake failed.
    pub(super) fn log_refusal(&mut self, id: LinkId, reason: &str) {
        if let Some(link) = self.links.get(&id) {
            self.link_log.on_refusal(link, reason);
        }
    }

    /// Sends all queued data, with one send per link.
    pub(crate) fn flush(&mut self, ring: &mut DataRing, wall: WallTime) {
        for id in std::mem::take(&mut self.flush_queue) {
            let Some(link) = self.links.get_mut(&id) else { continue };
            let Some(connection) = link.connection() else { continue };
            if ring.is_sending(connection) {
                self.flush_queue.push(id);
                continue;
            }
            let mut out = Vec::new();
            let wall_ms = wall.as_millis();
            link.write_handshake(wall_ms, &mut out);
            if link.is_open() {
                link.write_frames(wall_ms, &mut out, &mut self.frames_out);
            }
            let out = link.encrypt(out);
            if !out.is_empty() {
                self.bytes_out += out.len() as u64;
                link.traffic.bytes_out += out.len() as u64;
                // Send immediately, so the peer works while this core replies to its clients.
                drop(ring.send_now(connection, out));
            }
        }
    }
}

/// Releases the socket or ring connection of a link.
pub(crate) fn close(ring: &mut DataRing, link: &Link, id: LinkId) {
    match &link.state {
        LinkState::Connecting(..) => ring.unwatch(id.0),
        LinkState::Handshaking(connection, ..) | LinkState::Open(connection) => {
            ring.close(*connection);
        }
        LinkState::Backoff(_) => {}
    }
}

/// Returns 32 random bytes from the operating system.
pub(crate) fn random_bytes() -> [u8; 32] {
    let mut bytes = [0; 32];
    rustix::rand::getrandom(&mut bytes, rustix::rand::GetRandomFlags::empty())
        .expect("getrandom succeeds");
    bytes
}
