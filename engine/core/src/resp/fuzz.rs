//! Coverage-guided fuzzing of both sides of the protocol. See `tests/fuzz.sh`.

use gridkv_fuzz::Corpus;

use super::parser::tests::parse_chunks;
use super::{Limits, ReplyScanner, parse_reply, scan_reply};

#[test]
fn fuzz_requests_are_independent_of_fragmentation() {
    gridkv_fuzz::run!(Corpus::Required, 4_000, 300, |bytes: &[u8]| {
        let Some((chunk_len, stream)) = bytes.split_first() else { return };
        let limits = Limits { inline_bytes_max: 64, ..Limits::new(2_000, 5_000) };
        let cuts: Vec<usize> = (0..stream.len()).step_by(usize::from(*chunk_len).max(1)).collect();
        assert_eq!(parse_chunks(stream, &cuts, &limits), parse_chunks(stream, &[], &limits));
    });
}

#[test]
fn fuzz_replies_are_independent_of_fragmentation() {
    gridkv_fuzz::run!(Corpus::Required, 4_000, 300, |bytes: &[u8]| {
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
