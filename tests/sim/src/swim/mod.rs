//! Simulates many SWIM state machines on one network, driven by one seed.
//!
//! The network delays, loses, reorders and partitions datagrams. State exchanges travel over TCP,
//! so they are delayed and partitioned but not randomly lost. Nodes can be killed, paused and
//! restarted. Time advances only in [`Simulation::run_for`] and [`Simulation::run_until`].
//!
//! # Invariants
//!
//! - The same calls with the same seed produce the same [`Simulation::hash`], which covers every
//!   event.
//! - The network and each state machine have their own random streams.

mod measure;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use gridkv_cluster::identity::Sender;
use gridkv_cluster::swim::{Config, Input, LocalNode, State, Stats, Swim, SwimMember, SwimOutput};
use gridkv_cluster::{Instant, MemberId};
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub use self::measure::{Join, join};

/// Wall-clock milliseconds at the start of every simulation.
const WALL_START: u64 = 1_700_000_000_000;
/// Maximum number of datagrams that a paused node's socket buffers. Further ones are dropped.
const BACKLOG_MAX: usize = 200;

/// Options of a simulation.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Configuration of every machine.
    pub config: Config,
    /// Seed of all randomness.
    pub seed: u64,
    /// Percentage of datagrams that are lost.
    pub loss_percent: u32,
    /// Minimum delay between two nodes.
    pub delay_min: Duration,
    /// Maximum delay between two nodes.
    pub delay_max: Duration,
}

impl Options {
    /// Returns the options of a loss-free data centre network.
    pub const fn lan(seed: u64) -> Self {
        Self {
            config: Config::lan(),
            seed,
            loss_percent: 0,
            delay_min: Duration::from_micros(100),
            delay_max: Duration::from_millis(2),
        }
    }
}

/// An output recorded from a state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Observation {
    /// Time of the report.
    pub at: Instant,
    /// Index of the node that reported it.
    pub node: usize,
    /// The output. Datagrams and exchanges are not recorded.
    pub output: SwimOutput,
}

/// The simulated nodes, network and clock.
#[derive(Debug)]
pub struct Simulation {
    options: Options,
    now: Instant,
    nodes: Vec<Node>,
    by_address: BTreeMap<SocketAddr, usize>,
    /// Scheduled events, by time and sequence number.
    queue: BTreeMap<(Instant, u64), Event>,
    event_count: u64,
    rng: fastrand::Rng,
    hash: u64,
    observations: Vec<Observation>,
}

#[derive(Debug)]
struct Node {
    local: LocalNode,
    swim: Option<Swim>,
    start_count: u64,
    side: u8,
    is_paused: bool,
    backlog: Vec<Event>,
    timer_at: Option<Instant>,
}

#[derive(Debug)]
enum Event {
    Timer { node: usize },
    Datagram { from: usize, to: usize, source: SocketAddr, bytes: Vec<u8> },
    Exchange { from: usize, to: usize, bytes: Vec<u8> },
}

impl Simulation {
    /// Creates a network with no nodes.
    pub fn new(options: Options) -> Self {
        assert!(options.delay_min <= options.delay_max);
        assert!(options.loss_percent <= 100);
        Self {
            options,
            now: Instant::ZERO + Duration::from_secs(1),
            nodes: Vec::new(),
            by_address: BTreeMap::new(),
            queue: BTreeMap::new(),
            event_count: 0,
            rng: fastrand::Rng::with_seed(xxh3_64_with_seed(b"network", options.seed)),
            hash: options.seed,
            observations: Vec::new(),
        }
    }

    /// Starts `count` nodes that join through the first one, and runs until they converge.
    ///
    /// # Panics
    ///
    /// Panics if they do not converge within two minutes.
    pub fn cluster(options: Options, count: usize) -> Self {
        let mut simulation = Self::new(options);
        for _ in 0..count {
            let node = simulation.add_node();
            simulation.input(node, Input::Join(&[Self::address(0)]));
        }
        let converged = simulation.run_until(Duration::from_secs(120), Self::has_converged);
        assert!(converged.is_some(), "{count} nodes did not converge");
        simulation
    }

    /// Returns the address of the node at `index`.
    pub fn address(index: usize) -> SocketAddr {
        let host = u32::try_from(index).expect("the node index fits u32") + 1;
        SocketAddr::new(Ipv4Addr::from(0x0a00_0000 + host).into(), 7_000)
    }

    /// Starts a new node that knows no other nodes. Returns its index.
    pub fn add_node(&mut self) -> usize {
        self.add_node_with_id(MemberId(self.nodes.len() as u64 + 1))
    }

    /// Starts a new node with the given ID, which may duplicate another node's.
    pub fn add_node_with_id(&mut self, id: MemberId) -> usize {
        let node = self.nodes.len();
        let local = LocalNode { id, address: Self::address(node), started_ms: 0, cluster: 1 };
        self.nodes.push(Node {
            local,
            swim: None,
            start_count: 0,
            side: 0,
            is_paused: false,
            backlog: Vec::new(),
            timer_at: None,
        });
        self.start(node, local.address);
        node
    }

    /// Kills a node without notifying its peers.
    pub fn kill(&mut self, node: usize) {
        let node = &mut self.nodes[node];
        assert!(node.swim.is_some(), "the node is not running");
        node.swim = None;
        node.is_paused = false;
        node.backlog.clear();
        self.by_address.remove(&node.local.address);
    }

    /// Restarts a killed node at an unused address, with no knowledge of other nodes.
    pub fn start(&mut self, node: usize, address: SocketAddr) {
        let millis = u64::try_from(self.now.saturating_since(Instant::ZERO).as_millis());
        self.start_at_wall(node, address, WALL_START + millis.expect("the time fits u64"));
    }

    /// Like [`Simulation::start`], but with the given wall clock time.
    pub fn start_at_wall(&mut self, node: usize, address: SocketAddr, wall_ms: u64) {
        let host = &mut self.nodes[node];
        assert!(host.swim.is_none(), "the node is already running");
        let previous = self.by_address.insert(address, node);
        assert_eq!(previous, None, "the address is in use");
        host.local = LocalNode { address, started_ms: wall_ms, ..host.local };
        host.start_count += 1;
        let name = [node as u64, host.start_count].map(u64::to_le_bytes).concat();
        let seed = xxh3_64_with_seed(&name, self.options.seed);
        host.swim = Some(Swim::new(self.options.config, host.local, seed, self.now));
        host.timer_at = None;
        self.drain_outputs(node);
    }

    /// Pauses a node like a suspended machine. Its socket keeps buffering datagrams until it is
    /// full.
    pub fn pause(&mut self, node: usize) {
        self.nodes[node].is_paused = true;
    }

    /// Resumes a paused node.
    pub fn resume(&mut self, node: usize) {
        assert!(self.nodes[node].is_paused);
        self.nodes[node].is_paused = false;
        self.fire_timer(node);
        for event in std::mem::take(&mut self.nodes[node].backlog) {
            self.deliver(event);
        }
    }

    /// Puts a node on one side of a partition. Nodes can only reach nodes on the same side.
    pub fn set_side(&mut self, node: usize, side: u8) {
        self.nodes[node].side = side;
    }

    /// Heals the partition.
    pub fn heal(&mut self) {
        for node in &mut self.nodes {
            node.side = 0;
        }
    }

    /// Sets the percentage of datagrams that are lost.
    pub fn set_loss(&mut self, percent: u32) {
        assert!(percent <= 100);
        self.options.loss_percent = percent;
    }

    /// Passes an event to a running node.
    pub fn input(&mut self, node: usize, input: Input<'_>) {
        let swim = self.nodes[node].swim.as_mut().expect("the node is running");
        swim.handle(self.now, input);
        self.drain_outputs(node);
    }

    /// Runs the simulation for `time`.
    pub fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.queue.keys().next().is_some_and(|(at, _)| *at <= end) {
            self.step();
        }
        self.now = end;
    }

    /// Runs until a condition holds, checking it every 10 ms. Returns the elapsed time, or `None`
    /// if the condition did not hold within `time_max`.
    pub fn run_until(
        &mut self,
        time_max: Duration,
        condition: impl Fn(&Self) -> bool,
    ) -> Option<Duration> {
        let start = self.now;
        loop {
            let elapsed = self.now.saturating_since(start);
            if condition(self) {
                return Some(elapsed);
            }
            if elapsed >= time_max {
                return None;
            }
            self.run_for(Duration::from_millis(10));
        }
    }

    fn step(&mut self) {
        let Some(((at, _), event)) = self.queue.pop_first() else { return };
        assert!(at >= self.now);
        self.now = at;
        let node = match &event {
            Event::Timer { node } => {
                let host = &mut self.nodes[*node];
                if host.timer_at == Some(at) {
                    host.timer_at = None;
                    self.fire_timer(*node);
                }
                return;
            }
            Event::Datagram { to, .. } | Event::Exchange { to, .. } => &mut self.nodes[*to],
        };
        if !node.is_paused {
            self.deliver(event);
        } else if node.backlog.len() < BACKLOG_MAX {
            node.backlog.push(event);
        }
    }

    fn fire_timer(&mut self, node: usize) {
        let host = &mut self.nodes[node];
        if host.is_paused {
            return;
        }
        let Some(swim) = &mut host.swim else { return };
        if swim.poll_timeout().is_some_and(|at| at <= self.now) {
            self.record(&[0, node as u64]);
            let swim = self.nodes[node].swim.as_mut().expect("the node is running");
            swim.handle(self.now, Input::Timeout);
        }
        self.drain_outputs(node);
    }

    fn deliver(&mut self, event: Event) {
        let (from, to, input) = match &event {
            Event::Timer { .. } => unreachable!("timers fire elsewhere"),
            Event::Datagram { from, to, source, bytes } => {
                let sender = Sender::Verified(self.nodes[*from].local.id);
                (*from, *to, Input::Datagram { from: *source, sender, bytes })
            }
            Event::Exchange { from, to, bytes } => {
                let sender = Sender::Verified(self.nodes[*from].local.id);
                (*from, *to, Input::Exchange { sender, bytes })
            }
        };
        if self.nodes[from].side != self.nodes[to].side {
            return;
        }
        let Some(swim) = &mut self.nodes[to].swim else { return };
        swim.handle(self.now, input);
        self.drain_outputs(to);
    }

    /// Executes a machine's outputs, and sets its timer.
    fn drain_outputs(&mut self, node: usize) {
        while let Some(output) = self.nodes[node].swim.as_mut().and_then(Swim::poll_output) {
            match output {
                SwimOutput::Datagram { to, bytes } => {
                    self.record(&[1, node as u64, xxh3_64_with_seed(&bytes, 0)]);
                    assert!(bytes.len() <= self.options.config.datagram_bytes_max);
                    let is_lost = self.rng.u32(0..100) < self.options.loss_percent;
                    let Some(&index) = self.by_address.get(&to).filter(|_| !is_lost) else {
                        continue;
                    };
                    let source = self.nodes[node].local.address;
                    self.send(Event::Datagram { from: node, to: index, source, bytes });
                }
                SwimOutput::Exchange { to, bytes } => {
                    self.record(&[2, node as u64, xxh3_64_with_seed(&bytes, 0)]);
                    let Some(&to) = self.by_address.get(&to) else { continue };
                    self.send(Event::Exchange { from: node, to, bytes });
                }
                output => {
                    self.record(&[3, node as u64]);
                    self.observations.push(Observation { at: self.now, node, output });
                }
            }
        }
        let host = &mut self.nodes[node];
        let timeout = host.swim.as_ref().and_then(Swim::poll_timeout);
        if let Some(at) = timeout.map(|at| at.max(self.now))
            && host.timer_at.is_none_or(|armed_at| at < armed_at)
        {
            host.timer_at = Some(at);
            self.push(at, Event::Timer { node });
        }
    }

    fn send(&mut self, event: Event) {
        let spread = self.options.delay_max - self.options.delay_min;
        let delay = self.options.delay_min + spread * self.rng.u32(0..1_000) / 1_000;
        self.push(self.now + delay, event);
    }

    fn push(&mut self, at: Instant, event: Event) {
        self.event_count += 1;
        self.queue.insert((at, self.event_count), event);
    }

    fn record(&mut self, numbers: &[u64]) {
        let mut bytes = [0; 32];
        bytes[..8].copy_from_slice(&self.now.as_nanos().to_le_bytes());
        assert!(numbers.len() <= 3);
        for (index, number) in numbers.iter().enumerate() {
            bytes[8 * (index + 1)..8 * (index + 2)].copy_from_slice(&number.to_le_bytes());
        }
        self.hash = xxh3_64_with_seed(&bytes, self.hash);
    }

    /// Returns a hash of all events so far.
    pub const fn hash(&self) -> u64 {
        self.hash
    }

    /// Returns the simulated time.
    pub const fn now(&self) -> Instant {
        self.now
    }

    /// Returns the state machine of a running node.
    pub fn swim(&self, node: usize) -> Option<&Swim> {
        self.nodes[node].swim.as_ref()
    }

    /// Returns the identity of a node in its latest run.
    pub fn local(&self, node: usize) -> LocalNode {
        self.nodes[node].local
    }

    /// Returns the outputs recorded since the last call.
    pub fn take_observations(&mut self) -> Vec<Observation> {
        std::mem::take(&mut self.observations)
    }

    /// Returns the state of `other` as seen by a running node.
    pub fn state_seen_by(&self, node: usize, other: usize) -> Option<State> {
        let id = self.nodes[other].local.id;
        self.swim(node)?.member(id).map(|it| it.state)
    }

    /// Returns the indices of the running nodes.
    pub fn running(&self) -> impl Iterator<Item = usize> {
        self.nodes.iter().enumerate().filter(|(_, it)| it.swim.is_some()).map(|(index, _)| index)
    }

    /// Returns `true` if every running node considers exactly the running nodes alive, each with
    /// its current run and address.
    pub fn has_converged(&self) -> bool {
        let local_entry = |node: &Node| node.swim.as_ref()?.member(node.local.id).copied();
        let expected: Vec<_> = self.nodes.iter().filter_map(local_entry).collect();
        self.nodes.iter().filter_map(|it| it.swim.as_ref()).all(|swim| {
            let is_live = |it: &&SwimMember| it.state.is_live();
            swim.members().filter(is_live).count() == expected.len()
                && expected.iter().all(|it| swim.member(it.id) == Some(it))
        })
    }

    /// Returns the sum of one counter over the running nodes.
    pub fn total(&self, counter: impl Fn(&Stats) -> u64) -> u64 {
        self.nodes.iter().filter_map(|it| it.swim.as_ref()).map(|it| counter(it.stats())).sum()
    }
}
