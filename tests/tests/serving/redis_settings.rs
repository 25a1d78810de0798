//! Settings and `INFO` fields that have their names from Redis.

use gridkv_tests::checks::wait_for_blocked;
use gridkv_tests::client::{encode_line, report_field};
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
