//! `XREAD` and `XREADGROUP`.

use super::groups::no_key_or_group;
use super::streams::{parse_id, write_entry};
use super::*;
use crate::resp::Protocol;
use crate::types::{Group, Pending, Stream, StreamId, span, window};

/// A blocking read that finds nothing records the consumer's activity at most this often, in
/// milliseconds. Each such write wakes the stream's waiters, including the reader itself.
const SEEN_INTERVAL_MS: u64 = 5_000;

/// The arguments of a read.
#[derive(Default)]
pub(crate) struct StreamRead<'a> {
    /// The names of the group and the consumer.
    pub(crate) group: Option<(&'a [u8], &'a [u8])>,
    /// The value of `BLOCK`.
    pub(crate) timeout_ms: Option<u64>,
    count: u64,
    skips_pending: bool,
    keys: &'a [&'a [u8]],
    ids: &'a [&'a [u8]],
}

impl<'a> StreamRead<'a> {
    pub(crate) fn parse(args: &'a [&'a [u8]], now: WallTime) -> Result<Self> {
        let (mut read, mut options) = (Self::default(), Options(&args[1..]));
        let has_group = is_keyword(args[0], "XREADGROUP");
        loop {
            let option = options.keyword().ok_or(Failure::Syntax)?;
            match &*option {
                "BLOCK" => {
                    let invalid = |_| error("timeout is not an integer or out of range");
                    read.timeout_ms =
                        Some(check_timeout(integer(options.value()?).map_err(invalid)?, now)?);
                }
                "COUNT" => read.count = clamped(options.value()?)?,
                "GROUP" => read.group = Some((options.value()?, options.value()?)),
                "NOACK" => read.skips_pending = true,
                "STREAMS" if !options.0.is_empty() => break,
                _ => return Err(Failure::Syntax),
            }
            if !has_group && (read.group.is_some() || read.skips_pending) {
                return Err(error(format!(
                    "The {option} option is only supported by XREADGROUP. You called XREAD instead."
                )));
            }
        }
        (read.keys, read.ids) = options.0.split_at(options.0.len() / 2);
        if read.keys.len() != read.ids.len() {
            let (name, symbol) = (command_name(args), if has_group { '>' } else { '$' });
            return Err(error(format!(
                "Unbalanced '{name}' list of streams: for each stream key an ID or '{symbol}' must \
                 be specified."
            )));
        }
        ensure(has_group == read.group.is_some(), "Missing GROUP option for XREADGROUP")?;
        Ok(Self { count: or_unlimited(read.count), ..read })
    }

    /// Writes the array of one stream's entries. Returns false if the reply omits the stream.
    fn read_one(
        &self,
        stream: &mut Stream<'_, '_>,
        (key, id): (&[u8], &[u8]),
        quota: &mut Quota,
        reply: &mut Reply<'_>,
    ) -> Result<bool> {
        let Some((group_name, name)) = self.group else {
            let ranks = match id {
                b"$" => 0..0,
                b"+" => stream.len().saturating_sub(1)..stream.len(),
                b">" => {
                    return Err(error(
                        "The > ID can be specified only when calling XREADGROUP using the GROUP \
                     <group> <consumer> option.",
                    ));
                }
                id => stream.ranks(parse_id(id)?.successors())?,
            };
            return Ok(!self.write_first(stream, ranks, quota, reply)?.is_empty());
        };
        let missing = || no_key_or_group(key, group_name) + " in XREADGROUP with GROUP option";
        let mut group = stream.group(group_name)?.ok_or_else(|| Failure::Text(missing()))?;
        if id != b">" {
            return self.redeliver(stream, (group, name), id, quota, reply).map(|()| true);
        }
        let (consumer, now) = (stream.ensure_consumer(group, name)?, stream.now());
        let ranks = stream.ranks(group.last_id.successors())?;
        if ranks.is_empty()
            && self.timeout_ms.is_some()
            && now.saturating_sub(consumer.seen_at) < SEEN_INTERVAL_MS
        {
            return Ok(false);
        }
        let ids = self.write_first(stream, ranks, quota, reply)?;
        if !self.skips_pending {
            stream.deliver(group, name, &ids)?;
        }
        stream.advance(&mut group, &ids)?;
        stream.set_group(group_name, group)?;
        stream.record_activity(group, name, if self.skips_pending { 0 } else { ids.len() })?;
        Ok(!ids.is_empty())
    }

    /// Writes the first entries among `ranks` and returns their IDs.
    fn write_first(
        &self,
        stream: &mut Stream<'_, '_>,
        ranks: Range<u64>,
        quota: &mut Quota,
        reply: &mut Reply<'_>,
    ) -> Result<Vec<StreamId>> {
        let (ranks, mut ids) = (window(ranks, Direction::Forward, 0, self.count), Vec::new());
        reply.array(span(&ranks) as usize);
        stream.for_each(ranks, Direction::Forward, |id, fields| {
            ids.push(id);
            write_entry(reply, quota, id, Some(fields))
        })?;
        Ok(ids)
    }

    /// Writes the pending entries of a consumer that follow the ID `after`.
    fn redeliver(
        &self,
        stream: &mut Stream<'_, '_>,
        (group, name): (Group, &[u8]),
        after: &[u8],
        quota: &mut Quota,
        reply: &mut Reply<'_>,
    ) -> Result {
        if let b"$" | b"+" = after {
            let symbol = text(after);
            return Err(error(format!(
                "The {symbol} ID is meaningless in the context of XREADGROUP: use > or an entry ID"
            )));
        }
        let (consumer, delivered_at) = (stream.ensure_consumer(group, name)?, stream.now());
        let list =
            stream.list_pending(consumer.serial, parse_id(after)?.successors(), self.count)?;
        stream.preload(list.iter().map(|it| it.id))?;
        reply.array(list.len());
        for pending in list {
            let fields = stream.get(pending.id)?;
            let exists = fields.is_some();
            write_entry(reply, quota, pending.id, fields)?;
            if exists {
                let delivery_count = pending.delivery_count.saturating_add(1);
                stream.set_pending(group, Pending { delivered_at, delivery_count, ..pending })?;
            }
        }
        Ok(stream.record_activity(group, name, 0)?)
    }
}

/// Writes the header of a reply with the entries of `count` streams.
pub(crate) fn write_header(reply: &mut Reply<'_>, count: usize) {
    match reply.protocol() {
        _ if count == 0 => reply.null_array(),
        Protocol::Resp2 => reply.array(count),
        Protocol::Resp3 => reply.map(count),
    }
}

/// `XREAD [COUNT count] [BLOCK ms] STREAMS key [key ...] id [id ...]`, and `XREADGROUP`, which adds
/// `GROUP group consumer [NOACK]`.
pub(crate) fn read(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let read = StreamRead::parse(args, scope.now())?;
    let mut read_all = |scope: &mut TxnScope<'_>| {
        let (start, mut count, mut quota) = (reply.buffer().len(), 0, scope.view.quota());
        for (name, id) in read.keys.iter().zip(read.ids) {
            let stream_start = reply.buffer().len();
            if reply.protocol() == Protocol::Resp2 {
                reply.array(2);
            }
            reply.bulk(name_of(name));
            let (view, key) = locate(scope, name);
            let open = if read.group.is_some() { Stream::maintain } else { Stream::read };
            match open(view, key, |it: &mut Stream<'_, '_>| {
                read.read_one(it, (name, id), &mut quota, reply)
            })? {
                true => count += 1,
                false => reply.buffer().truncate(stream_start),
            }
        }
        insert_header(reply, start, |reply| write_header(reply, count));
        Ok(())
    };
    if read.group.is_some() { scope.atomically(read_all) } else { read_all(scope) }
}
