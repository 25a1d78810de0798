//! Core ports in a cluster: clients reach the owning core, and follow restarts, joins and upgrades.

use gridkv_tests::client::{Client, bulk, error_text, numbered_keys};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::slot_map::{SlotMap, assert_each_once, forwarded_count};
use gridkv_tests::wait_for;

const KEY_COUNT: usize = 200;

/// Starts nodes with two, two and one cores, whose shard boundaries differ.
fn start(spec: &Spec) -> Cluster {
    let mut cluster = Cluster::new(3, spec);
    cluster.members[2].set("--cores", "1");
    cluster.members[1].set("--shards", "3");
    cluster.start_all();
    cluster.members[0].connect_at("all").fill(KEY_COUNT);
    cluster
}

/// Checks that a client with the map `old` is sent to the masters of `new`.
fn assert_redirected(old: &SlotMap, new: &SlotMap) {
    let mut keys = numbered_keys(KEY_COUNT);
    keys.retain(|key| old.addresses_of(key)[0] != new.addresses_of(key)[0]);
    assert!(!keys.is_empty());
    for key in keys {
        let mut client = Client::connect(old.addresses_of(&key)[0]);
        wait_for("a redirect", || client.call(&["GET", &key]) != bulk("value"));
        assert_eq!(error_text(&client.call(&["GET", &key])), new.moved(&key));
        assert_eq!(Client::connect(new.addresses_of(&key)[0]).call(&["GET", &key]), bulk("value"));
    }
}

#[test]
#[ignore = "slow"]
fn masters_and_replicas_are_the_owning_cores() {
    let mut cluster = start(&Spec::memory());
    let map = cluster.wait_for_masters(5);
    assert_eq!(map.replicas().len(), 5);
    assert!(map.masters().is_disjoint(&map.replicas()));
    let mut mains = cluster.connect_all();
    mains.iter_mut().for_each(|client| client.cmd_ok("CONFIG RESETSTAT"));
    for key in numbered_keys(KEY_COUNT) {
        for address in map.addresses_of(&key) {
            assert_eq!(Client::connect(*address).call(&["GET", &key]), bulk("value"));
        }
    }
    assert_eq!(mains.iter_mut().map(forwarded_count).sum::<u64>(), 0);
    assert_each_once(&mut map.connect_masters(), KEY_COUNT);
    // Main ports and replica ports never redirect.
    mains.extend(map.replicas().into_iter().map(Client::connect));
    mains.iter_mut().for_each(|client| client.fill(20));
}

#[test]
#[ignore = "slow"]
fn clients_follow_restart_with_fewer_cores() {
    let mut cluster = start(&Spec::file());
    cluster.kill_and_detect(&[1]);
    let degraded = cluster.wait_for_masters(3);
    assert_each_once(&mut degraded.connect_masters(), KEY_COUNT);
    cluster.members[1].set("--cores", "1");
    cluster.start_all();
    assert_redirected(&degraded, &cluster.wait_for_masters(4));
}

#[test]
#[ignore = "slow"]
fn clients_follow_a_join() {
    let mut cluster = start(&Spec::memory());
    let before = cluster.wait_for_masters(5);
    let joiner = cluster.add_joiner();
    cluster.members[joiner].set("--core-ports", "off");
    cluster.start_all();
    let after = cluster.wait_for_masters(6);
    assert_redirected(&before, &after);
    let main = cluster.members[joiner].program().address;
    assert!(after.masters().contains(&main) && !after.replicas().contains(&main));
}
