//! Rewrites a logged command into a form that the command table accepts and that does not read the
//! clock.
//!
//! A malformed command is left unchanged; executing it then reports the error.

use gridkv_cluster::WallTime;

use crate::commands::{integer, is_word};

/// The name and the arguments of a command.
pub(super) type Words = Vec<Vec<u8>>;

/// Lowercases the name, moves options in front of `FIELDS`, and makes relative expiries absolute.
/// Current servers log absolute times only. As in Redis, a relative time counts from `now`, the
/// time of loading.
pub(super) fn canonicalize(words: &mut Words, now: WallTime) {
    let Some(name) = words.first_mut() else { return };
    name.make_ascii_lowercase();
    match (&words[0].clone()[..], words.len()) {
        (b"hsetex", _) => move_fields_last(words, 2),
        (b"hgetex" | b"hexpire" | b"hpexpire" | b"hexpireat" | b"hpexpireat", _) => {
            move_fields_last(words, 1);
        }
        (name @ (b"setex" | b"psetex"), 4) => {
            words.swap(2, 3);
            words.insert(3, if name == b"setex" { b"EX" } else { b"PX" }.to_vec());
            words[0] = b"set".to_vec();
        }
        (b"restore-asking", _) => words[0] = b"restore".to_vec(),
        _ => {}
    }
    make_expiry_absolute(words, now);
}

/// Moves the `FIELDS` clause to the end. Redis accepts options after the field list and logs them
/// there, but Valkey and GridKV reject that order.
fn move_fields_last(words: &mut Words, words_per_field: usize) {
    let len = |at: usize| {
        let count = usize::try_from(integer(words.get(at + 1)?).ok()?).ok()?;
        count.checked_mul(words_per_field)?.checked_add(2).filter(|len| *len <= words.len() - at)
    };
    if let Some(at) = fields_position(words)
        && let Some(len) = len(at)
    {
        words[at..].rotate_left(len);
    }
}

fn fields_position(words: &Words) -> Option<usize> {
    (2..words.len()).find(|at| is_word(&words[*at], "FIELDS"))
}

fn make_expiry_absolute(words: &mut Words, now: WallTime) {
    let absolute = |amount: &[u8], unit_millis: i64| {
        let millis = integer(amount).ok()?.checked_mul(unit_millis)?;
        Some(millis.checked_add_unsigned(now.as_millis())?.to_string().into_bytes())
    };
    let is_absolute = |words: &Words| words.iter().skip(4).any(|word| is_word(word, "ABSTTL"));
    let (name, unit_millis) = match &words[0][..] {
        b"expire" => ("pexpireat", 1_000),
        b"pexpire" => ("pexpireat", 1),
        b"hexpire" => ("hpexpireat", 1_000),
        b"hpexpire" => ("hpexpireat", 1),
        b"restore" if words.len() >= 4 && words[2] != b"0" && !is_absolute(words) => {
            words.push(b"ABSTTL".to_vec());
            ("restore", 1)
        }
        _ => {
            for at in option_positions(words) {
                let unit_millis = if is_word(&words[at], "EX") { 1_000 } else { 1 };
                if (is_word(&words[at], "EX") || is_word(&words[at], "PX"))
                    && let Some(time) = words.get(at + 1).and_then(|it| absolute(it, unit_millis))
                {
                    (words[at], words[at + 1]) = (b"PXAT".to_vec(), time);
                }
            }
            return;
        }
    };
    if let Some(time) = words.get(2).and_then(|amount| absolute(amount, unit_millis)) {
        (words[0], words[2]) = (name.into(), time);
    }
}

/// Returns true if this `SET` option compares the current value with the next argument.
fn is_comparison(word: &[u8]) -> bool {
    ["IFEQ", "IFNE", "IFDEQ", "IFDNE"].iter().any(|it| is_word(word, it))
}

/// Returns the positions of the options of a command that can set an expiry, skipping operands that
/// may be any string.
fn option_positions(words: &Words) -> Vec<usize> {
    let pair_count = || usize::try_from(integer(words.get(1)?).ok()?).ok();
    let (mut at, end) = match &words[0][..] {
        b"set" => (3, words.len()),
        b"getex" | b"increx" => (2, words.len()),
        b"msetex" => (pair_count().unwrap_or(0).saturating_add(1).saturating_mul(2), words.len()),
        b"hsetex" | b"hgetex" => (2, fields_position(words).unwrap_or(0)),
        _ => (0, 0),
    };
    let mut positions = Vec::new();
    while at < end {
        positions.push(at);
        at += 1 + usize::from(is_comparison(&words[at]));
    }
    positions
}

/// Returns true if a command replaces the values of its keys but keeps their expiries.
pub(super) fn keeps_expiry(words: &Words) -> bool {
    words[0] != b"hsetex"
        && option_positions(words).iter().any(|at| is_word(&words[*at], "KEEPTTL"))
}

/// Removes the options of `SET` and `MSETEX` that depend on the current value.
pub(super) fn remove_conditions(words: &mut Words) {
    if !matches!(&words[0][..], b"set" | b"msetex") {
        return;
    }
    let mut is_removed = vec![false; words.len() + 1];
    for at in option_positions(words) {
        let compares = is_comparison(&words[at]);
        is_removed[at] = compares || ["NX", "XX", "GET"].iter().any(|it| is_word(&words[at], it));
        is_removed[at + 1] = compares;
    }
    let mut is_removed = is_removed.into_iter();
    words.retain(|_| is_removed.next() != Some(true));
}
