//! The admin port: a status page for people, `/metrics` for Prometheus, `/healthz` and `/readyz` for supervisors.
//!
//! The port has its own threads, one for each request and a few at a time, which call the cores
//! like any embedding program. A connection serves one request.
//!
//! - [`newcomers`]: connections whose request has not arrived. One thread watches them all.
//! - [`unidentified`]: connections without a whole request. They are bounded in number and in time, and so is
//!   what a probe costs.
//! - [`access`]: who may ask for what.
//!
//! Only then a request takes one of the [`SERVED_COUNT_MAX`] places. A client that does not read its answer
//! is given up after [`LIMIT`]. If the process runs out of descriptors, the next accept is tried a little
//! later.

mod access;
#[cfg(test)]
mod fuzz;
mod history;
mod live;
mod newcomers;
mod overview;
mod unidentified;
mod verdicts;

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_lite::future::block_on;
use gridkv_core::acl::denied::{Denied, Reason};
use percent_encoding::percent_decode_str;

use self::access::{Refusal, check};
use self::history::History;
use self::newcomers::{Newcomer, Newcomers, Settled};
use self::overview::Overview;
use self::unidentified::UnidentifiedClients;
use crate::api::handle::Handle;
use crate::api::health::Health;
use crate::error::OpenError;
use crate::peers::changes::Order;
use crate::runtime::clock::wall_time;
use crate::runtime::sockets::listen::listen;
use crate::runtime::sockets::tls::Identity;
use crate::runtime::sockets::tls::identify;

/// Time limit for each write, and for a whole answer.
const LIMIT: Duration = Duration::from_secs(1);
const ANSWER_LIMIT: Duration = Duration::from_secs(10);
const PIECE_BYTES: usize = 64 << 10;

/// How much the port's threads give way to the cores, which serve clients: some hundred strangers a second would
/// otherwise delay them.
const NICE: i32 = 10;

/// Most connections accepted before the others are looked at again.
const TURN_COUNT_MAX: usize = 64;

const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Delay of the answer to a wrong password.
const WRONG_PASSWORD_DELAY: Duration = Duration::from_millis(300);

/// Longest head of a request in bytes, and its largest number of headers.
const HEAD_BYTES_MAX: usize = 8 << 10;
const HEADER_COUNT_MAX: usize = 64;

/// The pages that tell supervisors whether the node lives, and whether it serves.
const PROBES: [&str; 3] = ["/healthz", "/readyz", "/readyz/writes"];

/// Number of requests served at a time, without probes; further ones are refused.
const SERVED_COUNT_MAX: usize = 16;

/// Number of probes that are answered at a time.
const PROBE_COUNT_MAX: usize = 64;

/// Number of these requests that may be status pages, which stay open.
const PAGE_COUNT_MAX: usize = 8;

/// The admin server. Stops when dropped.
pub(crate) struct Admin {
    listener: Arc<TcpListener>,
    is_stopping: Arc<AtomicBool>,
    history: History,
    threads: Vec<JoinHandle<()>>,
    address: Option<SocketAddr>,
}

/// State shared by all connections.
struct Service {
    handle: Handle,
    tls: Option<Identity>,
    history: History,
    unidentified: UnidentifiedClients,
    served_count: AtomicUsize,
    probe_count: AtomicUsize,
    page_count: AtomicUsize,
}

impl Admin {
    /// Starts to serve `address`.
    ///
    /// # Errors
    ///
    /// When the address is in use or the server cannot listen on it.
    pub(crate) fn start(address: SocketAddr, handle: Handle) -> Result<Self, OpenError> {
        let config = &handle.node().config;
        let tls = config.admin_tls.then(|| identify(&config.tls)).transpose();
        let tls = tls.map_err(|problem| OpenError::Option { option: "admin_tls", problem })?;
        let listener = Arc::new(listen(address, "admin")?);
        let failed =
            |source| OpenError::Listen { address: address.to_string(), option: "admin", source };
        listener.set_nonblocking(true).map_err(failed)?;
        let address = listener.local_addr().ok();
        let is_stopping = Arc::new(AtomicBool::new(false));
        let (accepting, stopping) = (Arc::clone(&listener), Arc::clone(&is_stopping));
        let history = History::default();
        let thread = |name: &str| std::thread::Builder::new().name(name.to_owned());
        let mut admin =
            Self { listener, is_stopping, history: history.clone(), threads: Vec::new(), address };
        let (recorded, recording) = (history.clone(), handle.clone());
        let recorder = thread("gridkv-history").spawn(move || recorded.record(&recording));
        admin.threads.push(recorder.map_err(failed)?);
        let (served_count, page_count) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let probe_count = AtomicUsize::new(0);
        let unidentified = UnidentifiedClients::new();
        let service = Arc::new(Service {
            handle,
            tls,
            history,
            unidentified,
            served_count,
            probe_count,
            page_count,
        });
        let newcomers = Newcomers::new(&accepting).map_err(failed)?;
        let accepting = move || accept(&accepting, newcomers, &service, &stopping);
        let unidentified = thread("gridkv-admin").spawn(accepting);
        admin.threads.push(unidentified.map_err(failed)?);
        Ok(admin)
    }

    /// The address that it listens on, with the port that was chosen.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.address
    }
}

impl Drop for Admin {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::Release);
        // Ends the accept that the thread waits in.
        let _ = rustix::net::shutdown(&*self.listener, rustix::net::Shutdown::Both);
        self.history.end();
        for thread in self.threads.drain(..) {
            // A panic there has been reported by that thread.
            let _ = thread.join();
        }
    }
}

/// Accepts connections until told to stop, and ends those that are late.
fn accept(
    listener: &TcpListener,
    mut newcomers: Newcomers,
    service: &Arc<Service>,
    is_stopping: &AtomicBool,
) {
    // The threads of connections inherit it. Where it is refused, they have the priority of cores.
    let _ = rustix::process::nice(NICE);
    while !is_stopping.load(Ordering::Acquire) {
        let due = service.unidentified.expire().map(|due| due.max(Duration::from_millis(1)));
        match newcomers.wait(due) {
            Ok(Settled { ready, gone }) => {
                for newcomer in ready {
                    service.unidentified.on_request(newcomer.number);
                    start(newcomer, service);
                }
                for newcomer in gone {
                    service.unidentified.leave(newcomer.number);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "the admin port could not wait for clients");
                std::thread::sleep(ACCEPT_PAUSE);
            }
        }
        for _ in 0..TURN_COUNT_MAX {
            match listener.accept() {
                Ok((stream, client)) => {
                    let Some(number) = service.unidentified.admit(&stream, client) else {
                        continue;
                    };
                    let newcomer = Newcomer { stream, client, number };
                    if service.tls.is_some() {
                        // What arrives through TLS is only seen by who reads it.
                        start(newcomer, service);
                    } else if let Err(error) = newcomers.add(newcomer) {
                        tracing::warn!(%error, "the admin port could not watch a client");
                        service.unidentified.leave(number);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if !is_stopping.load(Ordering::Acquire) => {
                    tracing::warn!(%error, "the admin port could not accept: out of descriptors?");
                    std::thread::sleep(ACCEPT_PAUSE);
                    break;
                }
                Err(_) => break,
            }
        }
    }
}

/// Serves a connection on its own thread.
fn start(newcomer: Newcomer, service: &Arc<Service>) {
    let Newcomer { stream, client, number } = newcomer;
    let own = Arc::clone(service);
    let started = std::thread::Builder::new().name("gridkv-admin".to_owned()).spawn(move || {
        let served = stream.set_write_timeout(Some(LIMIT)).and_then(|()| match &own.tls {
            None => serve(stream, number, client, &own),
            Some(tls) => serve(tls.serve(stream), number, client, &own),
        });
        own.unidentified.leave(number);
        if let Err(error) = served {
            tracing::debug!(%error, "a client of the admin port was given up");
        }
    });
    if started.is_err() {
        service.unidentified.leave(number);
    }
}

/// Answers the one request of a connection. The listener ends the connection when the request takes too long.
fn serve(
    mut stream: impl Read + Write,
    number: u64,
    client: SocketAddr,
    service: &Service,
) -> io::Result<()> {
    let Some(request) = read_request(&mut stream)? else {
        let text = "a GET or POST request of HTTP/1 is needed\n";
        return respond(&mut stream, TEXT, 400, text);
    };
    if request.is_probe() {
        // Who has sent a whole request is no stranger any more, however long a busy node takes for its answer.
        if !service.unidentified.leave(number) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let (status, text) = if service.probe_count.fetch_add(1, Ordering::AcqRel) < PROBE_COUNT_MAX
        {
            page(&request.target, &service.handle)
        } else {
            (503, "too many probes are being answered\n".to_owned())
        };
        let served = respond(&mut stream, TEXT, status, &text);
        service.probe_count.fetch_sub(1, Ordering::AcqRel);
        return served;
    }
    if let Err(Refusal { status, text, is_guess }) = check(&request, &service.handle, client) {
        let reason = if status == 401 { Reason::Login } else { Reason::Command };
        let denied = Denied::new(reason, request.target.as_bytes());
        let refusals = &service.handle.node().server().users.refusals;
        refusals.note(denied, "admin", None, client.to_string(), Instant::now());
        if is_guess {
            service.unidentified.delay(number, WRONG_PASSWORD_DELAY);
        }
        return respond(&mut stream, TEXT, status, &text);
    }
    if !service.unidentified.leave(number) {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let served_count = service.served_count.fetch_add(1, Ordering::AcqRel);
    let served = if served_count < SERVED_COUNT_MAX {
        serve_allowed(&mut stream, &request, client, service)
    } else {
        respond(&mut stream, TEXT, 503, "too many requests are being served: try again\n")
    };
    service.served_count.fetch_sub(1, Ordering::AcqRel);
    served
}

/// Answers a request of a client that may send it.
fn serve_allowed(
    stream: &mut (impl Read + Write),
    request: &HttpRequest,
    client: SocketAddr,
    service: &Service,
) -> io::Result<()> {
    let (status, body) = match request.method {
        Method::Get => page(&request.target, &service.handle),
        Method::Post => {
            let (status, body) = order(&request.target, &service.handle);
            let order = percent_decode_str(request.target.trim_start_matches('/'));
            let order = order.decode_utf8_lossy().escape_debug().to_string();
            let user = access::user_of(request, &service.handle);
            let user = user.map(|name| format!("{name} at ")).unwrap_or_default();
            let told = format!("{user}{} has ordered {order}: {}", client.ip(), body.trim_end());
            service.handle.node().events().note(told);
            (status, body)
        }
    };
    match (status, request.target.as_str()) {
        (200, "/live") => {
            let page_count = service.page_count.fetch_add(1, Ordering::AcqRel);
            let streamed = if page_count < PAGE_COUNT_MAX {
                live::stream(stream, &service.handle, &service.history)
            } else {
                // The browser tries again after a while.
                respond(stream, TEXT, 503, "")
            };
            service.page_count.fetch_sub(1, Ordering::AcqRel);
            streamed
        }
        (200, "/") => respond(stream, PAGE, status, &body),
        _ => respond(stream, TEXT, status, &body),
    }
}

const TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
/// The page fetches nothing but its events.
const PAGE: &str = "text/html; charset=utf-8\r\nContent-Security-Policy: default-src 'none'; \
                    style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'; img-src data:";

/// Sends an answer of this type.
fn respond(stream: &mut impl Write, kind: &str, status: u16, body: &str) -> io::Result<()> {
    let reason = match status {
        200 => "OK",
        400 => "Bad Request",
        401 => "Unauthorized\r\nWWW-Authenticate: Basic realm=\"gridkv\"",
        403 => "Forbidden",
        404 => "Not Found",
        409 => "Conflict",
        _ => "Service Unavailable",
    };
    let head = format!(
        "HTTP/1.1 {status} {reason}\r\nContent-Type: {kind}\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    let begun = Instant::now();
    for piece in std::iter::once(head.as_bytes()).chain(body.as_bytes().chunks(PIECE_BYTES)) {
        if begun.elapsed() > ANSWER_LIMIT {
            return Err(io::ErrorKind::TimedOut.into());
        }
        stream.write_all(piece)?;
    }
    stream.flush()
}

/// The method of a request: GET to read, POST to change something.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    Get,
    Post,
}

struct HttpRequest {
    method: Method,
    target: String,
    credentials: Option<(Vec<u8>, Vec<u8>)>,
    /// The address that the client has asked for.
    host: Option<String>,
    /// The web site whose page sends the request.
    origin: Option<String>,
    /// How the browser says that this site relates to the node: `same-origin`, `cross-site` and others.
    fetch_site: Option<String>,
}

impl HttpRequest {
    /// Whether a supervisor asks if the node lives.
    fn is_probe(&self) -> bool {
        self.method == Method::Get && PROBES.contains(&self.target.as_str())
    }
}

/// The user name and the password of an `Authorization` header (RFC 7617).
fn credentials(header: &httparse::Header<'_>) -> Option<(Vec<u8>, Vec<u8>)> {
    if !header.name.eq_ignore_ascii_case("authorization") {
        return None;
    }
    let (scheme, encoded) = header.value.split_at_checked(6)?;
    let plain = BASE64_STANDARD.decode(encoded.trim_ascii()).ok()?;
    let colon = plain.iter().position(|byte| *byte == b':')?;
    let is_basic = scheme.eq_ignore_ascii_case(b"basic ");
    is_basic.then(|| (plain[..colon].to_vec(), plain[colon + 1..].to_vec()))
}

/// Whether more bytes can make this the head of a request.
fn is_partial(head: &[u8]) -> bool {
    let mut headers = [httparse::EMPTY_HEADER; HEADER_COUNT_MAX];
    let parsed = httparse::Request::new(&mut headers).parse(head);
    matches!(parsed, Ok(httparse::Status::Partial))
}

/// Reads the head of a request; `None` when it is neither a GET nor a POST of HTTP/1.
fn read_request(stream: &mut impl Read) -> io::Result<Option<HttpRequest>> {
    let mut head = Vec::new();
    let mut chunk = [0; 1_024];
    while head.len() < HEAD_BYTES_MAX {
        let len = stream.read(&mut chunk)?;
        if len == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        head.extend_from_slice(&chunk[..len]);
        let mut headers = [httparse::EMPTY_HEADER; HEADER_COUNT_MAX];
        let mut request = httparse::Request::new(&mut headers);
        match request.parse(&head) {
            Ok(httparse::Status::Partial) => {}
            Ok(httparse::Status::Complete(_)) => {
                let method = match request.method {
                    Some("GET") => Method::Get,
                    Some("POST") => Method::Post,
                    _ => return Ok(None),
                };
                let credentials = request.headers.iter().find_map(credentials);
                let Some(target) = request.path.map(str::to_owned) else { return Ok(None) };
                let header = |name: &str| {
                    let mut headers = request.headers.iter();
                    let found = headers.find(|header| header.name.eq_ignore_ascii_case(name))?;
                    Some(String::from_utf8_lossy(found.value).into_owned())
                };
                let (host, origin) = (header("host"), header("origin"));
                let fetch_site = header("sec-fetch-site");
                let request = HttpRequest { method, target, credentials, host, origin, fetch_site };
                return Ok(Some(request));
            }
            Err(_) => return Ok(None),
        }
    }
    Ok(None)
}

fn page(target: &str, handle: &Handle) -> (u16, String) {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    match path {
        "/" => (200, live::page()),
        // Its events follow.
        "/live" => (200, String::new()),
        "/metrics" => metrics(handle, query),
        "/status" => status(handle),
        "/healthz" => health(handle),
        "/readyz" => readiness(handle, Health::is_ready),
        "/readyz/writes" => readiness(handle, Health::takes_writes),
        _ => (
            404,
            "not found: /, /metrics, /status, /healthz and /readyz are served here\n".to_owned(),
        ),
    }
}

/// Carries out an operator's order, as sent by `gridkv drain`, `leave`, `remove` and others.
fn order(target: &str, handle: &Handle) -> (u16, String) {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let value = |name: &str| {
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let (_, text) = pairs.into_iter().find(|(key, _)| *key == name)?;
        Some(percent_decode_str(text).decode_utf8_lossy().into_owned())
    };
    let member = || value("member").filter(|it| !it.is_empty());
    let is_set = |name| value(name).is_some_and(|it| it == "true");
    let (is_forced, accepts_loss) = (is_set("force"), is_set("accept_loss"));
    if path == "/snapshot" {
        let Some(name) = value("name") else { return (400, "name=NAME is needed\n".to_owned()) };
        return match crate::peers::backup::snapshot_cluster(handle, &name) {
            Ok(taken) => (200, taken + "\n"),
            Err(why) => (409, why + "\n"),
        };
    }
    if path == "/drain" {
        let is_draining = value("undo").is_none_or(|it| it != "true");
        return match block_on(handle.drain(is_draining)) {
            Ok(()) if is_draining => (200, "clients are told to ask other nodes\n".to_owned()),
            Ok(()) => (200, "clients are welcome again\n".to_owned()),
            Err(error) => (503, format!("{error}\n")),
        };
    }
    let order = match (path, member()) {
        ("/leave", _) => Order::Leave { is_forced },
        ("/remove", Some(member)) => Order::Remove { member, is_forced, accepts_loss },
        ("/revoke", Some(member)) => Order::Revoke { member, accepts_loss },
        ("/cancel", Some(member)) => Order::Stay { member },
        ("/replicas", _) => {
            let number = |name| value(name).map_or(Some(0), |text| text.parse::<u8>().ok());
            match (number("count"), number("min_copies")) {
                (Some(count), Some(least)) => Order::Replicas(count, least),
                _ => return (400, "count=N is needed, and perhaps min_copies=M\n".to_owned()),
            }
        }
        ("/repair", _) => return repair(handle, value("id")),
        ("/recover", _) => Order::AcceptLoss,
        ("/remove" | "/revoke" | "/cancel", None) => {
            return (400, "member=NAME is needed\n".to_owned());
        }
        _ => {
            let known = "/drain, /leave, /remove, /revoke, /cancel, /replicas, /repair, /recover and \
                         /snapshot are done here";
            return (404, format!("not found: {known}\n"));
        }
    };
    match block_on(crate::peers::changes::order(handle, order)) {
        Ok(Ok(done)) => (200, done + "\n"),
        Ok(Err(why)) => (409, why + "\n"),
        Err(error) => (503, format!("{error}\n")),
    }
}

/// Starts a repair, or continues the one with this `id`. Returns its state as one JSON object.
fn repair(handle: &Handle, id: Option<String>) -> (u16, String) {
    if !handle.is_replicated() {
        return (409, "this node is in no cluster\n".to_owned());
    }
    let Ok(id) = id.map_or_else(|| Ok(wall_time().as_millis()), |id| id.parse()) else {
        return (400, "id must be a number\n".to_owned());
    };
    match block_on(crate::peers::repair::repair(handle, id)) {
        Ok(status) => (200, format!("{}\n", serde_json::json!(status))),
        Err(error) => (503, format!("{error}\n")),
    }
}

fn metrics(handle: &Handle, query: &str) -> (u16, String) {
    match block_on(handle.metrics_of(query == "per_core=1")) {
        Ok(text) => (200, text),
        Err(error) => (503, format!("{error}\n")),
    }
}

/// The node's health, members, shards and lags, as one JSON object.
fn status(handle: &Handle) -> (u16, String) {
    match block_on(Overview::collect(handle)) {
        Ok(overview) => match serde_json::to_string(&overview) {
            Ok(text) => (200, text + "\n"),
            Err(error) => (503, format!("{error}\n")),
        },
        Err(error) => (503, format!("{error}\n")),
    }
}

/// The node is alive if every core runs.
fn health(handle: &Handle) -> (u16, String) {
    let stopped = handle.stopped_cores();
    if stopped.is_empty() {
        (200, "ok\n".to_owned())
    } else {
        (503, format!("stopped cores: {stopped:?}\n"))
    }
}

/// The node is ready: see [`Health::is_ready`], and for clients that write [`Health::takes_writes`].
fn readiness(handle: &Handle, is_ready: fn(&Health) -> bool) -> (u16, String) {
    match block_on(handle.health()) {
        Ok(health) if is_ready(&health) => match &health.writes_refused {
            Some(why) => (200, format!("ready for reads and deletions; {why}\n")),
            None => (200, "ready\n".to_owned()),
        },
        Ok(health) if health.reasons().is_empty() => {
            (503, "the other members are about to hear of this node\n".to_owned())
        }
        Ok(health) => (503, health.reasons().join("\n") + "\n"),
        Err(error) => (503, format!("{error}\n")),
    }
}
