//! A background load: clients that write and read while nodes fail, and record the replies.
//!
//! Each client has its own keys, its own counter, and one outstanding request. If its node does not
//! reply or rejects a request, the client fails over to its next node.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use fastrand::Rng;

use super::failover::{CallOutcome, FailoverClient};
use super::member::{Endpoint, Member};
use crate::client::Client;
use crate::key_model::{Command, Consistency, Counter, KeyModel, Op, Request, Span};

/// Pause after a failed request.
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// The options of a load.
#[derive(Clone, Debug)]
pub struct Options {
    /// The nodes of each client, in the order in which it uses them.
    pub endpoints: Vec<Vec<Endpoint>>,
    /// Number of keys per client.
    pub key_count: usize,
    /// The seed of all random choices.
    pub seed: u64,
}

/// The progress that a client publishes while it runs.
#[derive(Debug, Default)]
struct Progress {
    /// Number of consecutive successful requests.
    streak: AtomicU64,
    /// The text of the latest error.
    last_error: Mutex<String>,
}

/// One client's keys, counter and outages.
#[derive(Debug)]
pub struct ClientState {
    /// The model of its keys.
    pub key_model: KeyModel,
    counter: Counter,
    /// Outages, each from the first failed request to the next successful reply.
    pub outages: Vec<(Instant, Instant)>,
}

/// A running load. Dropping it stops the clients.
#[derive(Debug)]
pub struct Load {
    clients: Vec<Arc<Progress>>,
    should_stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<ClientState, String>>>,
}

impl Load {
    /// Starts clients that have written nothing yet.
    #[must_use]
    pub fn start(options: &Options) -> Self {
        let state = |(client, _)| ClientState {
            key_model: KeyModel::new("book", client, options.key_count),
            counter: Counter::default(),
            outages: Vec::new(),
        };
        Self::resume((0_u16..).zip(&options.endpoints).map(state).collect(), options)
    }

    /// Starts clients that continue from the state of an earlier load.
    pub fn resume(states: Vec<ClientState>, options: &Options) -> Self {
        let mut rng = Rng::with_seed(options.seed);
        let should_stop = Arc::new(AtomicBool::new(false));
        let (mut clients, mut threads) = (Vec::new(), Vec::new());
        for (mut state, endpoints) in states.into_iter().zip(&options.endpoints) {
            let progress = Arc::new(Progress::default());
            let mut caller = Caller {
                client: FailoverClient::new(endpoints.clone(), None),
                progress: Arc::clone(&progress),
                failing_since: None,
                outages: Vec::new(),
            };
            let mut rng = rng.fork();
            let should_stop = Arc::clone(&should_stop);
            clients.push(progress);
            threads.push(std::thread::spawn(move || {
                while !should_stop.load(Ordering::Acquire) {
                    state.step(&mut caller, &mut rng)?;
                }
                caller.record_success();
                state.outages.extend(caller.outages);
                Ok(state)
            }));
        }
        Self { clients, should_stop, threads }
    }

    /// Waits until every client has made `count` consecutive successful requests, counting from
    /// now.
    ///
    /// # Panics
    ///
    /// Panics if the slowest client stops making progress, or if a client detects a wrong reply.
    pub fn wait_for_streak(&self, description: &str, count: u64) {
        for progress in &self.clients {
            progress.streak.store(0, Ordering::Release);
        }
        let (mut best, mut deadline) = (0, Instant::now() + crate::DEADLINE);
        loop {
            let streaks = self.clients.iter().map(|it| it.streak.load(Ordering::Acquire));
            let shortest = streaks.min().unwrap_or(count);
            if shortest >= count {
                return;
            }
            if shortest > best {
                (best, deadline) = (shortest, Instant::now() + crate::DEADLINE);
            }
            assert!(!self.has_failed(), "a client received a wrong reply");
            assert!(Instant::now() < deadline, "{description}: timed out: {}", self.last_errors());
            std::thread::sleep(RETRY_DELAY);
        }
    }

    /// Returns `true` if a client has detected a wrong reply.
    pub fn has_failed(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }

    fn last_errors(&self) -> String {
        let text = |progress: &Arc<Progress>| {
            progress.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
        };
        self.clients.iter().map(text).collect::<Vec<_>>().join("; ")
    }

    /// Stops the load and returns the state of each client.
    ///
    /// # Errors
    ///
    /// Returns the first wrong reply.
    pub fn stop(mut self) -> Result<Vec<ClientState>, String> {
        self.should_stop.store(true, Ordering::Release);
        let threads = std::mem::take(&mut self.threads);
        let panicked = |_| Err("a client panicked; see the output above".to_owned());
        threads.into_iter().map(|it| it.join().unwrap_or_else(panicked)).collect()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Release);
        for thread in std::mem::take(&mut self.threads) {
            if let Ok(Err(error)) = thread.join() {
                crate::process::eprint_line(&error);
            }
        }
    }
}

/// Asserts that a node serves possible values for the keys of all clients at `level`.
pub fn verify_clients(member: &mut Member, level: &str, clients: &mut [ClientState]) {
    let mut connection = member.connect_at(level);
    let consistency = Consistency::of_level(level);
    for client in clients {
        let verified = client.verify(&mut connection, consistency);
        verified.unwrap_or_else(|error| panic!("{} at {level}: {error}", member.name));
    }
}

/// A connection with failover that records progress and outages.
struct Caller {
    client: FailoverClient,
    progress: Arc<Progress>,
    failing_since: Option<Instant>,
    outages: Vec<(Instant, Instant)>,
}

impl Caller {
    fn call<T: AsRef<[u8]>>(&mut self, args: &[T]) -> CallOutcome {
        let sent_at = Instant::now();
        let outcome = self.client.call(args);
        if let CallOutcome::Refused(reason) | CallOutcome::Unknown(reason) = &outcome {
            let last_error = &self.progress.last_error;
            last_error.lock().unwrap_or_else(PoisonError::into_inner).clone_from(reason);
            self.progress.streak.store(0, Ordering::Release);
            self.failing_since.get_or_insert(sent_at);
            std::thread::sleep(RETRY_DELAY);
        } else {
            self.record_success();
        }
        outcome
    }

    fn record_success(&mut self) {
        self.progress.streak.fetch_add(1, Ordering::AcqRel);
        if let Some(since) = self.failing_since.take() {
            self.outages.push((since, Instant::now()));
        }
    }
}

impl ClientState {
    /// Sends one random request.
    fn step(&mut self, caller: &mut Caller, rng: &mut Rng) -> Result<(), String> {
        let key = rng.usize(..self.key_model.registers.len());
        let op = match rng.u8(..100) {
            0..25 => Op::Get,
            25..40 => {
                let (name, floor) = (self.counter_name(), self.counter.begin());
                let checked = self.counter.finish(floor, &caller.call(&["INCR", &name]));
                return checked.map_err(|error| format!("{name}: {error}"));
            }
            40..50 => Op::Delete,
            _ => self.key_model.unique_set(rng.usize(..200), None),
        };
        let send = |commands: &[Command]| Ok(caller.call(&commands[0]));
        self.key_model.call(key, &Request::Single(op), Consistency::Quorum, send).map(drop)
    }

    fn counter_name(&self) -> String {
        format!("{}:count", self.key_model.key_name(0))
    }

    /// Reads all of the client's keys and checks their values.
    fn verify(&mut self, connection: &mut Client, consistency: Consistency) -> Result<(), String> {
        let (model, sent_at) = (&mut self.key_model, Instant::now());
        let reads = (0..model.registers.len()).map(|key| format!("GET {}", model.key_name(key)));
        for (key, reply) in connection.pipeline(reads).into_iter().enumerate() {
            model.check_reply(key, &Request::GET, &reply, Span::since(sent_at), consistency)?;
        }
        let name = self.counter_name();
        let checked = self.counter.check_read(&connection.cmd(&format!("GET {name}")), consistency);
        checked.map_err(|error| format!("{name}: {error}"))
    }

    /// Returns the longest period without a successful reply.
    pub fn longest_outage(&self) -> Duration {
        self.outages.iter().map(|(from, to)| *to - *from).max().unwrap_or_default()
    }
}
