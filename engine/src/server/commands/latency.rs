//! Latency reports: `LATENCY`, `SLOWLOG`, `COMMANDLOG`, and the related `INFO` sections.

use std::fmt::Write as _;

use gridkv_core::commands::failure::Failure;
use gridkv_core::commands::strings::len_integer;
use gridkv_core::commands::{integer, text};
use gridkv_core::error::Error;
use gridkv_core::resp::Reply;

use super::TaskCall;
use super::node::Task;
use crate::api::handle::Handle;
use crate::server::driver::ServerCore;
use crate::telemetry::requests::slowlog::{LogKind, SlowEntry};
use crate::telemetry::requests::{CommandLatency, RequestStats};
use crate::telemetry::stalls::Spikes;

/// Returns the command latencies, summed over all cores.
pub(crate) async fn request_stats(handle: &Handle) -> Result<RequestStats, Error> {
    let cores = handle
        .on_all_cores(|runtime: &mut ServerCore| runtime.state.recorder.requests.stats.clone())
        .await?;
    let mut all = RequestStats::default();
    cores.iter().for_each(|core| all.add(core));
    Ok(all)
}

async fn spikes(handle: &Handle) -> Result<Spikes, Error> {
    let copy = |core: &mut ServerCore| core.state.recorder.stalls.spikes.borrow().clone();
    let cores = handle.on_all_cores(copy).await?;
    let mut all = Spikes::default();
    cores.iter().for_each(|core| all.merge(core));
    Ok(all)
}

pub(crate) fn number(value: impl TryInto<i64>) -> i64 {
    value.try_into().unwrap_or(i64::MAX)
}

/// `LATENCY HISTOGRAM [command ...]`
pub(crate) fn histogram(call: TaskCall) -> Task {
    Box::pin(async move {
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
            request_stats.commands().filter(|(it, _)| is_requested(it.name)).collect();
        call.reply(|reply| {
            reply.map(commands.len());
            for (command, times) in &commands {
                reply.bulk(command.name.as_bytes());
                reply.map(2);
                reply.bulk(b"calls");
                reply.integer(number(times.histogram.len()));
                reply.bulk(b"histogram_usec");
                write_buckets(reply, times);
            }
        });
        Ok(())
    })
}

/// Writes the cumulative counts of requests that took up to 1, 2, 4, ... microseconds, from the
/// first non-empty bucket to the one that includes all requests.
fn write_buckets(reply: &mut Reply<'_>, times: &CommandLatency) {
    let mut buckets: Vec<(u64, u64)> = Vec::new();
    for (at, exponent) in (0..).enumerate() {
        let micros = 1_u64 << exponent;
        let count = times.histogram.count_between(0, micros * 1_000);
        if count > 0 {
            buckets.push((micros, count));
        }
        if count == times.histogram.len() || at == 40 {
            break;
        }
    }
    reply.map(buckets.len());
    for (micros, count) in buckets {
        reply.integer(number(micros));
        reply.integer(number(count));
    }
}

/// `LATENCY LATEST`
pub(crate) fn latest(call: TaskCall) -> Task {
    Box::pin(async move {
        let Spikes(events) = spikes(&call.handle).await?;
        call.reply(|reply| {
            reply.array(events.len());
            for (cause, spikes) in events {
                let last = spikes.back().expect("a listed cause has a spike");
                let longest = spikes.iter().map(|it| it.elapsed).max().unwrap_or_default();
                reply.array(4);
                reply.bulk(cause.as_bytes());
                reply.integer(number(last.second));
                reply.integer(number(last.elapsed.as_millis()));
                reply.integer(number(longest.as_millis()));
            }
        });
        Ok(())
    })
}

/// `LATENCY HISTORY event`
pub(crate) fn history(call: TaskCall) -> Task {
    Box::pin(async move {
        let spikes = spikes(&call.handle).await?;
        let event = text(&call.arguments[2]);
        let found = spikes.0.get(event.as_str());
        call.reply(|reply| {
            reply.array(found.map_or(0, std::collections::VecDeque::len));
            for spike in found.into_iter().flatten() {
                reply.array(2);
                reply.integer(number(spike.second));
                reply.integer(number(spike.elapsed.as_millis()));
            }
        });
        Ok(())
    })
}

/// `LATENCY RESET [event ...]`
pub(crate) fn reset(call: TaskCall) -> Task {
    Box::pin(async move {
        let events: Vec<String> = call.arguments[2..].iter().map(|it| text(it)).collect();
        let clear_spikes = move |runtime: &mut ServerCore| {
            let is_selected =
                |cause: &str| events.is_empty() || events.iter().any(|it| it == cause);
            let Spikes(spikes) = &mut *runtime.state.recorder.stalls.spikes.borrow_mut();
            let removed = spikes.extract_if(.., |cause, _| is_selected(cause));
            removed.map(|(cause, _)| cause).collect::<Vec<_>>()
        };
        let mut cleared: Vec<_> =
            call.handle.on_all_cores(clear_spikes).await?.into_iter().flatten().collect();
        cleared.sort_unstable();
        cleared.dedup();
        call.reply(|reply| reply.integer(len_integer(cleared.len())));
        Ok(())
    })
}

/// `LATENCY DOCTOR`
pub(crate) fn doctor(call: TaskCall) -> Task {
    Box::pin(async move {
        let spikes = spikes(&call.handle).await?;
        let threshold = |runtime: &mut ServerCore| runtime.state.settings.latency_threshold;
        let threshold = call.handle.on_core(call.core, threshold).await?;
        let mut report = String::new();
        let Some(threshold) = threshold else {
            let off = "Latency monitoring is off. Enable it with CONFIG SET latency-monitor-threshold MILLISECONDS.\n";
            call.reply(|reply| reply.verbatim(*b"txt", off.as_bytes()));
            return Ok(());
        };
        for (cause, spikes) in spikes.0 {
            let longest = spikes.iter().map(|it| it.elapsed).max().unwrap_or_default();
            let _ = writeln!(
                report,
                "{cause}: {} latency spikes above {threshold:?}, the longest {longest:.0?}. {}",
                spikes.len(),
                advice(cause)
            );
        }
        if report.is_empty() {
            let _ = writeln!(report, "No latency spike above {threshold:?} was observed.");
        }
        call.reply(|reply| reply.verbatim(*b"txt", report.as_bytes()));
        Ok(())
    })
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

fn unknown_kind() -> Failure {
    Failure::text("ERR type should be one of the following: slow, large-request, large-reply")
}

fn kind_of(arg: &[u8]) -> Result<LogKind, Failure> {
    LogKind::ALL
        .into_iter()
        .find(|kind| arg.eq_ignore_ascii_case(kind.name().as_bytes()))
        .ok_or_else(unknown_kind)
}

/// `SLOWLOG GET [count]`
pub(crate) fn slowlog_get(call: TaskCall) -> Task {
    Box::pin(async move {
        let count = match &call.arguments[2..] {
            [] => 10,
            [count] => entry_count(count)?,
            _ => {
                return Err(Failure::text(
                    "ERR unknown subcommand or wrong number of arguments for 'GET'. Try SLOWLOG \
                     HELP.",
                ));
            }
        };
        write_entries(&call, LogKind::Slow, count).await
    })
}

/// `COMMANDLOG GET count type`
pub(crate) fn commandlog_get(call: TaskCall) -> Task {
    Box::pin(async move {
        let (count, kind) = (entry_count(&call.arguments[2])?, kind_of(&call.arguments[3])?);
        write_entries(&call, kind, count).await
    })
}

fn entry_count(arg: &[u8]) -> Result<usize, Failure> {
    let invalid_count = || Failure::text("ERR count should be greater than or equal to -1");
    match integer(arg).map_err(|_| invalid_count())? {
        -1 => Ok(usize::MAX),
        count => usize::try_from(count).map_err(|_| invalid_count()),
    }
}

async fn write_entries(call: &TaskCall, kind: LogKind, count: usize) -> Result<(), Failure> {
    let entries = move |runtime: &mut ServerCore| {
        runtime.state.recorder.requests.slowlog.entries(kind).cloned().collect::<Vec<_>>()
    };
    let mut all: Vec<SlowEntry> =
        call.handle.on_all_cores(entries).await?.into_iter().flatten().collect();
    all.sort_by_key(|entry| std::cmp::Reverse((entry.at, entry.id)));
    all.truncate(count);
    call.reply(|reply| {
        reply.array(all.len());
        for entry in &all {
            reply.array(6);
            reply.integer(number(entry.id));
            reply.integer(number(entry.at.as_millis() / 1_000));
            reply.integer(number(entry.amount));
            reply.array(entry.arguments.len());
            entry.arguments.iter().for_each(|argument| reply.bulk(argument));
            reply.bulk(entry.client_address.as_bytes());
            reply.bulk(&entry.client_name);
        }
    });
    Ok(())
}

/// `SLOWLOG LEN`, `COMMANDLOG LEN type`
pub(crate) fn log_len(call: TaskCall) -> Task {
    Box::pin(async move {
        let kind = call.arguments.get(2).map_or(Ok(LogKind::Slow), |arg| kind_of(arg))?;
        let lens = call
            .handle
            .on_all_cores(move |runtime: &mut ServerCore| {
                runtime.state.recorder.requests.slowlog.len(kind)
            })
            .await?;
        call.reply(|reply| reply.integer(len_integer(lens.into_iter().sum())));
        Ok(())
    })
}

/// `SLOWLOG RESET`, `COMMANDLOG RESET type`
pub(crate) fn log_reset(call: TaskCall) -> Task {
    Box::pin(async move {
        let kind = call.arguments.get(2).map_or(Ok(LogKind::Slow), |arg| kind_of(arg))?;
        call.handle
            .on_all_cores(move |runtime: &mut ServerCore| {
                runtime.state.recorder.requests.slowlog.clear(kind)
            })
            .await?;
        call.reply_ok();
        Ok(())
    })
}

/// Writes the lines of `INFO commandstats`. Durations run until the reply has been sent.
#[expect(clippy::cast_precision_loss, reason = "f64 is precise enough")]
pub(crate) fn write_command_stats(report: &mut String, request_stats: &RequestStats) {
    for (command, times) in request_stats.commands() {
        let (name, calls) = (command.name, times.histogram.len());
        let micros = times.nanos / 1_000;
        let average = times.nanos as f64 / 1_000.0 / calls.max(1) as f64;
        // Writing to a `String` cannot fail.
        let _ = write!(
            report,
            "cmdstat_{name}:calls={calls},usec={micros},usec_per_call={average:.2},rejected_calls=0,\
             failed_calls={}\r\n",
            times.failed_count
        );
    }
}

/// Writes the lines of `INFO latencystats`.
#[expect(clippy::cast_precision_loss, reason = "latencies are printed with three decimals")]
pub(crate) fn write_latency_stats(report: &mut String, request_stats: &RequestStats) {
    for (command, times) in request_stats.commands() {
        let micros = |quantile| times.histogram.value_at_quantile(quantile) as f64 / 1_000.0;
        let (p50, p99, p999) = (micros(0.5), micros(0.99), micros(0.999));
        let name = command.name;
        let _ = write!(
            report,
            "latency_percentiles_usec_{name}:p50={p50:.3},p99={p99:.3},p99.9={p999:.3}\r\n"
        );
    }
}
