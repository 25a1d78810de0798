//! `PUBSUB` and the client-side caching commands. Subscribing and publishing are handled by the
//! session.

use std::collections::BTreeSet;

use gridkv_core::exec::{integer, is_keyword, text};
use gridkv_core::pubsub::TopicKind;
use gridkv_core::pubsub::directory::{Coverage, Directory};
use gridkv_core::pubsub::router::ClientRef;
use gridkv_core::pubsub::tracking::{Mode, Options};
use gridkv_core::resp::failure::Failure;
use gridkv_core::{KEY_BYTES_MAX, glob};

use super::reply::ReplyExt as _;
use super::scope::Scope;
use super::session::parse_on_off;
use super::{Result, SessionCall, TaskCall};
use crate::peers::redis_view::slot_map::Role;
use crate::server::connection::affinity::on_all_clients;
use crate::server::driver::ServerCore;
use crate::server::feed::invalidations::PREFIX_COUNT_MAX;

/// Maximum number of steps for matching all channels against a pattern, about 50 ms.
const LIST_STEPS_MAX: u64 = 50_000_000;

/// Returns the topic kind of a `PUBSUB` subcommand.
fn topic_kind(call: &SessionCall<'_, '_>) -> TopicKind {
    let is_sharded = call.arguments[1].to_ascii_uppercase().starts_with(b"SHARD");
    if is_sharded { TopicKind::Shard } else { TopicKind::Channel }
}

/// Runs `query` on the subscriptions that a connection sees. A cluster-aware client adds up the
/// replies of all core ports, so each subscriber must count for exactly one of them.
fn query_visible<T>(
    call: &SessionCall<'_, '_>,
    query: impl FnOnce(&Directory, Coverage<'_>) -> T,
) -> T {
    let node = &call.state.node;
    let directory = &node.pubsub.directory;
    match (call.client.scope, &call.client.core_port) {
        (Scope::Cluster, _) | (Scope::Auto, None) => query(directory, Coverage::Cluster),
        (Scope::Node, _) => query(directory, Coverage::Node),
        (Scope::Auto, Some(port)) => {
            let is_visible =
                |core| port.role == Role::Master && port.group == node.router().group_of(core);
            query(directory, Coverage::Cores(&is_visible))
        }
    }
}

/// `PUBSUB CHANNELS [pattern]`, `PUBSUB SHARDCHANNELS [pattern]`
pub(super) fn channels(call: &mut SessionCall<'_, '_>) -> Result {
    let pattern = match call.arguments[2..] {
        [] => b"*",
        [pattern] => pattern,
        _ => {
            let name = text(call.arguments[1]);
            return Err(Failure::text(format!(
                "ERR unknown subcommand or wrong number of arguments for '{name}'. Try PUBSUB HELP."
            )));
        }
    };
    // Becomes `None` when the steps run out.
    let mut names = Some(Vec::new());
    let mut steps = LIST_STEPS_MAX;
    query_visible(call, |directory, coverage| {
        directory.for_each_topic(topic_kind(call), coverage, |name| {
            let Some(matching) = &mut names else { return };
            match glob::matches_within(pattern, name, &mut steps) {
                Some(is_match) => matching.extend(is_match.then(|| name.to_vec())),
                None => names = None,
            }
        });
    });
    let message = "ERR matching the channels against this pattern takes too long";
    call.reply.bulk_array(&names.ok_or_else(|| Failure::text(message))?);
    Ok(())
}

/// `PUBSUB NUMSUB [channel ...]`, `PUBSUB SHARDNUMSUB [channel ...]`
pub(super) fn subscriber_counts(call: &mut SessionCall<'_, '_>) -> Result {
    call.reply.array(2 * (call.arguments.len() - 2));
    let kind = topic_kind(call);
    for name in &call.arguments[2..] {
        let count = query_visible(call, |it, coverage| it.subscriber_count(kind, name, coverage));
        call.reply.bulk(name);
        call.reply.number(count);
    }
    Ok(())
}

/// `PUBSUB NUMPAT`
pub(super) fn pattern_count(call: &mut SessionCall<'_, '_>) -> Result {
    let count = query_visible(call, |it, coverage| it.topic_count(TopicKind::Pattern, coverage));
    call.reply.number(count);
    Ok(())
}

/// `CLIENT TRACKING ON | OFF [REDIRECT id] [PREFIX prefix ...] [BCAST] [OPTIN] [OPTOUT] [NOLOOP]`
pub(super) async fn tracking(call: TaskCall) -> Result {
    let (mut options, redirect) = parse_tracking(&call.arguments[2..])?;
    if let Some(id) = redirect.map(i64::cast_unsigned) {
        let find = move |host: &mut ServerCore| host.server.register_redirect(&mut host.state, id);
        let core =
            on_all_clients(&call.handle, find).await?.into_iter().position(|is_found| is_found);
        let message = "ERR The client ID you want redirect to does not exist";
        let core = core.ok_or_else(|| Failure::text(message))?;
        if let Some(options) = &mut options {
            options.redirect = Some(ClientRef { id, core });
        }
    }
    let connection = call.reply_position.connection.into();
    let track =
        move |host: &mut ServerCore| host.server.set_tracking(&mut host.state, connection, options);
    call.handle.caller().on_core(call.core, track).await??;
    call.reply_ok();
    Ok(())
}

/// Parses `CLIENT TRACKING`. Returns the options, or `None` for `OFF`, and the client ID of
/// `REDIRECT`.
fn parse_tracking(args: &[Vec<u8>]) -> Result<(Option<Options>, Option<i64>)> {
    let (mut is_broadcast, mut opts_in, mut opts_out) = (false, false, false);
    let mut skips_own_writes = false;
    let mut prefixes = Vec::new();
    let mut redirect = None;
    let mut rest = args[1..].iter();
    while let Some(arg) = rest.next() {
        let mut value = || rest.next().ok_or(Failure::Syntax);
        match arg {
            _ if is_keyword(arg, "BCAST") => is_broadcast = true,
            _ if is_keyword(arg, "OPTIN") => opts_in = true,
            _ if is_keyword(arg, "OPTOUT") => opts_out = true,
            _ if is_keyword(arg, "NOLOOP") => skips_own_writes = true,
            _ if is_keyword(arg, "PREFIX") => prefixes.push(value()?.as_slice()),
            _ if is_keyword(arg, "REDIRECT") => {
                if redirect.replace(integer(value()?)?).is_some() {
                    let message = "ERR A client can only redirect to a single other client";
                    return Err(Failure::text(message));
                }
            }
            _ => return Err(Failure::Syntax),
        }
    }
    if !parse_on_off(&args[0])? {
        return Ok((None, redirect));
    }
    let mode = match (is_broadcast, opts_in, opts_out) {
        (false, ..) if !prefixes.is_empty() => {
            Err("ERR PREFIX option requires BCAST mode to be enabled")
        }
        (true, false, false) => Ok(Mode::Broadcast),
        (true, ..) => Err("ERR OPTIN and OPTOUT are not compatible with BCAST"),
        (_, true, true) => Err("ERR You can't use both OPTIN and OPTOUT"),
        (_, true, _) => Ok(Mode::OptIn),
        (.., true) => Ok(Mode::OptOut),
        _ => Ok(Mode::Reads),
    };
    let mode = mode.map_err(Failure::text)?;
    if is_broadcast && prefixes.is_empty() {
        prefixes.push(b"");
    }
    let prefixes = checked_prefixes(&prefixes)?;
    Ok((Some(Options { mode, prefixes, skips_own_writes, redirect: None }), redirect))
}

/// Checks that the prefixes are within the limits and do not overlap.
fn checked_prefixes(prefixes: &[&[u8]]) -> Result<BTreeSet<Vec<u8>>> {
    if prefixes.len() > PREFIX_COUNT_MAX || prefixes.iter().any(|it| it.len() > KEY_BYTES_MAX) {
        let text = format!(
            "ERR a client can track {PREFIX_COUNT_MAX} prefixes, each no longer than a key"
        );
        return Err(Failure::text(text));
    }
    // In sorted order, a prefix is directly followed by one that extends it, if there is any.
    let mut order: Vec<usize> = (0..prefixes.len()).collect();
    order.sort_by_key(|index| prefixes[*index]);
    let overlaps = |pair: &&[usize]| prefixes[pair[1]].starts_with(prefixes[pair[0]]);
    if let Some(&[a, b]) = order.windows(2).find(overlaps) {
        // Name the two in the order in which the client sent them.
        let (first, second) = (text(prefixes[a.min(b)]), text(prefixes[a.max(b)]));
        return Err(Failure::text(format!(
            "ERR Prefix '{first}' overlaps with another provided prefix '{second}'. Prefixes for a \
             single client must not overlap."
        )));
    }
    Ok(prefixes.iter().map(|it| it.to_vec()).collect())
}

/// `CLIENT CACHING YES | NO`
pub(super) fn caching(call: &mut SessionCall<'_, '_>) -> Result {
    let Some(tracking) = &mut call.client.tracking else {
        return Err(Failure::text(
            "ERR CLIENT CACHING can be called only when the client is in tracking mode with OPTIN \
             or OPTOUT mode enabled",
        ));
    };
    let (arg, mode, name) = match call.arguments[2] {
        arg if is_keyword(arg, "YES") => ("YES", Mode::OptIn, "OPTIN"),
        arg if is_keyword(arg, "NO") => ("NO", Mode::OptOut, "OPTOUT"),
        _ => return Err(Failure::Syntax),
    };
    if tracking.mode != mode {
        let text = format!(
            "ERR CLIENT CACHING {arg} is only valid when tracking is enabled in {name} mode."
        );
        return Err(Failure::text(text));
    }
    tracking.has_caching_override = true;
    call.reply.ok();
    Ok(())
}

/// `CLIENT GETREDIR`
pub(super) fn get_redirect(call: &mut SessionCall<'_, '_>) -> Result {
    call.reply.integer(call.client.redirect_id());
    Ok(())
}

/// `CLIENT TRACKINGINFO`
pub(super) fn tracking_info(call: &mut SessionCall<'_, '_>) -> Result {
    let options = call.state.feed.trackers.get(call.client.id).map(|(options, _)| options);
    let mut flags = match call.client.tracking.as_ref().zip(options) {
        None => vec![("off", true)],
        Some((tracking, options)) => vec![
            ("on", true),
            ("bcast", tracking.mode == Mode::Broadcast),
            ("optin", tracking.mode == Mode::OptIn),
            ("caching-yes", tracking.mode == Mode::OptIn && tracking.has_caching_override),
            ("optout", tracking.mode == Mode::OptOut),
            ("caching-no", tracking.mode == Mode::OptOut && tracking.has_caching_override),
            ("noloop", options.skips_own_writes),
            ("broken_redirect", tracking.is_redirect_broken),
        ],
    };
    flags.retain(|(_, is_set)| *is_set);
    call.reply.map(3);
    call.reply.bulk(b"flags");
    call.reply.set(flags.len());
    flags.iter().for_each(|(name, _)| call.reply.bulk(name.as_bytes()));
    call.reply.number_entry("redirect", call.client.redirect_id());
    call.reply.bulk(b"prefixes");
    call.reply.array(options.map_or(0, |it| it.prefixes.len()));
    options.iter().flat_map(|it| &it.prefixes).for_each(|prefix| call.reply.bulk(prefix));
    Ok(())
}
