//! The Lua library `cmsgpack`: MessagePack with the rules of lua-cmsgpack 0.4, as in Valkey.

use std::rc::Rc;

use mlua::{Error, Lua, LuaString, Result, Table, Value};
use rmp::{Marker, encode};

use super::context::Context;
use super::native::{
    Call, PRECISION, RESULT_COUNT_MAX, Registrar, as_number, format_number, truncate,
};
use super::stack::{self, Item, Position, Stack};

/// Tables at this depth are packed as nil, which also ends cycles.
const PACK_DEPTH_MAX: usize = 16;
const UNPACK_DEPTH_MAX: usize = 128;

pub(super) fn library(lua: &Lua, natives: &Registrar) -> Result<Table> {
    let library =
        lua.create_table_from([("_NAME", "cmsgpack"), ("_VERSION", "lua-cmsgpack 0.4.0")])?;
    natives.add(lua, &library, "pack", pack)?;
    for name in ["unpack", "unpack_one", "unpack_limit"] {
        let context = Rc::clone(&natives.context);
        library.raw_set(name, stack::function(lua, move |stack| unpack(stack, &context, name))?)?;
    }
    Ok(library)
}

fn pack(call: &Call<'_>) -> Result<LuaString> {
    if call.args.is_empty() {
        return Err(call.bad_argument(0, "MessagePack pack needs input."));
    }
    let mut out = Vec::new();
    call.args.iter().try_for_each(|value| pack_value(call, value, 0, &mut out))?;
    call.lua.create_string(out)
}

fn expect_written<T, E: std::fmt::Debug>(result: std::result::Result<T, E>) {
    result.expect("writing to a vector cannot fail");
}

fn len_to_u32(len: usize) -> u32 {
    u32::try_from(len).expect("the memory of a script is far below 4 GiB")
}

fn pack_value(call: &Call<'_>, value: &Value, depth: usize, out: &mut Vec<u8>) -> Result<()> {
    call.context.check_buffer(out.len())?;
    match (value, as_number(value)) {
        (_, Some(number)) => pack_number(number, out),
        (Value::Boolean(value), _) => expect_written(encode::write_bool(out, *value)),
        // Use `str` even for invalid UTF-8, because lua-cmsgpack cannot read the `bin` type.
        (Value::String(text), _) => {
            expect_written(encode::write_str_len(out, len_to_u32(text.as_bytes().len())));
            out.extend_from_slice(&text.as_bytes());
        }
        (Value::Table(table), _) if depth < PACK_DEPTH_MAX => {
            pack_table(call, table, depth + 1, out)?;
        }
        _ => expect_written(encode::write_nil(out)),
    }
    Ok(())
}

#[expect(clippy::cast_possible_truncation, reason = "the result is used only if nothing is lost")]
fn pack_number(number: f64, out: &mut Vec<u8>) {
    const INTEGER_END: f64 = (1_u64 << 63) as f64;
    if number.fract() == 0.0 && (-INTEGER_END..INTEGER_END).contains(&number) {
        expect_written(encode::write_sint(out, truncate(number)));
    } else if f64::from(number as f32) == number {
        expect_written(encode::write_f32(out, number as f32));
    } else {
        expect_written(encode::write_f64(out, number));
    }
}

fn pack_table(call: &Call<'_>, table: &Table, depth: usize, out: &mut Vec<u8>) -> Result<()> {
    let shape = call.table_shape(table)?;
    if shape.last_index == Some(shape.count) {
        expect_written(encode::write_array_len(out, len_to_u32(shape.count)));
        return (1..=shape.count)
            .try_for_each(|index| pack_value(call, &table.raw_get(index)?, depth, out));
    }
    expect_written(encode::write_map_len(out, len_to_u32(shape.count)));
    table.pairs::<Value, Value>().try_for_each(|pair| {
        let (key, value) = pair?;
        pack_value(call, &key, depth, out).and_then(|()| pack_value(call, &value, depth, out))
    })
}

/// Returns the limit and the offset for the unpacking function `name`.
fn unpack_arguments(stack: &Stack, name: &str) -> Result<(i64, i64)> {
    let wrong_type = |at: Position, expected: &str| {
        let found = match stack.get(at) {
            _ if at > stack.top() => "no value",
            Item::Nil => "nil",
            Item::Boolean(_) => "boolean",
            Item::Number(_) => "number",
            Item::String(_) => "string",
            Item::Table => "table",
            Item::Other(name) => name,
        };
        Error::runtime(format!("bad argument #{at} to '{name}' ({expected} expected, got {found})"))
    };
    let integer = |at| stack.number(at).map(truncate).ok_or_else(|| wrong_type(at, "number"));
    let offset = |at| if stack.get(at) == Item::Nil { Ok(0) } else { integer(at) };
    let (limit, offset) = match name {
        "unpack_one" => (1, offset(2)?),
        "unpack_limit" => (integer(2)?, offset(3)?),
        _ => (0, 0),
    };
    match stack.get(1) {
        Item::String(_) | Item::Number(_) => Ok((limit, offset)),
        _ => Err(wrong_type(1, "string")),
    }
}

/// Unpacks up to `limit` values starting at byte `offset`. Returns the next offset, or -1 at the
/// end of the input, followed by the values. If both arguments are 0, unpacks all values and
/// returns no offset.
fn unpack(stack: &mut Stack, context: &Context, name: &str) -> Result<i32> {
    let (limit, offset) = unpack_arguments(stack, name)?;
    if let Item::Number(number) = stack.get(1) {
        stack.push_string(format_number(number, PRECISION).as_bytes());
        stack.replace(1);
    }
    stack.with_string(1, |stack, bytes| unpack_bytes(stack, context, bytes, limit, offset))
}

fn unpack_bytes(
    stack: &mut Stack,
    context: &Context,
    bytes: &[u8],
    limit: i64,
    offset: i64,
) -> Result<i32> {
    let (Ok(limit), Ok(offset)) = (usize::try_from(limit), usize::try_from(offset)) else {
        return Err(Error::runtime(format!(
            "Invalid request to unpack with offset of {offset} and limit of {limit}."
        )));
    };
    let Some(rest) = bytes.get(offset..) else {
        let message = format!("Start offset {offset} greater than input length {}.", bytes.len());
        return Err(Error::runtime(message));
    };
    let unpacks_all = limit == 0 && offset == 0;
    stack.push_number(-1.0);
    let (next_offset, mut count) = (stack.top(), 0);
    let mut input = Decoder { stack, context, rest };
    while !input.rest.is_empty() && (unpacks_all || count < limit) {
        if count == RESULT_COUNT_MAX {
            let message = "too many return values at once; use unpack_one or unpack_limit instead.";
            return Err(Error::runtime(message));
        }
        input.value(0)?;
        count += 1;
    }
    if let remaining @ 1.. = input.rest.len() {
        stack.push_number((bytes.len() - remaining) as f64);
        stack.replace(next_offset);
    }
    Ok(stack.top() - next_offset + i32::from(!unpacks_all))
}

struct Decoder<'a> {
    stack: &'a mut Stack,
    context: &'a Context,
    rest: &'a [u8],
}

impl<'a> Decoder<'a> {
    fn take(&mut self, len: usize) -> Result<&'a [u8]> {
        self.rest.split_off(..len).ok_or_else(|| Error::runtime("Missing bytes in input."))
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        Ok(self.take(N)?.try_into().expect("the slice has N bytes"))
    }

    /// Reads a big-endian unsigned integer of `len` bytes.
    fn unsigned(&mut self, len: usize) -> Result<usize> {
        Ok(self.take(len)?.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    /// Pushes the next value.
    fn value(&mut self, depth: usize) -> Result<()> {
        self.context.check()?;
        if depth > UNPACK_DEPTH_MAX {
            let message = format!("More than {UNPACK_DEPTH_MAX} nested tables in input.");
            return Err(Error::runtime(message));
        }
        let number = match Marker::from_u8(self.array::<1>()?[0]) {
            Marker::Null => {
                self.stack.push_nil();
                return Ok(());
            }
            marker @ (Marker::True | Marker::False) => {
                self.stack.push_boolean(marker == Marker::True);
                return Ok(());
            }
            Marker::FixPos(number) => number.into(),
            Marker::FixNeg(number) => number.into(),
            Marker::U8 => u8::from_be_bytes(self.array()?).into(),
            Marker::U16 => u16::from_be_bytes(self.array()?).into(),
            Marker::U32 => u32::from_be_bytes(self.array()?).into(),
            Marker::U64 => u64::from_be_bytes(self.array()?) as f64,
            Marker::I8 => i8::from_be_bytes(self.array()?).into(),
            Marker::I16 => i16::from_be_bytes(self.array()?).into(),
            Marker::I32 => i32::from_be_bytes(self.array()?).into(),
            Marker::I64 => i64::from_be_bytes(self.array()?) as f64,
            Marker::F32 => f32::from_be_bytes(self.array()?).into(),
            Marker::F64 => f64::from_be_bytes(self.array()?),
            marker => return self.length_prefixed(marker, depth),
        };
        self.stack.push_number(number);
        Ok(())
    }

    /// Reads a string, array or map. `bin` is accepted because GridKV 0.2.0 wrote it.
    fn length_prefixed(&mut self, marker: Marker, depth: usize) -> Result<()> {
        let count = match marker {
            Marker::FixStr(count) | Marker::FixArray(count) | Marker::FixMap(count) => count.into(),
            Marker::Str8 | Marker::Bin8 => self.unsigned(1)?,
            Marker::Str16 | Marker::Bin16 | Marker::Array16 | Marker::Map16 => self.unsigned(2)?,
            Marker::Str32 | Marker::Bin32 | Marker::Array32 | Marker::Map32 => self.unsigned(4)?,
            _ => return Err(Error::runtime("Bad data format in input.")),
        };
        let is_array = matches!(marker, Marker::FixArray(_) | Marker::Array16 | Marker::Array32);
        if !is_array && !matches!(marker, Marker::FixMap(_) | Marker::Map16 | Marker::Map32) {
            return self.take(count).map(|bytes| self.stack.push_string(bytes));
        }
        // With preallocation, the length of a sparse table would differ from Valkey's.
        let table = self.stack.push_table(0, 0);
        for index in (1..).take(count) {
            self.value(depth + 1)?;
            if is_array {
                self.stack.set_element(table, index);
                continue;
            }
            let key = self.stack.get(table + 1);
            if key == Item::Nil || matches!(key, Item::Number(number) if number.is_nan()) {
                return Err(Error::runtime("table index is nil or NaN"));
            }
            self.value(depth + 1)?;
            self.stack.set_entry(table);
        }
        Ok(())
    }
}
