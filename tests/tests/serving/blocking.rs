//! Blocking commands on one node.

use gridkv_tests::checks::{check_waiters_on_changed_types, wait_for_blocked};
use gridkv_tests::client::{Client, encode_line, error_text};
use gridkv_tests::data::on_disk;
use gridkv_tests::node::{Node, SHAPES, with};

/// Sends each request on its own connection, once the previous one has blocked.
fn block<const N: usize>(node: &Node, requests: [&str; N]) -> [Client; N] {
    std::array::from_fn(|index| {
        let mut client = node.connect();
        client.send_raw(&encode_line(requests[index]));
        wait_for_blocked(&mut node.connect(), index + 1);
        client
    })
}

#[test]
fn waiters_are_served_in_order_of_arrival() {
    for node in Node::of_each_shape() {
        for key in node.key_per_shard() {
            let (pop, forward) =
                (format!("BLPOP a {key} 0"), format!("BLMOVE {key} b LEFT LEFT 0"));
            let mut waiters = block(&node, [&pop, &forward, &pop, "GRIDKV WITH one BRPOP b 0"]);
            waiters[0].send(&["PING"]);
            node.connect().cmd(&format!("RPUSH {key} 1 2 3"));
            let replies = waiters.each_mut().map(Client::reply_text);
            assert_eq!(replies, [&format!("{key} 1"), "2", &format!("{key} 3"), "b 2"]);
            assert_eq!(waiters[0].reply_text(), "PONG");
        }
    }
}

/// The push to `other` wakes the second waiter, which must leave the element of `key` to the first.
#[test]
fn waiter_on_several_keys_overtakes_nobody() {
    let node = Node::on_two_cores();
    let mut producer = node.connect();
    for round in 0..16 {
        let (key, other) = (format!("key:{round}"), format!("other:{round}"));
        let requests = [format!("BLPOP {key} 0"), format!("BLPOP {key} {other} 0")];
        // Both orders of connecting, so that each waiter is on each core.
        let mut waiters = [node.connect(), node.connect()];
        waiters.rotate_left(round % 2);
        for (index, waiter) in waiters.iter_mut().enumerate() {
            waiter.send_raw(&encode_line(&requests[index]));
            wait_for_blocked(&mut producer, index + 1);
        }
        producer.exec(&[&["RPUSH", &other, "2"], &["RPUSH", &key, "1"]]);
        assert_eq!(waiters[1].reply_text(), format!("{other} 2"));
        assert_eq!(waiters[0].reply_text(), format!("{key} 1"));
    }
}

#[test]
fn new_client_passes_a_key_that_others_await() {
    let node = Node::on_two_cores();
    let _waiters = block(&node, ["BLPOP high 0"; 2]);
    let mut client = node.connect();
    client.cmd("RPUSH low 1 2");
    assert_eq!(client.cmd_text("BLPOP high low 0"), "low 1");
    assert_eq!(client.cmd_text("BLMPOP 0 2 low high LEFT"), "low 2");
    assert_eq!(client.cmd_text("BLPOP high low 0.001"), "-");
}

#[test]
fn disconnected_waiter_takes_nothing() {
    let node = Node::on_two_cores();
    let [mut first, mut second] = block(&node, ["BZPOPMIN z 0"; 2]);
    first.send(&["PING"]);
    drop(first);
    let mut client = node.connect();
    wait_for_blocked(&mut client, 1);
    for line in ["RPUSH z other-type", "ZADD y 1 a", "RENAME y z"] {
        client.cmd(line);
    }
    assert_eq!(second.reply_text(), "z a 1");
}

#[test]
fn waiter_ignores_a_key_of_another_type() {
    for node in Node::of_each_shape() {
        check_waiters_on_changed_types(&mut node.connect(), &mut node.connect());
    }
}

#[test]
fn stream_entry_reaches_readers_and_one_consumer() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    client.cmd("XADD x 1 f old");
    client.cmd_ok("XGROUP CREATE x g $");
    let (read, consume) = ("XREAD BLOCK 0 STREAMS x $", "XREADGROUP GROUP g c BLOCK 0 STREAMS x >");
    let [served @ .., mut last] = block(&node, [read, read, consume, consume]);
    client.cmd("XADD x 2 f new");
    assert_eq!(served.map(|mut it| it.reply_text()), ["x 2-0 f new"; 3]);
    client.cmd_ok("FLUSHALL");
    assert!(error_text(&last.reply()).starts_with("NOGROUP"));
}

#[test]
fn unblock_and_shutdown_end_a_wait() {
    let node = Node::on_two_cores();
    let (mut admin, mut waiter) = (node.connect(), node.connect());
    let unblock = format!("CLIENT UNBLOCK {}", waiter.cmd_text("CLIENT ID"));
    assert_eq!(admin.cmd_text(&unblock), "0");
    waiter.send_raw(&encode_line("BLPOP l 0").repeat(2));
    wait_for_blocked(&mut admin, 1);
    assert_eq!([admin.cmd_text(&unblock), waiter.reply_text()], ["1", "-"]);
    wait_for_blocked(&mut admin, 1);
    node.stop();
    assert_eq!(waiter.read_to_end().0, b"");
}

/// ioredis disconnects in this way, and would report any reply to the application.
#[test]
fn half_closed_waiter_gets_no_reply() {
    let node = Node::on_two_cores();
    let [mut waiter] = block(&node, ["BZPOPMIN z 0"]);
    waiter.shutdown_write();
    assert_eq!(waiter.read_to_end().0, b"");

    let mut client = node.connect();
    let lines = ["RPUSH l 1", "BLPOP l 0", "BLPOP l 0", "RPUSH l 2"];
    client.send_raw(&lines.map(encode_line).concat());
    client.shutdown_write();
    assert_eq!([client.reply_text(), client.reply_text()], ["1", "l 1"]);
    assert_eq!(client.read_to_end().0, b"");
    assert_eq!(node.connect().cmd_text("LLEN l"), "0");
}

#[test]
fn pipelined_pop_does_not_overtake_a_waiter() {
    let node = Node::on_one_core();
    let ([mut waiter], mut writer) = (block(&node, ["BLPOP l 0"]), node.connect());
    writer.send_raw(&["RPUSH l 1 2", "BLPOP l 0"].map(encode_line).concat());
    assert_eq!(waiter.reply_text(), "l 1");
}

/// The `file` backend reports only the token of an expired key.
#[test]
#[ignore = "slow"]
fn group_reader_notices_an_expired_stream() {
    let directory = tempfile::tempdir().unwrap();
    for node in [Node::on_two_cores(), Node::open(on_disk(SHAPES[1], directory.path()))] {
        for database in [0, 1] {
            let [mut writer, mut reader] = [node.connect(), node.connect()];
            writer.cmd_ok(&format!("SELECT {database}"));
            reader.cmd_ok(&format!("SELECT {database}"));
            writer.cmd_ok("XGROUP CREATE s g 0 MKSTREAM");
            reader.send_raw(&encode_line("XREADGROUP GROUP g c BLOCK 0 STREAMS s >"));
            wait_for_blocked(&mut writer, 1);
            writer.cmd("PEXPIRE s 300");
            assert!(error_text(&reader.reply()).starts_with("NOGROUP"));
        }
    }
}

#[test]
fn writes_wake_waiters_in_every_placement() {
    let requests = [
        ("BRPOP KEY 0", "LPUSH KEY job", "KEY job"),
        ("BZPOPMIN KEY 0", "ZADD KEY 1 job", "KEY job 1"),
        ("XREAD BLOCK 0 STREAMS KEY $", "XADD KEY 1-1 a job", "KEY 1-1 a job"),
    ];
    for placement in ["sharded", "single"] {
        let data = tempfile::tempdir().unwrap();
        let node = Node::open(with(on_disk(SHAPES[1], data.path()), "database_0", placement));
        let (mut waiter, mut writer) = (node.connect(), node.connect());
        for (database, key) in [(0, "jobs"), (0, "{tag}jobs"), (1, "jobs"), (15, "{tag}jobs")] {
            waiter.cmd_ok(&format!("SELECT {database}"));
            writer.cmd_ok(&format!("SELECT {database}"));
            for (wait, write, reply) in requests {
                waiter.send_raw(&encode_line(&wait.replace("KEY", key)));
                wait_for_blocked(&mut writer, 1);
                writer.cmd(&write.replace("KEY", key));
                assert_eq!(waiter.reply_text(), reply.replace("KEY", key));
            }
        }
    }
}
