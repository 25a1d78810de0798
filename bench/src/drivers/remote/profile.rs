//! Derives workload options by sampling a running server (`--like`).
//!
//! The sample uses only `INFO`, `DBSIZE`, `SCAN` and `STRLEN`, so no value leaves the server. It
//! cannot reveal the key distribution, which must be set with `--distribution`. A multi-key command
//! counts as a single-key command.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use gridkv_core::resp::Value;

use super::discovery::discover;
use super::probe::Probe;
use crate::drivers::TargetError;
use crate::options::Routing;

/// Sampling stops after this many keys or this much time, in total over all primaries.
const SAMPLE_KEYS_MAX: usize = 10_000;
const SAMPLE_TIME: Duration = Duration::from_secs(3);

/// The sampled sizes are reduced to at most this many, each the mean of an equally large group.
const SIZE_GROUPS_MAX: usize = 20;

/// The key count is reduced if the data set would exceed this many bytes.
const PAYLOAD_BYTES_MAX: f64 = (1_u64 << 30) as f64;

/// Limits that keep the derived options valid.
const CONNECTIONS_MAX: u64 = 10_000;
const KEY_BYTES_MAX: usize = 64 << 10;
const VALUE_BYTES_MAX: i64 = 512 << 20;

/// Maps groups of server commands to a workload operation and, if needed, its command template.
/// Each data type has its own keys, and the templates keep their values from growing without bound.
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

/// Connection and administration commands, which are not part of a workload.
const ADMIN_COMMANDS: &str = "acl auth client cluster command config dbsize exec gridkv hello info \
    latency memory multi ping psync quit replconf scan select slowlog";

/// A workload profile sampled from a server.
#[derive(Debug, Default)]
pub struct WorkloadProfile {
    /// Call counts by command since the server started.
    calls: BTreeMap<String, f64>,
    client_count: u64,
    key_count: u64,
    key_sizes: Vec<usize>,
    value_sizes: Vec<usize>,
}

impl WorkloadProfile {
    /// Samples the server at `url`, or all primaries of its cluster.
    ///
    /// # Errors
    ///
    /// Fails if a server is unreachable or rejects a command.
    pub fn sample(url: &str) -> Result<Self, TargetError> {
        let (address, _) = discover(url, Routing::Auto, None)?;
        let mut profile = Self::default();
        for (index, endpoint) in address.endpoints.iter().enumerate() {
            let mut probe = Probe::open(&address, index)?;
            let sampled = profile.sample_server(&mut probe, address.endpoints.len());
            let target = endpoint.name();
            sampled.map_err(|error| TargetError::Refused { target, text: error.to_string() })?;
        }
        Ok(profile)
    }

    fn sample_server(&mut self, probe: &mut Probe, server_count: usize) -> io::Result<()> {
        for (name, stats) in probe.info("INFO commandstats")? {
            let name = name.trim_start_matches("cmdstat_").split('|').next().unwrap_or_default();
            let calls =
                stats.split(',').find_map(|it| it.strip_prefix("calls=")?.parse::<u64>().ok());
            // Skip `STRLEN`, because the calls of an earlier sample would look like workload.
            if name != "strlen" && !ADMIN_COMMANDS.split(' ').any(|it| it == name) {
                *self.calls.entry(name.escape_debug().to_string()).or_default() +=
                    calls.unwrap_or(0) as f64;
            }
        }
        let info = probe.info("INFO clients")?;
        let clients = info.get("connected_clients").and_then(|it| it.parse::<u64>().ok());
        // Do not count the probe itself.
        self.client_count =
            self.client_count.saturating_add(clients.unwrap_or(0).saturating_sub(1));
        if let Value::Integer(count) = probe.call("DBSIZE")? {
            self.key_count = self.key_count.saturating_add(count.unsigned_abs());
        }
        // Keep the sample from affecting the server's eviction order. Older servers do not support
        // this.
        let _ = probe.call("CLIENT NO-TOUCH ON");
        let deadline =
            Instant::now() + SAMPLE_TIME / u32::try_from(server_count).unwrap_or(u32::MAX);
        let sample_len_max = self.key_sizes.len() + SAMPLE_KEYS_MAX / server_count;
        let mut cursor = 0;
        while Instant::now() < deadline && self.key_sizes.len() < sample_len_max {
            cursor = self.sample_page(probe, cursor)?;
            if cursor == 0 {
                break;
            }
        }
        Ok(())
    }

    /// Samples the sizes of one `SCAN` page and returns the next cursor. A scan runs in hash order,
    /// so its first pages are an unbiased sample.
    fn sample_page(&mut self, probe: &mut Probe, cursor: u128) -> io::Result<u128> {
        let unexpected = || io::Error::other("unexpected reply to SCAN");
        let reply = probe.call(&format!("SCAN {cursor} COUNT 200 TYPE string"))?;
        let Value::Array(page) = reply else { return Err(unexpected()) };
        let [Value::Bulk(next), Value::Array(keys)] = &page[..] else { return Err(unexpected()) };
        let keys = keys
            .iter()
            .filter_map(|it| if let Value::Bulk(key) = it { Some(&key[..]) } else { None });
        let commands: Vec<Vec<&[u8]>> = keys.map(|key| vec![b"STRLEN", key]).collect();
        for (command, reply) in commands.iter().zip(probe.pipeline(&commands)?) {
            if let Value::Integer(len @ 1..=VALUE_BYTES_MAX) = reply {
                self.key_sizes.push(command[1].len());
                self.value_sizes.push(len as usize);
            }
        }
        String::from_utf8_lossy(next).parse().map_err(|_| unexpected())
    }

    /// Returns the derived command-line arguments, grouped with the names of the options that
    /// override them.
    pub fn arguments(&self) -> Vec<(&'static [&'static str], Vec<String>)> {
        let mut arguments: Vec<(&[&str], Vec<String>)> = Vec::new();
        if let Some(mix) = self.mix_arguments() {
            arguments.push((&["mix", "reads", "workload"], mix));
        }
        if self.client_count > 0 {
            let connections = self.client_count.min(CONNECTIONS_MAX);
            arguments.push((&["connections"], vec![format!("--connections={connections}")]));
        }
        if !self.key_sizes.is_empty() {
            let mean = |sizes: &[usize]| sizes.iter().sum::<usize>() as f64 / sizes.len() as f64;
            let entry_bytes = mean(&self.key_sizes) + mean(&self.value_sizes);
            let key_count = self.key_count.min((PAYLOAD_BYTES_MAX / entry_bytes) as u64).max(1);
            let key_bytes_min = format!("key:{key_count}").len();
            let key_sizes = self.key_sizes.iter().map(|&it| it.clamp(key_bytes_min, KEY_BYTES_MAX));
            let key_sizes = format_sizes(key_sizes.collect());
            let value_sizes = format_sizes(self.value_sizes.clone());
            arguments.push((&["keys"], vec![format!("--keys={key_count}")]));
            arguments.push((&["key_size"], vec![format!("--key-size={key_sizes}")]));
            arguments.push((&["value_size"], vec![format!("--value-size={value_sizes}")]));
        }
        arguments
    }

    /// Returns `--command` and `--mix` for the operations above 0.1 % of the calls, if any.
    fn mix_arguments(&self) -> Option<Vec<String>> {
        let total: f64 = self.calls.values().sum();
        let (mut arguments, mut weights) = (Vec::new(), Vec::new());
        for (commands, name, template) in OPERATIONS {
            let calls: f64 = commands.split(' ').filter_map(|it| self.calls.get(it)).sum();
            if calls > total / 1000.0 {
                weights.push(format!("{name}={calls}"));
                if !template.is_empty() {
                    arguments.push(format!("--command={name}={template}"));
                }
            }
        }
        arguments.push(format!("--mix={}", weights.join(",")));
        (!weights.is_empty()).then_some(arguments)
    }

    /// Describes the sample, and the commands above 1 % of the calls that the workload omits.
    pub fn describe(&self) -> String {
        let total: f64 = self.calls.values().sum();
        let known = || OPERATIONS.iter().flat_map(|(commands, ..)| commands.split(' '));
        let is_known = |name: &str| known().any(|it| it == name);
        let others =
            self.calls.iter().filter(|(name, calls)| !is_known(name) && **calls > total / 100.0);
        let others: Vec<String> =
            others.map(|(name, calls)| format!("{name} {:.0} %", calls / total * 100.0)).collect();
        let sampled = format!("{} of {} keys sampled", self.key_sizes.len(), self.key_count);
        let text = format!("{total:.0} calls since the server started, {sampled}");
        if others.is_empty() { text } else { format!("{text}; omitted: {}", others.join(", ")) }
    }
}

/// Formats a non-empty sample in the syntax of `--value-size`, preserving its mean.
fn format_sizes(mut sizes: Vec<usize>) -> String {
    sizes.sort_unstable();
    let mut counts = BTreeMap::<usize, usize>::new();
    for group in sizes.chunks(sizes.len().div_ceil(SIZE_GROUPS_MAX)) {
        *counts.entry(group.iter().sum::<usize>() / group.len()).or_default() += group.len();
    }
    if counts.len() == 1
        && let Some(size) = counts.keys().next()
    {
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
        let profile = WorkloadProfile {
            calls: calls.map(|(name, calls)| (name.to_owned(), calls)).into(),
            client_count: 7,
            key_count: 1 << 40,
            key_sizes: vec![3; 100],
            value_sizes: [vec![100; 90], vec![5_000; 10]].concat(),
        };
        let arguments: Vec<String> = profile.arguments().into_iter().flat_map(|it| it.1).collect();
        let expected = "--command=hset=HSET hash:{key} field {value} --mix=get=700,hset=100 \
            --connections=7 --keys=1810694 --key-size=11 --value-size=100:90,5000:10";
        assert_eq!(arguments.join(" "), expected);
        assert!(profile.describe().ends_with("omitted: xadd 20 %"));
    }
}
