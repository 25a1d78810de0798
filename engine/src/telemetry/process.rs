//! Statistics of this process, from `/proc`.

use std::time::Duration;

/// Returns the resident set size of the process in bytes, or 0 if it is unavailable.
pub(crate) fn resident_bytes() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm")
        .ok()
        .and_then(|text| text.split_whitespace().nth(1)?.parse::<u64>().ok());
    pages.unwrap_or(0) * rustix::param::page_size() as u64
}

/// Returns for how long the calling thread has been runnable without a CPU. See
/// `Documentation/scheduler/sched-stats.rst` in Linux.
pub(super) fn thread_waiting_time() -> Option<Duration> {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    text.split_whitespace().nth(1)?.parse().ok().map(Duration::from_nanos)
}
