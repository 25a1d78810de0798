//! Finds the functions that a library registers. `prelude.luau` has the part that is written in Lua.

use std::time::Duration;

use mlua::{LuaString, Table, Value};

use super::native::error_message;
use super::{Kind, Result, in_valkey_terms, source, with_lua};
use crate::account::WorkBudget;
use crate::exec::text;
use crate::program::{FLAG_NAMES, Function};
use crate::resp::failure::Failure;

/// The CPU time of a library's top-level code when it is loaded, as in Valkey.
const LOAD_TIME_MAX: Duration = Duration::from_millis(500);

/// Runs the top-level code of a library, without pausing.
pub(crate) fn registered_functions(budget: &WorkBudget, source: &[u8]) -> Result<Vec<Function>> {
    source::check_len(source, budget.limits().get().bytes).map_err(Failure::limit)?;
    let failure = |phase: &str, message: String| {
        Ok(Err(Failure::text(format!("ERR Error {phase}: {message}"))))
    };
    with_lua(budget, None, |interpreter| {
        let chunk = match interpreter.compile(Kind::Library, source) {
            Err(error @ mlua::Error::SyntaxError { .. }) => {
                return failure("compiling function", error_message(&error));
            }
            chunk => chunk?,
        };
        interpreter.context.run_without_pauses(LOAD_TIME_MAX);
        match interpreter.runner.libraries.describe.call((&*chunk, FLAG_NAMES))? {
            Value::Table(list) => {
                list.sequence_values().map(|it| function(&it?)).collect::<mlua::Result<_>>().map(Ok)
            }
            message => failure(
                "registering functions",
                format!("ERR {}", in_valkey_terms(&message.to_string()?)),
            ),
        }
    })?
}

fn function(fields: &Table) -> mlua::Result<Function> {
    let description: Option<LuaString> = fields.raw_get("description")?;
    Ok(Function {
        name: text(&fields.raw_get::<LuaString>("name")?.as_bytes()),
        description: description.map(|it| it.as_bytes().to_vec()),
        flags: fields.raw_get("flags")?,
    })
}
