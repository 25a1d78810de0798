//! Tests of rounds against simulated servers.

use std::time::Duration;

use fastrand::Rng;

use super::*;
use crate::drivers::Measurement;
use crate::record::{Recorder, RequestOutcome};
use crate::report::tests::measurement;
use crate::workload::Operation;

const BOUND: Bound = Bound { percentile: 99.0, latency_us: 2000.0 };
const SEARCH: Procedure =
    Procedure { bound: Some(BOUND), search: Some(Search { start: None, precision: 0.05 }) };

#[derive(Clone, Copy)]
struct Server {
    /// Requests per second. A server with capacity 0 fails to start.
    capacity: f64,
    latency_us: u64,
    cpu_us: f64,
}

const TYPICAL: Server = Server { capacity: 50_000.0, latency_us: 100, cpu_us: 5.0 };

/// Simulated servers on a machine whose speed varies by up to `noise` between runs.
struct Model {
    servers: Vec<Server>,
    noise: f64,
    rng: Rng,
    order: Vec<usize>,
    /// Precomputed results per server, below and above its capacity. Building them is slow.
    metrics: Vec<[RunMetrics; 2]>,
}

impl Model {
    fn new(servers: &[Server], noise: f64) -> Self {
        let metrics = |micros| {
            let mut recorder = Recorder::default();
            recorder.record(Operation::Get, Duration::from_micros(micros), RequestOutcome::Success);
            let window = Duration::from_secs(1);
            RunMetrics::new(&Measurement { recorder, window, ..measurement() })
        };
        let metrics = servers.iter().map(|it| [it.latency_us, 1_000_000].map(metrics)).collect();
        let rng = Rng::with_seed(1);
        Self { servers: servers.to_vec(), noise, rng, order: Vec::new(), metrics }
    }

    fn run_rounds(&mut self, round_count: usize, procedure: Procedure) -> Vec<Row> {
        let mut rows: Vec<Row> = (0..self.servers.len()).map(Row::new).collect();
        for round in 0..round_count {
            run_round(self, &mut rows.iter_mut().collect::<Vec<_>>(), round, procedure).unwrap();
        }
        rows
    }
}

impl Measure for Model {
    fn measure(&mut self, contender: usize, load: Option<OpenLoop>) -> Result<RunMetrics, String> {
        let rate = load.map(|it| it.rate);
        self.order.push(contender);
        let server = self.servers[contender];
        let capacity = server.capacity * (1.0 - self.noise * self.rng.f64());
        let mut metrics =
            self.metrics[contender][usize::from(rate.is_some_and(|it| it > capacity))].clone();
        metrics.offered_rate = rate;
        metrics.rate = Some(rate.map_or(capacity, |it| it.min(capacity)));
        metrics.server.as_mut().unwrap().cpu_us_per_request = Some(server.cpu_us);
        if capacity > 0.0 { Ok(metrics) } else { Err("refused".to_owned()) }
    }
}

/// With a fan-out, each push causes several deliveries.
#[test]
fn queue_achieves_only_what_it_delivers() {
    for (delivered, achieved) in [(None, 0.0), (Some(40.0), 40.0), (Some(3_000.0), 1_000.0)] {
        let jobs = Some(crate::jobs::JobMetrics { rate: delivered, ..Default::default() });
        let run = RunMetrics { rate: Some(1_000.0), jobs, ..RunMetrics::new(&measurement()) };
        assert_eq!(search_point(1_000.0, &run, BOUND).achieved, achieved);
    }
}

#[test]
fn order_changes_and_refusal_marks_one_row() {
    let mut model = Model::new(&[TYPICAL, Server { capacity: 0.0, ..TYPICAL }, TYPICAL], 0.0);
    let rows = model.run_rounds(3, Procedure::default());
    assert_eq!(model.order, [0, 1, 2, 2, 0, 2, 0]);
    assert_eq!(rows[1].skip_reason.as_deref(), Some("refused"));
    assert_eq!(best_rows(&rows, None), [0, 2]);
}

#[test]
fn equal_servers_rarely_have_a_winner() {
    let mut model = Model::new(&[TYPICAL; 4], 0.6);
    let winner_count = (0..100)
        .filter(|_| best_rows(&model.run_rounds(5, Procedure::default()), None).len() == 1)
        .count();
    assert!(winner_count <= 1, "{winner_count}");
}

#[test]
fn best_meets_the_bound_and_is_cheapest() {
    let high_latency = Server { capacity: 500_000.0, latency_us: 19_000, ..TYPICAL };
    let servers = [
        TYPICAL,
        high_latency,
        Server { cpu_us: 4.0, ..TYPICAL },
        Server { capacity: 20_000.0, cpu_us: 1.0, ..TYPICAL },
    ];
    let mut rows =
        Model::new(&servers, 0.1).run_rounds(5, Procedure { bound: Some(BOUND), search: None });
    assert_eq!((best_rows(&rows, None), best_rows(&rows, Some(BOUND))), (vec![1], vec![2, 0]));
    rows[2].runs[3].errors.error_replies = 1;
    assert_eq!(best_rows(&rows, Some(BOUND)), [0]);
}

#[test]
fn knee_interval_contains_the_true_capacity() {
    let mut model = Model::new(&[TYPICAL, Server { latency_us: 3_000, ..TYPICAL }], 0.0);
    let rows = model.run_rounds(5, SEARCH);
    let (low, high) = rows[0].means.rate.unwrap().interval().unwrap();
    assert!(low < TYPICAL.capacity && TYPICAL.capacity < high, "{low} to {high}");
    assert!(high / low < 1.15, "{low} to {high}");
    assert!(rows[0].runs.len() < 30, "later searches begin near the knee: {}", rows[0].runs.len());
    assert_eq!((rows[1].means.rate, rows[1].searches.len()), (None, FAILED_SEARCHES_MAX));
}

#[test]
fn knee_repeats_on_a_noisy_machine() {
    let mut model = Model::new(&[TYPICAL], 0.2);
    for _ in 0..20 {
        let knee = model.run_rounds(5, SEARCH)[0].means.rate.unwrap().mean;
        assert!((42_000.0..48_500.0).contains(&knee), "{knee}");
    }
}

const TEN_MS: Bound = Bound { percentile: 99.0, latency_us: 10_000.0 };

/// A server whose latency in milliseconds is a function of the load.
struct Scripted<F>(F);

impl<F: FnMut(OpenLoop) -> u64> Measure for Scripted<F> {
    fn measure(&mut self, _: usize, load: Option<OpenLoop>) -> Result<RunMetrics, String> {
        let (load, mut recorder) = (load.unwrap(), Recorder::default());
        let latency = Duration::from_millis(self.0(load));
        recorder.record(Operation::Get, latency, RequestOutcome::Success);
        let window = Duration::from_secs(load.duration_factor.into());
        let metrics = RunMetrics::new(&Measurement { recorder, window, ..measurement() });
        Ok(RunMetrics { offered_rate: Some(load.rate), rate: Some(load.rate), ..metrics })
    }
}

/// Confirms a saturation point of 78,500. `runs` has the rates and latencies of the searches.
fn confirmed(runs: &[(f64, u64)], latency_ms: impl FnMut(OpenLoop) -> u64) -> Row {
    let rounds = vec![Summary { rate: Some(78_500.0), ..Summary::default() }];
    let searches = vec![SearchResult::default()];
    let mut row = Row { means: Summary::means(&rounds), rounds, searches, ..Row::default() };
    for &(rate, latency_ms) in runs {
        row.run(&mut Scripted(|_| latency_ms), Some(rate), Some(TEN_MS)).unwrap();
    }
    confirm(&mut Scripted(latency_ms), std::slice::from_mut(&mut row), TEN_MS).unwrap();
    row
}

fn sustained_rate(row: &Row) -> Option<f64> {
    row.results().rate.map(|it| it.mean.round())
}

/// `tune` once reported 78,500 requests per second above a table with these points.
#[test]
fn sustained_rate_is_below_every_late_point() {
    let runs = [&[(60_400.0, 213); 3][..], &[(79_600.0, 24); 11]].concat();
    // Even a long run that passes by chance must not contradict the table.
    let row = confirmed(&runs, |_| 5);
    assert_eq!(sustained_rate(&row), Some(57_380.0));
    assert_eq!(row.sustained().unwrap().seconds, 5.0);
}

#[test]
fn single_disturbed_run_is_repeated() {
    let row = confirmed(&[(10_000.0, 213)], |_| 5);
    assert_eq!(sustained_rate(&row), Some(78_500.0));
    assert!(row.first_late_point(TEN_MS).is_none());
}

#[test]
fn stalls_in_long_runs_lower_the_result() {
    let rows = [0.0, 60_000.0, 80_000.0].map(|limit| {
        confirmed(&[], |load| if load.duration_factor > 1 && load.rate > limit { 213 } else { 5 })
    });
    assert_eq!(rows.each_ref().map(sustained_rate), [None, Some(58_875.0), Some(78_500.0)]);
    assert_eq!(best_rows(&rows, Some(TEN_MS)), [2]);
}

/// A server that takes 10 ms for each request, and serves at most 30,000 per second.
struct SlowSyncs {
    in_flight_max: usize,
}

impl Measure for SlowSyncs {
    fn measure(&mut self, _: usize, load: Option<OpenLoop>) -> Result<RunMetrics, String> {
        let limit = (self.in_flight_max as f64 * 100.0).min(30_000.0);
        let offered = load.map_or(limit, |it| it.rate);
        let mut run = RunMetrics::new(&measurement());
        run.errors =
            crate::record::ErrorCounts { unsent: u64::from(offered > limit), ..Default::default() };
        run.concurrency = Some(crate::report::bottleneck::Concurrency {
            in_flight_max: self.in_flight_max,
            activity: None,
        });
        (run.rate, run.offered_rate) = (Some(offered.min(limit)), load.map(|it| it.rate));
        Ok(run)
    }

    fn raise_concurrency(&mut self, _: usize) -> bool {
        let can_raise = self.in_flight_max < 800;
        self.in_flight_max *= if can_raise { 4 } else { 1 };
        can_raise
    }
}

#[test]
fn search_is_not_limited_by_its_connections() {
    let (mut row, bound) = (Row::new(0), Some(Bound::new(99.0, Duration::from_secs(1))));
    let procedure = Procedure { bound, search: Some(Search { start: None, precision: 0.05 }) };
    run_round(&mut SlowSyncs { in_flight_max: 50 }, &mut [&mut row], 0, procedure).unwrap();
    assert!((28_000.0..=30_000.0).contains(&row.means.rate.unwrap().mean), "{:?}", row.searches);
    assert!(row.runs.iter().all(|it| it.errors.unsent == 0 || it.offered_rate > Some(30_000.0)));
}
