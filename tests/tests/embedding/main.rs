//! Embedding tests: the engine called from threads, from async tasks, and from its own cores.

mod caching;
mod cancellation;
mod changes;
mod closures;
mod collections;
mod cores;
mod embedded;
mod enqueued;
mod hashes;
mod keyspaces;
mod local_core;
mod on_cores;
mod once;
mod prefixes;
mod queues;
mod resharding;
mod several_keys;
mod shared_reads;
mod shutdown;
mod tables;
mod transactions;

use std::sync::mpsc::{Sender, channel};

use gridkv::{Builder, Handle};
use gridkv_tests::node::{Node, SHAPES, builder, with};
use gridkv_tests::server::http_get;

/// Returns a builder for a two-core node that keeps most of its values only on disk.
fn with_small_cache(data: &std::path::Path) -> Builder {
    with(builder(SHAPES[1]).storage("file").data(data), "cache", "1MiB")
}

/// Blocks the core of `key` with a closure until the returned sender sends or is dropped.
fn block_core(handle: &Handle, key: &str) -> Sender<()> {
    let (store, key) = (handle.blocking(), key.to_owned());
    let (blocked, is_blocked) = channel();
    let (release, released) = channel();
    std::thread::spawn(move || store.run_on([key], move |_| (blocked.send(()), released.recv())));
    is_blocked.recv().expect("the core runs the closure");
    release
}

fn clients_per_core(node: &Node) -> Vec<usize> {
    let (_, metrics) = http_get(node.admin(), "/metrics?per_core=1");
    let lines = metrics.lines().filter(|line| line.starts_with("gridkv_core_clients{"));
    lines.filter_map(|line| line.split(' ').nth(1)?.parse().ok()).collect()
}
