//! The functions that scripts may use.
//!
//! They are listed, not excluded: a later version of the interpreter may bring others. All tables are read-only, since
//! the scripts of all clients of a core share them. What is absent: files, the system, loading of code, the
//! environments of functions, and whatever Lua 5.1 does not have.
//!
//! `string.find` is our own where it looks for plain text: the time that it takes is in proportion to the text.

use std::rc::Rc;

use mlua::{Function, IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value};

use super::budget::Budget;
use super::data::libraries;
use crate::scripts::cache::digest;

const GLOBALS: [&str; 18] = [
    "assert",
    "error",
    "getmetatable",
    "ipairs",
    "next",
    "pairs",
    "pcall",
    "rawequal",
    "rawget",
    "rawset",
    "select",
    "setmetatable",
    "tonumber",
    "tostring",
    "type",
    "unpack",
    "xpcall",
    "_VERSION",
];

const LIBRARIES: [(&str, &[&str]); 3] = [
    (
        "string",
        &[
            "byte", "char", "find", "format", "gmatch", "gsub", "len", "lower", "match", "rep",
            "reverse", "sub", "upper",
        ],
    ),
    ("table", &["concat", "foreach", "foreachi", "getn", "insert", "maxn", "remove", "sort"]),
    (
        "math",
        &[
            "abs", "acos", "asin", "atan", "atan2", "ceil", "cos", "cosh", "deg", "exp", "floor",
            "fmod", "frexp", "huge", "ldexp", "log", "log10", "max", "min", "modf", "pi", "pow",
            "rad", "random", "sin", "sinh", "sqrt", "tan", "tanh",
        ],
    ),
];

/// Characters that make a text a pattern.
const SPECIALS: &[u8] = b"^$*+?.([%-";

/// Makes a table read-only, and returns the metatable of tables that have its fields, too.
fn behind(lua: &Lua, shared: Table) -> Result<Table> {
    shared.set_readonly(true);
    let behind = lua.create_table()?;
    behind.raw_set("__index", shared)?;
    behind.raw_set("__metatable", false)?;
    behind.set_readonly(true);
    Ok(behind)
}

/// The metatable of a script's global variables: behind them are those that all scripts share.
pub(super) fn globals(lua: &Lua, budget: &Rc<Budget>, ask: Function) -> Result<Table> {
    let (all, shared) = (lua.globals(), lua.create_table()?);
    let redis = redis(lua, ask)?;
    shared.raw_set("redis", &redis)?;
    shared.raw_set("server", redis)?;
    // They keep functions that scripts do not get by themselves.
    let bits: Table = lua.load(include_str!("bits.luau")).set_name("=bits").call(())?;
    let bits = ["bit", "struct"].map(|name| Ok((name, bits.raw_get::<Table>(name)?)));
    let bits = bits.into_iter().collect::<Result<Vec<_>>>()?;
    for (name, library) in bits.into_iter().chain(libraries(lua, budget)?) {
        library.set_readonly(true);
        shared.raw_set(name, library)?;
    }
    for name in GLOBALS {
        shared.raw_set(name, all.raw_get::<Value>(name)?)?;
    }
    for (name, functions) in LIBRARIES {
        // Changed in place, since the methods of strings are looked up there.
        let library: Table = all.raw_get(name)?;
        for (function, _) in library.pairs::<String, Value>().collect::<Result<Vec<_>>>()? {
            if !functions.contains(&function.as_str()) {
                library.raw_set(function, Value::Nil)?;
            }
        }
        shared.raw_set(name, library)?;
    }
    let strings: Table = all.raw_get("string")?;
    strings.raw_set("find", find(lua, strings.raw_get("find")?)?)?;
    // Scripts share the source of these numbers, so none may choose what others get.
    let math: Table = all.raw_get("math")?;
    math.raw_set("randomseed", lua.create_function(|_, _: MultiValue| Ok(()))?)?;
    for (name, _) in LIBRARIES {
        shared.raw_get::<Table>(name)?.set_readonly(true);
    }
    behind(lua, shared)
}

/// `string.find`, which takes time in proportion to the text where the pattern is plain.
fn find(lua: &Lua, by_pattern: Function) -> Result<Function> {
    type Arguments = (LuaString, LuaString, Option<i64>, Option<Value>);
    lua.create_function(move |lua, (text, pattern, first, plain): Arguments| {
        let is_plain = !matches!(plain, None | Some(Value::Nil | Value::Boolean(false)));
        if !is_plain && pattern.as_bytes().iter().any(|byte| SPECIALS.contains(byte)) {
            return by_pattern.call::<MultiValue>((text, pattern, first));
        }
        let (text, pattern) = (text.as_bytes(), pattern.as_bytes());
        let first = first.unwrap_or(1);
        let distance = usize::try_from(first.unsigned_abs()).unwrap_or(usize::MAX);
        let start = if first < 0 {
            text.len().saturating_sub(distance)
        } else {
            distance.saturating_sub(1)
        };
        let found = text.get(start..).and_then(|rest| memchr::memmem::find(rest, &pattern));
        match found {
            Some(at) => (start + at + 1, start + at + pattern.len()).into_lua_multi(lua),
            None => Value::Nil.into_lua_multi(lua),
        }
    })
}

/// The table `redis`. `ask` runs a command: see `redis.luau`.
fn redis(lua: &Lua, ask: Function) -> Result<Table> {
    let (call, pcall): (Function, Function) =
        lua.load(include_str!("redis.luau")).set_name("=redis").call(ask)?;
    let helpers = lua.create_table_from([("call", call), ("pcall", pcall)])?;
    for (name, field) in [("error_reply", "err"), ("status_reply", "ok")] {
        let make = move |lua: &Lua, text: LuaString| {
            let table = lua.create_table()?;
            table.raw_set(field, text)?;
            Ok(table)
        };
        helpers.raw_set(name, lua.create_function(make)?)?;
    }
    let sha1 = |_: &Lua, text: LuaString| Ok(digest(&text.as_bytes()));
    helpers.raw_set("sha1hex", lua.create_function(sha1)?)?;
    // The log of scripts is not read, and all scripts replicate their writes.
    for name in ["log", "replicate_commands", "setresp", "set_repl"] {
        helpers.raw_set(name, lua.create_function(|_, _: MultiValue| Ok(true))?)?;
    }
    for (level, name) in
        ["LOG_DEBUG", "LOG_VERBOSE", "LOG_NOTICE", "LOG_WARNING"].iter().enumerate()
    {
        helpers.raw_set(*name, level)?;
    }
    helpers.set_readonly(true);
    Ok(helpers)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Scripts must not notice whose function it is.
    #[test]
    fn own_find_agrees_with_the_interpreters() {
        let lua = Lua::new();
        let original: Function =
            lua.globals().get::<Table>("string").and_then(|it| it.get("find")).unwrap();
        let own = find(&lua, original.clone()).unwrap();
        let mut random = fastrand::Rng::with_seed(1);
        let mut word = |len_max: usize| {
            let len = random.usize(..=len_max);
            (0..len).map(|_| ['a', 'b', '.', '%'][random.usize(..4)]).collect::<String>()
        };
        for number in 0..2_000_i64 {
            let arguments = (word(9), word(3), number % 24 - 12, number % 3 != 0);
            let found = |function: &Function| {
                let found: Result<(Option<i64>, Option<i64>)> = function.call(arguments.clone());
                // A pattern that is malformed is an error in both.
                found.ok()
            };
            assert_eq!(found(&own), found(&original), "{arguments:?}");
        }
    }
}
