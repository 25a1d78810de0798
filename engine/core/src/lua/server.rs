//! The native part of the table `redis`, also named `server`. `prelude.luau` adds the functions
//! that are written in Lua.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{Error, Function, Lua, Result, Table};
use scoped_tls_hkt::scoped_thread_local;
use smallvec::SmallVec;

use super::Host;
use super::context::Context;
use super::native::{Call, RESULT_COUNT_MAX, Registrar};
use super::stack::{self, Item, Stack};
use super::values::{push_reply, push_tagged};
use crate::exec::{REDIS_VERSION, text};
use crate::program::digest;
use crate::resp::Protocol;
use crate::resp::reply::write_double;

/// Maximum number of arguments of a command. Lua 5.1 can pass only slightly more than
/// [`RESULT_COUNT_MAX`].
const ARG_COUNT_MAX: usize = 4 * RESULT_COUNT_MAX;
/// Maximum logged length of a `redis.log` message, in bytes.
const LOG_BYTES_MAX: usize = 1 << 10;
/// The largest reply buffer that is kept between commands, in bytes.
const RETAINED_BYTES_MAX: usize = 4 << 10;

// Set while a script runs.
scoped_thread_local!(pub(super) static mut HOST: for<'a> &'a mut (dyn Host + 'a));

/// Calls `visit` with the values on the stack as the arguments of a command. Returns the error reply
/// if they are invalid.
fn with_args<T>(
    stack: &Stack,
    visit: impl FnOnce(&[&[u8]]) -> T,
) -> std::result::Result<T, &'static str> {
    if stack.top().unsigned_abs() as usize > ARG_COUNT_MAX {
        return Err("ERR Too many arguments for a command in a script");
    }
    let (mut digits, mut numbers) = (Vec::new(), SmallVec::<[_; 8]>::new());
    let mut args = SmallVec::<[&[u8]; 24]>::new();
    for at in 1..=stack.top() {
        match stack.get(at) {
            Item::String(bytes) => args.push(bytes),
            Item::Number(number) => {
                let start = digits.len();
                digits.reserve(32);
                // Adding 0 turns -0 into 0.
                write_double(&mut digits, number + 0.0);
                numbers.push((args.len(), start..digits.len()));
                args.push(&[]);
            }
            _ => return Err("ERR Command arguments must be strings or integers"),
        }
    }
    for (index, range) in &numbers {
        args[*index] = &digits[range.clone()];
    }
    Ok(visit(&args))
}

/// Creates `redis.call` if `raises_errors` is true, and otherwise `redis.pcall`.
fn call_function(lua: &Lua, context: &Rc<Context>, raises_errors: bool) -> Result<Function> {
    let (context, buffer) = (Rc::clone(context), Cell::new(Vec::new()));
    stack::function(lua, move |stack| {
        let mut out = buffer.take();
        let is_error = run_command(stack, &context, &mut out)?;
        if out.capacity() <= RETAINED_BYTES_MAX {
            buffer.set(out);
        }
        if is_error && raises_errors { stack.raise() } else { Ok(1) }
    })
}

/// Runs the command on the stack, and pushes its reply. Returns true if that is an error.
fn run_command(stack: &mut Stack, context: &Context, out: &mut Vec<u8>) -> Result<bool> {
    let outcome = with_args(stack, |args| {
        context.check_buffer(args.iter().map(|arg| arg.len()).sum())?;
        HOST.with(|host| host.call(args, context, out))?;
        context.check()
    });
    match outcome {
        Ok(result) => result?,
        Err(error) => {
            push_tagged(stack, c"err", |it| it.push_string(error.as_bytes()));
            return Ok(true);
        }
    }
    context.abort_if_raised(|| push_reply(stack, &mut &out[..], context))?;
    Ok(matches!(out[..], [b'-' | b'!', ..]))
}

fn check_permission(stack: &mut Stack) -> Result<i32> {
    let checked = with_args(stack, |args| HOST.with(|host| host.is_permitted(args)));
    let to_error = |message: &str| Error::runtime(message.trim_start_matches("ERR "));
    stack.push_boolean(checked.map_err(to_error)?.map_err(|it| to_error(&it.to_string()))?);
    Ok(1)
}

/// Creates the table with its constants and native functions.
pub(super) fn library(lua: &Lua, natives: &Registrar) -> Result<Table> {
    let version =
        REDIS_VERSION.split('.').flat_map(str::parse::<u32>).fold(0, |all, part| all << 8 | part);
    let library = lua.create_table_from([
        ("LOG_DEBUG", 0),
        ("LOG_VERBOSE", 1),
        ("LOG_NOTICE", 2),
        ("LOG_WARNING", 3),
        ("REPL_NONE", 0),
        ("REPL_AOF", 1),
        ("REPL_SLAVE", 2),
        ("REPL_REPLICA", 2),
        ("REPL_ALL", 3),
        ("REDIS_VERSION_NUM", version),
    ])?;
    library.raw_set("REDIS_VERSION", REDIS_VERSION)?;
    library.raw_set("SERVER_NAME", "gridkv")?;
    natives.add(lua, &library, "sha1hex", |call| match call.args.len() {
        1 => Ok(call.string(1).map_or_else(|_| digest(b""), |text| digest(&text.as_bytes()))),
        _ => Err(Error::runtime("wrong number of arguments")),
    })?;
    natives.add(lua, &library, "setresp", |call| {
        let protocol = match sole_integer_arg(call, "setresp")? {
            2 => Protocol::Resp2,
            3 => Protocol::Resp3,
            _ => return Err(Error::runtime("RESP version must be 2 or 3.")),
        };
        call.context.protocol.set(protocol);
        Ok(())
    })?;
    natives.add(lua, &library, "set_repl", |call| match sole_integer_arg(call, "set_repl")? {
        0..=3 => Ok(()),
        _ => Err(Error::runtime(
            "Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.",
        )),
    })?;
    library.raw_set("call", call_function(lua, &natives.context, true)?)?;
    library.raw_set("pcall", call_function(lua, &natives.context, false)?)?;
    library.raw_set("acl_check_cmd", stack::function(lua, check_permission)?)?;
    natives.add(lua, &library, "log", log)?;
    Ok(library)
}

fn sole_integer_arg(call: &Call<'_>, name: &str) -> Result<i64> {
    match call.args.len() {
        1 => Ok(call.integer(1).unwrap_or(0)),
        _ => Err(Error::runtime(format!("server.{name}() requires one argument."))),
    }
}

/// Logs at debug level regardless of the level that the script requests, so that a client cannot
/// flood the server log.
fn log(call: &Call<'_>) -> Result<()> {
    if call.args.len() < 2 {
        return Err(Error::runtime("server.log() requires two arguments or more."));
    }
    let not_a_number = |_| Error::runtime("First argument must be a number (log level).");
    let level = call.integer(1).map_err(not_a_number)?;
    if !(0..=3).contains(&level) {
        return Err(Error::runtime("Invalid log level."));
    }
    if tracing::enabled!(tracing::Level::DEBUG) {
        let mut message = Vec::new();
        for part in (2..=call.args.len()).flat_map(|position| call.string(position)) {
            let capacity = LOG_BYTES_MAX.saturating_sub(message.len());
            message.extend(part.as_bytes().iter().chain(b" ").take(capacity));
        }
        tracing::debug!(script_level = level, text = ?text(message.trim_ascii_end()), "redis.log");
    }
    Ok(())
}
