//! `SORT` and `SORT_RO`. Strings compare by their bytes, and ties are ordered by element.

use gridkv_cluster::model::token::database::Database;

use super::algebra::collector;
use super::*;
use crate::commands::table::lookup;
use crate::error::{Error, Halt};
use crate::root::Kind;
use crate::shard::view::task_reads::Usage;
use crate::types::btree::open::collection_kind;
use crate::types::hash::read_field;
use crate::types::{List, Members, SortedSet, window};

/// The number of elements whose patterns are fetched together.
const READ_AHEAD_COUNT: usize = 1_024;

struct Sort<'a> {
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
            database: Database::of(args[1]),
            by: None,
            gets: Vec::new(),
            target: None,
            direction: Direction::Forward,
            limit: (0, -1),
            is_alphabetic: false,
            is_sorted: true,
        };
        let may_read_all_keys = || lookup(args).is_some_and(|it| scope.may_read_all_keys(it, args));
        let mut options = Options(&args[2..]);
        while let Some(option) = options.keyword() {
            let mut pattern = || match options.value()? {
                pattern if !pattern.contains(&b'*') || may_read_all_keys() => Ok(pattern),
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

    /// Returns the elements to sort, or the final selection if there is nothing to sort.
    fn load(&mut self, view: &mut View, key: Key<'_>, quota: &mut Quota) -> Result<Vec<Vec<u8>>> {
        let (kind, mut elements) = (collection_kind(view, key)?, Vec::new());
        if kind == Some(Kind::Set) && !self.is_sorted {
            // A set has no order to keep.
            (self.is_sorted, self.is_alphabetic, self.by) = (true, true, None);
        }
        let ranks = |len| if self.is_sorted { 0..len } else { self.window(len, self.direction) };
        let mut collect = collector(&mut elements, quota);
        match kind {
            Some(Kind::Set) => {
                Members::read(view, key, Kind::Set, |set| set.for_each(ranks(set.len()), collect))
            }
            Some(Kind::SortedSet) => SortedSet::read(view, key, |set| {
                set.for_each(ranks(set.len()), self.direction, collect)
            }),
            _ => List::read(view, key, |list| {
                list.for_each(ranks(list.len()), self.direction, move |it| collect(it, 0.0))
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

/// Returns the value of each pattern for each element.
fn look_up(
    scope: &mut TxnScope<'_>,
    database: Database,
    elements: &[Vec<u8>],
    patterns: &[&[u8]],
    quota: &mut Quota,
) -> Result<Vec<Option<Vec<u8>>>> {
    let mut values = Vec::new();
    for elements in elements.chunks(READ_AHEAD_COUNT.div_ceil(patterns.len())) {
        let mut sources = Vec::new();
        for element in paced(elements) {
            for pattern in patterns {
                quota.charge(if pattern.len() > element.len() { pattern } else { element })?;
                sources.push(substitute(scope, database, pattern, element)?);
            }
        }
        let keys = sources
            .iter()
            .filter_map(|it| if let Source::Key(key, _) = it { Some(key) } else { None });
        scope.view.read_ahead_keys(keys.map(|key| (&key[..], Usage::Access)))?;
        for source in sources {
            let value = match scope.view.run_paced(|view| source.read(view)) {
                Err(Halt::Error(Error::WrongType)) => None,
                value => value?,
            };
            value.iter().try_for_each(|value| quota.charge(value))?;
            values.push(value);
        }
    }
    Ok(values)
}

/// What a pattern refers to for one element.
enum Source<'a> {
    Constant(Option<&'a [u8]>),
    /// A string, or a field of a hash.
    Key(Vec<u8>, Option<&'a [u8]>),
}

impl Source<'_> {
    fn read(&self, view: &mut View) -> crate::error::Result<Option<Vec<u8>>> {
        match self {
            Self::Constant(value) => Ok(value.map(<[u8]>::to_vec)),
            Self::Key(key, None) => Ok(view.read(view.key(key))?.map(|it| it.value.to_vec())),
            Self::Key(key, Some(field)) => {
                read_field(view, view.key(key), field, |it| Some(it?.value.to_vec()))
            }
        }
    }
}

/// Evaluates `#`, `prefix*suffix` or `prefix*suffix->field` for one element.
fn substitute<'a>(
    scope: &mut TxnScope<'_>,
    database: Database,
    pattern: &'a [u8],
    element: &'a [u8],
) -> Result<Source<'a>> {
    let Some(star) = memchr::memchr(b'*', pattern) else {
        return Ok(Source::Constant((pattern == b"#").then_some(element)));
    };
    let rest = &pattern[star + 1..];
    let arrow = memchr::memmem::find(rest, b"->").filter(|at| at + 2 < rest.len());
    let name = [database.prefix(), &pattern[..star], element, &rest[..arrow.unwrap_or(rest.len())]]
        .concat();
    if !database.contains(&name) {
        return Ok(Source::Constant(None));
    }
    scope.claim(&name).map_err(|failure| match failure {
        Failure::Text(_) => error("the patterns of SORT need the hash tag of its key here"),
        other => other,
    })?;
    Ok(Source::Key(name, arrow.map(|at| &rest[at + 2..])))
}

/// `SORT key [BY pattern] [LIMIT offset count] [GET pattern ...] [ASC | DESC] [ALPHA] [STORE key]`,
/// and `SORT_RO`, which has no `STORE`.
pub(crate) fn sort(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let (mut sort, quota) = (Sort::parse(scope, args)?, &mut scope.view.quota());
    let (view, key) = locate(scope, args[1]);
    let mut elements = sort.load(view, key, quota)?;
    if sort.is_sorted {
        elements = sort.order(scope, elements, quota)?;
    }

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
    let (view, key) = locate(scope, target);
    List::replace(view, key, |list| {
        values
            .into_iter()
            .try_for_each(|it| Ok(list.push(Direction::Backward, &it.unwrap_or_default())?))
    })
}
