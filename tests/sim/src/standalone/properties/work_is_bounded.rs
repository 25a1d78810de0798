//! A request for n keys takes O(n) disk reads, lookups and event loop iterations, and only a few
//! messages.

use gridkv_core::resp::Value;

use crate::standalone::client::Connection;
use crate::standalone::node::Node;
use crate::standalone::workload::{filler, filler_value};
use crate::standalone::{SharedNode, serve};

const READ_BY_SCRIPT: &str = "EVAL return\tredis.call('get',KEYS[1]) 1";

/// Returns the numbers of disk reads, store lookups, event loop iterations, and batches between
/// cores.
fn costs(node: &Node) -> [u64; 4] {
    let stats =
        node.cores.iter().flatten().flat_map(|core| core.shards.iter()).map(|it| it.stats());
    let lookups = stats.map(|it| it.hit_count + it.miss_count).sum();
    let reads = node.disks.iter().map(|disk| disk.counts().read_count).sum();
    [reads, lookups, node.iteration_count, node.mail_count]
}

/// Runs concurrent clients that read all keys with one kind of request on an otherwise idle node,
/// and checks the cost.
pub(in crate::standalone) fn work_is_bounded(node: &SharedNode) {
    let (options, before) = (node.borrow().options, costs(&node.borrow()));
    let kind = ["MULTI", "scripts", "MGET", "scan"][node.borrow_mut().rng.usize(..4)];
    let client_count = node.borrow_mut().rng.usize(1..=2);
    let keys = || (0..options.filler_count).map(filler);
    serve(node, client_count, async |client: Connection| {
        let reply = match kind {
            "MULTI" | "scripts" => {
                let read = if kind == "MULTI" { "GET" } else { READ_BY_SCRIPT };
                let lines: Vec<String> = keys().map(|key| format!("{read} {key}")).collect();
                client.exec(&lines).await
            }
            "MGET" => {
                client.request(&format!("MGET {}", keys().collect::<Vec<_>>().join(" "))).await
            }
            _ => return client.scan_keys().await,
        };
        let values = (0..options.filler_count).map(|it| Value::Bulk(filler_value(it).into()));
        assert!(reply == Value::Array(values.collect()), "{kind} returned wrong values");
    });
    let node = &mut *node.borrow_mut();
    let (key_count, core_count) = (options.filler_count as u64, options.layout.core_count as u64);
    // Reading records sequentially would take several iterations each and exceed this bound.
    let iteration_count = if kind == "scan" { 400 + 4 * key_count } else { 200 + key_count };
    // A request that may keep no values cannot read ahead.
    let mut limits = node.cores.iter().flatten().map(|it| it.budget().limits().get().working);
    let sequential_count = if limits.any(|it| it.read_bytes == 0) { key_count } else { 0 };
    let bounds = [
        ("reads", 30 + 2 * key_count + sequential_count),
        ("lookups", 3 * key_count + 2 * sequential_count),
        ("iterations", core_count * (iteration_count + 12 * sequential_count)),
        // Lists that turn out to need a task have visited and unlocked each core once more.
        ("batches", (3 + 2) * core_count + 3 * sequential_count),
    ];
    for (((name, bound), before), after) in bounds.into_iter().zip(before).zip(costs(node)) {
        let cost = (after - before) / client_count as u64;
        let counter = format!("most {name} of {kind}, in percent of the bound");
        node.report.record_max(&counter, cost * 100 / bound);
        assert!(cost <= bound, "too many {name}: {cost} for {kind} of {key_count} keys");
    }
}
