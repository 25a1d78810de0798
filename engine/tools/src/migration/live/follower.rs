//! Applies the dump and the stream of one primary to the target.
//!
//! Commands are sent in rounds. The journal records the end of a round before it is sent, and its
//! outcome afterwards. After a restart, the commands in between count as unknown, which makes their
//! keys stale.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use gridkv_cluster::WallTime;
use gridkv_core::rdb::Entry;
use gridkv_core::resp::Value;

use super::observer::{Copies, Observer};
use super::state::{Command, Journal, StreamReader, record_library};
use super::{Shard, delete_library};
use crate::aof::RecoveredKey;
use crate::aof::follow::{Key, Step, Write, plan};
use crate::cli::connection::{printable, request, text_of};
use crate::migration::loader::{BATCH_REQUESTS_MAX, Loader};
use crate::migration::source::Source;
use crate::migration::topology::{self, RESHARDED};
use crate::migration::{Result, Stop, describe_key, file_error, log, now, transaction};

/// How far the clocks of the target's nodes may differ from that of the node in use.
const CLOCK_MARGIN: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const IDLE_INTERVAL: Duration = Duration::from_millis(3);
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The number of keys of the dump between two commits of the journal.
const COMMIT_KEY_COUNT: u64 = 16 * BATCH_REQUESTS_MAX as u64;
/// While clients write, copying stale keys takes at most one part in this many of the time.
const COPY_SHARE: u32 = 4;

/// Stands for the offset of a write that is not in the stream.
const CORRECTION: u64 = u64::MAX;

struct Follower<'a> {
    shard: &'a Shard,
    loader: Loader,
    observer: Observer<'a>,
    journal: Journal,
    stream: StreamReader,
    /// The commands up to this offset may have been sent by an earlier process.
    doubtful_end: u64,
    /// Values that wait for the stream to reach their offsets.
    copies: VecDeque<Copies>,
    copy_at: Instant,
    /// Offsets that the source has reported and the stream has not reached, with when they were asked for.
    polls: VecDeque<(Instant, u64)>,
    /// How far the clock of the target is ahead.
    clock_offset: Duration,
    /// The commands whose refusal has been reported.
    refused: BTreeSet<Vec<u8>>,
}

pub(super) fn run(shard: &Shard, dump: &Source, name: &str, data_stamp: &str) -> Result {
    let disk_error = |error: io::Error| file_error(&shard.directory, error);
    let journal = Journal::open(&shard.directory, dump.stream_database).map_err(disk_error)?;
    let mut loader = Loader::connect(&shard.options.nodes, name, &shard.options.mapping)?;
    if loader.client.data_stamp != data_stamp {
        return Err(Stop::CopyAgain("the target has restarted".to_owned()));
    }
    if journal.position.loaded_count > 0 {
        loader.client.filled_databases =
            shard.options.mapping.pairs().map(|it| it.1.index() as u64).collect();
        loader.client.on_break();
    }
    let mut follower = Follower {
        shard,
        loader,
        observer: Observer::new(shard),
        stream: StreamReader::open(&shard.directory, journal.position.applied)
            .map_err(disk_error)?,
        doubtful_end: journal.position.sent,
        journal,
        copies: VecDeque::new(),
        copy_at: Instant::now(),
        polls: VecDeque::new(),
        clock_offset: Duration::ZERO,
        refused: BTreeSet::new(),
    };
    follower.load(dump)?;
    follower.follow()
}

impl Follower<'_> {
    fn load(&mut self, dump: &Source) -> Result {
        let position = self.journal.position;
        self.shard.status().loaded_count = position.loaded_count;
        if dump.slot_imports != Default::default() {
            return Err(RESHARDED.to_owned().into());
        }
        if !position.has_libraries {
            dump.libraries
                .iter()
                .try_for_each(|it| self.apply_function(&[b"LOAD".into(), it.1.into()]))?;
            self.journal.position.has_libraries = true;
        }
        if position.loaded_count == dump.key_count {
            return self.commit();
        }
        let mut count = 0;
        dump.for_each_entry(self.loader.part_bytes(), |entry, later| -> Result {
            let Entry { database, key, value, expires_at } = entry;
            count += 1;
            if count <= position.loaded_count {
                return Ok(());
            }
            if self.shard.is_stopped() {
                return Err(super::interrupted());
            }
            let key = Key { database, name: key };
            let is_selected = self.shard.options.mapping.selects(database);
            let tracker = &mut self.journal.tracker;
            if is_selected {
                tracker.on_copied(&key, Some((&value, expires_at)));
            }
            let mut later = later.inspect(|part| match part {
                Ok(part) if is_selected => tracker.on_part_copied(&key, part),
                _ => {}
            });
            let first =
                RecoveredKey { database, key: key.name.clone(), value: Ok(value), expires_at };
            self.loader.write_parts(first, &mut later)?;
            if count % COMMIT_KEY_COUNT == 0 || count == dump.key_count {
                self.journal.position.loaded_count = count;
                self.commit()?;
            }
            self.shard.status().loaded_count = count;
            Ok(())
        })
    }

    /// Completes the pending writes of whole keys, and saves the journal.
    fn commit(&mut self) -> Result {
        self.loader.flush()?;
        self.loader.skipped_keys.drain(..).for_each(|key| self.journal.tracker.on_skipped(&key));
        if !self.loader.report.skipped.is_empty() && !self.shard.options.is_partial {
            let summary = self.loader.report.summary();
            let skipped = summary.rsplit("; ").next().unwrap_or_default();
            return Err(format!(
                "the import is incomplete ({skipped}); use --partial to continue without that"
            )
            .into());
        }
        self.journal.position.skipped_count += self.loader.report.skipped_count();
        self.loader.report.skipped.clear();
        let result =
            self.journal.commit().and_then(|()| self.stream.release(self.journal.position.applied));
        Ok(result.map_err(|error| file_error(&self.shard.directory, error))?)
    }

    fn follow(&mut self) -> Result {
        let (mut poll_at, mut check_at, mut polled_id) = (Instant::now(), Instant::now(), None);
        while !self.shard.is_stopped() {
            let started_at = Instant::now();
            let id = self.shard.status().replication_id.clone();
            if id != polled_id {
                // The new primary may never reach the offsets of the old one.
                self.polls.clear();
                polled_id = id;
            }
            if started_at >= check_at {
                self.check_target()?;
                check_at = Instant::now() + CHECK_INTERVAL;
            }
            if started_at >= poll_at {
                let _guard = self.shard.pausing.lock();
                let is_last = self.shard.is_ending.load(Ordering::Relaxed);
                if let Some(offset) = self.observer.offset(is_last)? {
                    self.polls.push_back((started_at, offset));
                    if is_last {
                        self.shard.status().ended_at.get_or_insert(started_at);
                    }
                }
                poll_at = Instant::now() + POLL_INTERVAL;
            }
            let received = self.shard.received.load(Ordering::Acquire);
            let limit = self.copies.front().map_or(u64::MAX, |it| it.offset);
            let commands = self.stream.read(received, limit).map_err(|error| {
                format!(
                    "cannot read the replication stream after offset {}: {error}",
                    self.journal.position.applied
                )
            })?;
            let is_idle = commands.is_empty();
            if !is_idle {
                self.apply(commands)?;
            }
            self.write_copies()?;
            self.report();
            self.read_copies()?;
            self.confirm()?;
            if is_idle {
                std::thread::sleep(IDLE_INTERVAL);
            }
        }
        Ok(())
    }

    /// Checks that the target has lost nothing, once it has all writes up to the last offset of the source.
    fn confirm(&mut self) -> Result {
        let status = self.shard.status().clone();
        if status.is_confirmed || status.ended_at.is_none() || status.exact_at <= status.ended_at {
            return Ok(());
        }
        let Some(mut keys) = self.observer.sample()? else { return Ok(()) };
        keys.retain(|key| !self.journal.tracker.may_be_missing(key, self.horizon()));
        let mut missing = Vec::new();
        for keys in keys.chunk_by(|a, b| a.database == b.database) {
            let names: Vec<_> = keys.iter().map(|it| &it.name[..]).collect();
            missing.extend(self.loader.exists(keys[0].database, &names)?.iter().map(|it| !it));
        }
        self.loader.confirm()?;
        self.check_target()?;
        let (horizon, mut missing) = (self.horizon(), missing.into_iter());
        keys.retain(|key| {
            missing.next() == Some(true) && !self.journal.tracker.may_be_missing(key, horizon)
        });
        if let Some(Key { database, name }) = keys.first() {
            let key = describe_key(*database, name);
            return Err(Stop::CopyAgain(format!("the target has lost {key}")));
        }
        self.shard.status().is_confirmed = true;
        Ok(())
    }

    /// Notices restarts and evictions, and reads the clock of the target.
    fn check_target(&mut self) -> Result {
        self.loader.client.check_run()?;
        self.loader.count_evictions()?;
        let asked_at = now().as_millis();
        if let Ok(Value::Array(time)) = self.loader.client.call(0, &[b"TIME"])? {
            let part =
                |at| time.get(at).and_then(|it| text_of(it).parse::<u64>().ok()).unwrap_or(0);
            let millis = part(0).saturating_mul(1_000).saturating_add(part(1) / 1_000);
            self.clock_offset = Duration::from_millis(millis.saturating_sub(asked_at));
        }
        self.commit()
    }

    /// Returns a time that no clock of the target has passed.
    fn horizon(&self) -> WallTime {
        now() + self.clock_offset + CLOCK_MARGIN
    }

    fn stale_count(&self) -> usize {
        self.journal.tracker.stale().len() + self.journal.tracker.approximate().len()
    }

    fn report(&mut self) {
        let (position, stale_count) = (self.journal.position, self.stale_count());
        let mut status = self.shard.status();
        let end =
            self.polls.back().map_or(0, |it| it.1).max(self.shard.received.load(Ordering::Acquire));
        while let Some(&(at, _)) = self.polls.front().filter(|it| it.1 <= position.applied) {
            self.polls.pop_front();
            status.passed_at = Some(at);
        }
        if status.idle_since.is_none() && status.passed_at > status.written_after {
            status.idle_since = status.passed_at;
        }
        if stale_count == 0 {
            status.exact_at = status.passed_at;
        }
        (status.lag_bytes, status.stale_count) =
            (end.saturating_sub(position.applied), stale_count);
        (status.written_count, status.skipped_count) =
            (self.loader.report.written_count, position.skipped_count);
    }

    /// Runs one round.
    fn apply(&mut self, commands: Vec<Command>) -> Result {
        let mut database = self.journal.position.database;
        let (mut steps, mut applied) = (Vec::new(), self.journal.position.applied);
        let now = now();
        for (end, args) in commands {
            let step = plan(args, database, &self.shard.options.mapping, now);
            match &step {
                Step::Select(selected) => database = *selected,
                Step::CopyAgain(name) => {
                    return Err(Stop::CopyAgain(format!("the source has run {name}")));
                }
                Step::Resharding => return Err(RESHARDED.to_owned().into()),
                Step::Write(it)
                    if !it
                        .is_within(|slot| topology::contains(&self.shard.slots, slot.number())) =>
                {
                    return Err(RESHARDED.to_owned().into());
                }
                Step::Unsupported(name, _) if !self.shard.options.is_partial => {
                    let (name, remedy) =
                        (printable(name.as_bytes()), "use --partial to continue without it");
                    return Err(
                        format!("the source has run {name}, which GridKV lacks; {remedy}").into()
                    );
                }
                _ => {}
            }
            steps.push((end, step));
            applied = end;
        }
        self.journal.position.sent = applied.max(self.doubtful_end);
        self.commit()?;
        let mut writes = Vec::new();
        for (end, step) in steps {
            if matches!(step, Step::Flush(_) | Step::Function(_)) {
                self.send(std::mem::take(&mut writes))?;
                self.on_client_write(end);
            }
            match step {
                Step::Write(write) => writes.push((end, write)),
                Step::Unsupported(name, write) => {
                    self.loader.report.skip("unsupported command", &printable(name.as_bytes()));
                    writes.push((end, write));
                }
                Step::Flush(databases) => self.flush(&databases)?,
                Step::Function(args) => self.apply_function(&args)?,
                _ => {}
            }
        }
        self.send(writes)?;
        (self.journal.position.applied, self.journal.position.database) = (applied, database);
        self.commit()
    }

    /// Records that a client has made the write that ends at `offset`.
    fn on_client_write(&self, offset: u64) {
        let polled_before = self.polls.iter().take_while(|it| it.1 < offset).last().map(|it| it.0);
        let mut status = self.shard.status();
        (status.written_after, status.idle_since) = (polled_before.or(status.passed_at), None);
        status.replayed_count += 1;
    }

    /// Sends each write at most once, and records the outcomes.
    fn send(&mut self, writes: Vec<(u64, Write)>) -> Result {
        let mut batches = BTreeMap::<u64, (Vec<usize>, Vec<Vec<u8>>)>::new();
        for (index, (end, write)) in writes.iter().enumerate() {
            let database = write.outputs.first().and_then(|it| self.loader.target(it.database));
            if let Some((args, database)) = write.request.as_ref().zip(database)
                && *end > self.doubtful_end
                && args.iter().all(|arg| arg.len() <= self.loader.value_bytes_max)
            {
                let encoded = request(&args.iter().map(Vec::as_slice).collect::<Vec<_>>());
                let (indexes, requests) = batches.entry(database).or_default();
                indexes.push(index);
                requests.push(encoded);
            }
        }
        let mut replies = vec![None; writes.len()];
        for (database, (indexes, requests)) in batches {
            let requests: Vec<&[u8]> = requests.iter().map(Vec::as_slice).collect();
            let outcomes = transaction::send(&mut self.loader.client, database, &requests)?;
            for (index, outcome) in indexes.into_iter().zip(outcomes) {
                replies[index] = outcome.map(|it| it.map(drop));
            }
        }
        let horizon = self.horizon();
        for ((end, write), reply) in writes.iter().zip(replies) {
            if *end != CORRECTION && !self.journal.tracker.is_expiration(write, horizon) {
                self.on_client_write(*end);
            }
            if let (Some(Err(error)), Some([name, ..])) = (&reply, write.request.as_deref())
                && self.journal.tracker.has_exact_inputs(write, horizon)
                && self.refused.insert(name.clone())
            {
                let name = printable(name).to_uppercase();
                log(&format!(
                    "warning: the target refuses a {name} of the application, so its keys are copied: {error}"
                ));
            }
            self.journal.tracker.on_write(write, reply == Some(Ok(())), horizon);
        }
        Ok(())
    }

    fn flush(&mut self, databases: &[u64]) -> Result {
        if !self.shard.slots.is_empty() {
            return Err(Stop::CopyAgain("a primary of the source was flushed".to_owned()));
        }
        self.loader.client.filled_databases.clear();
        for &database in databases {
            if let Some(target) = self.loader.target(database) {
                self.loader.client.require(target, &[b"FLUSHDB"])?;
            }
            self.journal.tracker.on_flush(database);
        }
        Ok(())
    }

    /// Applies a `FUNCTION` command to the libraries of the source, and leaves others on the target alone.
    fn apply_function(&mut self, args: &[Vec<u8>]) -> Result {
        let before = self.journal.tracker.libraries().clone();
        self.journal
            .tracker
            .on_function(args)
            .map_err(|error| format!("the source has run FUNCTION: {error}"))?;
        let after = self.journal.tracker.libraries();
        for (name, _) in before.iter().filter(|it| after.get(it.0).is_none()) {
            delete_library(&mut self.loader.client, name)?;
        }
        let mut changed = after.iter().filter(|it| before.get(it.0) != Some(it.1));
        changed.try_for_each(|(name, code)| {
            record_library(&self.shard.directory, name)?;
            self.loader.write_library(name, code)
        })
    }

    /// Reads stale keys from the source, once the stream is close enough to reach them soon.
    fn read_copies(&mut self) -> Result {
        let started_at = Instant::now();
        let is_urgent = self.shard.is_finishing.load(Ordering::Relaxed)
            || self.shard.status().idle_since.is_some();
        let is_close = self.polls.front().is_none_or(|it| it.0.elapsed() < CHECK_INTERVAL);
        if self.stale_count() > 0
            && self.copies.is_empty()
            && is_close
            && (is_urgent || started_at >= self.copy_at)
        {
            self.copies = self.observer.read(&self.journal.tracker)?;
            self.copy_at = Instant::now() + (COPY_SHARE - 1) * started_at.elapsed();
        }
        Ok(())
    }

    /// Replaces approximate expiries with those that the keys have at the applied offset.
    fn write_expiries(&mut self, expiries: Vec<(Key, Option<Option<u64>>)>) -> Result {
        let (tracker, mut writes) = (&mut self.journal.tracker, Vec::new());
        for (key, state) in expiries {
            let args = match state {
                _ if !tracker.approximate().contains(&key) => continue,
                None => vec![b"DEL".into(), key.name],
                Some(None) => vec![b"PERSIST".into(), key.name],
                Some(Some(at)) => {
                    tracker.lower_expiry(&key, at);
                    vec![b"PEXPIREAT".into(), key.name, at.to_string().into()]
                }
            };
            if let Step::Write(write) = plan(args, key.database, &self.shard.options.mapping, now())
            {
                writes.push((CORRECTION, write));
            }
        }
        self.commit()?;
        self.send(writes)
    }

    /// Writes the copies whose offset the stream has reached.
    fn write_copies(&mut self) -> Result {
        let (applied, id) =
            (self.journal.position.applied, self.shard.status().replication_id.clone());
        // After a failover of the source, the same offset may stand for other writes.
        self.copies.retain(|it| it.offset >= applied && Some(&it.replication_id) == id.as_ref());
        let due_count = self.copies.iter().take_while(|it| it.offset == applied).count();
        if due_count == 0 {
            return Ok(());
        }
        let started_at = Instant::now();
        let (mut states, mut expiries) = (Vec::new(), Vec::new());
        for copies in self.copies.drain(..due_count) {
            states.extend(copies.states);
            expiries.extend(copies.expiries);
        }
        self.write_expiries(expiries)?;
        states.retain(|it| self.journal.tracker.stale().contains(&it.0));
        states.sort_by_key(|it| it.0.database);
        for states in states.chunk_by(|a, b| a.0.database == b.0.database) {
            self.loader.delete(states[0].0.database, states.iter().map(|it| &it.0.name[..]))?;
        }
        for (key, state) in states {
            self.journal
                .tracker
                .on_copied(&key, state.as_ref().map(|it| (&it.value, it.expires_at)));
            let Some(state) = state else { continue };
            let (value, expires_at) = (Ok(state.value), state.expires_at);
            self.loader.write(RecoveredKey {
                database: key.database,
                key: key.name,
                value,
                expires_at,
            })?;
        }
        self.commit()?;
        self.copy_at = self.copy_at.max(started_at) + COPY_SHARE * started_at.elapsed();
        Ok(())
    }
}
