//! `gridkv snapshot`: takes, lists or removes the snapshots of a running node.

use std::io::Write as _;

use clap::{Arg, ArgMatches, Command};
use gridkv_core::resp::{Value, encode_command, parse_reply};

use crate::cli::admin::{self, admin_address, admin_flags, connect};
use crate::cli::connection::NodeStream;
use crate::cli::{flag, print_line, required, switch};

const REPLY_BYTES_MAX: usize = 4 << 20;

pub(crate) fn command() -> Command {
    let name = Arg::new("name").value_name("NAME");
    let password = flag("password", "TEXT", "the node's password [default: GRIDKV_PASSWORD]");
    let list = switch("list", "lists the node's snapshots and their disk space instead");
    let remove = switch("remove", "removes the snapshot NAME from the node's disk instead");
    Command::new("snapshot")
        .about("takes a snapshot on a running node and prints its directory")
        .arg(name.help("letters, digits, `-`, `_` and `.` [default: the current time]"))
        .arg(password)
        .arg(switch("cluster", "takes a snapshot on every reachable member of the cluster"))
        .arg(list.conflicts_with_all(["name", "cluster", "remove"]))
        .arg(remove.requires("name").conflicts_with("cluster"))
        .args(admin_flags())
        // A single node is contacted on its client port, so `--admin` would be ignored and the
        // request could reach another node.
        .mut_arg("admin", |admin| admin.requires("cluster"))
}

pub(crate) fn run(matches: &ArgMatches) -> Result<(), String> {
    let take = if matches.get_flag("cluster") { snapshot_cluster } else { snapshot_node };
    print_line(&take(matches)?);
    Ok(())
}

/// Takes a cluster-wide snapshot. Returns one line per member, with its name and directory.
fn snapshot_cluster(matches: &ArgMatches) -> Result<String, String> {
    let name = matches.get_one::<String>("name").ok_or("a cluster snapshot requires a name")?;
    let result = admin::post(&admin_address(matches)?, &format!("/snapshot?name={name}"))?;
    let (missing, parts): (Vec<_>, Vec<_>) =
        result.lines().partition(|it| it.starts_with("without "));
    for line in missing {
        // The snapshot is complete even if the warning cannot be written.
        let _ = writeln!(std::io::stderr(), "warning: the snapshot is complete {line}");
    }
    Ok(parts.join("\n"))
}

fn snapshot_node(matches: &ArgMatches) -> Result<String, String> {
    let address = required(matches, "node");
    let (user, mut stream) = connect(address, None)?;
    let password = matches.get_one::<String>("password").cloned();
    let password = password.or_else(|| std::env::var("GRIDKV_PASSWORD").ok());
    if let Some(password) = password.filter(|it| !it.is_empty()) {
        call(&mut *stream, &[b"AUTH", user.as_bytes(), password.as_bytes()])?;
    }
    let name = matches.get_one::<String>("name");
    let subcommand: &[u8] = match (matches.get_flag("list"), matches.get_flag("remove")) {
        (true, _) => b"SNAPSHOTS",
        (_, true) => b"DELSNAPSHOT",
        _ => b"SNAPSHOT",
    };
    let mut arguments: Vec<&[u8]> = vec![b"GRIDKV", subcommand];
    arguments.extend(name.map(|name| name.as_bytes()));
    let reply = call(&mut *stream, &arguments)?;
    let output = match &reply {
        Value::Bulk(text) | Value::Simple(text) => Some(String::from_utf8_lossy(text).into_owned()),
        Value::Array(rows) => format_list(rows),
        _ => None,
    };
    output
        .ok_or_else(|| format!("unexpected reply from {address}: {reply:?}; is it a GridKV node?"))
}

/// Formats the reply to `GRIDKV SNAPSHOTS` as a table. Returns `None` if it is malformed.
fn format_list(rows: &[Value]) -> Option<String> {
    use Value::{Array, Bulk, Integer, Simple};
    let mut lines = vec![format!("{:30} {:9} {:>15} {:>15}", "NAME", "KIND", "BYTES", "EXCLUSIVE")];
    for row in rows {
        let Array(row) = row else { return None };
        let [Bulk(name), Simple(kind), Integer(bytes), Integer(exclusive)] = &row[..] else {
            return None;
        };
        let (name, kind) = (String::from_utf8_lossy(name), String::from_utf8_lossy(kind));
        lines.push(format!("{name:30} {kind:9} {bytes:>15} {exclusive:>15}"));
    }
    Some(lines.join("\n"))
}

/// Sends a command and waits for its reply. There is no timeout, because a snapshot can take long.
fn call(stream: &mut dyn NodeStream, arguments: &[&[u8]]) -> Result<Value, String> {
    let io_error = |error: std::io::Error| format!("the node closed the connection: {error}");
    let mut request = Vec::new();
    encode_command(&mut request, arguments);
    stream.write_all(&request).map_err(io_error)?;
    let mut input = Vec::new();
    let mut chunk = [0; 4_096];
    while input.len() < REPLY_BYTES_MAX {
        let len = stream.read(&mut chunk).map_err(io_error)?;
        if len == 0 {
            return Err(io_error(std::io::ErrorKind::UnexpectedEof.into()));
        }
        input.extend_from_slice(&chunk[..len]);
        match parse_reply(&input) {
            Ok(None) => {}
            Ok(Some((Value::Error(text), _))) => {
                let reason = String::from_utf8_lossy(&text);
                return Err(format!("the node refused the request: {reason}"));
            }
            Ok(Some((value, _))) => return Ok(value),
            Err(error) => return Err(format!("the node sent an invalid reply: {error}")),
        }
    }
    Err("the node's reply is too long".to_owned())
}
