//! The client side of RESP: encodes commands and reads replies.
//!
//! A load generator rarely needs the content of a reply, only where it ends and whether it is an
//! error. Replies are therefore *scanned*: values are skipped, and a nested reply needs only a
//! count of outstanding values instead of a stack. [`parse_reply`](super::parse_reply) parses a
//! reply into a [`Value`](super::Value).
//!
//! # Invariants
//!
//! - A reply that arrives in fragments is scanned only once.
//! - A scanner allocates no memory, regardless of a reply's nesting depth or announced length.

use std::ops::Range;

use memchr::memchr;

use super::header::{parse_integer, parse_short_bulk_header, write_bulk, write_header};

/// Maximum length of a line in a reply, in bytes.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// The type bytes with which an element can start.
const TAGS: &[u8] = b"+-:$*_,#!=(~%>|";

/// Appends a command as a request.
pub fn encode_command(out: &mut Vec<u8>, args: &[&[u8]]) {
    write_header(out, b'*', args.len());
    for arg in args {
        write_bulk(out, arg);
    }
}

/// The input is not valid RESP. The rest of the stream cannot be interpreted, so the connection
/// must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReplyError {
    /// The first byte is not a RESP2 or RESP3 type.
    #[error("reply has unknown type byte {0:#04x}")]
    UnknownType(u8),
    /// A length is not a number, negative, or too large.
    #[error("reply has an invalid length")]
    InvalidLength,
    /// A line or bulk string is not properly terminated.
    #[error("reply has an unterminated line or bulk string")]
    Unterminated,
    /// A value is malformed for its type.
    #[error("reply has a malformed value")]
    InvalidValue,
    /// A reply is nested too deeply for this parser.
    #[error("reply nested too deeply")]
    TooDeep,
}

/// The kind of a reply, as far as it is known without parsing it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplyKind {
    /// A value.
    Value,
    /// A null value or null array.
    Null,
    /// The server rejected the command.
    Error,
    /// An out-of-band push message.
    Push,
}

/// A reply at the start of the scanned input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScannedReply {
    /// The length in bytes, including any preceding attributes.
    pub len: usize,
    /// The kind of the reply.
    pub kind: ReplyKind,
}

impl ScannedReply {
    /// Returns true if the server rejected the command.
    #[inline]
    pub fn is_error(&self) -> bool {
        self.kind == ReplyKind::Error
    }
}

/// Finds the end of the reply at the start of `input`. Returns `None` if the reply is incomplete.
/// Each call scans from the start, whereas a [`ReplyScanner`] resumes where it stopped.
pub fn scan_reply(input: &[u8]) -> Result<Option<ScannedReply>, ReplyError> {
    ReplyScanner::new().scan(input)
}

/// A scanner for the replies of one connection.
#[derive(Clone, Debug)]
pub struct ReplyScanner {
    /// The start of the current element. Bytes before it are not read again.
    position: usize,
    /// The number of outstanding values, including the current one.
    values_left: u64,
    /// Known once the attributes that precede the reply have been read.
    kind: Option<ReplyKind>,
    /// Input shorter than this cannot change the result.
    input_len_min: usize,
    /// The current line does not end before this position.
    line_end_min: usize,
}

impl Default for ReplyScanner {
    fn default() -> Self {
        Self::new()
    }
}

impl ReplyScanner {
    /// Creates a scanner at the start of a reply.
    pub const fn new() -> Self {
        Self { position: 0, values_left: 1, kind: None, input_len_min: 1, line_end_min: 0 }
    }

    /// Finds the end of the reply at the start of `input`. If the reply is incomplete, returns
    /// `None`: call again with the same bytes plus more. Otherwise call next with the bytes that
    /// follow the reply.
    #[inline]
    pub fn scan(&mut self, input: &[u8]) -> Result<Option<ScannedReply>, ReplyError> {
        if input.len() < self.input_len_min {
            return Ok(None);
        }
        while self.values_left > 0 {
            let element = match Element::read(input, self.position, self.line_end_min)? {
                ReadOutcome::Complete(element) => element,
                ReadOutcome::Incomplete { input_len_min, line_end_min } => {
                    self.input_len_min = input_len_min;
                    self.line_end_min = line_end_min;
                    return Ok(None);
                }
            };
            self.consume(&element)?;
        }
        let kind = self.kind.expect("the last value is not an attribute");
        let scanned = ScannedReply { len: self.position, kind };
        *self = Self::new();
        Ok(Some(scanned))
    }

    #[inline]
    fn consume(&mut self, element: &Element) -> Result<(), ReplyError> {
        if !element.is_attribute() {
            // The first value that no attribute contains is the reply itself.
            if self.values_left == 1 && self.kind.is_none() {
                self.kind = Some(element.kind());
            }
            self.values_left -= 1;
        }
        self.values_left =
            self.values_left.checked_add(element.child_count).ok_or(ReplyError::InvalidLength)?;
        self.position = element.end;
        self.line_end_min = element.end;
        Ok(())
    }
}

/// A value without children, or the header of a value with children.
#[derive(Clone, Debug)]
pub(crate) struct Element {
    /// The type byte.
    pub(crate) tag: u8,
    /// The range of the element's text, excluding the number in a header.
    pub(crate) text: Range<usize>,
    /// True for a null bulk string or null array.
    pub(crate) is_null: bool,
    /// The number of nested values.
    pub(crate) child_count: u64,
    /// The start of the next element.
    pub(crate) end: usize,
}

type ReadResult = Result<ReadOutcome, ReplyError>;

/// The result of reading an element that may be incomplete.
pub(crate) enum ReadOutcome {
    Complete(Element),
    Incomplete {
        /// Input shorter than this is also incomplete.
        input_len_min: usize,
        /// The position from which to look for the end of the line.
        line_end_min: usize,
    },
}

impl Element {
    /// Reads the element at `position`, whose line does not end before `line_end_min`.
    #[inline]
    pub(crate) fn read(input: &[u8], position: usize, line_end_min: usize) -> ReadResult {
        if let Some((header_len, bulk_len)) = parse_short_bulk_header(&input[position..]) {
            return Self::bulk(input, b'$', position + header_len, bulk_len, position);
        }
        Self::read_line(input, position, line_end_min)
    }

    fn read_line(input: &[u8], position: usize, line_end_min: usize) -> ReadResult {
        if let Some(&tag) = input.get(position)
            && !TAGS.contains(&tag)
        {
            return Err(ReplyError::UnknownType(tag));
        }
        let window = &input[..input.len().min(position + LINE_BYTES_MAX)];
        let from = line_end_min.max(position).min(window.len());
        let input_len_min = input.len() + 1;
        let Some(line_end) = memchr(b'\r', &window[from..]).map(|it| from + it) else {
            if input.len() > window.len() {
                return Err(ReplyError::Unterminated);
            }
            return Ok(ReadOutcome::Incomplete { input_len_min, line_end_min: window.len() });
        };
        match input.get(line_end + 1) {
            None => return Ok(ReadOutcome::Incomplete { input_len_min, line_end_min: line_end }),
            Some(b'\n') => {}
            Some(_) => return Err(ReplyError::Unterminated),
        }
        let (tag, start, end) = (input[position], position + 1, line_end + 2);
        let text = start..line_end;
        let aggregate =
            |child_count| Self { tag, text: end..end, is_null: false, child_count, end };
        let element = match tag {
            b'+' | b'-' | b':' | b',' | b'(' | b'#' | b'_' => {
                Self { tag, text, is_null: tag == b'_', child_count: 0, end }
            }
            b'$' | b'*' if &input[text.clone()] == b"-1" => {
                Self { tag, text: end..end, is_null: true, child_count: 0, end }
            }
            b'$' | b'!' | b'=' => {
                let bulk_len = parse_length(&input[text])?;
                let bulk_len = usize::try_from(bulk_len).map_err(|_| ReplyError::InvalidLength)?;
                return Self::bulk(input, tag, end, bulk_len, position);
            }
            b'*' | b'~' | b'>' => aggregate(parse_length(&input[text])?),
            b'%' | b'|' => {
                let pairs = parse_length(&input[text])?;
                aggregate(pairs.checked_mul(2).ok_or(ReplyError::InvalidLength)?)
            }
            other => return Err(ReplyError::UnknownType(other)),
        };
        Ok(ReadOutcome::Complete(element))
    }

    /// Reads the bulk element at `position`, whose text of `bulk_len` bytes starts at `start`.
    #[inline]
    fn bulk(input: &[u8], tag: u8, start: usize, bulk_len: usize, position: usize) -> ReadResult {
        let text_end = start.checked_add(bulk_len).ok_or(ReplyError::InvalidLength)?;
        let end = text_end.checked_add(2).ok_or(ReplyError::InvalidLength)?;
        match input.get(text_end..end) {
            None => Ok(ReadOutcome::Incomplete { input_len_min: end, line_end_min: position }),
            Some(b"\r\n") => {
                let text = start..text_end;
                Ok(ReadOutcome::Complete(Self { tag, text, is_null: false, child_count: 0, end }))
            }
            Some(_) => Err(ReplyError::Unterminated),
        }
    }

    /// Returns true for an attribute, which annotates the next value and is not a value itself.
    #[inline]
    pub(super) const fn is_attribute(&self) -> bool {
        self.tag == b'|'
    }

    fn kind(&self) -> ReplyKind {
        match self.tag {
            _ if self.is_null => ReplyKind::Null,
            b'-' | b'!' => ReplyKind::Error,
            b'>' => ReplyKind::Push,
            _ => ReplyKind::Value,
        }
    }
}

fn parse_length(text: &[u8]) -> Result<u64, ReplyError> {
    parse_integer(text).and_then(|it| u64::try_from(it).ok()).ok_or(ReplyError::InvalidLength)
}

#[cfg(test)]
mod tests;
