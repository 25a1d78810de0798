//! Bursts of large requests on links with little bandwidth, without any fault.
//!
//! Every request must succeed, its value must cross each link about once, and the traffic must fall to
//! idle afterwards. Meanwhile, the short commands of other nodes must not wait behind plain writes.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::quorum::{Level, SlowStream};
use gridkv_cluster::{Instant, Now};

use super::cluster::{Cluster, Lane};
use crate::report::Report;
use crate::world::effect::Completion;

/// The seeds that run this workload.
pub(crate) const SEEDS: Range<u64> = 3 << 32..4 << 32;
/// The interval at which bytes arrive.
pub(super) const READ_INTERVAL: Duration = Duration::from_millis(2);
const BURST_BYTES: usize = 24 << 20;
/// A real link drops the messages beyond this.
const BUFFER_BYTES: usize = 64 << 20;
const QUIET_PERIOD: Duration = Duration::from_secs(10);
const IDLE_BYTES_MAX: usize = 100_000;
/// The pause before each short command, and the time in which it must finish.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_TIME_MAX: Duration = Duration::from_millis(200);
const PROBE_TAG: u64 = u64::MAX / 4;
/// The bandwidth towards the other nodes, if only one is slow.
const FAST_BYTES_PER_SECOND: usize = 125_000_000;

/// The messages that one lane has yet to carry.
#[derive(Default)]
struct Buffer {
    messages: VecDeque<(Now, Vec<u8>)>,
    bytes: usize,
    /// The part of the first message that has arrived.
    arrived_bytes: usize,
    stream: SlowStream,
}

/// The lanes of a sender share its bandwidth equally.
pub(super) struct Links {
    bytes_per_second: usize,
    /// If set, only the lanes to this node are slow.
    slow_node: Option<usize>,
    /// Has no empty buffer.
    buffers: BTreeMap<Lane, Buffer>,
    read_at: Instant,
    sent_bytes: usize,
}

impl Links {
    pub(super) fn push(&mut self, lane: Lane, now: Now, body: Vec<u8>) {
        if self.buffers.is_empty() {
            self.read_at = now.at;
        }
        let buffer = self.buffers.entry(lane).or_default();
        assert!(buffer.bytes <= BUFFER_BYTES, "a link overflows");
        buffer.bytes += body.len();
        self.sent_bytes += body.len();
        buffer.messages.push_back((now, body));
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.buffers.is_empty()
    }

    /// Passes on the messages that have arrived by `now`. Returns the lanes that must be reported as slow.
    pub(super) fn read(
        &mut self,
        now: Instant,
        mut deliver: impl FnMut(Lane, (Now, Vec<u8>)),
    ) -> Vec<Lane> {
        let micros = now.saturating_since(std::mem::replace(&mut self.read_at, now)).as_micros();
        let bottleneck = |lane: &Lane| match self.slow_node {
            Some(node) if node != lane.1 => (lane.0, FAST_BYTES_PER_SECOND),
            _ => (lane.0, self.bytes_per_second),
        };
        let (used, mut slow) = (Vec::from_iter(self.buffers.keys().map(bottleneck)), Vec::new());
        self.buffers.retain(|lane, buffer| {
            let bytes = micros as usize * bottleneck(lane).1 / 1_000_000;
            buffer.arrived_bytes +=
                bytes / used.iter().filter(|it| **it == bottleneck(lane)).count();
            while buffer.messages.front().is_some_and(|it| it.1.len() <= buffer.arrived_bytes)
                && let Some(message) = buffer.messages.pop_front()
            {
                buffer.arrived_bytes -= message.1.len();
                buffer.bytes -= message.1.len();
                deliver(*lane, message);
            }
            slow.extend(buffer.stream.on_read(now, buffer.bytes > 0).then_some(*lane));
            buffer.bytes > 0
        });
        slow
    }
}

/// Requests with values of one size.
#[derive(Debug)]
struct Burst {
    command: &'static str,
    value_bytes: usize,
    /// The number of hash tags, or 0 for none.
    tag_count: usize,
    node_count: usize,
    in_flight_max: usize,
}

pub(super) fn run(cluster: &mut Cluster, rng: &mut Rng) -> Report {
    let bytes_per_second = [20, 20, 100, 1_000][rng.usize(..4)] * 125_000;
    // The first comparison of the replicas would fetch the values that are in flight.
    cluster.run_until(cluster.now + QUIET_PERIOD, |_| false);
    let (buffers, read_at) = (BTreeMap::new(), cluster.now);
    let slow_node = (cluster.options.seed % 4 == 3).then_some(2);
    cluster.slow_links =
        Some(Links { bytes_per_second, slow_node, buffers, read_at, sent_bytes: 0 });
    let burst = Burst {
        command: ["SET", "SET", "APPEND", "RPUSH"][rng.usize(..4)],
        value_bytes: [20_000, 100_000, 500_000, 2_000_000, 6_000_000][rng.usize(..5)],
        tag_count: [0, 0, 1, 4][rng.usize(..4)],
        node_count: [1, 3][rng.usize(..2)],
        in_flight_max: [1, 20, 500][rng.usize(..3)],
    };
    cluster.log(|| format!("{burst:?} at {bytes_per_second} bytes per second to {slow_node:?}"));
    let count = cluster.run_burst(&burst, rng);
    // Each value reaches the two other replicas once, even if it travels to its leader first (D3).
    let needed = count * burst.value_bytes * (cluster.node_count() - 2);
    let sent = cluster.bytes_until_quiet();
    assert!(sent <= needed + needed / 5, "{burst:?} sends {sent} bytes instead of {needed}");
    let sent = cluster.bytes_until_quiet();
    assert!(sent <= IDLE_BYTES_MAX, "an idle cluster sends {sent} bytes after {burst:?}");
    let mut report = Report::default();
    let command = if burst.command == "RPUSH" { "LPOP" } else { ["GET", "GETDEL"][rng.usize(..2)] };
    let read_count = cluster.run_burst(&Burst { command, ..burst }, rng);
    // A removed value is in the receipt on both other replicas, and its origin fetches a long one (D4, L5).
    let needed = needed + needed / 2;
    let sent = cluster.bytes_until_quiet();
    assert!(
        sent <= needed + needed / 5,
        "reading {burst:?} sends {sent} bytes instead of {needed}"
    );
    report.add("checked: requests on slow links", (count + read_count) as u64);
    report
}

impl Cluster {
    /// Starts requests as fast as the nodes take them, and checks their replies. Returns their number.
    fn run_burst(&mut self, burst: &Burst, rng: &mut Rng) -> usize {
        let (count, value) = (BURST_BYTES / burst.value_bytes, vec![7; burst.value_bytes]);
        let (mut started, mut finished, end) = (0, 0, self.now + Duration::from_secs(300));
        let is_read = matches!(burst.command, "GET" | "GETDEL" | "LPOP");
        // The other nodes replicate no values of such a burst, so their windows stay open.
        let has_probes = burst.command == "SET" && burst.tag_count == 0 && burst.node_count == 1;
        let (mut probe_at, mut is_probing) = (self.now + PROBE_INTERVAL / 10, false);
        while finished < count || is_probing {
            assert!(self.now < end, "{burst:?} never finishes");
            if is_probing {
                assert!(self.now < probe_at + PROBE_TIME_MAX, "a command waits behind {burst:?}");
            } else if has_probes && self.now >= probe_at {
                (probe_at, is_probing) = (self.now, true);
                let key = format!("counter{}", rng.u8(..20));
                self.drive(1, |core, _, _| {
                    assert!(core.request(PROBE_TAG, &[b"INCR", key.as_bytes()], Level::Quorum));
                });
            }
            if started < count.min(finished + burst.in_flight_max) {
                let tag = started.checked_rem(burst.tag_count).map(|it| format!("{{{it}}}"));
                let key = format!("{}{started}", tag.unwrap_or_default());
                let args = [burst.command.as_bytes(), key.as_bytes(), &value];
                let args = &args[..args.len() - usize::from(is_read)];
                self.drive(rng.usize(..burst.node_count), |core, _, _| {
                    started += usize::from(
                        !core.is_full() && core.request(started as u64, args, Level::Quorum),
                    );
                });
            }
            self.step();
            for reply in self.workload.replies.iter_mut().flat_map(std::mem::take) {
                let bytes_min = if is_read { burst.value_bytes } else { 1 };
                let is_right = matches!(&reply.1, Completion::Command(Ok(it)) if it.len() > bytes_min && it[0] != b'-');
                assert!(is_right, "a request of {burst:?} fails: {reply:?}");
                if reply.0 == PROBE_TAG {
                    (probe_at, is_probing) = (self.now + PROBE_INTERVAL, false);
                } else {
                    finished += 1;
                }
            }
        }
        count
    }

    /// Lets the links drain and some time pass. Returns the bytes that were sent since the last call.
    fn bytes_until_quiet(&mut self) -> usize {
        self.run_until(self.now + 6 * QUIET_PERIOD, |it| !it.slow_links.iter().any(Links::is_busy));
        self.run_until(self.now + QUIET_PERIOD, |_| false);
        self.slow_links.as_mut().map_or(0, |it| std::mem::take(&mut it.sent_bytes))
    }
}
