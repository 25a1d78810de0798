//! Samples the commands and the keys of a running server, without modifying it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use std::{io, thread};

use gridkv_core::resp::Value;

use super::super::discovery::discover;
use super::super::probe::{Info, Probe};
use super::{Calls, TypeSample, WorkloadProfile};
use crate::drivers::TargetError;
use crate::options::Routing;

/// Sampling stops after this many keys or this much time, in total over all primaries.
const SAMPLE_KEYS_MAX: usize = 10_000;
const SAMPLE_TIME: Duration = Duration::from_secs(3);

/// One element is read from at most this many keys of each type.
const ELEMENT_COUNT_MAX: usize = 200;

/// The mix is that of the calls during this time, if there are enough of them.
const OBSERVATION_TIME: Duration = Duration::from_secs(1);
const OBSERVED_CALLS_MIN: f64 = 200.0;

/// For each type: the command that returns the length of a key, and the one that returns an
/// element, with the arguments that follow the key.
const TYPES: [(&str, &str, &str); 6] = [
    ("string", "STRLEN", ""),
    ("hash", "HLEN", "HRANDFIELD 1 WITHVALUES"),
    ("list", "LLEN", "LINDEX 0"),
    ("set", "SCARD", "SRANDMEMBER"),
    ("zset", "ZCARD", "ZRANDMEMBER"),
    ("stream", "XLEN", "XRANGE - + COUNT 1"),
];

/// Connection and administration commands, which are not part of a workload.
const ADMIN_COMMANDS: &str = "acl asking auth bgrewriteaof bgsave client cluster command config \
    dbsize discard echo flushall flushdb function gridkv hello info lastsave latency memory monitor \
    multi ping psync quit readonly replconf role save scan script select slowlog time unwatch";

impl WorkloadProfile {
    /// Samples the server at `url`, or all primaries of its cluster. Takes up to about four seconds.
    ///
    /// # Errors
    ///
    /// Fails if a server is unreachable or rejects a command.
    pub fn sample(url: &str) -> Result<Self, TargetError> {
        let (address, _) = discover(url, Routing::Auto, None)?;
        let open = |index| Probe::open(&address, index);
        let mut probes: Vec<_> =
            (0..address.endpoints.len()).map(open).collect::<Result<_, _>>()?;
        let mut profile = Self::default();
        let sampled = profile.sample_servers(&mut probes, address.database);
        sampled
            .map_err(|it| TargetError::Refused { target: address.name(), text: it.to_string() })?;
        Ok(profile)
    }

    fn sample_servers(&mut self, probes: &mut [Probe], database: u16) -> io::Result<()> {
        let before = read_calls(probes)?;
        thread::sleep(OBSERVATION_TIME);
        (self.calls, self.is_live) = choose_calls(&before, read_calls(probes)?);
        let server_count = probes.len();
        for probe in probes {
            let info = probe.info("INFO clients")?;
            let clients = info.get("connected_clients").and_then(|it| it.parse::<u64>().ok());
            // Do not count the probe itself.
            self.client_count =
                self.client_count.saturating_add(clients.unwrap_or(0).saturating_sub(1));
            self.has_other_databases |=
                has_other_databases(&probe.info("INFO keyspace")?, database);
            if let Value::Integer(count) = probe.call("DBSIZE")? {
                self.key_count = self.key_count.saturating_add(count.unsigned_abs());
            }
            self.sample_keys(probe, server_count)?;
        }
        Ok(())
    }

    /// A scan runs in hash order, so its first pages are an unbiased sample.
    fn sample_keys(&mut self, probe: &mut Probe, server_count: usize) -> io::Result<()> {
        // Keep the sample from affecting the server's eviction order. Older servers do not support
        // this.
        let _ = probe.call("CLIENT NO-TOUCH ON");
        let deadline =
            Instant::now() + SAMPLE_TIME / u32::try_from(server_count).unwrap_or(u32::MAX);
        let count_max = self.sampled_count() + SAMPLE_KEYS_MAX / server_count;
        let mut cursor = 0;
        loop {
            let unexpected = || io::Error::other("unexpected reply to SCAN");
            let reply = probe.call(&format!("SCAN {cursor} COUNT 200"))?;
            let Value::Array(page) = reply else { return Err(unexpected()) };
            let [Value::Bulk(next), keys] = &page[..] else { return Err(unexpected()) };
            self.sample_page(probe, &strings(keys))?;
            cursor = String::from_utf8_lossy(next).parse::<u128>().map_err(|_| unexpected())?;
            if cursor == 0 || Instant::now() >= deadline || self.sampled_count() >= count_max {
                return Ok(());
            }
        }
    }

    fn sample_page(&mut self, probe: &mut Probe, keys: &[&[u8]]) -> io::Result<()> {
        let mut by_type = BTreeMap::<String, Vec<&[u8]>>::new();
        for (key, reply) in keys.iter().zip(for_each_key(probe, "TYPE", keys)?) {
            if let Value::Simple(name) | Value::Bulk(name) = reply {
                by_type.entry(name.escape_ascii().to_string()).or_default().push(key);
            }
        }
        // These keys have been deleted since the scan.
        by_type.remove("none");
        for (name, keys) in by_type {
            let commands = TYPES.iter().find(|it| it.0 == name);
            self.types.entry(name).or_default().add(
                probe,
                &keys,
                commands.map(|it| (it.1, it.2)),
            )?;
        }
        Ok(())
    }
}

impl TypeSample {
    /// Adds keys of this type. `commands` are those of [`TYPES`], if the type is known.
    fn add(
        &mut self,
        probe: &mut Probe,
        keys: &[&[u8]],
        commands: Option<(&str, &str)>,
    ) -> io::Result<()> {
        self.key_sizes.extend(keys.iter().map(|it| it.len()));
        let Some((length, element)) = commands else { return Ok(()) };
        for reply in for_each_key(probe, length, keys)? {
            if let Value::Integer(len @ 0..) = reply {
                self.lengths.push(len as usize);
            }
        }
        if element.is_empty() {
            return Ok(());
        }
        let wanted = ELEMENT_COUNT_MAX.saturating_sub(self.element_sizes.len()).min(keys.len());
        for reply in for_each_key(probe, element, &keys[..wanted])? {
            // The name of a field or the ID of an entry precedes the rest of an element.
            let parts = strings(&reply);
            let values = parts.iter().rev().step_by(2).take((parts.len() / 2).max(1));
            self.element_sizes.extend(values.map(|it| it.len()).reduce(|a, b| a + b));
        }
        Ok(())
    }
}

/// Runs a command for each key, which becomes its first argument. A key that has changed its type
/// meanwhile is the only error that is tolerated.
fn for_each_key(probe: &mut Probe, command: &str, keys: &[&[u8]]) -> io::Result<Vec<Value>> {
    let words: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
    let commands: Vec<_> =
        keys.iter().map(|key| [&[words[0], key], &words[1..]].concat()).collect();
    let replies = probe.pipeline(&commands)?;
    let error = replies.iter().find_map(|reply| match reply {
        Value::Error(text) if !text.starts_with(b"WRONGTYPE") => {
            Some(text.escape_ascii().to_string())
        }
        _ => None,
    });
    error.map_or(Ok(replies), |text| Err(io::Error::other(format!("{command}: {text}"))))
}

fn strings(value: &Value) -> Vec<&[u8]> {
    match value {
        Value::Bulk(bytes) => vec![bytes],
        Value::Array(items) => items.iter().flat_map(strings).collect(),
        _ => Vec::new(),
    }
}

fn has_other_databases(keyspace: &Info, database: u16) -> bool {
    let is_other = |name: &str| name.starts_with("db") && *name != format!("db{database}");
    keyspace.iter().any(|(name, counts)| is_other(name) && !counts.starts_with("keys=0,"))
}

/// Returns the call counts since the servers started.
fn read_calls(probes: &mut [Probe]) -> io::Result<Calls> {
    let mut calls = Calls::new();
    for probe in probes {
        for (name, stats) in probe.info("INFO commandstats")? {
            let name = name.trim_start_matches("cmdstat_").split('|').next().unwrap_or_default();
            let count =
                stats.split(',').find_map(|it| it.strip_prefix("calls=")?.parse::<u64>().ok());
            if !ADMIN_COMMANDS.split(' ').any(|it| it == name) {
                *calls.entry(name.escape_debug().to_string()).or_default() +=
                    count.unwrap_or(0) as f64;
            }
        }
    }
    Ok(calls)
}

/// Returns the calls between two readings and true, or the totals and false if the server was
/// nearly idle. The totals omit the commands that an earlier sample would have added to them.
fn choose_calls(before: &Calls, mut after: Calls) -> (Calls, bool) {
    let growth = |(name, count): (&String, &f64)| {
        (name.clone(), (count - before.get(name).unwrap_or(&0.0)).max(0.0))
    };
    let recent: Calls = after.iter().map(growth).collect();
    if recent.values().sum::<f64>() >= OBSERVED_CALLS_MIN {
        return (recent, true);
    }
    for command in TYPES.iter().flat_map(|it| [it.1, it.2]).chain(["TYPE"]) {
        after.remove(&command.split(' ').next().unwrap_or_default().to_lowercase());
    }
    (after, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn current_calls_are_preferred_to_totals() {
        let calls = |get, hlen| Calls::from([("get".to_owned(), get), ("hlen".to_owned(), hlen)]);
        assert_eq!(choose_calls(&calls(9e6, 5.0), calls(9e6, 505.0)), (calls(0.0, 500.0), true));
        let totals = Calls::from([("get".to_owned(), 9e6)]);
        assert_eq!(choose_calls(&calls(9e6, 5.0), calls(9e6, 6.0)), (totals, false));
    }
}
