//! Tests that a key never expires early, and is not returned once it has expired.

use std::time::Duration;

use super::kit::Cluster;
use super::*;
use crate::model::Version;
use crate::model::mutation::{self, Mutation};

/// Returns the key's record on each node: its version and whether it has a value.
fn replica_versions(cluster: &Cluster, key: &[u8]) -> Vec<Option<(Version, bool)>> {
    let summarize = |node: &kit::Node| {
        let bytes = node.store.records.get(key)?;
        let record = mutation::access(bytes).unwrap();
        Some((record.version, record.value.is_some()))
    };
    cluster.nodes.values().map(summarize).collect()
}

fn write(cluster: &mut Cluster, at: u16, ttl: Duration, level: Level) -> WallTime {
    let expires_at = cluster.wall() + ttl;
    let kind = OpKind::Write(Draft::new(b"k", Some(b"1"), Some(expires_at)));
    let result = cluster.execute(at, level, kind);
    assert!(is_acknowledged(&result), "{result:?}");
    expires_at
}

fn read(cluster: &mut Cluster, at: u16, level: Level) -> OpResult {
    cluster.execute(at, level, OpKind::Read)
}

fn free_value(store: &mut kit::Store) {
    let record = mutation::access(&store.records[&b"k"[..]]).unwrap();
    let freed = mutation::encode(&Mutation { value: None, ..record });
    store.records.insert(b"k".to_vec(), freed);
}

#[test]
fn weak_read_of_expired_key_writes_nothing() {
    let mut cluster = Cluster::new(3);
    write(&mut cluster, 1, Duration::from_secs(1), Level::All);
    let before = replica_versions(&cluster, b"k");
    cluster.advance(Duration::from_secs(2));
    for level in [Level::One, Level::Quorum, Level::All] {
        assert_eq!(read(&mut cluster, 2, level), OpResult::Value(None), "{level:?}");
    }
    assert_eq!(replica_versions(&cluster, b"k"), before);
}

/// Returns the nodes that know their clock to be wrong, and therefore take no part in scans.
fn wrong_clocks(cluster: &Cluster) -> Vec<u16> {
    let wrong = cluster
        .nodes
        .iter()
        .filter(|(id, it)| it.coordinator.skew_error(cluster.now(**id)).is_some());
    wrong.map(|(id, _)| id.0).collect()
}

/// A read does not hide a key that has expired only on a wrong clock.
#[test]
fn wrong_clock_expires_no_key() {
    let mut cluster = Cluster::new(3);
    write(&mut cluster, 2, Duration::from_secs(60), Level::All);
    cluster.down.insert(NodeId(2));
    let expires_at = write(&mut cluster, 3, Duration::from_secs(1_800), Level::Quorum);
    cluster.down.clear();
    cluster.advance(Duration::from_millis(5));
    assert_eq!(read(&mut cluster, 1, Level::One), text("1"));
    cluster.begin(1, b"other", Level::All, OpKind::Read);
    cluster.run_briefly();
    cluster.ahead_ms.insert(NodeId(1), 3_600_000);
    assert_eq!(wrong_clocks(&cluster), [1]);
    // Node 2 has an older record than node 1, whose clock is an hour ahead.
    cluster.down.insert(NodeId(3));
    assert_eq!(read(&mut cluster, 2, Level::Quorum), text("1"));
    cluster.down.clear();
    for level in [Level::Linearizable, Level::Quorum] {
        assert_eq!(read(&mut cluster, 1, level), not_applied(OpError::ClockAhead), "{level:?}");
    }
    assert_eq!(read(&mut cluster, 3, Level::Quorum), text("1"));
    for stored in cluster.nodes.values().map(|it| &it.store.records[&b"k"[..]]) {
        assert_eq!(mutation::access(stored).unwrap().expires_at, Some(expires_at));
    }
}

/// A value with a short TTL is readable even if a replica's clock is ahead.
#[test]
fn short_lived_value_survives_a_fast_replica() {
    let mut cluster = Cluster::new(3);
    cluster.ahead_ms.insert(NodeId(1), 400);
    cluster.ahead_ms.insert(NodeId(3), 400);
    write(&mut cluster, 2, Duration::from_millis(100), Level::All);
    for level in [Level::One, Level::Quorum, Level::All, Level::Linearizable] {
        assert_eq!(read(&mut cluster, 2, level), text("1"), "{level:?}");
    }
}

/// For equal versions, the record with a value wins regardless of reply order.
#[test]
fn value_beats_absence_at_equal_versions() {
    for (freed, level) in (1..=3).flat_map(|it| [(it, Level::All), (it, Level::Quorum)]) {
        let mut cluster = Cluster::new(3);
        let expires_at = write(&mut cluster, 1, Duration::from_secs(60), Level::All);
        // Simulate a replica with a very fast clock that has freed the value.
        free_value(&mut cluster.nodes.get_mut(&NodeId(freed)).unwrap().store);
        assert_eq!(read(&mut cluster, 1, level), text("1"), "freed at {freed}");
        let stored = &cluster.nodes[&NodeId(freed)].store.records[&b"k"[..]];
        assert_eq!(mutation::access(stored).unwrap().expires_at, Some(expires_at));
    }
}

#[test]
fn freed_value_counts_as_expired() {
    let mut cluster = Cluster::new(3);
    write(&mut cluster, 1, Duration::from_secs(60), Level::All);
    cluster.stores().for_each(free_value);
    assert_eq!(read(&mut cluster, 1, Level::Quorum), OpResult::Value(None));
}

/// Values are freed only after a majority has confirmed that the clock is correct.
#[test]
fn expired_values_are_freed_after_clocks_agree() {
    let mut cluster = Cluster::new(3);
    let horizon = |cluster: &Cluster, at: u16| {
        let coordinator = &cluster.nodes[&NodeId(at)].coordinator;
        coordinator.expiry_horizon(cluster.now(NodeId(at)))
    };
    cluster.now = cluster.now + Duration::from_secs(60);
    assert_eq!(horizon(&cluster, 1), None, "no peer has been reachable for a long time");
    cluster.ahead_ms.insert(NodeId(3), 3_600_000);
    assert_eq!(read(&mut cluster, 1, Level::All), OpResult::Value(None));
    assert_eq!(read(&mut cluster, 3, Level::All), OpResult::Value(None));
    assert_eq!(horizon(&cluster, 3), None);
    assert_eq!(horizon(&cluster, 1), Some(cluster.wall() - CONFIG.drift_max));
}

/// A very slow clock does not return a value that has expired on most other clocks.
#[test]
fn lagging_clock_shows_no_expired_value() {
    let mut cluster = Cluster::new(3);
    write(&mut cluster, 2, Duration::from_secs(60), Level::All);
    cluster.ahead_ms.insert(NodeId(1), -120_000);
    assert_eq!(read(&mut cluster, 1, Level::Quorum), text("1"), "not expired on any clock");
    assert_eq!(wrong_clocks(&cluster), [1]);
    cluster.advance(Duration::from_millis(59_600));
    // The key may have expired by a clock that is ahead within the allowed drift.
    for level in [Level::Quorum, Level::Linearizable] {
        assert_eq!(read(&mut cluster, 1, level), not_applied(OpError::ClockBehind), "{level:?}");
    }
    assert_eq!(read(&mut cluster, 2, Level::Quorum), text("1"));
    cluster.ahead_ms.clear();
    assert_eq!(read(&mut cluster, 1, Level::Quorum), text("1"), "the clock was corrected");
}
