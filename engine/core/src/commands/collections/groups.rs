//! Commands that change consumer groups and their pending entries.

use super::streams::{parse_bound, parse_id, parse_ids, write_entry, write_id};
use super::*;
use crate::exec::KeyCall;
use crate::types::{Group, Pending, Stream, StreamId};

/// `XAUTOCLAIM` examines this many pending entries for each that it may claim.
const CLAIM_SCAN_FACTOR: u64 = 10;

pub(super) fn no_key_or_group(key: &[u8], group: &[u8]) -> String {
    format!("NOGROUP No such key '{}' or consumer group '{}'", text(name_of(key)), text(group))
}

/// Returns the group of a request of the form `COMMAND key group`.
pub(super) fn command_group(stream: &mut Stream<'_, '_>, args: &[&[u8]]) -> Result<Group> {
    stream.group(args[2])?.ok_or_else(|| Failure::Text(no_key_or_group(args[1], args[2])))
}

/// Returns the group of a request of the form `COMMAND SUBCOMMAND key group`.
pub(super) fn subcommand_group(stream: &mut Stream<'_, '_>, args: &[&[u8]]) -> Result<Group> {
    require_stream(stream)?;
    stream.group(args[3])?.ok_or_else(|| {
        let (key, group) = (text(name_of(args[2])), text(args[3]));
        Failure::Text(format!("NOGROUP No such consumer group '{group}' for key name '{key}'"))
    })
}

fn require_stream(stream: &Stream<'_, '_>) -> Result {
    ensure(
        stream.exists(),
        "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use \
         the MKSTREAM option to create an empty stream automatically.",
    )
}

pub(super) fn subcommand_syntax(args: &[&[u8]]) -> Failure {
    let (name, subcommand) = (keyword(args[0]), text(args[1]));
    error(format!(
        "unknown subcommand or wrong number of arguments for '{subcommand}'. Try {name} HELP."
    ))
}

/// Parses the options of `CREATE` and `SETID`. Returns `MKSTREAM` and the value of `ENTRIESREAD`.
fn parse_group_options(args: &[&[u8]]) -> Result<(bool, Option<u64>)> {
    let (mut options, mut creates_stream, mut read_count) = (Options(&args[5..]), false, -1);
    while let Some(option) = options.keyword() {
        match &*option {
            "MKSTREAM" if is_keyword(args[1], "CREATE") => creates_stream = true,
            "ENTRIESREAD" if !options.0.is_empty() => read_count = integer(options.value()?)?,
            _ => return Err(subcommand_syntax(args)),
        }
        ensure(read_count >= -1, "value for ENTRIESREAD must be positive or -1")?;
    }
    Ok((creates_stream, read_count.try_into().ok()))
}

/// `XGROUP CREATE key group id | $ [MKSTREAM] [ENTRIESREAD count]`
pub(crate) fn create(call: &mut KeyCall<'_, '_>) -> Result {
    let (creates_stream, read_count) = parse_group_options(call.args)?;
    Stream::maintain(call.view, call.key, |stream| {
        if !creates_stream {
            require_stream(stream)?;
        }
        let id =
            if call.args[4] == b"$" { stream.state()?.last_id } else { parse_id(call.args[4])? };
        let group = stream.create_group(call.args[3], id, read_count)?;
        group
            .map(|_| call.reply.ok())
            .ok_or_else(|| Failure::text("BUSYGROUP Consumer Group name already exists"))
    })
}

/// `XGROUP SETID key group id | $ [ENTRIESREAD count]`
pub(crate) fn set_id(call: &mut KeyCall<'_, '_>) -> Result {
    let (_, read_count) = parse_group_options(call.args)?;
    Stream::maintain(call.view, call.key, |stream| {
        let group = subcommand_group(stream, call.args)?;
        let last_id = match call.args[4] {
            b"$" => stream.state()?.last_id,
            id @ (b"-" | b"+") => parse_bound(id, FRONT)?,
            id => parse_id(id)?,
        };
        stream.set_group(call.args[3], Group { last_id, read_count, ..group })?;
        call.reply.ok();
        Ok(())
    })
}

/// `XGROUP DESTROY key group`
pub(crate) fn destroy(call: &mut KeyCall<'_, '_>) -> Result {
    Stream::maintain(call.view, call.key, |stream| {
        require_stream(stream)?;
        call.reply.integer(stream.remove_group(call.args[3])?.into());
        Ok(())
    })
}

/// `XGROUP CREATECONSUMER key group consumer`
pub(crate) fn create_consumer(call: &mut KeyCall<'_, '_>) -> Result {
    Stream::maintain(call.view, call.key, |stream| {
        let group = subcommand_group(stream, call.args)?;
        call.reply.integer(stream.consumer(group, call.args[4])?.is_none().into());
        stream.ensure_consumer(group, call.args[4])?;
        Ok(())
    })
}

/// `XGROUP DELCONSUMER key group consumer`
pub(crate) fn delete_consumer(call: &mut KeyCall<'_, '_>) -> Result {
    Stream::maintain(call.view, call.key, |stream| {
        let group = subcommand_group(stream, call.args)?;
        call.reply.count(stream.remove_consumer(group, call.args[4])?);
        Ok(())
    })
}

/// `XACK key group id [id ...]`
pub(crate) fn acknowledge(call: &mut KeyCall<'_, '_>) -> Result {
    let count = Stream::maintain(call.view, call.key, |stream| {
        let Some(group) = stream.group(call.args[2])? else { return Ok(0) };
        count_changes(&parse_ids(&call.args[3..])?, |id| stream.acknowledge(group, id))
    })?;
    call.reply.count(count);
    Ok(())
}

/// The options of `XCLAIM` and `XAUTOCLAIM`. Times are in milliseconds.
#[derive(Default)]
struct Claim {
    idle_min: u64,
    delivered_at: Option<u64>,
    delivery_count: Option<u64>,
    is_forced: bool,
    omits_fields: bool,
    last_id: StreamId,
}

impl Claim {
    fn new(args: &[&[u8]]) -> Result<Self> {
        let invalid = |_| error(format!("Invalid min-idle-time argument for {}", keyword(args[0])));
        Ok(Self { idle_min: clamped(args[4]).map_err(invalid)?, ..Self::default() })
    }

    fn parse_options(&mut self, mut options: Options<'_>, now: u64) -> Result {
        while let Ok(arg) = options.value() {
            let (option, has_value) = (keyword(arg), !options.0.is_empty());
            let invalid = |_| error(format!("Invalid {option} option argument for XCLAIM"));
            let mut number =
                || integer(options.value()?).map(|it| u64::try_from(it).ok()).map_err(invalid);
            match &*option {
                "FORCE" => self.is_forced = true,
                "JUSTID" => self.omits_fields = true,
                "IDLE" if has_value => {
                    self.delivered_at = number()?.and_then(|it| now.checked_sub(it));
                }
                // The clock stands at zero while an append-only file is replayed.
                "TIME" if has_value => {
                    self.delivered_at = number()?.filter(|it| *it <= now || now == 0);
                }
                "RETRYCOUNT" if has_value => self.delivery_count = number()?,
                "LASTID" if has_value => self.last_id = parse_id(options.value()?)?,
                _ => return Err(error(format!("Unrecognized XCLAIM option '{}'", text(arg)))),
            }
        }
        Ok(())
    }

    /// Transfers an entry of the stream to a consumer if it qualifies. Returns true if it did.
    fn apply(
        &self,
        stream: &mut Stream<'_, '_>,
        group: Group,
        name: &[u8],
        id: StreamId,
    ) -> Result<bool> {
        let now = stream.now();
        let count = match stream.pending(group, id)? {
            Some(old) if now.saturating_sub(old.delivered_at) >= self.idle_min => {
                old.delivery_count
            }
            None if self.is_forced => 1,
            _ => return Ok(false),
        };
        let count = count.saturating_add((!self.omits_fields).into());
        let pending = Pending {
            id,
            consumer: stream.ensure_consumer(group, name)?.serial,
            delivered_at: self.delivered_at.unwrap_or(now),
            delivery_count: self.delivery_count.unwrap_or(count),
        };
        stream.set_pending(group, pending)?;
        Ok(true)
    }

    /// Claims entries, and drops those that were deleted from the stream, until that has happened
    /// to `count`. Writes the claimed entries and returns the dropped IDs.
    fn run(
        &self,
        stream: &mut Stream<'_, '_>,
        args: &[&[u8]],
        mut ids: impl Iterator<Item = StreamId>,
        count: u64,
        reply: &mut Reply<'_>,
    ) -> Result<Vec<StreamId>> {
        let (group, start) = (command_group(stream, args)?, reply.buffer().len());
        let (mut claimed_count, mut dropped, mut quota) = (0, Vec::new(), stream.0.quota());
        while claimed_count + dropped.len() < count as usize
            && let Some(id) = ids.next()
        {
            if stream.get(id)?.is_none() {
                stream.acknowledge(group, id)?;
                dropped.push(id);
            } else if self.apply(stream, group, args[3], id)? {
                claimed_count += 1;
                match self.omits_fields {
                    true => write_id(reply, id),
                    false => write_entry(reply, &mut quota, id, stream.get(id)?)?,
                }
            }
        }
        insert_header(reply, start, |reply| reply.array(claimed_count));
        stream.record_activity(group, args[3], claimed_count)?;
        Ok(dropped)
    }
}

/// `XCLAIM key group consumer min-idle-time id [id ...] [IDLE ms] [TIME ms] [RETRYCOUNT count]
/// [FORCE] [JUSTID] [LASTID id]`
pub(crate) fn claim(call: &mut KeyCall<'_, '_>) -> Result {
    let args = call.args;
    Stream::maintain(call.view, call.key, |stream| {
        let (group, mut claim) = (command_group(stream, args)?, Claim::new(args)?);
        let ids: Vec<_> = args[5..].iter().map_while(|arg| parse_id(arg).ok()).collect();
        claim.parse_options(Options(&args[5 + ids.len()..]), stream.now())?;
        stream.set_group(args[2], Group { last_id: group.last_id.max(claim.last_id), ..group })?;
        stream.preload(ids.iter().copied())?;
        claim.run(stream, args, ids.into_iter(), u64::MAX, &mut call.reply).map(drop)
    })
}

/// `XAUTOCLAIM key group consumer min-idle-time start [COUNT count] [JUSTID]`
pub(crate) fn claim_idle(call: &mut KeyCall<'_, '_>) -> Result {
    let (args, reply) = (call.args, &mut call.reply);
    let (mut claim, first) = (Claim::new(args)?, parse_bound(args[5], FRONT)?);
    let (mut options, mut count) = (Options(&args[6..]), 100);
    while let Some(option) = options.keyword() {
        match &*option {
            "COUNT" => count = parse_number(options.value()?).unwrap_or(0),
            "JUSTID" => claim.omits_fields = true,
            _ => return Err(Failure::Syntax),
        }
        ensure((1..1 << 59).contains(&count), "COUNT must be > 0")?;
    }
    Stream::maintain(call.view, call.key, |stream| {
        let (group, depth) = (command_group(stream, args)?, CLAIM_SCAN_FACTOR * count);
        let pending = stream.list_pending(group.serial, first..=StreamId::MAX, depth + 1)?;
        let mut ids = pending.iter().map(|it| it.id);
        stream.preload(ids.clone())?;
        reply.array(3);
        let start = reply.buffer().len();
        let dropped = claim.run(stream, args, ids.by_ref().take(depth as usize), count, reply)?;
        insert_header(reply, start, |reply| write_id(reply, ids.next().unwrap_or_default()));
        reply.array(dropped.len());
        dropped.into_iter().for_each(|id| write_id(reply, id));
        Ok(())
    })
}
