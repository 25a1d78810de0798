//! Tests that a connection moves to the core that owns its keys, unnoticed by its client.

use gridkv_tests::checks::wait_for_blocked;
use gridkv_tests::client::{Client, bulk, encode, integer, report_field, text};
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::wait_for;

use super::info;

/// Increments `key` in a pipeline, and checks that the replies are consecutive.
fn increment(client: &mut Client, key: &str) {
    let replies = client.pipeline((0..2_000).map(|_| format!("INCR {key}")));
    assert!(
        replies.iter().zip(integer::<u64>(&replies[0])..).all(|(it, n)| integer::<u64>(it) == n)
    );
}

/// Uses `key` until no request is forwarded.
fn follow(client: &mut Client, key: &str) {
    wait_for("the connection to move", || {
        let before = info(client, "forwarded_requests");
        increment(client, key);
        info(client, "forwarded_requests") == before
    });
}

#[test]
#[ignore = "slow"]
fn connection_follows_its_keys_with_its_settings() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    client.cmd_ok("ACL SETUSER app on >secret ~* +@all -del");
    client.cmd("HELLO 3 AUTH app secret SETNAME mover");
    let id = client.cmd("CLIENT ID");
    for key in node.key_per_shard().iter().cycle().take(6) {
        follow(&mut client, key);
        assert_eq!(client.cmd("CLIENT ID"), id);
        assert_eq!(client.cmd("CLIENT GETNAME"), bulk("mover"));
        client.assert_error("DEL a", "NOPERM");
        assert_eq!(info(&mut client, "connected_clients"), 1);
    }
    assert!(info(&mut client, "moved_connections") >= 5);
}

/// Scripts for another core run one at a time, so waiting for all of them could time out every move.
#[test]
fn connection_moves_before_its_buffered_requests() {
    let node = Node::on_two_cores();
    wait_for("a move within a pipeline", || {
        let mut client = node.connect();
        node.key_per_shard().iter().any(|key| {
            let before = info(&mut client, "moved_connections");
            let scripts = format!("EVAL return 1 {key}\r\n").repeat(280);
            client.send_raw((scripts + "INFO stats\r\n").as_bytes());
            (0..280).for_each(|_| assert_eq!(client.reply_text(), "-"));
            before < report_field(&text(&client.reply()), "moved_connections")
        })
    });
}

/// Each waiter moves to the core of its keys, where the write serves the whole chain.
#[test]
fn waiters_are_served_before_the_next_request() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    for tag in node.key_per_shard().iter().cycle().take(20) {
        let key = |number: usize| format!("{{{tag}}}{number}");
        let mut waiters = [(); 3].map(|()| node.connect());
        for (number, waiter) in waiters.iter_mut().enumerate() {
            waiter.send_raw(&encode(&["BRPOPLPUSH", &key(number), &key(number + 1), "0"]));
        }
        wait_for_blocked(&mut client, waiters.len());
        client.cmd(&format!("LPUSH {} job", key(0)));
        assert_eq!(client.cmd(&format!("LPOP {}", key(waiters.len()))), bulk("job"));
        waiters.iter_mut().for_each(|it| assert_eq!(it.reply(), bulk("job")));
        drop(waiters);
        wait_for("the waiters to leave", || info(&mut client, "connected_clients") == 1);
    }
    assert!(info(&mut client, "moved_connections") > 0);
}

/// A move would have to wait for the earlier reply, which the client takes as the start of its wait.
#[test]
fn waiter_behind_a_reply_stays() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    for key in node.key_per_shard().iter().flat_map(|it| [it; 4]) {
        let mut waiter = node.connect();
        waiter.send_raw(format!("PING\r\nBLPOP {key} 0\r\n").as_bytes());
        wait_for_blocked(&mut client, 1);
        client.cmd(&format!("LPUSH {key} job"));
        wait_for_blocked(&mut client, 0);
    }
    assert_eq!(info(&mut client, "moved_connections"), 0);
}

#[test]
#[ignore = "slow"]
fn connection_with_core_state_stays() {
    let node = Node::on_two_cores();
    for setup in ["WATCH w", "CLIENT TRACKING ON", "SUBSCRIBE channel", "PUBLISH other m", "PING"] {
        let (mut client, mut other) = (node.connect(), node.connect());
        client.cmd("HELLO 3");
        client.cmd(setup);
        if setup == "PING" {
            let id: u64 = integer(&client.cmd("CLIENT ID"));
            other.cmd_ok(&format!("CLIENT TRACKING ON REDIRECT {id}"));
        }
        node.key_per_shard().iter().for_each(|key| increment(&mut client, key));
        assert_eq!(info(&mut other, "moved_connections"), 0, "{setup}");
    }
}

#[test]
#[ignore = "slow"]
fn moving_client_is_listed_exactly_once() {
    let node = Node::on_two_cores();
    let (mut client, mut observer, keys) = (node.connect(), node.connect(), node.key_per_shard());
    client.cmd_ok("CLIENT SETNAME mover");
    std::thread::scope(|scope| {
        let mover =
            scope.spawn(|| keys.iter().cycle().take(40).for_each(|it| increment(&mut client, it)));
        while !mover.is_finished() {
            assert_eq!(text(&observer.cmd("CLIENT LIST")).matches("name=mover").count(), 1);
            observer.cmd("PING");
        }
    });
}

/// The new core stops reading while the connection is blocked, so `input_limit` is never reached.
#[test]
#[ignore = "slow"]
fn long_pipeline_keeps_backpressure_across_moves() {
    let node = Node::start_with(SHAPES[1], &[("input_limit", "4MiB")]);
    let (mut client, keys) = (node.connect(), node.key_per_shard());
    let (mut send, value) = (client.sender(), "v".repeat(400));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            keys.iter().for_each(|key| send(&encode(&["SET", key, &value]).repeat(40_000)));
        });
        (0..80_000).for_each(|_| assert_eq!(client.reply_bytes(), b"+OK\r\n"));
    });
}
