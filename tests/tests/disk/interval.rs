//! `interval:T` keeps syncing under continuous writes.
//!
//! The guarantee is that an acknowledged write becomes durable within the interval, or else no
//! further writes are acknowledged. So if a write is acknowledged that was sent more than one
//! interval after the reply to another write, a sync must have completed in between. The test
//! counts consecutive pairs of such writes that are two intervals apart. However slow the machine
//! is, there must be at least as many syncs as pairs.

use std::collections::VecDeque;
use std::io::Read;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use gridkv_tests::DEADLINE;
use gridkv_tests::client::{Client, encode};
use gridkv_tests::data::temp_path;
use gridkv_tests::process::eprint_line;
use gridkv_tests::server::ServerProcess;

/// The reply to a write.
const OK: &[u8] = b"+OK\r\n";

/// Minimum time for which pairs are counted.
const LOAD_TIME: Duration = Duration::from_secs(3);

/// A client's write pattern.
#[derive(Clone, Copy)]
struct Load {
    /// The node's sync interval.
    interval: Duration,
    /// Number of writes per batch.
    batch_len: usize,
    /// Time between two batches, regardless of replies.
    pause: Duration,
    /// Maximum number of batches in flight.
    window: usize,
}

/// Reads `count` `OK` replies without parsing each one, which would slow down the sender.
fn read_replies(client: &mut Client, count: usize) {
    let mut remaining = count * OK.len();
    let mut buffer = [0; 16 << 10];
    while remaining > 0 {
        let len = remaining.min(buffer.len());
        let read = client.stream().read(&mut buffer[..len]).expect("the node answers");
        assert!(read > 0, "the node has closed the connection");
        assert!(!buffer[..read].contains(&b'-'), "{}", buffer[..read].escape_ascii());
        remaining -= read;
    }
}

impl Load {
    /// Returns the number of pairs that fit into [`LOAD_TIME`].
    fn pair_count(&self) -> u64 {
        u64::try_from(LOAD_TIME.as_millis() / (self.interval * 2).as_millis()).expect("fits in u64")
    }
}

/// Writes until this or another writer has enough pairs. Returns the number of pairs.
fn run_writer(client: &mut Client, load: Load, stop: &AtomicBool) -> u64 {
    let value = "v".repeat(100);
    let set = |number| encode(&["SET", &format!("key:{number}"), &value]);
    let request: Vec<u8> = (0..load.batch_len).flat_map(set).collect();
    let started_at = Instant::now();
    let (mut in_flight, mut acked_at, mut pair_count) = (VecDeque::new(), None, 0);
    for round in 0.. {
        if pair_count == load.pair_count() || stop.load(Ordering::Relaxed) {
            break;
        }
        let waited = acked_at.unwrap_or(started_at).elapsed();
        assert!(waited < DEADLINE, "no pair after the first {pair_count}");
        let due_at = started_at + load.pause * round;
        std::thread::sleep(due_at.saturating_duration_since(Instant::now()));
        in_flight.push_back(Instant::now());
        client.send_raw(&request);
        if in_flight.len() < load.window {
            continue;
        }
        let sent_at = in_flight.pop_front().expect("the window is full");
        read_replies(client, load.batch_len);
        let first = *acked_at.get_or_insert_with(Instant::now);
        if sent_at > first + load.interval * 2 {
            pair_count += 1;
            acked_at = Some(Instant::now());
        }
    }
    stop.store(true, Ordering::Relaxed);
    read_replies(client, in_flight.len() * load.batch_len);
    assert!(client.is_drained());
    pair_count
}

/// Writes on two connections, and fails if there were fewer syncs than the guarantee requires.
fn assert_syncs(load: Load) {
    let (_root, data) = temp_path("data");
    let options = format!("--cores 1 --durability interval:{}ms", load.interval.as_millis());
    let program = ServerProcess::on_disk(&data, &options);
    let (syncs, records) = ("gridkv_wal_syncs_total", "gridkv_wal_records_total");
    let (syncs_before, records_before) = (program.metric(syncs), program.metric(records));
    let stop = AtomicBool::new(false);
    let clients = [program.connect(), program.connect()];
    let pair_count = std::thread::scope(|scope| {
        let stop = &stop;
        let writers =
            clients.map(|mut client| scope.spawn(move || run_writer(&mut client, load, stop)));
        writers.map(|writer| writer.join().expect("no panic")).into_iter().max()
    });
    let sync_count = program.metric(syncs) - syncs_before;
    let record_count = program.metric(records) - records_before;
    eprint_line(&format!("{record_count} writes, {sync_count} syncs"));
    assert_eq!(pair_count, Some(load.pair_count()));
    assert!(sync_count >= load.pair_count(), "{sync_count} syncs for {} pairs", load.pair_count());
}

#[test]
#[ignore = "slow"]
fn light_load_is_synced_each_interval() {
    let (interval, pause) = (Duration::from_millis(200), Duration::from_millis(4));
    assert_syncs(Load { interval, batch_len: 1, pause, window: 1 });
}

/// Back-to-back writes are synced at least once per interval.
#[test]
#[ignore = "slow"]
fn steady_writes_are_synced_each_interval() {
    // Use a shorter interval, because a full segment is also synced and these writes fill several.
    let (interval, pause) = (Duration::from_millis(50), Duration::ZERO);
    assert_syncs(Load { interval, batch_len: 100, pause, window: 16 });
}
