//! Randomized test: a cluster must recover from arbitrary faults.

use std::net::SocketAddr;

use super::*;

/// A cluster under fault injection, with the state needed to undo the faults.
struct FaultInjector {
    sim: Simulation,
    rng: fastrand::Rng,
    seeds: Vec<SocketAddr>,
    is_paused: Vec<bool>,
}

impl FaultInjector {
    fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let count = rng.usize(3..=9);
        let forget_after = SECOND * *rng.choice(&[20, 3_600]).unwrap();
        let config = Config { forget_after, is_lifeguard: rng.u32(0..4) > 0, ..Config::lan() };
        let sim = Simulation::cluster(Options { config, ..Options::lan(seed) }, count);
        let seeds = (0..count).map(Simulation::address).collect();
        Self { sim, rng, seeds, is_paused: vec![false; count] }
    }

    fn count(&self) -> usize {
        self.seeds.len()
    }

    /// Starts a node, sometimes at a different address and sometimes with its clock set back.
    fn start(&mut self, node: usize) {
        let address = if self.rng.u32(0..4) == 0 {
            Simulation::address(node + 100 * self.rng.usize(1..5))
        } else {
            Simulation::address(node)
        };
        if self.rng.u32(0..4) == 0 {
            let wall_ms = 1_700_000_000_000 - self.rng.u64(..1_000);
            self.sim.start_at_wall(node, address, wall_ms);
        } else {
            self.sim.start(node, address);
        }
        self.sim.input(node, Input::Join(&self.seeds));
    }

    fn inject(&mut self) {
        let node = self.rng.usize(..self.count());
        let is_running = self.sim.swim(node).is_some();
        match self.rng.u32(0..9) {
            0 | 1 if is_running => self.kill(node),
            2 if is_running && !self.is_paused[node] => {
                self.sim.input(node, Input::Leave);
                self.sim.run_for(Duration::from_millis(self.rng.u64(..1_000)));
                self.kill(node);
            }
            0..=3 if !is_running => self.start(node),
            4 if is_running && !self.is_paused[node] => {
                self.sim.pause(node);
                self.is_paused[node] = true;
            }
            4 | 5 if self.is_paused[node] => self.resume(node),
            6 => self.sim.set_side(node, self.rng.u8(0..2)),
            7 => self.sim.set_loss(self.rng.u32(0..40)),
            _ => {}
        }
    }

    fn kill(&mut self, node: usize) {
        self.sim.kill(node);
        self.is_paused[node] = false;
    }

    fn resume(&mut self, node: usize) {
        self.sim.resume(node);
        self.is_paused[node] = false;
    }

    /// Stops all faults, and ensures that some node runs at a seed address, as in any real cluster.
    fn heal(&mut self) {
        self.sim.heal();
        self.sim.set_loss(0);
        for node in 0..self.count() {
            if self.is_paused[node] {
                self.resume(node);
            }
            let is_at_seed_address = self.sim.local(node).address == Simulation::address(node);
            if node == 0 && !is_at_seed_address && self.sim.swim(node).is_some() {
                self.kill(node);
            }
            if self.sim.swim(node).is_none() {
                self.sim.start(node, Simulation::address(node));
                self.sim.input(node, Input::Join(&self.seeds));
            }
        }
    }
}

/// Injects random faults for about two minutes. Afterwards the cluster must converge and send only
/// its regular traffic.
fn check_recovery_from_faults(seed: u64) {
    let mut injector = FaultInjector::new(seed);
    for _ in 0..40 {
        let time = Duration::from_millis(injector.rng.u64(10..6_000));
        injector.sim.run_for(time);
        injector.inject();
    }
    injector.heal();
    let sim = &mut injector.sim;
    let converged = sim.run_until(SECOND * 120, Simulation::has_converged);
    assert!(converged.is_some(), "seed {seed}: no convergence after the faults stopped");
    sim.run_for(SECOND * 20);
    sim.take_observations();
    let probes_before = sim.total(|it| it.probe_count);
    let datagrams_before = sim.total(|it| it.datagram_out_count);
    sim.run_for(SECOND * 20);
    assert!(sim.has_converged(), "seed {seed}: convergence does not last");
    assert_eq!(sim.take_observations(), [], "seed {seed}");
    let probes = sim.total(|it| it.probe_count) - probes_before;
    let datagrams = sim.total(|it| it.datagram_out_count) - datagrams_before;
    // In addition to regular probes, nodes may still probe dead members that they remember.
    assert!(datagrams <= 2 * probes + 40, "seed {seed}: {datagrams} for {probes} probes");
}

#[test]
#[ignore = "slow"]
fn cluster_recovers_from_random_faults() {
    for seed in 0..300 {
        check_recovery_from_faults(seed);
    }
}
