//! Counters and recorders that each core keeps, and their export as metrics and traces.

pub(crate) mod counters;
pub(crate) mod error_counts;
pub(crate) mod loop_timings;
pub(crate) mod metrics;
#[cfg(feature = "otlp")]
pub(crate) mod otlp;
pub(crate) mod rates;
#[cfg(feature = "node")]
pub(crate) mod requests;
pub(crate) mod spikes;
pub(crate) mod waits;
