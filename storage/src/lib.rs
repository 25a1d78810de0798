//! Storage of records: one trait, [`Storage`], and its backends.
//!
//! | backend | for | made with |
//! |---|---|---|
//! | `memory` | volatile, fastest | own table: [`MemoryStorage`] |
//! | `cache` | volatile, forgets what is seldom used | the same, with W-TinyLFU |
//! | `file` | durable | own log on direct I/O, index in memory: [`file::FileStorage`] |
//! | `lsm` | durable, more keys than memory can index | `fjall`, on threads of its own |
//!
//! A store belongs to one shard and one thread, so it shares and locks nothing. It reads no clock:
//! callers pass the wall time. Writes are [`Mutation`]s, which the store merges: the larger
//! [`Version`] wins, so repeats and reordering are harmless.
//!
//! The [`registry`] finds them by their names. Each backend is a cargo feature, on by default, and passes the checks in [`contract`]. [`replicated`]
//! combines a store with its replica. [`sync_log`] keeps a shard's latest mutations for its replicas, and
//! [`changes`] the mutations that a store has applied, for followers. [`read_index`] has copies of records for other threads.
//! [`directory`] is the place of all files.
//!
//! [`Mutation`]: gridkv_cluster::Mutation
//! [`Version`]: gridkv_cluster::Version

#![deny(unsafe_code)]
#![cfg_attr(
    not(feature = "file"),
    allow(dead_code, unused_imports, reason = "the table and the cache also serve stores on disk")
)]

pub mod backend;
pub mod changes;
pub mod contract;
pub mod directory;
pub mod disk;
#[cfg(feature = "file")]
pub mod file;
#[cfg(feature = "memory")]
mod lfu;
#[cfg(feature = "lsm")]
mod lsm;
#[cfg(feature = "memory")]
pub mod memory;
#[expect(unsafe_code, reason = "intrinsics")]
mod processor;
pub mod read_index;
pub mod registry;
pub mod replicated;
pub mod sync_log;
#[cfg(feature = "memory")]
mod table;

pub use backend::{
    Accepted, Applied, DiskOptions, Durability, Entry, Error, Eviction, KeyRange, Keyspace, Log,
    LogPosition, LogStats, Lookup, Observer, OnDisk, Options, Patch, ReadError, Record, Records,
    RemovalCause, Replicable, Reporting, Reserve, Stats, Step, Storage, StoreEvent, Ticket,
    Tombstones,
};
#[cfg(feature = "memory")]
pub use memory::MemoryStorage;
pub use registry::{Backend, OpenError, Registry, Retention};
