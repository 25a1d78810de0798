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

use std::ffi::CStr;

use mlua::Result;

use super::context::Context;
use super::native::truncate;
use super::stack::{Item, Position, Stack};
use crate::resp::client::{Element, ReadOutcome};
use crate::resp::header::parse_integer;
use crate::resp::{Protocol, Reply};

/// Largest depth of nested tables in the result of a script. It bounds the recursion and ends cycles.
const DEPTH_MAX: usize = 500;
/// An upper bound for the framing of one reply element, in bytes.
const FRAMING_BYTES: usize = 16;
/// The number of elements that are converted between two checks of the time limit.
const CHECK_INTERVAL: i32 = 16;

/// Pushes a table with one field, whose value `push` provides.
pub(super) fn push_tagged<T>(
    stack: &mut Stack,
    tag: &CStr,
    push: impl FnOnce(&mut Stack) -> T,
) -> T {
    let table = stack.push_table(0, 1);
    let result = push(stack);
    stack.set_field(table, tag);
    result
}

/// Pushes the reply at the start of `input`, which a command has written, and advances past it.
pub(super) fn push_reply(stack: &mut Stack, input: &mut &[u8], context: &Context) -> Result<()> {
    let Ok(ReadOutcome::Complete(element)) = Element::read(input, 0, 0) else {
        unreachable!("a command writes one complete reply");
    };
    let text = &input[element.text.clone()];
    *input = &input[element.end..];
    match element.tag {
        _ if element.is_null && context.protocol.get() == Protocol::Resp3 => stack.push_nil(),
        _ if element.is_null => stack.push_boolean(false),
        b'$' => stack.push_string(text),
        b':' => stack.push_number(parse_integer(text).unwrap_or(0) as f64),
        b'#' => stack.push_boolean(text == b"t"),
        b'+' => push_tagged(stack, c"ok", |it| it.push_string(text)),
        b'-' | b'!' => push_tagged(stack, c"err", |it| it.push_string(text)),
        b'(' => push_tagged(stack, c"big_number", |it| it.push_string(text)),
        b',' => {
            let number = String::from_utf8_lossy(text).parse().unwrap_or(f64::NAN);
            push_tagged(stack, c"double", |it| it.push_number(number));
        }
        b'=' => push_tagged(stack, c"verbatim_string", |stack| {
            let table = stack.push_table(0, 2);
            for (name, part) in
                [c"format", c"string"].into_iter().zip(text.splitn(2, |it| *it == b':'))
            {
                stack.push_string(part);
                stack.set_field(table, name);
            }
        }),
        b'%' => push_tagged(stack, c"map", |it| push_children(it, &element, input, context))?,
        b'~' => push_tagged(stack, c"set", |it| push_children(it, &element, input, context))?,
        _ => push_children(stack, &element, input, context)?,
    }
    Ok(())
}

/// Pushes a table with the contents of an array, a map or a set.
fn push_children(
    stack: &mut Stack,
    parent: &Element,
    input: &mut &[u8],
    context: &Context,
) -> Result<()> {
    let count = usize::try_from(parent.child_count).unwrap_or(0);
    let table = stack.push_table(if parent.tag == b'*' { count } else { 0 }, 0);
    for index in (1..).take(count) {
        if index % CHECK_INTERVAL == 0 {
            context.check()?;
        }
        push_reply(stack, input, context)?;
        match parent.tag {
            b'%' if index % 2 == 1 => {}
            b'%' => stack.set_entry(table),
            b'~' => {
                stack.push_boolean(true);
                stack.set_entry(table);
            }
            _ => stack.set_element(table, index),
        }
    }
    Ok(())
}

/// Writes the result of a script, within its limits.
pub(super) struct ReplyWriter<'a, 'r> {
    pub(super) stack: &'a mut Stack,
    pub(super) reply: &'a mut Reply<'r>,
    pub(super) context: &'a Context,
}

impl ReplyWriter<'_, '_> {
    /// Writes a value that is nested in `depth` tables. May leave further values on the stack.
    pub(super) fn write(&mut self, at: Position, depth: usize) -> Result<()> {
        let Self { stack, reply, context } = self;
        context.charge_output(FRAMING_BYTES)?;
        match stack.get(at) {
            Item::Number(number) => reply.integer(truncate(number)),
            Item::String(bytes) => {
                context.charge_output(bytes.len())?;
                reply.bulk(bytes);
            }
            Item::Boolean(value) if context.protocol.get() == Protocol::Resp3 => {
                reply.boolean(value);
            }
            Item::Boolean(true) => reply.integer(1),
            Item::Table if depth >= DEPTH_MAX => {
                return Err(context.abort("reached lua stack limit"));
            }
            Item::Table => self.write_table(at, depth + 1)?,
            _ => reply.null(),
        }
        Ok(())
    }

    fn write_table(&mut self, table: Position, depth: usize) -> Result<()> {
        self.context.check()?;
        // Most tables have only elements, which saves looking up seven names.
        let has_fields = self.stack.push_entry(table, self.stack.table_len(table)).is_some();
        if has_fields && self.write_scalar(table)? {
            return Ok(());
        }
        // The header needs the element count, which is known only afterwards. Moving the elements is
        // cheaper than a second pass.
        let start = self.reply.buffer().len();
        let count;
        let write_header = if has_fields && self.stack.push_field(table, c"map") == Item::Table {
            count = self.write_entries(true, depth)?;
            Reply::map
        } else if has_fields && self.stack.push_field(table, c"set") == Item::Table {
            count = self.write_entries(false, depth)?;
            Reply::set
        } else {
            count = self.write_elements(table, depth)?;
            Reply::array
        };
        self.context.check()?;
        let end = self.reply.buffer().len();
        write_header(self.reply, count);
        self.reply.buffer()[start..].rotate_left(end - start);
        Ok(())
    }

    /// Writes the elements of a table up to the first nil, and returns their number.
    fn write_elements(&mut self, table: Position, depth: usize) -> Result<usize> {
        let (top, mut count) = (self.stack.top(), 0);
        while !matches!(self.stack.push_element(table, count + 1), Item::Nil) {
            self.write(top + 1, depth)?;
            self.stack.truncate(top);
            count += 1;
            if count % CHECK_INTERVAL == 0 {
                self.context.check()?;
            }
        }
        Ok(count.unsigned_abs() as usize)
    }

    /// Writes the keys of the table at the top of the stack, and returns their number.
    fn write_entries(&mut self, with_values: bool, depth: usize) -> Result<usize> {
        let (table, mut cursor, mut count) = (self.stack.top(), 0, 0);
        while let Some(next) = self.stack.push_entry(table, cursor) {
            self.context.check()?;
            self.write(table + 1, depth)?;
            if with_values {
                self.write(table + 2, depth)?;
            }
            self.stack.truncate(table);
            (cursor, count) = (next, count + 1);
        }
        Ok(count)
    }

    /// Writes a table that represents a single value. Returns false for any other table.
    fn write_scalar(&mut self, table: Position) -> Result<bool> {
        let Self { stack, reply, context } = self;
        let line_field = |stack: &mut Stack, table, name| -> Result<Option<Vec<u8>>> {
            let Item::String(text) = stack.push_field(table, name) else { return Ok(None) };
            context.charge_output(text.len())?;
            let line = text.iter().take_while(|byte| **byte != 0);
            Ok(Some(line.map(|byte| if b"\r\n".contains(byte) { b' ' } else { *byte }).collect()))
        };
        let mut write_line =
            |kind: &[u8], text: &[u8]| reply.buffer().extend([kind, text, b"\r\n"].concat());
        if let Some(error) = line_field(stack, table, c"err")? {
            write_line(b"-", &error);
        } else if let Some(status) = line_field(stack, table, c"ok")? {
            write_line(b"+", &status);
        } else if let Item::Number(number) = stack.push_field(table, c"double") {
            reply.double(number);
        } else if let Some(digits) = line_field(stack, table, c"big_number")? {
            match reply.protocol() {
                Protocol::Resp2 => reply.bulk(&digits),
                Protocol::Resp3 => reply.buffer().extend([b"(", &digits[..], b"\r\n"].concat()),
            }
        } else if stack.push_field(table, c"verbatim_string") == Item::Table
            && let verbatim = stack.top()
            && let Some(format) = line_field(stack, verbatim, c"format")?
            && let Item::String(text) = stack.push_field(verbatim, c"string")
        {
            context.charge_output(text.len())?;
            reply.verbatim(std::array::from_fn(|at| *format.get(at).unwrap_or(&b' ')), text);
        } else {
            return Ok(false);
        }
        Ok(true)
    }
}
