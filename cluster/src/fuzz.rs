//! Hostile input for every decoder and every machine of this crate.
//!
//! A case is a row of bytes, and each decision of a test is drawn from them by a [`Source`]: the
//! next event, its plausible or extreme values, and the pause before it.
//!
//! Each room has one file of such tests, `fuzz.rs`; that of replication is in here. They check that no input
//! from outside makes a machine panic, whatever came before and however late; that the state of a machine is
//! bounded; that a request has at most one answer; and that the other end can read every message of a machine.
//!
//! `cargo test` runs each of them for a few seconds: on the rows of its corpus (`__fuzz__` beside the file), and
//! on random ones. `tests/fuzz.sh` runs them for as long as wanted, guided by the branches that a row takes,
//! and adds to the corpus. A failure is reported as its bytes; its case becomes a test of its own before the fix.

mod replication;

use std::time::Duration;

/// Decisions, drawn from bytes. When the bytes are used up, the first of each choice is taken.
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

    /// True in one of `one_in` cases.
    pub(crate) fn is_rare(&mut self, one_in: u8) -> bool {
        self.byte() % one_in == one_in - 1
    }

    /// A number below `count`, which is at most 256.
    pub(crate) fn below(&mut self, count: usize) -> usize {
        assert!((1..=256).contains(&count));
        usize::from(self.byte()) % count
    }

    pub(crate) fn pick<T: Clone>(&mut self, of: &[T]) -> T {
        of[self.below(of.len().min(256))].clone()
    }

    /// A small, an extreme or an arbitrary number.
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

    /// A pause between zero and a century.
    pub(crate) fn pause(&mut self) -> Duration {
        let byte = u64::from(self.byte());
        match self.below(8) {
            0 | 1 => Duration::ZERO,
            2 | 3 => Duration::from_millis(byte),
            4 | 5 => Duration::from_millis(byte * 20),
            6 => Duration::from_secs(byte),
            _ => Duration::from_secs(byte << (self.byte() % 24)),
        }
    }

    /// Up to `len_max` bytes, or as many as are left.
    pub(crate) fn bytes(&mut self, len_max: usize) -> Vec<u8> {
        let (bytes, rest) = self.rest.split_at(len_max.min(self.rest.len()));
        self.rest = rest;
        bytes.to_vec()
    }

    /// Damages the bytes in one of eight cases: changes one, cuts some off, or appends some.
    pub(crate) fn damage(&mut self, bytes: &mut Vec<u8>) {
        if !self.is_rare(8) || bytes.is_empty() {
            return;
        }
        let at = usize::from(u16::from_le_bytes([self.byte(), self.byte()])) % bytes.len();
        match self.below(4) {
            0 => bytes[at] = self.byte(),
            1 => bytes[at] ^= 1 << (self.byte() % 8),
            2 => bytes.truncate(at),
            _ => bytes.extend(self.bytes(8)),
        }
    }
}

/// Runs a test on the rows of its corpus, and on `$cases` random ones of at most `$len_max` bytes.
///
/// A macro, since the function that it stands in gives the corpus its name.
macro_rules! run {
    ($cases:expr, $len_max:expr, $test:expr) => {{
        let test: &(dyn Fn(&mut crate::fuzz::Source<'_>) + std::panic::RefUnwindSafe) = &$test;
        let rows = bolero::check!().with_iterations($cases).with_max_len($len_max);
        // One type for all tests, so that the fuzzer's engine is compiled once.
        let row: &(dyn Fn(&[u8]) + std::panic::RefUnwindSafe) =
            &|bytes| test(&mut crate::fuzz::Source::new(bytes));
        rows.for_each(row);
    }};
}
pub(crate) use run;
