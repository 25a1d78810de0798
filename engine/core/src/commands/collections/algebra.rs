//! Union, intersection and difference of sets and sorted sets.
//!
//! A union reads all inputs. An intersection reads its smallest input, and a difference its first,
//! and they look up those members in the others. The result is built in memory, within a [`Quota`].

use super::sets::Scores;
use super::*;
use crate::root::Kind;
use crate::types::btree::node::key_prefix;
use crate::types::btree::open::collection_kind;
use crate::types::{Members, Set, SortedSet, Strings};

/// The operation, as a parameter of a handler.
pub(crate) const UNION: u8 = 0;
pub(crate) const INTERSECTION: u8 = 1;
pub(crate) const DIFFERENCE: u8 = 2;

/// The number of members that are looked up together.
const STEP_COUNT: u64 = 1_024;

/// A member and its score.
type Scored = (Vec<u8>, f64);

/// Returns a visitor that copies members to `out`.
pub(super) fn collector(
    out: &mut Vec<Scored>,
    quota: &mut Quota,
) -> impl FnMut(&[u8], f64) -> Result {
    |member, score| quota.charge(member).map(|()| out.push((member.to_vec(), score)))
}

/// The sum of opposite infinities, and the product of zero and infinity, count as zero.
const fn or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

#[derive(Clone, Copy)]
struct Input<'a> {
    key: Key<'a>,
    kind: Kind,
    len: u64,
    weight: f64,
}

struct Operation<'a> {
    operator: u8,
    inputs: Vec<Input<'a>>,
    aggregate: fn(f64, f64) -> f64,
    quota: Quota,
}

impl<'a> Operation<'a> {
    /// Checks that each key is absent, a set, or of `kind`.
    fn new(scope: &mut TxnScope<'_>, operator: u8, keys: &[&'a [u8]], kind: Kind) -> Result<Self> {
        let quota = scope.view.quota();
        let inputs = keys.iter().map(|key| {
            let (view, key) = locate(scope, key);
            let kind = collection_kind(view, key)?.filter(|it| *it == Kind::Set).unwrap_or(kind);
            Members::read(view, key, kind, |it| Ok(Input { key, kind, len: it.len(), weight: 1.0 }))
        });
        let inputs = inputs.collect::<Result<_>>()?;
        Ok(Self { operator, inputs, aggregate: |a, b| or_zero(a + b), quota })
    }

    /// Parses `numkeys key [key ...]` at position `at` of a sorted set command.
    fn parse(
        scope: &mut TxnScope<'_>,
        operator: u8,
        args: &'a [&'a [u8]],
        at: usize,
    ) -> Result<(Self, Options<'a>)> {
        let key_count = clamped(args[at])? as usize;
        if key_count == 0 {
            let name = command_name(args);
            return Err(error(format!("at least 1 input key is needed for '{name}' command")));
        }
        let (keys, rest) = args[at + 1..].split_at_checked(key_count).ok_or(Failure::Syntax)?;
        Ok((Self::new(scope, operator, keys, Kind::SortedSet)?, Options(rest)))
    }

    /// Parses the values of `WEIGHTS` or `AGGREGATE`.
    fn parse_option(&mut self, option: &str, options: &mut Options<'_>) -> Result {
        ensure(self.operator != DIFFERENCE, "syntax error")?;
        if option == "WEIGHTS" && options.0.len() >= self.inputs.len() {
            for input in &mut self.inputs {
                let weight = parse_score(options.value()?);
                input.weight = weight.ok_or_else(|| error("weight value is not a float"))?;
            }
            return Ok(());
        }
        self.aggregate = match (option, &*keyword(options.value()?)) {
            ("AGGREGATE", "SUM") => |a, b| or_zero(a + b),
            ("AGGREGATE", "MIN") => f64::min,
            ("AGGREGATE", "MAX") => f64::max,
            _ => return Err(Failure::Syntax),
        };
        Ok(())
    }

    fn load(&mut self, scope: &mut TxnScope<'_>, index: usize, out: &mut Vec<Scored>) -> Result {
        let Input { key, kind, weight, .. } = self.inputs[index];
        let mut collect = collector(out, &mut self.quota);
        Members::read(&mut *scope.view, key, kind, |members| {
            members.for_each(0..u64::MAX, |member, score| collect(member, or_zero(score * weight)))
        })
    }

    /// Passes the members of the intersection or difference to `keep`, until that returns false.
    fn filter(
        &self,
        scope: &mut TxnScope<'_>,
        mut keep: impl FnMut(&[u8], f64) -> Result<bool>,
    ) -> Result {
        let Input { key, kind, weight, len } = self.inputs[0];
        for start in (0..len).step_by(STEP_COUNT as usize) {
            let count = (len - start).min(STEP_COUNT) as usize;
            let (mut members, mut kept) =
                (Strings::with_capacity(count), Vec::with_capacity(count));
            let mut quota = scope.view.quota();
            Members::read(&mut *scope.view, key, kind, |it| {
                it.for_each(start..start + STEP_COUNT, |member, score| -> Result {
                    quota.charge(member)?;
                    members.push_with(|out| out.extend_from_slice(member));
                    kept.push((kept.len(), or_zero(score * weight)));
                    Ok(())
                })
            })?;
            for &Input { key, kind, weight, .. } in &self.inputs[1..] {
                let (mut scores, names) =
                    (vec![None; kept.len()], kept.iter().map(|it| members.get(it.0)));
                Members::read(&mut *scope.view, key, kind, |it| {
                    it.find_all(names, |index, score| scores[index] = Some(score * weight))
                })?;
                let mut scores = scores.into_iter();
                kept.retain_mut(|(_, score)| {
                    let other = scores.next().flatten();
                    *score = other.map_or(*score, |other| (self.aggregate)(*score, other));
                    other.is_some() == (self.operator == INTERSECTION)
                });
            }
            for (index, score) in kept {
                if !keep(members.get(index), score)? {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Returns the result, ordered by score and name.
    fn sorted(self, scope: &mut TxnScope<'_>) -> Result<Vec<Scored>> {
        let mut result = self.run(scope)?;
        result.iter_mut().for_each(|(_, score)| *score += 0.0);
        sort_by(&mut result, |a, b| a.1.total_cmp(&b.1).then_with(|| a.0.cmp(&b.0)));
        Ok(result)
    }

    /// Returns the members of all inputs, which may repeat.
    fn load_all(&mut self, scope: &mut TxnScope<'_>) -> Result<Vec<Scored>> {
        // Growing would copy the whole vector in one step.
        let len: u64 = self.inputs.iter().map(|input| input.len).sum();
        scope.view.quota().charge_count(len)?;
        let mut members = Vec::with_capacity(len as usize);
        (0..self.inputs.len()).try_for_each(|it| self.load(scope, it, &mut members))?;
        Ok(members)
    }

    fn run(mut self, scope: &mut TxnScope<'_>) -> Result<Vec<Scored>> {
        if self.operator != DIFFERENCE {
            self.inputs.sort_by_key(|input| input.len);
        }
        if self.operator != UNION {
            let (mut result, mut quota) = (Vec::new(), scope.view.quota());
            let mut collect = collector(&mut result, &mut quota);
            self.filter(scope, |member, score| collect(member, score).map(|()| true))?;
            drop(collect);
            return Ok(result);
        }
        let mut result = self.load_all(scope)?;
        sort_by(&mut result, |a, b| {
            (key_prefix(&a.0).cmp(&key_prefix(&b.0))).then_with(|| a.0.cmp(&b.0))
        });
        result.dedup_by(|next, kept| {
            checkpoint();
            let is_same = next.0 == kept.0;
            if is_same {
                kept.1 = (self.aggregate)(kept.1, next.1);
            }
            is_same
        });
        Ok(result)
    }

    /// Returns the size of the intersection, up to `limit`.
    fn count(mut self, scope: &mut TxnScope<'_>, limit: u64) -> Result<u64> {
        self.inputs.sort_by_key(|input| input.len);
        let mut count = 0;
        self.filter(scope, |_, _| {
            count += 1;
            Ok(count < limit)
        })?;
        Ok(count)
    }
}

/// `SUNION | SINTER | SDIFF key [key ...]`
pub(crate) fn sets<const OPERATOR: u8>(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let result = Operation::new(scope, OPERATOR, &args[1..], Kind::Set)?.run(scope)?;
    reply.set(result.len());
    paced(result).for_each(|(member, _)| reply.bulk(&member));
    Ok(())
}

/// `SUNIONSTORE | SINTERSTORE | SDIFFSTORE destination key [key ...]`
pub(crate) fn store_sets<const OPERATOR: u8>(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let mut operation = Operation::new(scope, OPERATOR, &args[2..], Kind::Set)?;
    let members =
        if OPERATOR == UNION { operation.load_all(scope)? } else { operation.run(scope)? };
    let (view, key) = locate(scope, args[1]);
    let count = Set::replace(view, key, |set| {
        set.fill(members.iter().map(|it| &it.0[..])).map(|()| set.members().len())
    })?;
    paced(members).for_each(drop);
    reply.count(count);
    Ok(())
}

/// `ZUNION | ZINTER | ZDIFF numkeys key [key ...] [WEIGHTS ...] [AGGREGATE ...] [WITHSCORES]`
pub(crate) fn sorted_sets<const OPERATOR: u8>(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let (mut operation, mut options) = Operation::parse(scope, OPERATOR, args, 1)?;
    let mut scores = Scores::Omitted;
    while let Some(option) = options.keyword() {
        match &*option {
            "WITHSCORES" => scores = Scores::included(reply),
            option => operation.parse_option(option, &mut options)?,
        }
    }
    let result = operation.sorted(scope)?;
    scores.write_header(reply, result.len() as u64);
    let mut write = scores.writer(scope.view.quota(), reply);
    paced(result).try_for_each(|(member, score)| write(&member, score))
}

/// `ZUNIONSTORE | ZINTERSTORE | ZDIFFSTORE destination numkeys key [key ...] [WEIGHTS ...]
/// [AGGREGATE ...]`
pub(crate) fn store_sorted_sets<const OPERATOR: u8>(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let (mut operation, mut options) = Operation::parse(scope, OPERATOR, args, 2)?;
    while let Some(option) = options.keyword() {
        operation.parse_option(&option, &mut options)?;
    }
    let result = operation.run(scope)?;
    store_scored(scope, args[1], result, reply)
}

/// Replaces a key by a sorted set of distinct members, and replies with their number.
pub(super) fn store_scored(
    scope: &mut TxnScope<'_>,
    key: &[u8],
    members: Vec<Scored>,
    reply: &mut Reply<'_>,
) -> Result {
    let (view, key) = locate(scope, key);
    reply.count(members.len() as u64);
    SortedSet::replace(view, key, |set| set.fill(&members))?;
    paced(members).for_each(drop);
    Ok(())
}

fn parse_limit(mut options: Options<'_>) -> Result<u64> {
    let mut limit = 0;
    while let Some(option) = options.keyword() {
        ensure(&option == "LIMIT", "syntax error")?;
        limit = at_least(0, options.value()?, "LIMIT can't be negative")?;
    }
    Ok(or_unlimited(limit))
}

/// `SINTERCARD numkeys key [key ...] [LIMIT limit]`
pub(crate) fn count_sets(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let key_count = at_least(1, args[1], "numkeys should be greater than 0")? as usize;
    let too_many = || error("Number of keys can't be greater than number of args");
    let (keys, rest) = args[2..].split_at_checked(key_count).ok_or_else(too_many)?;
    let limit = parse_limit(Options(rest))?;
    reply.count(Operation::new(scope, INTERSECTION, keys, Kind::Set)?.count(scope, limit)?);
    Ok(())
}

/// `ZINTERCARD numkeys key [key ...] [LIMIT limit]`
pub(crate) fn count_sorted_sets(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let (operation, options) = Operation::parse(scope, INTERSECTION, args, 1)?;
    reply.count(operation.count(scope, parse_limit(options)?)?);
    Ok(())
}
