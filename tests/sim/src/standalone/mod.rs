//! Simulates a standalone node, the only configuration that supports multi-key transactions.
//!
//! The cores run in random order, messages between them are delayed or hit full mailboxes, and
//! disks are slow, full or failing. Cores stop, the machine crashes, and the clock jumps. Every
//! client write appends its own number to some keys, so a value reveals which writes were applied
//! to it and in what order (Kingsbury and Alvaro, "Elle", 2020).
//!
//! | module | content |
//! |---|---|
//! | `node` | cores, mailboxes, disks and time |
//! | `client` | exchanges bytes with a real session |
//! | `host`, `tasks` | the services that a session needs, and the commands that run as tasks |
//! | `workload`, `history` | client requests and their replies |
//! | `fanout` | a separate scenario: publishers, and subscribers that read at different speeds |
//! | `properties` | the checked properties, one per file |

mod client;
mod fanout;
mod history;
mod host;
mod node;
mod properties;
mod tasks;
mod transactions;
mod workload;

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::task::{Context, Waker};

use self::client::Connection;
use self::node::{Node, NodeOptions};
use crate::report::Report;
use crate::{Failure, RunSummary, eprint_line, panic_message};

type SharedNode = Rc<RefCell<Node>>;

/// Runs one seed. On failure, prints the command that reproduces it.
pub fn run(seed: u64) -> Result<RunSummary, Failure> {
    let options = NodeOptions::from_seed(seed);
    catch_unwind(AssertUnwindSafe(|| simulate(seed, options))).map_err(|panic| {
        let reason = panic_message(&*panic);
        let command = format!("cargo run --release -p gridkv-sim -- --standalone --seed {seed:#x}");
        eprint_line(&format!("seed {seed:#018x} failed: {reason}\n{options:?}\n    {command}"));
        Failure { seed, reason }
    })
}

fn simulate(seed: u64, options: NodeOptions) -> RunSummary {
    drop(gridkv_cluster::probe::take());
    let node = &Rc::new(RefCell::new(Node::new(options)));
    serve(node, 1, workload::load);
    properties::fast_path_serves_every_client(node);
    // Restart so that the records on disk are no longer cached.
    node.borrow_mut().restart();
    properties::work_is_bounded(node);
    node.borrow_mut().limit_disks();
    for _ in 0..options.lifetime_count {
        node.borrow_mut().start_faults();
        serve(node, options.client_count, workload::run_client);
        node.borrow_mut().restart();
        serve(node, 1, workload::read_all);
    }
    let node = &mut *node.borrow_mut();
    properties::check(&node.history, &mut node.report);
    for (name, count) in gridkv_cluster::probe::take() {
        node.report.add(&format!("probe: {name}"), count);
    }
    fanout::run(seed, &mut node.report);
    RunSummary { hash: node.history.hash(), report: std::mem::take(&mut node.report) }
}

/// Runs the node until all clients have finished or the node has crashed.
fn serve(node: &SharedNode, client_count: usize, client: impl AsyncFn(Connection)) {
    node.borrow_mut().sessions.clear();
    let connections = (0..client_count).map(|_| Connection::open(node));
    let mut clients: Vec<_> = connections.map(|it| (it.core, Box::pin(client(it)))).collect();
    while !clients.is_empty() {
        let Some(active_core) = node.borrow_mut().begin_iteration() else { return };
        clients.retain_mut(|(core, client)| {
            let context = &mut Context::from_waker(Waker::noop());
            let is_running = node.borrow().cores[*core].is_some();
            is_running && (*core != active_core || client.as_mut().poll(context).is_pending())
        });
        node.borrow_mut().end_iteration(active_core);
        properties::each_request_completes(&node.borrow());
    }
    properties::lock_without_holder_is_free(&mut node.borrow_mut());
}

/// Panics if a batch of `seed_count` seeds exercised any kind of event too rarely.
pub fn assert_coverage(report: &Report, seed_count: u64) {
    let events = [
        "crashes",
        "rollbacks",
        "crashes in recovery",
        "stopped cores",
        "crashes on a full disk",
        "probe: a flushed value is reclaimed",
        "probe: a task waits for a permit",
        "probe: a request waits for memory",
        "probe: a task drops its values",
        "probe: a transaction runs as lists",
        "probe: a list needs a task",
        "probe: a list is postponed",
        "probe: a pop runs as lists",
        "probe: a vote is withdrawn for a lock",
        "probe: a transaction votes in order",
        "probe: a transaction waits for disk space",
        "probe: a transaction is condemned",
        "clock jumps",
        "remainders of merged requests",
        "split transactions",
        "aborts by WATCH",
        "evictions",
        "shared reads",
        "expired interactive jobs",
        "pub/sub: throttled publishers",
        "pub/sub: subscribers complete",
        "pub/sub: subscribers Backlog",
        "pub/sub: subscribers MissedMessages",
    ];
    let errors = ["errors: DISKFULL", "errors: MISCONF", "errors: UNKNOWN"];
    let checks = ["expiries", "isolation", "lists", "order", "renames", "scans", "snapshots"];
    let checks = checks.map(|property| format!("checked: {property}"));
    for name in events.into_iter().chain(errors).chain(checks.iter().map(String::as_str)) {
        assert!(report.get(name) >= seed_count / 100, "too few {name}:\n{report}");
    }
}
