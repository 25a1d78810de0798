//! The kit for tests of the whole system: nodes in this process and in processes of their own, and
//! a client that sees every byte.
//!
//! | to | use |
//! |---|---|
//! | run a node in this process | [`node::Node`] |
//! | run the program `gridkv` | [`program::Program`] |
//! | give a node a disk of its own, or restore one | [`data`] |
//! | talk to a node byte by byte | [`client::Client`] |
//! | kill a node repeatedly | [`durability`] |
//! | run a cluster of processes and break it | [`cluster`] |
//! | delay, lose and cut what nodes send each other | [`network`] |
//! | break a cluster in all ways, for hours | [`soak`] |
//! | fill a port with strangers | [`crowd::Crowd`] |
//! | give a node a disk that only works on command | [`slow::Control`] |
//! | delay the completions of a real disk | [`gated::Gate`] |
//! | compare with Redis itself | [`redis::Redis`] |
//! | read a table of requests and replies | [`script`] |
//! | wait for something | [`until`] |
//! | race with a timer of a node | [`despite_stalls`] |
//!
//! Nothing here sleeps for a fixed time: a test waits for a condition, and a deadline only bounds
//! the time until a failure.

#![forbid(unsafe_code)]

pub mod client;
pub mod cluster;
pub mod crowd;
pub mod data;
pub mod durability;
pub mod fragile;
pub mod gated;
pub mod model;
pub mod network;
pub mod node;
pub mod process;
pub mod program;
pub mod redis;
pub mod script;
pub mod slow;
pub mod soak;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

/// Time limit for any operation. It is far longer than needed on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(20);

/// Waits until `condition` holds.
///
/// # Panics
///
/// When it does not within [`DEADLINE`].
pub fn until(what: &str, condition: impl FnMut() -> bool) {
    assert!(holds_in_time(condition), "waited in vain for: {what}");
}

/// Whether `condition` comes to hold within [`DEADLINE`].
///
/// It is checked less often the longer that takes: a test that waits for a timer of a node leaves the processors to the others.
pub fn holds_in_time(mut condition: impl FnMut() -> bool) -> bool {
    let begun_at = Instant::now();
    while !condition() {
        let waited = begun_at.elapsed();
        if waited > DEADLINE {
            return false;
        }
        std::thread::sleep((waited / 8).clamp(Duration::from_millis(2), Duration::from_millis(50)));
    }
    true
}

/// Runs a test that races with a timer of the node, so that a stall of the machine fails it. It has three attempts: use it
/// only where the fault that the test looks for fails each of them.
///
/// # Panics
///
/// When all attempts fail.
pub fn despite_stalls(mut test: impl FnMut()) {
    if !(0..2).any(|_| catch_unwind(AssertUnwindSafe(&mut test)).is_ok()) {
        test();
    }
}

/// A reproducible seed for random numbers: `SEED` if that is set, otherwise `default`. A failing
/// test prints the seed that it was given.
///
/// # Panics
///
/// When `SEED` is not a number.
#[must_use]
pub fn seed(default: u64) -> u64 {
    std::env::var("SEED").map_or(default, |text| {
        let digits = text.trim_start_matches("0x");
        let radix = if digits.len() == text.len() { 10 } else { 16 };
        u64::from_str_radix(digits, radix).expect("SEED is a number")
    })
}
