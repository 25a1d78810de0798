//! The `SCRIPT` subcommands. Scripts run in [`gridkv_core::commands::scripts`].

use gridkv_cluster::catalog::Kind;
use gridkv_cluster::wire::VERSION_MIN;
use gridkv_cluster::wire::call::{Call, CallReply};
use gridkv_core::commands::listing::check_flush_mode;
use gridkv_core::program::digest;
use gridkv_core::resp::failure::Failure;

use super::{Result, SessionCall, TaskCall};
use crate::clock::wall_time;
use crate::peers::calls;
use crate::peers::catalog::{Goal, reconcile};
use crate::runtime::node::Node;
use crate::server::catalog::draft_script;
use crate::server::driver::ServerCore;
use crate::server::state::ServerState;

/// `SCRIPT LOAD script`
pub(super) fn load(call: &mut SessionCall<'_, '_>) -> Result {
    register(call.state, call.arguments[2]).map(|digest| call.reply.bulk(digest.as_bytes()))
}

pub(super) async fn load_in_cluster(mut call: TaskCall) -> Result {
    let source = call.arguments.swap_remove(2);
    let load = move |host: &mut ServerCore| register(&mut host.state, &source);
    let digest = call.handle.caller().on_core(call.core, load).await??;
    reconcile(&call.handle, Goal::Publish).await;
    call.reply(|reply| reply.bulk(digest.as_bytes()));
    Ok(())
}

/// Compiles and caches a script, and returns its digest.
fn register(state: &mut ServerState, source: &[u8]) -> Result<String> {
    #[cfg(feature = "scripts")]
    gridkv_core::lua::check(state.core.budget(), source)?;
    if state.is_replicated() {
        state
            .node
            .catalog()
            .update(|it| Vec::from_iter(draft_script(it, Kind::LoadedScript, source)));
    }
    state.scripts.add(&state.shared.scripts, source);
    Ok(digest(source))
}

/// `SCRIPT EXISTS digest [digest ...]`
pub(super) fn exists(call: &mut SessionCall<'_, '_>) -> Result {
    call.reply.array(call.arguments.len() - 2);
    for digest in &call.arguments[2..] {
        let is_cached = call.state.scripts.find(&call.state.shared.scripts, digest).is_ok();
        call.reply.integer(i64::from(is_cached));
    }
    Ok(())
}

/// `SCRIPT SHOW digest`
pub(super) fn show(call: &mut SessionCall<'_, '_>) -> Result {
    let source = call.state.scripts.find(&call.state.shared.scripts, call.arguments[2])?;
    call.reply.bulk(&source);
    Ok(())
}

/// `SCRIPT KILL` and `FUNCTION KILL`. In a cluster, a script runs at the leader of its slot, so all
/// members are asked.
pub(super) async fn kill(call: TaskCall) -> Result {
    let mut has_killed = calls::kill_scripts(&call.handle).await?;
    let replies = call.call_others(&Call::KillScripts, VERSION_MIN).await;
    has_killed |= replies.contains(&CallReply::Bool(true));
    if !has_killed {
        return Err(Failure::text("NOTBUSY No scripts in execution right now."));
    }
    call.reply_ok();
    Ok(())
}

/// `SCRIPT FLUSH [ASYNC | SYNC]`. The mode is ignored: the flush always completes before the reply.
pub(super) fn flush(call: &mut SessionCall<'_, '_>) -> Result {
    check_flush_mode(&call.arguments[1..])?;
    clear(&call.state.node);
    call.reply.ok();
    Ok(())
}

pub(super) async fn flush_in_cluster(call: TaskCall) -> Result {
    check_flush_mode(&call.arguments[1..])?;
    clear(call.handle.node());
    reconcile(&call.handle, Goal::Publish).await;
    call.reply_ok();
    Ok(())
}

fn clear(node: &Node) {
    if node.is_replicated() {
        node.catalog()
            .update(|it| vec![it.draft(wall_time(), Kind::ScriptFlush, "", Some(Vec::new()))]);
    } else {
        node.server().scripts.clear();
    }
}
