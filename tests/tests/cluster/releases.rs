//! Backward compatibility: the current server must read everything that each release wrote.
//! `tests/fixtures/releases/VERSION.tar.gz` contains that release's data directories, a snapshot, and
//! samples of its inter-node messages.
//!
//! A release's archive never changes. To write the archive for the current version, run
//! `UPDATE_RELEASE=1 cargo xtask test releases -- --include-ignored`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

use gridkv_cluster::wire::{VERSION, VERSION_MIN};
use gridkv_tests::client::{Client, bulk};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::data::utf8;
use gridkv_tests::server::{ServerProcess, run_cli};
use gridkv_tests::wait_for;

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

/// The data that archives have from release 0.3.0 on: a small and a paged collection of each type,
/// in a numbered database.
fn collection_writes() -> impl Iterator<Item = String> {
    let adds = [("small", 2), ("large", 200)].into_iter().flat_map(|(size, count)| {
        (1..=count).flat_map(move |n| {
            let text = element(n);
            [
                format!("RPUSH {size}:list {text}"),
                format!("SADD {size}:set {text}"),
                format!("ZADD {size}:sorted {n} {text}"),
                format!("HSET {size}:hash {n} {text}"),
                format!("XADD {size}:stream {n}-0 field {text}"),
            ]
        })
    });
    let others = [
        "XGROUP CREATE large:stream group 0",
        "XREADGROUP GROUP group worker COUNT 3 STREAMS large:stream >",
        "XACK large:stream group 1-0",
        "PFADD estimate a b c",
    ];
    ["SELECT 1".to_owned()].into_iter().chain(adds).chain(others.map(str::to_owned))
}

/// Returns the text of an element. Some are too long to be stored in a page.
fn element(number: usize) -> String {
    format!("{number}{}", ".".repeat(if number.is_multiple_of(100) { 2_000 } else { 100 }))
}

fn read_collections(client: &mut Client, what: &str) {
    let mut check =
        |line: &str, reply: &str| assert_eq!(client.cmd_text(line), reply, "{line} in {what}");
    check("SELECT 1", "OK");
    for (size, count) in [("small", 2), ("large", 200)] {
        let all = |show: fn(usize) -> String| (1..=count).map(show).collect::<Vec<_>>().join(" ");
        check(&format!("LRANGE {size}:list 0 -1"), &all(element));
        check(&format!("SREM {size}:set {}", all(element)), &count.to_string());
        check(&format!("ZRANGE {size}:sorted 0 -1"), &all(element));
        check(&format!("ZMSCORE {size}:sorted {}", all(element)), &all(|n| n.to_string()));
        check(&format!("HMGET {size}:hash {}", all(|n| n.to_string())), &all(element));
        check(
            &format!("XRANGE {size}:stream - +"),
            &all(|n| format!("{n}-0 field {}", element(n))),
        );
    }
    check("XPENDING large:stream group", "2 2-0 3-0 worker 2");
    check("PFCOUNT estimate", "3");
}

/// Writes the data that archives have from release 0.4.0 on: a function library, a change that is
/// logged as a delta, and transactions over several shards.
fn write_functions_and_deltas(client: &mut Client) {
    let library = "#!lua name=kept\nredis.register_function('answer', function() return 42 end)";
    assert_eq!(client.call(&["FUNCTION", "LOAD", library]), bulk("kept"));
    client.cmd_ok("SELECT 0");
    assert_eq!(client.cmd_text("SETRANGE long 500 delta"), "100003");
    client.cmd_ok("MSET a 1 b 2 c 3 d 4 e 5 f 6");
    assert_eq!(client.cmd_text("DEL a b c d e f"), "6");
}

fn read_functions_and_deltas(client: &mut Client, what: &str) {
    client.cmd_ok("SELECT 0");
    assert_eq!(client.cmd_text("FCALL answer 0"), "42", "{what}");
    assert_eq!(client.cmd_text("GETRANGE long 500 504"), "delta", "{what}");
}

/// Returns `true` if `name` contains the path of an archive of one of these releases.
fn is_from(name: &str, releases: &[&str]) -> bool {
    releases.iter().any(|it| name.contains(&format!("/{it}.tar.gz")))
}

fn releases() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/releases")
}

fn samples() -> String {
    std::fs::read_to_string(releases().join("../../../cluster/src/wire/samples.txt"))
        .expect("the samples are in the repository")
}

fn run_tool(name: &str, arguments: &[&str]) {
    let status = Command::new(name).args(arguments).status().expect("the tool is installed");
    assert!(status.success(), "{name} {arguments:?}");
}

fn start(backend: &str, data: &Path) -> ServerProcess {
    let options = ["--segment", "1MiB", "--cores", "1", "--shards", "2"];
    ServerProcess::start(&[&["--storage", backend, "--data", utf8(data)], &options[..]].concat())
}

fn write(client: &mut Client) {
    for line in WRITES.map(str::to_owned).into_iter().chain(collection_writes()) {
        let reply = client.cmd(&line);
        assert!(!matches!(reply, gridkv_core::resp::Value::Error(_)), "{line}: {reply:?}");
    }
    write_functions_and_deltas(client);
}

fn read(client: &mut Client, what: &str) {
    for (line, reply) in READS {
        assert_eq!(client.cmd_text(line), reply, "{line} in {what}");
    }
    assert_eq!(client.cmd_text("GRIDKV ONCE new INCR counter"), "6", "{what}");
    assert_eq!(client.cmd_text("APPEND string !"), "7", "{what}");
    if !is_from(what, &["0.2.0"]) {
        read_collections(client, what);
    }
    if !is_from(what, &["0.2.0", "0.3.0"]) {
        read_functions_and_deltas(client, what);
    }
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
    cluster.members[0].connect().call_ok(&["ACL", "SETUSER", "reader", "on", ">secret", "+get"]);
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
    let mut cluster = Cluster::new(3, &Spec::file().with_long_timeout());
    for member in &cluster.members {
        run_tool("cp", &["-a", utf8(&dir.join(&member.name)), utf8(&member.data)]);
    }
    cluster.start_all();
    cluster.wait_until_ready();
    read(&mut cluster.members[1].connect(), &format!("{release}, cluster"));
    if !is_from(release, &["0.2.0"]) {
        cluster.members[2].connect().call_ok(&["AUTH", "reader", "secret"]);
    }
    wait_for("the upgrade", || {
        cluster.members[0].metric("gridkv_cluster_protocol_version") == u64::from(VERSION)
    });
}

/// Checks that this build can join the nodes of the latest release with an older protocol.
fn check_rolling_upgrade(released: &BTreeSet<u16>) {
    /// The first protocol from which clusters are upgraded node by node.
    const FIRST: u16 = 25;
    let previous = released.range(FIRST..VERSION).next_back().unwrap_or(&VERSION);
    assert!(VERSION_MIN <= *previous, "nodes with protocol {previous} would be refused");
}

#[test]
#[ignore = "slow"]
fn data_of_all_releases_is_readable() {
    if std::env::var_os("UPDATE_RELEASE").is_some() {
        write_archive(&releases().join(concat!(env!("CARGO_PKG_VERSION"), ".tar.gz")));
    }
    let archives = std::fs::read_dir(releases()).unwrap().map(|entry| entry.unwrap().path());
    let archives: Vec<PathBuf> = archives.collect();
    assert!(!archives.is_empty());
    let protocols = archives.iter().map(|archive| {
        let output = Command::new("tar").args(["-xzOf", utf8(archive), "./protocol"]).output();
        String::from_utf8(output.unwrap().stdout).unwrap().parse().unwrap()
    });
    check_rolling_upgrade(&protocols.collect());
    let current = samples();
    let current: BTreeSet<&str> = current.lines().map(bytes_of).collect();
    for archive in &archives {
        let (dir, release) = (tempfile::tempdir().unwrap(), utf8(archive));
        run_tool("tar", &["--no-same-owner", "-xzf", release, "-C", utf8(dir.path())]);
        read_directories(dir.path(), release);
        read_cluster(dir.path(), release);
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

/// Release 0.3.0 stored the segments of each snapshot whole, in the snapshot's own folder.
#[test]
#[ignore = "slow"]
fn upload_of_the_first_format_is_restored() {
    let dir = tempfile::tempdir().expect("a directory");
    let archive = releases().join("../uploads/0.3.0.tar.gz");
    run_tool("tar", &["-xzf", utf8(&archive), "-C", utf8(dir.path())]);
    let script = releases().join("../../../engine/dist/to-directory.sh");
    let target = format!("command:{} {}", utf8(&script), utf8(dir.path()));
    let data = dir.path().join("restored");
    run_cli(&["restore", "--at", &target, "--from", "latest", "--data", utf8(&data)])
        .assert_success();
    read(&mut start("file", &data).connect(), utf8(&archive));
}
