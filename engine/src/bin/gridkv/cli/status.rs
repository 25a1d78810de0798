//! `gridkv status`: the health of a running node and its view of the cluster.
//!
//! The exit status follows the Monitoring Plugins Guidelines: 0 if the node is healthy, 1 if it is
//! degraded, and 2 if it cannot serve all requests or is unreachable.

use std::fmt::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Arg, ArgAction, ArgMatches, Command};
use serde_json::Value;

use super::admin::{admin_address, admin_flags, send_request};
use super::{format_bytes, print_line};

/// Refresh interval of `--watch`.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);

/// Exit status of a degraded node.
const DEGRADED: u8 = 1;
/// Exit status of a node that cannot serve all requests.
const DOWN: u8 = 2;

pub(super) fn command() -> Command {
    let flag = |name: &'static str| Arg::new(name).long(name).action(ArgAction::SetTrue);
    let (json, watch) = (flag("json"), flag("watch").conflicts_with("json"));
    Command::new("status")
        .about("shows the node's health, members, shards and replication lag (exit status 1 if degraded, 2 if down)")
        .args(admin_flags())
        .arg(json.help("prints one JSON object instead of tables"))
        .arg(watch.help("refreshes every two seconds until interrupted"))
}

pub(super) fn run(matches: &ArgMatches) -> ExitCode {
    let address = &match admin_address(matches) {
        Ok(address) => address,
        Err(problem) => {
            crate::fail(&problem);
            return ExitCode::from(DOWN);
        }
    };
    if matches.get_flag("json") {
        // The JSON contains the verdict, so the exit status does not reflect it.
        return match send_request(address, "GET", "/status") {
            Ok(text) => {
                print_line(text.trim_end());
                ExitCode::SUCCESS
            }
            Err(problem) => crate::fail(&problem),
        };
    }
    while matches.get_flag("watch") {
        let (Ok((output, _)) | Err(output)) = fetch_status(address);
        // Clears the screen first.
        print_line(&format!("\x1b[H\x1b[2J{}", output.trim_end()));
        std::thread::sleep(WATCH_INTERVAL);
    }
    match fetch_status(address) {
        Ok((output, status)) => {
            print_line(output.trim_end());
            ExitCode::from(status)
        }
        Err(problem) => {
            crate::fail(&problem);
            ExitCode::from(DOWN)
        }
    }
}

/// Returns the formatted status of a node and the exit status.
fn fetch_status(address: &str) -> Result<(String, u8), String> {
    let text = send_request(address, "GET", "/status")?;
    let status = serde_json::from_str::<Value>(&text)
        .map_err(|error| format!("{address} sent an invalid status: {error}"))?;
    let exit_status = match status["verdict"].as_str() {
        Some("ok") => 0,
        Some("degraded") => DEGRADED,
        _ => DOWN,
    };
    Ok((format_status(&status), exit_status))
}

/// Writes the verdict and the node's main metrics.
fn write_summary(out: &mut String, status: &Value) {
    let reasons = status["reasons"].as_array().cloned().unwrap_or_default();
    let reasons: Vec<String> = reasons.iter().map(text).collect();
    let verdict = text(&status["verdict"]).to_uppercase();
    let separator = if reasons.is_empty() { "" } else { ": " };
    // Writing to a `String` cannot fail.
    let _ = writeln!(out, "{verdict}{separator}{}", reasons.join("; "));
    let number = |name: &str| status[name].as_f64().unwrap_or(0.0);
    let size = |name: &str| format_bytes(status[name].as_u64().unwrap_or(0));
    let uptime = Duration::from_secs(status["uptime_seconds"].as_u64().unwrap_or(0));
    let _ = write!(
        out,
        "gridkv {}, up {}: {} keys, {} of memory",
        text(&status["version"]),
        humantime::format_duration(uptime),
        status["live_keys"],
        size("memory_bytes"),
    );
    if !status["disk_bytes"].is_null() {
        let _ = write!(out, ", {} on disk", size("disk_bytes"));
    }
    let _ = writeln!(
        out,
        "; {:.0} requests per second from {} client{}, {:.2} of {} cores busy",
        number("commands_per_second"),
        status["clients"],
        if status["clients"] == 1 { "" } else { "s" },
        number("busy_cores"),
        status["cores"],
    );
}

/// Formats the status as human-readable tables.
fn format_status(status: &Value) -> String {
    let mut out = String::new();
    let rows = |name: &str| status[name].as_array().cloned().unwrap_or_default();
    write_summary(&mut out, status);
    if status["members"].as_array().is_none_or(Vec::is_empty) && status["cluster"].is_null() {
        return out;
    }
    let _ = writeln!(
        out,
        "node {}  cluster {}  epoch {}  protocol {}  replicas {}  {}",
        text(&status["node"]),
        text(&status["cluster"]),
        text(&status["epoch"]),
        text(&status["protocol"]),
        text(&status["replicas"]),
        text(&status["standing"]),
    );
    if let Some(reason) = status["refused"].as_str() {
        let _ = writeln!(out, "not admitted to the cluster: {reason}");
    }
    write_members(&mut out, &rows("members"));
    let shards = rows("shards").into_iter().map(|shard| {
        ["shard", "core", "keys", "tombstones", "takes_writes"]
            .iter()
            .map(|name| text(&shard[*name]))
            .collect()
    });
    let headers = ["SHARD", "CORE", "KEYS", "TOMBSTONES", "ACCEPTS WRITES"];
    write_table(&mut out, &headers, &shards.collect::<Vec<_>>());
    let lag = rows("lag")
        .into_iter()
        .map(|lag| ["id", "core", "writes", "lost"].iter().map(|name| text(&lag[*name])).collect());
    let lag: Vec<Vec<String>> = lag.collect();
    write_changes(&mut out, status);
    let compared = rows("compared").into_iter().map(|it| {
        let ago =
            it["seconds_ago"].as_u64().map_or_else(|| "-".to_owned(), |it| format!("{it} s ago"));
        let parts = format!("{} of {}", it["compared"], it["parts"]);
        vec![text(&it["id"]), text(&it["sync"]), parts, ago]
    });
    let compared: Vec<Vec<String>> = compared.collect();
    if !compared.is_empty() {
        write_table(&mut out, &["REPLICA", "STATE", "COMPARED", "SINCE"], &compared);
    }
    if !lag.is_empty() {
        write_table(&mut out, &["LAGGING", "CORE", "WRITES", "LOST"], &lag);
    }
    out
}

/// Writes the topology changes in progress and related advice.
fn write_changes(out: &mut String, status: &Value) {
    if let Some(moving) = status["moving"].as_u64().filter(|moving| *moving > 0) {
        let since = status["moving_since"].as_array().cloned().unwrap_or_default();
        let since: Vec<u64> = since.iter().filter_map(Value::as_u64).collect();
        let estimate = match since[..] {
            [seconds, first] if first > moving && seconds > 0 => {
                format!(", about {} s remaining", seconds * moving / (first - moving))
            }
            _ => String::new(),
        };
        let _ = writeln!(out, "\n{moving} of 16384 slots are migrating to other members{estimate}");
    }
    for member in status["leaving"].as_array().into_iter().flatten() {
        let _ = writeln!(out, "{} is leaving", text(member));
    }
    for member in status["members"].as_array().into_iter().flatten() {
        if member["state"] == "dead" && member["node"] != 0 {
            let name = text(&member["id"]);
            let since = member["silent_seconds"].as_u64().map_or_else(String::new, |seconds| {
                format!(" for {}", humantime::format_duration(Duration::from_secs(seconds)))
            });
            let remedy = if member["is_overdue"] == true {
                "It has been absent for longer than --max-absence. Restart it, or run:"
            } else {
                "If it is permanently lost, run:"
            };
            let _ = writeln!(
                out,
                "\n{name} has been unreachable{since}; tombstones are retained until it returns. {remedy} gridkv remove \
                 {name}"
            );
        }
    }
    if let Some(range_count) = status["lacking"].as_u64().filter(|range_count| *range_count > 0) {
        let _ = writeln!(
            out,
            "\n{range_count} ranges of this node's replicas may be missing writes and are being recovered"
        );
    }
}

/// Formats a JSON value for display.
fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => "-".to_owned(),
        other => other.to_string(),
    }
}

fn write_members(out: &mut String, members: &[Value]) {
    let members = members.iter().map(|member| {
        let share = member["share"].as_f64().unwrap_or(0.0) * 100.0;
        let mark = if member["is_self"] == Value::Bool(true) { "*" } else { "" };
        let skew = member["clock_skew_ms"].as_i64();
        vec![
            format!("{}{mark}", text(&member["id"])),
            text(&member["state"]),
            text(&member["address"]),
            text(&member["clients"]),
            text(&member["zone"]),
            format!("{share:.1}%"),
            text(&member["incarnation"]),
            skew.map_or_else(|| "-".to_owned(), |skew| format!("{skew} ms")),
        ]
    });
    let headers = ["MEMBER", "STATE", "ADDRESS", "CLIENTS", "ZONE", "KEYS", "INCARNATION", "CLOCK"];
    write_table(out, &headers, &members.collect::<Vec<_>>());
}

/// Writes a table whose columns are as wide as their longest cell.
fn write_table(out: &mut String, headers: &[&str], rows: &[Vec<String>]) {
    let mut widths: Vec<usize> = headers.iter().map(|header| header.len()).collect();
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.len());
        }
    }
    let headers: Vec<String> = headers.iter().map(|header| (*header).to_owned()).collect();
    out.push('\n');
    for row in std::iter::once(&headers).chain(rows) {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        let line = cells.collect::<Vec<_>>().join("  ");
        let _ = writeln!(out, "{}", line.trim_end());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_longest_cell() {
        let mut out = String::new();
        let rows = [vec!["a".to_owned(), "bb".to_owned()], vec!["cccc".to_owned(), "d".to_owned()]];
        write_table(&mut out, &["X", "YYY"], &rows);
        assert_eq!(out, "\nX     YYY\na     bb\ncccc  d\n");
    }
}
