//! Checks that the built-in transports and an external one satisfy the transport contract, and that
//! the suite catches mutants of the external one.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread::spawn;

use gridkv_net::ring::Interest;
use gridkv_net::transport::{Connecting, Endpoint, Registry, Streams, Transport, contract};
use rustix::event::{PollFd, PollFlags, poll};

/// A bug injected into [`Relay`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    /// Swaps two consecutive pieces.
    Reorder,
    /// Buffers everything, even if the other end does not read.
    NoBackpressure,
    /// Closes both directions when one end shuts down its write side.
    NoHalfClose,
}

/// TCP streams that are relayed through threads, like those of a transport without its own sockets.
struct Relay {
    tcp: Arc<dyn Streams>,
    fault: Fault,
}

impl Relay {
    fn transport(fault: Fault) -> Transport {
        let tcp = Registry::new().get("tcp").expect("the transport is built in").clone();
        Transport::new(tcp.encryption(), move |options| {
            let Endpoint { streams, datagrams } = tcp.open(options)?;
            Ok(Endpoint { streams: Arc::new(Self { tcp: streams, fault }), datagrams })
        })
    }
}

impl Streams for Relay {
    fn dial(&self, address: SocketAddr) -> io::Result<Connecting> {
        let dialled = self.tcp.dial(address)?;
        let (tcp, fault) = (Arc::clone(&self.tcp), self.fault);
        let (user, mut inner) = UnixStream::pair()?;
        spawn(move || {
            let mut connecting = [PollFd::new(&dialled.socket, PollFlags::OUT)];
            poll(&mut connecting, None).expect("poll succeeds");
            if tcp.finish_dial(&dialled.socket).is_ok() && inner.write_all(b"+").is_ok() {
                let socket = Arc::into_inner(dialled.socket).expect("the socket is unshared");
                bridge(fault, inner, socket);
            }
        });
        Ok(Connecting { socket: Arc::new(user.into()), interest: Interest::Readable })
    }

    fn finish_dial(&self, socket: &OwnedFd) -> io::Result<()> {
        let is_connected = rustix::io::read(socket, &mut [0])? == 1;
        if is_connected { Ok(()) } else { Err(io::ErrorKind::ConnectionRefused.into()) }
    }

    fn accept_fd(&self) -> &Arc<OwnedFd> {
        self.tcp.accept_fd()
    }

    fn accept(&self) -> io::Result<Option<(OwnedFd, SocketAddr)>> {
        let Some((socket, address)) = self.tcp.accept()? else { return Ok(None) };
        let (user, inner) = UnixStream::pair()?;
        bridge(self.fault, inner, socket);
        Ok(Some((user.into(), address)))
    }
}

/// Copies bytes between two sockets in both directions.
fn bridge(fault: Fault, unix: UnixStream, tcp: OwnedFd) {
    let tcp = TcpStream::from(tcp);
    tcp.set_nonblocking(false).expect("the descriptor is a socket");
    let unix_reader = unix.try_clone().expect("dup succeeds");
    let tcp_reader = tcp.try_clone().expect("dup succeeds");
    let how = if fault == Fault::NoHalfClose { Shutdown::Both } else { Shutdown::Write };
    spawn(move || read_all(fault, unix_reader, tcp, move |tcp| tcp.shutdown(how)));
    spawn(move || read_all(fault, tcp_reader, unix, move |unix| unix.shutdown(how)));
}

/// Reads one socket to its end, while a second thread writes the data to the other.
fn read_all<W: Write + Send + 'static>(
    fault: Fault,
    mut from: impl Read,
    to: W,
    finish: impl FnOnce(&W) -> io::Result<()> + Send + 'static,
) {
    let (chunks, receiver) = sync_channel(if fault == Fault::NoBackpressure { 1 << 16 } else { 0 });
    spawn(move || write_all(&receiver, to, finish));
    let mut delayed = None;
    let mut buffer = [0; 16 << 10];
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        let chunk = buffer[..len].to_vec();
        let sent = match (fault, delayed.take()) {
            (Fault::Reorder, None) if len == buffer.len() => {
                delayed = Some(chunk);
                Ok(())
            }
            (Fault::Reorder, Some(earlier)) => {
                chunks.send(chunk).and_then(|()| chunks.send(earlier))
            }
            _ => chunks.send(chunk),
        };
        if sent.is_err() {
            break;
        }
    }
}

fn write_all<W: Write>(
    chunks: &Receiver<Vec<u8>>,
    mut to: W,
    finish: impl FnOnce(&W) -> io::Result<()>,
) {
    let is_written = |chunk: Vec<u8>| to.write_all(&chunk).is_ok();
    // Stop after the last piece, or when the other end has disconnected.
    let _ = chunks.iter().all(is_written);
    let _ = finish(&to);
}

#[test]
fn tcp_satisfies_contract() {
    contract::check(Registry::new().get("tcp").expect("the transport is built in"));
}

#[cfg(feature = "quic")]
#[test]
#[ignore = "slow"]
fn quic_satisfies_contract() {
    contract::check(Registry::new().get("quic").expect("the transport is built in"));
}

#[test]
#[ignore = "slow"]
fn transport_of_another_crate_satisfies_contract() {
    contract::check(&Relay::transport(Fault::None));
}

#[test]
#[should_panic(expected = "order: wrong byte at offset")]
fn contract_catches_reordering() {
    contract::check(&Relay::transport(Fault::Reorder));
}

#[test]
#[should_panic(expected = "backpressure: unread data is buffered without limit")]
#[ignore = "slow"]
fn contract_catches_missing_backpressure() {
    // A stall of the relay's thread looks like backpressure, so try several times.
    (0..5).for_each(|_| contract::check(&Relay::transport(Fault::NoBackpressure)));
}

#[test]
#[should_panic(expected = "half-open: ")]
#[ignore = "slow"]
fn contract_catches_missing_half_close() {
    contract::check(&Relay::transport(Fault::NoHalfClose));
}
