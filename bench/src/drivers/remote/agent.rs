//! Distributed load generation. Each machine runs an agent, and the controller merges their
//! histograms.
//!
//! ```text
//!   controller                         agent    JSON lines over TCP, one run per connection
//!      | -- Job -----------------------> |  connects to the target
//!      | <-------------- Ok, or error -- |
//!      | -- "go" ----------------------> |  once all are ready; closing stops the load early
//!      | <----- AgentResult, or error -- |
//! ```
//!
//! An agent sends any requests to any address that a job names, so it accepts jobs only with the
//! shared token. Traffic is not encrypted, so run agents inside the servers' network.

use std::io::ErrorKind::{Interrupted, WouldBlock};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::address::Endpoint;
use super::{POLL_INTERVAL, PhaseResult, RemoteTarget};
use crate::drivers::TargetError;
use crate::options::MeasureOptions;
use crate::pace::LoadShare;
use crate::record::Recorder;
use crate::timeline::{Timeline, WireBucket};
use crate::{error_text, interrupt, prometheus};

const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The environment variable with the secret that the agents and the controller share.
pub const TOKEN_VARIABLE: &str = "GRIDKV_BENCH_TOKEN";
const TOKEN_BYTES_MIN: usize = 16;

const JOB_BYTES_MAX: u64 = 64 << 10;
const RESULT_BYTES_MAX: u64 = 256 << 20;
const AGENT_COUNT_MAX: usize = 1_024;

/// Timeout for receiving a job, which bounds how long an unauthenticated connection can occupy an
/// agent. Also the timeout for results after a signal.
const JOB_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for all agents to read their files and connect to the target, and for results after the
/// run.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// Interval at which a blocked read checks for a signal or a timeout.
const READ_POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Serialize, Deserialize)]
struct Job {
    token: String,
    version: String,
    url: String,
    arguments: Vec<String>,
    index: usize,
    count: usize,
}

#[derive(Serialize, Deserialize)]
struct AgentResult {
    recorder: Recorder,
    buckets: Vec<WireBucket>,
    window: Duration,
    abort_reason: Option<String>,
    busy_share: f64,
    starved_share: f64,
}

fn token() -> Result<String, String> {
    let token = std::env::var(TOKEN_VARIABLE).ok().filter(|it| it.len() >= TOKEN_BYTES_MIN);
    token.ok_or_else(|| {
        format!(
            "set {TOKEN_VARIABLE} to the same {TOKEN_BYTES_MIN} or more random characters on all \
             machines"
        )
    })
}

fn send(mut stream: &TcpStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes())
}

/// Receives the next line, which must be complete within `timeout`. The peer sends nothing further
/// until it gets a reply.
fn receive<T: DeserializeOwned>(
    stream: &TcpStream,
    bytes_max: u64,
    timeout: Duration,
) -> io::Result<T> {
    let started_at = Instant::now();
    let mut input = BufReader::new(stream.take(bytes_max));
    let mut line = Vec::new();
    let mut interrupted_at = None;
    stream.set_read_timeout(Some(READ_POLL_INTERVAL))?;
    while line.last() != Some(&b'\n') {
        interrupted_at = interrupted_at.or_else(|| interrupt::is_set().then(Instant::now));
        if started_at.elapsed() > timeout
            || interrupted_at.is_some_and(|it| it.elapsed() > JOB_TIMEOUT)
        {
            return Err(io::Error::other("timed out waiting for a message"));
        }
        let chunk = match input.fill_buf() {
            Ok([]) => return Err(io::Error::other("the connection was closed")),
            Ok(chunk) => chunk,
            Err(error) if matches!(error.kind(), Interrupted | WouldBlock) => continue,
            Err(error) => return Err(error),
        };
        line.extend_from_slice(chunk);
        let len = chunk.len();
        input.consume(len);
    }
    Ok(serde_json::from_slice(&line)?)
}

/// Accepts jobs at `address`, one at a time, until a signal arrives. Calls `on_listening` with the
/// bound address.
///
/// # Errors
///
/// Returns a message if the token is not set or the address cannot be bound.
pub fn serve(address: SocketAddr, on_listening: impl FnOnce(SocketAddr)) -> Result<(), String> {
    let token = token()?;
    let failed = |error: io::Error| format!("cannot serve at {address}: {error}");
    let listener = TcpListener::bind(address).map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    on_listening(listener.local_addr().map_err(failed)?);
    while !interrupt::is_set() {
        let Ok((stream, peer)) = listener.accept() else {
            thread::sleep(POLL_INTERVAL);
            continue;
        };
        if let Err(reason) = run_job(&stream, &token) {
            crate::report::print_failure(&format!("{peer}: {}", reason.escape_debug()));
            // The controller may have disconnected.
            let _ = send(&stream, &Err::<(), _>(reason));
        }
    }
    Ok(())
}

fn run_job(stream: &TcpStream, token: &str) -> Result<(), String> {
    stream.set_write_timeout(Some(READY_TIMEOUT)).map_err(error_text)?;
    let job: Job =
        receive(stream, JOB_BYTES_MAX, JOB_TIMEOUT).map_err(|_| "did not receive a valid job")?;
    if !constant_time_eq::constant_time_eq(job.token.as_bytes(), token.as_bytes()) {
        return Err(format!("{TOKEN_VARIABLE} does not match"));
    }
    if job.version != VERSION || job.index >= job.count || job.count > AGENT_COUNT_MAX {
        return Err(format!(
            "incompatible job: this agent has version {VERSION} and supports up to \
             {AGENT_COUNT_MAX} agents"
        ));
    }
    let options = MeasureOptions::from_arguments(&job.arguments)?;
    let workload = options.workload.workload()?;
    let mut target = RemoteTarget::open(&job.url, workload, options).map_err(error_text)?;
    target.agent_share = LoadShare { index: job.index, count: job.count };
    prometheus::set_target(&crate::options::mask_url_passwords(&job.url));
    let is_cancelled = AtomicBool::new(false);
    let phase = thread::scope(|scope| {
        let await_start = || {
            send(stream, &Ok::<_, String>(()))?;
            receive::<String>(stream, JOB_BYTES_MAX, READY_TIMEOUT)?;
            stream.set_read_timeout(None)?;
            // The controller cancels the run by closing its side of the connection.
            scope.spawn(|| {
                while stream.peek(&mut [0]).is_err_and(|it| it.kind() == Interrupted) {}
                is_cancelled.store(true, Ordering::Relaxed);
            });
            Ok(())
        };
        let phase = target.run_load(&is_cancelled, &await_start);
        // Wake the watcher thread. If this fails, the closed connection has already woken it.
        let _ = stream.shutdown(Shutdown::Read);
        phase
    });
    let phase = phase.map_err(error_text)?;
    let result = AgentResult {
        recorder: phase.recorder,
        buckets: phase.timeline.export(),
        window: phase.window,
        abort_reason: phase.failure.map(error_text).or_else(interrupt::reason),
        busy_share: phase.busy_share,
        starved_share: phase.starved_share,
    };
    send(stream, &Ok::<_, String>(result)).map_err(error_text)
}

/// Runs the load on `target` from the configured agents, and merges their results.
pub(super) fn run_load(target: &RemoteTarget) -> Result<PhaseResult, TargetError> {
    let options = &target.options;
    let agents = &options.agents;
    let failed = |index: usize, reason| TargetError::Agent { agent: agents[index].clone(), reason };
    let streams = (0..options.agents.len())
        .map(|index| submit_job(target, index).map_err(|reason| failed(index, reason)));
    let streams: Vec<TcpStream> = streams.collect::<Result<_, _>>()?;
    for (index, stream) in streams.iter().enumerate() {
        send(stream, &"go").map_err(|error| failed(index, error.to_string()))?;
    }
    let measure_at = Instant::now() + options.warmup;
    let duration = options.time_limit();
    let result_timeout = duration
        .map_or(Duration::MAX, |it| options.warmup + it + options.reply_timeout + READY_TIMEOUT);
    let (results, server) = thread::scope(|scope| {
        let read_result = |stream| -> Result<AgentResult, String> {
            receive(stream, RESULT_BYTES_MAX, result_timeout).map_err(error_text)?
        };
        let threads: Vec<_> =
            streams.iter().map(|it| scope.spawn(move || read_result(it))).collect();
        let is_running =
            || !interrupt::is_set() && !threads.iter().all(thread::ScopedJoinHandle::is_finished);
        let server = target.sample_server_cpu(measure_at, duration, is_running);
        while is_running() {
            thread::sleep(POLL_INTERVAL);
        }
        // After a signal, this makes the agents send their partial results. Otherwise they have
        // already finished.
        streams.iter().for_each(|it| drop(it.shutdown(Shutdown::Write)));
        let results = threads.into_iter().map(|it| it.join().expect("a reader does not panic"));
        (results.collect::<Vec<_>>(), server)
    });
    let mut phase = PhaseResult::new(Vec::new(), Timeline::new(measure_at), None, server);
    for (index, result) in results.into_iter().enumerate() {
        let result = result.map_err(|reason| failed(index, reason))?;
        let operation_count = target.workload.operation_names().len();
        if result.recorder.by_operation().any(|(operation, _)| operation >= operation_count) {
            return Err(failed(index, "it ran a different workload".to_owned()));
        }
        phase.recorder.merge(&result.recorder);
        phase.timeline.import(&result.buckets);
        phase.window = phase.window.max(result.window);
        phase.failure =
            phase.failure.or_else(|| result.abort_reason.map(|reason| failed(index, reason)));
        // One saturated agent is enough to distort the results, so report the worst.
        phase.busy_share = phase.busy_share.max(result.busy_share);
        phase.starved_share = phase.starved_share.max(result.starved_share);
    }
    Ok(phase)
}

/// Sends the job to an agent, and returns the connection once the agent is ready to start.
fn submit_job(target: &RemoteTarget, index: usize) -> Result<TcpStream, String> {
    let agents = &target.options.agents;
    let job = Job {
        token: token()?,
        version: VERSION.to_owned(),
        url: target.url.clone(),
        arguments: target.options.to_arguments(),
        index,
        count: agents.len(),
    };
    let mut addresses = agents[index].to_socket_addrs().map_err(error_text)?;
    let address = addresses.next().ok_or("the name resolves to no address")?;
    let is_local =
        |server: &Endpoint| server.address.as_socket().is_none_or(|it| it.ip().is_loopback());
    if !address.ip().is_loopback() && target.address.endpoints.iter().any(is_local) {
        return Err(format!(
            "{} is local to this machine: give an address that the agent can reach",
            target.address.name()
        ));
    }
    let stream = TcpStream::connect_timeout(&address, JOB_TIMEOUT).map_err(error_text)?;
    stream.set_nodelay(true).and_then(|()| send(&stream, &job)).map_err(error_text)?;
    receive::<Result<(), String>>(&stream, JOB_BYTES_MAX, READY_TIMEOUT).map_err(error_text)??;
    Ok(stream)
}
