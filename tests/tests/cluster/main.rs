//! Cluster tests, with nodes in separate processes and in this one: healthy, partitioned, joining
//! and leaving.
//!
//! All tests share one binary, because each binary has to be linked separately and because tests in
//! one binary can wait in parallel.

mod address_changes;
mod addresses;
mod backup;
mod bad_input;
mod basics;
mod blocking;
mod catalog;
mod changes;
mod client_commands;
mod core_ports;
mod cross_slot;
mod diagnosis;
mod embedded;
mod eviction;
mod expiry_events;
mod faults;
mod flushes;
mod forming;
mod full;
mod handshakes;
mod hashes;
mod leases;
mod messages;
mod once;
mod ordering;
mod pages;
mod patience;
mod pre_auth;
mod readiness;
mod recovery;
mod redis_cluster;
mod reference;
mod refusals;
mod releases;
mod restored_state;
mod restores;
mod returns;
mod revocation;
mod secret;
mod security;
mod sentinel;
mod single_database;
mod subscriber_counts;
mod suspension;
mod traces;
mod transactions;
mod transports;
mod upgrades;
mod uploads;
mod wait;
