//! Benchmarks inter-node frames ([`gridkv_cluster::wire::frame`]) and the mutation archives that
//! they carry ([`gridkv_cluster::model::mutation`]).
//!
//! ```text
//! cargo bench -p gridkv-benches --bench frames -- write
//! ```
//!
//! | benchmark | measures |
//! |---|---|
//! | `write/checksum`, `write/key` | writing a frame's header, integrity check and body to a buffer |
//! | `read/checksum`, `read/key` | buffering several frames, then parsing and verifying each |
//! | `archive/encode` | serializing a mutation into a preallocated buffer |
//! | `archive/access` | validating an archive and viewing it as a mutation |
//!
//! The difference between `key` and `checksum` is the cost of authenticating frames. Compare
//! `encode` with a copy of the same size, which is what `write` does apart from the integrity
//! check. Throughput counts body and value bytes, except in `access`, which does not read the value
//! and counts archives.

mod common;

use std::hint::black_box;

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput};
use gridkv::value::Mutation;
use gridkv_cluster::model::mutation;
use gridkv_cluster::wire::frame::{FrameReader, FrameWriter, Integrity, Kind};

const BODY_BYTES: [usize; 3] = [64, 1 << 10, 64 << 10];
const INTEGRITY_MODES: [(&str, Integrity); 2] =
    [("checksum", Integrity::Checksum), ("key", Integrity::Mac([7; 32]))];
const WALL_MS: u64 = 1_700_000_000_000;

/// Total size of the frames in one simulated socket read, in bytes.
const READ_BYTES: usize = 64 << 10;

fn main() {
    let mut criterion = common::short_runs();
    write(&mut criterion);
    read(&mut criterion);
    archives(&mut criterion);
    criterion.final_summary();
}

fn write(criterion: &mut Criterion) {
    for (name, integrity) in INTEGRITY_MODES {
        let mut group = criterion.benchmark_group(format!("frames/write/{name}"));
        for bytes in BODY_BYTES {
            let body = vec![7; bytes];
            let mut writer = FrameWriter::default();
            writer.set_integrity(integrity);
            let mut out = Vec::with_capacity(2 * bytes);
            group.throughput(Throughput::Bytes(bytes as u64));
            group.bench_function(BenchmarkId::from_parameter(bytes), |bencher| {
                bencher.iter(|| {
                    out.clear();
                    writer.write(Kind::Messages, WALL_MS, black_box(&body), &mut out);
                    black_box(&out);
                });
            });
        }
        group.finish();
    }
}

fn read(criterion: &mut Criterion) {
    for (name, integrity) in INTEGRITY_MODES {
        let mut group = criterion.benchmark_group(format!("frames/read/{name}"));
        for bytes in BODY_BYTES {
            let count = (READ_BYTES / bytes).min(64);
            let body = vec![7; bytes];
            let (mut writer, mut reader) = (FrameWriter::default(), FrameReader::default());
            writer.set_integrity(integrity);
            reader.set_authenticated(integrity);
            group.throughput(Throughput::Bytes((bytes * count) as u64));
            group.bench_function(BenchmarkId::from_parameter(bytes), |bencher| {
                // Frame counters must keep increasing, so the input is regenerated for each
                // iteration.
                let setup = || {
                    let mut out = Vec::new();
                    for _ in 0..count {
                        writer.write(Kind::Messages, WALL_MS, &body, &mut out);
                    }
                    out
                };
                let parse = |bytes: Vec<u8>| parse_frames(&mut reader, &bytes, count);
                bencher.iter_batched(setup, parse, BatchSize::PerIteration);
            });
        }
        group.finish();
    }
}

fn parse_frames(reader: &mut FrameReader, bytes: &[u8], count: usize) {
    reader.push(bytes);
    for _ in 0..count {
        let frame = reader.next_frame().expect("the frames are valid");
        black_box(frame.expect("the frames are complete").body);
    }
}

fn archives(criterion: &mut Criterion) {
    let version = common::version(1);
    let values = BODY_BYTES.map(|bytes| vec![7; bytes]);
    let mutations =
        values.each_ref().map(|value| Mutation::new(b"key:000000000001", Some(value), version));
    let mut group = criterion.benchmark_group("frames/archive/encode");
    for (bytes, mutation) in BODY_BYTES.into_iter().zip(&mutations) {
        let mut out = mutation::encode(mutation);
        group.throughput(Throughput::Bytes(bytes as u64));
        group.bench_function(BenchmarkId::from_parameter(bytes), |bencher| {
            bencher.iter(|| {
                out.clear();
                mutation::encode_into(black_box(mutation), &mut out);
                black_box(&out);
            });
        });
    }
    group.finish();
    let mut group = criterion.benchmark_group("frames/archive/access");
    for (bytes, mutation) in BODY_BYTES.into_iter().zip(&mutations) {
        let archive = mutation::encode(mutation);
        group.throughput(Throughput::Elements(1));
        group.bench_function(BenchmarkId::from_parameter(bytes), |bencher| {
            bencher.iter(|| mutation::access(black_box(&archive)).is_ok());
        });
    }
    group.finish();
}
