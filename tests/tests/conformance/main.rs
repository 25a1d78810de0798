//! Checks that a command means the same on every route, in every setup, and in Valkey.
//!
//! The [`cases`] are generated from the command table, so a new command needs no code here. Each case
//! runs by several [`routes`], and every [aspect](observation::Aspect) of it is compared with a
//! *reference*: the same request, sent alone to a node with one core. That node is in turn compared with
//! Valkey. The [`exceptions`] are the only differences that pass.

mod cases;
mod exceptions;
mod keyless;
mod observation;
mod routes;

use std::collections::{BTreeMap, BTreeSet};

use gridkv_core::exec::Flag;
use gridkv_tests::cluster::{Cluster, Spec};
use gridkv_tests::eventually;
use gridkv_tests::node::Node;
use gridkv_tests::redis::Redis;
use gridkv_tests::server::ServerProcess;

use self::cases::{CASES, Case};
use self::exceptions::{Context, are_equivalent};
use self::observation::{Aspect, Observation, Run, Server, Trial};
use self::routes::Route;

/// For each type, a request that waits for a new element under `KEY`.
const WAITERS: [(&str, &str); 3] = [
    ("list", "BLPOP KEY 40"),
    ("zset", "BZPOPMIN KEY 40"),
    ("stream", "XREAD BLOCK 40000 STREAMS KEY $"),
];

/// A case and a route.
type Plan = Vec<(&'static Case, Route)>;

/// Returns every case by the main routes, and the first case of each command by all routes.
fn full_plan() -> Plan {
    let mut plan = Plan::new();
    for cases in CASES.iter() {
        plan.extend(cases.iter().flat_map(|case| Route::MAIN.map(|route| (case, route))));
        plan.extend(Route::VARIANTS.map(|route| (&cases[0], route)));
    }
    plan
}

/// Returns a part of the full plan, in which every command still takes every main route. Different numbers
/// select different parts.
fn sample_plan(number: usize) -> Plan {
    let mut plan = Plan::new();
    for (cases, turn) in CASES.iter().zip(number..) {
        // The first case changes the most.
        plan.extend(Route::MAIN.map(|route| (&cases[0], route)));
        for index in [2 * turn, 2 * turn + 1] {
            plan.push((&cases[0], Route::VARIANTS[index % Route::VARIANTS.len()]));
            let case = &cases[cases.len() - 1 - index % cases.len()];
            plan.push((case, Route::MAIN[index % Route::MAIN.len()]));
        }
    }
    plan
}

/// Runs a plan without hash tags, and returns its observations.
fn observe(server: &Server, plan: &Plan) -> Vec<Observation> {
    let trials =
        plan.iter().zip(0..).map(|((case, route), it)| Trial::new(case, *route, it, false));
    let mut run = Run::new(server, trials.collect());
    // A server with one thread has sent all messages before its next reply.
    run.update_messages();
    run.observations
}

/// Returns what each case of the plan must do by its route.
fn reference(plan: &Plan) -> Vec<Observation> {
    let basis =
        |(case, route): &(&'static Case, Route)| (*case, exceptions::reference_route(*route));
    let mut distinct: Plan = Vec::new();
    let mut indexes = BTreeMap::new();
    for (case, route) in plan.iter().map(basis) {
        indexes.entry((std::ptr::from_ref(case), route)).or_insert_with(|| {
            distinct.push((case, route));
            distinct.len() - 1
        });
    }
    let node = Node::on_one_core();
    let observations = observe(&Server { addresses: vec![node.address], database: 0 }, &distinct);
    let index_of = |(case, route): (&Case, Route)| indexes[&(std::ptr::from_ref(case), route)];
    plan.iter().map(|it| observations[index_of(basis(it))].clone()).collect()
}

/// Returns the blocking requests that a trial must serve: one for each collection that it creates.
fn waiters(trial: &Trial, expected: &Observation) -> Vec<(usize, &'static str)> {
    let states = expected[&Aspect::State].split(" ; ");
    let mut waiters = Vec::new();
    for (index, (state, fixture)) in states.zip(&trial.case.fixtures).enumerate() {
        let is_new = fixture.requests("").next().is_none() && !state.starts_with("stream [  ]");
        let waiter = WAITERS.iter().find(|it| is_new && state.starts_with(it.0));
        waiters.extend(waiter.map(|it| (index, it.1)));
    }
    waiters
}

/// Describes the differences that no exception covers, once for each command and aspect.
fn differences(run: &Run, expected: &[Observation], context: Context) -> Vec<String> {
    let mut found: BTreeMap<_, (Vec<Route>, String)> = BTreeMap::new();
    for ((trial, seen), expected) in run.trials.iter().zip(&run.observations).zip(expected) {
        for (aspect, seen) in seen {
            let Some(expected) = expected.get(aspect) else { continue };
            if !are_equivalent(context, trial, *aspect, [expected, seen]) {
                let example =
                    format!("{}\n    expected {expected}\n    seen     {seen}", trial.case);
                let entry = found.entry((*aspect, trial.case.command.name));
                let (routes, _) = entry.or_insert((Vec::new(), example));
                routes.extend(Some(trial.route).filter(|it| !routes.contains(it)));
            }
        }
    }
    let describe =
        |((aspect, _), (routes, example))| format!("{aspect:?} by {routes:?}: {example}");
    found.into_iter().map(describe).collect()
}

/// Runs a plan, and fails unless the server does what is expected.
fn check(server: &Server, context: Context, plan: &Plan, mut expected: Vec<Observation>) {
    let new_trial = |(case, route): (&'static Case, Route), number: usize| {
        // In a sharded cluster, untagged keys take other paths, and only one of them can be used at a time.
        let has_tag =
            context == Context::Sharded && (case.fixtures.len() > 1 || number.is_multiple_of(3));
        Trial::new(case, route, number, has_tag)
    };
    let mut trials: Vec<_> =
        plan.iter().zip(0..).map(|(it, number)| new_trial(*it, number)).collect();
    for (index, entry) in plan.iter().enumerate() {
        let mut trial = new_trial(*entry, trials.len());
        trial.waiters = waiters(&trial, &expected[index]);
        if !trial.waiters.is_empty() {
            expected.push([(Aspect::Waiters, "served ".repeat(trial.waiters.len()))].into());
            trials.push(trial);
        }
    }
    assert!(trials.len() > plan.len());
    let mut run = Run::new(server, trials);
    let mut found = Vec::new();
    // Only messages that are still in transit can change the outcome.
    eventually(|| {
        run.update_messages();
        found = differences(&run, &expected, context);
        !found.iter().all(|it| it.starts_with("Events") || it.starts_with("Invalidations"))
            || found.is_empty()
    });
    assert!(found.is_empty(), "{} differences:\n{}", found.len(), found.join("\n"));
}

fn check_node(node: &Node, database: usize, plan: &Plan) {
    let server = Server { addresses: vec![node.address], database };
    check(&server, Context::Node, plan, reference(plan));
    keyless::check(&server, Context::Node);
}

fn check_cluster(options: &str, database: usize, context: Context, plan: &Plan) {
    let cluster = Cluster::start_ready(3, &Spec::default().with(options));
    let addresses = cluster.endpoints().iter().filter_map(|it| it.address()).collect();
    let server = Server { addresses, database };
    check(&server, context, plan, reference(plan));
    keyless::check(&server, context);
}

#[test]
fn routes_agree_on_two_cores() {
    check_node(&Node::on_two_cores(), 0, &sample_plan(0));
}

#[test]
#[ignore = "slow"]
fn routes_agree_on_cold_keys() {
    check_node(&Node::cold(), 0, &full_plan());
}

#[test]
#[ignore = "slow"]
fn routes_agree_in_a_numbered_database() {
    check_node(&Node::on_two_cores(), 2, &sample_plan(1));
}

/// In a cluster, the periodic retry of blocked clients would hide a lost wake-up.
#[test]
#[ignore = "slow"]
fn routes_agree_on_a_single_database_node() {
    let node =
        ServerProcess::start(&["--cores", "2", "--pinned", "false", "--database-0", "single"]);
    let (server, plan) = (Server { addresses: vec![node.address], database: 0 }, sample_plan(5));
    check(&server, Context::Node, &plan, reference(&plan));
}

#[test]
#[ignore = "slow"]
fn routes_agree_in_a_sharded_cluster() {
    check_cluster("--storage file", 0, Context::Sharded, &sample_plan(2));
}

/// A client's node usually has no replica of the key, and its store cannot tell that without reading the disk.
#[test]
#[ignore = "slow"]
fn routes_agree_without_local_replicas() {
    check_cluster("--storage lsm --replicas 1", 0, Context::Sharded, &sample_plan(6));
}

/// The deletion of an untagged key has effects besides its writes, because other replicas may have the key.
#[test]
#[ignore = "slow"]
fn failed_scripts_leave_untagged_keys_unchanged() {
    let mut plan = Plan::new();
    for cases in CASES.iter() {
        let single = cases.iter().filter(|it| it.fixtures.len() == 1);
        let writes = single.filter(|it| it.command.has(Flag::Write)).take(4);
        // At least one of two consecutive trials has no hash tag.
        plan.extend(writes.flat_map(|case| [(case, Route::ScriptRaisingError); 2]));
    }
    // A plan must have a trial that serves a blocked client.
    let pushes = CASES.iter().flatten().filter(|it| it.command.name.eq_ignore_ascii_case("lpush"));
    plan.extend(pushes.map(|case| (case, Route::Alone)));
    check_cluster("--storage memory", 0, Context::Sharded, &plan);
}

#[test]
#[ignore = "slow"]
fn routes_agree_in_a_single_database() {
    let options = "--storage file --cache 1MiB --database-0 single";
    check_cluster(options, 0, Context::OneSlot, &sample_plan(3));
}

#[test]
#[ignore = "slow"]
fn routes_agree_in_a_replicated_numbered_database() {
    check_cluster("--storage memory", 2, Context::OneSlot, &sample_plan(4));
}

/// Redis is the reference for the requests that Valkey rejects and GridKV accepts.
#[test]
#[ignore = "needs Valkey and Redis"]
fn peers_agree_on_every_route() {
    let on = |address| Server { addresses: vec![address], database: 0 };
    let mut plan = full_plan();
    plan.retain(|(case, _)| !case.command.name.starts_with("gridkv|"));
    let [valkey, redis] = [Redis::valkey(), Redis::start("redis-server-8")];
    let mut expected = observe(&on(valkey.address), &plan);
    let is_rejected = |it: &Observation| it.get(&Aspect::Reply).is_some_and(|it| it == "-ERR");
    let rejected = plan.iter().zip(&expected).filter(|it| is_rejected(it.1));
    let rejected: BTreeSet<_> = rejected.map(|it| std::ptr::from_ref(it.0.0)).collect();
    let indexes: Vec<_> =
        (0..plan.len()).filter(|it| rejected.contains(&std::ptr::from_ref(plan[*it].0))).collect();
    let second_plan = indexes.iter().map(|it| plan[*it]).collect();
    for (index, observation) in indexes.into_iter().zip(observe(&on(redis.address), &second_plan)) {
        expected[index] = observation;
    }
    let node = Node::on_one_core();
    check(&on(node.address), Context::Peer, &plan, expected);
}
