//! Settings and `INFO` fields that have their names from Redis.

use gridkv_tests::checks::{check_replies, check_scripts_without_replicas, wait_for_blocked};
use gridkv_tests::client::{encode_line, error_text, report_field};
use gridkv_tests::node::Node;

#[test]
fn script_cache_is_shown_and_counted() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    let digest = client.cmd_text("SCRIPT LOAD return(1)");
    assert_eq!(node.connect().cmd_text(&format!("SCRIPT SHOW {digest}")), "return(1)");
    let report = client.cmd_text("INFO memory");
    assert_eq!(report_field::<u64>(&report, "number_of_cached_scripts"), 1);
    assert_eq!(report_field::<u64>(&report, "used_memory_scripts_eval"), 9);
    client.cmd_ok("SCRIPT FLUSH");
    client.assert_error(&format!("SCRIPT SHOW {digest}"), "NOSCRIPT");
    assert_eq!(report_field::<u64>(&client.cmd_text("INFO"), "number_of_cached_scripts"), 0);
}

#[test]
fn info_counts_the_keys_of_blocked_clients() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    client.cmd_ok("XGROUP CREATE x g $ MKSTREAM");
    let _waiters =
        ["BLPOP a b 0", "BLPOP a 0", "XREADGROUP GROUP g c BLOCK 0 STREAMS x >"].map(|it| {
            let mut waiter = node.connect();
            waiter.send_raw(&encode_line(it));
            waiter
        });
    wait_for_blocked(&mut client, 3);
    let report = client.cmd_text("INFO clients");
    assert_eq!(report_field::<u64>(&report, "total_blocking_keys"), 3);
    assert_eq!(report_field::<u64>(&report, "total_blocking_keys_on_nokey"), 1);
}

#[test]
fn full_tracking_table_invalidates_all_keys() {
    let node = Node::on_one_core();
    let (mut client, mut admin) = (node.connect(), node.connect());
    for line in ["HELLO 3", "CLIENT TRACKING ON", "MGET a b c a"] {
        client.cmd(line);
    }
    admin.cmd_ok("SET c 1");
    assert_eq!(client.reply_text(), "invalidate c");
    assert_eq!(report_field::<u64>(&admin.cmd_text("INFO stats"), "tracking_total_keys"), 2);
    admin.cmd_ok("CONFIG SET tracking-table-max-keys 1");
    assert_eq!(client.reply_text(), "invalidate -");
    assert_eq!(report_field::<u64>(&admin.cmd_text("INFO stats"), "tracking_total_keys"), 0);
}

#[test]
fn approximate_trimming_removes_whole_nodes() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    client.pipeline((0..600).map(|_| "XADD small * f v".to_owned()));
    client.pipeline((0..20).map(|number| format!("XADD large * f {number:05000}")));
    check_replies(
        &mut client,
        "XTRIM small MAXLEN ~ 450 => 100; XTRIM small MAXLEN ~ 0 LIMIT 99 => 0; \
         XTRIM large MAXLEN ~ 7 => 13; CONFIG SET stream-node-max-entries 2 => OK; \
         XTRIM small MAXLEN ~ 0 LIMIT 7 => 6; XTRIM small MAXLEN ~ 0 => 200",
    );
}

#[test]
fn min_replicas_rejects_writes_but_not_reads() {
    let node = Node::on_two_cores();
    let (mut client, mut queued) = (node.connect(), node.connect());
    queued.pipeline(["MULTI", "SET k 1"].map(str::to_owned));
    client.cmd_ok("CONFIG SET min-replicas-to-write 1");
    for line in ["SET k 2", "FLUSHALL", "BLPOP l 0", "GRIDKV ONCE id INCR k"] {
        client.assert_error(line, "NOREPLICAS");
    }
    check_scripts_without_replicas(&mut client);
    let error = error_text(&queued.cmd("EXEC"));
    assert!(error.starts_with("EXECABORT") && error.contains("NOREPLICAS"), "{error}");
    assert_eq!(["GET k", "EVAL_RO return(1) 0"].map(|it| client.cmd_text(it)), ["-", "1"]);
    queued.pipeline(["MULTI", "EVAL return(redis.call('incr','n')) 0"].map(str::to_owned));
    client.cmd_ok("CONFIG SET min-replicas-to-write 0");
    assert_eq!(queued.cmd_text("EXEC"), "1", "the state at EXEC decides");
    client.cmd_ok("SET k 3");
}

/// Test suites use this limit to make a server reject all writes that need memory.
#[test]
fn memory_limit_of_one_byte_rejects_writes() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    client.cmd_ok("SET k 1");
    client.cmd_ok("CONFIG SET maxmemory 1");
    client.assert_error("SET other 1", "OOM");
    assert_eq!(client.cmd_text("DEL k"), "1");
    client.cmd_ok("CONFIG SET maxmemory 0");
    client.cmd_ok("SET other 1");
}
