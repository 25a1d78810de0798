//! The data that nodes keep: durable when they say so, found again after a restart, and refused if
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
