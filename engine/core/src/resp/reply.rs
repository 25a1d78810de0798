//! Appends RESP2 or RESP3 replies to a connection's output.
//!
//! Types that RESP2 does not have are downgraded as in Redis: a map becomes a flat array, a set or
//! push an array, a double or verbatim string a bulk string, and a boolean 0 or 1.
//!
//! # Invariants
//!
//! - One call appends one header or one complete value. The caller must follow a header with as
//!   many values as it announces.
//! - The text of an error or simple string cannot end its line early, because line breaks in it are
//!   replaced by spaces.

use std::fmt;
use std::io::Write;

use super::header::{write_bulk, write_header};

/// The protocol version of a connection. It is RESP2 until the client requests RESP3 with
/// `HELLO 3`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// RESP2, the older version.
    #[default]
    Resp2,
    /// RESP3, which adds maps, sets, doubles, booleans and push messages.
    Resp3,
}

/// Writes replies for one connection.
#[derive(Debug)]
pub struct Reply<'a> {
    out: &'a mut Vec<u8>,
    protocol: Protocol,
}

impl<'a> Reply<'a> {
    /// Creates a writer that appends to `out`.
    #[inline]
    pub fn new(out: &'a mut Vec<u8>, protocol: Protocol) -> Self {
        Self { out, protocol }
    }

    /// Returns the protocol version.
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Returns the output buffer, to which complete replies can be appended.
    pub fn buffer(&mut self) -> &mut Vec<u8> {
        self.out
    }

    /// Changes the protocol version for later replies.
    pub fn set_protocol(&mut self, protocol: Protocol) {
        self.protocol = protocol;
    }

    /// Writes `OK`.
    #[inline]
    pub fn ok(&mut self) {
        self.out.extend_from_slice(b"+OK\r\n");
    }

    /// Writes a simple string.
    pub fn simple(&mut self, text: &str) {
        self.line(b'+', format_args!("{text}"));
    }

    /// Writes an error, which is an uppercase code followed by a message: `ERR unknown command`.
    pub fn error(&mut self, text: impl fmt::Display) {
        self.line(b'-', format_args!("{text}"));
    }

    /// Writes an integer.
    #[inline]
    pub fn integer(&mut self, value: i64) {
        match usize::try_from(value) {
            Ok(value) => write_header(self.out, b':', value),
            Err(_) => {
                self.out.push(b':');
                self.out.extend_from_slice(itoa::Buffer::new().format(value).as_bytes());
                self.out.extend_from_slice(b"\r\n");
            }
        }
    }

    /// Writes a count or a position as an integer.
    #[inline]
    pub fn count(&mut self, count: u64) {
        self.integer(count.cast_signed());
    }

    /// Writes a binary-safe bulk string.
    #[inline]
    pub fn bulk(&mut self, bytes: &[u8]) {
        write_bulk(self.out, bytes);
    }

    /// Writes a bulk string, or a null value for `None`.
    #[inline]
    pub fn bulk_or_null(&mut self, bytes: Option<&[u8]>) {
        match bytes {
            Some(bytes) => self.bulk(bytes),
            None => self.null(),
        }
    }

    /// Writes an integer, or a null value for `None`.
    pub fn integer_or_null(&mut self, value: Option<i64>) {
        match value {
            Some(value) => self.integer(value),
            None => self.null(),
        }
    }

    /// Writes a null value.
    #[inline]
    pub fn null(&mut self) {
        self.out.extend_from_slice(match self.protocol {
            Protocol::Resp2 => b"$-1\r\n",
            Protocol::Resp3 => b"_\r\n",
        });
    }

    /// Writes a null array.
    pub fn null_array(&mut self) {
        self.out.extend_from_slice(match self.protocol {
            Protocol::Resp2 => b"*-1\r\n",
            Protocol::Resp3 => b"_\r\n",
        });
    }

    /// Writes an array header. `len` values must follow.
    #[inline]
    pub fn array(&mut self, len: usize) {
        write_header(self.out, b'*', len);
    }

    /// Writes a map header. `len` key-value pairs must follow.
    pub fn map(&mut self, len: usize) {
        match self.protocol {
            Protocol::Resp2 => {
                let values = len.checked_mul(2).expect("twice the map length fits into usize");
                write_header(self.out, b'*', values);
            }
            Protocol::Resp3 => write_header(self.out, b'%', len),
        }
    }

    /// Writes a set header. `len` values must follow.
    pub fn set(&mut self, len: usize) {
        self.aggregate(b'~', len);
    }

    /// Writes the header of an out-of-band push message. `len` values must follow.
    pub fn push(&mut self, len: usize) {
        self.aggregate(b'>', len);
    }

    /// Writes a double in the shortest form that round-trips.
    pub fn double(&mut self, value: f64) {
        let mut text = Vec::with_capacity(32);
        write_double(&mut text, value);
        match self.protocol {
            Protocol::Resp2 => self.bulk(&text),
            Protocol::Resp3 => {
                self.out.push(b',');
                self.out.extend_from_slice(&text);
                self.out.extend_from_slice(b"\r\n");
            }
        }
    }

    /// Writes a boolean.
    pub fn boolean(&mut self, value: bool) {
        self.out.extend_from_slice(match (self.protocol, value) {
            (Protocol::Resp2, false) => b":0\r\n",
            (Protocol::Resp2, true) => b":1\r\n",
            (Protocol::Resp3, false) => b"#f\r\n",
            (Protocol::Resp3, true) => b"#t\r\n",
        });
    }

    /// Writes a verbatim string in a format such as `txt` or `mkd`.
    pub fn verbatim(&mut self, format: [u8; 3], text: &[u8]) {
        match self.protocol {
            Protocol::Resp2 => self.bulk(text),
            Protocol::Resp3 => {
                write_header(self.out, b'=', text.len() + 4);
                self.out.extend_from_slice(&format);
                self.out.push(b':');
                self.out.extend_from_slice(text);
                self.out.extend_from_slice(b"\r\n");
            }
        }
    }

    fn aggregate(&mut self, kind: u8, len: usize) {
        let kind = match self.protocol {
            Protocol::Resp2 => b'*',
            Protocol::Resp3 => kind,
        };
        write_header(self.out, kind, len);
    }

    fn line(&mut self, kind: u8, text: fmt::Arguments<'_>) {
        self.out.push(kind);
        let start = self.out.len();
        // Writing to a vector cannot fail. If the text's own formatting fails, the part written so
        // far is sent.
        let _ = self.out.write_fmt(text);
        for byte in &mut self.out[start..] {
            if matches!(byte, b'\r' | b'\n') {
                *byte = b' ';
            }
        }
        self.out.extend_from_slice(b"\r\n");
    }
}

/// Returns an error reply, which is the same in both protocols.
pub(crate) fn encode_error(text: impl fmt::Display) -> Vec<u8> {
    let mut out = Vec::new();
    Reply::new(&mut out, Protocol::Resp2).error(text);
    out
}

/// Appends `value` as Redis 7.2 does. Integers up to 2^62 are written exactly. Other values use the
/// fewest digits that round-trip, with an exponent only if they would be long without one.
pub(crate) fn write_double(out: &mut Vec<u8>, value: f64) {
    if value.is_nan() {
        return out.extend_from_slice(b"nan");
    }
    if value.is_sign_negative() {
        out.push(b'-');
    }
    if value.is_infinite() {
        return out.extend_from_slice(b"inf");
    }
    if value.fract() == 0.0 && value.abs() <= (1_u64 << 62) as f64 {
        #[expect(clippy::cast_possible_truncation, reason = "the value is an integer in range")]
        return out.extend(itoa::Buffer::new().format(value.abs() as u64).bytes());
    }
    let scientific = format!("{:e}", value.abs());
    let (mantissa, exponent) =
        scientific.split_once('e').expect("the scientific form has an exponent");
    let exponent: isize = exponent.parse().expect("the exponent is a small integer");
    let digits: Vec<u8> = mantissa.bytes().filter(|&it| it != b'.').collect();
    write_digits(out, &digits, exponent);
}

/// Appends the number with these decimal `digits`, the first of which has the weight `10^exponent`.
/// The thresholds for the exponent form are those of `fpconv_dtoa`, which Redis uses.
fn write_digits(out: &mut Vec<u8>, digits: &[u8], exponent: isize) {
    let len = digits.len() as isize; // At most 17.
    let last_exponent = exponent - (len - 1);
    if last_exponent >= 0 && exponent < len + 7 {
        out.extend_from_slice(digits);
        out.extend((0..last_exponent).map(|_| b'0'));
    } else if last_exponent < 0 && (last_exponent > -7 || exponent.abs() < 4) {
        if exponent >= 0 {
            let (whole, fraction) = digits.split_at(exponent.unsigned_abs() + 1);
            out.extend_from_slice(whole);
            out.push(b'.');
            out.extend_from_slice(fraction);
        } else {
            out.extend_from_slice(b"0.");
            out.extend((exponent + 1..0).map(|_| b'0'));
            out.extend_from_slice(digits);
        }
    } else {
        out.push(digits[0]);
        if digits.len() > 1 {
            out.push(b'.');
            out.extend_from_slice(&digits[1..]);
        }
        out.extend_from_slice(if exponent < 0 { b"e-" } else { b"e+" });
        out.extend_from_slice(itoa::Buffer::new().format(exponent.unsigned_abs()).as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the output of `write` in RESP2 and in RESP3.
    fn both(write: impl Fn(&mut Reply<'_>)) -> [String; 2] {
        [Protocol::Resp2, Protocol::Resp3].map(|protocol| {
            let mut out = Vec::new();
            write(&mut Reply::new(&mut out, protocol));
            String::from_utf8(out).unwrap()
        })
    }

    #[test]
    fn basic_types_are_identical_in_both_protocols() {
        for (written, expected) in [
            (both(|it| it.ok()), "+OK\r\n"),
            (both(|it| it.simple("PONG")), "+PONG\r\n"),
            (both(|it| it.error("ERR no")), "-ERR no\r\n"),
            (both(|it| it.integer(0)), ":0\r\n"),
            (both(|it| it.integer(-7)), ":-7\r\n"),
            (both(|it| it.integer(1234)), ":1234\r\n"),
            (both(|it| it.integer(i64::MIN)), ":-9223372036854775808\r\n"),
            (both(|it| it.bulk(b"")), "$0\r\n\r\n"),
            (both(|it| it.bulk(&[b'x'; 12])), "$12\r\nxxxxxxxxxxxx\r\n"),
            (both(|it| it.array(0)), "*0\r\n"),
            (both(|it| it.array(100)), "*100\r\n"),
        ] {
            assert_eq!(written, [expected, expected]);
        }
    }

    #[test]
    fn resp2_downgrades_new_types_as_in_redis() {
        for (written, resp2, resp3) in [
            (both(|it| it.null()), "$-1\r\n", "_\r\n"),
            (both(|it| it.null_array()), "*-1\r\n", "_\r\n"),
            (both(|it| it.map(3)), "*6\r\n", "%3\r\n"),
            (both(|it| it.set(3)), "*3\r\n", "~3\r\n"),
            (both(|it| it.push(3)), "*3\r\n", ">3\r\n"),
            (both(|it| it.boolean(true)), ":1\r\n", "#t\r\n"),
            (both(|it| it.boolean(false)), ":0\r\n", "#f\r\n"),
            (both(|it| it.double(1.5)), "$3\r\n1.5\r\n", ",1.5\r\n"),
            (both(|it| it.double(f64::NEG_INFINITY)), "$4\r\n-inf\r\n", ",-inf\r\n"),
            (both(|it| it.verbatim(*b"txt", b"hi")), "$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n"),
        ] {
            assert_eq!(written, [resp2, resp3]);
        }
    }

    #[test]
    fn errors_and_statuses_stay_on_one_line() {
        let [resp2, _] = both(|it| {
            it.error("ERR a\r\n+OK\r\n");
            it.simple("b\nc\r");
        });
        assert_eq!(resp2, "-ERR a  +OK  \r\n+b c \r\n");
    }

    #[test]
    fn doubles_are_written_as_redis_writes_them() {
        for (value, text) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (3.0, "3"),
            (-1.25, "-1.25"),
            (0.1, "0.1"),
            (100.0, "100"),
            (12345678.0, "12345678"),
            (1e7, "10000000"),
            (1e8, "100000000"),
            (-(2_f64.powi(60)), "-1152921504606846976"),
            (1.5e8, "150000000"),
            (1e21, "1e+21"),
            (1.5e300, "1.5e+300"),
            (0.001, "0.001"),
            (0.000001, "0.000001"),
            (1e-7, "1e-7"),
            (1.25e-7, "1.25e-7"),
            (0.0012345678901234, "0.0012345678901234"),
            (0.00012345678901234, "1.2345678901234e-4"),
            (std::f64::consts::PI, "3.141592653589793"),
            (f64::MAX, "1.7976931348623157e+308"),
            (5e-324, "5e-324"),
            (f64::INFINITY, "inf"),
            (f64::NAN, "nan"),
        ] {
            let mut out = Vec::new();
            write_double(&mut out, value);
            assert_eq!(String::from_utf8(out).unwrap(), text);
        }
    }

    proptest! {
        #[test]
        fn every_double_reads_back_as_itself(bits: u64) {
            let value = f64::from_bits(bits);
            prop_assume!(!value.is_nan());
            let mut out = Vec::new();
            write_double(&mut out, value);
            let read: f64 = String::from_utf8(out).unwrap().parse().unwrap();
            prop_assert_eq!(read.to_bits(), bits);
        }
    }
}
