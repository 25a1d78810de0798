//! Finds the primary that a source replicates, and checks that nothing else can accept its writes.
//!
//! A primary does not know that it has been replaced. Sentinel, for one, demotes it seconds after a promotion. But
//! it loses a replica, so the servers that have left it are asked for their roles.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use gridkv_core::resp::Value;

use super::Shard;
use super::state::replace;
use crate::cli::connection::{Address, Connection, Failure, info_field, text_of};
use crate::migration::client::CONNECTION_NAME;
use crate::migration::topology;

/// The longest chain of replicas that is followed.
const HOP_COUNT_MAX: usize = 8;
/// The number of clients that a message names.
const NAMED_CLIENT_COUNT_MAX: usize = 10;

fn endpoint(host: &str, port: &str) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Connects to the primary at the top of the source's chain of replicas.
pub(super) fn connect(shard: &Shard) -> Result<Connection, Failure> {
    let mut connection = shard.connect()?;
    for _ in 0..HOP_COUNT_MAX {
        let info = connection.info("replication")?;
        let Some((host, port)) =
            info_field(&info, "master_host").zip(info_field(&info, "master_port"))
        else {
            connection.call(&[b"CLIENT", b"SETNAME", CONNECTION_NAME.as_bytes()])?;
            return Ok(connection);
        };
        let replica = connection.endpoint;
        connection = Connection::open(&shard.options.source.at(&endpoint(host, port))).map_err(
            |failure| {
                let problem = String::from(failure);
                Failure::Broken(format!(
                    "{replica} is a replica, and may lag behind its primary: {problem}"
                ))
            },
        )?;
        topology::owner(&mut connection, &shard.slots)?;
    }
    Err(Failure::Broken("the replicas of the source have no primary".to_owned()))
}

/// The servers that a source outside a Redis Cluster has had. They are saved, so that a resumed import knows them.
pub(super) struct Servers {
    path: PathBuf,
    /// The replication ID that each had as a replica. It is empty for a primary.
    known: BTreeMap<String, String>,
}

/// Returns the endpoints of the replicas in `INFO replication`. Tools announce no port.
fn listed_replicas(info: &str) -> Vec<String> {
    let replica = |line: &str| {
        let (_, fields) = line.strip_prefix("slave")?.split_once(':')?;
        let field = |name| fields.split(',').find_map(|it| it.strip_prefix(name));
        Some(endpoint(field("ip=")?, field("port=").filter(|it| *it != "0")?))
    };
    info.lines().filter_map(replica).collect()
}

impl Servers {
    pub(super) fn load(path: PathBuf) -> Self {
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let pairs = text.lines().filter_map(|line| line.split_once(' '));
        Self { path, known: pairs.map(|(endpoint, id)| (endpoint.into(), id.into())).collect() }
    }

    pub(super) fn endpoints(&self) -> impl Iterator<Item = &String> {
        self.known.keys()
    }

    fn save(&self) -> Result<(), Failure> {
        let lines = self.known.iter().map(|(endpoint, id)| [endpoint, " ", id, "\n"].concat());
        replace(&self.path, &lines.collect::<String>()).map_err(Failure::Fatal)
    }

    /// Records a primary with the replication ID `id`, and the replicas in its `info`.
    pub(super) fn observe(&mut self, primary: &str, id: &str, info: &str) -> Result<(), Failure> {
        let replicas = listed_replicas(info).into_iter().map(|it| (it, id));
        let mut has_changed = false;
        for (endpoint, id) in replicas.chain([(primary.to_owned(), "")]) {
            has_changed |= self.known.insert(endpoint, id.to_owned()).is_none_or(|old| old != id);
        }
        if has_changed { self.save() } else { Ok(()) }
    }

    /// Fails if a server that is not a replica of the primary with this `id` and `info` may be another primary.
    pub(super) fn check_no_rival(
        &mut self,
        source: &Address,
        id: &str,
        info: &str,
    ) -> Result<(), Failure> {
        let replicas = listed_replicas(info);
        let mut unreachable = Vec::new();
        for (endpoint, followed) in self.known.iter().filter(|it| !replicas.contains(it.0)) {
            match Connection::open(&source.at(endpoint)).and_then(|mut it| it.info("replication")) {
                Ok(info)
                    if info_field(&info, "role") == Some("master")
                        && info_field(&info, "master_replid") != Some(id) =>
                {
                    return Err(doubt(&format!(
                        "{endpoint} has become another primary; run the same command again after the \
                         failover, or remove {} if that server is unrelated",
                        self.path.display()
                    )));
                }
                Err(_) if followed == id => unreachable.push(endpoint.clone()),
                _ => {}
            }
        }
        if unreachable.is_empty() {
            return Ok(());
        }
        self.known.retain(|endpoint, _| !unreachable.contains(endpoint));
        self.save()?;
        Err(doubt(&format!(
            "{} has left the source and does not answer; unless it has been promoted, run the same \
             command again",
            unreachable.join(" and ")
        )))
    }
}

/// Records the replicas of the source, which the [observer](super::observer) does only once the dump is loaded.
/// Returns the connection for another call.
pub(super) fn record_servers(
    shard: &Shard,
    connection: Option<Connection>,
) -> Result<Option<Connection>, Failure> {
    let record = || {
        let mut connection = connection.map_or_else(|| connect(shard), Ok)?;
        let info = connection.info("replication")?;
        match info_field(&info, "master_replid") {
            Some(id) if info_field(&info, "role") == Some("master") => {
                shard.servers().observe(&connection.endpoint, id, &info)?;
                Ok(Some(connection))
            }
            _ => Ok(None),
        }
    };
    match record() {
        // The link decides when to give up.
        Err(Failure::Broken(_)) => Ok(None),
        result => result,
    }
}

fn doubt(reason: &str) -> Failure {
    Failure::Fatal(format!("not safe to switch: {reason}"))
}

/// Makes the writes of all clients wait for `time`.
pub(super) fn pause(connection: &mut Connection, time: Duration) -> Result<(), Failure> {
    let millis = time.as_millis().to_string();
    connection.require(&[b"CLIENT", b"PAUSE", millis.as_bytes(), b"WRITE"]).map(drop)
}

/// Pauses the replicas of a paused primary too. Sentinel would otherwise promote one, because its `PING` waits behind
/// its own `PUBLISH`, and the clients would write there.
pub(super) fn pause_replicas(shard: &Shard, time: Duration) -> Result<(), Failure> {
    let info = connect(shard)?.info("replication")?;
    for endpoint in listed_replicas(&info).into_iter().filter(|_| shard.slots.is_empty()) {
        pause(&mut Connection::open(&shard.options.source.at(&endpoint))?, time)?;
    }
    Ok(())
}

/// Fails if a client is connected that may still write.
pub(super) fn check_no_clients(connection: &mut Connection) -> Result<(), Failure> {
    let remedy = "run the same command again with --pause, or when they have disconnected";
    let mut list = |kind: &[u8]| match connection.call(&[b"CLIENT", b"LIST", b"TYPE", kind])? {
        Value::Error(_) => Err(doubt(&format!("the source does not list its clients; {remedy}"))),
        reply => Ok(text_of(&reply)),
    };
    let mut clients = describe_clients(&list(b"normal")?);
    // With RESP3, a subscriber can send any command.
    let subscribers = list(b"pubsub")?;
    clients
        .extend(subscribers.lines().filter(|it| it.contains(" resp=3")).flat_map(describe_clients));
    if clients.is_empty() {
        return Ok(());
    }
    let named = clients[..clients.len().min(NAMED_CLIENT_COUNT_MAX)].join(", ");
    let (count, endpoint) = (clients.len(), &connection.endpoint);
    Err(doubt(&format!("{count} clients can still write to {endpoint}: {named}; {remedy}")))
}

/// Describes the lines of `CLIENT LIST`, except those of these tools and of Sentinel.
fn describe_clients(list: &str) -> Vec<String> {
    let describe = |line: &str| {
        let field = |name| line.split(' ').find_map(|it| it.strip_prefix(name)).unwrap_or_default();
        let (name, address, command) = (field("name="), field("addr="), field("cmd="));
        let is_harmless = name == CONNECTION_NAME || name.starts_with("sentinel-");
        let name = if name.is_empty() { String::new() } else { format!(" {name:?}") };
        (!is_harmless).then(|| format!("{address}{name} (last command: {command})"))
    };
    list.lines().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tools_count_neither_as_replicas_nor_as_clients() {
        let info = "connected_slaves:3\r\nslave0:ip=::1,port=7,state=online\r\n\
                    slave1:ip=192.0.2.1,port=0\r\nslave_priority:100\r\n";
        assert_eq!(listed_replicas(info), ["[::1]:7"]);
        let list = format!(
            "id=1 addr=a:1 laddr=b:2 name= cmd=set\nid=2 name={CONNECTION_NAME}\nid=3 name=sentinel-0-cmd\n"
        );
        assert_eq!(describe_clients(&list), ["a:1 (last command: set)"]);
    }
}
