//! Measures the time that a large cluster needs to form.

use std::time::Duration;

use gridkv_cluster::swim::Input;

use super::{Options, Simulation};

const TIMEOUT: Duration = Duration::from_secs(600);

/// Time needed to form a large cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Join {
    /// Time from the start until every node knows every other node.
    pub converged_after: Duration,
    /// Time from the start of an additional node until it and all other nodes know each other.
    pub late_join_after: Duration,
}

/// Starts `count` nodes simultaneously, with the first three as seeds, and then starts one more.
///
/// # Panics
///
/// Panics if the nodes do not converge within ten minutes.
pub fn join(options: Options, count: usize) -> Join {
    let mut sim = Simulation::new(options);
    let seeds = [0, 1, 2].map(Simulation::address);
    for _ in 0..count {
        let node = sim.add_node();
        sim.input(node, Input::Join(&seeds));
    }
    let converged = sim.run_until(TIMEOUT, Simulation::has_converged);
    let joiner = sim.add_node();
    sim.input(joiner, Input::Join(&seeds));
    let joined = sim.run_until(TIMEOUT, Simulation::has_converged);
    Join {
        converged_after: converged.expect("the nodes converge"),
        late_join_after: joined.expect("all nodes know the joining node"),
    }
}
