//! Benchmarks the sync log ([`gridkv::storage::sync_log`]): the cost for a shard's core to append a
//! mutation for its replicas, and for a reader to fetch it.
//!
//! ```text
//! cargo bench -p gridkv-benches --bench sync_log -- append
//! ```
//!
//! | benchmark | measures |
//! |---|---|
//! | `append` | appending with no reader |
//! | `append_and_read` | appending and then reading each entry on the same thread |
//! | `append_while_read` | appending while another thread reads as fast as it can |
//!
//! Compare the last with the first: a reader should slow the writer only through shared cache
//! lines. If both threads share one CPU, the result instead reflects how the scheduler divides that
//! CPU.
//!
//! Entries are mutation archives with values of 64 B and 1 KiB. Throughput counts archive bytes.

mod common;

use std::hint::black_box;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use criterion::{BenchmarkId, Criterion, Throughput};
use gridkv::storage::sync_log::{Read, Sequence, SyncReader, sync_log};
use gridkv::value::Mutation;
use gridkv_cluster::model::mutation;

const LOG_BYTES: usize = 16 << 20;
const VALUE_BYTES: [usize; 2] = [64, 1 << 10];

fn main() {
    let mut criterion = common::short_runs();
    append(&mut criterion);
    append_and_read(&mut criterion);
    append_while_read(&mut criterion);
    criterion.final_summary();
}

/// Encodes a mutation as a shard's core would.
fn archive(value_bytes: usize) -> impl std::ops::Deref<Target = [u8]> + Clone {
    let value = vec![7; value_bytes];
    mutation::encode(&Mutation::new(b"key:000000000001", Some(&value), common::version(1)))
}

fn append(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("sync_log/append");
    for bytes in VALUE_BYTES {
        let entry = archive(bytes);
        let (mut log, _reader) = sync_log(LOG_BYTES);
        group.throughput(Throughput::Bytes(entry.len() as u64));
        group.bench_function(BenchmarkId::from_parameter(bytes), |bencher| {
            bencher.iter(|| log.push(black_box(&entry)));
        });
    }
    group.finish();
}

fn append_and_read(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("sync_log/append_and_read");
    for bytes in VALUE_BYTES {
        let entry = archive(bytes);
        let (mut log, reader) = sync_log(LOG_BYTES);
        let mut buffer = mutation::encode(&mutation::access(&entry).expect("the archive is valid"));
        group.throughput(Throughput::Bytes(entry.len() as u64));
        group.bench_function(BenchmarkId::from_parameter(bytes), |bencher| {
            bencher.iter(|| {
                let sequence = log.push(black_box(&entry));
                let read = reader.read(sequence, &mut buffer);
                assert!(matches!(read, Read::Entry { .. }));
                black_box(&buffer);
            });
        });
    }
    group.finish();
}

fn append_while_read(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("sync_log/append_while_read");
    for bytes in VALUE_BYTES {
        let entry = archive(bytes);
        let (mut log, reader) = sync_log(LOG_BYTES);
        let stop = AtomicBool::new(false);
        group.throughput(Throughput::Bytes(entry.len() as u64));
        thread::scope(|scope| {
            let follower = scope.spawn(|| follow(&reader, &stop));
            group.bench_function(BenchmarkId::from_parameter(bytes), |bencher| {
                bencher.iter(|| log.push(black_box(&entry)));
            });
            stop.store(true, Ordering::Relaxed);
            let read_count = follower.join().expect("a reader does not panic");
            // `cargo test` appends only one entry, which the reader may not see in time.
            assert!(read_count > 0 || cfg!(debug_assertions), "the reader read no entries");
        });
    }
    group.finish();
}

/// Reads entries until `stop` is set, and returns how many were read.
fn follow(reader: &SyncReader, stop: &AtomicBool) -> u64 {
    let mut buffer = mutation::encode(&Mutation::new(b"", None, common::version(1)));
    let (mut sequence, mut count) = (Sequence::FIRST, 0);
    while !stop.load(Ordering::Relaxed) {
        match reader.read(sequence, &mut buffer) {
            Read::Entry { next, .. } => {
                black_box(&buffer);
                count += 1;
                sequence = next;
            }
            Read::Overrun { oldest } => sequence = oldest,
            Read::End => std::hint::spin_loop(),
        }
    }
    count
}
