//! A node at its memory limit, and one that was emptied.

use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, ok};
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::program::Program;
use gridkv_tests::until;

fn fill(client: &mut Client, thousands: usize, value: &str) {
    for thousand in 0..thousands {
        let pairs = (0..1_000).flat_map(|it| [format!("{thousand}:{it}"), value.to_owned()]);
        let words: Vec<String> = ["MSET".to_owned()].into_iter().chain(pairs).collect();
        assert_eq!(client.call(&words), ok());
    }
}

#[test]
fn full_cache_takes_large_values_and_blocks() {
    for shape in SHAPES {
        let bounded = with(with(builder(shape), "storage", "memory"), "max_memory", "4MiB");
        let node = Node::open(with(bounded, "eviction", "allkeys-lru"));
        let (mut client, large) = (node.connect(), "v".repeat(150_000));
        fill(&mut client, 80, "thirty-two bytes are this value.");
        assert_eq!(client.call(&["SET", "a", &large]), ok());
        assert_eq!(client.call(&["APPEND", "a", &large]), Value::Integer(300_000));
        let replies = client.exec(&[&["SET", "b", &large], &["INCR", "n"], &["SET", "c", &large]]);
        assert_eq!(replies, Some(vec![ok(), Value::Integer(1), ok()]));
        let count = client.ask("DBSIZE");
        assert!(client.ask_error("SETRANGE d 5000000 v").starts_with("OOM "));
        assert_eq!(client.ask("DBSIZE"), count);
        node.stop();
    }
}

#[test]
fn idle_node_gives_flushed_memory_back() {
    let program = Program::start(&["--storage", "memory"]);
    let mut client = program.connect();
    fill(&mut client, 150, &"v".repeat(1_000));
    let full = program.resident_bytes();
    assert_eq!(client.ask("FLUSHALL"), ok());
    until("the memory is given back", || program.resident_bytes() + (100 << 20) < full);
}

#[test]
fn cache_still_evicts_after_a_reload() {
    let mut program = Program::start(&["--storage", "cache", "--max-memory", "1MiB"]);
    program.signal(rustix::process::Signal::HUP);
    program.wait_for_line("the configuration was read again");
    fill(&mut program.connect(), 3, &"v".repeat(1_000));
}

/// The value takes more than half of the store.
#[test]
fn block_evicts_none_of_its_keys() {
    let program = Program::start(&["--cores", "1", "--max-memory", "2MiB", "--eviction", "lru"]);
    let mut client = program.connect();
    fill(&mut client, 14, &"v".repeat(150));
    assert_eq!(client.ask("SETRANGE a 1149999 v"), Value::Integer(1_150_000));
    assert_eq!(client.ask("RENAME a b"), ok());
    let count = client.ask("DBSIZE");
    let refused = client.try_exec(&[&["SETRANGE", "b", "2200000", "v"]]);
    assert!(matches!(refused, Value::Error(_)), "{refused:?}");
    assert_eq!((client.ask("STRLEN b"), client.ask("DBSIZE")), (Value::Integer(1_150_000), count));
}

/// Only the expiry of the key itself makes it a candidate, not that of its fields.
#[test]
fn volatile_eviction_spares_hashes_without_a_ttl() {
    for policy in ["volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl"] {
        let bounded = with(with(builder(SHAPES[0]), "storage", "memory"), "max_memory", "1MiB");
        let node = Node::open(with(bounded, "eviction", policy));
        let (mut client, value) = (node.connect(), "v".repeat(4_000));
        for number in 0..20 {
            client.ask(&format!("HSETEX keep{number} EX 500 FIELDS 1 f {value}"));
        }
        client.ask(&format!("GRIDKV ONCE id HSETEX keep20 EX 500 FIELDS 1 f {value}"));
        client.ask(&format!("HSETEX volatile EX 500 FIELDS 1 f {value}"));
        client.ask("EXPIRE volatile 600");
        for number in 0..500 {
            assert_eq!(client.ask(&format!("SET s{number} {value} EX 1000")), ok());
        }
        // Once no candidate is left, a write is refused. It must not wait for one.
        let refused = (0..500).map(|it| client.say(&format!("SET p{it} {value}"))).last();
        assert!(refused.is_some_and(|it| it.starts_with("OOM ")), "{policy}");
        assert!((0..=20).all(|it| client.say(&format!("TTL keep{it}")) == "-1"), "{policy}");
        assert_eq!(client.say("EXISTS volatile"), "0", "{policy}");
        node.stop();
    }
}
