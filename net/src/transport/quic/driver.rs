//! The thread that drives QUIC. It sleeps until a packet, socket, command or timer wakes it.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use gridkv_cluster::identity::is_datagram;
use quinn_proto::{
    ClientConfig, Connection, ConnectionHandle, DatagramEvent, Dir, Endpoint, Event, Incoming,
    StreamEvent, StreamId,
};
use rustix::buffer::spare_capacity;
use rustix::event::{Timespec, epoll};

use super::super::mismatch::MismatchLog;
use super::bridge::{Bridge, Progress};
use super::config::Configs;
use super::name::SocketName;
use super::packets::{PacketMeta, PacketSocket};
use super::peer::{GREETING, Peer, fail_dial};
use super::{
    ACCEPTED_COUNT_MAX, CONNECTED, Command, DATAGRAM_COUNT_MAX, ERROR_CODE, Options, Shared,
    socket_pair,
};

/// The epoll tokens of the descriptors that do not belong to a bridge.
const UDP_SOCKET: u64 = 0;
const COMMANDS: u64 = 1;
const TCP_LISTENER: u64 = 2;
const FIRST_BRIDGE: u64 = 16;

/// Maximum number of receive calls per event loop iteration.
const RECEIVE_COUNT_MAX: usize = 4;
/// The number of bytes that a bridge copies at once.
const COPY_BUFFER_BYTES: usize = 64 << 10;

/// Maximum number of connections.
const PEER_COUNT_MAX: usize = 4_096;
/// Maximum number of connections that are still in their handshake.
const HANDSHAKE_COUNT_MAX: usize = 128;

/// The log message for a peer that uses TCP or plain UDP.
const MISMATCH_MESSAGE: &str = "a node without QUIC is refused";

/// The QUIC endpoint with its sockets and connections.
pub(super) struct Driver {
    shared: Arc<Shared>,
    udp: PacketSocket,
    /// Accepts connections from nodes that use TCP, only to log the mismatch.
    tcp: TcpListener,
    mismatch: MismatchLog,
    epoll: OwnedFd,
    endpoint: Endpoint,
    client: ClientConfig,
    /// A random number that identifies this endpoint.
    endpoint_id: u64,
    /// Idle time after which a peer is probed.
    probe_interval: Duration,
    handshake_timeout: Duration,
    pub(super) peers: BTreeMap<ConnectionHandle, Peer>,
    /// The connection that new streams and datagrams to an address use.
    by_address: BTreeMap<SocketAddr, ConnectionHandle>,
    /// The bridges between streams and local sockets, by epoll token.
    bridges: BTreeMap<u64, (ConnectionHandle, Bridge)>,
    next_token: u64,
    /// The connections that need processing.
    due_peers: BTreeSet<ConnectionHandle>,
    /// The bridges that need processing.
    ready_bridges: BTreeSet<u64>,
    /// Bridges that have more work, which resumes in the next iteration.
    yielded_bridges: BTreeSet<u64>,
    copy_buffer: Vec<u8>,
    pub(super) send_buffer: Vec<u8>,
}

impl Driver {
    pub(super) fn new(options: &Options, shared: Arc<Shared>) -> io::Result<Self> {
        let tcp = TcpListener::bind(options.address)?;
        tcp.set_nonblocking(true)?;
        let udp = PacketSocket::bind(options.address)?;
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        for (descriptor, token) in [
            (udp.as_fd(), UDP_SOCKET),
            (shared.commands.descriptor().as_fd(), COMMANDS),
            (tcp.as_fd(), TCP_LISTENER),
        ] {
            let token = epoll::EventData::new_u64(token);
            epoll::add(&epoll, descriptor, token, epoll::EventFlags::IN)?;
        }
        let Configs { endpoint, server, client } = Configs::new(options);
        let mut random = [0; 8];
        rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty())?;
        Ok(Self {
            shared,
            tcp,
            mismatch: MismatchLog::default(),
            epoll,
            endpoint: Endpoint::new(endpoint, Some(server), udp.is_unfragmented(), None),
            udp,
            client,
            endpoint_id: u64::from_le_bytes(random),
            // Probe at least twice before the peer times out.
            probe_interval: options.keepalive.min(options.peer_timeout / 3),
            handshake_timeout: options.peer_timeout,
            peers: BTreeMap::new(),
            by_address: BTreeMap::new(),
            bridges: BTreeMap::new(),
            next_token: FIRST_BRIDGE,
            due_peers: BTreeSet::new(),
            ready_bridges: BTreeSet::new(),
            yielded_bridges: BTreeSet::new(),
            copy_buffer: vec![0; COPY_BUFFER_BYTES],
            send_buffer: Vec::new(),
        })
    }

    /// Runs until [`Command::Shutdown`].
    pub(super) fn run(mut self) {
        let mut events = Vec::with_capacity(256);
        let mut is_stopping = false;
        while !is_stopping {
            self.wait(&mut events);
            for event in events.drain(..) {
                match event.data.u64() {
                    UDP_SOCKET => self.receive(),
                    COMMANDS => is_stopping |= self.run_commands(),
                    TCP_LISTENER => self.refuse_tcp_peers(),
                    token => {
                        if let Some((_, bridge)) = self.bridges.get_mut(&token) {
                            bridge.on_ready(event.flags);
                            self.ready_bridges.insert(token);
                        }
                    }
                }
            }
            self.process_pending();
        }
        self.close();
    }

    /// Sleeps until an event or the earliest timer, and marks the connections that are due.
    fn wait(&mut self, events: &mut Vec<epoll::Event>) {
        let now = Instant::now();
        let next = self.peers.values().filter_map(|peer| peer.due_at).min();
        let timeout = match next {
            _ if !self.yielded_bridges.is_empty() => Some(Duration::ZERO),
            next => next.map(|at| at.saturating_duration_since(now)),
        };
        let timeout = timeout.and_then(|timeout| Timespec::try_from(timeout).ok());
        // This fails only if a signal interrupts it.
        let _ = epoll::wait(&self.epoll, spare_capacity(events), timeout.as_ref());
        let now = Instant::now();
        let is_due = |peer: &Peer| peer.due_at.is_some_and(|at| at <= now);
        self.due_peers
            .extend(self.peers.iter().filter(|(_, peer)| is_due(peer)).map(|(id, _)| *id));
        self.ready_bridges.append(&mut self.yielded_bridges);
    }

    /// Processes all connections and bridges with pending events, until no further work results.
    pub(super) fn process_pending(&mut self) {
        while !self.ready_bridges.is_empty() || !self.due_peers.is_empty() {
            for token in std::mem::take(&mut self.ready_bridges) {
                self.pump(token);
            }
            for handle in std::mem::take(&mut self.due_peers) {
                self.drive(handle);
            }
        }
    }

    /// Copies data between a bridge's socket and its stream.
    fn pump(&mut self, token: u64) {
        let Some((handle, bridge)) = self.bridges.get_mut(&token) else { return };
        let peer = self.peers.get_mut(handle).expect("a bridge is removed with its connection");
        self.due_peers.insert(*handle);
        match bridge.pump(&mut peer.connection, &mut self.copy_buffer) {
            Progress::Wait => {}
            Progress::Yield => {
                self.yielded_bridges.insert(token);
            }
            Progress::Done => {
                peer.bridges.remove(&bridge.stream());
                self.bridges.remove(&token);
            }
        }
    }

    /// Closes all connections. Data written earlier has been transmitted once, but is not
    /// retransmitted.
    fn close(mut self) {
        let now = Instant::now();
        for (handle, peer) in &mut self.peers {
            peer.connection.close(now, ERROR_CODE, Bytes::new());
            self.due_peers.insert(*handle);
        }
        self.process_pending();
    }
}

/// Packets and commands.
impl Driver {
    fn receive(&mut self) {
        let mut packets = Vec::new();
        for _ in 0..RECEIVE_COUNT_MAX {
            let mut push = |meta, packet: &[u8]| packets.push((meta, BytesMut::from(packet)));
            if !self.udp.receive(&mut push) {
                break;
            }
        }
        for (meta, packet) in packets {
            self.on_packet(meta, packet);
        }
    }

    /// Handles an untrusted incoming packet.
    pub(super) fn on_packet(&mut self, meta: PacketMeta, packet: BytesMut) {
        let now = Instant::now();
        let is_plain = is_datagram(&packet);
        self.send_buffer.clear();
        let PacketMeta { from, to, ecn } = meta;
        match self.endpoint.handle(now, from, to, ecn, packet, &mut self.send_buffer) {
            Some(DatagramEvent::ConnectionEvent(handle, event)) => {
                if let Some(peer) = self.peers.get_mut(&handle) {
                    peer.on_packet(now, self.probe_interval);
                    peer.connection.handle_event(event);
                    self.due_peers.insert(handle);
                }
            }
            Some(DatagramEvent::NewConnection(incoming)) => self.on_incoming(now, incoming),
            _ if is_plain => self.mismatch.report(from, MISMATCH_MESSAGE),
            Some(DatagramEvent::Response(transmit)) => self.udp.send(&transmit, &self.send_buffer),
            None => {}
        }
    }

    /// Handles a request for a new connection.
    fn on_incoming(&mut self, now: Instant, incoming: Incoming) {
        let from = incoming.remote_address();
        self.send_buffer.clear();
        if !incoming.remote_address_validated() {
            // Send a Retry, so that the peer first proves that it can receive at its address.
            match self.endpoint.retry(incoming, &mut self.send_buffer) {
                Ok(transmit) => self.udp.send(&transmit, &self.send_buffer),
                Err(error) => self.endpoint.ignore(error.into_incoming()),
            }
            return;
        }
        let handshake_count = self.peers.values().filter(|peer| peer.is_handshaking()).count();
        let is_full = self.peers.len() >= PEER_COUNT_MAX;
        if is_full || handshake_count >= HANDSHAKE_COUNT_MAX {
            if is_full {
                self.close_unused();
            }
            let transmit = self.endpoint.refuse(incoming, &mut self.send_buffer);
            self.udp.send(&transmit, &self.send_buffer);
            return;
        }
        match self.endpoint.accept(incoming, now, &mut self.send_buffer, None) {
            Ok((handle, connection)) => self.add_peer(now, handle, connection, canonical(from)),
            Err(error) => {
                if let Some(transmit) = error.response {
                    self.udp.send(&transmit, &self.send_buffer);
                }
            }
        }
    }

    fn add_peer(
        &mut self,
        now: Instant,
        handle: ConnectionHandle,
        quic: Connection,
        to: SocketAddr,
    ) {
        let peer = Peer::new(quic, to, self.next_token(), now + self.handshake_timeout);
        self.peers.insert(handle, peer);
        self.due_peers.insert(handle);
    }

    /// Executes the commands of the cores. Returns true if the thread must stop.
    fn run_commands(&mut self) -> bool {
        while let Some(command) = self.shared.commands.pop() {
            match command {
                Command::Dial(address, socket) => match self.connection_to(address) {
                    Ok(peer) => peer.queue_dial(socket),
                    Err(reason) => fail_dial(&socket, &reason),
                },
                Command::Send(address, bytes) => {
                    // Without a connection, the datagram is dropped.
                    if let Ok(peer) = self.connection_to(address) {
                        peer.send_datagram(bytes);
                    }
                }
                Command::Shutdown => return true,
            }
        }
        false
    }

    /// Returns the connection to `address`, and opens one if there is none.
    fn connection_to(&mut self, address: SocketAddr) -> Result<&mut Peer, String> {
        let address = canonical(address);
        let handle = match self.by_address.get(&address) {
            Some(handle) => *handle,
            None => {
                let (now, to) = (Instant::now(), self.udp.map_address(address));
                // The server name is a placeholder that is never sent.
                let connecting = self.endpoint.connect(now, self.client.clone(), to, "node");
                let (handle, connection) = connecting.map_err(|error| error.to_string())?;
                self.add_peer(now, handle, connection, address);
                self.by_address.insert(address, handle);
                handle
            }
        };
        self.due_peers.insert(handle);
        Ok(self.peers.get_mut(&handle).expect("an address maps to an existing connection"))
    }

    fn refuse_tcp_peers(&mut self) {
        while let Ok((_, from)) = self.tcp.accept() {
            self.mismatch.report(from, MISMATCH_MESSAGE);
        }
    }

    fn next_token(&mut self) -> u64 {
        self.next_token += 1;
        self.next_token
    }
}

/// Connections and their streams.
impl Driver {
    /// Runs a connection's timers, handles its events, and sends its packets.
    fn drive(&mut self, handle: ConnectionHandle) {
        let now = Instant::now();
        let Some(peer) = self.peers.get_mut(&handle) else { return };
        peer.run_timers(now, self.probe_interval);
        if peer.is_handshake_overdue(now) {
            self.close_connection(handle, "the QUIC handshake timed out");
        }
        while let Some(event) = self.peers.get_mut(&handle).and_then(|it| it.connection.poll()) {
            self.on_event(handle, event);
        }
        while let Some((id, socket)) = self.peers.get_mut(&handle).and_then(Peer::open_stream) {
            self.attach_bridge(handle, id, socket);
        }
        let peer = self.peers.get_mut(&handle).expect("events do not remove the connection");
        while let Some(event) = peer.connection.poll_endpoint_events() {
            if let Some(event) = self.endpoint.handle_event(handle, event) {
                peer.connection.handle_event(event);
            }
        }
        let count_max = self.udp.segment_count_max(peer.connection.current_mtu());
        loop {
            self.send_buffer.clear();
            let transmit = peer.connection.poll_transmit(now, count_max, &mut self.send_buffer);
            let Some(transmit) = transmit else { break };
            self.udp.send(&transmit, &self.send_buffer);
        }
        peer.update_timer();
        let mut rtts = self.shared.rtts.lock().unwrap_or_else(PoisonError::into_inner);
        if peer.connection.is_drained() {
            rtts.remove(&peer.id);
            drop(rtts);
            self.on_connection_lost(handle, "the QUIC connection is closed");
            self.peers.remove(&handle);
        } else if peer.key.is_some() {
            rtts.insert(peer.id, peer.connection.rtt());
        }
    }

    fn on_event(&mut self, handle: ConnectionHandle, event: Event) {
        let peer = self.peers.get_mut(&handle).expect("the connection exists");
        let address = peer.address;
        // A full inbox counts as a lossy network.
        let deliver = |bytes| {
            self.shared.datagrams.try_push((bytes, address), DATAGRAM_COUNT_MAX);
        };
        match event {
            Event::Connected => {
                peer.on_connected();
                if peer.key.is_none() {
                    // TLS completed, but the peer's identity is not a node key.
                    return self.close_connection(handle, "the peer presented no node key");
                }
                // Prefer the newest connection, because an older one may belong to a process that
                // was killed.
                self.by_address.insert(peer.address, handle);
            }
            Event::ConnectionLost { reason } => {
                self.on_connection_lost(handle, &reason.to_string());
            }
            Event::DatagramReceived => {
                std::iter::from_fn(|| peer.receive_datagram()).for_each(deliver);
            }
            Event::Stream(StreamEvent::Opened { dir: Dir::Uni }) => {
                peer.accept_stream_datagrams().into_iter().for_each(deliver);
            }
            Event::Stream(StreamEvent::Opened { dir: Dir::Bi }) => self.accept_streams(handle),
            Event::Stream(StreamEvent::Readable { id }) if id.dir() == Dir::Uni => {
                if let Some(bytes) = peer.read_stream_datagram(id) {
                    deliver(bytes);
                }
            }
            Event::Stream(StreamEvent::Readable { id } | StreamEvent::Writable { id }) => {
                self.ready_bridges.extend(peer.bridges.get(&id));
            }
            Event::Stream(StreamEvent::Stopped { id, .. }) => {
                let Some(token) = peer.bridges.get(&id) else { return };
                if let Some((_, bridge)) = self.bridges.get_mut(token) {
                    bridge.stop_sending(&mut peer.connection);
                    self.ready_bridges.insert(*token);
                }
            }
            // Pending streams are opened after all events have been handled.
            Event::Stream(StreamEvent::Available { .. } | StreamEvent::Finished { .. })
            | Event::HandshakeDataReady
            | Event::DatagramsUnblocked => {}
        }
    }

    /// Accepts the streams that a peer has opened.
    fn accept_streams(&mut self, handle: ConnectionHandle) {
        while let Some(peer) = self.peers.get_mut(&handle) {
            let Some(id) = peer.connection.streams().accept(Dir::Bi) else { break };
            let address = peer.address;
            // The stream is refused if no descriptor is available or the accept queue is full.
            let Ok((socket, bridge_socket)) = socket_pair() else {
                refuse_stream(peer, id);
                continue;
            };
            if self.attach_bridge(handle, id, bridge_socket) {
                self.shared.accepted.try_push((socket, address), ACCEPTED_COUNT_MAX);
            }
        }
    }

    /// Bridges a stream to a socket. If that is impossible, refuses the stream and returns `false`.
    fn attach_bridge(&mut self, handle: ConnectionHandle, id: StreamId, socket: OwnedFd) -> bool {
        let token = self.next_token();
        let peer = self.peers.get_mut(&handle).expect("the connection exists");
        let Some(key) = peer.key else {
            refuse_stream(peer, id);
            return false;
        };
        let name = SocketName { key, endpoint: self.endpoint_id, connection: peer.id, token };
        let flags = epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::ET;
        let registered = name.bind(&socket).and_then(|()| {
            Ok(epoll::add(&self.epoll, &socket, epoll::EventData::new_u64(token), flags)?)
        });
        let is_dialled = id.initiator() == peer.connection.side();
        if is_dialled {
            // The dialling core may have abandoned the attempt.
            let _ = rustix::io::write(&socket, &[CONNECTED]);
        }
        if let Err(error) = registered {
            tracing::warn!(
                %error,
                "cannot set up the socket for a QUIC stream; refusing the stream"
            );
            refuse_stream(peer, id);
            return false;
        }
        peer.bridges.insert(id, token);
        let greeting_len = if is_dialled { 0 } else { GREETING.len() };
        self.bridges.insert(token, (handle, Bridge::new(socket, id, greeting_len)));
        self.ready_bridges.insert(token);
        true
    }

    /// Closes one connection without streams, so that idle peers cannot exhaust the connection
    /// limit.
    fn close_unused(&mut self) {
        let is_unused = |peer: &Peer| peer.bridges.is_empty() && !peer.connection.is_closed();
        if let Some((&handle, _)) = self.peers.iter().find(|(_, peer)| is_unused(peer)) {
            self.close_connection(handle, "the connection limit is reached");
            self.due_peers.insert(handle);
        }
    }

    fn close_connection(&mut self, handle: ConnectionHandle, reason: &'static str) {
        let peer = self.peers.get_mut(&handle).expect("the connection exists");
        let bytes = Bytes::from_static(reason.as_bytes());
        peer.connection.close(Instant::now(), ERROR_CODE, bytes);
        self.on_connection_lost(handle, reason);
    }

    /// Cleans up a lost or drained connection: ends its streams and fails its pending dials.
    fn on_connection_lost(&mut self, handle: ConnectionHandle, reason: &str) {
        let peer = self.peers.get_mut(&handle).expect("the connection exists");
        peer.fail_dials(reason);
        for token in std::mem::take(&mut peer.bridges).into_values() {
            self.bridges.remove(&token);
        }
        if self.by_address.get(&peer.address) == Some(&handle) {
            self.by_address.remove(&peer.address);
        }
    }
}

/// Rejects a stream by ending both of its directions.
fn refuse_stream(peer: &mut Peer, id: StreamId) {
    // Either direction may have ended already.
    let _ = peer.connection.recv_stream(id).stop(ERROR_CODE);
    let _ = peer.connection.send_stream(id).reset(ERROR_CODE);
}

/// Converts an IPv4-mapped IPv6 address to plain IPv4.
fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}
