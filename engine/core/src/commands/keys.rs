//! Single-key commands that apply to any value type: expiry, TYPE, OBJECT and MEMORY USAGE.

use gridkv_cluster::hash::{Field, Fields};
use gridkv_cluster::{ValueType, WallTime};

use super::failure::Failure;
use super::strings::{Unit, millis};
use super::{KeyCall, integer, is_word};
use crate::shard::Key;

type Result<T = ()> = std::result::Result<T, Failure>;

/// `TYPE key`
pub(super) fn kind(call: &mut KeyCall<'_, '_>) -> Result {
    call.reply
        .simple(call.shard.inspect(call.key)?.map_or("none", |record| record.value_type.name()));
    Ok(())
}

/// `EXPIRE key seconds [NX | XX | GT | LT]`
pub(super) fn expire(call: &mut KeyCall<'_, '_>) -> Result {
    set_expiry(call, Unit::Seconds, "expire")
}

/// `PEXPIRE key milliseconds [NX | XX | GT | LT]`
pub(super) fn expire_millis(call: &mut KeyCall<'_, '_>) -> Result {
    set_expiry(call, Unit::Millis, "pexpire")
}

/// `EXPIREAT key unix-time-seconds [NX | XX | GT | LT]`
pub(super) fn expire_at(call: &mut KeyCall<'_, '_>) -> Result {
    set_expiry(call, Unit::SecondsAt, "expireat")
}

/// `PEXPIREAT key unix-time-milliseconds [NX | XX | GT | LT]`
pub(super) fn expire_at_millis(call: &mut KeyCall<'_, '_>) -> Result {
    set_expiry(call, Unit::MillisAt, "pexpireat")
}

/// The conditions for a new expiry.
#[derive(Default)]
pub(super) struct OnlyIf {
    nx: bool,
    xx: bool,
    gt: bool,
    lt: bool,
}

impl OnlyIf {
    /// Returns true if the conditions hold. No expiry compares as later than any time.
    pub(super) fn holds(&self, current: Option<WallTime>, new: WallTime) -> bool {
        !(self.nx && current.is_some()
            || self.xx && current.is_none()
            || self.gt && current.is_none_or(|current| new <= current)
            || self.lt && current.is_some_and(|current| new >= current))
    }
}

pub(super) fn parse_only_if(args: &[&[u8]]) -> Result<OnlyIf> {
    let mut only_if = OnlyIf::default();
    for arg in args {
        let flag = match arg {
            _ if is_word(arg, "NX") => &mut only_if.nx,
            _ if is_word(arg, "XX") => &mut only_if.xx,
            _ if is_word(arg, "GT") => &mut only_if.gt,
            _ if is_word(arg, "LT") => &mut only_if.lt,
            _ => {
                return Err(Failure::text(format!("ERR Unsupported option {}", super::text(arg))));
            }
        };
        *flag = true;
    }
    if only_if.nx && (only_if.xx || only_if.gt || only_if.lt) {
        let text = "ERR NX and XX, GT or LT options at the same time are not compatible";
        return Err(Failure::text(text));
    }
    if only_if.gt && only_if.lt {
        let text = "ERR GT and LT options at the same time are not compatible";
        return Err(Failure::text(text));
    }
    Ok(only_if)
}

fn set_expiry(call: &mut KeyCall<'_, '_>, unit: Unit, name: &str) -> Result {
    let amount = integer(call.arguments[2])?;
    let only_if = parse_only_if(&call.arguments[3..])?;
    let Some(instant) = unit.instant(amount, call.shard.now()) else {
        return Err(Failure::InvalidExpire(name.to_owned()));
    };
    let Some(record) = call.shard.inspect(call.key)? else {
        if instant <= call.shard.now() && call.arguments.len() == 3 {
            call.shard.record_nothing_deleted();
        }
        call.reply.integer(0);
        return Ok(());
    };
    let holds = only_if.holds(record.expires_at, instant);
    if holds {
        call.shard.set_expiry(call.key, Some(instant))?;
    }
    call.reply.integer(i64::from(holds));
    Ok(())
}

/// `PERSIST key`
pub(super) fn persist(call: &mut KeyCall<'_, '_>) -> Result {
    let expires = call.shard.inspect(call.key)?.is_some_and(|record| record.expires_at.is_some());
    if expires {
        call.shard.set_expiry(call.key, None)?;
    }
    call.reply.integer(i64::from(expires));
    Ok(())
}

/// Replies with `of(expiry, now)`, with -2 if the key is absent, or with -1 if it has no expiry.
fn reply_expiry(call: &mut KeyCall<'_, '_>, of: impl FnOnce(i64, i64) -> i64) -> Result {
    let now = i64::try_from(call.shard.now().as_millis()).unwrap_or(i64::MAX);
    let reply = match call.shard.inspect(call.key)? {
        None => -2,
        Some(record) => match record.expires_at {
            None => -1,
            // The key was live at the lookup, but time may have passed since.
            Some(at) => of(i64::try_from(at.as_millis()).unwrap_or(i64::MAX).max(now), now),
        },
    };
    call.reply.integer(reply);
    Ok(())
}

/// `TTL key`: seconds, rounded as Redis does.
pub(super) fn time_to_live(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiry(call, |at, now| (at - now + 500) / 1_000)
}

/// `PTTL key`
pub(super) fn time_to_live_millis(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiry(call, |at, now| at - now)
}

/// `EXPIRETIME key`
pub(super) fn expire_time(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiry(call, |at, _| (at + 500) / 1_000)
}

/// `PEXPIRETIME key`
pub(super) fn expire_time_millis(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiry(call, |at, _| at)
}

/// `OBJECT ENCODING key`: the encoding that Redis would use for this value.
pub(super) fn object_encoding(call: &mut KeyCall<'_, '_>) -> Result {
    match call.shard.inspect(call.key)? {
        None => call.reply.null(),
        Some(record) if record.value_type == ValueType::Hash => {
            let fields = Fields::of(record.value);
            let is_short = |field: Field<'_>| field.name.len().max(field.value.len()) <= 64;
            let is_packed = fields.stored_count() <= 512
                && !fields.has_expiries()
                && fields.stored().all(is_short);
            call.reply.bulk(if is_packed { b"listpack" } else { b"hashtable" });
        }
        Some(record) if crate::shard::parse_integer(record.value).is_some() => {
            call.reply.bulk(b"int");
        }
        Some(record) if record.value.len() <= 44 => call.reply.bulk(b"embstr"),
        Some(_) => call.reply.bulk(b"raw"),
    }
    Ok(())
}

/// `OBJECT REFCOUNT key`
pub(super) fn object_refcount(call: &mut KeyCall<'_, '_>) -> Result {
    if call.shard.has(call.key)? {
        call.reply.integer(1);
    } else {
        call.reply.null();
    }
    Ok(())
}

/// `OBJECT IDLETIME key`: seconds since the last access.
pub(super) fn object_idle_time(call: &mut KeyCall<'_, '_>) -> Result {
    call.shard.has(call.key)?;
    match call.shard.idle_time(call.key) {
        None => call.reply.null(),
        Some(idle) => call.reply.integer(millis(idle) / 1_000),
    }
    Ok(())
}

/// `OBJECT FREQ key`: the access frequency score, from 0 to 15.
pub(super) fn object_frequency(call: &mut KeyCall<'_, '_>) -> Result {
    if !call.shard.has(call.key)? {
        call.reply.null();
        return Ok(());
    }
    let Some(frequency) = call.shard.frequency(call.key) else {
        return Err(Failure::text(
            "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please \
             note that when switching between policies at runtime LRU and LFU data will take some \
             time to adjust.",
        ));
    };
    call.reply.integer(i64::from(frequency));
    Ok(())
}

/// `MEMORY USAGE key [SAMPLES n]`: bytes of the record, including its slot in the index.
pub(super) fn memory_usage(call: &mut KeyCall<'_, '_>) -> Result {
    match call.arguments[3..] {
        [] => {}
        [arg, count] if is_word(arg, "SAMPLES") => {
            if integer(count)? < 0 {
                return Err(Failure::Syntax);
            }
        }
        _ => return Err(Failure::Syntax),
    }
    let key: Key<'_> = call.key;
    call.shard.has(key)?;
    match call.shard.record_bytes(key) {
        None => call.reply.null(),
        Some(bytes) => call.reply.integer(i64::try_from(bytes).unwrap_or(i64::MAX)),
    }
    Ok(())
}
