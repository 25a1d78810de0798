//! One core: a thread, its shards, its clients.
//!
//! ```text
//!            +--------------------------- turn ---------------------------+
//!            |                                                            |
//!   sockets -> data ring -> sessions: parse, prefetch, execute -> replies -> data ring -> sockets
//!            |                   |            ^                           |
//!   mailbox -> calls, requests   |            |                           |
//!            |  of other cores --+-> shards --+   links -> other cores' mailboxes
//!            |                                                            |
//!            +--> timers: expiry, time-outs --> yield to tasks, or sleep -+
//! ```
//!
//! [`CoreState`] is the state that commands use, [`Server`] the connections, and [`Runtime`] both; the
//! loop that drives them is in [`event_loop`].
//!
//! # Invariants
//!
//! - Everything in here belongs to one thread. Other threads reach it only through a
//!   [`Message`](mailbox::Message).
//! - Decisions about keys are made by the [`Core`]. This room gives it events, and carries out its outputs.
//! - A panic ends only the core that it happened on: its clients are disconnected, calls for its
//!   shards fail with an error that says so, and the other cores go on.

pub(crate) mod build;
pub(crate) mod clock;
pub(crate) mod cpus;
pub(crate) mod data;
#[expect(unsafe_code, reason = "the kernel is handed buffers that the stores own")]
mod disk;
pub(crate) mod event_loop;
pub(crate) mod executor;
#[expect(unsafe_code, reason = "the C library is handed a function")]
pub(crate) mod fork;
pub(crate) mod host;
pub(crate) mod mailbox;
pub(crate) mod node;
pub(crate) mod routing;
pub(crate) mod shutdown;
#[cfg(feature = "node")]
pub(crate) mod sockets;
pub(crate) mod spin;
pub(crate) mod startup;
mod stores;
pub(crate) mod tasks;
pub(crate) mod token_keys;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gridkv_core::account::{Kept, Owner, Unread};
#[cfg(feature = "node")]
use gridkv_core::acl::User;
use gridkv_core::machine::{Core, QueueLengths};
use gridkv_core::replication::Lookups;
#[cfg(feature = "node")]
use gridkv_core::scripts::cache::ScriptCache;
use gridkv_storage::disk::IoPort;
use gridkv_storage::{LogStats, Stats};

use self::clock::wall_time;
use self::routing::Routing;
use self::tasks::{ShardAccess, Tasks};
use crate::config::Config;
#[cfg(feature = "node")]
use crate::peers::{Cluster, LinkEvent};
use crate::runtime::node::Node;
use crate::server::Server;
#[cfg(feature = "node")]
use crate::server::feed::Feed;
#[cfg(feature = "node")]
use crate::server::session::{Client, ParsedRequests};
use crate::telemetry::counters::Counters;
use crate::telemetry::hot_keys::HotKeys;
use crate::telemetry::rates::{PerSecond, Rates};
#[cfg(feature = "node")]
use crate::telemetry::requests::latencies::{Begun, Latencies};
#[cfg(feature = "node")]
use crate::telemetry::requests::redaction::shown_words;
use crate::telemetry::requests::slowlog::{LogKind, Slowlog};
use crate::telemetry::turns::{Longest, Turns};
use crate::telemetry::waits::Queues;

/// The sizes of a request and its reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sizes {
    pub(crate) request_bytes: usize,
    pub(crate) reply_bytes: usize,
}

/// A time in which clients wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Paused {
    pub(crate) until: Instant,
    /// Whether requests that only read wait, too.
    pub(crate) all: bool,
}

/// All that a core has besides its connections: its keys ([`Core`]), its links to other nodes, its settings and its
/// figures. It is apart from the [`Server`], so that a session can use it while the session is borrowed.
pub(crate) struct CoreState {
    pub(crate) id: usize,
    pub(crate) node: Arc<Node>,
    pub(crate) core: Core,
    /// Bytes that clients keep here between their requests, such as those queued for EXEC.
    pub(crate) kept: Kept,
    /// Bytes of replies that clients have not read.
    pub(crate) unread: Unread,
    /// The core's connections to other nodes.
    #[cfg(feature = "node")]
    pub(crate) cluster: Option<Box<Cluster>>,
    /// Descriptors that the data ring has found ready.
    pub(crate) ready: Vec<u32>,
    /// Events on connections to other nodes.
    #[cfg(feature = "node")]
    pub(crate) link_events: Vec<LinkEvent>,
    /// Runs the stores' disk operations.
    pub(crate) io: IoPort,
    /// The options, as changed by `CONFIG SET` on all cores.
    pub(crate) settings: Config,
    /// Set while clients are paused.
    pub(crate) paused: Option<Paused>,
    pub(crate) routing: Routing,
    /// Clients with subscriptions or near caches.
    #[cfg(feature = "node")]
    pub(crate) feed: Feed,
    #[cfg(feature = "node")]
    pub(crate) scripts: ScriptCache,
    pub(crate) counters: Counters,
    #[cfg(feature = "node")]
    pub(crate) latencies: Latencies,
    pub(crate) queues: Queues,
    pub(crate) rates: Rates,
    pub(crate) hot_keys: HotKeys,
    pub(crate) slowlog: Slowlog,
    /// The start of the latest turn in which a reply arrived that had taken too long.
    pub(crate) slow_at: Option<Instant>,
    pub(crate) tasks: Rc<Tasks>,
    pub(crate) turns: Rc<Turns>,
    pub(crate) now: Instant,
    /// With read leases, when the latest mail was read: it may be younger than the turn, and than the end of a lease.
    pub(crate) mail_at: Instant,
    /// Buffer for the requests that are parsed together.
    #[cfg(feature = "node")]
    pub(crate) batch: ParsedRequests,
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl CoreState {
    /// Whether keys have copies on other nodes, so that this core cannot serve them alone.
    #[inline]
    pub(crate) fn is_replicated(&self) -> bool {
        self.core.replication.is_some()
    }

    /// Whether the node is to be in a cluster, and is no member of one yet.
    pub(crate) fn is_joining(&self) -> bool {
        let replication = self.core.replication.as_ref();
        replication.is_some_and(|it| it.state().is_none_or(|state| state.own.is_none()))
    }

    /// Access to the shards for a task of the embedding service.
    pub(crate) fn shard_access(&self) -> ShardAccess {
        ShardAccess::new(&self.tasks, self.id)
    }

    /// The accounts for what is kept for a client between its requests.
    #[cfg(feature = "node")]
    pub(crate) fn owner(&mut self, user: &User) -> Owner {
        let name = (!user.is_free()).then_some(&user.name[..]);
        self.kept.owner(name, self.settings.input_limit)
    }

    /// Logs a request that was slow or large, with these arguments.
    #[cold]
    #[cfg(feature = "node")]
    fn remember(&mut self, kind: LogKind, amount: u64, arguments: &[&[u8]], client: &Client) {
        let client = (client.address.to_string(), client.name.clone());
        let len = self.settings.slowlog_len;
        self.slowlog.note(kind, amount, len, wall_time(), arguments, client);
    }

    /// Logs a request if it took too long.
    #[cfg(feature = "node")]
    pub(crate) fn note_time(&mut self, took: Duration, arguments: &[&[u8]], client: &Client) {
        if self.settings.slowlog_threshold.is_some_and(|threshold| took > threshold) {
            self.remember(LogKind::Slow, micros(took), &shown_words(arguments), client);
        }
    }

    /// Logs a request if it, or its reply, is large.
    #[inline]
    #[cfg(feature = "node")]
    pub(crate) fn note_sizes(
        &mut self,
        Sizes { request_bytes, reply_bytes }: Sizes,
        arguments: &[&[u8]],
        client: &Client,
    ) {
        if self.settings.large_request.is_some_and(|limit| request_bytes > limit) {
            self.remember(
                LogKind::LargeRequest,
                request_bytes as u64,
                &shown_words(arguments),
                client,
            );
        }
        if self.settings.large_reply.is_some_and(|limit| reply_bytes > limit) {
            self.remember(LogKind::LargeReply, reply_bytes as u64, &shown_words(arguments), client);
        }
    }

    /// Whether a request has waited too long, and is the first in this turn: one cause often delays many requests, and
    /// the first represents them.
    fn has_waited_long(&self, took: Duration) -> bool {
        self.slow_at != Some(self.now)
            && self.settings.slowlog_threshold.is_some_and(|threshold| took > threshold)
    }

    /// Logs a request if it has waited too long, and is the first in this turn.
    #[cfg(feature = "node")]
    pub(crate) fn note_wait(&mut self, took: Duration, arguments: &[&[u8]], client: &Client) {
        if self.has_waited_long(took) {
            self.slow_at = Some(self.now);
            self.note_time(took, arguments, client);
        }
    }

    /// Called when a reply that has come later is complete.
    #[cfg(feature = "node")]
    pub(crate) fn complete(&mut self, begun: Begun, reply_bytes: usize, client: &Client) {
        let Some(command) = begun.command else { return };
        if self.hot_keys.is_large(reply_bytes)
            && let Some(key) = begun.whole_key().filter(|_| command.keys.first > 0)
        {
            self.hot_keys.note_large(key, reply_bytes);
        }
        self.latencies.complete(&begun, reply_bytes);
        let took = self.now.saturating_duration_since(begun.at);
        let is_slow = self.has_waited_long(took);
        let is_large = self.settings.large_reply.is_some_and(|limit| reply_bytes > limit);
        if is_slow || is_large {
            let (name, key) = (command.name.to_ascii_uppercase(), begun.key());
            let mut arguments: Vec<&[u8]> = name.split('|').map(str::as_bytes).collect();
            arguments.extend((!key.is_empty()).then_some(&key[..]));
            if is_slow {
                self.slow_at = Some(self.now);
                self.remember(LogKind::Slow, micros(took), &arguments, client);
            }
            if is_large {
                self.remember(LogKind::LargeReply, reply_bytes as u64, &arguments, client);
            }
        }
    }

    /// Counts the requests that wait at the end of a turn.
    pub(crate) fn count_waits(&mut self, now: Instant) {
        let QueueLengths { cores, disk, log, replicas } = self.core.queue_lengths();
        let counts = [cores, disk, log, replicas];
        self.queues.end_turn(now, counts, &mut self.counters.waits);
    }

    /// Whether so many requests wait that no further one is begun.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.core.is_full() || self.core.waiting_bytes() >= self.settings.waiting_limit
    }

    /// Whether all clients together have left so many replies unread that some of them have to wait.
    #[inline]
    pub(crate) fn is_unread(&self) -> bool {
        self.unread.bytes() >= self.settings.waiting_limit
    }

    /// The most bytes that `count` outstanding values can have: each may be as long as the longest value so far.
    #[inline]
    pub(crate) fn bytes_of_values(&self, count: usize) -> usize {
        if count == 0 {
            return 0;
        }
        count.saturating_mul(self.node.longest_value.load(Ordering::Relaxed))
    }
}

/// A core's state, for `INFO` and the metrics.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Snapshot {
    pub(crate) counters: Counters,
    pub(crate) per_second: PerSecond,
    pub(crate) store: Stats,
    /// `None` if the stores have no logs.
    pub(crate) log: Option<LogStats>,
    pub(crate) client_count: u64,
    /// Clients with subscriptions; and clients with near caches, the keys that they have read, and their prefixes.
    pub(crate) subscriber_count: usize,
    pub(crate) tracking_counts: [usize; 3],
    /// Bytes of buffers that belong to clients.
    pub(crate) client_bytes: u64,
    /// Bytes of requests that wait. Some may be counted twice: on the core that has asked, and on the
    /// one where they wait.
    pub(crate) waiting_bytes: u64,
    /// The part of `waiting_bytes` that was copied on this core.
    pub(crate) copied_bytes: u64,
    /// Bytes of replies that clients have not read.
    pub(crate) unread_bytes: u64,
    pub(crate) longest: Longest,
}

/// One core's state and its connections.
pub(crate) struct Runtime {
    // Dropped before the stores in the state: the kernel must release their memory before it is
    // freed.
    pub(crate) server: Server,
    pub(crate) state: CoreState,
}

impl Runtime {
    pub(crate) fn snapshot(&self) -> Snapshot {
        let (mut store, mut log) = (Stats::default(), None);
        for shard in self.state.core.shards.iter() {
            store.add(&shard.stats());
            if let Some(stats) = shard.log_stats() {
                log.get_or_insert_with(LogStats::default).add(&stats);
            }
        }
        let lookups =
            self.state.core.replication.as_ref().map_or_else(Lookups::default, |it| it.lookups);
        store.hit_count += lookups.hit_count;
        store.miss_count += lookups.miss_count;
        #[cfg(feature = "node")]
        let (subscriber_count, tracking_counts, shared_bytes) = {
            let Feed { fanout, trackers, .. } = &self.state.feed;
            (fanout.subscriptions.subscriber_count(), trackers.counts(), fanout.shared_bytes())
        };
        #[cfg(not(feature = "node"))]
        let (subscriber_count, tracking_counts, shared_bytes) = (0, [0; 3], 0);
        Snapshot {
            subscriber_count,
            tracking_counts,
            counters: self.state.counters,
            per_second: self.state.rates.per_second(),
            store,
            log,
            client_count: self.server.client_count() as u64,
            client_bytes: (self.server.client_bytes() + shared_bytes) as u64,
            waiting_bytes: self.state.core.waiting_bytes() as u64,
            copied_bytes: self.state.core.copied_bytes() as u64,
            unread_bytes: (self.state.unread.bytes() + shared_bytes) as u64,
            longest: self.state.turns.longest(),
        }
    }

    pub(crate) fn reset_stats(&mut self) {
        self.state.counters = Counters::default();
        self.state.turns.reset(self.state.now);
        #[cfg(feature = "node")]
        self.state.latencies.reset();
        self.state
            .core
            .replication
            .iter_mut()
            .for_each(|replication| replication.lookups = Lookups::default());
        for shard in self.state.core.shards.iter_mut() {
            shard.reset_stats();
        }
    }
}
