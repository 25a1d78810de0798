//! The WAL metrics and readiness of a disk-backed node.

use gridkv_tests::client::{numbered_keys, report_field, text};
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::server::http_get;
use gridkv_tests::{assert_contains, wait_for};

use crate::open_slow;

/// A node whose WAL has failed is not ready, and reports why.
#[test]
fn failed_log_makes_the_node_unready() {
    let (node, control) = open_slow(with(builder(SHAPES[1]), "admin", "127.0.0.1:0"));
    let admin = node.admin();
    assert_eq!(http_get(admin, "/readyz"), (200, "ready\n".to_owned()));
    control.hold_commits();
    let mut client = node.connect();
    client.send(&["SET", "key", "value"]);
    wait_for("the write is applied", || control.applied_count() > 0);
    control.fail_log();
    wait_for("the node is unready", || http_get(admin, "/readyz").0 == 503);
    let (_, body) = http_get(admin, "/readyz");
    assert_contains(&body, &["has failed", "reject writes"]);
    assert_eq!(http_get(admin, "/healthz").0, 200, "it serves reads");
    assert!(node.shutdown().unwrap_err().has_unsynced_writes);
}

/// Otherwise no client could read, or delete keys to free space. Writers have a separate readiness
/// probe.
#[test]
fn node_with_full_disk_is_ready_for_reads() {
    let (node, control) = open_slow(with(builder(SHAPES[1]), "admin", "127.0.0.1:0"));
    let admin = node.admin();
    assert_eq!(http_get(admin, "/readyz/writes"), (200, "ready\n".to_owned()));
    control.fill_disk();
    let (code, text) = http_get(admin, "/readyz");
    assert!(code == 200 && text.contains("writes are refused"), "{code} {text}");
    let (code, text) = http_get(admin, "/readyz/writes");
    assert!(code == 503 && text.contains("the disk is full"), "{code} {text}");
}

#[test]
fn wal_metrics_are_in_info_and_prometheus() {
    let data = tempfile::tempdir().unwrap();
    let on_disk = with(builder(SHAPES[2]), "data", data.path().to_str().unwrap());
    let on_disk = with(with(on_disk, "segment", "1MiB"), "admin", "127.0.0.1:0");
    let node = Node::open(on_disk.storage("file"));
    let mut client = node.connect();
    client.set_each(&numbered_keys(100), "value");
    let metric = report_field::<f64>;
    let report = text(&client.cmd("INFO persistence"));
    assert_eq!(metric(&report, "aof_enabled"), 1.0);
    assert_eq!(metric(&report, "rdb_changes_since_last_save"), 100.0);
    assert_eq!(metric(&report, "gridkv_wal_records"), 100.0);
    assert_contains(&report, &["aof_last_write_status:ok\r\n"]);
    let syncs = metric(&report, "gridkv_wal_syncs");
    assert!((5.0..=105.0).contains(&syncs), "{syncs}");
    let disk = metric(&report, "gridkv_wal_disk_bytes");
    assert!(disk >= f64::from(5 << 20), "{disk}");

    let (_, metrics) = http_get(node.admin(), "/metrics");
    assert_eq!(metric(&metrics, "gridkv_wal_records_total"), 100.0);
    assert_eq!(metric(&metrics, "gridkv_wal_failed_shards"), 0.0);
    assert_eq!(metric(&metrics, "gridkv_wal_full_shards"), 0.0);
    assert_eq!(metric(&metrics, "gridkv_wal_corruptions_total"), 0.0);
    assert!(metric(&metrics, "gridkv_wal_sync_seconds_max") > 0.0);
    let amplification = metric(&metrics, "gridkv_wal_space_amplification");
    let live = metric(&metrics, "gridkv_wal_live_bytes");
    let disk = metric(&metrics, "gridkv_wal_disk_bytes");
    assert!((amplification - disk / live).abs() < 0.01, "{metrics}");
}
