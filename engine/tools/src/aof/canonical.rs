//! Rewrites a logged command into a form that the command table accepts and that does not read the
//! clock.
//!
//! A malformed command is left unchanged; executing it then reports the error.

use gridkv_cluster::WallTime;
use gridkv_core::exec::{integer, is_keyword, parse_number};
use gridkv_core::rdb::complete_checksum;

/// The name and the arguments of a command.
pub(super) type Args = Vec<Vec<u8>>;

/// Lowercases the name, moves options in front of `FIELDS`, and makes relative expiries absolute.
/// Current servers log absolute times only. As in Redis, a relative time counts from `now`, the
/// time of loading. Returns true if the result depends on that.
pub(super) fn canonicalize(args: &mut Args, now: WallTime) -> bool {
    let Some(name) = args.first_mut() else { return false };
    name.make_ascii_lowercase();
    match (&args[0].clone()[..], args.len()) {
        (b"hsetex", _) => move_fields_last(args, 2),
        (b"hgetex" | b"hexpire" | b"hpexpire" | b"hexpireat" | b"hpexpireat", _) => {
            move_fields_last(args, 1);
        }
        (name @ (b"setex" | b"psetex"), 4) => {
            args.swap(2, 3);
            args.insert(3, if name == b"setex" { b"EX" } else { b"PX" }.to_vec());
            args[0] = b"set".to_vec();
        }
        (b"xadd" | b"xtrim", _) => remove_trim_hints(args),
        (b"restore" | b"restore-asking", 4..) => {
            args[0] = b"restore".to_vec();
            complete_checksum(&mut args[3]);
        }
        _ => {}
    }
    make_expiry_absolute(args, now)
}

/// Removes `LIMIT`, which stays in the log when approximate trimming is logged as exact, and
/// `KEEPREF`, which names the default.
fn remove_trim_hints(args: &mut Args) {
    let mut at = 2;
    while let [option, value, ..] = args.get(at..).unwrap_or_default() {
        match &option.to_ascii_uppercase()[..] {
            b"LIMIT" => drop(args.drain(at..at + 2)),
            b"KEEPREF" => drop(args.remove(at)),
            b"NOMKSTREAM" | b"DELREF" | b"ACKED" => at += 1,
            b"MAXLEN" | b"MINID" => at += 2 + usize::from(value == b"="),
            _ => return,
        }
    }
}

/// Moves the `FIELDS` clause to the end. Redis accepts options after the field list and logs them
/// there, but Valkey and GridKV reject that order.
fn move_fields_last(args: &mut Args, args_per_field: usize) {
    let clause_len = |start: usize| {
        let count: usize = parse_number(args.get(start + 1)?)?;
        count.checked_mul(args_per_field)?.checked_add(2).filter(|len| *len <= args.len() - start)
    };
    if let Some(start) = fields_position(args)
        && let Some(len) = clause_len(start)
    {
        args[start..].rotate_left(len);
    }
}

fn fields_position(args: &Args) -> Option<usize> {
    (2..args.len()).find(|at| is_keyword(&args[*at], "FIELDS"))
}

/// Returns the Unix time in milliseconds that lies `amount` units after `now`.
fn to_absolute(amount: &[u8], unit_millis: i64, now: WallTime) -> Option<Vec<u8>> {
    let millis = integer(amount).ok()?.checked_mul(unit_millis)?;
    Some(millis.checked_add_unsigned(now.as_millis())?.to_string().into_bytes())
}

fn make_expiry_absolute(args: &mut Args, now: WallTime) -> bool {
    let is_absolute = |args: &Args| args.iter().skip(4).any(|arg| is_keyword(arg, "ABSTTL"));
    let (name, unit_millis) = match &args[0][..] {
        b"expire" => ("pexpireat", 1_000),
        b"pexpire" => ("pexpireat", 1),
        b"hexpire" => ("hpexpireat", 1_000),
        b"hpexpire" => ("hpexpireat", 1),
        b"restore" if args.len() >= 4 && args[2] != b"0" && !is_absolute(args) => {
            args.push(b"ABSTTL".to_vec());
            ("restore", 1)
        }
        _ => return make_options_absolute(args, now),
    };
    if let Some(time) = args.get(2).and_then(|amount| to_absolute(amount, unit_millis, now)) {
        args[0] = name.into();
        args[2] = time;
    }
    true
}

/// Replaces the options `EX` and `PX` with `PXAT`.
fn make_options_absolute(args: &mut Args, now: WallTime) -> bool {
    let mut is_relative = false;
    for at in option_positions(args) {
        let unit_millis = match &args[at] {
            option if is_keyword(option, "EX") => 1_000,
            option if is_keyword(option, "PX") => 1,
            _ => continue,
        };
        if let Some(time) = args.get(at + 1).and_then(|it| to_absolute(it, unit_millis, now)) {
            args[at] = b"PXAT".to_vec();
            args[at + 1] = time;
            is_relative = true;
        }
    }
    is_relative
}

/// Returns true if this `SET` option compares the current value with the next argument.
fn is_comparison(arg: &[u8]) -> bool {
    ["IFEQ", "IFNE", "IFDEQ", "IFDNE"].iter().any(|it| is_keyword(arg, it))
}

/// Returns the positions of the options of a command that can set an expiry, skipping operands that
/// may be any string.
pub(super) fn option_positions(args: &Args) -> Vec<usize> {
    let pair_count = || parse_number::<usize>(args.get(1)?);
    let (mut at, end) = match &args[0][..] {
        b"set" => (3, args.len()),
        b"getex" | b"increx" => (2, args.len()),
        b"msetex" => (pair_count().unwrap_or(0).saturating_add(1).saturating_mul(2), args.len()),
        b"hsetex" | b"hgetex" => (2, fields_position(args).unwrap_or(0)),
        _ => return Vec::new(),
    };
    let mut positions = Vec::new();
    while at < end {
        positions.push(at);
        at += if is_comparison(&args[at]) { 2 } else { 1 };
    }
    positions
}

/// Returns true if a command replaces the values of its keys but keeps their expiries.
pub(super) fn keeps_expiry(args: &Args) -> bool {
    args[0] != b"hsetex"
        && option_positions(args).iter().any(|at| is_keyword(&args[*at], "KEEPTTL"))
}

/// Removes the options of `SET` and `MSETEX` that depend on the current value.
pub(super) fn remove_conditions(args: &mut Args) {
    if !matches!(&args[0][..], b"set" | b"msetex") {
        return;
    }
    // The extra element is for the operand position of the last option.
    let mut is_removed = vec![false; args.len() + 1];
    for at in option_positions(args) {
        let has_operand = is_comparison(&args[at]);
        is_removed[at] =
            has_operand || ["NX", "XX", "GET"].iter().any(|it| is_keyword(&args[at], it));
        is_removed[at + 1] = has_operand;
    }
    let mut is_removed = is_removed.into_iter();
    args.retain(|_| is_removed.next() != Some(true));
}
