//! Describes the settings that decide whether a system loses writes, as its nodes report them.

use std::io;
use std::net::SocketAddr;

use super::sentinel::ask;

/// Describes a GridKV node. `consistency` is the level that the clients ask for, if any.
pub(super) fn of_gridkv(node: &SocketAddr, replica_count: u8, consistency: Option<&str>) -> String {
    let default = || {
        let reply = ask(node, "GRIDKV CONSISTENCY")?;
        let level = reply.lines().last().filter(|_| !reply.starts_with('-'));
        io::Result::Ok(level.unwrap_or(UNKNOWN).trim_start_matches('+').to_owned())
    };
    let level = consistency.map_or_else(|| or_unknown(default()), str::to_owned);
    format!("replication factor {replica_count}, consistency {level}, and {}", durability(node))
}

/// Describes a Valkey or Redis server and its Sentinel.
pub(super) fn of_valkey(server: &SocketAddr, sentinel: &SocketAddr) -> String {
    let required = or_unknown(setting(server, "min-replicas-to-write"));
    let timeout = or_unknown(field(sentinel, "SENTINEL MASTER bench", "down-after-milliseconds"));
    format!(
        "asynchronous replication (min-replicas-to-write {required}, down-after-milliseconds \
         {timeout}), and {}",
        durability(server)
    )
}

const UNKNOWN: &str = "unknown";

fn or_unknown(value: io::Result<String>) -> String {
    value.unwrap_or_else(|_| UNKNOWN.to_owned())
}

fn durability(server: &SocketAddr) -> String {
    let [has_log, sync] = ["appendonly", "appendfsync"].map(|it| or_unknown(setting(server, it)));
    describe_durability(&has_log, &sync).to_owned()
}

fn describe_durability(has_log: &str, sync: &str) -> &'static str {
    match (has_log, sync) {
        ("no", _) => "no log of writes on disk",
        ("yes", "always") => "a log that is synced before each reply",
        ("yes", "everysec") => "a log that is synced periodically",
        ("yes", "no") => "a log that is not synced",
        _ => "unknown durability",
    }
}

fn setting(server: &SocketAddr, name: &str) -> io::Result<String> {
    field(server, &format!("CONFIG GET {name}"), name)
}

/// Returns the value that follows `name` in the reply to `command`.
fn field(server: &SocketAddr, command: &str, name: &str) -> io::Result<String> {
    let reply = ask(server, command)?;
    // The length of the value precedes it.
    let value = reply.lines().skip_while(|it| *it != name).nth(2);
    value.map(str::to_owned).ok_or_else(|| io::ErrorKind::NotFound.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_reports_its_configuration() {
        let directory = tempfile::tempdir().unwrap();
        for (storage, consistency, expected) in [
            ("memory", Some("one"), "consistency one, and no log of writes on disk"),
            ("file", None, "consistency quorum, and a log that is synced before each reply"),
        ] {
            let any_port: SocketAddr = ([127, 0, 0, 1], 0).into();
            let builder = gridkv::Engine::builder().cores(1).storage(storage).listen(any_port);
            let builder = builder.set("data", directory.path().to_str().unwrap()).unwrap();
            let engine = builder.set("segment", "1MiB").unwrap().open().unwrap();
            let text = of_gridkv(&engine.listen_address().unwrap(), 3, consistency);
            assert_eq!(text, format!("replication factor 3, {expected}"));
        }
    }
}
