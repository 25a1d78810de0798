//! A background load: clients that write and read while nodes fail, and record the replies.
//!
//! Each client has its own keys, its own counter, and one outstanding request. If its node does not
//! reply or rejects a request, the client fails over to its next node.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use fastrand::Rng;
use gridkv_core::resp::Value;

use super::failover::{CallOutcome, FailoverClient};
use super::member::{Endpoint, Member};
use crate::client::{Client, ok};
use crate::key_model::{KeyModel, WriteOutcome};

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
    acked_count: AtomicU64,
    /// The text of the latest error.
    last_error: Mutex<String>,
}

/// One client's keys, counter and outages.
#[derive(Debug)]
pub struct ClientState {
    /// The model of its keys.
    pub key_model: KeyModel,
    /// Its counter.
    pub counter: Counter,
    /// Outages, each from the first failed request to the next successful reply.
    pub outages: Vec<(Instant, Instant)>,
}

/// A counter that only one client increments.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counter {
    acked: u64,
    unknown: u64,
    /// The largest value that was read.
    last: u64,
}

impl Counter {
    /// Records an increment with an unknown outcome.
    pub fn record_unknown(&mut self) {
        self.unknown += 1;
    }

    /// Checks an observed value. `is_increment` is set if the value is the reply to an increment.
    ///
    /// # Errors
    ///
    /// Returns a description of the mismatch if the counter cannot have this value.
    pub fn observe(&mut self, number: i64, is_increment: bool) -> Result<(), String> {
        let found = u64::try_from(number).map_err(|_| format!("negative count {number}"))?;
        if is_increment {
            self.acked += 1;
        }
        let range = self.acked..=self.acked + self.unknown;
        let has_regressed = found < self.last || is_increment && found == self.last;
        if has_regressed || !range.contains(&found) {
            return Err(format!("impossible count {found} (increment: {is_increment}): {self:?}"));
        }
        self.last = found;
        Ok(())
    }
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
            key_model: KeyModel::new(client, options.key_count),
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
        for (state, endpoints) in states.into_iter().zip(&options.endpoints) {
            let progress = Arc::new(Progress::default());
            let mut client = LoadClient {
                state,
                caller: FailoverClient::new(endpoints.clone(), None),
                rng: rng.fork(),
                progress: Arc::clone(&progress),
                failing_since: None,
            };
            let should_stop = Arc::clone(&should_stop);
            clients.push(progress);
            threads.push(std::thread::spawn(move || {
                while !should_stop.load(Ordering::Acquire) {
                    client.step()?;
                }
                client.record_success();
                Ok(client.state)
            }));
        }
        Self { clients, should_stop, threads }
    }

    /// Waits until every client has made `count` consecutive successful requests, counting from
    /// now.
    ///
    /// # Panics
    ///
    /// Panics on a timeout, or if a client detects a wrong reply.
    pub fn wait_for_streak(&self, description: &str, count: u64) {
        for progress in &self.clients {
            progress.streak.store(0, Ordering::Release);
        }
        let deadline = Instant::now() + crate::DEADLINE;
        while self.clients.iter().any(|it| it.streak.load(Ordering::Acquire) < count) {
            assert!(!self.has_failed(), "a client received a wrong reply");
            assert!(Instant::now() < deadline, "{description}: timed out: {}", self.last_errors());
            std::thread::sleep(RETRY_DELAY);
        }
    }

    /// Returns `true` if a client has detected a wrong reply.
    pub fn has_failed(&self) -> bool {
        self.threads.iter().any(JoinHandle::is_finished)
    }

    /// Returns the number of writes acknowledged so far.
    pub fn acked_count(&self) -> u64 {
        self.clients.iter().map(|progress| progress.acked_count.load(Ordering::Acquire)).sum()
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
    for client in clients {
        let verified = client.verify(&mut connection, level == "linearizable");
        verified.unwrap_or_else(|error| panic!("{} at {level}: {error}", member.name));
    }
}

struct LoadClient {
    state: ClientState,
    caller: FailoverClient,
    rng: Rng,
    progress: Arc<Progress>,
    failing_since: Option<Instant>,
}

impl LoadClient {
    fn step(&mut self) -> Result<(), String> {
        let key = self.rng.usize(..self.state.key_model.key_count());
        match self.rng.u8(..100) {
            0..25 => self.read(key),
            25..40 => self.increment(),
            kind => self.write(key, kind < 50),
        }
    }

    fn write(&mut self, key: usize, is_deletion: bool) -> Result<(), String> {
        let name = self.state.key_model.key_name(key);
        let (write, bytes) = self.state.key_model.start_write(is_deletion, self.rng.usize(..200));
        let outcome = match &bytes {
            Some(bytes) => self.call(&[b"SET", name.as_bytes(), bytes]),
            None => self.call(&[b"DEL", name.as_bytes()]),
        };
        let write_outcome = match outcome {
            CallOutcome::Value(reply)
                if reply == ok() || matches!(reply, Value::Integer(0 | 1)) =>
            {
                self.progress.acked_count.fetch_add(1, Ordering::Release);
                WriteOutcome::Applied
            }
            CallOutcome::Value(other) => return Err(format!("{name}: returned {other:?}")),
            CallOutcome::Refused(_) => WriteOutcome::Refused,
            CallOutcome::Unknown(_) => WriteOutcome::Unknown,
        };
        self.state.key_model.finish_write(key, write, write_outcome);
        Ok(())
    }

    fn read(&mut self, key: usize) -> Result<(), String> {
        let name = self.state.key_model.key_name(key);
        match self.call(&[b"GET", name.as_bytes()]) {
            CallOutcome::Value(reply) => self.state.key_model.check_get(key, &reply, false),
            CallOutcome::Refused(_) | CallOutcome::Unknown(_) => Ok(()),
        }
    }

    fn increment(&mut self) -> Result<(), String> {
        let name = self.state.counter_name();
        match self.call(&[b"INCR", name.as_bytes()]) {
            CallOutcome::Value(Value::Integer(number)) => {
                self.progress.acked_count.fetch_add(1, Ordering::Release);
                let seen = self.state.counter.observe(number, true);
                seen.map_err(|error| format!("{name}: {error}"))
            }
            CallOutcome::Value(other) => Err(format!("{name}: INCR returned {other:?}")),
            CallOutcome::Unknown(_) => {
                self.state.counter.record_unknown();
                Ok(())
            }
            CallOutcome::Refused(_) => Ok(()),
        }
    }

    fn call(&mut self, args: &[&[u8]]) -> CallOutcome {
        let sent_at = Instant::now();
        let outcome = self.caller.call(args);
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
            self.state.outages.push((since, Instant::now()));
        }
    }
}

impl ClientState {
    /// Returns the number of applied writes.
    pub fn acked_count(&self) -> u64 {
        self.key_model.applied_count + self.counter.acked
    }

    /// Returns the key name of the counter.
    pub fn counter_name(&self) -> String {
        format!("{}:count", self.key_model.key_name(0))
    }

    /// Reads all of the client's keys and checks their values.
    ///
    /// # Errors
    ///
    /// Returns a description of the first key with an impossible value.
    pub fn verify(&mut self, connection: &mut Client, settles: bool) -> Result<(), String> {
        let reads = (0..self.key_model.key_count())
            .map(|key| format!("GET {}", self.key_model.key_name(key)));
        for (key, reply) in connection.pipeline(reads).into_iter().enumerate() {
            self.key_model.check_get(key, &reply, settles)?;
        }
        let name = self.counter_name();
        let number = match connection.cmd(&format!("GET {name}")) {
            Value::Null => 0,
            Value::Bulk(text) => String::from_utf8_lossy(&text).parse().unwrap_or(-1),
            other => return Err(format!("GET returned {other:?}")),
        };
        let mut counter = self.counter;
        counter.observe(number, false).map_err(|error| format!("{name}: {error}"))?;
        if settles {
            self.counter = counter;
        }
        Ok(())
    }

    /// Returns the longest period without a successful reply.
    pub fn longest_outage(&self) -> Duration {
        self.outages.iter().map(|(from, to)| *to - *from).max().unwrap_or_default()
    }
}
