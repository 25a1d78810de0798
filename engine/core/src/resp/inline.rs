//! Inline commands: a line of words, as typed into a terminal.
//!
//! Words are separated by whitespace. A word may contain quoted parts, in which whitespace is
//! literal:
//!
//! - `"..."` supports the escapes `\n \r \t \b \a` and `\xHH`. A backslash before any other
//!   character yields that character.
//! - `'...'` supports only `\'`.
//!
//! A closing quote ends the word, so whitespace or the end of the line must follow it.

use super::Arguments;
use super::ProtocolError::{self, UnbalancedQuotes};

/// Returns the words of a line, or `None` if its quotes are unbalanced. The line must be shorter
/// than 2 GiB.
pub fn split_line(line: &[u8]) -> Option<Vec<Vec<u8>>> {
    let mut args = Arguments::new();
    split_words(line, &mut args).ok()?;
    Some(args.iter(line).map(<[u8]>::to_vec).collect())
}

/// Adds the words of `line` to `args`. The line must be at the start of the input.
pub(super) fn split_words(line: &[u8], args: &mut Arguments) -> Result<(), ProtocolError> {
    let mut position = 0;
    loop {
        position += line[position..].iter().take_while(|&&byte| is_space(byte)).count();
        let rest = &line[position..];
        if rest.is_empty() {
            return Ok(());
        }
        let plain_len = rest.iter().take_while(|&&byte| !ends_plain_text(byte)).count();
        position += match rest.get(plain_len) {
            Some(b'"' | b'\'') => {
                args.push_unquoted(|out| unquote_word(rest, out)).ok_or(UnbalancedQuotes)?
            }
            _ => {
                args.push_range(position, plain_len);
                plain_len
            }
        };
    }
}

/// Appends the text of the word at the start of `rest`, which contains an opening quote. Returns
/// the length of its quoted form, or `None` if its quotes do not match.
fn unquote_word(rest: &[u8], out: &mut Vec<u8>) -> Option<usize> {
    let plain_len = rest.iter().take_while(|&&byte| !ends_plain_text(byte)).count();
    out.extend_from_slice(&rest[..plain_len]);
    let (&quote, mut text) = rest[plain_len..].split_first()?;
    let is_double = quote == b'"';
    loop {
        let (byte, len) = match *text {
            [] => return None,
            [byte, ..] if byte == quote => break,
            [b'\\', b'x', high, low, ..] if is_double && is_hex(high) && is_hex(low) => {
                (hex_value(high) << 4 | hex_value(low), 4)
            }
            [b'\\', escaped, ..] if is_double || escaped == quote => (unescape(escaped), 2),
            [byte, ..] => (byte, 1),
        };
        out.push(byte);
        text = &text[len..];
    }
    let after_quote = &text[1..];
    let ends_word = after_quote.first().is_none_or(|&byte| is_space(byte));
    ends_word.then_some(rest.len() - after_quote.len())
}

fn unescape(byte: u8) -> u8 {
    match byte {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 8,
        b'a' => 7,
        other => other,
    }
}

fn is_hex(byte: u8) -> bool {
    byte.is_ascii_hexdigit()
}

fn hex_value(digit: u8) -> u8 {
    match digit {
        b'0'..=b'9' => digit - b'0',
        _ => (digit | 0x20) - b'a' + 10,
    }
}

/// C's `isspace`.
fn is_space(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r' | 0x0b | 0x0c)
}

/// Returns true if `byte` ends unquoted text. Vertical tabs and form feeds are skipped between
/// words, but do not end a word.
fn ends_plain_text(byte: u8) -> bool {
    matches!(byte, b' ' | b'\t' | b'\n' | b'\r' | b'"' | b'\'')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn split(line: &[u8]) -> Result<Vec<Vec<u8>>, ProtocolError> {
        split_line(line).ok_or(UnbalancedQuotes)
    }

    #[test]
    fn words_are_separated_by_any_blanks() {
        let words = split(b"\x0c set \t \x0bkey\rva\x0blue  ").unwrap();
        assert_eq!(words, [&b"set"[..], b"key", b"va\x0blue"]);
        assert_eq!(split(b" \t ").unwrap(), Vec::<Vec<u8>>::new());
    }

    #[test]
    fn quotes_preserve_whitespace_and_decode_escapes() {
        for (line, word) in [
            (&br#""a b""#[..], &b"a b"[..]),
            (br#""\n\r\t\b\a\\\"\q""#, b"\n\r\t\x08\x07\\\"q"),
            (br#""\x00\xfF\xg1\x1""#, b"\x00\xffxg1x1"),
            (br"'a \n \' b'", b"a \\n ' b"),
            (br#"foo"bar""#, b"foobar"),
            (br#"foo'b"r'"#, b"foob\"r"),
            (br#""""#, b""),
            (b"''", b""),
            (br"\x41", br"\x41"),
        ] {
            assert_eq!(split(line).unwrap(), [word], "{}", line.escape_ascii());
        }
    }

    #[test]
    fn quotes_must_be_closed_and_followed_by_blank() {
        for line in [
            &br#"""#[..],
            b"'",
            br#"get "key"#,
            b"get 'key",
            br#""a"b"#,
            b"'a'b",
            br#""a""b""#,
            br#""\"#,
            br#""\""#,
            br"'\'",
        ] {
            assert_eq!(split(line), Err(UnbalancedQuotes), "{}", line.escape_ascii());
        }
    }

    proptest! {
        #[test]
        fn any_bytes_survive_quoting(words in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..20), 0..5)) {
            let mut line = String::new();
            for word in &words {
                let hex: String = word.iter().map(|byte| format!("\\x{byte:02x}")).collect();
                line.push_str(&format!("\"{hex}\" "));
            }
            prop_assert_eq!(split(line.as_bytes()).unwrap(), words);
        }

        #[test]
        fn arbitrary_lines_are_split_or_refused(line in prop::collection::vec(prop::sample::select(&b"a \\\"'x0nr\t\0"[..]), 0..40)) {
            if let Ok(words) = split(&line) {
                prop_assert!(words.iter().map(Vec::len).sum::<usize>() <= line.len());
            }
        }
    }
}
