//! Measures the cost of a group commit in the write-ahead log of the `file` backend
//! ([`gridkv::storage::file`]).
//!
//! ```text
//! GRIDKV_BENCH_DIR=DIR cargo bench -p gridkv-benches --bench group_commit
//! ```
//!
//! | benchmark | measures |
//! |---|---|
//! | `simulated` | applying and committing 1, 16 or 256 mutations of 100 B on the simulated disk |
//! | `file` | the same on real files, in a new directory under `GRIDKV_BENCH_DIR` if it is set |
//!
//! The `simulated` results are the CPU cost of the store plus the bookkeeping of the simulated
//! disk. They include no device time, so compare them only with each other. The `file` results are
//! the latency that a client sees with `durability=commit` and the faster sync method for that
//! disk. Throughput counts mutations; compare 256 with 1 to isolate the fixed cost of a commit.
//!
//! There are only 10,000 keys, so compaction of overwritten records runs concurrently, as it does
//! on a real node.

mod common;

use std::hint::black_box;
use std::path::Path;
use std::time::{Duration, Instant as Clock};

use common::NOW;
use criterion::{BenchmarkId, Criterion, Throughput};
use gridkv::storage::disk::{Faults, IoPort, SharedSpace, SimulatedDisk, probe};
use gridkv::storage::file::{FileOptions, FileStorage};
use gridkv::storage::{DiskOptions, Durability, Error, LossPolicy, Options, Storage};
use gridkv_cluster::{Instant, Mutation};

const MUTATION_COUNTS: [u64; 3] = [1, 16, 256];
const KEY_COUNT: u64 = 10_000;
/// With a 16-byte key, this makes a 100-byte mutation.
const VALUE: [u8; 84] = [7; 84];
const SEGMENT_BYTES: u32 = 16 << 20;
const CACHE_BYTES: u64 = 16 << 20;

fn main() {
    let mut criterion = common::short_runs();
    measure(&mut criterion, "simulated", simulated());
    if let Some(directory) = std::env::var_os("GRIDKV_BENCH_DIR") {
        let directory = tempfile::tempdir_in(directory).expect("GRIDKV_BENCH_DIR is writable");
        measure(&mut criterion, "file", on_disk(directory.path()));
    }
    criterion.final_summary();
}

fn measure(criterion: &mut Criterion, name: &str, mut shard: Shard) {
    let mut group = criterion.benchmark_group(format!("group_commit/{name}"));
    for count in MUTATION_COUNTS {
        group.throughput(Throughput::Elements(count));
        group.bench_function(BenchmarkId::from_parameter(count), |bencher| {
            bencher.iter(|| {
                (0..count).for_each(|_| shard.write_next());
                shard.commit();
            });
        });
    }
    group.finish();
    shard.store.close();
}

/// A store and the I/O driver for its disk.
struct Shard {
    store: Box<dyn Storage>,
    /// `None` on the simulated disk.
    io: Option<IoPort>,
    opened_at: Clock,
    version: u64,
}

impl Shard {
    fn new(store: Box<dyn Storage>, io: Option<IoPort>) -> Self {
        Self { store, io, opened_at: Clock::now(), version: 0 }
    }

    fn write_next(&mut self) {
        self.version += 1;
        let key = format!("key:{:012}", self.version % KEY_COUNT);
        let mutation = Mutation::new(key.as_bytes(), Some(&VALUE), common::version(self.version));
        let token = common::token_of(key.as_bytes());
        loop {
            match self.store.apply(token, black_box(&mutation), NOW) {
                Ok(_) => return,
                Err(Error::Busy(_)) => self.tick(),
                Err(error) => panic!("{error}"),
            }
        }
    }

    fn commit(&mut self) {
        let position = self.store.appended();
        while self.store.durable() < position {
            self.tick();
        }
    }

    fn tick(&mut self) {
        let nanos = u64::try_from(self.opened_at.elapsed().as_nanos()).expect("a short run");
        self.store.tick(Instant::from_nanos(nanos));
        while self.store.poll_ready().is_some() {}
        assert!(!self.store.has_failed(), "the store has not failed");
        if let Some(io) = &self.io
            && (io.has_submissions() || io.in_flight() > 0)
        {
            io.drive(true).expect("the kernel accepts the I/O operations");
        }
    }
}

fn simulated() -> Shard {
    let setup = FileOptions {
        cache_bytes_max: CACHE_BYTES,
        durability: Durability::Commit,
        segment_bytes: SEGMENT_BYTES,
        scrub_interval: Duration::ZERO,
        space: SharedSpace::default(),
        directory: "simulated".to_owned(),
    };
    let disk = SimulatedDisk::new(1, Faults::NONE);
    let opened = FileStorage::open(disk, setup, &common::options(), NOW);
    Shard::new(Box::new(opened.expect("the simulated disk has no faults").0), None)
}

fn on_disk(directory: &Path) -> Shard {
    let sync_method = probe(directory).expect("the directory supports durable writes").method;
    let io = IoPort::new();
    let disk = DiskOptions {
        loss: LossPolicy::default(),
        directory: directory.to_owned(),
        io: io.clone(),
        cache_bytes_max: CACHE_BYTES,
        durability: Durability::Commit,
        segment_bytes: SEGMENT_BYTES,
        scrub_interval: Duration::ZERO,
        sync_method,
        space: SharedSpace::default(),
    };
    let options = Options { disk: Some(disk), ..common::options() };
    Shard::new(common::open("file", &options), Some(io))
}
