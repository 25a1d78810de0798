//! Tests of slow readers, non-readers, idle clients and excess clients. Their cost is bounded, and
//! they delay no other client.

use std::time::{Duration, Instant};

use gridkv_tests::client::{
    Client, ReadEnd, bulk, encode, items, numbered_keys, ok, simple, variadic,
};
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::server::ServerProcess;
use gridkv_tests::stall::{Pace, retry_on_stall};
use gridkv_tests::{DEADLINE, wait_for};

use crate::info;

#[test]
#[ignore = "slow"]
fn unread_gigabytes_cost_little_memory() {
    // Beyond `waiting_limit`, a client that reads nothing for two seconds would be disconnected.
    let program = ServerProcess::start(&["--output-limit", "64MiB", "--waiting-limit", "4GiB"]);
    let mut other = program.connect();
    let value = "v".repeat(4 << 20);
    let keys = numbered_keys(8);
    other.set_each(&keys, &value);
    let before = program.resident_bytes();
    let mut non_readers: Vec<Client> = Vec::new();
    for number in 0..6 {
        let mut client = program.connect();
        assert_eq!(client.cmd("PING"), simple("PONG"), "the client is registered");
        // Half of the clients request replies of 32 MB, which are merged, and the others of 4 MB.
        let requests = if number % 2 == 0 {
            encode(&variadic("MGET", &keys)).repeat(125)
        } else {
            keys.iter().flat_map(|key| encode(&["GET", key])).collect::<Vec<_>>().repeat(125)
        };
        client.send_raw(&requests);
        non_readers.push(client);
    }
    let mut peak = 0;
    for number in 0..300 {
        other.call_ok(&["SET", "other", &number.to_string()]);
        peak = peak.max(program.resident_bytes().saturating_sub(before));
    }
    // Each client may hold the output limit, plus the copies of one reply in transit between the cores.
    assert!(peak < 6 * 3 * (64 << 20), "{} MiB more", peak >> 20);
    // The clients stay connected, so one that starts reading later still gets its replies.
    assert_eq!(info(&mut other, "connected_clients"), 7);
    let mut late = non_readers.swap_remove(0);
    let header = late.receive();
    assert!(header.is_ok(), "it is still served");
    drop((late, non_readers));
    wait_for("all are removed", || info(&mut other, "connected_clients") == 1);
}

#[test]
#[ignore = "slow"]
fn single_reply_beyond_output_limit_ends_connection() {
    let node = Node::start_with(SHAPES[1], &[("output_limit", "1MiB")]);
    let mut other = node.connect();
    for number in 0..3_000 {
        let key = format!("{number}:{}", "k".repeat(1_000));
        other.call_ok(&["SET", &key, ""]);
    }
    let error = "ERR more keys than output_limit allows: use SCAN";
    assert_eq!(other.cmd_error("KEYS *"), error);
    assert_eq!(items(&other.cmd("MGET a b c")).len(), 3);
    node.stop();
}

#[test]
fn slow_reader_eventually_receives_all_replies() {
    retry_on_stall(|| {
        let node = Node::start_with(SHAPES[1], &[("output_timeout", "1s")]);
        let mut client = node.connect();
        let value = "v".repeat(8 << 20);
        client.set_each(&node.key_per_shard(), &value);
        let keys = node.key_per_shard();
        let requests: Vec<u8> =
            (0..8).flat_map(|it| encode(&["GET", &keys[it % keys.len()]])).collect();
        // The node sees progress only after several reads.
        let mut pace = Pace::new(Duration::from_millis(150));
        client.send_raw(&requests);
        // Read a little at a time for longer than the timeout. The client is slow, but makes
        // progress.
        let mut remaining = 8 * (value.len() + "$8388608\r\n\r\n".len());
        let started_at = Instant::now();
        while started_at.elapsed() < Duration::from_millis(2_500) {
            remaining -= pace.step(client.discard_input())?;
            std::thread::sleep(Duration::from_millis(25));
        }
        while remaining > 0 {
            remaining -= pace.step(client.discard_input())?;
        }
        client.shutdown_write();
        assert_eq!(client.read_to_end(), (Vec::new(), ReadEnd::Closed));
        node.stop();
        Ok(())
    });
}

#[test]
fn output_timeout_disconnects_a_stalled_client() {
    let node = Node::start_with(SHAPES[1], &[("output_timeout", "300ms")]);
    let mut client = node.connect();
    let value = "v".repeat(16 << 20);
    client.call_ok(&["SET", "key", &value]);
    let mut stalled = node.connect();
    assert_eq!(stalled.cmd("PING"), simple("PONG"), "the client is registered");
    stalled.send(&["GET", "key"]);
    let mut observer = node.connect();
    wait_for("it is disconnected", || info(&mut observer, "connected_clients") == 2);
    assert_eq!(client.cmd("PING"), simple("PONG"));
    let (received, _) = stalled.read_to_end();
    assert!(received.len() < value.len());
    node.stop();
}

#[test]
fn client_timeout_disconnects_only_idle_clients() {
    retry_on_stall(|| {
        let node = Node::start_with(SHAPES[1], &[("client_timeout", "1s")]);
        let mut idle: Vec<Client> = (0..4).map(|_| node.connect()).collect();
        let mut partial = node.connect();
        partial.send_raw(b"*2\r\n$3\r\nGET\r\n");
        // The node's idle time can span two steps.
        let mut pace = Pace::new(Duration::from_millis(500));
        let mut busy = node.connect();
        let deadline = Instant::now() + DEADLINE;
        idle.push(partial);
        let mut is_done = false;
        while !is_done {
            assert!(Instant::now() < deadline, "idle clients are disconnected");
            is_done = !idle.iter_mut().any(Client::has_no_input);
            busy.send(&["PING"]);
            assert_eq!(pace.step(busy.try_reply_bytes())?, b"+PONG\r\n");
        }
        for client in &mut idle {
            assert_eq!(client.read_to_end(), (Vec::new(), ReadEnd::Closed));
        }
        node.stop();
        Ok(())
    });
}

#[test]
fn client_beyond_max_clients_gets_an_error() {
    let node = Node::start_with(SHAPES[1], &[("max_clients", "5")]);
    let mut clients: Vec<Client> = (0..5).map(|_| node.connect()).collect();
    clients.iter_mut().for_each(|client| assert_eq!(client.cmd("PING"), simple("PONG")));
    for _ in 0..3 {
        let (reply, _) = node.connect().read_to_end();
        assert_eq!(reply, b"-ERR max number of clients reached\r\n");
    }
    assert_eq!(info(&mut clients[0], "rejected_connections"), 3);
    drop(clients.pop());
    wait_for("a connection can be accepted again", || {
        let mut client = node.connect();
        client.send_raw(b"PING\r\n");
        client.try_reply_bytes().is_ok_and(|reply| reply == b"+PONG\r\n")
    });
    // CONFIG SET reaches all cores.
    clients[0].cmd_ok("CONFIG SET maxclients 50");
    let more: Vec<Client> = (0..40).map(|_| node.connect()).collect();
    for mut client in more {
        assert_eq!(client.cmd("PING"), simple("PONG"));
    }
    node.stop();
}

#[test]
#[ignore = "slow"]
fn blocked_client_delays_no_other() {
    let node = Node::start_with(SHAPES[0], &[("debug_commands", "true")]);
    let sleepers = |seconds: &str| -> Vec<Client> {
        let sleeper = |_| {
            let mut client = node.connect();
            client.send(&["DEBUG", "SLEEP", seconds]);
            client.send(&["GET", "key"]);
            client
        };
        (0..20).map(sleeper).collect()
    };
    // These clients sleep for longer than the test runs, so a client blocked behind them would
    // never get a reply.
    let _waiting = sleepers("3600");
    let mut client = node.connect();
    for number in 0..100 {
        client.call_ok(&["SET", "key", &number.to_string()]);
    }
    for mut client in sleepers("0.01") {
        assert_eq!(client.reply(), ok());
        assert_eq!(client.reply(), bulk("99"));
    }
    node.stop();
}

#[test]
#[ignore = "slow"]
fn idle_clients_cost_almost_nothing() {
    let program = ServerProcess::start(&[]);
    let mut first = program.connect();
    assert_eq!(first.cmd("PING"), simple("PONG"));
    let before = program.resident_bytes();
    let mut idle: Vec<Client> = (0..1_000).map(|_| program.connect()).collect();
    idle.iter_mut().for_each(|client| assert_eq!(client.cmd("PING"), simple("PONG")));
    let growth = program.resident_bytes().saturating_sub(before);
    assert!(growth < 1_000 * (8 << 10), "{growth} bytes for 1000 idle clients");
    // In half a second without requests, the node uses less than a quarter of a second of CPU time.
    let ticks = gridkv_tests::process::cpu_ticks(program.id());
    std::thread::sleep(Duration::from_millis(500));
    let used = gridkv_tests::process::cpu_ticks(program.id()) - ticks;
    assert!(used < 25, "{used} hundredths of a second in half a second of nothing to do");
}
