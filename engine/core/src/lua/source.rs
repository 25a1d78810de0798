//! The source text of a script: its shebang line, and the string escapes that Luau reads
//! differently from Lua 5.1.

use std::borrow::Cow;

use corosensei::stack::DefaultStack;
use mlua::chunk::{ChunkMode, Compiler};
use mlua::{Error, Function, Lua, Table};

use super::native::OUT_OF_MEMORY;
use crate::exec::job::Access;
use crate::exec::text;
use crate::program::{ALLOW_OOM, NO_WRITES};
use crate::resp::failure::Failure;
use crate::shard::Role;

/// A script of this length is accepted with any memory budget.
const SCRIPT_BYTES_MIN: usize = 256 << 10;

/// The size of the compiler's stack is a base, plus four times the highest measured use for each
/// byte of source. Only the pages that are used become resident.
const STACK_BYTES_MIN: usize = 4 << 20;
const STACK_BYTES_PER_BYTE: usize = 1 << 10;

/// Returns the message for a source whose compiler stack would exceed a budget of `memory_bytes`.
/// Compiling cannot be interrupted, and typically takes 100 ms for each MiB.
pub(super) fn check_len(source: &[u8], memory_bytes: usize) -> Result<(), String> {
    let bytes_max = (memory_bytes / STACK_BYTES_PER_BYTE).max(SCRIPT_BYTES_MIN);
    if source.len() > bytes_max {
        return Err(format!("the script exceeds the limit of {bytes_max} bytes (request_memory)"));
    }
    Ok(())
}

/// Compiles Lua 5.1 source with `globals` as its environment. Bytecode is never accepted: the
/// interpreter does not verify it, so it could read and write the memory of the process. The
/// source must have passed [`check_len`].
pub(super) fn compile(
    lua: &Lua,
    source: &[u8],
    name: &str,
    globals: &Table,
) -> mlua::Result<Function> {
    let source = strip_luau_escapes(source);
    let chunk = lua.load(&*source).set_name(name).set_mode(ChunkMode::Text);
    // Optimized code is faster only in an environment whose built-in functions are those of Luau.
    // In any other, each access to a global takes a slow path that bypasses the inline cache.
    let compiler = Compiler::new().set_optimization_level(0);
    let chunk = chunk.set_compiler(compiler).set_environment(globals.clone());
    on_compiler_stack(source.len(), || chunk.into_function())
}

/// Runs `work` on a temporary stack, because the compiler may need more than a thread has.
fn on_compiler_stack<T>(
    source_bytes: usize,
    work: impl FnOnce() -> mlua::Result<T>,
) -> mlua::Result<T> {
    let stack = DefaultStack::new(STACK_BYTES_MIN + source_bytes * STACK_BYTES_PER_BYTE);
    corosensei::on_stack(stack.map_err(|_| Error::runtime(OUT_OF_MEMORY))?, work)
}

/// The effect of a script's flags.
#[derive(Clone, Copy)]
pub(crate) struct ScriptFlags {
    pub(crate) access: Access,
    /// `None` if the first write command determines it.
    pub(crate) role: Option<Role>,
}

impl ScriptFlags {
    pub(super) fn of_function(flags: u8) -> Self {
        let access = if flags & NO_WRITES == 0 { Access::Write } else { Access::Read };
        Self { access, role: (flags & ALLOW_OOM != 0).then_some(Role::Consumer) }
    }
}

/// Parses a first line such as `#!lua flags=no-writes`. Returns its flags, and the
/// rest of the script from the end of that line on, so that line numbers are preserved.
pub(super) fn split_shebang(script: &[u8]) -> Result<(ScriptFlags, &[u8]), Failure> {
    if !script.starts_with(b"#!") {
        return Ok((ScriptFlags { access: Access::Write, role: None }, script));
    }
    let invalid = |text: &str| Err(Failure::text(format!("ERR {text}")));
    let Some(end) = memchr::memchr(b'\n', script) else { return invalid("Invalid script shebang") };
    let (shebang, body) = script.split_at(end);
    let shebang = text(shebang);
    let mut words = shebang.split_ascii_whitespace();
    match words.next().unwrap_or_default() {
        "#!lua" => {}
        engine => return invalid(&format!("Unexpected engine in script shebang: {engine}")),
    }
    let (mut access, mut role) = (Access::Write, None);
    for word in words {
        let Some(flags) = word.strip_prefix("flags=") else {
            return invalid(&format!("Unknown lua shebang option: {word}"));
        };
        for flag in flags.split(',').filter(|flag| !flag.is_empty()) {
            match flag {
                "no-writes" => access = Access::Read,
                "allow-oom" => role = Some(Role::Consumer),
                "allow-stale" | "no-cluster" | "allow-cross-slot-keys" => {}
                _ => return invalid(&format!("Unexpected flag in script shebang: {flag}")),
            }
        }
    }
    Ok((ScriptFlags { access, role }, body))
}

/// In Lua 5.1, `\x`, `\u` and `\z` in a quoted string stand for these letters, but in Luau they
/// begin escapes. Removes the backslash. Linear in the length of the source.
fn strip_luau_escapes(source: &[u8]) -> Cow<'_, [u8]> {
    let is_luau_escape = |rest: &[u8]| matches!(rest, [b'\\', b'x' | b'u' | b'z', ..]);
    if !source.windows(2).any(is_luau_escape) {
        return Cow::Borrowed(source);
    }
    let mut out = Vec::with_capacity(source.len());
    let mut rest = source;
    let mut quote = None;
    while let Some(first) = rest.first() {
        let len = match (quote, rest) {
            (Some(_), _) if is_luau_escape(rest) => {
                rest = &rest[1..];
                1
            }
            (Some(_), [b'\\', _, ..]) => 2,
            (Some(_), _) => {
                quote = quote.filter(|quote| quote != first);
                1
            }
            (None, [b'"' | b'\'', ..]) => {
                quote = Some(*first);
                1
            }
            (None, [b'-', b'-', comment @ ..]) => {
                let line_len = || memchr::memchr2(b'\n', b'\r', comment).unwrap_or(comment.len());
                2 + long_bracket_len(comment).unwrap_or_else(line_len)
            }
            (None, _) => long_bracket_len(rest).unwrap_or(1),
        };
        out.extend_from_slice(&rest[..len]);
        rest = &rest[len..];
    }
    Cow::Owned(out)
}

/// Returns the length of the long bracket `[==[ ... ]==]` at the start of `text`, if any. An
/// unclosed bracket extends to the end of `text`.
fn long_bracket_len(text: &[u8]) -> Option<usize> {
    let level = text.strip_prefix(b"[")?.iter().take_while(|byte| **byte == b'=').count();
    let body = text[1 + level..].strip_prefix(b"[")?;
    let close = [&b"]"[..], &text[1..=level], b"]"].concat();
    Some(memchr::memmem::find(body, &close).map_or(text.len(), |at| at + 2 * close.len()))
}

#[cfg(test)]
mod tests {
    use std::hint::black_box;

    use super::*;

    #[test]
    fn compiler_stack_grows_with_the_source() {
        fn use_stack(kibibytes: usize) -> usize {
            let frame = [1_u8; 1_024];
            let deeper = if kibibytes > 1 {
                use_stack(kibibytes - usize::from(black_box(&frame)[0]))
            } else {
                0
            };
            deeper + usize::from(black_box(&frame)[0])
        }
        assert_eq!(
            on_compiler_stack(SCRIPT_BYTES_MIN, || Ok(use_stack(64 << 10))).unwrap(),
            64 << 10
        );
    }
}
