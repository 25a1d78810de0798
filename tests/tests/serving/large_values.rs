//! Tests of values that are received into their final memory and sent by reference.

use gridkv_tests::client::{ReadEnd, bulk, encode, ok};
use gridkv_tests::node::Node;

fn random_value(rng: &mut fastrand::Rng) -> Vec<u8> {
    let mut value = vec![0; [10, 32_760, 65_530, 700_000][rng.usize(..4)] + rng.usize(..16)];
    rng.fill(&mut value);
    value
}

/// The client reads nothing until it has sent everything, so replies refer to overwritten values.
#[test]
#[ignore = "slow"]
fn pipelined_values_arrive_as_they_were_read() {
    for node in Node::of_each_shape() {
        let (mut client, mut rng, keys) =
            (node.connect(), fastrand::Rng::with_seed(1), node.key_per_shard());
        let (mut requests, mut expected) = (Vec::new(), Vec::new());
        for _ in 0..60 {
            let (key, value) = (keys[rng.usize(..keys.len())].as_bytes(), random_value(&mut rng));
            let other = random_value(&mut rng);
            requests.extend(match rng.u8(..4) {
                0 => encode(&[b"SET", key, &value, b"EX", b"1000"]),
                1 => encode(&[b"MSET", key, &value, b"other", &other]),
                _ => encode(&[b"SET", key, &value]),
            });
            requests.extend(encode(&[b"GET", key]));
            requests.extend(encode(&[b"GETSET", key, &vec![0; value.len()]]));
            expected.extend([ok(), bulk(&value), bulk(&value)]);
        }
        requests.chunks(50_001).for_each(|chunk| client.send_raw(chunk));
        client.shutdown_write();
        for (index, expected) in expected.iter().enumerate() {
            assert!(client.reply() == *expected, "reply {index}");
        }
        assert!(client.read_to_end().0.is_empty());
    }
}

#[test]
fn muted_client_receives_no_value() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    for key in node.key_per_shard() {
        client.call_ok(&["SET", &key, &"v".repeat(100_000)]);
        client.send(&["CLIENT", "REPLY", "SKIP"]);
        client.send(&["GET", &key]);
        assert!(client.cmd("ECHO next") == bulk("next"));
    }
}

#[test]
fn disconnect_within_a_value_closes_the_connection() {
    let node = Node::on_one_core();
    let (mut client, value) = (node.connect(), "v".repeat(100_000));
    // The first value makes the server read the connection directly.
    client.call_ok(&["SET", "k", &value]);
    client.send_raw(&encode(&["SET", "k", &value])[..20_000]);
    client.shutdown_write();
    assert_ne!(client.read_to_end().1, ReadEnd::TimedOut);
}
