//! Compares long strings, which are stored in pages, with a vector of bytes.

use fastrand::Rng;
use gridkv_core::resp::Value;

use crate::client::{Client, integer};

/// Some offsets are near the end of a page, or of the string.
fn offset(rng: &mut Rng, model: &[u8]) -> usize {
    match rng.u8(..4) {
        0 => 8_000 * rng.usize(1..40) - rng.usize(..3),
        1 => model.len().saturating_sub(rng.usize(..3)),
        _ => rng.usize(..model.len() + 20_000).min(1 << 20),
    }
}

fn put(model: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    model.resize(model.len().max(at + bytes.len()), 0);
    model[at..][..bytes.len()].copy_from_slice(bytes);
}

fn words(line: &str) -> Vec<Vec<u8>> {
    line.split(' ').map(|it| it.into()).collect()
}

/// Returns a random request on `key` and its reply, and applies it to the model.
fn next_request(rng: &mut Rng, key: &str, model: &mut Vec<u8>) -> (Vec<Vec<u8>>, Value) {
    let number = |it: usize| Value::Integer(i64::try_from(it).expect("a small number"));
    let (at, len) = (offset(rng, model), if rng.u8(..4) == 0 { 20_000 } else { 9 });
    let bytes: Vec<u8> = (0..rng.usize(1..len)).map(|_| rng.u8(..)).collect();
    let end = at + rng.usize(..5 * len);
    let range = model[at.min(model.len())..(end + 1).min(model.len())].to_vec();
    let byte = |at: usize| model.get(at).copied().unwrap_or(0);
    let (line, reply) = match rng.u8(..9) {
        0 => {
            put(model, at, &bytes);
            return (
                [words(&format!("SETRANGE {key} {at}")), vec![bytes]].concat(),
                number(model.len()),
            );
        }
        1 => {
            model.extend(&bytes);
            return ([words(&format!("APPEND {key}")), vec![bytes]].concat(), number(model.len()));
        }
        2 => {
            let old = byte(at);
            put(model, at, &[old ^ 1]);
            (format!("SETBIT {key} {} {}", 8 * at + 7, !old & 1), number((old & 1).into()))
        }
        3 => {
            let sum = u16::from_be_bytes([byte(at), byte(at + 1)]).wrapping_add(999);
            put(model, at, &sum.to_be_bytes());
            let reply = Value::Array(vec![number(sum.into())]);
            (format!("BITFIELD {key} INCRBY u16 {} 999", 8 * at), reply)
        }
        4 => (format!("GETBIT {key} {}", 8 * at), number((byte(at) >> 7).into())),
        5 => (format!("GETRANGE {key} {at} {end}"), Value::Bulk(range)),
        6 => {
            let count = range.iter().map(|it| it.count_ones() as usize).sum();
            (format!("BITCOUNT {key} {at} {end}"), number(count))
        }
        7 => {
            let first = range.iter().position(|it| *it != 0);
            let position = first.map(|it| 8 * (at + it) + range[it].leading_zeros() as usize);
            (format!("BITPOS {key} 1 {at} {end}"), position.map_or(Value::Integer(-1), number))
        }
        _ => (format!("STRLEN {key}"), number(model.len())),
    };
    (words(&line), reply)
}

/// Reads and changes the string under `key`, whose value is `model`, alone, in transactions and in scripts.
/// Scripts that fail must change nothing.
pub fn check_long_string(client: &mut Client, key: &str, model: &mut Vec<u8>, seed: u64) {
    const CALL: &str = "return redis.call(unpack(ARGV))";
    const FAIL: &str = "redis.call(unpack(ARGV)) error()";
    let rng = &mut Rng::with_seed(seed);
    let script = |source: &str, request: Vec<Vec<u8>>| {
        [vec!["EVAL".into(), source.into(), "1".into(), key.into()], request].concat()
    };
    for _ in 0..120 {
        match rng.u8(..6) {
            0 => {
                let (request, reply) = next_request(rng, key, model);
                assert!(client.call(&script(CALL, request)) == reply);
            }
            1 => {
                let request = next_request(rng, key, &mut model.clone()).0;
                assert!(matches!(client.call(&script(FAIL, request)), Value::Error(_)));
            }
            2 => {
                client.cmd_ok("MULTI");
                let (requests, replies): (Vec<_>, _) =
                    (0..6).map(|_| next_request(rng, key, model)).unzip();
                requests.iter().for_each(|it| _ = client.call(it));
                assert!(client.cmd("EXEC") == Value::Array(replies));
            }
            _ => {
                let (request, reply) = next_request(rng, key, model);
                assert!(client.call(&request) == reply, "{}", request[0].escape_ascii());
            }
        }
    }
    assert_string(client, key, model);
}

/// Checks the whole value of a string in pages.
pub fn assert_string(client: &mut Client, key: &str, model: &[u8]) {
    let value = Value::Bulk(model.to_vec());
    assert!(client.cmd(&format!("GET {key}")) == value);
    assert!(client.cmd(&format!("MGET {key}")) == Value::Array(vec![value]));
    assert_eq!(client.cmd_text(&format!("TYPE {key}")), "string");
    assert_eq!(integer::<usize>(&client.cmd(&format!("STRLEN {key}"))), model.len());
}
