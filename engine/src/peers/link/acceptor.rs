//! Incoming peer connections, from accept to authentication.
//!
//! ```text
//!   accept --> preamble: which shard? --> handshake, on the core of that shard --> an open link
//!              control core               every core
//! ```
//!
//! Anyone can connect, so both steps limit
//! [unauthenticated connections](crate::runtime::sockets::pre_auth). Member addresses have reserved
//! slots, so a member can reconnect while all other slots are occupied.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::Instant;
use gridkv_cluster::identity::Handshake;
use gridkv_cluster::wire::preamble::{CONTROL, Preamble};
use gridkv_core::reply_to::LinkId;
use gridkv_net::ring::{DataRing, Interest};
use gridkv_net::transport::{PreambleStatus, read_preamble};

use super::links::{Links, close, random_bytes};
use super::transport::pre_auth_limits;
use super::{Link, LinkState};
use crate::peers::control::{BATCH_COUNT_MAX, Control, ControlContext, LISTENER_TOKEN};
use crate::peers::host;
use crate::runtime::sockets::pre_auth::{Origin, PreAuth};

/// Minimum interval between log messages about rejected connections.
const LOG_INTERVAL: Duration = Duration::from_millis(500);
/// Delay before a partially received preamble is read again.
const RECHECK_DELAY: Duration = Duration::from_millis(20);

/// An accepted connection whose preamble, which names the target shard, has not arrived.
struct Incoming {
    socket: Arc<OwnedFd>,
    address: SocketAddr,
}

/// The connections that are waiting for their preamble.
pub(crate) struct Acceptor {
    unauthenticated: PreAuth<u32, Instant>,
    /// By ring token.
    pending: BTreeMap<u32, Incoming>,
    /// Connections with a partial preamble and the time to read each again, in time order. The
    /// partial bytes stay in the socket, so waiting for readability would fire continuously.
    rechecks: VecDeque<(Instant, u32)>,
    next_log_at: Instant,
    /// Number of connections closed because of an invalid or incompatible preamble.
    pub(crate) refused_count: u64,
}

impl Acceptor {
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            unauthenticated: PreAuth::new(pre_auth_limits(timeout)),
            pending: BTreeMap::new(),
            rechecks: VecDeque::new(),
            next_log_at: Instant::ZERO,
            refused_count: 0,
        }
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        let recheck_at = self.rechecks.front().map(|(at, _)| *at);
        [self.unauthenticated.poll_timeout(), recheck_at].into_iter().flatten().min()
    }

    pub(crate) const fn evicted_count(&self) -> u64 {
        self.unauthenticated.evicted_count()
    }

    fn evict(&mut self, ring: &mut DataRing, now: Instant, tokens: Vec<u32>) {
        for token in tokens {
            self.pending.remove(&token);
            ring.unwatch(token);
        }
        log_evictions(&mut self.unauthenticated, now);
    }
}

/// Logs the number of evicted connections, rate-limited.
fn log_evictions<K: Copy + Ord>(unauthenticated: &mut PreAuth<K, Instant>, now: Instant) {
    if let Some(count) = unauthenticated.poll_report(now) {
        tracing::warn!(
            count,
            "closed unauthenticated connections on the cluster port; the port is being \
             flooded, or peers are too slow"
        );
    }
}

impl Control {
    pub(crate) fn accept(&mut self, context: &mut ControlContext<'_>) {
        let streams = Arc::clone(&context.links.transport.streams);
        let now = context.now.at;
        for _ in 0..BATCH_COUNT_MAX {
            let (socket, address) = match streams.accept() {
                Ok(Some(accepted)) => accepted,
                Ok(None) => break,
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot accept a peer connection; check the open file limit"
                    );
                    break;
                }
            };
            let token = context.links.allocate_token();
            let origin = context.links.origin(address);
            let evicted = self.acceptor.unauthenticated.admit(now, token, origin);
            self.acceptor.evict(context.ring, now, evicted);
            let socket = Arc::new(socket);
            context.ring.watch(Arc::clone(&socket), Interest::Readable, token);
            self.acceptor.pending.insert(token, Incoming { socket, address });
        }
        context.ring.watch(Arc::clone(streams.accept_fd()), Interest::Readable, LISTENER_TOKEN);
    }

    /// Evicts expired connections and rereads partial preambles that are due.
    pub(crate) fn poll_acceptor(&mut self, context: &mut ControlContext<'_>) {
        let now = context.now.at;
        let expired = self.acceptor.unauthenticated.expire(now);
        self.acceptor.evict(context.ring, now, expired);
        while let Some(&(at, token)) = self.acceptor.rechecks.front()
            && at <= now
        {
            self.acceptor.rechecks.pop_front();
            self.on_incoming_readable(context, token);
        }
    }

    /// Reads the preamble of an accepted connection and passes the socket to the target's core.
    pub(crate) fn on_incoming_readable(&mut self, context: &mut ControlContext<'_>, token: u32) {
        let Some(incoming) = self.acceptor.pending.remove(&token) else { return };
        let preamble = match read_preamble(&incoming.socket) {
            PreambleStatus::Complete(preamble) => preamble,
            PreambleStatus::Incomplete => {
                self.acceptor.unauthenticated.on_data(token);
                self.acceptor.rechecks.push_back((context.now.at + RECHECK_DELAY, token));
                self.acceptor.pending.insert(token, incoming);
                return;
            }
            PreambleStatus::Invalid => {
                self.acceptor.unauthenticated.remove(token);
                self.acceptor.refused_count += 1;
                return;
            }
        };
        self.acceptor.unauthenticated.remove(token);
        let is_encrypted = context.links.is_encrypted();
        if let Some(why) = preamble.incompatibility(is_encrypted) {
            let our_preamble = Preamble::new(preamble.target, is_encrypted).encode();
            // The peer may have disconnected already.
            let _ = rustix::io::write(&incoming.socket, &our_preamble);
            self.acceptor.refused_count += 1;
            if context.now.at >= self.acceptor.next_log_at {
                self.acceptor.next_log_at = context.now.at + LOG_INTERVAL;
                tracing::warn!(address = %incoming.address, why, "rejected a peer connection");
            }
            return;
        }
        let Some(socket) = Arc::into_inner(incoming.socket) else { return };
        let layout = context.node.layout;
        let core = match preamble.target {
            CONTROL => context.core,
            shard if shard < layout.shard_count => layout.core_of_shard(shard),
            _ => {
                self.acceptor.refused_count += 1;
                return;
            }
        };
        let (address, target) = (incoming.address, preamble.target);
        if core == context.core {
            return context.links.adopt(context.ring, socket, address, target, context.now.at);
        }
        let message = host::message(move |host| host.adopt_peer(socket, address, target));
        // If the mailbox is full, the socket is dropped and the peer reconnects.
        let _ = context.node.ports[core].try_post(message);
    }
}

impl Links {
    fn origin(&self, address: SocketAddr) -> Origin {
        Origin { address: Some(address.ip()), is_known: self.is_member_ip(address.ip()) }
    }

    /// Takes over an accepted socket and starts the handshake.
    pub(super) fn adopt(
        &mut self,
        ring: &mut DataRing,
        socket: OwnedFd,
        address: SocketAddr,
        shard: u16,
        now: Instant,
    ) {
        let id = LinkId(self.allocate_token());
        let evicted = self.unauthenticated.admit(now, id, self.origin(address));
        self.evict(ring, now, evicted);
        let transport_key = self.transport.peer_key(&socket);
        let connection = ring.adopt(socket);
        let handshake = Handshake::respond(&self.credentials, self.hello, random_bytes(), shard);
        let deadline = now + self.transport.connect_timeout;
        let state = LinkState::Handshaking(connection, Box::new(handshake), deadline);
        let mut link = Link::accepted(address, shard, state);
        link.transport_key = transport_key;
        link.tls = self.transport.tls.as_ref().map(|tls| Box::new(tls.accept()));
        self.links.insert(id, link);
        self.register_connection(connection, id);
    }

    /// Closes the unauthenticated links whose deadline has passed.
    pub(super) fn evict_expired(&mut self, ring: &mut DataRing, now: Instant) {
        let expired = self.unauthenticated.expire(now);
        self.evict(ring, now, expired);
    }

    fn evict(&mut self, ring: &mut DataRing, now: Instant, ids: Vec<LinkId>) {
        for id in ids {
            if let Some(link) = self.remove(id) {
                close(ring, &link, id);
            }
        }
        log_evictions(&mut self.unauthenticated, now);
    }
}
