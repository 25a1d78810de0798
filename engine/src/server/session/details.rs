//! The properties of a client that only the server uses.

use std::sync::Arc;
use std::time::Instant;

use gridkv_cluster::barrier::ClientWrites;
use gridkv_cluster::model::token::slot_set::SlotSet;
use gridkv_core::acl::DEFAULT_USER;
use gridkv_core::exec::Command;

use super::{Client, ClientProfile};
use crate::config::ClientAddress;
use crate::peers::redis_view::router::CorePort;
use crate::server::commands::cluster::mode::Expectation;
use crate::server::commands::scope::Scope;
use crate::server::users::Users;

/// The part of a [`ClientProfile`] that sessions do not look into.
#[derive(Debug)]
pub(crate) struct ClientDetails {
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
    /// The user named in the client's certificate, which need not exist.
    pub(crate) certificate_user: Option<String>,
    pub(crate) no_evict: bool,
    pub(crate) no_touch: bool,
    pub(crate) connected_at: Instant,
    /// True once it has sent a command on keys, or on channels other than those of Sentinel.
    pub(crate) has_used_data: bool,
    /// The kind of server that it takes this node for.
    pub(crate) expects: Expectation,
    /// Its writes to a cluster, for `WAIT` and `WAITAOF`.
    pub(super) writes: Option<Box<ClientWrites>>,
    /// The scope of its commands that list or count keys, subscribers and clients.
    pub(crate) scope: Scope,
}

/// Creates the state of a new connection, as the default user.
pub(crate) fn new_client(
    id: u64,
    users: &Users,
    now: Instant,
    remote: ClientAddress,
    local: Option<ClientAddress>,
) -> Client {
    let details = ClientDetails {
        address: remote,
        local_address: local,
        core_port: None,
        moved_slots: None,
        is_tls: false,
        name: Vec::new(),
        library_name: Vec::new(),
        library_version: Vec::new(),
        certificate_user: None,
        no_evict: false,
        no_touch: false,
        connected_at: now,
        has_used_data: false,
        expects: Expectation::Unknown,
        writes: None,
        scope: Scope::Auto,
    };
    // Read first, so that a concurrent change of the users is noticed later.
    let users_version = users.version();
    let is_authenticated = users.allows_anonymous();
    let user = users.get(DEFAULT_USER).unwrap_or_default();
    let mut profile = ClientProfile::new(id, user, users_version, now, details);
    profile.is_authenticated = is_authenticated;
    Client::from(profile)
}

impl ClientDetails {
    #[inline]
    pub(super) fn record_command(&mut self, command: &Command, args: &[&[u8]]) {
        if !self.has_used_data {
            let is_discovery = || {
                command.name == "subscribe" && args.iter().skip(1).all(|it| is_sentinel_channel(it))
            };
            self.has_used_data = (command.has_channels() && !is_discovery())
                || command.key_positions(args).next().is_some();
            self.expects.on_command(command);
        }
    }
}

/// Returns true for the channel of a Sentinel event, such as `+switch-master` or `-sdown`.
const fn is_sentinel_channel(name: &[u8]) -> bool {
    matches!(name.first(), Some(b'+' | b'-'))
}
