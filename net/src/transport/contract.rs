//! The contract test suite that every transport must pass. A crate with its own transport runs it
//! in a test:
//!
//! ```
//! use gridkv_net::transport::{Registry, contract};
//!
//! contract::check(Registry::new().get("tcp").unwrap());
//! ```
//!
//! The suite opens two endpoints on free loopback ports. A violation panics with a message that
//! names the guarantee. The suite waits for events instead of sleeping, and times out only after
//! [`TIMEOUT`].

use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::time::{Duration, Instant};

use gridkv_cluster::identity::Identity;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, Shutdown};

use super::{DATAGRAM_BYTES_MAX, Encryption, Endpoint, Options, Transport};
use crate::free_address;
use crate::ring::Interest;

/// Time after which a missing event counts as a hang.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum bytes of one stream that may be in flight while the receiver does not read.
pub const UNREAD_BYTES_MAX: usize = 64 << 20;

/// A number of bytes that every stream accepts without a reader.
const SHORT_BYTES: usize = 20_000;

/// A writer that is blocked for this long is assumed to be under backpressure. A premature
/// assumption only weakens the test.
const STALL_TIME: Duration = Duration::from_millis(100);

/// Interval at which a possibly lost datagram is resent.
const RESEND_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the suite.
///
/// # Panics
///
/// Panics if the transport violates the contract.
pub fn check(transport: &Transport) {
    let nodes = [1, 2].map(|number| Node::open(transport, number));
    idle_endpoint_has_nothing_to_accept(&nodes);
    bytes_arrive_once_and_in_order(&nodes);
    backpressure_is_per_stream(&nodes);
    half_closed_stream_still_receives(&nodes);
    data_before_close_is_delivered(&nodes);
    dial_to_closed_port_fails(&nodes);
    datagrams_arrive_intact_or_not_at_all(&nodes);
    if transport.encryption() == Encryption::Native {
        peer_keys_are_authenticated(&nodes);
    }
}

/// An open transport, and its address.
struct Node {
    endpoint: Endpoint,
    options: Options,
}

impl Node {
    fn open(transport: &Transport, number: u8) -> Self {
        let options = Options {
            address: free_address(Ipv4Addr::LOCALHOST.into()).expect("a free port"),
            identity: Identity::from_secret([number; 32]),
            peer_timeout: Duration::from_secs(3),
            keepalive: Duration::from_secs(1),
        };
        let endpoint = transport.open(&options).unwrap_or_else(|error| panic!("open: {error}"));
        Self { endpoint, options }
    }

    fn accept(&self) -> (OwnedFd, SocketAddr) {
        let streams = &self.endpoint.streams;
        loop {
            if let Some(accepted) = streams.accept().expect("accept") {
                return accepted;
            }
            wait("accept", streams.accept_fd(), PollFlags::IN);
        }
    }

    /// Connects to another node. Returns the dialled end and the accepted end.
    fn connect(&self, other: &Self) -> [OwnedFd; 2] {
        let streams = &self.endpoint.streams;
        let dialled = streams.dial(other.options.address).expect("dial");
        wait("dial", &dialled.socket, poll_flags(dialled.interest));
        streams.finish_dial(&dialled.socket).expect("dial: the connection attempt failed");
        let (accepted, address) = other.accept();
        assert_eq!(address.ip(), self.options.address.ip(), "accept: wrong peer address");
        let dialled = std::sync::Arc::into_inner(dialled.socket);
        [dialled.expect("dial: the transport must not keep a reference to the socket"), accepted]
    }
}

const fn poll_flags(interest: Interest) -> PollFlags {
    match interest {
        Interest::Readable => PollFlags::IN,
        Interest::Writable => PollFlags::OUT,
    }
}

/// Returns true if one of the descriptors becomes ready within `timeout`.
fn is_ready(fds: &mut [PollFd<'_>], timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let remaining = Timespec::try_from(remaining).expect("the timeout fits into a timespec");
        match poll(fds, Some(&remaining)) {
            Ok(count) => return count > 0,
            Err(Errno::INTR) => {}
            Err(error) => panic!("poll: {error}"),
        }
    }
}

fn wait(context: &str, descriptor: &impl AsFd, flags: PollFlags) {
    let is_ready = is_ready(&mut [PollFd::new(descriptor, flags)], TIMEOUT);
    assert!(is_ready, "{context}: timed out after {TIMEOUT:?}");
}

/// Returns the pseudo-random byte at `position` of a test stream, so that no two pieces look alike.
const fn byte_at(position: usize) -> u8 {
    let mixed = (position as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    ((mixed ^ (mixed >> 29)) >> 24).to_le_bytes()[0]
}

/// Writes as many of the bytes in `position..end` as the socket accepts now. Returns their number,
/// or `None` if the stream has ended.
fn write(socket: &OwnedFd, position: usize, end: usize) -> Option<usize> {
    // Use irregular lengths, so that write boundaries do not coincide with buffer boundaries.
    let len = (end - position).min(1 + position * 7 % 65_521);
    let bytes: Vec<u8> = (position..position + len).map(byte_at).collect();
    match rustix::net::send(socket, &bytes, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
        Ok(len) => Some(len),
        Err(Errno::AGAIN | Errno::INTR) => Some(0),
        Err(Errno::PIPE | Errno::CONNRESET) => None,
        Err(error) => panic!("write: {error}"),
    }
}

/// Reads and verifies the bytes that follow `position`. Returns their number, or `None` at the end
/// of the stream.
fn read(socket: &OwnedFd, position: usize) -> Option<usize> {
    let mut buffer = [0; 32 << 10];
    match rustix::net::recv(socket, &mut buffer, RecvFlags::DONTWAIT) {
        Ok((0, _)) => None,
        Ok((len, _)) => {
            for (offset, byte) in (position..).zip(&buffer[..len]) {
                assert_eq!(*byte, byte_at(offset), "order: wrong byte at offset {offset}");
            }
            Some(len)
        }
        Err(Errno::AGAIN | Errno::INTR) => Some(0),
        Err(error) => panic!("read: {error}"),
    }
}

/// Writes the first `end` bytes, which the stream must accept without a reader.
fn write_all(context: &str, writer: &OwnedFd, end: usize) {
    let mut written = 0;
    while written < end {
        let count = write(writer, written, end).unwrap_or_else(|| panic!("{context}: broken pipe"));
        written += count;
        if count == 0 {
            wait(context, writer, PollFlags::OUT);
        }
    }
}

/// Writes the bytes in `written..end`, and reads and verifies those in `verified..end`.
fn transfer([writer, reader]: [&OwnedFd; 2], mut written: usize, mut verified: usize, end: usize) {
    while verified < end {
        let wrote = if written < end { write(writer, written, end) } else { Some(0) };
        let wrote = wrote.expect("order: broken pipe");
        let count = read(reader, verified).expect("order: premature EOF");
        written += wrote;
        verified += count;
        if wrote + count == 0 {
            let flags = if written < end { PollFlags::OUT } else { PollFlags::empty() };
            let mut both = [PollFd::new(reader, PollFlags::IN), PollFd::new(writer, flags)];
            assert!(is_ready(&mut both, TIMEOUT), "order: timed out at byte {verified} of {end}");
        }
    }
}

/// Reads a stream to its end, which must be at offset `end`.
fn read_to_end(context: &str, reader: &OwnedFd, end: usize) {
    let mut verified = 0;
    while let Some(count) = read(reader, verified) {
        verified += count;
        if count == 0 {
            wait(context, reader, PollFlags::IN);
        }
    }
    assert_eq!(verified, end, "{context}: bytes that arrived before the end");
}

fn idle_endpoint_has_nothing_to_accept(nodes: &[Node; 2]) {
    for Endpoint { streams, datagrams } in nodes.iter().map(|it| &it.endpoint) {
        assert!(streams.accept().expect("accept").is_none(), "accept: spurious stream");
        assert!(datagrams.receive(&mut [0; 16]).is_none(), "datagrams: spurious datagram");
    }
}

fn bytes_arrive_once_and_in_order([one, other]: &[Node; 2]) {
    let [dialled, accepted] = one.connect(other);
    let [second, second_accepted] = other.connect(one);
    transfer([&accepted, &dialled], 0, 0, 1);
    transfer([&dialled, &accepted], 0, 0, 6 << 20);
    transfer([&second, &second_accepted], 0, 0, 100_000);
    transfer([&accepted, &dialled], 1, 1, 3 << 20);
}

fn backpressure_is_per_stream([one, other]: &[Node; 2]) {
    let [writer, reader] = one.connect(other);
    let mut written = 0;
    loop {
        let count = write(&writer, written, usize::MAX).expect("backpressure: broken pipe");
        written += count;
        assert!(written <= UNREAD_BYTES_MAX, "backpressure: unread data is buffered without limit");
        if count == 0 && !is_ready(&mut [PollFd::new(&writer, PollFlags::OUT)], STALL_TIME) {
            break;
        }
    }
    let [second, second_accepted] = one.connect(other);
    transfer([&second, &second_accepted], 0, 0, 1 << 20);
    transfer([&writer, &reader], written, 0, written + 100_000);
}

fn half_closed_stream_still_receives([one, other]: &[Node; 2]) {
    let [dialled, accepted] = one.connect(other);
    for [first, last] in [[&dialled, &accepted], [&accepted, &dialled]] {
        write_all("half-open", first, SHORT_BYTES);
        rustix::net::shutdown(first, Shutdown::Write).expect("half-open: shutdown");
        read_to_end("half-open", last, SHORT_BYTES);
    }
}

fn data_before_close_is_delivered([one, other]: &[Node; 2]) {
    let [closed, open] = one.connect(other);
    transfer([&open, &closed], 0, 0, 10);
    write_all("close", &closed, SHORT_BYTES);
    drop(closed);
    read_to_end("close", &open, SHORT_BYTES);
    let deadline = Instant::now() + TIMEOUT;
    while write(&open, 0, 1_000).is_some() {
        assert!(Instant::now() < deadline, "close: writes to a closed peer keep succeeding");
        is_ready(&mut [PollFd::new(&open, PollFlags::OUT)], RESEND_INTERVAL);
    }
}

fn dial_to_closed_port_fails([one, _]: &[Node; 2]) {
    let closed_address = free_address(Ipv4Addr::LOCALHOST.into()).expect("a free port");
    if let Ok(dialled) = one.endpoint.streams.dial(closed_address) {
        wait("dial: to a closed port", &dialled.socket, poll_flags(dialled.interest));
        let result = one.endpoint.streams.finish_dial(&dialled.socket);
        assert!(result.is_err(), "dial: succeeded although the port is closed");
    }
}

fn datagrams_arrive_intact_or_not_at_all([one, other]: &[Node; 2]) {
    let mut address = other.options.address;
    for len in [1, 2, 64, 1_000, DATAGRAM_BYTES_MAX] {
        // The second datagram of each pair is sent to the source address of the first.
        for [from, to] in [[one, other], [other, one]] {
            let bytes: Vec<u8> = (0..len).map(|index| byte_at(index + len)).collect();
            address = send_until_received(from, to, address, &bytes);
        }
    }
}

/// Sends a datagram until it has arrived, and returns the sender's address.
fn send_until_received(from: &Node, to: &Node, address: SocketAddr, bytes: &[u8]) -> SocketAddr {
    let deadline = Instant::now() + TIMEOUT;
    let datagrams = &to.endpoint.datagrams;
    let mut buffer = [0; 2 * DATAGRAM_BYTES_MAX];
    loop {
        assert!(Instant::now() < deadline, "datagrams: none of {} bytes arrived", bytes.len());
        from.endpoint.datagrams.send(address, bytes);
        while is_ready(&mut [PollFd::new(datagrams.descriptor(), PollFlags::IN)], RESEND_INTERVAL) {
            let Some((len, sender)) = datagrams.receive(&mut buffer) else { continue };
            if buffer[..len] == *bytes {
                return sender;
            }
            // This must be a late copy of an earlier, shorter datagram.
            let expected = (0..len).all(|index| buffer[index] == byte_at(index + len));
            assert!(expected && len < bytes.len(), "datagrams: one of {len} bytes was never sent");
        }
    }
}

fn peer_keys_are_authenticated([one, other]: &[Node; 2]) {
    let sockets = one.connect(other);
    for (socket, (local, peer)) in sockets.iter().zip([(one, other), (other, one)]) {
        let key = local.endpoint.streams.peer_key(socket.as_fd());
        let expected = peer.options.identity.public().0;
        assert_eq!(key, Some(expected), "keys: the proven key is not the peer's");
    }
}
