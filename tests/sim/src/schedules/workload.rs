//! The requests of a schedule, nearly all for one slot, and the checks of their results.
//!
//! Appends of unique IDs make a value reveal the order of its writes (Kingsbury and Alvaro, "Elle",
//! VLDB 2020). One untagged key also receives plain writes, one at a time, so that its first ID only
//! increases. The slot also holds the accounts of [`crate::workloads::transfers`].

use std::collections::BTreeMap;

use fastrand::Rng;
use gridkv_cluster::Instant;
use gridkv_cluster::quorum::Level;
use gridkv_core::error::Outcome;

use super::backlog::{self, Backlog};
use super::cache::{self, Cache};
use super::queue::{self, Queue};
use super::{full_disks, slow_links};
use crate::report::Report;
use crate::workloads::transfers::{Bank, FIRST_TAG, account};
use crate::world::driver::{Call, CallResult, Core};
use crate::world::effect::Completion;
use crate::world::stream::stream;

/// The last key is in the next slot, so that a shared batch can use two.
const KEYS: [&[u8]; 4] = [b"bank", b"{bank}a", b"{bank}b", b"{bank28397}c"];
const UNTAGGED: usize = 0;
const ID_BYTES: usize = 4;
/// Every other plain write is padded with spaces, so that later appends become deltas.
const PADDED_BYTES: usize = gridkv_cluster::model::delta::VALUE_BYTES_MIN;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Read(Level),
    Append,
    Set,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    Pending,
    Unknown,
    NotApplied,
    /// Has the IDs that a read found, or the position of an append.
    Done(Instant, Vec<usize>),
}

/// Its index is its ID.
#[derive(Debug)]
struct Operation {
    node: usize,
    key: usize,
    kind: Kind,
    invoked_at: Instant,
    state: State,
}

impl Operation {
    fn result(&self) -> Option<&[usize]> {
        if let State::Done(_, ids) = &self.state { Some(ids) } else { None }
    }

    fn precedes(&self, other: &Self) -> bool {
        matches!(self.state, State::Done(at, _) if at < other.invoked_at)
    }
}

pub(super) struct Workload {
    rng: Rng,
    untagged_percent: u8,
    read_percent: u8,
    pub(super) ignores_results: bool,
    operations: Vec<Operation>,
    pub(super) bank: Bank,
    pub(super) queue: Queue,
    pub(super) cache: Option<Cache>,
    pub(super) backlog: Option<Backlog>,
    /// Set for the runs with large values, which check their own replies. By tag.
    pub(super) replies: Option<BTreeMap<u64, Completion>>,
    /// The index of the first of the final reads.
    final_reads: Option<usize>,
}

impl Workload {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = stream(seed, "workload");
        let has_large_values = [full_disks::SEEDS, slow_links::SEEDS, super::neighbors::SEEDS]
            .iter()
            .any(|it| it.contains(&seed));
        Self {
            untagged_percent: [0, 30, 95][rng.usize(..3)],
            read_percent: [0, 0, 70][rng.usize(..3)],
            rng,
            operations: Vec::new(),
            bank: Bank::new(seed),
            queue: Queue::new(seed),
            cache: Cache::new(seed),
            backlog: Backlog::new(seed)
                .filter(|_| !cache::SEEDS.contains(&seed) && !has_large_values),
            replies: has_large_values.then(Default::default),
            final_reads: None,
            ignores_results: false,
        }
    }

    pub(super) fn start(&mut self, now: Instant, node: usize, core: &mut Core) {
        let key = if self.rng.u8(..100) < self.untagged_percent {
            UNTAGGED
        } else {
            self.rng.usize(1..KEYS.len())
        };
        let is_setting =
            || self.operations.iter().any(|it| it.kind == Kind::Set && it.state == State::Pending);
        let kind = match self.rng.u8(..10) {
            _ if self.rng.u8(..100) < self.read_percent => Kind::Read(Level::Linearizable),
            0 => Kind::Read(Level::Quorum),
            1..3 => Kind::Read(Level::Linearizable),
            3..5 if key != UNTAGGED => {
                let call = self.bank.draw_call();
                return core.call(
                    self.bank.begin(now, &call),
                    &account(0),
                    call,
                    Level::Linearizable,
                );
            }
            3..8 if key == UNTAGGED => {
                if is_setting() {
                    Kind::Read(Level::Linearizable)
                } else {
                    Kind::Set
                }
            }
            _ => Kind::Append,
        };
        self.begin(core, Operation { node, key, kind, invoked_at: now, state: State::Pending });
    }

    fn begin(&mut self, core: &mut Core, operation: Operation) {
        let (tag, key) = (self.operations.len() as u64, KEYS[operation.key]);
        let mut value = format!("{tag:0ID_BYTES$}").into_bytes();
        if operation.kind == Kind::Set && tag % 2 == 1 {
            value.resize(PADDED_BYTES, b' ');
        }
        match operation.kind {
            Kind::Read(level) => core.call(tag, key, Call::Get, level),
            Kind::Set => core.call(tag, key, Call::Set { value, expires_at: None }, Level::Quorum),
            Kind::Append => assert!(core.request(tag, &[b"APPEND", key, &value], Level::Quorum)),
        }
        self.operations.push(operation);
    }

    pub(super) fn read_all(&mut self, now: Instant, node: usize, core: &mut Core) {
        self.final_reads = Some(self.operations.len());
        for key in 0..KEYS.len() {
            self.begin(
                core,
                Operation {
                    node,
                    key,
                    kind: Kind::Read(Level::Linearizable),
                    invoked_at: now,
                    state: State::Pending,
                },
            );
        }
        core.call(
            self.bank.begin(now, &Call::Audit),
            &account(0),
            Call::Audit,
            Level::Linearizable,
        );
    }

    pub(super) fn has_final_reads(&self) -> bool {
        self.final_reads
            .is_some_and(|first| self.operations[first..].iter().all(|it| it.result().is_some()))
    }

    pub(super) fn abandon(&mut self, node: usize) {
        self.queue.abandon(node);
        self.backlog.iter_mut().for_each(|it| it.abandon(node));
        let pending =
            self.operations.iter_mut().filter(|it| it.node == node && it.state == State::Pending);
        pending.for_each(|it| it.state = State::Unknown);
    }

    pub(super) fn complete(&mut self, now: Instant, tag: u64, completion: Completion) {
        if self.ignores_results {
            return;
        }
        if let Some(replies) = &mut self.replies {
            return assert!(replies.insert(tag, completion).is_none(), "a request completes twice");
        }
        if let Some(cache) = self.cache.as_mut().filter(|_| cache::TAGS.contains(&tag)) {
            return cache.complete(now, tag, completion);
        }
        if let Some(backlog) = self.backlog.as_mut().filter(|_| backlog::TAGS.contains(&tag)) {
            return backlog.complete(tag, completion);
        }
        if tag >= FIRST_TAG {
            return self.bank.complete(now, tag, completion);
        }
        let number =
            |text: &[u8]| String::from_utf8_lossy(text).trim().parse::<usize>().expect("a number");
        let state = match completion {
            Completion::Command(reply) if queue::TAGS.contains(&tag) => {
                return self.queue.complete(tag, reply);
            }
            Completion::Call(Ok(CallResult::Found(_, Some(ids)))) => State::Done(
                now,
                ids.chunks(ID_BYTES).filter(|it| it[0] != b' ').map(number).collect(),
            ),
            Completion::Call(Ok(_)) => State::Done(now, Vec::new()),
            Completion::Command(Ok(reply)) => {
                State::Done(now, vec![number(&reply[1..]) / ID_BYTES - 1])
            }
            Completion::Call(Err(error)) if error.outcome() == Outcome::Unknown => State::Unknown,
            Completion::Command(Err(text)) if text.starts_with("UNKNOWN") => State::Unknown,
            _ => State::NotApplied,
        };
        let previous = std::mem::replace(&mut self.operations[tag as usize].state, state);
        assert_eq!(previous, State::Pending, "a request completes twice");
    }

    pub(super) fn check(&self, report: &mut Report) {
        self.backlog.iter().for_each(|it| it.check(report));
        self.bank.audits.iter().for_each(|audit| self.bank.check(audit));
        report.add("checked: audits", self.bank.audits.len() as u64);
        for (id, operation) in self.operations.iter().enumerate() {
            assert_ne!(operation.state, State::Pending, "request {id} never completes");
            let Some(result) = operation.result() else {
                report.count(&format!("operations: {:?}", operation.state));
                continue;
            };
            if let Kind::Read(_) = operation.kind {
                for (position, it) in result.iter().enumerate() {
                    assert!(
                        !result[..position].contains(it),
                        "a write is applied twice: {it} in {id}"
                    );
                    assert_ne!(
                        self.operations[*it].state,
                        State::NotApplied,
                        "a rejected write is visible: {it}"
                    );
                }
            }
            match (operation.kind, operation.key) {
                (Kind::Read(_), UNTAGGED) => self.check_register(id, result),
                (_, UNTAGGED) => {}
                _ => self.check_list(id, result),
            }
            report.count(if operation.kind == Kind::Append {
                "checked: appends"
            } else {
                "checked: others"
            });
        }
    }

    /// Checks the result of an operation on a key that is only appended to.
    fn check_list(&self, id: usize, result: &[usize]) {
        let operation = &self.operations[id];
        let last = self.operations[self.final_reads.expect("the run is over") + operation.key]
            .result()
            .unwrap_or_default();
        let is_append = operation.kind == Kind::Append;
        let is_kept =
            if is_append { last.get(result[0]) == Some(&id) } else { last.starts_with(result) };
        assert!(is_kept, "a write is lost: {id} {operation:?}, finally {last:?}");
        let length = |it: &Operation| {
            it.result()
                .map_or(0, |ids| if it.kind == Kind::Append { ids[0] + 1 } else { ids.len() })
        };
        for earlier in self.operations[..id].iter().filter(|it| it.key == operation.key) {
            // The appends through one node are the pipeline of one client.
            let is_pipelined =
                is_append && earlier.kind == Kind::Append && earlier.node == operation.node;
            let is_ordered = length(earlier) + usize::from(is_append) <= length(operation);
            assert!(
                is_ordered || !(earlier.precedes(operation) || is_pipelined),
                "a result is stale: {id} {operation:?} after {earlier:?}"
            );
        }
    }

    /// Checks that a read of the untagged key misses no plain write that it must see.
    fn check_register(&self, id: usize, result: &[usize]) {
        let operation = &self.operations[id];
        let set_of = |ids: &[usize]| {
            ids.first().copied().filter(|it| self.operations[*it].kind == Kind::Set)
        };
        let found = set_of(result);
        // A write with an unknown outcome may take effect at any time.
        if found.is_some_and(|it| self.operations[it].state == State::Unknown) {
            return;
        }
        for (earlier_id, earlier) in self.operations[..id].iter().enumerate() {
            let required = match earlier.kind {
                _ if earlier.key != UNTAGGED || !earlier.precedes(operation) => None,
                Kind::Set => Some(earlier_id),
                Kind::Read(Level::Linearizable) => earlier.result().and_then(set_of),
                _ => None,
            };
            assert!(
                found >= required,
                "a plain write is missed: {id} {operation:?} after {earlier_id} {earlier:?}"
            );
        }
    }
}
