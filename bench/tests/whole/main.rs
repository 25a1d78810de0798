//! The program `gridkv-bench` as a whole.

#![expect(clippy::unwrap_used, reason = "this is a test, with helpers outside its functions")]

mod agents;
mod bad_input;
mod program;
mod report_in_browser;
mod responder;
mod started_servers;
mod sweeps;
