//! Exports the metrics of the running measurement to Prometheus.
//!
//! Metrics are computed from the [`Timeline`] at scrape time, so the exporter adds no cost to the
//! load threads.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::timeline::{RequestCounts, Timeline, TimelinePoint};

const TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_BYTES_MAX: u64 = 8 << 10;

/// Latencies are exported only if their interval ended within this many seconds. Older ones belong
/// to a finished measurement.
const LATENCY_AGE_SECONDS_MAX: f64 = 1.0;

#[derive(Default)]
struct State {
    target: String,
    timeline: Option<Arc<Timeline>>,
    /// The counts of earlier measurements, by target.
    totals: BTreeMap<String, RequestCounts>,
}

static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);

fn state() -> MutexGuard<'static, State> {
    STATE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Sets the `target` label for subsequent measurements.
pub(crate) fn set_target(name: &str) {
    let mut state = state();
    state.retire_timeline();
    name.clone_into(&mut state.target);
}

pub(crate) fn target() -> String {
    state().target.clone()
}

/// Starts exporting the metrics of `timeline`.
pub(crate) fn set_timeline(timeline: &Arc<Timeline>) {
    let mut state = state();
    state.retire_timeline();
    state.timeline = Some(Arc::clone(timeline));
}

/// Starts a thread that serves the metrics for every HTTP request at `address` until the process
/// exits.
pub(crate) fn serve(address: SocketAddr) -> io::Result<()> {
    let listener = TcpListener::bind(address)?;
    // Errors are ignored because the scraper will retry.
    std::thread::spawn(move || {
        listener.incoming().flatten().for_each(|it| drop(handle_scrape(&it)));
    });
    Ok(())
}

fn handle_scrape(mut stream: &TcpStream) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    // Every path gets the same reply, so skip to the end of the request's header.
    for line in BufReader::new(stream.take(REQUEST_BYTES_MAX)).lines() {
        if line?.is_empty() {
            break;
        }
    }
    let body = state().render(Instant::now());
    let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\nConnection: close";
    stream.write_all(format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
}

impl State {
    /// Adds the current timeline to the totals, so that the counters never decrease.
    fn retire_timeline(&mut self) {
        self.totals = self.current_totals();
        self.timeline = None;
    }

    fn current_totals(&self) -> BTreeMap<String, RequestCounts> {
        let mut totals = self.totals.clone();
        if let Some(current) = self.timeline.as_ref().map(|it| it.counts()) {
            let sum = totals.entry(self.target.clone()).or_default();
            sum.completed += current.completed;
            sum.errors += current.errors;
        }
        totals
    }

    fn recent_point(&self, now: Instant) -> Option<TimelinePoint> {
        let timeline = self.timeline.as_ref()?;
        let elapsed = now.saturating_duration_since(timeline.origin()).as_secs_f64();
        let point = timeline.latest(now)?;
        (point.start_seconds + point.seconds + LATENCY_AGE_SECONDS_MAX > elapsed).then_some(point)
    }

    /// Formats the metrics in the Prometheus text exposition format.
    fn render(&self, now: Instant) -> String {
        let label = |name: &str| {
            let escaped = name.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', " ");
            format!("target=\"{escaped}\"")
        };
        let mut text = String::new();
        let mut family = |name: &str, kind: &str, samples: Vec<(String, f64)>| {
            // Writing to a `String` cannot fail.
            let _ = writeln!(text, "# TYPE gridkv_bench_{name} {kind}");
            for (labels, value) in samples {
                let _ = writeln!(text, "gridkv_bench_{name}{{{labels}}} {value}");
            }
        };
        let totals = self.current_totals();
        let completed = totals.iter().map(|(name, counts)| (label(name), counts.completed as f64));
        family("requests_total", "counter", completed.collect());
        let failed = totals.iter().map(|(name, counts)| (label(name), counts.errors as f64));
        family("errors_total", "counter", failed.collect());
        let quantiles = self.recent_point(now).into_iter().flat_map(|it| {
            [("0.5", it.p50_us), ("0.99", it.p99_us), ("0.999", it.p99_9_us), ("1", it.max_us)]
        });
        let latencies = quantiles.filter_map(|(quantile, micros)| {
            Some((format!("{},quantile=\"{quantile}\"", label(&self.target)), micros? / 1e6))
        });
        family("latency_seconds", "gauge", latencies.collect());
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::RequestOutcome;

    #[test]
    fn counters_accumulate_and_latencies_expire() {
        let origin = Instant::now();
        let timeline = Timeline::new(origin);
        let mut writer = timeline.writer();
        for at in 0..2000 {
            let outcome = if at == 7 { RequestOutcome::Error } else { RequestOutcome::Success };
            writer.record(origin + Duration::from_millis(at), Duration::from_nanos(100), outcome);
        }
        writer.flush();
        let mut state = State { target: "a\"b".to_owned(), ..State::default() };
        state.timeline = Some(Arc::clone(&timeline));
        state.retire_timeline();
        state.timeline = Some(timeline);
        let text = state.render(origin + Duration::from_secs(2));
        for line in [
            r#"gridkv_bench_requests_total{target="a\"b"} 3998"#,
            r#"gridkv_bench_errors_total{target="a\"b"} 2"#,
            r#"gridkv_bench_latency_seconds{target="a\"b",quantile="0.99"} 0.0000001"#,
        ] {
            assert!(text.contains(line), "{line} is not in {text}");
        }
        assert!(!state.render(origin + Duration::from_secs(4)).contains("quantile"));
    }
}
