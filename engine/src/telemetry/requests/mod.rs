//! Recorders for the requests of RESP clients: latency histograms, hot keys and the slow log.

pub(crate) mod hot_keys;
pub(crate) mod latencies;
pub(crate) mod redaction;
pub(crate) mod slowlog;
