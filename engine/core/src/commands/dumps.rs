//! `DUMP` and `RESTORE`: values in the Redis serialization format, for copying keys between
//! servers.

use gridkv_cluster::WallTime;

use super::strings::TimeUnit;
use crate::exec::{KeyCall, integer, is_keyword, parse_number};
use crate::rdb::{self, Index};
use crate::resp::failure::{Failure, Result};
use crate::types::btree::open::{Mode, with_collection};
use crate::types::btree::pager::PageSource;
use crate::types::hash::Fields;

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

/// `GRIDKV DUMP key rank bytes`: returns about `bytes` of a collection from the element at `rank` on,
/// for `gridkv export` and `gridkv verify`. The reply is null for an absent key, and otherwise the
/// payload, the version of the key, its expiry or -1, and the next rank or 0. The payload is null
/// if the part has only expired fields.
pub(super) fn dump_part(call: &mut KeyCall<'_, '_>) -> Result {
    let number = |arg| parse_number::<u64>(arg).ok_or(Failure::NotAnInteger);
    let (from, bytes) = (number(call.args[3])?, number(call.args[4])?);
    let bytes_max = (call.view.request_bytes_max() / 2).min(bytes.try_into().unwrap_or(usize::MAX));
    let now = call.view.now();
    let Some(part) = rdb::read_part(call.view, call.key, from, bytes_max)? else {
        call.reply.null();
        return Ok(());
    };
    let is_empty =
        matches!(&part.value, rdb::Value::Hash(it) if Fields::new(it).live_count(now) == 0);
    let payload = (!is_empty).then(|| rdb::dump(&part.value, now));
    call.reply.array(4);
    call.reply.bulk_or_null(payload.as_deref());
    call.reply.bulk(format!("{}.{}", part.version.timestamp.0, part.version.node.0).as_bytes());
    call.reply.integer(part.expires_at.map_or(-1, |at| at.as_millis().cast_signed()));
    call.reply.count(part.next.unwrap_or(0));
    Ok(())
}

/// `RESTORE key ttl payload [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]
/// [APPEND offset [MEMBERS | SCORES]]`
///
/// `APPEND` lets `gridkv import` send a large collection in parts. The part at offset 0 replaces the
/// key. Any other is added to a collection of exactly `offset` elements. Repeating the last part has
/// no effect. `MEMBERS` and `SCORES` build the two trees of a sorted set one after the other.
pub(super) fn restore(call: &mut KeyCall<'_, '_>) -> Result {
    let (mut replaces, mut is_absolute, mut offset, mut index) = (false, false, None, None);
    let mut rest = call.args[4..].iter();
    while let Some(arg) = rest.next() {
        if is_keyword(arg, "REPLACE") {
            replaces = true;
        } else if is_keyword(arg, "ABSTTL") {
            is_absolute = true;
        } else if is_keyword(arg, "APPEND") {
            offset = Some(integer(rest.next().ok_or(Failure::Syntax)?)?);
        } else if offset.is_some() && is_keyword(arg, "MEMBERS") {
            index = Some(Index::Members);
        } else if offset.is_some() && is_keyword(arg, "SCORES") {
            index = Some(Index::Scores);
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
            let mode = match (offset, index) {
                (0, None | Some(Index::Members)) => Mode::Replace,
                (_, None) => Mode::Update,
                (_, Some(_)) => Mode::Build,
            };
            with_collection(call.view, call.key, part.kind(), mode, |collection| {
                let len = collection.len(usize::from(index == Some(Index::Scores)));
                match (len.cast_signed().checked_sub(offset), index) {
                    (Some(0), None) => part.add_to(collection, expires_at),
                    (Some(0), Some(index)) => {
                        collection.set_expiry(expires_at);
                        part.add_to_index(collection, index)
                    }
                    (Some(added), _) if added == part.count() as i64 => Ok(()),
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
