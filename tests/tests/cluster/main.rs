//! Nodes that form a cluster, as processes and within this one: healthy, partitioned, joining and
//! leaving.
//!
//! All these tests are one program, as each program has to be linked, and tests wait in parallel.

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
