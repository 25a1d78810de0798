//! Runs scripts in Luau, a dialect of Lua 5.1 that is designed for untrusted code.
//!
//! Lua 5.1 has had no release since 2012, so each server that embeds it must patch its
//! vulnerabilities. Luau is maintained, can be interrupted within loops, calls and patterns, and
//! has read-only tables.
//!
//! # Invariants
//!
//! - A script behaves as in Valkey 9.1, or raises an error, or the difference is listed in
//!   `differences.md`.
//! - Nothing that a script does is visible to the next one, although interpreters are reused.
//! - An interpreter runs one script at a time, so a paused script has one to itself.
//! - A script that exceeds a limit fails, even if it catches the error.

mod binary;
mod context;
mod functions;
mod json;
mod library;
mod msgpack;
mod native;
mod runner;
mod server;
mod source;
#[expect(unsafe_code, reason = "uses the C API of the interpreter")]
mod stack;
#[cfg(test)]
mod tests;
mod values;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use mlua::{Function, Lua, LuaOptions, StdLib, Value, VmState};

use self::context::GARBAGE_BYTES_MAX;
pub(crate) use self::context::{Context, MEMORY_EXCEEDED};
pub(crate) use self::functions::registered_functions;
use self::native::{OUT_OF_MEMORY, PRECISION, as_number, error_message, format_number, type_name};
use self::runner::Runner;
use self::server::HOST;
pub(crate) use self::source::ScriptFlags;
use self::source::split_shebang;
use self::stack::Stack;
use self::values::ReplyWriter;
use crate::account::WorkBudget;
use crate::coroutine;
use crate::error::{Error, Wait};
use crate::exec::text;
use crate::program::{Program, digest};
use crate::resp::Reply;
use crate::resp::failure::{Failure, Result};
use crate::shard::view::task_reads::Link;

/// Maximum total source length of the compiled scripts that a core caches, in bytes.
const COMPILED_BYTES_MAX: usize = 1 << 20;

const IDLE_COUNT_MAX: usize = 32;

thread_local! {
    /// The idle interpreters of this core.
    #[expect(clippy::vec_box, reason = "each script moves one out and back")]
    static IDLE: RefCell<Vec<Box<Interpreter>>> = const { RefCell::new(Vec::new()) };
}

/// Executes the commands that a script calls.
pub(crate) trait Host {
    /// Runs a command, and replaces `out` with its reply. Fails if the script must stop.
    fn call(&mut self, args: &[&[u8]], context: &Context, out: &mut Vec<u8>) -> mlua::Result<()>;

    /// Returns true if the user may send a command. Fails if the command is unknown or has the
    /// wrong number of arguments.
    fn is_permitted(&self, args: &[&[u8]]) -> Result<bool>;
}

/// A program whose flags have been parsed, and whose length is within the limit.
pub(crate) struct Script<'a> {
    program: Program<'a>,
    /// The source without its shebang.
    source: &'a [u8],
    pub(crate) flags: ScriptFlags,
}

impl<'a> Script<'a> {
    /// Fails with the error reply for an invalid shebang, or a source that is too long.
    pub(crate) fn new(program: Program<'a>, budget: &WorkBudget) -> Result<Self> {
        let (flags, source) = match program {
            Program::Script(script) => split_shebang(script)?,
            Program::Function { flags, source, .. } => (ScriptFlags::of_function(flags), source),
        };
        source::check_len(source, budget.limits().get().bytes).map_err(Failure::limit)?;
        Ok(Self { program, source, flags })
    }
}

/// The kind of a source text, which determines its environment.
#[derive(Clone, Copy)]
enum Kind {
    Script,
    Library,
}

/// A Lua interpreter, with the scripts that it has compiled.
struct Interpreter {
    lua: Lua,
    runner: Runner,
    /// The code of each [`Kind`] by its source, without the shebang.
    compiled: [BTreeMap<Box<[u8]>, Rc<Function>>; 2],
    compiled_bytes: usize,
    memory_bytes_max: usize,
    context: Rc<Context>,
}

fn to_failure(error: &mlua::Error) -> Failure {
    match (error, error_message(error)) {
        (_, message) if message == OUT_OF_MEMORY => Failure::limit(MEMORY_EXCEEDED),
        (mlua::Error::SyntaxError { .. }, message) => {
            Failure::text(format!("ERR Error compiling script (new function): {message}"))
        }
        (_, message) => Failure::text(format!("ERR {message}")),
    }
}

fn out_of_memory(budget: &WorkBudget) -> Failure {
    Error::RequestMemory { max_bytes: budget.limits().get().bytes }.into()
}

/// Rewords the message of the interpreter that clients look for.
fn in_valkey_terms(message: &str) -> String {
    message.replace("attempt to modify a readonly", "Attempt to modify a readonly")
}

/// Returns the failure for a script that raised `error`, which may be any Lua value, at `line`.
fn raised_failure(program: Program<'_>, error: &Value, line: Option<u32>) -> mlua::Result<Failure> {
    let message = match (error, as_number(error)) {
        (Value::Error(error), _) => return Ok(to_failure(error)),
        (Value::String(message), _) if message.as_bytes().ends_with(OUT_OF_MEMORY.as_bytes()) => {
            return Ok(Failure::limit(MEMORY_EXCEEDED));
        }
        (Value::String(message), _) => {
            format!("ERR {}", in_valkey_terms(&text(&message.as_bytes())))
        }
        (Value::Table(table), _) => match table.raw_get("err")? {
            Value::String(message) => text(&message.as_bytes()),
            _ => "ERR unknown error".to_owned(),
        },
        (Value::Boolean(value), _) => format!("ERR {value}"),
        (_, Some(number)) => format!("ERR {}", format_number(number, PRECISION)),
        _ => format!("ERR {}", type_name(error)),
    };
    Ok(Failure::text(match (line, program) {
        (Some(line), Program::Script(script)) => {
            format!("{message} script: {}, on @user_script:{line}.", digest(script))
        }
        (Some(line), Program::Function { name, .. }) => {
            format!("{message} script: {}, on @user_function:{line}.", text(name))
        }
        (None, _) => message,
    }))
}

impl Interpreter {
    fn new(budget: &WorkBudget) -> mlua::Result<Self> {
        let libraries =
            StdLib::STRING | StdLib::TABLE | StdLib::MATH | StdLib::COROUTINE | StdLib::DEBUG;
        let lua = Lua::new_with(libraries, LuaOptions::new())?;
        let context = Rc::new(Context::new(budget));
        let runner = library::environment(&lua, &context)?;
        // The sandbox also protects tables that scripts can reach indirectly, such as the string
        // metatable.
        lua.sandbox(true)?;

        let checked = Rc::clone(&context);
        lua.set_interrupt(move |_| checked.check().map(|()| VmState::Continue));
        let compiled = Default::default();
        Ok(Self { lua, runner, compiled, compiled_bytes: 0, memory_bytes_max: 0, context })
    }

    fn compile(&mut self, kind: Kind, source: &[u8]) -> mlua::Result<Rc<Function>> {
        if let Some(function) = self.compiled[kind as usize].get(source) {
            return Ok(Rc::clone(function));
        }
        let (name, globals) = match kind {
            Kind::Script => ("@user_script", &self.runner.globals),
            Kind::Library => ("@user_function", &self.runner.libraries.globals),
        };
        let function = Rc::new(source::compile(&self.lua, source, name, globals)?);
        if self.compiled_bytes + source.len() > COMPILED_BYTES_MAX {
            self.compiled = Default::default();
            self.compiled_bytes = 0;
        }
        self.compiled_bytes += source.len();
        self.compiled[kind as usize].insert(source.into(), Rc::clone(&function));
        Ok(function)
    }

    /// Returns a script that runs the top-level code of a library and then calls one function.
    fn bind_function(&mut self, source: &[u8], name: &[u8]) -> mlua::Result<Rc<Function>> {
        let chunk = self.compile(Kind::Library, source)?;
        self.context.set_function(name);
        self.runner.libraries.bind.call((&*chunk, self.lua.create_string(name)?)).map(Rc::new)
    }

    /// Collects garbage if the heap exceeds `bytes_max`. Returns false if that does not free the memory.
    fn trim(&mut self, bytes_max: usize) -> bool {
        let is_small = || self.lua.used_memory() <= bytes_max;
        if is_small() || self.runner.release_arguments().is_err() {
            return is_small();
        }
        // The first cycle may have started while the script was running.
        for _ in 0..2 {
            while !is_small() && self.lua.gc_step().is_ok_and(|is_complete| !is_complete) {
                coroutine::checkpoint();
            }
        }
        is_small()
    }
}

/// Runs `work` with an idle interpreter. `link` is that of the running task, if any.
fn with_lua<T>(
    budget: &WorkBudget,
    link: Option<&Rc<Link>>,
    work: impl FnOnce(&mut Interpreter) -> mlua::Result<T>,
) -> Result<T> {
    let mut interpreter = match IDLE.with_borrow_mut(Vec::pop) {
        Some(interpreter) => interpreter,
        None => Box::new(Interpreter::new(budget).map_err(|error| to_failure(&error))?),
    };
    interpreter.context.reset(budget, link);
    let max_bytes = budget.limits().get().bytes;
    if std::mem::replace(&mut interpreter.memory_bytes_max, max_bytes) != max_bytes {
        interpreter.lua.set_memory_limit(max_bytes).map_err(|error| to_failure(&error))?;
    }
    let initial_bytes = interpreter.lua.used_memory();
    let result = work(&mut interpreter).map_err(|error| to_failure(&error));
    let result = match interpreter.context.limit_error() {
        Some(_) if interpreter.context.is_suspended() => Err(Wait::Yield.into()),
        Some(MEMORY_EXCEEDED) => Err(out_of_memory(budget)),
        Some(error) => Err(Failure::limit(error)),
        None => result.map_err(|it| {
            if it == Failure::limit(MEMORY_EXCEEDED) { out_of_memory(budget) } else { it }
        }),
    };
    interpreter.context.finish();
    if interpreter.context.is_suspended() {
        // The task of this script gets this interpreter, and may have to wait for memory.
        interpreter.trim(initial_bytes + stack::UNMETERED_BYTES);
    }
    // An interpreter whose memory cannot be freed is dropped.
    if interpreter.trim(GARBAGE_BYTES_MAX) && IDLE.with_borrow(Vec::len) < IDLE_COUNT_MAX {
        IDLE.with_borrow_mut(|idle| idle.push(interpreter));
    }
    result
}

/// Checks that a script compiles.
///
/// # Errors
///
/// Returns the error reply for an invalid shebang, a syntax error, or a script that is too long.
pub fn check(budget: &WorkBudget, script: &[u8]) -> Result {
    let Script { source, .. } = Script::new(Program::Script(script), budget)?;
    with_lua(budget, None, |interpreter| interpreter.compile(Kind::Script, source).map(drop))
}

/// Runs a script whose `inputs` are `KEYS` and `ARGV`. Its only lasting effects are its calls to `host`,
/// and its reply or error, which is the inner result. `link` is that of the running task, if any.
pub(crate) fn run(
    Script { program, source, .. }: Script<'_>,
    inputs: [&[&[u8]]; 2],
    budget: &WorkBudget,
    link: Option<&Rc<Link>>,
    host: &mut dyn Host,
    reply: &mut Reply<'_>,
) -> Result<Result> {
    let result = with_lua(budget, link, |interpreter| {
        let function = match program {
            Program::Script(_) => interpreter.compile(Kind::Script, source)?,
            Program::Function { name, .. } => interpreter.bind_function(source, name)?,
        };
        let Interpreter { lua, runner, context, memory_bytes_max, .. } = interpreter;

        let write = |stack: &mut Stack| {
            let result = stack.top();
            ReplyWriter { stack, reply, context }.write(result, 0)
        };
        let raised = HOST.set(host, || runner.call(&function, context, inputs, write));
        let Some(error) = raised? else { return Ok(Ok(())) };
        let line = runner.take_error_line()?;
        // The error handler needs a little memory too.
        let is_full = lua.used_memory() > *memory_bytes_max / 2;
        if is_full && error.as_string().is_some_and(|it| *it == "error in error handling") {
            return Ok(Err(Failure::limit(MEMORY_EXCEEDED)));
        }
        // If the script runs again, its error message would waste a digest of the source.
        if context.is_suspended() {
            Ok(Ok(()))
        } else {
            raised_failure(program, &error, line).map(Err)
        }
    })?;
    Ok(match result {
        Err(failure) if failure == Failure::limit(MEMORY_EXCEEDED) => Err(out_of_memory(budget)),
        result => result,
    })
}
