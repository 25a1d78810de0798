//! Draws the limits of a core from a seed, down to their minimum.
//!
//! With the limits of a real node, a few simulated clients would never have to wait for anything. Each
//! limit keeps its default for some seeds, because one scarce resource can hide the bugs of another
//! (Groce et al., "Swarm Testing", 2012).

use gridkv_cluster::quorum::REPLY_BYTES_MAX;
use gridkv_core::account::RequestLimits;
use gridkv_core::account::working_memory::WorkingLimits;
use gridkv_core::machine::Core;
use gridkv_core::shard::view::TaskLimits;
use gridkv_storage::replica::BACKLOG_BYTES_MAX;

use crate::world::stream::stream;

/// The limits on the execution of requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scarcity {
    /// The time slice, unless it is the default.
    pub(crate) step_work: Option<usize>,
    tasks: TaskLimits,
    working: WorkingLimits,
    /// The longest value that a replica sends for a plain read.
    pub(crate) reply_bytes_max: usize,
    /// The size of the requests and replies that may wait for a replica's store.
    backlog_bytes_max: usize,
}

impl Scarcity {
    pub(crate) fn from_seed(seed: u64) -> Self {
        let mut rng = stream(seed, "scarcity");
        let defaults = TaskLimits::default();
        let working = RequestLimits::DEFAULT.working;
        Self {
            step_work: [Some(1), Some(20_000), None][(seed % 3) as usize],
            working: WorkingLimits {
                allowance_bytes: [1, 1_000, working.allowance_bytes][rng.usize(..3)],
                pool_bytes: [0, 20_000, working.pool_bytes][rng.usize(..3)],
                read_bytes: if stream(seed, "reads").u8(..4) == 0 { 0 } else { working.read_bytes },
            },
            tasks: TaskLimits {
                task_count: [1, 3, defaults.task_count][rng.usize(..3)],
                permit_count: [1, 2, defaults.permit_count][rng.usize(..3)],
                permit_work: [0, 2_000, defaults.permit_work][rng.usize(..3)],
            },
            reply_bytes_max: [0, REPLY_BYTES_MAX, REPLY_BYTES_MAX][rng.usize(..3)],
            backlog_bytes_max: [500, BACKLOG_BYTES_MAX, BACKLOG_BYTES_MAX][rng.usize(..3)],
        }
    }

    pub(crate) fn apply(self, core: &mut Core) {
        core.budget().limits().update(|limits| RequestLimits { working: self.working, ..limits });
        core.shards.iter_mut().for_each(|shard| shard.set_backlog_limit(self.backlog_bytes_max));
        for view in core.shards.views() {
            if let Some(work) = self.step_work {
                view.set_step_work(work);
            }
            view.set_task_limits(self.tasks);
        }
    }
}
