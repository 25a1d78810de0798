//! Commands on the node as a whole: `CONFIG`, `CLIENT LIST`, `CLIENT KILL`, `SHUTDOWN` and `DEBUG`.

use std::net::SocketAddr;
use std::time::Duration;

use gridkv_cluster::model::token::database::Database;
use gridkv_core::exec::{integer, is_keyword, text};
use gridkv_core::resp::failure::Failure;
use gridkv_storage::Durability;

use super::reply::ReplyExt as _;
use super::session::describe_client;
use super::{Result, SessionCall, TaskCall};
use crate::api::settings::{OptionChanges, ReconfigureError};
use crate::config::{ClientAddress, Config};
use crate::peers::catalog::{Goal, persist, reconcile};
use crate::peers::settings::{self, SHARED_OPTIONS};
use crate::server::connection::affinity::on_all_clients;
use crate::server::driver::ServerCore;
use crate::server::session::{Client, Session};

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
    for pair in call.arguments[2..].chunks_exact(2) {
        let (name, value) = (text(&pair[0]).to_ascii_lowercase(), text(&pair[1]));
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
    call.handle.node().server().config_overrides.record(&changes);
    if is_shared {
        settings::record(call.handle.node(), &changes);
        // Otherwise the background task could restore these values after the next `CONFIG SET`.
        settings::wait_until_applied(&call.handle, None).await;
        if persist(&call.handle).await.is_err() || !reconcile(&call.handle, Goal::Commit).await {
            return Err(Failure::text(
                "UNKNOWN the setting is in effect on this node, but a majority has not stored it",
            ));
        }
    }
    call.reply_ok();
    Ok(())
}

/// `CLIENT UNBLOCK id [TIMEOUT | ERROR]`
pub(super) async fn client_unblock(call: TaskCall) -> Result {
    let error = match &call.arguments[3..] {
        [] => None,
        [reason] if is_keyword(reason, "TIMEOUT") => None,
        [reason] if is_keyword(reason, "ERROR") => {
            Some("UNBLOCKED client unblocked via CLIENT UNBLOCK")
        }
        _ => return Err(Failure::text("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")),
    };
    let id = integer(&call.arguments[2])?.cast_unsigned();
    let unblock = move |host: &mut ServerCore| host.server.unblock(&mut host.state, id, error);
    let was_blocked = call.handle.caller().on_all_cores(unblock).await?.contains(&true);
    call.reply(|reply| reply.integer(was_blocked.into()));
    Ok(())
}

/// `CONFIG REWRITE`
pub(super) async fn config_rewrite(call: TaskCall) -> Result {
    let node = call.handle.node();
    let no_file = || Failure::text("ERR The server is running without a config file");
    let written =
        node.server().config_overrides.write(node.config.file.as_ref().ok_or_else(no_file)?);
    written.map_err(|reason| Failure::text(format!("ERR Rewriting config file: {reason}")))?;
    call.reply_ok();
    Ok(())
}

/// `CONFIG RESETSTAT`
pub(super) async fn config_reset_stat(call: TaskCall) -> Result {
    call.handle.caller().on_all_cores(ServerCore::reset_stats).await?;
    call.reply_ok();
    Ok(())
}

/// `CLIENT LIST [TYPE type] [ID id ...]`
pub(super) async fn client_list(call: TaskCall) -> Result {
    let mut ids: Option<Vec<i64>> = None;
    let mut type_filter = None;
    match call.arguments[2..].split_first() {
        None => {}
        Some((arg, rest)) if is_keyword(arg, "ID") && !rest.is_empty() => {
            let parsed: Result<Vec<i64>, _> = rest.iter().map(|id| integer(id)).collect();
            ids = Some(parsed.map_err(|_| Failure::text("ERR Invalid client ID"))?);
        }
        Some((arg, [kind])) if is_keyword(arg, "TYPE") => {
            type_filter = Some(parse_client_type(kind)?);
        }
        Some(_) => return Err(Failure::Syntax),
    }
    let list = move |host: &mut ServerCore| {
        let mut lines = Vec::new();
        for session in host.server.sessions() {
            let client = &session.client;
            if type_filter.is_none_or(|kind| kind == client_type(client)) {
                let (memory, unread) = (session.memory_bytes(), session.unread_bytes());
                lines.push((client.id, describe_client(client, &host.state, memory, unread)));
            }
        }
        lines
    };
    let mut lines =
        on_all_clients(&call.handle, list).await?.into_iter().flatten().collect::<Vec<_>>();
    lines.sort_unstable();
    let is_listed = |id: u64| {
        ids.as_ref().is_none_or(|ids| i64::try_from(id).is_ok_and(|id| ids.contains(&id)))
    };
    let report: String =
        lines.into_iter().filter(|(id, _)| is_listed(*id)).map(|(_, line)| line).collect();
    call.reply(|reply| reply.verbatim(*b"txt", report.as_bytes()));
    Ok(())
}

/// Parses a Redis client type. Only `normal` and `pubsub` clients exist here.
fn parse_client_type(arg: &[u8]) -> Result<&'static str> {
    let types = ["normal", "pubsub", "master", "replica", "slave"];
    let known = types.into_iter().find(|it| is_keyword(arg, it));
    known.ok_or_else(|| Failure::text(format!("ERR Unknown client type '{}'", text(arg))))
}

const fn client_type(client: &Client) -> &'static str {
    if client.is_subscribed() { "pubsub" } else { "normal" }
}

/// The clients that `CLIENT KILL` selects.
#[derive(Clone, Default)]
struct KillFilter {
    id: Option<u64>,
    address: Option<Vec<u8>>,
    local_address: Option<Vec<u8>>,
    age_min: Option<Duration>,
    client_type: Option<&'static str>,
    user: Option<String>,
    /// The client that is exempt because of `SKIPME`.
    skipped_client: Option<u64>,
}

fn parse_kill(call: &TaskCall) -> Result<KillFilter> {
    let mut filter = KillFilter { skipped_client: Some(call.client_id), ..KillFilter::default() };
    for pair in call.arguments[2..].chunks(2) {
        let [arg, value] = pair else { return Err(Failure::Syntax) };
        match arg {
            _ if is_keyword(arg, "ID") => {
                let id = integer(value).ok().and_then(|id| u64::try_from(id).ok());
                let text = "ERR client-id should be greater than 0";
                filter.id = Some(id.filter(|id| *id > 0).ok_or_else(|| Failure::text(text))?);
            }
            _ if is_keyword(arg, "ADDR") => filter.address = Some(value.clone()),
            _ if is_keyword(arg, "LADDR") => filter.local_address = Some(value.clone()),
            _ if is_keyword(arg, "TYPE") => filter.client_type = Some(parse_client_type(value)?),
            _ if is_keyword(arg, "USER") => {
                let name = text(value);
                if call.handle.node().server().users.get(&name).is_none() {
                    return Err(Failure::text(format!("ERR No such user '{name}'")));
                }
                filter.user = Some(name);
            }
            _ if is_keyword(arg, "MAXAGE") => {
                let age = u64::try_from(integer(value)?).map_err(|_| Failure::Syntax)?;
                filter.age_min = Some(Duration::from_secs(age));
            }
            _ if is_keyword(arg, "SKIPME") => match value {
                _ if is_keyword(value, "yes") => filter.skipped_client = Some(call.client_id),
                _ if is_keyword(value, "no") => filter.skipped_client = None,
                _ => return Err(Failure::Syntax),
            },
            _ => return Err(Failure::Syntax),
        }
    }
    Ok(filter)
}

/// `CLIENT KILL addr:port`, `CLIENT KILL [ID id] [ADDR addr] [LADDR addr] [SKIPME yes|no] ...`
pub(super) async fn client_kill(call: TaskCall) -> Result {
    let is_legacy_form = call.arguments.len() == 3;
    let filter = if is_legacy_form {
        KillFilter { address: Some(call.arguments[2].clone()), ..KillFilter::default() }
    } else {
        parse_kill(&call)?
    };
    let caller = call.client_id;
    let kill = move |host: &mut ServerCore| kill_on_core(host, &filter, caller);
    let killed: usize = on_all_clients(&call.handle, kill).await?.into_iter().sum();
    match (is_legacy_form, killed) {
        (true, 0) => return Err(Failure::text("ERR No such client")),
        (true, _) => call.reply_ok(),
        (false, _) => call.reply(|reply| reply.number(killed)),
    }
    Ok(())
}

/// Closes the selected clients. The client that sent the command is closed after it receives the
/// reply.
fn kill_on_core(host: &mut ServerCore, filter: &KillFilter, caller: u64) -> usize {
    let now = host.state.now;
    let address_matches = |expected: &Option<Vec<u8>>, address: Option<&ClientAddress>| {
        expected.is_none() || *expected == address.map(|it| it.to_redis_format().into_bytes())
    };
    let is_selected = |session: &&Session| {
        let client = &session.client;
        let age = now.saturating_duration_since(client.connected_at);
        filter.client_type.is_none_or(|expected| expected == client_type(client))
            && filter.user.as_ref().is_none_or(|name| *name == client.user.name)
            && filter.skipped_client != Some(client.id)
            && filter.id.is_none_or(|id| id == client.id)
            && address_matches(&filter.address, Some(&client.address))
            && address_matches(&filter.local_address, client.local_address.as_ref())
            && filter.age_min.is_none_or(|age_min| age >= age_min)
    };
    let selected: Vec<u64> =
        host.server.sessions().filter(is_selected).map(|session| session.client.id).collect();
    let kill = |id: &u64| {
        if *id == caller { host.server.close_after_replies(*id) } else { host.server.kill(*id) }
    };
    selected.into_iter().filter(kill).count()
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
