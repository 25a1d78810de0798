//! Randomized test: a cluster must recover from arbitrary faults.

use std::net::SocketAddr;

use super::*;

/// A cluster under fault injection, with the state needed to undo the faults.
struct FaultInjector {
    simulation: Simulation,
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
        let simulation = Simulation::cluster(Options { config, ..Options::lan(seed) }, count);
        let seeds = (0..count).map(Simulation::address).collect();
        Self { simulation, rng, seeds, is_paused: vec![false; count] }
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
            self.simulation.start_at_wall(node, address, wall_ms);
        } else {
            self.simulation.start(node, address);
        }
        self.simulation.input(node, Input::Join(&self.seeds));
    }

    fn fault(&mut self) {
        let node = self.rng.usize(..self.count());
        let is_running = self.simulation.swim(node).is_some();
        match self.rng.u32(0..9) {
            0 | 1 if is_running => self.kill(node),
            2 if is_running && !self.is_paused[node] => {
                self.simulation.input(node, Input::Leave);
                self.simulation.run_for(Duration::from_millis(self.rng.u64(..1_000)));
                self.kill(node);
            }
            0..=3 if !is_running => self.start(node),
            4 if is_running && !self.is_paused[node] => {
                self.simulation.pause(node);
                self.is_paused[node] = true;
            }
            4 | 5 if self.is_paused[node] => self.resume(node),
            6 => self.simulation.set_side(node, self.rng.u8(0..2)),
            7 => self.simulation.set_loss(self.rng.u32(0..40)),
            _ => {}
        }
    }

    fn kill(&mut self, node: usize) {
        self.simulation.kill(node);
        self.is_paused[node] = false;
    }

    fn resume(&mut self, node: usize) {
        self.simulation.resume(node);
        self.is_paused[node] = false;
    }

    /// Stops all faults, and ensures that some node runs at a seed address, as in any real cluster.
    fn end(&mut self) {
        self.simulation.heal();
        self.simulation.set_loss(0);
        for node in 0..self.count() {
            if self.is_paused[node] {
                self.resume(node);
            }
            let is_at_home = self.simulation.own(node).address == Simulation::address(node);
            if node == 0 && !is_at_home && self.simulation.swim(node).is_some() {
                self.kill(node);
            }
            if self.simulation.swim(node).is_none() {
                self.simulation.start(node, Simulation::address(node));
                self.simulation.input(node, Input::Join(&self.seeds));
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
        injector.simulation.run_for(time);
        injector.fault();
    }
    injector.end();
    let simulation = &mut injector.simulation;
    let converged = simulation.run_until(SECOND * 120, Simulation::has_converged);
    assert!(converged.is_some(), "seed {seed}: no convergence after the faults stopped");
    simulation.run_for(SECOND * 20);
    simulation.take_observations();
    let probes_before = simulation.total(|it| it.probe_count);
    let datagrams_before = simulation.total(|it| it.datagram_out_count);
    simulation.run_for(SECOND * 20);
    assert!(simulation.has_converged(), "seed {seed}: convergence does not last");
    assert_eq!(simulation.take_observations(), [], "seed {seed}");
    let probes = simulation.total(|it| it.probe_count) - probes_before;
    let datagrams = simulation.total(|it| it.datagram_out_count) - datagrams_before;
    // In addition to regular probes, nodes may still probe dead members that they remember.
    assert!(datagrams <= 2 * probes + 40, "seed {seed}: {datagrams} for {probes} probes");
}

#[test]
fn cluster_recovers_from_random_faults() {
    for seed in 0..300 {
        check_recovery_from_faults(seed);
    }
}
