//! Handles events on peer connections in each event loop iteration.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use gridkv_cluster::member::Input;
use gridkv_cluster::state::ClusterState;
use gridkv_cluster::wire::frame::{Frame, FrameReader, Kind};
use gridkv_cluster::wire::preamble::{self, Preamble};
use gridkv_cluster::{Instant, Now, TokenKey, WallTime};
use gridkv_core::pubsub::PeerMessage;
use gridkv_core::reply_to::LinkId;
use gridkv_net::ring::{DataRing, Received};

use super::links::{LinkChange, Links};
use crate::peers::host::PeerHost;
use crate::peers::start::ClusterNode;
use crate::peers::{LinkEvent, control};

impl PeerHost {
    fn links(&mut self) -> &mut Links {
        &mut self.cluster_mut().links
    }

    /// Returns the peer links and the ring that carries their data.
    fn links_and_ring(&mut self) -> (&mut Links, &mut DataRing) {
        let (_, cluster, ring) = self.peer_parts();
        (&mut cluster.expect("the node is in a cluster").links, ring)
    }

    /// Handles link events and timers. Returns true if there were any events.
    pub(crate) fn poll_links(&mut self, now: Now) -> bool {
        let events = std::mem::take(&mut self.cluster_mut().events);
        let ready = std::mem::take(&mut self.cluster_mut().ready_tokens);
        let has_work = !events.is_empty() || !ready.is_empty();
        for event in events {
            match event {
                LinkEvent::Received(received) => self.on_link_received(now, received),
                LinkEvent::Closed(connection) => {
                    if let Some(id) = self.links().by_connection(connection) {
                        self.fail_link(now, id, "the peer closed the connection");
                    }
                }
                LinkEvent::Sent => {}
            }
        }
        // If the mailbox is full, these inputs are dropped and recur at the next connection.
        if let Some(address) = self.links().duplicate_address.take() {
            control::try_notify(&self.state().node, Input::DuplicateIdentity(address));
        }
        if let Some((address, epoch)) = self.links().discovered_cluster.take() {
            control::try_notify(&self.state().node, Input::PeerEpoch(address, epoch));
        }
        // Links and `Control` share the token space, and each ignores the other's tokens.
        for token in &ready {
            let (links, ring) = self.links_and_ring();
            let change = links.on_connected(ring, LinkId(*token), now.at);
            self.on_link_change(now, change);
        }
        let is_due = |at: Instant| at <= now.at;
        if let Some(control) = self.control()
            && (!ready.is_empty() || control.poll_timeout().is_some_and(is_due))
        {
            self.with_control(|control, context| control.tick(context, &ready));
        }
        let (links, ring) = self.links_and_ring();
        if links.poll_timeout().is_some_and(is_due) {
            for change in links.on_timeout(ring, now.at) {
                self.on_link_change(now, Some(change));
            }
        }
        has_work
    }

    /// Reports an opened or lost link to the replication state machine.
    fn on_link_change(&mut self, now: Now, change: Option<LinkChange>) {
        match change {
            None => return,
            Some(LinkChange::Opened(id)) => {
                if let Some(link) = self.links().get_mut(id) {
                    tracing::debug!(address = %link.address, "connected to a peer");
                }
            }
            Some(LinkChange::Closed(None)) => {}
            Some(LinkChange::Closed(Some(node))) => {
                self.drive_replication(now, |it, shards| it.on_lost(now, shards, node));
            }
            Some(LinkChange::VotesLost(node)) => {
                self.drive_replication(now, |it, shards| it.on_votes_lost(now, shards, node));
            }
        }
        self.report_failing_links(now);
        self.parts().0.routing.is_due = true;
    }

    /// Notifies the replication state machine of the unreachable peers.
    fn report_failing_links(&mut self, now: Now) {
        let (unconnected, failing) = self.links().unavailable_nodes();
        self.drive_replication(now, |it, shards| it.on_links(now, shards, failing, unconnected));
    }

    fn fail_link(&mut self, now: Now, id: LinkId, reason: &str) {
        let (links, ring) = self.links_and_ring();
        let change = links.fail(ring, id, now.at, reason);
        self.on_link_change(now, change);
    }

    /// Decrypts received bytes and handles the complete frames. Closes the link on invalid data.
    fn on_link_received(&mut self, now: Now, received: Received) {
        let (links, ring) = self.links_and_ring();
        let id = links.by_connection(received.connection);
        let link = id.and_then(|id| links.get_mut(id));
        let (Some(id), Some(link)) = (id, link) else { return ring.recycle(received) };
        // Move the reader out, because handling its frames borrows the links.
        let mut reader = std::mem::take(&mut link.reader);
        let bytes = ring.bytes(&received);
        let first = bytes.first_chunk::<{ preamble::BYTES }>();
        let preamble = first.and_then(|it| Preamble::decode(it).ok());
        link.traffic.bytes_in += bytes.len() as u64;
        let decrypted = link.decrypt(bytes).map(|plain| reader.push(&plain));
        links.bytes_in += bytes.len() as u64;
        links.unauthenticated.on_data(id);
        ring.recycle(received);
        links.queue_tls_output(id);
        let result = decrypted.and_then(|()| self.read_frames(now, id, &mut reader));
        let (links, ring) = self.links_and_ring();
        if let Err(reason) = result {
            links.refused_count += 1;
            if links.get_mut(id).is_some_and(|link| link.is_open()) {
                return self.fail_link(now, id, &reason);
            }
            // A node with a different protocol version replies with its own preamble, which
            // explains the mismatch.
            let is_encrypted = links.is_encrypted();
            let reason = preamble.and_then(|it| it.incompatibility(is_encrypted)).unwrap_or(reason);
            links.log_refusal(id, &reason);
            let change = links.disconnect(ring, id, now.at);
            self.on_link_change(now, change);
        } else if let Some(link) = links.get_mut(id) {
            let is_slow = link.incoming.on_read(now.at, reader.has_unread());
            link.reader = reader;
            if is_slow
                && link.shard != preamble::CONTROL
                && let Some(node) = links.node_of(id)
            {
                self.drive_replication(now, |it, _| it.on_slow_stream(now, node, id));
            }
        }
    }

    /// Handles the complete frames in `reader`. After an error, the connection must be closed.
    fn read_frames(
        &mut self,
        now: Now,
        id: LinkId,
        reader: &mut FrameReader,
    ) -> Result<(), String> {
        while let Some(frame) = reader.next_frame().map_err(|error| error.to_string())? {
            let links = self.links();
            links.frames_in += 1;
            let Some(link) = links.get_mut(id) else { return Ok(()) };
            if link.is_open() {
                let count = self.on_frame(now, id, &frame)?;
                if let Some(link) = self.links().get_mut(id) {
                    link.traffic.messages_in += count;
                }
                continue;
            }
            let body = (frame.kind == Kind::Handshake).then_some(frame.body);
            let body = body.ok_or("the peer has not identified itself")?;
            let change = links.on_handshake(id, body)?;
            if let Some(LinkChange::Opened(_)) = change {
                reader.set_authenticated(links.receive_integrity(id));
            }
            self.on_link_change(now, change);
        }
        Ok(())
    }

    /// Handles a frame from an authenticated peer. Returns the number of messages in it.
    fn on_frame(&mut self, now: Now, id: LinkId, frame: &Frame<'_>) -> Result<u64, String> {
        let links = self.links();
        match frame.kind {
            Kind::Messages => {
                let Some(node) = links.node_of(id) else {
                    // This node may not know yet that the peer is a member.
                    let refused = links.refuse_all(id, frame.body);
                    return refused.map(|()| 0).map_err(|error| error.to_string());
                };
                let peer_clock = WallTime::from_millis(frame.wall_ms);
                let read = self.drive_replication(now, |replication, shards| {
                    replication.on_peer_clock(now, node, peer_clock);
                    replication.on_messages(now, shards, node, id, frame.body)
                });
                read.unwrap_or(Ok(0)).map_err(|error| error.to_string())
            }
            Kind::PubSub => {
                let message = PeerMessage::access(frame.body).map_err(|error| error.to_string())?;
                // This node may not know yet that the peer is a member.
                if let Some(node) = links.node_of(id) {
                    self.on_pubsub_message(now, node, message);
                }
                Ok(1)
            }
            Kind::Handshake => Err("the peer repeated its handshake".to_owned()),
            Kind::Consensus
            | Kind::ConsensusReply
            | Kind::Exchange
            | Kind::Call
            | Kind::CallReply => {
                let Frame { kind, body, .. } = *frame;
                let result = self.with_control(|it, context| it.on_frame(context, id, kind, body));
                let unexpected = "the peer sent a control message to a data core";
                result.unwrap_or(Err(unexpected))?;
                Ok(1)
            }
        }
    }

    /// Takes over a peer connection that targets a shard of this core.
    pub(crate) fn adopt_peer(&mut self, socket: OwnedFd, address: SocketAddr, shard: u16) {
        let now = self.state().instant();
        if let (_, Some(cluster), ring) = self.peer_parts() {
            cluster.links.adopt(ring, socket, address, shard, now);
        }
    }

    /// Applies a new cluster state from the control core.
    pub(crate) fn on_cluster_state(&mut self, cluster_state: ClusterState) {
        if !self.state().is_replicated() {
            return;
        }
        let now = self.state().time();
        let token_range = self.state().core.shards.token_bounds();
        if let Some(store) = self.state().node.cluster_node().map(ClusterNode::store_id) {
            self.links().set_store(store);
        }
        self.links().set_topology(&cluster_state.topology, token_range);
        self.adopt_token_key(cluster_state.placement.token_key());
        self.drive_replication(now, |it, shards| it.on_state(now, shards, cluster_state));
        self.report_failing_links(now);
        // Messages must reach a member from the moment it is considered alive.
        self.parts().0.routing.is_due = true;
    }

    /// Switches to the cluster's token key. A joining node has not served any keys yet.
    fn adopt_token_key(&mut self, token_key: &TokenKey) {
        if token_key == self.state().core.shards.token_key() {
            return;
        }
        if !self.parts().0.core.shards.rekey(token_key) {
            tracing::error!(
                "the node holds keys from before it joined the cluster; stopping. It will \
                 redistribute them with the cluster's token key at the next start"
            );
            return self.state().node.request_shutdown();
        }
        self.state().node.token_keys.join(token_key);
    }
}
