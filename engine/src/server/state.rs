//! The state of one core that client sessions use.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::{Duration, Instant};

use gridkv_cluster::TokenKey;
use gridkv_cluster::user_lease::UserLease;
use gridkv_core::acl::User;
use gridkv_core::acl::denied::Denial;
use gridkv_core::commands::databases::{innermost, is_anchor, unqualify};
use gridkv_core::commands::monitor::attached_lines;
use gridkv_core::commands::scripts::cache::ScriptCache;
use gridkv_core::commands::table::by_full_name;
use gridkv_core::commands::table::lookup;
use gridkv_core::exec::statistics::Count;
use gridkv_core::exec::{Command, Run};
use gridkv_core::session::{Observer as _, SessionContext};
use gridkv_core::shard::{Key, SAMPLE_INTERVAL};

use super::feed::Feed;
use super::functions::FunctionCache;
use super::session::Client;
use super::shared::ServerNode;
use crate::clock::wall_time;
use crate::peers::PeerState;
use crate::runtime::state::CoreState;
use crate::telemetry::requests::RequestStart;
use crate::telemetry::requests::hot_keys::SAMPLED_ONE_IN;
use crate::telemetry::requests::redaction::redacted_arguments;
use crate::telemetry::requests::slowlog::{LogKind, SlowEntry, Summary};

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
    pub(crate) context: SessionContext<Self>,
    /// The core's connections to other nodes.
    pub(crate) cluster: Option<Box<PeerState>>,
    pub(crate) client_pause: Option<ClientPause>,
    /// Clients with subscriptions or client-side caching.
    pub(crate) feed: Feed,
    /// When the waiters of the node are next checked.
    pub(crate) recheck_at: Option<Instant>,
    pub(crate) scripts: ScriptCache,
    pub(crate) functions: FunctionCache,
    /// True until a cluster node has fetched the users and scripts after its start.
    pub(crate) awaits_catalog: bool,
    pub(crate) user_lease: UserLease,
    /// The start of the latest iteration in which a slow deferred reply was logged.
    pub(crate) delay_logged_at: Option<Instant>,
    /// The start and end of the latest wait that was compared with the slow log threshold.
    pub(crate) checked_delay: Option<(Instant, Instant)>,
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

    /// Returns the key that places keys in slots.
    #[inline]
    pub(crate) fn token_key(&self) -> &TokenKey {
        self.core.shards.token_key()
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

    pub(super) fn log_completion(
        &mut self,
        start: &RequestStart,
        reply_bytes: usize,
        client: &Client,
    ) {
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

    /// Returns true if the unread replies of all clients exceed the limit, so that some clients
    /// must wait.
    #[inline]
    pub(crate) fn is_unread_limit_reached(&self) -> bool {
        self.context.unread.bytes() >= self.settings.waiting_limit
    }

    pub(super) fn add_count(&mut self, count: Count<'_>) {
        match count {
            Count::Command { name, call_count, failure_count } => {
                let name = if name == b"eval_noreplicas" { b"eval" } else { name };
                // A member with a later release may know further commands.
                if let Some(command) = by_full_name(name) {
                    self.recorder.requests.count_nested(command, call_count, failure_count);
                }
            }
            Count::Errors(code, count) => self.counters.errors.count_nested(code, count),
        }
    }

    pub(super) fn report_script_entries(&self, entries: &[u8]) {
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
