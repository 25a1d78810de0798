//! CSV output, with one row per measurement.

use std::io;
use std::path::Path;

use super::RunMetrics;
use crate::summary::Metric;

const HEADER: [&str; 11] = [
    "target",
    "run",
    "offered_rate",
    "seconds",
    "requests",
    "failed_requests",
    "rate",
    "p50_us",
    "p99_us",
    "p99_9_us",
    "server_cpu_us_per_request",
];

/// Writes the runs of each target. Values that were not measured are left empty.
pub(super) fn write(path: &Path, targets: &[(&str, &[RunMetrics])]) -> io::Result<()> {
    let mut file = csv::Writer::from_path(path)?;
    file.write_record(HEADER)?;
    for (name, runs) in targets {
        for (run, number) in runs.iter().zip(1_u64..) {
            let counts = (run.seconds, run.requests, run.errors.failed_requests());
            let metrics = Metric::ALL.map(|it| it.value_in(run));
            // Nested tuples and arrays are flattened into columns.
            file.serialize((name, number, run.offered_rate, counts, metrics))?;
        }
    }
    file.flush()
}
