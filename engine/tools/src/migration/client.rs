//! Pipelined requests that survive the failure of a node.
//!
//! # Invariants
//!
//! - A write whose outcome is unknown does not overtake a later one. After such an outcome, nothing
//!   is sent until the nodes have given up on the write. A writer waits for as long as its
//!   connection is open, because a frozen node would apply the requests when it resumes.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::{Duration, Instant};

use gridkv_core::resp::Value;

use super::{Result, Stop, log, value_memory_bytes};
use crate::cli::connection::{
    Address, Connection, Failure, PATIENCE, info_field, is_transient, printable, request, text_of,
};

/// How long requests may fail transiently without any succeeding.
pub(super) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(120);
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// See [`Client::read`].
const DAMAGED_ATTEMPT_COUNT: u32 = 5;
/// The default `request_timeout` of a node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// The name of the connections that only read.
pub(super) const CONNECTION_NAME: &str = "gridkv-migration";

/// The reply to a request, or the text of an error that repeating it would not change.
pub type Reply = Result<Value, String>;

/// The result of [`Client::evictions`].
pub(super) struct Evictions {
    /// The number of evicted keys, by the ID of the process.
    pub(super) counts: BTreeMap<String, u64>,
    /// True if a member has not answered.
    pub(super) is_partial: bool,
    /// True if a member is still evicting.
    pub(super) is_unfinished: bool,
    /// True unless the policy is `noeviction`.
    pub(super) is_enabled: bool,
}

/// Connections to one of several equivalent servers, one for each database. A failed `SELECT` can
/// therefore not misdirect a request.
pub struct Client {
    addresses: Vec<Address>,
    connections: BTreeMap<u64, Connection>,
    /// The name of a writer's connections.
    name: Option<String>,
    /// How long a write can stay in flight.
    settle_time: Duration,
    failing_since: Option<Instant>,
    /// The number of connections that have broken. Each time, the next may reach another process.
    pub(super) break_count: u64,
    /// If the server has no keys in any of these databases after a broken connection, it has lost them.
    pub(super) filled_databases: Vec<u64>,
    /// True if a writer's server syncs each write.
    is_durable: bool,
    /// Identifies what holds a writer's writes: the data of a durable server or cluster, and otherwise its
    /// processes. It is empty if the server does not tell.
    pub(super) data_stamp: String,
}

impl Client {
    /// Connects to the first reachable address, and waits while its server is loading or busy.
    pub fn connect(addresses: &[Address]) -> Result<Self> {
        let mut client = Self {
            addresses: addresses.to_vec(),
            connections: BTreeMap::new(),
            name: None,
            settle_time: RETRY_INTERVAL,
            failing_since: None,
            break_count: 0,
            filled_databases: Vec::new(),
            is_durable: false,
            data_stamp: String::new(),
        };
        let mut result = client.open().map(drop);
        for _ in 1..addresses.len() {
            if let Err(Failure::Broken(_)) = result {
                client.addresses.rotate_left(1);
                result = client.open().map(drop);
            }
        }
        result?;
        client.require(0, &[b"PING"])?;
        Ok(client)
    }

    /// Like [`Client::connect`], for a client that writes.
    pub(super) fn connect_writer(addresses: &[Address], name: &str) -> Result<Self> {
        let mut client = Self { name: Some(name.to_owned()), ..Self::connect(addresses)? };
        let timeout =
            client.setting("request-timeout")?.and_then(|it| humantime::parse_duration(&it).ok());
        client.settle_time = timeout.unwrap_or(REQUEST_TIMEOUT).saturating_mul(2);
        client.is_durable = client.setting("appendfsync")?.is_some_and(|it| it == "always")
            && client.setting("appendonly")?.is_some_and(|it| it == "yes");
        if info_field(&client.info("cluster")?, "cluster_enabled") == Some("1") {
            // A command that has been forwarded may run for that long.
            let patience = client
                .setting("quorum-timeout")?
                .and_then(|it| humantime::parse_duration(&it).ok());
            client.settle_time = client.settle_time.saturating_add(patience.unwrap_or_default());
        }
        let info = client.info("cluster")? + &client.info("server")?;
        client.data_stamp = client.stamp_in(&info).to_owned();
        Ok(client)
    }

    fn stamp_in<'a>(&self, info: &'a str) -> &'a str {
        let names: &[_] = if self.is_durable {
            &["gridkv_data_id"]
        } else {
            &["gridkv_members_run_id", "run_id"]
        };
        names.iter().find_map(|name| info_field(info, name)).unwrap_or_default()
    }

    /// Returns true unless `info` shows that the server may have lost writes. A member that is still joining
    /// reports no data ID, and neither does release 0.4.0.
    fn has_same_data(&self, info: &str) -> bool {
        let stamp = self.stamp_in(info);
        stamp == self.data_stamp || (self.is_durable && stamp.is_empty())
    }

    /// Asks the server, and through it the other members of its cluster, how many keys they have evicted.
    pub(super) fn evictions(&mut self) -> Result<Evictions> {
        let info =
            text_of(&self.require(0, &[b"INFO", b"server", b"memory", b"stats", b"members"])?);
        let is_positive = |name| info_field(&info, name).is_some_and(|it| it != "0");
        let own = info_field(&info, "run_id").zip(info_field(&info, "evicted_keys"));
        let others =
            info.lines().filter_map(|it| it.strip_prefix("evicted_keys_")?.split_once(':'));
        let parse = |(run, count): (&str, &str)| Some((run.to_owned(), count.parse().ok()?));
        Ok(Evictions {
            counts: own.into_iter().chain(others).filter_map(parse).collect(),
            is_partial: is_positive("silent_members"),
            is_unfinished: is_positive("evicting_members"),
            is_enabled: info_field(&info, "maxmemory_policy") != Some("noeviction"),
        })
    }

    /// Waits briefly for the members of a cluster, which evict only after they have acknowledged a write.
    pub(super) fn await_evictions(&mut self) -> Result {
        let started_at = Instant::now();
        while self.evictions()?.is_unfinished && started_at.elapsed() < self.settle_time {
            sleep(RETRY_INTERVAL);
        }
        Ok(())
    }

    /// Returns a text that changes if the server may have lost writes, in a restart or by eviction. An import
    /// can be resumed only while it is the same.
    pub(super) fn loss_stamp(&mut self) -> Result<String> {
        let Evictions { mut counts, is_enabled, .. } = self.evictions()?;
        // A restart resets a count, so each one is valid only with its process.
        counts.retain(|_, count| is_enabled || *count > 0);
        Ok(format!("{} {counts:?}", self.data_stamp))
    }

    /// Fails if the server, or any member of its cluster, may have lost writes in a restart.
    pub(super) fn check_run(&mut self) -> Result {
        if self.data_stamp.is_empty() {
            return Ok(());
        }
        let info = self.info("cluster")? + &self.info("server")?;
        if self.has_same_data(&info) { Ok(()) } else { Err(restarted()) }
    }

    /// Like [`Client::connect_writer`], but waits for a server that is restarting.
    pub(super) fn reconnect_writer(&mut self) -> Result {
        self.data_stamp.clear();
        self.connections.clear();
        self.info("server")?;
        *self = Self::connect_writer(&self.addresses, self.name.as_deref().unwrap_or_default())?;
        Ok(())
    }

    /// Returns the address of the server in use.
    pub(super) fn address(&self) -> &Address {
        &self.addresses[0]
    }

    /// Returns a value of `CONFIG GET`, or `None` without permission for that.
    pub(super) fn setting(&mut self, name: &str) -> Result<Option<String>> {
        let Ok(Value::Array(pair)) = self.call(0, &[b"CONFIG", b"GET", name.as_bytes()])? else {
            return Ok(None);
        };
        Ok(pair.get(1).map(text_of))
    }

    /// Returns a section of `INFO`. Fails without permission for that, because the tools' verdicts depend on it.
    pub(super) fn info(&mut self, section: &str) -> Result<String> {
        Ok(text_of(&self.require(0, &[b"INFO", section.as_bytes()])?))
    }

    /// Returns true if the server is a GridKV node.
    pub(super) fn is_gridkv(&mut self) -> Result<bool> {
        Ok(info_field(&self.info("server")?, "gridkv_version").is_some())
    }

    /// Waits until the writes of a previous process with the same name can no longer take effect.
    pub(super) fn await_predecessor(&mut self) -> Result {
        let name = self.name.take();
        let field = format!(" name={} ", name.as_deref().unwrap_or_default());
        self.connections.clear();
        while self.call(0, &[b"CLIENT", b"LIST"])?.is_ok_and(|it| text_of(&it).contains(&field)) {
            sleep(RETRY_INTERVAL);
        }
        self.connections.clear();
        self.name = name;
        sleep(self.settle_time);
        Ok(())
    }

    /// Sends one request that may be repeated.
    pub fn call(&mut self, database: u64, args: &[&[u8]]) -> Result<Reply> {
        Ok(self.repeat(database, &[&request(args)])?.remove(0))
    }

    /// Like [`Client::call`], but an error reply is a failure.
    pub fn require(&mut self, database: u64, args: &[&[u8]]) -> Result<Value> {
        let reply = self.call(database, args)?;
        let name = printable(args[0]);
        Ok(reply.map_err(|error| format!("{} refused {name}: {error}", self.address().endpoint))?)
    }

    /// Sends encoded requests until each has a reply. They must be idempotent and independent.
    pub(super) fn repeat(&mut self, database: u64, requests: &[&[u8]]) -> Result<Vec<Reply>> {
        let mut replies = vec![None; requests.len()];
        loop {
            let unanswered = requests.iter().zip(&mut replies).filter(|it| it.1.is_none());
            let (requests, places): (Vec<&[u8]>, Vec<_>) =
                unanswered.map(|it| (*it.0, it.1)).unzip();
            if requests.is_empty() {
                return Ok(replies.into_iter().flatten().collect());
            }
            let attempt = self.attempt(database, &requests)?;
            places.into_iter().zip(attempt).for_each(|(place, reply)| *place = reply);
        }
    }

    /// Returns true if a cluster has keys that may be corrupt on too many replicas.
    pub(super) fn may_omit_keys(&mut self) -> Result<bool> {
        Ok(info_field(&self.info("cluster")?, "gridkv_scans_may_omit_keys") == Some("1"))
    }

    /// Like [`Client::repeat`], for reads. A key that is corrupt on its replicas looks like an outage, so a cluster
    /// with such keys gets only a few attempts.
    pub(super) fn read(&mut self, database: u64, requests: &[&[u8]]) -> Result<Vec<Reply>> {
        let mut replies = self.attempt(database, requests)?;
        for (request, reply) in requests.iter().zip(&mut replies) {
            let mut attempt_count = 0;
            while reply.is_none() {
                attempt_count += 1;
                *reply = self.attempt(database, &[request])?.remove(0);
                if reply.is_none() && attempt_count % DAMAGED_ATTEMPT_COUNT == 0 {
                    // The reply to INFO does not end the outage.
                    let since = self.failing_since;
                    *reply = self
                        .may_omit_keys()?
                        .then(|| Err("too few replicas can read it".to_owned()));
                    self.failing_since = since.filter(|_| reply.is_none());
                }
            }
        }
        Ok(replies.into_iter().flatten().collect())
    }

    /// Sends encoded requests once. A request without a reply may or may not have been applied.
    pub(super) fn attempt(
        &mut self,
        database: u64,
        requests: &[&[u8]],
    ) -> Result<Vec<Option<Reply>>> {
        let mut connection = match self.take_connection(database)? {
            Ok(connection) => connection,
            Err(error) => return Ok(vec![Some(Err(error)); requests.len()]),
        };
        // A node that rejects a request by its size replies before it closes the connection.
        let mut broken = connection.write(&requests.concat()).err().map(String::from);
        let (mut replies, mut problem, mut is_unknown) = (Vec::new(), None, false);
        while replies.len() < requests.len() {
            replies.push(match connection.reply() {
                Ok(Value::Error(text)) if is_transient(&text) => {
                    is_unknown |= text.starts_with(b"UNKNOWN ");
                    problem = Some(format!("{}: {}", connection.endpoint, printable(&text)));
                    None
                }
                Ok(Value::Error(text)) => {
                    if text.starts_with(b"ERR Protocol error") {
                        broken = Some(format!("{}: {}", connection.endpoint, printable(&text)));
                    }
                    Some(Err(printable(&text)))
                }
                Ok(reply) => {
                    if let Some(text) = transient_result(&reply) {
                        is_unknown = true;
                        problem = Some(format!("{}: {}", connection.endpoint, printable(text)));
                    }
                    Some(Ok(reply))
                }
                Err(Failure::Broken(problem)) => {
                    broken.get_or_insert(problem);
                    break;
                }
                Err(failure) => return Err(failure.into()),
            });
        }
        is_unknown |= replies.len() < requests.len();
        replies.resize(requests.len(), None);
        if replies.iter().any(Option::is_some) {
            self.failing_since = None;
        }
        if broken.is_some() {
            self.on_break();
        } else {
            self.connections.insert(database, connection);
        }
        if let Some(problem) = broken.or(problem) {
            self.back_off(&problem)?;
            sleep(if is_unknown { self.settle_time } else { Duration::ZERO });
        }
        Ok(replies)
    }

    /// Makes the next request for a database use a new connection.
    pub(super) fn disconnect(&mut self, database: u64) {
        self.connections.remove(&database);
    }

    /// Changes to the next address.
    pub(super) fn on_break(&mut self) {
        self.connections.clear();
        self.break_count += 1;
        self.addresses.rotate_left(1);
    }

    /// Waits briefly after a transient failure, unless the outage has lasted too long.
    fn back_off(&mut self, problem: &str) -> Result {
        let since = self.failing_since.get_or_insert_with(|| {
            log(&format!("retrying after: {problem}"));
            Instant::now()
        });
        if since.elapsed() > OUTAGE_TIMEOUT {
            return Err(
                format!("no request has succeeded for {OUTAGE_TIMEOUT:?}: {problem}").into()
            );
        }
        sleep(RETRY_INTERVAL);
        Ok(())
    }

    fn open(&self) -> Result<Connection, Failure> {
        let mut connection = Connection::open(self.address())?;
        connection.reply_bytes_max = value_memory_bytes();
        let name = self.name.as_deref().unwrap_or(CONNECTION_NAME);
        connection.call(&[b"CLIENT", b"SETNAME", name.as_bytes()])?;
        Ok(connection)
    }

    fn is_same_run(&self, connection: &mut Connection) -> Result<bool, Failure> {
        Ok(self.data_stamp.is_empty()
            || self.has_same_data(&(connection.info("cluster")? + &connection.info("server")?)))
    }

    /// Returns the connection of a database, or the error with which `SELECT` was refused.
    fn take_connection(&mut self, database: u64) -> Result<Result<Connection, String>> {
        while !self.connections.contains_key(&database) {
            let is_first = self.connections.is_empty();
            let checked = if is_first { &self.filled_databases[..] } else { &[] };
            let opened = self.open().and_then(|mut connection| {
                let has_keys = (checked.is_empty() || may_have_keys(&mut connection, checked)?)
                    && self.is_same_run(&mut connection)?;
                let is_selected = database == 0 && checked.is_empty();
                let select = [b"SELECT", database.to_string().as_bytes()].map(<[u8]>::to_vec);
                let reply = if is_selected {
                    Value::Null
                } else {
                    connection.call(&[&select[0], &select[1]])?
                };
                Ok((connection, has_keys, reply))
            });
            match opened {
                Ok((_, false, _)) => return Err(restarted()),
                Ok((.., Value::Error(text))) if is_transient(&text) => {
                    self.back_off(&printable(&text))?;
                }
                Ok((.., Value::Error(text))) => return Ok(Err(printable(&text))),
                Ok((mut connection, ..)) => {
                    let patience = if self.name.is_some() { Duration::MAX } else { PATIENCE };
                    connection.input.get_mut().patience = patience;
                    self.connections.insert(database, connection);
                }
                Err(Failure::Broken(problem)) => {
                    self.on_break();
                    self.back_off(&problem)?;
                }
                Err(failure) => return Err(failure.into()),
            }
        }
        Ok(Ok(self.connections.remove(&database).expect("the loop has ended")))
    }
}

/// Returns a transient error among the results of a transaction. In a cluster, each slot has its own outcome.
fn transient_result(reply: &Value) -> Option<&[u8]> {
    let Value::Array(results) = reply else { return None };
    results.iter().find_map(|result| match result {
        Value::Error(text) if is_transient(text) => Some(&text[..]),
        _ => None,
    })
}

fn restarted() -> Stop {
    Stop::CopyAgain("the target has restarted, and may have lost writes".into())
}

fn may_have_keys(connection: &mut Connection, databases: &[u64]) -> Result<bool, Failure> {
    for database in databases {
        connection.require(&[b"SELECT", database.to_string().as_bytes()])?;
        if connection.call(&[b"RANDOMKEY"])? != Value::Null {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use std::io::{BufReader, Write};
    use std::net::TcpListener;

    use gridkv_core::rdb::Commands;

    use super::*;

    #[test]
    fn connect_waits_for_a_server_that_is_loading() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            let mut errors = std::iter::repeat_n("-LOADING the data is being loaded\r\n", 2);
            for socket in listener.incoming().flatten() {
                for request in Commands::new(BufReader::new(&socket)).map_while(Result::ok) {
                    let error = (request[0] == b"PING").then(|| errors.next()).flatten();
                    let _ = (&socket).write_all(error.unwrap_or("+OK\r\n").as_bytes());
                }
            }
        });
        assert!(Client::connect(&[Address::without_login(endpoint)]).is_ok());
    }
}
