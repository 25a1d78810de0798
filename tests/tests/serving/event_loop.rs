//! Tests that long event loop iterations are reported by cause.

use std::time::{Duration, Instant};

use gridkv_core::resp::Value;
use gridkv_tests::client::{report_field, text};
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::server::http_get;
use gridkv_tests::wait_for;

fn metric(node: &Node, series: &str) -> f64 {
    report_field(&http_get(node.admin(), "/metrics").1, series)
}

/// Returns the longest event loop iteration for a cause, in seconds, as reported by the metrics.
fn longest_tick(node: &Node, cause: &str) -> f64 {
    metric(node, &format!("gridkv_loop_iteration_seconds_max{{cause=\"{cause}\"}}"))
}

/// A long iteration is reported with its cause, and reading the metric does not reset it.
#[test]
fn long_iteration_is_reported_with_its_cause() {
    for shape in SHAPES {
        let started_at = Instant::now();
        let node = Node::start_with(shape, &[("admin", "127.0.0.1:0")]);
        let store = node.blocking();
        let stall = Duration::from_millis(200);
        store.run_on(["key"], move |_| std::thread::sleep(stall)).unwrap();
        // The closure's result is returned during the iteration, which is recorded only when it
        // ends.
        wait_for("the iteration has ended", || {
            longest_tick(&node, "iteration") >= stall.as_secs_f64()
        });
        for _ in 0..3 {
            assert!(longest_tick(&node, "mailbox") >= stall.as_secs_f64());
            assert!(longest_tick(&node, "iteration") >= stall.as_secs_f64());
        }
        let report = text(&node.connect().cmd("INFO eventloop"));
        let longest_micros: u128 = report_field(&report, "gridkv_loop_iteration_usec_max_mailbox");
        assert!(longest_micros >= stall.as_micros());
        // The iteration is not attributed to unrelated causes, which a busy machine may also delay.
        let timers = longest_tick(&node, "timers");
        assert!(timers < stall.max(started_at.elapsed().saturating_sub(stall)).as_secs_f64());
    }
}

#[test]
fn multi_step_commands_are_timed() {
    let node = Node::start_with(SHAPES[0], &[("admin", "127.0.0.1:0")]);
    assert_eq!(node.connect().cmd("KEYS *"), Value::Array(Vec::new()));
    assert!(longest_tick(&node, "tasks") > 0.0);
}

#[test]
fn request_wait_time_is_reported_by_reason() {
    let data = tempfile::tempdir().unwrap();
    let path = data.path().to_str().unwrap();
    let options = [("storage", "file"), ("data", path), ("admin", "127.0.0.1:0")];
    let node = Node::start_with(SHAPES[1], &options);
    let waited =
        |reason: &str| metric(&node, &format!("gridkv_wait_seconds_total{{for=\"{reason}\"}}"));
    assert_eq!(["core", "disk", "log", "nodes"].map(waited), [0.0; 4]);
    let mut client = node.connect();
    client.set_each(&node.key_per_shard(), "value");
    // With two cores, one of the keys belongs to the client's core and one to the other core.
    wait_for("a write has waited for its log", || waited("log") > 0.0);
    wait_for("a request has waited for a core", || {
        node.engine().core_count() == 1 || waited("core") > 0.0
    });
    assert_eq!(waited("nodes"), 0.0);
}
