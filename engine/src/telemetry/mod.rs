//! The [counters] and the [recorder] of each core, and the export of traces.

pub(crate) mod counters;
pub(crate) mod cpu_wait;
pub(crate) mod error_counts;
#[cfg(feature = "node")]
pub(crate) mod otlp;
pub(crate) mod process;
pub(crate) mod recorder;
#[cfg(feature = "node")]
pub(crate) mod requests;
pub(crate) mod stalls;
mod windows;
