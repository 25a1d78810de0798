//! Coverage-guided fuzzing of the admin port's request parser. See `tests/fuzz.sh`.

use super::read_request;

#[test]
fn fuzz_admin_requests_are_parsed_or_refused() {
    bolero::check!().with_iterations(20_000).for_each(|mut bytes: &[u8]| {
        let _ = read_request(&mut bytes);
    });
}
