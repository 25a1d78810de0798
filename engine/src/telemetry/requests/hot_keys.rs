//! Tracks the hottest keys from the requests of a core's clients, without scanning the keys.
//!
//! On average one request in [`SAMPLED_ONE_IN`] is sampled at random and counted with the
//! Space-Saving algorithm (Metwally, Agrawal and El Abbadi, "Efficient Computation of Frequent and
//! Top-k Elements in Data Streams", 2005). A new key replaces the least frequent one and inherits
//! its count, which is the maximum overestimate. A key with more than one in [`KEY_COUNT`] of all
//! samples is therefore always in the summary. Reports contain only the guaranteed part of each
//! count.
//!
//! The keys with the largest replies are tracked too, because a shard does not know the sizes of
//! the strings that it had before a restart.

use std::time::{Duration, Instant};

use gridkv_cluster::Token;
use gridkv_core::shard::Key;
use gridkv_core::shard::indexes::large_keys::LargeKeys;

use crate::telemetry::windows::Windows;

/// One request in this many is sampled, on average.
pub(crate) const SAMPLED_ONE_IN: u32 = 32;
const KEY_COUNT: usize = 64;
/// Keys with fewer samples are not reported, because any key may get that many by chance.
const SAMPLES_MIN: u32 = 3;
/// How long a summary collects samples, and how long it is then still reported.
const WINDOW: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
struct KeyCount {
    token: Token,
    key: Vec<u8>,
    count: u32,
    /// The maximum overestimate of `count`.
    error: u32,
}

/// The Space-Saving summary of one window.
#[derive(Debug, Default)]
struct Summary {
    keys: Vec<KeyCount>,
    /// The position and former count of the key that was replaced last. No count is lower.
    replaced: (usize, u32),
}

impl Summary {
    #[inline(never)]
    fn record(&mut self, token: Token, key: &[u8]) {
        if let Some(tracked) = self.keys.iter_mut().find(|it| it.token == token && it.key == key) {
            tracked.count += 1;
        } else if self.keys.len() < KEY_COUNT {
            self.keys.push(KeyCount { token, key: key.to_vec(), count: 1, error: 0 });
        } else {
            // Another key with the same count usually follows, which saves a full search.
            let (position, count) = self.replaced;
            let position = (position..KEY_COUNT)
                .find(|it| self.keys[*it].count == count)
                .or_else(|| (0..KEY_COUNT).min_by_key(|it| self.keys[*it].count))
                .expect("keys is full");
            let rarest = &mut self.keys[position];
            self.replaced = (position, rarest.count);
            rarest.token = token;
            rarest.error = rarest.count;
            rarest.count += 1;
            rarest.key.clear();
            rarest.key.extend_from_slice(key);
        }
    }
}

/// A key and its estimated requests per second.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct HotKey {
    pub(crate) key: Vec<u8>,
    pub(crate) per_second: f64,
}

/// The hottest keys of one core, estimated from samples, and those with the largest replies.
#[derive(Debug)]
pub(crate) struct HotKeys {
    /// Number of requests to skip before the next sample.
    skip_count: u32,
    random: fastrand::Rng,
    windows: Windows<Summary>,
    pub(crate) large: LargeKeys,
}

impl HotKeys {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            skip_count: 0,
            random: fastrand::Rng::new(),
            windows: Windows::new(now),
            large: LargeKeys::default(),
        }
    }

    /// Records a request for a key. `bytes` is the size of its reply.
    #[inline(always)]
    pub(crate) fn record(&mut self, token: Token, key: &[u8], bytes: usize) {
        self.sample(token, || key);
        if self.large.is_large(bytes) {
            self.large.record(Key { bytes: key, token }, bytes);
        }
    }

    /// Like [`HotKeys::record`], for a request that is known to be small.
    #[inline(always)]
    pub(crate) fn sample<'k>(&mut self, token: Token, key: impl FnOnce() -> &'k [u8]) {
        if self.should_sample() {
            self.windows.current.record(token, key());
        }
    }

    /// Records an already sampled request that represents `count` requests.
    pub(crate) fn record_sample(&mut self, token: Token, key: &[u8], count: u32) {
        (0..count / SAMPLED_ONE_IN).for_each(|_| self.windows.current.record(token, key));
    }

    /// Returns true if the next request belongs to the sample.
    #[inline]
    pub(crate) fn should_sample(&mut self) -> bool {
        if self.skip_count > 0 {
            self.skip_count -= 1;
            return false;
        }
        // The mean of this range is `SAMPLED_ONE_IN - 1`.
        self.skip_count = self.random.u32(0..SAMPLED_ONE_IN * 2 - 1);
        true
    }

    pub(crate) fn rotate(&mut self, now: Instant) {
        self.windows.rotate(now, WINDOW);
    }

    /// Returns the hottest keys in descending order.
    pub(crate) fn hot(&self, now: Instant) -> Vec<HotKey> {
        let elapsed = now.saturating_duration_since(self.windows.previous_start);
        // The lower bound avoids dividing by almost zero just after startup.
        let seconds = elapsed.as_secs_f64().max(0.1);
        let mut hot: Vec<HotKey> = Vec::new();
        let tracked = self.windows.current.keys.iter().chain(&self.windows.previous.keys);
        let frequent = tracked.filter(|it| it.count - it.error >= SAMPLES_MIN);
        for KeyCount { key, count, error, .. } in frequent {
            let per_second = f64::from(count - error) * f64::from(SAMPLED_ONE_IN) / seconds;
            match hot.iter_mut().find(|it| it.key == *key) {
                Some(tracked) => tracked.per_second += per_second,
                None => hot.push(HotKey { key: key.clone(), per_second }),
            }
        }
        hot.sort_by(|a, b| b.per_second.total_cmp(&a.per_second));
        hot
    }
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::TokenKey;

    use super::*;

    #[test]
    #[ignore = "slow"]
    fn hot_key_is_found_among_very_many() {
        let start = Instant::now();
        let (mut hot, tokens) = (HotKeys::new(start), TokenKey::new([7; 16]));
        let mut random = fastrand::Rng::with_seed(7);
        let mut send_requests = |hot: &mut HotKeys, request_count: u32| {
            for number in 0..request_count {
                // One request in ten is for the same key.
                let key =
                    if number % 10 == 0 { "hot".to_owned() } else { random.u64(..).to_string() };
                hot.record(tokens.token(key.as_bytes()), key.as_bytes(), 0);
            }
        };
        send_requests(&mut hot, 500_000);
        hot.rotate(start + WINDOW);
        send_requests(&mut hot, 500_000);
        let found = hot.hot(start + 2 * WINDOW);
        assert_eq!(found[0].key, b"hot");
        assert!((8_000.0..14_000.0).contains(&found[0].per_second), "{:?}", found[0]);
        assert!(found.len() <= 2 * KEY_COUNT);
        hot.rotate(start + 2 * WINDOW);
        hot.rotate(start + 3 * WINDOW);
        assert_eq!(hot.hot(start + 3 * WINDOW), []);
    }
}
