//! Golden encodings of every message, stored in `samples.txt`. All versions from
//! [`VERSION_MIN`](super::VERSION_MIN) on must read and write the same bytes.
//!
//! To add a message, add it here and run the test with `UPDATE_SAMPLES=1`. A changed line means
//! that other nodes would misread the message: add a new message instead of changing the existing
//! one.

use std::fmt::Write;
use std::num::NonZeroU8;

use super::VERSION_MIN;
use super::anti_entropy::{ComparisonReply, ComparisonRequest, RecordsWriter, Summary};
use super::barrier::{BarrierQuery, BarrierReport, Merge};
use super::call::{Call, CallReply, ClientCommand, DatabaseUsage, Report, SelectedClients, Usage};
use super::frame::{FrameWriter, Kind};
use super::message::{
    Leadership, PeerRequest, PeerRequestKind, Reason, Reply, ReplyKind, push_reply, push_request,
};
use super::ports::{NodePorts, PortAnnouncement, PortSet};
use super::preamble::Preamble;
use super::stream::{
    LogCursor, Sample, StreamAction, StreamReply, StreamRequest, Survey, WantedRange,
};
use crate::anti_entropy::{Digest, SUBRANGE_COUNT, TokenRange};
use crate::catalog::{self, Catalog, Delta};
use crate::model::archive::{List, pack_all};
use crate::model::mutation::{self, Mutation};
use crate::model::time::WallTime;
use crate::model::token::Token;
use crate::model::{NodeId, Timestamp, Version};
use crate::topology::consensus::update::{Stamp, TopologyUpdate};
use crate::topology::consensus::{Ballot, Request, Response, encode_durable_state};
use crate::topology::slots::Backfill;
use crate::topology::tests::member;
use crate::topology::{Change, Member, Refusal, Topology};

const VERSION_7: Version = Version { timestamp: Timestamp(7 << 16), node: NodeId(2) };
const BALLOT: Ballot = Ballot { timestamp: 9 << 16, proposer: 3 };
const STAMP: Stamp = Stamp { epoch: 5, hash: 6 };

pub(super) const REQUEST_KINDS: [PeerRequestKind; 12] = {
    use PeerRequestKind::*;
    [
        Write,
        Read,
        Repair,
        Merge,
        Clock,
        StoreWatermark,
        ReadWatermark,
        Compare,
        Heads,
        Slots,
        ReadLong,
        Stream,
    ]
};

fn small_member(number: u16) -> Member {
    Member { weight: 1, version: VERSION_MIN, ..member(number) }
}

/// Returns a topology with migrating slots.
fn topology() -> Topology {
    let first = Topology::bootstrap(7, [7; 16], 2, small_member(1));
    first.apply(&Change::Join(small_member(2))).unwrap().unwrap()
}

fn changes() -> Vec<Change> {
    let filled = Backfill { first: 3, last: 9, epoch: 4 };
    vec![
        Change::Noop,
        Change::Join(small_member(3)),
        Change::Replace { joiner: small_member(3), old_id: 8 },
        Change::Leave { id: 8, is_forced: true },
        Change::Remove { id: 8 },
        Change::Evict { id: 8 },
        Change::CancelLeave { id: 8 },
        Change::SetReplicas { count: 3, acks_min: NonZeroU8::new(2) },
        Change::Backfilled(vec![(8, filled)]),
        Change::GcReport { id: 8, round: 2, floor: 77 },
        Change::Flush { timestamp: 77, node: 2 },
        Change::Recovered { id: 8, store: 5 },
        Change::Revoke([9; 32]),
        Change::SetLeaderZone(crate::topology::ZoneId::of("z")),
    ]
}

fn database_flushes() -> Vec<Vec<u8>> {
    let change = Change::FlushDatabase { timestamp: 78, database: 3 };
    let flushed = topology().apply(&change).unwrap().unwrap();
    let update = TopologyUpdate::Snapshot(Box::new(flushed));
    vec![Request::Accept { update, base: STAMP, ballot: BALLOT, change }.encode()]
}

fn requests() -> Vec<Request> {
    let latest = Stamp { epoch: STAMP.epoch + changes().len() as u64, hash: 7 };
    let update = || TopologyUpdate::Changes { base: STAMP, changes: changes(), latest };
    let (base, ballot) = (STAMP, BALLOT);
    let change = Change::Flush { timestamp: 77, node: 2 };
    let replaces = "n1".to_owned();
    vec![
        Request::Fetch(STAMP),
        Request::Prepare {
            update: update(),
            base,
            ballot,
            must_freeze: true,
            spared: 0,
            evicted: 0,
        },
        Request::Accept { update: TopologyUpdate::UpToDate, base, ballot, change },
        Request::Learn(TopologyUpdate::Snapshot(Box::new(topology()))),
        Request::Join { member: small_member(3), cluster: 7, is_empty: true, replaces },
        Request::Backfilled(vec![(8, Backfill { first: 3, last: 9, epoch: 4 })]),
    ]
}

fn responses() -> Vec<Response> {
    let (voter, ballot, accepted) = (8, BALLOT, Some((BALLOT, Change::Noop)));
    vec![
        Response::Update(TopologyUpdate::UpToDate),
        Response::Lagging(STAMP),
        Response::Promised { voter, ballot, accepted, latest: 3 },
        Response::Accepted { voter, ballot },
        Response::Nack(BALLOT),
        Response::Pending,
        Response::Rejected(Refusal::Outdated),
    ]
}

fn peer_requests() -> Vec<Vec<u8>> {
    let (value, expires_at) = (Some(&b"value"[..]), Some(WallTime::from_millis(5)));
    let mutation = Mutation::new(b"key", value, VERSION_7).with_expiry(expires_at);
    let mutation = mutation::encode(&mutation);
    let push = |kind| {
        let mut body = Vec::new();
        push_request(PeerRequest { id: 6, epoch: 5, kind }, &mutation, &mut body);
        body
    };
    REQUEST_KINDS.map(push).to_vec()
}

pub(super) fn reply_kinds() -> [ReplyKind; 16] {
    let written = |leadership| ReplyKind::Written { replaced: true, leadership };
    [
        written(Leadership::None),
        written(Leadership::Unknown),
        written(Leadership::Outdated),
        written(Leadership::Promised(4, 3)),
        written(Leadership::Serving(4, 3)),
        ReplyKind::Found { pending: VERSION_7 },
        ReplyKind::Preempted { by: VERSION_7 },
        ReplyKind::Refused { epoch: 5, reason: Reason::Overloaded },
        ReplyKind::Clock,
        ReplyKind::StoredWatermark { mark: VERSION_7 },
        ReplyKind::Compared { is_complete: true },
        ReplyKind::Slots,
        ReplyKind::Omitted { version: VERSION_7 },
        ReplyKind::Long { pending: VERSION_7 },
        ReplyKind::Streamed,
        ReplyKind::ComparedWithGaps { is_complete: true },
    ]
}

fn replies() -> Vec<Vec<u8>> {
    let push = |reply| {
        let mut body = Vec::new();
        push_reply(reply, &[], &mut body);
        body
    };
    reply_kinds().into_iter().map(|kind| Reply::new(6, kind)).map(push).collect()
}

fn comparisons() -> Vec<Vec<u8>> {
    let range = TokenRange { first: Token(3), last: Token(9) };
    let request =
        |summary| ComparisonRequest { range, newer_than: Timestamp(4), summary }.encode().to_vec();
    let reply = |reply: ComparisonReply<'_>| reply.encode().to_vec();
    let digest = Digest { count: 2, sum: 6 };
    let mut records = RecordsWriter::new(&[(Token(5), VERSION_7)]);
    records.push(&Mutation::new(b"key", None, VERSION_7));
    vec![
        request(Summary::Digest(digest)),
        request(Summary::Versions(vec![(Token(5), VERSION_7)])),
        reply(ComparisonReply::Equal),
        reply(ComparisonReply::TooMany),
        reply(ComparisonReply::Subranges([digest; SUBRANGE_COUNT])),
        records.finish(Some(Token(7))).to_vec(),
    ]
}

fn exports() -> Vec<Vec<u8>> {
    let (key, entry) = (b"key".to_vec(), b"entry".to_vec());
    let key = super::call::ExportedKey { token: 3, key, version: (4, 5), entry };
    let call = Call::Export { from: 1, to: 2, budget: 3 };
    vec![call.encode(6), CallReply::Exported(vec![key], Some(7)).encode(6)]
}

fn barriers() -> Vec<Vec<u8>> {
    let merges = vec![Merge { source: 4, age_us: 5, slots: vec![6] }];
    let query = BarrierQuery { epoch: 1, age_us: 2, log_ends: vec![3], merges, needs_sync: true };
    let report = BarrierReport {
        log_ends: vec![1],
        lagging: vec![2],
        abandoned: vec![(3, 4)],
        placement_age_us: 5,
        leaders: vec![(6, 7)],
        doubt_age_us: Some(8),
        is_serving: true,
        is_settled: false,
        unmerged: vec![9],
        is_synced: true,
    };
    vec![Call::Barrier(query.into()).encode(6), CallReply::Barrier(report.into()).encode(6)]
}

fn calls() -> Vec<Vec<u8>> {
    let calls = [
        Call::Scan { from: 1, to: 2, budget: 3 },
        Call::Count,
        Call::HasCleared { timestamp: 4, node: 5 },
        Call::Snapshot { name: "name".to_owned(), cut: 4 },
        Call::SnapshotStatus("name".to_owned()),
    ];
    let responses = [
        CallReply::Keys(vec![b"key".to_vec()], Some(3), vec![b"open".to_vec()]),
        CallReply::Count(4),
        CallReply::Bool(true),
        CallReply::Path("/path".to_owned()),
        CallReply::NotServing,
        CallReply::Failed("why".to_owned()),
    ];
    let responses = responses.iter().map(|it| it.encode(6));
    calls.iter().map(|it| it.encode(6)).chain(responses).collect()
}

/// Returns the messages added in version 12.
fn ranges() -> Vec<Vec<u8>> {
    let call = Call::Range { first: b"a".to_vec(), end: Some(b"b".to_vec()), budget: 3 };
    let response = CallReply::Range(vec![b"key".to_vec()], Some(b"next".to_vec()), Vec::new());
    vec![call.encode(6), response.encode(6), CallReply::Unordered.encode(6)]
}

/// Returns the calls by which members report their state.
fn reports() -> Vec<Vec<u8>> {
    let problems = vec!["why".to_owned()];
    let report = Report { problems, ops_per_second: 3, p99_us: [4, 5], free_bytes: Some(6) };
    let database = DatabaseUsage { size: Some((1, 2)), ops_per_second: 3, term: Some((4, 5)) };
    let awaited_keys = vec![(b"k".to_vec(), 7)];
    let usage = Box::new(Usage { databases: vec![database], blocked_count: 6, awaited_keys });
    vec![
        Call::Report.encode(6),
        CallReply::Report(report).encode(6),
        Call::Usage.encode(6),
        CallReply::Usage(usage).encode(6),
    ]
}

/// Returns the messages added in version 19.
fn ports() -> Vec<Vec<u8>> {
    let set = PortSet { main: "host:1".parse().unwrap(), masters: vec![2], replicas: vec![3] };
    let ports = NodePorts { first_slots: vec![0], plain: Some(set), tls: None };
    let clients = super::ports::ClientState { is_draining: true, serves_discovery: false };
    let announcement =
        Box::new(PortAnnouncement { run_id: 4, sequence: 5, map_digest: 7, ports, clients });
    vec![Call::Ports(announcement.clone()).encode(6), CallReply::Ports(8, announcement).encode(6)]
}

fn catalog() -> Vec<Vec<u8>> {
    let mut catalog = Catalog::default();
    let entry = catalog.draft(WallTime::EPOCH, catalog::Kind::User, "name", Some(b"on".to_vec()));
    catalog.merge(vec![entry]);
    let delta =
        Box::new(catalog.delta(Some(&Delta { inventory: Some(Vec::new()), ..Delta::default() })));
    vec![
        Call::Catalog(delta.clone()).encode(6),
        CallReply::Catalog(delta).encode(6),
        catalog.encode_users(),
    ]
}

fn clients() -> Vec<Vec<u8>> {
    let arguments = vec![b"CLIENT".to_vec(), b"LIST".to_vec()];
    let command = ClientCommand { user: "name".to_owned(), caller: 3, arguments };
    let selected = SelectedClients { count: 2, lines: "id=3".to_owned() };
    vec![Call::Clients(Box::new(command)).encode(6), CallReply::Clients(selected).encode(6)]
}

fn streams() -> Vec<Vec<u8>> {
    let (mut ranges, mut samples, mut records) = (Vec::new(), Vec::new(), Vec::new());
    pack_all(&mut ranges, [WantedRange { first: Token(3), last: Token(9), epoch: 4 }]);
    let sample =
        Sample { token: Token(5), version: VERSION_7, cursor: LogCursor(6), preceding_bytes: 2 };
    pack_all(&mut samples, [sample]);
    pack_all(&mut records, [Mutation::new(b"key", Some(b"value"), VERSION_7)]);
    let request = |action| StreamRequest { action, ranges: List::new(&ranges) }.encode(Token(3));
    let survey = Survey { record_count: 1, bytes: 7, end: LogCursor(8) };
    let encodings = [
        request(StreamAction::Survey(2)),
        request(StreamAction::Read(LogCursor(6), LogCursor(8))),
        StreamReply::Survey(survey, List::new(&samples)).encode(),
        StreamReply::Records(LogCursor(7), List::new(&records)).encode(),
    ];
    encodings.map(|it| it.to_vec()).into()
}

fn samples() -> String {
    let mut frame = Vec::new();
    FrameWriter::default().write(Kind::Call, 5, b"body", &mut frame);
    let preamble = Preamble { version: 11, version_min: 10, ..Preamble::new(4, true) };
    let evictions = CallReply::Evictions { run_id: "run".to_owned(), count: 3, is_active: true };
    let groups = [
        ("preamble", vec![preamble.encode().to_vec()]),
        ("frame", vec![frame]),
        // The checksum precedes the archive.
        ("kept", vec![encode_durable_state(&topology()).split_off(16)]),
        ("request", requests().iter().map(Request::encode).collect()),
        ("answer", responses().iter().map(Response::encode).collect()),
        ("ask", peer_requests()),
        ("reply", replies()),
        ("comparison", comparisons()),
        ("leader", crate::leader::tests::message_samples()),
        ("head", vec![crate::leader::tests::head_sample()]),
        ("call", calls()),
        ("range", ranges()),
        ("report", reports()),
        ("ports", ports()),
        ("catalog", catalog()),
        ("pubsub", super::pubsub::samples().0.iter().map(|it| it.encode()).collect()),
        ("scripts", vec![Call::KillScripts.encode(6)]),
        ("export", exports()),
        ("barrier", barriers()),
        ("clients", clients()),
        ("flushdb", database_flushes()),
        ("stream", streams()),
        ("evictions", vec![Call::Evictions.encode(6), evictions.encode(6)]),
    ];
    let mut text = String::new();
    for (name, encodings) in groups {
        for (number, bytes) in encodings.iter().enumerate() {
            write!(text, "{name} {number} ").unwrap();
            bytes.iter().for_each(|byte| write!(text, "{byte:02x}").unwrap());
            text.push('\n');
        }
    }
    text
}

#[test]
fn encodings_match_golden_samples() {
    let samples = samples();
    if std::env::var_os("UPDATE_SAMPLES").is_some() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/wire/samples.txt");
        return std::fs::write(path, samples).unwrap();
    }
    let golden = include_str!("samples.txt");
    for (golden, actual) in golden.lines().zip(samples.lines()) {
        assert_eq!(golden, actual, "the encoding of an existing message changed");
    }
    assert_eq!(golden.lines().count(), samples.lines().count(), "run it with UPDATE_SAMPLES=1");
}

/// Messages written by one version must be readable by the others.
#[test]
fn samples_are_read_by_every_version() {
    for request in requests() {
        assert_eq!(Request::decode(&request.encode()).as_ref(), Ok(&request));
    }
    for response in responses() {
        assert_eq!(Response::decode(&response.encode()).as_ref(), Ok(&response));
    }
}
