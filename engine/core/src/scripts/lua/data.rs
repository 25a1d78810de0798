//! JSON and MessagePack for scripts, with the names and rules of the libraries that Redis has: `cjson` and `cmsgpack`.

use std::collections::BTreeMap;
use std::rc::Rc;

use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value as Lued};
use rmpv::Value as Packed;
use serde_json::{Map, Number, Value as Json};

use super::budget::Budget;

/// Longest text that is read or written, in bytes: some ten milliseconds of work, between which nobody else is served.
const DATA_BYTES_MAX: usize = 1 << 20;
/// Largest depth of nested tables.
const DEPTH_MAX: usize = 100;
/// An array may have this many holes, and else as many as it has elements.
const HOLE_COUNT_MIN: usize = 10;

/// The libraries by name.
pub(super) fn libraries(lua: &Lua, budget: &Rc<Budget>) -> Result<[(&'static str, Table); 2]> {
    let (json, packed) = (lua.create_table()?, lua.create_table()?);
    let own = Rc::clone(budget);
    let encode = move |_: &Lua, value: Lued| {
        let text = to_json(&own, &value, 0)?.to_string();
        own.take_bytes(text.len())?;
        // As in Redis, so that texts can be compared.
        check_length(text.len()).map(|()| text.replace('/', "\\/").replace('\x7f', "\\u007f"))
    };
    json.raw_set("encode", lua.create_function(encode)?)?;
    let own = Rc::clone(budget);
    let decode = move |lua: &Lua, text: LuaString| {
        check_length(text.as_bytes().len())?;
        let value = serde_json::from_slice(&text.as_bytes());
        from_json(
            (lua, &own),
            value.map_err(|error| Error::runtime(format!("ERR no JSON: {error}")))?,
        )
    };
    json.raw_set("decode", lua.create_function(decode)?)?;
    json.raw_set("null", Lued::NULL)?;
    let own = Rc::clone(budget);
    let pack = move |lua: &Lua, values: MultiValue| {
        let mut bytes = Vec::new();
        for value in &values {
            let value = to_packed(&own, value, 0)?;
            rmpv::encode::write_value(&mut bytes, &value).map_err(Error::external)?;
            check_length(bytes.len())?;
        }
        own.take_bytes(bytes.len())?;
        lua.create_string(bytes)
    };
    packed.raw_set("pack", lua.create_function(pack)?)?;
    let own = Rc::clone(budget);
    let unpack = move |lua: &Lua, bytes: LuaString| {
        check_length(bytes.as_bytes().len())?;
        let (bytes, mut values) = (bytes.as_bytes(), MultiValue::new());
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            let value = rmpv::decode::read_value_with_max_depth(&mut rest, DEPTH_MAX);
            let wrong = |_| Error::runtime("ERR Bad data format in input, or missing bytes.");
            values.push_back(from_packed((lua, &own), value.map_err(wrong)?)?);
        }
        Ok(values)
    };
    packed.raw_set("unpack", lua.create_function(unpack)?)?;
    Ok([("cjson", json), ("cmsgpack", packed)])
}

fn check_length(len: usize) -> Result<()> {
    let text = || format!("ERR a script reads and writes data of at most {DATA_BYTES_MAX} bytes");
    if len <= DATA_BYTES_MAX { Ok(()) } else { Err(Error::runtime(text())) }
}

fn check_depth(budget: &Budget, depth: usize) -> Result<()> {
    budget.check_time()?;
    if depth < DEPTH_MAX {
        return Ok(());
    }
    Err(Error::runtime("ERR Cannot serialise, excessive depth"))
}

fn cannot(value: &Lued) -> Error {
    let kind = value.type_name();
    Error::runtime(format!("ERR Cannot serialise {kind}: type not supported"))
}

/// The elements of a table whose keys are all positive whole numbers, by number; `None` for other tables.
fn elements(table: &Table) -> Result<Option<BTreeMap<usize, Lued>>> {
    let mut elements = BTreeMap::new();
    for pair in table.pairs::<Lued, Lued>() {
        let (key, value) = pair?;
        let Lued::Integer(number) = key else { return Ok(None) };
        let Some(number) = usize::try_from(number).ok().filter(|it| *it > 0) else {
            return Ok(None);
        };
        elements.insert(number, value);
    }
    Ok(Some(elements))
}

fn to_json(budget: &Budget, value: &Lued, depth: usize) -> Result<Json> {
    Ok(match value {
        value if value.is_null() => Json::Null,
        Lued::Nil => Json::Null,
        Lued::Boolean(value) => Json::Bool(*value),
        Lued::Integer(number) => Json::from(*number),
        Lued::Number(number) => Json::Number(Number::from_f64(*number).ok_or_else(|| {
            Error::runtime("ERR Cannot serialise number: must not be NaN or Infinity")
        })?),
        Lued::String(text) => Json::String(json_text(text)?),
        Lued::Table(table) => {
            check_depth(budget, depth)?;
            let elements = elements(table)?.filter(|elements| !elements.is_empty());
            if let Some(elements) = elements {
                let last = elements.last_key_value().map_or(0, |(last, _)| *last);
                if last > HOLE_COUNT_MIN.max(elements.len() * 2) {
                    let text = "ERR Cannot serialise table: excessively sparse array";
                    return Err(Error::runtime(text));
                }
                let mut array = vec![Json::Null; last];
                for (number, value) in elements {
                    array[number - 1] = to_json(budget, &value, depth + 1)?;
                }
                return Ok(Json::Array(array));
            }
            let mut object = Map::new();
            for pair in table.pairs::<Lued, Lued>() {
                let (key, value) = pair?;
                let key = match &key {
                    Lued::String(text) => json_text(text)?,
                    Lued::Integer(number) => number.to_string(),
                    Lued::Number(number) => number.to_string(),
                    _ => {
                        let text =
                            "ERR Cannot serialise table: table key must be a number or string";
                        return Err(Error::runtime(text));
                    }
                };
                object.insert(key, to_json(budget, &value, depth + 1)?);
            }
            Json::Object(object)
        }
        other => return Err(cannot(other)),
    })
}

fn json_text(text: &LuaString) -> Result<String> {
    let wrong = |_| Error::runtime("ERR Cannot serialise string: it is not UTF-8");
    Ok(text.to_str().map_err(wrong)?.to_owned())
}

/// Asks for the time at each value, as there may be a million of them.
fn from_json((lua, budget): (&Lua, &Budget), value: Json) -> Result<Lued> {
    budget.check_time()?;
    Ok(match value {
        Json::Null => Lued::NULL,
        Json::Bool(value) => Lued::Boolean(value),
        Json::Number(number) => Lued::Number(number.as_f64().unwrap_or(f64::NAN)),
        Json::String(text) => Lued::String(lua.create_string(text)?),
        Json::Array(values) => {
            let values = values.into_iter().map(|value| from_json((lua, budget), value));
            Lued::Table(lua.create_sequence_from(values.collect::<Result<Vec<_>>>()?)?)
        }
        Json::Object(fields) => {
            let table = lua.create_table()?;
            for (name, value) in fields {
                table.raw_set(name, from_json((lua, budget), value)?)?;
            }
            Lued::Table(table)
        }
    })
}

fn to_packed(budget: &Budget, value: &Lued, depth: usize) -> Result<Packed> {
    Ok(match value {
        value if value.is_null() => Packed::Nil,
        Lued::Nil => Packed::Nil,
        Lued::Boolean(value) => Packed::Boolean(*value),
        Lued::Integer(number) => Packed::from(*number),
        #[expect(clippy::cast_possible_truncation, reason = "it is used if nothing is lost")]
        Lued::Number(number) => match *number as f32 {
            short if f64::from(short) == *number => Packed::F32(short),
            _ => Packed::F64(*number),
        },
        Lued::String(text) => match text.to_str() {
            Ok(text) => Packed::from(&*text),
            Err(_) => Packed::Binary(text.as_bytes().to_vec()),
        },
        Lued::Table(table) => {
            check_depth(budget, depth)?;
            let of = |value: &Lued| to_packed(budget, value, depth + 1);
            // An array has no holes.
            let elements = elements(table)?.filter(|all| all.keys().copied().eq(1..=all.len()));
            match elements {
                Some(all) => Packed::Array(all.values().map(of).collect::<Result<_>>()?),
                None => {
                    let pairs = table.pairs::<Lued, Lued>().map(|pair| {
                        let (key, value) = pair?;
                        Ok((of(&key)?, of(&value)?))
                    });
                    Packed::Map(pairs.collect::<Result<_>>()?)
                }
            }
        }
        // As in Redis.
        _ => Packed::Nil,
    })
}

fn from_packed((lua, budget): (&Lua, &Budget), value: Packed) -> Result<Lued> {
    budget.check_time()?;
    Ok(match value {
        Packed::Nil => Lued::Nil,
        Packed::Boolean(value) => Lued::Boolean(value),
        Packed::Integer(number) => Lued::Number(number.as_f64().unwrap_or(f64::NAN)),
        Packed::F32(number) => Lued::Number(number.into()),
        Packed::F64(number) => Lued::Number(number),
        Packed::String(text) => Lued::String(lua.create_string(text.as_bytes())?),
        Packed::Binary(bytes) => Lued::String(lua.create_string(bytes)?),
        Packed::Array(values) => {
            let values = values.into_iter().map(|value| from_packed((lua, budget), value));
            Lued::Table(lua.create_sequence_from(values.collect::<Result<Vec<_>>>()?)?)
        }
        Packed::Map(pairs) => {
            let table = lua.create_table()?;
            for (key, value) in pairs {
                let key = from_packed((lua, budget), key)?;
                if matches!(key, Lued::Nil) || key.as_number().is_some_and(f64::is_nan) {
                    return Err(Error::runtime("ERR Bad data format in input."));
                }
                table.raw_set(key, from_packed((lua, budget), value)?)?;
            }
            Lued::Table(table)
        }
        Packed::Ext(..) => return Err(Error::runtime("ERR Bad data format in input.")),
    })
}
