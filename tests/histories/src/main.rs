//! Runs transfers on clusters of three and five processes under faults, and checks the history for
//! linearizability with Porcupine, which shares no code with the simulator's checker.
//!
//! Requires root and iproute2. `TESTED_SERVER` selects the `gridkv` binary. Pauses and errors are
//! reported but not judged, because they depend on the machine's load.

use std::hash::{BuildHasher, RandomState};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use gridkv_tests::client::{encode, integer, items, text};
use gridkv_tests::cluster::failover::{CallOutcome, FailoverClient};
use gridkv_tests::cluster::{Cluster, Endpoint, Spec};
use gridkv_tests::network::{Conditions, Network};
use porcupine_rs::{Model, Operation, check_operations};

const TAG_COUNT: u64 = 32;
const CLIENTS_PER_NODE: usize = 3;
const FAULT_DURATION: Duration = Duration::from_secs(3);
const FAULTS: [&str; 5] = ["kill -9", "SIGSTOP", "cannot send", "cannot receive", "join"];
const SCRIPT: &str =
    "return {redis.call('DECRBY', KEYS[1], ARGV[1]), redis.call('INCRBY', KEYS[2], ARGV[1])}";

/// A transfer between the two accounts of a tag. A read transfers nothing.
#[derive(Clone, Debug)]
struct Transfer {
    tag: u64,
    amount: i64,
    /// `None` if the outcome is unknown.
    balances: Option<[i64; 2]>,
}

#[derive(Clone, Debug)]
struct Bank;

impl Model for Bank {
    /// The total amount transferred.
    type State = i64;
    type Op = Transfer;
    type Metadata = ();

    fn partition_operations(history: &[Operation<Self>]) -> Vec<Vec<Operation<Self>>> {
        let of_tag = |tag| history.iter().filter(|it| it.op.tag == tag).cloned().collect();
        (0..TAG_COUNT).map(of_tag).collect()
    }

    fn init() -> i64 {
        0
    }

    fn step(total: &i64, transfer: &Transfer) -> (bool, i64) {
        let total = total + transfer.amount;
        (transfer.balances.is_none_or(|it| it == [-total, total]), total)
    }
}

/// What one client observed during one fault.
#[derive(Default)]
struct Observed {
    history: Vec<Operation<Bank>>,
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
        let (balances, return_time) = match &outcome {
            CallOutcome::Value(reply) => (Some([0, 1].map(|at| number(&items(reply)[at]))), now()),
            CallOutcome::Unknown(error) if amount > 0 => {
                observed.errors.push(error.clone());
                (None, i64::MAX)
            }
            CallOutcome::Unknown(error) | CallOutcome::Refused(error) => {
                observed.errors.push(error.clone());
                continue;
            }
        };
        let op = Transfer { tag, amount, balances };
        observed.history.push(Operation {
            client_id: None,
            call_time,
            return_time,
            op,
            metadata: None,
        });
    }
    observed
}

fn add_node(cluster: &mut Cluster, network: &mut Network) {
    let index = cluster.add_node(cluster.members.first().map(|it| it.address));
    network.attach(&mut cluster.members[index], index).expect("the node gets an address");
}

/// Injects a fault, ends it, and waits until the cluster has recovered.
fn inject(fault: &str, victim: usize, cluster: &mut Cluster, network: &mut Network) {
    let cut_if = |is_cut| if is_cut { Conditions::partitioned() } else { Conditions::default() };
    sleep(FAULT_DURATION);
    match fault {
        "kill -9" => cluster.members[victim].kill(),
        "SIGSTOP" => cluster.members[victim].pause(),
        "cannot send" => network.set_all(|from, _| cut_if(from == victim)),
        "cannot receive" => network.set_all(|_, to| cut_if(to == victim)),
        _ => add_node(cluster, network),
    }
    sleep(FAULT_DURATION);
    if fault == "SIGSTOP" {
        cluster.members[victim].resume();
    }
    network.heal();
    cluster.start_all();
    sleep(FAULT_DURATION);
}

fn record_history(node_count: usize) -> Vec<Operation<Bank>> {
    let mut network = Network::build(node_count as u8 + 1, 1).expect("root can create a network");
    let mut cluster = Cluster::new(0, &Spec::file().with("--request-timeout 1s --pinned false"));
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
            let injected = scope.spawn(|| inject(fault, victim, &mut cluster, &mut network)).join();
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
        println!("{node_count} nodes, {fault}: others paused {pause} ms, {count} errors {first}");
    }
    history
}

fn main() {
    for node_count in [3, 5] {
        let mut history = record_history(node_count);
        assert!(check_operations(&history), "the history is not linearizable");
        println!("{node_count} nodes: {} operations are linearizable", history.len());
        // The checker must notice a transfer that was applied twice.
        let transfer = history.iter().find(|it| it.op.amount > 0 && it.op.balances.is_some());
        history.push(transfer.expect("a transfer was acknowledged").clone());
        assert!(!check_operations(&history), "a wrong history was accepted");
    }
}
