//! Overloads: a random mix of expensive [loads](load), optionally while the disks fill up.
//!
//! No node fails meanwhile, so every request must be answered. It may be refused for lack of memory
//! or disk space, and must then have had no effect.

mod connection;
mod load;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;

use self::connection::Destination;
pub use self::load::LOAD_NAMES;
use self::load::{Load, LoadClient};
use super::monitor::Monitor;
use super::supervise;
use super::testbed::Testbed;
use super::writer::scan_all;
use crate::client::variadic;

/// The time that the clients get to write their initial data.
const WARM_UP_TIME: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Disks are full for this many checks, and then have space for as many. Most bugs need a request
/// that is in progress when the space runs out.
const CHECKS_PER_PHASE: usize = 6;
const KEY_PREFIX: &str = "shared:overload:";

/// The state of the disks during an overload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Disks {
    Unchanged,
    Filling,
}

/// Runs the loads for `duration`, and deletes their keys. Returns a description of them.
pub(super) fn run(
    testbed: &mut Testbed,
    monitor: &Monitor,
    mut rng: Rng,
    duration: Duration,
    disks: Disks,
    load_names: &[String],
) -> Result<String, String> {
    let setup = &testbed.setup;
    // A cluster lists and moves keys only within one slot.
    let needs_one_slot = setup.is_cluster && !setup.is_single_database;
    let database = u8::from(rng.u8(..4) == 0 || needs_one_slot);
    let loads = Load::draw_mix(&mut rng, setup, load_names);
    let mut nodes = Vec::new();
    for site in testbed.running() {
        nodes.push(Destination {
            monitor,
            address: testbed.member(site).program().address,
            database,
        });
    }
    let is_over = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let clients = loads.iter().flat_map(|(count, load)| std::iter::repeat_n(*load, *count));
        for (number, load) in clients.enumerate() {
            let key = format!("{KEY_PREFIX}{}:{number}", monitor.round());
            let client = LoadClient { node: nodes[number % nodes.len()], key, is_over };
            let rng = rng.fork();
            scope.spawn(move || supervise(monitor, || client.run(load, rng)));
        }
        supervise(monitor, || watch_nodes(testbed, monitor, duration, disks));
        is_over.store(true, Ordering::Relaxed);
    });
    let description = format!("in database {database}, {loads:?}");
    if let Some(failure) = &mut monitor.state().failure {
        *failure = format!("{failure}; during an overload {description}");
    }
    monitor.check()?;
    delete_keys(nodes[0])?;
    Ok(description)
}

fn watch_nodes(
    testbed: &mut Testbed,
    monitor: &Monitor,
    duration: Duration,
    disks: Disks,
) -> Result<(), String> {
    monitor.sleep(WARM_UP_TIME)?;
    let filled = if disks == Disks::Filling { testbed.running() } else { Vec::new() };
    let deadline = Instant::now() + duration;
    while Instant::now() < deadline {
        for _ in 0..CHECKS_PER_PHASE {
            filled.iter().try_for_each(|site| testbed.sites[*site].fill_disk())?;
            testbed.check_nodes()?;
            monitor.sleep(CHECK_INTERVAL)?;
        }
        filled.iter().try_for_each(|site| testbed.sites[*site].disk.as_ref()?.release())?;
        for _ in 0..CHECKS_PER_PHASE {
            testbed.check_nodes()?;
            monitor.sleep(CHECK_INTERVAL)?;
        }
    }
    Ok(())
}

fn delete_keys(node: Destination<'_>) -> Result<(), String> {
    let mut connection = node.connect("cleanup")?;
    let keys = node.monitor.wait_for("a scan", || {
        let scanned = scan_all(&format!("{KEY_PREFIX}*"), |args| connection.call(args));
        scanned.transpose().ok_or_else(|| "SCAN fails".to_owned())
    })??;
    for batch in Vec::from_iter(keys).chunks(100) {
        connection.retry(&[variadic("DEL", batch)])?;
    }
    Ok(())
}
