//! Returning members fetch the writes that they missed, even if no other node remembers which ones
//! those are, and lead their slots again.

use std::collections::BTreeSet;

use gridkv_tests::client::{bulk, integer, numbered_keys};
use gridkv_tests::cluster::{Cluster, Member, Spec};
use gridkv_tests::wait_for;

/// The coordinator loses its record of lagging peers when its process dies.
#[test]
#[ignore = "slow"]
fn missed_writes_are_fetched_after_coordinator_restart() {
    const KEY_COUNT: usize = 300;
    let mut cluster = Cluster::start(3, &Spec::file());
    cluster.members[0].connect_at("all").set_each(&numbered_keys(KEY_COUNT), "old");
    cluster.kill_and_detect(&[2]);
    cluster.members[0].connect().set_each(&numbered_keys(KEY_COUNT), "new");
    // After these restarts, no node remembers which writes were missed.
    for member in [0, 1] {
        cluster.members[member].kill_and_restart();
    }
    cluster.members[2].start();
    cluster.wait_until_healthy();
    wait_for("anti-entropy has completed", || {
        let status = cluster.members[2].status();
        let compared = status["anti_entropy"].as_array().expect("a list");
        compared.len() == 2 && compared.iter().all(|it| it["compared"] == it["ranges"])
    });
    assert_eq!(cluster.members[2].metric("gridkv_cluster_anti_entropy_pending_members"), 0);
    let mut client = cluster.members[2].connect_at("one");
    for number in 0..KEY_COUNT {
        assert_eq!(client.cmd(&format!("GET key:{number}")), bulk("new"), "its own copy");
    }
}

/// No request is sent while the leaders change, and the slots of plain writes stay without one.
#[test]
#[ignore = "slow"]
fn leadership_follows_a_failure_and_a_return() {
    const KEY_COUNT: usize = 300;
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    let mut client = cluster.members[0].connect();
    let for_counters = |command| (0..KEY_COUNT).map(move |it| format!("{command} counter:{it}"));
    client.pipeline(for_counters("INCR"));
    client.set_each(&numbered_keys(KEY_COUNT), "plain");
    let slots = client.pipeline(for_counters("CLUSTER KEYSLOT"));
    let slot_count = slots.iter().map(integer::<u16>).collect::<BTreeSet<_>>().len() as u64;
    let led_count = |member: &mut Member| member.metric("gridkv_cluster_led_slots");

    cluster.kill_and_detect(&[2]);
    wait_for("the others lead all slots", || {
        assert!(
            cluster.members[..2].iter_mut().all(Member::is_ready),
            "a failover affects readiness"
        );
        cluster.members[..2].iter_mut().map(led_count).sum::<u64>() == slot_count
    });
    cluster.members[2].start();
    wait_for("the member leads its share again", || {
        let counts: Vec<_> = cluster.members.iter_mut().map(led_count).collect();
        counts.iter().sum::<u64>() == slot_count && counts[2] > slot_count / 6
    });
    for member in &mut cluster.members {
        wait_for("the member is idle", || member.metric("gridkv_cluster_pending_takeovers") == 0);
    }
    let counts = cluster.members[1].connect().pipeline(for_counters("INCR"));
    assert!(counts.iter().all(|it| integer::<u64>(it) == 2), "{counts:?}");
}
