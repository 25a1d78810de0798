//! The state of one core that client sessions use.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gridkv_core::account::{Kept, Owner, Unread};
use gridkv_core::acl::User;
use gridkv_core::pubsub::published;
use gridkv_core::pubsub::router::Publisher;
use gridkv_core::scripts::cache::ScriptCache;

use super::feed::Feed;
use super::session::{Client, ParsedRequests};
use super::shared::ServerNode;
use crate::peers::Cluster;
use crate::runtime::clock::wall_time;
use crate::runtime::state::CoreState;
use crate::telemetry::requests::hot_keys::HotKeys;
use crate::telemetry::requests::latencies::{Begun, Latencies};
use crate::telemetry::requests::redaction::shown_words;
use crate::telemetry::requests::slowlog::{LogKind, Slowlog};
use gridkv_core::views::SAMPLED_ONE_IN;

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

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Extends a [`CoreState`], to which it dereferences, with the state that only sessions need. It does not contain the
/// sessions, so a session can use it while the session is borrowed.
pub(crate) struct ServerState {
    pub(crate) base: CoreState,
    pub(crate) shared: Arc<ServerNode>,
    /// Bytes that clients keep here between their requests, such as those queued for EXEC.
    pub(crate) kept: Kept,
    /// Bytes of replies that clients have not read.
    pub(crate) unread: Unread,
    /// The core's connections to other nodes.
    pub(crate) cluster: Option<Box<Cluster>>,
    /// Set while clients are paused.
    pub(crate) paused: Option<Paused>,
    /// Clients with subscriptions or near caches.
    pub(crate) feed: Feed,
    pub(crate) scripts: ScriptCache,
    pub(crate) latencies: Latencies,
    pub(crate) hot_keys: HotKeys,
    pub(crate) slowlog: Slowlog,
    /// The start of the latest turn in which a reply arrived that had taken too long.
    pub(crate) slow_at: Option<Instant>,
    /// Buffer for the requests that are parsed together.
    pub(crate) batch: ParsedRequests,
}

impl Deref for ServerState {
    type Target = CoreState;

    #[inline]
    fn deref(&self) -> &CoreState {
        &self.base
    }
}

impl DerefMut for ServerState {
    #[inline]
    fn deref_mut(&mut self) -> &mut CoreState {
        &mut self.base
    }
}

impl ServerState {
    /// Lets eviction and the report of hot keys know of reads in other threads.
    pub(crate) fn take_samples(&mut self) {
        for shard in self.base.core.shards.iter_mut() {
            shard.take_samples(|key| {
                self.hot_keys.note_sample(key.token, key.bytes, SAMPLED_ONE_IN.into());
            });
        }
    }

    /// Whether the node is to be in a cluster, and is no member of one yet.
    pub(crate) fn is_joining(&self) -> bool {
        let replication = self.core.replication.as_ref();
        replication.is_some_and(|it| it.state().is_none_or(|state| state.own.is_none()))
    }

    /// The accounts for what is kept for a client between its requests.
    pub(crate) fn owner(&mut self, user: &User) -> Owner {
        let name = (!user.is_free()).then_some(&user.name[..]);
        self.kept.owner(name, self.settings.input_limit)
    }

    /// Logs a request that was slow or large, with these arguments.
    #[cold]
    fn remember(&mut self, kind: LogKind, amount: u64, arguments: &[&[u8]], client: &Client) {
        let client = (client.address.to_string(), client.name.clone());
        let len = self.settings.slowlog_len;
        self.slowlog.note(kind, amount, len, wall_time(), arguments, client);
    }

    /// Logs a request if it took too long.
    pub(crate) fn note_time(&mut self, took: Duration, arguments: &[&[u8]], client: &Client) {
        if self.settings.slowlog_threshold.is_some_and(|threshold| took > threshold) {
            self.remember(LogKind::Slow, micros(took), &shown_words(arguments), client);
        }
    }

    /// Logs a request if it, or its reply, is large.
    #[inline]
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
    pub(crate) fn note_wait(&mut self, took: Duration, arguments: &[&[u8]], client: &Client) {
        if self.has_waited_long(took) {
            self.slow_at = Some(self.now);
            self.note_time(took, arguments, client);
        }
    }

    /// Called when a reply that has come later is complete.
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

    /// Sends the messages that have come with the reply of a transaction, and returns the reply.
    #[inline]
    pub(crate) fn publish_attached<'b>(
        &mut self,
        publisher: &mut Publisher,
        bytes: &'b [u8],
    ) -> &'b [u8] {
        let (reply, entries) = published::detach(bytes);
        if !entries.is_empty() {
            self.routing.router.publish_all(publisher, entries);
        }
        reply
    }
}
