//! `DUMP` and `RESTORE`: values in the Redis serialization format, for copying keys between
//! servers.

use gridkv_cluster::{ValueType, WallTime};

use super::failure::{Failure, Result};
use super::strings::TimeUnit;
use super::{KeyCall, integer, is_keyword};
use crate::rdb;

/// `DUMP key`
pub(super) fn dump(call: &mut KeyCall<'_, '_>) -> Result {
    let now = call.shard.now();
    match call.shard.read_any(call.key)? {
        Some(record) => call.reply.bulk(&rdb::dump(record.value_type, record.value, now)),
        None => call.reply.null(),
    }
    Ok(())
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]`
pub(super) fn restore(call: &mut KeyCall<'_, '_>) -> Result {
    let (mut replaces, mut is_absolute) = (false, false);
    let mut rest = call.args[4..].iter();
    while let Some(arg) = rest.next() {
        if is_keyword(arg, "REPLACE") {
            replaces = true;
        } else if is_keyword(arg, "ABSTTL") {
            is_absolute = true;
        } else if is_keyword(arg, "IDLETIME") || is_keyword(arg, "FREQ") {
            // Access statistics from the source server are ignored.
            integer(rest.next().ok_or(Failure::Syntax)?)?;
        } else {
            return Err(Failure::Syntax);
        }
    }
    if !replaces && call.shard.touch(call.key)? {
        return Err(Failure::text("BUSYKEY Target key name already exists."));
    }
    let expires_at = parse_expiry(call.args[2], is_absolute, call.shard.now())?;
    let bytes_max = call.shard.value_bytes_max();
    let (value_type, value) = rdb::restore(call.args[3], bytes_max)
        .map_err(|error| Failure::text(format!("ERR {error}")))?;
    match value_type {
        ValueType::String => call.shard.write_or_remove(call.key, &value, expires_at)?,
        _ => call.shard.write_as(call.key, value_type, &value, expires_at)?,
    };
    call.reply.ok();
    Ok(())
}

/// Returns the expiry of a restored key. A TTL of 0 means no expiry.
fn parse_expiry(amount: &[u8], is_absolute: bool, now: WallTime) -> Result<Option<WallTime>> {
    let unit = if is_absolute { TimeUnit::UnixMillis } else { TimeUnit::Millis };
    let overflow = || Failure::InvalidExpire("restore".to_owned());
    match integer(amount)? {
        ..0 => Err(Failure::text("ERR Invalid TTL value, must be >= 0")),
        0 => Ok(None),
        amount => unit.to_wall_time(amount, now).map(Some).ok_or_else(overflow),
    }
}
