//! Formats the setup and costs of a run as name-value pairs (facts).

use std::collections::BTreeSet;

use super::units::{bytes, count, number, or_absent, percent, time};
use super::{LoopKind, OperationShare, RunMetrics, Setup, WorkloadReport};
use crate::drivers::Preparation;
use crate::proc::Machine;
use crate::record::ErrorCounts;
use crate::server::Bindings;
use crate::sweep::SweepParam;

/// The name and the value of a fact.
pub(super) type Fact = (String, String);

pub(super) fn fact(name: &str, text: impl Into<String>) -> Fact {
    (name.to_owned(), text.into())
}

/// Formats a count with a pluralized noun: `1 thread`, `2 threads`.
pub(super) fn pluralize(number: usize, noun: &str) -> String {
    format!("{} {noun}{}", count(number as u64), if number == 1 { "" } else { "s" })
}

/// Describes the workload, the load and the machine.
pub(super) fn setup(setup: &Setup, params: &[SweepParam]) -> Vec<Fact> {
    let Setup { machine, workload, load, date, .. } = setup;
    let Machine { cpu_model, cpu_count, kernel, load_average } = machine;
    let cpus = pluralize(*cpu_count, "CPU");
    let host =
        format!("{cpu_model}, {cpus}, Linux {kernel}, load average {load_average} at {date}");
    let parts = [
        Some(if load.pace == LoopKind::Open { "open loop" } else { "closed loop" }.to_owned()),
        load.offered_rate.map(|it| format!("{} req/s", number(it))),
        load.arrivals.map(|it| format!("{it} arrivals")),
        load.connections.map(|it| pluralize(it, "connection")),
        load.pipeline.map(|it| format!("pipeline {it}")),
        load.threads.map(|it| pluralize(it, "load thread")),
        (load.agents > 0).then(|| format!("on each of {}", pluralize(load.agents, "agent"))),
        load.calls.map(|it| format!("{it} calls")),
        load.batch.map(|it| format!("in-core batches of {it}")),
        load.duration_seconds.map(|it| format!("runs of {it} s")),
        Some(format!("warm-up {} s", load.warmup_seconds)),
    ];
    let mut facts = vec![fact("workload", describe_workload(workload, params))];
    facts.extend(workload.origin.iter().map(|it| fact("derived from", it)));
    facts.extend([fact("load", join_present(parts, ", ")), fact("host", host)]);
    facts
}

fn describe_workload(workload: &WorkloadReport, params: &[SweepParam]) -> String {
    let share = |OperationShare { operation, command, share, .. }: &OperationShare| {
        let command = command.as_ref().map(|text| format!(" ({text})")).unwrap_or_default();
        format!("{} {operation}{command}", percent(*share))
    };
    let name = workload.name.map(|it| format!("{it}: ")).unwrap_or_default();
    let is_fixed = |param: &str| !workload.is_replayed && params.iter().all(|it| it.name != param);
    let keys =
        if is_fixed("keys") { format!("{} keys", count(workload.keys)) } else { "keys".to_owned() };
    let distinct = if workload.distinct { "distinct " } else { "" };
    let parts = [
        Some(name + &workload.mix.iter().map(share).collect::<Vec<_>>().join(", ")),
        workload.set_on_miss.then(|| "set on miss".to_owned()),
        (workload.consumers > 0).then(|| pluralize(workload.consumers, "blocking consumer")),
        workload.scan_rows.map(|(min, max)| format!("scans of {min} to {max} rows")),
        (!workload.collections.is_empty()).then(|| workload.collections.join("; ")),
        (!workload.is_replayed).then(|| match workload.keys {
            0 => workload.distribution.clone(),
            _ => format!("{keys} of {} B, {}", workload.key_bytes, workload.distribution),
        }),
        (is_fixed("value-size") && workload.keys > 0)
            .then(|| format!("{distinct}values of {} B", workload.value_bytes)),
        workload.ttl_seconds.map(|(min, max)| format!("TTL of {min} to {max} s")),
        Some(format!("seed {}", workload.seed)),
    ];
    join_present(parts, "; ")
}

fn join_present(parts: impl IntoIterator<Item = Option<String>>, separator: &str) -> String {
    parts.into_iter().flatten().collect::<Vec<_>>().join(separator)
}

/// Describes a target: its address, the keys loaded and its CPU placement.
pub(super) fn target(
    name: &str,
    address: &str,
    preparation: &Preparation,
    run: Option<&RunMetrics>,
) -> Fact {
    let Preparation { primaries, loading, .. } = preparation;
    let loading = loading.as_ref();
    let server = run.and_then(|it| it.server.as_ref());
    let generator = run.and_then(|it| it.generator.as_ref());
    let parts = [
        Some(if name == address { name.to_owned() } else { format!("{name} at {address}") }),
        primaries.map(|it| format!("requests routed by slot to {it} primaries")),
        loading.map(|it| format!("{} keys loaded in {}", count(it.keys), time(it.seconds * 1e6))),
        server.map(|it| {
            format!("process {}, {}", comma_list(&it.process_ids), affinity(&it.pinned_cpus))
        }),
        generator.map(|it| format!("load {}", affinity(&it.pinned_cpus))),
    ];
    fact("target", join_present(parts, "; "))
}

/// Describes the memory and growth measurements that were requested.
pub(super) fn memory(preparation: &Preparation) -> Vec<Fact> {
    let mut facts = Vec::new();
    if let Some(memory) = preparation.loading.as_ref().and_then(|it| it.memory.as_ref()) {
        let overhead = memory.overhead_bytes_per_key.map_or_else(
            || "overhead unknown: the target was not empty".to_owned(),
            |it| format!("{} B overhead per key", number(it)),
        );
        let before = bytes(memory.resident_bytes_before);
        let after = bytes(memory.resident_bytes_after);
        let payload = bytes(memory.payload_bytes);
        let resident = format!("resident {before} before loading, {after} after");
        facts.push(fact("memory", format!("{resident}; payload {payload}, {overhead}")));
    }
    if let Some(growth) = preparation.loading.as_ref().and_then(|it| it.growth.as_ref()) {
        let [max, p50, p99, p99_99] =
            [growth.max_us, growth.p50_us, growth.p99_us, growth.p99_99_us].map(time);
        let text = format!("longest single write {max}; p50 {p50}, p99 {p99}, p99.99 {p99_99}");
        facts.push(fact("growth", text));
    }
    if let Some(idle) = &preparation.idle_connections {
        let per_connection = idle.bytes_per_connection.map_or_else(
            || "memory usage unknown".to_owned(),
            |it| format!("{} B resident per connection", number(it)),
        );
        let connections = pluralize(idle.connections, "connection");
        facts.push(fact("idle", format!("{connections}, {per_connection}")));
    }
    facts
}

/// Describes the request count of a run and the CPU usage of the server and the generator.
pub(super) fn cpu_usage(run: &RunMetrics) -> Vec<Fact> {
    let mut facts =
        vec![fact("requests", format!("{} in {}", count(run.requests), time(run.seconds * 1e6)))];
    if run.empty_pops > 0 {
        append!(facts[0].1, ", not counting {}", pluralize(run.empty_pops as usize, "empty pop"));
    }
    if let Some(rate) = run.rate_per_core {
        let text =
            format!("{} req/s per core, on CPU {}", number(rate), comma_list(&run.engine_cpus));
        facts.push(fact("engine", text));
    }
    if let Some(server) = &run.server {
        let all = or_absent(server.cpu_us_per_request, time);
        let user = or_absent(server.user_us_per_request, time);
        let system = or_absent(server.system_us_per_request, time);
        let busy = or_absent(server.cpus_busy, number);
        let text = format!("{all} per request (user {user}, system {system}), {busy} CPUs busy");
        facts.push(fact(if server.includes_callers { "process CPU" } else { "server CPU" }, text));
    }
    if let Some(generator) = &run.generator {
        facts.push(fact("generator", format!("{:.0} % busy", generator.busy_share * 100.0)));
    }
    facts
}

/// Summarizes the errors of `runs` by kind, or returns `none`.
pub(super) fn errors<'a>(runs: impl IntoIterator<Item = &'a RunMetrics>) -> String {
    let mut sum = ErrorCounts::default();
    runs.into_iter().for_each(|it| sum.merge(&it.errors));
    let kinds = [
        (sum.error_replies, "refused"),
        (sum.lost_connections, "lost connections"),
        (sum.unanswered, "unanswered"),
        (sum.unsent, "unsent"),
    ];
    let occurred = kinds.into_iter().filter(|&(total, _)| total > 0);
    let parts: Vec<_> = occurred.map(|(total, kind)| format!("{} {kind}", count(total))).collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}

/// Formats parameter values, such as `pipeline=8 threads=2`.
pub(crate) fn params(values: &Bindings) -> String {
    values.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join(" ")
}

pub(super) fn comma_list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    items.into_iter().map(|it| it.to_string()).collect::<Vec<_>>().join(",")
}

fn affinity(cpus: &BTreeSet<usize>) -> String {
    if cpus.is_empty() {
        "not pinned".to_owned()
    } else {
        format!("pinned to CPU {}", comma_list(cpus))
    }
}
