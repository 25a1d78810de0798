//! Distributed load generation. Each machine runs an agent, and the controller merges their
//! histograms.
//!
//! ```text
//!   controller                            agent       JSON lines over TCP, one run per connection
//!      | -- Job --------------------------> |  connects to the target
//!      | <----------------- Ok, or error -- |
//!      | -- "go" -------------------------> |  once all agents are ready; closing stops the load early
//!      | <-------- AgentResult, or error -- |
//! ```
//!
//! An agent sends any requests to any address that a job names, so it accepts jobs only with the
//! shared token. Traffic is not encrypted, so run agents inside the servers' network.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{RemoteTarget, Round, WATCH_INTERVAL};
use crate::drivers::Failure;
use crate::options::MeasureOptions;
use crate::pace::ThreadShare;
use crate::record::Recorder;
use crate::timeline::{SentBucket, Timeline};
use crate::{interrupt, live};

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

#[derive(Serialize, Deserialize)]
struct Job {
    token: String,
    version: String,
    url: String,
    arguments: Vec<String>,
    index: usize,
    count: usize,
}

/// The results of one agent.
#[derive(Serialize, Deserialize)]
struct AgentResult {
    recorder: Recorder,
    buckets: Vec<SentBucket>,
    window: Duration,
    partial: Option<String>,
    busy_share: f64,
    starved_share: f64,
}

fn token() -> Result<String, String> {
    let token = std::env::var(TOKEN_VARIABLE).ok().filter(|it| it.len() >= TOKEN_BYTES_MIN);
    token.ok_or_else(|| format!("set {TOKEN_VARIABLE} to the same {TOKEN_BYTES_MIN} or more random characters on all machines"))
}

fn send(mut stream: &TcpStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all((serde_json::to_string(message)? + "\n").as_bytes())
}

/// Receives the next line, which must be complete within `time`. The peer sends nothing further
/// until it gets a reply.
fn receive<T: DeserializeOwned>(
    stream: &TcpStream,
    bytes_max: u64,
    time: Duration,
) -> io::Result<T> {
    let (begun_at, mut input, mut line) =
        (Instant::now(), BufReader::new(stream.take(bytes_max)), Vec::new());
    let mut interrupted_at = None;
    stream.set_read_timeout(Some(WATCH_INTERVAL * 20))?;
    while line.last() != Some(&b'\n') {
        interrupted_at = interrupted_at.or_else(|| interrupt::is_set().then(Instant::now));
        if begun_at.elapsed() > time || interrupted_at.is_some_and(|it| it.elapsed() > JOB_TIMEOUT)
        {
            return Err(io::Error::other("timed out waiting for a message"));
        }
        let piece = match input.fill_buf() {
            Ok([]) => return Err(io::Error::other("the connection was closed")),
            Ok(piece) => piece,
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::Interrupted | io::ErrorKind::WouldBlock
                ) =>
            {
                continue;
            }
            Err(error) => return Err(error),
        };
        line.extend_from_slice(piece);
        let len = piece.len();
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
            thread::sleep(WATCH_INTERVAL);
            continue;
        };
        if let Err(why) = run_job(&stream, &token) {
            crate::report::print_failure(&format!("{peer}: {}", why.escape_debug()));
            // The controller may have disconnected.
            let _ = send(&stream, &Err::<(), _>(why));
        }
    }
    Ok(())
}

fn run_job(stream: &TcpStream, token: &str) -> Result<(), String> {
    let text = |error: io::Error| error.to_string();
    stream.set_write_timeout(Some(READY_TIMEOUT)).map_err(text)?;
    let job: Job =
        receive(stream, JOB_BYTES_MAX, JOB_TIMEOUT).map_err(|_| "did not receive a valid job")?;
    if !constant_time_eq::constant_time_eq(job.token.as_bytes(), token.as_bytes()) {
        return Err(format!("{TOKEN_VARIABLE} does not match"));
    }
    if job.version != env!("CARGO_PKG_VERSION")
        || job.index >= job.count
        || job.count > AGENT_COUNT_MAX
    {
        return Err(format!(
            "incompatible job: this agent has version {} and supports up to {AGENT_COUNT_MAX} agents",
            env!("CARGO_PKG_VERSION")
        ));
    }
    let options = MeasureOptions::from_arguments(&job.arguments)?;
    let workload = options.workload.workload()?;
    let mut target =
        RemoteTarget::open(&job.url, workload, options).map_err(|it| it.to_string())?;
    target.machine = ThreadShare { thread: job.index, thread_count: job.count };
    live::set_target(&crate::options::mask_url_passwords(&job.url));
    let is_cancelled = AtomicBool::new(false);
    let round = thread::scope(|scope| {
        let begin = || {
            send(stream, &Ok::<_, String>(()))?;
            receive::<String>(stream, JOB_BYTES_MAX, READY_TIMEOUT)?;
            stream.set_read_timeout(None)?;
            scope.spawn(|| {
                while stream.peek(&mut [0]).is_err_and(|it| it.kind() == io::ErrorKind::Interrupted)
                {
                }
                is_cancelled.store(true, Ordering::Relaxed);
            });
            Ok(())
        };
        let round = target.generate(&is_cancelled, &begin);
        // Wake the watcher thread. This fails only if the connection is closed, which also wakes
        // it.
        let _ = stream.shutdown(Shutdown::Read);
        round
    });
    let Round { recorder, timeline, window, failure, busy_share, starved_share, .. } =
        round.map_err(|it| it.to_string())?;
    let partial = failure.map(|it| it.to_string()).or_else(interrupt::reason);
    let share = AgentResult {
        recorder,
        buckets: timeline.export(),
        window,
        partial,
        busy_share,
        starved_share,
    };
    send(stream, &Ok::<_, String>(share)).map_err(text)
}

/// Runs the load on `target` from the configured agents, and merges their results.
pub(super) fn generate(target: &RemoteTarget) -> Result<Round, Failure> {
    let options = &target.options;
    let failed =
        |index: usize, why: String| Failure::Agent { agent: options.agents[index].clone(), why };
    let streams = (0..options.agents.len())
        .map(|index| submit_job(target, index).map_err(|why| failed(index, why)));
    let streams: Vec<TcpStream> = streams.collect::<Result<_, _>>()?;
    for (index, stream) in streams.iter().enumerate() {
        send(stream, &"go").map_err(|error| failed(index, error.to_string()))?;
    }
    let measure_at = Instant::now() + options.warmup;
    let duration = options.requests.is_none().then_some(options.duration);
    let result_timeout = duration
        .map_or(Duration::MAX, |it| options.warmup + it + options.reply_timeout + READY_TIMEOUT);
    let (shares, server) = thread::scope(|scope| {
        let share = |stream| {
            receive::<Result<AgentResult, String>>(stream, RESULT_BYTES_MAX, result_timeout)
                .map_err(|it| it.to_string())?
        };
        let threads: Vec<_> = streams.iter().map(|it| scope.spawn(move || share(it))).collect();
        let is_running =
            || !interrupt::is_set() && !threads.iter().all(thread::ScopedJoinHandle::is_finished);
        let server = target.observe(measure_at, duration, is_running);
        while is_running() {
            thread::sleep(WATCH_INTERVAL);
        }
        // After a signal, this makes the agents send their partial results. Otherwise they have
        // already finished.
        streams.iter().for_each(|it| drop(it.shutdown(Shutdown::Write)));
        (
            threads
                .into_iter()
                .map(|it| it.join().expect("reading does not panic"))
                .collect::<Vec<_>>(),
            server,
        )
    });
    let mut round = Round { server, ..Round::new(Vec::new(), Timeline::new(measure_at), None) };
    for (index, share) in shares.into_iter().enumerate() {
        let share = share.map_err(|why| failed(index, why))?;
        if share
            .recorder
            .by_operation()
            .any(|(place, _)| place >= target.workload.operation_names().len())
        {
            return Err(failed(index, "it ran a different workload".to_owned()));
        }
        round.recorder.add(&share.recorder);
        round.timeline.import(&share.buckets);
        round.window = round.window.max(share.window);
        round.failure = round.failure.or_else(|| share.partial.map(|why| failed(index, why)));
        round.busy_share = round.busy_share.max(share.busy_share);
        round.starved_share = round.starved_share.max(share.starved_share);
    }
    Ok(round)
}

/// Sends the job to an agent, and returns the connection once the agent is ready to start.
fn submit_job(target: &RemoteTarget, index: usize) -> Result<TcpStream, String> {
    let text = |error: io::Error| error.to_string();
    let (agents, version) = (&target.options.agents, env!("CARGO_PKG_VERSION").to_owned());
    let (url, arguments) = (target.url.clone(), target.options.arguments());
    let job = Job { token: token()?, version, url, arguments, index, count: agents.len() };
    let address = agents[index]
        .to_socket_addrs()
        .map_err(text)?
        .next()
        .ok_or("the name resolves to no address")?;
    let is_local = |it: &super::address::Endpoint| {
        it.address.as_socket().is_none_or(|it| it.ip().is_loopback())
    };
    if !address.ip().is_loopback() && target.address.endpoints.iter().any(is_local) {
        return Err(format!(
            "{} is local to this machine: give an address that the agent can reach",
            target.address.name()
        ));
    }
    let stream = TcpStream::connect_timeout(&address, JOB_TIMEOUT).map_err(text)?;
    stream.set_nodelay(true).and_then(|()| send(&stream, &job)).map_err(text)?;
    receive::<Result<(), String>>(&stream, JOB_BYTES_MAX, READY_TIMEOUT).map_err(text)??;
    Ok(stream)
}
