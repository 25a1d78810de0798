//! The loads of an overload. Each client has its own keys, and checks its replies.
//!
//! A write with an unknown outcome may take effect later, so its client does not write that key again.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use fastrand::Rng;
use gridkv_core::resp::Value;

use super::connection::{Connection, Destination};
use crate::client::{flatten, variadic};
use crate::cluster::failover::CallOutcome;
use crate::soak::setup::{Setup, pick};

/// A collection is deleted once it has this many elements.
const COLLECTION_LEN_MAX: usize = 20_000;
/// The pause after a request that has not succeeded.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// The limit on the values that all clients move.
const MOVED_BYTES_MAX: usize = 24 << 20;
/// The limits on the number of cold values, and on their total size.
const COLD_COUNT_MAX: usize = 200;
const COLD_BYTES_MAX: usize = 600 << 20;
/// Multiplication by this odd number spreads consecutive elements over all pages of a collection.
const SCATTER_FACTOR: usize = 0x9e37_79b9;

/// The work of one client.
#[derive(Clone, Copy, Debug)]
pub(super) enum Load {
    /// Adds this many elements to a collection with each command.
    BulkWrites { element_count: usize },
    /// Runs a script that lists keys and changes each of them.
    ListingScripts { key_count: usize },
    /// Renames a value again and again.
    Moves { value_bytes: usize },
    /// Sends small transactions on one value through many connections at once.
    Bursts { connection_count: usize, value_bytes: usize },
    /// Writes new keys that may be evicted.
    Ballast { value_bytes: usize },
    /// Sends small requests at once through many connections, each of which has a value of its own.
    /// Together the values exceed the cache.
    ColdValues { connection_count: usize, value_bytes: usize },
}

/// The names of the loads, in the order of their variants.
pub const LOAD_NAMES: [&str; 6] =
    ["bulk-writes", "listing-scripts", "moves", "bursts", "ballast", "cold-values"];

impl Load {
    /// Draws some of the named loads, each with its number of clients.
    pub(super) fn draw_mix(rng: &mut Rng, setup: &Setup, names: &[String]) -> Vec<(usize, Self)> {
        // The simulated network of a cluster is much slower than a disk.
        let divisor = if setup.is_cluster { 8 } else { 1 };
        let size = |rng: &mut Rng, max: usize| {
            let bound = (max / divisor) >> pick(rng, &[0, 0, 1, 2, 5]);
            rng.usize(bound / 2..=bound).max(1)
        };
        let mover_count = rng.usize(4..=16);
        let cold_bytes_max = if setup.is_persistent { setup.disk_bytes as usize / 3 } else { 0 };
        let cold_bytes_max = cold_bytes_max.clamp(MOVED_BYTES_MAX, COLD_BYTES_MAX);
        let all: [_; LOAD_NAMES.len()] = [
            (rng.usize(1..=16), Self::BulkWrites { element_count: size(rng, 8_000) }),
            (rng.usize(1..=2), Self::ListingScripts { key_count: size(rng, 4_000) }),
            (mover_count, Self::Moves { value_bytes: size(rng, MOVED_BYTES_MAX / mover_count) }),
            (1, Self::Bursts { connection_count: size(rng, 800), value_bytes: size(rng, 4 << 20) }),
            (rng.usize(1..=4), Self::Ballast { value_bytes: size(rng, 256 << 10) }),
            (
                1,
                Self::ColdValues {
                    connection_count: size(rng, COLD_COUNT_MAX),
                    value_bytes: cold_bytes_max / COLD_COUNT_MAX,
                },
            ),
        ];
        let named =
            all.into_iter().zip(LOAD_NAMES).filter(|(_, name)| names.iter().any(|it| it == name));
        let mut loads: Vec<_> = named.map(|(load, _)| load).collect();
        rng.shuffle(&mut loads);
        loads.truncate(rng.usize(2..=all.len()));
        loads
    }
}

pub(super) struct LoadClient<'a> {
    pub(super) node: Destination<'a>,
    /// The client's key, or the prefix of its keys.
    pub(super) key: String,
    pub(super) is_over: &'a AtomicBool,
}

impl LoadClient<'_> {
    pub(super) fn run(&self, load: Load, mut rng: Rng) -> Result<(), String> {
        let result = match load {
            Load::BulkWrites { element_count } => self.write_in_bulk(element_count, &mut rng),
            Load::ListingScripts { key_count } => self.list_keys(key_count, &mut rng),
            Load::Moves { value_bytes } => self.move_value(value_bytes),
            Load::Bursts { connection_count, value_bytes } => {
                self.send_bursts(connection_count, value_bytes, &mut rng)
            }
            Load::Ballast { value_bytes } => self.write_ballast(value_bytes),
            Load::ColdValues { connection_count, value_bytes } => {
                self.use_cold_values(connection_count, value_bytes, &mut rng)
            }
        };
        result.map_err(|failure| format!("{load:?} on {}: {failure}", self.key))
    }

    /// Counts from 0 until the overload is over.
    fn steps(&self) -> impl Iterator<Item = usize> {
        (0..).take_while(|_| !self.is_over.load(Ordering::Relaxed))
    }

    /// Repeats a write while it is refused. Returns `None` if the client must stop, because the
    /// outcome is unknown or the overload is over.
    fn write<T: AsRef<[u8]>>(
        &self,
        connection: &mut Connection<'_>,
        args: &[T],
    ) -> Result<Option<Value>, String> {
        for _ in self.steps() {
            match connection.call(args)? {
                CallOutcome::Value(reply) => return Ok(Some(reply)),
                CallOutcome::Refused(_) => self.node.monitor.sleep(RETRY_DELAY)?,
                CallOutcome::Unknown(_) => break,
            }
        }
        Ok(None)
    }

    fn write_in_bulk(&self, count: usize, rng: &mut Rng) -> Result<(), String> {
        let mut connection = self.node.connect("bulk writes")?;
        let (name, width) = pick(rng, &[("ZADD", 2), ("HSET", 2), ("SADD", 1), ("RPUSH", 1)]);
        loop {
            for len in (0..COLLECTION_LEN_MAX).step_by(count) {
                let elements = (len * width..(len + count) * width)
                    .map(|it| (it * SCATTER_FACTOR % (1 << 32)).to_string());
                let request = variadic(&format!("{name} {}", self.key), elements);
                let Some(reply) = self.write(&mut connection, &request)? else { return Ok(()) };
                expect(&reply, if name == "RPUSH" { len + count } else { count })?;
            }
            let Some(reply) = self.write(&mut connection, &["DEL", &self.key])? else {
                return Ok(());
            };
            expect(&reply, 1)?;
        }
    }

    fn list_keys(&self, count: usize, rng: &mut Rng) -> Result<(), String> {
        let mut connection = self.node.connect("listing scripts")?;
        let pairs = (0..count).flat_map(|it| [format!("{}:{it}", self.key), "0".to_owned()]);
        if self.write(&mut connection, &variadic("MSET", pairs))?.is_none() {
            return Ok(());
        }
        let pattern = format!("{}:*", self.key);
        let mut sum = 0;
        loop {
            let (command, added) = pick(rng, &[("INCR", count), ("GET", 0)]);
            let script = format!(
                "local sum = 0 for _, key in ipairs(redis.call('KEYS', ARGV[1])) do \
                 sum = sum + redis.call('{command}', key) end return sum"
            );
            let request = ["EVAL", &script, "0", &pattern];
            let Some(reply) = self.write(&mut connection, &request)? else { return Ok(()) };
            sum += added;
            expect(&reply, sum)?;
        }
    }

    fn move_value(&self, bytes: usize) -> Result<(), String> {
        let mut connection = self.node.connect("moves")?;
        let name = |number: usize| format!("{}:{number}", self.key);
        // With `SET`, the clients together could exceed `--input-limit`.
        if self
            .write(&mut connection, &["SETRANGE", &name(0), &(bytes - 1).to_string(), "m"])?
            .is_none()
        {
            return Ok(());
        }
        let mut at = 0;
        while self.write(&mut connection, &["RENAME", &name(at), &name(at + 1)])?.is_some() {
            at += 1;
        }
        // Whatever the outcome of the last move, the value has exactly one name.
        let script = "return redis.call('STRLEN', KEYS[1]) + redis.call('STRLEN', KEYS[2])";
        expect(&connection.retry(&[vec!["EVAL_RO", script, "2", &name(at), &name(at + 1)]])?, bytes)
    }

    fn send_bursts(&self, count: usize, bytes: usize, rng: &mut Rng) -> Result<(), String> {
        let key = self.key.as_str();
        if self
            .write(&mut self.node.connect("bursts")?, &["SET", key, &"b".repeat(bytes)])?
            .is_none()
        {
            return Ok(());
        }
        let mut connections = self.node.connect_many("bursts", count)?;
        let multi = |read| vec![vec!["MULTI"], read, vec!["STRLEN", key], vec!["EXEC"]];
        let script = |source| vec![vec!["EVAL", source, "1", key]];
        let transactions = [
            (multi(vec!["GETRANGE", key, "0", "0"]), format!("b {bytes}")),
            (multi(vec!["EXISTS", key, "shared:absent"]), format!("1 {bytes}")),
            (script("return #redis.call('GET', KEYS[1])"), bytes.to_string()),
            (script("return #string.rep('x', redis.call('STRLEN', KEYS[1]))"), bytes.to_string()),
        ];
        for _ in self.steps() {
            let (commands, expected) = &transactions[rng.usize(..transactions.len())];
            connections.iter_mut().for_each(|it| it.send(commands));
            for connection in &mut connections {
                if let CallOutcome::Value(reply) = connection.receive(commands.len())? {
                    expect(&reply, expected)?;
                }
            }
        }
        Ok(())
    }

    fn use_cold_values(&self, count: usize, bytes: usize, rng: &mut Rng) -> Result<(), String> {
        let mut owners = Vec::new();
        for (number, mut connection) in
            self.node.connect_many("cold values", count)?.into_iter().enumerate()
        {
            let key = format!("{}:{number}", self.key);
            let request = ["SETRANGE", &key, &(bytes - 1).to_string(), "c"];
            if self.write(&mut connection, &request)?.is_some() {
                owners.push((connection, key));
            }
        }
        if owners.is_empty() {
            return Ok(());
        }
        // Each has the length of the value as its reply, and is idempotent.
        let script = "EVAL return\tredis.call('SETRANGE',KEYS[1],1,'s') 1 KEY";
        let lines = ["SETRANGE KEY 0 c", "STRLEN KEY", script];
        for _ in self.steps() {
            let line = pick(rng, &lines);
            for (connection, key) in &mut owners {
                let args = line.split(' ').map(|it| if it == "KEY" { key.as_str() } else { it });
                connection.send(&[args.collect()]);
            }
            for (connection, _) in &mut owners {
                if let CallOutcome::Value(reply) = connection.receive(1)? {
                    expect(&reply, bytes)?;
                }
            }
        }
        Ok(())
    }

    fn write_ballast(&self, bytes: usize) -> Result<(), String> {
        let mut connection = self.node.connect("ballast")?;
        let value = "b".repeat(bytes);
        for number in self.steps() {
            let key = format!("{}:{number}", self.key);
            self.write(&mut connection, &["SET", &key, &value, "EX", "60"])?;
        }
        Ok(())
    }
}

fn expect(reply: &Value, expected: impl std::fmt::Display) -> Result<(), String> {
    let reply = flatten(reply);
    if reply == expected.to_string() {
        Ok(())
    } else {
        Err(format!("the reply is `{reply:.200}` instead of `{expected}`"))
    }
}
