//! Tests of the search against simulated servers.

use fastrand::Rng;

use super::*;

const BOUND: Bound = Bound { percentile: 99.9, latency_us: 5000.0 };

fn point(offered: f64, latency_us: f64) -> Point {
    Point {
        offered,
        achieved: offered,
        seconds: 1e6,
        latency_us: Some(latency_us),
        failed: 0,
        unsent: 0,
        is_generator_late: false,
    }
}

/// Models a single-queue server: latency grows without bound as the rate approaches `capacity`, and
/// throughput never exceeds it.
fn queue(capacity: f64, rate: f64) -> Point {
    if rate >= capacity {
        return Point { achieved: capacity, ..point(rate, 500_000.0) };
    }
    // The 99.9th percentile of the response time of an M/M/1 queue.
    point(rate, 1000.0_f64.ln() / (capacity - rate) * 1e6)
}

/// Searches from `start`. Returns the result and the offered rates.
fn search(start: f64, mut server: impl FnMut(f64) -> Point) -> (SearchResult, Vec<f64>) {
    let mut knee = KneeSearch::new(BOUND, start, 0.25, 0.05);
    let mut rates = Vec::new();
    while let Some(rate) = knee.next_rate() {
        assert!(rates.len() < 50, "{rates:?}");
        rates.push(rate);
        knee.on_point(server(rate));
    }
    (knee.into_result(), rates)
}

/// Returns true if the bracket is narrow and contains the rate at which the p99.9 of [`queue`]
/// equals the bound.
fn brackets(outcome: &SearchResult, capacity: f64) -> bool {
    let truth = capacity - 1000.0_f64.ln() / BOUND.latency_us * 1e6;
    let (knee, failing) = (outcome.knee.as_ref().unwrap(), outcome.failing.as_ref().unwrap());
    knee.offered <= truth && failing.offered > truth && failing.offered / knee.offered <= 1.051
}

#[test]
fn knee_is_found_from_below_and_above() {
    for capacity in [3_000.0, 12_345.0, 100_000.0, 5_000_000.0] {
        let (outcome, _) = search(10_000.0, |rate| queue(capacity, rate));
        assert!(brackets(&outcome, capacity), "{outcome:?}");
    }
}

#[test]
fn steps_grow_and_the_bracket_is_halved() {
    let (outcome, rates) =
        search(1000.0, |rate| point(rate, if rate > 1500.0 { 9e3 } else { 1e3 }));
    let rounded: Vec<u32> = rates.iter().map(|it| it.round() as u32).collect();
    assert_eq!(rounded, [1000, 1250, 1953, 1953, 1563, 1563, 1398, 1478, 1520, 1520]);
    assert_eq!(outcome.reason, Some(FailureReason::Latency));
}

#[test]
fn late_generator_does_not_end_the_search() {
    let (outcome, _) =
        search(1000.0, |rate| Point { is_generator_late: true, ..queue(50_000.0, rate) });
    assert!(brackets(&outcome, 50_000.0), "{outcome:?}");
}

#[test]
fn search_terminates_without_a_bracket() {
    let (outcome, _) = search(1000.0, |rate| Point { failed: 1, ..point(rate, 10.0) });
    assert_eq!((outcome.knee, outcome.reason), (None, Some(FailureReason::Errors)));
    assert_eq!(search(1000.0, |rate| point(rate, 1.0)).0.failing, None);
}

#[test]
fn narrow_failure_is_retried() {
    let mut count = 0;
    let (outcome, _) = search(1000.0, |rate| {
        count += 1;
        let quiet = queue(50_000.0, rate);
        if count % 2 == 0 { Point { latency_us: Some(1e6), ..quiet } } else { quiet }
    });
    assert!(brackets(&outcome, 50_000.0), "{outcome:?}");
}

#[test]
fn random_results_yield_an_ordered_bracket() {
    for seed in 0..500 {
        let mut rng = Rng::with_seed(seed);
        let (SearchResult { knee, failing, .. }, _) =
            search(1000.0, |rate| point(rate, rng.f64() * 1e4));
        assert!(knee.zip(failing).is_none_or(|it| it.0.offered < it.1.offered), "seed {seed}");
    }
}

#[test]
fn each_failure_mode_has_its_reason() {
    let good = || point(1000.0, 5000.0);
    for (point, reason) in [
        (good(), None),
        (point(1000.0, 5001.0), Some(FailureReason::Latency)),
        (Point { latency_us: None, ..good() }, Some(FailureReason::Latency)),
        (Point { achieved: 989.0, ..good() }, Some(FailureReason::Rate)),
        (Point { achieved: 990.0, ..good() }, None),
        (Point { unsent: 1, ..good() }, Some(FailureReason::Unsent)),
        (Point { failed: 1, ..good() }, Some(FailureReason::Errors)),
    ] {
        assert_eq!(point.failure_reason(BOUND), reason, "{point:?}");
    }
}
