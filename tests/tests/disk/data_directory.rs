//! The data that a disk-backed node keeps across restarts, and the directories that it accepts.

use std::path::Path;

use gridkv::{Engine, OpenError};
use gridkv_core::resp::Value;
use gridkv_tests::client::{bulk, ok, text};
use gridkv_tests::data::{on_disk, reopened};
use gridkv_tests::node::{Node, Shape};
use gridkv_tests::program::Program;

/// Returns the error message of a node that fails to open, and checks that it is a single line.
fn open_error(opened: Result<Engine, OpenError>) -> String {
    let message = opened.expect_err("opening fails").to_string();
    assert!(!message.contains('\n'), "{message}");
    message
}

fn key_count(node: &Node) -> Value {
    node.connect().cmd("DBSIZE")
}

#[test]
fn restart_with_other_core_counts_keeps_everything() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    let node = Node::open(on_disk(Shape { cores: 2, shards: 3 }, &data));
    let mut client = node.connect();
    for number in 0..300 {
        assert_eq!(client.cmd(&format!("SET key:{number} value-{number}")), ok());
    }
    for number in 0..100 {
        assert_eq!(client.cmd(&format!("DEL key:{number}")), Value::Integer(1));
    }
    assert_eq!(client.cmd("INCRBY counter 41"), Value::Integer(41));
    assert_eq!(client.cmd("SET session open EX 1000"), ok());
    assert_eq!(client.cmd("SET brief x PX 1"), ok());
    let expires_at = client.cmd("PEXPIRETIME session");
    node.stop();

    // With more cores than shards, some cores own no shard and forward their clients' requests.
    for cores in [4, 1, 2, 3] {
        let node = Node::open(reopened(cores, &data));
        assert_eq!(node.engine.handle().shard_count(), 3);
        let mut clients: Vec<_> = (0..node.engine.core_count()).map(|_| node.connect()).collect();
        for (number, client) in (0..300).zip((0..clients.len()).cycle()) {
            let value = clients[client].cmd(&format!("GET key:{number}"));
            let expected = if number < 100 { Value::Null } else { bulk(format!("value-{number}")) };
            assert_eq!(value, expected, "{cores} cores, key {number}");
        }
        for client in &mut clients {
            assert_eq!(client.cmd("PEXPIRETIME session"), expires_at);
            assert_eq!(client.cmd("GET brief"), Value::Null);
            let pairs = "MSET key:100 value-100 key:101 value-101 key:102 value-102";
            assert_eq!(client.cmd(pairs), ok());
            assert!(text(&client.cmd("INFO persistence")).contains("aof_last_write_status:ok"));
        }
        assert_eq!(clients[0].cmd("INCR counter"), Value::Integer(42));
        assert_eq!(clients[0].cmd("DECR counter"), Value::Integer(41));
        assert_eq!(key_count(&node), Value::Integer(202));
        node.stop();
    }
}

#[test]
fn flush_survives_a_restart() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    let node = Node::open(on_disk(Shape { cores: 1, shards: 2 }, &data));
    let mut client = node.connect();
    for number in 0..100 {
        assert_eq!(client.cmd(&format!("SET key:{number} before")), ok());
    }
    assert_eq!(client.cmd("FLUSHALL"), ok());
    assert_eq!(client.cmd("SET key:1 after"), ok());
    node.stop();
    let node = Node::open(reopened(1, &data));
    assert_eq!(key_count(&node), Value::Integer(1));
    assert_eq!(node.connect().cmd("GET key:1"), bulk("after"));
    node.stop();
}

/// An unusable directory is rejected with a message that says what to do.
#[test]
fn unusable_directory_is_refused_with_advice() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    let shape = Shape { cores: 1, shards: 2 };
    let node = Node::open(on_disk(shape, &data));
    node.engine.handle().blocking().snapshot(Some("first")).unwrap();
    let error = open_error(on_disk(shape, &data).open());
    let holder = format!("already open in this process, or in process {}", std::process::id());
    assert!(error.contains(&holder) && error.contains("close it, or use another"), "{error}");
    node.stop();

    let error = open_error(on_disk(Shape { cores: 1, shards: 3 }, &data).open());
    assert!(error.contains("was created with 2 shards") && error.contains("restore"), "{error}");
    let error = open_error(reopened(1, &data.join("snapshots/first")).open());
    assert!(error.contains("is a snapshot: restore it into a new directory"), "{error}");
    let error = open_error(reopened(1, root.path()).open());
    assert!(
        error.contains("is not a GridKV directory") && error.contains("new or empty"),
        "{error}"
    );

    let shard = data.join("shard-0001");
    std::fs::rename(&shard, root.path().join("elsewhere")).unwrap();
    let error = open_error(reopened(1, &data).open());
    assert!(error.contains("shard-0001 is missing: put it back"), "{error}");
    std::fs::rename(root.path().join("elsewhere"), &shard).unwrap();

    let manifest = data.join("MANIFEST");
    let text = std::fs::read_to_string(&manifest).unwrap();
    std::fs::write(&manifest, text.replace("shards = 2", "shards = 1")).unwrap();
    let error = open_error(reopened(1, &data).open());
    assert!(error.contains("MANIFEST is damaged"), "{error}");
    std::fs::write(&manifest, &text).unwrap();
    Node::open(reopened(1, &data)).stop();
}

/// A small separate file system, which is unmounted when dropped. `mount` returns `None` if
/// mounting is not possible.
struct SmallDisk<'a>(&'a Path);

impl<'a> SmallDisk<'a> {
    fn mount(path: &'a Path) -> Option<Self> {
        std::fs::create_dir_all(path).expect("a directory can be made");
        let mut mount = std::process::Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", "size=8m", "tmpfs"]).arg(path);
        mount.output().is_ok_and(|it| it.status.success()).then(|| Self(path))
    }

    fn resize(&self, size: &str) {
        let mut mount = std::process::Command::new("mount");
        mount.args(["-o", &format!("remount,size={size}")]).arg(self.0);
        assert!(mount.status().is_ok_and(|it| it.success()));
    }
}

impl Drop for SmallDisk<'_> {
    fn drop(&mut self) {
        // Unmount lazily, because the node of a failed test may still be using it.
        let _ = std::process::Command::new("umount").arg("-l").arg(self.0).status();
    }
}

#[test]
fn lsm_starts_on_a_full_disk() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("disk");
    let Some(disk) = SmallDisk::mount(&path) else {
        gridkv_tests::process::eprint_line("SKIPPED: no file system can be mounted here");
        return;
    };
    let open =
        || Node::open(on_disk(Shape { cores: 1, shards: 1 }, &path.join("data")).storage("lsm"));
    disk.resize("1g");
    let node = open();
    assert_eq!(node.connect().cmd("SET kept 1"), ok());
    node.stop();
    disk.resize("8m");
    assert!(std::fs::write(path.join("filler"), vec![0; 8 << 20]).is_err());

    let node = open();
    let mut client = node.connect();
    for request in ["SET new 1", "DEL kept"] {
        let reply = text(&client.cmd(request));
        assert!(reply.starts_with("DISKFULL "), "{request}: {reply}");
    }
    assert_eq!(text(&client.cmd("GET kept")), "1");
    disk.resize("1g");
    gridkv_tests::wait_for("writes are accepted again", || client.cmd("SET new 1") == ok());
    node.stop();
}

#[test]
fn full_disk_rejects_writes_until_space_is_freed() {
    let root = tempfile::tempdir().unwrap();
    let path = root.path().join("disk");
    let Some(_disk) = SmallDisk::mount(&path) else {
        gridkv_tests::process::eprint_line("SKIPPED: no file system can be mounted here");
        return;
    };
    let data = path.join("data");
    let node = Node::open(on_disk(Shape { cores: 1, shards: 1 }, &data));
    let mut client = node.connect();
    let value = "v".repeat(100 << 10);
    let mut written = 0;
    let refused = loop {
        match client.call(&["SET", &format!("key:{written}"), &value]) {
            reply if reply == ok() => written += 1,
            refused => break refused,
        }
        assert!(written < 100, "more than the disk holds");
    };
    assert!(text(&refused).starts_with("DISKFULL the disk is full"), "{refused:?}");
    assert!(written > 20, "{written}");
    let report = text(&client.cmd("INFO persistence"));
    assert!(report.contains("gridkv_log_full_shards:1"), "{report}");
    assert!(report.contains("aof_last_write_status:err"), "{report}");
    assert_eq!(client.call(&["GET", "key:0"]), bulk(&value));
    assert_eq!(client.call(&["SET", "another", &value]), refused);
    for number in 0..written - 2 {
        // A delete may be rejected briefly while files of dead records are being freed.
        let delete = format!("DEL key:{number}");
        gridkv_tests::wait_for("the deletion is accepted", || {
            client.cmd(&delete) == Value::Integer(1)
        });
    }
    let is_accepted = || client.call(&["SET", "another", &value]) == ok();
    gridkv_tests::wait_for("writes are accepted again", is_accepted);
    let last = written - 1;
    assert_eq!(client.cmd(&format!("GET key:{last}")), bulk(&value));
    node.stop();
    let node = Node::open(reopened(1, &data));
    let mut client = node.connect();
    assert_eq!(client.cmd("GET another"), bulk(&value));
    assert_eq!(client.cmd(&format!("GET key:{last}")), bulk(&value));
    assert_eq!(client.cmd("GET key:0"), Value::Null);
    node.stop();
}

/// Every kind of graceful shutdown preserves all data.
#[test]
fn orderly_exit_keeps_all_data() {
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    let data = data.to_str().unwrap();
    let arguments =
        ["--storage", "file", "--data", data, "--segment", "1MiB", "--durability", "none"];
    for (round, uses_command) in [(0, true), (1, false), (2, true)] {
        let mut program = Program::start(&arguments);
        let mut client = program.connect();
        assert_eq!(client.cmd("DBSIZE"), Value::Integer(round * 200));
        for number in 0..200 {
            assert_eq!(client.cmd(&format!("SET key:{round}:{number} {number}")), ok());
        }
        if uses_command {
            client.send(&["SHUTDOWN"]);
            assert_eq!(program.wait().code(), Some(0));
        } else {
            assert_eq!(program.terminate().code(), Some(0));
        }
    }
}

#[test]
fn server_stores_on_disk_by_default() {
    let config = gridkv::Config::default();
    assert_eq!(config.storage, "file");
    assert_eq!(config.durability, gridkv::Durability::Commit);
    let warning = "storage is memory: all keys are lost when this process exits";
    let mut volatile = Program::start(&["--storage", "memory"]);
    volatile.terminate();
    assert!(volatile.lines.iter().any(|line| line.contains(warning)), "{:#?}", volatile.lines);
    let root = tempfile::tempdir().unwrap();
    let data = root.path().join("data");
    let mut durable = Program::start(&["--storage", "file", "--data", data.to_str().unwrap()]);
    durable.terminate();
    assert!(
        !durable.lines.iter().any(|line| line.contains("keys are lost")),
        "{:#?}",
        durable.lines
    );
}
