//! The status page and its stream of server-sent events (WHATWG HTML, section 9.2), one per sample.

use std::io::{self, Write};

use futures_lite::future::block_on;
use gridkv_cluster::model::token::database::KeyLabel;
use gridkv_core::error::Error;
use serde::Serialize;

use super::history::{History, Sample};
use super::overview::Overview;
use crate::api::handle::Handle;
use crate::server::commands::reports::keys::{big_keys, hot_keys};
use crate::server::driver::ServerCore;
use crate::telemetry::requests::redaction::name_and_keys;
use crate::telemetry::requests::slowlog::{LogKind, SlowEntry};

/// Returns the page with its style and script inlined, so the browser fetches nothing else.
pub(super) fn page() -> String {
    include_str!("page.html")
        .replace("/* style */", include_str!("page.css"))
        .replace("/* script */", include_str!("page.js"))
}

/// Number of slow requests and keys shown.
const ROW_COUNT: usize = 10;

/// One event of the stream: the current state and the new samples.
#[derive(Serialize)]
struct Event {
    overview: Overview,
    /// The samples that the page does not have yet.
    samples: Vec<Sample>,
    slow: Vec<SlowRequest>,
    /// Hot keys with their requests per second.
    hot: Vec<KeyRow<f64>>,
    /// Large keys with their sizes in bytes.
    big: Vec<KeyRow<u64>>,
    config: String,
}

/// The database and the name of a key, and a figure.
type KeyRow<T> = (usize, String, T);

fn key_row<T>(key: &[u8], figure: T) -> KeyRow<T> {
    let KeyLabel { database, name } = KeyLabel::of(key);
    (database.index(), name, figure)
}

#[derive(Serialize)]
struct SlowRequest {
    /// Unix time in milliseconds.
    at: u64,
    micros: u64,
    database: usize,
    words: Vec<String>,
    client: String,
}

impl From<SlowEntry> for SlowRequest {
    fn from(entry: SlowEntry) -> Self {
        let all: Vec<&[u8]> = entry.arguments.iter().map(Vec::as_slice).collect();
        let shown = if entry.is_summary { all } else { name_and_keys(&all) };
        Self {
            at: entry.at.as_millis(),
            micros: entry.amount,
            database: entry.database.index(),
            words: shown.iter().map(|it| it.escape_ascii().to_string()).collect(),
            client: entry.client_address,
        }
    }
}

/// Sends events until the page is closed, the node stops or the client loses its access.
pub(super) fn stream(
    out: &mut impl Write,
    handle: &Handle,
    history: &History,
    is_authorized: impl Fn() -> bool,
) -> io::Result<()> {
    out.write_all(
        b"HTTP/1.1 200 OK\r\nContent-Type: text/event-stream\r\nCache-Control: no-store\r\n\
          Connection: close\r\n\r\n",
    )?;
    let mut next = 0;
    // The first sample may take some time.
    let mut samples = history.wait_for_samples(0).unwrap_or_default();
    loop {
        next = samples.last().map_or(next, Sample::next_number);
        let Ok(event) = block_on(collect_event(handle, samples)) else { return Ok(()) };
        if !is_authorized() {
            return Ok(());
        }
        let json = serde_json::to_string(&event)?;
        out.write_all(format!("data: {json}\n\n").as_bytes())?;
        out.flush()?;
        let Some(new) = history.wait_for_samples(next) else { return Ok(()) };
        samples = new;
    }
}

/// Collects the data of one event from all cores.
async fn collect_event(handle: &Handle, samples: Vec<Sample>) -> Result<Event, Error> {
    let overview = Overview::collect(handle).await?;
    let slow = |host: &mut ServerCore| {
        let entries = host.state.recorder.requests.slowlog.entries(LogKind::Slow);
        entries.take(ROW_COUNT).cloned().collect::<Vec<SlowEntry>>()
    };
    let mut slow = handle.caller().on_all_cores(slow).await?.concat();
    slow.sort_by_key(|entry| std::cmp::Reverse(entry.at));
    slow.truncate(ROW_COUNT);
    let hot = hot_keys(handle, ROW_COUNT).await?;
    let big = big_keys(handle, ROW_COUNT).await?;
    let config = |host: &mut ServerCore| host.state.settings.to_string();
    Ok(Event {
        overview,
        samples,
        slow: slow.into_iter().map(SlowRequest::from).collect(),
        hot: hot.into_iter().map(|it| key_row(&it.key, it.per_second)).collect(),
        big: big.into_iter().map(|(key, bytes)| key_row(&key, bytes)).collect(),
        config: handle.caller().on_core(0, config).await?,
    })
}
