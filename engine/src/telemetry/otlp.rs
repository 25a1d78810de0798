//! Exports traced operations to an OpenTelemetry collector, using OTLP over HTTP.
//!
//! A core only queues a span for the [`Collector`] thread, and drops it if the queue is full. All
//! nodes derive the same trace and span IDs from the operation ID, so traces are complete without
//! propagating a trace context between nodes.

use std::borrow::Cow;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::pin::Pin;
use std::time::{Duration, Instant, SystemTime};

use crossbeam_channel::{Receiver, Sender, bounded};
use futures_lite::future::block_on;
use gridkv_cluster::NodeId;
use gridkv_core::dispatch::traces::{Span, SpanPart};
use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState,
};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanExporter, SpanLinks};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

/// Capacity of the span queue, and maximum number of spans per export.
const QUEUE_LEN: usize = 2_048;
const BATCH_LEN: usize = 512;
/// Maximum time that a span waits for its batch to fill, and the timeout of an export.
const BATCH_DELAY: Duration = Duration::from_secs(1);
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between warnings about failed exports.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// A handle to the exporter thread, which exits when this is dropped.
pub(crate) struct Collector(Sender<SpanData>);

impl Collector {
    /// Starts the exporter for the collector at `url`, such as `http://127.0.0.1:4318`.
    ///
    /// # Errors
    ///
    /// Fails if the URL is invalid or the thread cannot be started.
    pub(crate) fn start(url: &str, node: &str) -> Result<Self, String> {
        let url = url.trim_end_matches('/');
        let exporter = opentelemetry_otlp::SpanExporter::builder()
            .with_http()
            .with_http_client(Client)
            .with_endpoint(format!("{url}/v1/traces"))
            .with_timeout(EXPORT_TIMEOUT);
        let mut exporter = exporter.build().map_err(|error| error.to_string())?;
        let instance = KeyValue::new("service.instance.id", node.to_owned());
        let resource = Resource::builder().with_service_name("gridkv").with_attribute(instance);
        exporter.set_resource(&resource.build());
        let (sender, spans) = bounded(QUEUE_LEN);
        let run = move || export_batches(&exporter, &spans);
        let thread = std::thread::Builder::new().name("gridkv-otlp".to_owned()).spawn(run);
        thread.map_err(|error| error.to_string())?;
        Ok(Self(sender))
    }

    /// Queues a span that started `ago` on the node `local_node`.
    pub(crate) fn send(&self, span: &Span, ago: Duration, local_node: NodeId) {
        let start_time = SystemTime::now() - ago;
        let (trace, id, parent) = identifiers(span, local_node);
        let flags = TraceFlags::SAMPLED;
        let (name, span_kind) = match span.part {
            SpanPart::Operation(_) => (span.name.to_owned(), SpanKind::Server),
            SpanPart::ReplicaRequest(..) => {
                (format!("{} at a replica", span.name), SpanKind::Client)
            }
            SpanPart::Served(..) => (format!("{} served", span.name), SpanKind::Server),
            SpanPart::Forwarded(..) => (format!("{} forwarded", span.name), SpanKind::Client),
        };
        let key = KeyValue::new("db.key", span.key.escape_ascii().to_string());
        let is_success = matches!(span.outcome, "done" | "answered");
        // If the queue is full, the span is dropped.
        let _ = self.0.try_send(SpanData {
            span_context: SpanContext::new(trace, id, flags, false, TraceState::default()),
            parent_span_id: parent,
            parent_span_is_remote: matches!(span.part, SpanPart::Served(..)),
            span_kind,
            name: Cow::Owned(name),
            start_time,
            end_time: start_time + span.duration,
            attributes: vec![key],
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: if is_success { Status::Unset } else { Status::error(span.outcome) },
            instrumentation_scope: InstrumentationScope::builder("gridkv").build(),
        });
    }
}

/// Hashed into a span ID, so that the spans of one request differ.
#[derive(Clone, Copy)]
enum Role {
    Root = 0,
    Request = 1,
    Replica = 2,
}

/// Returns the trace ID, span ID and parent span ID of a span. OTLP reserves the ID 0.
fn identifiers(span: &Span, local_node: NodeId) -> (TraceId, SpanId, SpanId) {
    let encode =
        |id: u64, node: u64, role: Role| [id, node, role as u64].map(u64::to_le_bytes).concat();
    let span_id = |id, node, role| SpanId::from(xxh3_64(&encode(id, node, role)).max(1));
    let local = u64::from(local_node.0);
    // IDs of forwarded commands are unique only per node.
    let sender = if matches!(span.part, SpanPart::Forwarded(..)) { local + 1 } else { 0 };
    let trace = TraceId::from(xxh3_128(&encode(span.operation.0, sender, Role::Root)).max(1));
    let root = span_id(span.operation.0, sender, Role::Root);
    match span.part {
        SpanPart::Operation(_) | SpanPart::Forwarded(..) => (trace, root, SpanId::INVALID),
        SpanPart::ReplicaRequest(id, to) => (trace, span_id(id, to.0.into(), Role::Request), root),
        SpanPart::Served(id, _) => {
            (trace, span_id(id, local, Role::Replica), span_id(id, local, Role::Request))
        }
    }
}

/// Exports spans in batches until the `Collector` is dropped.
fn export_batches(exporter: &opentelemetry_otlp::SpanExporter, spans: &Receiver<SpanData>) {
    let mut logged_at: Option<Instant> = None;
    while let Ok(first) = spans.recv() {
        let deadline = Instant::now() + BATCH_DELAY;
        let rest = std::iter::from_fn(|| spans.recv_deadline(deadline).ok());
        let batch = std::iter::once(first).chain(rest).take(BATCH_LEN).collect();
        if let Err(error) = block_on(exporter.export(batch))
            && logged_at.is_none_or(|at| at.elapsed() > LOG_INTERVAL)
        {
            logged_at = Some(Instant::now());
            tracing::warn!(%error, "cannot export traces to the collector");
        }
    }
}

/// A blocking HTTP client that opens one connection per request. The exporter thread has nothing
/// else to do meanwhile.
#[derive(Debug)]
struct Client;

impl HttpClient for Client {
    fn send_bytes<'a, 'b>(
        &'a self,
        request: Request<Bytes>,
    ) -> Pin<Box<dyn Future<Output = Result<Response<Bytes>, HttpError>> + Send + 'b>>
    where
        'a: 'b,
        Self: 'b,
    {
        Box::pin(async move { Ok(post(&request)?) })
    }
}

fn post(request: &Request<Bytes>) -> io::Result<Response<Bytes>> {
    let invalid_data =
        |message: &str| io::Error::new(io::ErrorKind::InvalidData, message.to_owned());
    let uri = request.uri();
    let host = uri.host().ok_or_else(|| invalid_data("the address has no host"))?;
    let mut stream =
        TcpStream::connect((host.trim_matches(['[', ']']), uri.port_u16().unwrap_or(80)))?;
    stream.set_read_timeout(Some(EXPORT_TIMEOUT))?;
    stream.set_write_timeout(Some(EXPORT_TIMEOUT))?;
    let mut head = format!("POST {} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n", uri.path());
    for (name, value) in request.headers() {
        head.push_str(&format!("{name}: {}\r\n", value.to_str().unwrap_or_default()));
    }
    head.push_str(&format!("Content-Length: {}\r\n\r\n", request.body().len()));
    stream.write_all(head.as_bytes())?;
    stream.write_all(request.body())?;
    let mut response = Vec::new();
    // Only the status code matters.
    stream.take(4_096).read_to_end(&mut response)?;
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut parsed = httparse::Response::new(&mut headers);
    parsed.parse(&response).map_err(|_| invalid_data("the response is not HTTP"))?;
    let status = parsed.code.ok_or_else(|| invalid_data("the response has no status"))?;
    let response = Response::builder().status(status).body(Bytes::new());
    response.map_err(io::Error::other)
}
