//! The `record_history` binary: runs transfers between accounts on a cluster of processes under
//! faults, and prints the history in the format that `tests/histories` checks.
//!
//! Requires root and iproute2. `TESTED_SERVER` selects the `gridkv` binary. Pauses and errors are
//! reported but not judged, because they depend on the machine's load.

#![forbid(unsafe_code)]

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use clap::{Arg, ArgAction, Command, value_parser};
use gridkv_tests::client::{encode, integer, items, text};
use gridkv_tests::cluster::failover::{CallOutcome, FailoverClient};
use gridkv_tests::cluster::{Cluster, Endpoint, Spec};
use gridkv_tests::network::{Conditions, Network};
use gridkv_tests::process::{eprint_line, print_line};

const TAG_COUNT: u64 = 32;
const CLIENTS_PER_NODE: usize = 3;
const FAULTS: [&str; 5] = ["kill -9", "SIGSTOP", "cannot send", "cannot receive", "join"];
const SCRIPT: &str =
    "return {redis.call('DECRBY', KEYS[1], ARGV[1]), redis.call('INCRBY', KEYS[2], ARGV[1])}";

/// What one client observed during one fault.
#[derive(Default)]
struct Observed {
    history: Vec<String>,
    errors: Vec<String>,
    longest_ns: i64,
}

fn run_client(node: Endpoint, origin: Instant, is_done: &AtomicBool) -> Observed {
    let (mut client, mut observed) = (FailoverClient::new(vec![node], None), Observed::default());
    let now = || origin.elapsed().as_nanos() as i64;
    let random = |count: u64| RandomState::new().hash_one(()) % count;
    while !is_done.load(Ordering::Relaxed) {
        sleep(Duration::from_millis(random(10)));
        let (tag, kind, call_time) = (random(TAG_COUNT), random(3), now());
        let amount = if kind == 0 { 0 } else { 1 + random(1_000) as i64 };
        let [a, b, by] = &[format!("{{{tag}}}a"), format!("{{{tag}}}b"), amount.to_string()];
        let outcome = match kind {
            0 => client.call(&["MGET", a, b]),
            1 => client.call(&["EVAL", SCRIPT, "2", a, b, by]),
            _ => {
                let lines = [&["MULTI"][..], &["DECRBY", a, by], &["INCRBY", b, by], &["EXEC"]];
                client.pipeline(&lines.map(encode).concat(), lines.len())
            }
        };
        observed.longest_ns = observed.longest_ns.max(now() - call_time);
        let number = |it| if kind == 0 { text(it).parse().unwrap_or(0) } else { integer(it) };
        let result = match &outcome {
            CallOutcome::Value(reply) => {
                let [from, to] = [0, 1].map(|at| number(&items(reply)[at]));
                format!(" {} {from} {to}", now())
            }
            CallOutcome::Unknown(error) if amount > 0 => {
                observed.errors.push(error.clone());
                String::new()
            }
            CallOutcome::Unknown(error) | CallOutcome::Refused(error) => {
                observed.errors.push(error.clone());
                continue;
            }
        };
        observed.history.push(format!("{tag} {amount} {call_time}{result}"));
    }
    observed
}

fn add_node(cluster: &mut Cluster, network: &mut Network) {
    let index = cluster.add_node(cluster.members.first().map(|it| it.address));
    // Members with different numbers of shards divide the slots differently.
    cluster.members[index].set("--cores", ["2", "2", "1"][index % 3]);
    network.attach(&mut cluster.members[index], index).expect("the node gets an address");
}

/// Injects a fault, ends it, and waits until the cluster has recovered.
fn inject(
    fault: &str,
    victim: usize,
    phase: Duration,
    cluster: &mut Cluster,
    network: &mut Network,
) {
    let cut_if = |is_cut| if is_cut { Conditions::partitioned() } else { Conditions::default() };
    sleep(phase);
    match fault {
        "kill -9" => cluster.members[victim].kill(),
        "SIGSTOP" => cluster.members[victim].pause(),
        "cannot send" => network.set_all(|from, _| cut_if(from == victim)),
        "cannot receive" => network.set_all(|_, to| cut_if(to == victim)),
        _ => add_node(cluster, network),
    }
    sleep(phase);
    if fault == "SIGSTOP" {
        cluster.members[victim].resume();
    }
    network.heal();
    cluster.start_all();
    sleep(phase);
}

fn record_history(node_count: usize, phase: Duration, is_shared: bool) -> Vec<String> {
    let mut network = Network::build(node_count as u8 + 1, 1).expect("root can create a network");
    let sharing = if is_shared { "--shared-batches 0" } else { "--shared-batches off" };
    let spec = Spec::file().with("--request-timeout 1s --pinned false").with(sharing);
    let mut cluster = Cluster::new(0, &spec);
    (0..node_count).for_each(|_| add_node(&mut cluster, &mut network));
    cluster.start_all();
    let (origin, mut history) = (Instant::now(), Vec::new());
    for (fault, victim) in FAULTS.into_iter().zip((0..node_count).cycle()) {
        let (is_done, nodes) = (&AtomicBool::new(false), cluster.endpoints());
        let (mut longest_ns, mut errors) = (0, Vec::new());
        std::thread::scope(|scope| {
            let nodes = nodes.into_iter().enumerate().cycle().take(node_count * CLIENTS_PER_NODE);
            let spawn =
                |(index, node)| (index, scope.spawn(move || run_client(node, origin, is_done)));
            let clients: Vec<_> = nodes.map(spawn).collect();
            let injected =
                scope.spawn(|| inject(fault, victim, phase, &mut cluster, &mut network)).join();
            is_done.store(true, Ordering::Relaxed);
            injected.expect("the cluster recovers");
            for (index, client) in clients {
                let observed = client.join().expect("all replies are well formed");
                history.extend(observed.history);
                if index != victim || fault == "join" {
                    longest_ns = longest_ns.max(observed.longest_ns);
                    errors.extend(observed.errors);
                }
            }
        });
        let (pause, count, first) =
            (longest_ns / 1_000_000, errors.len(), errors.first().map_or("", |it| it));
        eprint_line(&format!("{fault}: others paused {pause} ms, {count} errors {first}"));
    }
    let shared_count = cluster.shared_command_count();
    eprint_line(&format!("{shared_count} commands ran in shared batches"));
    assert_eq!(shared_count > 0, is_shared, "the history covers the requested kind of batch");
    history
}

fn main() {
    let nodes = Arg::new("nodes").long("nodes").value_name("N").default_value("3");
    let phase = Arg::new("phase").long("phase").value_name("DURATION").default_value("3s");
    let shared = Arg::new("shared").long("shared").action(ArgAction::SetTrue);
    let matches = Command::new("record_history")
        .about("Prints a history of transfers on a cluster under faults.")
        .arg(nodes.value_parser(value_parser!(u8).range(3..=9)).help("initial number of nodes"))
        .arg(
            phase.value_parser(humantime::parse_duration).help("time before, in and after a fault"),
        )
        .arg(shared.help("use shared batches whenever possible, instead of never"))
        .get_matches();
    let node_count: u8 = *matches.get_one("nodes").expect("the option has a default");
    let phase = *matches.get_one("phase").expect("the option has a default");
    print_line(&record_history(node_count.into(), phase, matches.get_flag("shared")).join("\n"));
}
