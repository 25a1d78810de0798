//! Measures failure detection time, false positives, and the time for a large cluster to form.

use std::time::Duration;

use gridkv_cluster::swim::{Input, State, SwimOutput};

use super::{Observation, Options, Simulation};

const TIMEOUT: Duration = Duration::from_secs(120);

/// Failure detection times, one per kill.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Detections {
    /// Time until the first node declared the victim dead, in ascending order.
    pub first: Vec<Duration>,
    /// Time until the last node did so, in ascending order.
    pub last: Vec<Duration>,
}

/// Kills `kill_count` nodes of a `count`-node cluster one at a time, restarting each once all
/// others consider it dead.
///
/// # Panics
///
/// Panics if some node does not notice a kill or a restart within two minutes.
#[must_use]
pub fn detections(options: Options, count: usize, kill_count: usize) -> Detections {
    assert!(count > 1);
    let mut simulation = Simulation::cluster(options, count);
    let mut rng = fastrand::Rng::with_seed(options.seed);
    let mut found = Detections { first: Vec::new(), last: Vec::new() };
    for _ in 0..kill_count {
        simulation.run_for(Duration::from_millis(rng.u64(5_000..15_000)));
        simulation.take_observations();
        let killed = rng.usize(..count);
        let (id, killed_at) = (simulation.own(killed).id, simulation.now());
        simulation.kill(killed);
        let is_detected =
            |it: &Simulation| it.running().all(|node| it.sees(node, killed) == Some(State::Dead));
        let detected = simulation.run_until(TIMEOUT, is_detected);
        assert!(detected.is_some(), "seed {:#x}: death of {id} went undetected", options.seed);
        let is_death = |observation: &&Observation| match observation.output {
            SwimOutput::Changed(member) => member.id == id && member.state == State::Dead,
            _ => false,
        };
        let observations = simulation.take_observations();
        let times =
            observations.iter().filter(is_death).map(|it| it.at.saturating_since(killed_at));
        found.first.push(times.clone().min().expect("a node detected the failure"));
        found.last.push(times.max().expect("a node detected the failure"));
        simulation.start(killed, Simulation::address(killed));
        simulation.input(killed, Input::Join(&[Simulation::address((killed + 1) % count)]));
        let has_rejoined =
            |it: &Simulation| it.running().all(|node| it.sees(node, killed) == Some(State::Alive));
        assert!(simulation.run_until(TIMEOUT, has_rejoined).is_some(), "{id} did not rejoin");
    }
    found.first.sort_unstable();
    found.last.sort_unstable();
    found
}

/// Number of times that running nodes were declared dead.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FalsePositives {
    /// Number of times that any node declared a running node dead.
    pub declaration_count: usize,
    /// Like `declaration_count`, but declarations about the same node within ten seconds count as
    /// one.
    pub death_count: usize,
    /// Number of unanswered probes.
    pub failed_probe_count: u64,
    /// Datagrams sent.
    pub datagram_count: u64,
}

/// Runs `count` nodes for `time` on a network that loses `options.loss_percent` percent of
/// datagrams.
#[must_use]
pub fn false_positives(options: Options, count: usize, time: Duration) -> FalsePositives {
    let mut simulation = Simulation::cluster(Options { loss_percent: 0, ..options }, count);
    simulation.run_for(Duration::from_secs(10));
    simulation.take_observations();
    simulation.set_loss(options.loss_percent);
    let failed_before = simulation.total(|it| it.failed_probe_count);
    let sent_before = simulation.total(|it| it.datagram_out_count);
    let mut totals = FalsePositives::default();
    let mut last_declared = std::collections::BTreeMap::new();
    let end = simulation.now() + time;
    while simulation.now() < end {
        simulation.run_for(Duration::from_secs(1));
        for observation in simulation.take_observations() {
            let SwimOutput::Changed(member) = observation.output else { continue };
            if member.state != State::Dead {
                continue;
            }
            totals.declaration_count += 1;
            let last = last_declared.insert(member.id, observation.at);
            let is_same = last
                .is_some_and(|it| observation.at.saturating_since(it) < Duration::from_secs(10));
            totals.death_count += usize::from(!is_same);
        }
    }
    totals.failed_probe_count = simulation.total(|it| it.failed_probe_count) - failed_before;
    totals.datagram_count = simulation.total(|it| it.datagram_out_count) - sent_before;
    totals
}

/// Time and traffic needed to form a large cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Join {
    /// Time from the start until every node knows every other node.
    pub converged_after: Duration,
    /// Datagrams sent until then.
    pub datagram_count: u64,
    /// Exchanges sent until then.
    pub exchange_count: u64,
    /// Time from the start of an additional node until it and all other nodes know each other.
    pub late_join_after: Duration,
}

/// Starts `count` nodes simultaneously, with the first three as seeds, and then starts one more.
///
/// # Panics
///
/// Panics if the nodes do not converge within ten minutes.
#[must_use]
pub fn join(options: Options, count: usize) -> Join {
    let mut simulation = Simulation::new(options);
    let seeds = [0, 1, 2].map(Simulation::address);
    for _ in 0..count {
        let node = simulation.add();
        simulation.input(node, Input::Join(&seeds));
    }
    let converged = simulation.run_until(TIMEOUT * 5, Simulation::has_converged);
    let datagram_count = simulation.total(|it| it.datagram_out_count);
    let exchange_count = simulation.total(|it| it.exchange_out_count);
    let joiner = simulation.add();
    simulation.input(joiner, Input::Join(&seeds));
    let joined = simulation.run_until(TIMEOUT * 5, Simulation::has_converged);
    Join {
        converged_after: converged.expect("the nodes converge"),
        datagram_count,
        exchange_count,
        late_join_after: joined.expect("all nodes know the joining node"),
    }
}
