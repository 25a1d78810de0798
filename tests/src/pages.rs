//! Builds and checks collections that are large enough to have pages.

use std::ops::Range;

use crate::client::{Client, integer, items, text};
use crate::wait_for;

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

/// Checks that small changes of all kinds of values are logged as deltas: alone, in `MULTI`, and in a script
/// that also reads `other_keys`. `delta_count` reads that metric from a node that stores the keys.
pub fn check_deltas(
    client: &mut Client,
    other_keys: &[String],
    mut delta_count: impl FnMut() -> u64,
) {
    fill(client, "HSET {d}small", 0..50, 100);
    fill(client, "HSET {d}expiring", 0..50, 100);
    client.cmd("HEXPIRE {d}expiring 9000 FIELDS 1 0");
    fill(client, "PFADD {d}sketch", 0..5_000, 1);
    fill(client, "RPUSH {d}list", 0..10, 100);
    fill(client, "ZADD {d}paged", 0..1_000, 100);
    client.call_ok(&["SET", "{d}short", &element(0, 20_000)]);
    client.call_ok(&["SET", "{d}long", &"v".repeat(100_000)]);
    // Each request has a new number, and an earlier expiry than the one before.
    let mut numbers = (0..4_000_000_000_u64).rev();
    for request in [
        "HSET {d}small # v",
        "HSET {d}expiring # v",
        "PFADD {d}sketch #",
        "RPUSH {d}list #",
        "SETRANGE {d}short 100 #",
        "EXPIREAT {d}small #",
        "EXPIREAT {d}list #",
        "EXPIREAT {d}long #",
        "ZADD {d}paged # m",
    ] {
        for route in ["alone", "MULTI", "script"] {
            // A replica may still be applying the previous request.
            let expected = delta_count() + 3;
            wait_for(&format!("{request} is logged as a delta: {route}"), || {
                let line = request.replace('#', &numbers.next().expect("a number").to_string());
                let words: Vec<_> = line.split(' ').collect();
                let script = "for _, key in ipairs(KEYS) do redis.call('EXISTS', key) end \
                              return redis.call(unpack(ARGV))";
                let key_count = (1 + other_keys.len()).to_string();
                let head = ["EVAL", script, &key_count, words[1]].into_iter();
                let head = head.chain(other_keys.iter().map(String::as_str));
                let reply = match route {
                    "alone" => client.call(&words),
                    "MULTI" => client.exec(&[&words]).expect("nothing is watched").remove(0),
                    _ => client.call(&head.chain(words.iter().copied()).collect::<Vec<_>>()),
                };
                integer::<u64>(&reply);
                delta_count() >= expected
            });
        }
    }
}
