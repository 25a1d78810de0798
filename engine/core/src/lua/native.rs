//! Library functions that are written in Rust, with the argument checks and errors of Lua 5.1.
//!
//! mlua raises the error of a callback as a userdata, which a script cannot concatenate or match. A
//! native function therefore returns a status and its results, and a wrapper in Lua raises the
//! message as a string.

use std::rc::Rc;

use mlua::{Error, Function, IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value};

use super::context::Context;

/// The largest number of values that a C function of Lua 5.1 can return.
pub(super) const RESULT_COUNT_MAX: usize = 8_000;
/// The interpreter's own message for a failed allocation.
pub(super) const OUT_OF_MEMORY: &str = "not enough memory";

/// The errors are raised at level 3, the caller of the wrapper.
const WRAPPER: &str = "
    local error = error
    local function checked(ok, ...) if ok then return ... end error((...), 3) end
    return function(native) return function(...) return checked(native(...)) end end";

/// Adds native functions to Lua libraries.
#[derive(Clone)]
pub(super) struct Registrar {
    wrap: Function,
    pub(super) context: Rc<Context>,
}

impl Registrar {
    pub(super) fn new(lua: &Lua, context: &Rc<Context>) -> Result<Self> {
        let wrap = lua.load(WRAPPER).set_name("=native").call(())?;
        Ok(Self { wrap, context: Rc::clone(context) })
    }

    /// Sets `library[name]`.
    pub(super) fn add<R: IntoLuaMulti>(
        &self,
        lua: &Lua,
        library: &Table,
        name: &'static str,
        function: impl Fn(&Call<'_>) -> Result<R> + 'static,
    ) -> Result<()> {
        let function = move |call: &Call<'_>| function(call)?.into_lua_multi(call.lua);
        library.raw_set(name, self.create(lua, name, Box::new(function))?)
    }

    fn create(&self, lua: &Lua, name: &'static str, function: NativeFn) -> Result<Function> {
        let context = Rc::clone(&self.context);
        let native = lua.create_function(move |lua, args: MultiValue| {
            match function(&Call { lua, context: &context, name, args }) {
                Ok(results) => (true, results).into_lua_multi(lua),
                Err(error) => (false, error_message(&error)).into_lua_multi(lua),
            }
        })?;
        self.wrap.call(native)
    }
}

type NativeFn = Box<dyn Fn(&Call<'_>) -> Result<MultiValue>>;

/// The message of an error, without a stack trace.
pub(super) fn error_message(error: &Error) -> String {
    let message = match error {
        Error::CallbackError { cause, .. } => return error_message(cause),
        Error::MemoryError(_) => return OUT_OF_MEMORY.to_owned(),
        Error::RuntimeError(message) | Error::SyntaxError { message, .. } => message.clone(),
        other => other.to_string(),
    };
    message.split("\nstack traceback:").next().unwrap_or_default().to_owned()
}

/// A call of a native function. Arguments are numbered from 1.
pub(super) struct Call<'a> {
    pub(super) lua: &'a Lua,
    pub(super) context: &'a Context,
    name: &'static str,
    pub(super) args: MultiValue,
}

impl Call<'_> {
    /// Returns the argument, unless it is missing or nil.
    pub(super) fn get(&self, position: usize) -> Option<&Value> {
        self.args.get(position - 1).filter(|value| !value.is_nil())
    }

    pub(super) fn bad_argument(&self, position: usize, problem: &str) -> Error {
        Error::runtime(format!("bad argument #{position} to '{}' ({problem})", self.name))
    }

    fn wrong_type(&self, position: usize, expected: &str) -> Error {
        let found = self.args.get(position - 1).map_or("no value", type_name);
        self.bad_argument(position, &format!("{expected} expected, got {found}"))
    }

    /// Returns a string argument, converting a number if necessary.
    pub(super) fn string(&self, position: usize) -> Result<LuaString> {
        match (self.get(position), self.get(position).and_then(as_number)) {
            (Some(Value::String(string)), _) => Ok(string.clone()),
            (_, Some(number)) => self.lua.create_string(format_number(number, PRECISION)),
            _ => Err(self.wrong_type(position, "string")),
        }
    }

    /// Returns a numeric argument, converting a string if necessary.
    pub(super) fn number(&self, position: usize) -> Result<f64> {
        let number = match self.get(position) {
            Some(string @ Value::String(_)) => self.lua.coerce_number(string.clone())?,
            other => other.and_then(as_number),
        };
        number.ok_or_else(|| self.wrong_type(position, "number"))
    }

    /// Returns a numeric argument, truncated to an integer.
    pub(super) fn integer(&self, position: usize) -> Result<i64> {
        self.number(position).map(truncate)
    }

    pub(super) fn integer_or(&self, position: usize, default: i64) -> Result<i64> {
        self.get(position).map_or(Ok(default), |_| self.integer(position))
    }

    /// Scans the keys of a table, within the time limit.
    pub(super) fn table_shape(&self, table: &Table) -> Result<TableShape> {
        let mut shape = TableShape { count: 0, last_index: Some(0) };
        table.for_each(|key: Value, _: Value| {
            let index = key.as_integer().and_then(|it| i32::try_from(it).ok()).filter(|it| *it > 0);
            let index = index.map(|it| it.unsigned_abs() as usize);
            shape.count += 1;
            shape.last_index = shape.last_index.zip(index).map(|(last, index)| last.max(index));
            self.context.check()
        })?;
        Ok(shape)
    }
}

/// The keys of a table.
pub(super) struct TableShape {
    pub(super) count: usize,
    /// The largest key, or 0 for an empty table, if all keys are positive integers below 2^31.
    pub(super) last_index: Option<usize>,
}

/// Returns the value of a Lua number. All numbers are doubles, but mlua presents integral ones as
/// integers.
pub(super) const fn as_number(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(number) => Some(*number as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// Rounds toward zero, and saturates.
#[expect(clippy::cast_possible_truncation, reason = "truncation is intended")]
pub(super) const fn truncate(number: f64) -> i64 {
    number as i64
}

/// Returns the result of `type` in Lua 5.1.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) | Value::Error(_) => "userdata",
        other => other.type_name(),
    }
}

/// The significant digits with which Lua 5.1 converts a number to a string.
pub(super) const PRECISION: usize = 14;

/// Formats like `%.*g` in C. `digit_count` is at least 1.
pub(super) fn format_number(number: f64, digit_count: usize) -> String {
    if number.is_nan() {
        return if number.is_sign_negative() { "-nan" } else { "nan" }.to_owned();
    }
    // An integer with few enough digits needs no rounding. Zero may have a sign.
    let integer = number as i32;
    if f64::from(integer) == number && integer != 0 && digit_count >= 10 {
        return itoa::Buffer::new().format(integer).to_owned();
    }
    let scientific = format!("{number:.*e}", digit_count - 1);
    // Infinity has no exponent.
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return scientific };
    let exponent: isize = exponent.parse().expect("the exponent is a small integer");
    let trimmed = |digits: &str| match digits.contains('.') {
        true => digits.trim_end_matches('0').trim_end_matches('.').to_owned(),
        false => digits.to_owned(),
    };
    match (digit_count - 1).checked_add_signed(-exponent) {
        Some(decimal_count) if exponent >= -4 => trimmed(&format!("{number:.decimal_count$}")),
        _ => format!("{}e{exponent:+03}", trimmed(mantissa)),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn numbers_are_formatted_as_in_c(
            number in prop_oneof![any::<f64>(), -1e16..1e16, -1e-3..1e-3, Just(f64::NEG_INFINITY), Just(1e14)],
            digit_count in 1..=PRECISION,
        ) {
            let lua = Lua::new();
            let format: Function = lua.load("return string.format").call(()).unwrap();
            let expected: String = format.call((format!("%.{digit_count}g"), number)).unwrap();
            prop_assert_eq!(format_number(number, digit_count), expected);
        }
    }
}
