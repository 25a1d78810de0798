//! Snapshot upload through an external command, and restores from the remote store. S3 is covered
//! by `tests/blackbox/operations/s3.sh`.

use std::assert_matches;
use std::path::{Path, PathBuf};

use gridkv_core::resp::Value;
use gridkv_tests::client::{bulk, numbered_keys, text};
use gridkv_tests::cluster::{Cluster, Member, Spec};
use gridkv_tests::data::{temp_path, wal_files};
use gridkv_tests::server::{Finished, ServerProcess, run_cli};
use gridkv_tests::wait_for;

use crate::backup::snapshot;
use crate::restores::{new_members, plan, restore};

const SECRET: &str = "open-sesame";

/// A remote store: a directory behind the script that ships in the packages. If the file `fault`
/// exists, it is executed before each call.
pub(crate) struct Remote {
    dir: tempfile::TempDir,
    pub(crate) target: String,
}

impl Remote {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let shipped = Path::new(env!("CARGO_MANIFEST_DIR")).join("../engine/dist/to-directory.sh");
        let (home, shipped) = (dir.path().display(), shipped.display());
        let script = format!(
            "cd {home}; to() {{ {shipped} store \"$@\"; }}\neval \"$(cat fault 2>/dev/null)\"\nto \"$2\" \"$3\"\n"
        );
        std::fs::write(dir.path().join("script"), script).expect("the file is writable");
        std::fs::create_dir(dir.path().join("store")).expect("the directory is created");
        Self { target: format!("command:sh {home}/script {SECRET}"), dir }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn set_fault(&self, line: &str) {
        std::fs::write(self.path("next"), line).expect("the file is writable");
        std::fs::rename(self.path("next"), self.path("fault")).expect("it is renamed");
    }

    /// Returns the output lines of `gridkv snapshots`.
    pub(crate) fn list(&self) -> Vec<String> {
        let listed = run_cli(&["snapshots", "--at", &self.target]);
        listed.assert_success().lines().map(str::to_owned).collect()
    }

    /// Returns the names of the uploaded snapshots.
    fn names(&self) -> Vec<String> {
        self.list().iter().map(|it| it.split('.').next().unwrap_or_default().to_owned()).collect()
    }

    /// Starts a standalone node that uploads its snapshots to this store.
    fn start_node(&self) -> ServerProcess {
        let data = self.path("data").display().to_string();
        let options = "--cores 1 --shards 2 --storage file --segment 1MiB --snapshot-to-keep 1";
        let options: Vec<&str> = options.split(' ').collect();
        ServerProcess::start(
            &[&options[..], &["--data", &data, "--snapshot-to", &self.target]].concat(),
        )
    }

    fn restore(&self, name: &str, into: &str, options: &[&str]) -> Finished {
        let data = self.path(into).display().to_string();
        let args = ["restore", "--at", &self.target, "--from", name, "--data", &data];
        run_cli(&[&args, options].concat())
    }
}

fn has_metric(node: &ServerProcess, line: &str) -> bool {
    node.http_get("/metrics").1.lines().any(|it| it.strip_prefix("gridkv_snapshot_") == Some(line))
}

fn health(node: &ServerProcess) -> String {
    run_cli(&["status", "--admin", &node.admin.to_string()]).stdout
}

/// Corrupts the first byte of a value in the files under a directory. Returns `true` if the value
/// was found.
fn corrupt(directory: &Path, value: &[u8]) -> bool {
    let entries = std::fs::read_dir(directory).expect("a directory").map_while(Result::ok);
    entries.map(|entry| entry.path()).any(|path| {
        if path.is_dir() {
            return corrupt(&path, value);
        }
        let mut bytes = std::fs::read(&path).expect("a file");
        let Some(at) = bytes.windows(value.len()).position(|it| it == value) else { return false };
        bytes[at] ^= 1;
        // Replace the file, so that the node's own hard link keeps the old bytes.
        std::fs::remove_file(&path).expect("the file is removable");
        std::fs::write(&path, &bytes).expect("the file is writable");
        true
    })
}

/// The store corrupts a file of the second snapshot during upload, but reports success.
#[test]
fn damaged_upload_is_reported_and_removes_nothing() {
    let remote = Remote::new();
    let node = remote.start_node();
    let mut client = node.connect();
    client.cmd_ok("SET key first");
    client.cmd("GRIDKV SNAPSHOT auto-1");
    wait_for("the upload completes", || has_metric(&node, "uploads_total 1"));

    remote.set_fault("case $2$3 in put*.log) tr s S | to put \"$3\"; exit; esac");
    client.cmd_ok("SET key second");
    client.cmd("GRIDKV SNAPSHOT auto-2");
    wait_for("the failure shows", || has_metric(&node, "upload_failing 1"));
    assert!(health(&node).starts_with("DEGRADED: cannot upload snapshot auto-2"));
    assert_eq!(remote.names(), ["auto-1"]);
    assert!(remote.restore("latest", "first", &[]).stdout.starts_with("restored 1 keys"));

    // After a restart, the node resumes the pending upload.
    drop(node);
    remote.set_fault("");
    let node = remote.start_node();
    wait_for("the older snapshot is pruned", || remote.names() == ["auto-2"]);
    assert!(health(&node).starts_with("OK") && has_metric(&node, "uploads_total 1"));

    remote.restore("auto-2", "kept", &[]).assert_success();
    let restored = ServerProcess::on_disk(remote.path("kept"), "--cores 1");
    assert_eq!(restored.connect().cmd("GET key"), bulk("second"));

    assert!(corrupt(&remote.path("store"), b"second"));
    let corrupted = remote.restore("auto-2", "rotten", &[]);
    assert!(corrupted.stderr.contains("has changed since the upload"), "{corrupted:?}");
    assert!(["rotten", "kept.fetching"].iter().all(|name| !remote.path(name).exists()));
}

const SENT_BYTES: &str = "gridkv_snapshot_upload_bytes_total";
const BACKUP_TIME: &str = "gridkv_backup_timestamp_seconds";

/// Takes a snapshot, and returns the number of bytes that its upload has sent.
fn upload(node: &ServerProcess, name: &str) -> u64 {
    let [count, bytes] = ["gridkv_snapshot_uploads_total", SENT_BYTES].map(|it| node.metric(it));
    node.connect().cmd(&format!("GRIDKV SNAPSHOT {name}"));
    wait_for("the upload", || has_metric(node, &format!("uploads_total {}", count + 1)));
    node.metric(SENT_BYTES) - bytes
}

#[test]
#[ignore = "slow"]
fn upload_sends_only_what_the_store_lacks() {
    let (remote, keys, value) = (Remote::new(), numbered_keys(300), "v".repeat(10_000));
    let node = remote.start_node();
    node.connect().set_each(&keys, &value);
    let first = upload(&node, "auto-1");
    node.connect().set_each(&keys[..3], "changed");
    let second = upload(&node, "auto-2");
    assert!((3_000_000..4_500_000).contains(&first) && second < first / 2, "{first} {second}");
    wait_for("retention", || remote.names() == ["auto-2"]);

    // The node is killed before it writes the manifest, and the store loses a shared segment.
    remote.set_fault("case $2$3 in putcomplete*) touch reached; exit 1; esac");
    node.connect().set_each(&keys[100..], &"w".repeat(10_000));
    node.connect().cmd("GRIDKV SNAPSHOT auto-3");
    wait_for("the segments are sent", || remote.path("reached").exists());
    let backup_time = node.metric(BACKUP_TIME);
    drop(node);
    assert!(remote.restore("latest", "second", &[]).assert_success().contains("restored 300 keys"));
    let node = remote.start_node();
    wait_for("the store is read", || node.metric(BACKUP_TIME) == backup_time && backup_time > 0);
    drop(node);
    let owner = std::fs::read_dir(remote.path("store")).unwrap().map(|it| it.unwrap().path());
    let segments = owner.map(|it| it.join("segments")).find(|it| it.exists()).unwrap();
    let holds_change =
        |path: &PathBuf| std::fs::read(path).unwrap().windows(7).any(|bytes| bytes == b"changed");
    let segments = std::fs::read_dir(segments).unwrap().map(|it| it.unwrap().path());
    let lost: Vec<_> = segments.filter(holds_change).collect();
    let lost_bytes: u64 = lost.iter().map(|it| it.metadata().unwrap().len()).sum();
    lost.iter().for_each(|it| std::fs::remove_file(it).unwrap());

    remote.set_fault("");
    let node = remote.start_node();
    wait_for("retention", || remote.names() == ["auto-3"]);
    let sent = node.metric(SENT_BYTES);
    assert!(sent < lost_bytes + first / 10, "{sent} for {lost_bytes}");
    remote.restore("latest", "third", &[]).assert_success();
    let restored = ServerProcess::on_disk(remote.path("third"), "--cores 1");
    let mut client = restored.connect();
    for (index, key) in keys.iter().enumerate() {
        let expected =
            ["changed", "vvvvvvv", "wwwwwww"][usize::from(index >= 3) + usize::from(index >= 100)];
        assert_eq!(client.cmd_text(&format!("GETRANGE {key} -7 -1")), expected);
    }
}

#[test]
#[ignore = "slow"]
fn failing_schedule_is_reported() {
    let (_dir, data) = temp_path("data");
    let start = |options| ServerProcess::on_disk(&data, options);
    let mut node = start("--cores 1 --segment 1MiB");
    assert!(node.metric(BACKUP_TIME) == 0 && has_metric(&node, "interval_seconds 0"));
    node.connect().cmd("GRIDKV SNAPSHOT first");
    node.connect().assert_error("GRIDKV SNAPSHOT first", "ERR");
    let backup_time = node.metric(BACKUP_TIME);
    assert!(backup_time > 0 && has_metric(&node, "failing 0"));
    node.terminate();
    assert_eq!(start("--cores 1").metric(BACKUP_TIME), backup_time);

    std::fs::remove_dir_all(data.join("snapshots")).unwrap();
    std::fs::write(data.join("snapshots"), "").unwrap();
    let node = start("--cores 1 --snapshot-every 1s");
    wait_for("the failure", || has_metric(&node, "failing 1"));
    assert!(health(&node).starts_with("DEGRADED: the last scheduled snapshot failed"));
    assert!(node.metric(BACKUP_TIME) == 0 && has_metric(&node, "interval_seconds 1"));
    std::fs::remove_file(data.join("snapshots")).unwrap();
    wait_for("a success", || has_metric(&node, "failing 0"));
    assert!(health(&node).starts_with("OK") && node.metric(BACKUP_TIME) >= backup_time);
}

/// A faithful copy of the node's files is of little use if those files are corrupted.
#[test]
#[ignore = "slow"]
fn corrupt_snapshot_does_not_replace_intact_one() {
    let remote = Remote::new();
    let node = remote.start_node();
    let mut client = node.connect();
    client.cmd_ok("SET key precious");
    client.cmd("GRIDKV SNAPSHOT auto-1");
    wait_for("the upload completes", || has_metric(&node, "uploads_total 1"));
    remote.set_fault("exit 1");
    client.cmd_ok("SET key fragile");
    let path = text(&client.cmd("GRIDKV SNAPSHOT auto-2"));
    assert!(corrupt(path.as_ref(), b"fragile"));
    remote.set_fault("");
    let reported = "DEGRADED: snapshot auto-2 was uploaded with damaged records";
    wait_for("the upload completes", || {
        health(&node).starts_with(reported) && has_metric(&node, "uploads_waiting 0")
    });
    drop(node);
    let node = remote.start_node();
    wait_for("the restarted node reports it too", || {
        health(&node).contains("uploaded with damaged")
    });
    assert_eq!(remote.names(), ["auto-1", "auto-2"]);
    remote.restore("latest", "new", &[]).assert_failure("--from auto-1.");
    let restored = remote.restore("latest", "new", &["--partial"]);
    assert!(restored.stdout.contains("skipping") && restored.stdout.contains("restored 1 keys"));
}

/// Whatever has happened to a file of the node, an upload is listed as complete only if it restores, and vice versa.
#[test]
#[ignore = "slow"]
fn listing_agrees_with_the_restore() {
    const BLOCK: usize = 4_096;
    /// Changes a file, given another one.
    type Damage = fn(&mut [u8], &[u8]);
    let damages: [Damage; 6] = [
        |_, _| {},
        |file, _| file[..BLOCK].fill(0),
        |file, _| file[100 * BLOCK..][..BLOCK].fill(0),
        |file, _| file.rchunks_mut(BLOCK).take(1).for_each(|it| it.fill(0)),
        |file, other| file[..BLOCK].copy_from_slice(&other[..BLOCK]),
        |file, other| file.copy_from_slice(other),
    ];
    for (number, damage) in damages.into_iter().enumerate() {
        let remote = Remote::new();
        let node = remote.start_node();
        let mut client = node.connect();
        client.set_each(&numbered_keys(600), &"v".repeat(10_000));
        // A snapshot waits until the files are sealed.
        upload(&node, "first");
        let files = wal_files(&remote.path("data/snapshots/first"));
        let [mut first, second] = [0, 1].map(|it| std::fs::read(&files[it]).unwrap());
        damage(&mut first, &second);
        let file = std::fs::File::options().write(true).open(&files[0]).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, &first, 0).unwrap();
        file.sync_all().unwrap();
        upload(&node, "second");
        let listed = remote.list().into_iter().find(|it| it.starts_with("second")).unwrap();
        let restored = remote.restore("second", "new", &[]);
        let is_whole = restored.status.success();
        assert_eq!(is_whole, restored.stdout.contains("restored 600 keys"), "{restored:?}");
        assert_eq!(listed.ends_with("  complete"), is_whole, "{number}: {listed} {restored:?}");
    }
}

/// Clients can neither set the upload command nor see its arguments. A hanging command blocks
/// neither clients nor shutdown.
#[test]
fn upload_command_is_hidden_from_clients() {
    let remote = Remote::new();
    remote.set_fault("echo \"no entry for $1, $GRIDKV_STORAGE.\" >&2; exit 1");
    let mut node = remote.start_node();
    let mut client = node.connect();
    for name in ["snapshot-to", "snapshot_to"] {
        assert_matches!(client.cmd(&format!("CONFIG SET {name} command:id")), Value::Error(_));
    }
    client.cmd("GRIDKV SNAPSHOT one");
    let line = node.wait_for_line("cannot upload snapshot one");
    assert!(line.to_string().contains("no entry for ***, ."), "{line}");
    let config = run_cli(&["config", "--snapshot-to", &remote.target]).stdout;
    let cmdline = client.cmd_text("CONFIG GET *");
    let reported = [node.lines.join("\n"), health(&node), config, cmdline];
    assert!(reported.iter().all(|it| !it.is_empty() && !it.contains(SECRET)), "{reported:?}");

    remote.set_fault("touch hangs; sleep 9999");
    wait_for("it is tried again", || remote.path("hangs").exists());
    client.cmd_ok("SET key value");
    assert!(node.terminate().success());

    let refused = run_cli(&["--listen", "off", "--admin", "off", "--snapshot-to", "command:x"]);
    assert!(refused.stderr.contains("backend does not support this option"), "{refused:?}");
}

#[test]
#[ignore = "slow"]
fn listing_fails_if_the_store_does() {
    let remote = Remote::new();
    let node = remote.start_node();
    node.connect().cmd("GRIDKV SNAPSHOT one");
    wait_for("the upload", || remote.names() == ["one"]);
    drop(node);
    let list = |timeout| run_cli(&["snapshots", "--at", &remote.target, "--timeout", timeout]);
    remote.set_fault("case $2$3 in getcomplete*) exit 1; esac");
    list("1h").assert_failure("1 of the snapshots could not be read");
    remote.set_fault("exec sleep 9999");
    list("1ms").assert_failure("timed out after 1ms");
}

/// The schedule takes cluster-wide snapshots, and a new cluster restores one from the remote store.
#[test]
#[ignore = "slow"]
fn scheduled_snapshot_of_cluster_restores_from_store() {
    let remote = Remote::new();
    let mut old = Cluster::start(3, &Spec::file().with("--shards 2 --replicas 2"));
    let mut client = old.members[0].connect();
    client.fill(100);
    for member in &mut old.members {
        member.terminate();
        let options = ["--snapshot-every", "2s", "--snapshot-to", &remote.target];
        member.arguments.extend(options.map(str::to_owned));
    }
    old.start_all();
    wait_for("a full upload", || remote.list().iter().any(|it| it.ends_with("3 parts  complete")));
    old.members.iter_mut().for_each(Member::kill);
    let listed = remote.list().into_iter().rfind(|it| it.ends_with("3 parts  complete")).unwrap();
    let id = listed.split(' ').next().unwrap();

    let (mut new, members) = new_members(2);
    let at = ["--at", remote.target.as_str()];
    let planned = plan(&members, "plan", &[&at[..], &["--from", id, "--replicas", "1"]].concat());
    for (member, scratch) in new.members.iter().zip(["0", "1GiB"]) {
        restore(member, &planned, &[&at[..], &["--scratch", scratch]].concat()).assert_success();
    }
    new.start_all();
    new.wait_until_ready();
    let mut client = new.members[1].connect();
    (0..100).for_each(|key| assert_eq!(client.cmd(&format!("GET key:{key}")), bulk("value")));
}

#[test]
#[ignore = "slow"]
fn backups_continue_while_a_quorum_remains() {
    const NEWEST: &str = "gridkv_snapshot_upload_timestamp_seconds";
    let remote = Remote::new();
    let mut spec = Spec::file().with("--shards 1 --snapshot-to-keep 1 --snapshot-to");
    spec.arguments.push(remote.target.clone());
    let mut cluster = Cluster::start_ready(3, &spec);
    cluster.members[2].kill();
    cluster.members[0].connect().fill(100);
    for (count, name) in [(1, "auto-1"), (2, "auto-2")] {
        assert!(snapshot(&mut cluster, name).stderr.contains("without n3"));
        for member in &mut cluster.members[..2] {
            member.wait_for_metric("gridkv_snapshot_uploads_total", count);
        }
    }
    wait_for("retention", || remote.names() == ["auto-2"]);
    assert!(remote.list()[0].ends_with("complete without n3"));
    assert!(remote.restore("latest", "new", &[]).assert_success().contains("restored 100 keys"));

    // The snapshots of one member are not a backup.
    cluster.kill_and_detect(&[1]);
    cluster.admin(0, &["snapshot", "refused", "--cluster"]).assert_failure("no quorum");
    let survivor = &mut cluster.members[0];
    let newest = survivor.metric(NEWEST);
    survivor.connect().cmd("GRIDKV SNAPSHOT auto-3");
    survivor.connect().cmd("GRIDKV SNAPSHOT auto-4");
    survivor.wait_for_metric("gridkv_snapshot_upload_failing", 1);
    assert!(newest > 0 && survivor.metric(NEWEST) == newest);
    remote.restore("latest", "older", &[]).assert_failure("--from auto-2.");
    remote.restore("auto-4", "alone", &[]).assert_failure("--partial");
}

impl Remote {
    /// Returns the stored segments of the owners whose names begin with `prefix`, largest first.
    fn segments(&self, prefix: &str) -> Vec<PathBuf> {
        let entries = |path: PathBuf| std::fs::read_dir(path).into_iter().flatten().flatten();
        let owners = entries(self.path("store"));
        let owners = owners.filter(|it| it.file_name().to_string_lossy().starts_with(prefix));
        let files = owners.flat_map(|it| entries(it.path().join("segments")));
        let mut paths: Vec<_> = files.map(|it| it.path()).collect();
        paths.sort_by_key(|it| std::cmp::Reverse(it.metadata().expect("a file").len()));
        paths
    }

    fn id_of(&self, name: &str) -> String {
        let line = self.list().into_iter().rfind(|it| it.starts_with(name)).expect("it is listed");
        line.split(' ').next().expect("an ID").to_owned()
    }

    /// Starts a node, and uploads a snapshot of 300 keys in several segments.
    fn with_backup(name: &str) -> (Self, ServerProcess) {
        let remote = Self::new();
        let node = remote.start_node();
        node.connect().set_each(&numbered_keys(300), &"v".repeat(10_000));
        upload(&node, name);
        (remote, node)
    }
}

#[test]
#[ignore = "slow"]
fn unreadable_file_is_replaced_or_reported() {
    let (remote, node) = Remote::with_backup("old");
    let name = |path: &Path| path.file_name().unwrap().to_string_lossy().into_owned();
    remote.set_fault(&format!("case $2$3 in get*{}) exit 1; esac", name(&remote.segments("")[0])));
    upload(&node, "new");
    wait_for("the repair", || health(&node).starts_with("OK"));
    for name in ["old", "new"] {
        assert!(remote.restore(name, name, &[]).assert_success().contains("restored 300 keys"));
    }

    // The node no longer has the file that is lost next.
    let old = remote.id_of("old");
    node.connect().cmd_ok("GRIDKV DELSNAPSHOT old");
    remote.set_fault(&format!("case $2$3 in get*{old}/SNAPSHOT) echo other; exit; esac"));
    upload(&node, "third");
    wait_for("the report", || {
        health(&node).starts_with(&format!("DEGRADED: files of backup {old}"))
    });
    assert!(remote.list()[0].contains("has damaged files"));
    run_cli(&["snapshots", "--at", &remote.target, "--remove", &old]).assert_success();
    upload(&node, "fourth");
    wait_for("the end of the report", || health(&node).starts_with("OK"));
    assert_eq!(remote.names(), ["new", "third", "fourth"]);
}

#[test]
#[ignore = "slow"]
fn file_that_becomes_readable_is_no_longer_reported() {
    let (remote, node) = Remote::with_backup("old");
    let old = remote.id_of("old");
    node.connect().cmd_ok("GRIDKV DELSNAPSHOT old");
    remote.set_fault(&format!("case $2$3 in get*{old}/SNAPSHOT) echo >>gets; exit 1; esac"));
    upload(&node, "new");
    wait_for("the report", || health(&node).starts_with("DEGRADED: files of backup"));
    // The upload and its cleanup make 15 attempts.
    wait_for("later reads", || std::fs::read(remote.path("gets")).unwrap().len() > 20);
    remote.set_fault("");
    wait_for("the end of the report", || health(&node).starts_with("OK"));
}

#[test]
#[ignore = "slow"]
fn restore_outlasts_an_outage_or_resumes() {
    let (remote, node) = Remote::with_backup("one");
    drop(node);
    // The third download of a segment begins an outage of this many calls.
    let outage = |call_count: u32| {
        ["gets", "calls"].iter().for_each(|it| std::fs::write(remote.path(it), "").unwrap());
        remote.set_fault(&format!(
            "case $2$3 in get*.log) echo >>gets; esac
            if [ $(wc -l <gets) -ge 3 ]; then echo >>calls; [ $(wc -l <calls) -gt {call_count} ] || exit 1; fi"
        ));
    };
    outage(18);
    assert!(remote.restore("one", "first", &[]).assert_success().contains("restored 300 keys"));
    outage(u32::MAX);
    remote
        .restore("one", "second", &["--store-timeout", "3s"])
        .assert_failure("downloads are kept");
    outage(0);
    assert!(remote.restore("one", "second", &[]).assert_success().contains("restored 300 keys"));
    let get_count = std::fs::read(remote.path("gets")).unwrap().len();
    assert_eq!(get_count, remote.segments("").len() - 2);
    assert!(!remote.path("second.fetching").exists());
}

#[test]
#[ignore = "slow"]
fn partial_restore_names_the_damaged_files() {
    let (remote, node) = Remote::with_backup("one");
    drop(node);
    let key_count = |into: &str| {
        remote.restore("one", into, &[]).assert_failure("--partial");
        let restored = remote.restore("one", into, &["--partial"]);
        restored.assert_failure("1 files of the snapshot are damaged");
        assert!(restored.stdout.contains("damaged: shard-"), "{restored:?}");
        let node = ServerProcess::on_disk(remote.path(into), "--cores 1");
        node.connect().cmd_text("DBSIZE").parse::<u32>().unwrap()
    };
    let path = &remote.segments("")[0];
    let mut bytes = std::fs::read(path).unwrap();
    let at = bytes.windows(100).position(|it| it == [b'v'; 100]).unwrap();
    bytes[at] ^= 1;
    std::fs::write(path, bytes).unwrap();
    assert_eq!(key_count("changed"), 299);
    std::fs::remove_file(path).unwrap();
    assert!((190..299).contains(&key_count("missing")));
}

#[test]
#[ignore = "slow"]
fn restore_uses_the_intact_parts() {
    let remote = Remote::new();
    let mut spec = Spec::file().with("--shards 1 --snapshot-to");
    spec.arguments.push(remote.target.clone());
    let mut old = Cluster::start_ready(3, &spec);
    old.members[0].connect().fill(100);
    snapshot(&mut old, "one").assert_success();
    old.members.iter_mut().for_each(|it| it.wait_for_metric("gridkv_snapshot_uploads_total", 1));
    old.members.iter_mut().for_each(Member::kill);
    let (mut new, members) = new_members(1);
    let at = ["--at", remote.target.as_str()];
    let planned =
        plan(&members, "plan", &[&at[..], &["--from", "one", "--replicas", "1"]].concat());

    std::fs::remove_file(&remote.segments("n2")[0]).unwrap();
    let restored = remote.restore("latest", "new", &[]);
    assert!(restored.assert_success().contains("restored 100 keys"));
    assert!(restored.stdout.contains("skipping the part of n2"), "{restored:?}");
    restore(&new.members[0], &planned, &at).assert_success();
    new.start_all();
    new.wait_until_ready();
    assert_eq!(new.members[0].connect().cmd_text("DBSIZE"), "100");

    std::fs::remove_file(&remote.segments("n3")[0]).unwrap();
    remote.restore("latest", "second", &[]).assert_failure("--partial");
    remote
        .restore("latest", "second", &["--partial"])
        .assert_failure("contains the 100 readable keys");
}

#[test]
#[ignore = "slow"]
fn latest_does_not_choose_between_origins() {
    let (remote, node) = Remote::with_backup("daily");
    drop(node);
    let (former, former_files) = (remote.id_of("daily"), remote.segments(""));
    std::fs::remove_dir_all(remote.path("data")).unwrap();
    upload(&remote.start_node(), "daily");
    let origins: Vec<_> =
        remote.list().iter().map(|it| it.split("  ").nth(2).unwrap().to_owned()).collect();
    assert_ne!(origins[0], origins[1]);
    for name in ["latest", "daily"] {
        remote.restore(name, "new", &[]).assert_failure(&format!("--from {former}"));
    }
    assert!(remote.restore(&former, "former", &[]).assert_success().contains("restored 300 keys"));
    run_cli(&["snapshots", "--at", &remote.target, "--remove", &former]).assert_success();
    assert!(former_files.iter().all(|it| !it.exists()));
    assert!(remote.restore("latest", "new", &[]).assert_success().contains("restored 0 keys"));
}
