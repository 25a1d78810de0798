//! Measures the cost of authentication between nodes ([`gridkv_cluster::identity`]). For the
//! per-frame cost after the handshake, compare `checksum` with `key` in the `frames` benchmark.
//!
//! ```text
//! cargo bench -p gridkv-benches --bench signatures -- handshake
//! ```
//!
//! | benchmark | measures |
//! |---|---|
//! | `handshake` | both ends of a handshake, from the first message to the derived keys |
//! | `datagram/seal`, `datagram/open` | sending and receiving a datagram of 64 B or 1,200 B |
//!
//! Each benchmark runs in three security modes: `off` (no signatures, the baseline), `listed`
//! (nodes know each other's keys) and `certified` (each node presents a certificate issued with the
//! cluster key). The receiver of a datagram already knows the sender, so it verifies one Ed25519
//! signature per datagram and no certificate.

mod common;

use std::hint::black_box;

use criterion::{BatchSize, BenchmarkId, Criterion, Throughput};
use gridkv::value::WallTime;
use gridkv_cluster::identity::{
    Arrival, Certificate, Credentials, DatagramAuth, Handshake, Hello, Identity, Security, Step,
    Trust,
};

const WALL_MS: u64 = 1_700_000_000_000;
/// Simulated time between datagrams. A receiver rate-limits signature verification per sender, and
/// this interval stays within the limit.
const DATAGRAM_INTERVAL_MS: u64 = 10;
const CLUSTER: &str = "bench";
const PAYLOAD_BYTES: [usize; 2] = [64, 1_200];
const TARGET: u16 = 3;

fn main() {
    let mut criterion = common::short_runs();
    handshakes(&mut criterion);
    for (name, nodes) in node_pairs() {
        seal(&mut criterion, name, &nodes[0]);
        open(&mut criterion, name, &nodes);
    }
    criterion.final_summary();
}

fn identity(seed: u8) -> Identity {
    Identity::from_secret([seed; 32])
}

/// Returns a pair of mutually trusting nodes for each security mode.
fn node_pairs() -> [(&'static str, [Credentials; 2]); 3] {
    let nodes = |security: &dyn Fn(u8) -> Security| {
        [1, 2].map(|seed| Credentials {
            identity: identity(seed),
            security: security(seed),
            cluster: CLUSTER.to_owned(),
        })
    };
    let keys = || [1, 2].map(|seed| identity(seed).public()).to_vec();
    let cluster_key = identity(9);
    let certified = |seed| {
        let certificate = Certificate::issue(&cluster_key, identity(seed).public(), CLUSTER);
        Security::Sign(Trust::ClusterKeys { keys: vec![cluster_key.public()], certificate })
    };
    [
        ("off", nodes(&|_| Security::Off)),
        ("listed", nodes(&|_| Security::Sign(Trust::Keys(keys())))),
        ("certified", nodes(&certified)),
    ]
}

fn hello() -> Hello {
    let address = ([10, 0, 0, 1], 7_000).into();
    Hello { address, store: 1, epoch: 2, started_ms: WALL_MS, cluster_id: 1 }
}

fn handshakes(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("signatures/handshake");
    group.throughput(Throughput::Elements(1));
    for (name, [initiator, responder]) in node_pairs() {
        group
            .bench_function(name, |bencher| bencher.iter(|| run_handshake(&initiator, &responder)));
    }
    group.finish();
}

fn run_handshake(initiator: &Credentials, responder: &Credentials) {
    let (mut client, first) = Handshake::initiate(initiator, hello(), [11; 32], TARGET);
    let mut server = Handshake::respond(responder, hello(), [22; 32], TARGET);
    let Ok(Step::Send(second)) = server.on_message(responder, &first) else {
        panic!("the responder did not reply to the first message")
    };
    let Ok(Step::Finished { send: Some(third), peer }) = client.on_message(initiator, &second)
    else {
        panic!("the initiator did not finish the handshake")
    };
    let Ok(Step::Finished { peer: other, .. }) = server.on_message(responder, &third) else {
        panic!("the responder did not finish the handshake")
    };
    black_box((peer, other));
}

fn seal(criterion: &mut Criterion, name: &str, sender: &Credentials) {
    let mut group = criterion.benchmark_group(format!("signatures/datagram/seal/{name}"));
    for bytes in PAYLOAD_BYTES {
        let payload = vec![7; bytes];
        let mut sealer = DatagramAuth::new(WALL_MS);
        group.throughput(Throughput::Bytes(bytes as u64));
        group.bench_function(BenchmarkId::from_parameter(bytes), |bencher| {
            let wall = WallTime::from_millis(WALL_MS);
            bencher.iter(|| sealer.seal(sender, wall, black_box(&payload)));
        });
    }
    group.finish();
}

fn open(criterion: &mut Criterion, name: &str, [sender, receiver]: &[Credentials; 2]) {
    let mut group = criterion.benchmark_group(format!("signatures/datagram/open/{name}"));
    for bytes in PAYLOAD_BYTES {
        let payload = vec![7; bytes];
        let (mut sealer, mut opener) = (DatagramAuth::new(WALL_MS), DatagramAuth::new(WALL_MS));
        let mut wall_ms = WALL_MS;
        let from = ([127, 0, 0, 1], 7_000).into();
        group.throughput(Throughput::Bytes(bytes as u64));
        group.bench_function(BenchmarkId::from_parameter(bytes), |bencher| {
            let arrival = || {
                wall_ms += DATAGRAM_INTERVAL_MS;
                let wall = WallTime::from_millis(wall_ms);
                (Arrival { wall, from }, sealer.seal(sender, wall, &payload))
            };
            let verify = |(arrival, bytes): (Arrival, Vec<u8>)| {
                let opened = opener.open(receiver, arrival, &bytes);
                black_box(opened.expect("the sender is trusted"));
            };
            bencher.iter_batched(arrival, verify, BatchSize::SmallInput);
        });
    }
    group.finish();
}
