//! Tests of clients that subscribe to keyspace notifications.

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, End, bulk, ok, text};
use gridkv_tests::node::{Node, SHAPES, Shape, builder, with};
use gridkv_tests::until;

fn node(shape: Shape) -> Node {
    Node::open(builder(shape).change_log(1 << 20))
}

/// Returns the elements of a message in either protocol version.
fn words(value: &Value) -> Vec<String> {
    let (Value::Array(words) | Value::Push(words)) = value else { panic!("{value:?}") };
    let word = |item: &Value| match item {
        Value::Integer(number) => number.to_string(),
        other => text(other),
    };
    words.iter().map(word).collect()
}

fn next_message(client: &mut Client) -> Vec<String> {
    words(&client.reply())
}

#[test]
fn subscribers_receive_changes_from_all_cores() {
    for shape in SHAPES {
        let node = node(shape);
        let (mut of_keys, mut of_events) = (node.connect(), node.connect());
        of_events.ask("HELLO 3");
        let subscribed = of_keys.ask("PSUBSCRIBE __keyspace@0__:app:*");
        assert!(matches!(subscribed, Value::Array(_)), "RESP2 has no messages: {subscribed:?}");
        assert_eq!(words(&subscribed), ["psubscribe", "__keyspace@0__:app:*", "1"]);
        let subscribed = of_events.ask("SUBSCRIBE __keyevent@0__:del");
        assert!(matches!(subscribed, Value::Push(_)), "{subscribed:?}");
        let mut client = node.connect();
        for number in 0..20 {
            client.ask(&format!("SET other:{number} v"));
            client.ask(&format!("SET app:{number} v"));
            let channel = format!("__keyspace@0__:app:{number}");
            let expected = ["pmessage", "__keyspace@0__:app:*", &channel, "set"];
            assert_eq!(next_message(&mut of_keys), expected);
            client.ask(&format!("DEL app:{number}"));
            let expected = ["message", "__keyevent@0__:del", &format!("app:{number}")];
            assert_eq!(next_message(&mut of_events), expected);
            assert_eq!(next_message(&mut of_keys).last().map(String::as_str), Some("del"));
        }
        // With RESP3, a subscribed connection can also send ordinary commands.
        assert_eq!(of_events.ask("GET other:1"), bulk("v"));
        let listed = text(&client.ask("CLIENT LIST"));
        assert!(listed.contains("flags=P db=0 sub=0 psub=1"), "{listed}");
        node.stop();
    }
}

/// A RESP2 subscriber is refused ordinary commands until its last subscription ends.
#[test]
fn subscriber_is_restricted_until_it_unsubscribes() {
    let node = node(SHAPES[1]);
    let mut client = node.connect();
    client.ask("SUBSCRIBE __keyevent@0__:set");
    client.ask("PSUBSCRIBE __key*__:*");
    assert!(client.ask_error("GET k").starts_with("ERR Can't execute 'get': only"));
    assert_eq!(client.ask("PING"), Value::Array(vec![bulk("pong"), bulk("")]));
    assert_eq!(words(&client.ask("UNSUBSCRIBE")), ["unsubscribe", "__keyevent@0__:set", "1"]);
    assert_eq!(words(&client.ask("UNSUBSCRIBE")), ["unsubscribe", "", "1"]);
    assert_eq!(words(&client.ask("PUNSUBSCRIBE x")), ["punsubscribe", "x", "1"]);
    assert_eq!(words(&client.ask("PUNSUBSCRIBE")), ["punsubscribe", "__key*__:*", "0"]);
    assert_eq!(client.ask("SET k v"), ok());
    client.ask("SUBSCRIBE __keyevent@0__:set");
    assert_eq!(client.ask("RESET"), Value::Simple(b"RESET".to_vec()));
    assert_eq!(client.ask("SET k v"), ok());
    assert_eq!(client.ask("GET k"), bulk("v"), "RESET ends the subscriptions");
    node.stop();
}

#[test]
fn subscribing_without_a_source_is_refused() {
    let silent = Node::start(SHAPES[0]);
    let refusal = silent.connect().ask_error("SUBSCRIBE __keyevent@0__:set");
    assert!(refusal.contains("change_log"), "{refusal}");
    silent.stop();
    let node = node(SHAPES[0]);
    let mut client = node.connect();
    // Each change is matched against all patterns of a client, so their number is limited.
    let mut greedy = node.connect();
    greedy.ask("HELLO 3");
    for number in 0..1_024 {
        let _ = greedy.ask(&format!("PSUBSCRIBE __keyspace@0__:{number}*"));
    }
    assert!(greedy.ask_error("PSUBSCRIBE more*").contains("1024"));
    client.ask("MULTI");
    assert!(client.ask_error("SUBSCRIBE __keyevent@0__:set").contains("not allowed"));
    node.stop();
}

#[test]
fn subscriber_sees_only_readable_keys() {
    let node = node(SHAPES[1]);
    let (mut client, mut app) = (node.connect(), node.connect());
    assert_eq!(client.ask("ACL SETUSER app on >word ~app:* &* +@all"), ok());
    assert_eq!(app.ask("AUTH app word"), ok());
    app.ask("PSUBSCRIBE *");
    // Keys of one core are reported in order.
    client.ask("SET {app:1}secret v");
    client.ask("DEL {app:1}secret");
    client.ask("SET app:1 v");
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
    let (mut late, mut slow) = (node.connect(), node.connect());
    late.ask("SUBSCRIBE __keyevent@0__:set");
    let value = "v".repeat(10_000);
    let mut pairs = vec!["MSET".to_owned()];
    pairs.extend((0..50).flat_map(|key| [format!("k{key}"), value.clone()]));
    assert_eq!(client.call(&pairs), ok());
    let (said, end) = late.rest();
    let said = String::from_utf8_lossy(&said);
    assert!(said.contains("-ERR keyspace events were missed"), "{said}");
    assert_eq!(end, End::Closed);
    slow.ask("PSUBSCRIBE __keyspace@0__:*");
    let key = "k".repeat(20_000);
    until("the slow subscriber is disconnected", || {
        client.call(&["SET", &key, ""]);
        text(&client.ask("CLIENT LIST")).lines().count() == 1
    });
    node.stop();
}

/// Matching expensive patterns would stall the core, and with it all subscribers.
#[test]
fn expensive_patterns_end_only_their_subscription() {
    let node = Node::open(builder(SHAPES[0]).change_log(8 << 20));
    let (mut client, mut app, mut greedy) = (node.connect(), node.connect(), node.connect());
    assert_eq!(client.ask("ACL SETUSER tenant on nopass ~* &* +@all -@dangerous"), ok());
    assert_eq!(greedy.ask("AUTH tenant x"), ok());
    app.ask("PSUBSCRIBE __keyspace@0__:app:*");
    for number in 0..1_000 {
        greedy.ask(&format!("PSUBSCRIBE __keyspace@0__:{}{number}", "*a".repeat(30)));
    }
    let key = "a".repeat(1_000);
    for _ in 0..100 {
        assert_eq!(client.call(&["SET", &key, "v"]), ok());
        assert_eq!(client.ask("SET app:1 v"), ok());
        assert_eq!(next_message(&mut app).last().map(String::as_str), Some("set"));
    }
    let (said, end) = greedy.rest();
    assert!(String::from_utf8_lossy(&said).contains("-ERR matching messages against"));
    assert_eq!(end, End::Closed);
    // The same limit applies to the patterns of `KEYS` and `SCAN`.
    assert_eq!(client.call(&["SET", &"a".repeat(20_000), "v"]), ok());
    for pattern in [format!("*{}b", "a".repeat(1_000)), "*".repeat(6_000_000) + "b"] {
        for request in [&["KEYS", &pattern][..], &["SCAN", "0", "MATCH", &pattern, "COUNT", "9999"]]
        {
            let Value::Error(refusal) = client.call(request) else { panic!("an error") };
            assert!(refusal.starts_with(b"ERR matching the keys against this pattern"));
        }
    }
    node.stop();
}
