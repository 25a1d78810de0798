//! End-to-end tests of the `gridkv-bench` binary.

#![expect(clippy::unwrap_used, reason = "test helpers outside of test functions also unwrap")]

mod agents;
mod bad_input;
mod cluster;
mod latency;
mod program;
mod report_in_browser;
mod responder;
mod scenarios;
mod started_servers;
mod sweeps;
