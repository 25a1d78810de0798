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
const LISTENER_TOKEN: u64 = u64::MAX;

/// Maximum number of events per `epoll_wait`.
const EVENT_COUNT_MAX: usize = 64;

pub(super) struct PendingConnection {
    pub(super) stream: TcpStream,
    pub(super) client: SocketAddr,
    pub(super) id: u64,
}

pub(super) struct PendingConnections {
    epoll: OwnedFd,
    by_id: BTreeMap<u64, PendingConnection>,
}

/// How much of a request has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RequestState {
    /// A complete request, or bytes that cannot become one.
    Complete,
    Partial,
    /// The connection was closed or failed.
    Closed,
}

/// Connections that are no longer pending.
#[derive(Default)]
pub(super) struct PollResult {
    /// Connections whose request can be read without blocking.
    pub(super) ready: Vec<PendingConnection>,
    /// Connections that closed before their request was complete.
    pub(super) closed: Vec<PendingConnection>,
}

impl PendingConnections {
    pub(super) fn new(listener: &TcpListener) -> io::Result<Self> {
        let epoll = epoll::create(CreateFlags::CLOEXEC)?;
        epoll::add(&epoll, listener, EventData::new_u64(LISTENER_TOKEN), EventFlags::IN)?;
        Ok(Self { epoll, by_id: BTreeMap::new() })
    }

    /// Starts watching a connection. If its request has already arrived, the next [`Self::wait`]
    /// returns it.
    pub(super) fn add(&mut self, connection: PendingConnection) -> io::Result<()> {
        let flags = EventFlags::IN | EventFlags::RDHUP | EventFlags::ET;
        epoll::add(&self.epoll, &connection.stream, EventData::new_u64(connection.id), flags)?;
        self.by_id.insert(connection.id, connection);
        Ok(())
    }

    /// Waits until a client connects, `timeout` elapses, or a pending connection completes its
    /// request or closes.
    pub(super) fn wait(&mut self, timeout: Option<Duration>) -> io::Result<PollResult> {
        let timespec =
            timeout.map(|it| Timespec::try_from(it).expect("the timeout fits a timespec"));
        let mut events: Vec<Event> = Vec::with_capacity(EVENT_COUNT_MAX);
        match epoll::wait(&self.epoll, spare_capacity(&mut events), timespec.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        let mut result = PollResult::default();
        for Event { flags, data, .. } in events {
            let id = data.u64();
            // The listener's event only ends the wait. The caller accepts the connections.
            let Some(connection) = self.by_id.get(&id) else { continue };
            let hangup = EventFlags::RDHUP | EventFlags::HUP | EventFlags::ERR;
            let destination = match request_state(&connection.stream) {
                RequestState::Complete => &mut result.ready,
                RequestState::Partial if !flags.intersects(hangup) => continue,
                RequestState::Partial | RequestState::Closed => &mut result.closed,
            };
            // The accept thread holds a duplicate of the socket, so closing this descriptor would
            // not deregister it.
            epoll::delete(&self.epoll, &connection.stream)?;
            destination.extend(self.by_id.remove(&id));
        }
        Ok(result)
    }
}

/// Peeks at a socket to determine how much of the request has arrived.
fn request_state(stream: &TcpStream) -> RequestState {
    let mut head = [0; HEAD_BYTES_MAX];
    match rustix::net::recv(stream, &mut head[..], RecvFlags::PEEK | RecvFlags::DONTWAIT) {
        Ok((0, _)) => RequestState::Closed,
        Ok((len, _)) if len < head.len() && is_partial(&head[..len]) => RequestState::Partial,
        Ok(_) => RequestState::Complete,
        Err(rustix::io::Errno::AGAIN) => RequestState::Partial,
        Err(_) => RequestState::Closed,
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn connection_is_ready_when_request_is_complete() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let mut clients: Vec<TcpStream> = Vec::new();
        let mut pending = PendingConnections::new(&listener).unwrap();
        for id in 0..5 {
            clients.push(TcpStream::connect(address).unwrap());
            let (stream, client) = listener.accept().unwrap();
            pending.add(PendingConnection { stream, client, id }).unwrap();
        }
        let request = b"GET /healthz HTTP/1.1\r\n\r\n";
        // Idle, partial request, complete request, invalid request, and closed.
        let inputs = [&b""[..], &request[..9], request, b"\x00\x01", b""];
        for (client, bytes) in clients.iter_mut().zip(inputs) {
            client.write_all(bytes).unwrap();
        }
        clients.truncate(4);
        let (mut ready, mut closed) = (Vec::new(), Vec::new());
        let mut poll_until = |count: usize| {
            while ready.len() + closed.len() < count {
                let result = pending.wait(None).unwrap();
                ready.extend(result.ready.iter().map(|it| it.id));
                closed.extend(result.closed.iter().map(|it| it.id));
            }
            ready.sort_unstable();
            (ready.clone(), closed.clone())
        };
        assert_eq!(poll_until(3), (vec![2, 3], vec![4]));
        clients[1].write_all(&request[9..]).unwrap();
        assert_eq!(poll_until(4), (vec![1, 2, 3], vec![4]));
        assert_eq!(pending.by_id.len(), 1);
    }
}
