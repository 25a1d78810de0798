//! Calls scripts in protected mode. Unlike a plain call through mlua, this preserves the value that
//! a script raises.

use mlua::{Function, Lua, Result, Table, Value};
use scoped_tls_hkt::scoped_thread_local;

use super::context::Context;
use super::stack::{self, Position, Stack};

const GLOBALS: Position = 1;
const ERROR_HANDLER: Position = 2;

// The body of `Runner::entry`.
scoped_thread_local!(static mut BODY: for<'a> &'a mut (dyn FnMut(&mut Stack) + 'a));

/// What `prelude.luau` provides for function libraries.
pub(super) struct LibrarySupport {
    /// The environment of all libraries.
    pub(super) globals: Table,
    pub(super) describe: Function,
    pub(super) bind: Function,
}

pub(super) struct Runner {
    /// Read-only while a script runs.
    pub(super) globals: Table,
    pub(super) libraries: LibrarySupport,
    entry: Function,
    error_handler: Function,
    /// The handler stores the line of an error at index 1.
    error_line: Table,
}

impl Runner {
    /// Takes the values that `prelude.luau` returns.
    pub(super) fn new(
        lua: &Lua,
        globals: Table,
        (error_handler, error_line, libraries): (Function, Table, Table),
    ) -> Result<Self> {
        let entry = stack::function(lua, |stack| {
            BODY.with(|body| body(stack));
            Ok(1)
        })?;
        let libraries = LibrarySupport {
            globals: libraries.raw_get("globals")?,
            describe: libraries.raw_get("describe")?,
            bind: libraries.raw_get("bind")?,
        };
        Ok(Self { globals, libraries, entry, error_handler, error_line })
    }

    /// Runs a script with `lists` as `KEYS` and `ARGV`. If it succeeds, calls `on_result` with its
    /// result at the top of the stack. Otherwise returns the value that it has raised.
    pub(super) fn call(
        &self,
        script: &Function,
        context: &Context,
        lists: [&[&[u8]]; 2],
        mut on_result: impl FnMut(&mut Stack) -> Result<()>,
    ) -> Result<Option<Value>> {
        let mut outcome = None;
        let mut run = |stack: &mut Stack| {
            stack.set_read_only(GLOBALS, false);
            let pushed = set_arguments(stack, context, lists);
            stack.set_read_only(GLOBALS, true);
            if pushed.is_err() || stack.call(ERROR_HANDLER) {
                outcome = Some(pushed.and_then(|()| on_result(stack)));
                stack.truncate(0);
            }
        };
        let mut body = |stack: &mut Stack| {
            if context.is_task() {
                stack.metered(&mut run);
            } else {
                run(stack);
            }
        };
        let args = (&self.globals, &self.error_handler, script);
        let raised = BODY.set(&mut body, || self.entry.call(args))?;
        outcome.map_or(Ok(Some(raised)), |result| result.map(|()| None))
    }

    /// Lets the garbage collector free the arguments of the last script.
    pub(super) fn release_arguments(&self) -> Result<()> {
        self.globals.set_readonly(false);
        ["KEYS", "ARGV"].into_iter().try_for_each(|name| self.globals.raw_set(name, false))
    }

    /// Returns the line at which the last script failed, if it is known.
    pub(super) fn take_error_line(&self) -> Result<Option<u32>> {
        let line = self.error_line.raw_get(1);
        self.error_line.clear().and(line)
    }
}

/// Sets `KEYS` and `ARGV`. With many arguments, this pauses and fails like the script itself.
fn set_arguments(stack: &mut Stack, context: &Context, lists: [&[&[u8]]; 2]) -> Result<()> {
    for (name, list) in [c"KEYS", c"ARGV"].into_iter().zip(lists) {
        let table = stack.push_table(list.len(), 0);
        for (index, arg) in (1..).zip(list) {
            if index % 64 == 0 {
                context.check()?;
            }
            stack.push_string(arg);
            stack.set_element(table, index);
        }
        stack.set_field(GLOBALS, name);
    }
    Ok(())
}
