//! A job queue: producers push unique IDs, and each node has consumers that block on the list.
//!
//! The consumers are the server's state machines. The notifications between nodes are modelled: each
//! may be lost, as when a leader dies, and every node rechecks its keys periodically.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::quorum::Level;
use gridkv_cluster::{Instant, Now};
use gridkv_core::acl::User;
use gridkv_core::commands::blocking::{Action, BlockingCommand};
use gridkv_core::commands::{slot_transaction, table};
use gridkv_core::pubsub::directory::Directory;
use gridkv_core::pubsub::waiters::{Interest, Ticket, Waiter};
use gridkv_core::resp::Protocol;

use crate::report::Report;
use crate::world::driver::Core;
use crate::world::stream::stream;

/// The tags of the queue's requests. That of a push is also the ID of its element.
pub(super) const TAGS: std::ops::Range<u64> = 1 << 30..1 << 31;
const KEYS: &[&[u8]] = &[b"{bank}queue"];
/// A few elements of this size need pages.
const ELEMENT_BYTES: usize = 700;
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Default)]
struct Node {
    directory: Directory,
    /// Each has its ticket twice: while it is queued, and from its arrival on.
    consumers: BTreeMap<u64, (BlockingCommand, Option<Ticket>, Ticket)>,
    recheck_at: Instant,
    has_input: bool,
    in_flight_count: usize,
}

impl Node {
    fn on_change(&mut self, key: Option<&[u8]>) {
        let woken = self.directory.waiters().on_change(key, None);
        self.wake(woken);
    }

    fn wake(&mut self, waiters: Vec<Waiter>) {
        for waiter in waiters {
            self.has_input = true;
            self.consumers.get_mut(&waiter.connection).expect("a waiter is a consumer").0.wake();
        }
    }
}

pub(super) struct Queue {
    rng: Rng,
    nodes: BTreeMap<usize, Node>,
    last_tag: u64,
    push_percent: u8,
    acknowledged: BTreeSet<u64>,
    rejected: BTreeSet<u64>,
    delivered: BTreeSet<u64>,
    /// The consumers that were told `UNKNOWN`, could not put an element back, or whose node crashed during a pop.
    /// Each may have lost one element.
    doubtful_count: usize,
    silent: Option<u64>,
    /// True if some consumers leave during their pops.
    has_departures: bool,
    put_back_count: u64,
}

impl Queue {
    pub(super) fn new(seed: u64) -> Self {
        let mut rng = stream(seed, "queue");
        let (nodes, acknowledged, rejected, delivered) = Default::default();
        Self {
            push_percent: rng.u8(25..65),
            rng,
            nodes,
            last_tag: TAGS.start,
            acknowledged,
            rejected,
            delivered,
            doubtful_count: 0,
            silent: None,
            has_departures: seed % (1 << 32) >= crate::options::FIRST_PATIENT_SEED,
            put_back_count: 0,
        }
    }

    /// Starts a producer or a consumer.
    pub(super) fn start(&mut self, now: Now, node: usize, core: &mut Core) {
        if self.rng.u8(..100) >= self.push_percent {
            return self.start_consumer(now, node);
        }
        self.push(core);
    }

    /// Pushes an element whose notifications are all lost.
    pub(super) fn push_silently(&mut self, core: &mut Core) {
        self.push(core);
        self.silent = Some(self.last_tag);
    }

    fn push(&mut self, core: &mut Core) {
        self.last_tag += 1;
        let element = format!("{:ELEMENT_BYTES$}", self.last_tag);
        assert!(core.request(
            self.last_tag,
            &[b"RPUSH", KEYS[0], element.as_bytes()],
            Level::Quorum
        ));
    }

    pub(super) fn start_consumer(&mut self, now: Now, node: usize) {
        let (node, args) = (self.nodes.entry(node).or_default(), [b"BLPOP", KEYS[0], b"0"]);
        let command = table::resolve(args[0], || None).and_then(|it| {
            BlockingCommand::new(it, &args, Protocol::Resp3, now.wall, Some(&crate::token_key()))
        });
        let mut command = command.expect("the command blocks");
        if node.directory.waiters().must_queue(KEYS, &Interest::List) {
            command.queue_first();
        }
        self.last_tag += 1;
        node.consumers.insert(self.last_tag, (command, None, node.directory.waiters().arrive()));
    }

    pub(super) fn consumer_count(&self) -> usize {
        self.nodes.values().map(|node| node.consumers.len()).sum()
    }

    pub(super) fn has_consumers(&self, node: usize) -> bool {
        self.nodes.get(&node).is_some_and(|it| !it.consumers.is_empty())
    }

    pub(super) fn is_due(&self, now: Instant, node: usize) -> bool {
        self.nodes.get(&node).is_some_and(|it| it.has_input || it.recheck_at <= now)
    }

    /// Executes the actions of a node's consumers.
    pub(super) fn advance(&mut self, now: Instant, node: usize, core: &mut Core) {
        let Some(node) = self.nodes.get_mut(&node) else { return };
        if node.recheck_at <= now {
            node.recheck_at = now + RECHECK_INTERVAL;
            node.on_change(None);
        }
        node.has_input = false;
        while let Some((action, tag, (command, ticket, place))) =
            node.consumers.iter_mut().find_map(|(tag, it)| Some((it.0.poll()?, *tag, it)))
        {
            match action {
                Action::Send(request) | Action::PutBack(request) => {
                    node.in_flight_count += usize::from(!command.is_putting_back());
                    let args = slot_transaction::encode(&request, KEYS[0], &User::new(""), None);
                    assert!(core.request(
                        tag,
                        &args.iter().map(AsRef::as_ref).collect::<Vec<_>>(),
                        Level::Quorum
                    ));
                }
                Action::Postpone => {}
                Action::Join => {
                    let must_retry = node.directory.add_waiter(
                        (*place, Waiter { core: 0, connection: tag }),
                        KEYS,
                        &Interest::List,
                    );
                    *ticket = Some(*place);
                    if must_retry {
                        command.wake();
                    }
                }
                Action::Retry => {
                    let ticket = ticket.expect("a woken consumer is queued");
                    let woken = command.take_turn(&mut node.directory.waiters(), ticket);
                    node.wake(woken);
                }
                Action::Empty => {
                    node.in_flight_count -= 1;
                    let woken = command.report_empty(&mut node.directory.waiters(), *ticket);
                    node.wake(woken);
                }
                Action::Reply(reply) => {
                    let woken =
                        ticket.map(|it| node.directory.waiters().leave(it, KEYS, &Interest::List));
                    node.consumers.remove(&tag);
                    node.in_flight_count -= 1;
                    node.wake(woken.unwrap_or_default());
                    let reply = String::from_utf8_lossy(&reply);
                    if reply.is_empty() {
                        self.put_back_count += 1;
                    } else if reply.starts_with("-UNKNOWN") {
                        self.doubtful_count += 1;
                    } else if !reply.starts_with("-NOQUORUM") && !reply.starts_with("-LOADING") {
                        let id = reply.split_whitespace().last().and_then(|it| it.parse().ok());
                        let id = id.unwrap_or_else(|| panic!("a pop fails: {reply}"));
                        assert!(self.delivered.insert(id), "an element is delivered twice: {id}");
                    }
                }
            }
        }
    }

    pub(super) fn complete(&mut self, tag: u64, reply: Result<Vec<u8>, String>) {
        if let Some((command, ..)) = self
            .nodes
            .values_mut()
            .find_map(|it| it.consumers.get_mut(&tag).inspect(|_| it.has_input = true))
        {
            self.doubtful_count += usize::from(command.is_putting_back() && reply.is_err());
            command.on_reply(&reply.unwrap_or_else(|text| format!("-{text}\r\n").into_bytes()));
            if self.has_departures && self.silent.is_none() && tag.is_multiple_of(5) {
                command.put_back();
            }
            return;
        }
        match reply {
            Ok(_) => _ = self.acknowledged.insert(tag),
            Err(text) if text.starts_with("UNKNOWN") => return,
            Err(_) => {
                self.rejected.insert(tag);
                return;
            }
        }
        self.nodes
            .values_mut()
            .filter(|_| self.silent != Some(tag) && self.rng.bool())
            .for_each(|it| it.on_change(Some(KEYS[0])));
    }

    pub(super) fn abandon(&mut self, node: usize) {
        self.doubtful_count += self.nodes.remove(&node).map_or(0, |it| it.in_flight_count);
    }

    /// Checks the queue when consumers have been waiting for a while.
    pub(super) fn check(&self, report: &mut Report) {
        let missing: Vec<_> = self.acknowledged.difference(&self.delivered).collect();
        assert!(missing.len() <= self.doubtful_count, "elements are never delivered: {missing:?}");
        assert!(
            missing.iter().all(|it| Some(**it) != self.silent),
            "a blocked consumer is never woken"
        );
        assert!(self.rejected.is_disjoint(&self.delivered), "a rejected push is delivered");
        report.add("elements put back", self.put_back_count);
        report.add("checked: blocking pops", self.delivered.len() as u64);
    }
}
