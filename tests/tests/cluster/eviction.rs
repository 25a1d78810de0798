//! A cluster as a cache.

use gridkv_tests::client::{Client, flatten, ok};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::pages::{assert_members, fill};
use gridkv_tests::wait_for;

const LIMIT: u64 = 1 << 20;
/// About twice as many values as fit.
const KEY_COUNT: usize = 240;

fn start(options: &str) -> Cluster {
    Cluster::start_ready(3, &Spec::default().with(&format!("--max-memory {LIMIT} {options}")))
}

fn write(client: &mut Client, keys: std::ops::Range<usize>, letter: &str, options: &str) {
    let replies =
        client.pipeline(keys.map(|key| format!("SET k{key} {}{options}", letter.repeat(8_000))));
    replies.iter().for_each(|reply| assert_eq!(*reply, ok()));
}

fn wait_for_limit(cluster: &mut Cluster) {
    for member in cluster.members.iter_mut().filter(|it| it.is_running()) {
        wait_for("eviction", || member.metric("gridkv_payload_bytes") <= LIMIT);
    }
}

/// Checks that all members have the same keys, with values of the letter `b`.
fn assert_no_old_values(cluster: &mut Cluster) {
    let read = |mut client: Client| -> String {
        let values = client.pipeline((0..KEY_COUNT).map(|key| format!("GET k{key}")));
        values.iter().filter_map(|it| flatten(it).pop()).collect()
    };
    let found: Vec<_> = cluster.connect_all_at("one").into_iter().map(read).collect();
    assert!(found.iter().all(|it| *it == found[0] && !it.contains('a')), "{found:?}");
    assert!(found[0].matches('b').count() > 50, "{found:?}");
}

#[test]
#[ignore = "slow"]
fn outdated_replica_restores_no_evicted_key() {
    let mut cluster = start("--storage cache --sync-log 64KiB");
    write(&mut cluster.members[0].connect_at("all"), 0..100, "a", "");
    cluster.members[2].pause();
    cluster.wait_for_state(0, 2, "dead");
    write(&mut cluster.members[0].connect(), 0..KEY_COUNT, "b", "");
    cluster.members[0].wait_for_metric("gridkv_tombstones", 50);
    cluster.members[2].resume();
    cluster.wait_until_healthy();
    wait_for_limit(&mut cluster);
    for member in &mut cluster.members {
        wait_for("garbage collection", || member.metric("gridkv_tombstones") == 0);
    }
    assert_no_old_values(&mut cluster);
}

#[test]
#[ignore = "slow"]
fn tombstones_are_collected_after_killed_member_returns() {
    let mut cluster = start("--storage cache");
    write(&mut cluster.members[0].connect_at("all"), 0..100, "a", "");
    cluster.kill_and_detect(&[2]);
    write(&mut cluster.members[0].connect(), 0..KEY_COUNT, "b", "");
    cluster.members[..2].iter_mut().for_each(|it| it.wait_for_metric("gridkv_tombstones", 50));
    cluster.start_all();
    cluster.wait_until_ready();
    wait_for("garbage collection", || {
        cluster.members.iter_mut().all(|it| it.metric("gridkv_tombstones") == 0)
    });
    assert_no_old_values(&mut cluster);
}

#[test]
#[ignore = "slow"]
fn reads_on_one_replica_count_on_all() {
    let mut cluster = start("--storage cache");
    let mut client = cluster.members[0].connect_at("one");
    // Only the last member evicts, and it serves no reads.
    cluster.connect_all()[..2].iter_mut().for_each(|it| it.cmd_ok("CONFIG SET maxmemory 100mb"));
    let mut writer = cluster.members[0].connect_at("all");
    for first in (0..2 * KEY_COUNT).step_by(10) {
        write(&mut writer, first..first + 10, "a", "");
        let popular = client.pipeline((0..50).map(|key| format!("STRLEN k{}", key % 5)));
        assert!(popular.iter().all(|it| flatten(it) == "8000"), "after {first} keys");
    }
    wait_for_limit(&mut cluster);
}

#[test]
#[ignore = "slow"]
fn every_policy_evicts_only_eligible_keys() {
    let mut cluster = start("--storage memory --replicas 2 --keyspace-events Ee");
    let (mut client, mut subscriber) = (cluster.members[0].connect(), cluster.members[1].connect());
    subscriber.cmd("SUBSCRIBE __keyevent@0__:evicted");
    write(&mut client, 1_000..1_020, "a", "");
    client.cmd_ok("SET gridkv:keyspaces 0 EX 900");
    for (policy, _) in gridkv::config::Eviction::NAMED[1..].iter().rev() {
        for mut admin in cluster.connect_all() {
            admin.cmd_ok(&format!("CONFIG SET maxmemory-policy {policy}"));
        }
        write(&mut client, 0..KEY_COUNT, "b", " EX 1000");
        wait_for_limit(&mut cluster);
        let kept = client.pipeline((1_000..1_020).map(|key| format!("EXISTS k{key}")));
        assert!(policy.starts_with("allkeys") || kept.iter().all(|it| flatten(it) == "1"));
    }
    assert_eq!(client.cmd_text("GET gridkv:keyspaces"), "0");
    assert!(flatten(&subscriber.reply()).contains("evicted k"));
    client.assert_error(&format!("SETRANGE large {LIMIT} x"), "OOM");
}

#[test]
#[ignore = "slow"]
fn collections_are_evicted_whole() {
    let mut cluster = start("--storage cache");
    let mut client = cluster.members[0].connect();
    for key in 0..40 {
        fill(&mut client, &format!("RPUSH k{key}"), 0..50, 1_000);
    }
    wait_for_limit(&mut cluster);
    cluster.connect_all().iter_mut().for_each(|it| it.cmd_ok("CONFIG SET maxmemory 0"));
    let keys = client.scan("COUNT 1000");
    assert!((10..22).contains(&keys.len()), "{keys:?}");
    for key in keys {
        assert_members(&mut client, &format!("LRANGE {key} 0 -1"), 0..50, 1_000);
    }
}

/// The members exceed their limits only with the last writes, and evict after they have replied.
#[test]
#[ignore = "slow"]
fn import_counts_the_last_evictions() {
    let mut cluster = start("--storage cache --cores 1");
    let (_root, file) = gridkv_tests::data::temp_path("log.aof");
    let value = "v".repeat(8_000);
    let set = |key: usize| gridkv_tests::client::encode(&["SET", &key.to_string(), &value]);
    std::fs::write(&file, (0..140).map(set).collect::<Vec<_>>().concat()).unwrap();
    let address = cluster.members[0].connect().stream().peer_addr().unwrap().to_string();
    let file = gridkv_tests::data::utf8(&file);
    let output = gridkv_tests::server::run_cli(&["import", file, "--node", &address]);
    output.assert_code(1);
    assert!(output.stdout.contains("evicted by the node"), "{output:?}");
}

/// The tool is connected to a member that evicts nothing itself.
#[test]
#[ignore = "slow"]
fn import_notices_the_evictions_of_other_members() {
    let mut cluster = start("--eviction lru");
    cluster.members[0].connect().cmd_ok("CONFIG SET maxmemory 0");
    let (_root, file) = gridkv_tests::data::temp_path("log.aof");
    let value = "v".repeat(8_000);
    let set = |key: usize| gridkv_tests::client::encode(&["SET", &key.to_string(), &value]);
    std::fs::write(&file, (0..4 * KEY_COUNT).map(set).collect::<Vec<_>>().concat()).unwrap();
    let address = cluster.members[0].connect().stream().peer_addr().unwrap().to_string();
    let file = gridkv_tests::data::utf8(&file);
    let output = gridkv_tests::server::run_cli(&["import", file, "--node", &address]);
    output.assert_code(1);
    assert!(output.stdout.contains("evicted by the node"), "{output:?}");

    // A member that is down may have evicted keys before it failed.
    cluster.kill_and_detect(&[2]);
    std::fs::write(file, set(0)).unwrap();
    cluster.members[1].connect().cmd_ok("CONFIG SET maxmemory 0");
    let import = || gridkv_tests::server::run_cli(&["import", file, "--node", &address]);
    import().assert_failure("cannot be sure that no key was evicted");
    cluster.members[0].connect().cmd_ok("CONFIG SET maxmemory-policy noeviction");
    import().assert_success();
}
