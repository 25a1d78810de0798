//! Every request completes, regardless of what the disks and the other cores do.

use crate::standalone::node::Node;

/// Twelve simulated seconds, after which the cores name what is stuck.
const ITERATION_COUNT_MAX: u64 = 120_000;

pub(in crate::standalone) fn each_request_completes(node: &Node) {
    if node.iteration_count >= node.last_reply_at + ITERATION_COUNT_MAX {
        let queues: Vec<_> =
            node.cores.iter().flatten().map(|core| (core.queue_lengths(), core.stalls())).collect();
        panic!("a request never completed: {queues:?}");
    }
}
