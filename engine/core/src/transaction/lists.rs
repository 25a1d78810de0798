//! Sends the commands of a transaction to the owners of their keys, instead of copying records to one core.
//!
//! If each command uses one shard, or treats its keys independently, the transaction is one *list* per shard.
//! An owner locks its keys, runs its list inline, and reserves the space for the writes. It keeps them apart
//! from its store, so the transaction is undone by dropping them. The last owner has all votes, and decides.
//!
//! ```text
//!   first core                         last core
//!   lock, run, reserve --Visit-->      lock, run, reserve, decide, write, unlock
//!   write, unlock      <--Commit-------+
//! ```
//!
//! The time of the transaction is that at which it has its last lock. An earlier list that reads the clock is
//! *postponed*: its core keeps only the locks, and is visited again.
//!
//! A pop from several keys, if it is alone, runs for each shard's keys until one has an element. Only the result
//! of the first such key is kept.
//!
//! Dragonfly divides its transactions in the same way, after Ren et al., "Lightweight Locking for Main Memory
//! Database Systems" (VLDB 2013).
//!
//! # Invariants
//!
//! - A list never waits. If it would have to, or has a failure that concerns other commands, all lists are
//!   dropped, and the transaction starts over as a task.
//! - Each list has the result that it would have at the time of the transaction. Expiry takes no locks, so no key
//!   or field that a list reads may expire between its lock and the last visit.
//! - Replies and messages are in the order of the commands.

use std::ops::Range;

use gridkv_cluster::{Token, ValueType, WallTime};
use gridkv_storage::Lookup;
use smallvec::SmallVec;

use crate::error::Result;
use crate::exec::requests::run_grouped;
use crate::exec::scope::{Reach, TxnScope, run_part};
use crate::exec::transaction::{Args, Replies, Transaction};
use crate::exec::{Flag, KeyOp, KeySearch, Run};
use crate::pubsub::published;
use crate::reply_to::PartOutcome;
use crate::resp::Reply;
use crate::shard::sequencer::ShardIds;
use crate::shard::view::task_reads::Usage;
use crate::shard::view::write_set::{KeyWrite, SMALL_TRANSACTION_BYTES};
use crate::shard::{Key, Shard, Shards, View};
use crate::transaction::execution::Group;
use crate::types::hash::next_field_expiry;

/// A transaction with more keys would exceed the time slice of its owners.
const KEY_COUNT_MAX: usize = 4_096;

/// The records of further keys would displace those of the first from the CPU cache.
const PREFETCH_COUNT_MAX: usize = 512;

/// The reason why the lists of a core have no result.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// They read the clock, and must run again once all keys are locked.
    NeedsTime,
    /// The transaction must start over as a task.
    NeedsTask,
}

/// What one entry of a list does.
#[derive(Clone, Copy)]
enum Action {
    /// Checks the watch with this index.
    Watch(usize),
    /// Runs the request with this index.
    Request(usize),
    /// Runs that request for one of its keys.
    Key(usize),
    /// Runs the only request, which [pops](Flag::PopsFirst), as if it had no other key.
    Pop,
}

/// An entry of a list, and its result.
struct Entry {
    /// The index of its transaction in the group.
    transaction: usize,
    action: Action,
    shard: u16,
    /// Its parts of [`Lists::keys`], [`Lists::replies`] and [`Lists::published`].
    keys: Range<usize>,
    reply: Range<usize>,
    published: Range<usize>,
    /// True if its key counts for the reply of `DEL`, `EXISTS` or the like, or ends the search of a pop.
    is_counted: bool,
}

struct ListedKey {
    token: Token,
    /// Its position among the arguments of its request.
    position: usize,
    usage: Usage,
}

/// The lists of a group of transactions, and their results so far.
pub(crate) struct Lists {
    /// The entries of all lists, in the order of the commands.
    entries: Vec<Entry>,
    keys: Vec<ListedKey>,
    pub(super) shards: ShardIds,
    replies: Vec<u8>,
    published: Vec<u8>,
    /// The size of the values that the lists have written.
    written_bytes: usize,
    /// The time of the transaction, once it has all its locks.
    locked_at: Option<WallTime>,
    /// The latest time at which a core was visited.
    visited_at: WallTime,
    /// The earliest expiry of what the lists read on the cores that were locked before the last one.
    next_expiry: WallTime,
}

impl Lists {
    /// Divides transactions among their shards, in time linear in their keys. Returns `None` if they use only
    /// one, are large, or have a command that may combine the keys of several.
    pub(crate) fn plan(transactions: &Group, shards: &Shards) -> Option<Self> {
        let bytes: usize = transactions.iter().map(|it| it.memory_bytes()).sum();
        let needs_task = |it: &Transaction| it.may_find_keys() || !it.inner_keys.is_empty();
        if bytes > SMALL_TRANSACTION_BYTES || transactions.iter().any(|it| needs_task(it)) {
            return None;
        }
        let count = transactions.iter().map(|it| it.attempted_count()).sum();
        let mut lists = Self {
            entries: Vec::with_capacity(count),
            keys: Vec::with_capacity(count),
            shards: ShardIds::new(),
            replies: Vec::new(),
            published: Vec::new(),
            written_bytes: 0,
            locked_at: None,
            visited_at: WallTime::EPOCH,
            next_expiry: WallTime::MAX,
        };
        let is_alone = count == 1 && transactions.iter().all(|it| it.watches.is_empty());
        for (number, transaction) in transactions.iter().enumerate() {
            for (index, watch) in transaction.watches.iter().enumerate() {
                let key = (0, &watch.key[..]);
                lists.add(number, Action::Watch(index), Usage::Version, [key], shards)?;
            }
            for index in 0..transaction.attempted_count() {
                if is_alone
                    && transaction.reply(0).is_none()
                    && transaction.command(0).has(Flag::PopsFirst)
                {
                    lists.add_pops(number, transaction, shards)?;
                } else {
                    lists.add_request(number, transaction, index, shards)?;
                }
            }
        }
        let &[first, _, ..] = &lists.shards[..] else { return None };
        // A publication can run anywhere.
        lists.entries.iter_mut().filter(|it| it.keys.is_empty()).for_each(|it| it.shard = first);
        Some(lists)
    }

    fn add_request(
        &mut self,
        number: usize,
        transaction: &Transaction,
        index: usize,
        shards: &Shards,
    ) -> Option<()> {
        let (command, args) = (transaction.command(index), transaction.args(index));
        let (usage, key_at) = (command.usage(args.len()), |at: usize| (at, args[at]));
        match command.run {
            _ if transaction.reply(index).is_some() => Some(()),
            Run::Key(_) => {
                let keys = [key_at(command.keys.first)];
                self.add(number, Action::Request(index), usage, keys, shards)
            }
            Run::PerKey(_) if (args.len() - 1).is_multiple_of(command.keys.step) => {
                let mut keys = command.key_indexes(args.len()).map(key_at);
                keys.try_for_each(|key| self.add(number, Action::Key(index), usage, [key], shards))
            }
            Run::MultiKey(_) if command.has(Flag::Internal) => None,
            Run::MultiKey(_) | Run::Publish(_) => {
                let keys = command.key_positions(&args).map(key_at);
                self.add(number, Action::Request(index), usage, keys, shards)
            }
            _ => None,
        }
    }

    fn add_pops(
        &mut self,
        number: usize,
        transaction: &Transaction,
        shards: &Shards,
    ) -> Option<()> {
        let (command, args) = (transaction.command(0), transaction.args(0));
        let positions: SmallVec<[_; 8]> = command.key_positions(&args).collect();
        // A key count that exceeds the arguments is an error, which would be lost with the other keys.
        let is_counted = matches!(command.keys.search, KeySearch::Counted(_));
        if is_counted && positions.last() == Some(&(args.len() - 1)) {
            return None;
        }
        let usage = command.usage(args.len());
        let mut keys = positions.into_iter().map(|at| (at, args[at]));
        keys.try_for_each(|key| self.add(number, Action::Pop, usage, [key], shards))
    }

    /// Adds an entry, unless its keys are in several shards. Each key comes with its position.
    fn add<'k>(
        &mut self,
        transaction: usize,
        action: Action,
        usage: Usage,
        keys: impl IntoIterator<Item = (usize, &'k [u8])>,
        shards: &Shards,
    ) -> Option<()> {
        let (start, mut shard) = (self.keys.len(), None);
        for (position, key) in keys {
            let token = shards.token_key().token(key);
            let owner = shards.layout().shard_of(token);
            if *shard.get_or_insert(owner) != owner || self.keys.len() == KEY_COUNT_MAX {
                return None;
            }
            self.keys.push(ListedKey { token, position, usage });
        }
        if let Some(shard) = shard.filter(|it| !self.shards.contains(it)) {
            self.shards.push(shard);
        }
        self.entries.push(Entry {
            transaction,
            action,
            shard: shard.unwrap_or_default(),
            keys: start..self.keys.len(),
            reply: 0..0,
            published: 0..0,
            is_counted: false,
        });
        Some(())
    }

    /// Returns the distinct tokens of the keys of this core.
    pub(super) fn tokens(&self, shards: &Shards) -> SmallVec<[Token; 8]> {
        let all = self.keys.iter().map(|it| it.token);
        let mut tokens: SmallVec<_> = all.filter(|it| shards.owns(*it)).collect();
        tokens.sort_unstable();
        tokens.dedup();
        tokens
    }

    /// Returns the size of the results so far, in bytes.
    pub(super) const fn result_bytes(&self) -> usize {
        self.replies.len() + self.published.len() + self.written_bytes
    }

    pub(super) const fn has_all_locks(&self) -> bool {
        self.locked_at.is_some()
    }

    /// Runs the lists of this core, whose keys are locked, and returns their writes. `is_last` is true if
    /// all other cores have been visited.
    pub(super) fn run(
        &mut self,
        transactions: &Group,
        shards: &mut Shards,
        is_last: bool,
    ) -> Result<Vec<KeyWrite>, Obstacle> {
        self.visited_at = shards.iter().map(Shard::now).fold(self.visited_at, WallTime::max);
        if is_last {
            self.locked_at.get_or_insert(self.visited_at);
        }
        for view in shards.views() {
            self.prefetch(view);
            if !self.has_all_locks() {
                self.note_expiries(transactions, view).ok_or(Obstacle::NeedsTask)?;
            }
        }
        if self.next_expiry <= self.visited_at {
            return Err(Obstacle::NeedsTask);
        }
        let (now, mut writes) = (self.locked_at.unwrap_or(self.visited_at), Vec::new());
        for view in shards.views() {
            let (shard, own_now) = (view.store().shard.index(), view.now());
            if !self.shards.contains(&shard) {
                continue;
            }
            view.store().shard.set_now(now);
            view.has_read_clock.set(false);
            let own = view.collect_writes(|it| self.run_list(transactions, it));
            view.store().shard.set_now(own_now);
            let is_early = self.is_early(view);
            writes.append(&mut own.ok_or(if is_early {
                Obstacle::NeedsTime
            } else {
                Obstacle::NeedsTask
            })?);
        }
        self.written_bytes += writes.iter().flat_map(|it| &it.value).map(Vec::len).sum::<usize>();
        Ok(writes)
    }

    /// Returns true if the running list has read the clock before the time of the transaction is known.
    fn is_early(&self, view: &View) -> bool {
        view.has_read_clock.get() && !self.has_all_locks()
    }

    fn prefetch(&self, view: &mut View) {
        let range = view.store().shard.range;
        let own = self.keys.iter().map(|it| it.token).filter(|it| range.contains(*it));
        view.prefetch(&own.take(PREFETCH_COUNT_MAX).collect::<SmallVec<[_; 16]>>());
    }

    /// Lowers `next_expiry` to that of the keys which the list of this shard reads. Returns `None` if that
    /// takes a read from disk.
    fn note_expiries(&mut self, transactions: &Group, view: &mut View) -> Option<()> {
        let shard = view.store().shard.index();
        for entry in self.entries.iter().filter(|it| it.shard == shard) {
            let keys = &self.keys[entry.keys.clone()];
            for listed in keys.iter().filter(|it| it.usage != Usage::Overwrite) {
                let key = entry.key(&transactions[entry.transaction], listed);
                self.next_expiry = self.next_expiry.min(next_expiry(view, key)?);
            }
        }
        Some(())
    }

    /// Runs the list of this shard on its open write set.
    fn run_list(&mut self, transactions: &Group, view: &mut View) -> Option<()> {
        let (shard, spent) = (view.store().shard.index(), view.budget().spent());
        // The limit of a request must not refuse a list for the results of others.
        let bytes_max = SMALL_TRANSACTION_BYTES.min(view.request_bytes_max() / 2);
        for index in 0..self.entries.len() {
            if self.entries[index].shard != shard {
                continue;
            }
            view.slice.start();
            let result = self.run_entry(index, transactions, view);
            view.slice.end();
            result?;
            let entry = &self.entries[index];
            let has_popped = matches!(entry.action, Action::Pop) && entry.is_counted;
            if self.is_early(view)
                || view.budget().spent().saturating_sub(spent) > view.slice.step_work
                || self.result_bytes() + view.write_set_bytes() > bytes_max
            {
                return None;
            }
            if has_popped {
                break;
            }
        }
        Some(())
    }

    fn run_entry(&mut self, index: usize, transactions: &Group, view: &mut View) -> Option<()> {
        let (entry, out) = (&mut self.entries[index], &mut self.replies);
        let transaction = &*transactions[entry.transaction];
        let listed = &self.keys[entry.keys.clone()];
        let keys: SmallVec<[_; 2]> = listed.iter().map(|it| entry.key(transaction, it)).collect();
        let (protocol, start, spent) = (transaction.protocol, out.len(), view.budget().spent());
        let scope = &mut TxnScope::new(view, Reach::None).with_keys(&keys);
        match entry.action {
            Action::Watch(index) => {
                let is_unchanged = transaction.watches[index].is_unchanged(scope.view, keys[0]);
                is_unchanged.ok()?.then_some(())?;
            }
            Action::Request(index) => {
                run_timed(transaction, index, &transaction.args(index), scope, out)?;
            }
            Action::Pop => {
                run_timed(transaction, 0, &with_one_key(transaction, keys[0].bytes), scope, out)?;
                entry.is_counted = !matches!(&out[start..], b"*-1\r\n" | b"_\r\n");
            }
            Action::Key(index) => {
                let command = transaction.command(index);
                let args = transaction.args_from(index, listed[0].position);
                let args: Args<'_> = args.take(command.keys.step).collect();
                match run_part(command, scope, keys[0].token, &args, protocol, out).ok()? {
                    PartOutcome::Count(is_counted) => entry.is_counted = is_counted,
                    PartOutcome::Reply => {}
                    PartOutcome::Failed | PartOutcome::Wait => return None,
                }
            }
        }
        entry.reply = start..out.len();
        entry.published = self.published.len()..self.published.len() + scope.published.len();
        self.published.append(&mut scope.published);
        scope.abort_reason.is_none().then_some(())?;
        view.charge_since(spent).ok()
    }

    /// Keeps only the result of the key that a pop uses, once all lists have run. Returns the shard of that
    /// key, or `None` for other transactions.
    pub(super) fn choose_pop(&mut self) -> Option<u16> {
        matches!(self.entries[0].action, Action::Pop).then_some(())?;
        // An entry that has not run follows one that counts.
        let chosen = self.entries.iter().position(|it| it.is_counted).unwrap_or(0);
        self.entries =
            vec![Entry { action: Action::Request(0), ..self.entries.swap_remove(chosen) }];
        Some(self.entries[0].shard)
    }

    /// Returns the replies of each transaction, once all lists have run.
    pub(super) fn replies(&self, transactions: &Group) -> Vec<Replies> {
        let mut rest = &self.entries[..];
        let assemble = |(number, transaction): (usize, &Transaction)| {
            let count = rest.iter().take_while(|it| it.transaction == number).count();
            let own = rest.split_off(..count).expect("the entries were counted");
            self.assemble(transaction, &own[transaction.watches.len()..])
        };
        transactions.iter().map(|it| &**it).enumerate().map(assemble).collect()
    }

    /// Combines the results of all requests of a transaction.
    fn assemble(&self, transaction: &Transaction, entries: &[Entry]) -> Replies {
        let (mut out, mut boundaries, mut rest) = (Vec::new(), Vec::new(), entries);
        for number in 0..transaction.attempted_reply_count() {
            boundaries.extend((number > 0).then_some(out.len()));
            let requests = transaction.requests_of(number);
            let reply = &mut Reply::new(&mut out, transaction.protocol);
            if transaction.is_multi() {
                reply.array(requests.len());
            }
            for index in requests {
                let is_own = |it: &&Entry| matches!(it.action, Action::Request(at) | Action::Key(at) if at == index);
                let count = rest.iter().take_while(is_own).count();
                let own = rest.split_off(..count).expect("the entries were counted");
                match (transaction.reply(index), transaction.command(index).run) {
                    (Some(known), _) => reply.buffer().extend_from_slice(known),
                    (_, Run::PerKey(KeyOp::Set)) => reply.ok(),
                    (_, Run::PerKey(KeyOp::Count(_))) => {
                        reply.integer(own.iter().map(|it| i64::from(it.is_counted)).sum());
                    }
                    (_, run) => {
                        if matches!(run, Run::PerKey(KeyOp::Get)) {
                            reply.array(own.len());
                        }
                        for entry in own {
                            reply.buffer().extend_from_slice(&self.replies[entry.reply.clone()]);
                        }
                    }
                }
            }
        }
        if !self.published.is_empty() {
            let parts: Vec<_> =
                entries.iter().map(|it| &self.published[it.published.clone()]).collect();
            published::attach(&mut out, &parts.concat());
        }
        Replies { out, boundaries }
    }
}

impl Entry {
    fn key<'t>(&self, transaction: &'t Transaction, listed: &ListedKey) -> Key<'t> {
        let argument = |index| {
            transaction.args_from(index, listed.position).next().expect("the key was listed")
        };
        let bytes = match self.action {
            Action::Watch(index) => &transaction.watches[index].key,
            Action::Request(index) | Action::Key(index) => argument(index),
            Action::Pop => argument(0),
        };
        Key { bytes, token: listed.token }
    }
}

/// Runs the request with this index on `args`, and accounts for its time.
fn run_timed(
    transaction: &Transaction,
    index: usize,
    args: &[&[u8]],
    scope: &mut TxnScope<'_>,
    out: &mut Vec<u8>,
) -> Option<()> {
    let command = transaction.command(index);
    let started_at = (!command.has(Flag::Fast)).then(|| scope.budget().clock().monotonic());
    run_grouped(command, args, scope, transaction.grouping(), transaction.protocol, out).ok()?;
    started_at.into_iter().for_each(|at| scope.budget().add_since(at));
    Some(())
}

/// Returns the arguments of a pop, with `key` in the place of all its keys.
fn with_one_key<'t>(transaction: &'t Transaction, key: &'t [u8]) -> Args<'t> {
    let (command, mut args) = (transaction.command(0), transaction.args(0));
    let mut positions = command.key_positions(&args);
    let first = positions.next().expect("a pop has a key");
    args.drain(first + 1..=positions.last().unwrap_or(first));
    args[first] = key;
    if let KeySearch::Counted(at) = command.keys.search {
        args[at] = b"1";
    }
    args
}

/// Returns when a key or one of its fields expires, or `None` if that takes a read from disk. The fields of
/// a record on disk do not count, because a list cannot read them either.
fn next_expiry(view: &mut View, key: Key<'_>) -> Option<WallTime> {
    let now = view.now_for_expiry();
    let store = view.store().shard.replica.store();
    let (expires_at, may_have_fields) = match store.peek(key.token, key.bytes, now) {
        Lookup::Found(record) => (record.expires_at, record.value_type != ValueType::String),
        Lookup::OnDisk => (store.expiry_on_disk(key.token, key.bytes)?, false),
        Lookup::Absent => (None, false),
        Lookup::Unknown => return None,
    };
    let field_expires_at = if may_have_fields { next_field_expiry(view, key).ok()? } else { None };
    Some(expires_at.into_iter().chain(field_expires_at).min().unwrap_or(WallTime::MAX))
}
