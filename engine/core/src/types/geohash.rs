//! Positions on the Earth as scores of a sorted set, and the areas in which they are searched.
//!
//! A score interleaves 26 bits of longitude with 26 bits of latitude (G. M. Morton, "A Computer
//! Oriented Geodetic Data Base", 1966). Each prefix of `2 * level` bits therefore names a
//! rectangular [`Cell`], whose members have consecutive scores. The limits, the radius of the Earth
//! and the rounding are those of Valkey 9.1, so scores and distances are identical.

use std::f64::consts::FRAC_PI_2;
use std::ops::{Range, RangeInclusive};

use arrayvec::ArrayVec;

/// The level of the smallest cells, which are about 0.6 m wide at the equator.
const LEVEL_MAX: u32 = 26;
const LONGITUDE_MAX: f64 = 180.0;
/// The limit of the Web Mercator projection.
const LATITUDE_MAX: f64 = 85.051_128_78;
const EARTH_RADIUS_METERS: f64 = 6_372_797.560_856;
/// Half the length of the equator in that projection.
const HALF_EQUATOR_METERS: f64 = 20_037_726.37;
/// Widens the bounds of an area by more than any rounding error. About 1 mm.
const MARGIN_DEGREES: f64 = 1e-8;

/// The scores of positions at the maximum longitude or latitude, which need a 27th bit and are
/// therefore in no cell.
pub(crate) const EDGE_SCORES: Range<u64> = 1 << (2 * LEVEL_MAX)..1 << (2 * LEVEL_MAX + 2);

/// Moves bit `n` to position `2 * n`.
fn spread(bits: u32) -> u64 {
    (0..u32::BITS).fold(0, |all, at| all | u64::from(bits >> at & 1) << (2 * at))
}

/// The inverse of [`spread`]. Ignores the odd bits.
fn gather(bits: u64) -> u32 {
    let mut bits = bits & 0x5555_5555_5555_5555;
    bits = (bits | bits >> 1) & 0x3333_3333_3333_3333;
    bits = (bits | bits >> 2) & 0x0f0f_0f0f_0f0f_0f0f;
    bits = (bits | bits >> 4) & 0x00ff_00ff_00ff_00ff;
    bits = (bits | bits >> 8) & 0x0000_ffff_0000_ffff;
    (bits | bits >> 16) as u32
}

/// Divides `-max..max` into `2^level` intervals, and returns the number of the one with `degrees`.
fn interval_of(degrees: f64, max: f64, level: u32) -> u32 {
    ((degrees + max) / (2.0 * max) * f64::from(1 << level)) as u32
}

/// The inverse of [`interval_of`].
fn interval(index: u32, max: f64, level: u32) -> RangeInclusive<f64> {
    let edge = |index: f64| index / f64::from(1 << level) * (2.0 * max) - max;
    edge(index.into())..=edge(f64::from(index) + 1.0)
}

/// A position in degrees.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Position {
    pub(crate) longitude: f64,
    pub(crate) latitude: f64,
}

impl Position {
    /// Returns true if the position has a score.
    pub(crate) fn is_valid(self) -> bool {
        self.longitude.abs() <= LONGITUDE_MAX && self.latitude.abs() <= LATITUDE_MAX
    }

    /// Returns the centre of the cell of a score. Any number yields a valid position.
    pub(crate) fn from_score(score: f64) -> Self {
        // A score that was not made from a position converts as in C on x86-64.
        let bits = match score {
            ..0.0 => (score as i64).cast_unsigned(),
            _ => u64::try_from(score as u128).unwrap_or(0),
        };
        let middle = |index, max: f64| {
            let degrees = interval(index, max, LEVEL_MAX);
            degrees.start().midpoint(*degrees.end()).min(max)
        };
        Self {
            longitude: middle(gather(bits >> 1), LONGITUDE_MAX),
            latitude: middle(gather(bits), LATITUDE_MAX),
        }
    }

    pub(crate) fn score(self) -> f64 {
        self.interleave(LATITUDE_MAX) as f64
    }

    fn interleave(self, latitude_max: f64) -> u64 {
        let column = interval_of(self.longitude, LONGITUDE_MAX, LEVEL_MAX);
        spread(column) << 1 | spread(interval_of(self.latitude, latitude_max, LEVEL_MAX))
    }

    /// Returns the standard geohash, whose latitudes extend to the poles. The last digit is zero.
    pub(crate) fn geohash(self) -> [u8; 11] {
        const DIGITS: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let bits = self.interleave(90.0) >> 2 << 5;
        std::array::from_fn(|at| DIGITS[(bits >> (50 - 5 * at)) as usize % DIGITS.len()])
    }

    /// Returns the great-circle distance in metres, by the haversine formula.
    pub(crate) fn distance(self, other: Self) -> f64 {
        let [from, to] = [self, other].map(|it| it.latitude.to_radians());
        let east = ((other.longitude.to_radians() - self.longitude.to_radians()) / 2.0).sin();
        if east == 0.0 {
            return EARTH_RADIUS_METERS * (to - from).abs();
        }
        let north = ((to - from) / 2.0).sin();
        let haversine = north * north + from.cos() * to.cos() * east * east;
        2.0 * EARTH_RADIUS_METERS * haversine.sqrt().min(1.0).asin()
    }

    /// Returns the direction of the mean of the unit vectors of `positions`.
    pub(crate) fn centroid(positions: &[Self]) -> Self {
        let mut sum = [0.0; 3];
        for position in crate::coroutine::paced(positions) {
            let (east, north) = (position.longitude.to_radians(), position.latitude.to_radians());
            let unit = [north.cos() * east.cos(), north.cos() * east.sin(), north.sin()];
            sum = std::array::from_fn(|axis| sum[axis] + unit[axis]);
        }
        let [x, y, z] = sum.map(|it| it / positions.len() as f64);
        Self { longitude: y.atan2(x).to_degrees(), latitude: z.atan2(x.hypot(y)).to_degrees() }
    }
}

/// One of the `4^level` rectangles into which the valid positions are divided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Cell {
    column: u32,
    row: u32,
    level: u32,
}

impl Cell {
    pub(crate) fn scores(self) -> Range<u64> {
        let (prefix, shift) =
            (spread(self.column) << 1 | spread(self.row), 2 * (LEVEL_MAX - self.level));
        prefix << shift..(prefix + 1) << shift
    }

    /// Returns the four cells of the next level in score order, if there is one.
    pub(crate) fn quarters(self) -> Option<[Self; 4]> {
        let Self { column, row, level } = self;
        let quarter =
            |at: u32| Self { column: 2 * column + at / 2, row: 2 * row + at % 2, level: level + 1 };
        (level < LEVEL_MAX).then(|| [0, 1, 2, 3].map(quarter))
    }

    fn longitudes(self) -> RangeInclusive<f64> {
        interval(self.column, LONGITUDE_MAX, self.level)
    }

    fn latitudes(self) -> RangeInclusive<f64> {
        interval(self.row, LATITUDE_MAX, self.level)
    }
}

/// The outline of an [`Area`]. Lengths are in metres.
#[derive(Clone, Debug)]
pub(crate) enum Shape {
    Circle {
        radius: f64,
    },
    /// The width is measured at the latitude of each position.
    Box {
        width: f64,
        height: f64,
    },
    /// The edges are straight lines in the plane of longitude and latitude.
    Polygon(Vec<Position>),
}

/// A part of the surface, with a rectangle that encloses it.
#[derive(Debug)]
pub(crate) struct Area {
    centre: Position,
    shape: Shape,
    /// These extend beyond 180 degrees if the area crosses the antimeridian.
    longitudes: RangeInclusive<f64>,
    latitudes: RangeInclusive<f64>,
}

impl Area {
    /// Distances are measured from `centre`. Linear in the number of vertices.
    pub(crate) fn new(centre: Position, shape: Shape) -> Self {
        let widened = |min: f64, max: f64| min - MARGIN_DEGREES..=max + MARGIN_DEGREES;
        let around = |middle: f64, radians: f64| {
            widened(middle - radians.to_degrees(), middle + radians.to_degrees())
        };
        // The angle whose sine is `sin(angle) / cos(latitude)`, if there is one.
        let widening = |angle: f64, latitude: f64| {
            let sine = angle.min(FRAC_PI_2).sin() / latitude.to_radians().cos();
            (sine < 0.999).then(|| sine.asin())
        };
        let (east, north) = match &shape {
            Shape::Circle { radius } => {
                let angle = radius / EARTH_RADIUS_METERS;
                (widening(angle, centre.latitude), angle)
            }
            Shape::Box { width, height } => {
                let north = height / 2.0 / EARTH_RADIUS_METERS;
                let highest = (centre.latitude.abs() + north.to_degrees()).min(LATITUDE_MAX);
                (widening(width / 4.0 / EARTH_RADIUS_METERS, highest).map(|it| 2.0 * it), north)
            }
            Shape::Polygon(vertices) => {
                let extent = |degrees: fn(&Position) -> f64| {
                    let all = vertices.iter().map(degrees);
                    widened(all.clone().fold(f64::MAX, f64::min), all.fold(f64::MIN, f64::max))
                };
                let (longitudes, latitudes) = (extent(|it| it.longitude), extent(|it| it.latitude));
                return Self { centre, shape, longitudes, latitudes };
            }
        };
        let longitudes = around(centre.longitude, east.unwrap_or(std::f64::consts::PI));
        Self { centre, shape, longitudes, latitudes: around(centre.latitude, north) }
    }

    /// Returns the number of edges that [`Area::distance_within`] examines.
    pub(crate) const fn edge_count(&self) -> usize {
        if let Shape::Polygon(vertices) = &self.shape { vertices.len() } else { 0 }
    }

    /// Returns the distance of a position from the centre, if it is within the area.
    pub(crate) fn distance_within(&self, position: Position) -> Option<f64> {
        let distance = || self.centre.distance(position);
        match &self.shape {
            _ if !self.latitudes.contains(&position.latitude) => None,
            Shape::Circle { radius } => Some(distance()).filter(|it| it <= radius),
            Shape::Box { width, height } => {
                let corner = Position { longitude: self.centre.longitude, ..position };
                (corner.distance(self.centre) <= height / 2.0
                    && position.distance(corner) <= width / 2.0)
                    .then(distance)
            }
            Shape::Polygon(vertices) => encloses(vertices, position).then(distance),
        }
    }

    fn overlaps_longitudes(&self, degrees: &RangeInclusive<f64>) -> bool {
        let shifted = |by: f64| degrees.start() + by..=degrees.end() + by;
        [0.0, -360.0, 360.0].into_iter().any(|by| overlap(&self.longitudes, &shifted(by)))
    }

    /// Returns false if no position of the cell is within the area.
    pub(crate) fn may_overlap(&self, cell: Cell) -> bool {
        overlap(&self.latitudes, &cell.latitudes()) && self.overlaps_longitudes(&cell.longitudes())
    }

    /// Returns false if no position of [`EDGE_SCORES`] is within the area.
    pub(crate) fn may_reach_edge(&self) -> bool {
        *self.latitudes.end() >= LATITUDE_MAX
            || self.overlaps_longitudes(&(LONGITUDE_MAX..=LONGITUDE_MAX))
    }

    /// Returns distinct cells that cover the area: that of the centre and its neighbours. Their
    /// size and order are usually Valkey's, and so is then the order of an unsorted result.
    pub(crate) fn cells(&self) -> ArrayVec<Cell, 9> {
        const STEPS: [(i32, i32); 9] =
            [(0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1)];
        let mut levels = (2..=self.first_level()).rev();
        let level = levels.find(|it| self.is_within_neighbours(self.centre_cell(*it))).unwrap_or(1);
        let (Cell { column, row, .. }, mut cells) = (self.centre_cell(level), ArrayVec::new());
        for (east, north) in STEPS {
            let step = |from: u32, by| from.wrapping_add_signed(by) % (1 << level);
            let cell = Cell { column: step(column, east), row: step(row, north), level };
            if !cells.contains(&cell) && self.may_overlap(cell) {
                cells.push(cell);
            }
        }
        cells
    }

    /// Returns the level whose cells are two to four times as wide as the radius of the area.
    fn first_level(&self) -> u32 {
        let radius = match &self.shape {
            Shape::Circle { radius } => *radius,
            Shape::Box { width, height } => width.hypot(*height) / 2.0,
            Shape::Polygon(_) => {
                let ends = |degrees: &RangeInclusive<f64>| [*degrees.start(), *degrees.end()];
                let corners = ends(&self.longitudes).into_iter().flat_map(|longitude| {
                    ends(&self.latitudes).map(|latitude| Position { longitude, latitude })
                });
                corners.map(|it| self.centre.distance(it)).fold(0.0, f64::max)
            }
        };
        // Cells are narrower near the poles.
        let narrowing = [66.0, 80.0].iter().filter(|it| self.centre.latitude.abs() > **it).count();
        let level = (HALF_EQUATOR_METERS / radius).log2().ceil() - 1.0 - narrowing as f64;
        (level as u32).min(LEVEL_MAX)
    }

    fn centre_cell(&self, level: u32) -> Cell {
        let index = |degrees, max| interval_of(degrees, max, level).min((1 << level) - 1);
        let column = index(self.centre.longitude, LONGITUDE_MAX);
        Cell { column, row: index(self.centre.latitude, LATITUDE_MAX), level }
    }

    fn is_within_neighbours(&self, cell: Cell) -> bool {
        let is_within = |inner: &RangeInclusive<f64>, middle: RangeInclusive<f64>, max: f64| {
            let size = middle.end() - middle.start();
            inner.start().max(-max) >= middle.start() - size
                && inner.end().min(max) <= middle.end() + size
        };
        is_within(&self.longitudes, cell.longitudes(), f64::INFINITY)
            && is_within(&self.latitudes, cell.latitudes(), LATITUDE_MAX)
    }
}

fn overlap(a: &RangeInclusive<f64>, b: &RangeInclusive<f64>) -> bool {
    a.start() <= b.end() && b.start() <= a.end()
}

/// Returns true if a ray to the east crosses an odd number of edges (M. Shimrat, "Algorithm 112:
/// Position of point relative to polygon", 1962).
fn encloses(vertices: &[Position], Position { longitude, latitude }: Position) -> bool {
    let edges = vertices.iter().zip(vertices.last().into_iter().chain(vertices));
    let crossed = edges.filter(|(a, b)| {
        let offset =
            || (b.longitude - a.longitude) * (latitude - a.latitude) / (b.latitude - a.latitude);
        (a.latitude > latitude) != (b.latitude > latitude) && longitude < offset() + a.longitude
    });
    crossed.count() % 2 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a position within `degrees` of `centre`, which may be on an edge of the map.
    fn near(rng: &mut fastrand::Rng, centre: Position, degrees: f64) -> Position {
        let mut offset = || (rng.f64() * 2.0 - 1.0) * degrees;
        let latitude = (centre.latitude + offset()).clamp(-LATITUDE_MAX, LATITUDE_MAX);
        let longitude = centre.longitude + offset();
        let wrapped = (longitude + 180.0).rem_euclid(360.0) - 180.0;
        Position {
            longitude: if rng.bool() { wrapped } else { longitude.clamp(-180.0, 180.0) },
            latitude,
        }
    }

    #[test]
    fn cells_cover_each_position_of_an_area_once() {
        let (rng, mut found_count) = (&mut fastrand::Rng::with_seed(1), 0);
        for round in 0..1_500 {
            let (centre, degrees) =
                (near(rng, Position::default(), 200.0), 400.0 / 2_f64.powi(rng.i32(0..28)));
            let mut length = || rng.f64() * degrees * 111_000.0;
            let area = match round % 3 {
                0 => Area::new(centre, Shape::Circle { radius: length() }),
                1 => Area::new(centre, Shape::Box { width: length(), height: length() }),
                _ => {
                    let vertices = [(); 5].map(|()| near(rng, centre, degrees));
                    Area::new(Position::centroid(&vertices), Shape::Polygon(vertices.into()))
                }
            };
            let mut ranges: Vec<_> = area.cells().into_iter().map(Cell::scores).collect();
            ranges.extend(area.may_reach_edge().then_some(EDGE_SCORES));
            let everywhere = Area { latitudes: -90.0..=90.0, ..area };
            for spread in [1.0, 10.0].repeat(10) {
                let score = near(rng, centre, spread * degrees).score();
                if everywhere.distance_within(Position::from_score(score)).is_some() {
                    let count = ranges.iter().filter(|it| it.contains(&(score as u64))).count();
                    assert_eq!(count, 1, "{score} in {everywhere:?}");
                    found_count += 1;
                }
            }
        }
        assert!(found_count > 3_000, "{found_count}");
    }

    #[test]
    fn quarters_divide_the_scores_in_order() {
        let cell = Cell { column: 5, row: 2, level: 3 };
        let quarters = cell.quarters().unwrap().map(Cell::scores);
        assert_eq!(quarters[0].start..quarters[3].end, cell.scores());
        assert!(quarters.windows(2).all(|pair| pair[0].end == pair[1].start));
    }
}
