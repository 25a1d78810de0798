//! Fuzzes the consensus state machine and its messages: see [`crate::fuzz`].

use std::collections::BTreeSet;
use std::num::NonZeroU8;

use super::acceptor::Vote;
use super::*;
use crate::fuzz::{self, Corpus, Source};
use crate::model::Timestamp;
use crate::model::token::database::Database;
use crate::topology::slots::Backfill;
use crate::topology::tests::member as valid_member;

/// Number of recent values of each kind that the fuzzer may reuse.
const HISTORY_LEN: usize = 8;

/// Values taken from the state machine's own messages. They reach deeper states than random values.
#[derive(Default)]
pub(crate) struct Observed {
    ballots: Vec<Ballot>,
    topologies: Vec<Topology>,
    changes: Vec<Change>,
}

impl Observed {
    pub(crate) fn record_request(&mut self, request: &Request) {
        match request {
            Request::Prepare { ballot, .. } => self.ballots.push(*ballot),
            Request::Accept { ballot, change, .. } => {
                self.ballots.push(*ballot);
                self.changes.push(change.clone());
            }
            _ => {}
        }
        self.ballots.drain(..self.ballots.len().saturating_sub(HISTORY_LEN));
        self.changes.drain(..self.changes.len().saturating_sub(HISTORY_LEN));
    }

    pub(crate) fn record_topology(&mut self, topology: &Topology) {
        self.topologies.push(topology.clone());
        self.topologies.drain(..self.topologies.len().saturating_sub(HISTORY_LEN));
    }

    fn change(&self, source: &mut Source<'_>) -> Change {
        let is_known = !source.one_in(3) && !self.changes.is_empty();
        if is_known { source.pick(&self.changes) } else { change(source) }
    }

    fn stamp(&self, source: &mut Source<'_>) -> Stamp {
        match source.below(8) {
            0 => Stamp { epoch: source.number(), hash: source.number() },
            1 => Stamp::NONE,
            _ => Stamp::new(&self.topology(source)),
        }
    }

    fn update(&self, source: &mut Source<'_>) -> TopologyUpdate {
        match source.below(4) {
            0 => TopologyUpdate::Snapshot(Box::new(self.topology(source))),
            1 => {
                let topology = self.topology(source);
                let changes = vec![self.change(source)];
                let base = Stamp::new(&topology);
                let is_valid = topology.is_valid();
                let next = is_valid.then(|| topology.apply(&changes[0]).ok().flatten()).flatten();
                let latest = next.map_or_else(|| self.stamp(source), |next| Stamp::new(&next));
                TopologyUpdate::Changes { base, changes, latest }
            }
            _ => TopologyUpdate::UpToDate,
        }
    }

    fn ballot(&self, source: &mut Source<'_>) -> Ballot {
        if source.one_in(3) || self.ballots.is_empty() {
            return Ballot { timestamp: source.number(), proposer: source.number() };
        }
        source.pick(&self.ballots)
    }

    fn topology(&self, source: &mut Source<'_>) -> Topology {
        let known = !source.one_in(3) && !self.topologies.is_empty();
        let mut topology = if known {
            source.pick(&self.topologies)
        } else {
            let count = 1 + u16::from(source.byte() % 4);
            crate::topology::tests::topology(count, 1 + source.byte() % 4)
        };
        if source.one_in(3) {
            tamper(source, &mut topology);
        }
        topology
    }

    pub(crate) fn request(&self, source: &mut Source<'_>) -> Request {
        match source.below(8) {
            0 => Request::Fetch(self.stamp(source)),
            7 => match self.change(source) {
                Change::Backfilled(filled) => Request::Backfilled(filled),
                _ => Request::Backfilled(Vec::new()),
            },
            1 => Request::Prepare {
                update: self.update(source),
                base: self.stamp(source),
                ballot: self.ballot(source),
                must_freeze: source.flag(),
                spared: 0,
                evicted: 0,
            },
            2 => Request::Accept {
                update: self.update(source),
                base: self.stamp(source),
                ballot: self.ballot(source),
                change: self.change(source),
            },
            3 => Request::Learn(self.update(source)),
            _ => Request::Join {
                member: member(source),
                cluster: source.pick(&[0, 7, 8]),
                is_empty: source.flag(),
                replaces: source.pick(&["", "", "n1", "n9"]).to_owned(),
            },
        }
    }

    pub(crate) fn response(&self, source: &mut Source<'_>) -> Response {
        const REFUSALS: [Refusal; 3] = [Refusal::HoldsOwnData, Refusal::Full, Refusal::Busy];
        match source.below(8) {
            0 => Response::Update(self.update(source)),
            7 => Response::Lagging(self.stamp(source)),
            1 | 2 => Response::Promised {
                voter: member(source).id,
                ballot: self.ballot(source),
                accepted: source.flag().then(|| (self.ballot(source), self.change(source))),
                latest: source.number(),
            },
            3 => Response::Accepted { voter: member(source).id, ballot: self.ballot(source) },
            4 => Response::Nack(self.ballot(source)),
            5 => Response::Pending,
            _ => Response::Rejected(source.pick(&REFUSALS)),
        }
    }
}

fn tamper(source: &mut Source<'_>, topology: &mut Topology) {
    let index = source.below(topology.members.len());
    match source.below(11) {
        0 => topology.epoch = source.number(),
        1 => topology.cluster = source.number(),
        2 => topology.next_node = source.number().to_le_bytes()[0].into(),
        3 => topology.next_node = u16::MAX,
        4 => topology.members[index].address = address(source),
        5 => topology.members[index].id = source.number(),
        6 => {
            let node = topology.members[index].node;
            topology.members[index] = Member { node, ..member(source) };
        }
        7 => {
            let cutoff = Timestamp(source.number());
            topology.flushes = topology.flushes.with_database(Database::ZERO, cutoff);
        }
        _ => topology.replica_count = source.byte(),
    }
}

/// Picks from only six members, so that inputs often refer to the same one.
fn pick_member(source: &mut Source<'_>) -> Member {
    valid_member(1 + u16::from(source.byte() % 6))
}

pub(crate) fn address(source: &mut Source<'_>) -> SocketAddr {
    pick_member(source).address
}

fn member(source: &mut Source<'_>) -> Member {
    let mut member = pick_member(source);
    match source.below(8) {
        0 => member.store = source.number(),
        1 => member.weight = source.number().to_le_bytes()[0].into(),
        2 => member.address = address(source),
        3 => member.id = source.number(),
        4 => member.node = u16::from(source.byte()),
        _ => {}
    }
    member
}

pub(crate) fn local_config(source: &mut Source<'_>) -> LocalConfig {
    let number = 1 + u16::from(source.byte() % 4);
    let seeds = (1..=u16::from(source.byte() % 4)).map(|it| valid_member(it).address).collect();
    let modes = [BootstrapMode::Immediately, BootstrapMode::AfterListening, BootstrapMode::Never];
    LocalConfig {
        member: valid_member(number),
        seeds,
        bootstrap: source.pick(&modes),
        replica_count: 3,
        acks_min: 0,
        token_secret: [7; 16],
        replaces: String::new(),
        drift_max: Duration::from_millis(500),
    }
}

pub(crate) fn change(source: &mut Source<'_>) -> Change {
    let id = pick_member(source).id;
    match source.below(12) {
        0 => Change::Flush { timestamp: source.number(), node: u16::from(source.byte()) },
        1 => Change::FlushDatabase { timestamp: source.number(), database: source.byte() % 17 },
        2 => Change::Leave { id, is_forced: source.flag() },
        3 => Change::CancelLeave { id },
        4 => Change::SetReplicas {
            count: source.byte() % 18,
            acks_min: NonZeroU8::new(source.byte() % 18),
        },
        5 => Change::Replace { joiner: member(source), old_id: id },
        6 => Change::Remove { id },
        7 => {
            // Truncation is intended.
            let (first, last) = (source.number() as u16, source.number() as u16);
            Change::Backfilled(vec![(id, Backfill { first, last, epoch: source.number() % 8 })])
        }
        8 => Change::Recovered { id, store: source.number() },
        9 => Change::GcReport { id, round: source.number() % 8, floor: source.number() >> 1 },
        11 => Change::Evict { id },
        _ => Change::Join(member(source)),
    }
}

/// Encodes a request, possibly corrupts it, and decodes it. Returns `None` if decoding fails.
pub(crate) fn wire_request(source: &mut Source<'_>, observed: &Observed) -> Option<Request> {
    let mut bytes = observed.request(source).encode();
    source.maybe_corrupt(&mut bytes);
    Request::decode(&bytes).ok()
}

pub(crate) fn wire_response(source: &mut Source<'_>, observed: &Observed) -> Option<Response> {
    let mut bytes = observed.response(source).encode();
    source.maybe_corrupt(&mut bytes);
    Response::decode(&bytes).ok()
}

struct Harness {
    config: LocalConfig,
    consensus: Consensus,
    now: Instant,
    wall: WallTime,
    durable: Option<Vec<u8>>,
    observed: Observed,
    unanswered: BTreeSet<ReplyTo>,
    surveys: Vec<ReplyTo>,
    request_count: u64,
}

impl Harness {
    fn new(source: &mut Source<'_>) -> Self {
        let config = local_config(source);
        let consensus = Consensus::new(config.clone(), None, 7, 1, Instant::ZERO).unwrap();
        let mut harness = Self {
            config,
            consensus,
            now: Instant::ZERO,
            wall: WallTime::from_millis(1_000_000),
            durable: None,
            observed: Observed::default(),
            unanswered: BTreeSet::new(),
            surveys: Vec::new(),
            request_count: 0,
        };
        harness.drain();
        harness
    }

    fn step(&mut self, source: &mut Source<'_>) {
        self.now = self.now + source.delay();
        if source.one_in(8) {
            self.wall = WallTime::from_millis(source.number());
        }
        let input = match source.below(9) {
            0 => {
                let due = self.consensus.poll_timeout();
                self.now = due.map_or(self.now, |due| due.max(self.now));
                Input::Timeout
            }
            1..=3 => {
                let Some(request) = wire_request(source, &self.observed) else { return };
                self.request_count += 1;
                self.unanswered.insert(ReplyTo(self.request_count));
                Input::Request(ReplyTo(self.request_count), request)
            }
            4 | 5 => {
                let Some(response) = wire_response(source, &self.observed) else { return };
                Input::Response(address(source), response)
            }
            6 => {
                let reply_to = match self.surveys.len() {
                    0 => ReplyTo(source.number()),
                    len => self.surveys.remove(source.below(len.min(256))),
                };
                Input::Surveyed(reply_to, Survey { is_empty: source.flag(), latest: 0 })
            }
            7 if source.one_in(4) => return self.restart(),
            7 => Input::ChangeRequest(Tag(source.number()), change(source)),
            _ if source.one_in(3) => Input::Recovered,
            _ => Input::NewerEpoch(address(source), Epoch(source.number())),
        };
        self.consensus.handle(self.now, self.wall, input);
        self.drain();
    }

    /// Restarts the state machine from its persisted state.
    fn restart(&mut self) {
        let durable = self.durable.as_deref();
        let started = Consensus::new(self.config.clone(), durable, 7, 1, self.now);
        self.consensus = started.expect("persisted state decodes");
        self.unanswered.clear();
        self.surveys.clear();
        self.drain();
    }

    fn drain(&mut self) {
        let mut count = 0;
        while let Some(output) = self.consensus.poll_output() {
            count += 1;
            assert!(count <= 1_000, "the outputs of one event are bounded");
            match output {
                ConsensusOutput::Persist(bytes) => self.durable = Some(bytes),
                ConsensusOutput::PeerRequest(_, request) => {
                    assert_eq!(Request::decode(&request.encode()).as_ref(), Ok(&request));
                    self.observed.record_request(&request);
                }
                ConsensusOutput::Response(reply_to, response) => {
                    assert!(self.unanswered.remove(&reply_to), "a request has one response");
                    assert_eq!(Response::decode(&response.encode()).as_ref(), Ok(&response));
                }
                ConsensusOutput::Survey(reply_to) => self.surveys.push(reply_to),
                ConsensusOutput::Install(topology) => self.observed.record_topology(&topology),
                ConsensusOutput::Thaw
                | ConsensusOutput::Done(..)
                | ConsensusOutput::Rejected(..)
                | ConsensusOutput::Left => {}
            }
        }
        // Only requests that wait for a survey stay open, and their number is bounded.
        assert!(self.unanswered.len() <= PREPARE_COUNT_MAX);
    }
}

#[test]
#[cfg_attr(not(fuzzing), ignore = "slow")]
fn fuzz_consensus_survives_arbitrary_input() {
    fuzz::run!(Corpus::None, 50, 1_500, |source| {
        let mut harness = Harness::new(source);
        while !source.is_empty() {
            harness.step(source);
        }
    });
}

#[test]
fn fuzz_consensus_decoders_reject_arbitrary_bytes() {
    fuzz::run!(Corpus::None, 4_000, 600, |source| {
        let bytes = source.bytes(600);
        let read = [
            Request::decode(&bytes).is_ok(),
            Response::decode(&bytes).is_ok(),
            Topology::decode(&bytes).is_ok(),
            DurableState::decode(&bytes).is_ok(),
        ];
        // No input may cause a panic.
        std::hint::black_box(read);
    });
}

#[test]
#[cfg_attr(not(fuzzing), ignore = "slow")]
fn fuzz_damaged_topology_file_never_panics() {
    fuzz::run!(Corpus::None, 500, 400, |source| {
        let known = Observed::default();
        let vote = Vote {
            promised: known.ballot(source),
            accepted: source.flag().then(|| (known.ballot(source), known.change(source))),
        };
        let current = source.flag().then(|| known.topology(source));
        let mut bytes = DurableState { current, vote }.encode();
        source.maybe_corrupt(&mut bytes);
        let config = local_config(source);
        let Ok(mut consensus) = Consensus::new(config, Some(&bytes), 7, 1, Instant::ZERO) else {
            return;
        };
        for step in 0..4_u32 {
            while consensus.poll_output().is_some() {}
            let now = Instant::ZERO + Duration::from_secs(1) * step;
            consensus.handle(now, WallTime::EPOCH, Input::Timeout);
        }
    });
}
