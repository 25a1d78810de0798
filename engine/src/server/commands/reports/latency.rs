//! Latency reports: `LATENCY`, `SLOWLOG`, `COMMANDLOG`, and the related `INFO` sections.

use std::fmt::Write as _;

use gridkv_core::error::Error;
use gridkv_core::exec::{integer, text};
use gridkv_core::resp::Reply;
use gridkv_core::resp::failure::Failure;

use crate::api::handle::Handle;
use crate::server::commands::reply::ReplyExt as _;
use crate::server::commands::{Result, TaskCall};
use crate::server::driver::ServerCore;
use crate::telemetry::requests::slowlog::LogKind;
use crate::telemetry::requests::{CommandLatency, RequestStats};
use crate::telemetry::stalls::Spikes;

/// Returns the command latencies, summed over all cores.
pub(crate) async fn request_stats(handle: &Handle) -> Result<RequestStats, Error> {
    let read = |host: &mut ServerCore| host.state.recorder.requests.stats.clone();
    let cores = handle.caller().on_all_cores(read).await?;
    let mut all = RequestStats::default();
    cores.iter().for_each(|core| all.add(core));
    Ok(all)
}

async fn collect_spikes(handle: &Handle) -> Result<Spikes, Error> {
    let read = |host: &mut ServerCore| host.state.recorder.stalls.spikes.borrow().clone();
    let cores = handle.caller().on_all_cores(read).await?;
    let mut all = Spikes::default();
    cores.iter().for_each(|core| all.merge(core));
    Ok(all)
}

/// `LATENCY HISTOGRAM [command ...]`
pub(crate) async fn histogram(call: TaskCall) -> Result {
    let request_stats = request_stats(&call.handle).await?;
    let requested: Vec<String> =
        call.arguments[2..].iter().map(|it| text(it).to_ascii_lowercase()).collect();
    // The name of a container selects all its subcommands.
    let is_requested = |name: &str| {
        let container = name.split('|').next();
        requested.is_empty()
            || requested.iter().any(|it| it == name || Some(it.as_str()) == container)
    };
    let commands: Vec<_> =
        request_stats.commands().filter(|(command, _)| is_requested(command.name)).collect();
    call.reply(|reply| {
        reply.map(commands.len());
        for (command, latency) in &commands {
            reply.bulk(command.name.as_bytes());
            reply.map(2);
            reply.number_entry("calls", latency.histogram.len());
            reply.bulk(b"histogram_usec");
            write_buckets(reply, latency);
        }
    });
    Ok(())
}

/// Writes the cumulative counts of requests that took up to 1, 2, 4, ... microseconds, from the
/// first non-empty bucket to the one that includes all requests.
fn write_buckets(reply: &mut Reply<'_>, latency: &CommandLatency) {
    const EXPONENT_MAX: u32 = 40;
    let mut buckets: Vec<(u64, u64)> = Vec::new();
    for exponent in 0..=EXPONENT_MAX {
        let micros = 1_u64 << exponent;
        let count = latency.histogram.count_between(0, micros * 1_000);
        if count > 0 {
            buckets.push((micros, count));
        }
        if count == latency.histogram.len() {
            break;
        }
    }
    reply.map(buckets.len());
    for (micros, count) in buckets {
        reply.number(micros);
        reply.number(count);
    }
}

/// `LATENCY LATEST`
pub(crate) async fn latest(call: TaskCall) -> Result {
    let Spikes(events) = collect_spikes(&call.handle).await?;
    call.reply(|reply| {
        reply.array(events.len());
        for (cause, spikes) in events {
            let last = spikes.back().expect("a listed cause has a spike");
            let longest = spikes.iter().map(|it| it.elapsed).max().unwrap_or_default();
            reply.array(4);
            reply.bulk(cause.as_bytes());
            reply.number(last.second);
            reply.number(last.elapsed.as_millis());
            reply.number(longest.as_millis());
        }
    });
    Ok(())
}

/// `LATENCY HISTORY event`
pub(crate) async fn history(call: TaskCall) -> Result {
    let Spikes(mut events) = collect_spikes(&call.handle).await?;
    let spikes = events.remove(text(&call.arguments[2]).as_str()).unwrap_or_default();
    call.reply(|reply| {
        reply.array(spikes.len());
        for spike in spikes {
            reply.array(2);
            reply.number(spike.second);
            reply.number(spike.elapsed.as_millis());
        }
    });
    Ok(())
}

/// `LATENCY RESET [event ...]`
pub(crate) async fn reset(call: TaskCall) -> Result {
    let events: Vec<String> = call.arguments[2..].iter().map(|it| text(it)).collect();
    let clear_spikes = move |host: &mut ServerCore| {
        let is_selected = |cause: &str| events.is_empty() || events.iter().any(|it| it == cause);
        let Spikes(spikes) = &mut *host.state.recorder.stalls.spikes.borrow_mut();
        let removed = spikes.extract_if(.., |cause, _| is_selected(cause));
        removed.map(|(cause, _)| cause).collect::<Vec<_>>()
    };
    let mut cleared = call.handle.caller().on_all_cores(clear_spikes).await?.concat();
    cleared.sort_unstable();
    cleared.dedup();
    call.reply(|reply| reply.number(cleared.len()));
    Ok(())
}

/// `LATENCY DOCTOR`
pub(crate) async fn doctor(call: TaskCall) -> Result {
    let Spikes(events) = collect_spikes(&call.handle).await?;
    let threshold = |host: &mut ServerCore| host.state.settings.latency_threshold;
    let threshold = call.handle.caller().on_core(call.core, threshold).await?;
    let Some(threshold) = threshold else {
        let off = "Latency monitoring is off. Enable it with CONFIG SET latency-monitor-threshold \
                   MILLISECONDS.\n";
        call.reply(|reply| reply.verbatim(*b"txt", off.as_bytes()));
        return Ok(());
    };
    let mut report = String::new();
    for (cause, spikes) in events {
        let longest = spikes.iter().map(|it| it.elapsed).max().unwrap_or_default();
        let summary = format!("{} latency spikes above {threshold:?}", spikes.len());
        let _ =
            writeln!(report, "{cause}: {summary}, the longest {longest:.0?}. {}", advice(cause));
    }
    if report.is_empty() {
        let _ = writeln!(report, "No latency spike above {threshold:?} was observed.");
    }
    call.reply(|reply| reply.verbatim(*b"txt", report.as_bytes()));
    Ok(())
}

/// Returns advice for a cause of latency spikes.
fn advice(cause: &str) -> &'static str {
    match cause {
        "command" => "Check SLOWLOG GET for commands with large values or many keys.",
        "kernel" => "The machine has too few CPUs for its cores and the network, or is swapping.",
        "stores" => "Disk writes are slow. See INFO persistence for the sync latency.",
        "tasks" => "Key scans or application tasks do too much work without yielding.",
        "clients" => "Requests are large, or very many arrive at once.",
        _ => "",
    }
}

fn parse_log_kind(arg: &[u8]) -> Result<LogKind> {
    let kind = LogKind::ALL.into_iter().find(|it| arg.eq_ignore_ascii_case(it.name().as_bytes()));
    let message = "ERR type should be one of the following: slow, large-request, large-reply";
    kind.ok_or_else(|| Failure::text(message))
}

/// `SLOWLOG GET [count]`
pub(crate) async fn slowlog_get(call: TaskCall) -> Result {
    let count = match &call.arguments[2..] {
        [] => 10,
        [count] => parse_count(count)?,
        _ => {
            return Err(Failure::text(
                "ERR unknown subcommand or wrong number of arguments for 'GET'. Try SLOWLOG HELP.",
            ));
        }
    };
    write_entries(&call, LogKind::Slow, count).await
}

/// `COMMANDLOG GET count type`
pub(crate) async fn commandlog_get(call: TaskCall) -> Result {
    let (count, kind) = (parse_count(&call.arguments[2])?, parse_log_kind(&call.arguments[3])?);
    write_entries(&call, kind, count).await
}

fn parse_count(arg: &[u8]) -> Result<usize> {
    let invalid_count = || Failure::text("ERR count should be greater than or equal to -1");
    match integer(arg).map_err(|_| invalid_count())? {
        -1 => Ok(usize::MAX),
        count => usize::try_from(count).map_err(|_| invalid_count()),
    }
}

async fn write_entries(call: &TaskCall, kind: LogKind, count: usize) -> Result {
    let read = move |host: &mut ServerCore| {
        host.state.recorder.requests.slowlog.entries(kind).cloned().collect::<Vec<_>>()
    };
    let mut entries = call.handle.caller().on_all_cores(read).await?.concat();
    entries.sort_by_key(|entry| std::cmp::Reverse((entry.at, entry.id)));
    entries.truncate(count);
    call.reply(|reply| {
        reply.array(entries.len());
        for entry in &entries {
            reply.array(6);
            reply.number(entry.id);
            reply.number(entry.at.as_millis() / 1_000);
            reply.number(entry.amount);
            reply.bulk_array(&entry.arguments);
            reply.bulk(entry.client_address.as_bytes());
            reply.bulk(&entry.client_name);
        }
    });
    Ok(())
}

/// `SLOWLOG LEN`, `COMMANDLOG LEN type`
pub(crate) async fn log_len(call: TaskCall) -> Result {
    let kind = call.arguments.get(2).map_or(Ok(LogKind::Slow), |arg| parse_log_kind(arg))?;
    let len = move |host: &mut ServerCore| host.state.recorder.requests.slowlog.len(kind);
    let total: usize = call.handle.caller().on_all_cores(len).await?.into_iter().sum();
    call.reply(|reply| reply.number(total));
    Ok(())
}

/// `SLOWLOG RESET`, `COMMANDLOG RESET type`
pub(crate) async fn log_reset(call: TaskCall) -> Result {
    let kind = call.arguments.get(2).map_or(Ok(LogKind::Slow), |arg| parse_log_kind(arg))?;
    let clear = move |host: &mut ServerCore| host.state.recorder.requests.slowlog.clear(kind);
    call.handle.caller().on_all_cores(clear).await?;
    call.reply_ok();
    Ok(())
}

/// Writes the lines of `INFO commandstats`. Durations run until the reply has been sent.
#[expect(clippy::cast_precision_loss, reason = "f64 is precise enough")]
pub(crate) fn write_command_stats(report: &mut String, request_stats: &RequestStats) {
    for (command, latency) in request_stats.commands() {
        let (name, calls) = (command.name, latency.histogram.len() + latency.script_call_count);
        let micros = latency.nanos / 1_000;
        let average = latency.nanos as f64 / 1_000.0 / latency.histogram.len().max(1) as f64;
        // Writing to a `String` cannot fail.
        let _ = write!(
            report,
            "cmdstat_{name}:calls={calls},usec={micros},usec_per_call={average:.2},\
             rejected_calls=0,failed_calls={}\r\n",
            latency.failed_count
        );
    }
}

/// Writes the lines of `INFO latencystats`.
#[expect(clippy::cast_precision_loss, reason = "latencies are printed with three decimals")]
pub(crate) fn write_latency_stats(report: &mut String, request_stats: &RequestStats) {
    for (command, latency) in request_stats.commands() {
        let micros = |quantile| latency.histogram.value_at_quantile(quantile) as f64 / 1_000.0;
        let (p50, p99, p999) = (micros(0.5), micros(0.99), micros(0.999));
        let name = command.name;
        let _ = write!(
            report,
            "latency_percentiles_usec_{name}:p50={p50:.3},p99={p99:.3},p99.9={p999:.3}\r\n"
        );
    }
}
