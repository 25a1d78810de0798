//! `SORT` and `SORT_RO`. Strings compare by their bytes, and ties are ordered by element.

use gridkv_cluster::model::token::database::Database;

use super::algebra::collector;
use super::*;
use crate::collections::Kind;
use crate::error::Error;
use crate::types::{List, Members, SortedSet, window};

/// Limits the elements, and the lookups for `GET`, of a request with patterns. It runs in one step.
const PATTERN_COUNT_MAX: u64 = 32 << 10;

struct Sort<'a> {
    count_max: u64,
    database: Database,
    by: Option<&'a [u8]>,
    gets: Vec<&'a [u8]>,
    target: Option<&'a [u8]>,
    direction: Direction,
    limit: (i64, i64),
    is_alphabetic: bool,
    /// False if a `BY` pattern is a constant, which keeps the order of the collection.
    is_sorted: bool,
}

impl<'a> Sort<'a> {
    fn parse(scope: &TxnScope<'_>, args: &'a [&'a [u8]]) -> Result<Self> {
        let mut sort = Self {
            count_max: if has_patterns(args) { PATTERN_COUNT_MAX } else { u64::MAX },
            database: Database::of(args[1]),
            by: None,
            gets: Vec::new(),
            target: None,
            direction: Direction::Forward,
            limit: (0, -1),
            is_alphabetic: false,
            is_sorted: true,
        };
        let mut options = Options(&args[2..]);
        while let Some(option) = options.keyword() {
            let mut pattern = || match options.value()? {
                pattern if !pattern.contains(&b'*') || scope.may_read_all_keys(args) => Ok(pattern),
                _ => Err(error(format!(
                    "{option} option of SORT denied due to insufficient ACL permissions."
                ))),
            };
            match &*option {
                "ASC" => sort.direction = Direction::Forward,
                "DESC" => sort.direction = Direction::Backward,
                "ALPHA" => sort.is_alphabetic = true,
                "LIMIT" => sort.limit = options.limit()?,
                "STORE" if is_keyword(args[0], "SORT") => sort.target = Some(options.value()?),
                "BY" => sort.is_sorted &= sort.by.insert(pattern()?).contains(&b'*'),
                "GET" => sort.gets.push(pattern()?),
                _ => return Err(Failure::Syntax),
            }
        }
        Ok(sort)
    }

    fn window(&self, len: u64, direction: Direction) -> Range<u64> {
        window(0..len, direction, self.limit.0.max(0).cast_unsigned(), self.limit.1.cast_unsigned())
    }

    fn check_count(&self, count: u64) -> Result {
        if count <= self.count_max {
            return Ok(());
        }
        Err(Failure::limit(format!(
            "SORT with patterns is limited to {PATTERN_COUNT_MAX} elements and as many GET lookups"
        )))
    }

    /// Returns the elements to sort, or the final selection if there is nothing to sort.
    fn load(&mut self, shard: &mut Shard, key: Key<'_>, quota: &mut Quota) -> Result<Vec<Vec<u8>>> {
        let (kind, mut elements) = (shard.collection_kind(key)?, Vec::new());
        if kind == Some(Kind::Set) && !self.is_sorted {
            // A set has no order to keep.
            (self.is_sorted, self.is_alphabetic, self.by) = (true, true, None);
        }
        let ranks = |len| {
            let ranks = if self.is_sorted { 0..len } else { self.window(len, self.direction) };
            self.check_count(ranks.end - ranks.start).map(|()| ranks)
        };
        let mut collect = collector(&mut elements, quota);
        match kind {
            Some(Kind::Set) => {
                Members::read(shard, key, Kind::Set, |set| set.for_each(ranks(set.len())?, collect))
            }
            Some(Kind::SortedSet) => SortedSet::read(shard, key, |set| {
                set.for_each(ranks(set.len())?, self.direction, collect)
            }),
            _ => List::read(shard, key, |list| {
                list.for_each(ranks(list.len())?, self.direction, move |it| collect(it, 0.0))
            }),
        }?;
        Ok(elements.into_iter().map(|(element, _)| element).collect())
    }

    fn order(
        &self,
        scope: &mut TxnScope<'_>,
        elements: Vec<Vec<u8>>,
        quota: &mut Quota,
    ) -> Result<Vec<Vec<u8>>> {
        let weights = look_up(scope, self.database, &elements, &[self.by.unwrap_or(b"#")], quota)?;
        let mut rows = Vec::with_capacity(elements.len());
        for (mut weight, element) in paced(weights).zip(elements) {
            let digits = weight.take_if(|_| !self.is_alphabetic);
            let number = digits.map_or(Some(0.0), |it| parse_score(&it));
            let invalid = || error("One or more scores can't be converted into double");
            rows.push((number.ok_or_else(invalid)? + 0.0, (weight, element)));
        }
        sort_by(&mut rows, |a, b| a.0.total_cmp(&b.0).then_with(|| a.1.cmp(&b.1)));
        if self.direction == Direction::Backward {
            rows.reverse();
        }
        let Range { start, end } = self.window(rows.len() as u64, Direction::Forward);
        let selected = paced(rows).zip(0..).filter(|(_, index)| (start..end).contains(index));
        Ok(selected.map(|((_, (_, element)), _)| element).collect())
    }
}

/// Returns the value of each pattern for each element. All missing records are requested at once.
fn look_up(
    scope: &mut TxnScope<'_>,
    database: Database,
    elements: &[Vec<u8>],
    patterns: &[&[u8]],
    quota: &mut Quota,
) -> Result<Vec<Option<Vec<u8>>>> {
    let (mut values, mut must_wait) = (Vec::new(), false);
    for element in paced(elements) {
        for pattern in patterns {
            quota.charge(if pattern.len() > element.len() { pattern } else { element })?;
            match substitute(scope, database, pattern, element) {
                Err(Failure::Store(Error::Busy)) => must_wait = true,
                Err(Failure::Store(Error::WrongType)) | Ok(None) => values.push(None),
                Ok(Some(value)) => quota.charge(&value).map(|()| values.push(Some(value)))?,
                Err(failure) => return Err(failure),
            }
        }
    }
    if must_wait { Err(Error::Busy.into()) } else { Ok(values) }
}

/// Evaluates `#`, `prefix*suffix` or `prefix*suffix->field` for one element.
fn substitute(
    scope: &mut TxnScope<'_>,
    database: Database,
    pattern: &[u8],
    element: &[u8],
) -> Result<Option<Vec<u8>>> {
    let Some(star) = memchr::memchr(b'*', pattern) else {
        return Ok((pattern == b"#").then(|| element.to_vec()));
    };
    let rest = &pattern[star + 1..];
    let arrow = memchr::memmem::find(rest, b"->").filter(|at| at + 2 < rest.len());
    let name = [database.prefix(), &pattern[..star], element, &rest[..arrow.unwrap_or(rest.len())]]
        .concat();
    if !database.contains(&name) {
        return Ok(None);
    }
    let is_ready = scope.claim(&name).map_err(|failure| match failure {
        Failure::Text(_) => error("the patterns of SORT need the hash tag of its key here"),
        other => other,
    })?;
    if !is_ready {
        return Err(Error::Busy.into());
    }
    let (shard, key) = locate(scope, &name);
    Ok(match arrow {
        Some(at) => shard.read_field(key, &rest[at + 2..], |it| Some(it?.value.to_vec()))?,
        None => shard.read(key)?.map(|record| record.value.to_vec()),
    })
}

/// Returns true if the request may read keys that it does not name. A task cannot lock those.
pub(crate) fn has_patterns(args: &[&[u8]]) -> bool {
    args[2..].iter().any(|arg| arg.contains(&b'*'))
}

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC | DESC] [ALPHA] [STORE key]`,
/// and `SORT_RO`, which has no `STORE`.
pub(crate) fn sort(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    if has_patterns(args) && !scope.is_in_script() {
        scope.run_in_one_step(None);
    }
    // This discards the placeholders for keys that are not locked yet.
    scope.atomically(|scope| run(scope, args, reply))
}

fn run(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let (mut sort, quota) = (Sort::parse(scope, args)?, &mut Quota::default());
    let (shard, key) = locate(scope, args[1]);
    let mut elements = sort.load(shard, key, quota)?;
    if sort.is_sorted {
        elements = sort.order(scope, elements, quota)?;
    }
    sort.check_count(elements.len().saturating_mul(sort.gets.len()) as u64)?;
    let values: Vec<_> = match &sort.gets[..] {
        [] => elements.into_iter().map(Some).collect(),
        patterns => look_up(scope, sort.database, &elements, patterns, quota)?,
    };
    let Some(target) = sort.target else {
        reply.array(values.len());
        paced(values).for_each(|value| reply.bulk_or_null(value.as_deref()));
        return Ok(());
    };
    reply.count(values.len() as u64);
    let (shard, key) = locate(scope, target);
    List::replace(shard, key, |list| {
        values
            .into_iter()
            .try_for_each(|it| Ok(list.push(Direction::Backward, &it.unwrap_or_default())?))
    })
}
