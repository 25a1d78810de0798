//! SWIM scenarios for whole clusters on a simulated network.

mod random_faults;

use gridkv_cluster::swim::*;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// Returns a cluster that has been running for five seconds.
fn settled_cluster(options: Options, count: usize) -> Simulation {
    let mut sim = Simulation::cluster(options, count);
    sim.run_for(SECOND * 5);
    sim
}

fn all_see(sim: &Simulation, other: usize, state: State) -> bool {
    sim.running().all(|node| sim.state_seen_by(node, other) == Some(state))
}

fn deaths(observations: &[Observation]) -> usize {
    let outputs = observations.iter().map(|it| &it.output);
    outputs
        .filter(|it| matches!(it, SwimOutput::Changed(SwimMember { state: State::Dead, .. })))
        .count()
}

fn conflicts(observations: &[Observation]) -> Vec<(usize, SocketAddr)> {
    let conflicts = observations.iter().filter_map(|it| match it.output {
        SwimOutput::Conflict { address } => Some((it.node, address)),
        _ => None,
    });
    conflicts.collect()
}

fn await_convergence(sim: &mut Simulation, time_max: Duration) -> Duration {
    sim.run_until(time_max, Simulation::has_converged).expect("the nodes converge in time")
}

#[test]
#[ignore = "slow"]
fn killed_node_is_dead_within_three_seconds() {
    let mut worst = Duration::ZERO;
    for seed in 0..300 {
        let mut sim = Simulation::cluster(Options::lan(seed), 3);
        sim.run_for(SECOND * 5 + Duration::from_millis(seed * 37));
        sim.kill(2);
        let detected = sim.run_until(SECOND * 3, |it| all_see(it, 2, State::Dead));
        worst = worst.max(detected.unwrap_or_else(|| panic!("seed {seed}: undetected")));
    }
    assert!(worst > SECOND, "{worst:?} leaves no time to refute");
}

/// A flood of forged datagrams, or a firewall, may block all datagrams without affecting TCP links.
#[test]
#[ignore = "slow"]
fn links_keep_members_alive_without_datagrams() {
    for (seed, count) in [(0, 3), (1, 3), (2, 5), (3, 12)] {
        let mut sim = settled_cluster(Options::lan(seed), count);
        sim.take_observations();
        sim.set_loss(100);
        sim.run_for(SECOND * 120);
        assert_eq!(deaths(&sim.take_observations()), 0, "seed {seed}");
        // A paused process keeps its connections open, but must still be detected.
        sim.pause(count - 1);
        let others = |it: &Simulation| {
            (0..count - 1).all(|node| it.state_seen_by(node, count - 1) == Some(State::Dead))
        };
        let detected = sim.run_until(SECOND * 60, others);
        assert!(detected.is_some(), "seed {seed}: the pause went undetected");
    }
}

#[test]
fn idle_cluster_sends_only_probes_and_exchanges() {
    let mut sim = settled_cluster(Options::lan(1), 3);
    let probes_before = sim.total(|it| it.probe_count);
    let datagrams_before = sim.total(|it| it.datagram_out_count);
    let exchanges_before = sim.total(|it| it.exchange_out_count);
    sim.run_for(SECOND * 60);
    let probes = sim.total(|it| it.probe_count) - probes_before;
    assert!(probes <= 3 * 60_000 / 350 + 3);
    // Expect one ping and one ack per probe, and almost no other datagrams.
    let datagrams = sim.total(|it| it.datagram_out_count) - datagrams_before;
    assert!(datagrams <= 2 * probes + 3);
    let exchanges = sim.total(|it| it.exchange_out_count) - exchanges_before;
    assert!((6..=2 * 3 * 60 / 5).contains(&exchanges), "{exchanges} exchanges");
}

#[test]
fn node_joins_through_any_member() {
    let mut sim = Simulation::cluster(Options::lan(2), 5);
    for seed in 0..5 {
        let node = sim.add_node();
        sim.input(node, Input::Join(&[Simulation::address(seed)]));
        assert!(await_convergence(&mut sim, SECOND * 2) < SECOND);
    }
    assert_eq!(deaths(&sim.take_observations()), 0);
}

#[test]
fn start_order_does_not_matter() {
    let mut sim = Simulation::new(Options::lan(3));
    // The seed of both nodes starts an hour after they do.
    for _ in 0..2 {
        let node = sim.add_node();
        sim.input(node, Input::Join(&[Simulation::address(2)]));
    }
    sim.run_for(SECOND * 3_600);
    assert!(sim.total(|it| it.exchange_out_count) < 2 * 3_600);
    sim.add_node();
    await_convergence(&mut sim, Config::lan().seed_retry_max * 2);
}

#[test]
fn separately_started_halves_merge() {
    let mut sim = Simulation::new(Options::lan(4));
    let seeds: Vec<SocketAddr> = (0..4).map(Simulation::address).collect();
    for node in 0..4 {
        sim.add_node();
        sim.set_side(node, u8::from(node >= 2));
        sim.input(node, Input::Join(&seeds));
    }
    sim.run_for(SECOND * 30);
    assert_eq!(sim.state_seen_by(0, 1), Some(State::Alive));
    assert_eq!(sim.state_seen_by(0, 2), None);
    sim.heal();
    await_convergence(&mut sim, Config::lan().seed_recheck_interval * 2);
}

#[test]
#[ignore = "slow"]
fn partition_heals_without_new_deaths() {
    for count in [3, 10, 40] {
        let mut sim = Simulation::cluster(Options::lan(5), count);
        for node in 0..count {
            sim.set_side(node, u8::from(node >= count / 2));
        }
        sim.run_for(SECOND * 120);
        assert_eq!(sim.state_seen_by(0, count - 1), Some(State::Dead));
        assert_eq!(sim.state_seen_by(count - 1, 0), Some(State::Dead));
        sim.heal();
        sim.take_observations();
        // Each dead member is probed once every few intervals. The first one to reply reveals the
        // rest.
        await_convergence(&mut sim, Config::lan().exchange_interval * 2);
        assert_eq!(deaths(&sim.take_observations()), 0, "{count} nodes");
    }
}

#[test]
#[ignore = "slow"]
fn small_partitioned_cluster_merges_within_seconds() {
    for seed in 0..20 {
        let mut sim = Simulation::cluster(Options::lan(seed), 5);
        (2..5).for_each(|node| sim.set_side(node, 1));
        sim.run_for(SECOND * 20);
        assert_eq!(sim.state_seen_by(0, 4), Some(State::Dead));
        sim.heal();
        await_convergence(&mut sim, SECOND * 4);
    }
}

#[test]
fn long_partition_heals_through_the_seeds() {
    let config = Config { forget_after: SECOND * 30, ..Config::lan() };
    let mut sim = Simulation::cluster(Options { config, ..Options::lan(6) }, 5);
    sim.set_side(4, 1);
    sim.run_for(SECOND * 300);
    assert_eq!(sim.state_seen_by(0, 4), None);
    assert_eq!(sim.state_seen_by(4, 0), None);
    sim.heal();
    await_convergence(&mut sim, SECOND * 10);
}

/// A node that has forgotten all members, and has been forgotten by them, rejoins without seeds.
#[test]
fn forgotten_node_returns_without_seeds() {
    let config = Config { forget_after: SECOND * 30, ..Config::lan() };
    let mut sim = Simulation::cluster(Options { config, ..Options::lan(6) }, 5);
    sim.input(4, Input::Join(&[]));
    for node in 0..4 {
        sim.input(node, Input::Join(&[Simulation::address(0)]));
    }
    sim.set_side(4, 1);
    sim.run_for(SECOND * 300);
    assert_eq!(sim.state_seen_by(0, 4), None);
    sim.heal();
    await_convergence(&mut sim, Config::lan().exchange_interval * 3);
}

/// A node restarts immediately, at the same or a different address.
#[test]
fn node_restarts_at_any_address() {
    for (seed, address) in [(7, 2), (8, 9)] {
        let mut sim = settled_cluster(Options::lan(seed), 5);
        sim.kill(2);
        sim.run_for(Duration::from_millis(300));
        sim.start(2, Simulation::address(address));
        sim.input(2, Input::Join(&[Simulation::address(4)]));
        assert!(await_convergence(&mut sim, SECOND * 5) < SECOND * 2);
        sim.run_for(SECOND * 30);
        let observations = sim.take_observations();
        assert_eq!(deaths(&observations), 0);
        assert_eq!(conflicts(&observations), []);
        assert!(sim.has_converged());
    }
}

#[test]
fn node_returns_with_an_earlier_clock() {
    for address in [2, 9] {
        let mut sim = settled_cluster(Options::lan(9), 5);
        sim.kill(2);
        sim.run_for(SECOND);
        sim.start_at_wall(2, Simulation::address(address), 1_000);
        sim.input(2, Input::Join(&[Simulation::address(4)]));
        let has_rejoined = |it: &Simulation| {
            let expected = Simulation::address(address);
            it.running().all(|node| {
                let member = it.swim(node).and_then(|swim| swim.member(MemberId(3)));
                member.is_some_and(|it| it.address == expected && it.state == State::Alive)
            })
        };
        assert!(sim.run_until(SECOND * 5, has_rejoined).is_some());
        assert_eq!(conflicts(&sim.take_observations()), []);
    }
}

#[test]
#[ignore = "slow"]
fn paused_node_rejoins_without_declaring_deaths() {
    for seed in 10..20 {
        let mut sim = settled_cluster(Options::lan(seed), 5);
        sim.pause(1);
        sim.run_for(SECOND * 30);
        assert_eq!(deaths(&sim.take_observations()), 4, "the others declare it dead");
        sim.resume(1);
        assert!(await_convergence(&mut sim, SECOND * 10) < SECOND * 2);
        sim.run_for(SECOND * 30);
        assert_eq!(deaths(&sim.take_observations()), 0);
        assert!(sim.has_converged());
    }
}

#[test]
fn short_pause_is_not_a_failure() {
    let mut sim = Simulation::cluster(Options::lan(21), 5);
    for _ in 0..20 {
        sim.run_for(SECOND * 5);
        sim.pause(1);
        sim.run_for(Duration::from_millis(900));
        sim.resume(1);
    }
    assert_eq!(deaths(&sim.take_observations()), 0);
}

#[test]
fn joining_nodes_never_learn_of_dead_members() {
    let mut sim = Simulation::cluster(Options::lan(22), 6);
    sim.kill(5);
    sim.input(4, Input::Leave);
    sim.run_for(SECOND);
    sim.kill(4);
    sim.run_for(SECOND * 10);
    let joiner = sim.add_node();
    sim.input(joiner, Input::Join(&[Simulation::address(0)]));
    sim.run_for(SECOND * 60);
    assert!(sim.has_converged());
    assert_eq!(sim.state_seen_by(joiner, 5), None);
    assert_eq!(sim.state_seen_by(joiner, 4), None);
}

#[test]
fn resumed_node_does_not_resurrect_forgotten_member() {
    let config = Config { forget_after: SECOND * 20, ..Config::lan() };
    let mut sim = settled_cluster(Options { config, ..Options::lan(23) }, 6);
    sim.pause(1);
    sim.kill(5);
    sim.run_for(SECOND * 60);
    assert_eq!(sim.state_seen_by(0, 5), None, "the member is forgotten");
    sim.take_observations();
    sim.resume(1);
    sim.run_for(SECOND * 60);
    assert!(sim.has_converged());
    for Observation { node, output, .. } in sim.take_observations() {
        let is_ghost = matches!(output, SwimOutput::Changed(it) if it.id == MemberId(6));
        assert!(node == 1 || !is_ghost, "node {node}: {output:?}");
    }
}

#[test]
fn leave_spreads_quickly_and_is_not_a_death() {
    let mut sim = settled_cluster(Options::lan(24), 20);
    sim.take_observations();
    sim.input(7, Input::Leave);
    sim.run_for(Duration::from_millis(50));
    sim.kill(7);
    let detected = sim.run_until(SECOND * 5, |it| all_see(it, 7, State::Left));
    assert!(detected.expect("all nodes see the departure") < SECOND);
    sim.run_for(SECOND * 30);
    assert_eq!(deaths(&sim.take_observations()), 0);
}

/// If two processes share an identity, the later one is notified of the conflict.
#[test]
fn later_duplicate_identity_gets_the_conflict() {
    for loss_percent in [0, 20] {
        let mut sim = settled_cluster(Options { loss_percent, ..Options::lan(25) }, 4);
        let duplicate = sim.add_node_with_id(MemberId(3));
        sim.input(duplicate, Input::Join(&[Simulation::address(0)]));
        sim.run_for(SECOND * 15);
        let reported = conflicts(&sim.take_observations());
        assert!(!reported.is_empty());
        let expected = (duplicate, Simulation::address(2));
        assert!(reported.iter().all(|it| *it == expected), "{reported:?}");
        // The driver stops the later process, after which the first one is a member again.
        sim.kill(duplicate);
        await_convergence(&mut sim, SECOND * 30);
    }
}

#[test]
#[ignore = "slow"]
fn two_hundred_nodes_converge_quickly() {
    let joined = join(Options::lan(26), 200);
    assert!(joined.converged_after < SECOND * 20, "{joined:?}");
}

#[test]
#[ignore = "slow"]
fn ten_percent_loss_causes_no_deaths() {
    for seed in 27..32 {
        let mut sim = Simulation::cluster(Options::lan(seed), 3);
        sim.set_loss(10);
        sim.take_observations();
        sim.run_for(SECOND * 1_200);
        assert_eq!(deaths(&sim.take_observations()), 0, "seed {seed}");
        assert!(sim.total(|it| it.suspicion_count) > 0);
    }
}

#[test]
#[ignore = "slow"]
fn same_seed_produces_the_same_events() {
    let run = |seed| {
        let options = Options { loss_percent: 20, ..Options::lan(seed) };
        let mut sim = Simulation::cluster(options, 10);
        sim.kill(3);
        sim.run_for(SECOND * 30);
        sim.hash()
    };
    assert_eq!(run(1), run(1));
    assert_ne!(run(1), run(2));
}

/// Gossip alone would take a minute for a thousand nodes, because a datagram holds only about 30
/// updates.
#[test]
#[ignore = "slow"]
fn mass_start_converges_in_seconds() {
    let joined = join(Options::lan(25), 150);
    assert!(joined.converged_after < SECOND * 4, "{joined:?}");
    assert!(joined.late_join_after < SECOND * 2, "{joined:?}");
}
