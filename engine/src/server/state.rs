//! The state of one core that client sessions use.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gridkv_cluster::user_lease::UserLease;
use gridkv_cluster::{Token, TokenKey};
use gridkv_core::account::{ClientAccounts, ClientMemory, UnreadReplies};
use gridkv_core::acl::User;
use gridkv_core::acl::denied::Denial;
use gridkv_core::commands::databases::{innermost, is_anchor, unqualify};
use gridkv_core::commands::monitor::attached_lines;
use gridkv_core::commands::scripts::cache::ScriptCache;
use gridkv_core::commands::table::by_full_name;
use gridkv_core::commands::table::lookup;
use gridkv_core::exec::statistics::{self, Count};
use gridkv_core::exec::{Command, Flag, Run};
use gridkv_core::pubsub::Entry;
use gridkv_core::pubsub::published;
use gridkv_core::pubsub::router::Publisher;
use gridkv_core::shard::indexes::large_keys::LARGE_BYTES_MIN;
use gridkv_core::shard::{Key, SAMPLE_INTERVAL};

use super::feed::Feed;
use super::functions::FunctionCache;
use super::session::{Client, ParsedBatch};
use super::shared::ServerNode;
use crate::clock::wall_time;
use crate::peers::PeerState;
use crate::runtime::state::CoreState;
use crate::telemetry::requests::hot_keys::SAMPLED_ONE_IN;
use crate::telemetry::requests::redaction::{identifying_words, redacted_arguments};
use crate::telemetry::requests::slowlog::{LogKind, SlowEntry, Summary};
use crate::telemetry::requests::{Family, RequestStart};

/// The number of keys of one request that count towards the hot keys.
const SAMPLED_KEY_COUNT_MAX: usize = 32;

/// A request in the form in which the slow log receives it.
#[derive(Clone, Copy)]
enum Logged<'a> {
    /// The qualified arguments of the current request.
    Current(&'a [&'a [u8]]),
    Deferred(&'a RequestStart),
}

/// The sizes of a request and its reply.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RequestSizes {
    pub(crate) request_bytes: usize,
    pub(crate) reply_bytes: usize,
}

/// An active `CLIENT PAUSE`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ClientPause {
    pub(crate) expires_at: Instant,
    pub(crate) includes_reads: bool,
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

/// Extends a [`CoreState`], to which it dereferences, with the state that only sessions need. It
/// does not contain the sessions, so a session can use it while the session is borrowed.
pub(crate) struct ServerState {
    pub(crate) base: CoreState,
    pub(crate) shared: Arc<ServerNode>,
    /// Accounts for the memory that clients hold between requests, such as commands queued for
    /// `EXEC`.
    pub(crate) client_memory: ClientMemory,
    /// Bytes of replies that clients have not read.
    pub(crate) unread: UnreadReplies,
    /// The core's connections to other nodes.
    pub(crate) cluster: Option<Box<PeerState>>,
    pub(crate) client_pause: Option<ClientPause>,
    /// Clients with subscriptions or client-side caching.
    pub(crate) feed: Feed,
    pub(crate) blocked: super::blocked_state::BlockedClients,
    pub(crate) scripts: ScriptCache,
    pub(crate) functions: FunctionCache,
    /// True until a cluster node has fetched the users and scripts after its start.
    pub(crate) awaits_catalog: bool,
    pub(crate) user_lease: UserLease,
    /// True while clients wait for that lease.
    pub(crate) awaits_users: bool,
    /// The start of the latest iteration in which a slow deferred reply was logged.
    pub(crate) delay_logged_at: Option<Instant>,
    /// The start and end of the latest wait that was compared with the slow log threshold.
    pub(crate) checked_delay: Option<(Instant, Instant)>,
    /// Buffer for the requests that are parsed together.
    pub(crate) batch: ParsedBatch,
    /// The address and token of the first key in the current input, if it was hashed for a prefetch.
    pub(crate) known_token: Option<(usize, Token)>,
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
    /// Feeds the sampled reads of other threads to eviction and hot key tracking.
    pub(crate) fn drain_read_samples(&mut self) {
        let hot_keys = &mut self.base.recorder.requests.hot_keys;
        for shard in self.base.core.shards.iter_mut() {
            shard.take_samples(|key| {
                hot_keys.record_sample(key.token, key.bytes, SAMPLE_INTERVAL.into());
            });
        }
    }

    /// Returns true if the node is configured for a cluster but is not a member yet.
    pub(crate) fn is_joining(&self) -> bool {
        let replication = self.core.replication.as_ref();
        replication.is_some_and(|it| it.state().is_none_or(|state| state.local.is_none()))
    }

    /// Keeps a shutdown from abandoning a write that is continuing.
    pub(crate) fn report_progress(&self) {
        self.port().has_progressed.store(true, Ordering::Relaxed);
    }

    /// Returns the key that places keys in slots.
    #[inline]
    pub(crate) fn token_key(&self) -> &TokenKey {
        self.core.shards.token_key()
    }

    /// Like [`ServerState::token_key`], or `None` on a standalone node, where slots need not match.
    pub(crate) fn cluster_key(&self) -> Option<&TokenKey> {
        self.is_replicated().then(|| self.token_key())
    }

    /// Returns the accounts that are charged for memory a client holds between requests.
    pub(crate) fn accounts_for(&mut self, user: &User) -> ClientAccounts {
        let name = (!user.is_unrestricted()).then_some(&user.name[..]);
        self.client_memory.accounts(name, self.settings.request_limits().bytes.saturating_mul(2))
    }

    /// Returns the size from which a single reply closes its connection.
    pub(crate) fn reply_bytes_max(&self) -> usize {
        let settings = &self.settings;
        settings
            .output_limit
            .max(settings.request_limits().bytes.saturating_add(settings.value_bytes_max()))
    }

    /// Prepares the slow log and the latency families for a request that is queued, or that one key
    /// may not identify.
    pub(crate) fn summarize(&mut self, client: &mut Client, command: &Command, args: &[&[u8]]) {
        let (start, inner) = innermost(command, args).unwrap_or((0, command));
        let has_source = inner.is_script()
            && !matches!(inner.run, Run::EvalSha)
            && !inner.has(Flag::CallsFunction);
        let source = args.get(start + 1).filter(|_| has_source);
        let digest = source.map(|source| self.scripts.digest_of(source));
        let words = || identifying_words(command, args, digest.as_deref());
        let requests = &mut self.base.recorder.requests;
        match &mut client.multi {
            Some(multi) if matches!(command.run, Run::Exec) && !multi.is_aborted => {
                let queued = &multi.transaction;
                requests
                    .assign(Family::of((0..queued.request_count()).map(|it| queued.command(it))));
                requests.summary = std::mem::take(&mut multi.summary);
            }
            Some(multi) if !command.has(Flag::Immediate) => {
                // The reply is only `QUEUED`.
                requests.assign(Family::Other);
                multi.summary.push_joined(words());
            }
            _ if inner.keys.first > 0 => requests.summary.extend(words()),
            _ => {}
        }
    }

    /// Counts the keys of a sampled request towards the hot keys.
    #[cold]
    pub(crate) fn sample_keys(&mut self, command: &Command, args: &[&[u8]]) {
        let Some((start, command)) = innermost(command, args) else { return };
        let keys = command.key_positions(&args[start..]).map(|at| args[start + at]);
        for key in keys.filter(|key| !is_anchor(key)).take(SAMPLED_KEY_COUNT_MAX) {
            let token = self.token_key().token(key);
            self.recorder.requests.hot_keys.record_sample(token, key, SAMPLED_ONE_IN);
        }
    }

    /// Adds a slow or large request to the slow log.
    #[cold]
    fn add_to_slowlog(&mut self, kind: LogKind, amount: u64, request: Logged<'_>, client: &Client) {
        let current = &self.recorder.requests.summary;
        // The arguments of these do not say what they run.
        let is_opaque = |it: &Command| it.is_script() || matches!(it.run, Run::Exec | Run::Once);
        let (summary, is_summary): (Summary, _) = match request {
            Logged::Deferred(start) => (start.summary(), true),
            Logged::Current(args) => match lookup(args) {
                Some(it) if is_opaque(it) && !current.is_empty() => (current.clone(), true),
                Some(it) => (redacted_arguments(&unqualify(it, args)).into_iter().collect(), false),
                None => (redacted_arguments(args).into_iter().collect(), false),
            },
        };
        let entry = SlowEntry {
            id: 0,
            at: wall_time(),
            amount,
            arguments: summary.words(),
            is_summary,
            database: client.database,
            client_address: client.address.to_string(),
            client_name: client.name.clone(),
        };
        let len = self.settings.slowlog_len;
        self.recorder.requests.slowlog.record(kind, entry, len);
    }

    /// Logs a request if it exceeded the slow log threshold.
    pub(crate) fn log_if_slow(&mut self, elapsed: Duration, arguments: &[&[u8]], client: &Client) {
        if self.settings.slowlog_threshold.is_some_and(|threshold| elapsed >= threshold) {
            self.add_to_slowlog(LogKind::Slow, micros(elapsed), Logged::Current(arguments), client);
        }
    }

    /// Returns true if the threshold of the slow log is 0. Each request is then logged when it starts.
    #[inline]
    pub(crate) fn logs_every_request(&self) -> bool {
        self.settings.slowlog_threshold == Some(Duration::ZERO)
    }

    /// Logs a request if it or its reply is large.
    #[inline(always)]
    pub(crate) fn log_if_large(
        &mut self,
        sizes: RequestSizes,
        arguments: &[&[u8]],
        client: &Client,
    ) {
        let RequestSizes { request_bytes, reply_bytes } = sizes;
        if self.settings.large_request.is_some_and(|limit| request_bytes > limit) {
            self.log_size(LogKind::LargeRequest, request_bytes, arguments, client);
        }
        if self.settings.large_reply.is_some_and(|limit| reply_bytes > limit) {
            self.log_size(LogKind::LargeReply, reply_bytes, arguments, client);
        }
    }

    #[cold]
    fn log_size(&mut self, kind: LogKind, bytes: usize, arguments: &[&[u8]], client: &Client) {
        self.add_to_slowlog(kind, bytes as u64, Logged::Current(arguments), client);
    }

    /// Returns true if a request waited too long and is the first such request in this iteration.
    /// One cause often delays many requests, and the first represents them all.
    fn should_log_delay(&self, elapsed: Duration) -> bool {
        self.delay_logged_at != Some(self.now)
            && !self.logs_every_request()
            && self.settings.slowlog_threshold.is_some_and(|threshold| elapsed > threshold)
    }

    /// Logs a request if it waited too long and is the first such request in this iteration.
    pub(crate) fn log_if_delayed(&mut self, elapsed: Duration, args: &[&[u8]], client: &Client) {
        if self.should_log_delay(elapsed) {
            self.delay_logged_at = Some(self.now);
            self.log_if_slow(elapsed, args, client);
        }
    }

    /// Updates the statistics and the slow log when a deferred reply is complete.
    #[inline(always)]
    pub(crate) fn record_completion(
        &mut self,
        start: RequestStart,
        reply_bytes: usize,
        client: &Client,
    ) {
        if !start.is_counted() {
            return;
        }
        self.recorder.requests.complete(&start, reply_bytes);
        // The replies of a batch share their start, so one check of the delay covers them all.
        let is_new_delay =
            self.checked_delay.replace((start.at, self.base.now)) != Some((start.at, self.now));
        if is_new_delay || reply_bytes >= self.unremarkable_bytes() {
            self.log_completion(&start, reply_bytes, client);
        }
    }

    /// Returns the size below which a request or reply is neither logged nor tracked as large.
    #[inline]
    pub(crate) fn unremarkable_bytes(&self) -> usize {
        let limit = |it: Option<usize>| it.unwrap_or(usize::MAX);
        LARGE_BYTES_MIN
            .min(limit(self.settings.large_request))
            .min(limit(self.settings.large_reply))
    }

    fn log_completion(&mut self, start: &RequestStart, reply_bytes: usize, client: &Client) {
        if self.recorder.requests.hot_keys.large.is_large(reply_bytes)
            && let Some(key) = start.full_key()
        {
            let key = Key::new(self.token_key(), &key);
            self.recorder.requests.hot_keys.large.record(key, reply_bytes);
        }
        let (elapsed, request) =
            (self.now.saturating_duration_since(start.at), Logged::Deferred(start));
        if self.should_log_delay(elapsed) {
            self.delay_logged_at = Some(self.now);
            self.add_to_slowlog(LogKind::Slow, micros(elapsed), request, client);
        }
        if self.settings.large_reply.is_some_and(|limit| reply_bytes > limit) {
            self.add_to_slowlog(LogKind::LargeReply, reply_bytes as u64, request, client);
        }
    }

    /// Returns true if so many requests are waiting that no new one may start.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.core.is_full() || self.core.waiting_bytes() >= self.settings.waiting_limit
    }

    /// Returns true if the unread replies of all clients exceed the limit, so that some clients
    /// must wait.
    #[inline]
    pub(crate) fn is_unread_limit_reached(&self) -> bool {
        self.unread.bytes() >= self.settings.waiting_limit
    }

    /// Returns an upper bound on the size of `count` outstanding values, assuming that each is as
    /// long as the longest value so far.
    #[inline]
    pub(crate) fn value_bytes_max(&self, count: usize) -> usize {
        if count == 0 {
            return 0;
        }
        count.saturating_mul(self.node.longest_value.load(Ordering::Relaxed))
    }

    /// Publishes the messages attached to the reply for a client that has gone, and returns the
    /// reply itself.
    pub(crate) fn publish_attached<'b>(&mut self, bytes: &'b [u8]) -> &'b [u8] {
        let (reply, entries) = published::detach(bytes);
        if !entries.is_empty() && self.report_entries(entries) {
            self.routing.router.publish_all(&mut Publisher::default(), entries);
        }
        reply
    }

    /// Adds the statistics among the entries that were attached to a reply, logs its denials, and shows its
    /// commands to the monitors. Returns false if there is nothing to publish.
    pub(crate) fn report_entries(&mut self, entries: &[u8]) -> bool {
        let mut has_others = false;
        for entry in Entry::decode_all(entries) {
            has_others |= !statistics::read(entry, |count| self.add_count(count));
        }
        if has_others {
            self.report_script_entries(entries);
        }
        has_others
    }

    fn add_count(&mut self, count: Count<'_>) {
        match count {
            Count::Command { name, call_count, failure_count } => {
                // A member with a later release may know further commands.
                if let Some(command) = by_full_name(name) {
                    self.recorder.requests.count_nested(command, call_count, failure_count);
                }
            }
            Count::Errors(code, count) => self.counters.errors.count_nested(code, count),
        }
    }

    fn report_script_entries(&self, entries: &[u8]) {
        self.show(attached_lines(entries));
        for (user, denial) in Denial::decode_all(entries) {
            let (log, user) = (&self.shared.users.acl_log, User::new(&user));
            log.record(denial, "lua", Some(&user), "(script)".to_owned(), self.now);
        }
    }
}

impl crate::config::Config {
    /// Returns the limits of one request. Its working memory is that of a single core.
    pub(super) fn request_limits(&self) -> gridkv_core::account::RequestLimits {
        self.request_limits_on(1)
    }

    /// Returns the maximum size of a value that a client may send.
    pub(super) fn value_bytes_max(&self) -> usize {
        self.max_value.min(self.request_limits().value_bytes_max())
    }
}
