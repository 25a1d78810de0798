//! Admin port connections whose request has not arrived yet.
//!
//! A single thread watches all of them. A connection gets its own thread only once its request can
//! be read completely, so idle and slow clients cost almost nothing. Epoll is edge-triggered: it
//! reports a connection once per arrival of data, and does not report the others.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::time::Duration;

use rustix::buffer::spare_capacity;
use rustix::event::Timespec;
use rustix::event::epoll::{self, CreateFlags, Event, EventData, EventFlags};
use rustix::net::RecvFlags;

use super::{HEAD_BYTES_MAX, is_partial};

/// Epoll token of the listener. Connections use their ID.
const LISTENER: u64 = u64::MAX;

/// Maximum number of events per `epoll_wait`.
const EVENT_COUNT_MAX: usize = 64;

/// An accepted connection.
pub(super) struct Newcomer {
    pub(super) stream: TcpStream,
    pub(super) client: SocketAddr,
    /// The ID assigned when the connection was admitted.
    pub(super) number: u64,
}

/// The pending connections of a listener.
pub(super) struct Newcomers {
    epoll: OwnedFd,
    waiting: BTreeMap<u64, Newcomer>,
}

/// How much of a request has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Arrived {
    /// A complete request, or bytes that cannot become one.
    Whole,
    Part,
    /// The connection was closed or failed.
    End,
}

/// Connections that are no longer pending.
#[derive(Default)]
pub(super) struct Settled {
    /// Connections whose request can be read without blocking.
    pub(super) ready: Vec<Newcomer>,
    /// Connections that closed before their request was complete.
    pub(super) gone: Vec<Newcomer>,
}

impl Newcomers {
    /// # Errors
    ///
    /// Fails if the process is out of file descriptors or memory.
    pub(super) fn new(listener: &TcpListener) -> io::Result<Self> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(&epoll, listener, EventData::new_u64(LISTENER), EventFlags::IN)?;
        Ok(Self { epoll, waiting: BTreeMap::new() })
    }

    /// Starts watching a connection. If its request has already arrived, the next [`Self::wait`]
    /// returns it.
    ///
    /// # Errors
    ///
    /// Fails if epoll cannot register another descriptor.
    pub(super) fn add(&mut self, newcomer: Newcomer) -> io::Result<()> {
        let flags = EventFlags::IN | EventFlags::RDHUP | EventFlags::ET;
        epoll::add(&self.epoll, &newcomer.stream, EventData::new_u64(newcomer.number), flags)?;
        self.waiting.insert(newcomer.number, newcomer);
        Ok(())
    }

    /// Waits until a client connects, `due` elapses, or a pending connection completes its request
    /// or closes.
    ///
    /// # Errors
    ///
    /// Returns the error from epoll.
    pub(super) fn wait(&mut self, due: Option<Duration>) -> io::Result<Settled> {
        let limit = due.map(|it| Timespec::try_from(it).expect("the timeout fits a timespec"));
        let mut events: Vec<Event> = Vec::with_capacity(EVENT_COUNT_MAX);
        match epoll::wait(&self.epoll, spare_capacity(&mut events), limit.as_ref()) {
            Err(error) if error != rustix::io::Errno::INTR => return Err(error.into()),
            _ => {}
        }
        let mut settled = Settled::default();
        for Event { flags, data, .. } in events {
            let number = data.u64();
            let Some(newcomer) = self.waiting.get(&number) else { continue };
            let end = EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR;
            let others = match arrived(&newcomer.stream) {
                Arrived::Whole => &mut settled.ready,
                Arrived::Part if !flags.intersects(end) => continue,
                Arrived::Part | Arrived::End => &mut settled.gone,
            };
            // The accept thread holds a duplicate of the socket, so closing this descriptor would
            // not deregister it.
            epoll::delete(&self.epoll, &newcomer.stream)?;
            others.extend(self.waiting.remove(&number));
        }
        Ok(settled)
    }
}

fn arrived(stream: &TcpStream) -> Arrived {
    let mut head = [0; HEAD_BYTES_MAX];
    match rustix::net::recv(stream, &mut head[..], RecvFlags::PEEK | RecvFlags::DONTWAIT) {
        Ok((0, _)) => Arrived::End,
        Ok((len, _)) if len < head.len() && is_partial(&head[..len]) => Arrived::Part,
        Ok(_) => Arrived::Whole,
        Err(rustix::io::Errno::AGAIN) => Arrived::Part,
        Err(_) => Arrived::End,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn newcomers_are_ready_with_their_whole_request() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let mut ends: Vec<TcpStream> = Vec::new();
        let mut newcomers = Newcomers::new(&listener).unwrap();
        for number in 0..5 {
            ends.push(TcpStream::connect(address).unwrap());
            let (stream, client) = listener.accept().unwrap();
            newcomers.add(Newcomer { stream, client, number }).unwrap();
        }
        let whole = b"GET /healthz HTTP/1.1\r\n\r\n";
        // Idle, partial request, complete request, invalid request, and closed.
        for (end, bytes) in ends.iter_mut().zip([&b""[..], &whole[..9], whole, b"\x00\x01", b""]) {
            end.write_all(bytes).unwrap();
        }
        ends.truncate(4);
        let (mut ready, mut gone) = (Vec::new(), Vec::new());
        let mut look = |count: usize| {
            while ready.len() + gone.len() < count {
                let settled = newcomers.wait(None).unwrap();
                ready.extend(settled.ready.iter().map(|it| it.number));
                gone.extend(settled.gone.iter().map(|it| it.number));
            }
            ready.sort_unstable();
            (ready.clone(), gone.clone())
        };
        assert_eq!(look(3), (vec![2, 3], vec![4]));
        ends[1].write_all(&whole[9..]).unwrap();
        assert_eq!(look(4), (vec![1, 2, 3], vec![4]));
        assert_eq!(newcomers.waiting.len(), 1);
    }
}
