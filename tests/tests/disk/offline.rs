//! The `check`, `snapshot`, `restore` and `keygen` subcommands.

use std::path::Path;

use gridkv_tests::assert_contains;
use gridkv_tests::client::bulk;
use gridkv_tests::data::{temp_path, utf8, wal_files};
use gridkv_tests::server::{Finished, ServerProcess, command, run, run_cli};

/// Starts a disk-backed node in `data`.
fn start(data: &Path, arguments: &[&str]) -> ServerProcess {
    ServerProcess::on_disk(data, &format!("--segment 1MiB --cores 1 {}", arguments.join(" ")))
}

/// Fills `data` with 100 keys in three shards.
fn fill(data: &Path) {
    let mut program = start(data, &["--shards", "3"]);
    let mut client = program.connect();
    for number in 0..100 {
        client.cmd_ok(&format!("SET key:{number} value-{number}"));
    }
    assert_eq!(program.terminate().code(), Some(0));
}

fn check(data: &Path, arguments: &[&str]) -> Finished {
    run_cli(&[&["check", "--data", utf8(data)], arguments].concat())
}

/// Flips a bit in the record of `key`, in the first file that contains it.
fn corrupt(data: &Path, key: &str) {
    for path in wal_files(data) {
        let mut bytes = std::fs::read(&path).expect("the file is readable");
        let found = bytes.windows(key.len()).position(|window| window == key.as_bytes());
        if let Some(at) = found {
            bytes[at] ^= 1;
            return std::fs::write(&path, bytes).expect("the file is writable");
        }
    }
    panic!("{key} is in none of the files");
}

#[test]
fn check_distinguishes_intact_and_damaged_directories() {
    let (_root, data) = temp_path("data");
    fill(&data);
    let intact = check(&data, &[]);
    let intact_shards = intact.assert_success().lines().filter(|it| it.contains(": intact; "));
    assert_eq!(intact_shards.count(), 3, "{intact:?}");
    assert!(intact.stdout.contains("intact: 100 keys in 3 shards"), "{intact:?}");
    let json: serde_json::Value = serde_json::from_str(&check(&data, &["--json"]).stdout).unwrap();
    assert_eq!(json["sound"], true);
    let keys = |shard: &serde_json::Value| shard["keys"].as_u64().unwrap();
    assert_eq!(json["shards"].as_array().unwrap().iter().map(keys).sum::<u64>(), 100);

    corrupt(&data, "value-42");
    let damaged = check(&data, &[]);
    damaged.assert_code(1);
    let mut reports = damaged.stdout.lines().filter(|it| it.contains("damage in "));
    let line = reports.next().unwrap();
    assert!(["segment ", "offset ", ".log"].iter().all(|part| line.contains(part)), "{line}");
    assert!(damaged.stdout.contains("DAMAGED: 1 locations, 99 keys are"), "{damaged:?}");
    let json = check(&data, &["--json"]);
    assert_eq!(json.status.code(), Some(1));
    let json: serde_json::Value = serde_json::from_str(&json.stdout).unwrap();
    assert_eq!(json["sound"], false);
}

#[test]
fn check_explains_an_unreadable_directory() {
    let (root, data) = temp_path("data");
    let refused = |data: &Path| {
        let output = check(data, &[]);
        output.assert_code(2);
        assert_eq!(output.stderr.lines().count(), 1, "{output:?}");
        output.stderr
    };
    assert!(refused(&data).contains("is not a GridKV directory"));
    let program = start(&data, &[]);
    let error = refused(&data);
    assert!(error.contains(&format!("in use by process {}", program.id())), "{error}");

    let other = root.path().join("lsm");
    let mut program =
        ServerProcess::start(&["--storage", "lsm", "--data", other.to_str().unwrap()]);
    program.connect().cmd_ok("SET key value");
    assert!(program.terminate().success());
    assert!(check(&other, &[]).assert_success().contains("intact: 1 keys"));
}

/// The CLI checks and restores a snapshot of a running node.
#[test]
#[ignore = "slow"]
fn live_snapshot_is_checked_and_restored() {
    let (root, data) = temp_path("data");
    let mut program = start(&data, &["--shards", "3", "--password", "secret"]);
    let mut client = program.connect();
    client.cmd_ok("AUTH secret");
    for number in 0..100 {
        client.cmd_ok(&format!("SET key:{number} value-{number}"));
    }
    let address = program.address.to_string();
    let refused = run_cli(&["snapshot", "--admin", &program.admin.to_string(), "first"]);
    assert!(refused.stderr.contains("--cluster"), "it would ask the default address: {refused:?}");
    let refused = run_cli(&["snapshot", "--listen", &address, "first"]);
    refused.assert_code(1);
    let expected = "gridkv: the node refused the request: NOAUTH";
    assert!(refused.stderr.starts_with(expected), "{refused:?}");
    let mut snapshot = command(&["snapshot", "--listen", &address, "first"]);
    snapshot.env("GRIDKV_PASSWORD", "secret");
    let taken = run(snapshot);
    taken.assert_code(0);
    let path = data.join("snapshots").join("first");
    assert_eq!(taken.stdout.trim(), path.to_str().unwrap());
    client.cmd_ok("FLUSHALL");

    // The snapshot can be checked while the node is running.
    assert_eq!(check(&path, &[]).status.code(), Some(0));
    let (from, to) = (path.to_str().unwrap(), root.path().join("restored"));
    let restore = || run_cli(&["restore", "--from", from, "--data", utf8(&to), "--shards", "2"]);
    assert_contains(restore().assert_success(), &["restored 100 keys"]);
    let again = restore();
    again.assert_code(1);
    assert!(again.stderr.contains("not empty; restore into a new directory"), "{again:?}");
    assert_eq!(program.terminate().code(), Some(0));

    let mut program = start(&to, &[]);
    let mut client = program.connect();
    for number in 0..100 {
        let value = client.cmd(&format!("GET key:{number}"));
        assert_eq!(value, bulk(format!("value-{number}")));
    }
    assert_eq!(program.terminate().code(), Some(0));
    assert_eq!(check(&to, &[]).status.code(), Some(0));
}

/// Like a mount point, a symbolic link cannot be replaced by a rename.
#[test]
fn restore_fills_an_existing_directory() {
    let (root, data) = temp_path("data");
    let [volume, link] = ["volume", "link"].map(|name| root.path().join(name));
    std::fs::create_dir_all(volume.join("lost+found")).unwrap();
    std::os::unix::fs::symlink(&volume, &link).unwrap();
    let program = start(&data, &[]);
    program.connect().cmd_ok("SET key value");
    let snapshot = program.connect().cmd_text("GRIDKV SNAPSHOT one");
    run_cli(&["restore", "--from", &snapshot, "--data", utf8(&link)]).assert_success();
    assert_eq!(start(&volume, &[]).connect().cmd("GET key"), bulk("value"));
}

#[test]
fn restore_that_fails_leaves_no_directory() {
    let root = tempfile::tempdir().unwrap();
    let (from, to) = (root.path().join("nothing"), root.path().join("restored"));
    let restore = |from: &Path, more: &[&str]| {
        let arguments = ["restore", "--from", utf8(from), "--data", utf8(&to)];
        let output = run_cli(&[&arguments, more].concat());
        output.assert_code(1);
        assert_eq!(output.stderr.lines().count(), 1, "{output:?}");
        assert!(!to.exists());
        output.stderr
    };
    assert!(restore(&from, &[]).contains("is not a snapshot"));
    let data = root.path().join("data");
    let mut program = start(&data, &[]);
    program.connect().cmd_ok("SET key value");
    program.connect().cmd_ok("SAVE");
    assert_eq!(program.terminate().code(), Some(0));
    let entry = std::fs::read_dir(data.join("snapshots")).unwrap().next().unwrap().unwrap();
    let snapshot = entry.path();
    assert!(restore(&snapshot, &["--shards", "none"]).contains("--shards"));
    // A node cannot run on a snapshot directory either.
    let mut node = command(&["--storage", "file", "--data", snapshot.to_str().unwrap()]);
    node.args(["--listen", "127.0.0.1:0", "--admin", "off"]);
    let refused = run(node);
    refused.assert_code(1);
    refused.assert_failure("is a snapshot: restore it into a new directory");
}

#[test]
fn keygen_creates_shows_and_certifies_an_identity() {
    let root = tempfile::tempdir().unwrap();
    let (data, cluster_key) = (root.path().join("data"), root.path().join("cluster.key"));
    let (data, cluster_key) = (data.to_str().unwrap(), cluster_key.to_str().unwrap());
    let keygen = |arguments: &[&str], status: i32| {
        let output = run_cli(&[&["keygen"], arguments].concat());
        output.assert_code(status);
        output
    };
    let created = keygen(&[data], 0).stdout;
    assert!(created.starts_with("public key "), "{created}");
    assert_eq!(keygen(&[data, "--show"], 0).stdout, created);
    assert!(keygen(&[data], 1).stderr.contains("a key is never overwritten"));
    assert!(keygen(&["--new-cluster-key", cluster_key], 0).stdout.starts_with("cluster key "));
    let certify = ["--cluster-key", cluster_key, "--cluster-name", "blue"];
    let certified = keygen(&[&[data], &certify[..]].concat(), 0).stdout;
    assert!(certified.starts_with(&created), "{certified}");
    assert_contains(&certified, &["identity.cert"]);
    assert_eq!(keygen(&[], 1).stderr.lines().count(), 1);

    // A node can start in a directory that already has an identity.
    let mut program = start(Path::new(data), &[]);
    assert_eq!(program.terminate().code(), Some(0));
    assert_eq!(keygen(&[data, "--show"], 0).stdout.lines().next(), created.lines().next());
}
