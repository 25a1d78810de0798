//! The disk space that snapshots hold, and their removal.

use fastrand::Rng;
use gridkv_tests::client::{Client, integer, items, ok, report_field, text};
use gridkv_tests::data::temp_path;
use gridkv_tests::full::SmallDisk;
use gridkv_tests::server::{ServerProcess, run_cli};
use gridkv_tests::{assert_contains, seed, wait_for};

const VALUE_BYTES: usize = 32 << 10;

/// Sets the same keys in every call, with `mebibytes` of values in total.
fn overwrite(client: &mut Client, mebibytes: usize) {
    let value = "v".repeat(VALUE_BYTES);
    for number in 0..(mebibytes << 20) / VALUE_BYTES {
        assert_eq!(text(&client.call(&["SET", &format!("key:{number}"), &value])), "OK");
    }
}

fn names(client: &mut Client) -> Vec<String> {
    items(&client.cmd("GRIDKV SNAPSHOTS")).iter().map(|row| text(&items(row)[0])).collect()
}

#[test]
fn snapshot_reports_its_space_until_removed() {
    let (_root, data) = temp_path("data");
    let node = ServerProcess::on_disk(&data, "--cores 1 --segment 1MiB --durability none");
    let (mut client, address) = (node.connect(), node.address.to_string());
    let cli =
        |arguments: &[&str]| run_cli(&[&["snapshot", "--node", &address], arguments].concat());
    overwrite(&mut client, 8);
    cli(&["mine"]).assert_success();
    client.cmd_ok("FLUSHALL");
    wait_for("only the snapshot has some of the values", || {
        overwrite(&mut client, 1);
        let rows = client.cmd("GRIDKV SNAPSHOTS");
        integer::<u64>(&items(&items(&rows)[0])[3]) >= 2 << 20
    });
    assert!(node.metric("gridkv_snapshot_held_bytes") >= 2 << 20);
    assert_contains(cli(&["--list"]).assert_success(), &["mine", "manual"]);

    cli(&["--remove", "../shard-0000"]).assert_failure("snapshot name");
    cli(&["--remove", "mine"]).assert_success();
    cli(&["--remove", "mine"]).assert_failure("no snapshot named mine");
    assert_eq!(std::fs::read_dir(data.join("snapshots")).unwrap().count(), 0);
    assert_eq!(report_field::<u64>(&client.cmd_text("INFO persistence"), "snapshot_held_bytes"), 0);
}

#[test]
#[ignore = "needs root"]
fn scheduled_snapshots_never_stop_writes() {
    let mut rng = Rng::with_seed(seed(1));
    for cores in [1, 2] {
        let (_root, path) = temp_path("disk");
        let disk = SmallDisk::mount(&path);
        let (segment, live) = (rng.usize(1..=2), rng.usize(2..6));
        // This is enough for the log, its reserve and the manual snapshot.
        let size = 2 * live + 7 * cores * segment + rng.usize(..8);
        disk.resize(&format!("{size}m"));
        let options = format!(
            "--cores {cores} --pinned false --segment {segment}MiB --snapshot-keep 1000 \
             --snapshot-every {}ms",
            rng.u32(100..400)
        );
        let mut node = ServerProcess::on_disk(path.join("data"), &options);
        let mut client = node.connect();
        wait_for("a manual snapshot", || {
            client.cmd_text("GRIDKV SNAPSHOT auto-0-manual").ends_with("manual")
        });
        for _ in 0..2 * size / live {
            overwrite(&mut client, live);
        }
        wait_for("early removals", || {
            overwrite(&mut client, live);
            node.count_in_log(&["WARN", "removed a scheduled snapshot"]) > 0
        });
        assert_eq!(names(&mut client)[0], "auto-0-manual");
    }
}

#[test]
#[ignore = "needs root"]
fn full_disk_gives_up_oldest_snapshots_first() {
    let (_root, path) = temp_path("disk");
    let disk = SmallDisk::mount(&path);
    disk.resize("64m");
    let start = || ServerProcess::on_disk(path.join("data"), "--cores 1 --segment 1MiB");
    let mut node = start();
    let mut client = node.connect();
    let scheduled = [1, 2, 3, 4].map(|day| format!("auto-2027-01-0{day}T00-00-00.000Z"));
    for name in &scheduled {
        (0..3).for_each(|_| overwrite(&mut client, 3));
        client.cmd(&format!("GRIDKV SNAPSHOT {name}"));
    }
    assert!(node.terminate().success());
    std::fs::write(path.join("filler"), vec![0; 64 << 20]).unwrap_err();

    let node = start();
    let mut client = node.connect();
    let kept = names(&mut client);
    assert!((1..4).contains(&kept.len()) && scheduled.ends_with(&kept), "{kept:?}");
    assert_contains(&node.http_get("/status").1, &["degraded", "were removed early"]);

    // No file is created ahead of need for a value above the segment size, so its write must wait.
    let (value, mut number) = ("v".repeat(2 << 20), 0);
    while client.call(&["SET", &format!("new:{number}"), &value]) == ok() {
        number += 1;
    }
    assert_eq!(names(&mut client), [""; 0], "a write is rejected only after the last removal");
    assert_eq!(node.metric("gridkv_snapshots_reclaimed_total"), 4);
    assert_eq!(node.metric("gridkv_backup_timestamp_seconds"), 0);
}
