//! Relays IP packets between TUN devices according to their [`Link`]s.
//!
//! One thread per device reads its packets. An additional thread holds delayed packets until they
//! are due.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use fastrand::Rng;
use tun_tap::Iface;

use super::link::{Conditions, Link};

/// The packet relay. Its threads exit when the devices are deleted.
#[derive(Debug)]
pub(super) struct Relay {
    devices: Vec<Iface>,
    started_at: Instant,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// Indexed by the hosts of sender and receiver.
    links: Vec<Vec<Link>>,
    /// Indexed by host.
    addresses: Vec<Option<Ipv4Addr>>,
    lost_count: u64,
}

struct Packet {
    due_at: Duration,
    to: usize,
    bytes: Vec<u8>,
}

impl Relay {
    pub(super) fn start(devices: Vec<Iface>, seed: u64) -> Arc<Self> {
        let (count, mut rng) = (devices.len(), Rng::with_seed(seed));
        let links = (0..count).map(|_| (0..count).map(|_| Link::new(rng.fork())).collect());
        let state = State { links: links.collect(), addresses: vec![None; count], lost_count: 0 };
        let relay =
            Arc::new(Self { devices, started_at: Instant::now(), state: Mutex::new(state) });
        let (sender, receiver) = channel();
        for host in 0..count {
            let (relay, sender) = (Arc::clone(&relay), sender.clone());
            std::thread::spawn(move || relay.forward_from(host, &sender));
        }
        let delayer = Arc::clone(&relay);
        std::thread::spawn(move || delayer.run_delay_queue(&receiver));
        relay
    }

    pub(super) fn set(&self, from: usize, to: usize, conditions: Conditions) {
        self.state().links[from][to].conditions = conditions;
    }

    pub(super) fn set_address(&self, address: Ipv4Addr, host: usize) {
        self.state().addresses[host] = Some(address);
    }

    pub(super) fn lost_count(&self) -> u64 {
        self.state().lost_count
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn forward_from(&self, from: usize, delayer: &Sender<Packet>) {
        let mut buffer = [0; 2_048];
        while let Ok(len) = self.devices[from].recv(&mut buffer) {
            let (bytes, now) = (&buffer[..len], self.started_at.elapsed());
            let Some((to, due_at)) = self.state().route(from, bytes, now) else { continue };
            if due_at <= now {
                self.deliver(to, bytes);
            } else if delayer.send(Packet { due_at, to, bytes: bytes.to_vec() }).is_err() {
                return;
            }
        }
    }

    fn run_delay_queue(&self, packets: &Receiver<Packet>) {
        // The sequence number preserves the order of packets that are due at the same time.
        let mut delayed = BTreeMap::<(Duration, u64), Packet>::new();
        for sequence in 0.. {
            let now = self.started_at.elapsed();
            while let Some(first) = delayed.first_entry().filter(|it| it.get().due_at <= now) {
                let packet = first.remove();
                self.deliver(packet.to, &packet.bytes);
            }
            let next_at = delayed.values().next().map_or(Duration::MAX, |it| it.due_at);
            match packets.recv_timeout(next_at.saturating_sub(self.started_at.elapsed())) {
                Ok(packet) => drop(delayed.insert((packet.due_at, sequence), packet)),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn deliver(&self, to: usize, bytes: &[u8]) {
        // A device that is down drops the packet, as a real one would.
        let _ = self.devices[to].send(bytes);
    }
}

impl State {
    /// Returns a packet's destination host and arrival time, or `None` if the packet is dropped.
    fn route(&mut self, from: usize, bytes: &[u8], now: Duration) -> Option<(usize, Duration)> {
        let is_ipv4 = bytes.first()? >> 4 == 4;
        // The destination address in the IPv4 header.
        let address = <[u8; 4]>::try_from(bytes.get(16..20).filter(|_| is_ipv4)?).ok()?;
        let to = self.addresses.iter().position(|it| *it == Some(address.into()))?;
        let due_at = self.links[from][to].transmit(now, bytes.len());
        self.lost_count += u64::from(due_at.is_none());
        Some((to, due_at?))
    }
}
