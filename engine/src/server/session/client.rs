//! The state of a client.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Instant;

use gridkv_cluster::barrier::ClientWrites;
use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::model::token::slot_set::SlotSet;
use gridkv_cluster::quorum::Level;
use gridkv_core::account::ClientAccounts;
use gridkv_core::acl::{DEFAULT_USER, User};
use gridkv_core::exec::Command;
use gridkv_core::resp::Protocol;

use crate::config::ClientAddress;
use crate::peers::redis_view::router::CorePort;
use crate::server::commands::cluster::mode::Expectation;
use crate::server::commands::scope::{Liveness, Scope, TaskClient};
use crate::server::commands::transactions::{Multi, Watches};
use crate::server::feed::invalidations::Tracking;
use crate::server::users::Users;

/// The `CLIENT REPLY` mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplyMode {
    #[default]
    On,
    Off,
    /// The reply to the next request is skipped.
    SkipNext,
    /// The reply to the current request is skipped.
    Skip,
}

/// The identity and settings of a client connection, which move with it between cores.
#[derive(Debug)]
pub(crate) struct ClientProfile {
    pub(crate) id: u64,
    pub(crate) address: ClientAddress,
    pub(crate) local_address: Option<ClientAddress>,
    /// The core port that the client connected to, or `None` for a main port.
    pub(crate) core_port: Option<Arc<CorePort>>,
    /// The slots for which the client has received `MOVED`.
    pub(super) moved_slots: Option<SlotSet>,
    pub(crate) is_tls: bool,
    pub(crate) name: Vec<u8>,
    pub(crate) library_name: Vec<u8>,
    pub(crate) library_version: Vec<u8>,
    pub(crate) protocol: Protocol,
    pub(crate) is_authenticated: bool,
    /// The client's user, as of `users_version`.
    pub(crate) user: Arc<User>,
    pub(crate) users_version: u64,
    /// The user named in the client's certificate.
    pub(crate) certificate_user: Option<String>,
    pub(crate) wrong_password_count: u32,
    pub(crate) reply_mode: ReplyMode,
    pub(crate) no_evict: bool,
    pub(crate) no_touch: bool,
    pub(crate) connected_at: Instant,
    pub(crate) active_at: Instant,
    pub(crate) last_command: Option<&'static Command>,
    /// True once it has sent a command on keys, or on channels other than those of Sentinel.
    pub(crate) has_used_data: bool,
    /// The kind of server that it takes this node for.
    pub(crate) expects: Expectation,
    /// True if the connection must be closed once its replies are sent.
    pub(crate) wants_close: bool,
    /// True while a blocking command waits for its keys, or for replicas.
    pub(crate) is_blocked: bool,
    /// Its writes to a cluster, for `WAIT` and `WAITAOF`.
    pub(super) writes: Option<Box<ClientWrites>>,
    pub(crate) consistency: Level,
    pub(crate) database: Database,
    /// The scope of its commands that list or count keys, subscribers and clients.
    pub(crate) scope: Scope,
}

/// A [`ClientProfile`], to which it dereferences, with the state that belongs to one core.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) profile: ClientProfile,
    /// The numbers of channels, patterns and shard channels that it subscribes to.
    pub(crate) subscription_counts: [usize; 3],
    /// Set while client-side caching is enabled.
    pub(crate) tracking: Option<Box<Tracking>>,
    /// True once it has sent `MONITOR`.
    pub(crate) is_monitor: bool,
    /// The requests that it has queued since MULTI.
    pub(crate) multi: Option<Box<Multi>>,
    pub(crate) watches: Watches,
    pub(crate) liveness: Liveness,
}

impl From<ClientProfile> for Client {
    fn from(profile: ClientProfile) -> Self {
        Self {
            profile,

            subscription_counts: [0; 3],
            tracking: None,
            is_monitor: false,
            multi: None,
            watches: Watches::default(),
            liveness: Liveness::default(),
        }
    }
}

impl Deref for Client {
    type Target = ClientProfile;

    #[inline]
    fn deref(&self) -> &ClientProfile {
        &self.profile
    }
}

impl DerefMut for Client {
    #[inline]
    fn deref_mut(&mut self) -> &mut ClientProfile {
        &mut self.profile
    }
}

impl Client {
    /// Creates the state of a new connection, as the default user.
    pub(crate) fn new(
        id: u64,
        users: &Users,
        now: Instant,
        remote: ClientAddress,
        local: Option<ClientAddress>,
    ) -> Self {
        Self::from(ClientProfile {
            id,
            address: remote,
            local_address: local,
            core_port: None,
            moved_slots: None,
            is_tls: false,
            name: Vec::new(),
            library_name: Vec::new(),
            library_version: Vec::new(),
            protocol: Protocol::Resp2,
            // Read first, so that a concurrent change of the users is noticed later.
            users_version: users.version(),
            is_authenticated: users.allows_anonymous(),
            user: users.get(DEFAULT_USER).unwrap_or_default(),
            certificate_user: None,
            wrong_password_count: 0,
            reply_mode: ReplyMode::On,
            no_evict: false,
            no_touch: false,
            connected_at: now,
            active_at: now,
            last_command: None,
            has_used_data: false,
            expects: Expectation::Unknown,
            wants_close: false,
            is_blocked: false,
            writes: None,
            consistency: Level::Quorum,
            database: Database::ZERO,
            scope: Scope::Auto,
        })
    }

    #[inline]
    pub(super) fn record_command(&mut self, command: &'static Command, args: &[&[u8]]) {
        self.last_command = Some(command);
        if !self.has_used_data {
            let is_discovery = || {
                command.name == "subscribe" && args.iter().skip(1).all(|it| is_sentinel_channel(it))
            };
            self.has_used_data = (command.has_channels() && !is_discovery())
                || command.key_positions(args).next().is_some();
            self.expects.on_command(command);
        }
    }

    /// Returns the database of the next request, which a queued `SELECT` may have changed.
    #[inline]
    pub(crate) fn next_database(&self) -> Database {
        self.multi.as_ref().map_or(self.database, |multi| multi.database)
    }

    /// Returns true if the client has not chosen its core, and its profile is all of its state.
    pub(crate) fn is_movable(&self) -> bool {
        self.is_authenticated
            && self.core_port.is_none()
            && !self.is_subscribed()
            && !self.is_monitor
            && self.tracking.is_none()
            && self.multi.is_none()
            && self.watches.is_empty()
    }

    /// Returns the ID of the client that receives its invalidations: 0 for itself, or -1 if
    /// tracking is off.
    pub(crate) fn redirect_id(&self) -> i64 {
        self.tracking.as_ref().map_or(-1, |it| it.redirect.unwrap_or(0).cast_signed())
    }

    /// Returns its ID if it wants no invalidations for its own writes. Otherwise returns 0, which
    /// matches no client.
    #[inline]
    pub(super) fn noloop_id(&self) -> u64 {
        match &self.tracking {
            Some(tracking) if tracking.skips_own_writes => self.id,
            _ => 0,
        }
    }

    pub(crate) const fn is_subscribed(&self) -> bool {
        !matches!(self.subscription_counts, [0, 0, 0])
    }

    /// Returns true in RESP2 subscriber mode, where messages cannot be distinguished from replies.
    pub(crate) fn is_resp2_subscriber(&self) -> bool {
        self.is_subscribed() && self.protocol == Protocol::Resp2
    }

    /// Returns the client properties that tasks need.
    pub(crate) fn for_task(&self, accounts: ClientAccounts) -> TaskClient {
        TaskClient {
            user: Arc::clone(&self.user),
            local_address: self.local_address.as_ref().and_then(ClientAddress::tcp),
            core_port: self.core_port.clone(),
            is_tls: self.is_tls,
            mode: self.mode(),
            expects: self.expects,
            database: self.database,
            scope: self.scope,
            watches: self.watches.clone(),
            liveness: self.liveness.clone(),
            accounts,
        }
    }
}

/// Returns true for the channel of a Sentinel event, such as `+switch-master` or `-sdown`.
const fn is_sentinel_channel(name: &[u8]) -> bool {
    matches!(name.first(), Some(b'+' | b'-'))
}
