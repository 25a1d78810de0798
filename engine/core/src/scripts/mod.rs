//! Scripts: EVAL and EVALSHA.
//!
//! A script runs as one with all of its keys, like the requests between MULTI and EXEC ([`crate::transaction`]): its
//! writes are only applied after it has ended successfully. So a script that takes too long, or has to wait for the
//! disk, is aborted without a trace.
//!
//! The language is Lua 5.1, as in Redis. A script is limited in its time, its memory, and the keys, which its
//! caller has to name. It has no functions that reach anything outside.

pub mod cache;
#[cfg(feature = "scripts")]
pub mod lua;

use crate::commands::failure::Failure;
use crate::commands::integer;
use crate::commands::scope::TransactionScope;
use crate::resp::Reply;

type Result<T = ()> = std::result::Result<T, Failure>;

/// `EVAL script numkeys [key ...] [argument ...]`
pub(crate) fn eval(
    scope: &mut TransactionScope<'_>,
    words: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let count = integer(words[2])?;
    let Ok(count) = usize::try_from(count) else {
        return Err(Failure::text("ERR Number of keys can't be negative"));
    };
    let Some((keys, arguments)) = words[3..].split_at_checked(count) else {
        return Err(Failure::text("ERR Number of keys can't be greater than number of args"));
    };
    scope.whole(|scope| run(scope, words[1], keys, arguments, reply))
}

#[cfg(feature = "scripts")]
use self::lua::run;

#[cfg(not(feature = "scripts"))]
fn run(
    _: &mut TransactionScope<'_>,
    _: &[u8],
    _: &[&[u8]],
    _: &[&[u8]],
    _: &mut Reply<'_>,
) -> Result {
    Err(Failure::text("ERR this program was built without scripts: see DELIFEQ and DELEX"))
}
