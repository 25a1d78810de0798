//! Once every client has received its replies or has stopped with its core, no key remains locked
//! and no request is waiting.

use crate::standalone::node::Node;

const ITERATION_COUNT_MAX: u64 = 100_000;

pub(in crate::standalone) fn lock_without_holder_is_free(node: &mut Node) {
    for _ in 0..ITERATION_COUNT_MAX {
        let is_delivered = node.mailboxes.iter().flatten().all(|mailbox| mailbox.is_empty());
        let mut cores = node.cores.iter().flatten();
        if is_delivered && cores.all(|core| core.is_idle() && core.waiting_bytes() == 0) {
            let core = node.cores.iter().flatten().next().expect("a core is running");
            let memory = core.budget().working_memory().borrow();
            assert_eq!(
                (memory.pooled_bytes(), memory.queue_len()),
                (0, 0),
                "working memory leaked"
            );
            return;
        }
        let Some(core) = node.begin_iteration() else { return };
        node.end_iteration(core);
    }
    panic!("a lock or a request leaked after all clients finished");
}
