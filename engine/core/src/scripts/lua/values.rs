//! Converts between RESP replies and Lua values, with the rules of Valkey.
//!
//! | reply | Lua |
//! |---|---|
//! | null | `false`; `nil` in RESP3 |
//! | boolean, integer, bulk string, array | boolean, number, string, sequence |
//! | status, error | `{ok = text}`, `{err = text}` |
//! | map, set | `{map = {key = value}}`, `{set = {member = true}}` |
//! | double, big number | `{double = 1.5}`, `{big_number = text}` |
//! | verbatim | `{verbatim_string = {format = "txt", string = text}}` |

use mlua::{Error, Function, IntoLua, Lua, LuaString, Result, Table, Value as LuaValue};

use super::context::Context;
use super::native::{as_number, truncate};
use crate::resp::header::parse_integer;
use crate::resp::{Protocol, Reply, Value};

/// Largest depth of nested tables in the result of a script.
const DEPTH_MAX: usize = 32;
/// An upper bound for the framing of one reply element, in bytes.
const FRAMING_BYTES: usize = 16;

/// Creates a table with one field.
pub(super) fn tagged(lua: &Lua, tag: &str, value: impl IntoLua) -> Result<LuaValue> {
    lua.create_table_from([(tag, value)]).map(LuaValue::Table)
}

/// One of the most common replies, which are converted without building a [`Value`].
pub(super) enum Scalar<'a> {
    /// The null of RESP2.
    Null,
    Integer(i64),
    Bulk(&'a [u8]),
}

impl<'a> Scalar<'a> {
    /// Parses exactly one well-formed reply. Returns `None` if it has another type.
    pub(super) fn parse(reply: &'a [u8]) -> Option<Self> {
        match reply.strip_suffix(b"\r\n")? {
            b"$-1" => Some(Self::Null),
            [b':', digits @ ..] => parse_integer(digits).map(Self::Integer),
            [b'$', rest @ ..] => rest.splitn(2, |byte| *byte == b'\n').nth(1).map(Self::Bulk),
            _ => None,
        }
    }
}

/// Converts the reply to a command of a script.
pub(super) fn to_lua(lua: &Lua, value: Value, context: &Context) -> Result<LuaValue> {
    let convert = |value| context.check().and_then(|()| to_lua(lua, value, context));
    match value {
        Value::Null if context.protocol.get() == Protocol::Resp3 => Ok(LuaValue::Nil),
        Value::Null => Ok(LuaValue::Boolean(false)),
        Value::Boolean(value) => Ok(LuaValue::Boolean(value)),
        Value::Integer(number) => Ok(LuaValue::Number(number as f64)),
        Value::Bulk(bytes) => lua.create_string(bytes).map(LuaValue::String),
        Value::Simple(text) => tagged(lua, "ok", lua.create_string(text)?),
        Value::Error(text) => tagged(lua, "err", lua.create_string(text)?),
        Value::Double(number) => tagged(lua, "double", number),
        Value::BigNumber(digits) => tagged(lua, "big_number", lua.create_string(digits)?),
        Value::Verbatim(format, text) => {
            let fields =
                [("format", lua.create_string(format)?), ("string", lua.create_string(text)?)];
            tagged(lua, "verbatim_string", lua.create_table_from(fields)?)
        }
        Value::Array(values) | Value::Push(values) => {
            let table = lua.create_table_with_capacity(values.len(), 0)?;
            for (index, value) in (1..).zip(values) {
                table.raw_seti(index, convert(value)?)?;
            }
            Ok(LuaValue::Table(table))
        }
        Value::Map(pairs) => {
            let table = lua.create_table()?;
            for (key, value) in pairs {
                table.raw_set(convert(key)?, convert(value)?)?;
            }
            tagged(lua, "map", table)
        }
        Value::Set(members) => {
            let table = lua.create_table()?;
            members.into_iter().try_for_each(|member| table.raw_set(convert(member)?, true))?;
            tagged(lua, "set", table)
        }
    }
}

/// Writes the result of a script, within its limits.
pub(super) struct ReplyWriter<'a> {
    pub(super) context: &'a Context,
    /// The `next` function of the base library.
    pub(super) next: &'a Function,
}

impl ReplyWriter<'_> {
    /// Writes a value that is nested in `depth` tables.
    pub(super) fn write(
        &self,
        reply: &mut Reply<'_>,
        value: &LuaValue,
        depth: usize,
    ) -> Result<()> {
        let context = self.context;
        context.charge_output(FRAMING_BYTES)?;
        match value {
            LuaValue::Integer(number) => reply.integer(*number),
            LuaValue::Number(number) => reply.integer(truncate(*number)),
            LuaValue::String(bytes) => {
                let bytes = bytes.as_bytes();
                context.charge_output(bytes.len())?;
                reply.bulk(&bytes);
            }
            LuaValue::Boolean(value) if context.protocol.get() == Protocol::Resp3 => {
                reply.boolean(*value);
            }
            LuaValue::Boolean(true) => reply.integer(1),
            LuaValue::Table(_) if depth >= DEPTH_MAX => {
                return Err(Error::runtime("reached lua stack limit"));
            }
            LuaValue::Table(table) => self.write_table(reply, table, depth + 1)?,
            _ => reply.null(),
        }
        Ok(())
    }

    /// Returns false if the table has no named fields, which saves looking up seven names. Luau keeps
    /// the indexes up to the length in an array, and `next` visits all other keys after those.
    fn may_have_fields(&self, table: &Table) -> Result<bool> {
        let last_index = Some(table.raw_len()).filter(|len| *len > 0);
        Ok(!self.next.call::<LuaValue>((table, last_index))?.is_nil())
    }

    fn write_table(&self, reply: &mut Reply<'_>, table: &Table, depth: usize) -> Result<()> {
        let (context, may_have_fields) = (self.context, self.may_have_fields(table)?);
        if may_have_fields && write_scalar(reply, table, context)? {
            return Ok(());
        }
        let field = |name| if may_have_fields { table.raw_get(name) } else { Ok(LuaValue::Nil) };
        let write_element = |reply: &mut Reply<'_>, value: &LuaValue| {
            context.check().and_then(|()| self.write(reply, value, depth))
        };
        // The header needs the element count, which is known only afterwards. Moving the elements is
        // cheaper than a second pass.
        let (start, mut count) = (reply.buffer().len(), 0);
        let write_header = if let LuaValue::Table(map) = field("map")? {
            for pair in map.pairs::<LuaValue, LuaValue>() {
                let (key, value) = pair?;
                write_element(reply, &key).and_then(|()| write_element(reply, &value))?;
                count += 1;
            }
            Reply::map
        } else if let LuaValue::Table(set) = field("set")? {
            for pair in set.pairs::<LuaValue, LuaValue>() {
                write_element(reply, &pair?.0)?;
                count += 1;
            }
            Reply::set
        } else {
            for value in table.sequence_values::<LuaValue>() {
                write_element(reply, &value?)?;
                count += 1;
            }
            Reply::array
        };
        context.check()?;
        let end = reply.buffer().len();
        write_header(reply, count);
        let written = &mut reply.buffer()[start..];
        written.rotate_left(end - start);
        Ok(())
    }
}

/// Writes a table that represents a single value. Returns false for any other table.
fn write_scalar(reply: &mut Reply<'_>, table: &Table, context: &Context) -> Result<bool> {
    let single_line = |text: &LuaString| -> Result<Vec<u8>> {
        let text = text.as_bytes();
        context.charge_output(text.len())?;
        let line = text.iter().take_while(|byte| **byte != 0);
        Ok(line.map(|byte| if b"\r\n".contains(byte) { b' ' } else { *byte }).collect())
    };
    let mut write_line =
        |kind: &[u8], text: &[u8]| reply.buffer().extend([kind, text, b"\r\n"].concat());
    if let Some(error) = string_field(table, "err")? {
        write_line(b"-", &single_line(&error)?);
    } else if let Some(status) = string_field(table, "ok")? {
        write_line(b"+", &single_line(&status)?);
    } else if let Some(number) = as_number(&table.raw_get("double")?) {
        reply.double(number);
    } else if let Some(digits) = string_field(table, "big_number")? {
        let digits = single_line(&digits)?;
        match reply.protocol() {
            Protocol::Resp2 => reply.bulk(&digits),
            Protocol::Resp3 => reply.buffer().extend([b"(", &digits[..], b"\r\n"].concat()),
        }
    } else if let LuaValue::Table(verbatim) = table.raw_get("verbatim_string")?
        && let (Some(format), Some(text)) =
            (string_field(&verbatim, "format")?, string_field(&verbatim, "string")?)
    {
        let format = single_line(&format)?;
        context.charge_output(text.as_bytes().len())?;
        let padded_format = std::array::from_fn(|at| *format.get(at).unwrap_or(&b' '));
        reply.verbatim(padded_format, &text.as_bytes());
    } else {
        return Ok(false);
    }
    Ok(true)
}

/// Returns the string in a table field, if any.
pub(super) fn string_field(table: &Table, name: &str) -> Result<Option<LuaString>> {
    Ok(match table.raw_get(name)? {
        LuaValue::String(text) => Some(text),
        _ => None,
    })
}
