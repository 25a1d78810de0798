//! Properties of the commands on collections that a table of replies cannot express.

use gridkv_tests::checks::check_small_scans;
use gridkv_tests::client::{items, numbered_keys, scan_with, text, variadic};
use gridkv_tests::data::on_disk;
use gridkv_tests::node::{Node, SHAPES};

#[test]
#[ignore = "slow"]
fn small_scans_complete_in_one_call() {
    Node::of_each_shape().for_each(|node| check_small_scans(&mut node.connect()));
    let directory = tempfile::tempdir().unwrap();
    check_small_scans(&mut Node::open(on_disk(SHAPES[2], directory.path())).connect());
}

#[test]
fn set_scan_survives_page_splits() {
    let node = Node::on_one_core();
    let (mut client, mut stable) = (node.connect(), numbered_keys(1_000));
    client.call(&variadic("SADD s", &stable));
    let mut found = scan_with(|cursor| {
        client.call(&variadic("SADD s", (0..40).map(|it| format!("new:{cursor}:{it}"))));
        client.call(&["SSCAN", "s", cursor, "COUNT", "50"])
    });
    found.retain(|member| !member.starts_with("new:"));
    found.sort();
    stable.sort();
    assert_eq!(found, stable);
}

/// The counts are those of Valkey 9.1, for a sparse and a dense sketch.
#[test]
fn hyperloglog_estimates_match_valkey() {
    let node = Node::on_one_core();
    let mut client = node.connect();
    for (count, estimate) in [(1_000, "1001"), (20_000, "19891")] {
        client.call(&variadic("PFADD p", (1..=count).map(|it| it.to_string())));
        assert_eq!(client.cmd_text("PFCOUNT p"), estimate);
    }
}

#[test]
fn sort_patterns_need_access_to_all_keys() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    client.cmd("RPUSH l secret");
    client.cmd_ok("ACL SETUSER default resetkeys ~l");
    assert_eq!(client.cmd_text("SORT l BY nosort GET #"), "secret");
    client.assert_error("SORT l ALPHA GET *", "ERR GET option of SORT denied");
}

/// Runs of pending entries alternate with acknowledged ones, over many pages and steps.
#[test]
fn acked_trimming_skips_pending_entries() {
    let node = Node::on_one_core();
    let mut client = node.connect();
    let fill = "for id = 1, 1500 do redis.call('XADD', 's', id, 'f', 'v') end";
    client.call(&["EVAL", fill, "0"]);
    client.cmd_ok("XGROUP CREATE s g 0");
    client.cmd("XREADGROUP GROUP g c COUNT 1400 STREAMS s >");
    let is_pending = |id: &usize| id % 100 < 40;
    let acknowledged = (1..=1_400).filter(|id| !is_pending(id));
    client.call(&variadic("XACK s g", acknowledged.clone().map(|id| id.to_string())));
    assert_eq!(client.cmd_text("XTRIM s MAXLEN 670 ACKED"), "830");
    let removed: Vec<_> = acknowledged.take(830).collect();
    let kept = (1..=1_500).filter(|id| !removed.contains(id)).map(|id| format!("{id}-0"));
    assert!(items(&client.cmd("XRANGE s - +")).iter().map(|it| text(&items(it)[0])).eq(kept));
    assert_eq!(client.cmd_text("XTRIM s MAXLEN 0 ACKED"), "10");
}
