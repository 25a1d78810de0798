//! Writes whole keys to a node, and reports those that it cannot.
//!
//! A key is written exactly or not at all: with one request, or through `Staging`. Every request can
//! be repeated after an unknown outcome. If existing keys are kept, such a repeated write may count
//! its own key as one of them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use gridkv_cluster::WallTime;
use gridkv_cluster::model::token::database::{Database, is_reserved};
use gridkv_core::KEY_BYTES_MAX;
use gridkv_core::rdb::{Value, dump};
use gridkv_core::resp;
use gridkv_core::types::hash::Fields;

use super::client::{Client, Evictions};
use super::source::{PART_BYTES_MAX, Parts};
use super::staging::{Incomplete, Outcome, Staging, staging_name};
use super::{INTERRUPTED, Result, Stop, describe_key, log, now};
use crate::aof::RecoveredKey;
use crate::aof::follow::{Key, Mapping};
use crate::cli::connection::{Address, request};

/// Maximum number of requests and of bytes sent before their replies are read.
pub(super) const BATCH_REQUESTS_MAX: usize = 1_024;
pub(super) const BATCH_BYTES_MAX: usize = 2 << 20;
/// A larger collection is sent in pieces, so that no request occupies a core for long.
const PIECE_BYTES_MAX: usize = 1 << 20;
/// The maximum value size of Redis, in bytes.
const VALUE_BYTES_MAX: usize = 512 << 20;
/// The reason for skipping a value that exceeds the node's limit.
const TOO_LARGE: &str = "larger than the node's --max-value";

/// The category of the keys that the target has evicted.
pub(super) const EVICTED: &str = "evicted by the node";

/// What a [`Loader`] has done with the keys that it was given.
#[derive(Default)]
pub struct Report {
    /// The number of keys that were written.
    pub written_count: u64,
    pub(super) replayed_count: u64,
    /// The number of keys that had expired.
    pub expired_count: u64,
    /// The number of keys that were not written because they exist.
    pub kept_count: u64,
    /// The number of keys in slots that the source was still importing.
    pub(super) hidden_count: u64,
    /// Counts by category.
    pub skipped: BTreeMap<String, u64>,
}

impl Report {
    /// Returns the counts as a sentence.
    pub fn summary(&self) -> String {
        let mut text = format!("{} keys were written", self.written_count);
        if self.replayed_count > 0 {
            text.push_str(&format!(" after replaying {} commands", self.replayed_count));
        }
        if self.expired_count > 0 {
            text.push_str(&format!("; {} had expired", self.expired_count));
        }
        if self.kept_count > 0 {
            text.push_str(&format!("; {} existing keys were kept", self.kept_count));
        }
        if self.hidden_count > 0 {
            text.push_str(&format!(
                "; {} belonged to an unfinished slot migration",
                self.hidden_count
            ));
        }
        let skipped = self.skipped.iter().map(|(category, count)| format!("{category} ({count})"));
        if !self.skipped.is_empty() {
            text.push_str(&format!("; skipped: {}", skipped.collect::<Vec<_>>().join(", ")));
        }
        text
    }

    /// Returns the number of keys that could not be written.
    pub fn skipped_count(&self) -> u64 {
        self.skipped.values().sum()
    }

    pub(super) fn skip(&mut self, category: &str, description: &str) {
        *self.skipped.entry(category.to_owned()).or_default() += 1;
        log(&format!("skipped {description}"));
    }
}

/// Writes keys in batches. Call [`Loader::confirm`] at the end.
pub struct Loader {
    /// The connection to the target.
    pub client: Client,
    /// The outcome so far.
    pub report: Report,
    /// The keys that were skipped since the caller last cleared this.
    pub skipped_keys: Vec<Key>,
    /// The node's maximum value size, or that of Redis if it is unknown.
    pub(super) value_bytes_max: usize,
    /// True to leave a key unchanged if it exists.
    pub keeps_existing: bool,
    /// The keys that were left unchanged since the caller last cleared this.
    pub kept_keys: Vec<Key>,
    /// Once this is set, the collection that is being sent is discarded, and its write fails.
    pub is_interrupted: Arc<AtomicBool>,
    mapping: Mapping,
    /// Requests for keys of one database.
    batch: Vec<(Key, Vec<u8>)>,
    batch_bytes: usize,
    /// The number of keys that each process of the target had evicted when it was last asked.
    evictions: BTreeMap<String, u64>,
}

impl Loader {
    /// Connects to the first reachable address, as the client `name`.
    pub fn connect(addresses: &[Address], name: &str, mapping: &Mapping) -> Result<Self> {
        let mut client = Client::connect_writer(addresses, name)?;
        let limit = client.setting("proto-max-bulk-len")?.and_then(|it| it.parse().ok());
        let mut loader = Self {
            client,
            report: Report::default(),
            skipped_keys: Vec::new(),
            value_bytes_max: limit.unwrap_or(usize::MAX).min(VALUE_BYTES_MAX),
            keeps_existing: false,
            kept_keys: Vec::new(),
            is_interrupted: Arc::default(),
            mapping: mapping.clone(),
            batch: Vec::new(),
            batch_bytes: 0,
            evictions: BTreeMap::new(),
        };
        loader.evictions = loader.client.evictions()?.counts;
        Ok(loader)
    }

    /// Counts the keys that any member of the target has evicted since the previous call as skipped.
    /// Returns false if there may be more, because a process has not answered or is still evicting. Fails if one
    /// has restarted, which resets its count.
    pub(super) fn count_evictions(&mut self) -> Result<bool> {
        let Evictions { counts, is_partial, is_unfinished, is_enabled } =
            self.client.evictions()?;
        if is_enabled && !is_partial && self.evictions.keys().any(|run| !counts.contains_key(run)) {
            return Err(Stop::CopyAgain(format!(
                "cannot be sure that no key was {EVICTED}: a process of the target has restarted"
            )));
        }
        for (run, count) in counts {
            let before = self.evictions.insert(run, count).unwrap_or(0);
            if count > before {
                *self.report.skipped.entry(EVICTED.to_owned()).or_default() += count - before;
            }
        }
        Ok(!is_enabled || !(is_partial || is_unfinished))
    }

    /// Writes the remaining keys, and counts those that the target has evicted as skipped. Fails if it may have
    /// lost others, in a restart or by an eviction that it cannot report.
    pub fn confirm(&mut self) -> Result {
        self.flush()?;
        self.client.await_evictions()?;
        self.client.check_run()?;
        if self.count_evictions()? {
            return Ok(());
        }
        Err(format!(
            "cannot be sure that no key was {EVICTED}: a process of the target \
             is still evicting or does not answer; turn eviction off during the import"
        )
        .into())
    }

    /// Returns the database of the target for one of the source.
    pub fn target(&self, database: u64) -> Option<u64> {
        self.mapping.target(database).map(|it| it.index() as u64)
    }

    /// Writes a key of the source, unless it has expired or its database is excluded.
    pub fn write(&mut self, recovered: RecoveredKey) -> Result {
        self.write_parts(recovered, &mut std::iter::empty())
    }

    /// Returns the size of one request for a large collection. `RESTORE` limits the number of fields, to
    /// one per 16 bytes of the maximum value size.
    fn piece_bytes(&self) -> usize {
        PIECE_BYTES_MAX.min(self.value_bytes_max / 8)
    }

    /// Returns how much of a collection should be read at once. Each part is sorted before it is sent.
    pub(super) fn part_bytes(&self) -> usize {
        self.piece_bytes() * (PART_BYTES_MAX / PIECE_BYTES_MAX)
    }

    /// Like [`Loader::write`], for a value that may continue in `later`.
    pub(super) fn write_parts(&mut self, recovered: RecoveredKey, later: Parts<'_>) -> Result {
        let mut later = later.peekable();
        let is_whole = later.peek().is_none();
        let RecoveredKey { database, key: name, value, expires_at } = recovered;
        let (key, now) = (Key { database, name }, now());
        if !self.mapping.selects(database) {
            return Ok(());
        }
        let expires_at = expires_at.map(|at| WallTime::from_millis(at).as_millis());
        if expires_at.is_some_and(|at| at <= now.as_millis())
            || is_whole
                && matches!(&value, Ok(Value::Hash(hash)) if Fields::new(hash).live_count(now) == 0)
        {
            self.report.expired_count += 1;
            return Ok(());
        }
        let target = self.mapping.target(database);
        let key_bytes_max = KEY_BYTES_MAX - target.unwrap_or(Database::ZERO).prefix().len();
        let (category, reason) = match value {
            _ if target.is_none() => {
                (format!("database {database}"), "no such database; see --database".to_owned())
            }
            Err(reason) => ("not reproducible".to_owned(), reason),
            Ok(Value::Other(kind)) => (kind.to_owned(), format!("unsupported type: {kind}")),
            Ok(_) if is_reserved(&key.name) => ("reserved".into(), "the name is reserved".into()),
            Ok(_) if key.name.len() > key_bytes_max => {
                ("too large".to_owned(), format!("the key exceeds {key_bytes_max} bytes"))
            }
            Ok(value) if is_whole => return self.write_value(key, value, expires_at),
            Ok(value) => return self.write_staged(key, value, &mut later, expires_at),
        };
        self.skip_key(key, &category, &reason);
        Ok(())
    }

    /// Deletes keys of a database of the source from the target.
    pub(super) fn delete<'k>(
        &mut self,
        database: u64,
        names: impl Iterator<Item = &'k [u8]>,
    ) -> Result {
        let Some(target) = self.mapping.target(database) else { return Ok(()) };
        let is_valid =
            |it: &&[u8]| !is_reserved(it) && target.prefix().len() + it.len() <= KEY_BYTES_MAX;
        let requests: Vec<_> =
            names.filter(is_valid).map(|name| request(&[b"DEL", name])).collect();
        let requests: Vec<&[u8]> = requests.iter().map(Vec::as_slice).collect();
        let error =
            self.client.repeat(target.index() as u64, &requests)?.into_iter().find_map(Result::err);
        error.map_or(Ok(()), |it| {
            Err(format!("{} refused DEL: {it}", self.client.address().endpoint).into())
        })
    }

    /// Returns how many of these keys of a database of the source exist on the target.
    pub fn count_existing(&mut self, database: u64, names: &[&[u8]]) -> Result<u64> {
        Ok(self.exists(database, names)?.into_iter().map(u64::from).sum())
    }

    /// Returns true for each of these keys of a database of the source that exists on the target.
    pub(super) fn exists(&mut self, database: u64, names: &[&[u8]]) -> Result<Vec<bool>> {
        let Some(target) = self.target(database) else { return Ok(vec![false; names.len()]) };
        let requests: Vec<_> = names.iter().map(|name| request(&[b"EXISTS", name])).collect();
        let requests: Vec<&[u8]> = requests.iter().map(Vec::as_slice).collect();
        let replies: Result<Vec<_>, _> =
            self.client.repeat(target, &requests)?.into_iter().collect();
        let endpoint = &self.client.address().endpoint;
        let replies = replies.map_err(|error| format!("{endpoint} refused EXISTS: {error}"))?;
        Ok(replies.iter().map(|it| *it == resp::Value::Integer(1)).collect())
    }

    /// Loads a function library.
    pub(super) fn write_library(&mut self, name: &str, source: &[u8]) -> Result {
        if let Err(error) = self.client.call(0, &[b"FUNCTION", b"LOAD", b"REPLACE", source])? {
            self.report.skip("function library", &format!("function library {name:?}: {error}"));
        }
        Ok(())
    }

    fn write_value(&mut self, key: Key, value: Value, expires_at: Option<u64>) -> Result {
        let has_pieces = match &value {
            Value::Hash(hash) => hash.len() > self.piece_bytes(),
            Value::Collection(contents) => contents.bytes() > self.piece_bytes(),
            _ => false,
        };
        if has_pieces {
            return self.write_staged(key, value, &mut std::iter::empty(), expires_at);
        }
        let expires_at = expires_at.map(|at| at.to_string());
        let request = match value {
            Value::String(value) if value.len() > self.value_bytes_max => {
                self.skip_key(key, "too large", TOO_LARGE);
                return Ok(());
            }
            Value::String(value) => {
                let mut args = vec![b"SET", &key.name[..], &value];
                args.extend(expires_at.iter().flat_map(|time| [b"PXAT", time.as_bytes()]));
                args.extend(self.keeps_existing.then_some(&b"NX"[..]));
                request(&args)
            }
            value => {
                let (payload, time) = (dump(&value, now()), expires_at.as_deref().unwrap_or("0"));
                let mut args =
                    vec![b"RESTORE", &key.name[..], time.as_bytes(), &payload, b"ABSTTL"];
                args.extend((!self.keeps_existing).then_some(&b"REPLACE"[..]));
                request(&args)
            }
        };
        self.enqueue(key, request)
    }

    /// Writes a hash or another collection in parts.
    fn write_staged(
        &mut self,
        key: Key,
        first: Value,
        later: Parts<'_>,
        expires_at: Option<u64>,
    ) -> Result {
        if self.keeps_existing && self.count_existing(key.database, &[&key.name])? > 0 {
            self.on_kept(key);
            return Ok(());
        }
        let staging = Staging {
            database: self.target(key.database).unwrap_or(0),
            piece_bytes: self.piece_bytes(),
            client: &mut self.client,
            name: staging_name(&key.name),
            value_bytes_max: self.value_bytes_max,
            keeps_existing: self.keeps_existing,
            is_interrupted: &self.is_interrupted,
        };
        match staging.write(&key.name, &mut std::iter::once(Ok(first)).chain(later), expires_at) {
            Ok(Outcome::Written) => self.on_written(key.database),
            Ok(Outcome::Kept) => self.on_kept(key),
            Ok(Outcome::Expired) => self.report.expired_count += 1,
            Err(Incomplete::Refused(error)) => self.on_refused(key, &error)?,
            Err(Incomplete::TooLarge) => self.skip_key(key, "too large", TOO_LARGE),
            Err(Incomplete::Unsupported(kind)) => {
                self.skip_key(key, kind, &format!("unsupported type: {kind}"));
            }
            Err(Incomplete::Interrupted) => return Err(INTERRUPTED.to_owned().into()),
            Err(Incomplete::Stopped(stop)) => return Err(stop),
        }
        Ok(())
    }

    /// Queues the write of a key, and sends the batch if it is full.
    fn enqueue(&mut self, key: Key, request: Vec<u8>) -> Result {
        if self.batch.first().is_some_and(|it| it.0.database != key.database) {
            self.flush()?;
        }
        self.batch_bytes += request.len();
        self.batch.push((key, request));
        let is_full = self.batch.len() >= BATCH_REQUESTS_MAX || self.batch_bytes >= BATCH_BYTES_MAX;
        if is_full { self.flush() } else { Ok(()) }
    }

    /// Sends the queued writes and waits for their replies.
    pub fn flush(&mut self) -> Result {
        let batch = std::mem::take(&mut self.batch);
        self.batch_bytes = 0;
        let Some(database) = batch.first().and_then(|it| self.target(it.0.database)) else {
            return Ok(());
        };
        let requests: Vec<&[u8]> = batch.iter().map(|it| &it.1[..]).collect();
        let replies = self.client.repeat(database, &requests)?;
        for ((key, _), reply) in batch.into_iter().zip(replies) {
            match reply {
                Ok(resp::Value::Null) => self.on_kept(key),
                Err(error) if error.starts_with("BUSYKEY") => self.on_kept(key),
                Ok(_) => self.on_written(key.database),
                Err(error) => self.on_refused(key, &error)?,
            }
        }
        Ok(())
    }

    fn on_kept(&mut self, key: Key) {
        self.report.kept_count += 1;
        self.kept_keys.push(key);
    }

    fn on_written(&mut self, database: u64) {
        self.report.written_count += 1;
        let target = self.target(database).filter(|it| !self.client.filled_databases.contains(it));
        self.client.filled_databases.extend(target);
    }

    /// Skips a key if the error is about its value, and fails otherwise.
    fn on_refused(&mut self, key: Key, error: &str) -> Result {
        if ["invalid bulk length", "max_value", "too big request"]
            .iter()
            .any(|it| error.contains(it))
        {
            self.skip_key(key, "too large", TOO_LARGE);
        } else if error.contains("Bad data format") {
            self.skip_key(key, "malformed", "the value is malformed");
        } else {
            let (endpoint, key) = (&self.client.address().endpoint, self.describe(&key));
            return Err(format!("{endpoint} rejected {key}: {error}").into());
        }
        Ok(())
    }

    /// Names a key of the source, and its database on the target if that is another one.
    fn describe(&self, key: &Key) -> String {
        let name = describe_key(key.database, &key.name);
        match self.target(key.database) {
            Some(target) if target != key.database => {
                format!("{name} (database {target} of the target)")
            }
            _ => name,
        }
    }

    /// Reports a key as skipped.
    pub fn skip_key(&mut self, key: Key, category: &str, reason: &str) {
        self.report.skip(category, &format!("{}: {reason}", self.describe(&key)));
        self.skipped_keys.push(key);
    }
}
