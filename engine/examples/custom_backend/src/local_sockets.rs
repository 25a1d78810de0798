//! A transport for nodes on one machine. Unix-domain sockets are cheaper than TCP and need no port.
//! Nodes keep their socket addresses; each address maps to a name in the kernel's abstract
//! namespace.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use gridkv::transport::{Connecting, Datagrams, Endpoint, Interest, Options, Streams};
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketAddrAny, SocketAddrUnix, SocketFlags, SocketType,
};

/// Maximum number of connections waiting to be accepted.
const BACKLOG: i32 = 1_024;

/// Builds a socket name from its purpose, the node's address, and a number that distinguishes
/// outgoing connections.
fn name(purpose: &str, address: SocketAddr, number: u64) -> io::Result<SocketAddrUnix> {
    let text = format!("custom-backend {purpose} {address} {number}");
    Ok(SocketAddrUnix::new_abstract_name(text.as_bytes())?)
}

/// Extracts the node's address from a socket name.
fn parse_address(name: Option<SocketAddrAny>) -> Option<SocketAddr> {
    let name = SocketAddrUnix::try_from(name?).ok()?;
    let text = std::str::from_utf8(name.abstract_name()?).ok()?;
    text.split(' ').nth(2)?.parse().ok()
}

fn bind(kind: SocketType, name: &SocketAddrUnix) -> io::Result<OwnedFd> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, kind, flags, None)?;
    rustix::net::bind(&socket, name)?;
    Ok(socket)
}

/// Binds the stream listener and the datagram socket of a node.
pub(crate) fn open(options: &Options) -> io::Result<Endpoint> {
    let local = options.address;
    let listener = bind(SocketType::STREAM, &name("listens", local, 0)?)?;
    rustix::net::listen(&listener, BACKLOG)?;
    let datagrams = bind(SocketType::DGRAM, &name("datagrams", local, 0)?)?;
    Ok(Endpoint {
        streams: Arc::new(LocalStreams {
            local,
            listener: Arc::new(listener),
            dial_count: AtomicU64::new(0),
        }),
        datagrams: Box::new(LocalDatagrams(Arc::new(datagrams))),
    })
}

struct LocalStreams {
    local: SocketAddr,
    listener: Arc<OwnedFd>,
    dial_count: AtomicU64,
}

impl Streams for LocalStreams {
    fn dial(&self, address: SocketAddr) -> io::Result<Connecting> {
        // The peer learns the address of this node from the socket name.
        let number = self.dial_count.fetch_add(1, Ordering::Relaxed);
        let socket = bind(SocketType::STREAM, &name("dials", self.local, number)?)?;
        // A Unix-domain connect succeeds or fails immediately.
        rustix::net::connect(&socket, &name("listens", address, 0)?)?;
        Ok(Connecting { socket: Arc::new(socket), interest: Interest::Writable })
    }

    fn finish_dial(&self, _: &OwnedFd) -> io::Result<()> {
        Ok(())
    }

    fn accept_fd(&self) -> &Arc<OwnedFd> {
        &self.listener
    }

    fn accept(&self) -> io::Result<Option<(OwnedFd, SocketAddr)>> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        match rustix::net::acceptfrom_with(&self.listener, flags) {
            // A peer without a well-formed socket name is not a node, so drop it.
            Ok((socket, peer)) => Ok(parse_address(peer).map(|address| (socket, address))),
            Err(Errno::AGAIN | Errno::INTR) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

struct LocalDatagrams(Arc<OwnedFd>);

impl Datagrams for LocalDatagrams {
    fn descriptor(&self) -> &Arc<OwnedFd> {
        &self.0
    }

    fn receive(&self, buffer: &mut [u8]) -> Option<(usize, SocketAddr)> {
        loop {
            let (len, _, sender) =
                rustix::net::recvfrom(&*self.0, &mut *buffer, RecvFlags::DONTWAIT).ok()?;
            if let Some(address) = parse_address(sender) {
                return Some((len, address));
            }
        }
    }

    fn send(&self, to: SocketAddr, bytes: &[u8]) {
        // Datagrams are unreliable, so send errors are ignored.
        let _ = name("datagrams", to, 0)
            .and_then(|to| Ok(rustix::net::sendto(&*self.0, bytes, SendFlags::DONTWAIT, &to)?));
    }
}
