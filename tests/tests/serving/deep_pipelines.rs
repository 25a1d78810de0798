//! Tests of clients that send all their requests before reading any reply, as most libraries do
//! with pipelines. The node buffers their replies, and clients that never read delay no other
//! client.

use std::io::Write as _;
use std::time::{Duration, Instant};

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, bulk, encode, numbered_keys, ok, simple};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::data::temp_path;
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::stall::{Pace, retry_on_stall};
use gridkv_tests::wait_for;

use crate::info;

const VALUE_BYTES: usize = 20_000;

/// Sends many requests with long replies, and only then reads. More data is in flight than the
/// socket buffers hold.
fn send_all_then_read(client: &mut Client, keys: &[String]) {
    let value = "v".repeat(VALUE_BYTES);
    let set = |key: &String| encode(&["SET", key, &value]);
    client.send_raw(&keys.iter().flat_map(set).collect::<Vec<u8>>());
    keys.iter().for_each(|_| assert_eq!(client.reply(), ok()));
    let (mut requests, mut expected) = (Vec::new(), Vec::new());
    for round in 0..300 {
        let key = &keys[round % keys.len()];
        requests.extend(encode(&["GET", key]));
        requests.extend(encode(&["ECHO", &value]));
        requests.extend(encode(&["MGET", key, &keys[0], "none"]));
        let found = || bulk(&value);
        expected.extend([found(), found(), Value::Array(vec![found(), found(), Value::Null])]);
        if round % 50 == 0 {
            requests
                .extend([encode(&["MULTI"]), encode(&["GET", key]), encode(&["EXEC"])].concat());
            let queued = simple("QUEUED");
            expected.extend([ok(), queued, Value::Array(vec![found()])]);
        }
    }
    client.send_raw(&requests);
    for (index, expected) in expected.iter().enumerate() {
        assert!(client.reply() == *expected, "reply {index}");
    }
}

#[test]
#[ignore = "slow"]
fn pipeline_may_be_written_before_reading() {
    for shape in SHAPES {
        let (_root, socket) = temp_path("socket");
        let listen = format!("127.0.0.1:0,unix:{}", socket.display());
        let node = Node::start_with(shape, &[("listen", &listen)]);
        send_all_then_read(&mut node.connect(), &node.key_per_shard());
        send_all_then_read(&mut Client::connect_unix(&socket), &node.key_per_shard());
        node.stop();
    }
}

#[test]
#[ignore = "slow"]
fn whole_pipeline_may_be_written_first_in_cluster() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--request-timeout 15s"));
    let keys = numbered_keys(8);
    send_all_then_read(&mut cluster.members[1].connect(), &keys);
}

/// Clients that never read use up the limit for unread replies. Another client still gets all
/// replies to its pipeline, after some of those clients have been disconnected.
#[test]
#[ignore = "slow"]
fn non_reading_clients_delay_no_other() {
    let node = Node::start_with(SHAPES[1], &[("waiting_limit", "8MiB")]);
    let mut other = node.connect();
    let value = "v".repeat(1 << 20);
    let keys = node.key_per_shard();
    other.set_each(&keys, &value);
    let requests: Vec<u8> =
        (0..64).flat_map(|at| encode(&["GET", &keys[at % keys.len()]])).collect();
    let mut non_readers = [(); 8].map(|()| node.connect());
    non_readers.iter_mut().for_each(|client| client.send_raw(&requests));
    let unread = |client: &mut Client| info(client, "gridkv_unread_bytes");
    wait_for("the replies have filled the buffer", || unread(&mut other) > 12 << 20);
    send_all_then_read(&mut node.connect(), &keys);
    // Allow twice the limit on each core, plus the minimum that is sent to each client.
    let unread_bytes = unread(&mut other);
    assert!(unread_bytes < (2 * (2 * 8 + 8)) << 20, "{unread_bytes} bytes are unread");
    drop(non_readers);
    node.stop();
}

/// The output timeout does not disconnect a client that is still sending.
#[test]
fn long_sending_client_is_not_cut_off() {
    retry_on_stall(|| {
        let node = Node::start_with(SHAPES[1], &[("output_timeout", "400ms")]);
        let mut client = node.connect();
        let echo = encode(&["ECHO", &"v".repeat(100_000)]);
        let mut pace = Pace::new(Duration::from_millis(200));
        let (started_at, mut count) = (Instant::now(), 0);
        while started_at.elapsed() < Duration::from_millis(1_200) || count < 100 {
            pace.step(client.stream().write_all(&echo))?;
            count += 1;
            std::thread::sleep(Duration::from_millis(10));
        }
        for _ in 0..count {
            assert!(pace.step(client.try_reply_bytes())?.starts_with(b"$100000\r\n"));
        }
        node.stop();
        Ok(())
    });
}
