//! The manifest of a multi-part append-only file (Redis 7 and later, Valkey).
//!
//! ```text
//!   file appendonly.aof.2.base.rdb seq 2 type b          the base: a dump or commands; at most one
//!   file appendonly.aof.1.incr.aof seq 1 type h          history: already contained in the base
//!   file "my log.aof.2.incr.aof" seq 2 type i            increments, in ascending order of `seq`
//! ```
//!
//! Lines that begin with `#` are comments. Other attributes, such as `startoffset`, are ignored.

use gridkv_core::exec::{integer, text};
use gridkv_core::resp::inline::split_line;

/// Largest manifest that [`parse`] accepts, in bytes.
pub const BYTES_MAX: usize = 1 << 20;

/// Returns the names of the files to load, in order. Each is a plain name in the directory of the
/// manifest.
///
/// # Errors
///
/// Returns a message if the manifest is malformed (with the line number), lists no file, or exceeds
/// [`BYTES_MAX`].
pub fn parse(manifest: &[u8]) -> Result<Vec<Vec<u8>>, String> {
    if manifest.len() > BYTES_MAX {
        return Err(format!("the manifest is larger than {BYTES_MAX} bytes"));
    }
    let (mut base, mut increments, mut last_sequence) = (None, Vec::new(), 0);
    for (index, line) in manifest.split(|byte| *byte == b'\n').enumerate() {
        if line.starts_with(b"#") || line.trim_ascii().is_empty() {
            continue;
        }
        let invalid = |problem: &str| format!("line {} of the manifest: {problem}", index + 1);
        let words = split_line(line).ok_or_else(|| invalid("unbalanced quotes"))?;
        let attribute = |name: &str| {
            let mut pairs = words.as_chunks::<2>().0.iter();
            let pair = pairs.find(|[key, _]| key.eq_ignore_ascii_case(name.as_bytes()));
            pair.map(|[_, value]| value).ok_or_else(|| invalid(&format!("\"{name}\" is missing")))
        };
        let name = attribute("file")?.clone();
        if name.contains(&b'/') {
            return Err(invalid("the file name is a path"));
        }
        let sequence = integer(attribute("seq")?).map_err(|_| invalid("invalid \"seq\""))?;
        match &attribute("type")?[..] {
            b"b" if base.is_some() => return Err(invalid("more than one base file")),
            b"b" => base = Some(name),
            b"i" if sequence <= last_sequence => return Err(invalid("\"seq\" does not increase")),
            b"i" => {
                last_sequence = sequence;
                increments.push(name);
            }
            b"h" => {}
            other => return Err(invalid(&format!("unknown file type \"{}\"", text(other)))),
        }
    }
    let names: Vec<_> = base.into_iter().chain(increments).collect();
    if names.is_empty() { Err("the manifest lists no files".to_owned()) } else { Ok(names) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn base_comes_first_and_history_is_ignored() {
        let manifest =
            b"# comment\nfile old seq 1 type h\nfile \"a b\\x21\" seq 2 type i startoffset 7\n\
                         seq 5 type b file base\nfile last seq 3 type i\n";
        assert_eq!(parse(manifest).unwrap(), [&b"base"[..], b"a b!", b"last"]);
    }

    #[test]
    fn malformed_manifest_is_rejected() {
        for (manifest, problem) in [
            ("", "lists no files"),
            ("file a seq 1", "\"type\" is missing"),
            ("file ../a seq 1 type b", "is a path"),
            ("file \"a seq 1 type b", "quotes"),
            ("file a seq x type b", "invalid \"seq\""),
            ("file a seq 1 type x", "unknown file type"),
            ("file a seq 1 type b\nfile b seq 2 type b", "line 2 of the manifest: more than one"),
            ("file a seq 2 type i\nfile b seq 2 type i", "does not increase"),
        ] {
            let error = parse(manifest.as_bytes()).unwrap_err();
            assert!(error.contains(problem), "{manifest}: {error}");
        }
    }
}
