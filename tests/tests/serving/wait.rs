//! `WAIT` and `WAITAOF` on one node.

use gridkv_tests::checks::wait_for_blocked;
use gridkv_tests::client::{encode_line, error_text, flatten};
use gridkv_tests::node::Node;
use gridkv_tests::server::ServerProcess;
use rustix::process::Signal;

#[test]
fn waitaof_makes_earlier_writes_survive_a_crash() {
    for durability in ["interval:1h", "none", "commit"] {
        let data = tempfile::tempdir().unwrap();
        let start = || ServerProcess::on_disk(data.path(), &format!("--durability {durability}"));
        let mut program = start();
        let mut lines: Vec<_> = (0..16).map(|it| format!("SET key:{it} v")).collect();
        lines.extend(["MULTI", "INCR a", "INCR b", "EXEC", "WAITAOF 1 0 0"].map(str::to_owned));
        let replies = program.connect().pipeline(lines);
        program.signal(Signal::KILL);
        program.wait();
        assert_eq!(flatten(replies.last().unwrap()), "1 0", "{durability}");
        assert_eq!(start().connect().cmd_text("DBSIZE"), "18", "{durability}");
    }
}

#[test]
fn waitaof_works_on_cores_without_shards() {
    for durability in ["interval:1h", "commit"] {
        let data = tempfile::tempdir().unwrap();
        let options = format!("--cores 3 --pinned false --shards 1 --durability {durability}");
        let mut program = ServerProcess::on_disk(data.path(), &options);
        // A new connection goes to the core with the fewest.
        let mut clients = [(); 3].map(|()| program.connect());
        for client in &mut clients {
            client.cmd("INCR n");
            assert_eq!(client.cmd_text("WAITAOF 1 0 0"), "1 0", "{durability}");
        }
        program.signal(Signal::KILL);
        program.wait();
        assert_eq!(ServerProcess::on_disk(data.path(), &options).connect().cmd_text("GET n"), "3");
    }
}

#[test]
fn wait_ends_by_timeout_unblock_or_departure() {
    let node = Node::on_two_cores();
    let (mut admin, mut waiter) = (node.connect(), node.connect());
    let unblock = format!("CLIENT UNBLOCK {}", waiter.cmd_text("CLIENT ID"));
    assert_eq!(["WAIT 1 1", "WAITAOF 0 1 1"].map(|it| waiter.cmd_text(it)), ["0", "0 0"]);
    waiter.send_raw(&encode_line("WAIT 1 0").repeat(3));
    wait_for_blocked(&mut admin, 1);
    assert_eq!([admin.cmd_text(&unblock), waiter.reply_text()], ["1", "0"]);
    wait_for_blocked(&mut admin, 1);
    assert_eq!(admin.cmd_text(&format!("{unblock} ERROR")), "1");
    assert!(error_text(&waiter.reply()).starts_with("UNBLOCKED"));
    wait_for_blocked(&mut admin, 1);
    drop(waiter);
    wait_for_blocked(&mut admin, 0);

    let mut waiter = node.connect();
    waiter.send(&["WAIT", "1", "0"]);
    wait_for_blocked(&mut admin, 1);
    node.stop();
    assert_eq!(waiter.read_to_end().0, b"");
}

#[test]
fn wait_never_blocks_a_transaction_or_script() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    let replies =
        client.try_exec(&[&["INCR", "n"], &["WAIT", "1", "0"], &["WAITAOF", "0", "1", "0"]]);
    assert_eq!(flatten(&replies), "1 0 0 0");
    let script = "return {redis.call('wait', 1, 0), redis.call('waitaof', 0, 1, 0)}";
    assert_eq!(flatten(&client.call(&["EVAL", script, "0"])), "0 0 0");
    client.assert_error("WAITAOF 1 0 0", "ERR WAITAOF cannot be used when numlocal is set");
    client.assert_error("WAITAOF 2 0 0", "ERR value is out of range");
    client.assert_error("WAIT 1 -1", "ERR timeout is negative");
}
