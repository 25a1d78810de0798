//! A client that keeps writing new keys while the disks of the cluster are full.
//!
//! Its writes must not use up the space that deletions need, and each reply must be true.

use std::time::{Duration, Instant};

use gridkv_core::resp::Value;

use super::monitor::Monitor;
use super::testbed::{ANCHOR, Testbed};
use crate::client::{integer, text, variadic};
use crate::cluster::failover::{CallOutcome, FailoverClient, classify_error};

const WRITES: [&str; 5] =
    ["HSET KEY field 1", "SADD KEY member", "RPUSH KEY element", "ZADD KEY 1 member", "INCR KEY"];
const BATCH_LEN: usize = 50;
/// The number of long values per round, which is enough to reach most shards.
const FILL_ROUND_LEN: usize = 8;

/// The new keys, by the outcome of their write.
#[derive(Debug, Default)]
struct Keys {
    acknowledged: Vec<String>,
    rejected: Vec<String>,
    unknown: Vec<String>,
}

/// Fills the disks, writes for `duration`, and deletes keys before it releases the disks. Returns a
/// description of what was done.
pub(super) fn run(
    testbed: &mut Testbed,
    monitor: &Monitor,
    duration: Duration,
) -> Result<String, String> {
    let ballast = fill(testbed, monitor)?;
    let Keys { acknowledged, rejected, unknown } = write_new_keys(testbed, monitor, duration)?;
    let mut caller = FailoverClient::new(testbed.endpoints(0), None);
    for key in &ballast {
        monitor.wait_for("a deletion on full disks", || caller.try_call(&["DEL", key.as_str()]))?;
    }
    for site in testbed.running() {
        testbed.sites[site].disk.as_ref()?.release()?;
    }
    for (keys, is_stored) in [(&acknowledged, true), (&rejected, false)] {
        for batch in keys.chunks(BATCH_LEN) {
            let found =
                monitor.wait_for("a read", || caller.try_call(&variadic("EXISTS", batch)))?;
            let (found, expected) =
                (integer::<usize>(&found), if is_stored { batch.len() } else { 0 });
            if found != expected {
                return Err(format!("{found} instead of {expected} of {batch:?} exist"));
            }
        }
    }
    for batch in acknowledged.chunks(BATCH_LEN).chain(unknown.chunks(BATCH_LEN)) {
        monitor.wait_for("a deletion", || caller.try_call(&variadic("DEL", batch)))?;
    }
    let [acknowledged, rejected, unknown] = [acknowledged, rejected, unknown].map(|it| it.len());
    Ok(format!(
        "for {duration:.1?}, {acknowledged} acknowledged, {rejected} rejected, {unknown} unknown"
    ))
}

/// Fills all disks, and then the free space in the WAL files until a round of writes is rejected.
/// Returns the keys that may have been written.
fn fill(testbed: &mut Testbed, monitor: &Monitor) -> Result<Vec<String>, String> {
    let mut caller = FailoverClient::new(vec![testbed.member(ANCHOR).endpoint()], None);
    let (value, mut keys) = ("b".repeat(100_000), Vec::new());
    monitor.wait_for("full disks", || {
        testbed.running().into_iter().try_for_each(|it| testbed.sites[it].fill_disk())?;
        let mut errors = Vec::new();
        for _ in 0..FILL_ROUND_LEN {
            let key = format!("shared:ballast:{}:{}", monitor.round(), keys.len());
            errors.extend(caller.try_call(&["SET", key.as_str(), value.as_str()]).err());
            keys.push(key);
        }
        let is_full =
            errors.len() == FILL_ROUND_LEN && errors.iter().any(|it| it.starts_with("DISKFULL"));
        is_full.then_some(()).ok_or_else(|| format!("the errors are {errors:?}"))
    })?;
    Ok(keys)
}

fn write_new_keys(
    testbed: &mut Testbed,
    monitor: &Monitor,
    duration: Duration,
) -> Result<Keys, String> {
    let (started_at, round) = (Instant::now(), monitor.round());
    let mut keys = Keys::default();
    for (batch, site) in testbed.running().into_iter().cycle().enumerate() {
        let names: Vec<String> =
            (0..BATCH_LEN).map(|index| format!("shared:new:{round}:{batch}:{index}")).collect();
        let lines = names.iter().zip(WRITES.iter().cycle()).map(|(key, it)| it.replace("KEY", key));
        let replies = testbed.member(site).connect().pipeline(lines);
        for (name, reply) in names.into_iter().zip(replies) {
            let outcome = match reply {
                Value::Integer(1) => CallOutcome::Value(reply),
                Value::Error(_) => classify_error(&text(&reply)),
                other => return Err(format!("{name}: a write returned {other:?}")),
            };
            match monitor.record("writes on full disks", outcome)? {
                CallOutcome::Value(_) => keys.acknowledged.push(name),
                CallOutcome::Refused(_) => keys.rejected.push(name),
                CallOutcome::Unknown(_) => keys.unknown.push(name),
            }
        }
        monitor.check()?;
        if started_at.elapsed() >= duration {
            break;
        }
    }
    Ok(keys)
}
