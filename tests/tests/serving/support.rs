//! Helpers shared by the server tests.

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, text};
use gridkv_tests::node::{Node, Shape, builder, with};

/// Starts an in-process node with these option names and values.
pub(crate) fn start_node(shape: Shape, options: &[(&str, &str)]) -> Node {
    Node::open(options.iter().fold(builder(shape), |base, (name, value)| with(base, name, value)))
}

pub(crate) fn pong() -> Value {
    Value::Simple(b"PONG".to_vec())
}

/// Returns the value of a numeric `INFO` field.
pub(crate) fn info(client: &mut Client, name: &str) -> u64 {
    let report = text(&client.cmd("INFO"));
    let value = report.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.and_then(|value| value.parse().ok()).expect("INFO has the field")
}
