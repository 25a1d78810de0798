//! Client-side caching: sends invalidations to clients that enabled `CLIENT TRACKING`.
//!
//! An invalidation is queued behind the replies to all requests that have started. Even if it
//! overtakes a read on another core, it therefore reaches the client after the value.

use gridkv_cluster::model::token::database::name_of;
use gridkv_core::account::ENTRY_BYTES;
use gridkv_core::exec::text;
use gridkv_core::pubsub::directory::Subscriber;
use gridkv_core::pubsub::router::{ClientRef, Redirect};
use gridkv_core::pubsub::tracking::{Mode, Options};
use gridkv_core::pubsub::{Entry, Topic, TopicKind};
use gridkv_core::resp::failure::Failure;
use gridkv_core::resp::{Protocol, Reply};
use gridkv_core::session::{Host as _, Tracking};
use gridkv_net::ring::ConnectionId;

use super::{Feed, FlushList, serving_session};
use crate::server::Server;
use crate::server::session::Session;
use crate::server::state::ServerState;

const CHANGES_TOPIC: Topic = Topic { kind: TopicKind::Changes, name: Vec::new() };
/// Maximum number of prefixes per client. Each batch of changes is matched against all of them.
pub(crate) const PREFIX_COUNT_MAX: usize = 1_024;

/// Maximum bytes of keys sent to all clients for one batch of changes. The remaining clients get an
/// invalidation of all keys.
const KEY_LIST_BYTES_MAX: usize = 16 << 20;
/// Estimated encoding overhead of one key in an invalidation.
const KEY_OVERHEAD_BYTES: usize = 8;

impl Feed {
    pub(crate) fn disable_tracking(&mut self, client: u64) {
        if self.trackers.remove(client) {
            self.directory.remove(&CHANGES_TOPIC, &Subscriber::Client(self.core));
        }
    }
}

/// Adds the prefixes of `previous` to `options`, or fails if the two are incompatible.
fn merge_options(previous: &Options, options: &mut Options) -> Result<(), Failure> {
    let switched = match (previous.mode, options.mode) {
        (from, to) if (from == Mode::Broadcast) != (to == Mode::Broadcast) => {
            Some("BCAST mode on/off")
        }
        (Mode::OptIn, Mode::OptOut) | (Mode::OptOut, Mode::OptIn) => Some("OPTIN/OPTOUT mode"),
        _ => None,
    };
    if let Some(setting) = switched {
        return Err(Failure::text(format!(
            "ERR You can't switch {setting} before disabling tracking for this client, and then \
             re-enabling it with a different mode."
        )));
    }
    for new in &options.prefixes {
        let overlaps =
            |old: &&Vec<u8>| *old != new && (old.starts_with(new) || new.starts_with(old));
        if let Some(old) = previous.prefixes.iter().find(overlaps) {
            let (new, old) = (text(new), text(old));
            return Err(Failure::text(format!(
                "ERR Prefix '{new}' overlaps with an existing prefix '{old}'. Prefixes for a \
                 single client must not overlap."
            )));
        }
    }
    options.prefixes.extend(previous.prefixes.iter().cloned());
    Ok(())
}

/// Sends an invalidation. In RESP2, only a subscribed redirect target can receive one.
fn invalidate(
    session: &mut Session,
    keys: Option<&[impl AsRef<[u8]>]>,
    is_redirected: bool,
    notified: &mut FlushList,
) {
    let protocol = session.client.protocol;
    let header: &[&[u8]] = match protocol {
        Protocol::Resp3 => &[b"invalidate"],
        Protocol::Resp2 if is_redirected && session.client.is_subscribed() => {
            &[b"message", b"__redis__:invalidate"]
        }
        Protocol::Resp2 => return,
    };
    let mut reply = Reply::new(session.push_buffer(), protocol);
    reply.push(header.len() + 1);
    header.iter().for_each(|part| reply.bulk(part));
    match keys {
        Some(keys) => {
            reply.array(keys.len());
            keys.iter().for_each(|key| reply.bulk(key.as_ref()));
        }
        None => reply.null(),
    }
    notified.add(session);
}

impl Server {
    /// Registers a client as a redirect target. Returns true if it is on this core.
    pub(crate) fn register_redirect(&self, state: &mut ServerState, client: u64) -> bool {
        let Some(session) = self.sessions().find(|it| it.client.id == client) else { return false };
        state.feed.redirect_targets.insert(client, session.connection);
        true
    }

    /// Enables or updates tracking for a client, or disables it if `options` is `None`.
    pub(crate) fn set_tracking(
        &mut self,
        state: &mut ServerState,
        id: ConnectionId,
        options: Option<Options>,
    ) -> Result<(), Failure> {
        let Some(Session { client, .. }) = self.session_mut(id) else { return Ok(()) };
        let Some(mut options) = options else {
            client.tracking = None;
            state.feed.disable_tracking(client.id);
            return Ok(());
        };
        if let Some((previous, _)) = state.feed.trackers.get(client.id) {
            merge_options(previous, &mut options)?;
        }
        if options.prefixes.len() > PREFIX_COUNT_MAX {
            let message = format!("ERR a client can track at most {PREFIX_COUNT_MAX} prefixes");
            return Err(Failure::text(message));
        }
        let mut charge = state.accounts_for(&client.user).charge();
        let bytes = options.prefixes.iter().map(|it| 2 * (it.len() + ENTRY_BYTES)).sum();
        charge.add(bytes).map_err(|holder| {
            Failure::text(format!("ERR too many bytes are held for {holder} (request_memory)"))
        })?;
        let tracking = Tracking {
            mode: options.mode,
            // In a cluster, a write is applied in a later iteration, and also on other nodes.
            skips_own_writes: options.skips_own_writes && !state.is_replicated(),
            redirect: options.redirect.map(|to| to.id),
            is_redirect_broken: false,
            has_caching_override: false,
            is_reading: false,
            charge,
        };
        if client.tracking.replace(Box::new(tracking)).is_none() {
            state.feed.directory.add(&CHANGES_TOPIC, Subscriber::Client(state.base.id));
            state.base.node.announce_subscriptions();
        }
        state.feed.trackers.insert(client.id, options, id);
        Ok(())
    }

    /// Sends invalidations for the changed keys to this core's clients. `None` invalidates all
    /// keys.
    pub(super) fn send_invalidations(
        &mut self,
        state: &mut ServerState,
        entries: Option<&[u8]>,
        notified: &mut FlushList,
    ) {
        let mut flushed = Vec::new();
        let entries = entries.unwrap_or_else(|| {
            Entry::Flushed.encode(&mut flushed);
            &flushed
        });
        let (mut budget, is_replicated) = (KEY_LIST_BYTES_MAX, state.is_replicated());
        state.feed.trackers.invalidate(entries, |id, (options, connection), keys| {
            let Some(session) = serving_session(&mut self.sessions, *connection) else {
                return false;
            };
            // In a cluster, the invalidation for a write can be sent after the reply to a read that has seen the
            // write. With two connections, the client may still receive it first.
            let may_overtake =
                session.awaits_tracked_read() || (is_replicated && options.redirect.is_some());
            let (user, database) = (&session.client.user, session.client.database);
            // A broadcast may name keys that the client has never read, and may not read.
            let readable = keys.filter(|_| options.mode == Mode::Broadcast).map(|keys| {
                let readable = keys.iter().filter(|key| user.may_read(key, database));
                let mut names: Vec<_> = readable.map(|key| name_of(key)).collect();
                names.dedup();
                names
            });
            let keys = readable.as_deref().or(keys);
            let bytes =
                keys.unwrap_or_default().iter().map(|key| key.len() + KEY_OVERHEAD_BYTES).sum();
            // Over the budget, `None` invalidates all keys instead of listing them.
            let keys = keys.filter(|_| bytes <= budget);
            budget = budget.saturating_sub(bytes);
            match options.redirect {
                _ if keys.is_some_and(<[_]>::is_empty) => {}
                None => invalidate(session, keys, false, notified),
                Some(to) => {
                    let keys = keys.map(|keys| keys.iter().map(|key| key.to_vec()).collect());
                    let from = ClientRef { id, core: state.base.id };
                    let redirect = Redirect::Keys { from, to: to.id, keys };
                    state.base.routing.router.redirect(to.core, redirect);
                }
            }
            may_overtake
        });
    }

    /// Delivers a redirected invalidation, or notifies a client that its redirect target is gone.
    pub(super) fn on_redirect(
        &mut self,
        state: &mut ServerState,
        redirect: Redirect,
        notified: &mut FlushList,
    ) {
        match redirect {
            Redirect::Keys { from, to, keys } => {
                let target = state.feed.redirect_targets.get(&to).copied();
                match target.and_then(|id| serving_session(&mut self.sessions, id)) {
                    Some(session) => invalidate(session, keys.as_deref(), true, notified),
                    None => state.routing.router.redirect(from.core, Redirect::Broken(from.id)),
                }
            }
            Redirect::Broken(client) => {
                let Some((options, id)) = state.feed.trackers.get(client) else { return };
                let Some(to) = options.redirect else { return };
                let Some(session) = serving_session(&mut self.sessions, *id) else { return };
                if let Some(tracking) = &mut session.client.tracking {
                    tracking.is_redirect_broken = true;
                }
                if session.client.protocol == Protocol::Resp3 {
                    let mut reply = Reply::new(session.push_buffer(), Protocol::Resp3);
                    reply.push(2);
                    reply.bulk(b"tracking-redir-broken");
                    reply.integer(to.id.cast_signed());
                    notified.add(session);
                }
            }
        }
    }
}
