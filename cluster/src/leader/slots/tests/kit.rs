//! Three replicas of one slot, whose messages a test delivers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;

use super::replica::{Client, Op, Replica, TOKEN};
use crate::leader::slots::*;
use crate::leader::{Head, SlotMessage};
use crate::model::archive::List;
use crate::quorum::{Config, Coordinator, QuorumConfig, ReplicaState};
use crate::topology::Topology;
use crate::topology::placement::Placement;
use crate::topology::tests::topology;
use crate::{HybridClock, Instant, Timestamp, Token, WallTime};

pub(super) const SLOT: Slot = Token::MIN.slot();
/// Looks like the key of a page.
pub(super) const KEY: &[u8] = crate::model::token::hidden::PREFIX;

pub(super) struct Member {
    pub(super) id: NodeId,
    pub(super) host: Replica,
    pub(super) slots: Slots<Client>,
    pub(super) replica_state: ReplicaState,
    coordinator: Coordinator,
}

/// A message between two members, which are numbered in the order of their preference as leaders.
pub(super) struct Sent {
    pub(super) from: usize,
    pub(super) to: usize,
    pub(super) instance: Instance,
    pub(super) id: u64,
    pub(super) bytes: Vec<u8>,
}

impl Sent {
    pub(super) fn message(&self) -> Message<'_> {
        Message::unpack(&mut &self.bytes[..]).unwrap()
    }
}

pub(super) struct Trio {
    pub(super) members: Vec<Member>,
    pub(super) now: Now,
    pub(super) config: Config,
    pub(super) epoch: u64,
    shared_load_min: usize,
    /// The messages that were delivered or lost.
    pub(super) log: Vec<Sent>,
    in_flight: VecDeque<Sent>,
}

impl Trio {
    pub(super) fn new() -> Self {
        Self::with_topology(topology(3, 3))
    }

    pub(super) fn with_topology(topology: Topology) -> Self {
        Self::with(topology, usize::MAX)
    }

    /// Returns a trio whose commands use shared batches whenever they can.
    pub(super) fn sharing() -> Self {
        Self::with(topology(3, 3), 0)
    }

    fn with(topology: Topology, shared_load_min: usize) -> Self {
        let config = Config {
            request_timeout: Duration::from_secs(1),
            quorums: QuorumConfig { write: None, read: None },
            drift_max: Duration::from_millis(500),
            quorum_timeout: Duration::ZERO,
            has_read_leases: false,
            op_count_max: 100,
            op_bytes_max: 10_000,
            reply_bytes_max: crate::quorum::REPLY_BYTES_MAX,
        };
        let now =
            Now::new(Instant::ZERO + Duration::from_secs(1), WallTime::from_millis(1_000_000));
        let placement = Arc::new(Placement::new(&topology));
        let (topology, replicas) = (Arc::new(topology), placement.replica_set(SLOT.first()));
        let member = |&id: &NodeId| {
            let clock = HybridClock::new(id, Timestamp::ZERO, config.drift_max);
            let mut coordinator = Coordinator::new(config, clock, 0);
            coordinator
                .on_view(now, View::new(Arc::clone(&topology), Arc::clone(&placement), Some(id)));
            let round = coordinator.new_round(now, replicas, &[]);
            for &peer in replicas.nodes().iter().filter(|it| **it != id) {
                coordinator.on_peer_clock(now, peer, now.wall);
                coordinator.sample_response(now, peer, round.id);
            }
            let (host, mut slots) =
                (Replica::default(), Slots::new(id.0.into(), shared_load_min, 1));
            slots.on_view(now, coordinator.view().unwrap());
            Member { id, host, slots, replica_state: ReplicaState::Serving, coordinator }
        };
        let members = replicas.current().iter().map(member).collect();
        Self {
            members,
            now,
            config,
            epoch: replicas.epoch(),
            shared_load_min,
            log: Vec::new(),
            in_flight: VecDeque::new(),
        }
    }

    /// Returns a trio in which member 0 leads, and has committed the value `x` everywhere.
    pub(super) fn led() -> Self {
        let mut trio = Self::new();
        trio.submit(0, Op::Append).deliver(|_| true);
        assert_eq!(trio.results(0), [Ok("x".into())]);
        trio.log.clear();
        trio
    }

    pub(super) fn submit(&mut self, at: usize, op: Op) -> &mut Self {
        self.submit_all(at, &[(SLOT, op)])
    }

    pub(super) fn submit_all(&mut self, at: usize, ops: &[(Slot, Op)]) -> &mut Self {
        let Member { slots, coordinator, .. } = &mut self.members[at];
        for &(slot, op) in ops {
            let mut client = Client::new(op, self.now.at);
            client.slot = slot;
            slots.submit(self.now, coordinator, &self.config, client);
        }
        self.drain(at);
        self
    }

    pub(super) fn handle(&mut self, at: usize, event: Event<'_>) -> bool {
        self.handle_in(at, SLOT.into(), event)
    }

    fn handle_in(&mut self, at: usize, instance: Instance, event: Event<'_>) -> bool {
        let Member { host, slots, replica_state, coordinator, .. } = &mut self.members[at];
        while coordinator.poll_output().is_some() {}
        let node = Node {
            coordinator,
            config: &self.config,
            replica_state: *replica_state,
            frozen: crate::topology::FlushScope::NONE,
            is_draining: false,
            started_at: None,
            resumed_at: Instant::ZERO,
        };
        let needs_loaded = slots.handle(self.now, node, host, instance, event);
        slots.end_events();
        needs_loaded
    }

    /// Lets a member do all that is due, and collects its messages.
    fn drain(&mut self, from: usize) {
        let ids: BTreeMap<_, _> =
            self.members.iter().enumerate().map(|(at, it)| (it.id, at)).collect();
        let mut due = Vec::new();
        let Member { slots, coordinator, .. } = &mut self.members[from];
        slots.start_iteration(self.now, coordinator);
        while let Some(event) = self.members[from].slots.poll_due(self.now.at, true, &mut due) {
            due.iter().for_each(|it| _ = self.handle_in(from, *it, event));
        }
        let Member { host, slots, .. } = &mut self.members[from];
        slots.outbox.release(|_| (!host.is_disk_stalled).then_some(true));
        while let Some((address, envelope)) = slots.outbox.pop() {
            let to = match address {
                Address::Peer(node, ..) => ids[&node],
                Address::Link(link) => link as usize,
                Address::Local | Address::AntiEntropy => from,
            };
            for SlotMessage { instance, id, message } in List::read(&envelope).unwrap().iter() {
                let mut bytes = Vec::new();
                message.pack(&mut bytes);
                self.in_flight.push_back(Sent { from, to, instance, id, bytes });
            }
        }
    }

    fn receive(
        &mut self,
        from: usize,
        to: usize,
        (instance, id): (Instance, u64),
        message: &Message<'_>,
    ) {
        let reply_to = if from == to { Address::Local } else { Address::Link(from as u32) };
        self.handle_in(
            to,
            instance,
            Event::Message(Sender { node: self.members[from].id, reply_to }, id, message),
        );
        self.drain(to);
    }

    /// Delivers messages until none is left. Those between members are lost unless `arrives` holds.
    pub(super) fn deliver(&mut self, arrives: impl Fn(&Sent) -> bool) {
        (0..3).for_each(|at| self.drain(at));
        let earlier_count = self.log.len();
        while let Some(sent) = self.in_flight.pop_front() {
            assert!(self.log.len() < earlier_count + 100_000, "the messages never end");
            if sent.from == sent.to || arrives(&sent) {
                self.receive(sent.from, sent.to, (sent.instance, sent.id), &sent.message());
            }
            self.log.push(sent);
        }
    }

    /// Lets time pass in steps of 10 ms. A slow command makes one step in each.
    pub(super) fn wait(&mut self, millis: u64, arrives: impl Fn(&Sent) -> bool) {
        for _ in 0..millis / 10 {
            let step = Duration::from_millis(10);
            self.now = Now::new(self.now.at + step, self.now.wall + step);
            for at in 0..3 {
                let host = &mut self.members[at].host;
                if std::mem::take(&mut host.is_waiting) {
                    host.steps_left = host.steps_left.saturating_sub(1);
                    self.handle(at, Event::Ready { has_failed: false });
                }
            }
            self.deliver(&arrives);
        }
    }

    /// Lets 10 ms pass, in which most links deliver the messages that were sent before.
    pub(super) fn step_with_delays(&mut self, rng: &mut Rng) {
        let step = Duration::from_millis(10);
        self.now = Now::new(self.now.at + step, self.now.wall + step);
        (0..3).for_each(|at| self.drain(at));
        let is_open = [(); 3].map(|()| [(); 3].map(|()| rng.u8(..4) > 0));
        let (due, delayed) = self.in_flight.drain(..).partition(|it| is_open[it.from][it.to]);
        self.in_flight = delayed;
        for sent in due {
            self.receive(sent.from, sent.to, (sent.instance, sent.id), &sent.message());
            self.log.push(sent);
        }
    }

    /// Sends a message on behalf of a member, and returns the response, if there is one yet.
    pub(super) fn ask(&mut self, from: usize, to: usize, message: &Message<'_>) -> Option<Sent> {
        self.receive(from, to, (SLOT.into(), 7), message);
        let at = self.in_flight.iter().position(|it| it.to == from && it.id == 7)?;
        self.in_flight.remove(at)
    }

    /// Delivers a message that was lost.
    pub(super) fn resend(&mut self, sent: &Sent) {
        self.receive(sent.from, sent.to, (sent.instance, sent.id), &sent.message());
    }

    /// Responds to a message on behalf of its receiver.
    pub(super) fn respond(&mut self, sent: &Sent, response: &Message<'_>) {
        self.receive(sent.to, sent.from, (sent.instance, sent.id), response);
    }

    /// Lets a member have a backlog, and get late replies from both peers (F7).
    pub(super) fn overload(&mut self, at: usize) {
        let Member { id, coordinator, .. } = &mut self.members[at];
        let view = coordinator.view().unwrap().clone();
        let replicas = view.placement.replica_set(SLOT.first());
        coordinator.set_timeouts(Duration::from_secs(1), Duration::from_secs(20));
        for delay in [3, 300].map(Duration::from_millis) {
            let round = coordinator.new_round(self.now, replicas, &[]);
            self.now = Now::new(self.now.at + delay, self.now.wall + delay);
            for peer in replicas.nodes().iter().filter(|it| *it != id) {
                coordinator.sample_response(self.now, *peer, round.id);
            }
        }
        assert!(coordinator.check_overload(self.now.at, true));
    }

    /// Replaces the slots of a member with those in its log. Returns false if the head is incomplete.
    pub(super) fn restart(&mut self, at: usize) -> bool {
        let Member { host, slots, coordinator, .. } = &mut self.members[at];
        let parts: Vec<_> = host.log.range(1..).map(|(number, it)| (*number, it.clone())).collect();
        (*slots, host.is_waiting) =
            (Slots::new(self.now.at.as_nanos() + at as u64, self.shared_load_min, 1), false);
        let is_valid =
            slots.load_head(SLOT.into(), host.log.get(&0).map(Vec::as_slice), &parts, |_| TOKEN);
        for (instance, head) in &host.other_heads {
            assert!(slots.load_head(*instance, Some(head), &[], |_| TOKEN));
        }
        slots.recover_shared_heads();
        slots.on_view(self.now, coordinator.view().unwrap());
        slots.watch_all_heads(self.now);
        is_valid
    }

    /// Makes a member suspect another.
    pub(super) fn suspect(&mut self, at: usize, other: usize) {
        let node = self.members[other].id;
        self.change_view(at, |view| _ = view.suspected.insert(node));
    }

    pub(super) fn change_view(&mut self, at: usize, change: impl FnOnce(&mut View)) {
        let Member { slots, coordinator, .. } = &mut self.members[at];
        let mut view = View::clone(coordinator.view().unwrap());
        change(&mut view);
        while coordinator.poll_output().is_some() {}
        slots.on_view(self.now, &view);
        coordinator.on_view(self.now, view);
    }

    /// Stores a plain write on one member.
    pub(super) fn store(&mut self, at: usize, value: &str) {
        let version = self.members[at].coordinator.clock_mut().tick(self.now.wall);
        self.members[at].host.record = Some((version, Some(value.into())));
    }

    /// Takes the results that a member's clients have received.
    pub(super) fn results(&mut self, at: usize) -> Vec<Result<String, Failure>> {
        std::mem::take(&mut self.members[at].host.results)
    }

    pub(super) fn value(&self, at: usize) -> &str {
        let value = self.members[at].host.record.as_ref().and_then(|it| it.1.as_deref());
        std::str::from_utf8(value.unwrap_or_default()).unwrap()
    }

    pub(super) fn status(&self, at: usize, token: Token) -> crate::quorum::SlotStatus {
        self.members[at].slots.status(self.members[at].coordinator.view().unwrap(), token)
    }

    pub(super) fn head(&self, at: usize) -> &Head {
        self.members[at].slots.head(SLOT).unwrap()
    }

    /// Returns the number of logged messages between members that match.
    pub(super) fn count(&self, matches: impl Fn(Message<'_>) -> bool) -> usize {
        self.log.iter().filter(|it| it.from != it.to && matches(it.message())).count()
    }
}

/// Returns a filter that loses all messages to and from a member.
pub(super) fn without(member: usize) -> impl Fn(&Sent) -> bool {
    move |sent| sent.from != member && sent.to != member
}
