//! Derives the effect of each fault from the timeline between that fault and the next.

use serde::Serialize;

use super::InjectedFault;
use crate::timeline::TimelinePoint;

/// The baseline throughput is the mean over this many seconds before a fault.
const BASELINE_SECONDS: f64 = 2.0;

/// Throughput counts as recovered when it reaches this fraction of the baseline.
const RECOVERY_FRACTION: f64 = 0.9;

/// The effect of one fault, up to the next fault or the end of the run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct FaultEffect {
    /// The fault, as in `kill node 2`.
    pub action: String,
    /// The time of the fault.
    pub at_seconds: f64,
    /// Baseline throughput before the fault, in requests per second.
    pub rate_before: Option<f64>,
    /// The lowest throughput of any timeline point after the fault.
    pub rate_lowest: Option<f64>,
    /// Total duration of the timeline points without any reply.
    pub outage_seconds: f64,
    /// Time from the fault to the first of two consecutive points with at least 90% of the baseline
    /// throughput. `None` if throughput did not recover.
    pub recovery_seconds: Option<f64>,
    /// Number of requests that were rejected or abandoned.
    pub errors: u64,
    /// The maximum latency of a completed request.
    pub latency_max_us: Option<f64>,
}

/// Computes the effects of `events` from `points`.
pub fn analyze(events: &[InjectedFault], points: &[TimelinePoint]) -> Vec<FaultEffect> {
    let ends = events.iter().skip(1).map(|it| it.at_seconds).chain([f64::INFINITY]);
    events.iter().zip(ends).map(|(event, end)| analyze_fault(event, end, points)).collect()
}

fn analyze_fault(event: &InjectedFault, end: f64, points: &[TimelinePoint]) -> FaultEffect {
    let at = event.at_seconds;
    let end_of = |it: &TimelinePoint| it.start_seconds + it.seconds;
    let is_baseline = |it: &&TimelinePoint| {
        end_of(it) <= at && it.start_seconds >= at - BASELINE_SECONDS - it.seconds
    };
    let rate_before = mean(points.iter().filter(is_baseline).map(|it| it.rate));
    // The point that contains the fault counts as after it.
    let after: Vec<&TimelinePoint> =
        points.iter().filter(|it| end_of(it) > at && it.start_seconds < end).collect();
    let is_recovered =
        |it: &TimelinePoint| rate_before.is_some_and(|rate| it.rate >= rate * RECOVERY_FRACTION);
    let outage = after.iter().filter(|it| it.rate <= 0.0);
    // Recovery follows the first drop. A fault that causes no drop has a recovery time of zero.
    let first_drop = after.iter().position(|it| !is_recovered(it));
    let recovery_seconds = match first_drop {
        None => rate_before.filter(|it| *it > 0.0).map(|_| 0.0),
        Some(low) => after[low..]
            .windows(2)
            .find(|pair| pair.iter().all(|it| is_recovered(it)))
            .map(|pair| (pair[0].start_seconds - at).max(0.0)),
    };
    FaultEffect {
        action: event.action.clone(),
        at_seconds: at,
        rate_before,
        rate_lowest: after.iter().map(|it| it.rate).min_by(f64::total_cmp),
        // Fold from 0.0, because `sum` of an empty iterator is -0.0.
        outage_seconds: outage.fold(0.0, |sum, it| sum + it.seconds),
        recovery_seconds,
        errors: after.iter().map(|it| it.errors).sum(),
        latency_max_us: after.iter().filter_map(|it| it.max_us).max_by(f64::total_cmp),
    }
}

fn mean(values: impl Iterator<Item = f64>) -> Option<f64> {
    let (sum, count) = values.fold((0.0, 0.0), |(sum, count), it| (sum + it, count + 1.0));
    (count > 0.0).then(|| sum / count)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn points(rates: &[f64]) -> Vec<TimelinePoint> {
        let point = |(index, &rate): (usize, &f64)| TimelinePoint {
            start_seconds: index as f64,
            seconds: 1.0,
            rate,
            errors: u64::from(rate < 50.0),
            p50_us: None,
            p99_us: None,
            p99_9_us: None,
            max_us: (rate > 0.0).then_some(1000.0 / rate),
        };
        rates.iter().enumerate().map(point).collect()
    }

    fn fault(at_seconds: f64, action: &str) -> InjectedFault {
        InjectedFault { at_seconds, action: action.to_owned() }
    }

    #[test]
    fn effect_lasts_until_the_next_event() {
        let points = points(&[100.0, 100.0, 100.0, 10.0, 0.0, 95.0, 100.0, 100.0, 90.0, 100.0]);
        let events = [fault(3.2, "kill node 2"), fault(7.0, "restart node 2")];
        let effects = analyze(&events, &points);
        assert_eq!(effects[0].rate_before, Some(100.0));
        assert_eq!(effects[0].rate_lowest, Some(0.0));
        assert_eq!((effects[0].outage_seconds, effects[0].errors), (1.0, 2));
        let recovery = effects[0].recovery_seconds.unwrap();
        assert!((recovery - 1.8).abs() < 1e-9, "{recovery}");
        assert_eq!(effects[0].latency_max_us, Some(100.0));
        assert_eq!(effects[1].rate_lowest, Some(90.0));
        assert!(effects[1].outage_seconds.is_sign_positive());
        assert_eq!(effects[1].recovery_seconds, Some(0.0));
    }

    #[test]
    fn missing_recovery_is_not_reported_as_one() {
        let effects =
            analyze(&[fault(2.0, "kill node 1")], &points(&[100.0, 100.0, 0.0, 0.0, 99.0]));
        assert_eq!(effects[0].recovery_seconds, None);
        assert_eq!(effects[0].outage_seconds, 2.0);
        let nothing = analyze(&[fault(0.0, "kill node 1")], &[]);
        assert_eq!((nothing[0].rate_before, nothing[0].recovery_seconds), (None, None));
    }
}
