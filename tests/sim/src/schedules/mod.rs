//! Adversarial schedules for one slot.
//!
//! A run of a whole cluster spends most of its time on membership, and rarely interrupts an election
//! at the worst moment. Here the cores run alone. The schedule decides the topology, and delays or
//! drops single messages, so a short run has dozens of overlapping terms.
//!
//! The 2^32 seeds from 0x100000000 on run a cache, whose replicas evict. The next 2^32 fill the disks
//! with large values, and the 2^32 after those send them over slow links. From 0x400000000 on,
//! several slots fail over together. One in a thousand of the other seeds
//! also runs scripts on a large slot of a numbered database.

pub(crate) mod backlog;
pub(crate) mod cache;
mod cluster;
pub(crate) mod full_disks;
pub(crate) mod neighbors;
mod queue;
pub(crate) mod slow_links;
mod workload;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::probe;

use self::cluster::Cluster;
use crate::properties::evicted_values_stay_evicted;
use crate::report::Report;
use crate::world::stream::stream;
use crate::{Failure, RunSummary, eprint_line, panic_message};

const STEP_COUNT: usize = 1_500;
/// One in this many seeds runs the workload of [`crate::workloads::collections`] instead, with flushes.
const COLLECTION_PERIOD: u64 = 5;
/// One in this many seeds runs a [job queue](queue) instead.
const QUEUE_PERIOD: u64 = 10;
/// From this seed of each range on, votes overtake other messages.
pub(crate) const FIRST_CONGESTED_SEED: u64 = 1 << 17;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// An action on a random node, with its greatest frequency per 1,000 steps.
type Action = (fn(&mut Cluster, usize), u32);

const ACTIONS: [Action; 12] = [
    (Cluster::start_operation, 150),
    (Cluster::learn_topology, 60),
    (Cluster::heal, 25),
    (Cluster::hold_link, 40),
    (Cluster::isolate, 15),
    (Cluster::suspect_peer, 40),
    (Cluster::reset_link, 30),
    (Cluster::restart, 10),
    (Cluster::lose_disk, 4),
    (Cluster::recover_idle_slot, 5),
    (Cluster::change_members, 4),
    (Cluster::let_time_pass, 4),
];
const CONGESTION: [Action; 2] = [(Cluster::congest_link, 60), (Cluster::reset_lane_for_votes, 10)];
/// The first actions are part of every run. Each of the others is omitted from a third of the runs.
const REQUIRED_ACTION_COUNT: usize = 3;

/// Runs the schedule of one seed. With the environment variable `TRACE`, prints every event.
///
/// # Errors
///
/// Describes the violated property.
pub fn run(seed: u64) -> Result<RunSummary, Failure> {
    drop(probe::take());
    catch_unwind(AssertUnwindSafe(|| simulate(seed, &mut stream(seed, "schedule")))).map_err(|panic| {
        let reason = panic_message(&*panic);
        eprint_line(&format!("seed {seed:#x} failed: {reason}\n    TRACE=1 cargo run --release -p gridkv-sim -- --schedules --seed {seed:#x}"));
        Failure { seed, reason }
    })
}

fn simulate(seed: u64, rng: &mut Rng) -> RunSummary {
    let mut cluster = Cluster::new(seed);
    if cluster.workload.replies.is_some() {
        let run = match seed {
            _ if slow_links::SEEDS.contains(&seed) => slow_links::run,
            _ if neighbors::SEEDS.contains(&seed) => neighbors::run,
            _ => full_disks::run,
        };
        let report = cluster.without_loss(|it| run(it, rng));
        return RunSummary { hash: cluster.now.as_nanos(), report };
    }
    let mut actions = ACTIONS.to_vec();
    let has_collection = seed % COLLECTION_PERIOD == COLLECTION_PERIOD - 1;
    let has_cache = cluster.workload.cache.is_some();
    if has_cache {
        actions[0] = (Cluster::use_cache, 250);
        if has_collection {
            actions.push((Cluster::use_collection, 100));
        }
    } else if has_collection {
        actions[0].0 = Cluster::use_collection;
        actions.push((Cluster::flush, 5));
    }
    let has_queue = !has_cache && seed % QUEUE_PERIOD == QUEUE_PERIOD - 2;
    if has_queue {
        actions[0].0 = Cluster::use_queue;
    }
    let has_backlog = cluster.workload.backlog.is_some();
    if has_backlog {
        actions.insert(0, (Cluster::use_backlog, 40));
        cluster.add_backlog();
    }
    actions.extend(CONGESTION.iter().filter(|_| seed % (1 << 32) >= FIRST_CONGESTED_SEED));
    let required_count = REQUIRED_ACTION_COUNT + usize::from(has_backlog);
    for (index, (_, permille)) in actions.iter_mut().enumerate() {
        let is_enabled = index < required_count || rng.u8(..3) > 0;
        *permille = if is_enabled { rng.u32(*permille / 4..=*permille) } else { 0 };
    }
    run_steps(&mut cluster, &actions, rng);
    cluster.recover(RECOVERY_TIMEOUT);
    let mut report = Report::default();
    if has_collection {
        assert_eq!(cluster.workload.bank.damaged_count, 0, "a collection is damaged");
        report.add("checked: calls on a collection", cluster.workload.bank.intact_count);
        cluster.reclaim_pages(RECOVERY_TIMEOUT);
    }
    if has_backlog {
        cluster.finish_backlog();
    }
    if has_queue {
        cluster.drain_queue();
        cluster.workload.queue.check(&mut report);
    }
    if let Some(cache) = &cluster.workload.cache {
        report.add("checked: evicted keys", evicted_values_stay_evicted::check(&cache.history));
        cluster.settle_cache(3 * RECOVERY_TIMEOUT);
    }
    cluster.workload.check(&mut report);
    for (name, count) in probe::take() {
        report.add(&format!("probe: {name}"), count);
    }
    RunSummary { hash: cluster.now.as_nanos(), report }
}

fn run_steps(cluster: &mut Cluster, actions: &[Action], rng: &mut Rng) {
    for _ in 0..STEP_COUNT {
        for &(action, permille) in actions {
            if rng.u32(..1_000) < permille {
                let node = rng.usize(..cluster.node_count());
                action(cluster, node);
            }
        }
        cluster.step();
    }
}

/// Checks that a batch of runs has exercised the protocol.
///
/// # Panics
///
/// Panics with the name of the first event that was too rare.
pub fn assert_coverage(report: &Report, seed_count: u64) {
    if report.sum("checked: requests on slow links")
        + report.sum("checked: requests of neighboring slots")
        > 0
    {
        return;
    }
    if report.sum("checked: requests on small disks") > 0 {
        let count = report.sum("checked: rejected large writes");
        return assert!(count >= seed_count, "too few full disks:\n{report}");
    }
    if report.sum("checked: appends") == 0 {
        return assert!(
            report.sum("checked: evicted keys") >= seed_count,
            "too few evictions:\n{report}"
        );
    }
    for name in [
        "checked: appends",
        "checked: audits",
        "checked: blocking pops",
        "probe: a task completes",
        "checked: calls on a collection",
        "probe: a batch is adopted",
        "probe: a leader fetches keys",
    ] {
        assert!(report.sum(name) >= seed_count / 4, "too few of {name}:\n{report}");
    }
}
