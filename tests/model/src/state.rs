//! The state of one slot: its replicas, the topology and the messages in flight.

use crate::history::History;
use crate::omission::Omission;

pub(crate) type NodeId = usize;
pub(crate) type Key = usize;
/// A hybrid logical clock reading, unique among all nodes. Zero is below every version.
pub(crate) type Version = u32;
/// One record for each key.
pub(crate) type Records = [Record; KEY_COUNT];

pub(crate) const NODE_COUNT_MAX: usize = 6;
pub(crate) const KEY_COUNT: usize = 4;
/// The keys that only batches write.
pub(crate) const TAGGED: std::ops::Range<Key> = 0..UNTAGGED;
/// The key that receives both batches and plain writes.
pub(crate) const UNTAGGED: Key = 3;
/// One clock tick. The remainder of a version is the node that issued it.
pub(crate) const TICK: Version = 8;
/// When more messages are in flight, one of medium age is lost.
const MESSAGE_COUNT_MAX: usize = 64;

/// A set of nodes or keys, one bit each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
pub(crate) struct Set(pub u8);

impl Set {
    pub(crate) fn has(self, member: usize) -> bool {
        self.0 >> member & 1 == 1
    }

    pub(crate) fn insert(&mut self, member: usize) {
        self.0 |= 1 << member;
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = usize> {
        (0..NODE_COUNT_MAX).filter(move |it| self.has(*it))
    }

    pub(crate) fn filter(self, keep: impl Fn(usize) -> bool) -> Self {
        Self(self.iter().filter(|it| keep(*it)).map(|it| 1 << it).sum())
    }

    pub(crate) fn is_majority_of(self, all: Self) -> bool {
        2 * (self.0 & all.0).count_ones() > all.0.count_ones()
    }
}

/// A value, identified by its version, or a tombstone. The default is an absent record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Record {
    pub version: Version,
    pub is_live: bool,
}

/// The default means that no term has been promised.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Term {
    pub epoch: u16,
    pub counter: u32,
    pub leader: NodeId,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, PartialOrd, Hash)]
pub(crate) struct Ballot {
    pub term: Term,
    pub sequence: u16,
    pub shared: u16,
}

impl Ballot {
    pub(crate) fn covers(self, other: Self) -> bool {
        self.term == other.term && other <= self
    }

    pub(crate) fn is_opening(self) -> bool {
        (self.sequence, self.shared) == (0, 0)
    }

    /// Returns a ballot that covers exactly the earlier ones of the term.
    pub(crate) fn previous(self) -> Option<Self> {
        match self.shared.checked_sub(1) {
            Some(shared) => Some(Self { shared, ..self }),
            None => {
                Some(Self { sequence: self.sequence.checked_sub(1)?, shared: u16::MAX, ..self })
            }
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
pub(crate) struct LeaderBatch {
    pub id: Ballot,
    pub version: Version,
    /// An index into [`World::ballots`].
    pub history: usize,
    pub keys: Set,
    /// False if the batch deletes its keys.
    pub is_live: bool,
    pub witness: Record,
}

impl LeaderBatch {
    pub(crate) fn record(self) -> Record {
        Record { version: self.version, is_live: self.is_live }
    }

    pub(crate) fn records(self) -> Records {
        let mut records = untagged(self.witness);
        self.keys.iter().for_each(|key| records[key] = self.record());
        records
    }
}

pub(crate) fn untagged(record: Record) -> Records {
    std::array::from_fn(|key| if key == UNTAGGED { record } else { Record::default() })
}

/// A replica's durable consensus state. The records of the batch are used only while it is open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
pub(crate) struct Head {
    pub promised: Term,
    pub accepted: Ballot,
    pub is_open: bool,
    pub batch: LeaderBatch,
}

/// The latest shared batch that a replica has accepted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
pub(crate) struct SharedHead {
    /// Identifies the shared term.
    pub run: (Term, u16),
    pub number: u16,
    /// The ballot of the slot, if the batch uses it.
    pub ballot: Option<Ballot>,
}

impl Head {
    pub(crate) fn started(term: Term) -> Self {
        let id = Ballot { term, ..Ballot::default() };
        let batch = LeaderBatch { id, ..LeaderBatch::default() };
        Self { promised: term, accepted: id, is_open: false, batch }
    }

    pub(crate) fn rank(self) -> (Ballot, bool) {
        (self.accepted, !self.is_open)
    }
}

/// The volatile state of a candidate or leader. Its term is [`Head::promised`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
pub(crate) struct Leader {
    pub phase: Phase,
    pub votes: Set,
    /// The replicas that have accepted any batch in this term.
    pub voters: Set,
    pub digests: [Records; NODE_COUNT_MAX],
    pub highest: Head,
    pub has_adopted: bool,
    pub is_history_obsolete: bool,
    pub is_current: bool,
    pub is_first: bool,
    /// Counts its shared terms, and the batches of the latest.
    pub run: u16,
    pub shared_count: u16,
}

impl Leader {
    pub(crate) fn is_proposing(&self) -> bool {
        matches!(self.phase, Phase::Opening | Phase::Proposing)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, PartialOrd, Hash)]
pub(crate) enum Phase {
    #[default]
    Preparing,
    Opening,
    Idle,
    Fetching,
    Proposing,
}

/// An anti-entropy pass in progress.
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(crate) struct Pass {
    pub peer: NodeId,
    pub next_key: Key,
}

/// What the members agree on by a separate consensus, which the model takes as given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
pub(crate) struct Topology {
    pub epoch: u16,
    pub current: Set,
    /// Equal to `current` unless the slot is migrating.
    pub next: Set,
    pub round: u16,
    pub fence: Version,
    pub known_fence: Version,
    pub horizon: Version,
}

impl Topology {
    pub(crate) fn replicas(self) -> Set {
        Set(self.current.0 | self.next.0)
    }

    pub(crate) fn is_migrating(self) -> bool {
        self.current != self.next
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
pub(crate) struct Node {
    pub store: Records,
    pub head: Head,
    pub shared: SharedHead,
    pub is_attached: bool,
    pub clock: Version,
    /// The latest topology that this node has learned.
    pub view: Topology,
    pub is_recovering: bool,
    pub leader: Option<Leader>,
    pub pass: Option<Pass>,
    /// The peers with which a pass has completed in this view.
    pub compared: Set,
    pub abandoned: Option<Ballot>,
    pub unsettled_since: Option<u32>,
    pub fence_learned_at: u32,
    /// An upper bound of the versions on the disk that this node has lost.
    pub lost: Version,
    /// The floor to report in this view's garbage collection round.
    pub floor: Version,
    /// This node's part of a snapshot, until it rolls its log.
    pub part: Option<Part>,
}

/// A pinned write-ahead log, reduced to the newest records at or below the cut.
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(crate) struct Part {
    pub cut: Version,
    pub cut_at: Option<u32>,
    pub records: Records,
}

/// A cluster-wide snapshot: the union of the parts that have been rolled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
pub(crate) struct Snapshot {
    pub settled: Set,
    pub rolled: Set,
    pub records: Records,
}

impl Node {
    /// Stores and logs a record, unless it is superseded.
    pub(crate) fn merge(&mut self, key: Key, record: Record) {
        self.observe(record.version);
        if record > self.store[key] {
            self.store[key] = record;
            if let Some(part) = self.part.as_mut().filter(|it| record.version <= it.cut) {
                part.records[key] = part.records[key].max(record);
            }
        }
    }

    pub(crate) fn observe(&mut self, version: Version) {
        self.clock = self.clock.max(version);
    }

    /// C1. Returns false if a higher term has been promised.
    pub(crate) fn raise_promise(&mut self, term: Term) -> bool {
        if term > self.head.promised {
            self.end_term();
            self.head.promised = term;
        }
        term == self.head.promised
    }

    pub(crate) fn end_term(&mut self) {
        if self.leader.take().is_some_and(|it| it.is_proposing()) {
            self.abandoned = Some(self.head.accepted);
        }
    }

    /// G1.
    pub(crate) fn is_settled(&self, time: u32) -> bool {
        self.unsettled_since.is_none_or(|since| since > time)
    }

    /// Returns the version of the open batch, if it writes `key`.
    pub(crate) fn open_version(&self, key: Key) -> Option<Version> {
        Some(self.head.batch.records()[key].version).filter(|it| self.head.is_open && *it > 0)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(crate) struct Message {
    pub from: NodeId,
    pub to: NodeId,
    pub epoch: u16,
    pub body: Body,
    pub sent_at: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(crate) enum Body {
    Prepare(Term),
    Promise(Head),
    Accept(Ballot, LeaderBatch),
    Accepted(Ballot, Records),
    Commit(Ballot),
    PrepareFirst(Term, Records),
    PromisedFirst(Term),
    /// The flag is set if the base is the start of a first term.
    Shared(SharedHead, LeaderBatch, bool),
    Fetch(Head),
    Fetched(Term, Records),
    /// An index into [`World::reads`].
    Confirm(usize),
    /// An index into [`World::writes`].
    Write(usize),
}

/// A leader's read of all keys.
#[derive(Clone, Copy, Debug, PartialEq, Hash)]
pub(crate) struct Read {
    pub term: Term,
    pub records: Records,
    pub votes: Set,
    /// For the checker: true if the result includes everything acknowledged before the read.
    pub is_current: bool,
}

/// A plain write of [`UNTAGGED`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Hash)]
pub(crate) struct Write {
    pub record: Record,
    pub replies: [Option<Term>; NODE_COUNT_MAX],
    pub recovering: Set,
    /// The highest term whose serving leader has replied.
    pub serving: Option<Term>,
    /// For the checker: true if the version is above everything acknowledged before the write.
    pub is_newest: bool,
}

/// The whole state. The protocol reports to `history`, but never bases a decision on it.
#[derive(Clone, Debug, Default, PartialEq, Hash)]
pub(crate) struct World {
    pub omission: Option<Omission>,
    /// The time, in steps.
    pub now: u32,
    pub nodes: Vec<Node>,
    pub network: Vec<Message>,
    pub topology: Topology,
    /// The floors reported in the current garbage collection round.
    pub floors: [Option<Version>; NODE_COUNT_MAX],
    /// The histories of batches (C4).
    pub ballots: Vec<Vec<Ballot>>,
    pub snapshot: Snapshot,
    pub reads: Vec<Read>,
    pub writes: Vec<Write>,
    pub history: History,
}

impl World {
    /// Returns an empty slot in a cluster that has one more member than replicas.
    pub(crate) fn new(replica_count: usize, omission: Option<Omission>) -> Self {
        let current = Set((1 << replica_count) - 1);
        let topology = Topology { epoch: 1, current, next: current, ..Topology::default() };
        let nodes = vec![Node { view: topology, ..Node::default() }; replica_count + 1];
        Self { omission, nodes, topology, ballots: vec![Vec::new()], ..Self::default() }
    }

    pub(crate) fn intern(&mut self, history: Vec<Ballot>) -> usize {
        if self.ballots.last() != Some(&history) {
            self.ballots.push(history);
        }
        self.ballots.len() - 1
    }

    pub(crate) fn omits(&self, omission: Omission) -> bool {
        self.omission == Some(omission)
    }

    /// Returns a node's wall clock. Clocks differ by up to 40 steps.
    pub(crate) fn wall_clock(&self, me: NodeId) -> Version {
        (self.now + [0, 40, 20][me % 3]) * TICK + me as Version
    }

    pub(crate) fn new_version(&mut self, me: NodeId) -> Version {
        let logical = (self.nodes[me].clock / TICK + 1) * TICK + me as Version;
        self.nodes[me].clock = logical.max(self.wall_clock(me));
        self.nodes[me].clock
    }

    pub(crate) fn send(&mut self, from: NodeId, to: NodeId, body: Body) {
        if self.network.len() == MESSAGE_COUNT_MAX {
            self.network.remove(MESSAGE_COUNT_MAX / 2);
        }
        self.network.push(Message {
            from,
            to,
            epoch: self.nodes[from].view.epoch,
            body,
            sent_at: self.now,
        });
    }

    /// Sends a message to all replicas, including the sender.
    pub(crate) fn broadcast(&mut self, from: NodeId, body: Body) {
        for to in self.nodes[from].view.replicas().iter() {
            self.send(from, to, body);
        }
    }
}
