//! The native part of the table `redis`, also named `server`. `prelude.luau` adds the functions
//! that are written in Lua.

use std::cell::Cell;
use std::rc::Rc;

use mlua::{
    BString, BorrowedBytes, Error, Function, Lua, MultiValue, Result, Table, Value as LuaValue,
};
use scoped_tls_hkt::scoped_thread_local;
use smallvec::SmallVec;

use super::commands::Host;
use super::context::{Context, MEMORY_EXCEEDED, allocate};
use super::native::{Call, RESULT_COUNT_MAX, Registrar, as_number};
use super::values::{Scalar, tagged, to_lua};
use crate::commands::{REDIS_VERSION, text};
use crate::resp::reply::write_double;
use crate::resp::{Protocol, parse_reply};
use crate::scripts::cache::digest;

/// Maximum number of arguments of a command. Lua 5.1 can pass only slightly more than
/// [`RESULT_COUNT_MAX`].
const ARG_COUNT_MAX: usize = 4 * RESULT_COUNT_MAX;
/// Maximum logged length of a `redis.log` message, in bytes.
const LOG_BYTES_MAX: usize = 1 << 10;
/// The largest reply buffer that is kept between commands, in bytes.
const RETAINED_BYTES_MAX: usize = 4 << 10;

// Set while a script runs.
scoped_thread_local!(pub(super) static mut HOST: for<'a> &'a mut (dyn Host + 'a));

/// An argument of a command.
enum CommandArg {
    String(BorrowedBytes),
    Number(Vec<u8>),
}

impl CommandArg {
    fn from_lua(value: &LuaValue) -> Option<Self> {
        if let LuaValue::String(string) = value {
            return Some(Self::String(string.as_bytes()));
        }
        let mut digits = Vec::new();
        // Adding 0 turns -0 into 0.
        write_double(&mut digits, as_number(value)? + 0.0);
        Some(Self::Number(digits))
    }

    fn bytes(&self) -> &[u8] {
        match self {
            Self::String(bytes) => bytes,
            Self::Number(digits) => digits,
        }
    }
}

/// Calls `visit` with the arguments of a command, which are `head` followed by `tail`. Returns the
/// error reply if they are invalid.
fn with_args<T>(
    head: &[&[u8]],
    tail: &MultiValue,
    visit: impl FnOnce(&[&[u8]]) -> T,
) -> std::result::Result<T, &'static str> {
    if tail.is_empty() {
        return Ok(visit(head));
    }
    if head.len() + tail.len() > ARG_COUNT_MAX {
        return Err("ERR Too many arguments for a command in a script");
    }
    let mut converted = SmallVec::<[CommandArg; 6]>::new();
    for value in tail {
        let arg = CommandArg::from_lua(value);
        converted.push(arg.ok_or("ERR Command arguments must be strings or integers")?);
    }
    let mut args = SmallVec::<[&[u8]; 8]>::from_slice(head);
    args.extend(converted.iter().map(CommandArg::bytes));
    Ok(visit(&args))
}

/// Creates the functions behind `redis.call` and `redis.pcall`, with their names. `call_with_key`
/// requires that the first two arguments are strings. It copies them, which is cheaper than the
/// handles that mlua needs to borrow them.
pub(super) fn call_functions(
    lua: &Lua,
    context: &Rc<Context>,
) -> Result<[(&'static str, Function); 2]> {
    let [general, keyed] =
        [(); 2].map(|()| Caller { context: Rc::clone(context), buffer: Cell::default() });
    let call = lua.create_function(move |lua, args: MultiValue| general.call(lua, &[], &args))?;
    let call_with_key =
        lua.create_function(move |lua, (name, key, tail): (BString, BString, MultiValue)| {
            keyed.call(lua, &[name.as_slice(), key.as_slice()], &tail)
        })?;
    Ok([("call", call), ("call_with_key", call_with_key)])
}

/// Passes the commands of a script to its [`Host`].
struct Caller {
    context: Rc<Context>,
    /// Receives the reply of each command.
    buffer: Cell<Vec<u8>>,
}

impl Caller {
    /// Runs a command. Returns the reply and whether that is an error. The interpreter checks the
    /// time limit when the wrapper in Lua returns.
    fn call(&self, lua: &Lua, head: &[&[u8]], tail: &MultiValue) -> Result<(LuaValue, bool)> {
        let (context, mut out) = (&*self.context, self.buffer.take());
        let outcome = with_args(head, tail, |args| {
            context.charge_output(args.iter().map(|arg| arg.len()).sum())?;
            let fits = HOST.with(|host| host.call(args, context.protocol.get(), &mut out));
            if fits { Ok(()) } else { Err(context.abort(MEMORY_EXCEEDED)) }
        });
        match outcome {
            Ok(result) => result?,
            Err(error) => return Ok((tagged(lua, "err", error)?, true)),
        }
        let is_error = matches!(out[..], [b'-' | b'!', ..]);
        let converted = match Scalar::parse(&out) {
            Some(Scalar::Null) => Ok(LuaValue::Boolean(false)),
            Some(Scalar::Integer(number)) => Ok(LuaValue::Number(number as f64)),
            Some(Scalar::Bulk(bytes)) => {
                allocate(lua, bytes.len(), || lua.create_string(bytes)).map(LuaValue::String)
            }
            None => {
                context.check()?;
                let (value, bytes) =
                    parse_reply(&out).ok().flatten().expect("a command writes one complete reply");
                allocate(lua, bytes, || to_lua(lua, value, context))
            }
        };
        if out.capacity() <= RETAINED_BYTES_MAX {
            self.buffer.set(out);
        }
        // mlua would raise a userdata, which the script could catch but not inspect.
        converted.map(|value| (value, is_error)).map_err(|_| context.abort(MEMORY_EXCEEDED))
    }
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
    natives.add(lua, &library, "acl_check_cmd", |call| {
        let checked = with_args(&[], &call.args, |args| HOST.with(|host| host.is_permitted(args)));
        let to_error = |message: &str| Error::runtime(message.trim_start_matches("ERR "));
        checked.map_err(to_error)?.map_err(|failure| to_error(&failure.to_string()))
    })?;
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
