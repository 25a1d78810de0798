//! The state of a client.

use std::sync::Arc;
use std::time::Instant;

use gridkv_cluster::replication::Level;
use gridkv_core::account::Owner;
use gridkv_core::acl::User;
use gridkv_core::resp::Protocol;

use crate::config::ClientAddress;
use crate::server::commands::scope::{Caller, Presence, ScopeCell};
use crate::server::commands::transactions::{Multi, Watches};
use crate::server::feed::near_caches::Tracking;

/// Whether the client gets replies (`CLIENT REPLY`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ReplyMode {
    #[default]
    On,
    Off,
    /// The reply to the next request is skipped.
    SkipNext,
    /// The reply to the present request is skipped.
    Skip,
}

#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) id: u64,
    pub(crate) address: ClientAddress,
    pub(crate) local_address: Option<ClientAddress>,
    pub(crate) name: Vec<u8>,
    pub(crate) library_name: Vec<u8>,
    pub(crate) library_version: Vec<u8>,
    pub(crate) protocol: Protocol,
    pub(crate) is_authenticated: bool,
    /// Its user, as of `users_version`.
    pub(crate) user: Arc<User>,
    pub(crate) users_version: u64,
    /// The user that its certificate names.
    pub(crate) certified: Option<String>,
    pub(crate) wrong_password_count: u32,
    pub(crate) reply_mode: ReplyMode,
    pub(crate) no_evict: bool,
    pub(crate) no_touch: bool,
    pub(crate) connected_at: Instant,
    pub(crate) active_at: Instant,
    pub(crate) last_command: &'static str,
    /// Whether it has asked to be disconnected once its replies are sent.
    pub(crate) wants_close: bool,
    /// The number of replicas that its commands wait for.
    pub(crate) level: Level,
    /// The keys that its commands over all keys use.
    pub(crate) scope: ScopeCell,
    /// The numbers of channels, patterns and shard channels to which it has subscribed.
    pub(crate) subscriptions: [usize; 3],
    /// Set while it has a near cache.
    pub(crate) tracking: Option<Box<Tracking>>,
    /// The requests that it has queued since MULTI.
    pub(crate) multi: Option<Box<Multi>>,
    pub(crate) watches: Watches,
    pub(crate) presence: Presence,
}

impl Client {
    /// The client that gets its invalidations: 0 for itself, -1 without tracking.
    pub(crate) fn redirect(&self) -> i64 {
        self.tracking.as_ref().map_or(-1, |it| it.redirect.unwrap_or(0).cast_signed())
    }

    pub(crate) const fn is_subscribed(&self) -> bool {
        !matches!(self.subscriptions, [0, 0, 0])
    }

    /// Whether it only accepts messages: in RESP2 they cannot be told from replies.
    pub(crate) fn only_listens(&self) -> bool {
        self.is_subscribed() && self.protocol == Protocol::Resp2
    }

    /// The properties of the client that tasks use.
    pub(crate) fn caller(&self, owner: Owner) -> Caller {
        Caller {
            local_address: self.local_address.as_ref().and_then(ClientAddress::tcp),
            scope: self.scope.clone(),
            watches: self.watches.clone(),
            presence: self.presence.clone(),
            owner,
        }
    }
}
