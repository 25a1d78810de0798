//! Tests of clients that subscribe to keyspace notifications.

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, ReadEnd, bulk, simple, text, variadic};
use gridkv_tests::node::{Node, SHAPES, Shape, builder, with};
use gridkv_tests::{assert_contains, wait_for};

fn start_with_change_log(shape: Shape) -> Node {
    Node::open(builder(shape).change_log(1 << 20))
}

/// Returns the elements of a message in either protocol version.
fn elements(value: &Value) -> Vec<String> {
    let (Value::Array(items) | Value::Push(items)) = value else { panic!("{value:?}") };
    let to_text = |item: &Value| match item {
        Value::Integer(number) => number.to_string(),
        other => text(other),
    };
    items.iter().map(to_text).collect()
}

fn next_message(client: &mut Client) -> Vec<String> {
    elements(&client.reply())
}

#[test]
fn subscribers_receive_changes_from_all_cores() {
    for shape in SHAPES {
        let node = start_with_change_log(shape);
        let (mut keyspace, mut keyevent) = (node.connect(), node.connect());
        keyevent.cmd("HELLO 3");
        let subscribed = keyspace.cmd("PSUBSCRIBE __keyspace@0__:app:*");
        assert!(matches!(subscribed, Value::Array(_)), "RESP2 has no messages: {subscribed:?}");
        assert_eq!(elements(&subscribed), ["psubscribe", "__keyspace@0__:app:*", "1"]);
        let subscribed = keyevent.cmd("SUBSCRIBE __keyevent@0__:del");
        assert!(matches!(subscribed, Value::Push(_)), "{subscribed:?}");
        let mut client = node.connect();
        for number in 0..20 {
            client.cmd(&format!("SET other:{number} v"));
            client.cmd(&format!("SET app:{number} v"));
            let channel = format!("__keyspace@0__:app:{number}");
            let expected = ["pmessage", "__keyspace@0__:app:*", &channel, "set"];
            assert_eq!(next_message(&mut keyspace), expected);
            client.cmd(&format!("DEL app:{number}"));
            let expected = ["message", "__keyevent@0__:del", &format!("app:{number}")];
            assert_eq!(next_message(&mut keyevent), expected);
            assert_eq!(next_message(&mut keyspace).last().map(String::as_str), Some("del"));
        }
        // With RESP3, a subscribed connection can also send ordinary commands.
        assert_eq!(keyevent.cmd("GET other:1"), bulk("v"));
        assert_contains(&text(&client.cmd("CLIENT LIST")), &["flags=P db=0 sub=0 psub=1"]);
        node.stop();
    }
}

/// A RESP2 subscriber is refused ordinary commands until its last subscription ends.
#[test]
fn subscriber_is_restricted_until_it_unsubscribes() {
    let node = start_with_change_log(SHAPES[1]);
    let mut client = node.connect();
    client.cmd("SUBSCRIBE __keyevent@0__:set");
    client.cmd("PSUBSCRIBE __key*__:*");
    client.assert_error("GET k", "ERR Can't execute 'get': only");
    assert_eq!(client.cmd("PING"), Value::Array(vec![bulk("pong"), bulk("")]));
    assert_eq!(elements(&client.cmd("UNSUBSCRIBE")), ["unsubscribe", "__keyevent@0__:set", "1"]);
    assert_eq!(elements(&client.cmd("UNSUBSCRIBE")), ["unsubscribe", "", "1"]);
    assert_eq!(elements(&client.cmd("PUNSUBSCRIBE x")), ["punsubscribe", "x", "1"]);
    assert_eq!(elements(&client.cmd("PUNSUBSCRIBE")), ["punsubscribe", "__key*__:*", "0"]);
    client.cmd_ok("SET k v");
    client.cmd("SUBSCRIBE __keyevent@0__:set");
    assert_eq!(client.cmd("RESET"), simple("RESET"));
    client.cmd_ok("SET k v");
    assert_eq!(client.cmd("GET k"), bulk("v"), "RESET ends the subscriptions");
    node.stop();
}

#[test]
fn subscribing_without_a_source_is_refused() {
    let without_log = Node::start(SHAPES[0]);
    let error = without_log.connect().cmd_error("SUBSCRIBE __keyevent@0__:set");
    assert_contains(&error, &["change_log"]);
    without_log.stop();
    let node = start_with_change_log(SHAPES[0]);
    let mut client = node.connect();
    // Each change is matched against all patterns of a client, so their number is limited.
    let mut heavy = node.connect();
    heavy.cmd("HELLO 3");
    for number in 0..1_024 {
        let _ = heavy.cmd(&format!("PSUBSCRIBE __keyspace@0__:{number}*"));
    }
    assert!(heavy.cmd_error("PSUBSCRIBE more*").contains("1024"));
    client.cmd("MULTI");
    assert!(client.cmd_error("SUBSCRIBE __keyevent@0__:set").contains("not allowed"));
    node.stop();
}

#[test]
fn subscriber_sees_only_readable_keys() {
    let node = start_with_change_log(SHAPES[1]);
    let (mut client, mut app) = (node.connect(), node.connect());
    client.cmd_ok("ACL SETUSER app on >word ~app:* &* +@all");
    app.cmd_ok("AUTH app word");
    app.cmd("PSUBSCRIBE *");
    // Keys of one core are reported in order.
    client.cmd("SET {app:1}secret v");
    client.cmd("DEL {app:1}secret");
    client.cmd("SET app:1 v");
    assert_eq!(next_message(&mut app), ["pmessage", "*", "__keyspace@0__:app:1", "set"]);
    assert_eq!(next_message(&mut app), ["pmessage", "*", "__keyevent@0__:set", "app:1"]);
    node.stop();
}

/// A subscriber is disconnected if it falls behind the change log or stops reading. Either would
/// cost the node too much.
#[test]
fn lagging_subscriber_is_cut_off() {
    let node = Node::open(with(builder(SHAPES[0]).change_log(64 << 10), "output_limit", "1MiB"));
    let mut client = node.connect();
    let (mut lagging, mut slow) = (node.connect(), node.connect());
    lagging.cmd("SUBSCRIBE __keyevent@0__:set");
    let value = "v".repeat(10_000);
    client.call_ok(&variadic("MSET", (0..50).flat_map(|key| [format!("k{key}"), value.clone()])));
    let (output, end) = lagging.read_to_end();
    assert_contains(&String::from_utf8_lossy(&output), &["-ERR keyspace events were missed"]);
    assert_eq!(end, ReadEnd::Closed);
    slow.cmd("PSUBSCRIBE __keyspace@0__:*");
    let key = "k".repeat(20_000);
    wait_for("the slow subscriber is disconnected", || {
        client.call(&["SET", &key, ""]);
        text(&client.cmd("CLIENT LIST")).lines().count() == 1
    });
    node.stop();
}

/// Matching expensive patterns would stall the core, and with it all subscribers.
#[test]
fn expensive_patterns_end_only_their_subscription() {
    let node = Node::open(builder(SHAPES[0]).change_log(8 << 20));
    let (mut client, mut app, mut heavy) = (node.connect(), node.connect(), node.connect());
    client.cmd_ok("ACL SETUSER tenant on nopass ~* &* +@all -@dangerous");
    heavy.cmd_ok("AUTH tenant x");
    app.cmd("PSUBSCRIBE __keyspace@0__:app:*");
    for number in 0..1_000 {
        heavy.cmd(&format!("PSUBSCRIBE __keyspace@0__:{}{number}", "*a".repeat(30)));
    }
    let key = "a".repeat(1_000);
    for _ in 0..100 {
        client.call_ok(&["SET", &key, "v"]);
        client.cmd_ok("SET app:1 v");
        assert_eq!(next_message(&mut app).last().map(String::as_str), Some("set"));
    }
    let (output, end) = heavy.read_to_end();
    assert!(String::from_utf8_lossy(&output).contains("-ERR matching messages against"));
    assert_eq!(end, ReadEnd::Closed);
    // The same limit applies to the patterns of `KEYS` and `SCAN`.
    client.call_ok(&["SET", &"a".repeat(20_000), "v"]);
    for pattern in [format!("*{}b", "a".repeat(1_000)), "*".repeat(6_000_000) + "b"] {
        for request in [&["KEYS", &pattern][..], &["SCAN", "0", "MATCH", &pattern, "COUNT", "9999"]]
        {
            let Value::Error(error) = client.call(request) else { panic!("an error") };
            assert!(error.starts_with(b"ERR matching the keys against this pattern"));
        }
    }
    node.stop();
}
