//! Builds the global environment of scripts.
//!
//! `prelude.luau` lists everything that scripts may use, so that a new interpreter version cannot
//! expose anything implicitly. This module passes it the native functions. All tables are
//! read-only, because the clients of a core share them.

use std::ffi::c_int;
use std::rc::Rc;

use mlua::{Error, IntoLuaMulti, Lua, Result, Table, Value};

use super::context::Context;
use super::native::{Call, RESULT_COUNT_MAX, Registrar, error_message};
use super::runner::Runner;
use super::stack::{self, Stack};
use super::{binary, json, msgpack, server, source};

/// Returns the runner of scripts, with their globals.
pub(super) fn environment(lua: &Lua, context: &Rc<Context>) -> Result<Runner> {
    let (natives, globals) = (Registrar::new(lua, context)?, lua.create_table()?);
    globals.raw_set("redis", server::library(lua, &natives)?)?;
    globals.raw_set("cjson", json::library(lua, &natives)?)?;
    globals.raw_set("cmsgpack", msgpack::library(lua, &natives)?)?;
    globals.raw_set("bit", binary::bit_library(lua, &natives)?)?;
    globals.raw_set("struct", binary::struct_library(lua, &natives)?)?;
    natives.add(lua, &globals, "collectgarbage", collect_garbage)?;
    let environment = globals.clone();
    natives.add(lua, &globals, "loadstring", move |call| load_string(call, &environment))?;
    let helpers = lua.create_table()?;
    helpers.raw_set("result_count_max", RESULT_COUNT_MAX)?;
    natives.add(lua, &helpers, "find", find_plain)?;
    natives.add(lua, &helpers, "clock", |call| Ok(call.context.cpu_time().as_secs_f64()))?;
    natives.add(lua, &helpers, "run_count", |call| Ok(call.context.run_count.get() as f64))?;
    natives.add(lua, &helpers, "randomseed", seed_random)?;
    natives.add(lua, &helpers, "seeded_random", |call| Ok(next_random(call.context)))?;
    helpers.raw_set("reserve", stack::function(lua, reserve)?)?;
    let handler =
        lua.load(include_str!("prelude.luau")).set_name("=prelude").call((&globals, helpers))?;
    Runner::new(lua, globals, handler)
}

/// Waits for the working memory of a string whose length is the argument.
fn reserve(stack: &mut Stack) -> Result<c_int> {
    // The cast saturates, and the interpreter then rejects the string.
    stack.reserve(stack.number(1).unwrap_or(0.0) as usize);
    Ok(0)
}

/// Implements `string.find` for plain text in linear time. The interpreter's version is quadratic
/// and cannot be interrupted.
fn find_plain(call: &Call<'_>) -> Result<mlua::MultiValue> {
    let (text, needle, first) = (call.string(1)?, call.string(2)?, call.integer_or(3, 1)?);
    let (text, needle) = (text.as_bytes(), needle.as_bytes());
    let distance = usize::try_from(first.unsigned_abs()).unwrap_or(usize::MAX);
    let start =
        if first < 0 { text.len().saturating_sub(distance) } else { distance.saturating_sub(1) };
    let start = start.min(text.len());
    match memchr::memmem::find(&text[start..], &needle) {
        Some(at) => (start + at + 1, start + at + needle.len()).into_lua_multi(call.lua),
        None => Value::Nil.into_lua_multi(call.lua),
    }
}

fn load_string(call: &Call<'_>, globals: &Table) -> Result<mlua::MultiValue> {
    let text = call.string(1)?;
    let name = if call.get(2).is_some() { call.string(2)? } else { text.clone() };
    let name: Vec<u8> =
        name.as_bytes().iter().copied().take_while(|it| *it != 0).take(256).collect();
    if let Err(message) = source::check_len(&text.as_bytes(), call.context.memory_bytes_max()) {
        return (Value::Nil, message).into_lua_multi(call.lua);
    }
    match source::compile(call.lua, &text.as_bytes(), &String::from_utf8_lossy(&name), globals) {
        Ok(function) => function.into_lua_multi(call.lua),
        Err(error) => (Value::Nil, error_message(&error)).into_lua_multi(call.lua),
    }
}

fn collect_garbage(call: &Call<'_>) -> Result<Value> {
    let option = call.get(1).map(|_| call.string(1)).transpose()?.map(|it| it.as_bytes());
    match option.as_deref().unwrap_or(b"collect") {
        b"count" => Ok(Value::Number(call.lua.used_memory() as f64 / 1_024.0)),
        b"collect" => call.lua.gc_collect().map(|()| Value::Number(0.0)),
        b"step" => call.lua.gc_step().map(Value::Boolean),
        b"stop" | b"restart" | b"setpause" | b"setstepmul" => {
            Err(Error::runtime("scripts share the garbage collector and cannot configure it"))
        }
        _ => Err(call.bad_argument(1, "invalid option")),
    }
}

/// Seeds the generator of POSIX `srand48`, which Valkey uses, so that a seed gives the same
/// sequence.
fn seed_random(call: &Call<'_>) -> Result<()> {
    let seed = call.integer(1)?.cast_unsigned() & 0xffff_ffff;
    call.context.random_state.set(Some(seed << 16 | 0x330e));
    Ok(())
}

/// Returns the next random number in the range `0..1`, or `None` if the script has not set a seed.
/// The constants are those of POSIX `lrand48`.
fn next_random(context: &Context) -> Option<f64> {
    const MAX: u64 = (1 << 31) - 1;
    let state =
        context.random_state.get()?.wrapping_mul(0x5_deec_e66d).wrapping_add(0xb) & ((1 << 48) - 1);
    context.random_state.set(Some(state));
    Some(((state >> 17) % MAX) as f64 / MAX as f64)
}
