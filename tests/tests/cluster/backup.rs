//! Cluster-wide snapshots, and restoring data directories from them.

use std::path::Path;

use gridkv::storage::directory::Directory;
use gridkv_core::resp::Value;
use gridkv_tests::client::{bulk, numbered_keys, text};
use gridkv_tests::cluster::{Cluster, Member, Spec};
use gridkv_tests::data::{corrupt, temp_path, utf8};
use gridkv_tests::server::{Finished, ServerProcess, run_cli};
use gridkv_tests::{assert_contains, wait_for, wait_for_some};

pub(crate) fn snapshot(cluster: &mut Cluster, name: &str) -> Finished {
    cluster.admin(1, &["snapshot", name, "--cluster"])
}

fn restore_into(data: &str, from: &[&String], options: &[&str]) -> Finished {
    let mut args = vec!["restore", "--data", data];
    args.extend(options);
    args.extend(from.iter().flat_map(|path| ["--from", path.as_str()]));
    run_cli(&args)
}

/// An empty snapshot would only be discovered on the day it is needed.
#[test]
fn members_without_files_refuse_snapshots() {
    let mut cluster = Cluster::start(1, &Spec::memory());
    let refused = text(&cluster.members[0].connect().cmd("GRIDKV SNAPSHOT"));
    assert!(refused.starts_with("ERR snapshots require on-disk storage"), "{refused}");
}

/// No single member has all changes: one was down while keys were written, and another while keys
/// were deleted.
#[test]
#[ignore = "slow"]
fn cluster_snapshot_restores_into_one_node() {
    let mut cluster = Cluster::start(3, &Spec::file().with("--shards 3 --sync-log 64KiB"));
    let mut client = cluster.members[0].connect();
    client.set_each(&numbered_keys(300), "old");
    cluster.kill_and_detect(&[2]);
    for key in 0..100 {
        assert_eq!(client.cmd(&format!("DEL key:{key}")), Value::Integer(1));
        client.cmd_ok(&format!("SET key:{} new", key + 100));
    }
    let early = snapshot_paths(&snapshot(&mut cluster, "early"));
    let (_root, data) = temp_path("early");
    let restored = restore_into(utf8(&data), &[&early[0], &early[1]], &[]);
    assert_contains(restored.assert_success(), &["restored 200 keys"]);
    cluster.members[2].start();
    cluster.wait_until_healthy();
    cluster.wait_until_ready();
    let whole = snapshot_paths(&snapshot(&mut cluster, "whole"));
    client.cmd_ok("SET later value");
    let second = snapshot_paths(&snapshot(&mut cluster, "second"));
    assert_eq!((whole.len(), second.len()), (3, 3));

    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("restored").display().to_string();
    let mixed = restore_into(&data, &[&whole[0], &second[1]], &[]);
    assert!(mixed.stderr.contains("were not taken together"), "{mixed:?}");
    let restored = restore_into(&data, &whole.iter().collect::<Vec<_>>(), &[]);
    assert_contains(restored.assert_success(), &["restored 200 keys"]);
    let node = ServerProcess::on_disk(&data, "--cores 1");
    let mut client = node.connect();
    for key in 0..300 {
        let expected = match key {
            0..100 => Value::Null,
            100..200 => bulk("new"),
            _ => bulk("old"),
        };
        assert_eq!(client.cmd(&format!("GET key:{key}")), expected, "{key}");
    }
    assert_eq!(client.cmd("GET later"), Value::Null);
}

/// Two intact parts are a quorum, and one is not.
#[test]
#[ignore = "slow"]
fn restore_skips_a_damaged_local_part() {
    let mut cluster = Cluster::start_ready(3, &Spec::file().with("--shards 2"));
    let mut client = cluster.members[0].connect();
    client.cmd_ok("GRIDKV CONSISTENCY all");
    client.set_each(&numbered_keys(100), "value");
    client.cmd_ok("SET victim a-value-to-corrupt");
    let parts = snapshot_paths(&snapshot(&mut cluster, "whole"));
    cluster.members.iter_mut().for_each(Member::kill);
    let (root, parts) = (tempfile::tempdir().unwrap(), Vec::from_iter(&parts));
    let restore = |name: &str| restore_into(utf8(&root.path().join(name)), &parts, &[]);

    corrupt(Path::new(parts[1]), b"a-value-to-corrupt");
    let skipped = format!("skipping {}, which is damaged", parts[1]);
    assert_contains(restore("one").assert_success(), &[&skipped, "restored 101 keys"]);
    corrupt(Path::new(parts[2]), b"a-value-to-corrupt");
    restore("two").assert_failure("contains the 101 readable keys");
}

pub(crate) fn snapshot_paths(taken: &Finished) -> Vec<String> {
    assert!(taken.status.success(), "{}", taken.stderr);
    let lines = taken.stdout.lines();
    lines.map(|line| line.split_once(' ').expect("a name and a path").1.to_owned()).collect()
}

/// The members have not restarted since they joined, so their first segment predates the join.
#[test]
#[ignore = "slow"]
fn member_snapshot_contains_all_its_replicas() {
    let dir = tempfile::tempdir().unwrap();
    let mut restored_count = 0;
    let mut restore = |from: &[&String], options: &[&str]| {
        restored_count += 1;
        let data = dir.path().join(restored_count.to_string()).display().to_string();
        restore_into(&data, from, options)
    };
    for (member_count, key_count) in [(3, 300), (5, 2_000)] {
        let mut cluster = Cluster::start(member_count, &Spec::file().with("--shards 3"));
        let mut client = cluster.members[0].connect();
        client.fill(key_count);
        client.cmd_ok("SET gone value");
        assert_eq!(client.cmd("DEL gone"), Value::Integer(1));
        cluster.wait_until_healthy();
        let paths = snapshot_paths(&snapshot(&mut cluster, "all"));
        let all = restore(&paths.iter().collect::<Vec<_>>(), &[]);
        assert!(all.stdout.contains(&format!("restored {key_count} keys")), "{all:?}");
        let quorum = restore(&paths[1..].iter().collect::<Vec<_>>(), &[]);
        assert_contains(quorum.assert_success(), &[&format!("restored {key_count} keys")]);
        for path in &paths {
            run_cli(&["check", "--data", path]).assert_success();
            let alone = restore(&[path], &[]);
            if member_count == 3 {
                alone.assert_failure("lack a quorum");
                let alone = restore(&[path], &["--partial"]);
                assert!(alone.stdout.contains("restored 300 keys"), "{alone:?}");
                assert!(alone.stdout.contains("without the snapshots of"), "{alone:?}");
            } else {
                assert!(alone.stderr.contains("slots are in no snapshot"), "{alone:?}");
                assert!(restore(&[path], &["--partial"]).status.success());
            }
        }
    }
}

/// A member that has not learned of the flush would otherwise resurrect the flushed keys.
#[test]
#[ignore = "slow"]
fn member_snapshot_records_the_last_flush() {
    let mut cluster = Cluster::start(2, &Spec::file());
    let cleared = |cluster: &mut Cluster, name| {
        let paths = snapshot_paths(&snapshot(cluster, name));
        let (_, manifest) = Directory::open_snapshot(paths[1].as_ref()).unwrap();
        manifest.part.expect("a member's snapshot").cleared
    };
    let before = cleared(&mut cluster, "before");
    let mut client = cluster.members[1].connect();
    client.cmd_ok("SET key value");
    client.cmd_ok("FLUSHALL");
    assert!(cleared(&mut cluster, "after") > before);
}

/// A member of a new cluster reads only some of the logs, so the snapshot's metadata must record a
/// flush that occurred while the snapshot waited for its cut.
#[test]
#[ignore = "slow"]
fn member_snapshot_records_a_concurrent_flush() {
    let mut cluster = Cluster::start(2, &Spec::file());
    let mut client = cluster.members[1].connect();
    // A flush of an empty cluster is skipped, so write a key first.
    client.cmd_ok("SET key value");
    let (taken, flushed_at) = std::thread::scope(|scope| {
        let taker = scope.spawn(|| snapshot(&mut cluster, "all"));
        let mut has_started =
            || text(&client.cmd("INFO persistence")).contains("bgsave_in_progress:1");
        wait_for("the snapshot starts", || taker.is_finished() || has_started());
        client.cmd_ok("FLUSHALL");
        let flushed_at = std::time::UNIX_EPOCH.elapsed().unwrap();
        (taker.join().unwrap(), flushed_at)
    });
    let (_, manifest) = Directory::open_snapshot(snapshot_paths(&taken)[1].as_ref()).unwrap();
    // On a busy machine, the flush may occur after the cut.
    if flushed_at.as_millis() < manifest.cut.wall().as_millis().into() {
        assert!(manifest.part.expect("a member's snapshot").cleared > gridkv::value::Version::ZERO);
    }
}

/// Flushes and promises are both stored as records without a key.
#[test]
#[ignore = "slow"]
fn flush_record_is_not_reported_as_damage() {
    let (_root, data) = temp_path("data");
    let node = ServerProcess::on_disk(&data, "--cores 1 --shards 2");
    let mut client = node.connect();
    for round in 0..2 {
        for key in 0..100 {
            client.cmd_ok(&format!("SET key:{round}:{key} value"));
        }
        client.cmd_ok("FLUSHALL");
    }
    client.cmd_ok("SET last value");
    let path = text(&client.cmd("GRIDKV SNAPSHOT flushed"));
    let checked = run_cli(&["check", "--data", &path]);
    assert!(checked.status.success() && checked.stdout.contains("intact: 1 keys"), "{checked:?}");
}

/// Here a member's part fails because its name is already taken. It also fails during slot
/// migration, which may last for many snapshot intervals.
#[test]
#[ignore = "slow"]
fn failed_scheduled_part_is_taken_alone() {
    let mut cluster = Cluster::start(2, &Spec::file().with("--snapshot-every 1h"));
    let name = "auto-2027-01-01T00-00-00.000Z";
    assert!(snapshot(&mut cluster, name).status.success());
    assert!(!snapshot(&mut cluster, name).status.success());
    cluster.members[0].wait_for_log(&["snapshot failed"]);
    cluster.members[0].wait_for_log(&["snapshot taken"]);
}

/// The member that is down would have started the snapshots.
#[test]
#[ignore = "slow"]
fn schedule_continues_without_the_first_member() {
    let mut cluster = Cluster::start_ready(3, &Spec::file().with("--shards 1"));
    cluster.members[1].connect().fill(100);
    cluster.members.iter_mut().for_each(|it| assert!(it.terminate().success()));
    cluster.set_all("--snapshot-every", "3s");
    cluster.set_all("--snapshot-keep", "99");
    cluster.members[1..].iter_mut().for_each(Member::start);
    let folders = [1, 2].map(|it| cluster.members[it].data.join("snapshots"));
    let parts = wait_for_some("a common snapshot", || {
        let names = std::fs::read_dir(&folders[0]).ok()?.flatten().map(|it| it.file_name());
        let mut pairs =
            names.map(|name| folders.each_ref().map(|it| it.join(&name).display().to_string()));
        pairs.find(|it| !it[0].ends_with(".partial") && std::fs::exists(&it[1]).unwrap())
    });
    let (_root, data) = temp_path("restored");
    assert_contains(
        restore_into(utf8(&data), &parts.each_ref(), &[]).assert_success(),
        &["restored 100 keys"],
    );
}
