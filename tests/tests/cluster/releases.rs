//! Backward compatibility: the current server must read everything that each release wrote.
//! `tests/releases/VERSION.tar.gz` contains that release's data directories, a snapshot, and
//! samples of its inter-node messages.
//!
//! A release's archive never changes. To write the archive for the current version, run
//! `UPDATE_RELEASE=1 cargo test --workspace --test cluster releases`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use gridkv_cluster::wire::{VERSION, VERSION_MIN};
use gridkv_tests::client::Client;
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::data::utf8;
use gridkv_tests::program::{Program, run_cli};
use gridkv_tests::{retry_on_stall, wait_for};

const WRITES: [&str; 12] = [
    "SET flushed gone",
    "FLUSHALL",
    "SET string first",
    "SET string second",
    "SET deleted gone",
    "DEL deleted",
    "SET expired gone PXAT 1",
    "SET expiring later PXAT 4102444800000",
    "SETRANGE long 100000 end",
    "HSET hash one 1 two 2",
    "HPEXPIREAT hash 4102444800000 FIELDS 1 two",
    "GRIDKV ONCE id INCRBY counter 5",
];

/// Requests and their expected replies, which must hold for every release's archive.
const READS: [(&str, &str); 9] = [
    ("EXISTS flushed deleted expired", "0"),
    ("GET string", "second"),
    ("GET expiring", "later"),
    ("PEXPIRETIME expiring", "4102444800000"),
    ("GETRANGE long 100000 -1", "end"),
    ("HGET hash one", "1"),
    ("HPEXPIRETIME hash FIELDS 1 two", "4102444800000"),
    ("GET counter", "5"),
    ("DBSIZE", "5"),
];

fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("releases")
}

fn samples() -> String {
    std::fs::read_to_string(releases().join("../../cluster/src/wire/samples.txt"))
        .expect("the samples are in the repository")
}

fn run_tool(name: &str, arguments: &[&str]) {
    let status = Command::new(name).args(arguments).status().expect("the tool is installed");
    assert!(status.success(), "{name} {arguments:?}");
}

fn start(backend: &str, data: &Path) -> Program {
    let options = ["--segment", "1MiB", "--cores", "1", "--shards", "2"];
    Program::start(&[&["--storage", backend, "--data", utf8(data)], &options[..]].concat())
}

fn write(client: &mut Client) {
    for line in WRITES {
        let reply = client.cmd(line);
        assert!(!matches!(reply, gridkv_core::resp::Value::Error(_)), "{line}: {reply:?}");
    }
}

fn read(client: &mut Client, what: &str) {
    for (line, reply) in READS {
        assert_eq!(client.cmd_text(line), reply, "{line} in {what}");
    }
    assert_eq!(client.cmd_text("GRIDKV ONCE new INCR counter"), "6", "{what}");
    assert_eq!(client.cmd_text("APPEND string !"), "7", "{what}");
}

fn write_archive(archive: &Path) {
    let dir = tempfile::tempdir().expect("a directory");
    for backend in ["file", "lsm"] {
        let mut program = start(backend, &dir.path().join(backend));
        write(&mut program.connect());
        if backend == "file" {
            let address = program.address.to_string();
            run_cli(&["snapshot", "kept", "--node", &address]).assert_success();
        }
        assert!(program.terminate().success());
    }
    let mut cluster = Cluster::start(3, &Spec::file());
    write(&mut cluster.members[0].connect_at("all"));
    for member in &mut cluster.members {
        assert!(member.terminate().success());
        run_tool("cp", &["-a", utf8(&member.data), utf8(dir.path())]);
    }
    std::fs::write(dir.path().join("samples.txt"), samples()).expect("it can be written");
    std::fs::write(dir.path().join("protocol"), VERSION.to_string()).expect("it can be written");
    let anonymous = ["--owner=0", "--group=0", "--numeric-owner", "--sort=name"];
    let what = ["-czf", utf8(archive), "-C", utf8(dir.path()), "."];
    run_tool("tar", &[&anonymous[..], &what].concat());
}

fn read_directories(dir: &Path, release: &str) {
    let [file, lsm, snapshot, restored] =
        ["file", "lsm", "file/snapshots/kept", "restored"].map(|name| dir.join(name));
    for args in [
        &["check", "--data", utf8(&file)][..],
        &["restore", "--from", utf8(&snapshot), "--data", utf8(&restored)],
    ] {
        let output = run_cli(args);
        assert!(output.status.success(), "{release}: {output:?}");
    }
    for (backend, data) in [("file", file), ("file", restored), ("lsm", lsm)] {
        let program = start(backend, &data);
        read(&mut program.connect(), &format!("{release}, {}", data.display()));
    }
}

/// Starts the archived cluster, whose members must find each other at new addresses, and reads its
/// data.
fn read_cluster(dir: &Path, release: &str) {
    let mut cluster = Cluster::new(3, &Spec::file());
    for member in &cluster.members {
        run_tool("cp", &["-a", utf8(&dir.join(&member.name)), utf8(&member.data)]);
    }
    cluster.start_all();
    cluster.wait_until_ready();
    read(&mut cluster.members[1].connect(), &format!("{release}, cluster"));
    wait_for("the upgrade", || {
        cluster.members[0].metric("gridkv_cluster_protocol_version") == u64::from(VERSION)
    });
}

#[test]
fn data_of_all_releases_is_readable() {
    if std::env::var_os("UPDATE_RELEASE").is_some() {
        write_archive(&releases().join(concat!(env!("CARGO_PKG_VERSION"), ".tar.gz")));
    }
    let archives = std::fs::read_dir(releases()).unwrap().map(|entry| entry.unwrap().path());
    let archives: Vec<PathBuf> = archives.collect();
    assert!(!archives.is_empty());
    let current = samples();
    let current: BTreeSet<&str> = current.lines().map(bytes_of).collect();
    for archive in &archives {
        let (dir, release) = (tempfile::tempdir().unwrap(), utf8(archive));
        run_tool("tar", &["--no-same-owner", "-xzf", release, "-C", utf8(dir.path())]);
        read_directories(dir.path(), release);
        retry_on_stall(|| read_cluster(dir.path(), release));
        let file = |name| std::fs::read_to_string(dir.path().join(name)).unwrap();
        if file("protocol").parse::<u16>().unwrap() < VERSION_MIN {
            // Nodes of this release are refused: see `refusals`.
            continue;
        }
        for sample in file("samples.txt").lines() {
            assert!(current.contains(bytes_of(sample)), "nodes of {release} send {sample}");
        }
    }
}

/// Returns the bytes of a sample, without its name and number.
fn bytes_of(sample: &str) -> &str {
    sample.rsplit(' ').next().expect("there is one part at least")
}
