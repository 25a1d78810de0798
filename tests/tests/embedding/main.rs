//! Embedding tests: the engine called from threads, from async tasks, and from its own cores.

mod caching;
mod changes;
mod closures;
mod cores;
mod embedded;
mod hashes;
mod keyspaces;
mod local_core;
mod on_cores;
mod once;
mod ranges;
mod resharding;
mod several_keys;
mod shared_reads;
mod shutdown;
