//! Builds and checks collections that are large enough to have pages.

use std::ops::Range;

use crate::client::{Client, integer, items, text};

/// Returns an element of `len` bytes that starts with its number.
pub fn element(number: usize, len: usize) -> String {
    format!("{number:.<len$}")
}

/// Adds elements with a request that starts with `head`. For `ZADD` and `HSET`, the number of an
/// element is its score or field.
pub fn fill(client: &mut Client, head: &str, numbers: Range<usize>, len: usize) {
    let has_pairs = head.starts_with(['Z', 'H']);
    for chunk in numbers.collect::<Vec<_>>().chunks(100) {
        let args =
            |it: &usize| has_pairs.then(|| it.to_string()).into_iter().chain([element(*it, len)]);
        let args: Vec<_> = chunk.iter().flat_map(args).collect();
        assert!(integer::<usize>(&client.cmd(&format!("{head} {}", args.join(" ")))) > 0);
    }
}

/// Asserts that `request` returns these elements in order.
#[track_caller]
pub fn assert_members(client: &mut Client, request: &str, numbers: Range<usize>, len: usize) {
    let expected = numbers.map(|it| element(it, len));
    assert!(items(&client.cmd(request)).iter().map(text).eq(expected), "{request}");
}
