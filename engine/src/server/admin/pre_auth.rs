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

use super::PROBE_PATHS;
use crate::runtime::sockets::pre_auth::{Origin, PreAuth, PreAuthLimits};

const LIMITS: PreAuthLimits = PreAuthLimits {
    count_max: 256,
    count_per_address: 256,
    first_bytes_timeout: Duration::from_millis(500),
    auth_timeout: Duration::from_secs(2),
};

/// The unauthenticated connections of the admin port. Their threads block on their sockets, so a
/// connection is evicted by shutting its socket down.
pub(super) struct PreAuthClients {
    state: Mutex<State>,
    on_eviction: Condvar,
}

struct State {
    unauthenticated: PreAuth<u64, Instant>,
    /// Duplicates of the sockets, for peeking and for eviction.
    sockets: BTreeMap<u64, TcpStream>,
    /// Connections whose probe was passed to a thread. Once the thread has read the probe, peeking
    /// at the socket no longer finds it.
    probes: BTreeSet<u64>,
    /// Connections whose complete request, of any kind, was passed to a thread.
    requests: BTreeSet<u64>,
    next_id: u64,
}

/// Returns true if a complete probe request has arrived, without consuming it. Always false with
/// TLS.
fn has_probe(stream: &TcpStream) -> bool {
    let mut head = [0; 1_024];
    let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
    let Ok((len, _)) = rustix::net::recv(stream, &mut head[..], flags) else { return false };
    let is_prefix = |probe: &&str| head.starts_with(format!("GET {probe} ").as_bytes());
    PROBE_PATHS.iter().any(is_prefix) && head[..len].ends_with(b"\r\n\r\n")
}

impl State {
    /// Moves connections whose probe has arrived in the meantime to the reserved slots. Returns the
    /// connections that must be closed.
    fn readmit_probes(&mut self, now: Instant, candidates: Vec<u64>) -> Vec<u64> {
        let mut evicted = Vec::new();
        for id in candidates {
            if self.probes.contains(&id) || self.sockets.get(&id).is_some_and(has_probe) {
                let origin = Origin { address: None, is_known: true };
                evicted.extend(self.unauthenticated.admit(now, id, origin));
            } else {
                evicted.push(id);
            }
        }
        evicted
    }
}

impl PreAuthClients {
    pub(super) fn new() -> Self {
        let state = State {
            unauthenticated: PreAuth::new(LIMITS.within_reserve()),
            sockets: BTreeMap::new(),
            probes: BTreeSet::new(),
            requests: BTreeSet::new(),
            next_id: 0,
        };
        Self { state: Mutex::new(state), on_eviction: Condvar::new() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Admits a connection and returns its ID, or `None` if the socket cannot be duplicated.
    pub(super) fn admit(&self, stream: &TcpStream, client: SocketAddr) -> Option<u64> {
        let socket = stream.try_clone().ok()?;
        let mut state = self.lock();
        let id = state.next_id;
        state.next_id += 1;
        let now = Instant::now();
        let origin = Origin { address: Some(client.ip()), is_known: has_probe(stream) };
        let evicted = state.unauthenticated.admit(now, id, origin);
        state.sockets.insert(id, socket);
        let evicted = state.readmit_probes(now, evicted);
        self.evict(&mut state, now, evicted);
        Some(id)
    }

    /// Records that a complete request has arrived, before a thread reads it. On a busy machine
    /// that thread may be slow to start.
    pub(super) fn on_request(&self, id: u64) {
        let mut state = self.lock();
        state.unauthenticated.on_data(id);
        state.requests.insert(id);
        if state.sockets.get(&id).is_some_and(has_probe) {
            state.probes.insert(id);
        }
    }

    /// Closes the connections whose deadline has passed.
    ///
    /// The requests that had arrived by `now` must have been [recorded](Self::on_request).
    pub(super) fn expire(&self, now: Instant) {
        let mut state = self.lock();
        let mut expired = Vec::new();
        for id in state.unauthenticated.expire(now) {
            // On a busy machine a request may reach its deadline while waiting for its thread.
            if state.requests.contains(&id) && !state.probes.contains(&id) {
                let origin = Origin { address: None, is_known: false };
                expired.extend(state.unauthenticated.admit(now, id, origin));
            } else {
                expired.push(id);
            }
        }
        let expired = state.readmit_probes(now, expired);
        self.evict(&mut state, now, expired);
    }

    /// Returns the time from `now` until the next deadline.
    pub(super) fn timeout(&self, now: Instant) -> Option<Duration> {
        self.lock().unauthenticated.poll_timeout().map(|at| at.saturating_duration_since(now))
    }

    /// Shuts down the sockets of evicted connections and wakes their delayed threads.
    fn evict(&self, state: &mut State, now: Instant, evicted: Vec<u64>) {
        for id in &evicted {
            if let Some(socket) = state.sockets.remove(id) {
                // This fails if the client has already disconnected.
                let _ = socket.shutdown(Shutdown::Both);
            }
        }
        if !evicted.is_empty() {
            self.on_eviction.notify_all();
        }
        if let Some(count) = state.unauthenticated.poll_report(now) {
            tracing::warn!(count, "admin port: closed connections that sent no request");
        }
    }

    /// Stops tracking a connection that is being served or has closed. Returns false if it had
    /// already been evicted.
    pub(super) fn release(&self, id: u64) -> bool {
        let mut state = self.lock();
        state.sockets.remove(&id);
        state.probes.remove(&id);
        state.requests.remove(&id);
        state.unauthenticated.remove(id)
    }

    /// Waits for `delay`, or until the connection is evicted.
    pub(super) fn delay(&self, id: u64, delay: Duration) {
        let is_tracked = |state: &mut State| state.sockets.contains_key(&id);
        // The outcome of the wait does not matter.
        drop(self.on_eviction.wait_timeout_while(self.lock(), delay, is_tracked));
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;

    #[test]
    fn complete_request_outlasts_its_deadline() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let address = listener.local_addr().unwrap();
        let clients = PreAuthClients::new();
        let ids = [(); 2]
            .map(|()| clients.admit(&TcpStream::connect(address).unwrap(), address).unwrap());
        clients.on_request(ids[0]);
        clients.expire(Instant::now() + 2 * LIMITS.auth_timeout);
        assert_eq!(ids.map(|id| clients.release(id)), [true, false]);
    }

    /// The thread has read the request but is descheduled while unauthenticated connections fill
    /// all slots.
    #[test]
    fn probe_keeps_its_slot_after_being_read() {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        for (target, is_retained) in [("/healthz", true), ("/metrics", false)] {
            let clients = PreAuthClients::new();
            let mut peer = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let (mut stream, client) = listener.accept().unwrap();
            let id = clients.admit(&stream, client).unwrap();
            let mut request = format!("GET {target} HTTP/1.1\r\n\r\n").into_bytes();
            peer.write_all(&request).unwrap();
            stream.peek(&mut [0]).unwrap();
            clients.on_request(id);
            stream.read_exact(&mut request).unwrap();
            for _ in 0..LIMITS.count_max {
                clients.admit(&peer, client).unwrap();
            }
            assert_eq!(clients.release(id), is_retained, "{target}");
        }
    }
}
