//! Runs scripts in Luau, the dialect of Lua 5.1 that is made for code of strangers.
//!
//! Lua 5.1 itself has had no release since 2012; what was found in it since has to be mended by each server that has
//! it. Luau is kept up, accepts source text only, asks the host within loops, calls and patterns whether to go on, and
//! can make tables read-only. Its differences that scripts can see are listed for users in `clients.md`.

mod budget;
mod data;
mod library;
mod values;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use mlua::chunk::ChunkMode;
use mlua::{
    Function, Lua, LuaOptions, LuaString, MultiValue, StdLib, Table, Value as Lued, VmState,
};
use scoped_tls_hkt::scoped_thread_local;
use smallvec::SmallVec;

use self::budget::{Budget, TOO_MUCH_MEMORY};
use self::values::{field, to_lua, words_of, write};
use super::Result;
use crate::clock::Clock;
use crate::commands::failure::Failure;
use crate::commands::scope::{TransactionScope, run_request};
use crate::commands::table::command_of;
use crate::commands::{Command, Flag, text};
use crate::error::Error;
use crate::job::Access;
use crate::resp::{Protocol, Reply, Value, parse_reply};

/// Limit for the memory of Lua on one core, in bytes.
const MEMORY_BYTES_MAX: usize = 32 << 20;
/// Amount of garbage in bytes beyond which it is collected at once.
const GARBAGE_BYTES_MAX: usize = 4 << 20;
/// Longest script, in bytes: compiling it takes some 25 ms, in which nobody else is served.
const SCRIPT_BYTES_MAX: usize = 256 << 10;
/// Largest total length in bytes of the scripts that a core keeps compiled.
const COMPILED_BYTES_MAX: usize = 1 << 20;

thread_local! {
    static LUA: RefCell<Option<Interpreter>> = const { RefCell::new(None) };
}

/// Runs a command for a script, and appends its reply in RESP2.
type RunCommand<'a> = dyn FnMut(&[&[u8]], &mut Vec<u8>) + 'a;

// Set while a script runs.
scoped_thread_local!(static mut RUN_COMMAND: for<'a> &'a mut RunCommand<'a>);

/// Lua on one core.
struct Interpreter {
    lua: Lua,
    /// Scripts are called through it, so that their errors stay values of Lua.
    pcall: Function,
    /// The globals of the running script, behind which are the read-only ones. They are emptied after each call.
    globals: Table,
    /// `KEYS` and `ARGV`.
    names: [LuaString; 2],
    /// Scripts by their text.
    compiled: BTreeMap<Box<[u8]>, Function>,
    compiled_bytes: usize,
    budget: Rc<Budget>,
}

fn failure(error: &mlua::Error) -> Failure {
    match error {
        mlua::Error::CallbackError { cause, .. } => failure(cause),
        mlua::Error::RuntimeError(text) => failure_of(text),
        mlua::Error::MemoryError(_) => failure_of(TOO_MUCH_MEMORY),
        mlua::Error::SyntaxError { message, .. } => {
            failure_of(&format!("ERR Error compiling script (new function): {message}"))
        }
        other => failure_of(&other.to_string()),
    }
}

fn failure_of(text: &str) -> Failure {
    // The location follows on further lines.
    let first = text.lines().next().unwrap_or_default();
    let has_code = first
        .split(' ')
        .next()
        .is_some_and(|word| word.len() > 2 && word.bytes().all(|byte| byte.is_ascii_uppercase()));
    Failure::text(if has_code { first.to_owned() } else { format!("ERR {first}") })
}

/// The failure of a script that has ended with an error: any value of Lua.
fn failure_with(error: &Lued) -> mlua::Result<Failure> {
    Ok(match error {
        Lued::Error(error) => failure(error),
        // The interpreter's own words, in which it tells a script that may catch it.
        Lued::String(words) if *words == "not enough memory" => failure_of(TOO_MUCH_MEMORY),
        Lued::String(words) => failure_of(&text(&words.as_bytes())),
        Lued::Table(table) => match field(table, "err")? {
            Some(words) => failure_of(&text(&words.as_bytes())),
            None => failure_of("the script has ended with a table as its error"),
        },
        _ => failure_of("the script has ended with an error that is no text"),
    })
}

impl Interpreter {
    fn new(clock: &Rc<dyn Clock>) -> mlua::Result<Self> {
        let lua = Lua::new_with(
            StdLib::STRING | StdLib::TABLE | StdLib::MATH | StdLib::BIT,
            LuaOptions::new(),
        )?;
        lua.set_memory_limit(MEMORY_BYTES_MAX)?;
        let budget = Rc::new(Budget::new(clock));
        let (pcall, globals) = (lua.globals().raw_get("pcall")?, lua.create_table()?);
        let ask = ask_function(&lua, Rc::clone(&budget))?;
        globals.set_metatable(Some(library::globals(&lua, &budget, ask)?))?;
        let names = [lua.create_string("KEYS")?, lua.create_string("ARGV")?];
        // Makes what is reached by other ways read-only, too, such as the methods of strings.
        lua.sandbox(true)?;
        let asked = Rc::clone(&budget);
        lua.set_interrupt(move |_| asked.check_time().map(|()| VmState::Continue));
        Ok(Self {
            lua,
            pcall,
            globals,
            names,
            compiled: BTreeMap::new(),
            compiled_bytes: 0,
            budget,
        })
    }

    fn compile(&mut self, script: &[u8]) -> mlua::Result<Function> {
        if let Some(function) = self.compiled.get(script) {
            return Ok(function.clone());
        }
        if script.len() > SCRIPT_BYTES_MAX {
            return Err(mlua::Error::runtime(format!(
                "ERR a script has at most {SCRIPT_BYTES_MAX} bytes"
            )));
        }
        // Bytecode is not checked by any Lua: whoever could send it could read and write the process' memory.
        let (_, body) = flags(script)?;
        let chunk = self.lua.load(body).set_name("@user_script").set_mode(ChunkMode::Text);
        let function = chunk.set_environment(self.globals.clone()).into_function()?;
        if self.compiled_bytes + script.len() > COMPILED_BYTES_MAX {
            self.compiled.clear();
            self.compiled_bytes = 0;
        }
        self.compiled_bytes += script.len();
        self.compiled.insert(script.into(), function.clone());
        Ok(function)
    }
}

/// Makes values of Lua from this many bytes. Under a limit of memory mlua wraps each allocation in a protected call,
/// which costs more than a short script. So the limit is lifted for values that cannot reach it.
fn copy_in<T>(lua: &Lua, bytes: usize, make: impl FnOnce() -> mlua::Result<T>) -> mlua::Result<T> {
    if bytes > 4 << 10 || lua.used_memory() > GARBAGE_BYTES_MAX {
        return make();
    }
    lua.set_memory_limit(0)?;
    let made = make();
    lua.set_memory_limit(MEMORY_BYTES_MAX)?;
    made
}

/// The function behind `redis.call`.
fn ask_function(lua: &Lua, budget: Rc<Budget>) -> mlua::Result<Function> {
    let buffer = Cell::new(Vec::new());
    lua.create_function(move |lua, words: MultiValue| {
        let words = words_of(lua, words, &budget)?;
        let words: SmallVec<[&[u8]; 8]> = words.iter().map(|word| &**word).collect();
        let mut out = buffer.take();
        RUN_COMMAND.with(|run| run(&words, &mut out));
        let (value, bytes) =
            parse_reply(&out).ok().flatten().expect("a command writes one whole reply");
        out.clear();
        out.shrink_to(4 << 10);
        buffer.set(out);
        match value {
            // Neither takes memory of Lua.
            Value::Integer(_) | Value::Null => Ok((to_lua(lua, value)?, None)),
            Value::Error(ref text) => {
                let failure = lua.create_string(text)?;
                Ok((to_lua(lua, value)?, Some(failure)))
            }
            _ => Ok((copy_in(lua, bytes, || to_lua(lua, value))?, None)),
        }
    })
}

/// What the first line of a script says, such as `#!lua flags=no-writes`: whether it only reads. The script follows, with
/// the end of that line, so that errors name the right lines.
fn flags(script: &[u8]) -> mlua::Result<(bool, &[u8])> {
    if !script.starts_with(b"#!") {
        return Ok((false, script));
    }
    let end = memchr::memchr(b'\n', script);
    let wrong = |text: &str| Err(mlua::Error::runtime(format!("ERR {text}")));
    let Some(end) = end else { return wrong("Invalid script shebang") };
    let (first, body) = script.split_at(end);
    let first = text(first);
    let mut words = first.split_ascii_whitespace();
    match words.next() {
        Some("#!lua") => {}
        engine => {
            let engine = engine.unwrap_or_default();
            return wrong(&format!("Unexpected engine in script shebang: {engine}"));
        }
    }
    let mut only_reads = false;
    for word in words {
        let Some(flags) = word.strip_prefix("flags=") else {
            return wrong(&format!("Unknown lua shebang option: {word}"));
        };
        for flag in flags.split(',').filter(|flag| !flag.is_empty()) {
            match flag {
                "no-writes" => only_reads = true,
                // They allow what is allowed here, or does not occur.
                "allow-oom" | "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => return wrong(&format!("Unexpected flag in script shebang: {flag}")),
            }
        }
    }
    Ok((only_reads, body))
}

/// Runs `work` with this core's interpreter.
fn with<T>(
    clock: &Rc<dyn Clock>,
    work: impl FnOnce(&mut Interpreter) -> mlua::Result<T>,
) -> Result<T> {
    LUA.with_borrow_mut(|place| {
        let mut interpreter = match place.take() {
            Some(interpreter) => interpreter,
            None => Interpreter::new(clock).map_err(|error| failure(&error))?,
        };
        interpreter.budget.renew(clock);
        let result = work(&mut interpreter);
        interpreter.globals.clear().map_err(|error| failure(&error))?;
        if interpreter.lua.used_memory() > GARBAGE_BYTES_MAX {
            // Fails only if a finalizer does.
            let _ = interpreter.lua.gc_collect();
        }
        // What is still there after that belongs to nobody: the next script gets a new interpreter.
        if interpreter.lua.used_memory() <= GARBAGE_BYTES_MAX {
            *place = Some(interpreter);
        }
        result.map_err(|error| failure(&error))
    })
}

/// Checks that a script can be compiled.
pub fn check(clock: &Rc<dyn Clock>, script: &[u8]) -> Result {
    with(clock, |interpreter| interpreter.compile(script).map(drop))
}

/// Runs a script. Only its writes, and its reply or error, remain.
pub(super) fn run(
    scope: &mut TransactionScope<'_>,
    script: &[u8],
    keys: &[&[u8]],
    arguments: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let (only_reads, _) = flags(script).map_err(|error| failure(&error))?;
    let access = if only_reads { Access::Read } else { Access::Write };
    let (clock, mut must_wait) = (Rc::clone(scope.effort().clock()), false);
    let mut run_command = |words: &[&[u8]], out: &mut Vec<u8>| {
        if let Err(failure) = ask(scope, keys, access, words, out) {
            must_wait |= failure == Failure::Store(Error::Busy);
            out.clear();
            Reply::new(out, Protocol::Resp2).error(failure);
        }
    };
    let result = with(&clock, |interpreter| {
        let script = interpreter.compile(script)?;
        let Interpreter { lua, pcall, globals, names, budget, .. } = &*interpreter;
        let bytes = keys.iter().chain(arguments).map(|word| word.len() + 1).sum();
        copy_in(lua, bytes, || {
            names.iter().zip([keys, arguments]).try_for_each(|(name, words)| {
                globals.raw_set(name, lua.create_sequence_from(words.iter().map(LuaString::wrap))?)
            })
        })?;
        let (is_done, value): (bool, Lued) =
            RUN_COMMAND.set(&mut run_command, || pcall.call(script))?;
        if is_done {
            write(reply, &value, 0, budget).map(Ok)
        } else {
            failure_with(&value).map(Err)
        }
    });
    if must_wait { Err(Error::Busy.into()) } else { result? }
}

/// Runs a command for a script that may use `keys`, and appends the reply to `out`.
fn ask(
    scope: &mut TransactionScope<'_>,
    keys: &[&[u8]],
    access: Access,
    words: &[&[u8]],
    out: &mut Vec<u8>,
) -> Result {
    let Some(name) = words.first() else {
        return Err(Failure::text(
            "ERR Please specify at least one argument for this redis.call() call",
        ));
    };
    if name.eq_ignore_ascii_case(b"time") {
        let millis = scope.effort().clock().wall().as_millis();
        let parts = [millis / 1_000, millis % 1_000 * 1_000];
        let mut reply = Reply::new(out, Protocol::Resp2);
        reply.array(2);
        parts.iter().for_each(|part| reply.bulk(itoa::Buffer::new().format(*part).as_bytes()));
        return Ok(());
    }
    let command = command_of(name, || words.get(1).copied());
    let command: &'static Command = command
        .filter(|command| command.runs_in_transaction())
        .filter(|command| !matches!(command.name, "eval" | "eval_ro" | "gridkv|block"))
        .ok_or_else(|| Failure::text("ERR Unknown Redis command called from script"))?;
    if access == Access::Read && command.has(Flag::Write) {
        let text = "ERR Write commands are not allowed from read-only scripts.";
        return Err(Failure::text(text));
    }
    if !command.takes(words.len()) {
        let text = "ERR Wrong number of args calling Redis command from script";
        return Err(Failure::text(text));
    }
    if command.keys_of(words).iter().any(|key| !keys.contains(key)) {
        let text = "ERR Script attempted to access a key that is not among its KEYS";
        return Err(Failure::text(text));
    }
    Ok(run_request(command, words, scope, Protocol::Resp2, out)?)
}
