//! A deterministic simulator for whole clusters. It runs the real state machines and the real
//! write-ahead log on a simulated network with simulated disks and clocks, in one thread and from
//! one seed.
//!
//! Keys are handled by the engine's own per-core state machine, with one or more cores and shards
//! per node. A run has two phases. While faults are injected, the cluster must uphold its *safety*
//! guarantees. After the faults stop, it must recover, which tests *liveness*. The checked
//! properties are in [`properties`], one per file.
//!
//! | module | content |
//! |---|---|
//! | [`options`] | the options of a run, derived from its seed |
//! | [`shrink`] | reduces a failing run to the smallest one that fails in the same way |
//! | `world`, `event` | the simulated world and its events |
//! | `lifecycle` | starting and stopping nodes |
//! | `process`, `effect` | a node's process (membership and cores), and the effects it requests |
//! | `driver` | delivers events to one core, as the engine's event loop does |
//! | `scans` | a client that scans all keys in the cluster |
//! | [`standalone`] | a separate simulation of one node with transactions, scans and snapshots |
//! | [`schedules`] | a separate simulation of one slot under adversarial message schedules |
//! | `mail` | messages between the cores of a node |
//! | `store` | the stores of a node's shards |
//! | `network` | the network between nodes |
//! | `injector`, `timed_faults` | random faults, and faults timed for the worst moment |
//! | `backup` | cluster-wide backups |
//! | [`scale`] | the overhead of large clusters |
//! | `loss_tracker` | tracks data loss and limits simultaneous losses |
//! | `majority` | checks that a majority makes progress without the other nodes |
//! | `membership` | membership changes |
//! | `cuts`, `failover` | tests of specific faults |
//! | `collections` | a collection with pages |
//! | `transfers` | transactions over one hash tag |
//! | `clients`, `history` | client operations and their results |
//! | `linear` | the linearizability checker |
//! | `phases` | the phases of a run |
//! | `epilogue` | the final phase, long after the last fault |
//! | `trace`, [`report`] | the event log and the event counters of a run |

#![forbid(unsafe_code)]

mod epilogue;
#[cfg(test)]
mod failover;
mod faults;
mod linear;
mod majority;
pub mod options;
#[cfg(test)]
mod partitions;
mod phases;
pub mod properties;
pub mod report;
pub mod scale;
mod scarcity;
pub mod schedules;
#[cfg(test)]
mod seeds;
pub mod shrink;
pub mod standalone;
pub mod swim;
mod workloads;
mod world;

use std::io::Write;
use std::num::ParseIntError;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::LazyLock;

use gridkv_cluster::model::token::database::{Database, DatabaseZero};
use gridkv_cluster::{Token, TokenKey, probe};

use self::report::Report;
use self::shrink::Reduction;
use self::world::World;

/// Writes a line to standard error.
pub fn eprint_line(line: &str) {
    // The line is dropped if standard error is closed.
    let _ = writeln!(std::io::stderr(), "{line}");
}

/// Parses a decimal (`42`) or hexadecimal (`0x2a`) seed.
pub fn parse_seed(text: &str) -> Result<u64, ParseIntError> {
    text.strip_prefix("0x").map_or_else(|| text.parse(), |digits| u64::from_str_radix(digits, 16))
}

/// The result of a run in which all properties held.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RunSummary {
    /// Hash of all events.
    pub hash: u64,
    /// Counts of the events.
    pub report: Report,
}

/// A run that violated a property.
#[derive(Clone, Debug)]
pub struct Failure {
    /// The seed of the run.
    pub seed: u64,
    /// Description of the violation.
    pub reason: String,
}

/// Runs one seed. On failure, prints the options of the smallest run that fails in the same way and
/// the command that reproduces it, and keeps that run's event log.
pub fn run(seed: u64) -> Result<RunSummary, Failure> {
    run_reduced(seed, &Reduction::default())
}

/// Like [`run`], but applies a reduction to the run.
pub fn run_reduced(seed: u64, reduction: &Reduction) -> Result<RunSummary, Failure> {
    run_once(seed, reduction, None).map_err(|reason| {
        // Shrinking can take minutes.
        eprint_line(&format!("seed {seed:#x} failed; looking for a smaller run"));
        let rerun = |reduction: &Reduction| run_once(seed, reduction, None).err();
        let minimal = shrink::shrink(seed, reduction, &reason, rerun);
        let log = log_path(seed);
        // Repeat the run with the event log enabled.
        let rerun = run_once(seed, &minimal, Some(log.clone()));
        let is_reproduced = rerun.is_err();
        eprint_line(&format!(
            "seed {seed:#018x} failed: {reason}\n{:?}\nevent log: {}{}\nminimal reproduction:\n    \
             cargo run --release -p gridkv-sim -- --seed {seed:#x}{minimal}",
            minimal.options(seed),
            log.display(),
            if is_reproduced { "" } else { " (the rerun did not fail!)" },
        ));
        Failure { seed, reason }
    })
}

fn run_once(seed: u64, reduction: &Reduction, log: Option<PathBuf>) -> Result<RunSummary, String> {
    // Discard probes left over from an earlier failed run.
    drop(probe::take());
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        let mut world = World::new(reduction.options(seed), log.as_deref());
        world.run();
        for (name, count) in probe::take() {
            world.report.add(&format!("probe: {name}"), count);
        }
        RunSummary { hash: world.trace.hash(), report: std::mem::take(&mut world.report) }
    }));
    outcome.map_err(|panic| panic_message(&*panic))
}

fn panic_message(panic: &dyn std::any::Any) -> String {
    let text = panic.downcast_ref::<String>().cloned();
    let text = text.or_else(|| panic.downcast_ref::<&str>().map(|it| (*it).to_owned()));
    text.unwrap_or_else(|| "panic without a message".to_owned())
}

fn log_path(seed: u64) -> PathBuf {
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(
        || PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../target"),
        PathBuf::from,
    );
    target.join("sim").join(format!("{seed:016x}.log"))
}

/// Returns the secret from which the nodes of a simulated cluster compute tokens.
fn token_secret() -> [u8; TokenKey::BYTES] {
    with_placement([7; TokenKey::BYTES])
}

/// With `DATABASE_0=single` in the environment, all keys are in one slot, and a flush freezes only that. The
/// workloads then queue behind each other, so a few seeds exceed the time limits of the checks.
fn with_placement(secret: [u8; TokenKey::BYTES]) -> [u8; TokenKey::BYTES] {
    let is_single = std::env::var("DATABASE_0").is_ok_and(|it| it == DatabaseZero::Single.name());
    if is_single { DatabaseZero::Single.secret(secret) } else { secret }
}

fn token_key() -> TokenKey {
    static KEY: LazyLock<TokenKey> = LazyLock::new(|| TokenKey::new(token_secret()));
    KEY.clone()
}

/// Returns the database that the flushes of a run remove, or `None` for all. Every key is in database 0.
fn flushed_database(seed: u64) -> Option<Database> {
    (seed % 2 == 1).then_some(Database::ZERO)
}

fn token_of(key: &[u8]) -> Token {
    token_key().token(key)
}

/// Probes that a large batch of runs must reach at least once.
const REQUIRED_PROBES: &[&str] = &[
    "a flushed value is reclaimed",
    "mark during an excerpt",
    "write made again",
    "write superseded",
    "pipeline retried",
    "read under a lease",
    "shared read under a lease",
    "a lease is renewed",
    "a slot is taken over in the background",
    "a slot is offered to its preferred replica",
    "an election waits for a lease",
    "a batch is adopted",
    "a batch is abandoned",
    "a large batch is adopted",
    "a replica applies deltas",
    "a replica lacks the base of a delta",
    "a head with deltas is recovered",
    "a write replaces the base of a logged delta",
    "parts are fetched",
    "retired parts are dropped for lack of memory",
    "a replica with a backlog postpones a batch",
    "a replica with a backlog postpones a request",
    "dropped writes are fetched",
    "a command is sent in pieces",
    "a reply is sent in pieces",
    "a piece waits for the next iteration",
    "a reply is stored in parts",
    "the history commits an open batch",
    "an open batch is transferred",
    "a leader fetches keys",
    "a leader times out",
    "a slot moves up in a queue",
    "a group is in doubt",
    "a receipt answers a group",
    "a slot is reserved",
    "comparisons overlap",
    "a shared batch commits",
    "a shared batch skips a command",
    "a shared group is in doubt",
    "a first term starts",
    "a slot waits for a shared batch",
    "a slot is detached with an open batch",
    "a slot settles its part of a shared batch",
    "a head is recovered from a shared one",
    "a replica lacks the base of a shared batch",
    "a plain write needs a leader",
    "a plain read meets an open batch",
    "a speculative read is not confirmed",
    "a deletion supersedes a write that it did not see",
];

/// Panics if a batch of `seed_count` seeds exercised any kind of event too rarely.
pub fn assert_coverage(report: &Report, seed_count: u64) {
    let at_least = |counter: &str, amount: u64| {
        let sum = report.sum(counter);
        assert!(sum >= amount, "{counter}: {sum} < {amount} in {seed_count} runs:\n{report}");
    };
    at_least("operations", seed_count * 50);
    at_least("frames", seed_count * 200);
    at_least("simulated seconds", seed_count * 10);
    at_least("checked: ", seed_count * 20);
    at_least("commands forwarded", seed_count * 5);
    if seed_count < 50 {
        return;
    }
    let node_faults = ["Crash", "Pause", "Bounce", "Jump", "Disk", "SlowDisk", "Outage"];
    let network_faults = ["Partition", "Reset", "Stall", "Deaf", "HalfOpen"];
    for fault in node_faults.into_iter().chain(network_faults).chain(["Flush", "Change"]) {
        at_least(&format!("faults: {fault}"), seed_count / 50);
    }
    // Runs are short, so few of them lose a disk or have a large clock jump.
    for fault in ["Erase", "WildJump"] {
        at_least(&format!("faults: {fault}"), seed_count / 1_000);
    }
    for counter in ["power cuts", "stores lost when a peer had missed", "backups"] {
        at_least(counter, seed_count / 50);
    }
    for counter in
        ["quorums", "keys of scans", "rejected repairs", "confirmations", "votes", "audits"]
    {
        at_least(&format!("checked: {counter}"), seed_count / 50);
    }
    at_least("moves", seed_count / 2);
    at_least("restarts during catch-up", seed_count / 50);
    at_least("changes: a mistake", seed_count / 100);
    for kind in ["Read", "Write", "Delete", "Increment", "Append", "SetIfAbsent", "CompareAndSet"] {
        at_least(&format!("operations: {kind}"), seed_count * 5);
    }
    // Some of these probes are reached in only one run out of ten.
    for name in REQUIRED_PROBES.iter().filter(|_| seed_count >= 200) {
        at_least(&format!("probe: {name}"), 1);
    }
    for level in ["One", "Quorum", "All", "Count", "Linearizable"] {
        at_least(&format!("operations: Write at {level} acknowledged"), seed_count / 5);
    }
}
