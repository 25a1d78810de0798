//! Recorders for the requests of RESP clients: latency histograms and the slow log.

#[cfg(feature = "node")]
pub(crate) mod latencies;
#[cfg(feature = "node")]
pub(crate) mod redaction;
pub(crate) mod slowlog;
