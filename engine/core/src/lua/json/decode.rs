//! `cjson.decode`: a parser with an explicit stack and the error messages of Lua CJSON.

use mlua::{Error, LuaString, Result, Table, Value};

use super::super::native::Call;
use super::{Settings, Switch};

/// Bounds the references held outside the interpreter if a script raises `decode_max_depth`.
const DEPTH_MAX: usize = 100_000;

enum Token {
    /// One of `{}[]:,`.
    Punct(u8),
    Scalar(Value),
    End,
    Invalid(&'static str),
}

/// An array or object that is being read.
struct OpenTable {
    table: Table,
    /// The key of the next value in an object; `None` in an array.
    key: Option<LuaString>,
    len: usize,
}

struct Decoder<'a> {
    call: &'a Call<'a>,
    settings: &'a Settings,
    text: &'a [u8],
    position: usize,
    /// The position at which the last token starts or became invalid.
    token_start: usize,
}

pub(super) fn decode(call: &Call<'_>, text: &[u8], settings: &Settings) -> Result<Value> {
    if matches!(text, [0, _, ..] | [_, 0, ..]) {
        return Err(Error::runtime("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut decoder = Decoder { call, settings, text, position: 0, token_start: 0 };
    let mut stack = Vec::<OpenTable>::new();
    let mut token = decoder.next_token()?;
    loop {
        let mut value = match token {
            Token::Scalar(value) => value,
            Token::Punct(punct @ (b'[' | b'{')) => {
                decoder.check_depth(stack.len() + 1)?;
                let table = call.lua.create_table()?;
                token = decoder.next_token()?;
                let closer = if punct == b'[' { b']' } else { b'}' };
                if !matches!(token, Token::Punct(next) if next == closer) {
                    let key = if punct == b'{' { Some(decoder.key(&mut token)?) } else { None };
                    stack.push(OpenTable { table, key, len: 0 });
                    continue;
                }
                Value::Table(table)
            }
            other => return Err(decoder.expected("value", &other)),
        };
        // Store the value in its table. If that completes the table, repeat for the enclosing
        // table.
        loop {
            token = decoder.next_token()?;
            let Some(OpenTable { table, key, len }) = stack.last_mut() else {
                return match token {
                    Token::End => Ok(value),
                    other => Err(decoder.expected("the end", &other)),
                };
            };
            *len += 1;
            match &key {
                Some(key) => table.raw_set(key, value)?,
                None => table.raw_seti(*len, value)?,
            }
            match (&token, &mut *key) {
                (Token::Punct(b','), key) => {
                    token = decoder.next_token()?;
                    if let Some(key) = key {
                        *key = decoder.key(&mut token)?;
                    }
                    break;
                }
                (Token::Punct(b'}'), Some(_)) | (Token::Punct(b']'), None) => {
                    value = Value::Table(stack.pop().expect("a table is open").table);
                }
                (_, Some(_)) => return Err(decoder.expected("comma or object end", &token)),
                (_, None) => return Err(decoder.expected("comma or array end", &token)),
            }
        }
    }
}

impl Decoder<'_> {
    fn check_depth(&self, depth: usize) -> Result<()> {
        if depth <= self.settings.decode_depth_max.min(DEPTH_MAX) {
            return Ok(());
        }
        let at = self.position;
        let message = format!("Found too many nested data structures ({depth}) at character {at}");
        Err(Error::runtime(message))
    }

    /// Takes `token` as a key, reads the colon, and replaces `token` with the first token of the
    /// value.
    fn key(&mut self, token: &mut Token) -> Result<LuaString> {
        let Token::Scalar(Value::String(key)) = &*token else {
            return Err(self.expected("object key string", token));
        };
        let (key, colon) = (key.clone(), self.next_token()?);
        if !matches!(colon, Token::Punct(b':')) {
            return Err(self.expected("colon", &colon));
        }
        *token = self.next_token()?;
        Ok(key)
    }

    fn expected(&self, expectation: &str, found: &Token) -> Error {
        let found = match found {
            Token::Punct(b'{') => "T_OBJ_BEGIN",
            Token::Punct(b'}') => "T_OBJ_END",
            Token::Punct(b'[') => "T_ARR_BEGIN",
            Token::Punct(b']') => "T_ARR_END",
            Token::Punct(b':') => "T_COLON",
            Token::Punct(_) => "T_COMMA",
            Token::Scalar(Value::String(_)) => "T_STRING",
            Token::Scalar(Value::Number(_)) => "T_NUMBER",
            Token::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Token::Scalar(_) => "T_NULL",
            Token::End => "T_END",
            Token::Invalid(problem) => problem,
        };
        let position = self.token_start + 1;
        Error::runtime(format!("Expected {expectation} but found {found} at character {position}"))
    }

    fn next_token(&mut self) -> Result<Token> {
        self.call.context.check()?;
        self.position +=
            self.text[self.position..].iter().take_while(|it| b" \t\n\r".contains(it)).count();
        self.token_start = self.position;
        let (token, len) = match &self.text[self.position..] {
            [] | [0, ..] => (Token::End, 0),
            [punct @ (b'{' | b'}' | b'[' | b']' | b':' | b','), ..] => (Token::Punct(*punct), 1),
            [b'"', ..] => return self.string(),
            [b't', b'r', b'u', b'e', ..] => (Token::Scalar(Value::Boolean(true)), 4),
            [b'f', b'a', b'l', b's', b'e', ..] => (Token::Scalar(Value::Boolean(false)), 5),
            [b'n', b'u', b'l', b'l', ..] => (Token::Scalar(Value::NULL), 4),
            rest => self.number(rest)?,
        };
        self.position += len;
        Ok(token)
    }

    /// Reads the longest prefix that `strtod` accepts.
    fn number(&self, text: &[u8]) -> Result<(Token, usize)> {
        let sign_len = usize::from(matches!(text[0], b'-' | b'+'));
        let unsigned = &text[sign_len..];
        let starts_with = |word: &&str| {
            unsigned.get(..word.len()).is_some_and(|it| it.eq_ignore_ascii_case(word.as_bytes()))
        };
        let word = ["infinity", "inf", "nan"].into_iter().find(starts_with);
        let is_hex = starts_with(&"0x") && numeral_len(&unsigned[2..], 16) > 0;
        let is_json = text[0] != b'+'
            && word.is_none()
            && !matches!(unsigned, [b'0', b'0'..=b'9' | b'x' | b'X', ..]);
        let is_allowed = is_json || self.settings.decodes_invalid_numbers == Switch::On;
        if !matches!(text[0], b'-' | b'0'..=b'9') && (is_json || !is_allowed) {
            return Ok((Token::Invalid("invalid token"), 0));
        }
        let len = match word {
            Some(word) => word.len(),
            None if is_hex => 2 + numeral_len(&unsigned[2..], 16),
            None => numeral_len(unsigned, 10),
        };
        let numeral = &text[..sign_len + len];
        let number = if is_hex {
            self.call.lua.coerce_number(Value::String(self.call.lua.create_string(numeral)?))?
        } else {
            str::from_utf8(numeral).ok().and_then(|it| it.parse().ok())
        };
        Ok(match number {
            Some(number) if is_allowed => (Token::Scalar(Value::Number(number)), numeral.len()),
            _ => (Token::Invalid("invalid number"), 0),
        })
    }

    fn string(&mut self) -> Result<Token> {
        let mut out = Vec::new();
        self.position += 1;
        loop {
            let rest = &self.text[self.position..];
            let (plain, rest) =
                rest.split_at(memchr::memchr3(b'"', b'\\', 0, rest).unwrap_or(rest.len()));
            self.position += plain.len();
            if out.is_empty() && rest.starts_with(b"\"") {
                self.position += 1;
                return Ok(Token::Scalar(Value::String(self.call.lua.create_string(plain)?)));
            }
            out.extend_from_slice(plain);
            let escape = match rest {
                [b'"', ..] => break,
                [b'\\', b'u', ..] => unicode_escape(rest).ok_or("invalid unicode escape code"),
                [b'\\', letter @ (b'"' | b'\\' | b'/'), ..] => Ok((char::from(*letter), 2)),
                [b'\\', b'b', ..] => Ok(('\x08', 2)),
                [b'\\', b'f', ..] => Ok(('\x0c', 2)),
                [b'\\', b't', ..] => Ok(('\t', 2)),
                [b'\\', b'n', ..] => Ok(('\n', 2)),
                [b'\\', b'r', ..] => Ok(('\r', 2)),
                [b'\\', ..] => Err("invalid escape code"),
                _ => Err("unexpected end of string"),
            };
            match escape {
                Ok((character, len)) => {
                    out.extend(character.encode_utf8(&mut [0; 4]).bytes());
                    self.position += len;
                }
                Err(problem) => {
                    self.token_start = self.position;
                    return Ok(Token::Invalid(problem));
                }
            }
            self.call.context.check()?;
        }
        self.position += 1;
        Ok(Token::Scalar(Value::String(self.call.lua.create_string(out)?)))
    }
}

/// Returns the length of the digits, fraction and exponent at the start of `text`, or 0 if there is
/// no digit.
fn numeral_len(text: &[u8], radix: u32) -> usize {
    let digits_end = |start: usize, radix| {
        start + text.iter().skip(start).take_while(|it| char::from(**it).is_digit(radix)).count()
    };
    let integer_end = digits_end(0, radix);
    let has_fraction = text.get(integer_end) == Some(&b'.');
    let end = if has_fraction { digits_end(integer_end + 1, radix) } else { integer_end };
    if integer_end == 0 && end <= 1 {
        return 0;
    }
    if text.get(end).map(u8::to_ascii_lowercase) != Some(if radix == 16 { b'p' } else { b'e' }) {
        return end;
    }
    let exponent_at = end + 1 + usize::from(matches!(text.get(end + 1), Some(b'-' | b'+')));
    let exponent_end = digits_end(exponent_at, 10);
    if exponent_end > exponent_at { exponent_end } else { end }
}

/// Decodes the `\uXXXX` escape or surrogate pair at the start of `text`. Returns the character and
/// the length of the escape.
fn unicode_escape(text: &[u8]) -> Option<(char, usize)> {
    let unit = |at: usize| {
        let digits = text.get(at..at + 6)?.strip_prefix(b"\\u")?;
        let append = |unit: u32, digit: &u8| Some(unit << 4 | char::from(*digit).to_digit(16)?);
        u16::try_from(digits.iter().try_fold(0, append)?).ok()
    };
    let character =
        char::decode_utf16([Some(unit(0)?), unit(6)].into_iter().flatten()).next()?.ok()?;
    Some((character, 6 * character.len_utf16()))
}
