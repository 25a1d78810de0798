//! The simulated clients, and the history of their operations.

pub(crate) mod backup;
pub(crate) mod clients;
pub(crate) mod collections;
pub(crate) mod history;
mod requests;
pub(crate) mod scans;
pub(crate) mod shared_reads;
pub(crate) mod transfers;
