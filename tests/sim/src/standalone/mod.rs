//! Simulates one node that is in no cluster: only there do transactions have several keys.
//!
//! Its cores take turns in any order, with mail that is late or finds no room, on disks that are slow, full or failing.
//! Cores stop, the machine crashes, the clock jumps. Every write of a client appends its own number to some keys, so a
//! value tells which writes it has seen, and in which order (Kingsbury and Alvaro, "Elle", 2020).
//!
//! | room | content |
//! |---|---|
//! | `node` | cores, mail, disks and time |
//! | `connection` | how requests reach a core |
//! | `workload`, `history` | what clients ask for, and what they are told |
//! | `fanout` | a separate scenario: publishers, and subscribers that read at different speeds |
//! | `properties` | what must hold, one file for each |

mod connection;
mod fanout;
mod history;
mod node;
mod properties;
mod workload;

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;
use std::task::{Context, Waker};

use self::connection::Connection;
use self::node::{Node, NodeOptions};
use crate::report::Report;
use crate::{Done, Failure, say, text_of};

type SharedNode = Rc<RefCell<Node>>;

/// Runs a seed.
///
/// # Errors
///
/// [`Failure`].
pub fn run(seed: u64) -> Result<Done, Failure> {
    let options = NodeOptions::of(seed);
    catch_unwind(AssertUnwindSafe(|| live(seed, options))).map_err(|panic| {
        let reason = text_of(&*panic);
        let again = format!("cargo run --release -p gridkv-sim -- --standalone --seed {seed:#x}");
        say(&format!("seed {seed:#018x} failed: {reason}\n{options:?}\n    {again}"));
        Failure { seed, reason }
    })
}

fn live(seed: u64, options: NodeOptions) -> Done {
    let node = &Rc::new(RefCell::new(Node::new(options)));
    serve(node, 1, workload::load);
    // Records on disk are not in memory after this.
    node.borrow_mut().restart();
    properties::work_is_bounded(node);
    for _ in 0..options.life_count {
        node.borrow_mut().begin_faults();
        serve(node, options.client_count, workload::client);
        node.borrow_mut().restart();
        serve(node, 1, workload::read_all);
    }
    let node = &mut *node.borrow_mut();
    properties::check(&node.history, &mut node.report);
    fanout::run(seed, &mut node.report);
    Done { hash: node.history.hash(), report: std::mem::take(&mut node.report) }
}

/// Runs the node until its clients have ended, or it has crashed.
fn serve(node: &SharedNode, client_count: usize, client: impl AsyncFn(Connection)) {
    let connections = (0..client_count).map(|_| Connection::open(node));
    let mut clients: Vec<_> = connections.map(|it| (it.core, Box::pin(client(it)))).collect();
    while !clients.is_empty() {
        let Some(turn) = node.borrow_mut().begin_turn() else { return };
        clients.retain_mut(|(core, client)| {
            let context = &mut Context::from_waker(Waker::noop());
            let is_running = node.borrow().cores[*core].is_some();
            is_running && (*core != turn || client.as_mut().poll(context).is_pending())
        });
        node.borrow_mut().end_turn(turn);
        properties::each_request_ends(&node.borrow());
    }
    properties::lock_without_holder_is_free(&mut node.borrow_mut());
}

/// Checks that a batch of `seed_count` seeds has met what it is made for.
///
/// # Panics
///
/// When it has not.
pub fn assert_busy(report: &Report, seed_count: u64) {
    let events = [
        "crashes",
        "stopped cores",
        "clock jumps",
        "declined reads",
        "aborts by WATCH",
        "evictions",
        "shared reads",
        "walks over ranges",
        "pub/sub: throttled publishers",
        "pub/sub: subscribers complete",
        "pub/sub: subscribers Backlog",
        "pub/sub: subscribers MissedMessages",
    ];
    let errors = ["errors: DISKFULL", "errors: MISCONF", "errors: UNKNOWN"];
    let checks = [
        "checked: isolation",
        "checked: order",
        "checked: renames",
        "checked: walks",
        "checked: snapshots",
    ];
    for what in [&events[..], &errors, &checks].concat() {
        assert!(report.get(what) >= seed_count / 100, "too few {what}:\n{report}");
    }
}
