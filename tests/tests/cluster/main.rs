//! Cluster tests, with nodes in separate processes and in this one: healthy, partitioned, joining
//! and leaving.
//!
//! All tests share one binary, because each binary has to be linked separately and because tests in
//! one binary can wait in parallel.

mod addresses;
mod backup;
mod bad_input;
mod basics;
mod behind;
mod blocks;
mod changes;
mod clients;
mod embedded;
mod face;
mod faults;
mod forming;
mod full;
mod hashes;
mod leases;
mod messages;
mod moves;
mod once;
mod ordering;
mod readiness;
mod reference;
mod refusals;
mod releases;
mod restores;
mod returns;
mod secret;
mod security;
mod strangers;
mod traces;
mod transports;
mod upgrades;
mod uploads;
