//! Every request completes, regardless of what the disks and the other cores do.

use crate::standalone::node::Node;

/// Ten simulated seconds.
const ITERATION_COUNT_MAX: u64 = 100_000;

pub(in crate::standalone) fn each_request_completes(node: &Node) {
    let queues =
        || node.cores.iter().flatten().map(|core| core.queue_lengths()).collect::<Vec<_>>();
    assert!(
        node.iteration_count < node.last_reply_at + ITERATION_COUNT_MAX,
        "a request never ends: {:?}",
        queues()
    );
}
