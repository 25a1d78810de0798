//! Parses requests in place in the received bytes.
//!
//! A request is an array of bulk strings, `*2\r\n$3\r\nGET\r\n$3\r\nkey\r\n`, or an inline command,
//! `GET key\r\n`. [`Parser::parse`] reads one request at the start of its input and returns the
//! positions of the arguments. It copies nothing.
//!
//! # Invariants
//!
//! - A request that arrives in fragments is read only once, because the parser saves its position.
//! - The parser keeps no state between requests, so an idle connection costs one null pointer.
//! - A length that exceeds its limit is rejected as soon as it is announced, before the data
//!   arrives.
//!
//! # Why the CRLF after a bulk string is checked
//!
//! Redis skips those two bytes unread. A length that does not match its bulk string means that the
//! peers disagree about where requests start, so a value could be mistaken for a command.

use memchr::memchr;

use super::arguments::OFFSET_MAX;
use super::header::{parse_integer, parse_short_bulk_header};
use super::inline::split_words;
use super::limits::{UNAUTHENTICATED_BULK_BYTES_MAX, UNAUTHENTICATED_COUNT_MAX};
use super::{Arguments, Authentication, Limits, ProtocolError};

type Result<T> = std::result::Result<T, ProtocolError>;

/// The result of [`Parser::parse`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// A request, in the first `consumed` bytes of the input.
    Request {
        /// The number of bytes to drop once the arguments are no longer needed.
        consumed: usize,
    },
    /// The input ends within a request. Call again with the same input plus more.
    Incomplete {
        /// The minimum number of additional bytes that can change the result. At least 1.
        bytes_needed_min: usize,
    },
    /// A request without arguments, which gets no reply.
    Empty {
        /// Number of bytes to drop.
        consumed: usize,
    },
}

/// The parser for one connection's requests.
#[derive(Debug, Default)]
pub struct Parser {
    partial: Option<Box<PartialRequest>>,
}

const _: () = assert!(size_of::<Parser>() == size_of::<usize>());

/// A partially received request.
#[derive(Debug)]
struct PartialRequest {
    cursor: Cursor,
    args: Arguments,
    /// Input shorter than this cannot change the result.
    input_len_min: usize,
}

impl Parser {
    /// Creates a parser at the start of a request.
    pub const fn new() -> Self {
        Self { partial: None }
    }

    /// Returns true if a request has been partially received.
    pub fn is_within_request(&self) -> bool {
        self.partial.is_some()
    }

    /// Returns the minimum length of the incomplete request, based on the lengths announced so far.
    /// Returns 0 between requests.
    pub fn announced_len(&self) -> usize {
        self.partial.as_ref().map_or(0, |partial| partial.input_len_min)
    }

    /// Like [`Parser::announced_len`], but assumes that the remaining arguments are slightly longer
    /// than the earlier ones.
    pub fn expected_len(&self) -> usize {
        let Some(PartialRequest { cursor, args, input_len_min: len }) = self.partial.as_deref()
        else {
            return 0;
        };
        let average = len / (args.len() + 1);
        let later_count = cursor.args_left.saturating_sub(1);
        len.saturating_add(later_count.saturating_mul(average + average / 4))
    }

    /// Returns the index and announced length of the argument that is being received, and the
    /// command name. Returns `None` until both the name and the length have arrived. `input` must
    /// be the input of the last call of [`Parser::parse`].
    pub fn pending_argument<'a>(&'a self, input: &'a [u8]) -> Option<(usize, usize, &'a [u8])> {
        let partial = self.partial.as_ref()?;
        let len = partial.cursor.bulk_len?;
        let index = partial.args.len();
        if index == 0 { None } else { Some((index, len, partial.args.get(0, input))) }
    }

    /// Parses the request at the start of `input`. After [`Step::Incomplete`], call again with the
    /// same bytes plus more. `args` may be used for other connections in between. It holds the
    /// request's arguments if [`Step::Request`] is returned, and is unspecified otherwise.
    ///
    /// # Errors
    ///
    /// [`ProtocolError`]. The parser is then reset, and the connection must be closed.
    #[inline]
    pub fn parse(&mut self, input: &[u8], limits: &Limits, args: &mut Arguments) -> Result<Step> {
        if self.partial.is_some() {
            return self.resume(input, limits, args);
        }
        args.clear();
        let cursor = parse_fast(input, limits, args);
        if cursor.position > 0 && cursor.args_left == 0 {
            return Ok(Step::Request { consumed: cursor.position });
        }
        self.start(cursor, input, limits, args)
    }

    /// Continues from where [`parse_fast`] stopped.
    #[inline(never)]
    fn start(
        &mut self,
        mut cursor: Cursor,
        input: &[u8],
        limits: &Limits,
        args: &mut Arguments,
    ) -> Result<Step> {
        let step = cursor.advance(input, limits, args)?;
        if let Step::Incomplete { bytes_needed_min } = step
            && !input.is_empty()
        {
            self.partial = Some(Box::new(PartialRequest {
                cursor,
                args: std::mem::take(args),
                input_len_min: input.len() + bytes_needed_min,
            }));
        }
        Ok(step)
    }

    /// Continues from where an earlier call stopped.
    #[inline(never)]
    fn resume(&mut self, input: &[u8], limits: &Limits, args: &mut Arguments) -> Result<Step> {
        let mut partial = self.partial.take().expect("a partial request exists");
        if input.len() < partial.input_len_min {
            let bytes_needed_min = partial.input_len_min - input.len();
            self.partial = Some(partial);
            return Ok(Step::Incomplete { bytes_needed_min });
        }
        let step = partial.cursor.advance(input, limits, &mut partial.args)?;
        if let Step::Incomplete { bytes_needed_min } = step {
            partial.input_len_min = input.len() + bytes_needed_min;
            self.partial = Some(partial);
        } else {
            *args = partial.args;
        }
        Ok(step)
    }
}

/// The fast path for up to nine short arguments that have all arrived. Reads as far as it can and
/// leaves everything else, including errors, to [`Cursor::advance`].
#[inline]
fn parse_fast(input: &[u8], limits: &Limits, args: &mut Arguments) -> Cursor {
    let [b'*', count @ b'1'..=b'9', b'\r', b'\n', ..] = *input else { return Cursor::START };
    let mut args_left = usize::from(count - b'0');
    if args_left > limits.multibulk_count_max {
        return Cursor::START;
    }
    let request_bytes_max = limits.request_bytes_max.min(OFFSET_MAX);
    let mut position = "*1\r\n".len();
    while args_left > 0 {
        let Some((header_len, bulk_len)) = parse_short_bulk_header(&input[position..]) else {
            break;
        };
        let start = position + header_len;
        let end = start + bulk_len;
        let is_within_limits = bulk_len <= limits.bulk_bytes_max && end + 2 <= request_bytes_max;
        if !is_within_limits || input.get(end..end + 2) != Some(b"\r\n") {
            break;
        }
        args.push_range(start, bulk_len);
        position = end + 2;
        args_left -= 1;
    }
    Cursor { position, line_end_min: position, args_left, bulk_len: None }
}

/// The progress within a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cursor {
    /// The start of the current line or bulk. Bytes before it are not read again.
    position: usize,
    /// The current line does not end before this position.
    line_end_min: usize,
    /// The number of outstanding arguments, including the current one; not set before the first
    /// header.
    args_left: usize,
    /// The length of the current bulk, once its header has been read.
    bulk_len: Option<usize>,
}

impl Cursor {
    const START: Self = Self { position: 0, line_end_min: 0, args_left: 0, bulk_len: None };

    fn advance(&mut self, input: &[u8], limits: &Limits, args: &mut Arguments) -> Result<Step> {
        const LINE_INCOMPLETE: Step = Step::Incomplete { bytes_needed_min: 1 };
        if self.position == 0 {
            match input.first() {
                None => return Ok(LINE_INCOMPLETE),
                Some(b'*') => {}
                Some(_) => return self.read_inline(input, limits, args),
            }
            match self.read_count(input, limits)? {
                None => return Ok(LINE_INCOMPLETE),
                Some(0) => return Ok(Step::Empty { consumed: self.position }),
                Some(count) => self.args_left = count,
            }
        }
        while self.args_left > 0 {
            if self.bulk_len.is_none() {
                self.bulk_len = self.read_bulk_len(input, limits)?;
            }
            let Some(bulk_len) = self.bulk_len else {
                return Ok(LINE_INCOMPLETE);
            };
            let end = self.position + bulk_len;
            match input.get(end..end + 2) {
                None => return Ok(Step::Incomplete { bytes_needed_min: end + 2 - input.len() }),
                Some(b"\r\n") => args.push_range(self.position, bulk_len),
                Some(_) => return Err(ProtocolError::UnterminatedBulk),
            }
            self.args_left -= 1;
            self.bulk_len = None;
            self.start_line(end + 2);
        }
        Ok(Step::Request { consumed: self.position })
    }

    /// Reads the argument count once its line has arrived. A negative count is treated as zero.
    fn read_count(&mut self, input: &[u8], limits: &Limits) -> Result<Option<usize>> {
        let invalid = ProtocolError::InvalidMultibulkLength;
        let too_big = ProtocolError::TooBigMultibulkCount;
        let Some(number) = self.read_header(input, limits, invalid, too_big)? else {
            return Ok(None);
        };
        let count = i32::try_from(parse_integer(number).ok_or(invalid)?.max(0));
        let count = count.map_err(|_| invalid)?.cast_unsigned() as usize;
        if limits.authentication == Authentication::Pending && count > UNAUTHENTICATED_COUNT_MAX {
            return Err(ProtocolError::UnauthenticatedMultibulkLength);
        }
        if count > limits.multibulk_count_max {
            return Err(ProtocolError::TooManyArguments);
        }
        Ok(Some(count))
    }

    /// Reads the length of the current argument once its header has arrived.
    fn read_bulk_len(&mut self, input: &[u8], limits: &Limits) -> Result<Option<usize>> {
        match input.get(self.position) {
            None => return Ok(None),
            Some(b'$') => {}
            Some(&byte) => return Err(ProtocolError::ExpectedBulk(byte)),
        }
        let invalid = ProtocolError::InvalidBulkLength;
        let len = if let Some((header_len, len)) = parse_short_bulk_header(&input[self.position..])
        {
            self.start_line(self.position + header_len);
            len
        } else {
            let too_big = ProtocolError::TooBigBulkCount;
            let Some(number) = self.read_header(input, limits, invalid, too_big)? else {
                return Ok(None);
            };
            let number = parse_integer(number).ok_or(invalid)?;
            usize::try_from(number).map_err(|_| invalid)?
        };
        if len > limits.bulk_bytes_max {
            return Err(ProtocolError::TooBigBulk);
        }
        if limits.authentication == Authentication::Pending && len > UNAUTHENTICATED_BULK_BYTES_MAX
        {
            return Err(ProtocolError::UnauthenticatedBulkLength);
        }
        let request_bytes_max = limits.request_bytes_max.min(OFFSET_MAX);
        let request_len = len.checked_add(self.position + 2);
        if request_len.is_none_or(|it| it > request_bytes_max) {
            return Err(ProtocolError::TooBigRequest);
        }
        Ok(Some(len))
    }

    /// Returns the current line without its type byte and CRLF once it has arrived, and advances
    /// the cursor to the next line.
    fn read_header<'a>(
        &mut self,
        input: &'a [u8],
        limits: &Limits,
        invalid: ProtocolError,
        too_big: ProtocolError,
    ) -> Result<Option<&'a [u8]>> {
        let Some(line_end) = self.find_line_end(b'\r', input, limits).map_err(|_| too_big)? else {
            return Ok(None);
        };
        match input.get(line_end + 1) {
            None => Ok(None),
            Some(b'\n') => {
                let number = &input[self.position + 1..line_end];
                self.start_line(line_end + 2);
                Ok(Some(number))
            }
            Some(_) => Err(invalid),
        }
    }

    fn read_inline(&mut self, input: &[u8], limits: &Limits, args: &mut Arguments) -> Result<Step> {
        let Some(line_end) = self.find_line_end(b'\n', input, limits)? else {
            return Ok(Step::Incomplete { bytes_needed_min: 1 });
        };
        let line = &input[..line_end];
        split_words(line.strip_suffix(b"\r").unwrap_or(line), args)?;
        let consumed = line_end + 1;
        Ok(if args.is_empty() { Step::Empty { consumed } } else { Step::Request { consumed } })
    }

    /// Finds the end of the current line, once it has arrived. Fails if the line is too long.
    fn find_line_end(
        &mut self,
        terminator: u8,
        input: &[u8],
        limits: &Limits,
    ) -> Result<Option<usize>> {
        let line_end_max = self.position + limits.inline_bytes_max.min(OFFSET_MAX);
        let window = &input[..input.len().min(line_end_max + 1)];
        let searched_len = self.line_end_min.min(window.len());
        let line_end = memchr(terminator, &window[searched_len..]).map(|it| searched_len + it);
        self.line_end_min = line_end.unwrap_or(window.len());
        let is_too_long = line_end.is_none() && input.len() > line_end_max;
        if is_too_long { Err(ProtocolError::TooBigInline) } else { Ok(line_end) }
    }

    fn start_line(&mut self, position: usize) {
        self.position = position;
        self.line_end_min = position;
    }
}

#[cfg(test)]
pub(super) mod tests;
