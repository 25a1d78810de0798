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
pub fn detections(options: Options, count: usize, kill_count: usize) -> Detections {
    assert!(count > 1);
    let mut sim = Simulation::cluster(options, count);
    let mut rng = fastrand::Rng::with_seed(options.seed);
    let mut times_by_kill = Detections { first: Vec::new(), last: Vec::new() };
    for _ in 0..kill_count {
        sim.run_for(Duration::from_millis(rng.u64(5_000..15_000)));
        sim.take_observations();
        let victim = rng.usize(..count);
        let (id, killed_at) = (sim.local(victim).id, sim.now());
        sim.kill(victim);
        let is_detected = |it: &Simulation| {
            it.running().all(|node| it.state_seen_by(node, victim) == Some(State::Dead))
        };
        let detected = sim.run_until(TIMEOUT, is_detected);
        assert!(detected.is_some(), "seed {:#x}: death of {id} went undetected", options.seed);
        let is_death = |observation: &&Observation| match observation.output {
            SwimOutput::Changed(member) => member.id == id && member.state == State::Dead,
            _ => false,
        };
        let observations = sim.take_observations();
        let times =
            observations.iter().filter(is_death).map(|it| it.at.saturating_since(killed_at));
        times_by_kill.first.push(times.clone().min().expect("a node detected the failure"));
        times_by_kill.last.push(times.max().expect("a node detected the failure"));
        sim.start(victim, Simulation::address(victim));
        sim.input(victim, Input::Join(&[Simulation::address((victim + 1) % count)]));
        let has_rejoined = |it: &Simulation| {
            it.running().all(|node| it.state_seen_by(node, victim) == Some(State::Alive))
        };
        assert!(sim.run_until(TIMEOUT, has_rejoined).is_some(), "{id} did not rejoin");
    }
    times_by_kill.first.sort_unstable();
    times_by_kill.last.sort_unstable();
    times_by_kill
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
pub fn false_positives(options: Options, count: usize, time: Duration) -> FalsePositives {
    let mut sim = Simulation::cluster(Options { loss_percent: 0, ..options }, count);
    sim.run_for(Duration::from_secs(10));
    sim.take_observations();
    sim.set_loss(options.loss_percent);
    let failed_before = sim.total(|it| it.failed_probe_count);
    let sent_before = sim.total(|it| it.datagram_out_count);
    let mut totals = FalsePositives::default();
    let mut last_declared = std::collections::BTreeMap::new();
    let end = sim.now() + time;
    while sim.now() < end {
        sim.run_for(Duration::from_secs(1));
        for observation in sim.take_observations() {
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
    totals.failed_probe_count = sim.total(|it| it.failed_probe_count) - failed_before;
    totals.datagram_count = sim.total(|it| it.datagram_out_count) - sent_before;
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
pub fn join(options: Options, count: usize) -> Join {
    let mut sim = Simulation::new(options);
    let seeds = [0, 1, 2].map(Simulation::address);
    for _ in 0..count {
        let node = sim.add_node();
        sim.input(node, Input::Join(&seeds));
    }
    let converged = sim.run_until(TIMEOUT * 5, Simulation::has_converged);
    let datagram_count = sim.total(|it| it.datagram_out_count);
    let exchange_count = sim.total(|it| it.exchange_out_count);
    let joiner = sim.add_node();
    sim.input(joiner, Input::Join(&seeds));
    let joined = sim.run_until(TIMEOUT * 5, Simulation::has_converged);
    Join {
        converged_after: converged.expect("the nodes converge"),
        datagram_count,
        exchange_count,
        late_join_after: joined.expect("all nodes know the joining node"),
    }
}
