//! Scripting: EVAL and EVALSHA.
//!
//! A script runs atomically on all its keys, like the requests between MULTI and EXEC
//! ([`crate::transaction`]). Its writes are applied only after it has completed successfully. A
//! script that exceeds a limit or is killed therefore has no effect. One that has to wait, or has
//! used its time slice, runs as a task, while other keys are served.
//!
//! The language is Lua 5.1, as in Redis. A script is limited in CPU time and memory, and may access
//! any key of a standalone node or, in a cluster, any key of the slot of its declared keys.
//! It has no functions that reach outside the store.

pub mod cache;
#[cfg(feature = "scripts")]
pub mod lua;

#[cfg(feature = "scripts")]
use self::lua::run;
use crate::exec::integer;
use crate::exec::scope::TxnScope;
use crate::resp::Reply;
use crate::resp::failure::{Failure, Result};

/// `EVAL script numkeys [key ...] [argument ...]`
pub(crate) fn eval(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let count = integer(args[2])?;
    let Ok(count) = usize::try_from(count) else {
        return Err(Failure::text("ERR Number of keys can't be negative"));
    };
    let Some((keys, arguments)) = args[3..].split_at_checked(count) else {
        return Err(Failure::text("ERR Number of keys can't be greater than number of args"));
    };
    scope.atomically(|scope| {
        run(scope, args[1], keys, arguments, reply)?;
        // A script that was written for Redis does not expect such an error from `redis.pcall`.
        scope.abort_reason.clone().map_or(Ok(()), |error| Err(error.into()))
    })
}

#[cfg(not(feature = "scripts"))]
fn run(_: &mut TxnScope<'_>, _: &[u8], _: &[&[u8]], _: &[&[u8]], _: &mut Reply<'_>) -> Result {
    Err(Failure::text("ERR this server was built without scripting support: see DELIFEQ and DELEX"))
}
