//! The commands that act on other clients: `CLIENT LIST`, `KILL`, `UNBLOCK`, `PAUSE` and `UNPAUSE`.
//!
//! Each runs on this node first, which validates it. If the connection's [scope](super::scope) is
//! the cluster, it is then sent to the other members. A member that does not answer, or on which the
//! user lacks the permission, is left out: operators need these commands most during a failure.

use std::ops::Range;

use gridkv_cluster::wire::VERSION_CLIENTS;
use gridkv_cluster::wire::call::{Call, CallReply, ClientCommand, SelectedClients};
use gridkv_core::commands::table::lookup;
use gridkv_core::exec::{integer, is_keyword};
use gridkv_core::resp::failure::Failure;

use super::client_filter::{Action, ClientFilter};
use super::reply::ReplyExt as _;
use super::session::describe_client;
use super::{Result, TaskCall, client_pause};
use crate::api::handle::Handle;
use crate::config::Config;
use crate::server::connection::affinity::on_all_clients;
use crate::server::driver::ServerCore;
use crate::server::session::Session;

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
        b"LIST" => selected.lines = list_on_node(handle, command).await?,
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

async fn list_on_node(handle: &Handle, command: &ClientCommand) -> Result<String> {
    let filter =
        ClientFilter::parse(handle, &command.arguments[2..], command.caller, Action::List)?;
    let list = move |host: &mut ServerCore| select_clients(host, &filter);
    let mut lines = on_all_clients(handle, list).await?.into_iter().flatten().collect::<Vec<_>>();
    lines.sort_unstable();
    Ok(lines.into_iter().map(|(_, line)| line).collect())
}

/// Returns the IDs and the descriptions of the selected clients of a core.
fn select_clients(host: &ServerCore, filter: &ClientFilter) -> Vec<(u64, String)> {
    let describe = |session: &Session| {
        let (memory, unread) = (session.memory_bytes(), session.unread_bytes());
        (session.client.id, describe_client(&session.client, &host.state, memory, unread))
    };
    host.server.sessions().map(describe).filter(|(id, line)| filter.selects(*id, line)).collect()
}

/// Returns true for `CLIENT KILL addr:port`.
const fn is_legacy_kill(arguments: &[Vec<u8>]) -> bool {
    arguments.len() == 3
}

/// Returns the number of clients that it has closed.
async fn kill_on_node(handle: &Handle, command: &ClientCommand) -> Result<usize> {
    let caller = command.caller;
    let filter = if is_legacy_kill(&command.arguments) {
        ClientFilter::of_address(&command.arguments[2])
    } else {
        ClientFilter::parse(handle, &command.arguments[2..], caller, Action::Kill)?
    };
    let kill = move |host: &mut ServerCore| kill_on_core(host, &filter, caller);
    Ok(on_all_clients(handle, kill).await?.into_iter().sum())
}

/// Closes the selected clients. The client that sent the command is closed after it receives the
/// reply.
fn kill_on_core(host: &mut ServerCore, filter: &ClientFilter, caller: u64) -> usize {
    let selected: Vec<u64> = select_clients(host, filter).into_iter().map(|it| it.0).collect();
    let kill = |id: &u64| {
        if *id == caller { host.server.close_after_replies(*id) } else { host.server.kill(*id) }
    };
    selected.into_iter().filter(kill).count()
}
