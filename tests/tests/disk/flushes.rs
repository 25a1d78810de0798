//! `FLUSHDB` on a standalone node with a data directory.

use gridkv_tests::checks::check_replies;
use gridkv_tests::checks::flushes::{
    assert_flushed, check_flush_in_transaction, fill_databases, flush_and_rewrite,
};
use gridkv_tests::data::{corrupt, temp_path, utf8};
use gridkv_tests::server::ServerProcess;
use gridkv_tests::wait_for;
use rustix::process::Signal;

/// The node is killed before it can have reclaimed the keys. The second start also copies all records
/// into more shards.
#[test]
fn flushdb_outlasts_a_crash_and_resharding() {
    let (_root, path) = temp_path("data");
    let mut node = ServerProcess::on_disk(&path, "--cores 2 --pinned false");
    fill_databases(&mut node.connect());
    for (flushed, cores) in [(&[1][..], 2), (&[1, 0], 3)] {
        flush_and_rewrite(&mut node.connect(), flushed[flushed.len() - 1]);
        node.signal(Signal::KILL);
        node.wait();
        node = ServerProcess::on_disk(&path, &format!("--cores {cores} --pinned false"));
        assert_flushed(&mut node.connect(), flushed);
    }
    check_replies(&mut node.connect(), "DBSIZE => 4; SELECT 1; DBSIZE => 4");
}

/// No scan can tell the key of a corrupt record.
#[test]
fn flushdb_removes_the_corrupt_keys_of_its_database() {
    let (_root, path) = temp_path("data");
    let mut node = ServerProcess::on_disk(&path, "--cores 1");
    check_replies(&mut node.connect(), "SET a fragile; SELECT 1; SET a fragile");
    assert!(node.terminate().success());
    corrupt(&path, b"fragile");
    for (database, remaining_count) in [(1, 1), (0, 0)] {
        let mut node = ServerProcess::on_disk(&path, "--cores 1");
        let mut client = node.connect();
        client.cmd_ok(&format!("SELECT {database}"));
        assert!(client.cmd_error("GET a").ends_with("is damaged"));
        client.cmd_ok("FLUSHDB");
        wait_for("the key is removed", || node.metric("gridkv_keys") == remaining_count);
        assert!(node.terminate().success());
    }
    let node = ServerProcess::on_disk(&path, "--cores 1");
    check_replies(&mut node.connect(), "EXISTS a => 0; SELECT 1; EXISTS a => 0");
}

#[test]
#[ignore = "slow"]
fn flushdb_works_on_every_backend() {
    for backend in ["file", "lsm", "memory"] {
        let (_root, path) = temp_path("data");
        let mut arguments = vec!["--storage", backend];
        if backend != "memory" {
            arguments.extend(["--data", utf8(&path), "--cache", "1MiB"]);
        }
        let node = ServerProcess::start(&arguments);
        let [mut client, mut other] = [(); 2].map(|()| node.connect());
        fill_databases(&mut client);
        for flushed in [&[0][..], &[0, 2]] {
            flush_and_rewrite(&mut client, flushed[flushed.len() - 1]);
            check_replies(&mut client, "DBSIZE => 4");
            assert_flushed(&mut client, flushed);
        }
        client.cmd_ok("SELECT 0");
        check_flush_in_transaction(&mut client, &mut other);
        check_replies(&mut client, "MULTI; FLUSHALL => QUEUED; SET a 1 => QUEUED; EXEC => OK OK");
        check_replies(&mut client, "KEYS * => a; SELECT 1; DBSIZE => 0");
    }
}

#[test]
fn full_node_accepts_writes_after_flushdb() {
    let node = ServerProcess::start(&["--storage", "memory", "--max-memory", "16MiB"]);
    let (mut client, value) = (node.connect(), "v".repeat(1_000));
    for database in [0, 1, 2] {
        client.cmd_ok(&format!("SELECT {database}"));
        let replies = client.pipeline((0..20_000).map(|it| format!("SET key{it} {value}")));
        let accepted = replies.iter().take_while(|it| **it == gridkv_tests::client::ok()).count();
        assert!((8_000..replies.len()).contains(&accepted), "{accepted} in database {database}");
        client.cmd_ok("FLUSHDB");
    }
}
