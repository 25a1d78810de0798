//! The options of a workload that is like that of a running server.
//!
//! Only `INFO`, `DBSIZE`, `SCAN` and `STRLEN` are sent, so no value leaves the server. It does not tell how requests spread
//! over keys: `--distribution` does. A command on several keys counts as one on a single key.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use gridkv_core::resp::Value;

use super::discovery::discover;
use super::probe::Probe;
use crate::target::Failure;

/// The sample ends after this many keys or this time, for all primaries together.
const SAMPLE_COUNT: usize = 10_000;
const SAMPLE_TIME: Duration = Duration::from_secs(3);

/// The sizes of a sample become at most this many, each the mean of an equal share.
const SIZE_COUNT: usize = 20;

/// Fewer keys are taken than the server has if they would hold more than this many bytes.
const PAYLOAD_BYTES_MAX: f64 = (1_u64 << 30) as f64;

/// Commands of the server, the operation that stands for them, and its command if it needs one. Each type has keys of its
/// own, and those do not grow without an end.
const OPERATIONS: [(&str, &str, &str); 16] = [
    ("get mget getex getrange", "get", ""),
    ("set setex psetex setnx mset msetnx getset setrange append", "set", ""),
    ("del unlink getdel", "del", ""),
    ("exists type strlen", "exists", ""),
    ("incr incrby decr decrby incrbyfloat", "counter", "INCR counter:{key}"),
    ("expire pexpire expireat pexpireat persist", "expire", "EXPIRE {key} 86400"),
    ("ttl pttl", "ttl", "TTL {key}"),
    ("hget hmget hgetall hexists hvals hkeys hlen", "hget", "HGET hash:{key} field"),
    ("hset hmset hsetnx hdel hincrby", "hset", "HSET hash:{key} field {value}"),
    ("sismember smembers scard", "sismember", "SISMEMBER set:{key} member"),
    ("sadd srem", "sadd", "SADD set:{key} member"),
    ("zscore zrange zrangebyscore zrevrange zcard zrank", "zscore", "ZSCORE sorted:{key} member"),
    ("zadd zrem zincrby", "zadd", "ZADD sorted:{key} 1 member"),
    ("lrange llen lindex", "lrange", "LRANGE list:{key} 0 9"),
    ("lpop rpop ltrim", "rpop", "RPOP list:{key}"),
    ("lpush rpush", "lpush", "LPUSH list:{key} x"),
];

/// Commands of connections and operators, which are no part of a workload.
const OVERHEAD: &str = "acl auth client cluster command config dbsize exec gridkv hello info latency memory multi ping \
    psync quit replconf scan select slowlog";

/// What was found at a server.
#[derive(Debug, Default)]
pub struct Likeness {
    /// Calls since its start, by command.
    calls: BTreeMap<String, f64>,
    client_count: u64,
    key_count: u64,
    key_sizes: Vec<usize>,
    value_sizes: Vec<usize>,
}

impl Likeness {
    /// Samples the server at `url`, or all primaries of its cluster.
    ///
    /// # Errors
    ///
    /// When one cannot be reached, or refuses a question.
    pub fn sample(url: &str) -> Result<Self, Failure> {
        let (address, _) = discover(url)?;
        let mut likeness = Self::default();
        for (index, endpoint) in address.endpoints.iter().enumerate() {
            let added = likeness.add(&mut Probe::open(&address, index)?, address.endpoints.len());
            added.map_err(|error| Failure::Refused {
                target: endpoint.name(),
                text: error.to_string(),
            })?;
        }
        Ok(likeness)
    }

    fn add(&mut self, probe: &mut Probe, server_count: usize) -> io::Result<()> {
        for (name, figures) in probe.info("INFO commandstats")? {
            let name = name.trim_start_matches("cmdstat_").split('|').next().unwrap_or_default();
            let calls =
                figures.split(',').find_map(|it| it.strip_prefix("calls=")?.parse::<u64>().ok());
            // The STRLENs of an earlier sample would look like a workload.
            if name != "strlen" && !OVERHEAD.split(' ').any(|it| it == name) {
                *self.calls.entry(name.escape_debug().to_string()).or_default() +=
                    calls.unwrap_or(0) as f64;
            }
        }
        let clients = probe
            .info("INFO clients")?
            .get("connected_clients")
            .and_then(|it| it.parse::<u64>().ok());
        self.client_count =
            self.client_count.saturating_add(clients.unwrap_or(0).saturating_sub(1));
        if let Value::Integer(count) = probe.call("DBSIZE")? {
            self.key_count = self.key_count.saturating_add(count.unsigned_abs());
        }
        // The sample is not to look like a use to the server's eviction. Older servers cannot do that.
        let _ = probe.call("CLIENT NO-TOUCH ON");
        let share = u32::try_from(server_count).unwrap_or(u32::MAX);
        let (deadline, wanted) = (
            Instant::now() + SAMPLE_TIME / share,
            self.key_sizes.len() + SAMPLE_COUNT / server_count,
        );
        let mut cursor = 0;
        while Instant::now() < deadline && self.key_sizes.len() < wanted {
            cursor = self.add_page(probe, cursor)?;
            if cursor == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Adds the sizes of some keys, and returns the next cursor. A walk goes by hashes, so its beginning is a fair sample.
    fn add_page(&mut self, probe: &mut Probe, cursor: u128) -> io::Result<u128> {
        let unknown = || io::Error::other("SCAN is answered in an unknown form");
        let Value::Array(page) = probe.call(&format!("SCAN {cursor} COUNT 200 TYPE string"))?
        else {
            return Err(unknown());
        };
        let [Value::Bulk(next), Value::Array(keys)] = &page[..] else { return Err(unknown()) };
        let keys = keys
            .iter()
            .filter_map(|it| if let Value::Bulk(key) = it { Some(&key[..]) } else { None });
        let questions: Vec<Vec<&[u8]>> = keys.map(|key| vec![b"STRLEN", key]).collect();
        for (question, reply) in questions.iter().zip(probe.call_all(&questions)?) {
            if let Value::Integer(len @ 1..=0x2000_0000) = reply {
                self.key_sizes.push(question[1].len());
                self.value_sizes.push(len as usize);
            }
        }
        String::from_utf8_lossy(next).parse().map_err(|_| unknown())
    }

    /// Command-line arguments, in groups by the names of the options that replace them.
    #[must_use]
    pub fn arguments(&self) -> Vec<(&'static [&'static str], Vec<String>)> {
        let mut arguments: Vec<(&[&str], Vec<String>)> = Vec::new();
        let mix = self.mix();
        if !mix.is_empty() {
            let weights: Vec<String> =
                mix.iter().map(|(name, _, calls)| format!("{name}={calls}")).collect();
            let own = mix
                .iter()
                .filter(|it| !it.1.is_empty())
                .map(|it| format!("--command={}={}", it.0, it.1));
            arguments.push((
                &["mix", "reads", "workload"],
                own.chain([format!("--mix={}", weights.join(","))]).collect(),
            ));
        }
        if self.client_count > 0 {
            arguments.push((
                &["connections"],
                vec![format!("--connections={}", self.client_count.min(10_000))],
            ));
        }
        if !self.key_sizes.is_empty() {
            let mean = |sizes: &[usize]| sizes.iter().sum::<usize>() as f64 / sizes.len() as f64;
            let fitting =
                (PAYLOAD_BYTES_MAX / (mean(&self.key_sizes) + mean(&self.value_sizes))) as u64;
            let key_count = self.key_count.min(fitting).max(1);
            // `key:` and the digits of each key.
            let shortest = 4 + key_count.to_string().len();
            let key_sizes: Vec<usize> =
                self.key_sizes.iter().map(|it| (*it).clamp(shortest, 64 << 10)).collect();
            arguments.push((&["keys"], vec![format!("--keys={key_count}")]));
            arguments.push((&["key_size"], vec![format!("--key-size={}", weighted(key_sizes))]));
            arguments.push((
                &["value_size"],
                vec![format!("--value-size={}", weighted(self.value_sizes.clone()))],
            ));
        }
        arguments
    }

    /// The operations that the server's commands stand for, with their commands and calls.
    fn mix(&self) -> Vec<(&'static str, &'static str, f64)> {
        let calls = |names: &str| names.split(' ').filter_map(|it| self.calls.get(it)).sum::<f64>();
        let all: f64 = self.calls.values().sum();
        let operations =
            OPERATIONS.iter().map(|(names, name, command)| (*name, *command, calls(names)));
        operations.filter(|it| it.2 > all / 1000.0).collect()
    }

    /// The sample, and what the workload lacks, in words.
    #[must_use]
    pub fn describe(&self) -> String {
        let all: f64 = self.calls.values().sum();
        let is_known =
            |name: &str| OPERATIONS.iter().any(|it| it.0.split(' ').any(|it| it == name));
        let others =
            self.calls.iter().filter(|(name, calls)| !is_known(name) && **calls > all / 100.0);
        let others: Vec<String> =
            others.map(|(name, calls)| format!("{name} {:.0} %", calls / all * 100.0)).collect();
        let left_out = if others.is_empty() {
            String::new()
        } else {
            format!("; left out: {}", others.join(", "))
        };
        format!(
            "{all:.0} calls since its start, {} of its {} keys sampled{left_out}",
            self.key_sizes.len(),
            self.key_count
        )
    }
}

/// Sizes in the form of `--value-size`, with the same mean.
fn weighted(mut sizes: Vec<usize>) -> String {
    sizes.sort_unstable();
    let mut counts = BTreeMap::<usize, usize>::new();
    for share in sizes.chunks(sizes.len().div_ceil(SIZE_COUNT)) {
        *counts.entry(share.iter().sum::<usize>() / share.len()).or_default() += share.len();
    }
    if let Some((size, _)) = counts.first_key_value().filter(|_| counts.len() == 1) {
        return size.to_string();
    }
    counts.iter().map(|(size, count)| format!("{size}:{count}")).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_becomes_options_and_names_its_gaps() {
        let calls = [("get", 600.0), ("mget", 100.0), ("hset", 100.0), ("xadd", 200.0)];
        let likeness = Likeness {
            calls: calls.map(|(name, calls)| (name.to_owned(), calls)).into(),
            client_count: 7,
            key_count: 1 << 40,
            key_sizes: vec![3; 100],
            value_sizes: [vec![100; 90], vec![5_000; 10]].concat(),
        };
        let arguments: Vec<String> = likeness.arguments().into_iter().flat_map(|it| it.1).collect();
        let expected = "--command=hset=HSET hash:{key} field {value} --mix=get=700,hset=100 --connections=7 \
                        --keys=1810694 --key-size=11 --value-size=100:90,5000:10";
        assert_eq!(arguments.join(" "), expected);
        assert!(likeness.describe().ends_with("left out: xadd 20 %"));
    }
}
