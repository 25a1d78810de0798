//! The keyspace event `expired`: without faults, each subscriber receives each expiry once.

use std::time::Duration;

use gridkv_cluster::wire::VERSION_EXPIRIES;
use gridkv_tests::client::{Client, integer};
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::stall::{Pace, retry_on_stall};
use gridkv_tests::wait_for;

const KEY_COUNT: usize = 40;

fn start(count: usize, spec: Spec) -> Cluster {
    Cluster::start_ready(count, &spec.with("--keyspace-events Ex"))
}

fn subscribe(mut client: Client) -> Client {
    client.cmd("PSUBSCRIBE __keyevent@*__:expired");
    client
}

fn keys(prefix: &str) -> Vec<String> {
    (0..KEY_COUNT).map(|number| format!("{prefix}{number:02}")).collect()
}

fn set_expiring(client: &mut Client, keys: &[String]) {
    client.pipeline(keys.iter().map(|key| format!("SET {key} v PX 1000")));
}

/// Checks that each subscriber's next events are for these keys. A repeated event takes the place of
/// another one, here or in the next call.
fn assert_events(subscribers: &mut [Client], expected: &[String]) {
    let mut expected = expected.to_vec();
    expected.sort_unstable();
    for subscriber in subscribers {
        let next_key = |_| {
            subscriber.reply_text().rsplit(' ').next().expect("an event names its key").to_owned()
        };
        let mut received: Vec<_> = (0..expected.len()).map(next_key).collect();
        received.sort_unstable();
        assert_eq!(received, expected);
    }
}

/// Lets further keys expire, and checks that no event of an earlier one precedes theirs.
fn assert_no_other_events(client: &mut Client, subscribers: &mut [Client]) {
    let last = keys("last");
    set_expiring(client, &last);
    assert_events(subscribers, &last);
}

#[test]
#[ignore = "slow"]
fn expiries_reach_members_without_a_replica() {
    let mut cluster = start(5, Spec::memory().with("--cores 1"));
    let mut subscribers: Vec<_> = cluster.connect_all().into_iter().map(subscribe).collect();
    let mut client = cluster.members[0].connect();
    let (sharded, numbered) = (keys("sharded"), keys("numbered"));
    set_expiring(&mut client, &sharded);
    client.cmd_ok("SELECT 1");
    set_expiring(&mut client, &numbered);
    assert_events(&mut subscribers, &[sharded, numbered].concat());
    client.cmd_ok("SELECT 0");
    assert_no_other_events(&mut client, &mut subscribers);
}

/// Uses keys as soon as they have expired, which is before the replicas collect them.
fn check_reuse(spec: Spec) {
    let mut cluster = start(3, spec);
    let mut subscribers: Vec<_> = cluster.connect_all().into_iter().map(subscribe).collect();
    let mut client = cluster.members[0].connect_at("all");
    let requests = ["SET # new", "INCR #", "GRIDKV WITH linearizable GET #", "GET #", "DEL #"];
    for database in [0, 1] {
        client.cmd_ok(&format!("SELECT {database}"));
        let keys = keys(&format!("db{database}:"));
        set_expiring(&mut client, &keys);
        // These keys are replaced before they expire.
        client.pipeline(["SET kept v EX 600", "SET kept w", "DEL kept"].map(str::to_owned));
        for (key, request) in keys.iter().zip(requests.iter().cycle()) {
            wait_for("the expiry", || integer::<i64>(&client.call(&["PTTL", key])) == -2);
            client.cmd(&request.replace('#', key));
        }
        assert_events(&mut subscribers, &keys);
    }
    assert_no_other_events(&mut client, &mut subscribers);
}

#[test]
#[ignore = "slow"]
fn reused_keys_expire_once_in_memory() {
    check_reuse(Spec::memory());
}

#[test]
#[ignore = "slow"]
fn reused_keys_expire_once_in_files() {
    check_reuse(Spec::file());
}

#[test]
#[ignore = "slow"]
fn reused_keys_expire_once_in_lsm() {
    check_reuse(Spec::lsm());
}

/// Each replica then reports to its own member.
#[test]
#[ignore = "slow"]
fn reused_keys_expire_once_before_the_upgrade() {
    check_reuse(Spec::memory().with(&format!("--protocol {}", VERSION_EXPIRIES - 1)));
}

/// The full member is the first replica of a third of the keys, and never gets their values.
#[test]
#[ignore = "slow"]
fn full_member_loses_no_events_of_the_others() {
    let mut cluster = Cluster::new(3, &Spec::memory().with("--cores 1 --keyspace-events Ex"));
    cluster.members[2].set("--max-memory", "1");
    cluster.start_all();
    cluster.wait_until_ready();
    let mut subscribers: Vec<_> = cluster.connect_all().into_iter().map(subscribe).collect();
    for (member, prefix) in ["first", "second"].into_iter().enumerate() {
        set_expiring(&mut cluster.members[member].connect(), &keys(prefix));
        assert_events(&mut subscribers, &keys(prefix));
    }
}

#[test]
#[ignore = "slow"]
fn next_replica_reports_while_first_is_down() {
    let mut cluster = start(4, Spec::file().with("--cores 1"));
    let mut subscribers = [subscribe(cluster.members[0].connect())];
    let mut client = cluster.members[0].connect();
    let (before, during) = (keys("before"), keys("during"));
    set_expiring(&mut client, &before);
    assert_events(&mut subscribers, &before);
    cluster.kill_and_detect(&[2]);
    set_expiring(&mut client, &during);
    assert_events(&mut subscribers, &during);
    // The member recovers expired values, and must not report them again.
    cluster.start_all();
    cluster.wait_until_ready();
    assert_no_other_events(&mut client, &mut subscribers);
}

/// The writer reports the expiries of its values, but is too full to store their renewals.
#[test]
#[ignore = "slow"]
fn outdated_replica_reports_no_renewed_key() {
    retry_on_stall(|| {
        let mut cluster = start(3, Spec::memory().with("--cores 1"));
        let mut subscribers: Vec<_> = cluster.connect_all().into_iter().map(subscribe).collect();
        let mut writer = cluster.members[0].connect_at("all");
        let mut other = cluster.members[1].connect();
        let (renewed, expired, value) = (keys("renewed"), keys("expired"), "v".repeat(1_000));
        let mut pace = Pace::new(Duration::from_millis(990));
        set_expiring(&mut writer, &[&renewed[..], &expired].concat());
        writer.cmd_ok("CONFIG SET maxmemory 1");
        other.pipeline(renewed.iter().map(|key| format!("SET {key} {value} EX 600")));
        pace.check()?;
        assert_events(&mut subscribers, &expired);
        assert_no_other_events(&mut other, &mut subscribers);
        Ok(())
    });
}

/// The writer is frozen while the other members renew some of its keys, and delete others.
#[test]
#[ignore = "slow"]
fn returning_replica_invents_no_expiry() {
    retry_on_stall(|| {
        let mut cluster = start(3, Spec::memory().with("--cores 1"));
        let mut subscribers = [subscribe(cluster.members[1].connect())];
        let mut writer = cluster.members[0].connect_at("all");
        let mut other = cluster.members[1].connect();
        let [renewed, deleted, expired] = ["renewed", "deleted", "expired"].map(keys);
        let mut pace = Pace::new(Duration::from_millis(2_990));
        let all = [&renewed, &deleted, &expired].into_iter().flatten();
        writer.pipeline(all.map(|key| format!("SET {key} v PX 3000")));
        cluster.members[0].pause();
        // It receives these first, and the later writes only after it has collected the values.
        other.pipeline((0..2_000).map(|key| format!("SET {key} {}", "v".repeat(2_000))));
        let renew = |other: &mut Client| {
            other.pipeline(renewed.iter().map(|key| format!("SET {key} v EX 600")));
        };
        renew(&mut other);
        other.pipeline(deleted.iter().map(|key| format!("DEL {key}")));
        pace.check()?;
        assert_events(&mut subscribers, &expired);
        renew(&mut other);
        cluster.members[0].resume();
        assert_no_other_events(&mut writer, &mut subscribers);
        Ok(())
    });
}
