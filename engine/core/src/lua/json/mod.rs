//! The Lua library `cjson`: JSON with the rules and error messages of Lua CJSON 2.1, as in Valkey.
//!
//! A strict JSON library would not be compatible: strings are arbitrary bytes, numbers are whatever
//! `strtod` accepts, and scripts match on the error messages. Neither encoding nor decoding
//! recurses, because 1,000 levels of nesting are allowed.

mod decode;
mod encode;

use std::cell::Cell;
use std::ops::RangeInclusive;
use std::rc::Rc;

use mlua::{IntoLua, Lua, Result, Table, Value};

use super::native::{Call, PRECISION, Registrar};

const ON_OFF: &[Switch] = &[Switch::On, Switch::Off];
const ON_OFF_NULL: &[Switch] = &[Switch::On, Switch::Off, Switch::Null];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Switch {
    Off,
    On,
    /// Only for `encode_invalid_numbers`.
    Null,
}

#[derive(Clone, Copy, Debug)]
struct Settings {
    converts_sparse_arrays: Switch,
    sparse_ratio: usize,
    sparse_safe_len: usize,
    encode_depth_max: usize,
    decode_depth_max: usize,
    precision: usize,
    /// Has no visible effect in Lua CJSON either.
    keeps_buffer: Switch,
    encodes_invalid_numbers: Switch,
    decodes_invalid_numbers: Switch,
}

const DEFAULTS: Settings = Settings {
    converts_sparse_arrays: Switch::Off,
    sparse_ratio: 2,
    sparse_safe_len: 10,
    encode_depth_max: 1_000,
    decode_depth_max: 1_000,
    precision: PRECISION,
    keeps_buffer: Switch::On,
    encodes_invalid_numbers: Switch::Off,
    decodes_invalid_numbers: Switch::On,
};

const INT_MAX: usize = i32::MAX as usize;

type Function = fn(&Call<'_>, &mut Settings) -> Result<Vec<Value>>;

const FUNCTIONS: [(&str, Function); 9] = [
    ("encode", |call, settings| Ok(vec![encode::encode(call, only_argument(call)?, settings)?])),
    ("decode", |call, settings| {
        only_argument(call)?;
        Ok(vec![decode::decode(call, &call.string(1)?.as_bytes(), settings)?])
    }),
    ("encode_sparse_array", |call, settings| {
        Ok(vec![
            switch(call, &mut settings.converts_sparse_arrays, ON_OFF)?,
            integer(call, 2, &mut settings.sparse_ratio, 0..=INT_MAX)?,
            integer(call, 3, &mut settings.sparse_safe_len, 0..=INT_MAX)?,
        ])
    }),
    ("encode_max_depth", |call, settings| {
        Ok(vec![integer(call, 1, &mut settings.encode_depth_max, 1..=INT_MAX)?])
    }),
    ("decode_max_depth", |call, settings| {
        Ok(vec![integer(call, 1, &mut settings.decode_depth_max, 1..=INT_MAX)?])
    }),
    ("encode_number_precision", |call, settings| {
        Ok(vec![integer(call, 1, &mut settings.precision, 1..=PRECISION)?])
    }),
    ("encode_keep_buffer", |call, settings| {
        Ok(vec![switch(call, &mut settings.keeps_buffer, ON_OFF)?])
    }),
    ("encode_invalid_numbers", |call, settings| {
        Ok(vec![switch(call, &mut settings.encodes_invalid_numbers, ON_OFF_NULL)?])
    }),
    ("decode_invalid_numbers", |call, settings| {
        Ok(vec![switch(call, &mut settings.decodes_invalid_numbers, ON_OFF)?])
    }),
];

/// Creates an instance of the library. Its settings last until the script that changes them ends.
pub(super) fn library(lua: &Lua, natives: &Registrar) -> Result<Table> {
    let library = lua.create_table_from([("_NAME", "cjson"), ("_VERSION", "2.1.0")])?;
    library.raw_set("null", Value::NULL)?;
    // The settings, with the number of the script run to which they belong.
    let stored = Rc::new(Cell::new((0, DEFAULTS)));
    for (name, function) in FUNCTIONS {
        let stored = Rc::clone(&stored);
        natives.add(lua, &library, name, move |call| {
            let run = call.context.run_count.get();
            let (stored_run, settings) = stored.get();
            let mut settings = if stored_run == run { settings } else { DEFAULTS };
            let results = function(call, &mut settings);
            stored.set((run, settings));
            results.map(mlua::MultiValue::from_vec)
        })?;
    }
    let captured = natives.clone();
    natives.add(lua, &library, "new", move |call| self::library(call.lua, &captured))?;
    Ok(library)
}

fn only_argument<'a>(call: &'a Call<'_>) -> Result<&'a Value> {
    let only = call.args.front().filter(|_| call.args.len() == 1);
    only.ok_or_else(|| call.bad_argument(1, "expected 1 argument"))
}

/// Sets an integer setting if the argument is given, and returns it.
fn integer(
    call: &Call<'_>,
    position: usize,
    setting: &mut usize,
    range: RangeInclusive<usize>,
) -> Result<Value> {
    if call.get(position).is_some() {
        let problem = format!("expected integer between {} and {}", range.start(), range.end());
        let value = usize::try_from(call.integer(position)?).ok().filter(|it| range.contains(it));
        *setting = value.ok_or_else(|| call.bad_argument(position, &problem))?;
    }
    Ok(Value::Number(*setting as f64))
}

/// Sets a switch if the first argument is given, and returns it.
fn switch(call: &Call<'_>, setting: &mut Switch, allowed: &[Switch]) -> Result<Value> {
    *setting = match call.get(1) {
        None => *setting,
        Some(Value::Boolean(true)) => Switch::On,
        Some(Value::Boolean(false)) => Switch::Off,
        Some(_) => match &*call.string(1)?.as_bytes() {
            b"on" => Switch::On,
            b"off" => Switch::Off,
            b"null" if allowed.contains(&Switch::Null) => Switch::Null,
            _ => return Err(call.bad_argument(1, "invalid option")),
        },
    };
    match *setting {
        Switch::Null => "null".into_lua(call.lua),
        setting => Ok(Value::Boolean(setting == Switch::On)),
    }
}
