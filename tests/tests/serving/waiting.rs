//! Tests that requests waiting for the disk and replies that clients do not read are bounded in
//! bytes, and that work in progress is completed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use gridkv_core::resp::Value;
use gridkv_tests::checks::check_replies;
use gridkv_tests::client::{Client, bulk, encode, numbered_keys, ok, scan_with, simple, variadic};
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::stall::{Pace, retry_on_stall};
use gridkv_tests::stores::slow::Control;
use gridkv_tests::wait_for;

use crate::info;

const MIB: u64 = 1 << 20;

/// Polls `INFO` until the maximum of each field has stopped growing, and returns the maxima.
fn stable_peaks(client: &mut Client, names: [&str; 2]) -> [u64; 2] {
    let (mut peak, mut stable_count) = ([0; 2], 0);
    while stable_count < 200 {
        let now = names.map(|name| info(client, name));
        let higher = [peak[0].max(now[0]), peak[1].max(now[1])];
        stable_count = if higher == peak { stable_count + 1 } else { 0 };
        peak = higher;
    }
    peak
}

/// Writes that wait for the disk stay within their limit, and all of them get a reply.
#[test]
#[ignore = "slow"]
fn writes_waiting_for_disk_stay_bounded() {
    for shape in SHAPES {
        let control = Control::default();
        let options = with(builder(shape), "waiting_limit", "16MiB");
        let node = Node::open(control.install(options));
        let cores = node.engine().core_count() as u64;
        let mut observer = node.connect();
        let before = info(&mut observer, "used_memory");
        control.fill_log();
        let value = "v".repeat(1 << 20);
        let writers: Vec<_> = (0..200)
            .map(|number| {
                let (mut client, value) = (node.connect(), value.clone());
                std::thread::spawn(move || {
                    let key = format!("key:{number}");
                    client.call_ok(&["SET", &key, &value]);
                    assert_eq!(client.call(&["STRLEN", &key]), Value::Integer(1 << 20));
                })
            })
            .collect();
        wait_for("the limit is reached", || {
            info(&mut observer, "gridkv_waiting_bytes") >= 16 * MIB
        });
        let [waiting, used] = stable_peaks(&mut observer, ["gridkv_waiting_bytes", "used_memory"]);
        // A core stops admitting work once it has exceeded its limit, which it does by at most one
        // value. Forwarded requests are counted on both cores.
        let bound = cores * cores * (17 * MIB + 64 * 1_024);
        assert!(waiting <= bound, "{waiting} bytes wait");
        // Requests that were received but not started are bounded by `input_limit`. Their buffers
        // grow by doubling.
        assert!(used - before < bound + 2 * 210 * MIB, "{used} after {before}");
        control.free_capacity();
        writers.into_iter().for_each(|writer| writer.join().unwrap());
        // A core may reply directly, before the core of the connection has released the request.
        wait_for("no request waits", || info(&mut observer, "gridkv_waiting_bytes") == 0);
        node.stop();
    }
}

#[test]
#[ignore = "slow"]
fn large_request_waits_in_pieces() {
    for shape in SHAPES {
        let control = Control::default();
        // An `MSET` runs key by key only if it is too large for a cache.
        let cache = with(with(builder(shape), "max_memory", "100MiB"), "eviction", "lru");
        let node = Node::open(control.install(with(cache, "waiting_limit", "4MiB")));
        let cores = node.engine().core_count() as u64;
        let (mut client, mut observer) = (node.connect(), node.connect());
        let value = "v".repeat(1 << 20);
        let keys = numbered_keys(64);
        let args = variadic("MSET", keys.iter().flat_map(|key| [key, &value]));
        control.fill_log();
        let mut send = client.sender();
        let bytes = [encode(&args), encode(&["GET", "key:63"])].concat();
        let sending = std::thread::spawn(move || send(&bytes));
        wait_for("the request waits", || info(&mut observer, "gridkv_waiting_bytes") >= 4 * MIB);
        let [waiting, _] = stable_peaks(&mut observer, ["gridkv_waiting_bytes", "used_memory"]);
        assert!(waiting <= cores * 8 * MIB, "{waiting} bytes wait");
        control.free_capacity();
        assert_eq!(client.reply(), ok());
        assert_eq!(client.reply(), bulk(&value));
        sending.join().unwrap();
        node.stop();
    }
}

/// Unread replies stay within their limit and delay no other client.
#[test]
#[ignore = "slow"]
fn unread_replies_are_bounded_and_delay_nobody() {
    let node = Node::start_with(SHAPES[1], &[("waiting_limit", "16MiB")]);
    let cores = node.engine().core_count() as u64;
    let mut client = node.connect();
    let value = "v".repeat(8 << 20);
    client.call_ok(&["SET", "key", &value]);
    // Unlike `GET`, this copies the value.
    let requests = encode(&["GETRANGE", "key", "1", "-1"]).repeat(10);
    // Clients that read their replies stay connected while others are disconnected.
    let is_done = Arc::new(AtomicBool::new(false));
    let readers = [(); 4].map(|()| {
        let (mut reader, is_done) = (node.connect(), Arc::clone(&is_done));
        std::thread::spawn(move || {
            while !is_done.load(Ordering::Relaxed) {
                assert_eq!(reader.call(&["PING"]), simple("PONG"));
            }
        })
    });
    let (mut non_readers, mut peak) = (Vec::new(), 0);
    for number in 0..32 {
        let mut non_reader = node.connect();
        non_reader.send_raw(&requests);
        non_readers.push(non_reader);
        wait_for("the client is served", || {
            info(&mut client, "total_commands_processed") > 2 * number
        });
        peak = info(&mut client, "gridkv_unread_bytes").max(peak);
    }
    is_done.store(true, Ordering::Relaxed);
    readers.into_iter().for_each(|reader| reader.join().unwrap());
    // Allow twice the limit, plus the bytes that are added before the next check.
    assert!(peak < cores * (2 * 16 + 3 * 8) * MIB, "{peak} bytes are unread");
    assert_eq!(client.call(&["GET", "key"]), bulk(&value));
    assert!(info(&mut client, "client_output_buffer_limit_disconnections") > 0);
    drop(non_readers);
    wait_for("all are removed", || info(&mut client, "connected_clients") == 1);
    assert!(info(&mut client, "gridkv_unread_bytes") < MIB);
    node.stop();
}

/// Replies by reference exceed twice the limit with one request per client. Copied replies would
/// exceed it if each client took a full share or a full window.
#[test]
#[ignore = "slow"]
fn prompt_readers_are_paused_but_stay_connected() {
    let value = "v".repeat(4 << 20);
    let cases = [("4MiB", "GET", ""), ("64MiB", "GETRANGE", " 0 -1")];
    for (shape, (limit, name, range)) in
        SHAPES[..2].iter().flat_map(|it| cases.map(|case| (*it, case)))
    {
        retry_on_stall(|| {
            let node = Node::start_with(shape, &[("waiting_limit", limit)]);
            let (mut observer, keys) = (node.connect(), node.key_per_shard());
            observer.set_each(&keys, &value);
            let mut readers = [(); 8].map(|()| node.connect());
            let expected = format!("${}\r\n{value}\r\n", value.len()).into_bytes();
            let read = |reader: &mut Client, key: &String| {
                let mut pace = Pace::new(Duration::from_secs(2));
                reader.send_raw(format!("{name} {key}{range}\r\n").repeat(16).as_bytes());
                (0..16).try_for_each(|_| {
                    pace.step(reader.try_reply_bytes()).map(|it| assert!(it == expected))
                })
            };
            std::thread::scope(|scope| {
                let mut keys = keys.iter().flat_map(|it| [it, it]).cycle();
                let threads = readers.each_mut().map(|reader| {
                    let key = keys.next().unwrap();
                    scope.spawn(move || read(reader, key))
                });
                threads.into_iter().try_for_each(|it| it.join().unwrap())
            })?;
            assert_eq!(info(&mut observer, "client_output_buffer_limit_disconnections"), 0);
            Ok(())
        });
    }
}

/// All requests start before the first has a reply, and their replies take eight times the limit.
#[test]
#[ignore = "slow"]
fn concurrent_large_replies_wait_for_their_readers() {
    let (keys, value) = (numbered_keys(1_000), "v".repeat(10_000));
    let expected = encode(&vec![&value; keys.len()]);
    for shape in &SHAPES[..2] {
        retry_on_stall(|| {
            let limits = [("waiting_limit", "64MiB"), ("request_memory", "64MiB")];
            let node = Node::start_with(*shape, &limits);
            node.connect().set_each(&keys, &value);
            let mut readers = [(); 50].map(|()| node.connect());
            readers.iter_mut().for_each(|reader| reader.send(&variadic("MGET", &keys)));
            let read = |reader: &mut Client| {
                let mut pace = Pace::new(Duration::from_millis(500));
                pace.step(reader.try_reply_bytes()).map(|reply| assert!(reply == expected))
            };
            std::thread::scope(|scope| {
                let threads = readers.each_mut().map(|reader| scope.spawn(|| read(reader)));
                threads.into_iter().try_for_each(|it| it.join().unwrap())
            })
        });
    }
}

/// No client is paused here, but unread replies must not keep old values in memory indefinitely.
#[test]
fn unread_references_are_released_after_a_timeout() {
    let node = Node::start_with(SHAPES[0], &[("waiting_limit", "4MiB"), ("output_timeout", "1h")]);
    let (mut observer, mut non_reader) = (node.connect(), node.connect());
    observer.call_ok(&["SET", "key", &"v".repeat(16 << 20)]);
    non_reader.send(&["GET", "key"]);
    wait_for("the client is disconnected", || {
        info(&mut observer, "client_output_buffer_limit_disconnections") == 1
    });
}

/// Another core must not answer the client directly while an earlier reply is outstanding.
#[test]
fn direct_reply_waits_for_an_earlier_read() {
    let control = Control::default();
    let node = Node::open(control.install(builder(SHAPES[1])));
    let (mut client, mut observer, keys) = (node.connect(), node.connect(), node.key_per_shard());
    for (slow, fast) in [(&keys[0], &keys[1]), (&keys[1], &keys[0])] {
        observer.set_each(&keys, "old");
        control.put_on_disk(slow);
        client.send(&["GET", slow]);
        wait_for("the read starts", || control.reads().contains(slow));
        client.send(&["SET", fast, "new"]);
        wait_for("the write is applied", || observer.call(&["GET", fast]) == bulk("new"));
        control.complete_read(slow);
        assert_eq!((client.reply(), client.reply()), (bulk("old"), ok()));
    }
}

/// A `SCAN` with a huge `COUNT` returns all keys in replies of bounded size.
#[test]
#[ignore = "slow"]
fn scan_replies_are_bounded_in_size() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    let key = |number: usize| format!("{number}:{}", "k".repeat(1_000));
    for number in 0..5_000 {
        client.send(&["SET", &key(number), ""]);
    }
    (0..5_000).for_each(|_| assert_eq!(client.reply(), ok()));
    let keys = scan_with(|cursor| {
        client.send(&["SCAN", cursor, "COUNT", "1000000000"]);
        let reply = client.reply_bytes();
        // Allow the size limit, plus the keys that one step of the scan finds.
        assert!(reply.len() < 4 << 20, "{} bytes", reply.len());
        gridkv_tests::client::value(&reply)
    });
    assert_eq!(keys.len(), 5_000);
    assert_eq!(std::collections::BTreeSet::from_iter(keys).len(), 5_000, "no key twice");
    node.stop();
}

#[test]
fn table_of_lcs_counts_against_the_budget() {
    let node = Node::start_with(SHAPES[1], &[("request_memory", "32MiB")]);
    let mut client = node.connect();
    client.call_ok(&["MSET", "a", &"a".repeat(5_000), "b", &"b".repeat(5_000)]);
    client.assert_error("LCS a b", "OOM the request needs more than");
    client.call_ok(&["SET", "b", &"a".repeat(1_000)]);
    assert_eq!(client.cmd("LCS a b LEN"), Value::Integer(1_000));
    node.stop();
}

#[test]
fn pause_drops_the_requests_of_clients_that_left() {
    let node = Node::on_two_cores();
    let (mut operator, mut worker) = (node.connect(), node.connect());
    check_replies(&mut operator, "RPUSH q job => 1; CLIENT PAUSE 600000 WRITE => OK");
    let listing = format!("CLIENT LIST ID {} NOT-NAME other", worker.cmd_text("CLIENT ID"));
    // The reply shows that the server has read the second request too.
    worker.send_raw(b"PING\r\nBLPOP q 0\r\n");
    assert_eq!(worker.reply_text(), "PONG");
    assert!(operator.cmd_text(&listing).contains("cmd=ping"));
    drop(worker);
    operator.cmd_ok("CLIENT UNPAUSE");
    wait_for("the connection is closed", || operator.cmd_text(&listing).is_empty());
    check_replies(&mut operator, "LLEN q => 1");
}

/// Clients wait during `CLIENT PAUSE` and are served when it ends.
#[test]
fn paused_clients_are_served_afterwards() {
    for node in Node::of_each_shape() {
        let [mut operator, mut reader, mut writer, mut publisher] =
            [(); 4].map(|()| node.connect());
        operator.cmd_ok("SET k v");
        operator.cmd_ok("CLIENT PAUSE 600000 WRITE");
        publisher.send(&["PUBLISH", "channel", "message"]);
        writer.send_raw(b"SET k w\r\nGET k\r\n");
        // Clients that only read are served, and see none of the waiting writes.
        assert_eq!(reader.cmd("GET k"), bulk("v"));
        check_replies(&mut reader, "MULTI => OK; GET k => QUEUED; EXEC => v");
        operator.cmd_ok("CLIENT PAUSE 0 ALL");
        reader.send(&["GET", "k"]);
        assert_eq!(operator.cmd("CLIENT ID"), operator.cmd("CLIENT ID"), "CLIENT is not paused");
        assert!(writer.has_no_input() && reader.has_no_input() && publisher.has_no_input());
        operator.cmd_ok("CLIENT UNPAUSE");
        assert_eq!(publisher.reply_text(), "0");
        assert_eq!((writer.reply(), writer.reply()), (ok(), bulk("w")));
        assert!([bulk("v"), bulk("w")].contains(&reader.reply()), "either may be first");
        // A pause also ends when its timeout expires.
        operator.cmd_ok("CLIENT PAUSE 1");
        writer.cmd_ok("SET k x");
        assert!(operator.cmd_error("CLIENT PAUSE -1").contains("out of range"));
        node.stop();
    }
}
