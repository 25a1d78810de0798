//! Converts between replies of commands and values of Lua, as Redis does.

use mlua::{BorrowedBytes, Error, Lua, LuaString, MultiValue, Result, Table, Value as Lued};
use smallvec::SmallVec;

use super::budget::Budget;
use crate::commands::text;
use crate::resp::{Reply, Value};

/// Largest depth of nested tables in the result of a script.
const DEPTH_MAX: usize = 32;

/// The words of a command: strings and numbers.
pub(super) fn words_of(
    lua: &Lua,
    words: MultiValue,
    budget: &Budget,
) -> Result<SmallVec<[BorrowedBytes; 4]>> {
    let wrong =
        || Error::runtime("ERR Lua redis lib command arguments must be strings or integers");
    let word = |word: Lued| {
        let is_word = matches!(word, Lued::String(_) | Lued::Integer(_) | Lued::Number(_));
        let word = if is_word { lua.coerce_string(word)? } else { None };
        let word = word.ok_or_else(wrong)?.as_bytes();
        budget.take_bytes(word.len())?;
        Ok(word)
    };
    words.into_iter().map(word).collect()
}

/// Converts a reply for scripts.
pub(super) fn to_lua(lua: &Lua, value: Value) -> Result<Lued> {
    let table = |field: &str, text: &[u8]| -> Result<Lued> {
        let table = lua.create_table()?;
        table.raw_set(field, lua.create_string(text)?)?;
        Ok(Lued::Table(table))
    };
    Ok(match value {
        Value::Simple(text) => table("ok", &text)?,
        Value::Error(text) => table("err", &text)?,
        Value::Integer(number) => Lued::Integer(number),
        Value::Bulk(bytes) => Lued::String(lua.create_string(bytes)?),
        Value::Array(values) => {
            let values = values.into_iter().map(|value| to_lua(lua, value));
            Lued::Table(lua.create_sequence_from(values.collect::<Result<Vec<_>>>()?)?)
        }
        // RESP2 has no other values.
        _ => Lued::Boolean(false),
    })
}

/// Writes the result of a script, within the time and the memory that the script may take.
pub(super) fn write(
    reply: &mut Reply<'_>,
    value: &Lued,
    depth: usize,
    budget: &Budget,
) -> Result<()> {
    /// The shortest element of an array in RESP, in bytes.
    const ELEMENT_BYTES_MIN: usize = 4;
    if depth > DEPTH_MAX {
        return Err(Error::runtime("ERR reached lua stack limit"));
    }
    match value {
        Lued::Integer(number) => reply.integer(*number),
        #[expect(clippy::cast_possible_truncation, reason = "Redis cuts fractions off, too")]
        Lued::Number(number) => reply.integer(*number as i64),
        Lued::String(bytes) => {
            budget.take_bytes(bytes.as_bytes().len())?;
            reply.bulk(&bytes.as_bytes());
        }
        Lued::Boolean(true) => reply.integer(1),
        Lued::Table(table) => {
            budget.check_time()?;
            if let Some(error) = field(table, "err")? {
                reply.error(text(&error.as_bytes()));
            } else if let Some(status) = field(table, "ok")? {
                reply.simple(&text(&status.as_bytes()));
            } else {
                let values = table.sequence_values::<Lued>().collect::<Result<Vec<_>>>()?;
                budget.take_bytes(values.len() * ELEMENT_BYTES_MIN)?;
                reply.array(values.len());
                for value in &values {
                    write(reply, value, depth + 1, budget)?;
                }
            }
        }
        _ => reply.null(),
    }
    Ok(())
}

/// The text in a field of a table, if there is one.
pub(super) fn field(table: &Table, name: &str) -> Result<Option<LuaString>> {
    Ok(match table.raw_get(name)? {
        Lued::String(text) => Some(text),
        _ => None,
    })
}
