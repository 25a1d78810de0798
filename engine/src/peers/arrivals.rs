//! Peers that have connected: their way from the accept to the proof of who they are.
//!
//! ```text
//!   accept --> preamble: which shard? --> handshake, on the core of that shard --> an open link
//!              control core               every core
//! ```
//!
//! Anybody can connect, so both steps bound the [strangers](crate::runtime::sockets::strangers). Addresses of members have
//! places of their own, so a member comes back while strangers fill all others.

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
use gridkv_net::transport::{First, read_preamble};

use super::control::{Control, ControlContext, LISTENER, TURN_COUNT_MAX};
use super::host;
use super::link::{Link, LinkState};
use super::links::{Links, close, random};
use super::peers::rules;
use crate::runtime::sockets::strangers::{Origin, UnidentifiedPeers};

/// Shortest interval between log messages about errors of strangers.
const TELL_EVERY: Duration = Duration::from_millis(500);
/// Pause before a preamble of which a part has arrived is read again.
const LOOK_AGAIN: Duration = Duration::from_millis(20);

/// A peer that has connected, but has not said yet which shard it wants.
struct Arrival {
    socket: Arc<OwnedFd>,
    address: SocketAddr,
}

/// The peers that have not said yet which shard they want.
pub(crate) struct Arrivals {
    strangers: UnidentifiedPeers<u32, Instant>,
    waiting: BTreeMap<u32, Arrival>,
    /// Peers of whose preamble a part has arrived, in the order of time. That part stays readable in the
    /// socket, so the kernel would tell of it again and again: the socket is read anew at this time.
    looks: VecDeque<(Instant, u32)>,
    may_tell_at: Instant,
    /// Number of connections that were closed because of what they have sent.
    pub(super) refused_count: u64,
}

impl Arrivals {
    pub(super) fn new(patience: Duration) -> Self {
        Self {
            strangers: UnidentifiedPeers::new(rules(patience)),
            waiting: BTreeMap::new(),
            looks: VecDeque::new(),
            may_tell_at: Instant::ZERO,
            refused_count: 0,
        }
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        let look_at = self.looks.front().map(|(at, _)| *at);
        [self.strangers.due_at(), look_at].into_iter().flatten().min()
    }

    pub(super) const fn turned_away_count(&self) -> u64 {
        self.strangers.turned_away_count()
    }

    /// Closes the connections of strangers that have to go.
    fn turn_out(&mut self, ring: &mut DataRing, now: Instant, strangers: Vec<u32>) {
        for token in strangers {
            self.waiting.remove(&token);
            ring.unwatch(token);
        }
        tell_turned_away(&mut self.strangers, now);
    }
}

/// Logs now and then how many strangers had to go.
fn tell_turned_away<K: Copy + Ord>(strangers: &mut UnidentifiedPeers<K, Instant>, now: Instant) {
    if let Some(count) = strangers.report(now) {
        tracing::warn!(
            count,
            "connections to the port for nodes were closed that had not proven who they are: somebody \
             fills it, or is too slow"
        );
    }
}

impl Control {
    pub(super) fn accept(&mut self, context: &mut ControlContext<'_>) {
        let streams = Arc::clone(&context.links.carrier.streams);
        let now = context.now.at;
        for _ in 0..TURN_COUNT_MAX {
            let (socket, address) = match streams.accept() {
                Ok(Some(accepted)) => accepted,
                Ok(None) => break,
                Err(error) => {
                    tracing::warn!(%error, "a peer could not be accepted: out of descriptors?");
                    break;
                }
            };
            let token = context.links.next_token();
            let origin = context.links.origin(address);
            let gone = self.arrivals.strangers.admit(now, token, origin);
            self.arrivals.turn_out(context.ring, now, gone);
            let socket = Arc::new(socket);
            context.ring.watch(Arc::clone(&socket), Interest::Readable, token);
            self.arrivals.waiting.insert(token, Arrival { socket, address });
        }
        context.ring.watch(Arc::clone(streams.peer_waiting()), Interest::Readable, LISTENER);
    }

    /// Handles the timers of the peers that have arrived.
    pub(super) fn look_at_arrivals(&mut self, context: &mut ControlContext<'_>) {
        let now = context.now.at;
        let late = self.arrivals.strangers.expire(now);
        self.arrivals.turn_out(context.ring, now, late);
        while let Some((_, token)) = self.arrivals.looks.front().copied().filter(|it| it.0 <= now) {
            self.arrivals.looks.pop_front();
            self.on_arrival(context, token);
        }
    }

    /// Handles data from a peer that has connected.
    pub(super) fn on_arrival(&mut self, context: &mut ControlContext<'_>, token: u32) {
        let Some(arrival) = self.arrivals.waiting.remove(&token) else { return };
        let preamble = match read_preamble(&arrival.socket) {
            First::Preamble(preamble) => preamble,
            First::Incomplete => {
                self.arrivals.strangers.on_heard(token);
                self.arrivals.looks.push_back((context.now.at + LOOK_AGAIN, token));
                self.arrivals.waiting.insert(token, arrival);
                return;
            }
            First::Nobody => {
                self.arrivals.strangers.remove(token);
                self.arrivals.refused_count += 1;
                return;
            }
        };
        self.arrivals.strangers.remove(token);
        let is_encrypted = context.links.is_encrypted();
        if let Some(why) = preamble.difference(is_encrypted) {
            let answer = Preamble::new(preamble.target, is_encrypted).encode();
            // The peer may have disconnected already.
            let _ = rustix::io::write(&arrival.socket, &answer);
            self.arrivals.refused_count += 1;
            if context.now.at >= self.arrivals.may_tell_at {
                self.arrivals.may_tell_at = context.now.at + TELL_EVERY;
                tracing::warn!(address = %arrival.address, why, "a peer is refused");
            }
            return;
        }
        let Some(socket) = Arc::into_inner(arrival.socket) else { return };
        let layout = context.node.layout;
        let core = match preamble.target {
            CONTROL => context.core,
            shard if shard < layout.shard_count => layout.core_of_shard(shard),
            _ => {
                self.arrivals.refused_count += 1;
                return;
            }
        };
        if core == context.core {
            let now = context.now.at;
            return context.links.adopt(
                context.ring,
                socket,
                arrival.address,
                preamble.target,
                now,
            );
        }
        let (address, target) = (arrival.address, preamble.target);
        let message = host::message(move |host| host.adopt_peer(socket, address, target));
        // A full mailbox drops the message: the peer dials again.
        let _ = context.node.ports[core].try_post(message);
    }
}

impl Links {
    fn origin(&self, address: SocketAddr) -> Origin {
        Origin { address: Some(address.ip()), is_known: self.is_known(address.ip()) }
    }

    /// Takes over a socket that a peer has connected.
    pub(super) fn adopt(
        &mut self,
        ring: &mut DataRing,
        socket: OwnedFd,
        address: SocketAddr,
        target: u16,
        now: Instant,
    ) {
        let id = LinkId(self.next_token());
        let gone = self.strangers.admit(now, id, self.origin(address));
        self.turn_out(ring, now, gone);
        let proven_key = self.carrier.proven_key(&socket);
        let connection = ring.adopt(socket);
        let handshake = Handshake::respond(&self.local, self.hello, random(), target);
        let until = now + self.carrier.connect_timeout;
        let state = LinkState::Shaking(connection, Box::new(handshake), until);
        let mut link = Link::accepted(address, target, state);
        link.proven_key = proven_key;
        link.secure = self.carrier.tls.as_ref().map(|tls| Box::new(tls.accept()));
        self.links.insert(id, link);
        self.note_connection(connection, id);
    }

    /// Closes the links of strangers whose time is over.
    pub(super) fn turn_out_late(&mut self, ring: &mut DataRing, now: Instant) {
        let late = self.strangers.expire(now);
        self.turn_out(ring, now, late);
    }

    fn turn_out(&mut self, ring: &mut DataRing, now: Instant, strangers: Vec<LinkId>) {
        for id in strangers {
            if let Some(link) = self.remove(id) {
                close(ring, &link, id);
            }
        }
        tell_turned_away(&mut self.strangers, now);
    }
}
