//! Measures the cost of each consistency level on degraded networks, for the table in
//! `engine/docs/consistency.md`.
//!
//! Three nodes, `a`, `b` and `c`, use the memory backend so that disks do not affect the results.
//! Clients at all levels query one of them concurrently, each with one request in flight. Every
//! `SET` uses a new key. After each network profile, the links are healed and every acknowledged
//! write must be present.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use fastrand::Rng;
use gridkv_core::resp::Value;

use super::{Conditions, Network};
use crate::client::{ok, text};
use crate::cluster::failover::{CallOutcome, FailoverClient};
use crate::cluster::key_model::{KeyModel, WriteOutcome};
use crate::cluster::load::Counter;
use crate::cluster::{Cluster, Endpoint, Spec};

const LEVELS: [&str; 4] = ["one", "quorum", "all", "linearizable"];
const COMMANDS: [&str; 3] = ["GET", "SET", "INCR"];
const CLIENTS_PER_LEVEL: usize = 4;
/// Minimum time between the starts of two requests of one client.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// Number of counters per client. It is large enough that every node leads some of them.
const COUNTER_COUNT: usize = 16;
const VALUE_LEN: usize = 1_000;
/// Time for which reads may still fail after the network has healed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

const A: usize = 0;
const C: usize = 2;

/// The options of a measurement.
#[derive(Clone, Debug)]
pub struct Options {
    /// Duration per network profile.
    pub duration: Duration,
    /// The random seed for the links and the clients.
    pub seed: u64,
    /// The transport between the nodes.
    pub transport: String,
    /// Only profiles whose names contain this text are measured.
    pub only: String,
}

/// A network profile: its name, the node that clients query, and the link conditions by sender and
/// receiver.
type Profile = (&'static str, usize, fn(usize, usize) -> Conditions);

const PROFILES: [Profile; 11] = [
    ("undisturbed", A, |_, _| Conditions::default()),
    ("round trips of 10 ms", A, |_, _| Conditions::delayed(5)),
    ("10 ms, and up to 20 ms of jitter each way", A, |_, _| Conditions {
        jitter: Duration::from_millis(20),
        ..Conditions::delayed(5)
    }),
    ("10 ms, 10 % reordered", A, |_, _| Conditions { reordering: 0.1, ..Conditions::delayed(5) }),
    ("10 ms, 1 % lost", A, |_, _| Conditions { loss: 0.01, ..Conditions::delayed(5) }),
    ("10 ms, 10 % lost", A, |_, _| Conditions { loss: 0.1, ..Conditions::delayed(5) }),
    ("10 ms, 1 Mbit/s", A, |_, _| Conditions {
        bits_per_second: Some(1_000_000),
        ..Conditions::delayed(5)
    }),
    ("another node is 80 ms away", A, distant_node),
    ("this node is 80 ms away", C, distant_node),
    ("one-way cut to one other node", A, |from, to| cut_if((from, to) == (A, C))),
    ("one-way cut to both others", A, |from, _| cut_if(from == A)),
];

fn distant_node(from: usize, to: usize) -> Conditions {
    Conditions::delayed(if from == C || to == C { 40 } else { 0 })
}

fn cut_if(is_cut: bool) -> Conditions {
    if is_cut { Conditions::partitioned() } else { Conditions::default() }
}

/// Measures all network profiles and prints a Markdown table line by line.
///
/// # Errors
///
/// Returns an error if the network cannot be created, a reply is wrong, an acknowledged write is
/// lost, or `interrupted` is set.
pub fn run(
    options: &Options,
    interrupted: &AtomicBool,
    print_line: fn(&str),
) -> Result<(), String> {
    let mut rng = Rng::with_seed(options.seed);
    let mut network = Network::build(3, rng.u64(..))?;
    // Use the server's default timeout, which the table assumes.
    let spec = Spec::memory().with("--request-timeout 1s --pinned false --transport");
    let mut cluster = Cluster::new(3, &spec.with(&options.transport));
    for (host, member) in cluster.members.iter_mut().enumerate() {
        network.attach(member, host)?;
    }
    let first = cluster.members[A].address.to_string();
    cluster.members[1..].iter_mut().for_each(|member| member.set("--join", &first));
    cluster.start_all();
    let headings = LEVELS.join("` | `");
    print_line(&format!("| network | | `{headings}` |\n|---|---|---:|---:|---:|---:|"));
    let (mut numbers, mut acked_count, mut samples_min) = (0.., 0, usize::MAX);
    for (name, target, conditions) in PROFILES.iter().filter(|it| it.0.contains(&options.only)) {
        cluster.wait_until_healthy();
        cluster.wait_until_ready();
        let endpoint = cluster.members[*target].endpoint();
        let levels = LEVELS.iter().flat_map(|level| [level; CLIENTS_PER_LEVEL]);
        let client =
            |(level, number)| MeasuringClient::new(&endpoint, level, number, options, rng.fork());
        let mut clients: Vec<MeasuringClient> =
            levels.copied().zip(&mut numbers).map(client).collect();
        network.set_all(conditions);
        let deadline = Instant::now() + options.duration;
        let should_stop = || Instant::now() > deadline || interrupted.load(Ordering::Relaxed);
        run_concurrently(&mut clients, |client| client.run(&should_stop))
            .map_err(|it| format!("{name}: {it}"))?;
        if interrupted.load(Ordering::Relaxed) {
            return Err("interrupted".to_owned());
        }
        network.heal();
        let other = cluster.members[1].endpoint();
        run_concurrently(&mut clients, |client| client.verify(&other))
            .map_err(|it| format!("{name}: {it}"))?;
        acked_count += clients.iter().map(MeasuringClient::written_count).sum::<usize>();
        for (index, command) in COMMANDS.iter().enumerate() {
            let cells = clients.chunks(CLIENTS_PER_LEVEL).map(|it| Cell::merge(it, index));
            let cells: Vec<Cell> = cells.collect();
            samples_min = cells.iter().map(Cell::count).fold(samples_min, usize::min);
            let cells: Vec<String> = cells.iter().map(Cell::format).collect();
            let name = if index == 0 { name } else { "" };
            print_line(&format!("| {name} | `{command}` | {} |", cells.join(" | ")));
        }
    }
    if samples_min == usize::MAX {
        return Err(format!("no network has `{}` in its name", options.only));
    }
    print_line(&format!(
        "\nMilliseconds, p50 / p99 of the requests that succeeded; at least {samples_min} requests in each cell.\n\
         {} packets were lost. {acked_count} writes were acknowledged, and all of them are there.",
        network.lost_count()
    ));
    Ok(())
}

/// Runs `work` for all clients concurrently.
fn run_concurrently(
    clients: &mut [MeasuringClient],
    work: impl Fn(&mut MeasuringClient) -> Result<(), String> + Sync,
) -> Result<(), String> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = clients.iter_mut().map(|it| scope.spawn(|| work(it))).collect();
        threads.into_iter().try_for_each(|it| it.join().expect("a client does not panic"))
    })
}

/// The results of one command at one level.
#[derive(Clone, Debug, Default)]
struct Cell {
    /// Latencies of the successful requests. Failed requests are only counted.
    latencies: Vec<Duration>,
    failed_count: usize,
}

impl Cell {
    fn merge(clients: &[MeasuringClient], command: usize) -> Self {
        let cells = || clients.iter().map(|client| &client.cells[command]);
        let mut latencies: Vec<_> = cells().flat_map(|cell| &cell.latencies).copied().collect();
        latencies.sort_unstable();
        Self { latencies, failed_count: cells().map(|cell| cell.failed_count).sum() }
    }

    fn count(&self) -> usize {
        self.latencies.len() + self.failed_count
    }

    fn format(&self) -> String {
        if self.latencies.is_empty() {
            return "all fail".to_owned();
        }
        let [median, tail] = [50, 99].map(|percent| {
            let time = self.latencies[self.latencies.len() * percent / 100].as_secs_f64() * 1e3;
            format!("{time:.*}", usize::from(time < 9.95))
        });
        match 100.0 * self.failed_count as f64 / self.count() as f64 {
            0.0 => format!("{median} / {tail}"),
            share => format!("{median} / {tail}, {share:.1} % fail"),
        }
    }
}

/// A client, with its writes and measurements.
struct MeasuringClient {
    caller: FailoverClient,
    level: &'static str,
    rng: Rng,
    key_model: KeyModel,
    /// Number of keys that it has tried to write.
    key_count: usize,
    counters: [Counter; COUNTER_COUNT],
    /// One cell for each of [`COMMANDS`], of which all but the first are writes.
    cells: [Cell; COMMANDS.len()],
}

impl MeasuringClient {
    fn new(to: &Endpoint, level: &'static str, number: u16, options: &Options, rng: Rng) -> Self {
        let key_count_max = options.duration.div_duration_f64(REQUEST_INTERVAL) as usize + 1;
        Self {
            caller: FailoverClient::new(vec![to.clone()], Some(level)),
            level,
            rng,
            key_model: KeyModel::new(number, key_count_max),
            key_count: 0,
            counters: Default::default(),
            cells: Default::default(),
        }
    }

    fn written_count(&self) -> usize {
        self.cells[1..].iter().map(|cell| cell.latencies.len()).sum()
    }

    fn counter_name(&self, index: usize) -> String {
        format!("{}:count", self.key_model.key_name(index))
    }

    fn run(&mut self, should_stop: &(impl Fn() -> bool + Sync)) -> Result<(), String> {
        for step in [Self::set, Self::get, Self::increment].iter().cycle() {
            // Add jitter, or all clients would send their requests at the same moments.
            let next_at =
                Instant::now() + REQUEST_INTERVAL + REQUEST_INTERVAL.mul_f64(self.rng.f64() / 2.0);
            if should_stop() {
                break;
            }
            step(self)?;
            std::thread::sleep(next_at.saturating_duration_since(Instant::now()));
        }
        Ok(())
    }

    fn timed_call(&mut self, args: &[&[u8]]) -> CallOutcome {
        let command = COMMANDS.iter().position(|it| it.as_bytes() == args[0]);
        let cell = &mut self.cells[command.expect("the table has the command")];
        let sent_at = Instant::now();
        let outcome = self.caller.call(args);
        match outcome {
            CallOutcome::Value(_) => cell.latencies.push(sent_at.elapsed()),
            CallOutcome::Refused(_) | CallOutcome::Unknown(_) => cell.failed_count += 1,
        }
        outcome
    }

    fn set(&mut self) -> Result<(), String> {
        let key = self.key_count;
        let name = self.key_model.key_name(key);
        let (write, value) = self.key_model.start_write(false, VALUE_LEN);
        let value = value.expect("a SET has a value");
        let write_outcome = match self.timed_call(&[b"SET", name.as_bytes(), &value]) {
            CallOutcome::Value(reply) if reply == ok() => WriteOutcome::Applied,
            CallOutcome::Value(other) => return Err(format!("{name}: SET returned {other:?}")),
            CallOutcome::Refused(_) => WriteOutcome::Refused,
            CallOutcome::Unknown(_) => WriteOutcome::Unknown,
        };
        self.key_model.finish_write(key, write, write_outcome);
        self.key_count += 1;
        Ok(())
    }

    fn get(&mut self) -> Result<(), String> {
        let key = self.rng.usize(..self.key_count);
        match self.timed_call(&[b"GET", self.key_model.key_name(key).as_bytes()]) {
            // Every level except `one` is guaranteed to see the write.
            CallOutcome::Value(reply) if self.level != "one" => {
                self.key_model.check_get(key, &reply, false)
            }
            _ => Ok(()),
        }
    }

    fn increment(&mut self) -> Result<(), String> {
        let index = self.rng.usize(..COUNTER_COUNT);
        match self.timed_call(&[b"INCR", self.counter_name(index).as_bytes()]) {
            CallOutcome::Value(Value::Integer(number)) => {
                return self.counters[index].observe(number, true);
            }
            CallOutcome::Value(other) => return Err(format!("INCR returned {other:?}")),
            CallOutcome::Unknown(_) => self.counters[index].record_unknown(),
            CallOutcome::Refused(_) => {}
        }
        Ok(())
    }

    /// Reads all written keys at level `all`, because a write at `one` may exist on only one
    /// replica.
    fn verify(&mut self, endpoint: &Endpoint) -> Result<(), String> {
        let mut caller = FailoverClient::new(vec![endpoint.clone()], Some("all"));
        for key in 0..self.key_count {
            let reply = read_with_retry(&mut caller, &self.key_model.key_name(key))?;
            self.key_model.check_get(key, &reply, false)?;
        }
        for index in 0..COUNTER_COUNT {
            let name = self.counter_name(index);
            let number = text(&read_with_retry(&mut caller, &name)?).parse().unwrap_or(0);
            self.counters[index].observe(number, false).map_err(|it| format!("{name}: {it}"))?;
        }
        Ok(())
    }
}

/// Reads a key, retrying until the links have recovered.
fn read_with_retry(caller: &mut FailoverClient, name: &str) -> Result<Value, String> {
    let started_at = Instant::now();
    loop {
        match caller.call(&["GET", name]) {
            CallOutcome::Value(reply) => return Ok(reply),
            _ if started_at.elapsed() < RECOVERY_TIMEOUT => std::thread::sleep(REQUEST_INTERVAL),
            failure => return Err(format!("{name} cannot be read: {failure:?}")),
        }
    }
}
