//! `gridkv verify`: compares two live servers by value, expiry and consumer groups.
//!
//! A side with cold values is first read in the order of its logs, and equal digests settle a key.
//! Then both are scanned. A key that differs is a *suspect*, because the target may only lag. It is read
//! again until it matches, or until it has stayed the same on both sides for `STABLE_TIME`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::{Arg, ArgMatches, Command};
use gridkv_cluster::WallTime;
use gridkv_core::rdb::{self, Difference};
use gridkv_core::resp::Value;
use gridkv_core::types::hash::Fields;

use super::client::RETRY_INTERVAL;
use super::keys::{BATCH_KEYS_MAX, Cursor, KeyHash, unlisted};
use super::server::{Reading, Server};
use super::staging::is_staging_name;
use super::values::{Expiry, State, read_libraries};
use super::{
    Progress, Result, database_flag, describe_key, mapping, node_addresses, now, source_address,
    source_tls_flags,
};
use crate::aof::follow::{Key, Mapping};
use crate::cli::connection::request;
use crate::cli::{flag, print_line, required, switch};

/// A difference is real if neither side has changed for this long.
const STABLE_TIME: Duration = Duration::from_secs(3);
/// With more suspects than this, the scan waits for their verdicts.
const SUSPECT_COUNT_MAX: usize = 200_000;
/// The error of an expiry that was derived from a time to live, in milliseconds.
const RELATIVE_EXPIRY_ERROR: u64 = 1_000;

/// Returns the definition of the subcommand.
pub fn command() -> Command {
    let address = |name: &'static str, value, help| {
        Arg::new(name).value_name(value).required(true).help(help)
    };
    let timeout = "how long after the scan to wait for keys that keep changing";
    let strict = "also fails for delivery counts and idle consumers of streams, which Redis does not replicate";
    Command::new("verify")
        .about("compares the keys of two running servers, and names those that differ")
        .arg(address(
            "source",
            "SOURCE",
            "a Redis, Valkey or GridKV server, as for `gridkv import`",
        ))
        .arg(address("target", "TARGET", "another, with its password in GRIDKV_PASSWORD"))
        .arg(database_flag())
        .arg(
            flag("timeout", "DURATION", timeout)
                .value_parser(humantime::parse_duration)
                .default_value("30s"),
        )
        .arg(switch("strict", strict))
        .args(source_tls_flags())
}

/// Runs the subcommand. Fails with a message for the user.
pub fn run(matches: &ArgMatches) -> Result<(), String> {
    let mut verifier = Verifier {
        source: Server::connect(&[source_address(required(matches, "source"), matches)?])?,
        target: Server::connect(&node_addresses(required(matches, "target"))?)?,
        mapping: mapping(matches)?,
        timeout: matches.get_one("timeout").copied().unwrap_or_default(),
        is_strict: matches.get_flag("strict"),
        suspects: BTreeMap::new(),
        progress: Progress::default(),
        compared_count: 0,
        failed_count: 0,
    };
    verifier.scan_all()?;
    verifier.settle(0)?;
    verifier.compare_libraries()?;
    for server in
        [&mut verifier.source, &mut verifier.target].into_iter().filter(|it| it.expiry.is_none())
    {
        let client = &mut server.shards[0].1;
        if let Some((_, problem)) = unlisted(client, &[])? {
            print_line(&format!("unreadable on {}: {problem}", client.address().endpoint));
            verifier.failed_count += 1;
        }
    }
    let Verifier { compared_count, failed_count, .. } = verifier;
    if failed_count > 0 {
        return Err(format!("{failed_count} differences; the source has {compared_count} keys"));
    }
    print_line(&format!("no difference in {compared_count} keys"));
    Ok(())
}

/// A key that differed when it was last read.
struct Suspect {
    reason: String,
    /// False for a difference that only `--strict` rejects.
    is_serious: bool,
    fingerprints: [Option<u64>; 2],
    unchanged_since: Instant,
    is_confirmed: bool,
}

struct Verifier {
    source: Server,
    target: Server,
    mapping: Mapping,
    timeout: Duration,
    is_strict: bool,
    suspects: BTreeMap<Key, Suspect>,
    progress: Progress,
    compared_count: u64,
    failed_count: u64,
}

impl Verifier {
    fn scan_all(&mut self) -> Result {
        let mut databases = self.source.listed_databases()?;
        databases.extend(self.mapping.pairs().map(|it| it.0));
        databases.retain(|it| self.mapping.selects(*it));
        let mapped = databases.iter().map(|it| self.target_database(*it)).collect();
        self.source.read_logs(&databases, &mut self.progress)?;
        self.target.read_logs(&mapped, &mut self.progress)?;
        for database in databases {
            for shard in 0..self.source.shards.len() {
                let mut cursor = Cursor::default();
                while let Some(keys) = cursor.scan(&mut self.source.shards[shard].1, database)? {
                    self.compared_count += keys.len() as u64;
                    let unsettled = self.without_equal_digests(database, keys)?;
                    self.on_scanned(database, &unsettled)?;
                }
            }
            for shard in 0..self.target.shards.len() {
                let (mut cursor, mapped) = (Cursor::default(), self.target_database(database));
                while let Some(mut keys) = cursor.scan(&mut self.target.shards[shard].1, mapped)? {
                    // These belong to a running import, or expire after a killed one.
                    keys.retain(|it| !is_staging_name(it));
                    let names: Vec<&[u8]> = keys.iter().map(Vec::as_slice).collect();
                    let exists =
                        self.source.ask(database, &names, |key| [request(&[b"EXISTS", key])])?;
                    let extra =
                        keys.into_iter().zip(exists).filter(|it| it.1 != [Value::Integer(1)]);
                    self.on_scanned(database, &extra.map(|it| it.0).collect::<Vec<_>>())?;
                }
            }
        }
        Ok(())
    }

    /// Omits the keys that were read in the order of a log, and have the same digest on both sides.
    fn without_equal_digests(&mut self, database: u64, keys: Vec<Vec<u8>>) -> Result<Vec<Vec<u8>>> {
        let mapped = self.target_database(database);
        let (known, mut unsettled): (Vec<_>, Vec<_>) = keys.into_iter().partition(|name| {
            self.source.digests.contains_key(&KeyHash::of(database, name))
                || self.target.digests.contains_key(&KeyHash::of(mapped, name))
        });
        self.source.read_digests(database, &known)?;
        self.target.read_digests(mapped, &known)?;
        unsettled.extend(known.into_iter().filter(|name| {
            let expected = self.source.digests.get(&KeyHash::of(database, name));
            expected.is_none() || expected != self.target.digests.get(&KeyHash::of(mapped, name))
        }));
        Ok(unsettled)
    }

    fn target_database(&self, database: u64) -> u64 {
        self.mapping.target(database).map_or(database, |it| it.index() as u64)
    }

    fn on_scanned(&mut self, database: u64, keys: &[Vec<u8>]) -> Result {
        for keys in keys.chunks(BATCH_KEYS_MAX) {
            self.compare(database, &keys.iter().map(Vec::as_slice).collect::<Vec<_>>())?;
        }
        let (compared_count, suspect_count) = (self.compared_count, self.suspects.len());
        self.progress
            .show(|| format!("compared {compared_count} keys; {suspect_count} to check again"));
        if suspect_count > SUSPECT_COUNT_MAX { self.settle(SUSPECT_COUNT_MAX / 2) } else { Ok(()) }
    }

    /// Reads keys from both sides, and updates the suspects.
    fn compare(&mut self, database: u64, keys: &[&[u8]]) -> Result {
        let read_at = Instant::now();
        let expected = self.source.read(database, keys)?;
        let actual = self.target.read(self.target_database(database), keys)?;
        let has_redis_6 =
            [self.source.expiry, self.target.expiry].contains(&Some(Expiry::Relative));
        for (name, (expected, actual)) in keys.iter().zip(expected.iter().zip(&actual)) {
            let key = Key { database, name: name.to_vec() };
            let previous = self.suspects.remove(&key);
            let Some((reason, is_serious)) = difference(expected, actual, has_redis_6) else {
                continue;
            };
            let fingerprints =
                [expected, actual].map(|it| Some(it.as_ref().ok()?.as_ref()?.fingerprint));
            let unchanged = previous.filter(|it| it.fingerprints == fingerprints);
            let unchanged_since = unchanged.map_or_else(Instant::now, |it| it.unchanged_since);
            let is_confirmed = read_at >= unchanged_since + STABLE_TIME;
            self.suspects.insert(
                key,
                Suspect { reason, is_serious, fingerprints, unchanged_since, is_confirmed },
            );
        }
        Ok(())
    }

    /// Checks the suspects again until at most `count_max` are undecided.
    fn settle(&mut self, count_max: usize) -> Result {
        let deadline =
            Instant::now() + self.timeout.clamp(2 * STABLE_TIME, Duration::from_secs(1 << 30));
        while self.suspects.len() > count_max {
            let (started_at, keys) =
                (Instant::now(), Vec::from_iter(self.suspects.keys().cloned()));
            for keys in keys
                .chunk_by(|a, b| a.database == b.database)
                .flat_map(|it| it.chunks(BATCH_KEYS_MAX))
            {
                self.compare(
                    keys[0].database,
                    &keys.iter().map(|it| &it.name[..]).collect::<Vec<_>>(),
                )?;
            }
            let is_late = started_at >= deadline;
            for (key, suspect) in self.suspects.extract_if(.., |_, it| it.is_confirmed || is_late) {
                let is_failure = suspect.is_serious || self.is_strict;
                let verdict = match (is_failure, suspect.is_confirmed) {
                    (false, _) => "ignored",
                    (true, true) => "different",
                    (true, false) => "still changing",
                };
                print_line(&format!(
                    "{verdict}: {}: {}",
                    describe_key(key.database, &key.name),
                    suspect.reason
                ));
                self.failed_count += u64::from(is_failure);
            }
            let count = self.suspects.len();
            if count > 0 {
                self.progress
                    .show(|| format!("the scan is complete; waiting for {count} keys to settle"));
                std::thread::sleep(RETRY_INTERVAL.max(started_at.elapsed()));
            }
        }
        Ok(())
    }

    fn compare_libraries(&mut self) -> Result {
        let (expected, actual) = (
            read_libraries(&mut self.source.shards[0].1)?,
            read_libraries(&mut self.target.shards[0].1)?,
        );
        // A target that receives only some databases may have the libraries of other sources.
        let extra = actual.iter().filter(|_| self.mapping.selects_all());
        for name in expected.iter().chain(extra).map(|(name, _)| name).collect::<BTreeSet<_>>() {
            let reason = match (expected.get(name), actual.get(name)) {
                (Some(one), Some(other)) if one == other => continue,
                (Some(_), Some(_)) => "the code differs",
                (Some(_), None) => "missing on the target",
                (None, _) => "only on the target",
            };
            print_line(&format!("different: function library {name:?}: {reason}"));
            self.failed_count += 1;
        }
        Ok(())
    }
}

/// Describes how a key differs, and whether that is serious.
pub fn difference(
    expected: &Reading,
    actual: &Reading,
    has_redis_6: bool,
) -> Option<(String, bool)> {
    fn live(reading: &Reading) -> Result<Option<&State>, &String> {
        let is_empty = |it: &State| matches!(&it.value, rdb::Value::Hash(hash) if Fields::new(hash).live_count(now()) == 0);
        Ok(reading.as_ref()?.as_ref().filter(|it| !is_empty(it)))
    }
    let (expected, actual) = match (live(expected), live(actual)) {
        (Err(problem), _) => {
            return Some((format!("cannot be read from the source: {problem}"), true));
        }
        (_, Err(problem)) => {
            return Some((format!("cannot be read from the target: {problem}"), true));
        }
        (Ok(None), Ok(None)) => return None,
        (Ok(Some(_)), Ok(None)) => return Some(("missing on the target".to_owned(), true)),
        (Ok(None), Ok(Some(_))) => return Some(("only on the target".to_owned(), true)),
        (Ok(Some(expected)), Ok(Some(actual))) => (expected, actual),
    };
    let difference = rdb::compare(&expected.value, &actual.value, now());
    let is_serious = match difference {
        None | Some(Difference::Deliveries) => false,
        Some(Difference::StreamCounters) => !has_redis_6,
        Some(_) => true,
    };
    let tolerance = if has_redis_6 { RELATIVE_EXPIRY_ERROR } else { 0 };
    // GridKV lowers expiry times that are thousands of years away.
    let [one, other] = [expected, actual]
        .map(|it| it.expires_at.map_or(u64::MAX, |at| WallTime::from_millis(at).as_millis()));
    if !is_serious && one.abs_diff(other) > tolerance {
        return Some(("the expiry times differ".to_owned(), true));
    }
    difference.map(|it| (it.to_string(), is_serious))
}
