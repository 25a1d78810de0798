//! Commands that find the members of a geospatial index within an area.
//!
//! A search reads up to nine cells around the centre. It divides each crowded cell further, and skips
//! the parts outside the rectangle that encloses the area. Its cost is O(log n) for each cell, plus
//! the number of members in and near that rectangle.

use super::algebra::store_scored;
use super::positions::{parse_position, parse_unit, write_distance, write_position};
use super::*;
use crate::exec::KeyCall;
use crate::types::geohash::{Area, Cell, EDGE_SCORES, Position, Shape};
use crate::types::{Cut, SortedSet, span};

/// The syntax of a command, as a parameter of its handler.
pub(crate) const SEARCH: u8 = 0;
pub(crate) const AROUND_POSITION: u8 = 1;
pub(crate) const AROUND_MEMBER: u8 = 2;

/// A cell with more members than this is divided.
const CELL_COUNT_MAX: u64 = 512;
/// The work of testing one member, in addition to that for each edge of a polygon.
const MEMBER_WORK: usize = 128;
const EDGE_WORK: usize = 4;
/// The work between two pauses.
const STEP_WORK: usize = 256 << 10;

/// Where the result may be stored.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Storing<'a> {
    Never,
    /// In the key after `STORE` or `STOREDIST`, if there is one.
    Optionally,
    Always(&'a [u8]),
}

#[derive(Clone, Copy)]
enum Centre<'a> {
    Position(Position),
    Member(&'a [u8]),
}

/// A member that was found, with its score and its distance in the unit of the request.
struct Found {
    member: Vec<u8>,
    score: f64,
    distance: f64,
}

/// The arguments of a search.
#[derive(Default)]
struct Query<'a> {
    centre: Option<Centre<'a>>,
    /// With the length of its unit in metres.
    shape: Option<(Shape, f64)>,
    order: Option<Direction>,
    count: Option<usize>,
    /// True if the search ends as soon as it has found `count` members.
    accepts_any: bool,
    has_distances: bool,
    has_scores: bool,
    has_positions: bool,
    target: Option<&'a [u8]>,
    stores_distances: bool,
}

fn parse_length(arg: &[u8], name: &str) -> Result<f64> {
    parse_score(arg).ok_or_else(|| error(format!("need numeric {name}")))
}

fn parse_circle(options: &mut Options<'_>) -> Result<(Shape, f64)> {
    let (radius, unit) = (options.value()?, options.value()?);
    let radius = parse_length(radius, "radius")?;
    ensure(radius >= 0.0, "radius cannot be negative")?;
    parse_unit(unit).map(|unit| (Shape::Circle { radius: radius * unit }, unit))
}

fn parse_box(options: &mut Options<'_>) -> Result<(Shape, f64)> {
    let (width, height, unit) = (options.value()?, options.value()?, options.value()?);
    let (width, height) = (parse_length(width, "width")?, parse_length(height, "height")?);
    ensure(width >= 0.0 && height >= 0.0, "height or width cannot be negative")?;
    parse_unit(unit).map(|unit| (Shape::Box { width: width * unit, height: height * unit }, unit))
}

fn parse_polygon(options: &mut Options<'_>) -> Result<(Shape, f64)> {
    let count: i32 =
        parse_number(options.value()?).ok_or_else(|| error("invalid number of vertices"))?;
    let count = count.max(0) as usize;
    let (pairs, _) = (options.0.split_off(..2 * count).filter(|_| count >= 3))
        .ok_or_else(|| error("GEOSEARCH BYPOLYGON must have at least 3 vertices"))?
        .as_chunks();
    let vertices = paced(pairs).map(|[longitude, latitude]| parse_position(longitude, latitude));
    Ok((Shape::Polygon(vertices.collect::<Result<_>>()?), 1.0))
}

impl<'a> Query<'a> {
    /// Parses the arguments that follow the source key.
    fn parse(syntax: u8, storing: Storing<'a>, args: &'a [&'a [u8]]) -> Result<Self> {
        let (mut query, mut options) = (Self::default(), Options(&args[2..]));
        if let Storing::Always(target) = storing {
            query.target = Some(target);
            options.value()?;
        }
        if syntax != SEARCH {
            let option = if syntax == AROUND_MEMBER { "FROMMEMBER" } else { "FROMLONLAT" };
            query.parse_area(option, &mut options)?;
            query.parse_area("BYRADIUS", &mut options)?;
        }
        while let Some(option) = options.keyword() {
            match (&*option, storing) {
                ("WITHDIST", _) => query.has_distances = true,
                ("WITHHASH", _) => query.has_scores = true,
                ("WITHCOORD", _) => query.has_positions = true,
                ("ANY", _) => query.accepts_any = true,
                ("ASC", _) => query.order = Some(Direction::Forward),
                ("DESC", _) => query.order = Some(Direction::Backward),
                ("COUNT", _) => {
                    query.count = Some(clamped(options.value()?)? as usize);
                    ensure(query.count != Some(0), "COUNT must be > 0")?;
                }
                ("STORE" | "STOREDIST", Storing::Optionally) => {
                    query.target = Some(options.value()?);
                    query.stores_distances = &option == "STOREDIST";
                }
                ("STOREDIST", Storing::Always(_)) => query.stores_distances = true,
                (option, _) if syntax == SEARCH => query.parse_area(option, &mut options)?,
                _ => return Err(Failure::Syntax),
            }
        }
        query.check(syntax, args[0])?;
        if query.count.is_some() && !query.accepts_any {
            query.order.get_or_insert(Direction::Forward);
        }
        Ok(query)
    }

    /// Parses the centre or the shape. A repeated option replaces its earlier values.
    fn parse_area(&mut self, option: &str, options: &mut Options<'a>) -> Result {
        let shape = self.shape.as_ref().map(|(shape, _)| shape);
        match (option, self.centre, shape) {
            ("BYPOLYGON", None, None | Some(Shape::Polygon(_))) => {
                self.shape = Some(parse_polygon(options)?);
            }
            (_, _, Some(Shape::Polygon(_))) => return Err(Failure::Syntax),
            ("FROMMEMBER", None | Some(Centre::Member(_)), _) => {
                self.centre = Some(Centre::Member(options.value()?));
            }
            ("FROMLONLAT", None | Some(Centre::Position(_)), _) => {
                let position = parse_position(options.value()?, options.value()?)?;
                self.centre = Some(Centre::Position(position));
            }
            ("BYRADIUS", _, None | Some(Shape::Circle { .. })) => {
                self.shape = Some(parse_circle(options)?);
            }
            ("BYBOX", _, None | Some(Shape::Box { .. })) => self.shape = Some(parse_box(options)?),
            _ => return Err(Failure::Syntax),
        }
        Ok(())
    }

    fn check(&self, syntax: u8, name: &[u8]) -> Result {
        if self.target.is_some() && self.detail_count() > 0 {
            let what =
                if syntax == SEARCH { "GEOSEARCHSTORE" } else { "STORE option in GEORADIUS" };
            let options = "WITHDIST, WITHHASH and WITHCOORD options";
            return Err(error(format!("{what} is not compatible with {options}")));
        }
        let missing = match (&self.shape, self.centre) {
            (Some((Shape::Polygon(_), _)), _) | (Some(_), Some(_)) => {
                let has_count = self.count.is_some() || !self.accepts_any;
                return ensure(has_count, "the ANY argument requires COUNT argument");
            }
            (_, None) => "FROMMEMBER or FROMLONLAT",
            (None, _) => "BYRADIUS, BYBOX and BYPOLYGON",
        };
        Err(error(format!("exactly one of {missing} can be specified for {}", text(name))))
    }

    fn detail_count(&self) -> usize {
        [self.has_distances, self.has_scores, self.has_positions].map(usize::from).iter().sum()
    }

    /// Returns the members to report, in their final order.
    fn run(&mut self, set: &mut SortedSet<'_, '_>) -> Result<Vec<Found>> {
        let Some((shape, unit)) = self.shape.take().filter(|_| set.len() > 0) else {
            return Ok(Vec::new());
        };
        let centre = match (self.centre, &shape) {
            (_, Shape::Polygon(vertices)) => Position::centroid(vertices),
            (Some(Centre::Position(position)), _) => position,
            (Some(Centre::Member(member)), _) => {
                let missing = || error(format!("member {} does not exist", text(member)));
                Position::from_score(set.members().score(member)?.ok_or_else(missing)?)
            }
            (None, _) => return Err(Failure::Syntax),
        };
        let (area, quota) = (Area::new(centre, shape), set.0.quota());
        let mut search = Search { query: self, area, unit, found: Vec::new(), quota };
        search.area.cells().into_iter().try_for_each(|cell| search.visit(set, cell))?;
        if search.area.may_reach_edge() {
            let ranks = ranks_of(set, EDGE_SCORES)?;
            search.scan(set, ranks)?;
        }
        search.keep_best();
        Ok(search.found)
    }

    fn write(&self, found: Vec<Found>, reply: &mut Reply<'_>, mut quota: Quota) -> Result {
        let detail_count = self.detail_count();
        reply.array(found.len());
        for Found { member, score, distance } in paced(found) {
            if detail_count > 0 {
                quota.charge_count(detail_count as u64)?;
                reply.array(1 + detail_count);
            }
            quota.write(reply, &member)?;
            if self.has_distances {
                write_distance(reply, distance);
            }
            if self.has_scores {
                reply.integer(score as i64);
            }
            if self.has_positions {
                write_position(reply, score);
            }
        }
        Ok(())
    }
}

fn ranks_of(set: &mut SortedSet<'_, '_>, scores: Range<u64>) -> Result<Range<u64>> {
    let mut rank = |score: u64| set.count_before(Cut::BeforeScore(score as f64));
    Ok(rank(scores.start)?..rank(scores.end)?)
}

/// A search in progress.
struct Search<'q> {
    query: &'q Query<'q>,
    area: Area,
    unit: f64,
    found: Vec<Found>,
    quota: Quota,
}

impl Search<'_> {
    fn is_complete(&self) -> bool {
        self.query.accepts_any && Some(self.found.len()) >= self.query.count
    }

    fn visit(&mut self, set: &mut SortedSet<'_, '_>, cell: Cell) -> Result {
        if self.is_complete() || !self.area.may_overlap(cell) {
            return Ok(());
        }
        let ranks = ranks_of(set, cell.scores())?;
        match cell.quarters().filter(|_| span(&ranks) > CELL_COUNT_MAX) {
            Some(quarters) => quarters.into_iter().try_for_each(|it| self.visit(set, it)),
            None => self.scan(set, ranks),
        }
    }

    /// Tests the members at `ranks`.
    fn scan(&mut self, set: &mut SortedSet<'_, '_>, mut ranks: Range<u64>) -> Result {
        let member_work = MEMBER_WORK + EDGE_WORK * self.area.edge_count();
        while !ranks.is_empty() && !self.is_complete() {
            let count = span(&ranks).min(STEP_WORK.div_ceil(member_work) as u64);
            set.0.source.charge(count as usize * member_work)?;
            set.for_each(ranks.start..ranks.start + count, Direction::Forward, |member, score| {
                self.test(member, score)
            })?;
            ranks.start += count;
            if self.query.count.is_some_and(|count| self.found.len() / 2 > count) {
                self.keep_best();
                self.quota = set.0.quota();
                paced(&self.found).try_for_each(|it| self.quota.charge(&it.member))?;
            }
        }
        Ok(())
    }

    fn test(&mut self, member: &[u8], score: f64) -> Result {
        if !self.is_complete()
            && let Some(metres) = self.area.distance_within(Position::from_score(score))
        {
            self.quota.charge(member)?;
            self.found.push(Found { member: member.to_vec(), score, distance: metres / self.unit });
        }
        Ok(())
    }

    /// Sorts the members if the request asks for it, and drops those beyond its count.
    fn keep_best(&mut self) {
        match self.query.order {
            Some(Direction::Forward) => {
                sort_by(&mut self.found, |a, b| a.distance.total_cmp(&b.distance));
            }
            Some(Direction::Backward) => {
                sort_by(&mut self.found, |a, b| b.distance.total_cmp(&a.distance));
            }
            None => {}
        }
        let count = self.query.count.unwrap_or(usize::MAX).min(self.found.len());
        paced(self.found.drain(count..)).for_each(drop);
    }
}

/// `GEOSEARCH key <FROMMEMBER member | FROMLONLAT longitude latitude> <BYRADIUS radius unit |
/// BYBOX width height unit> [options]`, `GEOSEARCH key BYPOLYGON count longitude latitude ...
/// [options]`, `GEORADIUS_RO key longitude latitude radius unit [options]` and
/// `GEORADIUSBYMEMBER_RO key member radius unit [options]`. The options are `[ASC | DESC]
/// [COUNT count [ANY]] [WITHCOORD] [WITHDIST] [WITHHASH]`.
pub(crate) fn search<const SYNTAX: u8>(call: &mut KeyCall<'_, '_>) -> Result {
    let mut query = Query::parse(SYNTAX, Storing::Never, call.args)?;
    let found = SortedSet::read(call.view, call.key, |set| query.run(set))?;
    query.write(found, &mut call.reply, call.view.quota())
}

/// `GEOSEARCHSTORE destination source ... [STOREDIST]`, and `GEORADIUS` and `GEORADIUSBYMEMBER`
/// with `[STORE key | STOREDIST key]`. The other arguments are those of [`search`].
pub(crate) fn store<const SYNTAX: u8>(
    scope: &mut TxnScope<'_>,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let (storing, source) = match SYNTAX {
        SEARCH => (Storing::Always(args[1]), args[2]),
        _ => (Storing::Optionally, args[1]),
    };
    let mut query = Query::parse(SYNTAX, storing, args)?;
    let (view, source) = locate(scope, source);
    let found = SortedSet::read(view, source, |set| query.run(set))?;
    let Some(target) = query.target else { return query.write(found, reply, view.quota()) };
    let scored = paced(found)
        .map(|it| (it.member, if query.stores_distances { it.distance } else { it.score }));
    store_scored(scope, target, scored.collect(), reply)
}
