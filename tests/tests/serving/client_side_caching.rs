//! Client-side caching: clients cache the values that they read, and receive invalidations when
//! those change.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use gridkv_core::resp::Value;
use gridkv_tests::client::Client;
use gridkv_tests::data::on_disk;
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::stall::{Pace, retry_on_stall};

fn tracking_client(node: &Node, options: &str) -> Client {
    let mut client = node.connect();
    client.cmd("HELLO 3");
    client.cmd_ok(format!("CLIENT TRACKING ON {options}").trim_end());
    client
}

#[test]
fn each_kind_of_change_invalidates() {
    const CHANGES: [&str; 7] =
        ["SET @ 1", "INCR @", "EXPIRE @ 900", "RENAME @ x", "HSET @ a 1", "HSET @ a 2", "DEL @"];
    let temp_dir = tempfile::tempdir().unwrap();
    for node in [Node::on_two_cores(), Node::open(on_disk(SHAPES[1], temp_dir.path()))] {
        let (mut cache, mut writer) = (tracking_client(&node, ""), node.connect());
        for key in node.key_per_shard() {
            for change in CHANGES {
                cache.cmd(&format!("EXISTS {key}"));
                writer.cmd(&change.replace('@', &key));
                assert_eq!(cache.reply_text(), format!("invalidate {key}"), "{change}");
            }
        }
        cache.cmd("GET x");
        writer.cmd("FLUSHALL");
        assert_eq!(cache.reply_text(), "invalidate -");
        node.stop();
    }
}

#[test]
fn expiry_of_keys_and_fields_invalidates() {
    retry_on_stall(|| {
        let node = Node::on_two_cores();
        let mut writer = node.connect();
        let mut pace = Pace::new(Duration::from_millis(490));
        writer.cmd("SET k v PX 500");
        writer.cmd("HSET h stays 1");
        writer.cmd("HSETEX h PX 500 FIELDS 1 goes 2");
        let mut cache = tracking_client(&node, "");
        let values = [cache.cmd_text("GET k"), cache.cmd_text("HGET h goes")];
        pace.check()?;
        assert_eq!(values, ["v", "2"]);
        let pushes = BTreeSet::from([cache.reply_text(), cache.reply_text()]);
        assert_eq!(pushes, ["invalidate h", "invalidate k"].map(String::from).into());
        node.stop();
        Ok(())
    });
}

#[test]
#[ignore = "slow"]
fn eviction_invalidates() {
    let node = Node::start_with(SHAPES[0], &[("max_memory", "8MiB"), ("eviction", "allkeys-lru")]);
    let (mut writer, value) = (node.connect(), "v".repeat(50_000));
    writer.call(&["SET", "k", &value]);
    let mut cache = tracking_client(&node, "");
    cache.cmd("EXISTS k");
    let is_evicted = |number: u32| {
        writer.call(&["SET", &number.to_string(), &value]);
        (0..4).for_each(|_| drop(writer.call(&["STRLEN", &number.to_string()])));
        writer.cmd_text("KEYS k").is_empty()
    };
    assert!((0..5_000).any(is_evicted));
    assert_eq!(cache.reply_text(), "invalidate k");
    node.stop();
}

/// All keys share one hash tag, so their invalidations arrive in order. Receiving the last one
/// proves that no other was sent.
#[test]
fn options_choose_the_keys() {
    let node = Node::on_two_cores();
    let mut writer = node.connect();
    for (options, requests) in [
        ("OPTIN", "GET {t}a,CLIENT CACHING YES,MULTI,GET {t}b,EXEC,GET {t}a"),
        ("OPTOUT", "CLIENT CACHING NO,GET {t}a,GET {t}b"),
        ("BCAST PREFIX {t}b PREFIX x", "PING"),
        ("BCAST PREFIX {t}b NOLOOP", "SET {t}b1 own"),
        ("", "MULTI,GET {t}a,DISCARD,MGET {t}b c"),
    ] {
        let mut cache = tracking_client(&node, options);
        for request in requests.split(',') {
            assert!(!cache.cmd_text(request).starts_with("ERR"), "{request}");
        }
        writer.cmd("SET {t}a v");
        writer.cmd("SET {t}b v");
        assert_eq!(cache.reply_text(), "invalidate {t}b", "{options}");
    }
    writer.cmd_ok("ACL SETUSER app on nopass ~{t}b +@all");
    let mut cache = tracking_client(&node, "BCAST");
    cache.cmd("AUTH app x");
    writer.cmd("MSET {t}a v {t}b v");
    assert_eq!(cache.reply_text(), "invalidate {t}b", "{{t}}a is not readable");
    for (options, expected) in [
        ("OPTIN", "ERR You can't switch BCAST"),
        ("BCAST PREFIX a", "ERR Prefix 'a' overlaps with an existing prefix ''"),
        ("PREFIX a", "ERR PREFIX option requires BCAST"),
        ("BCAST REDIRECT 9999", "ERR The client ID you want redirect to does not exist"),
    ] {
        cache.assert_error(&format!("CLIENT TRACKING ON {options}"), expected);
    }
    node.stop();
}

/// Each core sends its invalidations in order, so that of another client's write must be the next.
#[test]
fn noloop_holds_on_every_route() {
    let node = Node::on_two_cores();
    let mut writer = node.connect();
    let mut cache = tracking_client(&node, "BCAST NOLOOP");
    // Some pairs share a core, and others do not.
    for (a, b) in [("a", "b"), ("a", "c"), ("b", "c"), ("d", "e"), ("f", "g"), ("h", "i")] {
        for requests in [
            format!("MULTI,SET {{{a}}}own 1,EXEC"),
            format!("MULTI,SET {{{a}}}own 1,SET {{{b}}}own 1,EXEC"),
            format!("MSET {{{a}}}own 1 {{{b}}}own 1"),
            format!("RENAME {{{a}}}own {{{b}}}own"),
        ] {
            for request in requests.split(',') {
                let reply = cache.cmd_text(request);
                assert!(reply.starts_with("OK") || reply == "QUEUED", "{requests}: {reply}");
            }
            for tag in [a, b] {
                writer.cmd_ok(&format!("SET {{{tag}}}other 1"));
                assert_eq!(cache.reply_text(), format!("invalidate {{{tag}}}other"), "{requests}");
            }
        }
    }
    node.stop();
}

#[test]
fn invalidations_are_redirected_until_the_target_leaves() {
    let node = Node::on_two_cores();
    let mut target = node.connect();
    let id = target.cmd_text("CLIENT ID");
    target.cmd("SUBSCRIBE __redis__:invalidate");
    let mut cache = tracking_client(&node, &format!("BCAST REDIRECT {id}"));
    let mut writer = node.connect();
    writer.cmd("SET k v");
    assert_eq!(target.reply_text(), "message __redis__:invalidate k");
    target.cmd("QUIT");
    target.read_to_end();
    writer.cmd("SET k v");
    assert_eq!(cache.reply_text(), format!("tracking-redir-broken {id}"));
    node.stop();
}

/// A client that caches each value until it is invalidated ends up with the last value, however
/// reads and writes interleave.
#[test]
fn racing_reads_leave_no_stale_value() {
    let node = Node::on_two_cores();
    for key in node.key_per_shard() {
        let (mut cache, mut writer, key) = (tracking_client(&node, ""), node.connect(), &key);
        std::thread::scope(|scope| {
            scope.spawn(move || (0..2_000).for_each(|_| drop(writer.call(&["INCR", key]))));
            while cache.cmd_text(&format!("GET {key}")) != "2000" {
                assert_eq!(cache.reply_text(), format!("invalidate {key}"));
            }
        });
    }
    node.stop();
}

/// The invalidation for a write may be sent before the reply to a read that has seen that write.
#[test]
fn woken_read_stays_tracked() {
    let node = Node::on_two_cores();
    let (mut cache, mut writer) = (tracking_client(&node, ""), node.connect());
    for key in node.key_per_shard() {
        cache.send(&["XREAD", "BLOCK", "0", "STREAMS", &key, "0"]);
        gridkv_tests::wait_for("the read blocks", || {
            writer.cmd_text("INFO clients").contains("blocked_clients:1")
        });
        writer.cmd(&format!("XADD {key} 1 field value"));
        if !matches!(cache.reply(), Value::Map(_)) {
            assert_matches!(cache.reply(), Value::Map(_));
        }
        writer.cmd(&format!("XADD {key} 2 field value"));
        assert_eq!(cache.reply_text(), format!("invalidate {key}"));
    }
    node.stop();
}
