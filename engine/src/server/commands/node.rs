//! Commands on the node as a whole: `CONFIG`, `SHUTDOWN` and `DEBUG`.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use gridkv_cluster::model::token::database::Database;
use gridkv_core::exec::{is_keyword, text};
use gridkv_core::resp::failure::Failure;
use gridkv_storage::Durability;

use super::{Result, SessionCall, TaskCall};
use crate::api::settings::{OptionChanges, ReconfigureError};
use crate::config::{ClientAddress, Config};
use crate::peers::catalog::commit;
use crate::peers::settings::{self, SHARED_OPTIONS};
use crate::runtime::helper_thread;
use crate::server::driver::ServerCore;
use crate::server::rewrite::rewrite;

const DEBUG_SLEEP_MAX: Duration = Duration::from_secs(3_600);

/// Returns the options that have a Redis name, with their values in Redis's format.
pub(super) fn redis_settings(
    settings: &Config,
    listen: Option<SocketAddr>,
) -> Vec<(&'static str, String)> {
    let socket = settings.listen.iter().find_map(ClientAddress::path);
    let threshold = to_redis_limit(settings.slowlog_threshold.map(|it| it.as_micros()));
    let latency = settings.latency_threshold.unwrap_or_default();
    let sync = match settings.durability {
        Durability::Commit => "always",
        Durability::Interval(_) => "everysec",
        Durability::None => "no",
    };
    let yes_no = |is_set: bool| if is_set { "yes" } else { "no" }.to_owned();
    // Secrets are never shown, even to clients that know them.
    let masked = |secret: &str| if secret.is_empty() { "" } else { "***" }.to_owned();
    vec![
        ("appendfsync", sync.to_owned()),
        ("appendonly", yes_no(settings.is_on_disk())),
        ("bind", listen.map_or_else(String::new, |address| address.ip().to_string())),
        ("cluster-enabled", yes_no(settings.cluster.address.is_some())),
        ("cluster-secret", masked(&settings.cluster.secret)),
        ("databases", Database::COUNT.to_string()),
        ("dir", settings.data.display().to_string()),
        ("maxclients", settings.max_clients.to_string()),
        ("maxmemory", settings.max_memory.unwrap_or(0).to_string()),
        ("maxmemory-policy", settings.eviction.name().to_owned()),
        ("notify-keyspace-events", settings.keyspace_events.to_string()),
        ("port", listen.map_or(0, |address| address.port()).to_string()),
        ("proto-max-bulk-len", settings.value_bytes_max().to_string()),
        ("protected-mode", yes_no(settings.is_protected)),
        ("requirepass", masked(&settings.password)),
        ("save", String::new()),
        ("commandlog-execution-slower-than", threshold.clone()),
        ("commandlog-large-reply-max-len", settings.slowlog_len.to_string()),
        ("commandlog-large-request-max-len", settings.slowlog_len.to_string()),
        ("commandlog-reply-larger-than", to_redis_limit(settings.large_reply)),
        ("commandlog-request-larger-than", to_redis_limit(settings.large_request)),
        ("commandlog-slow-execution-max-len", settings.slowlog_len.to_string()),
        ("loglevel", redis_log_level(&settings.log).to_owned()),
        ("latency-monitor-threshold", latency.as_millis().to_string()),
        ("slowlog-log-slower-than", threshold),
        ("slowlog-max-len", settings.slowlog_len.to_string()),
        ("timeout", settings.client_timeout.as_secs().to_string()),
        ("busy-reply-threshold", settings.script_kill_threshold.as_millis().to_string()),
        ("lua-time-limit", settings.script_kill_threshold.as_millis().to_string()),
        ("min-replicas-to-write", settings.min_replicas.to_string()),
        ("stream-node-max-entries", settings.stream_node_entries.to_string()),
        ("tracking-table-max-keys", settings.max_tracked_reads.to_string()),
        ("cache", settings.cache_bytes().to_string()),
        ("request-memory", settings.text("request_memory").unwrap_or_default()),
        ("request-timeout", settings.text("request_timeout").unwrap_or_default()),
        ("quorum-timeout", settings.text("quorum_timeout").unwrap_or_default()),
        ("script-timeout", settings.text("script_timeout").unwrap_or_default()),
        ("trace-sample", settings.text("trace_sample").unwrap_or_default()),
        ("trusted-keys", settings.text("trusted_keys").unwrap_or_default()),
        ("unixsocket", socket.map_or_else(String::new, |path| path.display().to_string())),
        ("unixsocketperm", format!("{:o}", settings.socket_mode)),
    ]
}

/// Redis log levels and their GridKV equivalents.
const LOG_LEVELS: [(&str, &str); 5] = [
    ("debug", "trace"),
    ("verbose", "debug"),
    ("notice", "info"),
    ("warning", "warn"),
    ("nothing", "off"),
];

/// Returns the Redis name of a filter's level. Any other filter is returned unchanged.
fn redis_log_level(filter: &str) -> &str {
    LOG_LEVELS.iter().find(|(_, gridkv)| *gridkv == filter).map_or(filter, |(redis, _)| redis)
}

/// Converts a Redis setting to the name and value text of a GridKV option.
fn to_gridkv_setting(name: &str, value: &str) -> Option<(&'static str, String)> {
    Some(match name {
        "appendfsync" => {
            let durability = match value {
                "always" => "commit",
                "everysec" => "interval:1s",
                "no" => "none",
                other => other,
            };
            ("durability", durability.to_owned())
        }
        "busy-reply-threshold" | "lua-time-limit" => {
            ("script_kill_threshold", format!("{value}ms"))
        }
        "cache" => ("cache", from_redis_size(value)),
        "cluster-secret" => ("cluster_secret", value.to_owned()),
        "maxmemory" if value == "0" => ("max_memory", "none".to_owned()),
        "maxmemory" => ("max_memory", from_redis_size(value)),
        "maxmemory-policy" => ("eviction", value.to_owned()),
        "maxclients" => ("max_clients", value.to_owned()),
        "min-replicas-to-write" => ("min_replicas", value.to_owned()),
        "stream-node-max-entries" => ("stream_node_entries", value.to_owned()),
        "tracking-table-max-keys" => ("max_tracked_reads", value.to_owned()),
        "notify-keyspace-events" => ("keyspace_events", value.to_owned()),
        "timeout" => ("client_timeout", format!("{value}s")),
        "protected-mode" => ("protected_mode", value.to_owned()),
        "requirepass" => ("password", value.to_owned()),
        "slowlog-log-slower-than" | "commandlog-execution-slower-than" => {
            let is_off = value.starts_with('-');
            ("slowlog_threshold", if is_off { "off".to_owned() } else { format!("{value}us") })
        }
        "slowlog-max-len" | "commandlog-slow-execution-max-len" => {
            ("slowlog_len", value.to_owned())
        }
        "commandlog-reply-larger-than" => ("large_reply", from_redis_limit(value)),
        "commandlog-request-larger-than" => ("large_request", from_redis_limit(value)),
        "loglevel" => ("log", LOG_LEVELS.iter().find(|(redis, _)| *redis == value)?.1.to_owned()),
        "latency-monitor-threshold" if value == "0" => ("latency_threshold", "off".to_owned()),
        "latency-monitor-threshold" => ("latency_threshold", format!("{value}ms")),
        "request-memory" => ("request_memory", from_redis_size(value)),
        "request-timeout" => ("request_timeout", value.to_owned()),
        "quorum-timeout" => ("quorum_timeout", value.to_owned()),
        "script-timeout" => ("script_timeout", value.to_owned()),
        "trace-sample" => ("trace_sample", value.to_owned()),
        "trusted-keys" => ("trusted_keys", value.to_owned()),
        _ => return None,
    })
}

/// Returns whether the value of a setting is secret, or `None` if `CONFIG SET` has no such setting.
pub(in crate::server) fn is_secret_setting(name: &[u8]) -> Option<bool> {
    // This value is accepted for every setting, before it is parsed.
    let (option, _) = to_gridkv_setting(&text(name).to_ascii_lowercase(), "notice")?;
    Some(matches!(option, "password" | "cluster_secret"))
}

/// Formats an optional limit as Redis does, with -1 for off.
fn to_redis_limit(limit: Option<impl ToString>) -> String {
    limit.map_or_else(|| "-1".to_owned(), |limit| limit.to_string())
}

/// Converts a Redis size, where a negative value means off, to GridKV's syntax.
fn from_redis_limit(value: &str) -> String {
    if value.starts_with('-') { "off".to_owned() } else { from_redis_size(value) }
}

/// Converts a size from Redis units, in which `100mb` is 100 MiB and `100m` is 100 million bytes.
fn from_redis_size(value: &str) -> String {
    let lower = value.to_ascii_lowercase();
    match lower.strip_suffix('b') {
        Some(number) if number.ends_with(['k', 'm', 'g']) => format!("{number}ib"),
        _ => lower,
    }
}

/// `CONFIG SET parameter value [parameter value ...]`. Applies all settings or none. In a
/// cluster, the [shared ones](settings) then reach all members.
pub(super) async fn config_set(call: TaskCall) -> Result {
    if !call.arguments.len().is_multiple_of(2) {
        return Err(Failure::Syntax);
    }
    let rejected = |name: &str, reason: &str| {
        let prefix = "ERR CONFIG SET failed (possibly related to argument";
        Failure::text(format!("{prefix} '{name}') - {reason}"))
    };
    let (mut names, mut changes) = (Vec::new(), OptionChanges::new());
    for pair in call.arguments[2..].as_chunks::<2>().0.iter() {
        let (name, value) = (text(&pair[0]).to_ascii_lowercase(), text(&pair[1]));
        // Options are trimmed text, so such a password would become a different one, or none.
        if name == "requirepass" && value.trim().as_bytes() != pair[1] {
            return Err(rejected(&name, "it must be UTF-8, without spaces at its ends"));
        }
        let Some(change) = to_gridkv_setting(&name, &value) else {
            let known = redis_settings(&call.handle.node().config, None);
            if known.iter().any(|(known, _)| *known == name) {
                return Err(rejected(&name, "can't set immutable config"));
            }
            let text =
                format!("ERR Unknown option or number of arguments for CONFIG SET - '{name}'");
            return Err(Failure::text(text));
        };
        names.push(name);
        changes.push(change);
    }
    let grants_access = |name: &String| {
        matches!(&name[..], "requirepass" | "protected-mode" | "cluster-secret" | "trusted-keys")
    };
    let is_shared = call.handle.is_replicated()
        && changes.iter().any(|(name, _)| SHARED_OPTIONS.contains(name));
    if is_shared || (call.handle.is_replicated() && names.iter().any(grants_access)) {
        super::acl::confirm_caller(&call).await?;
    }
    call.handle.reconfigure(changes.clone()).await.map_err(|error| match error {
        ReconfigureError::Failed(error) => Failure::from(error),
        ReconfigureError::Rejected(index, reason) => rejected(&names[index], &reason),
    })?;
    // A node in memory ignores `appendfsync`, but would not start with it.
    changes.retain(|(name, _)| *name != "durability" || call.handle.node().config.is_on_disk());
    call.handle.node().server().config_overrides.record(&changes);
    if is_shared {
        settings::record(call.handle.node(), &changes);
        // Otherwise the background task could restore these values after the next `CONFIG SET`.
        settings::wait_until_applied(&call.handle, None).await;
        if !commit(&call.handle).await {
            return Err(Failure::text(
                "UNKNOWN the setting is in effect on this node, but a majority has not stored it",
            ));
        }
    }
    call.reply_ok();
    Ok(())
}

/// `CONFIG REWRITE`
pub(super) async fn config_rewrite(call: TaskCall) -> Result {
    let node = call.handle.node();
    let no_file = || Failure::text("ERR The server is running without a config file");
    let file = node.config.file.clone().ok_or_else(no_file)?;
    let fail = |reason: String| Failure::text(format!("ERR Rewriting config file: {reason}"));
    // A running cache can do without a limit, but the next start would refuse the file.
    let mut settings = call.handle.current_settings().await?;
    settings.set_retention(node.config.retention).map_err(|error| fail(error.to_string()))?;
    let node = Arc::clone(node);
    let result = helper_thread::run("gridkv-config", move || rewrite(&node, &file)).await;
    result.map_err(|error| error.to_string()).flatten().map_err(fail)?;
    call.reply_ok();
    Ok(())
}

/// `CONFIG RESETSTAT`
pub(super) async fn config_reset_stat(call: TaskCall) -> Result {
    call.handle.caller().on_all_cores(ServerCore::reset_stats).await?;
    call.reply_ok();
    Ok(())
}

/// `SHUTDOWN [NOSAVE | SAVE] [NOW] [FORCE]`: requests a graceful shutdown, like SIGTERM.
pub(super) async fn shutdown(call: TaskCall) -> Result {
    let has_flag = |name: &str| call.arguments[1..].iter().any(|arg| is_keyword(arg, name));
    if has_flag("SAVE") && has_flag("NOSAVE") {
        return Err(Failure::Syntax);
    }
    for arg in &call.arguments[1..] {
        if is_keyword(arg, "ABORT") {
            return Err(Failure::text("ERR No shutdown in progress."));
        }
        if !["NOSAVE", "SAVE", "NOW", "FORCE"].iter().any(|known| is_keyword(arg, known)) {
            return Err(Failure::Syntax);
        }
    }
    call.handle.node().request_shutdown();
    // As in Redis, the connection is closed without a reply.
    Ok(())
}

/// Returns an error if `debug_commands` is off.
fn check_debug(is_enabled: bool) -> Result {
    if is_enabled {
        return Ok(());
    }
    Err(Failure::text(
        "ERR DEBUG command not allowed. If the debug_commands option is set to \"false\", you can \
         run it from a node that was started with \"true\"",
    ))
}

/// `DEBUG ERROR text`
pub(super) fn debug_error(call: &mut SessionCall<'_, '_>) -> Result {
    check_debug(call.state.settings.debug_commands)?;
    Err(Failure::text(text(call.arguments[2])))
}

/// `DEBUG PANIC`: panics the client's core as a bug would, to test how an application reacts.
pub(super) fn debug_panic(call: &mut SessionCall<'_, '_>) -> Result {
    check_debug(call.state.settings.debug_commands)?;
    panic!("DEBUG PANIC requested by {}", call.client.address);
}

/// `DEBUG SLEEP seconds`: blocks only this client.
pub(super) async fn debug_sleep(call: TaskCall) -> Result {
    let is_enabled = |host: &mut ServerCore| host.state.settings.debug_commands;
    check_debug(call.handle.caller().on_core(call.core, is_enabled).await?)?;
    let seconds = text(&call.arguments[2]).parse::<f64>().ok();
    let duration = seconds.and_then(|it| Duration::try_from_secs_f64(it).ok());
    let duration = duration.ok_or(Failure::NotAFloat)?;
    crate::runtime::executor::sleep(duration.min(DEBUG_SLEEP_MAX)).await;
    call.reply_ok();
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changeable_settings_are_readable() {
        let readable = redis_settings(&Config::default(), None);
        for name in ["maxmemory", "maxmemory-policy", "maxclients", "timeout", "requirepass"] {
            assert!(readable.iter().any(|(known, _)| *known == name), "{name}");
            assert!(to_gridkv_setting(name, "0").is_some(), "{name}");
        }
    }
}
