//! Formats numbers for display: three significant digits, thousands separators and a suitable unit.

use crate::statistics::Estimate;

/// Placeholder for a value that was not measured.
const ABSENT: &str = "-";

/// Formats a value with three significant digits, since more would be noise: `0.123`, `12.3`,
/// `479,000`.
pub(crate) fn number(value: f64) -> String {
    // Round first, because rounding may carry into another digit.
    let rounded: f64 = format!("{value:.2e}").parse().unwrap_or(value);
    match rounded.abs() {
        0.0 => "0".to_owned(),
        ..1.0 => format!("{rounded:.3}"),
        ..10.0 => format!("{rounded:.2}"),
        ..100.0 => format!("{rounded:.1}"),
        _ if rounded < 0.0 => format!("-{}", count(-rounded as u64)),
        _ => count(rounded as u64),
    }
}

/// Formats an integer exactly: `1,234,567`.
pub(crate) fn count(number: u64) -> String {
    if number < 1000 {
        number.to_string()
    } else {
        format!("{},{:03}", count(number / 1000), number % 1000)
    }
}

/// Formats a duration given in microseconds.
pub(crate) fn time(micros: f64) -> String {
    match micros {
        ..999.5 => format!("{} us", number(micros)),
        ..999_500.0 => format!("{} ms", number(micros / 1e3)),
        _ => format!("{} s", number(micros / 1e6)),
    }
}

pub(crate) fn bytes(count: u64) -> String {
    for (unit, unit_bytes) in [("GiB", 1_u64 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)] {
        if count >= unit_bytes {
            return format!("{} {unit}", number(count as f64 / unit_bytes as f64));
        }
    }
    format!("{count} B")
}

/// Formats a fraction from 0 to 1 as a percentage without trailing zeros: `50 %`, `0.25 %`.
pub(crate) fn percent(share: f64) -> String {
    format!("{} %", trim_zeros(&number(share * 100.0)))
}

/// Strips trailing zeros from the fractional part of a number.
pub(crate) fn trim_zeros(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}

/// Formats a ratio: `0.75`, `1.15`, `12.3`.
pub(crate) fn factor(ratio: f64) -> String {
    if (0.1..1.0).contains(&ratio) { format!("{ratio:.2}") } else { number(ratio) }
}

/// Formats the confidence interval, if the estimate has one: `58,000 to 64,000`.
fn interval(estimate: Estimate, format: fn(f64) -> String) -> Option<String> {
    estimate.interval().map(|(low, high)| format!("{} to {}", format(low), format(high)))
}

/// Formats the confidence interval for a table, with a placeholder if there is none.
pub(crate) fn interval_cell(estimate: Option<Estimate>, format: fn(f64) -> String) -> String {
    estimate.and_then(|it| interval(it, format)).unwrap_or_else(|| ABSENT.to_owned())
}

/// Formats a mean with its confidence interval: `61,000 (58,000 to 64,000)`.
pub(crate) fn estimate(estimate: Estimate, format: fn(f64) -> String) -> String {
    format!("{}{}", format(estimate.mean), interval_suffix(estimate, format))
}

/// Formats the confidence interval in parentheses after a space. Returns an empty string if the
/// estimate has none.
pub(crate) fn interval_suffix(estimate: Estimate, format: fn(f64) -> String) -> String {
    interval(estimate, format).map(|it| format!(" ({it})")).unwrap_or_default()
}

pub(crate) fn or_absent<T>(value: Option<T>, format: impl FnOnce(T) -> String) -> String {
    value.map_or_else(|| ABSENT.to_owned(), format)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_three_digits_and_a_unit() {
        let texts = [0.1234, 9.996, 12.34, 999.6, 479_744.0, -1234.0, -0.0].map(number);
        assert_eq!(texts, ["0.123", "10.0", "12.3", "1,000", "480,000", "-1,230", "0"]);
        let times = [0.123, 999.6, 23_887.9, 2e6].map(time);
        assert_eq!(times, ["0.123 us", "1.00 ms", "23.9 ms", "2.00 s"]);
        assert_eq!([0.5, 1.0, 0.0025].map(percent), ["50 %", "100 %", "0.25 %"]);
        assert_eq!([999, 23_502_848].map(bytes), ["999 B", "22.4 MiB"]);
        assert_eq!(count(1_002_030), "1,002,030");
    }
}
