//! Axes: maps values to positions and chooses tick labels.
//!
//! A range stores its ends in projected form: the value itself, its logarithm, or the number of
//! nines of a quantile.

use crate::report::units::trim_zeros;

/// Relative tolerance for rounding errors in the ends of a range.
const EPSILON: f64 = 1e-9;

/// Tolerance for rounding errors in ticks, relative to the step or the length of the axis.
const TICK_EPSILON: f64 = 1e-6;

/// Limits within which arithmetic on plotted values neither overflows nor underflows.
const MAGNITUDE_MAX: f64 = 1e300;
const MAGNITUDE_MIN: f64 = 1e-300;

/// The approximate number of steps to which a range is rounded.
const ROUNDING_STEPS: usize = 6;

/// An axis of a plot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Axis {
    /// The axis title.
    pub label: String,
    /// The unit; empty for none.
    pub unit: String,
    /// The scale.
    pub scale: Scale,
}

/// The mapping of values to positions along an axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scale {
    /// Linear.
    Linear,
    /// Linear with integer ticks, for counts.
    Integer,
    /// Logarithmic. Values that are not positive are omitted.
    Log,
    /// Quantiles in `[0, 1)`, placed by the logarithm of `1 / (1 - q)`, so that each additional
    /// nine has the same width.
    Percentile,
}

impl Scale {
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Linear | Self::Integer => "linear",
            Self::Log => "log",
            Self::Percentile => "percentile",
        }
    }

    /// Projects `value` onto the scale. Returns `None` if it cannot be plotted.
    pub(super) fn project(self, value: f64) -> Option<f64> {
        let is_in_range = value.is_finite() && value.abs() <= MAGNITUDE_MAX;
        match self {
            Self::Linear | Self::Integer => is_in_range.then_some(value),
            Self::Log => (is_in_range && value >= MAGNITUDE_MIN).then(|| value.log10()),
            Self::Percentile => (0.0..1.0).contains(&value).then(|| -(1.0 - value).log10()),
        }
    }
}

/// A labeled position on an axis.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Tick {
    /// From 0 to 1 along the axis.
    pub(super) position: f64,
    pub(super) label: String,
    /// Major ticks take priority if not all labels fit.
    pub(super) is_major: bool,
}

/// The visible range of an axis.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct AxisRange {
    scale: Scale,
    low: f64,
    high: f64,
}

impl AxisRange {
    /// Returns the smallest range that contains all plottable values, or `None` if no value is
    /// plottable.
    pub(super) fn enclosing(scale: Scale, values: impl Iterator<Item = f64>) -> Option<Self> {
        let mut projected = values.filter_map(|it| scale.project(it));
        let first = projected.next()?;
        let (low, high) =
            projected.fold((first, first), |(low, high), it| (low.min(it), high.max(it)));
        // Widen a range that consists of a single value.
        Some(match scale {
            Scale::Percentile => Self { scale, low: 0.0, high: high.max(1.0) },
            Scale::Log if high - low < EPSILON => Self { scale, low: low - 0.2, high: high + 0.2 },
            Scale::Linear | Scale::Integer if high - low <= EPSILON * high.abs().max(low.abs()) => {
                let margin = if low.abs() < 1e-290 { 1.0 } else { low.abs() * 0.1 };
                let floor = if low >= 0.0 { 0.0 } else { f64::MIN };
                Self { scale, low: (low - margin).max(floor), high: high + margin }
            }
            Scale::Log | Scale::Linear | Scale::Integer => Self { scale, low, high },
        })
    }

    /// Extends the range to the nearest ticks.
    pub(super) fn rounded(self) -> Self {
        let Self { scale, low, high } = self;
        match scale {
            Scale::Percentile => self,
            Scale::Linear | Scale::Integer => {
                let step = tick_step(low, high, ROUNDING_STEPS);
                let (first, last) =
                    ((low / step + EPSILON).floor(), (high / step - EPSILON).ceil());
                Self { scale, low: first * step, high: last * step }
            }
            Scale::Log if self.is_narrow() => {
                let (first, last) = (10_f64.powf(low), 10_f64.powf(high));
                let step = tick_step(first, last, ROUNDING_STEPS);
                let below = ((first / step + EPSILON).floor() * step).log10();
                let above = ((last / step - EPSILON).ceil() * step).log10();
                Self { scale, low: if below.is_finite() { below } else { low }, high: above }
            }
            Scale::Log => {
                let mantissa = |it: f64| 10_f64.powf(it - it.floor());
                let below =
                    [5.0, 2.0].into_iter().find(|it| *it <= mantissa(low) * (1.0 + EPSILON));
                let above =
                    [1.0, 2.0, 5.0].into_iter().find(|it| *it >= mantissa(high) * (1.0 - EPSILON));
                Self {
                    scale,
                    low: low.floor() + below.unwrap_or(1.0).log10(),
                    high: high.floor() + above.unwrap_or(10.0).log10(),
                }
            }
        }
    }

    /// Returns true if a logarithmic range spans well under a decade, so that it contains few or
    /// none of the 1, 2 and 5 ticks.
    fn is_narrow(&self) -> bool {
        self.scale == Scale::Log && self.high - self.low < 0.7
    }

    /// Returns the relative position of `value` (0 to 1 inside the range), or `None` if it cannot
    /// be plotted.
    pub(super) fn position(&self, value: f64) -> Option<f64> {
        Some((self.scale.project(value)? - self.low) / (self.high - self.low))
    }

    /// Returns about `count` ticks, in ascending order.
    pub(super) fn ticks(&self, count: usize) -> Vec<Tick> {
        match self.scale {
            Scale::Linear => self.even_ticks(self.low, self.high, count),
            Scale::Integer => {
                let integer_count = count.min((self.high - self.low).max(1.0) as usize);
                let ticks = self.even_ticks(self.low, self.high, integer_count);
                // The range may contain no integer.
                if ticks.is_empty() { self.even_ticks(self.low, self.high, count) } else { ticks }
            }
            Scale::Log if self.is_narrow() => {
                self.even_ticks(10_f64.powf(self.low), 10_f64.powf(self.high), count)
            }
            Scale::Log => self.decade_ticks(count),
            Scale::Percentile => self.percentile_ticks(),
        }
    }

    fn tick(&self, value: f64, label: String, is_major: bool) -> Option<Tick> {
        let position = self.position(value)?;
        let is_visible = (-TICK_EPSILON..=1.0 + TICK_EPSILON).contains(&position);
        is_visible.then_some(Tick { position, label, is_major })
    }

    fn even_ticks(&self, low: f64, high: f64, count: usize) -> Vec<Tick> {
        let step = tick_step(low, high, count);
        let first = (low / step - TICK_EPSILON).ceil();
        let largest = low.abs().max(high.abs());
        // Generate more candidates than can fit; `tick` drops those beyond the range.
        let values = (0..=4 * count).map(|index| (first + index as f64) * step);
        values.filter_map(|it| self.tick(it, tick_label(it, step, largest), true)).collect()
    }

    fn decade_ticks(&self, count: usize) -> Vec<Tick> {
        // The ends are logarithms of `f64` values, so their magnitude is at most a few hundred.
        let (first, last) = (self.low.floor() as i32, self.high.ceil() as i32);
        let decade_count = usize::try_from(last - first).unwrap_or(0);
        let stride = decade_count.div_ceil(count.max(1)).max(1);
        let largest = 10_f64.powf(self.high);
        let mantissas: &[f64] = if decade_count <= count { &[1.0, 2.0, 5.0] } else { &[1.0] };
        let decades = (first..=last).filter(|it| it.rem_euclid(stride as i32) == 0);
        let values = decades.flat_map(|decade| {
            mantissas.iter().map(move |mantissa| (mantissa * 10_f64.powi(decade), *mantissa <= 1.0))
        });
        values.filter_map(|(it, major)| self.tick(it, tick_label(it, it, largest), major)).collect()
    }

    fn percentile_ticks(&self) -> Vec<Tick> {
        let mut ticks = vec![
            self.tick(0.0, "0".to_owned(), true),
            self.tick(0.5, "50 %".to_owned(), false),
            self.tick(0.9, "90 %".to_owned(), true),
            self.tick(0.99, "99 %".to_owned(), true),
        ];
        // An `f64` can distinguish up to fifteen nines from 1.
        ticks.extend((3..=15).map(|nines| {
            let label = format!("99.{} %", "9".repeat(nines - 2));
            self.tick(1.0 - 10_f64.powf(-(nines as f64)), label, true)
        }));
        ticks.into_iter().flatten().collect()
    }
}

/// Returns the spacing for about `count` evenly spaced ticks: 1, 2 or 5 times a power of ten.
fn tick_step(low: f64, high: f64, count: usize) -> f64 {
    let step_min = ((high - low) / count.max(1) as f64).max(MAGNITUDE_MIN);
    let decade = 10_f64.powf(step_min.log10().floor());
    let mantissa =
        [1.0, 2.0, 5.0].into_iter().find(|it| *it >= step_min / decade * (1.0 - EPSILON));
    mantissa.unwrap_or(10.0) * decade
}

/// Formats a tick label for an axis whose ticks are `step` apart and end at `largest`.
pub(super) fn tick_label(value: f64, step: f64, largest: f64) -> String {
    let size = value.abs();
    if size < step.abs() * TICK_EPSILON {
        return "0".to_owned();
    }
    if !(1e-4..1e15).contains(&largest) || size < 1e-4 {
        let text = format!("{value:.3e}");
        let (mantissa, exponent) = text.split_once('e').unwrap_or((&text, "0"));
        return format!("{}e{exponent}", trim_zeros(mantissa));
    }
    let (unit, suffix) = match size {
        1e12.. => (1e12, " T"),
        1e9.. => (1e9, " G"),
        1e6.. => (1e6, " M"),
        1e3.. if largest >= 1e4 => (1e3, " k"),
        _ => (1.0, ""),
    };
    // Use the fewest decimals that represent the step exactly.
    let is_whole = |decimals: &i32| {
        let scaled = step.abs() / unit * 10_f64.powi(*decimals);
        scaled > 0.5 && (scaled - scaled.round()).abs() < TICK_EPSILON * scaled
    };
    let decimals = (0..9).find(is_whole).unwrap_or(9);
    let text = format!("{:.*}", usize::try_from(decimals).unwrap_or(0), value / unit);
    format!("{}{suffix}", trim_zeros(&text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(scale: Scale, values: &[f64]) -> AxisRange {
        AxisRange::enclosing(scale, values.iter().copied()).unwrap()
    }

    fn labels(range: &AxisRange, count: usize) -> Vec<String> {
        range.ticks(count).into_iter().map(|it| it.label).collect()
    }

    #[test]
    fn counts_have_integer_ticks() {
        assert_eq!(labels(&range(Scale::Integer, &[1.0, 5.0]), 8), ["1", "2", "3", "4", "5"]);
        assert_eq!(labels(&range(Scale::Integer, &[1.0, 2.0]), 8), ["1", "2"]);
    }

    #[test]
    fn even_ticks_are_one_two_or_five_apart() {
        let labels = |high: f64| labels(&range(Scale::Linear, &[0.0, high]).rounded(), 6);
        assert_eq!(labels(1.0), ["0", "0.2", "0.4", "0.6", "0.8", "1"]);
        assert_eq!(labels(7.3), ["0", "2", "4", "6", "8"]);
        assert_eq!(labels(2_900.0), ["0", "500", "1000", "1500", "2000", "2500", "3000"]);
        assert_eq!(labels(29_000.0), ["0", "5 k", "10 k", "15 k", "20 k", "25 k", "30 k"]);
        assert_eq!(labels(1.15e6), ["0", "200 k", "400 k", "600 k", "800 k", "1 M", "1.2 M"]);
        assert_eq!(labels(4e-5), ["0", "1e-5", "2e-5", "3e-5", "4e-5"]);
    }

    #[test]
    fn even_ticks_go_through_zero() {
        let range = range(Scale::Linear, &[-3.0, 4.0]).rounded();
        assert_eq!(labels(&range, 6), ["-4", "-2", "0", "2", "4"]);
        assert_eq!(range.position(0.0), Some(0.5));
    }

    #[test]
    fn wide_decades_show_two_and_five() {
        let range = range(Scale::Log, &[0.3, 12_000.0]).rounded();
        let expected = ["0.2", "0.5", "1", "2", "5", "10", "20", "50", "100", "200", "500", "1 k"];
        assert_eq!(labels(&range, 8)[..12], expected);
        assert_eq!(labels(&range, 8).last().unwrap(), "20 k");
        assert_eq!(labels(&range, 3), ["1", "100", "10 k"]);
        let majors = range.ticks(8).into_iter().filter(|it| it.is_major).map(|it| it.label);
        assert_eq!(majors.collect::<Vec<_>>(), ["1", "10", "100", "1 k", "10 k"]);
    }

    #[test]
    fn part_of_a_decade_has_even_ticks() {
        let range = range(Scale::Log, &[110.0, 128.0]).rounded();
        assert_eq!(labels(&range, 6), ["110", "115", "120", "125", "130"]);
    }

    #[test]
    fn percentile_scale_spaces_nines_evenly() {
        let range = range(Scale::Percentile, &[0.0, 0.5, 0.9999, 1.0, f64::NAN]);
        assert_eq!(labels(&range, 8), ["0", "50 %", "90 %", "99 %", "99.9 %", "99.99 %"]);
        let positions: Vec<f64> = range.ticks(8).into_iter().map(|it| it.position).collect();
        for (position, expected) in positions.iter().zip([0.0, 0.0753, 0.25, 0.5, 0.75, 1.0]) {
            assert!((position - expected).abs() < 1e-3, "{position} is {expected}");
        }
        assert_eq!(range.position(1.0), None);
    }

    #[test]
    fn odd_values_leave_finite_ranges() {
        let extreme = [f64::NAN, f64::INFINITY, f64::NEG_INFINITY, f64::MAX, f64::MIN];
        for scale in [Scale::Linear, Scale::Integer, Scale::Log, Scale::Percentile] {
            assert_eq!(AxisRange::enclosing(scale, extreme.into_iter()), None);
            for values in [[0.0, 0.5], [0.5, 0.5], [1e-320, 0.1], [1e-9, 1e300], [-1e300, 1e-5]] {
                let Some(range) = AxisRange::enclosing(scale, extreme.into_iter().chain(values))
                else {
                    continue;
                };
                let range = range.rounded();
                assert!(range.low < range.high, "{scale:?} {values:?} {range:?}");
                let ticks = range.ticks(8);
                assert!((1..=32).contains(&ticks.len()), "{scale:?} {values:?} {ticks:?}");
                assert!(ticks.windows(2).all(|it| it[0].position < it[1].position), "{ticks:?}");
            }
        }
        assert_eq!(labels(&range(Scale::Linear, &[0.0]).rounded(), 4), ["0", "0.5", "1"]);
        assert_eq!(AxisRange::enclosing(Scale::Log, [0.0, -1.0].into_iter()), None);
    }
}
