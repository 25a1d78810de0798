//! Strict parsing and fast formatting of the numbers in RESP headers.

/// Parses a decimal number as Redis does: an optional minus sign and digits, with no plus sign,
/// whitespace or leading zeros. `-0` is invalid.
pub(crate) fn parse_integer(text: &[u8]) -> Option<i64> {
    let (digits, is_negative) = match text {
        [b'-', digits @ ..] => (digits, true),
        digits => (digits, false),
    };
    match digits {
        [b'0'] if !is_negative => return Some(0),
        [b'1'..=b'9', ..] => {}
        _ => return None,
    }
    // Accumulate as a negative number, so that `i64::MIN` fits.
    let mut value = 0i64;
    for &digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        value = value.checked_mul(10)?.checked_sub(i64::from(digit - b'0'))?;
    }
    if is_negative { Some(value) } else { value.checked_neg() }
}

/// Returns the header length and the bulk length if `rest` starts with a complete bulk header of
/// one to four digits.
#[inline(always)]
pub(super) fn parse_short_bulk_header(rest: &[u8]) -> Option<(usize, usize)> {
    let digit = |byte: u8| usize::from(byte - b'0');
    match *rest {
        [b'$', a @ b'0'..=b'9', b'\r', b'\n', ..] => Some((4, digit(a))),
        [b'$', a @ b'1'..=b'9', b @ b'0'..=b'9', b'\r', b'\n', ..] => {
            Some((5, digit(a) * 10 + digit(b)))
        }
        [b'$', a @ b'1'..=b'9', b @ b'0'..=b'9', c @ b'0'..=b'9', b'\r', b'\n', ..] => {
            Some((6, digit(a) * 100 + digit(b) * 10 + digit(c)))
        }
        [
            b'$',
            a @ b'1'..=b'9',
            b @ b'0'..=b'9',
            c @ b'0'..=b'9',
            d @ b'0'..=b'9',
            b'\r',
            b'\n',
            ..,
        ] => Some((7, digit(a) * 1_000 + digit(b) * 100 + digit(c) * 10 + digit(d))),
        _ => None,
    }
}

/// Splits `input` into a complete bulk string of less than 10,000 bytes and the rest.
#[inline(always)]
pub(crate) fn split_short_bulk(input: &[u8]) -> Option<(&[u8], &[u8])> {
    let (header_len, len) = parse_short_bulk_header(input)?;
    let (bulk, rest) = input[header_len..].split_at_checked(len)?;
    Some((bulk, rest.strip_prefix(b"\r\n")?))
}

/// Returns the second argument of the request that `input` appears to start with, if the request
/// has a few short arguments. This is only a guess for prefetching: the second argument is the key
/// of most commands.
#[inline]
pub fn peek_key(input: &[u8]) -> Option<&[u8]> {
    let [b'*', b'2'..=b'9', b'\r', b'\n', name @ ..] = input else { return None };
    let (_, key) = split_short_bulk(name)?;
    let (header_len, len) = parse_short_bulk_header(key)?;
    key.get(header_len..header_len + len)
}

/// Appends `kind`, `number` and CRLF.
#[inline(always)]
pub(crate) fn write_header(out: &mut Vec<u8>, kind: u8, number: usize) {
    if number < 10 {
        out.extend_from_slice(&[kind, b'0' + number as u8, b'\r', b'\n']);
    } else if number < 100 {
        let (tens, ones) = (number as u8 / 10, number as u8 % 10);
        out.extend_from_slice(&[kind, b'0' + tens, b'0' + ones, b'\r', b'\n']);
    } else {
        write_long_header(out, kind, number);
    }
}

fn write_long_header(out: &mut Vec<u8>, kind: u8, number: usize) {
    out.push(kind);
    out.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
    out.extend_from_slice(b"\r\n");
}

/// Appends a bulk string.
#[inline(always)]
pub(crate) fn write_bulk(out: &mut Vec<u8>, bytes: &[u8]) {
    // 24 bytes cover the header and the final CRLF.
    out.reserve(bytes.len() + 24);
    write_header(out, b'$', bytes.len());
    out.extend_from_slice(bytes);
    out.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn integers_are_as_strict_as_in_redis() {
        for (text, value) in [
            ("0", Some(0)),
            ("7", Some(7)),
            ("-1", Some(-1)),
            ("9223372036854775807", Some(i64::MAX)),
            ("-9223372036854775808", Some(i64::MIN)),
            ("9223372036854775808", None),
            ("-9223372036854775809", None),
            ("99999999999999999999", None),
            ("", None),
            ("-", None),
            ("-0", None),
            ("+1", None),
            ("00", None),
            ("01", None),
            (" 1", None),
            ("1 ", None),
            ("1a", None),
            ("12", Some(12)),
            ("1e3", None),
            ("0x1", None),
        ] {
            assert_eq!(parse_integer(text.as_bytes()), value, "{text:?}");
        }
    }

    #[test]
    fn unusual_bulk_headers_take_the_slow_path() {
        for (text, expected) in [
            ("$0\r\n", Some((4, 0))),
            ("$42\r\nrest", Some((5, 42))),
            ("$999\r\n", Some((6, 999))),
            ("$10000\r\n", None),
            ("$00\r\n", None),
            ("$012\r\n", None),
            ("$-1\r\n", None),
            ("$1\r", None),
            ("", None),
        ] {
            assert_eq!(parse_short_bulk_header(text.as_bytes()), expected, "{text:?}");
        }
    }

    #[test]
    fn key_is_peeked_only_when_complete() {
        let request = b"*3\r\n$3\r\nSET\r\n$4\r\nname\r\n$1\r\nv\r\n";
        for len in 0..=request.len() {
            assert_eq!(peek_key(&request[..len]), (len >= 21).then_some(&b"name"[..]), "{len}");
        }
        assert_eq!(peek_key(b"*1\r\n$4\r\nPING\r\n$1\r\nk\r\n"), None);
    }

    proptest! {
        #[test]
        fn every_integer_is_read_back(value: i64) {
            prop_assert_eq!(parse_integer(value.to_string().as_bytes()), Some(value));
        }

        #[test]
        fn header_is_kind_number_and_line_end(number in 0usize..2000) {
            let mut out = Vec::new();
            write_header(&mut out, b'*', number);
            prop_assert_eq!(out, format!("*{number}\r\n").into_bytes());
        }
    }
}
