//! No client sees a key as missing while a crash could still bring it back. Uses the production
//! backend on a slow disk.

use gridkv_core::resp::Value;
use gridkv_tests::client::{bulk, ok, simple};
use gridkv_tests::node::{Node, SHAPES, Shape, builder, with};
use gridkv_tests::stores::gated::DiskGate;
use gridkv_tests::wait_for;

use crate::wait_for_replies;

/// Returns commands that reveal whether `k` exists, and their replies if it does not. Each is sent
/// on its own connection and does not affect the others. (An array header, as in the reply to
/// `MGET`, is sent before its elements.)
fn probes() -> Vec<(&'static [&'static str], Value)> {
    vec![
        (&["GET", "k"], Value::Null),
        (&["EXISTS", "k"], Value::Integer(0)),
        (&["DEL", "k"], Value::Integer(0)),
        (&["GETDEL", "k"], Value::Null),
        (&["STRLEN", "k"], Value::Integer(0)),
        (&["TTL", "k"], Value::Integer(-2)),
        (&["TYPE", "k"], simple("none")),
        (&["EXPIRE", "k", "100"], Value::Integer(0)),
        (&["SET", "k", "x", "XX"], Value::Null),
        (&["RENAME", "k", "other"], Value::Error(b"ERR no such key".to_vec())),
        (&["COPY", "k", "other"], Value::Integer(0)),
    ]
}

struct GatedNode {
    node: Node,
    gate: DiskGate,
    _data: tempfile::TempDir,
}

impl Drop for GatedNode {
    /// A node waits for its disk during shutdown, so the gate must be open.
    fn drop(&mut self) {
        self.gate.open();
    }
}

impl GatedNode {
    fn start(shape: Shape) -> Self {
        let data = tempfile::tempdir().expect("a temporary directory");
        let gate = DiskGate::default();
        let builder = builder(shape).data(data.path().join("data"));
        let builder = with(builder, "segment", "1MiB");
        Self { node: Node::open(gate.install(builder)), gate, _data: data }
    }

    /// Deletes `k` with `deletion`, and sends the probes before the deletion is durable.
    fn check(&self, deletion: &[&str], reply: &Value) {
        let (mut writer, mut other) = (self.node.connect(), self.node.connect());
        other.call_ok(&["SET", "k", "value"]);
        other.call_ok(&["SET", "untouched", "value"]);
        self.gate.close();
        writer.send(deletion);
        // Replies about the key count do not wait for durability.
        let remaining = Value::Integer(i64::from(deletion[0] != "FLUSHALL"));
        wait_for("the deletion is applied", || other.cmd("DBSIZE") == remaining);
        let mut pending = Vec::new();
        for (probe, reply) in probes() {
            let mut client = self.node.connect();
            client.send(probe);
            pending.push((probe, client, reply));
        }
        wait_for_replies(&self.node);
        assert!(writer.has_no_input());
        for (probe, client, _) in &mut pending {
            assert!(client.has_no_input(), "{probe:?} is answered too early");
        }
        if deletion[0] == "DEL" {
            assert_eq!(other.call(&["GET", "untouched"]), bulk("value"));
            assert_eq!(other.call(&["GET", "never there"]), Value::Null);
        }
        self.gate.open();
        assert_eq!(writer.reply(), *reply);
        for (probe, mut client, reply) in pending {
            assert_eq!(client.reply(), reply, "{probe:?}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn absence_is_shown_when_the_deletion_is_durable() {
    for shape in SHAPES {
        let node = GatedNode::start(shape);
        node.check(&["DEL", "k"], &Value::Integer(1));
        node.check(&["GETDEL", "k"], &bulk("value"));
        node.check(&["FLUSHALL"], &ok());
    }
}
