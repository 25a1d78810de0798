//! Pub/sub on a single node.

use gridkv_tests::client::{ReadEnd, encode, ok, text, variadic};
use gridkv_tests::data::on_disk;
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::wait_for;

use crate::info;

#[test]
fn messages_reach_all_cores_in_order() {
    for node in Node::of_each_shape() {
        let mut subscribers = [(); 4].map(|()| node.connect());
        subscribers[1].cmd("HELLO 3");
        for subscriber in &mut subscribers {
            assert_eq!(subscriber.cmd_text("SUBSCRIBE a b"), "subscribe a 1");
            assert_eq!(subscriber.reply_text(), "subscribe b 2");
        }
        let mut publisher = node.connect();
        let channel = |number: usize| ["a", "a", "b"][number % 3];
        let requests = (0..500).flat_map(|it| encode(&["PUBLISH", channel(it), &it.to_string()]));
        publisher.send_raw(&requests.collect::<Vec<_>>());
        for number in 0..500 {
            assert_eq!(publisher.reply_text(), "4");
            let expected = format!("message {} {number}", channel(number));
            subscribers.iter_mut().for_each(|it| assert_eq!(it.reply_text(), expected));
        }
        drop(subscribers);
        wait_for("the subscriptions are removed", || {
            publisher.cmd_text("PUBSUB CHANNELS").is_empty()
        });
        node.stop();
    }
}

#[test]
fn channels_patterns_and_shard_channels_are_separate() {
    let node = Node::on_two_cores();
    let (mut subscriber, mut client) = (node.connect(), node.connect());
    assert_eq!(subscriber.cmd_text("SUBSCRIBE news"), "subscribe news 1");
    assert_eq!(subscriber.cmd_text("PSUBSCRIBE n*"), "psubscribe n* 2");
    assert_eq!(subscriber.cmd_text("SSUBSCRIBE news"), "ssubscribe news 1");
    for (request, reply) in [
        ("PUBLISH news 1", "2"),
        ("SPUBLISH news 2", "1"),
        ("SPUBLISH nothing 3", "0"),
        ("PUBLISH nothing 4", "1"),
        ("PUBSUB NUMSUB news nothing", "news 1 nothing 0"),
        ("PUBSUB SHARDNUMSUB news", "news 1"),
        ("PUBSUB SHARDCHANNELS n?ws", "news"),
        ("PUBSUB CHANNELS x*", ""),
        ("PUBSUB NUMPAT", "1"),
    ] {
        assert_eq!(client.cmd_text(request), reply, "{request}");
    }
    let expected =
        ["message news 1", "pmessage n* news 1", "smessage news 2", "pmessage n* nothing 4"];
    assert_eq!([(); 4].map(|()| subscriber.reply_text()), expected);
    let error = client.cmd_error(&format!("PUBLISH {} x", "c".repeat(70_000)));
    assert!(error.contains("exceeds the limit"));
    assert_eq!(client.cmd_text("CLIENT KILL TYPE pubsub"), "1");
    node.stop();
}

/// The keys span several cores and a script may be re-executed, but each message is delivered
/// exactly once, after the writes.
#[test]
fn transactions_and_scripts_publish_once() {
    let temp_dir = tempfile::tempdir().unwrap();
    for node in [Node::on_two_cores(), Node::open(on_disk(SHAPES[1], temp_dir.path()))] {
        let (mut subscriber, mut client) = (node.connect(), node.connect());
        subscriber.cmd("SUBSCRIBE c");
        let keys = node.key_per_shard();
        let script = "redis.call('PUBLISH', 'c', redis.call('INCR', KEYS[1])) return redis.call('GET', KEYS[2])";
        for (first, second) in [(&keys[0], &keys[0]), (&keys[1], &keys[1]), (&keys[0], &keys[1])] {
            let replies =
                client.exec(&[&["PUBLISH", "c", "m"], &["SET", first, "0"], &["SET", second, "0"]]);
            assert_eq!(replies.unwrap()[1..], [ok(), ok()]);
            client.call(&["EVAL", script, "2", first, second]);
            assert_eq!(subscriber.reply_text(), "message c m");
            assert_eq!(subscriber.reply_text(), "message c 1");
        }
        client.cmd("WATCH k");
        client.cmd("SET k v");
        assert_eq!(client.exec(&[&["PUBLISH", "c", "never"]]), None);
        assert_eq!(client.cmd_text("PUBLISH c last"), "1");
        assert_eq!(subscriber.reply_text(), "message c last");
        node.stop();
    }
}

#[test]
#[ignore = "slow"]
fn message_never_splits_a_long_reply() {
    let node = Node::on_two_cores();
    let (mut subscriber, mut publisher) = (node.connect(), node.connect());
    subscriber.cmd("HELLO 3");
    subscriber.cmd("SUBSCRIBE c");
    let mget = encode(&variadic("MGET", (0..40_000).map(|number| number.to_string())));
    let mut send = subscriber.sender();
    std::thread::scope(|scope| {
        scope.spawn(move || (0..3).for_each(|_| send(&mget)));
        (0..300).for_each(|_| drop(publisher.cmd("PUBLISH c m")));
    });
    let absent = ["-"; 40_000].join(" ");
    (0..303)
        .map(|_| subscriber.reply_text())
        .for_each(|it| assert!(it == "message c m" || it == absent));
    node.stop();
}

#[test]
fn slow_subscriber_is_cut_off_alone() {
    let node = Node::start_with(SHAPES[1], &[("output_limit", "1MiB")]);
    let (mut slow, mut fast, mut publisher) = (node.connect(), node.connect(), node.connect());
    slow.cmd("SUBSCRIBE c");
    fast.cmd("SUBSCRIBE c");
    let publish = format!("PUBLISH c {}", "m".repeat(100_000));
    wait_for("the slow subscriber is disconnected", || {
        let count = publisher.cmd_text(&publish);
        assert_eq!(fast.reply_text().len(), publish.len());
        count == "1"
    });
    assert_eq!(info(&mut publisher, "client_output_buffer_limit_disconnections"), 1);
    node.stop();
}

#[test]
fn users_have_only_their_channels() {
    let node = Node::on_two_cores();
    let (mut admin, mut app, mut subscriber) = (node.connect(), node.connect(), node.connect());
    admin.cmd_ok("ACL SETUSER app on nopass ~* +@all &app:*");
    assert_eq!([app.cmd("AUTH app x"), subscriber.cmd("AUTH app x")], [ok(), ok()]);
    for request in
        ["PUBLISH other m", "SPUBLISH other m", "SUBSCRIBE app:1 other", "PSUBSCRIBE app:1*"]
    {
        let error = app.cmd_error(request);
        assert_eq!(error, "NOPERM No permissions to access a channel", "{request}");
    }
    let reply = app.call(&["EVAL", "return redis.call('PUBLISH', 'other', 'm')", "0"]);
    assert!(text(&reply).contains("a channel"));
    assert_eq!(subscriber.cmd_text("PSUBSCRIBE app:*"), "psubscribe app:* 1");
    assert_eq!(app.cmd_text("PUBLISH app:1 m"), "1");
    assert_eq!(subscriber.reply_text(), "pmessage app:* app:1 m");
    app.cmd("MULTI");
    app.cmd("PUBLISH app:1 m");
    admin.cmd_ok("ACL SETUSER app resetchannels");
    assert!(app.cmd_text("EXEC").starts_with("NOPERM"));
    assert_eq!(subscriber.read_to_end().1, ReadEnd::Closed);
    node.stop();
}

/// The subscribers of `a` read nothing until the end. Their backlogs add up to many times
/// `waiting_limit`, but are stored only once.
#[test]
#[ignore = "slow"]
fn slow_subscribers_delay_no_other_channel() {
    for (subscribe, publish) in
        [("SUBSCRIBE a", "PUBLISH"), ("PSUBSCRIBE a*", "PUBLISH"), ("SSUBSCRIBE a", "SPUBLISH")]
    {
        let node = Node::start_with(SHAPES[0], &[("waiting_limit", "8MiB")]);
        let mut slow = [(); 4].map(|()| node.connect());
        slow.iter_mut().for_each(|it| drop(it.cmd(subscribe)));
        let (mut other, mut publisher) = (node.connect(), node.connect());
        other.cmd("SUBSCRIBE b");
        let payload =
            |number: usize| format!("{number}{}", "m".repeat([100_000, 2_000][number % 2]));
        for number in 0..600 {
            assert_eq!(publisher.cmd_text(&format!("{publish} a {}", payload(number))), "4");
            assert_eq!(publisher.cmd_text("PUBLISH b m"), "1");
            assert_eq!(other.reply_text(), "message b m");
        }
        assert!(info(&mut publisher, "used_memory_clients") < 45 << 20);
        for subscriber in &mut slow {
            subscriber.send(&["PING"]);
            (0..600).for_each(|it| {
                assert!(subscriber.reply_text().ends_with(&format!(" a {}", payload(it))));
            });
            assert!(subscriber.reply_text().starts_with("pong"));
        }
        node.stop();
    }
}

/// A client cannot keep its backlog by unsubscribing.
#[test]
#[ignore = "slow"]
fn shared_backlog_limit_cuts_off_its_holders() {
    let node = Node::start_with(SHAPES[0], &[("waiting_limit", "32MiB"), ("max_value", "1MiB")]);
    let (mut fast, mut publisher) = (node.connect(), node.connect());
    fast.cmd("PSUBSCRIBE *");
    let mut holders = Vec::new();
    for channel in 0..4 {
        let mut holder = node.connect();
        holder.cmd(&format!("SUBSCRIBE {channel}"));
        let publish = format!("PUBLISH {channel} {}", "m".repeat(1_000_000));
        for _ in 0..28 {
            publisher.cmd(&publish);
            assert!(fast.reply_text().starts_with("pmessage"));
        }
        holder.send(&["UNSUBSCRIBE"]);
        holders.push(holder);
        assert!(info(&mut publisher, "gridkv_unread_bytes") < 38 << 20);
    }
    assert!(info(&mut publisher, "client_output_buffer_limit_disconnections") >= 2);
    drop(holders);
    node.stop();
}

#[test]
#[ignore = "slow"]
fn publishing_scripts_disconnect_no_bystander() {
    let node = Node::start(SHAPES[0]);
    let (mut idle, mut publisher) = (node.connect(), node.connect());
    idle.cmd("SUBSCRIBE quiet");
    let mut busy = [(); 10].map(|()| node.connect());
    busy.iter_mut().for_each(|it| drop(it.cmd("SUBSCRIBE busy")));
    let script = "return redis.call('PUBLISH', 'busy', string.rep('x', 1000000))";
    publisher.send_raw(&encode(&["EVAL", script, "0"]).repeat(150));
    (0..150).for_each(|_| drop(publisher.reply()));
    assert_eq!(publisher.cmd_text("PUBLISH quiet m"), "1");
    assert_eq!(idle.reply_text(), "message quiet m");
    assert_eq!(publisher.cmd_text("PUBSUB NUMSUB busy"), "busy 10");
    drop(busy);
    node.stop();
}
