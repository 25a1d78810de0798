//! `KEYS`, `SCAN`, `DBSIZE` and `RANDOMKEY` within a transaction or script, and flushes within `MULTI`.
//!
//! They see its earlier writes, and no other client's write until it ends: the scanned range is
//! frozen, or its slot leader runs nothing else. A transaction carries them as
//!
//! ```text
//!   GRIDKV LIST|CLEAR anchor command [argument ...]
//! ```
//!
//! The [anchor](super::databases) is a key that selects the database, and in a cluster its slot. A
//! flush deletes the keys one by one, so that it commits or is rolled back with the other writes.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use gridkv_cluster::model::token::database::{Database, name_of};
use gridkv_cluster::{Token, WallTime};

use super::databases::anchor;
use super::scan::{ScanCommand, StepRequest};
use super::table::lookup;
use crate::coroutine::paced;
use crate::exec::scope::TxnScope;
use crate::exec::transaction::Transaction;
use crate::exec::{Command, Flag, is_keyword};
use crate::resp::Reply;
use crate::resp::failure::{Failure, Result};
use crate::root::type_name;
use crate::scan::{SAMPLE_COUNT, STEP_INDEX_SLOTS, ScanStep};
use crate::shard::View;
use crate::shard::view::task_reads::Usage;

/// The number of keys that one query looks up.
const PROBE_COUNT: usize = 256;

/// Adds a request with [`Flag::ListsKeys`] or [`Flag::Flushes`] on `database` to a transaction.
pub fn push(
    transaction: &mut Transaction,
    database: Database,
    command: &'static Command,
    args: &[&[u8]],
) {
    let anchor = anchor(database);
    let args = [&[b"GRIDKV", wrapper_name(command), &anchor], args].concat();
    transaction.push(lookup(&args).expect("the command is in the table"), command, &args);
}

fn wrapper_name(command: &Command) -> &'static [u8] {
    if command.has(Flag::Flushes) { b"CLEAR" } else { b"LIST" }
}

/// Checks the arguments of `FLUSHDB` or `FLUSHALL`. `ASYNC` and `SYNC` have the same effect.
///
/// # Errors
///
/// A syntax error.
pub fn check_flush_mode(args: &[impl AsRef<[u8]>]) -> Result {
    let is_mode = |arg: &[u8]| is_keyword(arg, "ASYNC") || is_keyword(arg, "SYNC");
    match args {
        [_] => Ok(()),
        [_, mode] if is_mode(mode.as_ref()) => Ok(()),
        _ => Err(Failure::Syntax),
    }
}

/// `GRIDKV LIST` and `GRIDKV CLEAR`
pub(super) fn execute(scope: &mut TxnScope<'_>, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
    let is_valid = |it: &Command| {
        it.uses_all_keys() && it.accepts_arity(args.len() - 3) && args[1] == wrapper_name(it)
    };
    if !lookup(&args[3..]).is_some_and(is_valid) {
        return Err(Failure::Syntax);
    }
    run(scope, Database::of(args[2]), &args[3..], reply)
}

/// Runs a request that [uses all keys](Command::uses_all_keys). The cost is linear in the keys that it scans.
pub(crate) fn run(
    scope: &mut TxnScope<'_>,
    database: Database,
    args: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let is_flushall = is_keyword(args[0], "FLUSHALL");
    if is_flushall || is_keyword(args[0], "FLUSHDB") {
        check_flush_mode(args)?;
        for database in Database::all().filter(|it| is_flushall || *it == database) {
            Listing::new(scope, database, args[0])?.remove_all()?;
            scope.flushed_databases |= 1 << database.index();
        }
        reply.ok();
        return Ok(());
    }
    let is_flushed = scope.flushed_databases & (1 << database.index()) != 0;
    let mut listing = Listing::new(scope, database, args[0])?;
    if is_keyword(args[0], "DBSIZE") {
        // The store still counts the keys that had expired before a flush.
        reply.count(if is_flushed { listing.written_count() } else { listing.count()? });
    } else if is_keyword(args[0], "RANDOMKEY") {
        reply.bulk_or_null(listing.choose()?.as_deref().map(name_of));
    } else {
        let scan = ScanCommand::parse(args, listing.view.request_bytes_max())?;
        listing.scan(scan)?.into_iter().for_each(|chunk| reply.buffer().extend(chunk));
    }
    Ok(())
}

/// The keys of one database, as a transaction sees them.
struct Listing<'a> {
    view: &'a mut View,
    key_counts: &'a mut Vec<(Database, u64)>,
    database: Database,
    tokens: RangeInclusive<Token>,
}

impl<'a> Listing<'a> {
    /// Fails unless the transaction can isolate the database. The error names `command`.
    fn new(scope: &'a mut TxnScope<'_>, database: Database, command: &[u8]) -> Result<Self> {
        let slot = scope.view.token_key().database_slot(database);
        if !scope.may_list(slot) {
            return Err(Failure::limit(format!(
                "{} needs all keys of the database in one slot: use one of the databases 1 to 15, or a \
                 cluster with --database-0 single",
                crate::exec::text(command).to_ascii_uppercase()
            )));
        }
        let tokens = slot.map_or(Token::MIN..=Token::MAX, |it| it.first()..=it.last());
        Ok(Self { view: scope.view, key_counts: &mut scope.key_counts, database, tokens })
    }

    fn remove_all(&mut self) -> Result {
        let mut next = Some(*self.tokens.start());
        while let Some(from) = next {
            let keys;
            (keys, next) = self.step(from, STEP_INDEX_SLOTS, |_| true)?;
            self.view.read_ahead_keys(keys.iter().map(|key| (&key[..], Usage::Version)))?;
            for key in &keys {
                self.view.run_paced(|view| view.remove(view.key(key)))?;
            }
        }
        Ok(())
    }

    /// Scans about `budget` index slots of one shard, and returns the keys that are wanted.
    fn step(
        &mut self,
        from: Token,
        budget: usize,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<ScanStep<Token>> {
        let (database, last) = (self.database, *self.tokens.end());
        let (mut stored, next) = self.view.query(from, Some(last), move |view| {
            let mut stored = Vec::new();
            let next = view.scan_database(database, from, budget, &mut |it| {
                stored.push((it.key.to_vec(), it.expires_at));
            })?;
            Ok((stored, next.filter(|it| *it <= last)))
        })?;
        stored.retain(|(key, _)| is_wanted(key) && !self.view.has_written(self.view.key(key)));
        self.view.on_listed(stored.iter().filter_map(|it| it.1).min().unwrap_or(WallTime::MAX));
        let mut written = self.view.written_keys(from, next);
        written.retain(|(key, exists)| *exists && database.contains(key) && is_wanted(key));
        let keys =
            stored.into_iter().map(|it| it.0).chain(written.into_iter().map(|it| it.0)).collect();
        Ok((keys, next))
    }

    fn scan(&mut self, mut scan: ScanCommand) -> Result<Vec<Vec<u8>>> {
        let tokens = self.tokens.clone();
        let in_range =
            |from: Token| Some(from.max(*tokens.start())).filter(|it| tokens.contains(it));
        while let Some(StepRequest { from, budget, pattern }) = scan.poll_step(in_range) {
            let (mut keys, next) = self.step(from, budget, |key| pattern.matches(key))?;
            if let Some(wanted) = scan.type_filter() {
                self.view.read_ahead_keys(keys.iter().map(|key| (&key[..], Usage::Value)))?;
                for key in std::mem::take(&mut keys) {
                    let record = self.view.peek(self.view.key(&key))?;
                    let is_wanted =
                        record.is_some_and(|it| type_name(it.value_type, it.value) == wanted);
                    keys.extend(is_wanted.then_some(key));
                }
            }
            scan.on_step((keys, next))?;
        }
        Ok(scan.into_reply())
    }

    fn count(&mut self) -> Result<u64> {
        let database = self.database;
        let mut written = self.view.written_keys(*self.tokens.start(), self.tokens.end().next());
        written.retain(|(key, _)| database.contains(key));
        // A read may remove an expired key, so it precedes the count.
        self.view.read_ahead_keys(written.iter().map(|(key, _)| (&key[..], Usage::Version)))?;
        let added_count = paced(&written).filter(|it| it.1).count() as u64;
        let (live, absent): (Vec<_>, Vec<_>) =
            paced(written).map(|it| it.0).partition(|key| self.view.has_stored(key));
        let earlier = self.key_counts.iter().find(|it| it.0 == database).map(|it| it.1);
        let stored_count = earlier.map_or_else(|| self.count_except(&absent), Ok)?;
        self.key_counts.extend(earlier.is_none().then_some((database, stored_count)));
        Ok((stored_count + added_count).saturating_sub(live.len() as u64))
    }

    /// Returns the number of stored keys. As in Valkey, it includes expired ones, except for the `absent` keys.
    fn count_except(&mut self, absent: &[Vec<u8>]) -> Result<u64> {
        let (database, last) = (self.database, *self.tokens.end());
        let (mut count, mut holds, mut next) = (0, Vec::new(), Some(*self.tokens.start()));
        while let Some(from) = next {
            let (counts, end, hold) = self.view.query(from, Some(last), move |store| {
                let end = store.shard.range().last().next().filter(|it| *it <= last);
                let counts = store.count_databases()?.map(|it| it[database.index()]);
                Ok((counts, end, store.shard.hold_expiry()))
            })?;
            if let Some(counts) = counts {
                count += counts.key_count;
                holds.extend((counts.expiring_key_count > 0 && !absent.is_empty()).then_some(hold));
                next = end;
            }
        }
        Ok(if holds.is_empty() { count } else { count.saturating_sub(self.count_stored(absent)?) })
    }

    /// Returns how many of `keys` the stores count. They must be in the order of their tokens.
    fn count_stored(&mut self, mut keys: &[Vec<u8>]) -> Result<u64> {
        let mut total = 0;
        while let Some(first) = keys.first() {
            let step = keys[..keys.len().min(PROBE_COUNT)].to_vec();
            let (mut done_count, mut count) = (0, 0);
            let (done_count, count) =
                self.view.query(self.view.key(first).token, None, move |store| {
                    for key in &step[done_count..] {
                        let key = store.shard.key(key);
                        if !store.shard.range().contains(key.token) {
                            break;
                        }
                        count += u64::from(store.counts_key(key)?);
                        done_count += 1;
                    }
                    Ok((done_count, count))
                })?;
            (keys, total) = (&keys[done_count..], total + count);
        }
        Ok(total)
    }

    /// Returns the number of keys to which the transaction has given a value.
    fn written_count(&mut self) -> u64 {
        let written = self.view.written_keys(*self.tokens.start(), self.tokens.end().next());
        paced(written).filter(|(key, exists)| *exists && self.database.contains(key)).count() as u64
    }

    fn choose(&mut self) -> Result<Option<Vec<u8>>> {
        let mut rng = self.view.rng().fork();
        let start = Token(rng.u64(self.tokens.start().0..=self.tokens.end().0));
        let mut candidates = BTreeSet::new();
        for first in [start, *self.tokens.start()] {
            let (mut next, mut budget) = (Some(first), SAMPLE_COUNT);
            while candidates.len() < SAMPLE_COUNT
                && let Some(from) = next.filter(|from| first == start || *from < start)
            {
                let keys;
                (keys, next) = self.step(from, budget, |_| true)?;
                budget = STEP_INDEX_SLOTS.min(4 * budget);
                candidates.extend(keys);
            }
        }
        Ok(rng.choice(candidates))
    }
}
