//! The admin HTTP port: a status page, `/metrics` for Prometheus, and `/healthz` and `/readyz` for
//! supervisors.
//!
//! Each request is served on its own thread, which calls the cores like any embedding application.
//! A connection serves one request. Before it is served, a connection passes through these modules:
//!
//! - [`pending`]: a single thread watches all connections whose request has not arrived yet.
//! - [`pre_auth`]: limits the number and lifetime of connections without a complete request,
//!   which also bounds the cost of a probe.
//! - [`access`]: authentication and authorization.
//!
//! Only then does a request take one of the [`REQUEST_COUNT_MAX`] slots and reach its endpoint in
//! [`routes`]. A client that does not read its response is disconnected after [`WRITE_TIMEOUT`].

mod access;
#[cfg(test)]
mod fuzz;
mod health_log;
mod history;
mod live;
mod overview;
mod pending;
mod pre_auth;
mod routes;

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use gridkv_core::acl::denied::{Denial, Reason};
use percent_encoding::percent_decode_str;

use self::access::{Rejection, authorize};
use self::history::History;
use self::pending::{PendingConnection, PendingConnections, PollResult};
use self::pre_auth::PreAuthClients;
use self::routes::Response;
use crate::api::handle::Handle;
use crate::error::OpenError;
use crate::runtime::sockets::listen::listen;
use crate::runtime::sockets::tls::{Identity, load_identity, stream_user_names};
use crate::server::audit;

/// Timeouts for a single write and for a complete response.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const CHUNK_BYTES: usize = 64 << 10;

/// Nice value of the admin threads. At the priority of the cores, a few hundred unauthenticated
/// connections per second would delay client requests.
const NICE: i32 = 10;

/// Maximum number of connections accepted before pending connections are polled again.
const ACCEPT_BATCH_MAX: usize = 64;

/// Delay after a failed `accept`, which usually means that the process is out of descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

const WRONG_PASSWORD_DELAY: Duration = Duration::from_millis(300);

/// Maximum size of a request head in bytes, and maximum number of headers.
const HEAD_BYTES_MAX: usize = 8 << 10;
const HEADER_COUNT_MAX: usize = 64;

/// Number of characters of a request target that the log shows.
const LOGGED_TARGET_LEN_MAX: usize = 256;

/// Paths of the liveness and readiness probes.
const PROBE_PATHS: [&str; 3] = ["/healthz", "/readyz", "/readyz/writes"];

/// Maximum number of concurrent requests, excluding probes. Further requests are rejected.
const REQUEST_COUNT_MAX: usize = 16;

/// Maximum number of concurrent probes.
const PROBE_COUNT_MAX: usize = 64;

/// Maximum number of concurrent requests that are status page streams, which stay open.
const STREAM_COUNT_MAX: usize = 8;

/// The admin server. Stops when dropped.
pub(crate) struct AdminServer {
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
    pre_auth: PreAuthClients,
    request_count: AtomicUsize,
    probe_count: AtomicUsize,
    stream_count: AtomicUsize,
}

impl AdminServer {
    pub(crate) fn start(address: SocketAddr, handle: Handle) -> Result<Self, OpenError> {
        let config = &handle.node().config;
        let tls = config.admin_tls.then(|| load_identity(&config.tls)).transpose();
        let tls = tls.map_err(|problem| OpenError::Option { option: "admin_tls", problem })?;
        let listener = Arc::new(listen(address, "admin")?);
        let listen_error =
            |source| OpenError::Listen { address: address.to_string(), option: "admin", source };
        listener.set_nonblocking(true).map_err(listen_error)?;
        // Created first, so that an early return stops the threads that have started.
        let mut admin = Self {
            address: listener.local_addr().ok(),
            listener: Arc::clone(&listener),
            is_stopping: Arc::default(),
            history: History::default(),
            threads: Vec::new(),
        };
        let service = Arc::new(Service {
            handle,
            tls,
            history: admin.history.clone(),
            pre_auth: PreAuthClients::new(),
            request_count: AtomicUsize::new(0),
            probe_count: AtomicUsize::new(0),
            stream_count: AtomicUsize::new(0),
        });
        let shared = Arc::clone(&service);
        let sampler = spawn("gridkv-history", move || shared.history.run_sampler(&shared.handle));
        admin.threads.push(sampler.map_err(listen_error)?);
        let pending = PendingConnections::new(&listener).map_err(listen_error)?;
        let is_stopping = Arc::clone(&admin.is_stopping);
        let run = move || accept_loop(&listener, pending, &service, &is_stopping);
        admin.threads.push(spawn("gridkv-admin", run).map_err(listen_error)?);
        Ok(admin)
    }

    /// Returns the listening address, including the assigned port.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        self.address
    }
}

impl Drop for AdminServer {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::Release);
        // Wakes the thread that is waiting for connections.
        let _ = rustix::net::shutdown(&*self.listener, rustix::net::Shutdown::Both);
        self.history.stop();
        for thread in self.threads.drain(..) {
            // A thread that panicked has already reported its panic.
            let _ = thread.join();
        }
    }
}

fn spawn(name: &str, run: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new().name(name.to_owned()).spawn(run)
}

/// Runs `work`, or returns `None` if `count_max` calls with this counter are already running.
fn with_limit<T>(count: &AtomicUsize, count_max: usize, work: impl FnOnce() -> T) -> Option<T> {
    let result = (count.fetch_add(1, Ordering::AcqRel) < count_max).then(work);
    count.fetch_sub(1, Ordering::AcqRel);
    result
}

/// Accepts connections until `is_stopping` is set, and closes those that miss their deadline.
fn accept_loop(
    listener: &TcpListener,
    mut pending: PendingConnections,
    service: &Arc<Service>,
    is_stopping: &AtomicBool,
) {
    // Connection threads inherit the nice value. If the call fails, they run at the same priority
    // as the cores.
    let _ = rustix::process::nice(NICE);
    while !is_stopping.load(Ordering::Acquire) {
        let polled_at = Instant::now();
        let timeout = service
            .pre_auth
            .timeout(polled_at)
            .map(|timeout| timeout.max(Duration::from_millis(1)));
        match pending.wait(timeout) {
            Ok(PollResult { ready, closed }) => {
                for connection in ready {
                    service.pre_auth.on_request(connection.id);
                    spawn_connection(connection, service);
                }
                for connection in closed {
                    service.pre_auth.release(connection.id);
                }
            }
            Err(error) => {
                tracing::warn!(%error, "admin port: polling for connections failed");
                std::thread::sleep(ACCEPT_BACKOFF);
            }
        }
        // The time for which this thread has not run since then is no client's delay.
        service.pre_auth.expire(polled_at);
        for _ in 0..ACCEPT_BATCH_MAX {
            match listener.accept() {
                Ok((stream, client)) => admit(stream, client, &mut pending, service),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(_) if is_stopping.load(Ordering::Acquire) => break,
                Err(error) => {
                    tracing::warn!(%error, "admin port: accept failed; check the open file limit");
                    std::thread::sleep(ACCEPT_BACKOFF);
                    break;
                }
            }
        }
    }
}

/// Starts waiting for the request of a new connection.
fn admit(
    stream: TcpStream,
    client: SocketAddr,
    pending: &mut PendingConnections,
    service: &Arc<Service>,
) {
    let Some(id) = service.pre_auth.admit(&stream, client) else { return };
    let connection = PendingConnection { stream, client, id };
    if service.tls.is_some() {
        // An encrypted request cannot be peeked at, so it gets a thread immediately.
        spawn_connection(connection, service);
    } else if let Err(error) = pending.add(connection) {
        tracing::warn!(%error, "admin port: cannot register a connection with epoll");
        service.pre_auth.release(id);
    }
}

/// Serves a connection on its own thread.
fn spawn_connection(connection: PendingConnection, service: &Arc<Service>) {
    let PendingConnection { stream, client, id } = connection;
    let shared = Arc::clone(service);
    let started = spawn("gridkv-admin", move || {
        let served =
            stream.set_write_timeout(Some(WRITE_TIMEOUT)).and_then(|()| match &shared.tls {
                None => serve(stream, |_| None, id, client, &shared),
                Some(tls) => {
                    let mapping = shared.handle.node().config.tls.user;
                    let stream = tls.accept_blocking(stream);
                    serve(stream, |it| stream_user_names(it, mapping), id, client, &shared)
                }
            });
        shared.pre_auth.release(id);
        if let Err(error) = served {
            tracing::debug!(%error, "admin port: closing a connection after an error");
        }
    });
    if started.is_err() {
        service.pre_auth.release(id);
    }
}

/// Serves the single request of a connection. The accept thread closes the connection if the
/// request takes too long to arrive.
fn serve<S: Read + Write>(
    mut stream: S,
    certificate_names: impl FnOnce(&S) -> Option<Vec<String>>,
    id: u64,
    client: SocketAddr,
    service: &Service,
) -> io::Result<()> {
    let Some(mut request) = read_request(&mut stream)? else {
        let response = Response::line(400, "expected an HTTP/1 GET or POST request");
        return respond(&mut stream, PLAIN_TEXT, &response);
    };
    request.certificate_names = certificate_names(&stream);
    if let Err(Rejection { response, is_wrong_password }) =
        authorize(&request, &service.handle, client)
    {
        let reason = if response.status == 401 { Reason::Login } else { Reason::Command };
        let denial = Denial::new(reason, request.target.as_bytes());
        let acl_log = &service.handle.node().server().users.acl_log;
        acl_log.record(denial, "admin", None, client.to_string(), Instant::now());
        if is_wrong_password {
            service.pre_auth.delay(id, WRONG_PASSWORD_DELAY);
        }
        return respond(&mut stream, PLAIN_TEXT, &response);
    }
    // The deadline no longer applies, however long a busy node takes to respond.
    if !service.pre_auth.release(id) {
        return Err(io::ErrorKind::TimedOut.into());
    }
    let (count, count_max, overloaded) = if request.is_probe() {
        (&service.probe_count, PROBE_COUNT_MAX, "too many concurrent probes")
    } else {
        (&service.request_count, REQUEST_COUNT_MAX, "too many concurrent requests; try again")
    };
    with_limit(count, count_max, || serve_authorized(&mut stream, &request, client, service))
        .unwrap_or_else(|| respond(&mut stream, PLAIN_TEXT, &Response::unavailable(overloaded)))
}

fn serve_authorized(
    stream: &mut (impl Read + Write),
    request: &HttpRequest,
    client: SocketAddr,
    service: &Service,
) -> io::Result<()> {
    let Service { handle, history, stream_count, .. } = service;
    let route = if request.method == Method::Get { routes::get } else { routes::post };
    let response = route(&request.target, handle).unwrap_or_else(Response::unavailable);
    if request.method == Method::Post {
        log_operation(request, &response, client, handle);
    }
    match (response.status, request.target.as_str()) {
        (200, "/live") => {
            // After a 503, the browser reconnects with a delay.
            let overloaded = Response { status: 503, body: String::new() };
            let is_authorized = || authorize(request, handle, client).is_ok();
            let send_events = || live::stream(stream, handle, history, is_authorized);
            with_limit(stream_count, STREAM_COUNT_MAX, send_events)
                .unwrap_or_else(|| respond(stream, PLAIN_TEXT, &overloaded))
        }
        (200, "/") => respond(stream, HTML, &response),
        _ => respond(stream, PLAIN_TEXT, &response),
    }
}

/// Logs a POST request with its outcome.
fn log_operation(request: &HttpRequest, response: &Response, client: SocketAddr, handle: &Handle) {
    let target = request.target.trim_start_matches('/');
    let operation = percent_decode_str(target).decode_utf8_lossy();
    let operation: String = operation.escape_debug().take(LOGGED_TARGET_LEN_MAX).collect();
    let kind = routes::OPERATIONS.into_iter().find(|it| request.target.starts_with(it));
    let user = access::user_name(request, handle);
    let text = format!("{operation}: {}", response.body.trim_end());
    let address = client.ip().to_string();
    audit::log_request(handle.node(), user.as_deref(), &address, kind.unwrap_or("/"), &text);
}

const PLAIN_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Content type of the status page. Its security policy allows no fetches other than the event
/// stream.
const HTML: &str = "text/html; charset=utf-8\r\nContent-Security-Policy: default-src 'none'; \
                    style-src 'unsafe-inline'; script-src 'unsafe-inline'; connect-src 'self'; \
                    img-src data:";

fn respond(stream: &mut impl Write, content_type: &str, response: &Response) -> io::Result<()> {
    let Response { status, body } = response;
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
        "HTTP/1.1 {status} {reason}\r\nContent-Type: {content_type}\r\n\
         Content-Length: {}\r\nConnection: close\r\n\r\n",
        body.len()
    );
    let started_at = Instant::now();
    for chunk in std::iter::once(head.as_bytes()).chain(body.as_bytes().chunks(CHUNK_BYTES)) {
        if started_at.elapsed() > RESPONSE_TIMEOUT {
            return Err(io::ErrorKind::TimedOut.into());
        }
        stream.write_all(chunk)?;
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
    /// User name and password.
    credentials: Option<(Vec<u8>, Vec<u8>)>,
    /// The names in the client's certificate, if that identifies a user.
    certificate_names: Option<Vec<String>>,
    /// The `Host` header: the address that the client requested.
    host: Option<String>,
    /// The `Origin` header: the site whose page sent the request.
    origin: Option<String>,
    /// The `Sec-Fetch-Site` header: how that site relates to the node, such as `same-origin` or
    /// `cross-site`.
    fetch_site: Option<String>,
}

impl HttpRequest {
    fn from_head(head: &httparse::Request<'_, '_>) -> Option<Self> {
        let header = |name: &str| {
            let header = head.headers.iter().find(|it| it.name.eq_ignore_ascii_case(name))?;
            Some(String::from_utf8_lossy(header.value).into_owned())
        };
        Some(Self {
            method: match head.method? {
                "GET" => Method::Get,
                "POST" => Method::Post,
                _ => return None,
            },
            target: head.path?.to_owned(),
            credentials: head.headers.iter().find_map(parse_credentials),
            certificate_names: None,
            host: header("host"),
            origin: header("origin"),
            fetch_site: header("sec-fetch-site"),
        })
    }

    /// Returns true for a liveness or readiness probe.
    fn is_probe(&self) -> bool {
        self.method == Method::Get && PROBE_PATHS.contains(&self.target.as_str())
    }
}

/// Parses the user name and password of an `Authorization` header (RFC 7617).
fn parse_credentials(header: &httparse::Header<'_>) -> Option<(Vec<u8>, Vec<u8>)> {
    if !header.name.eq_ignore_ascii_case("authorization") {
        return None;
    }
    let (scheme, encoded) = header.value.split_at_checked("basic ".len())?;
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
            Ok(httparse::Status::Complete(_)) => return Ok(HttpRequest::from_head(&request)),
            Err(_) => return Ok(None),
        }
    }
    Ok(None)
}
