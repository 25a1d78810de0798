//! `DUMP` and `RESTORE`: values in the Redis serialization format, for copying keys between
//! servers.

use gridkv_cluster::WallTime;

use super::rdb;
use super::strings::TimeUnit;
use crate::exec::{KeyCall, integer, is_keyword};
use crate::resp::failure::{Failure, Result};
use crate::types::btree::open::update_collection;
use crate::types::btree::pager::PageSource;

/// The approximate time in nanoseconds.
const DECODING_WORK_PER_BYTE: usize = 16;

/// `DUMP key`
pub(super) fn dump(call: &mut KeyCall<'_, '_>) -> Result {
    let now = call.view.now();
    match rdb::read_value(call.view, call.key)? {
        Some((value, _)) => call.reply.bulk(&rdb::dump(&value, now)),
        None => call.reply.null(),
    }
    Ok(())
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency] [APPEND offset]`
///
/// `APPEND` lets `gridkv import` send a large collection in parts. It adds the payload to a
/// collection of exactly `offset` elements. Repeating the last part has no effect.
pub(super) fn restore(call: &mut KeyCall<'_, '_>) -> Result {
    let (mut replaces, mut is_absolute, mut offset) = (false, false, None);
    let mut rest = call.args[4..].iter();
    while let Some(arg) = rest.next() {
        if is_keyword(arg, "REPLACE") {
            replaces = true;
        } else if is_keyword(arg, "ABSTTL") {
            is_absolute = true;
        } else if is_keyword(arg, "APPEND") {
            offset = Some(integer(rest.next().ok_or(Failure::Syntax)?)?);
        } else if is_keyword(arg, "IDLETIME") || is_keyword(arg, "FREQ") {
            // Access statistics from the source server are ignored.
            integer(rest.next().ok_or(Failure::Syntax)?)?;
        } else {
            return Err(Failure::Syntax);
        }
    }
    if !replaces && call.view.touch(call.key)? {
        return Err(Failure::text("BUSYKEY Target key name already exists."));
    }
    let expires_at = parse_expiry(call.args[2], is_absolute, call.view.now())?;
    let (bytes_max, budget) = (call.view.value_bytes_max(), call.view.request_bytes_max());
    let charge = |bytes| call.view.charge(DECODING_WORK_PER_BYTE * bytes);
    let value = rdb::restore_metered(call.args[3], bytes_max, budget, charge)?
        .map_err(|error| Failure::text(format!("ERR {error}")))?;
    match (offset, value) {
        (None, value) => rdb::store_value(call.view, call.key, &value, expires_at)?,
        (Some(offset), rdb::Value::Collection(part)) => {
            update_collection(call.view, call.key, part.kind(), |collection| {
                match collection.len(0).cast_signed().checked_sub(offset) {
                    Some(0) => part.add_to(collection, expires_at),
                    Some(added) if added == part.count() as i64 => Ok(()),
                    _ => {
                        Err(Failure::text("ERR the collection has changed since its previous part"))
                    }
                }
            })?;
        }
        _ => return Err(Failure::Syntax),
    }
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
