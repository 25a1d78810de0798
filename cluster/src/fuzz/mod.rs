//! Fuzzing support for every decoder and state machine in this crate.
//!
//! A test case is a byte string from which a [`Source`] draws every decision: the next event, its
//! plausible or extreme values, and the delay before it.
//!
//! Each module has its fuzz tests in a `fuzz.rs` file, except for replication, whose tests are a
//! submodule of this one. They check that no external input causes a panic, regardless of history
//! and timing; that state stays bounded; that a request gets at most one reply; and that every
//! message sent can be decoded by its receiver.
//!
//! [`gridkv_fuzz`] supplies the inputs. A failure is reported as its input bytes. Turn it into a
//! regression test before fixing it.

mod replication;

use std::time::Duration;

pub(crate) use gridkv_fuzz::Corpus;

/// Draws decisions from a byte string. Once the bytes are exhausted, every choice takes its first
/// option.
#[derive(Debug)]
pub(crate) struct Source<'a> {
    rest: &'a [u8],
}

impl<'a> Source<'a> {
    pub(crate) fn new(rest: &'a [u8]) -> Self {
        Self { rest }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    pub(crate) fn byte(&mut self) -> u8 {
        let Some((first, rest)) = self.rest.split_first() else { return 0 };
        self.rest = rest;
        *first
    }

    pub(crate) fn flag(&mut self) -> bool {
        self.byte() & 1 == 1
    }

    /// Returns true with probability 1 in `n`.
    pub(crate) fn one_in(&mut self, n: u8) -> bool {
        self.byte() % n == n - 1
    }

    /// Returns a number below `count`, which must be at most 256.
    pub(crate) fn below(&mut self, count: usize) -> usize {
        assert!((1..=256).contains(&count));
        usize::from(self.byte()) % count
    }

    pub(crate) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len().min(256))].clone()
    }

    /// Returns a small, extreme or arbitrary number.
    pub(crate) fn number(&mut self) -> u64 {
        match self.below(6) {
            0 => u64::from(self.byte()),
            1 => 0,
            2 => u64::MAX - u64::from(self.byte() % 4),
            3 => 1 << (self.byte() % 64),
            4 => (1 << (self.byte() % 64)) - 1,
            _ => u64::from_le_bytes(std::array::from_fn(|_| self.byte())),
        }
    }

    /// Returns a delay between zero and a century.
    pub(crate) fn delay(&mut self) -> Duration {
        let byte = u64::from(self.byte());
        match self.below(8) {
            0 | 1 => Duration::ZERO,
            2 | 3 => Duration::from_millis(byte),
            4 | 5 => Duration::from_millis(byte * 20),
            6 => Duration::from_secs(byte),
            _ => Duration::from_secs(byte << (self.byte() % 24)),
        }
    }

    /// Returns up to `len_max` of the remaining bytes.
    pub(crate) fn bytes(&mut self, len_max: usize) -> Vec<u8> {
        let (bytes, rest) = self.rest.split_at(len_max.min(self.rest.len()));
        self.rest = rest;
        bytes.to_vec()
    }

    /// With probability 1 in 8, corrupts `bytes` by changing one byte, truncating or appending.
    pub(crate) fn maybe_corrupt(&mut self, bytes: &mut Vec<u8>) {
        if !self.one_in(8) || bytes.is_empty() {
            return;
        }
        let offset = usize::from(u16::from_le_bytes([self.byte(), self.byte()])) % bytes.len();
        match self.below(4) {
            0 => bytes[offset] = self.byte(),
            1 => bytes[offset] ^= 1 << (self.byte() % 8),
            2 => bytes.truncate(offset),
            _ => bytes.extend(self.bytes(8)),
        }
    }
}

/// Like [`gridkv_fuzz::run`], for a test that draws from a [`Source`].
macro_rules! run {
    ($corpus:expr, $case_count:expr, $len_max:expr, $test:expr) => {{
        let test: &(dyn Fn(&mut crate::fuzz::Source<'_>) + std::panic::RefUnwindSafe) = &$test;
        let property = |bytes: &[u8]| test(&mut crate::fuzz::Source::new(bytes));
        gridkv_fuzz::run!($corpus, $case_count, $len_max, property);
    }};
}
pub(crate) use run;
