//! Distributed tracing: all nodes that take part in an operation send spans of the same trace to a
//! collector.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;

use gridkv_tests::cluster::{Cluster, Spec};
use serde_json::Value as Json;

/// A span as received by a collector.
#[derive(Clone, Debug)]
struct Span {
    node: String,
    trace: String,
    id: String,
    parent: String,
    name: String,
}

/// Accepts the next export request and returns its spans.
fn collect(listener: &TcpListener) -> Vec<Span> {
    let (stream, _) = listener.accept().expect("nodes connect");
    let mut stream = BufReader::new(stream);
    let (mut len, mut line) = (0, String::new());
    while stream.read_line(&mut line).expect("a head") > 2 {
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            len = value.trim().parse().expect("a length");
        }
        line.clear();
    }
    let mut body = vec![0; len];
    stream.read_exact(&mut body).expect("a body");
    let response = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";
    stream.get_mut().write_all(response).expect("the exporter awaits the response");
    let body: Json = serde_json::from_slice(&body).expect("JSON");
    let text = |json: &Json| json.as_str().unwrap_or_default().to_owned();
    let mut spans = Vec::new();
    for resource in body["resourceSpans"].as_array().expect("a list") {
        let attributes = resource["resource"]["attributes"].as_array().expect("a list");
        let node = attributes.iter().find(|it| it["key"] == "service.instance.id").expect("a name");
        for span in resource["scopeSpans"][0]["spans"].as_array().expect("a list") {
            spans.push(Span {
                node: text(&node["value"]["stringValue"]),
                trace: text(&span["traceId"]),
                id: text(&span["spanId"]),
                parent: text(&span["parentSpanId"]),
                name: text(&span["name"]),
            });
        }
    }
    spans
}

#[test]
#[ignore = "slow"]
fn spans_of_all_nodes_share_one_trace() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let collector = format!("--otlp http://{}", listener.local_addr().unwrap());
    let spec = Spec::memory().with("--trace-sample 1").with(&collector);
    let mut cluster = Cluster::start(3, &spec);
    let mut client = cluster.members[0].connect();
    client.cmd("GRIDKV WITH all SET key value");

    // Two remote replicas serve the write for the first node, which may also be a replica.
    let mut traces: BTreeMap<String, Vec<Span>> = BTreeMap::new();
    let trace = loop {
        for span in collect(&listener) {
            traces.entry(span.trace.clone()).or_default().push(span);
        }
        let is_complete = |spans: &&Vec<Span>| {
            let count = |name: &str| spans.iter().filter(|span| span.name == name).count();
            count("set") == 1 && count("write at a replica") == 3 && count("write served") == 2
        };
        if let Some(spans) = traces.values().find(is_complete) {
            break spans.clone();
        }
    };
    let root = trace.iter().find(|span| span.name == "set").unwrap();
    assert_eq!((root.node.as_str(), root.parent.as_str()), ("n1", ""));
    for span in &trace {
        let parent = trace.iter().find(|it| it.id == span.parent).map(|it| it.name.as_str());
        match span.name.as_str() {
            "write at a replica" => assert_eq!((parent, &*span.node), (Some("set"), "n1")),
            "write served" => assert_eq!(parent, Some("write at a replica")),
            _ => {}
        }
    }
}
