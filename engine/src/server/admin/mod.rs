//! The admin HTTP port: a status page, `/metrics` for Prometheus, and `/healthz` and `/readyz` for
//! supervisors.
//!
//! Each request is served on its own thread, which calls the cores like any embedding application.
//! A connection serves one request. Before it is served, a connection passes through these modules:
//!
//! - [`pending`]: a single thread watches all connections whose request has not arrived yet.
//! - [`unidentified`]: limits the number and lifetime of connections without a complete request,
//!   which also bounds the cost of a probe.
//! - [`access`]: authentication and authorization.
//!
//! Only then does a request take one of the [`SERVED_COUNT_MAX`] slots. A client that does not read
//! its response is disconnected after [`WRITE_TIMEOUT`]. If the process runs out of file
//! descriptors, `accept` is retried after a short delay.

mod access;
#[cfg(test)]
mod fuzz;
mod history;
mod live;
mod overview;
mod pending;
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
use self::overview::Overview;
use self::pending::{PendingConnection, PendingConnections, PollResult};
use self::unidentified::UnidentifiedClients;
use crate::api::handle::Handle;
use crate::api::health::Health;
use crate::error::OpenError;
use crate::peers::changes::AdminRequest;
use crate::runtime::clock::wall_time;
use crate::runtime::sockets::listen::listen;
use crate::runtime::sockets::tls::Identity;
use crate::runtime::sockets::tls::identify;

/// Timeouts for a single write and for a complete response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const CHUNK_BYTES: usize = 64 << 10;

/// Nice value of the admin threads. At the priority of the cores, a few hundred unauthenticated
/// connections per second would delay client requests.
const NICE: i32 = 10;

/// Maximum number of connections accepted before pending connections are polled again.
const ACCEPT_BATCH_MAX: usize = 64;

const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Delay before responding to a wrong password.
const WRONG_PASSWORD_DELAY: Duration = Duration::from_millis(300);

/// Maximum size of a request head in bytes, and maximum number of headers.
const HEAD_BYTES_MAX: usize = 8 << 10;
const HEADER_COUNT_MAX: usize = 64;

/// Paths of the liveness and readiness probes.
const PROBES: [&str; 3] = ["/healthz", "/readyz", "/readyz/writes"];

/// Maximum number of concurrent requests, excluding probes. Further requests are rejected.
const SERVED_COUNT_MAX: usize = 16;

/// Maximum number of concurrent probes.
const PROBE_COUNT_MAX: usize = 64;

/// Maximum number of concurrent requests that are status page streams, which stay open.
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
    /// Starts serving on `address`.
    ///
    /// # Errors
    ///
    /// Fails if the address is in use or cannot be listened on.
    pub(crate) fn start(address: SocketAddr, handle: Handle) -> Result<Self, OpenError> {
        let config = &handle.node().config;
        let tls = config.admin_tls.then(|| identify(&config.tls)).transpose();
        let tls = tls.map_err(|problem| OpenError::Option { option: "admin_tls", problem })?;
        let listener = Arc::new(listen(address, "admin")?);
        let listen_error =
            |source| OpenError::Listen { address: address.to_string(), option: "admin", source };
        listener.set_nonblocking(true).map_err(listen_error)?;
        let address = listener.local_addr().ok();
        let is_stopping = Arc::new(AtomicBool::new(false));
        let (accepting, stopping) = (Arc::clone(&listener), Arc::clone(&is_stopping));
        let history = History::default();
        let thread = |name: &str| std::thread::Builder::new().name(name.to_owned());
        let mut admin =
            Self { listener, is_stopping, history: history.clone(), threads: Vec::new(), address };
        let (recorder_history, recorder_handle) = (history.clone(), handle.clone());
        let recorder =
            thread("gridkv-history").spawn(move || recorder_history.record(&recorder_handle));
        admin.threads.push(recorder.map_err(listen_error)?);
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
        let pending = PendingConnections::new(&accepting).map_err(listen_error)?;
        let accepting = move || accept(&accepting, pending, &service, &stopping);
        let unidentified = thread("gridkv-admin").spawn(accepting);
        admin.threads.push(unidentified.map_err(listen_error)?);
        Ok(admin)
    }

    /// Returns the listening address, including the assigned port.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.address
    }
}

impl Drop for Admin {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::Release);
        // Wakes the thread that is waiting for connections.
        let _ = rustix::net::shutdown(&*self.listener, rustix::net::Shutdown::Both);
        self.history.end();
        for thread in self.threads.drain(..) {
            // A thread that panicked has already reported its panic.
            let _ = thread.join();
        }
    }
}

/// Accepts connections until `is_stopping` is set, and closes those that miss their deadline.
fn accept(
    listener: &TcpListener,
    mut pending: PendingConnections,
    service: &Arc<Service>,
    is_stopping: &AtomicBool,
) {
    // Connection threads inherit the nice value. If the call fails, they run at the same priority
    // as the cores.
    let _ = rustix::process::nice(NICE);
    while !is_stopping.load(Ordering::Acquire) {
        let timeout =
            service.unidentified.expire().map(|timeout| timeout.max(Duration::from_millis(1)));
        match pending.wait(timeout) {
            Ok(PollResult { ready, closed }) => {
                for connection in ready {
                    service.unidentified.on_request(connection.number);
                    start(connection, service);
                }
                for connection in closed {
                    service.unidentified.release(connection.number);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "admin port: polling for connections failed");
                std::thread::sleep(ACCEPT_PAUSE);
            }
        }
        for _ in 0..ACCEPT_BATCH_MAX {
            match listener.accept() {
                Ok((stream, client)) => {
                    let Some(number) = service.unidentified.admit(&stream, client) else {
                        continue;
                    };
                    let connection = PendingConnection { stream, client, number };
                    if service.tls.is_some() {
                        // An encrypted request cannot be peeked at, so it gets a thread
                        // immediately.
                        start(connection, service);
                    } else if let Err(error) = pending.add(connection) {
                        tracing::warn!(%error, "admin port: cannot register a connection with epoll");
                        service.unidentified.release(number);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) if !is_stopping.load(Ordering::Acquire) => {
                    tracing::warn!(%error, "admin port: accept failed; check the open file limit");
                    std::thread::sleep(ACCEPT_PAUSE);
                    break;
                }
                Err(_) => break,
            }
        }
    }
}

/// Serves a connection on its own thread.
fn start(connection: PendingConnection, service: &Arc<Service>) {
    let PendingConnection { stream, client, number } = connection;
    let shared = Arc::clone(service);
    let started = std::thread::Builder::new().name("gridkv-admin".to_owned()).spawn(move || {
        let served =
            stream.set_write_timeout(Some(WRITE_TIMEOUT)).and_then(|()| match &shared.tls {
                None => serve(stream, number, client, &shared),
                Some(tls) => serve(tls.serve(stream), number, client, &shared),
            });
        shared.unidentified.release(number);
        if let Err(error) = served {
            tracing::debug!(%error, "admin port: closing a connection after an error");
        }
    });
    if started.is_err() {
        service.unidentified.release(number);
    }
}

/// Serves the single request of a connection. The accept thread closes the connection if the
/// request takes too long to arrive.
fn serve(
    mut stream: impl Read + Write,
    number: u64,
    client: SocketAddr,
    service: &Service,
) -> io::Result<()> {
    let Some(request) = read_request(&mut stream)? else {
        let text = "expected an HTTP/1 GET or POST request\n";
        return respond(&mut stream, TEXT, 400, text);
    };
    if request.is_probe() {
        // The request is complete, so the deadline no longer applies, however long a busy node
        // takes to respond.
        if !service.unidentified.release(number) {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let (status, text) = if service.probe_count.fetch_add(1, Ordering::AcqRel) < PROBE_COUNT_MAX
        {
            page(&request.target, &service.handle)
        } else {
            (503, "too many concurrent probes\n".to_owned())
        };
        let served = respond(&mut stream, TEXT, status, &text);
        service.probe_count.fetch_sub(1, Ordering::AcqRel);
        return served;
    }
    if let Err(Refusal { status, text, is_wrong_password }) =
        check(&request, &service.handle, client)
    {
        let reason = if status == 401 { Reason::Login } else { Reason::Command };
        let denied = Denied::new(reason, request.target.as_bytes());
        let refusals = &service.handle.node().server().users.refusals;
        refusals.note(denied, "admin", None, client.to_string(), Instant::now());
        if is_wrong_password {
            service.unidentified.delay(number, WRONG_PASSWORD_DELAY);
        }
        return respond(&mut stream, TEXT, status, &text);
    }
    if !service.unidentified.release(number) {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let served_count = service.served_count.fetch_add(1, Ordering::AcqRel);
    let served = if served_count < SERVED_COUNT_MAX {
        serve_allowed(&mut stream, &request, client, service)
    } else {
        respond(&mut stream, TEXT, 503, "too many concurrent requests; try again\n")
    };
    service.served_count.fetch_sub(1, Ordering::AcqRel);
    served
}

/// Serves an authorized request.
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
            let event_text =
                format!("{user}{} requested {order}: {}", client.ip(), body.trim_end());
            service.handle.node().events().note(event_text);
            (status, body)
        }
    };
    match (status, request.target.as_str()) {
        (200, "/live") => {
            let page_count = service.page_count.fetch_add(1, Ordering::AcqRel);
            let streamed = if page_count < PAGE_COUNT_MAX {
                live::stream(stream, &service.handle, &service.history)
            } else {
                // The browser reconnects after a delay.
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
/// Content type of the status page. Its security policy allows no fetches other than the event
/// stream.
const PAGE: &str = "text/html; charset=utf-8\r\nContent-Security-Policy: default-src 'none'; \
                    style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'; img-src data:";

/// Sends a response with the content type `kind`.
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
    let started_at = Instant::now();
    for chunk_bytes in std::iter::once(head.as_bytes()).chain(body.as_bytes().chunks(CHUNK_BYTES)) {
        if started_at.elapsed() > RESPONSE_TIMEOUT {
            return Err(io::ErrorKind::TimedOut.into());
        }
        stream.write_all(chunk_bytes)?;
    }
    stream.flush()
}

/// The method of a request: GET reads, POST modifies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Method {
    Get,
    Post,
}

/// The parts of a request head that the admin port uses.
struct HttpRequest {
    method: Method,
    target: String,
    credentials: Option<(Vec<u8>, Vec<u8>)>,
    /// The `Host` header: the address that the client requested.
    host: Option<String>,
    /// The `Origin` header: the site whose page sent the request.
    origin: Option<String>,
    /// The `Sec-Fetch-Site` header: how that site relates to the node, such as `same-origin` or
    /// `cross-site`.
    fetch_site: Option<String>,
}

impl HttpRequest {
    /// Returns true for a liveness or readiness probe.
    fn is_probe(&self) -> bool {
        self.method == Method::Get && PROBES.contains(&self.target.as_str())
    }
}

/// Parses the user name and password of an `Authorization` header (RFC 7617).
fn credentials(header: &httparse::Header<'_>) -> Option<(Vec<u8>, Vec<u8>)> {
    if !header.name.eq_ignore_ascii_case("authorization") {
        return None;
    }
    let (scheme, encoded) = header.value.split_at_checked(6)?;
    let decoded = BASE64_STANDARD.decode(encoded.trim_ascii()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    let is_basic = scheme.eq_ignore_ascii_case(b"basic ");
    is_basic.then(|| (decoded[..colon].to_vec(), decoded[colon + 1..].to_vec()))
}

/// Returns true if `head` is a valid but incomplete request head.
fn is_partial(head: &[u8]) -> bool {
    let mut headers = [httparse::EMPTY_HEADER; HEADER_COUNT_MAX];
    let parsed = httparse::Request::new(&mut headers).parse(head);
    matches!(parsed, Ok(httparse::Status::Partial))
}

/// Reads a request head. Returns `None` unless it is an HTTP/1 GET or POST.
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

/// Returns the status code and body for a GET request.
fn page(target: &str, handle: &Handle) -> (u16, String) {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    match path {
        "/" => (200, live::page()),
        // The caller streams the events.
        "/live" => (200, String::new()),
        "/metrics" => metrics(handle, query),
        "/status" => status(handle),
        "/healthz" => health(handle),
        "/readyz" => readiness(handle, Health::is_ready),
        "/readyz/writes" => readiness(handle, Health::takes_writes),
        _ => (
            404,
            "not found; available paths: /, /metrics, /status, /healthz, /readyz\n".to_owned(),
        ),
    }
}

/// Executes an operator command sent by `gridkv drain`, `release`, `remove` and similar subcommands.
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
        let Some(name) = value("name") else {
            return (400, "missing parameter name=NAME\n".to_owned());
        };
        return match crate::peers::backup::snapshot_cluster(handle, &name) {
            Ok(directories) => (200, directories + "\n"),
            Err(message) => (409, message + "\n"),
        };
    }
    if path == "/drain" {
        let is_draining = value("undo").is_none_or(|it| it != "true");
        return match block_on(handle.drain(is_draining)) {
            Ok(()) if is_draining => {
                (200, "draining: clients are directed to other nodes\n".to_owned())
            }
            Ok(()) => (200, "no longer draining: clients are served again\n".to_owned()),
            Err(error) => (503, format!("{error}\n")),
        };
    }
    let order = match (path, member()) {
        ("/leave", _) => AdminRequest::Leave { is_forced },
        ("/remove", Some(member)) => AdminRequest::Remove { member, is_forced, accepts_loss },
        ("/revoke", Some(member)) => AdminRequest::Revoke { member, accepts_loss },
        ("/cancel", Some(member)) => AdminRequest::Stay { member },
        ("/replicas", _) => {
            let number = |name| value(name).map_or(Some(0), |text| text.parse::<u8>().ok());
            match (number("count"), number("min_copies")) {
                (Some(count), Some(write_replicas_min)) => {
                    AdminRequest::Replicas(count, write_replicas_min)
                }
                _ => return (400, "expected count=N and optionally min_copies=M\n".to_owned()),
            }
        }
        ("/repair", _) => return repair(handle, value("id")),
        ("/recover", _) => AdminRequest::AcceptLoss,
        ("/remove" | "/revoke" | "/cancel", None) => {
            return (400, "missing parameter member=NAME\n".to_owned());
        }
        _ => {
            let operations = "/drain, /leave, /remove, /revoke, /cancel, /replicas, /repair, /recover, \
                         /snapshot";
            return (404, format!("not found; available operations: {operations}\n"));
        }
    };
    match block_on(crate::peers::changes::order(handle, order)) {
        Ok(Ok(summary)) => (200, summary + "\n"),
        Ok(Err(message)) => (409, message + "\n"),
        Err(error) => (503, format!("{error}\n")),
    }
}

/// Starts a repair, or resumes the one with this `id`. Returns its status as a JSON object.
fn repair(handle: &Handle, id: Option<String>) -> (u16, String) {
    if !handle.is_replicated() {
        return (409, "this node is not part of a cluster\n".to_owned());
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
    match block_on(handle.render_metrics(query == "per_core=1")) {
        Ok(text) => (200, text),
        Err(error) => (503, format!("{error}\n")),
    }
}

/// Returns the node's health, members, shards and replication lag as a JSON object.
fn status(handle: &Handle) -> (u16, String) {
    match block_on(Overview::collect(handle)) {
        Ok(overview) => match serde_json::to_string(&overview) {
            Ok(text) => (200, text + "\n"),
            Err(error) => (503, format!("{error}\n")),
        },
        Err(error) => (503, format!("{error}\n")),
    }
}

/// Serves the liveness probe. The node is alive if every core is running.
fn health(handle: &Handle) -> (u16, String) {
    let stopped = handle.stopped_cores();
    if stopped.is_empty() {
        (200, "ok\n".to_owned())
    } else {
        (503, format!("stopped cores: {stopped:?}\n"))
    }
}

/// Serves a readiness probe: see [`Health::is_ready`], and [`Health::takes_writes`] for clients
/// that write.
fn readiness(handle: &Handle, is_ready: fn(&Health) -> bool) -> (u16, String) {
    match block_on(handle.health()) {
        Ok(health) if is_ready(&health) => match &health.writes_refused {
            Some(message) => (200, format!("ready for reads and deletions; {message}\n")),
            None => (200, "ready\n".to_owned()),
        },
        Ok(health) if health.reasons().is_empty() => {
            (503, "waiting for the other members to learn about this node\n".to_owned())
        }
        Ok(health) => (503, health.reasons().join("\n") + "\n"),
        Err(error) => (503, format!("{error}\n")),
    }
}
