//! The state of a client.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::quorum::Level;

use super::multi::{Multi, Watches};
use crate::account::ClientCharge;
use crate::acl::User;
use crate::exec::Command;
use crate::exec::transaction::Transaction;
use crate::pubsub::tracking::Mode;
use crate::pubsub::waiters::Ticket;
use crate::resp::Protocol;
use crate::resp::failure::Failure;
use crate::session::HostTypes;

/// The `CLIENT REPLY` mode.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ReplyMode {
    /// Every reply is sent.
    #[default]
    On,
    /// No reply is sent.
    Off,
    /// The reply to the next request is skipped.
    SkipNext,
    /// The reply to the current request is skipped.
    Skip,
}

/// The part of a client's tracking options that its session needs for each request.
#[derive(Debug)]
pub struct Tracking {
    /// Which reads are tracked.
    pub mode: Mode,
    /// True for `NOLOOP`.
    pub skips_own_writes: bool,
    /// The ID of the client that receives the invalidations, if that is another one.
    pub redirect: Option<u64>,
    /// True once that client has disconnected.
    pub is_redirect_broken: bool,
    /// Set by `CLIENT CACHING` for the next request or transaction.
    pub has_caching_override: bool,
    /// True if it has made a tracked read since all of its replies were last known to have been sent.
    pub is_reading: bool,
    /// Accounts for the memory of the prefixes.
    pub charge: ClientCharge,
}

/// The identity and settings of a client connection, which move with it between cores. It dereferences
/// to the details that only its host uses.
pub struct ClientProfile<H: HostTypes> {
    /// Unique on the node, and at least 1.
    pub id: u64,
    /// The protocol of its replies.
    pub protocol: Protocol,
    /// False while it may only log in.
    pub is_authenticated: bool,
    /// The client's user, as of `users_version`.
    pub user: Arc<User>,
    /// The version of the user table that has been applied to this client.
    pub users_version: u64,
    /// The number of failed logins since the last successful one.
    pub wrong_password_count: u32,
    /// Which of its replies are suppressed.
    pub reply_mode: ReplyMode,
    /// When it last sent input or ended a wait.
    pub active_at: H::Time,
    /// The command of its latest request.
    pub last_command: Option<&'static Command>,
    /// The place among the waiters of a blocking command for which the connection is moving.
    pub(in crate::session) place: Option<Ticket>,
    /// True if the connection must be closed once its replies are sent.
    pub wants_close: bool,
    /// True while a blocking command waits for its keys, or for replicas.
    pub is_blocked: bool,
    /// The level of its requests in a cluster.
    pub consistency: Level,
    /// The selected database.
    pub database: Database,
    /// What only the host knows about the client.
    pub details: H::Details,
}

impl<H: HostTypes> ClientProfile<H> {
    /// Creates the profile of a connection that has not authenticated. `user` is the default user in
    /// the user table with `users_version`.
    pub fn new(
        id: u64,
        user: Arc<User>,
        users_version: u64,
        now: H::Time,
        details: H::Details,
    ) -> Self {
        Self {
            id,
            protocol: Protocol::Resp2,
            is_authenticated: false,
            user,
            users_version,
            wrong_password_count: 0,
            reply_mode: ReplyMode::On,
            active_at: now,
            last_command: None,
            place: None,
            wants_close: false,
            is_blocked: false,
            consistency: Level::Quorum,
            database: Database::ZERO,
            details,
        }
    }
}

impl<H: HostTypes> Deref for ClientProfile<H> {
    type Target = H::Details;

    #[inline]
    fn deref(&self) -> &H::Details {
        &self.details
    }
}

impl<H: HostTypes> DerefMut for ClientProfile<H> {
    #[inline]
    fn deref_mut(&mut self) -> &mut H::Details {
        &mut self.details
    }
}

/// A [`ClientProfile`], to which it dereferences, with the state that belongs to one core.
pub struct Client<H: HostTypes> {
    /// The part that moves with the connection.
    pub profile: ClientProfile<H>,
    /// The numbers of channels, patterns and shard channels that it subscribes to.
    pub subscription_counts: [usize; 3],
    /// Set while client-side caching is enabled.
    pub tracking: Option<Box<Tracking>>,
    /// True once it has sent `MONITOR`.
    pub is_monitor: bool,
    /// The requests that it has queued since MULTI.
    pub multi: Option<Box<Multi<H>>>,
    /// The keys that it has watched.
    pub watches: Watches,
}

impl<H: HostTypes> From<ClientProfile<H>> for Client<H> {
    fn from(profile: ClientProfile<H>) -> Self {
        Self {
            profile,
            subscription_counts: [0; 3],
            tracking: None,
            is_monitor: false,
            multi: None,
            watches: Watches::default(),
        }
    }
}

impl<H: HostTypes> Deref for Client<H> {
    type Target = ClientProfile<H>;

    #[inline]
    fn deref(&self) -> &ClientProfile<H> {
        &self.profile
    }
}

impl<H: HostTypes> DerefMut for Client<H> {
    #[inline]
    fn deref_mut(&mut self) -> &mut ClientProfile<H> {
        &mut self.profile
    }
}

impl<H: HostTypes> Client<H> {
    /// Returns the database of the next request, which a queued `SELECT` may have changed.
    #[inline]
    pub fn next_database(&self) -> Database {
        self.multi.as_ref().map_or(self.database, |multi| multi.database)
    }

    /// Returns true if the client's profile is all of its state.
    pub fn is_movable(&self) -> bool {
        self.is_authenticated
            && !self.is_subscribed()
            && !self.is_monitor
            && self.tracking.is_none()
            && self.multi.is_none()
            && self.watches.is_empty()
    }

    /// Returns the ID of the client that receives its invalidations: 0 for itself, or -1 if
    /// tracking is off.
    pub fn redirect_id(&self) -> i64 {
        self.tracking.as_ref().map_or(-1, |it| it.redirect.unwrap_or(0).cast_signed())
    }

    /// Returns its ID if it wants no invalidations for its own writes. Otherwise returns 0, which
    /// matches no client.
    #[inline]
    pub(in crate::session) fn noloop_id(&self) -> u64 {
        match &self.tracking {
            Some(tracking) if tracking.skips_own_writes => self.id,
            _ => 0,
        }
    }

    /// Returns true if it has any subscription.
    pub const fn is_subscribed(&self) -> bool {
        !matches!(self.subscription_counts, [0, 0, 0])
    }

    /// Returns true in RESP2 subscriber mode, where messages cannot be distinguished from replies.
    pub fn is_resp2_subscriber(&self) -> bool {
        self.is_subscribed() && self.protocol == Protocol::Resp2
    }

    /// Starts a transaction, whose requests are charged to `memory`.
    ///
    /// # Errors
    ///
    /// Fails within a transaction, and aborts that.
    pub fn begin_multi(
        &mut self,
        memory: ClientCharge,
        summary: H::Summary,
    ) -> Result<(), Failure> {
        if let Some(multi) = &mut self.multi {
            multi.is_aborted = true;
            return Err(Failure::text("ERR MULTI calls can not be nested"));
        }
        self.multi = Some(Box::new(Multi {
            transaction: Transaction::multi(),
            is_aborted: false,
            changes_functions: false,
            memory,
            monitor_lines: Vec::new(),
            summary,
            database: self.database,
        }));
        Ok(())
    }
}
