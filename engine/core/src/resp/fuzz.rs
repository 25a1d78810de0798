//! Coverage-guided fuzzing of both sides of the protocol. See `tests/fuzz.sh`.

use super::{Arguments, Limits, Parser, ReplyScanner, Step, parse_reply, scan_reply};

/// The parsed requests as owned arguments, and the terminating error, if any.
type Outcome = (Vec<Vec<Vec<u8>>>, Option<String>);

/// Parses bytes that arrive in pieces of `piece` bytes.
fn parse(stream: &[u8], piece: usize) -> Outcome {
    let limits = Limits { inline_bytes_max: 64, ..Limits::new(2_000, 5_000) };
    let (mut parser, mut arguments) = (Parser::new(), Arguments::new());
    let (mut requests, mut start, mut end) = (Vec::new(), 0, piece.min(stream.len()));
    loop {
        let input = &stream[start..end];
        match parser.parse(input, &limits, &mut arguments) {
            Ok(Step::Request { consumed }) => {
                requests.push(arguments.iter(input).map(<[u8]>::to_vec).collect());
                start += consumed;
            }
            Ok(Step::Empty { consumed }) => start += consumed,
            Ok(Step::Incomplete { .. }) if end == stream.len() => return (requests, None),
            Ok(Step::Incomplete { .. }) => end = (end + piece).min(stream.len()),
            Err(error) => return (requests, Some(error.to_string())),
        }
    }
}

#[test]
fn fuzz_requests_are_independent_of_fragmentation() {
    let rows = bolero::check!().with_iterations(4_000).with_max_len(300);
    rows.for_each(|bytes: &[u8]| {
        let Some((piece, stream)) = bytes.split_first() else { return };
        let whole = parse(stream, stream.len().max(1));
        assert_eq!(parse(stream, usize::from(*piece).max(1)), whole);
    });
}

#[test]
fn fuzz_replies_are_independent_of_fragmentation() {
    let rows = bolero::check!().with_iterations(4_000).with_max_len(300);
    rows.for_each(|bytes: &[u8]| {
        let whole = scan_reply(bytes);
        let mut scanner = ReplyScanner::new();
        let found = (0..=bytes.len()).map(|end| scanner.scan(&bytes[..end]));
        let first = found.into_iter().find(|it| !matches!(it, Ok(None))).unwrap_or(Ok(None));
        assert_eq!(first, whole);
        if let Ok(Some((_, len))) = parse_reply(bytes) {
            assert_eq!(whole.ok().flatten().map(|it| it.len), Some(len));
        }
    });
}
