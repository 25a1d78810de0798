//! Client-side caching: clients cache the values that they read, and receive invalidations when
//! those change.

use std::collections::BTreeSet;

use gridkv_tests::client::{Client, ok};
use gridkv_tests::data::on_disk;
use gridkv_tests::despite_stalls;
use gridkv_tests::node::{Node, SHAPES};

use crate::support::start_node;

fn tracking(node: &Node, options: &str) -> Client {
    let mut client = node.connect();
    client.ask("HELLO 3");
    assert_eq!(client.ask(format!("CLIENT TRACKING ON {options}").trim_end()), ok());
    client
}

#[test]
fn each_kind_of_change_invalidates() {
    let place = tempfile::tempdir().unwrap();
    for node in [Node::on_two_cores(), Node::open(on_disk(SHAPES[1], place.path()))] {
        let (mut cache, mut writer) = (tracking(&node, ""), node.connect());
        for key in node.key_of_each_shard() {
            for change in [
                "SET @ 1",
                "INCR @",
                "EXPIRE @ 900",
                "RENAME @ x",
                "HSET @ a 1",
                "HSET @ a 2",
                "DEL @",
            ] {
                cache.ask(&format!("EXISTS {key}"));
                writer.ask(&change.replace('@', &key));
                assert_eq!(cache.heard(), format!("invalidate {key}"), "{change}");
            }
        }
        cache.ask("GET x");
        writer.ask("FLUSHALL");
        assert_eq!(cache.heard(), "invalidate -");
        node.stop();
    }
}

#[test]
fn expiry_of_keys_and_fields_invalidates() {
    despite_stalls(|| {
        let node = Node::on_two_cores();
        let mut writer = node.connect();
        writer.ask("SET k v PX 500");
        writer.ask("HSET h stays 1");
        writer.ask("HSETEX h PX 500 FIELDS 1 goes 2");
        let mut cache = tracking(&node, "");
        assert_eq!([cache.say("GET k"), cache.say("HGET h goes")], ["v", "2"]);
        assert_eq!(
            BTreeSet::from([cache.heard(), cache.heard()]),
            ["invalidate h", "invalidate k"].map(String::from).into()
        );
        node.stop();
    });
}

#[test]
fn eviction_invalidates() {
    let node = start_node(SHAPES[0], &[("max_memory", "8MiB"), ("eviction", "allkeys-lru")]);
    let (mut writer, value) = (node.connect(), "v".repeat(50_000));
    writer.call(&["SET", "k", &value]);
    let mut cache = tracking(&node, "");
    cache.ask("EXISTS k");
    let is_evicted = |number: u32| {
        writer.call(&["SET", &number.to_string(), &value]);
        (0..4).for_each(|_| drop(writer.call(&["STRLEN", &number.to_string()])));
        writer.say("KEYS k").is_empty()
    };
    assert!((0..5_000).any(is_evicted));
    assert_eq!(cache.heard(), "invalidate k");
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
        let mut cache = tracking(&node, options);
        for request in requests.split(',') {
            assert!(!cache.say(request).starts_with("ERR"), "{request}");
        }
        writer.ask("SET {t}a v");
        writer.ask("SET {t}b v");
        assert_eq!(cache.heard(), "invalidate {t}b", "{options}");
    }
    assert_eq!(writer.ask("ACL SETUSER app on nopass ~{t}b +@all"), ok());
    let mut cache = tracking(&node, "BCAST");
    cache.ask("AUTH app x");
    writer.ask("MSET {t}a v {t}b v");
    assert_eq!(cache.heard(), "invalidate {t}b", "{{t}}a is not readable");
    for (options, refusal) in [
        ("OPTIN", "ERR You can't switch BCAST"),
        ("BCAST PREFIX a", "ERR Prefix 'a' overlaps with an existing prefix ''"),
        ("PREFIX a", "ERR PREFIX option requires BCAST"),
        ("BCAST REDIRECT 9999", "ERR The client ID you want redirect to does not exist"),
    ] {
        let error = cache.ask_error(&format!("CLIENT TRACKING ON {options}"));
        assert!(error.starts_with(refusal), "{options}");
    }
    node.stop();
}

#[test]
fn invalidations_are_redirected_until_the_target_leaves() {
    let node = Node::on_two_cores();
    let mut target = node.connect();
    let id = target.say("CLIENT ID");
    target.ask("SUBSCRIBE __redis__:invalidate");
    let mut cache = tracking(&node, &format!("BCAST REDIRECT {id}"));
    let mut writer = node.connect();
    writer.ask("SET k v");
    assert_eq!(target.heard(), "message __redis__:invalidate k");
    target.ask("QUIT");
    target.rest();
    writer.ask("SET k v");
    assert_eq!(cache.heard(), format!("tracking-redir-broken {id}"));
    node.stop();
}

/// A client that caches each value until it is invalidated ends up with the last value, however
/// reads and writes interleave.
#[test]
fn racing_reads_leave_no_stale_value() {
    let node = Node::on_two_cores();
    for key in node.key_of_each_shard() {
        let (mut cache, mut writer, key) = (tracking(&node, ""), node.connect(), &key);
        std::thread::scope(|scope| {
            scope.spawn(move || (0..2_000).for_each(|_| drop(writer.call(&["INCR", key]))));
            while cache.say(&format!("GET {key}")) != "2000" {
                assert_eq!(cache.heard(), format!("invalidate {key}"));
            }
        });
    }
    node.stop();
}
