//! `cjson.encode`: a serializer with an explicit stack of open tables.

use mlua::{Error, Result, Table, Value};

use super::super::native::{Call, as_number, format_number, type_name};
use super::{Settings, Switch};

/// Upper bounds on the memory that an open table and each of its keys use outside the interpreter's
/// limit.
const LEVEL_BYTES: usize = 256;
const KEY_BYTES: usize = 64;

/// An array or object that is being written.
struct OpenTable {
    table: Table,
    /// The keys of an object; `None` for an array.
    keys: Option<Vec<Value>>,
    len: usize,
    written_count: usize,
}

struct Encoder<'a> {
    call: &'a Call<'a>,
    settings: &'a Settings,
    out: Vec<u8>,
    open: Vec<OpenTable>,
    /// The number of keys in `open`. A table that contains itself is counted once per level.
    key_count: usize,
}

pub(super) fn encode(call: &Call<'_>, value: &Value, settings: &Settings) -> Result<Value> {
    let mut encoder = Encoder { call, settings, out: Vec::new(), open: Vec::new(), key_count: 0 };
    encoder.start_value(value)?;
    while let Some(value) = encoder.next_element()? {
        encoder.start_value(&value)?;
    }
    call.lua.create_string(encoder.out).map(Value::String)
}

fn cannot_serialise(value: &Value, problem: &str) -> Error {
    Error::runtime(format!("Cannot serialise {}: {problem}", type_name(value)))
}

impl Encoder<'_> {
    /// Writes a scalar, or opens a table.
    fn start_value(&mut self, value: &Value) -> Result<()> {
        self.call.context.check_buffer(self.out.len())?;
        match (value, as_number(value)) {
            (_, Some(number)) => self.number(number)?,
            (Value::String(text), _) => self.string(&text.as_bytes())?,
            (Value::Boolean(true), _) => self.out.extend(b"true"),
            (Value::Boolean(false), _) => self.out.extend(b"false"),
            (Value::Table(table), _) => self.open(table)?,
            _ if value.is_nil() || value.is_null() => self.out.extend(b"null"),
            _ => return Err(cannot_serialise(value, "type not supported")),
        }
        Ok(())
    }

    fn open(&mut self, table: &Table) -> Result<()> {
        let Settings { sparse_ratio, sparse_safe_len, encode_depth_max, .. } = *self.settings;
        let depth = self.open.len() + 1;
        if depth > encode_depth_max {
            return Err(Error::runtime(format!("Cannot serialise, excessive nesting ({depth})")));
        }
        let shape = self.call.table_shape(table)?;
        // An empty table is written as an object.
        let array_len = shape.last_index.filter(|len| *len > 0);
        let dense_len_max = sparse_safe_len.max(shape.count * sparse_ratio);
        let is_sparse = sparse_ratio > 0 && array_len.is_some_and(|len| len > dense_len_max);
        if is_sparse && self.settings.converts_sparse_arrays == Switch::Off {
            return Err(Error::runtime("Cannot serialise table: excessively sparse array"));
        }
        let (keys, len) = match array_len {
            Some(len) if !is_sparse => (None, len),
            _ => {
                self.call.context.check_buffer((self.key_count + shape.count) * KEY_BYTES)?;
                let pairs = table.pairs::<Value, Value>();
                let keys = pairs.map(|pair| Ok(pair?.0)).collect::<Result<Vec<_>>>()?;
                let len = keys.len();
                self.key_count += len;
                (Some(keys), len)
            }
        };
        self.call.context.check_buffer(self.open.len() * LEVEL_BYTES)?;
        self.out.push(if keys.is_some() { b'{' } else { b'[' });
        self.open.push(OpenTable { table: table.clone(), keys, len, written_count: 0 });
        Ok(())
    }

    /// Closes the finished tables, writes the separator and key of the next element, and returns
    /// its value. Returns `None` at the end.
    fn next_element(&mut self) -> Result<Option<Value>> {
        while let Some(finished) = self.open.pop_if(|open| open.written_count == open.len) {
            self.out.push(if finished.keys.is_some() { b'}' } else { b']' });
            self.key_count -= finished.keys.map_or(0, |keys| keys.len());
        }
        let Some(open) = self.open.last_mut() else { return Ok(None) };
        if open.written_count > 0 {
            self.out.push(b',');
        }
        open.written_count += 1;
        let Some(keys) = &open.keys else {
            return open.table.raw_get(open.written_count).map(Some);
        };
        let key = keys[open.written_count - 1].clone();
        let value = open.table.raw_get(&key)?;
        match (&key, as_number(&key)) {
            (Value::String(text), _) => self.string(&text.as_bytes())?,
            (_, Some(number)) => {
                self.out.push(b'"');
                self.number(number)?;
                self.out.push(b'"');
            }
            _ => return Err(cannot_serialise(&key, "table key must be a number or string")),
        }
        self.out.push(b':');
        Ok(Some(value))
    }

    fn number(&mut self, number: f64) -> Result<()> {
        let text = match self.settings.encodes_invalid_numbers {
            Switch::Off if !number.is_finite() => {
                return Err(Error::runtime("Cannot serialise number: must not be NaN or Inf"));
            }
            Switch::Null if !number.is_finite() => "null".to_owned(),
            _ if number.is_nan() => "nan".to_owned(),
            _ => format_number(number, self.settings.precision),
        };
        self.out.extend(text.bytes());
        Ok(())
    }

    fn string(&mut self, text: &[u8]) -> Result<()> {
        let hex = |digit: u8| b"0123456789abcdef"[usize::from(digit)];
        self.out.push(b'"');
        for chunk in text.chunks(64 << 10) {
            self.call.context.check_buffer(self.out.len())?;
            for &byte in chunk {
                match byte {
                    b'"' | b'\\' | b'/' => self.out.extend([b'\\', byte]),
                    b'\x08' => self.out.extend(b"\\b"),
                    b'\x0c' => self.out.extend(b"\\f"),
                    b'\t' => self.out.extend(b"\\t"),
                    b'\n' => self.out.extend(b"\\n"),
                    b'\r' => self.out.extend(b"\\r"),
                    ..0x20 | 0x7f => {
                        self.out.extend([b'\\', b'u', b'0', b'0', hex(byte >> 4), hex(byte & 15)]);
                    }
                    _ => self.out.push(byte),
                }
            }
        }
        self.out.push(b'"');
        Ok(())
    }
}
