//! Clusters with `--database-0 single`.

use gridkv_tests::checks::{check_databases, check_replies};
use gridkv_tests::cluster::{Cluster, Spec, topology_len};
use gridkv_tests::pages::{assert_members, fill};

use crate::backup::{snapshot, snapshot_paths};
use crate::restores::{new_members, plan, restore};

const SINGLE: &str = "--database-0 single";

#[test]
#[ignore = "slow"]
fn untagged_keys_can_be_used_together() {
    let mut cluster =
        Cluster::start_ready(3, &Spec::file().with(SINGLE).with("--multi strict --shards 2"));
    let [mut client, mut other] = [1, 0].map(|node| cluster.members[node].connect());
    fill(&mut client, "ZADD paged", 0..600, 50);
    check_replies(
        &mut client,
        "RENAME paged {tag}moved; MSETNX a 1 b 2 => 1; WATCH a b; MULTI;
         INCR a => QUEUED; RPUSH c x => QUEUED; EXEC => 2 1; BLMOVE c d LEFT LEFT 0 => x;
         EVAL return(redis.call('INCRBY','b',1+#KEYS)) 0 => 3; GRIDKV ONCE id RENAME b e",
    );
    cluster.kill_and_detect(&[1]);
    assert_members(&mut other, "ZRANGE {tag}moved 0 -1", 0..600, 50);
    check_replies(
        &mut other,
        "GRIDKV ONCE id RENAME b e; MGET a e => 2 3; KEYS d* => d; DBSIZE => 4; FLUSHDB; DBSIZE => 0",
    );
}

#[test]
#[ignore = "slow"]
fn single_database_is_separate_from_the_others() {
    let mut cluster = Cluster::start_ready(1, &Spec::memory().with(SINGLE).with("--replicas 1"));
    let [mut client, mut other] = [(); 2].map(|()| cluster.members[0].connect());
    check_databases(&mut client, &mut other);
}

#[test]
#[ignore = "slow"]
fn node_with_another_placement_cannot_join() {
    for (ours, theirs) in [("single", "sharded"), ("sharded", "single")] {
        let mut cluster = Cluster::start_ready(
            1,
            &Spec::memory().with(&format!("--replicas 1 --database-0 {ours}")),
        );
        let joiner = cluster.add_joiner();
        cluster.members[joiner].set("--database-0", theirs);
        cluster.members[joiner].start();
        cluster.members[joiner].wait_for_log(&["not admitted", "--database-0"]);
        assert_eq!(topology_len(&cluster.members[0].status()), 1);
    }
}

#[test]
#[ignore = "slow"]
fn planned_restore_keeps_the_placement() {
    let mut old =
        Cluster::start_ready(2, &Spec::file().with(SINGLE).with("--replicas 1 --shards 3"));
    let keys = ["a", "b", "c", "d"];
    let mut client = old.members[0].connect();
    keys.iter().for_each(|key| fill(&mut client, &format!("ZADD {key}"), 0..300, 50));
    let paths = snapshot_paths(&snapshot(&mut old, "all"));
    let from = ["--from", &paths[0], "--from", &paths[1]];
    let (mut new, members) = new_members(2);
    let planned = plan(&members, "plan", &[&from[..], &["--replicas", "1"]].concat());
    new.members.iter().for_each(|it| _ = restore(it, &planned, &from).assert_success());
    new.set_all("--database-0", "single");
    new.set_all("--request-timeout", "15s");
    new.start_all();
    new.wait_until_ready();
    let mut client = new.members[0].connect();
    keys.iter()
        .for_each(|key| assert_members(&mut client, &format!("ZRANGE {key} 0 -1"), 0..300, 50));
}
