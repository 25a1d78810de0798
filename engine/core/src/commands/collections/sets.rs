//! Commands on one set, and the sampling and scanning that sorted sets share with them.

use super::*;
use crate::coroutine::paced;
use crate::exec::KeyCall;
use crate::glob;
use crate::resp::Protocol;
use crate::resp::reply::write_double;
use crate::root::Kind;
use crate::types::btree::Direction;
use crate::types::{Members, Set, SortedSet};

/// A scan returns a collection of up to this many members in one call, as Redis does.
const SINGLE_SCAN_COUNT_MAX: u64 = 128;
/// Maximum number of members that one call of a scan examines.
const SCAN_COUNT_MAX: u64 = 100_000;
/// Step budget for matching a pattern: a few milliseconds, plus some steps per byte of a member.
const MATCH_STEPS_MAX: u64 = 5_000_000;
const MATCH_STEPS_PER_BYTE: u64 = 8;

/// The way in which an array of members includes their scores.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Scores {
    Omitted,
    Flat,
    Paired,
}

impl Scores {
    /// Returns the layout of `WITHSCORES`.
    pub(super) fn included(reply: &Reply<'_>) -> Self {
        if reply.protocol() == Protocol::Resp3 { Self::Paired } else { Self::Flat }
    }

    pub(super) fn write_header(self, reply: &mut Reply<'_>, count: u64) {
        reply.array(count as usize * if self == Self::Flat { 2 } else { 1 });
    }

    /// Returns a function that writes one member.
    pub(super) fn writer(
        self,
        mut quota: Quota,
        reply: &mut Reply<'_>,
    ) -> impl FnMut(&[u8], f64) -> Result {
        move |member, score| {
            if self == Self::Paired {
                reply.array(2);
            }
            quota.write(reply, member)?;
            if self != Self::Omitted {
                reply.double(score);
            }
            Ok(())
        }
    }
}

/// `SADD key member [member ...]`
pub(crate) fn add(call: &mut KeyCall<'_, '_>) -> Result {
    Set::update(call.view, call.key, |set| {
        set.members().preload(&call.args[2..])?;
        count_changes(&call.args[2..], |it| set.insert(it)).map(|count| call.reply.count(count))
    })
}

/// `SREM key member [member ...]`
pub(crate) fn remove(call: &mut KeyCall<'_, '_>) -> Result {
    Set::update(call.view, call.key, |set| {
        set.members().preload(&call.args[2..])?;
        count_changes(&call.args[2..], |it| set.remove(it)).map(|count| call.reply.count(count))
    })
}

/// `SCARD key`
pub(crate) fn len(call: &mut KeyCall<'_, '_>) -> Result {
    Set::read(call.view, call.key, |set| Ok(set.members().len())).map(|len| call.reply.count(len))
}

/// `SISMEMBER key member`
pub(crate) fn contains(call: &mut KeyCall<'_, '_>) -> Result {
    look_up(call, Kind::Set, |reply, score| reply.integer(score.is_some().into()))
}

/// `SMISMEMBER key member [member ...]`
pub(crate) fn contains_many(call: &mut KeyCall<'_, '_>) -> Result {
    call.reply.array(call.args.len() - 2);
    contains(call)
}

/// Calls `write` with the score of each member that the request names.
pub(super) fn look_up(
    call: &mut KeyCall<'_, '_>,
    kind: Kind,
    write: impl Fn(&mut Reply<'_>, Option<f64>),
) -> Result {
    Members::read(call.view, call.key, kind, |members| {
        members.preload(&call.args[2..])?;
        for member in &call.args[2..] {
            write(&mut call.reply, members.score(member)?);
        }
        Ok(())
    })
}

/// `SMEMBERS key`
pub(crate) fn members(call: &mut KeyCall<'_, '_>) -> Result {
    Members::read(call.view, call.key, Kind::Set, |members| {
        call.reply.set(members.len() as usize);
        let quota = members.0.quota();
        members.for_each(0..members.len(), Scores::Omitted.writer(quota, &mut call.reply))
    })
}

/// `SMOVE source destination member`
pub(crate) fn move_member(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    scope.atomically(|scope| {
        let (view, source) = locate(scope, args[1]);
        let exists = view.contains(source)?;
        let is_member = Set::update(view, source, |set| match args[1] == args[2] {
            true => set.members().score(args[3]).map(|score| score.is_some()),
            false => set.remove(args[3]),
        })?;
        if exists {
            let (view, target) = locate(scope, args[2]);
            Set::update(
                view,
                target,
                |set| if is_member { set.insert(args[3]) } else { Ok(false) },
            )?;
        }
        reply.integer(is_member.into());
        Ok(())
    })
}

/// `SPOP key [count]`
pub(crate) fn pop(call: &mut KeyCall<'_, '_>) -> Result {
    let empty_quota = call.view.quota();
    let count = pop_count(&call.args[2..])?;
    let rng = &mut call.view.rng().fork();
    Set::update(call.view, call.key, |set| {
        empty_quota.clone().charge_count(count.unwrap_or(1).min(set.members().len()))?;
        let positions = set.members().sample(rng, count.unwrap_or(1))?;
        match count {
            Some(_) => call.reply.set(positions.len()),
            None if positions.is_empty() => call.reply.null(),
            None => {}
        }
        let quota = set.0.quota();
        set.members().for_each_at(&positions, Scores::Omitted.writer(quota, &mut call.reply))?;
        Ok(set.remove_at(&positions)?)
    })
}

/// `SRANDMEMBER key [count]`
pub(crate) fn random(call: &mut KeyCall<'_, '_>) -> Result {
    if call.args.len() > 3 {
        return Err(Failure::Syntax);
    }
    let count = call.args.get(2).map(|count| symmetric_integer(count)).transpose()?;
    write_sample(call, Kind::Set, count, Scores::Omitted)
}

/// Replies with one random member, or with an array of `count`. A negative count allows repeats.
pub(super) fn write_sample(
    call: &mut KeyCall<'_, '_>,
    kind: Kind,
    count: Option<i64>,
    scores: Scores,
) -> Result {
    let empty_quota = call.view.quota();
    let (rng, size) = (&mut call.view.rng().fork(), count.map_or(1, i64::unsigned_abs));
    if count < Some(0) {
        call.view.charge_work(usize::try_from(size.min(1 << 20)).unwrap_or(0) * 16)?;
    }
    Members::read(call.view, call.key, kind, |members| {
        let len = members.len();
        let positions = if len > 0 && count.is_none_or(i64::is_negative) {
            empty_quota.clone().charge_count(size)?;
            paced(0..size).map(|_| rng.u64(..len)).collect()
        } else {
            empty_quota.clone().charge_count(size.min(len))?;
            members.sample(rng, size)?
        };
        match count {
            Some(_) => scores.write_header(&mut call.reply, positions.len() as u64),
            None if len == 0 => call.reply.null(),
            None => {}
        }
        let quota = members.0.quota();
        members.for_each_at(&positions, scores.writer(quota, &mut call.reply))
    })
}

/// `SSCAN key cursor [MATCH pattern] [COUNT count]`
pub(crate) fn scan(call: &mut KeyCall<'_, '_>) -> Result {
    scan_members(call, Kind::Set)
}

/// Runs one call of a scan. A member that exists throughout the scan is returned exactly once.
pub(super) fn scan_members(call: &mut KeyCall<'_, '_>, kind: Kind) -> Result {
    let empty_quota = call.view.quota();
    let cursor: u64 = text(call.args[2]).parse().map_err(|_| error("invalid cursor"))?;
    let reply = &mut call.reply;
    Members::read(call.view, call.key, kind, |members| {
        let (mut pattern, mut count, mut has_scores) = (None, 10, kind == Kind::SortedSet);
        let mut options = Options(if members.len() == 0 { &[] } else { &call.args[3..] });
        while let Some(option) = options.keyword() {
            match &*option {
                "MATCH" => pattern = Some(options.value()?),
                "COUNT" => count = clamped(options.value()?)?,
                "NOSCORES" if kind == Kind::SortedSet => has_scores = false,
                "NOSCORES" => return Err(error("NOSCORES option can only be used in ZSCAN")),
                "NOVALUES" => return Err(error("NOVALUES option can only be used in HSCAN")),
                _ => return Err(Failure::Syntax),
            }
            ensure(count > 0, "syntax error")?;
        }
        let count = if members.len() <= SINGLE_SCAN_COUNT_MAX { u64::MAX } else { count };
        let (positions, next) = members.scan(cursor, count.min(SCAN_COUNT_MAX))?;
        reply.array(2);
        reply.bulk(itoa::Buffer::new().format(next).as_bytes());
        let (start, mut len, mut steps) = (reply.buffer().len(), 0, MATCH_STEPS_MAX);
        let (mut quota, mut digits) = (empty_quota.clone(), Vec::new());
        let visit = |member: &[u8], score| -> Result {
            steps += MATCH_STEPS_PER_BYTE * member.len() as u64;
            let is_match =
                pattern.map_or(Some(true), |it| glob::matches_within(it, member, &mut steps));
            if is_match.ok_or_else(|| Failure::limit("matching this pattern takes too long"))? {
                len += 1 + usize::from(has_scores);
                quota.write(reply, member)?;
                if has_scores {
                    digits.clear();
                    write_double(&mut digits, score);
                    reply.bulk(&digits);
                }
            }
            Ok(())
        };
        // Programs rely on the order in which Redis returns a small sorted set.
        if kind == Kind::SortedSet && positions == (0..members.len()) {
            SortedSet(members.0).for_each(positions, Direction::Forward, visit)?;
        } else {
            members.for_each(positions, visit)?;
        }
        insert_header(reply, start, |reply| reply.array(len));
        Ok(())
    })
}
