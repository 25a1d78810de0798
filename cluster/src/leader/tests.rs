//! Tests of heads, leases, routes and messages, and the samples that pin their encodings.

use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::anti_entropy::Digest;
use crate::model::archive::{List, Packed, pack_all};
use crate::model::mutation::Mutation;
use crate::model::time::{Instant, Now, WallTime};
use crate::model::token::Token;
use crate::model::{NodeId, Timestamp, Version};
use crate::quorum::{OpError, View};
use crate::topology::placement::Placement;
use crate::topology::tests::topology;
use crate::wire::message::Reason;

const VERSION: Version = Version { timestamp: Timestamp(7), node: NodeId(2) };
const RECORD: Mutation<'_> = Mutation::new(b"key", Some(b"value"), VERSION);
const EXPIRY: WallTime = WallTime::from_millis(50);
const LEASE: Duration = Duration::from_millis(100);
const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

const fn ballot(counter: u32, sequence: u64) -> Ballot {
    Ballot { term: Term { epoch: 5, counter, leader: NodeId(2) }, sequence, shared: 0 }
}

fn at(millis: u64) -> Instant {
    Instant::ZERO + Duration::from_millis(millis)
}

fn packed<'a, T: Packed<'a>>(values: impl IntoIterator<Item = T>) -> Vec<u8> {
    let mut bytes = Vec::new();
    pack_all(&mut bytes, values);
    bytes
}

fn list<T: Packed<'static>>(values: impl IntoIterator<Item = T>) -> List<'static, T> {
    List::new(packed(values).leak())
}

fn results() -> List<'static, CommandResult<'static>> {
    let outcomes = [
        CommandOutcome::Reply(b":1"),
        CommandOutcome::Count(true),
        CommandOutcome::Failed(b"why"),
        CommandOutcome::Current { is_reserved: true, records: list([RECORD]) },
    ];
    list(outcomes.map(|outcome| CommandResult { version: VERSION, outcome }))
}

fn open_state() -> HeadState<'static> {
    let receipt = Receipt {
        origin: 8,
        id: 9,
        expires_at: EXPIRY,
        is_new: true,
        count: 4,
        results: results(),
        slots: SlotList(&[7, 0]),
    };
    let batch = LeaderBatch {
        id: ballot(3, 4),
        time: Timestamp(9),
        history: list([ballot(1, 6)]),
        receipts: list([receipt]),
        parts: None,
        records: list([RECORD]),
    };
    HeadState { promised: ballot(6, 0).term, accepted: ballot(4, 1), is_open: true, batch }
}

fn messages() -> Vec<Message<'static>> {
    let head @ HeadState { promised: term, accepted: ballot, batch, .. } = open_state();
    let (keys, records) = (list([RECORD.key]), batch.records);
    let witnesses = Witnesses { has_values: true, records };
    let commands = list([
        Command::Client {
            is_resp3: true,
            is_call: false,
            args: list([Argument::Bytes(RECORD.key), Argument::Repeated { start: 1, end: 2 }]),
        },
        Command::Conditional { is_read_only: true, reads: records, writes: List::EMPTY },
    ]);
    let group = Group {
        origin: 8,
        deadline: EXPIRY,
        clock: Timestamp(9),
        needs_receipt: true,
        needs_space: false,
        excluded: list(NODES),
        commands,
        slots: SlotList(&[7, 0]),
    };
    let slot = Token(0).slot();
    let bases = list([Base { slot, counter: 2, sequence: 3, is_first: true }]);
    let declined = |reason| Message::Declined { reason, is_in_doubt: true };
    let common = vec![
        Message::Prepare(term),
        Message::Accept { ballot, batch, are_deltas: &[], bases },
        Message::Commit(ballot),
        Message::Confirm { term, wants_lease: true, witnesses, absent: keys, bases },
        Message::Fetch { term, history: batch.history, known: batch.records },
        Message::Merge(head),
        Message::Forward(group),
        Message::Promised(head),
        Message::Accepted,
        Message::Opened(Digest { count: 2, sum: 6 }),
        Message::Confirmed { lease_ms: 500, has_value: true },
        Message::Fetched { count: 2, records },
        Message::ValuesMissing,
        Message::Preempted(term),
        Message::Refused(Reason::TooLarge),
        Message::Done { committed: ballot, count: 4, results: results(), slots: group.slots },
        declined(Decline::Redirect(NodeId(3))),
        declined(Decline::Failed(OpError::TooFew { reachable: 1, needed: 2 })),
        declined(Decline::TooLarge(9)),
        declined(Decline::Expired),
        Message::Working,
        Message::Accessed(list([Token(1)])),
        Message::Extended { deadline: WallTime::from_millis(7), patience_ms: 8 },
    ];
    [common, large_and_shared_messages()].concat()
}

fn large_and_shared_messages() -> Vec<Message<'static>> {
    let (HeadState { promised: term, accepted: ballot, batch, .. }, slot) =
        (open_state(), Token(0).slot());
    vec![
        Message::Accept {
            ballot,
            batch: LeaderBatch {
                parts: Some(Parts { id: 6, count: 2, largest_bytes: 9, version: VERSION }),
                ..batch
            },
            are_deltas: &[1],
            bases: List::EMPTY,
        },
        Message::Done {
            committed: ballot,
            count: 1,
            slots: SlotList::default(),
            results: list([CommandResult {
                version: VERSION,
                outcome: CommandOutcome::LongReply {
                    start: Parts { id: 6, count: 2, largest_bytes: 9, version: Version::ZERO },
                    end: b"end",
                },
            }]),
        },
        Message::Offer { transfer: 6, bytes: 9 },
        Message::Pull { transfer: 6, index: 1 },
        Message::Piece { transfer: 6, index: 1, bytes: b"end", message: &[17] },
        Message::PrepareFirst {
            term,
            slots: list([FirstTerm { slot, digest: Digest::default() }]),
        },
        Message::PromisedExcept(list([slot])),
        Message::Excluded(list([slot])),
        Message::Abridged(Abridgment {
            group: 8,
            checksum: 9,
            is_request: true,
            gaps: list([
                Gap { distance: 1, source: GapSource::Argument { command: 0, argument: 2 } },
                Gap { distance: 0, source: GapSource::Receipt(3) },
            ]),
            rest: b"end",
        }),
        Message::Missed,
        Message::Feeding,
    ]
}

pub(crate) fn message_samples() -> Vec<Vec<u8>> {
    messages().into_iter().map(|message| packed([message])).collect()
}

/// Returns a head as it is stored on disk.
pub(crate) fn head_sample() -> Vec<u8> {
    let mut bytes = Vec::new();
    StoredHead { state: open_state(), are_deltas: &[], attached: None }.write(&mut bytes);
    bytes
}

#[test]
fn head_of_release_three_is_read() {
    let text = "0500000000000000060000000200050000000000000004000000020001000000000000000105000000000000\
        0003000000020004000000000000000900000000000000160000000500000000000000010000000200060000\
        00000000008000000008000000000000000900000000000000320000000000000001040000005f0000000700\
        000000000000020000020000003a310700000000000000020001010700000000000000020002030000007768\
        79070000000000000002000301200000001c0000006b657976616c7565070000000000000000000000000002\
        0003000080200000001c0000006b657976616c75650700000000000000000000000000020003000080";
    let byte = |at| u8::from_str_radix(&text[at..at + 2], 16).unwrap();
    let old: Vec<_> = (0..text.len()).step_by(2).map(byte).collect();
    let (new, mut expected) = (StoredHead::expand(old.clone(), |_, _| false), open_state());
    expected.batch.receipts = List::EMPTY;
    assert_eq!(StoredHead::read(&new.unwrap()).unwrap().state, expected);
    assert!((0..old.len()).all(|it| StoredHead::expand(old[..it].into(), |_, _| false).is_none()));
}

#[test]
fn messages_round_trip_unless_truncated() {
    for (message, bytes) in messages().into_iter().zip(message_samples()) {
        assert_eq!(Message::unpack(&mut &bytes[..]), Some(message));
        assert!((0..bytes.len()).all(|len| Message::unpack(&mut &bytes[..len]).is_none()));
    }
}

#[test]
fn recurring_long_arguments_are_packed_once() {
    let (scripts, mut bytes) = ([[1; 5_000], [2; 5_000]], Vec::new());
    let values: Vec<_> = (0..20).map(|index| [index; 300]).collect();
    let request = |index: usize| vec![&b"eval"[..], &scripts[index / 10], b"", &values[index]];
    let mut packer = CommandPacker::new(&mut bytes);
    (0..20).for_each(|index| packer.push_client(true, false, &request(index)));
    assert!(bytes.len() < 18_000, "{}", bytes.len());
    let unpacked = List::<Command<'_>>::new(&bytes).iter().map(|command| {
        let Command::Client { args, .. } = command else { return None };
        args.iter().map(|it| it.resolve(&bytes)).collect::<Option<Vec<_>>>()
    });
    assert!(unpacked.eq((0..20).map(|index| Some(request(index)))));
    for (start, end) in [(2, 1), (0, bytes.len() + 1)] {
        assert_eq!(Argument::Repeated { start, end }.resolve(&bytes), None);
    }
}

#[test]
fn batch_follows_its_predecessors_and_history() {
    let follows = |(counter, sequence)| open_state().batch.follows(ballot(counter, sequence));
    assert_eq!([(3, 3), (1, 6), (1, 5)].map(follows), [true; 3]);
    assert_eq!([(3, 4), (3, 5), (1, 7), (2, 0)].map(follows), [false; 4]);
}

#[test]
fn head_drops_committed_records_and_expired_receipts() {
    let (mut head, later) = (Head::default(), EXPIRY + LEASE);
    head.install(at(1), &open_state(), &[(Token(1), RECORD)]);
    assert!(!head.trim(later), "the batch is open");
    assert_eq!(head.state(), open_state());
    assert!(head.records().eq([(Token(1), RECORD)]));
    assert_eq!([1, 2].map(|it| head.pending_version(Token(it))), [VERSION, Version::ZERO]);
    head.commit();
    assert!(!head.is_open() && !head.trim(EXPIRY));
    assert_eq!(head.pending_version(Token(1)), Version::ZERO);
    let committed = LeaderBatch { records: List::EMPTY, ..open_state().batch };
    assert_eq!(head.batch(), committed);
    assert!(head.trim(later));
    assert_eq!(
        head.batch(),
        LeaderBatch { receipts: List::EMPTY, time: Timestamp::last_of(EXPIRY), ..committed }
    );
}

#[test]
fn head_finds_the_versions_of_a_large_batch() {
    let version = |number| Version { timestamp: Timestamp(number), ..VERSION };
    let record = |number| (Token(number), Mutation { version: version(number), ..RECORD });
    let mut head = Head::default();
    head.install(at(1), &open_state(), &Vec::from_iter((1..1_000).rev().map(record)));
    assert!((1..1_000).all(|it| head.pending_version(Token(it)) == version(it)));
    assert_eq!(head.pending_version(Token(1_000)), Version::ZERO);
    head.commit();
    assert_eq!(head.pending_version(Token(1)), Version::ZERO);
}

/// Rule G1.
#[test]
fn opening_batch_does_not_settle_a_head() {
    let mut head = Head::default();
    for (now, accepted, since) in [(1, ballot(4, 1), 1), (2, ballot(5, 0), 1), (3, ballot(5, 1), 3)]
    {
        head.install(at(now), &HeadState { accepted, ..open_state() }, &[(Token(1), RECORD)]);
        assert_eq!(head.unsettled_since(), Some(at(since)));
    }
    head.commit();
    assert_eq!(head.unsettled_since(), None);
}

#[test]
fn lease_expires_early_by_either_clock() {
    let now = |(millis, wall)| Now::new(at(millis), WallTime::from_millis(wall));
    let lease = Lease::new(now((0, 0)), LEASE);
    assert_eq!(
        [(79, 79), (80, 0), (0, 80)].map(|it| lease.is_valid(now(it))),
        [true, false, false]
    );
    assert!(!Lease::default().is_valid(now((0, 0))));
}

#[test]
fn grant_delays_candidates_without_starving_them() {
    let (mut grant, [holder, candidate, _]) = (LeaseGrant::default(), NODES);
    assert!(grant.extend(at(0), holder, LEASE) && grant.admit(at(1), holder));
    assert!(grant.extend(at(50), holder, LEASE) && !grant.admit(at(149), candidate));
    assert!(!grant.extend(at(149), holder, LEASE) && grant.admit(at(150), candidate));
    assert!(grant.extend(at(250), holder, LEASE), "the candidate has had its turn");
}

fn view() -> View {
    let topology = Arc::new(topology(3, 3));
    View::new(Arc::clone(&topology), Arc::new(Placement::new(&topology)), Some(NodeId(1)))
}

#[test]
fn route_asks_hint_first_and_suspects_last() {
    let (mut route, view) = (Route::default(), View { suspected: [NodeId(1)].into(), ..view() });
    assert_eq!(route.next(&view, &NODES, Some(NodeId(9))), Next::Ask(NodeId(2)));
    for node in [3, 2, 1].map(NodeId) {
        assert_eq!(route.next(&view, &NODES, Some(NodeId(3))), Next::Ask(node));
        route.on_declined(node, OpError::ClockAhead);
    }
    assert_eq!(route.next(&view, &NODES, None), Next::Fail(OpError::ClockAhead));
    route.restart();
    assert_eq!(route.next(&view, &NODES, None), Next::Ask(NodeId(2)));
}

#[test]
fn hint_is_not_renewed_by_a_late_reply() {
    let (end, successor) = (at(0) + TENURE, NodeId(2));
    let mut hint = Hint::new(at(0), successor);
    assert_eq!(hint.get(at(1)), Some(successor));
    hint.confirm(end, successor);
    assert_eq!(hint.get(end), None);
    // The successor has led although the replicas were asked in their order.
    hint.confirm(end, successor);
    assert_eq!((hint.get(end), hint.get(end + TENURE)), (Some(successor), None));
}

#[test]
fn route_backs_off_unless_most_are_full() {
    let full = OpError::Refused(Reason::DiskFull);
    for (second, expected) in [(OpError::ClockBehind, Next::BackOff), (full, Next::Fail(full))] {
        let mut route = Route::default();
        for (node, error) in NODES.into_iter().zip([OpError::NoLeader, second, full]) {
            route.on_declined(node, error);
        }
        assert_eq!(route.next(&view(), &NODES, None), expected);
    }
}
