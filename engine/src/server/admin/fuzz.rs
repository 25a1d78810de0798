//! Coverage-guided fuzzing of the admin port's request parser. See `tests/fuzz.sh`.

use gridkv_fuzz::Corpus;

use super::read_request;

#[test]
fn fuzz_admin_requests_are_parsed_or_refused() {
    gridkv_fuzz::run!(Corpus::None, 1_000, 300, |mut bytes: &[u8]| {
        let _ = read_request(&mut bytes);
    });
}
