//! Sends traced operations to an OpenTelemetry collector, by OTLP over HTTP.
//!
//! A core only passes a span to the thread of the [`Collector`], and drops it if that is behind. All nodes
//! derive the same identifiers from the number of an operation, so a trace is whole though no node has told
//! another about it.

use std::borrow::Cow;
use std::fmt;
use std::future::Future;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::pin::Pin;
use std::time::{Duration, SystemTime};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use futures_lite::future::block_on;
use gridkv_cluster::NodeId;
use gridkv_core::replication::traces::{Part, Span};
use opentelemetry::trace::{
    SpanContext, SpanId, SpanKind, Status, TraceFlags, TraceId, TraceState,
};
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_http::{Bytes, HttpClient, HttpError, Request, Response};
use opentelemetry_otlp::{WithExportConfig, WithHttpConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{SpanData, SpanEvents, SpanExporter, SpanLinks};
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

/// Spans that wait to be sent, and that are sent at a time.
const QUEUE_LEN: usize = 2_048;
const BATCH_LEN: usize = 512;
/// Longest time that a span waits for others, and that a collector may take.
const GATHERED_FOR: Duration = Duration::from_secs(1);
const PATIENCE: Duration = Duration::from_secs(5);
/// Interval between messages about a collector that does not take spans.
const TELL_AFTER: Duration = Duration::from_secs(60);

/// The thread that sends spans. It ends when this is dropped.
pub(crate) struct Collector(Sender<SpanData>);

impl Collector {
    /// `url` is the collector's address, such as `http://127.0.0.1:4318`.
    ///
    /// # Errors
    ///
    /// The problem with the address, or with the new thread.
    pub(crate) fn start(url: &str, node: &str) -> Result<Self, String> {
        let url = url.trim_end_matches('/');
        let exporter = opentelemetry_otlp::SpanExporter::builder()
            .with_http()
            .with_http_client(Client)
            .with_endpoint(format!("{url}/v1/traces"))
            .with_timeout(PATIENCE);
        let mut exporter = exporter.build().map_err(|error| error.to_string())?;
        let instance = KeyValue::new("service.instance.id", node.to_owned());
        let resource = Resource::builder().with_service_name("gridkv").with_attribute(instance);
        exporter.set_resource(&resource.build());
        let (sender, spans) = bounded(QUEUE_LEN);
        let run = move || send_all(&exporter, &spans);
        let thread = std::thread::Builder::new().name("gridkv-otlp".to_owned()).spawn(run);
        thread.map_err(|error| error.to_string())?;
        Ok(Self(sender))
    }

    /// Sends a span that began that long `ago` on node `own`.
    pub(crate) fn send(&self, span: &Span, ago: Duration, own: NodeId) {
        let start_time = SystemTime::now() - ago;
        let (trace, id, parent) = identifiers(span, own);
        let flags = TraceFlags::SAMPLED;
        let (name, span_kind) = match span.part {
            Part::Whole(_) => (span.name.to_owned(), SpanKind::Server),
            Part::Asked(..) => (format!("{} at a replica", span.name), SpanKind::Client),
            Part::Served(..) => (format!("{} served", span.name), SpanKind::Server),
            Part::Handed(..) => (format!("{} handed over", span.name), SpanKind::Client),
        };
        let key = KeyValue::new("db.key", span.key.escape_ascii().to_string());
        let is_known = matches!(span.end, "done" | "answered");
        // A full queue: the collector is behind, and this span is lost.
        let _ = self.0.try_send(SpanData {
            span_context: SpanContext::new(trace, id, flags, false, TraceState::default()),
            parent_span_id: parent,
            parent_span_is_remote: matches!(span.part, Part::Served(..)),
            span_kind,
            name: Cow::Owned(name),
            start_time,
            end_time: start_time + span.took,
            attributes: vec![key],
            dropped_attributes_count: 0,
            events: SpanEvents::default(),
            links: SpanLinks::default(),
            status: if is_known { Status::Unset } else { Status::error(span.end) },
            instrumentation_scope: InstrumentationScope::builder("gridkv").build(),
        });
    }
}

/// The identifiers of a span's trace, of the span, and of its parent.
fn identifiers(span: &Span, own: NodeId) -> (TraceId, SpanId, SpanId) {
    let hash = |numbers: [u64; 3]| numbers.map(u64::to_le_bytes).concat();
    let id = |numbers| SpanId::from(xxh3_64(&hash(numbers)).max(1));
    let (operation, own) = (span.operation.0, u64::from(own.0));
    // The numbers of commands are those of one node.
    let sender = if matches!(span.part, Part::Handed(..)) { own + 1 } else { 0 };
    let trace = TraceId::from(xxh3_128(&hash([operation, sender, 0])).max(1));
    let (root, none) = (id([operation, sender, 0]), SpanId::INVALID);
    let (id, parent) = match span.part {
        Part::Whole(_) | Part::Handed(..) => (root, none),
        Part::Asked(request, node) => (id([request, u64::from(node.0), 1]), root),
        Part::Served(request, _) => (id([request, own, 2]), id([request, own, 1])),
    };
    (trace, id, parent)
}

fn send_all(exporter: &opentelemetry_otlp::SpanExporter, spans: &Receiver<SpanData>) {
    let mut told_at: Option<std::time::Instant> = None;
    while let Ok(first) = spans.recv() {
        let until = std::time::Instant::now() + GATHERED_FOR;
        let mut batch = vec![first];
        let is_over = loop {
            match spans.recv_deadline(until) {
                Ok(span) if batch.len() + 1 < BATCH_LEN => batch.push(span),
                Ok(span) => {
                    batch.push(span);
                    break false;
                }
                Err(RecvTimeoutError::Timeout) => break false,
                Err(RecvTimeoutError::Disconnected) => break true,
            }
        };
        if let Err(error) = block_on(exporter.export(batch))
            && told_at.is_none_or(|at| at.elapsed() > TELL_AFTER)
        {
            told_at = Some(std::time::Instant::now());
            tracing::warn!(%error, "the collector of traces does not take them");
        }
        if is_over {
            return;
        }
    }
}

/// Sends one request over a connection of its own. It blocks, as the thread has nothing else to do.
struct Client;

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Client")
    }
}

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
    let wrong = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
    let uri = request.uri();
    let host = uri.host().ok_or_else(|| wrong("the address has no host"))?;
    let mut stream =
        TcpStream::connect((host.trim_matches(['[', ']']), uri.port_u16().unwrap_or(80)))?;
    stream.set_read_timeout(Some(PATIENCE))?;
    stream.set_write_timeout(Some(PATIENCE))?;
    let mut head = format!("POST {} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n", uri.path());
    for (name, value) in request.headers() {
        head.push_str(&format!("{name}: {}\r\n", value.to_str().unwrap_or_default()));
    }
    head.push_str(&format!("Content-Length: {}\r\n\r\n", request.body().len()));
    stream.write_all(head.as_bytes())?;
    stream.write_all(request.body())?;
    let mut answer = Vec::new();
    // Nothing but the status matters.
    stream.take(4_096).read_to_end(&mut answer)?;
    let mut headers = [httparse::EMPTY_HEADER; 64];
    let mut parsed = httparse::Response::new(&mut headers);
    parsed.parse(&answer).map_err(|_| wrong("the answer is not HTTP"))?;
    let status = parsed.code.ok_or_else(|| wrong("the answer has no status"))?;
    let answer = Response::builder().status(status).body(Bytes::new());
    answer.map_err(io::Error::other)
}
