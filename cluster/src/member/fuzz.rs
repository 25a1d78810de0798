//! Fuzzes the composed membership state machine: see [`crate::fuzz`]. Its two parts generate the
//! messages between them.

use super::*;
use crate::fuzz::{self, Corpus, Source};
use crate::model::time::WallTime;
use crate::swim::fuzz::{address, arbitrary_packet, new_swim};
use crate::topology::consensus::fuzz::{
    Observed, address as member_address, change, local_config, wire_request, wire_response,
};

/// Generates a sender that is authenticated as the identity in its message, as another one, or not
/// at all.
fn sender(source: &mut Source<'_>) -> Sender {
    if source.flag() {
        Sender::Unverified
    } else {
        Sender::Verified(MemberId(source.below(6) as u64))
    }
}

struct Harness {
    member: Membership,
    observed: Observed,
    now: Now,
    pending: BTreeSet<ReplyTo>,
    surveys: Vec<ReplyTo>,
    request_count: u64,
    is_persisting: bool,
}

impl Harness {
    fn new(source: &mut Source<'_>) -> Self {
        let number = 1 + source.byte() % 4;
        let now = Now::new(Instant::ZERO, WallTime::from_millis(1_000_000));
        let local = local_config(source);
        let consensus = Consensus::new(local, None, 7, 1, now.at).unwrap();
        let config = Config { auto_remove_after: source.flag().then_some(Duration::from_secs(1)) };
        let mut harness = Self {
            member: Membership::new(now, new_swim(number), consensus, config),
            observed: Observed::default(),
            now,
            pending: BTreeSet::new(),
            surveys: Vec::new(),
            request_count: 0,
            is_persisting: false,
        };
        harness.drain();
        harness
    }

    fn step(&mut self, source: &mut Source<'_>) {
        if self.is_persisting && !source.one_in(4) {
            self.is_persisting = false;
            self.member.handle(self.now, Input::Persisted);
            self.drain();
        }
        self.now.at = self.now.at + source.delay();
        if source.one_in(8) {
            self.now.wall = WallTime::from_millis(source.number());
        }
        let bytes = arbitrary_packet(source);
        let input = match source.below(14) {
            0..=2 => {
                let due = self.member.poll_timeout();
                self.now.at = due.map_or(self.now.at, |due| due.max(self.now.at));
                Input::Timeout
            }
            3 | 4 => {
                Input::Datagram { from: address(source), sender: Sender::Unverified, bytes: &bytes }
            }
            5 => Input::Exchange { sender: Sender::Unverified, bytes: &bytes },
            6 | 7 => {
                let Some(request) = wire_request(source, &self.observed) else { return };
                self.request_count += 1;
                self.pending.insert(ReplyTo(self.request_count));
                Input::Request(ReplyTo(self.request_count), sender(source), request)
            }
            8 | 9 => {
                let Some(response) = wire_response(source, &self.observed) else { return };
                Input::Response(member_address(source), sender(source), response)
            }
            10 => {
                let reply_to = self.surveys.pop().unwrap_or_else(|| ReplyTo(source.number()));
                Input::Surveyed(reply_to, Survey { is_empty: source.flag(), latest: 0 })
            }
            11 => Input::ChangeRequest(Tag(source.number()), change(source)),
            12 => Input::PeerEpoch(address(source), Epoch(source.number())),
            _ if source.one_in(16) => Input::Leave,
            _ if source.one_in(4) => Input::Seeds(vec![address(source), member_address(source)]),
            _ => Input::DuplicateIdentity(address(source)),
        };
        self.member.handle(self.now, input);
        self.drain();
    }

    fn drain(&mut self) {
        let mut count = 0;
        while let Some(output) = self.member.poll_output() {
            count += 1;
            assert!(count <= 2_000, "one event caused too many outputs");
            match output {
                MemberOutput::PeerRequest(_, request) => self.observed.record_request(&request),
                MemberOutput::Response(reply_to, _) => {
                    assert!(self.pending.remove(&reply_to), "a request gets at most one response");
                }
                MemberOutput::Survey(reply_to, _) => self.surveys.push(reply_to),
                MemberOutput::Installed(topology) => self.observed.record_topology(&topology),
                MemberOutput::Persist(_) => {
                    assert!(!self.is_persisting, "at most one write is in flight");
                    self.is_persisting = true;
                }
                _ => {}
            }
        }
        assert!(self.pending.len() <= 64 + DEFERRED_COUNT_MAX, "pending requests are bounded");
    }
}

#[test]
#[cfg_attr(not(fuzzing), ignore = "slow")]
fn fuzz_member_survives_arbitrary_input() {
    fuzz::run!(Corpus::None, 400, 1_500, |source| {
        let mut harness = Harness::new(source);
        while !source.is_empty() {
            harness.step(source);
        }
    });
}
