//! Exports histories as text for external linearizability checkers.
//!
//! There is one file for each key that never expires and was only written at level `linearizable`.
//! The format is that of Jepsen histories: one EDN map for each invocation and each completion, in
//! chronological order.
//!
//! ```text
//! {:process 3, :type :invoke, :f :append, :value "12,", :time 1234567}
//! {:process 3, :type :ok, :f :append, :value 5, :time 1236789}
//! ```
//!
//! | `:f` | `:value` of the call | `:value` of an `:ok` |
//! |---|---|---|
//! | `:read` | `nil` | the value |
//! | `:write` | the new value | `nil` |
//! | `:delete`, `:flush` | `nil` | `nil` |
//! | `:incr` | `nil` | the new number |
//! | `:append` | the appended bytes | the new length |
//! | `:set-if-absent` | the new value | the old value |
//! | `:cas` | the expected value, and the new one | the old value |
//!
//! An operation that completes with `:fail` has no effect and never will. The outcome of `:info` is
//! unknown.

use gridkv_cluster::quorum::Level;

use super::history::{KeyClass, OldValue, OpKind, OpOutcome, Operation, parse_counter};
use super::properties;
use super::world::World;

impl World {
    /// Returns the history of each key.
    pub(super) fn histories(&self) -> Vec<(String, String)> {
        let operations = &self.history.operations;
        let is_register = |key: &usize| {
            let mut on_key = operations.iter().filter(|it| it.key == *key);
            self.clients.classes[*key] != KeyClass::Mixed
                && on_key.all(|it| it.expires_at.is_none())
        };
        let keys = (0..self.options.key_count).filter(is_register);
        let history_of = |key| {
            let flushes = properties::flushes(self, key);
            let operations = operations.iter().filter(|it| it.key == key);
            let linearizable = operations.filter(|it| it.level == Level::Linearizable);
            let history: Vec<_> = linearizable.chain(&flushes).collect();
            (format!("key-{key}"), format_history(&history))
        };
        keys.map(history_of).collect()
    }
}

fn format_history(operations: &[&Operation]) -> String {
    let mut lines = Vec::new();
    // An operation that never returns blocks its process forever, so each operation gets its own
    // process.
    for (process, operation) in operations.iter().enumerate() {
        let name = function_name(operation.kind);
        let mut line = |at: u64, event_type, value: &str| {
            let order = (at, event_type != ":invoke", process);
            let text = format!(
                "{{:process {process}, :type {event_type}, :f {name}, :value {value}, :time {at}}}"
            );
            lines.push((order, text));
        };
        line(operation.invoked_at.as_nanos(), ":invoke", &argument(operation));
        let returned = operation.completed_at.unwrap_or(operation.invoked_at).as_nanos();
        match &operation.outcome {
            OpOutcome::Found(_) | OpOutcome::Acknowledged(_) => {
                line(returned, ":ok", &result(operation));
            }
            OpOutcome::NotApplied => line(returned, ":fail", "nil"),
            OpOutcome::Pending | OpOutcome::Unknown => line(returned, ":info", "nil"),
        }
    }
    lines.sort();
    lines.into_iter().map(|(_, line)| line + "\n").collect()
}

const fn function_name(kind: OpKind) -> &'static str {
    match kind {
        OpKind::Read => ":read",
        OpKind::Write => ":write",
        OpKind::Delete => ":delete",
        OpKind::Increment => ":incr",
        OpKind::Append => ":append",
        OpKind::SetIfAbsent => ":set-if-absent",
        OpKind::CompareAndSet => ":cas",
        OpKind::Flush => ":flush",
    }
}

fn quoted(value: Option<&[u8]>) -> String {
    // Values contain only digits, `x` and commas, so no escaping is needed.
    value.map_or_else(|| "nil".to_owned(), |it| format!("\"{}\"", String::from_utf8_lossy(it)))
}

fn argument(operation: &Operation) -> String {
    let new = quoted(Some(&operation.value));
    match operation.kind {
        OpKind::Read | OpKind::Delete | OpKind::Increment | OpKind::Flush => "nil".to_owned(),
        OpKind::CompareAndSet => format!("[{} {new}]", quoted(operation.expected.as_deref())),
        OpKind::Write | OpKind::Append | OpKind::SetIfAbsent => new,
    }
}

/// Returns the result if the reply revealed it, and `nil` otherwise.
fn result(operation: &Operation) -> String {
    if let OpOutcome::Found(found) = &operation.outcome {
        return quoted(found.as_ref().and_then(|it| it.1.as_deref()));
    }
    match (operation.kind, &operation.old_value) {
        (OpKind::Increment, Some(OldValue::Exactly(before))) => {
            (before.as_deref().map_or(0, parse_counter) + 1).to_string()
        }
        (OpKind::Append, Some(OldValue::Length(before))) => {
            (before + operation.value.len()).to_string()
        }
        (OpKind::SetIfAbsent | OpKind::CompareAndSet, Some(OldValue::Exactly(before))) => {
            quoted(before.as_deref())
        }
        _ => "nil".to_owned(),
    }
}
