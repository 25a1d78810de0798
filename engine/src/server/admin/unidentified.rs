//! Admin port connections that have not sent a complete request, or are waiting for the response to
//! a probe.
//!
//! They count as [unauthenticated](crate::runtime::sockets::pre_auth), and do not share slots with
//! the connections being served. A health probe, which arrives in one piece, has reserved slots, so
//! it is answered even while slow clients occupy all others.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rustix::net::RecvFlags;

use super::PROBES;
use crate::runtime::sockets::pre_auth::{Origin, Rules, UnidentifiedPeers};

const RULES: Rules = Rules {
    count_max: 256,
    count_per_address: 256,
    first_bytes_timeout: Duration::from_millis(500),
    auth_timeout: Duration::from_secs(2),
};

/// The unauthenticated connections of the admin port. Their threads block on their sockets, so a
/// connection is evicted by shutting its socket down.
pub(super) struct UnidentifiedClients {
    waiting: Mutex<Waiting>,
    has_changed: Condvar,
}

struct Waiting {
    unauthenticated: UnidentifiedPeers<u64, Instant>,
    sockets: BTreeMap<u64, TcpStream>,
    /// Connections whose probe was passed to a thread. Once the thread has read the probe, peeking
    /// at the socket no longer finds it.
    probes: BTreeSet<u64>,
    next: u64,
}

/// Returns true if a complete probe request has arrived, without consuming it. Always false with
/// TLS.
fn has_probe(stream: &TcpStream) -> bool {
    let mut head = [0; 1_024];
    let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
    let Ok((len, _)) = rustix::net::recv(stream, &mut head[..], flags) else { return false };
    let is_prefix = |probe: &&str| head.starts_with(format!("GET {probe} ").as_bytes());
    PROBES.iter().any(is_prefix) && head[..len].ends_with(b"\r\n\r\n")
}

impl Waiting {
    /// Moves connections whose probe has arrived in the meantime to the reserved slots. Returns the
    /// connections that must be closed.
    fn spare_probes(&mut self, now: Instant, unauthenticated: Vec<u64>) -> Vec<u64> {
        let mut evicted = Vec::new();
        for number in unauthenticated {
            if self.probes.contains(&number) || self.sockets.get(&number).is_some_and(has_probe) {
                let origin = Origin { address: None, is_known: true };
                evicted.extend(self.unauthenticated.admit(now, number, origin));
            } else {
                evicted.push(number);
            }
        }
        evicted
    }
}

impl UnidentifiedClients {
    pub(super) fn new() -> Self {
        let unauthenticated = UnidentifiedPeers::new(RULES);
        let waiting =
            Waiting { unauthenticated, sockets: BTreeMap::new(), probes: BTreeSet::new(), next: 0 };
        Self { waiting: Mutex::new(waiting), has_changed: Condvar::new() }
    }

    fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Admits a connection and returns its ID, or `None` if the socket cannot be duplicated.
    pub(super) fn admit(&self, stream: &TcpStream, client: SocketAddr) -> Option<u64> {
        let socket = stream.try_clone().ok()?;
        let mut waiting = self.lock();
        let number = waiting.next;
        waiting.next += 1;
        let now = Instant::now();
        let origin = Origin { address: Some(client.ip()), is_known: has_probe(stream) };
        let evicted = waiting.unauthenticated.admit(now, number, origin);
        waiting.sockets.insert(number, socket);
        let evicted = waiting.spare_probes(now, evicted);
        self.evict(&mut waiting, now, evicted);
        Some(number)
    }

    /// Records that a complete request has arrived, before a thread reads it. On a busy machine
    /// that thread may be slow to start.
    pub(super) fn on_request(&self, number: u64) {
        let mut waiting = self.lock();
        waiting.unauthenticated.on_heard(number);
        if waiting.sockets.get(&number).is_some_and(has_probe) {
            waiting.probes.insert(number);
        }
    }

    /// Closes the connections whose deadline has passed. Returns the time until the next deadline.
    pub(super) fn expire(&self) -> Option<Duration> {
        let mut waiting = self.lock();
        let now = Instant::now();
        let expired = waiting.unauthenticated.expire(now);
        // On a busy machine a probe may reach its deadline while waiting for its thread.
        let expired = waiting.spare_probes(now, expired);
        self.evict(&mut waiting, now, expired);
        waiting.unauthenticated.due_at().map(|at| at.saturating_duration_since(now))
    }

    /// Shuts down the sockets of evicted connections and wakes their delayed threads.
    fn evict(&self, waiting: &mut Waiting, now: Instant, evicted: Vec<u64>) {
        for number in &evicted {
            if let Some(socket) = waiting.sockets.remove(number) {
                // This fails if the client has already disconnected.
                let _ = socket.shutdown(Shutdown::Both);
            }
        }
        if !evicted.is_empty() {
            self.has_changed.notify_all();
        }
        if let Some(count) = waiting.unauthenticated.report(now) {
            tracing::warn!(count, "admin port: closed connections that sent no request");
        }
    }

    /// Stops tracking a connection that is being served or has closed. Returns false if it had
    /// already been evicted.
    pub(super) fn release(&self, number: u64) -> bool {
        let mut waiting = self.lock();
        waiting.sockets.remove(&number);
        waiting.probes.remove(&number);
        waiting.unauthenticated.remove(number)
    }

    /// Waits for `delay`, or until the connection is evicted.
    pub(super) fn delay(&self, number: u64, delay: Duration) {
        let is_tracked = |waiting: &mut Waiting| waiting.sockets.contains_key(&number);
        // The outcome of the wait does not matter.
        drop(self.has_changed.wait_timeout_while(self.lock(), delay, is_tracked));
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;

    /// The thread has read the request but is descheduled while unauthenticated connections fill
    /// all slots.
    #[test]
    fn probe_keeps_its_slot_after_being_read() {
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
            assert_eq!(clients.release(number), stays, "{target}");
        }
    }
}
