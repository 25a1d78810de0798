//! Several busy slots of one shard, which fail over together to a replica that has fallen behind.
//!
//! The slots share that shard's tasks, memory and bookkeeping. A majority is always connected, so every
//! request must finish with the reply of a model.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use fastrand::Rng;
use gridkv_cluster::quorum::Level;

use super::cluster::Cluster;
use crate::report::Report;
use crate::world::effect::Completion;

/// The seeds that run this workload.
pub(crate) const SEEDS: Range<u64> = 4 << 32..5 << 32;
const FAILOVER_COUNT: usize = 6;
const TIMEOUT: Duration = Duration::from_secs(20);

/// A list of consecutive numbers, padded to one length.
struct Queue {
    key: String,
    element_bytes: usize,
    numbers: Range<usize>,
}

impl Queue {
    /// Applies a random command, and returns it with its reply.
    fn draw(&mut self, rng: &mut Rng) -> (String, String) {
        let Self { key, element_bytes: width, numbers } = self;
        let array = |numbers: Range<usize>| {
            let elements =
                numbers.clone().map(|it| format!("${width}\r\n{it:0width$}\r\n", width = *width));
            format!("*{}\r\n{}", numbers.len(), elements.collect::<Vec<_>>().concat())
        };
        // The driver unwraps an array of one element.
        let (count, Range { start, end }) = (rng.usize(2..200), numbers.clone());
        match rng.u8(..3) {
            0 if start + count < end => {
                numbers.start += count;
                (format!("LPOP {key} {count}"), array(start..start + count))
            }
            1 if start + 1 < end => (format!("LRANGE {key} 0 -1"), array(start..end)),
            _ => {
                numbers.end += count;
                let elements: Vec<_> =
                    (end..end + count).map(|it| format!("{it:0width$}", width = *width)).collect();
                (
                    format!("RPUSH {key} {}", elements.join(" ")),
                    format!(":{}\r\n", end + count - start),
                )
            }
        }
    }
}

pub(super) fn run(cluster: &mut Cluster, rng: &mut Rng) -> Report {
    cluster.options.quorum_timeout = TIMEOUT;
    let mut members = cluster.restart_members(TIMEOUT);
    let mut queues: Vec<_> = (0..rng.usize(2..10))
        .map(|_| Queue {
            key: format!("{{{}}}", rng.u32(..)),
            element_bytes: [8, 100, 300][rng.usize(..3)],
            numbers: 0..0,
        })
        .collect();
    let mut report = Report::default();
    for _ in 0..FAILOVER_COUNT {
        rng.shuffle(&mut members);
        cluster.heal(0);
        cluster.isolate(members[0]);
        for _ in 0..rng.usize(1..6) {
            let mut expected = BTreeMap::new();
            for (tag, queue) in (0..).zip(&mut queues) {
                let (line, reply) = queue.draw(rng);
                let args: Vec<_> = line.split(' ').map(str::as_bytes).collect();
                cluster.drive(members[rng.usize(1..members.len())], |core, _, _| {
                    assert!(core.request(tag, &args, Level::Quorum), "the request is admitted");
                });
                expected.insert(tag, reply);
                report.count("checked: requests of neighboring slots");
            }
            check_replies(cluster, expected);
        }
    }
    report
}

fn check_replies(cluster: &mut Cluster, mut expected: BTreeMap<u64, String>) {
    let end = cluster.now + TIMEOUT;
    while !expected.is_empty() {
        assert!(cluster.now < end, "the requests {:?} never finish", expected.keys());
        cluster.step();
        for (tag, completion) in cluster.workload.replies.iter_mut().flat_map(std::mem::take) {
            let Completion::Command(Ok(reply)) = completion else {
                panic!("request {tag} fails: {completion:?}")
            };
            let reply = String::from_utf8_lossy(&reply);
            assert!(
                expected.remove(&tag).is_some_and(|it| it == reply),
                "request {tag} gets {reply:.200}"
            );
        }
    }
}
