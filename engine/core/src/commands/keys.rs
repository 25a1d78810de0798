//! Single-key commands that apply to any value type: expiry, TYPE, OBJECT and MEMORY USAGE.

use gridkv_cluster::model::archive::Packed as _;
use gridkv_cluster::{ValueType, Version, WallTime};

use super::strings::TimeUnit;
use crate::exec::{KeyCall, integer, is_keyword, text};
use crate::resp::failure::{Failure, Result};
use crate::root::{Paging, type_name};
use crate::shard::parse_integer;
use crate::types::hash::{Field, Fields};
use crate::types::set_expiry;

/// The replies of `TTL` and related commands for an absent key or field, and for a persistent one.
pub(super) const TTL_ABSENT: i64 = -2;
pub(super) const TTL_NO_EXPIRY: i64 = -1;

/// The thresholds that determine the reply of `OBJECT ENCODING`.
const LISTPACK_FIELD_COUNT_MAX: usize = 512;
const LISTPACK_BYTES_MAX: usize = 64;
const EMBSTR_BYTES_MAX: usize = 44;
/// The typical memory of a record apart from its key and value, in bytes.
const RECORD_OVERHEAD_BYTES: u64 = 40;

/// `TYPE key`
pub(super) fn value_type(call: &mut KeyCall<'_, '_>) -> Result {
    let record = call.view.peek(call.key)?;
    call.reply.simple(record.map_or("none", |it| type_name(it.value_type, it.value)));
    Ok(())
}

/// `GRIDKV EVICT key version`, which a replica sends to the leader of the slot.
pub(super) fn evict(call: &mut KeyCall<'_, '_>) -> Result {
    let version = Version::unpack(&mut { call.args[3] }).ok_or(Failure::Syntax)?;
    call.reply.integer(call.view.evict(call.key, version)?.into());
    Ok(())
}

/// `EXPIRE key seconds [NX | XX | GT | LT]`
pub(super) fn expire(call: &mut KeyCall<'_, '_>) -> Result {
    expire_in(call, TimeUnit::Seconds, "expire")
}

/// `PEXPIRE key milliseconds [NX | XX | GT | LT]`
pub(super) fn expire_millis(call: &mut KeyCall<'_, '_>) -> Result {
    expire_in(call, TimeUnit::Millis, "pexpire")
}

/// `EXPIREAT key unix-time-seconds [NX | XX | GT | LT]`
pub(super) fn expire_at(call: &mut KeyCall<'_, '_>) -> Result {
    expire_in(call, TimeUnit::UnixSeconds, "expireat")
}

/// `PEXPIREAT key unix-time-milliseconds [NX | XX | GT | LT]`
pub(super) fn expire_at_millis(call: &mut KeyCall<'_, '_>) -> Result {
    expire_in(call, TimeUnit::UnixMillis, "pexpireat")
}

/// The conditions for a new expiry.
#[derive(Default)]
pub(super) struct ExpiryCondition {
    if_persistent: bool,
    if_expiring: bool,
    if_later: bool,
    if_earlier: bool,
}

impl ExpiryCondition {
    /// Returns true if the conditions hold. No expiry compares as later than any time.
    pub(super) fn holds(&self, current: Option<WallTime>, new: WallTime) -> bool {
        let Some(current) = current else { return !self.if_expiring && !self.if_later };
        !self.if_persistent
            && (!self.if_later || new > current)
            && (!self.if_earlier || new < current)
    }
}

pub(super) fn parse_expiry_condition(args: &[&[u8]]) -> Result<ExpiryCondition> {
    let mut condition = ExpiryCondition::default();
    for arg in args {
        let flag = match arg {
            _ if is_keyword(arg, "NX") => &mut condition.if_persistent,
            _ if is_keyword(arg, "XX") => &mut condition.if_expiring,
            _ if is_keyword(arg, "GT") => &mut condition.if_later,
            _ if is_keyword(arg, "LT") => &mut condition.if_earlier,
            _ => return Err(Failure::text(format!("ERR Unsupported option {}", text(arg)))),
        };
        *flag = true;
    }
    if condition.if_persistent
        && (condition.if_expiring || condition.if_later || condition.if_earlier)
    {
        let text = "ERR NX and XX, GT or LT options at the same time are not compatible";
        return Err(Failure::text(text));
    }
    if condition.if_later && condition.if_earlier {
        let text = "ERR GT and LT options at the same time are not compatible";
        return Err(Failure::text(text));
    }
    Ok(condition)
}

fn expire_in(call: &mut KeyCall<'_, '_>, unit: TimeUnit, name: &str) -> Result {
    let amount = integer(call.args[2])?;
    let condition = parse_expiry_condition(&call.args[3..])?;
    let overflow = || Failure::InvalidExpire(name.to_owned());
    let expires_at = unit.to_wall_time(amount, call.view.now()).ok_or_else(overflow)?;
    let Some(record) = call.view.peek(call.key)? else {
        // An unconditional expiry in the past is a deletion.
        if expires_at <= call.view.now() && call.args.len() == 3 {
            call.view.remove(call.key)?;
        }
        call.reply.integer(0);
        return Ok(());
    };
    let holds = condition.holds(record.expires_at, expires_at);
    if holds {
        set_expiry(call.view, call.key, Some(expires_at))?;
    } else {
        call.view.touch(call.key)?;
    }
    call.reply.integer(i64::from(holds));
    Ok(())
}

/// `PERSIST key`
pub(super) fn persist(call: &mut KeyCall<'_, '_>) -> Result {
    let has_expiry = call.view.peek(call.key)?.is_some_and(|record| record.expires_at.is_some());
    if has_expiry {
        set_expiry(call.view, call.key, None)?;
    } else {
        call.view.touch(call.key)?;
    }
    call.reply.integer(i64::from(has_expiry));
    Ok(())
}

/// Replies with `convert(expires_at, now)`, whose arguments are Unix times in milliseconds.
fn reply_expiry(call: &mut KeyCall<'_, '_>, convert: impl FnOnce(u64, u64) -> u64) -> Result {
    let now = call.view.now().as_millis();
    // The key was live at the lookup, but time may have passed since.
    let convert = |at: WallTime| convert(at.as_millis().max(now), now).cast_signed();
    let record = call.view.peek(call.key)?;
    let time = record.map_or(TTL_ABSENT, |it| it.expires_at.map_or(TTL_NO_EXPIRY, convert));
    call.reply.integer(time);
    Ok(())
}

/// Converts milliseconds to the nearest second, as Redis does.
pub(super) const fn round_to_seconds(millis: u64) -> u64 {
    (millis + 500) / 1_000
}

/// `TTL key`
pub(super) fn ttl(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiry(call, |at, now| round_to_seconds(at - now))
}

/// `PTTL key`
pub(super) fn ttl_millis(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiry(call, |at, now| at - now)
}

/// `EXPIRETIME key`
pub(super) fn expire_time(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiry(call, |at, _| round_to_seconds(at))
}

/// `PEXPIRETIME key`
pub(super) fn expire_time_millis(call: &mut KeyCall<'_, '_>) -> Result {
    reply_expiry(call, |at, _| at)
}

/// `OBJECT ENCODING key`: the encoding that Redis would use for this value.
pub(super) fn object_encoding(call: &mut KeyCall<'_, '_>) -> Result {
    match call.view.peek(call.key)? {
        None => call.reply.null(),
        Some(record) if record.value_type == ValueType::Hash => {
            let fields = Fields::new(record.value);
            let is_short = |it: Field<'_>| it.name.len().max(it.value.len()) <= LISTPACK_BYTES_MAX;
            let is_packed = fields.stored_count() <= LISTPACK_FIELD_COUNT_MAX
                && !fields.has_expiries()
                && fields.stored().all(is_short);
            call.reply.bulk(if is_packed { b"listpack" } else { b"hashtable" });
        }
        Some(record) if record.value_type == ValueType::Collection => {
            call.reply.bulk(match type_name(record.value_type, record.value) {
                "stream" => b"stream",
                "string" => b"raw",
                _ if !gridkv_cluster::model::token::hidden::has_pages(
                    record.value_type,
                    record.value,
                ) =>
                {
                    b"listpack"
                }
                "list" => b"quicklist",
                "zset" => b"skiplist",
                _ => b"hashtable",
            });
        }
        Some(record) if parse_integer(record.value).is_some() => call.reply.bulk(b"int"),
        Some(record) if record.value.len() <= EMBSTR_BYTES_MAX => call.reply.bulk(b"embstr"),
        Some(_) => call.reply.bulk(b"raw"),
    }
    Ok(())
}

/// `OBJECT REFCOUNT key`
pub(super) fn object_refcount(call: &mut KeyCall<'_, '_>) -> Result {
    call.reply.integer_or_null(call.view.contains(call.key)?.then_some(1));
    Ok(())
}

/// `OBJECT IDLETIME key`: seconds since the last access.
pub(super) fn object_idle_time(call: &mut KeyCall<'_, '_>) -> Result {
    if call.view.contains(call.key)? {
        // The local store lacks a key that is being written, or that has no replica here.
        let idle_time = call.view.idle_time(call.key)?.unwrap_or_default();
        call.reply.integer(idle_time.as_secs().cast_signed());
    } else {
        call.reply.null();
    }
    Ok(())
}

/// `OBJECT FREQ key`: the access frequency score, from 0 to 15.
pub(super) fn object_frequency(call: &mut KeyCall<'_, '_>) -> Result {
    if !call.view.contains(call.key)? {
        call.reply.null();
        return Ok(());
    }
    let Some(frequency) = call.view.frequency(call.key)? else {
        return Err(Failure::text(
            "ERR An LFU maxmemory policy is not selected, access frequency not tracked. Please \
             note that when switching between policies at runtime LRU and LFU data will take some \
             time to adjust.",
        ));
    };
    call.reply.integer(i64::from(frequency));
    Ok(())
}

/// `MEMORY USAGE key [SAMPLES n]`: bytes of the record, including its slot in the index, and
/// of the contents of its pages.
pub(super) fn memory_usage(call: &mut KeyCall<'_, '_>) -> Result {
    match call.args[3..] {
        [] => {}
        [arg, count] if is_keyword(arg, "SAMPLES") && integer(count)? >= 0 => {}
        _ => return Err(Failure::Syntax),
    }
    let Some(record) = call.view.peek(call.key)? else {
        call.reply.null();
        return Ok(());
    };
    let page_bytes = Paging::of(record).map_or(0, |it| it.bytes);
    // The local store lacks a key that is being written, or that has no replica here.
    let estimate = (call.key.bytes.len() + record.value.len()) as u64 + RECORD_OVERHEAD_BYTES;
    let bytes = call.view.inspect(call.key, crate::shard::Shard::record_bytes)?.unwrap_or(estimate);
    call.reply.integer(bytes.saturating_add(page_bytes).cast_signed());
    Ok(())
}
