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
//! Dragonfly divides its transactions in the same way, after Ren et al., "Lightweight Locking for Main Memory
//! Database Systems" (VLDB 2013).
//!
//! # Invariants
//!
//! - A list never waits. If it would have to, or has a failure that concerns other commands, all lists are
//!   dropped, and the transaction starts over as a task.
//! - All lists run at the time of the first, and within [`DELAY_MAX`] of it if they may store it. No key or field
//!   that they read expires before the last one runs, or has received its expiry since the first.
//! - Replies and messages are in the order of the commands.

use std::ops::Range;
use std::time::Duration;

use gridkv_cluster::{Token, ValueType, WallTime};
use gridkv_storage::Lookup;
use smallvec::SmallVec;

use crate::error::Result;
use crate::exec::requests::run_grouped;
use crate::exec::scope::{Reach, TxnScope, run_part};
use crate::exec::transaction::{Args, Replies, Transaction};
use crate::exec::{Flag, KeyOp, Run};
use crate::pubsub::published;
use crate::reply_to::PartOutcome;
use crate::resp::Reply;
use crate::shard::sequencer::ShardIds;
use crate::shard::view::task_reads::Usage;
use crate::shard::view::write_set::{KeyWrite, SMALL_TRANSACTION_BYTES};
use crate::shard::{Key, Shards, View};
use crate::transaction::execution::Group;
use crate::types::hash::next_field_expiry;

/// A transaction with more keys would exceed the time slice of its owners.
const KEY_COUNT_MAX: usize = 4_096;

/// The records of further keys would displace those of the first from the CPU cache.
const PREFETCH_COUNT_MAX: usize = 512;

/// The longest time from the first list to the last, during which the transaction may have waited for a lock.
/// An expiry that it sets is this much earlier than that of a task.
const DELAY_MAX: Duration = Duration::from_millis(4);

/// What one entry of a list does.
#[derive(Clone, Copy)]
enum Action {
    /// Checks the watch with this index.
    Watch(usize),
    /// Runs the request with this index.
    Request(usize),
    /// Runs that request for one of its keys.
    Key(usize),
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
    /// True if its key counts for the reply of `DEL`, `EXISTS` or the like.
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
    /// The time of the first list, and the latest time at which one has run.
    now: Option<WallTime>,
    ran_at: WallTime,
    /// The first time after `now` at which something expires that a list has read.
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
            now: None,
            ran_at: WallTime::EPOCH,
            next_expiry: WallTime::MAX,
        };
        for (number, transaction) in transactions.iter().enumerate() {
            for (index, watch) in transaction.watches.iter().enumerate() {
                let key = (0, &watch.key[..]);
                lists.add(number, Action::Watch(index), Usage::Version, [key], shards)?;
            }
            for index in 0..transaction.attempted_count() {
                lists.add_request(number, transaction, index, shards)?;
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

    /// Runs the lists of this core, whose keys are locked, and returns their writes. `is_last` is true if
    /// no other core follows. After `None`, the transactions need a task.
    pub(super) fn run(
        &mut self,
        transactions: &Group,
        shards: &mut Shards,
        is_last: bool,
    ) -> Option<Vec<KeyWrite>> {
        let mut writes = Vec::new();
        for view in shards.views() {
            let (shard, own_now) = (view.store().shard.index(), view.now());
            if !self.shards.contains(&shard) {
                continue;
            }
            let now = *self.now.get_or_insert(own_now);
            self.ran_at = self.ran_at.max(own_now);
            if self.ran_at > now + DELAY_MAX && self.may_store_time() {
                return None;
            }
            view.store().shard.set_now(now);
            self.prefetch(view);
            let is_current = (is_last && self.ran_at == now)
                || self.note_expiries(transactions, view).is_ok() && self.next_expiry > self.ran_at;
            let own = is_current.then(|| view.collect_writes(|it| self.run_list(transactions, it)));
            view.store().shard.set_now(own_now);
            let mut own = own.flatten()?;
            self.written_bytes += own.iter().flat_map(|it| &it.value).map(Vec::len).sum::<usize>();
            writes.append(&mut own);
        }
        Some(writes)
    }

    fn prefetch(&self, view: &mut View) {
        let range = view.store().shard.range;
        let own = self.keys.iter().map(|it| it.token).filter(|it| range.contains(*it));
        view.prefetch(&own.take(PREFETCH_COUNT_MAX).collect::<SmallVec<[_; 16]>>());
    }

    /// Returns false if all commands are `MSET`, `MGET`, `DEL` or the like, which set no expiry.
    fn may_store_time(&self) -> bool {
        self.entries.iter().any(|it| matches!(it.action, Action::Request(_)))
    }

    /// Lowers `next_expiry` to that of the keys which the list of this shard reads.
    fn note_expiries(&mut self, transactions: &Group, view: &mut View) -> Result<()> {
        let shard = view.store().shard.index();
        for entry in self.entries.iter().filter(|it| it.shard == shard) {
            let keys = &self.keys[entry.keys.clone()];
            for listed in keys.iter().filter(|it| it.usage != Usage::Overwrite) {
                let key = entry.key(&transactions[entry.transaction], listed);
                self.next_expiry = self.next_expiry.min(next_expiry(view, key)?);
            }
        }
        Ok(())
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
            if view.budget().spent().saturating_sub(spent) > view.slice.step_work
                || self.result_bytes() + view.write_set_bytes() > bytes_max
            {
                return None;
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
                let (command, args) = (transaction.command(index), transaction.args(index));
                let started_at =
                    (!command.has(Flag::Fast)).then(|| scope.budget().clock().monotonic());
                run_grouped(command, &args, scope, transaction.grouping(), protocol, out).ok()?;
                started_at.into_iter().for_each(|at| scope.budget().add_since(at));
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
        let bytes = match self.action {
            Action::Watch(index) => &transaction.watches[index].key,
            Action::Request(index) | Action::Key(index) => {
                transaction.args_from(index, listed.position).next().expect("the key was listed")
            }
        };
        Key { bytes, token: listed.token }
    }
}

/// Returns until when a key appears the same as at the time of the lists: until it or one of its fields
/// expires. Does not load a record from disk, whose fields the list then cannot read either.
fn next_expiry(view: &mut View, key: Key<'_>) -> Result<WallTime> {
    let (now, store) = (view.now(), view.store());
    let (expires_at, may_have_fields, written_at) =
        match store.shard.replica.store().peek(key.token, key.bytes, now) {
            Lookup::Found(it) => {
                (it.expires_at, it.value_type != ValueType::String, it.version.timestamp.wall())
            }
            Lookup::OnDisk => (store.known_expiry(key), false, now),
            Lookup::Absent | Lookup::Unknown => (None, false, now),
        };
    let field_expires_at = if may_have_fields { next_field_expiry(view, key)? } else { None };
    Ok(match expires_at.into_iter().chain(field_expires_at).min() {
        // The key would have more time to live than it was given.
        Some(_) if written_at > now => now,
        at => at.unwrap_or(WallTime::MAX),
    })
}
