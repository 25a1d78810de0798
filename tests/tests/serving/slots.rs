//! Tests of `CLUSTER KEYSLOT`, `COUNTKEYSINSLOT` and `GETKEYSINSLOT`, on a single node and in a
//! cluster.

use std::collections::{BTreeMap, BTreeSet};

use gridkv_cluster::ClientSlot;
use gridkv_core::resp::Value;
use gridkv_tests::client::{Client, integer, items, text};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::data::on_disk;
use gridkv_tests::node::{Node, SHAPES};
use gridkv_tests::wait_for;

/// Keys grouped by slot.
type Slots = BTreeMap<u16, BTreeSet<String>>;

fn slot_of(key: &str) -> u16 {
    ClientSlot::for_key(key.as_bytes()).number()
}

fn key_slot(client: &mut Client, key: &str) -> Value {
    client.call(&["CLUSTER", "KEYSLOT", key])
}

fn count_keys(client: &mut Client, slot: u16) -> u64 {
    integer(&client.cmd(&format!("CLUSTER COUNTKEYSINSLOT {slot}")))
}

fn get_keys(client: &mut Client, slot: u16, count_max: u64) -> Vec<String> {
    let reply = client.cmd(&format!("CLUSTER GETKEYSINSLOT {slot} {count_max}"));
    items(&reply).iter().map(text).collect()
}

/// Returns all slots that have keys, their neighbours, and the first and last slot.
fn slots_to_check(slots: &Slots) -> BTreeSet<u16> {
    let neighbours = |slot: &u16| [slot.saturating_sub(1), *slot, (*slot + 1).min(16_383)];
    slots.keys().flat_map(neighbours).chain([0, 16_383]).collect()
}

/// Checks that the node's replies about each slot match `slots`.
fn assert_slots(client: &mut Client, slots: &Slots) {
    for slot in slots_to_check(slots) {
        let empty = BTreeSet::new();
        let expected = slots.get(&slot).unwrap_or(&empty);
        assert_eq!(count_keys(client, slot), expected.len() as u64, "slot {slot}");
        let found = get_keys(client, slot, 1_000_000);
        assert_eq!(found.len(), expected.len(), "a key is shown once");
        assert_eq!(found.into_iter().collect::<BTreeSet<_>>(), *expected, "slot {slot}");
    }
}

#[test]
fn key_slots_match_redis_cluster() {
    let node = Node::on_one_core();
    let mut client = node.connect();
    for (key, slot) in [("foo", 12_182), ("somekey", 11_058), ("foo{hash_tag}", 2_515), ("", 0)] {
        assert_eq!(key_slot(&mut client, key), Value::Integer(slot), "{key}");
    }
    for (key, same) in [
        ("{user1000}.following", "user1000"),
        ("{user1000}.followers", "user1000"),
        ("foo{bar}{zap}", "bar"),
        ("foo{{bar}}zap", "{bar"),
    ] {
        assert_eq!(key_slot(&mut client, key), key_slot(&mut client, same), "{key}");
    }
    // The first pair of braces is empty, so the whole key is hashed.
    assert_ne!(key_slot(&mut client, "foo{}{bar}"), key_slot(&mut client, "bar"));
}

/// A slot lists exactly its live keys, for any number of cores and shards.
#[test]
#[ignore = "slow"]
fn slots_list_live_keys_in_any_layout() {
    for shape in SHAPES {
        let temp_dir = tempfile::tempdir().unwrap();
        let in_memory = Node::start(shape);
        let stored = Node::open(on_disk(shape, &temp_dir.path().join("data")));
        for node in [in_memory, stored] {
            let mut client = node.connect();
            let mut slots = Slots::new();
            let (tagged, plain) = (0..40, 0..40);
            let names = tagged.map(|number| format!("{{user1000}}.{number}"));
            for key in names.chain(plain.map(|number| format!("key:{number}"))) {
                client.call_ok(&["SET", &key, "value"]);
                slots.entry(slot_of(&key)).or_default().insert(key);
            }
            assert_slots(&mut client, &slots);
            let tag = slot_of("user1000");
            assert_eq!(count_keys(&mut client, tag), 40);

            // Delete ten of the tagged keys, and let five more expire.
            for number in 0..15 {
                let key = format!("{{user1000}}.{number}");
                let line =
                    if number < 10 { format!("DEL {key}") } else { format!("PEXPIRE {key} 1") };
                assert_eq!(client.cmd(&line), Value::Integer(1));
                slots.entry(tag).or_default().remove(&key);
            }
            wait_for("five keys have expired", || count_keys(&mut client, tag) == 25);
            assert_slots(&mut client, &slots);

            client.cmd_ok("FLUSHALL");
            let empty: Slots = slots.keys().map(|slot| (*slot, BTreeSet::new())).collect();
            assert_slots(&mut client, &empty);
        }
    }
}

/// A slot with many keys is counted incrementally, and its listing honours the requested count.
#[test]
#[ignore = "slow"]
fn large_slot_is_counted_in_steps() {
    for node in Node::of_each_shape() {
        let store = node.blocking();
        let key_count = 20_000;
        for number in 0..key_count {
            store.set(format!("{{tag}}{number}"), "v").unwrap();
        }
        let mut client = node.connect();
        let slot = slot_of("tag");
        assert_eq!(count_keys(&mut client, slot), key_count);
        let all = get_keys(&mut client, slot, u64::from(u32::MAX));
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len() as u64, key_count);
        assert_eq!(all.len() as u64, key_count);
        for limit in [0, 1, 7, 1_000, key_count - 1, key_count] {
            assert_eq!(get_keys(&mut client, slot, limit).len() as u64, limit);
        }
    }
}

/// An invalid slot or count is rejected with the same error message as in Redis.
#[test]
fn invalid_slot_gets_the_error_of_redis() {
    let node = Node::on_two_cores();
    let mut client = node.connect();
    let not_an_integer = "ERR value is not an integer or out of range";
    for (line, error) in [
        ("CLUSTER COUNTKEYSINSLOT 16384", "ERR Invalid slot"),
        ("CLUSTER COUNTKEYSINSLOT -1", "ERR Invalid slot"),
        ("CLUSTER COUNTKEYSINSLOT 65536", "ERR Invalid slot"),
        ("CLUSTER COUNTKEYSINSLOT x", not_an_integer),
        ("CLUSTER GETKEYSINSLOT 16384 1", "ERR Invalid slot or number of keys"),
        ("CLUSTER GETKEYSINSLOT 0 -1", "ERR Invalid slot or number of keys"),
        ("CLUSTER GETKEYSINSLOT 0 x", not_an_integer),
        ("CLUSTER GETKEYSINSLOT x 1", not_an_integer),
    ] {
        assert_eq!(client.cmd_error(line), error, "{line}");
    }
    for name in ["keyslot", "countkeysinslot", "getkeysinslot"] {
        let error = client.cmd_error(&format!("CLUSTER {name}"));
        let expected = format!("ERR wrong number of arguments for 'cluster|{name}' command");
        assert_eq!(error, expected);
    }
}

#[test]
#[ignore = "slow"]
fn cluster_node_counts_only_local_keys() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--replicas 2 --request-timeout 15s"));
    let mut writer = cluster.members[0].connect_at("all");
    for number in 0..50 {
        writer.cmd_ok(&format!("SET {{tag}}{number} value"));
    }
    let slot = slot_of("tag");
    let mut counts = Vec::new();
    for member in &mut cluster.members {
        let mut client = member.connect();
        let counted = count_keys(&mut client, slot);
        assert_eq!(get_keys(&mut client, slot, 1_000).len() as u64, counted);
        counts.push(counted);
    }
    counts.sort_unstable();
    assert_eq!(counts, [0, 50, 50], "each key has two replicas");
}
