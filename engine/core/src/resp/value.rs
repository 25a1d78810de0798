//! Replies as owned values, for tests and for clients that send few commands.

use super::client::{Element, ReadOutcome, ReplyError, scan_reply};
use super::header::parse_integer;

/// Maximum nesting depth of a reply.
const DEPTH_MAX: usize = 64;

/// The content of a reply.
#[derive(Clone, Debug, PartialEq)]
pub enum Value {
    /// A null value or null array.
    Null,
    /// A simple string.
    Simple(Vec<u8>),
    /// An error from the server.
    Error(Vec<u8>),
    /// An integer.
    Integer(i64),
    /// A binary-safe bulk string.
    Bulk(Vec<u8>),
    /// An ordered list of values.
    Array(Vec<Self>),
    /// Keys and values, in the order in which they arrived.
    Map(Vec<(Self, Self)>),
    /// An unordered set of values.
    Set(Vec<Self>),
    /// An out-of-band push message.
    Push(Vec<Self>),
    /// A floating-point number.
    Double(f64),
    /// A boolean.
    Boolean(bool),
    /// A verbatim string: its format and its text.
    Verbatim([u8; 3], Vec<u8>),
    /// A number of any size, in decimal digits.
    BigNumber(Vec<u8>),
}

/// Parses the reply at the start of `input`. Returns it with its length, or `None` if it is
/// incomplete. Attributes are skipped.
///
/// # Errors
///
/// [`ReplyError`] if the reply is malformed or nested more than 64 levels deep.
pub fn parse_reply(input: &[u8]) -> Result<Option<(Value, usize)>, ReplyError> {
    let Some(scanned) = scan_reply(input)? else { return Ok(None) };
    let mut reader = Reader { input: &input[..scanned.len], position: 0 };
    let value = reader.read(DEPTH_MAX)?;
    assert_eq!(reader.position, scanned.len);
    Ok(Some((value, scanned.len)))
}

/// Parses a reply that has arrived completely.
struct Reader<'a> {
    input: &'a [u8],
    position: usize,
}

impl Reader<'_> {
    fn read(&mut self, depth_left: usize) -> Result<Value, ReplyError> {
        let depth_left = depth_left.checked_sub(1).ok_or(ReplyError::TooDeep)?;
        let mut element = self.next_element()?;
        while element.is_attribute() {
            self.read_all(element.child_count, depth_left)?;
            element = self.next_element()?;
        }
        if element.is_null {
            return Ok(Value::Null);
        }
        let text = &self.input[element.text];
        let as_str = || str::from_utf8(text).map_err(|_| ReplyError::InvalidValue);
        Ok(match element.tag {
            b'+' => Value::Simple(text.to_vec()),
            b'-' | b'!' => Value::Error(text.to_vec()),
            b'$' => Value::Bulk(text.to_vec()),
            b'(' => Value::BigNumber(text.to_vec()),
            b':' => Value::Integer(parse_integer(text).ok_or(ReplyError::InvalidValue)?),
            b',' => Value::Double(as_str()?.parse().map_err(|_| ReplyError::InvalidValue)?),
            b'#' => match text {
                b"t" => Value::Boolean(true),
                b"f" => Value::Boolean(false),
                _ => return Err(ReplyError::InvalidValue),
            },
            b'=' => match *text {
                [a, b, c, b':', ref text @ ..] => Value::Verbatim([a, b, c], text.to_vec()),
                _ => return Err(ReplyError::InvalidValue),
            },
            b'%' => {
                let read_pair = |_| Ok((self.read(depth_left)?, self.read(depth_left)?));
                let pairs = (0..element.child_count / 2).map(read_pair);
                Value::Map(pairs.collect::<Result<_, ReplyError>>()?)
            }
            b'~' => Value::Set(self.read_all(element.child_count, depth_left)?),
            b'>' => Value::Push(self.read_all(element.child_count, depth_left)?),
            _ => Value::Array(self.read_all(element.child_count, depth_left)?),
        })
    }

    fn read_all(&mut self, count: u64, depth_left: usize) -> Result<Vec<Value>, ReplyError> {
        (0..count).map(|_| self.read(depth_left)).collect()
    }

    fn next_element(&mut self) -> Result<Element, ReplyError> {
        match Element::read(self.input, self.position, self.position)? {
            ReadOutcome::Complete(element) => {
                self.position = element.end;
                Ok(element)
            }
            ReadOutcome::Incomplete { .. } => Err(ReplyError::Unterminated),
        }
    }
}
