//! The Lua libraries `bit` (LuaBitOp) and `struct` (version 0.2, by Roberto Ierusalimschy), as in
//! Valkey.

use mlua::{Error, Lua, LuaString, MultiValue, Result, Table, Value};

use super::native::{Call, RESULT_COUNT_MAX, Registrar, as_number, truncate};

/// Returns an argument rounded to the nearest integer, modulo 2^32.
#[expect(clippy::cast_possible_truncation, reason = "keeps the low 32 bits")]
fn bit_argument(call: &Call<'_>, position: usize) -> Result<i32> {
    /// Adding 2^52 + 2^51 leaves the integer in the low bits of the mantissa.
    const BIAS: f64 = 6_755_399_441_055_744.0;
    Ok((call.number(position)? + BIAS).to_bits() as i32)
}

pub(super) fn bit_library(lua: &Lua, natives: &Registrar) -> Result<Table> {
    type Unary = fn(i32) -> i32;
    type Fold = fn(i32, i32) -> i32;
    type Shift = fn(i32, u32) -> i32;
    let unary: [(&str, Unary); 3] =
        [("tobit", |a| a), ("bnot", |a| !a), ("bswap", i32::swap_bytes)];
    let folds: [(&str, Fold); 3] =
        [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
    let shifts: [(&str, Shift); 5] = [
        ("lshift", |a, count| a << count),
        ("rshift", |a, count| (a.cast_unsigned() >> count).cast_signed()),
        ("arshift", |a, count| a >> count),
        ("rol", i32::rotate_left),
        ("ror", i32::rotate_right),
    ];
    let library = lua.create_table()?;
    for (name, apply) in unary {
        natives.add(lua, &library, name, move |call| bit_argument(call, 1).map(apply))?;
    }
    for (name, apply) in folds {
        natives.add(lua, &library, name, move |call| {
            let next = |result, position| {
                call.context.check().and_then(|()| Ok(apply(result, bit_argument(call, position)?)))
            };
            (2..=call.args.len()).try_fold(bit_argument(call, 1)?, next)
        })?;
    }
    for (name, apply) in shifts {
        natives.add(lua, &library, name, move |call| {
            Ok(apply(bit_argument(call, 1)?, bit_argument(call, 2)?.cast_unsigned() & 31))
        })?;
    }
    natives.add(lua, &library, "tohex", |call| {
        let number = bit_argument(call, 1)?;
        let width = if call.args.len() < 2 { 8 } else { bit_argument(call, 2)? };
        let digits = if width < 0 { format!("{number:08X}") } else { format!("{number:08x}") };
        Ok(digits[8 - width.unsigned_abs().min(8) as usize..].to_owned())
    })?;
    Ok(library)
}

pub(super) fn struct_library(lua: &Lua, natives: &Registrar) -> Result<Table> {
    let library = lua.create_table()?;
    natives.add(lua, &library, "pack", pack)?;
    natives.add(lua, &library, "unpack", unpack)?;
    natives.add(lua, &library, "size", size)?;
    Ok(library)
}

/// Maximum size of an integer, in bytes.
const INTEGER_BYTES_MAX: usize = 32;

/// Reads the format string, which is the first argument.
struct FormatParser<'a> {
    call: &'a Call<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

/// One value of a format string: its option letter, its size and the padding before it.
struct Item {
    option: u8,
    /// In bytes; 0 if it depends on the value.
    size: usize,
    padding: usize,
}

impl<'a> FormatParser<'a> {
    const fn new(call: &'a Call<'a>, format: &'a [u8]) -> Self {
        Self { call, rest: format, is_big_endian: cfg!(target_endian = "big"), alignment: 1 }
    }

    fn number_or(&mut self, default: usize) -> Result<usize> {
        let (digits, rest) =
            self.rest.split_at(self.rest.iter().take_while(|it| it.is_ascii_digit()).count());
        self.rest = rest;
        if digits.is_empty() {
            return Ok(default);
        }
        let number = String::from_utf8_lossy(digits).parse::<i32>();
        Ok(number.map_err(|_| Error::runtime("integral size overflow"))?.unsigned_abs() as usize)
    }

    /// Returns the next item, which would start at `offset` without padding.
    fn next_item(&mut self, offset: usize) -> Result<Option<Item>> {
        while let Some(&option) = self.rest.split_off_first().filter(|it| **it != 0) {
            self.call.context.check()?;
            let size = match option {
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'f' => 4,
                b'l' | b'L' | b'T' | b'd' => 8,
                b's' => 0,
                b'c' => self.number_or(1)?,
                b'i' | b'I' => match self.number_or(4)? {
                    size @ ..=INTEGER_BYTES_MAX => size,
                    size => {
                        let message = format!(
                            "integral size {size} is larger than limit of {INTEGER_BYTES_MAX}"
                        );
                        return Err(Error::runtime(message));
                    }
                },
                _ => {
                    self.apply_control(option)?;
                    continue;
                }
            };
            let alignment = if option == b'c' { 1 } else { size.clamp(1, self.alignment) };
            let padding = (alignment - (offset & (alignment - 1))) & (alignment - 1);
            return Ok(Some(Item { option, size, padding }));
        }
        Ok(None)
    }

    fn apply_control(&mut self, option: u8) -> Result<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = option == b'>',
            b'!' => {
                self.alignment = self.number_or(8)?;
                if !self.alignment.is_power_of_two() {
                    let message = format!("alignment {} is not a power of 2", self.alignment);
                    return Err(Error::runtime(message));
                }
            }
            _ => {
                let problem = format!("invalid format option '{}'", option.escape_ascii());
                return Err(self.call.bad_argument(1, &problem));
            }
        }
        Ok(())
    }
}

fn pack(call: &Call<'_>) -> Result<LuaString> {
    let format = call.string(1)?.as_bytes();
    let mut format = FormatParser::new(call, &format);
    let mut out = Vec::new();
    let mut position = 1;
    while let Some(Item { option, size, padding }) = format.next_item(out.len())? {
        out.resize(out.len() + padding, 0);
        // A padding byte takes no argument.
        if option != b'x' {
            position += 1;
        }
        let start = out.len();
        match option {
            b'x' => out.push(0),
            b'c' | b's' => {
                let text = call.string(position)?.as_bytes();
                let bytes = if size == 0 { Some(&text[..]) } else { text.get(..size) };
                let bytes = bytes.ok_or_else(|| call.bad_argument(position, "string too short"))?;
                call.context.check_buffer(start + bytes.len())?;
                out.extend_from_slice(bytes);
                out.extend((option == b's').then_some(0));
                continue;
            }
            #[expect(clippy::cast_possible_truncation, reason = "the format requests 32 bits")]
            b'f' => out.extend((call.number(position)? as f32).to_le_bytes()),
            b'd' => out.extend(call.number(position)?.to_le_bytes()),
            _ => {
                let number = call.number(position)?;
                #[expect(clippy::cast_possible_truncation, reason = "integers wrap, as in C")]
                let wrapped =
                    if number < 0.0 { truncate(number).cast_unsigned() } else { number as u64 };
                out.extend(wrapped.to_le_bytes());
                out.resize(start + size, 0);
            }
        }
        if format.is_big_endian {
            out[start..].reverse();
        }
        call.context.check_buffer(out.len())?;
    }
    call.lua.create_string(out)
}

fn unpack(call: &Call<'_>) -> Result<MultiValue> {
    let (format, data) = (call.string(1)?.as_bytes(), call.string(2)?.as_bytes());
    let first = usize::try_from(call.integer_or(3, 1)?).ok().and_then(|first| first.checked_sub(1));
    let mut offset = first.ok_or_else(|| call.bad_argument(3, "offset must be 1 or greater"))?;
    let (mut format, mut values) = (FormatParser::new(call, &format), MultiValue::new());
    let too_short = || call.bad_argument(2, "data string too short");
    while let Some(Item { option, mut size, padding }) = format.next_item(offset)? {
        let rest = data.get(offset + padding..).ok_or_else(too_short)?;
        if option == b's' {
            size = memchr::memchr(0, rest)
                .ok_or_else(|| Error::runtime("unfinished string in data"))?;
        } else if option == b'c' && size == 0 {
            let previous = values.pop_back().as_ref().and_then(as_number);
            let previous =
                previous.ok_or_else(|| Error::runtime("format 'c0' needs a previous size"))?;
            size = usize::try_from(truncate(previous)).map_err(|_| too_short())?;
        }
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        offset += padding + size + usize::from(option == b's');
        match option {
            b'x' => {}
            b'c' | b's' => values.push_back(Value::String(call.lua.create_string(bytes)?)),
            _ => values.push_back(Value::Number(read_number(option, bytes, format.is_big_endian))),
        }
        if values.len() >= RESULT_COUNT_MAX {
            return Err(Error::runtime("stack overflow (too many results)"));
        }
    }
    values.push_back(Value::Number((offset + 1) as f64));
    Ok(values)
}

fn read_number(option: u8, bytes: &[u8], is_big_endian: bool) -> f64 {
    let append = |bits: u64, byte: &u8| bits << 8 | u64::from(*byte);
    let bits =
        if is_big_endian { bytes.iter().fold(0, append) } else { bytes.iter().rfold(0, append) };
    let unused_bit_count = 64 - 8 * bytes.len().clamp(1, 8);
    match option {
        b'f' => f32::from_bits(u32::try_from(bits).expect("a float has 4 bytes")).into(),
        b'd' => f64::from_bits(bits),
        _ if option.is_ascii_lowercase() => {
            ((bits << unused_bit_count).cast_signed() >> unused_bit_count) as f64
        }
        _ => bits as f64,
    }
}

fn size(call: &Call<'_>) -> Result<f64> {
    let format = call.string(1)?.as_bytes();
    let (mut format, mut total) = (FormatParser::new(call, &format), 0);
    while let Some(Item { option, size, padding }) = format.next_item(total)? {
        match (option, size) {
            (b's', _) => return Err(call.bad_argument(1, "option 's' has no fixed size")),
            (b'c', 0) => return Err(call.bad_argument(1, "option 'c0' has no fixed size")),
            _ => total += padding + size,
        }
    }
    Ok(total as f64)
}
