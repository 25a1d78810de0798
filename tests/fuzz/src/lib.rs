//! Runs a fuzz test: a property that must hold for every byte string.
//!
//! Under `cargo test`, [`run!`] checks the property on the test's corpus and on a fixed number of
//! random inputs from a fixed seed. Under `tests/fuzz.sh`, libFuzzer supplies the inputs instead.
//!
//! | variable | meaning | default |
//! |---|---|---|
//! | `FUZZ_SEED` | seed of the random inputs | 0 |
//! | `FUZZ_SCALE` | factor for the number of random inputs | 1 |
//!
//! The corpus of the test `fuzz_NAME` is `corpus/NAME.txt` in this package, with one input per line
//! in hexadecimal. Tests of state machines have none, because any change of a state machine gives
//! its inputs another meaning.
//!
//! The random inputs do not come from bolero, because its random engine cannot be seeded:
//! `BOLERO_RANDOM_SEED` only adds one case.

#![forbid(unsafe_code)]
#![allow(unexpected_cfgs, reason = "cargo-bolero sets `cfg(fuzzing)`")]

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};

#[cfg(fuzzing)]
pub use bolero;
use fastrand::Rng;

/// Half of the random inputs are at most this long, because decoders reject most long ones early.
const SHORT_LEN_MAX: usize = 64;

/// Whether a test has a corpus.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corpus {
    /// The test fails if its corpus is missing or empty.
    Required,
    /// The test has only random inputs.
    None,
}

/// `run!(corpus, case_count, len_max, property)` checks a `Fn(&[u8])` on the [`Corpus`] and on
/// `case_count` random inputs of at most `len_max` bytes.
///
/// This is a macro because the corpus is named after the enclosing function.
#[cfg(not(fuzzing))]
#[macro_export]
macro_rules! run {
    ($corpus:expr, $case_count:expr, $len_max:expr, $property:expr) => {{
        fn marker() {}
        let path = std::any::type_name_of_val(&marker);
        let test = path.rsplit("::").nth(1).expect("the marker is inside a function");
        $crate::check(test, $corpus, $case_count, $len_max, &$property);
    }};
}

/// Checks a property on the inputs of the fuzzing engine.
#[cfg(fuzzing)]
#[macro_export]
macro_rules! run {
    ($corpus:expr, $case_count:expr, $len_max:expr, $property:expr) => {{
        let _ = ($corpus, $case_count);
        // All tests share one closure type, so that the fuzzing engine is compiled once.
        let property: &(dyn Fn(&[u8]) + std::panic::RefUnwindSafe) = &$property;
        $crate::bolero::check!().with_max_len($len_max).for_each(property);
    }};
}

/// The implementation of [`run!`] for the test function named `test`.
///
/// # Panics
///
/// Panics with the input in the format of the corpus if the property panics.
pub fn check(
    test: &str,
    corpus: Corpus,
    case_count: u64,
    len_max: usize,
    property: &dyn Fn(&[u8]),
) {
    let stored = if corpus == Corpus::Required { read_corpus(test) } else { Vec::new() };
    let seed = env_number("FUZZ_SEED").unwrap_or(0);
    let mut rng = Rng::with_seed(seed);
    let case_count = case_count * env_number("FUZZ_SCALE").unwrap_or(1);
    let random = (0..case_count).map(|_| random_input(&mut rng, len_max));
    for input in stored.into_iter().chain(random) {
        if catch_unwind(AssertUnwindSafe(|| property(&input))).is_err() {
            let hex: Vec<String> = input.iter().map(|byte| format!("{byte:02x}")).collect();
            panic!("{test} fails with FUZZ_SEED={seed} on the input {}", hex.concat());
        }
    }
}

fn random_input(rng: &mut Rng, len_max: usize) -> Vec<u8> {
    let len_max = if rng.bool() { len_max.min(SHORT_LEN_MAX) } else { len_max };
    let mut input = vec![0; rng.usize(..=len_max)];
    rng.fill(&mut input);
    input
}

fn corpus_path(test: &str) -> PathBuf {
    let name = test.trim_start_matches("fuzz_");
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("corpus/{name}.txt"))
}

fn read_corpus(test: &str) -> Vec<Vec<u8>> {
    let path = corpus_path(test);
    let text = std::fs::read_to_string(&path).map_err(|error| error.to_string());
    let inputs = text.and_then(|text| parse_corpus(&text));
    inputs.unwrap_or_else(|error| panic!("cannot load the corpus {}: {error}", path.display()))
}

fn parse_corpus(text: &str) -> Result<Vec<Vec<u8>>, String> {
    let parse_line = |line: &str| {
        let byte = |at: usize| u8::from_str_radix(line.get(at..at + 2)?, 16).ok();
        let input: Option<Vec<u8>> = (0..line.len()).step_by(2).map(byte).collect();
        input.ok_or_else(|| format!("{line:?} is not hexadecimal"))
    };
    if text.trim().is_empty() {
        return Err("it is empty".to_owned());
    }
    text.lines().map(parse_line).collect()
}

fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|error| panic!("{name}={text}: {error}")))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    fn inputs(test: &str, corpus: Corpus, case_count: u64) -> Vec<Vec<u8>> {
        let inputs = RefCell::new(Vec::new());
        check(test, corpus, case_count, 100, &|input| inputs.borrow_mut().push(input.to_vec()));
        inputs.into_inner()
    }

    #[test]
    fn corpus_is_replayed() {
        let test = "fuzz_arbitrary_bytes_are_a_packet_or_none";
        let line_count = std::fs::read_to_string(corpus_path(test)).unwrap().lines().count();
        assert_eq!(inputs(test, Corpus::Required, 0).len(), line_count);
        assert_eq!(parse_corpus("00ff\n2a\n"), Ok(vec![vec![0, 255], vec![42]]));
    }

    #[test]
    #[should_panic(expected = "corpus/missing_corpus_fails.txt")]
    fn missing_corpus_fails() {
        run!(Corpus::Required, 1, 1, |_: &[u8]| {});
    }

    #[test]
    fn empty_or_damaged_corpus_is_rejected() {
        for text in ["", "\n", "0\n", "00\nxy\n"] {
            assert!(parse_corpus(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn random_inputs_are_reproducible() {
        let first = inputs("test", Corpus::None, 20);
        assert_eq!(first, inputs("test", Corpus::None, 20));
        assert!(first.iter().any(|input| input.len() > 1));
    }

    #[test]
    #[should_panic(expected = "on the input ")]
    fn failure_shows_its_input() {
        run!(Corpus::None, 20, 8, |input: &[u8]| assert!(input.is_empty()));
    }
}
