//! Simulated clients. Each client uses one node and runs one operation at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::quorum::Level;
use gridkv_cluster::{Instant, Token, WallTime};

use crate::options::Options;
use crate::workloads::history::{KeyClass, OpKind, OpOutcome, Operation, Value};
use crate::world::driver::Call;
use crate::world::event::Event;
use crate::world::stream::stream;
use crate::world::{WALL_START, World};

/// Maximum number of operations in one run, across all clients. The checkers cannot handle more.
const OPERATION_COUNT_MAX: usize = 6_000;
/// Number of reads issued around the expiry time of a value.
const EXPIRY_READ_COUNT: usize = 4;

struct Client {
    node: usize,
    is_busy: bool,
    /// The last value that the client observed for each key.
    last_seen: BTreeMap<usize, Value>,
}

pub(crate) struct Clients {
    rng: Rng,
    list: Vec<Client>,
    pub(crate) classes: Vec<KeyClass>,
    think_max: Duration,
    value_bytes_max: usize,
    has_expiry: bool,
    is_targeted: bool,
    write_percent: u8,
    weak_percent: u8,
    next_value: u64,
    pub(crate) is_enabled: bool,
}

pub(crate) fn key_name(number: usize) -> Vec<u8> {
    format!("key-{number}").into_bytes()
}

/// Returns the index of a key, or `None` if the bytes are not a client key.
pub(crate) fn key_index(key: &[u8]) -> Option<usize> {
    std::str::from_utf8(key.strip_prefix(b"key-")?).ok()?.parse().ok()
}

pub(crate) fn token_of_key(number: usize) -> Token {
    crate::token_of(&key_name(number))
}

impl Clients {
    pub(crate) fn new(options: &Options) -> Self {
        let mut rng = stream(options.seed, "clients");
        let mixed_tenths = if options.is_targeted { 2 } else { 4 };
        let class = |rng: &mut Rng| match rng.u8(..10) {
            number if number < mixed_tenths => KeyClass::Mixed,
            ..8 => KeyClass::Register,
            _ => KeyClass::Counter,
        };
        let classes = (0..options.key_count).map(|_| class(&mut rng)).collect();
        let client = |rng: &mut Rng| Client {
            node: rng.usize(..options.node_count),
            is_busy: false,
            last_seen: BTreeMap::new(),
        };
        let list = (0..options.client_count).map(|_| client(&mut rng)).collect();
        Self {
            rng,
            list,
            classes,
            think_max: options.think_time_max,
            value_bytes_max: options.value_bytes_max,
            has_expiry: options.has_expiry,
            is_targeted: options.is_targeted,
            write_percent: options.write_percent,
            weak_percent: options.weak_percent,
            next_value: 1,
            is_enabled: false,
        }
    }

    pub(crate) fn think_time(&mut self) -> Duration {
        self.think_max * self.rng.u32(0..=1_000) / 1_000
    }

    /// Marks a client as idle after its operation.
    pub(crate) fn release(&mut self, client: usize) {
        if let Some(client) = self.list.get_mut(client) {
            client.is_busy = false;
        }
    }

    /// Returns a unique value that ends with a comma.
    fn unique_value(&mut self, is_padded: bool) -> Vec<u8> {
        let number = self.next_value;
        self.next_value += 1;
        let mut value = number.to_string().into_bytes();
        if is_padded {
            let bytes = self.rng.usize(..self.value_bytes_max);
            value.resize(value.len().max(bytes), b'x');
        }
        value.push(b',');
        value
    }

    /// Draws the kind of the next operation on a key of this class.
    fn draw_kind(&mut self, class: KeyClass) -> OpKind {
        let percent = self.rng.u8(..100);
        match class {
            KeyClass::Counter if percent < 70 => OpKind::Increment,
            KeyClass::Counter => OpKind::Read,
            KeyClass::Register if self.is_targeted && percent >= self.write_percent => OpKind::Read,
            KeyClass::Register if self.is_targeted => match self.rng.u8(..100) {
                0..70 => OpKind::Append,
                70..77 => OpKind::Write,
                77..82 => OpKind::Delete,
                82..90 => OpKind::SetIfAbsent,
                _ => OpKind::CompareAndSet,
            },
            KeyClass::Register => match percent {
                0..35 => OpKind::Read,
                35..50 => OpKind::Write,
                50..57 => OpKind::Delete,
                57..70 => OpKind::Append,
                70..82 => OpKind::SetIfAbsent,
                _ => OpKind::CompareAndSet,
            },
            KeyClass::Mixed => match percent {
                0..40 => OpKind::Read,
                40..80 => OpKind::Write,
                80..90 => OpKind::Delete,
                90..94 => OpKind::Append,
                94..97 => OpKind::SetIfAbsent,
                _ => OpKind::CompareAndSet,
            },
        }
    }

    /// Draws the consistency level of an operation.
    fn draw_level(&mut self, class: KeyClass, kind: OpKind, replica_count: u8) -> Level {
        let is_weak = class == KeyClass::Mixed
            || (kind == OpKind::Read && self.rng.u8(..100) < self.weak_percent);
        if !is_weak || kind.is_read_modify_write() {
            return Level::Linearizable;
        }
        match self.rng.u8(..20) {
            0..3 => Level::One,
            3..12 => Level::Quorum,
            12..15 => Level::All,
            15..17 => Level::Count(self.rng.u8(1..=replica_count)),
            _ => Level::Linearizable,
        }
    }

    /// Draws a client's next operation. Keys with low indices are chosen more often.
    fn draw_operation(&mut self, client: usize, options: &Options, wall: WallTime) -> Operation {
        let count = self.classes.len();
        let key = self.rng.usize(..count).min(self.rng.usize(..count));
        let class = self.classes[key];
        let kind = self.draw_kind(class);
        let level = self.draw_level(class, kind, options.replica_count);
        let expires = class != KeyClass::Counter && self.has_expiry && self.rng.u8(..3) == 0;
        let seen = &self.list[client].last_seen;
        let expected = seen.get(&key).cloned().unwrap_or_default();
        let value = match kind {
            OpKind::Write | OpKind::SetIfAbsent | OpKind::CompareAndSet => self.unique_value(true),
            OpKind::Append => self.unique_value(false),
            OpKind::Read | OpKind::Delete | OpKind::Increment | OpKind::Flush => Vec::new(),
        };
        let sets_value =
            matches!(kind, OpKind::Write | OpKind::SetIfAbsent | OpKind::CompareAndSet);
        let lifetime_max_ms = if self.rng.bool() { 1_000 } else { 8_000 };
        let expires_at = (expires && sets_value)
            .then(|| wall + Duration::from_millis(self.rng.u64(100..lifetime_max_ms)));
        // A delete is a read-modify-write at every consistency level.
        let quorum_level = if kind == OpKind::Delete { Level::Linearizable } else { level };
        Operation {
            client,
            node: self.list[client].node,
            key,
            kind,
            level,
            quorum: options.quorum_size(quorum_level),
            value,
            expected,
            expires_at,
            invoked_at: Instant::ZERO,
            completed_at: None,
            old_value: None,
            outcome: OpOutcome::Pending,
        }
    }
}

impl World {
    fn accepts_operations(&self) -> bool {
        self.clients.is_enabled && self.history.operations.len() < OPERATION_COUNT_MAX
    }

    /// Starts all clients and the background scan.
    pub(crate) fn start_clients(&mut self) {
        self.clients.is_enabled = true;
        self.schedule(Duration::ZERO, Event::Scan);
        self.schedule(Duration::ZERO, Event::Bank);
        for client in 0..self.options.client_count {
            let pause = self.clients.think_time();
            self.schedule(pause, Event::Client(client));
        }
    }

    /// Starts a client's next operation, possibly after moving the client to another node.
    pub(crate) fn on_client(&mut self, client: usize) {
        // The final checks do not belong to any client.
        let is_idle = self.clients.list.get(client).is_some_and(|it| !it.is_busy);
        if !self.accepts_operations() || !is_idle {
            return;
        }
        let node = self.clients.list[client].node;
        let switch_percent = if self.nodes[node].is_available() { 1 } else { 30 };
        if self.clients.rng.u8(..100) < switch_percent {
            self.clients.list[client].node = self.clients.rng.usize(..self.options.node_count);
        }
        let node = self.clients.list[client].node;
        if !self.nodes[node].is_available() {
            let pause = self.clients.think_time() + Duration::from_millis(20);
            return self.schedule(pause, Event::Client(client));
        }
        let wall = self.node_now(node).wall;
        let operation = self.clients.draw_operation(client, &self.options, wall);
        self.clients.list[client].is_busy = true;
        let (key, kind, level) = (operation.key, operation.kind, operation.level);
        self.start_operation(operation);
        let is_weak_write = kind == OpKind::Write && level != Level::Linearizable;
        if is_weak_write && self.options.faults.power_cut.is_some() {
            // Replicas may receive the two writes in either order.
            self.write_concurrently(key, level);
        }
    }

    /// Writes a key through a random node, concurrently with the clients.
    pub(crate) fn write_concurrently(&mut self, key: usize, level: Level) {
        let node = self.clients.rng.usize(..self.options.node_count);
        if self.nodes[node].is_available() {
            let write = self.probe_operation(node, key, OpKind::Write, level);
            let value = self.clients.unique_value(true);
            self.start_operation(Operation { value, ..write });
        }
    }

    /// Writes keys that no other client uses, at level `One`, so that no other node can repair this
    /// node if it misses them.
    pub(crate) fn write_late(&mut self, node: usize) {
        // The first three extra keys are written while the cluster is healthy.
        for key in self.options.key_count + 3..self.options.key_count + 6 {
            if self.nodes[node].process.is_some() {
                let write = self.probe_operation(node, key, OpKind::Write, Level::One);
                let value = self.clients.unique_value(true);
                self.start_operation(Operation { value, ..write });
            }
        }
    }

    /// Starts an operation at its node, which must be running.
    pub(crate) fn start_operation(&mut self, mut operation: Operation) -> usize {
        let node = operation.node;
        operation.invoked_at = self.now;
        let now = self.node_now(node);
        let key = key_name(operation.key);
        let index = self.history.operations.len();
        let (tag, level) = (index as u64, operation.level);
        let call = match operation.kind {
            OpKind::Read => Some(Call::Get),
            OpKind::Write => {
                Some(Call::Set { value: operation.value.clone(), expires_at: operation.expires_at })
            }
            OpKind::Delete => Some(Call::Delete),
            _ => None,
        };
        let is_started = if let Some(call) = call {
            self.process_mut(node).call(now, tag, key, call, level);
            true
        } else {
            let args = self.command_args(index, &operation);
            let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
            let core = self.clients.rng.usize(..self.options.layouts[node].cores);
            self.process_mut(node).request(core, tag, &args, level)
        };
        self.trace.record(self.now, [11, node as u64, tag]);
        self.trace.log(self.now, || {
            let Operation { client, key, kind, level, .. } = &operation;
            let value = String::from_utf8_lossy(&operation.value);
            format!("n{node} begins {tag}: client {client} key-{key} {kind:?} {level:?} {value}")
        });
        if is_started {
            self.history.pending.insert(index);
            self.history.operations.push(operation);
            self.run_iteration(node);
        } else {
            operation.completed_at = Some(self.now);
            operation.outcome = OpOutcome::NotApplied;
            self.history.operations.push(operation);
            self.on_completed(index);
        }
        index
    }

    /// Schedules several reads around the expiry time of a value that was just written. Node clocks
    /// differ, but once one client has seen the key as expired, no other client may see the value.
    fn schedule_expiry_reads(&mut self, index: usize) {
        let operation = &self.history.operations[index];
        let key = operation.key;
        let is_acknowledged = matches!(operation.outcome, OpOutcome::Acknowledged(_));
        let Some(expires_at) = operation.expires_at.filter(|_| is_acknowledged) else { return };
        if !self.clients.classes.get(key).is_some_and(|it| it.uses_consensus()) {
            return;
        }
        let after_start = Duration::from_millis(expires_at.as_millis().saturating_sub(WALL_START));
        // Clocks differ from true time by up to a third of the maximum drift.
        let spread = self.options.drift_max / 3;
        let first = Instant::ZERO + after_start.saturating_sub(spread);
        for _ in 0..EXPIRY_READ_COUNT {
            let delay = spread * 2 * self.clients.rng.u32(0..=1_000) / 1_000;
            self.schedule_at(first + delay, Event::ReadAtExpiry(key));
        }
    }

    pub(crate) fn read_at_expiry(&mut self, key: usize) {
        let node = self.clients.rng.usize(..self.options.node_count);
        self.read_concurrently(node, key);
    }

    /// Reads a key on every node that considers itself the key's first replica, right after a
    /// client has changed or read it. A regular client of a partitioned node would block in its
    /// first request and never observe a stale value.
    pub(crate) fn read_at_lease_holders(&mut self, key: usize) {
        let token = token_of_key(key);
        for node in 0..self.nodes.len() {
            let host = &self.nodes[node];
            let placement = host.process.as_ref().and_then(|process| process.placement());
            if placement.is_some_and(|it| it.replicas(token).first() == host.node_id.as_ref()) {
                self.read_concurrently(node, key);
            }
        }
    }

    /// Reads a key at `linearizable`, concurrently with the clients.
    fn read_concurrently(&mut self, node: usize, key: usize) {
        if self.accepts_operations() && self.nodes[node].is_available() {
            let read = self.probe_operation(node, key, OpKind::Read, Level::Linearizable);
            self.start_operation(read);
        }
    }

    /// Handles the completion of an operation.
    pub(crate) fn on_completed(&mut self, index: usize) {
        if self.retry(index) {
            return;
        }
        self.schedule_expiry_reads(index);
        let operation = &self.history.operations[index];
        let (client, key, kind) = (operation.client, operation.key, operation.kind);
        let outcome = match &operation.outcome {
            OpOutcome::Found(_) => "found",
            OpOutcome::Acknowledged(_) => "acknowledged",
            OpOutcome::NotApplied => "not applied",
            OpOutcome::Unknown | OpOutcome::Pending => "unknown",
        };
        let level = match operation.level {
            Level::Count(_) => "Count".to_owned(),
            level => format!("{level:?}"),
        };
        self.report.count(&format!("operations: {kind:?} at {level} {outcome}"));
        let seen = match &operation.outcome {
            OpOutcome::Found(found) => Some(found.as_ref().and_then(|(_, value)| value.clone())),
            OpOutcome::Acknowledged(_) => {
                let before = operation.old_value.as_ref().and_then(|it| it.exactly().cloned());
                before.map(|before| operation.apply(&before).unwrap_or(before))
            }
            _ => None,
        };
        let has_succeeded =
            matches!(operation.outcome, OpOutcome::Found(_) | OpOutcome::Acknowledged(_));
        if client >= self.clients.list.len() {
            return;
        }
        if self.options.has_read_leases && has_succeeded {
            self.schedule(Duration::from_micros(1), Event::ReadAtLeaseHolders(key));
        }
        if let Some(seen) = seen {
            self.clients.list[client].last_seen.insert(key, seen);
        }
        self.clients.release(client);
        let is_refused = self.history.operations[index].outcome == OpOutcome::NotApplied;
        let backoff = Duration::from_millis(if is_refused { 100 } else { 0 });
        let pause = self.clients.think_time() + backoff;
        self.schedule(pause, Event::Client(client));
    }
}
