//! The `MEMORY` subcommands that concern the whole node. Fields have the names of Valkey's where
//! they have the same meaning. Those that GridKV does not measure are absent.

use std::fmt::Write as _;

use gridkv_cluster::model::token::database::Database;

use crate::api::census;
use crate::api::metrics::Totals;
use crate::server::commands::reply::ReplyExt as _;
use crate::server::commands::{Result, TaskCall};
use crate::server::driver::ServerCore;
use crate::server::metrics::peak_resident_bytes;
use crate::telemetry::process::resident_bytes;

/// `MEMORY DOCTOR` ignores smaller amounts.
const SIGNIFICANT_BYTES: u64 = 64 << 20;

#[expect(clippy::cast_precision_loss, reason = "f64 is precise enough")]
fn ratio(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}

/// `MEMORY STATS`. The byte counts from `startup.allocated` to `dataset.bytes` add up to
/// `total.allocated`, which is the `used_memory` of `INFO`.
pub(crate) async fn stats(call: TaskCall) -> Result {
    let totals = Totals::collect(&call.handle).await?;
    let shards = census::recent(&call.handle).await?;
    let (used, resident, all) = (totals.used_bytes(), resident_bytes(), &totals.all);
    let (dataset, peak) = (all.store.memory_bytes, peak_resident_bytes().max(used));
    let parts = [
        ("startup.allocated", totals.startup_bytes),
        ("clients.normal", all.client_bytes),
        ("clients.waiting", all.copied_bytes),
        ("cluster.slots", all.slot_bytes),
        ("receive.buffers", totals.receive_buffer_bytes()),
        ("aof.buffer", all.log.map_or(0, |log| log.buffer_bytes)),
        ("dataset.fragmentation", all.store.fragmentation_bytes),
        ("dataset.bytes", dataset),
    ];
    let others = [
        ("peak.allocated", peak),
        ("total.allocated", used),
        ("overhead.total", used - dataset),
        ("functions.caches", call.handle.node().server().functions.current().bytes() as u64),
        ("keys.count", all.store.key_count),
        ("keys.bytes-per-key", dataset.checked_div(all.store.key_count).unwrap_or(0)),
    ];
    let ratios = [
        ("dataset.percentage", 100.0 * ratio(dataset, used - totals.startup_bytes)),
        ("peak.percentage", 100.0 * ratio(used, peak)),
        ("fragmentation", ratio(resident, used)),
    ];
    let count_keys = |index: usize| {
        let stats = shards.iter().map(|shard| &shard.databases[index]);
        let sums =
            stats.fold((0, 0), |sum, it| (sum.0 + it.key_count, sum.1 + it.expiring_key_count));
        (sums.0 > 0).then_some((index, sums))
    };
    let databases: Vec<_> = (0..Database::COUNT).filter_map(count_keys).collect();
    call.reply(|reply| {
        reply.map(others.len() + parts.len() + databases.len() + ratios.len() + 1);
        others.iter().chain(&parts).for_each(|(name, value)| reply.number_entry(name, *value));
        for (index, (key_count, expiring_count)) in databases {
            reply.bulk(format!("db.{index}").as_bytes());
            reply.map(2);
            reply.number_entry("keys.count", key_count);
            reply.number_entry("expires.count", expiring_count);
        }
        for (name, value) in ratios {
            reply.bulk(name.as_bytes());
            reply.double(value);
        }
        reply.number_entry("fragmentation.bytes", i128::from(resident) - i128::from(used));
    });
    Ok(())
}

/// `MEMORY MALLOC-STATS`: the figures of the allocators that hold the records of each core.
pub(crate) async fn allocator_stats(call: TaskCall) -> Result {
    let totals = Totals::collect(&call.handle).await?;
    let mut report =
        format!("process: resident={} peak={}\n", resident_bytes(), peak_resident_bytes());
    for (index, core) in totals.cores.iter().enumerate() {
        let store = &core.store;
        // Writing to a `String` cannot fail.
        let _ = writeln!(
            report,
            "core {index}: allocated={} unused={} retired={}",
            store.memory_bytes, store.fragmentation_bytes, store.retired_bytes
        );
    }
    call.reply(|reply| reply.verbatim(*b"txt", report.as_bytes()));
    Ok(())
}

/// Returns a sentence for each use of memory that is out of proportion.
fn findings(totals: &Totals, resident: u64, limit: Option<u64>) -> Vec<String> {
    let (used, dataset) = (totals.used_bytes(), totals.all.store.memory_bytes);
    let size = |bytes| bytesize::ByteSize::b(bytes).display().iec();
    let excesses = [
        (
            totals.all.store.fragmentation_bytes,
            "are unused space between records. New records reuse it.",
        ),
        (
            totals.all.client_bytes,
            "are buffers of clients. Look for slow readers in CLIENT LIST, or lower output-limit.",
        ),
        (totals.all.copied_bytes, "are requests that wait. See gridkv_wait_seconds_total."),
        (
            resident.saturating_sub(used),
            "are resident in addition to used_memory. Scripts, long commands and an embedding \
             service use such memory.",
        ),
    ];
    let excesses = excesses.iter().filter(|(bytes, _)| *bytes > SIGNIFICANT_BYTES.max(dataset / 2));
    let mut findings: Vec<_> =
        excesses.map(|(bytes, what)| format!("{} {what}", size(*bytes))).collect();
    if let Some(limit) = limit.filter(|limit| dataset > limit / 10 * 9) {
        let (dataset, limit) = (size(dataset), size(limit));
        findings.push(format!(
            "The data take {dataset} of a max-memory of {limit}. At the limit, keys are evicted or \
             writes fail."
        ));
    }
    findings
}

/// `MEMORY DOCTOR`
pub(crate) async fn doctor(call: TaskCall) -> Result {
    let totals = Totals::collect(&call.handle).await?;
    let limit = |host: &mut ServerCore| host.state.settings.max_memory;
    let limit = call.handle.caller().on_core(call.core, limit).await?;
    let mut findings = findings(&totals, resident_bytes(), limit);
    if findings.is_empty() {
        findings.push("No problem with the use of memory was found.".to_owned());
    }
    call.reply(|reply| reply.verbatim(*b"txt", (findings.join("\n") + "\n").as_bytes()));
    Ok(())
}

/// `MEMORY PURGE`: releases the buffers that the cores keep for reuse.
pub(crate) async fn purge(call: TaskCall) -> Result {
    let release = |host: &mut ServerCore| host.server.release_spare_buffers();
    call.handle.caller().on_all_cores(release).await?;
    call.reply_ok();
    Ok(())
}
