//! Pub/sub and client-side caching in a cluster.

use gridkv_tests::checks::check_events;
use gridkv_tests::checks::{check_order_of_subscriptions, check_queued_subscriptions};
use gridkv_tests::checks::{monitor_of, monitored_until};
use gridkv_tests::client::Client;
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::wait_for;

const BYTES_IN: &str = "gridkv_cluster_link_bytes_in_total";

#[test]
fn messages_travel_only_to_nodes_with_subscribers() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let mut publisher = cluster.members[0].connect();
    let mut subscriber = cluster.members[1].connect();
    // A confirmed subscription misses no messages.
    for number in 0..30 {
        subscriber.cmd(&format!("SUBSCRIBE c{number}"));
        assert_eq!(publisher.cmd_text(&format!("PUBLISH c{number} m")), "1");
        assert_eq!(subscriber.reply_text(), format!("message c{number} m"));
    }
    let before = cluster.members[2].metric(BYTES_IN);
    let payload = "m".repeat(100_000);
    (0..50).for_each(|number| publisher.send(&["PUBLISH", "c0", &format!("{number}{payload}")]));
    for number in 0..50 {
        assert!(subscriber.reply_text() == format!("message c0 {number}{payload}"));
        assert_eq!(publisher.reply_text(), "1");
    }
    assert!(cluster.members[2].metric(BYTES_IN) - before < 1_000_000);
    // Publish from a single-key transaction, which may execute on any node, and from a
    // multi-key transaction.
    for key in ["a", "b", "c", "d"] {
        publisher.exec(&[&["INCR", key], &["PUBLISH", "c1", key]]).unwrap();
        let script = "redis.call('PUBLISH', 'c1', redis.call('INCR', KEYS[1]))";
        publisher.call(&["EVAL", script, "1", key]);
        publisher.exec(&[&["GET", key], &["GET", "other"], &["PUBLISH", "c1", "steps"]]).unwrap();
        for expected in [key, "2", "steps"] {
            assert_eq!(subscriber.reply_text(), format!("message c1 {expected}"));
        }
    }
}

#[test]
#[ignore = "slow"]
fn restarted_node_learns_of_subscriptions() {
    let mut cluster = Cluster::start(3, &Spec::file());
    let mut subscriber = cluster.members[1].connect();
    subscriber.cmd("PSUBSCRIBE c*");
    cluster.members[2].kill();
    // A dead node does not delay a subscription.
    assert_eq!(subscriber.cmd_text("SSUBSCRIBE s"), "ssubscribe s 1");
    cluster.members[2].start();
    let mut publisher = cluster.members[2].connect();
    wait_for("a message arrives", || {
        publisher.cmd_text("PUBLISH c1 m") == "1" && !subscriber.has_no_input()
    });
}

#[test]
#[ignore = "slow"]
fn messages_right_after_a_restart_arrive() {
    let mut cluster = Cluster::start_ready(3, &Spec::file());
    // The last messages of a round may still be in flight, so each round has its own channel.
    for channel in ["a", "b", "c"] {
        let mut subscriber = cluster.members[1].connect();
        subscriber.call(&["SUBSCRIBE", channel]);
        cluster.members[2].kill_and_restart();
        let mut publisher = cluster.members[2].connect();
        publisher.call(&["PUBLISH", channel, "plain"]);
        publisher.call(&["EVAL", "redis.call('PUBLISH', ARGV[1], 'script')", "0", channel]);
        publisher.exec(&[&["PUBLISH", channel, "transaction"]]);
        // If the first messages were lost, this one arrives in their place.
        wait_for("a message arrives", || {
            publisher.cmd_text(&format!("PUBLISH {channel} last")) == "1"
                && !subscriber.has_no_input()
        });
        for expected in ["plain", "script", "transaction"] {
            assert_eq!(subscriber.reply_text(), format!("message {channel} {expected}"));
        }
    }
}

/// Reads a key and returns its value, skipping any invalidations that arrive first.
fn read_tracked(cache: &mut Client, key: &str) -> String {
    cache.send(&["GET", key]);
    std::iter::repeat_with(|| cache.reply_text())
        .find(|it| !it.starts_with("invalidate"))
        .expect("the iterator is infinite")
}

#[test]
#[ignore = "slow"]
fn tracking_invalidates_on_remote_writes_and_failures() {
    let mut cluster = Cluster::start(3, &Spec::memory().with("--replicas 1"));
    let (mut cache, mut writer) = (cluster.members[0].connect(), cluster.members[1].connect());
    cache.cmd("HELLO 3");
    cache.cmd_ok("CLIENT TRACKING ON");
    // Most of these keys have no replica on the caching client's node.
    let mut named_count = 0;
    for key in (0..40).map(|number| format!("k{number}")) {
        assert_eq!(read_tracked(&mut cache, &key), "-");
        writer.call_ok(&["SET", &key, "v"]);
        let push = cache.reply_text();
        assert!(push == format!("invalidate {key}") || push == "invalidate -", "{push}");
        named_count += usize::from(push.ends_with(&key));
    }
    assert!(named_count > 20, "too many full invalidations");
    read_tracked(&mut cache, "k0");
    cluster.members[2].pause();
    assert_eq!(cache.reply_text(), "invalidate -", "what a silent node has changed is unknown");
    cluster.members[2].resume();
}

/// The client cannot tell whether the first invalidation is for a write before its read, or after it.
#[test]
fn redirected_keys_stay_tracked() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let [mut cache, mut target, mut writer] = [0, 0, 1].map(|node| cluster.members[node].connect());
    let id = target.cmd_text("CLIENT ID");
    target.cmd("SUBSCRIBE __redis__:invalidate");
    cache.cmd_ok(&format!("CLIENT TRACKING ON REDIRECT {id}"));
    // All keys are invalidated until the other members know of the tracking.
    wait_for("an invalidation names the key", || {
        cache.cmd("GET key");
        writer.cmd_ok("SET key first");
        target.reply_text().ends_with("key")
    });
    writer.cmd_ok("SET key second");
    assert!(target.reply_text().starts_with("message __redis__:invalidate"));
}

#[test]
#[ignore = "slow"]
fn keyspace_events_reach_another_node_once() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let [mut client, mut subscriber] = [0, 1].map(|node| cluster.members[node].connect());
    check_events(&mut client, &mut subscriber);
}

#[test]
fn queued_unsubscribe_reaches_other_nodes() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let [mut subscriber, mut publisher] = [0, 1].map(|node| cluster.members[node].connect());
    check_queued_subscriptions(&mut subscriber, &mut publisher);
    let [mut client, mut bystander] = [2, 2].map(|node| cluster.members[node].connect());
    check_order_of_subscriptions(&mut client, &mut bystander);
}

/// The keys have different leaders. A monitor sees the clients of its own node.
#[test]
#[ignore = "slow"]
fn monitor_sees_scripts_at_other_leaders() {
    let mut cluster = Cluster::start_ready(3, &Spec::memory());
    let mut clients = cluster.connect_all();
    let mut monitor = monitor_of(cluster.members[0].connect());
    let mut expected = Vec::new();
    for (number, ending) in (0..12).zip(["", " error()"].repeat(6)) {
        let (key, script) = (format!("k{number}"), format!("redis.call('INCR',KEYS[1]){ending}"));
        for client in clients.iter_mut().rev() {
            client.call(&["EVAL", &script, "1", &key]);
        }
        expected.push(format!(r#"0 client "EVAL" "{script}" "1" "{key}""#));
        expected.push(format!(r#"0 lua "INCR" "{key}""#));
    }
    clients[0].cmd("ECHO end");
    assert_eq!(monitored_until(&mut monitor, "end"), expected);
}
