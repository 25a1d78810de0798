//! The default transport: TCP for streams and UDP for datagrams, directly on kernel sockets.

#[expect(unsafe_code, reason = "no dependency wraps getsockopt(TCP_INFO)")]
mod info;

use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

use super::mismatch::MismatchLog;
use super::{Connecting, Datagrams, Endpoint, Options, Streams};
use crate::ring::Interest;

const BACKLOG: i32 = 4_096;

/// Interval between unanswered keepalive probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Listens at an address, over TCP and UDP.
pub(super) fn open(options: &Options) -> io::Result<Endpoint> {
    let timeouts = Timeouts { peer_timeout: options.peer_timeout, keepalive: options.keepalive };
    let listener = listen(options.address)?;
    let accept_fd = Arc::new(listener.as_fd().try_clone_to_owned()?);
    let datagrams = Udp::bind(options.address)?;
    let streams = Tcp { listener, accept_fd, timeouts };
    Ok(Endpoint { streams: Arc::new(streams), datagrams: Box::new(datagrams) })
}

fn new_socket(address: SocketAddr) -> io::Result<OwnedFd> {
    let family = match address {
        SocketAddr::V4(_) => AddressFamily::INET,
        SocketAddr::V6(_) => AddressFamily::INET6,
    };
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    Ok(rustix::net::socket_with(family, SocketType::STREAM, flags, None)?)
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = new_socket(address)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    rustix::net::bind(&socket, &address)?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

/// The timeouts after which the kernel closes a connection. By default, TCP retransmits for about
/// 15 minutes with exponential backoff, so a connection can stall long after an outage has ended.
#[derive(Clone, Copy)]
struct Timeouts {
    peer_timeout: Duration,
    keepalive: Duration,
}

impl Timeouts {
    fn apply(self, socket: &impl AsFd) -> io::Result<()> {
        sockopt::set_tcp_nodelay(socket, true)?;
        sockopt::set_socket_keepalive(socket, true)?;
        sockopt::set_tcp_keepidle(socket, self.keepalive.max(PROBE_INTERVAL))?;
        sockopt::set_tcp_keepintvl(socket, PROBE_INTERVAL)?;
        let timeout = u32::try_from(self.peer_timeout.as_millis()).unwrap_or(u32::MAX);
        Ok(sockopt::set_tcp_user_timeout(socket, timeout)?)
    }
}

struct Tcp {
    listener: TcpListener,
    accept_fd: Arc<OwnedFd>,
    timeouts: Timeouts,
}

impl Streams for Tcp {
    fn dial(&self, address: SocketAddr) -> io::Result<Connecting> {
        let socket = new_socket(address)?;
        self.timeouts.apply(&socket)?;
        match rustix::net::connect(&socket, &address) {
            Ok(()) | Err(Errno::INPROGRESS) => {}
            Err(error) => return Err(error.into()),
        }
        Ok(Connecting { socket: Arc::new(socket), interest: Interest::Writable })
    }

    fn finish_dial(&self, socket: &OwnedFd) -> io::Result<()> {
        Ok(sockopt::socket_error(socket)??)
    }

    fn accept_fd(&self) -> &Arc<OwnedFd> {
        &self.accept_fd
    }

    fn accept(&self) -> io::Result<Option<(OwnedFd, SocketAddr)>> {
        match self.listener.accept() {
            Ok((socket, address)) => {
                self.timeouts.apply(&socket)?;
                Ok(Some((socket.into(), address)))
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn rtt(&self, stream: BorrowedFd<'_>) -> Option<Duration> {
        info::rtt(stream)
    }
}

/// Returns true if a datagram looks like a QUIC Initial packet: padded to 1,200 bytes, with a long
/// header and version 1 (RFC 9000, sections 14.1 and 17.2).
fn is_quic(datagram: &[u8]) -> bool {
    datagram.len() >= 1_200 && datagram[0] & 0xc0 == 0xc0 && datagram[1..5] == [0, 0, 0, 1]
}

struct Udp {
    socket: UdpSocket,
    descriptor: Arc<OwnedFd>,
    mismatch: MismatchLog,
}

impl Udp {
    fn bind(address: SocketAddr) -> io::Result<Self> {
        let socket = UdpSocket::bind(address)?;
        socket.set_nonblocking(true)?;
        let descriptor = Arc::new(socket.as_fd().try_clone_to_owned()?);
        Ok(Self { socket, descriptor, mismatch: MismatchLog::default() })
    }
}

impl Datagrams for Udp {
    fn descriptor(&self) -> &Arc<OwnedFd> {
        &self.descriptor
    }

    fn receive(&self, buffer: &mut [u8]) -> Option<(usize, SocketAddr)> {
        loop {
            match self.socket.recv_from(buffer) {
                Ok((len, from)) => {
                    if is_quic(&buffer[..len]) {
                        self.mismatch.report(from, "a node with QUIC is refused");
                    }
                    return Some((len, from));
                }
                // The kernel reports here, once, that an earlier outgoing datagram was refused.
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {}
                Err(_) => return None,
            }
        }
    }

    fn send(&self, to: SocketAddr, bytes: &[u8]) {
        // An error counts as a lost datagram.
        let _ = self.socket.send_to(bytes, to);
    }
}
