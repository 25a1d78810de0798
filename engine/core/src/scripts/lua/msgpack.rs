//! The Lua library `cmsgpack`: MessagePack with the rules of lua-cmsgpack 0.4, as in Valkey.

use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value};
use rmp::{Marker, encode};

use super::native::{Call, RESULT_COUNT_MAX, Registrar, as_number, truncate};

/// Tables at this depth are packed as nil, which also ends cycles.
const PACK_DEPTH_MAX: usize = 16;
const UNPACK_DEPTH_MAX: usize = 128;

pub(super) fn library(lua: &Lua, natives: &Registrar) -> Result<Table> {
    let library =
        lua.create_table_from([("_NAME", "cmsgpack"), ("_VERSION", "lua-cmsgpack 0.4.0")])?;
    natives.add(lua, &library, "pack", pack)?;
    natives.add(lua, &library, "unpack", |call| unpack(call, 0, 0))?;
    natives.add(lua, &library, "unpack_one", |call| unpack(call, 1, call.integer_or(2, 0)?))?;
    natives.add(lua, &library, "unpack_limit", |call| {
        unpack(call, call.integer(2)?, call.integer_or(3, 0)?)
    })?;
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

/// Unpacks up to `limit` values starting at byte `offset`. Returns the next offset, or -1 at the
/// end of the input, followed by the values. If both arguments are 0, unpacks all values and
/// returns no offset.
fn unpack(call: &Call<'_>, limit: i64, offset: i64) -> Result<MultiValue> {
    let bytes = call.string(1)?.as_bytes();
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
    let mut input = Decoder { call, rest };
    let mut values = MultiValue::new();
    while !input.rest.is_empty() && (unpacks_all || values.len() < limit) {
        if values.len() == RESULT_COUNT_MAX {
            let message = "too many return values at once; use unpack_one or unpack_limit instead.";
            return Err(Error::runtime(message));
        }
        values.push_back(input.value(0)?);
    }
    if !unpacks_all {
        let next =
            if input.rest.is_empty() { -1.0 } else { (bytes.len() - input.rest.len()) as f64 };
        values.push_front(Value::Number(next));
    }
    Ok(values)
}

struct Decoder<'a> {
    call: &'a Call<'a>,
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

    fn value(&mut self, depth: usize) -> Result<Value> {
        self.call.context.check()?;
        if depth > UNPACK_DEPTH_MAX {
            let message = format!("More than {UNPACK_DEPTH_MAX} nested tables in input.");
            return Err(Error::runtime(message));
        }
        let number = match Marker::from_u8(self.array::<1>()?[0]) {
            Marker::Null => return Ok(Value::Nil),
            Marker::True => return Ok(Value::Boolean(true)),
            Marker::False => return Ok(Value::Boolean(false)),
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
        Ok(Value::Number(number))
    }

    /// Reads a string, array or map. `bin` is accepted because GridKV 0.2.0 wrote it.
    fn length_prefixed(&mut self, marker: Marker, depth: usize) -> Result<Value> {
        let count = match marker {
            Marker::FixStr(count) | Marker::FixArray(count) | Marker::FixMap(count) => count.into(),
            Marker::Str8 | Marker::Bin8 => self.unsigned(1)?,
            Marker::Str16 | Marker::Bin16 | Marker::Array16 | Marker::Map16 => self.unsigned(2)?,
            Marker::Str32 | Marker::Bin32 | Marker::Array32 | Marker::Map32 => self.unsigned(4)?,
            _ => return Err(Error::runtime("Bad data format in input.")),
        };
        let is_array = matches!(marker, Marker::FixArray(_) | Marker::Array16 | Marker::Array32);
        if !is_array && !matches!(marker, Marker::FixMap(_) | Marker::Map16 | Marker::Map32) {
            return self.call.lua.create_string(self.take(count)?).map(Value::String);
        }
        let table = self.call.lua.create_table()?;
        for index in 1..=count {
            let key = if is_array { Value::Number(index as f64) } else { self.value(depth + 1)? };
            if key.is_nil() || as_number(&key).is_some_and(f64::is_nan) {
                return Err(Error::runtime("table index is nil or NaN"));
            }
            table.raw_set(key, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }
}
