//! The `SCRIPT` subcommands, and the rejection of a cross-slot `EVAL` in a cluster. Scripts run in
//! [`gridkv_core::scripts`].

use gridkv_core::commands::failure::Failure;
use gridkv_core::scripts::cache::digest;

use super::{Result, SessionCall, TaskCall};

/// Rejects a cross-slot `EVAL` in a cluster, where the keys cannot be modified atomically.
pub(super) async fn eval_in_cluster(_: TaskCall) -> Result {
    Err(Failure::text("CROSSSLOT Keys in request don't hash to the same slot"))
}

/// `SCRIPT LOAD script`
pub(super) fn load(call: &mut SessionCall<'_, '_>) -> Result {
    let source = call.arguments[2];
    #[cfg(feature = "scripts")]
    gridkv_core::scripts::lua::check(call.state.core.budget().clock(), source)?;
    call.state.scripts.add(&call.state.shared.scripts, source);
    call.reply.bulk(digest(source).as_bytes());
    Ok(())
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

/// `SCRIPT FLUSH [ASYNC | SYNC]`. The mode is ignored: the flush always completes before the reply.
pub(super) fn flush(call: &mut SessionCall<'_, '_>) -> Result {
    call.state.shared.scripts.clear();
    call.reply.ok();
    Ok(())
}
