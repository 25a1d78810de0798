//! Key distributions: selects the key of each request.
//!
//! Keys are integers below `key_count`, formatted as text by [`KeyBuffer`].
//!
//! # Zipfian
//!
//! Uses the method of Gray et al., *Quickly generating billion-record synthetic databases* (1994),
//! as YCSB does. Rank `r` (0-based) is drawn with probability `1 / (r + 1)^theta / zeta(n, theta)`,
//! exactly for the two lowest ranks and approximately for the others.
//!
//! # Mapping ranks to keys
//!
//! YCSB scatters ranks with a hash modulo the key count, so two hot ranks can collide and a third
//! of the keys is never used. This module multiplies by a factor that is coprime with the key count
//! instead. That is a permutation, so every key keeps the probability of its rank.

use fastrand::Rng;

use crate::workload::{Sizes, stream_rng};

/// The prefix of every key.
const KEY_PREFIX: &[u8] = b"key:";

/// Number of terms of the zeta sum that are added exactly. The remainder is approximated by an
/// integral with correction terms.
const ZETA_TERMS_EXACT: u64 = 100_000;

/// A prime close to 2^64 divided by the golden ratio. Spreads adjacent ranks over the whole key
/// range.
const SCATTER_FACTOR: u64 = 11_400_714_819_323_198_549;

/// The distribution of requests over keys.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Distribution {
    /// All keys are equally likely.
    Uniform,
    /// A few keys are hot and most are cold. The hot keys are scattered over the key range.
    Zipfian {
        /// The exponent, strictly between 0 and 1.
        theta: f64,
    },
    /// Favors the newest keys: a key's age is distributed like the rank in
    /// [`Distribution::Zipfian`].
    Latest {
        /// The exponent, strictly between 0 and 1.
        theta: f64,
    },
    /// A fixed fraction of the requests is spread uniformly over the hot keys, and the rest over
    /// the other keys.
    Hotspot {
        /// The fraction of keys that are hot, above 0 and at most 1.
        keys: f64,
        /// The fraction of requests that go to hot keys, from 0 to 1.
        requests: f64,
    },
    /// Favors the newest keys: a key's age is exponentially distributed.
    Exponential {
        /// The fraction of keys that count as recent, above 0.
        keys: f64,
        /// The fraction of requests that go to recent keys, strictly between 0 and 1.
        requests: f64,
    },
}

impl std::fmt::Display for Distribution {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Uniform => f.write_str("uniform"),
            Self::Zipfian { theta } => write!(f, "zipfian {theta}"),
            Self::Latest { theta } => write!(f, "latest {theta}"),
            Self::Hotspot { keys, requests } => {
                let (keys, requests) = (keys * 100.0, requests * 100.0);
                write!(f, "hotspot: {requests} % of requests to {keys} % of keys")
            }
            Self::Exponential { keys, requests } => {
                let (keys, requests) = (keys * 100.0, requests * 100.0);
                write!(f, "exponential: {requests} % of requests to the newest {keys} % of keys")
            }
        }
    }
}

/// Maximum number of attempts to draw an age below the key count.
const AGE_DRAWS_MAX: u32 = 64;

/// Samples keys from a distribution.
#[derive(Clone, Debug)]
pub struct KeySampler {
    key_count: u64,
    method: Method,
}

#[derive(Clone, Debug)]
enum Method {
    Uniform,
    Zipfian { zipf: Zipf, factor: u64 },
    Latest { zipf: Zipf },
    Hotspot { hot_count: u64, requests: f64 },
    Exponential { mean_age: f64 },
}

impl KeySampler {
    /// Creates a sampler over `key_count` keys.
    ///
    /// # Panics
    ///
    /// Panics if `key_count` is zero or a parameter of the distribution is out of range.
    pub fn new(key_count: u64, distribution: Distribution) -> Self {
        assert!(key_count > 0);
        let method = match distribution {
            Distribution::Uniform => Method::Uniform,
            Distribution::Zipfian { theta } => Method::Zipfian {
                zipf: Zipf::new(key_count, theta),
                factor: coprime_factor(key_count),
            },
            Distribution::Latest { theta } => Method::Latest { zipf: Zipf::new(key_count, theta) },
            Distribution::Hotspot { keys, requests } => {
                assert!(keys > 0.0);
                let hot_count = (key_count as f64 * keys).round() as u64;
                Method::Hotspot { hot_count: hot_count.clamp(1, key_count), requests }
            }
            Distribution::Exponential { keys, requests } => {
                assert!(keys > 0.0);
                assert!(requests > 0.0);
                assert!(requests < 1.0);
                Method::Exponential { mean_age: -(key_count as f64) * keys / (1.0 - requests).ln() }
            }
        };
        Self { key_count, method }
    }

    /// Returns true if [`Self::draw`] yields a key's age (0 for the newest) instead of its number.
    #[inline]
    pub fn draws_age(&self) -> bool {
        matches!(self.method, Method::Latest { .. } | Method::Exponential { .. })
    }

    /// Draws a key number or age, which is less than the key count.
    #[inline]
    pub fn draw(&self, rng: &mut Rng) -> u64 {
        match &self.method {
            Method::Uniform => rng.u64(..self.key_count),
            Method::Zipfian { zipf, factor } => {
                scatter(zipf.draw_rank(rng), *factor, self.key_count)
            }
            Method::Latest { zipf } => zipf.draw_rank(rng),
            Method::Hotspot { hot_count, requests } => {
                let is_hot = *hot_count == self.key_count || rng.f64() < *requests;
                if is_hot { rng.u64(..*hot_count) } else { rng.u64(*hot_count..self.key_count) }
            }
            Method::Exponential { mean_age } => {
                for _ in 0..AGE_DRAWS_MAX {
                    // 1 - [0, 1) is never 0, so the logarithm is finite.
                    let age = (-(1.0 - rng.f64()).ln() * mean_age) as u64;
                    if age < self.key_count {
                        return age;
                    }
                }
                // Nearly all ages exceed the key count, so those in range are nearly uniform.
                rng.u64(..self.key_count)
            }
        }
    }
}

/// Returns the largest factor not above [`SCATTER_FACTOR`] that is coprime with `key_count`.
fn coprime_factor(key_count: u64) -> u64 {
    (0..=SCATTER_FACTOR)
        .rev()
        .find(|&factor| gcd(factor, key_count) == 1)
        .expect("1 is coprime with every number")
}

fn gcd(mut a: u64, mut b: u64) -> u64 {
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}

/// Maps a rank to a key. The result is less than `key_count`, so the cast is lossless.
#[inline]
fn scatter(rank: u64, factor: u64, key_count: u64) -> u64 {
    (u128::from(rank) * u128::from(factor) % u128::from(key_count)) as u64
}

/// A sampler of Zipfian ranks, in the notation of Gray et al. Rank 0 is the most frequent.
#[derive(Clone, Debug)]
struct Zipf {
    rank_count: u64,
    zeta: f64,
    second_rank_bound: f64,
    alpha: f64,
    eta: f64,
}

impl Zipf {
    fn new(rank_count: u64, theta: f64) -> Self {
        assert!(theta > 0.0);
        assert!(theta < 1.0);
        let zeta = zeta(rank_count, theta);
        let zeta_two = 1.0 + 0.5_f64.powf(theta);
        let eta = if rank_count > 2 {
            (1.0 - (2.0 / rank_count as f64).powf(1.0 - theta)) / (1.0 - zeta_two / zeta)
        } else {
            1.0 // The two lowest ranks need no estimate.
        };
        Self { rank_count, zeta, second_rank_bound: zeta_two, alpha: 1.0 / (1.0 - theta), eta }
    }

    #[inline]
    fn draw_rank(&self, rng: &mut Rng) -> u64 {
        let draw = rng.f64();
        let scaled = draw * self.zeta;
        if scaled < 1.0 {
            return 0;
        }
        if scaled < self.second_rank_bound {
            return 1.min(self.rank_count - 1);
        }
        let rank = self.rank_count as f64 * (self.eta * draw - self.eta + 1.0).powf(self.alpha);
        (rank as u64).min(self.rank_count - 1)
    }
}

/// Computes the sum of `1 / i^theta` for `i` from 1 to `count`. Terms beyond [`ZETA_TERMS_EXACT`]
/// are approximated with the Euler-Maclaurin formula, whose error is far below the rounding error
/// of the summation.
fn zeta(count: u64, theta: f64) -> f64 {
    let exact = count.min(ZETA_TERMS_EXACT);
    let sum: f64 = (1..=exact).map(|term| (term as f64).powf(-theta)).sum();
    if count == exact {
        return sum;
    }
    let (from, to) = (exact as f64, count as f64);
    let integral = (to.powf(1.0 - theta) - from.powf(1.0 - theta)) / (1.0 - theta);
    let endpoint_term = (to.powf(-theta) - from.powf(-theta)) / 2.0;
    let derivative_term = theta * (from.powf(-theta - 1.0) - to.powf(-theta - 1.0)) / 12.0;
    sum + integral + endpoint_term + derivative_term
}

/// A reusable buffer that formats a key as `key:` followed by its zero-padded number.
#[derive(Clone, Debug)]
pub struct KeyBuffer {
    sizes: Sizes,
    seed: u64,
    bytes: Vec<u8>,
}

impl KeyBuffer {
    /// Creates a buffer for keys with the given sizes. Each key's size is derived from `seed`.
    pub fn new(sizes: Sizes, seed: u64) -> Self {
        Self { sizes, seed, bytes: KEY_PREFIX.to_vec() }
    }

    /// Returns the number of distinct keys that fit in `key_bytes`.
    pub fn key_count_max(key_bytes: usize) -> u64 {
        let digits = u32::try_from(key_bytes.saturating_sub(KEY_PREFIX.len())).unwrap_or(u32::MAX);
        if digits == 0 { 0 } else { 10_u64.checked_pow(digits).unwrap_or(u64::MAX) }
    }

    /// Formats `key`. The result exceeds the key's size if the digits do not fit.
    #[inline]
    pub fn format(&mut self, key: u64) -> &[u8] {
        let size = match &self.sizes {
            Sizes::Fixed(bytes) => *bytes,
            sizes => sizes.draw(&mut stream_rng(self.seed, key)),
        };
        let mut text = itoa::Buffer::new();
        let text = text.format(key).as_bytes();
        let size = size.max(KEY_PREFIX.len() + text.len());
        self.bytes.resize(size, b'0');
        let (zeros, tail) =
            self.bytes[KEY_PREFIX.len()..].split_at_mut(size - KEY_PREFIX.len() - text.len());
        zeros.fill(b'0');
        tail.copy_from_slice(text);
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRAWS: u64 = 400_000;

    /// Draws [`DRAWS`] samples and checks that all are in range.
    fn sample(sampler: &KeySampler) -> Vec<u64> {
        let mut rng = Rng::with_seed(1);
        let samples: Vec<u64> = (0..DRAWS).map(|_| sampler.draw(&mut rng)).collect();
        assert!(samples.iter().all(|it| *it < sampler.key_count));
        samples
    }

    fn fraction_below(samples: &[u64], bound: u64) -> f64 {
        samples.iter().filter(|it| **it < bound).count() as f64 / DRAWS as f64
    }

    fn reference_zeta(count: u64, theta: f64) -> f64 {
        (1..=count).rev().map(|term| (term as f64).powf(-theta)).sum()
    }

    #[test]
    fn zeta_matches_direct_summation() {
        for count in [1, 2, 1000, ZETA_TERMS_EXACT, ZETA_TERMS_EXACT + 1, 3_000_000] {
            let error = zeta(count, 0.99) / reference_zeta(count, 0.99) - 1.0;
            assert!(error.abs() < 1e-11, "{count}: {error}");
        }
    }

    #[test]
    fn ranks_follow_the_zipfian_distribution() {
        let (count, theta) = (1000_u64, 0.99);
        let zipf = Zipf::new(count, theta);
        let mut rng = Rng::with_seed(7);
        let mut samples = vec![0_u64; 1000];
        for _ in 0..DRAWS {
            samples[zipf.draw_rank(&mut rng) as usize] += 1;
        }
        let zeta = reference_zeta(count, theta);
        let share = |ranks: std::ops::Range<usize>| {
            samples[ranks].iter().sum::<u64>() as f64 / DRAWS as f64
        };
        let expected = |ranks: std::ops::Range<usize>| {
            ranks.map(|rank| ((rank + 1) as f64).powf(-theta) / zeta).sum::<f64>()
        };
        // Exact for the two lowest ranks, an approximation beyond them.
        for (ranks, tolerance) in
            [(0..1, 0.02), (1..2, 0.03), (2..10, 0.12), (10..100, 0.05), (100..1000, 0.05)]
        {
            let (share, expected) = (share(ranks.clone()), expected(ranks.clone()));
            let error = (share / expected - 1.0).abs();
            assert!(error < tolerance, "{ranks:?}: {share} for {expected}");
        }
    }

    #[test]
    fn scattering_is_a_permutation() {
        for key_count in [1, 2, 10, 997, 4096, 100_000] {
            let factor = coprime_factor(key_count);
            let mut seen = vec![false; key_count as usize];
            for rank in 0..key_count {
                let key = scatter(rank, factor, key_count) as usize;
                assert!(!std::mem::replace(&mut seen[key], true), "{key_count}: {key} twice");
            }
        }
    }

    #[test]
    fn hot_keys_are_not_adjacent() {
        let factor = coprime_factor(1_000_000);
        let hot: Vec<u64> = (0..10).map(|rank| scatter(rank, factor, 1_000_000)).collect();
        for (index, key) in hot.iter().enumerate() {
            for other in &hot[index + 1..] {
                assert!(key.abs_diff(*other) > 1000, "{hot:?}");
            }
        }
    }

    #[test]
    fn uniform_draws_cover_keys_evenly() {
        let mut samples = [0_u64; 100];
        for key in sample(&KeySampler::new(100, Distribution::Uniform)) {
            samples[key as usize] += 1;
        }
        let even = DRAWS / 100;
        assert!(samples.iter().all(|&count| count.abs_diff(even) < even / 5), "{samples:?}");
    }

    #[test]
    fn zipfian_supports_one_or_two_keys() {
        for key_count in [1, 2] {
            sample(&KeySampler::new(key_count, Distribution::Zipfian { theta: 0.99 }));
        }
    }

    #[test]
    fn most_requests_go_to_the_hot_keys() {
        let distribution = Distribution::Hotspot { keys: 0.2, requests: 0.8 };
        let samples = sample(&KeySampler::new(1000, distribution));
        let hot = fraction_below(&samples, 200);
        assert!((hot - 0.8).abs() < 0.01, "{hot}");
        // The distribution within the hot keys is uniform.
        let first = fraction_below(&samples, 100);
        assert!((first - 0.4).abs() < 0.01, "{first}");
    }

    #[test]
    fn ages_are_exponential_and_in_range() {
        let distribution = Distribution::Exponential { keys: 0.2, requests: 0.8 };
        let sampler = KeySampler::new(1000, distribution);
        assert!(sampler.draws_age());
        let samples = sample(&sampler);
        // Ages beyond the last key, a fraction of exp(-5 ln 5), are redrawn.
        let beyond = 0.2_f64.powi(5);
        for age_max in [100, 200, 400] {
            let share = fraction_below(&samples, age_max);
            let expected = (1.0 - 0.2_f64.powf(age_max as f64 / 200.0)) / (1.0 - beyond);
            assert!((share - expected).abs() < 0.01, "{age_max}: {share} for {expected}");
        }
    }

    #[test]
    fn newest_key_has_the_lowest_rank() {
        let sampler = KeySampler::new(1000, Distribution::Latest { theta: 0.99 });
        assert!(sampler.draws_age());
        let expected = 1.0 / reference_zeta(1000, 0.99);
        assert!((fraction_below(&sample(&sampler), 1) / expected - 1.0).abs() < 0.03);
    }

    #[test]
    fn key_sizes_are_stable_per_key() {
        let mut key = KeyBuffer::new(Sizes::Uniform(10, 40), 1);
        let all: Vec<Vec<u8>> = (0..10_000).map(|it| key.format(it).to_vec()).collect();
        assert!(all.iter().enumerate().all(|(index, it)| key.format(index as u64) == it));
        let mut sorted = all.clone();
        sorted.sort();
        sorted.dedup();
        assert_eq!(sorted.len(), all.len());
        for bytes in 10..=40 {
            assert!(all.iter().any(|it| it.len() == bytes), "{bytes}");
        }
    }

    #[test]
    fn key_buffer_pads_and_overwrites_previous_key() {
        let mut key = KeyBuffer::new(Sizes::Fixed(16), 1);
        assert_eq!(key.format(999_999_999_999), b"key:999999999999");
        assert_eq!(key.format(12), b"key:000000000012");
        assert_eq!(key.format(9_999_999_999_999), b"key:9999999999999");
        assert_eq!(key.format(12), b"key:000000000012");
        assert_eq!(KeyBuffer::key_count_max(16), 1_000_000_000_000);
        assert_eq!(KeyBuffer::key_count_max(4), 0);
        assert_eq!(KeyBuffer::key_count_max(64), u64::MAX);
    }
}
