//! Disk tests: data is durable when acknowledged, is recovered after a restart, and is rejected if
//! it belongs to another node.

mod absence;
mod cold;
mod data_directory;
mod data_ring;
mod disk_reads;
mod durability;
mod hashes;
mod idle;
mod interval;
mod kill_rounds;
mod offline;
mod persistence;
mod segments;
mod snapshots;
