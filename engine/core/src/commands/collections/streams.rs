//! Commands on the entries of a stream, and the syntax of IDs.

use super::removals::References;
use super::*;
use crate::exec::KeyCall;
use crate::types::{EntryFields, Stream, StreamId, span, window};

/// Approximate trimming removes whole *nodes*, as in Valkey, so that most appends to a capped stream change
/// only its last page. Here a node is only a number of entries, which on average fit into this size.
const NODE_BYTES: u64 = 4096;
/// The default `LIMIT` of approximate trimming, in nodes with the maximum number of entries.
const TRIMMED_NODES_MAX: u64 = 100;

/// Parses `millis[-sequence]`.
fn parse_id_or(arg: &[u8], default_sequence: u64) -> Result<StreamId> {
    let parse = |text: &str| {
        Some(match text.split_once('-') {
            Some((millis, sequence)) => StreamId::new(millis.parse().ok()?, sequence.parse().ok()?),
            None => StreamId::new(text.parse().ok()?, default_sequence),
        })
    };
    let id = str::from_utf8(arg).ok().and_then(parse);
    id.ok_or_else(|| error("Invalid stream ID specified as stream command argument"))
}

pub(super) fn parse_id(arg: &[u8]) -> Result<StreamId> {
    parse_id_or(arg, 0)
}

pub(super) fn parse_ids(args: &[&[u8]]) -> Result<Vec<StreamId>> {
    args.iter().map(|arg| parse_id(arg)).collect()
}

/// Parses one end of an interval and returns it as an inclusive bound.
pub(super) fn parse_bound(arg: &[u8], end: bool) -> Result<StreamId> {
    let (sequence, step, name) = if end == FRONT { (0, 1, "start") } else { (u64::MAX, -1, "end") };
    match arg {
        b"-" => Ok(StreamId::MIN),
        b"+" => Ok(StreamId::MAX),
        [b'(', id @ ..] => {
            let id = parse_id_or(id, sequence)?.0.checked_add_signed(step);
            id.map(StreamId).ok_or_else(|| error(format!("invalid {name} ID for the interval")))
        }
        id => parse_id_or(id, sequence),
    }
}

pub(super) fn write_id(reply: &mut Reply<'_>, id: StreamId) {
    let (mut text, mut digits) = (ArrayString::<41>::new(), itoa::Buffer::new());
    text.push_str(digits.format(id.millis()));
    text.push('-');
    text.push_str(digits.format(id.sequence()));
    reply.bulk(text.as_bytes());
}

/// Writes an entry. It has no fields if it was deleted while pending.
pub(super) fn write_entry(
    reply: &mut Reply<'_>,
    quota: &mut Quota,
    id: StreamId,
    fields: Option<EntryFields<'_>>,
) -> Result {
    reply.array(2);
    write_id(reply, id);
    let Some(mut fields) = fields else {
        reply.null_array();
        return Ok(quota.charge_count(1)?);
    };
    reply.array(fields.clone().count());
    fields.try_for_each(|item| quota.write(reply, item))
}

/// Writes an array of the entries at `ranks`.
pub(super) fn write_entries(
    stream: &mut Stream<'_, '_>,
    ranks: Range<u64>,
    direction: Direction,
    reply: &mut Reply<'_>,
) -> Result {
    let mut quota = stream.0.quota();
    reply.array(span(&ranks) as usize);
    stream.for_each(ranks, direction, |id, fields| write_entry(reply, &mut quota, id, Some(fields)))
}

#[derive(Clone, Copy)]
enum Threshold {
    Length(u64),
    Id(StreamId),
}

/// The options of `XADD` and `XTRIM`.
#[derive(Default)]
struct TrimOptions {
    threshold: Option<Threshold>,
    is_approximate: bool,
    limit: Option<u64>,
    references: Option<References>,
    requires_stream: bool,
}

impl TrimOptions {
    /// Parses the leading options and returns the remaining arguments.
    fn parse<'a>(mut args: &'a [&'a [u8]]) -> Result<(Self, &'a [&'a [u8]])> {
        let mut parsed = Self::default();
        while let [option, rest @ ..] = args {
            let mut rest = Options(rest);
            match &*keyword(option) {
                "NOMKSTREAM" => parsed.requires_stream = true,
                name @ ("KEEPREF" | "DELREF" | "ACKED") if parsed.references.is_none() => {
                    parsed.references = References::parse(name);
                }
                _ if rest.0.is_empty() => break,
                "LIMIT" => {
                    parsed.limit =
                        Some(non_negative(rest.value()?, "The LIMIT argument must be >= 0.")?);
                }
                name @ ("MAXLEN" | "MINID") => {
                    ensure(
                        parsed.threshold.is_none(),
                        "syntax error, MAXLEN and MINID options at the same time are not compatible",
                    )?;
                    if let [b"~" | b"=", _, ..] = rest.0 {
                        parsed.is_approximate = rest.value()? == b"~";
                    }
                    parsed.threshold = Some(match (name, rest.value()?) {
                        ("MINID", id) => Threshold::Id(parse_id(id)?),
                        (_, len) => Threshold::Length(non_negative(
                            len,
                            "The MAXLEN argument must be >= 0.",
                        )?),
                    });
                }
                _ => break,
            }
            args = rest.0;
        }
        Ok((parsed, args))
    }

    fn check_limit(&self) -> Result {
        let Some(limit) = self.limit else { return Ok(()) };
        ensure(
            limit == 0 || self.threshold.is_some(),
            "syntax error, LIMIT cannot be used without specifying a trimming strategy",
        )?;
        ensure(
            self.is_approximate,
            "syntax error, LIMIT cannot be used without the special ~ option",
        )
    }

    /// Trims the stream and returns the number of removed entries.
    fn apply(&self, stream: &mut Stream<'_, '_>, node_len_max: u64) -> Result<u64> {
        let (mut count, end) = match self.threshold {
            None => return Ok(0),
            Some(Threshold::Length(len)) => (stream.len().saturating_sub(len), stream.len()),
            Some(Threshold::Id(id)) => stream.ranks(id..=id).map(|it| (it.start, it.start))?,
        };
        let references = self.references.unwrap_or_default();
        if self.is_approximate {
            count = count.min(self.limit.map_or(TRIMMED_NODES_MAX * node_len_max, or_unlimited));
        }
        if self.is_approximate
            && (1..stream.len()).contains(&count)
            && references == References::Keep
        {
            let node_len = (NODE_BYTES / stream.mean_entry_bytes()).clamp(1, node_len_max);
            // Nodes begin at multiples of their length among all added entries.
            let removed_count = stream.state()?.added_count.saturating_sub(stream.len());
            count = count.saturating_sub((removed_count + count) % node_len);
        }
        references.trim(stream, count, end)
    }
}

fn non_negative(arg: &[u8], message: &str) -> Result<u64> {
    integer(arg)?.try_into().map_err(|_| error(message))
}

/// `XADD key [NOMKSTREAM] [KEEPREF | DELREF | ACKED] [MAXLEN | MINID [= | ~] threshold
/// [LIMIT count]] id field value [...]`
pub(crate) fn add(call: &mut KeyCall<'_, '_>) -> Result {
    let arity = || Failure::Arity("xadd".to_owned());
    let (options, rest) = TrimOptions::parse(&call.args[2..])?;
    // The entry gets the lowest unused ID between these two.
    let (lowest, highest) = match rest.first().copied() {
        None | Some(b"*") => (StreamId::new(call.view.now().as_millis(), 0), StreamId::MAX),
        Some([millis @ .., b'-', b'*']) if !millis.contains(&b'-') => {
            (parse_id(millis)?, parse_id_or(millis, u64::MAX)?)
        }
        Some(id) => parse_id(id).map(|id| (id, id))?,
    };
    options.check_limit()?;
    let fields = rest
        .get(1..)
        .filter(|it| !it.is_empty() && it.len().is_multiple_of(2))
        .ok_or_else(arity)?;
    ensure(highest > StreamId::MIN, "The ID specified in XADD must be greater than 0-0")?;
    let node_len_max = call.view.budget().limits().get().stream_node_len;
    Stream::update(call.view, call.key, |stream| {
        if options.requires_stream && !stream.exists() {
            call.reply.null();
            return Ok(());
        }
        let exhausted = "The stream has exhausted the last possible ID, unable to add more items";
        let id = stream.state()?.last_id.next().ok_or_else(|| error(exhausted))?.max(lowest);
        ensure(
            id <= highest,
            "The ID specified in XADD is equal or smaller than the target stream top item",
        )?;
        stream.append(id, fields)?;
        write_id(&mut call.reply, id);
        options.apply(stream, node_len_max).map(drop)
    })
}

/// `XTRIM key MAXLEN | MINID [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]`
pub(crate) fn trim(call: &mut KeyCall<'_, '_>) -> Result {
    let (options, rest) = TrimOptions::parse(&call.args[2..])?;
    ensure(rest.is_empty() && !options.requires_stream, "syntax error")?;
    options.check_limit()?;
    let node_len_max = call.view.budget().limits().get().stream_node_len;
    let count = Stream::update(call.view, call.key, |it| options.apply(it, node_len_max))?;
    call.reply.count(count);
    Ok(())
}

/// `XLEN key`
pub(crate) fn len(call: &mut KeyCall<'_, '_>) -> Result {
    Stream::read(call.view, call.key, |stream| Ok(stream.len())).map(|len| call.reply.count(len))
}

/// `XDEL key id [id ...]`
pub(crate) fn delete(call: &mut KeyCall<'_, '_>) -> Result {
    Stream::update(call.view, call.key, |stream| {
        let ids = parse_ids(if stream.exists() { &call.args[2..] } else { &[] })?;
        stream.preload(ids.iter().copied())?;
        count_changes(&ids, |id| stream.delete(id)).map(|count| call.reply.count(count))
    })
}

/// `XRANGE key start end [COUNT count]` and `XREVRANGE key end start [COUNT count]`
pub(crate) fn range<const END: bool>(call: &mut KeyCall<'_, '_>) -> Result {
    let (start, end) = if END == FRONT { (2, 3) } else { (3, 2) };
    let ids = parse_bound(call.args[start], FRONT)?..=parse_bound(call.args[end], BACK)?;
    let (mut options, mut count) = (Options(&call.args[4..]), u64::MAX);
    while let Some(option) = options.keyword() {
        ensure(&option == "COUNT", "syntax error")?;
        count = clamped(options.value()?)?;
    }
    Stream::read(call.view, call.key, |stream| {
        if count == 0 && stream.exists() {
            call.reply.null_array();
            return Ok(());
        }
        let ranks = window(stream.ranks(ids)?, direction(END), 0, count);
        write_entries(stream, ranks, direction(END), &mut call.reply)
    })
}

/// `XSETID key id [ENTRIESADDED count] [MAXDELETEDID id]`
pub(crate) fn set_id(call: &mut KeyCall<'_, '_>) -> Result {
    let id = parse_id(call.args[2])?;
    let check_above = |bound: StreamId, name: &str| {
        ensure(id >= bound, &format!("The ID specified in XSETID is smaller than {name}"))
    };
    let (mut options, mut added_count, mut deleted_id) =
        (Options(&call.args[3..]), None, StreamId::MIN);
    while let Some(option) = options.keyword() {
        match &*option {
            "ENTRIESADDED" => {
                added_count =
                    Some(non_negative(options.value()?, "entries_added must be positive")?);
            }
            "MAXDELETEDID" => deleted_id = parse_id(options.value()?)?,
            _ => return Err(Failure::Syntax),
        }
        check_above(deleted_id, "the provided max_deleted_entry_id")?;
    }
    Stream::maintain(call.view, call.key, |stream| {
        ensure(stream.exists(), "no such key")?;
        let mut state = stream.state()?;
        check_above(state.deleted_id_max, "current max_deleted_entry_id")?;
        check_above(stream.id_at(stream.len().saturating_sub(1))?, "the target stream top item")?;
        ensure(
            added_count.is_none_or(|count| count >= stream.len()),
            "The entries_added specified in XSETID is smaller than the target stream length",
        )?;
        state.last_id = id;
        state.added_count = added_count.unwrap_or(state.added_count);
        if deleted_id > StreamId::MIN {
            state.deleted_id_max = deleted_id;
        }
        stream.set_state(state);
        call.reply.ok();
        Ok(())
    })
}
