//! The WAL metrics and readiness of a disk-backed node.

use gridkv_tests::client::{ok, text};
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::program::http_get;
use gridkv_tests::wait_for;

use crate::open_slow;

/// Returns the value of a field in `INFO` output or on the metrics page.
fn metric(report: &str, name: &str) -> f64 {
    let mut lines = report.lines().filter_map(|line| line.split_once([':', ' ']));
    let found = lines.find(|(known, _)| *known == name);
    let (_, value) = found.unwrap_or_else(|| panic!("{name} is not in {report}"));
    value.parse().unwrap_or_else(|_| panic!("{name} is {value}"))
}

/// A node whose WAL has failed is not ready, and reports why.
#[test]
fn failed_log_makes_the_node_unready() {
    let (node, control) = open_slow(with(builder(SHAPES[1]), "admin", "127.0.0.1:0"));
    let admin = node.engine.admin_address().unwrap();
    assert_eq!(http_get(admin, "/readyz"), (200, "ready\n".to_owned()));
    control.hold_commits();
    let mut client = node.connect();
    client.send(&["SET", "key", "value"]);
    wait_for("the write is applied", || control.applied_count() > 0);
    control.fail_log();
    wait_for("the node is unready", || http_get(admin, "/readyz").0 == 503);
    let (_, body) = http_get(admin, "/readyz");
    assert!(body.contains("has failed") && body.contains("reject writes"), "{body}");
    assert_eq!(http_get(admin, "/healthz").0, 200, "it serves reads");
    assert_eq!(node.engine.shutdown(), Ok(()));
}

/// Otherwise no client could read, or delete keys to free space. Writers have a separate readiness
/// probe.
#[test]
fn node_with_full_disk_is_ready_for_reads() {
    let (node, control) = open_slow(with(builder(SHAPES[1]), "admin", "127.0.0.1:0"));
    let admin = node.engine.admin_address().unwrap();
    assert_eq!(http_get(admin, "/readyz/writes"), (200, "ready\n".to_owned()));
    control.fill_disk();
    let (code, text) = http_get(admin, "/readyz");
    assert!(code == 200 && text.contains("writes are refused"), "{code} {text}");
    let (code, text) = http_get(admin, "/readyz/writes");
    assert!(code == 503 && text.contains("the disk is full"), "{code} {text}");
    node.stop();
}

#[test]
fn wal_metrics_are_in_info_and_prometheus() {
    let data = tempfile::tempdir().unwrap();
    let on_disk = with(builder(SHAPES[2]), "data", data.path().to_str().unwrap());
    let on_disk = with(with(on_disk, "segment", "1MiB"), "admin", "127.0.0.1:0");
    let node = Node::open(on_disk.storage("file"));
    let mut client = node.connect();
    for number in 0..100 {
        assert_eq!(client.cmd(&format!("SET key:{number} value")), ok());
    }
    let report = client.cmd("INFO persistence");
    let report = text(&report);
    assert_eq!(metric(&report, "aof_enabled"), 1.0);
    assert_eq!(metric(&report, "rdb_changes_since_last_save"), 100.0);
    assert_eq!(metric(&report, "gridkv_log_records"), 100.0);
    assert!(report.contains("aof_last_write_status:ok\r\n"), "{report}");
    let syncs = metric(&report, "gridkv_log_syncs");
    assert!((5.0..=105.0).contains(&syncs), "{syncs}");
    let disk = metric(&report, "gridkv_log_disk_bytes");
    assert!(disk >= f64::from(5 << 20), "{disk}");

    let (_, metrics) = http_get(node.engine.admin_address().unwrap(), "/metrics");
    assert_eq!(metric(&metrics, "gridkv_log_records_total"), 100.0);
    assert_eq!(metric(&metrics, "gridkv_log_failed_shards"), 0.0);
    assert_eq!(metric(&metrics, "gridkv_log_full_shards"), 0.0);
    assert_eq!(metric(&metrics, "gridkv_log_damages_total"), 0.0);
    assert!(metric(&metrics, "gridkv_log_sync_seconds_max") > 0.0);
    let amplification = metric(&metrics, "gridkv_log_space_amplification");
    let live = metric(&metrics, "gridkv_log_live_bytes");
    let disk = metric(&metrics, "gridkv_log_disk_bytes");
    assert!((amplification - disk / live).abs() < 0.01, "{metrics}");
    node.stop();
}
