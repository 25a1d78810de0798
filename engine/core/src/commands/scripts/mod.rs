//! Scripting: EVAL, EVALSHA and [`functions`].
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
mod commands;
pub mod functions;

#[cfg(feature = "scripts")]
use self::commands::run;
use crate::exec::integer;
use crate::exec::scope::TxnScope;
#[cfg(feature = "scripts")]
use crate::lua::registered_functions;
use crate::program::Program;
use crate::resp::Reply;
use crate::resp::failure::{Failure, Result};

/// `EVAL script numkeys [key ...] [argument ...]`
pub(crate) fn eval(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    run_atomically(scope, Program::Script(args[1]), integer(args[2])?, &args[3..], reply)
}

/// Runs a program with the first `count` of `args` as its keys.
#[inline]
fn run_atomically(
    scope: &mut TxnScope<'_>,
    program: Program<'_>,
    count: i64,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let Ok(count) = usize::try_from(count) else {
        return Err(Failure::text("ERR Number of keys can't be negative"));
    };
    let Some((keys, arguments)) = args.split_at_checked(count) else {
        return Err(Failure::text("ERR Number of keys can't be greater than number of args"));
    };
    scope.atomically(|scope| {
        run(scope, program, keys, arguments, reply)?;
        // A script that was written for Redis does not expect such an error from `redis.pcall`.
        scope.abort_reason.clone().map_or(Ok(()), |error| Err(error.into()))
    })
}

#[cfg(not(feature = "scripts"))]
const NO_SCRIPTS: &str =
    "ERR this server was built without scripting support: see DELIFEQ and DELEX";

#[cfg(not(feature = "scripts"))]
fn run(
    _: &mut TxnScope<'_>,
    _: Program<'_>,
    _: &[&[u8]],
    _: &[&[u8]],
    _: &mut Reply<'_>,
) -> Result {
    Err(Failure::text(NO_SCRIPTS))
}

#[cfg(not(feature = "scripts"))]
fn registered_functions(
    _: &crate::account::WorkBudget,
    _: &[u8],
) -> Result<Vec<crate::program::Function>> {
    Err(Failure::text(NO_SCRIPTS))
}
