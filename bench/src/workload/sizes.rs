//! Size distributions for keys and values.

use std::str::FromStr;

use fastrand::Rng;

/// The maximum size of a key or value, in bytes.
const BYTES_MAX: usize = 512 << 20;

/// A distribution of sizes in bytes.
#[derive(Clone, Debug, PartialEq)]
pub enum Sizes {
    /// A constant size.
    Fixed(usize),
    /// Uniform between the two sizes, inclusive.
    Uniform(usize, usize),
    /// A list of sizes with probabilities that sum to 1.
    Weighted(Vec<(usize, f64)>),
    /// A log-normal distribution: many small sizes and a few large ones. Sizes are clamped to
    /// `bytes_max`.
    LogNormal {
        /// The median.
        median: f64,
        /// The standard deviation of the logarithm; about 1 in web caches.
        sigma: f64,
        /// The maximum size.
        bytes_max: usize,
    },
}

impl Sizes {
    /// Draws a size.
    #[inline]
    pub fn draw(&self, rng: &mut Rng) -> usize {
        match self {
            Self::Fixed(bytes) => *bytes,
            Self::Uniform(min, max) => rng.usize(*min..=*max),
            Self::Weighted(parts) => Self::weighted_at(parts, rng.f64()),
            Self::LogNormal { median, sigma, bytes_max } => {
                // Box-Muller transform (1958). 1 - [0, 1) is never 0, so the logarithm is finite.
                let radius = (-2.0 * (1.0 - rng.f64()).ln()).sqrt();
                let normal = radius * (std::f64::consts::TAU * rng.f64()).cos();
                let bytes = (median * (sigma * normal).exp()).round();
                // A float-to-integer cast saturates.
                (bytes as usize).clamp(1, *bytes_max)
            }
        }
    }

    /// Returns the size of [`Sizes::Weighted`] at a quantile from 0 to 1.
    #[inline]
    pub(super) fn weighted_at(parts: &[(usize, f64)], mut quantile: f64) -> usize {
        let found = parts.iter().find(|(_, share)| {
            quantile -= share;
            quantile < 0.0
        });
        // Rounding can leave the sum of the shares just below the quantile.
        found.or_else(|| parts.last()).expect("the list is not empty").0
    }

    /// Returns the smallest possible size.
    pub fn min(&self) -> usize {
        match self {
            Self::Fixed(bytes) | Self::Uniform(bytes, _) => *bytes,
            Self::Weighted(parts) => parts.iter().map(|&(bytes, _)| bytes).min().unwrap_or(0),
            Self::LogNormal { .. } => 1,
        }
    }

    /// Returns the largest possible size.
    pub fn max(&self) -> usize {
        match self {
            Self::Fixed(bytes) | Self::Uniform(_, bytes) => *bytes,
            Self::Weighted(parts) => parts.iter().map(|&(bytes, _)| bytes).max().unwrap_or(0),
            Self::LogNormal { bytes_max, .. } => *bytes_max,
        }
    }

    /// Returns the mean size. For [`Sizes::LogNormal`], this ignores the clamping to `bytes_max`.
    pub fn mean(&self) -> f64 {
        match self {
            Self::Fixed(bytes) => *bytes as f64,
            Self::Uniform(min, max) => (min + max) as f64 / 2.0,
            Self::Weighted(parts) => parts.iter().map(|&(bytes, share)| bytes as f64 * share).sum(),
            Self::LogNormal { median, sigma, .. } => median * (sigma * sigma / 2.0).exp(),
        }
    }
}

const SYNTAX_HINT: &str = "expected a size such as 64, 16-1024 (uniform), 64:90,4096:10 (weighted) \
                        or lognormal:MEDIAN:SIGMA:MAX";

impl FromStr for Sizes {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bytes = |text: &str| match text.parse::<usize>() {
            Ok(bytes) if bytes <= BYTES_MAX => Ok(bytes),
            Ok(_) => Err(format!("{text} exceeds the maximum of {BYTES_MAX} bytes")),
            Err(_) => Err(SYNTAX_HINT.to_owned()),
        };
        let positive = |text: &str| match text.parse::<f64>() {
            Ok(number) if number > 0.0 && number < 1e9 => Ok(number),
            _ => Err(SYNTAX_HINT.to_owned()),
        };
        if let Some(rest) = text.strip_prefix("lognormal:") {
            let parts: Vec<&str> = rest.split(':').collect();
            let [median, sigma, max] = parts[..] else { return Err(SYNTAX_HINT.to_owned()) };
            let (median, sigma) = (positive(median)?, positive(sigma)?);
            return Ok(Self::LogNormal { median, sigma, bytes_max: bytes(max)?.max(1) });
        }
        if text.contains(':') {
            let mut parts = Vec::new();
            for part in text.split(',') {
                let (size, weight) = part.split_once(':').ok_or(SYNTAX_HINT)?;
                parts.push((bytes(size)?, positive(weight)?));
            }
            let sum: f64 = parts.iter().map(|&(_, weight)| weight).sum();
            parts.iter_mut().for_each(|(_, weight)| *weight /= sum);
            return Ok(Self::Weighted(parts));
        }
        let (min, max) = text.split_once('-').unwrap_or((text, text));
        match (bytes(min)?, bytes(max)?) {
            (min, max) if min < max => Ok(Self::Uniform(min, max)),
            (min, max) if min == max => Ok(Self::Fixed(min)),
            _ => Err(SYNTAX_HINT.to_owned()),
        }
    }
}

impl std::fmt::Display for Sizes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Fixed(bytes) => write!(f, "{bytes}"),
            Self::Uniform(min, max) => write!(f, "{min}-{max}"),
            Self::Weighted(parts) => {
                for (index, (bytes, share)) in parts.iter().enumerate() {
                    let comma = if index == 0 { "" } else { "," };
                    write!(f, "{comma}{bytes}:{}", (share * 1e6).round() / 1e4)?;
                }
                Ok(())
            }
            Self::LogNormal { median, sigma, bytes_max } => {
                write!(f, "lognormal:{median}:{sigma}:{bytes_max}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRAWS: usize = 200_000;

    fn sorted_samples(text: &str) -> (Sizes, Vec<usize>) {
        let sizes: Sizes = text.parse().unwrap();
        let mut rng = Rng::with_seed(1);
        let mut samples: Vec<usize> = (0..DRAWS).map(|_| sizes.draw(&mut rng)).collect();
        samples.sort_unstable();
        (sizes, samples)
    }

    #[test]
    fn drawn_sizes_match_reported_mean_and_bounds() {
        for text in ["64", "16-1024", "64:90,4096:10", "lognormal:200:1:100000"] {
            let (sizes, samples) = sorted_samples(text);
            assert_eq!(sizes.to_string(), text);
            let mean = samples.iter().sum::<usize>() as f64 / DRAWS as f64;
            assert!((mean / sizes.mean() - 1.0).abs() < 0.02, "{text}: {mean}");
            assert!(samples[0] >= sizes.min(), "{text}");
            assert!(samples[DRAWS - 1] <= sizes.max(), "{text}");
        }
    }

    #[test]
    fn log_normal_has_the_requested_median() {
        let (_, samples) = sorted_samples("lognormal:200:0.5:100000");
        assert!(samples[DRAWS / 2].abs_diff(200) <= 2, "{}", samples[DRAWS / 2]);
        // One sigma above the median is the 84.13th percentile.
        let above = (200.0 * 0.5_f64.exp()) as usize;
        assert!(samples[(DRAWS as f64 * 0.8413) as usize].abs_diff(above) <= 4);
    }

    #[test]
    fn invalid_syntax_is_rejected() {
        for text in
            ["", "x", "9-5", "-5", "64:0", "64:x", "64:1,5", "lognormal:5", "1e3", "999999999999"]
        {
            assert!(text.parse::<Sizes>().is_err(), "{text}");
        }
    }
}
