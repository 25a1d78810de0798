//! Commands on a range of a sorted set. Every range is first converted to ranks, in O(log n).

use super::algebra::{collector, store_scored};
use super::sets::Scores;
use super::*;
use crate::exec::KeyCall;
use crate::types::{Cut, SortedSet, span, window};

/// The meaning of the bounds of a range, as a parameter of a handler.
pub(crate) const BY_RANK: u8 = 0;
pub(crate) const BY_SCORE: u8 = 1;
pub(crate) const BY_NAME: u8 = 2;

#[derive(Clone, Copy)]
enum Bounds<'a> {
    Indexes(i64, i64),
    Cuts(Cut<'a>, Cut<'a>),
}

impl<'a> Bounds<'a> {
    fn parse(by: u8, min: &'a [u8], max: &'a [u8]) -> Result<Self> {
        Ok(match by {
            BY_RANK => Self::Indexes(integer(min)?, integer(max)?),
            BY_SCORE => Self::Cuts(score_cut(min, FRONT)?, score_cut(max, BACK)?),
            _ => Self::Cuts(name_cut(min, FRONT)?, name_cut(max, BACK)?),
        })
    }

    fn ranks(self, set: &mut SortedSet<'_, '_>, direction: Direction) -> Result<Range<u64>> {
        Ok(match self {
            Self::Indexes(first, last) => {
                let indexes = index_range(first, last, set.len());
                window(0..set.len(), direction, indexes.start, span(&indexes))
            }
            Self::Cuts(min, max) => {
                let start = set.count_before(min)?;
                start..set.count_before(max)?.max(start)
            }
        })
    }
}

fn score_cut(arg: &[u8], end: bool) -> Result<Cut<'_>> {
    let exclusive = arg.strip_prefix(b"(");
    let score = match exclusive.unwrap_or(arg) {
        [] => Some(0.0),
        digits => str::from_utf8(digits).ok().and_then(|it| it.trim_ascii_start().parse().ok()),
    };
    let score =
        score.filter(|it: &f64| !it.is_nan()).ok_or_else(|| error("min or max is not a float"))?;
    Ok(if exclusive.is_some() == (end == FRONT) {
        Cut::AfterScore(score)
    } else {
        Cut::BeforeScore(score)
    })
}

fn name_cut(arg: &[u8], end: bool) -> Result<Cut<'_>> {
    match (arg, end) {
        (b"-", _) => Ok(Cut::Start),
        (b"+", _) => Ok(Cut::End),
        ([b'[', name @ ..], FRONT) | ([b'(', name @ ..], BACK) => Ok(Cut::BeforeName(name)),
        ([b'[' | b'(', name @ ..], _) => Ok(Cut::AfterName(name)),
        _ => Err(error("min or max not valid string range item")),
    }
}

/// The arguments of `ZRANGE` and its variants.
struct Query<'a> {
    bounds: Bounds<'a>,
    direction: Direction,
    limit: (i64, i64),
    has_scores: bool,
}

impl<'a> Query<'a> {
    /// Parses the arguments after the key. `by` and `end` are given if the command implies them.
    fn parse(args: &'a [&'a [u8]], mut by: Option<u8>, mut end: Option<bool>) -> Result<Self> {
        let (mut options, mut limit, mut has_scores) = (Options(&args[2..]), (0, -1), false);
        while let Some(option) = options.keyword() {
            match &*option {
                "WITHSCORES" => has_scores = true,
                "LIMIT" => limit = options.limit()?,
                "REV" if end.is_none() => end = Some(BACK),
                "BYSCORE" if by.is_none() => by = Some(BY_SCORE),
                "BYLEX" if by.is_none() => by = Some(BY_NAME),
                _ => return Err(Failure::Syntax),
            }
        }
        let (by, end) = (by.unwrap_or(BY_RANK), end.unwrap_or(FRONT));
        if by == BY_RANK {
            ensure(
                limit.1 == -1,
                "syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            )?;
            limit.0 = 0;
        }
        ensure(
            !has_scores || by != BY_NAME,
            "syntax error, WITHSCORES not supported in combination with BYLEX",
        )?;
        let min_index = usize::from(end == BACK && by != BY_RANK);
        let bounds = Bounds::parse(by, args[min_index], args[1 - min_index])?;
        Ok(Self { bounds, direction: direction(end), limit, has_scores })
    }

    fn ranks(&self, set: &mut SortedSet<'_, '_>) -> Result<Range<u64>> {
        // A negative offset skips everything, and a negative count takes everything.
        let (offset, count) = (self.limit.0.cast_unsigned(), self.limit.1.cast_unsigned());
        Ok(window(self.bounds.ranks(set, self.direction)?, self.direction, offset, count))
    }

    fn reply(&self, call: &mut KeyCall<'_, '_>) -> Result {
        let scores = if self.has_scores { Scores::included(&call.reply) } else { Scores::Omitted };
        SortedSet::read(call.view, call.key, |set| {
            let ranks = self.ranks(set)?;
            scores.write_header(&mut call.reply, span(&ranks));
            set.for_each(ranks, self.direction, scores.writer(set.0.quota(), &mut call.reply))
        })
    }
}

/// `ZRANGE key start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`
pub(crate) fn range(call: &mut KeyCall<'_, '_>) -> Result {
    Query::parse(&call.args[2..], None, None)?.reply(call)
}

/// `ZREVRANGE`, `ZRANGEBYSCORE`, `ZREVRANGEBYSCORE`, `ZRANGEBYLEX` and `ZREVRANGEBYLEX`
pub(crate) fn range_by<const BY: u8, const END: bool>(call: &mut KeyCall<'_, '_>) -> Result {
    Query::parse(&call.args[2..], Some(BY), Some(END))?.reply(call)
}

/// `ZRANGESTORE destination source start stop [BYSCORE | BYLEX] [REV] [LIMIT offset count]`
pub(crate) fn store(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let empty_quota = scope.view.quota();
    ensure(!args[5..].iter().any(|arg| is_keyword(arg, "WITHSCORES")), "syntax error")?;
    let (query, mut members) = (Query::parse(&args[3..], None, None)?, Vec::new());
    let (view, source) = locate(scope, args[2]);
    SortedSet::read(view, source, |set| {
        let ranks = query.ranks(set)?;
        set.for_each(ranks, Direction::Forward, collector(&mut members, &mut empty_quota.clone()))
    })?;
    store_scored(scope, args[1], members, reply)
}

/// `ZCOUNT | ZLEXCOUNT key min max`
pub(crate) fn count<const BY: u8>(call: &mut KeyCall<'_, '_>) -> Result {
    let bounds = Bounds::parse(BY, call.args[2], call.args[3])?;
    let ranks = SortedSet::read(call.view, call.key, |set| bounds.ranks(set, Direction::Forward))?;
    call.reply.count(span(&ranks));
    Ok(())
}

/// `ZREMRANGEBYRANK | ZREMRANGEBYSCORE | ZREMRANGEBYLEX key min max`
pub(crate) fn remove<const BY: u8>(call: &mut KeyCall<'_, '_>) -> Result {
    let empty_quota = call.view.quota();
    let bounds = Bounds::parse(BY, call.args[2], call.args[3])?;
    SortedSet::update(call.view, call.key, |set| {
        let (ranks, mut quota) = (bounds.ranks(set, Direction::Forward)?, empty_quota.clone());
        if span(&ranks) < set.len() {
            // The members are copied in order to remove them from the member index.
            set.for_each(ranks.clone(), Direction::Forward, |member, _| quota.charge(member))?;
        }
        call.reply.count(span(&ranks));
        Ok(set.remove_range(ranks)?)
    })
}
