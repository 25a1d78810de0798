//! The connections of the admin port that have not sent a whole request, or wait for a probe's answer.
//!
//! They are [strangers](crate::runtime::sockets::strangers), and have no places in common with those that are served. A
//! supervisor's probe, which arrives as a whole, has places of its own even here. So it is answered while
//! slow clients hold all that they can get.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::net::RecvFlags;

use super::PROBES;
use crate::runtime::sockets::strangers::{Origin, Rules, UnidentifiedPeers};

const RULES: Rules = Rules {
    count_max: 256,
    count_per_address: 256,
    silence_max: Duration::from_millis(500),
    patience: Duration::from_secs(2),
};

/// The strangers of the admin port. Their threads wait for their sockets, so those are shut down to end
/// them.
pub(super) struct UnidentifiedClients {
    waiting: Mutex<Waiting>,
    has_changed: Condvar,
}

struct Waiting {
    strangers: UnidentifiedPeers<u64, Instant>,
    sockets: BTreeMap<u64, TcpStream>,
    /// Those whose probe was handed to a thread. Once that has read it, the socket shows it no more.
    probes: BTreeSet<u64>,
    next: u64,
}

/// Whether a whole request for the node's health has arrived. It stays readable. With TLS, none is seen.
fn has_probe(stream: &TcpStream) -> bool {
    let mut head = [0; 1_024];
    let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
    let Ok((len, _)) = rustix::net::recv(stream, &mut head[..], flags) else { return false };
    let begins = |probe: &&str| head.starts_with(format!("GET {probe} ").as_bytes());
    PROBES.iter().any(begins) && head[..len].ends_with(b"\r\n\r\n")
}

impl Waiting {
    /// Gives places of their own to strangers whose probe has arrived meanwhile. Returns those that have to go.
    fn without_probes(&mut self, now: Instant, strangers: Vec<u64>) -> Vec<u64> {
        let mut gone = Vec::new();
        for number in strangers {
            if self.probes.contains(&number) || self.sockets.get(&number).is_some_and(has_probe) {
                let origin = Origin { address: None, is_known: true };
                gone.extend(self.strangers.admit(now, number, origin));
            } else {
                gone.push(number);
            }
        }
        gone
    }
}

impl UnidentifiedClients {
    pub(super) fn new() -> Self {
        let strangers = UnidentifiedPeers::new(RULES);
        let waiting =
            Waiting { strangers, sockets: BTreeMap::new(), probes: BTreeSet::new(), next: 0 };
        Self { waiting: Mutex::new(waiting), has_changed: Condvar::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets a connection in. Returns its number; `None` when no descriptor is left for it.
    pub(super) fn admit(&self, stream: &TcpStream, client: SocketAddr) -> Option<u64> {
        let socket = stream.try_clone().ok()?;
        let mut waiting = self.lock();
        let number = waiting.next;
        waiting.next += 1;
        let now = Instant::now();
        let origin = Origin { address: Some(client.ip()), is_known: has_probe(stream) };
        let gone = waiting.strangers.admit(now, number, origin);
        waiting.sockets.insert(number, socket);
        let gone = waiting.without_probes(now, gone);
        self.turn_out(&mut waiting, now, gone);
        Some(number)
    }

    /// Notes that a whole request has arrived, before a thread reads it. On a busy machine that thread may be slow.
    pub(super) fn on_request(&self, number: u64) {
        let mut waiting = self.lock();
        waiting.strangers.on_heard(number);
        if waiting.sockets.get(&number).is_some_and(has_probe) {
            waiting.probes.insert(number);
        }
    }

    /// Ends the connections whose time is over. Returns the time until the next one's.
    pub(super) fn expire(&self) -> Option<Duration> {
        let mut waiting = self.lock();
        let now = Instant::now();
        let late = waiting.strangers.expire(now);
        // On a busy machine a probe may wait that long for its thread.
        let late = waiting.without_probes(now, late);
        self.turn_out(&mut waiting, now, late);
        waiting.strangers.due_at().map(|at| at.saturating_duration_since(now))
    }

    fn turn_out(&self, waiting: &mut Waiting, now: Instant, gone: Vec<u64>) {
        for number in &gone {
            if let Some(socket) = waiting.sockets.remove(number) {
                // Fails when the client is gone.
                let _ = socket.shutdown(Shutdown::Both);
            }
        }
        if !gone.is_empty() {
            self.has_changed.notify_all();
        }
        if let Some(count) = waiting.strangers.report(now) {
            tracing::warn!(
                count,
                "connections to the admin port were closed: they sent no request"
            );
        }
    }

    /// Lets a connection out, which is served or has ended. Returns whether it was still let in.
    pub(super) fn leave(&self, number: u64) -> bool {
        let mut waiting = self.lock();
        waiting.sockets.remove(&number);
        waiting.probes.remove(&number);
        waiting.strangers.remove(number)
    }

    /// Waits for `delay`, or until the connection has to go.
    pub(super) fn delay(&self, number: u64, delay: Duration) {
        let is_in = |waiting: &mut Waiting| waiting.sockets.contains_key(&number);
        // Nothing depends on how the wait has ended.
        drop(self.has_changed.wait_timeout_while(self.lock(), delay, is_in));
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;

    /// The thread of a request has read it, and gets no processor while strangers take all places.
    #[test]
    fn probe_that_was_read_keeps_its_place() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        for (target, stays) in [("/healthz", true), ("/metrics", false)] {
            let clients = UnidentifiedClients::new();
            let mut end = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (mut stream, client) = listener.accept().unwrap();
            let number = clients.admit(&stream, client).unwrap();
            let mut request = format!("GET {target} HTTP/1.1\r\n\r\n").into_bytes();
            end.write_all(&request).unwrap();
            stream.peek(&mut [0]).unwrap();
            clients.on_request(number);
            stream.read_exact(&mut request).unwrap();
            for _ in 0..RULES.count_max {
                clients.admit(&end, client).unwrap();
            }
            assert_eq!(clients.leave(number), stays, "{target}");
        }
    }
}
