//! Three replicas of one slot, whose stores are maps and whose messages a test delivers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;

use crate::anti_entropy::TokenRange;
use crate::leader::slots::*;
use crate::leader::{
    Command, CommandOutcome, CommandPacker, CommandResult, Head, HeadState, Records,
};
use crate::quorum::{Config, Coordinator, QuorumConfig, ReplicaState};
use crate::topology::Topology;
use crate::topology::placement::Placement;
use crate::topology::tests::topology;
use crate::wire::codec::Packed;
use crate::{HybridClock, Instant, Mutation, Timestamp, Token, Version, WallTime};

pub(super) const SLOT: Slot = Token::MIN.slot();
pub(super) const KEY: &[u8] = b"k";
const TOKEN: Token = Token(1);

type Outcome<T = ()> = Result<T, RecordError>;
type Entry = (Version, Option<Vec<u8>>);

/// The commands, all on [`KEY`]. `Append` adds an `x`, and each returns the new value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Op {
    Get,
    Append,
    /// Like `Append`, once [`Replica::steps_left`] is 0.
    SlowAppend,
}

pub(super) struct Client {
    op: Op,
    arrived_at: Instant,
    reply: Vec<u8>,
}

impl Request for Client {
    type Attempt = bool;

    fn arrived_at(&self) -> Instant {
        self.arrived_at
    }

    fn may_write(&self) -> bool {
        self.op != Op::Get
    }

    fn memory_bytes(&self) -> usize {
        1
    }

    fn attempt(&self) -> &bool {
        &false
    }
}

impl Attempt for bool {
    fn is_suspended(&self) -> bool {
        *self
    }

    fn has_restarted(&self) -> bool {
        false
    }

    fn pending_work(&self) -> usize {
        0
    }
}

impl Writes for Option<Entry> {
    fn is_empty(&self) -> bool {
        self.is_none()
    }

    fn contains(&self, _: Token, _: &[u8]) -> bool {
        self.is_some()
    }

    fn put(&mut self, _: Token, mutation: &Mutation<'_>) {
        *self = Some((mutation.version, mutation.value.map(<[u8]>::to_vec)));
    }

    fn mutations(&self) -> SmallVec<[(Token, Mutation<'_>); 2]> {
        self.iter()
            .map(|(version, value)| (TOKEN, Mutation::new(KEY, value.as_deref(), *version)))
            .collect()
    }

    fn is_consumer(&self) -> bool {
        false
    }
}

/// A host with one key.
#[derive(Default)]
pub(super) struct Replica {
    pub(super) record: Option<Entry>,
    /// While it is set, nothing becomes durable.
    pub(super) is_disk_stalled: bool,
    pub(super) steps_left: usize,
    pub(super) results: Vec<Result<String, Failure>>,
    /// The number of commands that have run to their end here.
    pub(super) run_count: usize,
    /// The number of times that a forwarded command was decoded.
    pub(super) decoded_count: usize,
    has_hold: bool,
    is_waiting: bool,
    current: Current,
    effects: Box<Effects<Option<Entry>>>,
}

impl Replica {
    fn run(&mut self, op: Op, step: Step, reply: &mut Vec<u8>) -> Ran {
        if matches!(&self.current, Current::Fetched(tokens) if !tokens.contains(&TOKEN)) {
            KEY.pack(&mut self.effects.missing);
            return Ran::Waiting;
        }
        if step.is_lookahead || (op == Op::SlowAppend && self.steps_left > 0) {
            return Ran::Waiting;
        }
        self.run_count += 1;
        let (version, value) =
            self.effects.writes.clone().or_else(|| self.record.clone()).unwrap_or_default();
        if version > Version::ZERO && !version.is_from_leader() {
            self.effects.witnesses.push((TOKEN, KEY.into()));
        }
        *reply = value.unwrap_or_default();
        if op == Op::Get {
            return Ran::Read;
        }
        reply.push(b'x');
        self.effects.writes = Some((step.version, Some(reply.clone())));
        Ran::Wrote
    }
}

impl Store for Replica {
    const KEY_BYTES_MAX: usize = 16;

    fn token(&self, _: &[u8]) -> Token {
        TOKEN
    }

    fn stored_record<'a>(&'a mut self, _: Token, _: &'a [u8]) -> Outcome<Option<Mutation<'a>>> {
        Ok(self.record.mutations().pop().map(|it| it.1))
    }

    fn stored_version(&mut self, _: Token, _: &[u8]) -> Outcome<Version> {
        Ok(self.record.as_ref().map_or(Version::ZERO, |it| it.0))
    }

    fn has_value(&mut self, _: Token, _: &[u8]) -> Outcome<bool> {
        Ok(matches!(self.record, Some((_, Some(_)))))
    }

    fn scan_versions(
        &mut self,
        _: TokenRange,
        _: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Option<Token> {
        self.record.iter().for_each(|it| visit(TOKEN, it.0));
        None
    }

    fn admit(&mut self, _: &[(Token, Mutation<'_>)], _: bool) -> Outcome {
        Ok(())
    }

    fn apply<'m>(
        &mut self,
        records: impl Iterator<Item = (Token, Mutation<'m>)>,
        horizon: Version,
    ) -> Outcome {
        for (token, record) in records {
            if record.version > horizon.max(self.stored_version(token, KEY)?) {
                self.record.put(token, &record);
            }
        }
        Ok(())
    }

    fn repair(&mut self, records: &[(Token, Mutation<'_>)], horizon: Version) -> Outcome {
        self.apply(records.iter().copied(), horizon)
    }

    fn put_head(&mut self, _: Option<&HeadState<'_>>) -> Outcome {
        Ok(())
    }

    fn has_log(&self) -> bool {
        true
    }

    fn hold_for_key(&mut self, _: Token, _: &[u8]) {
        self.has_hold = true;
    }

    fn hold_for_log(&mut self) {
        self.has_hold = true;
    }

    fn take_hold(&mut self) -> Option<SyncPoint> {
        std::mem::take(&mut self.has_hold).then_some(SyncPoint { shard: 0, position: 0 })
    }

    fn start_waits(&mut self) -> usize {
        self.is_waiting = true;
        1
    }

    fn discard_waits(&mut self) {}

    fn is_read_batch_full(&mut self) -> bool {
        false
    }

    fn lack_of_space(&mut self) -> Option<Reason> {
        None
    }

    fn is_corrupt(&mut self) -> bool {
        false
    }
}

impl Host for Replica {
    type Request = Client;
    type Writes = Option<Entry>;

    fn batch_work(_: usize, bytes: usize) -> usize {
        bytes
    }

    fn is_budget_spent(&self) -> bool {
        false
    }

    fn begin_batch(&mut self, current: Current) {
        self.current = current;
    }

    fn run_local(&mut self, client: &mut Client, step: Step) -> Ran {
        self.run(client.op, step, &mut client.reply)
    }

    fn resume(&mut self, _: &mut bool, _: Step) -> bool {
        self.steps_left > 0
    }

    fn run_remote<'a, 'r>(
        &mut self,
        (command, commands): (Command<'a>, &'a [u8]),
        is_suspended: &mut bool,
        step: Step,
        reply: &'r mut Vec<u8>,
    ) -> (Ran, CommandResult<'r>) {
        let Command::Client { args, .. } = command else { panic!("no closure is forwarded") };
        let number = args.iter().next().unwrap().resolve(commands).unwrap()[0];
        let ran = self.run([Op::Get, Op::Append, Op::SlowAppend][usize::from(number)], step, reply);
        (*is_suspended, self.decoded_count) = (self.steps_left > 0, self.decoded_count + 1);
        (ran, CommandResult { version: step.version, outcome: CommandOutcome::Reply(reply) })
    }

    fn is_batch_full(&mut self) -> bool {
        false
    }

    fn end_batch(&mut self) -> (Current, Box<Effects<Option<Entry>>>) {
        (std::mem::take(&mut self.current), std::mem::take(&mut self.effects))
    }

    fn recycle(&mut self, _: Box<Effects<Option<Entry>>>) {}

    fn forward(&mut self, client: &mut Client, _: NodeId, out: &mut CommandPacker<'_>) -> bool {
        out.push_client(false, false, &[&[client.op as u8]]);
        true
    }

    fn complete(
        &mut self,
        client: Client,
        _: NodeId,
        result: Option<CommandResult<'_>>,
        _: &mut bool,
    ) -> Option<Client> {
        let reply = match result {
            Some(CommandResult { outcome: CommandOutcome::Reply(reply), .. }) => reply.to_vec(),
            _ => client.reply,
        };
        self.results.push(Ok(String::from_utf8(reply).unwrap()));
        None
    }

    fn fail(&mut self, _: Client, failure: Failure) {
        self.results.push(Err(failure));
    }

    fn log_commit(&mut self, _: Records<'_>) -> usize {
        0
    }

    fn on_fetched<'k>(&mut self, _: impl Iterator<Item = &'k [u8]>) {}

    fn ensure_merged(&mut self, _: NodeId, _: Instant) -> bool {
        false
    }

    fn is_recovered(&self) -> bool {
        false
    }

    fn is_shared(&mut self) -> bool {
        false
    }

    fn share_lease(&mut self, _: Option<Lease>) {}

    fn take_lease_use(&mut self) -> bool {
        false
    }
}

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
    id: u64,
    bytes: Vec<u8>,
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
    /// The messages that were delivered or lost.
    pub(super) log: Vec<Sent>,
    in_flight: VecDeque<Sent>,
}

impl Trio {
    pub(super) fn new() -> Self {
        Self::with_topology(topology(3, 3))
    }

    pub(super) fn with_topology(topology: Topology) -> Self {
        let config = Config {
            request_timeout: Duration::from_secs(1),
            quorums: QuorumConfig { write: None, read: None },
            drift_max: Duration::from_millis(500),
            has_read_leases: false,
            op_count_max: 100,
            op_bytes_max: 10_000,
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
            let (host, slots) = (Replica::default(), Slots::new(id.0.into()));
            Member { id, host, slots, replica_state: ReplicaState::Serving, coordinator }
        };
        let members = replicas.current().iter().map(member).collect();
        Self {
            members,
            now,
            config,
            epoch: replicas.epoch(),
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
        self.members[at]
            .slots
            .submit(SLOT, Client { op, arrived_at: self.now.at, reply: Vec::new() });
        self.drain(at);
        self
    }

    pub(super) fn handle(&mut self, at: usize, event: Event<'_>) {
        let Member { host, slots, replica_state, coordinator, .. } = &mut self.members[at];
        while coordinator.poll_output().is_some() {}
        let node = Node {
            coordinator,
            config: &self.config,
            replica_state: *replica_state,
            is_draining: false,
            started_at: None,
            resumed_at: Instant::ZERO,
        };
        slots.handle(self.now, node, host, SLOT, event);
        slots.end_events();
    }

    /// Lets a member do all that is due, and collects its messages.
    fn drain(&mut self, from: usize) {
        let ids: BTreeMap<_, _> =
            self.members.iter().enumerate().map(|(at, it)| (it.id, at)).collect();
        while let Some(event) =
            self.members[from].slots.poll_due(self.now.at, true, &mut Vec::new())
        {
            self.handle(from, event);
        }
        let Member { host, slots, .. } = &mut self.members[from];
        slots.outbox.release(|_| (!host.is_disk_stalled).then_some(true));
        while let Some((address, envelope)) = slots.outbox.pop() {
            let to = match address {
                Address::Peer(node, _) => ids[&node],
                Address::Link(link) => link as usize,
                Address::Local | Address::AntiEntropy => from,
            };
            let mut rest = &envelope[..];
            while let Some((_, id)) = Slot::unpack(&mut rest).zip(u64::unpack(&mut rest)) {
                let mut bytes = Vec::new();
                Message::unpack(&mut rest).unwrap().pack(&mut bytes);
                self.in_flight.push_back(Sent { from, to, id, bytes });
            }
        }
    }

    fn receive(&mut self, from: usize, to: usize, id: u64, message: &Message<'_>) {
        let reply_to = if from == to { Address::Local } else { Address::Link(from as u32) };
        self.handle(
            to,
            Event::Message(Sender { node: self.members[from].id, reply_to }, id, message),
        );
        self.drain(to);
    }

    /// Delivers messages until none is left. Those between members are lost unless `arrives` holds.
    pub(super) fn deliver(&mut self, arrives: impl Fn(&Sent) -> bool) {
        (0..3).for_each(|at| self.drain(at));
        while let Some(sent) = self.in_flight.pop_front() {
            if sent.from == sent.to || arrives(&sent) {
                self.receive(sent.from, sent.to, sent.id, &sent.message());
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

    /// Sends a message on behalf of a member, and returns the response, if there is one yet.
    pub(super) fn ask(&mut self, from: usize, to: usize, message: &Message<'_>) -> Option<Sent> {
        self.receive(from, to, 7, message);
        let at = self.in_flight.iter().position(|it| it.to == from && it.id == 7)?;
        self.in_flight.remove(at)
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
