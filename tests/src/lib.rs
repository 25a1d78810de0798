//! The harness for system tests: in-process nodes, nodes in separate processes, and a byte-level
//! client.
//!
//! | task | use |
//! |---|---|
//! | run a node in this process | [`node::Node`] |
//! | run the `gridkv` binary | [`server::ServerProcess`] |
//! | create or restore a data directory | [`data`] |
//! | talk to a node at the byte level | [`client::Client`] |
//! | check replies against the possible values of keys | [`key_model`] |
//! | kill a node repeatedly | [`durability`] |
//! | run a cluster of processes and inject faults | [`cluster`] |
//! | delay, drop and partition traffic between nodes | [`network`] |
//! | run a cluster under all kinds of faults for hours | [`soak`] |
//! | flood a port with unauthenticated connections | [`flood::Flood`] |
//! | give a node a disk that only makes progress on request | [`stores::slow::Control`] |
//! | delay the completions of a real disk | [`stores::gated::DiskGate`] |
//! | compare with a real Redis server | [`redis::Redis`] |
//! | run the same check on a standalone node and on a cluster | [`checks`] |
//! | parse a table of requests and replies | [`script`] |
//! | wait for a condition | [`wait_for`] |
//! | race against one of a node's timers | [`stall`] |
//!
//! Tests do not sleep for a fixed time. They wait for a condition, and deadlines only bound how
//! long a failure takes.
//!
//! A helper that returns no `Result` fails the test by panicking on an I/O error, an unexpected
//! reply, or a wait longer than [`DEADLINE`].

#![forbid(unsafe_code)]

pub mod checks;
pub mod client;
pub mod cluster;
pub mod data;
pub mod durability;
pub mod flood;
pub mod full;
pub mod key_model;
pub mod long_requests;
pub mod model;
pub mod network;
pub mod node;
mod operations;
pub mod pages;
pub mod process;
pub mod redis;
pub mod script;
pub mod server;
pub mod slot_map;
pub mod soak;
pub mod stall;
pub mod stores;

use std::time::{Duration, Instant};

/// Time limit for any operation. It is far longer than necessary, even on a busy machine.
pub const DEADLINE: Duration = Duration::from_secs(20);

/// Asserts that `text` contains each of `parts`.
#[track_caller]
pub fn assert_contains(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "expected {parts:?} in: {text}");
}

/// Waits until `condition` holds.
pub fn wait_for(description: &str, condition: impl FnMut() -> bool) {
    assert!(eventually(condition), "timed out waiting for: {description}");
}

/// Waits until `attempt` returns a value.
pub fn wait_for_some<T>(description: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let mut value = None;
    wait_for(description, || {
        value = attempt();
        value.is_some()
    });
    value.expect("the wait succeeded")
}

/// Returns `true` if `condition` becomes true within three times [`DEADLINE`]. A condition such as
/// a completed migration takes hundreds of operations.
///
/// The polling interval grows with the time waited, so that a test waiting for a node's timer
/// leaves the CPUs to other tests.
pub fn eventually(mut condition: impl FnMut() -> bool) -> bool {
    let started_at = Instant::now();
    while !condition() {
        let waited = started_at.elapsed();
        if waited > 3 * DEADLINE {
            return false;
        }
        std::thread::sleep((waited / 8).clamp(Duration::from_millis(2), Duration::from_millis(50)));
    }
    true
}

/// Returns a reproducible random seed: the `SEED` environment variable if set, otherwise `default`.
/// Prints the seed, so that a failure can be replayed.
///
/// # Panics
///
/// Panics if `SEED` is not a number.
pub fn seed(default: u64) -> u64 {
    let seed = std::env::var("SEED").map_or(default, |text| {
        let digits = text.trim_start_matches("0x");
        let radix = if digits.len() == text.len() { 10 } else { 16 };
        u64::from_str_radix(digits, radix).expect("SEED is a number")
    });
    process::eprint_line(&format!("SEED={seed:#x}"));
    seed
}
