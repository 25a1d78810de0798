//! The commands that act on other clients: `CLIENT LIST`, `KILL`, `UNBLOCK`, `PAUSE` and `UNPAUSE`.
//!
//! Each runs on this node first, which validates it. If the connection's [scope](super::scope) is
//! the cluster, it is then sent to the other members. A member that does not answer, or on which the
//! user lacks the permission, is left out: operators need these commands most during a failure.

use std::ops::Range;
use std::time::Duration;

use gridkv_cluster::wire::VERSION_CLIENTS;
use gridkv_cluster::wire::call::{Call, CallReply, ClientCommand, SelectedClients};
use gridkv_core::commands::table::lookup;
use gridkv_core::exec::{integer, is_keyword, text};
use gridkv_core::resp::failure::Failure;

use super::reply::ReplyExt as _;
use super::session::describe_client;
use super::{Result, TaskCall, client_pause};
use crate::api::handle::Handle;
use crate::config::{ClientAddress, Config};
use crate::server::connection::affinity::on_all_clients;
use crate::server::driver::ServerCore;
use crate::server::session::{Client, Session};

/// The range of a member's first client ID. All later ones are still exact as doubles, which
/// JavaScript and Lua use.
const FIRST_MEMBER_IDS: Range<u64> = 1 << 32..1 << 52;
/// Maximum total size of the arguments of a command, which each member receives.
const ARGUMENT_BYTES_MAX: usize = 1 << 20;

/// Returns the ID of a node's first client. A member starts at a random number, so that an ID
/// identifies one client in the cluster, also across restarts. The member's number cannot serve that
/// purpose, because clients can connect before the node has one.
pub(crate) fn first_id(config: &Config) -> u64 {
    if config.cluster.address.is_some() { fastrand::u64(FIRST_MEMBER_IDS) } else { 1 }
}

/// `CLIENT LIST [TYPE type] [ID id ...]`
pub(super) async fn list(call: TaskCall) -> Result {
    let lines = run_in_scope(&call).await?.lines;
    call.reply(|reply| reply.verbatim(*b"txt", lines.as_bytes()));
    Ok(())
}

/// `CLIENT KILL addr:port`, `CLIENT KILL [ID id] [ADDR addr] [LADDR addr] [SKIPME yes|no] ...`
pub(super) async fn kill(call: TaskCall) -> Result {
    let count = run_in_scope(&call).await?.count;
    match (is_legacy_kill(&call.arguments), count) {
        (true, 0) => return Err(Failure::text("ERR No such client")),
        (true, _) => call.reply_ok(),
        (false, _) => call.reply(|reply| reply.number(count)),
    }
    Ok(())
}

/// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`
pub(super) async fn unblock(call: TaskCall) -> Result {
    let count = run_in_scope(&call).await?.count;
    call.reply(|reply| reply.number(count));
    Ok(())
}

/// `CLIENT PAUSE milliseconds [WRITE | ALL]`, `CLIENT UNPAUSE`
pub(super) async fn pause_or_unpause(call: TaskCall) -> Result {
    run_in_scope(&call).await?;
    call.reply_ok();
    Ok(())
}

/// Runs a command on the nodes in its connection's scope, and combines their results.
async fn run_in_scope(call: &TaskCall) -> Result<SelectedClients> {
    if call.arguments.iter().map(Vec::len).sum::<usize>() > ARGUMENT_BYTES_MAX {
        let text = format!("ERR the arguments exceed the limit of {ARGUMENT_BYTES_MAX} bytes");
        return Err(Failure::text(text));
    }
    let command = ClientCommand {
        user: call.client.user.name.clone(),
        caller: call.client_id,
        arguments: call.arguments.clone(),
    };
    let mut total = run_on_node(&call.handle, &command).await?;
    if call.client.scope.covers_cluster(call.client.core_port.as_deref()) {
        for reply in call.call_others(&Call::Clients(Box::new(command)), VERSION_CLIENTS).await {
            if let CallReply::Clients(selected) = reply {
                total.count = total.count.saturating_add(selected.count);
                total.lines += &selected.lines;
            }
        }
    }
    Ok(total)
}

/// Runs the command of another member's client. That member may have other users, or outdated ones.
pub(crate) async fn serve(handle: &Handle, command: ClientCommand) -> CallReply {
    if !is_allowed(handle, &command) {
        return CallReply::Failed("the user may not run this command here".to_owned());
    }
    match run_on_node(handle, &command).await {
        Ok(selected) => CallReply::Clients(selected),
        Err(failure) => CallReply::Failed(failure.to_string()),
    }
}

fn is_allowed(handle: &Handle, command: &ClientCommand) -> bool {
    let Some(user) = handle.node().server().users.get(&command.user) else { return false };
    let args: Vec<&[u8]> = command.arguments.iter().map(Vec::as_slice).collect();
    user.is_enabled
        && args.first().is_some_and(|name| is_keyword(name, "CLIENT"))
        && lookup(&args)
            .is_some_and(|it| it.accepts_arity(args.len()) && user.check(it, &args).is_ok())
}

/// Runs a command, whose arity has been checked, on the clients of this node.
async fn run_on_node(handle: &Handle, command: &ClientCommand) -> Result<SelectedClients> {
    let mut selected = SelectedClients::default();
    let [_, name, rest @ ..] = &command.arguments[..] else { return Err(Failure::Syntax) };
    match &name.to_ascii_uppercase()[..] {
        b"LIST" => selected.lines = list_on_node(handle, rest).await?,
        b"KILL" => selected.count = kill_on_node(handle, command).await? as u64,
        b"UNBLOCK" => selected.count = unblock_on_node(handle, rest).await?.into(),
        b"PAUSE" => client_pause::pause(handle, rest).await?,
        b"UNPAUSE" => client_pause::unpause(handle).await?,
        _ => return Err(Failure::Syntax),
    }
    Ok(selected)
}

/// Returns true if the client was blocked on this node.
async fn unblock_on_node(handle: &Handle, args: &[Vec<u8>]) -> Result<bool> {
    let error = match &args[1..] {
        [] => None,
        [reason] if is_keyword(reason, "TIMEOUT") => None,
        [reason] if is_keyword(reason, "ERROR") => {
            Some("UNBLOCKED client unblocked via CLIENT UNBLOCK")
        }
        _ => return Err(Failure::text("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
    };
    let id = integer(&args[0])?.cast_unsigned();
    let unblock = move |host: &mut ServerCore| host.server.unblock(&mut host.state, id, error);
    Ok(handle.caller().on_all_cores(unblock).await?.contains(&true))
}

async fn list_on_node(handle: &Handle, args: &[Vec<u8>]) -> Result<String> {
    let mut ids: Option<Vec<i64>> = None;
    let mut type_filter = None;
    match args.split_first() {
        None => {}
        Some((arg, rest)) if is_keyword(arg, "ID") && !rest.is_empty() => {
            let parsed: Result<Vec<i64>, _> = rest.iter().map(|id| integer(id)).collect();
            ids = Some(parsed.map_err(|_| Failure::text("ERR Invalid client ID"))?);
        }
        Some((arg, [kind])) if is_keyword(arg, "TYPE") => {
            type_filter = Some(parse_client_type(kind)?);
        }
        Some(_) => return Err(Failure::Syntax),
    }
    let list = move |host: &mut ServerCore| {
        let mut lines = Vec::new();
        for session in host.server.sessions() {
            let client = &session.client;
            if type_filter.is_none_or(|kind| kind == client_type(client)) {
                let (memory, unread) = (session.memory_bytes(), session.unread_bytes());
                lines.push((client.id, describe_client(client, &host.state, memory, unread)));
            }
        }
        lines
    };
    let mut lines = on_all_clients(handle, list).await?.into_iter().flatten().collect::<Vec<_>>();
    lines.sort_unstable();
    let is_listed = |id: u64| {
        ids.as_ref().is_none_or(|ids| i64::try_from(id).is_ok_and(|id| ids.contains(&id)))
    };
    Ok(lines.into_iter().filter(|(id, _)| is_listed(*id)).map(|(_, line)| line).collect())
}

/// Parses a Redis client type. Only `normal` and `pubsub` clients exist here.
fn parse_client_type(arg: &[u8]) -> Result<&'static str> {
    let types = ["normal", "pubsub", "master", "replica", "slave"];
    let known = types.into_iter().find(|it| is_keyword(arg, it));
    known.ok_or_else(|| Failure::text(format!("ERR Unknown client type '{}'", text(arg))))
}

const fn client_type(client: &Client) -> &'static str {
    if client.is_subscribed() { "pubsub" } else { "normal" }
}

/// The clients that `CLIENT KILL` selects.
#[derive(Clone, Default)]
struct KillFilter {
    id: Option<u64>,
    address: Option<Vec<u8>>,
    local_address: Option<Vec<u8>>,
    age_min: Option<Duration>,
    client_type: Option<&'static str>,
    user: Option<String>,
    /// The client that is exempt because of `SKIPME`.
    skipped_client: Option<u64>,
}

fn parse_kill(handle: &Handle, command: &ClientCommand) -> Result<KillFilter> {
    let mut filter = KillFilter { skipped_client: Some(command.caller), ..KillFilter::default() };
    for pair in command.arguments[2..].chunks(2) {
        let [arg, value] = pair else { return Err(Failure::Syntax) };
        match arg {
            _ if is_keyword(arg, "ID") => {
                let id = integer(value).ok().and_then(|id| u64::try_from(id).ok());
                let text = "ERR client-id should be greater than 0";
                filter.id = Some(id.filter(|id| *id > 0).ok_or_else(|| Failure::text(text))?);
            }
            _ if is_keyword(arg, "ADDR") => filter.address = Some(value.clone()),
            _ if is_keyword(arg, "LADDR") => filter.local_address = Some(value.clone()),
            _ if is_keyword(arg, "TYPE") => filter.client_type = Some(parse_client_type(value)?),
            _ if is_keyword(arg, "USER") => {
                let name = text(value);
                if handle.node().server().users.get(&name).is_none() {
                    return Err(Failure::text(format!("ERR No such user '{name}'")));
                }
                filter.user = Some(name);
            }
            _ if is_keyword(arg, "MAXAGE") => {
                let age = u64::try_from(integer(value)?).map_err(|_| Failure::Syntax)?;
                filter.age_min = Some(Duration::from_secs(age));
            }
            _ if is_keyword(arg, "SKIPME") => match value {
                _ if is_keyword(value, "yes") => filter.skipped_client = Some(command.caller),
                _ if is_keyword(value, "no") => filter.skipped_client = None,
                _ => return Err(Failure::Syntax),
            },
            _ => return Err(Failure::Syntax),
        }
    }
    Ok(filter)
}

/// Returns true for `CLIENT KILL addr:port`.
const fn is_legacy_kill(arguments: &[Vec<u8>]) -> bool {
    arguments.len() == 3
}

/// Returns the number of clients that it has closed.
async fn kill_on_node(handle: &Handle, command: &ClientCommand) -> Result<usize> {
    let filter = if is_legacy_kill(&command.arguments) {
        KillFilter { address: Some(command.arguments[2].clone()), ..KillFilter::default() }
    } else {
        parse_kill(handle, command)?
    };
    let caller = command.caller;
    let kill = move |host: &mut ServerCore| kill_on_core(host, &filter, caller);
    Ok(on_all_clients(handle, kill).await?.into_iter().sum())
}

/// Closes the selected clients. The client that sent the command is closed after it receives the
/// reply.
fn kill_on_core(host: &mut ServerCore, filter: &KillFilter, caller: u64) -> usize {
    let now = host.state.now;
    let address_matches = |expected: &Option<Vec<u8>>, address: Option<&ClientAddress>| {
        expected.is_none() || *expected == address.map(|it| it.to_redis_format().into_bytes())
    };
    let is_selected = |session: &&Session| {
        let client = &session.client;
        let age = now.saturating_duration_since(client.connected_at);
        filter.client_type.is_none_or(|expected| expected == client_type(client))
            && filter.user.as_ref().is_none_or(|name| *name == client.user.name)
            && filter.skipped_client != Some(client.id)
            && filter.id.is_none_or(|id| id == client.id)
            && address_matches(&filter.address, Some(&client.address))
            && address_matches(&filter.local_address, client.local_address.as_ref())
            && filter.age_min.is_none_or(|age_min| age >= age_min)
    };
    let selected: Vec<u64> =
        host.server.sessions().filter(is_selected).map(|session| session.client.id).collect();
    let kill = |id: &u64| {
        if *id == caller { host.server.close_after_replies(*id) } else { host.server.kill(*id) }
    };
    selected.into_iter().filter(kill).count()
}
