//! The state of all databases while an append-only file is replayed.
//!
//! Values are stored in one shard under numeric IDs, and each database maps its keys to these IDs.
//! Renaming a key or swapping databases therefore moves no value, and keys longer than GridKV
//! allows can still be tracked.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::rc::Rc;

use gridkv_cluster::model::token::SLOT_COUNT;
use gridkv_cluster::{ClientSlot, TokenKey, WallTime};
use gridkv_core::account::WorkBudget;
use gridkv_core::clock::ManualClock;
use gridkv_core::commands::table::find;
use gridkv_core::error::Error;
use gridkv_core::exec::scope::run_alone;
use gridkv_core::exec::{Command, Run, parse_number, text};
use gridkv_core::rdb::{Entry, Libraries, SlotImports, Value, read_value, store_value};
use gridkv_core::resp::failure::Failure;
use gridkv_core::shard::{ShardOptions, View};
use gridkv_storage::Storage;

use super::canonical::{Args, canonicalize, keeps_expiry, remove_conditions};
use super::operation::{Operation, Transfer, printable_name, ranged_by_name, restored_type};

/// The keys that the log refers to do not fit into the store of the [`Replay`]. The replay cannot
/// continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the keys in the append-only file do not fit into memory")]
pub struct OutOfMemory;

type Result<T = ()> = std::result::Result<T, OutOfMemory>;

/// The state of a key after the last command. Its expiry may have passed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredKey {
    /// The number of its database.
    pub database: u64,
    /// The key.
    pub key: Vec<u8>,
    /// The value, or the reason why it cannot be reproduced.
    pub value: std::result::Result<Value, String>,
    /// The expiry as a Unix time in milliseconds, or `None` if the key has none or it is unknown.
    pub expires_at: Option<u64>,
}

/// The key of a value in the shard.
type ValueId = [u8; 8];

/// The state of a key during the replay.
#[derive(Clone, Debug)]
enum KeyState {
    Exact(ValueId),
    Skipped(SkipReason, SkippedExpiry),
}

/// The reason why a key is skipped.
#[derive(Clone, Debug)]
enum SkipReason {
    /// The key has this type, or is absent because its last element was removed.
    OtherType(&'static str),
    /// The key may have any type, with an unknown value.
    Inexact(String),
}

impl SkipReason {
    /// Returns the reason for a value that the dump reader skipped. A skipped hash or stream is
    /// inexact, because later commands build on its unknown contents.
    fn from_dump(kind: &'static str) -> Self {
        if kind.contains("hash") || kind.contains("stream") {
            Self::Inexact(kind.to_owned())
        } else {
            Self::OtherType(kind)
        }
    }
}

/// The expiry of a skipped key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SkippedExpiry {
    Never,
    At(u64),
    Unknown,
}

/// A key prefixed with its slot, so that the keys of a slot sort together.
type SlotKey = (u16, Vec<u8>);

fn slot_key(key: &[u8]) -> SlotKey {
    (ClientSlot::for_key(key).number(), key.to_vec())
}

#[derive(Debug, Default)]
struct Database {
    keys: BTreeMap<SlotKey, KeyState>,
    /// The database of the dump whose untouched keys are here; `None` after a flush.
    origin: Option<u64>,
}

/// Replays the commands of a log on the keys of its dump.
///
/// Call [`Replay::load`] for each key of the dump that is among the
/// [`TouchedKeys`](super::TouchedKeys), then [`Replay::apply`] for each command, then
/// [`Replay::finish`].
#[derive(Debug)]
pub struct Replay {
    view: View,
    now: WallTime,
    databases: BTreeMap<u64, Database>,
    selected: u64,
    is_dump_flushed: bool,
    /// For each slot, whether it was flushed from all databases.
    is_slot_flushed: Vec<bool>,
    last_id: u64,
    libraries: Libraries,
    slot_imports: SlotImports,
    opaque_commands: BTreeMap<String, u64>,
}

impl Replay {
    /// Creates a replay. `store` must be an empty in-memory store for all tokens of `token_key`,
    /// without eviction. A key whose value grows beyond `value_bytes_max` is skipped. Relative
    /// expiries count from `now`. `libraries` and `slot_imports` are those of the dump.
    pub fn new(
        store: Box<dyn Storage>,
        token_key: TokenKey,
        value_bytes_max: usize,
        now: WallTime,
        (libraries, slot_imports): (Libraries, SlotImports),
    ) -> Self {
        let options = ShardOptions::new(token_key, value_bytes_max);
        // The clock stays at the epoch, so nothing expires.
        let budget = WorkBudget::new(Rc::new(ManualClock::default()));
        Self {
            view: View::new(0, 1, store, options, budget),
            now,
            databases: BTreeMap::new(),
            selected: 0,
            is_dump_flushed: false,
            is_slot_flushed: vec![false; SLOT_COUNT.into()],
            last_id: 0,
            libraries,
            slot_imports,
            opaque_commands: BTreeMap::new(),
        }
    }

    /// Adds a key of the dump.
    pub fn load(&mut self, Entry { database, key, value, expires_at }: Entry) -> Result {
        let state = match value {
            Value::Other(kind) => {
                let expiry = expires_at.map_or(SkippedExpiry::Never, SkippedExpiry::At);
                KeyState::Skipped(SkipReason::from_dump(kind), expiry)
            }
            value => self.store(&value, expires_at)?,
        };
        self.put(database, &key, state);
        Ok(())
    }

    /// Starts the next file of a multi-part log, which begins in database 0.
    pub const fn begin_file(&mut self) {
        self.selected = 0;
    }

    /// Applies a logged command. The cost is that of the command on an in-memory node, plus
    /// `O(log n)` per key. If it fails other than with [`OutOfMemory`], its keys are skipped.
    pub fn apply(&mut self, mut args: Vec<Vec<u8>>) -> Result {
        canonicalize(&mut args, self.now);
        match Operation::classify(&args) {
            Operation::Noop => {}
            Operation::Select(database) => self.selected = database,
            Operation::FlushAll => {
                self.is_dump_flushed = true;
                for database in std::mem::take(&mut self.databases).into_values() {
                    self.release_all(database);
                }
            }
            Operation::FlushDatabase => {
                let flushed = std::mem::take(self.database(self.selected));
                self.release_all(flushed);
            }
            Operation::FlushSlots(ranges) => ranges.into_iter().for_each(|it| self.flush_slots(it)),
            Operation::SwapDatabases(one, other) if one == other => {}
            Operation::SwapDatabases(one, other) => {
                let first = std::mem::take(self.database(one));
                *self.database(one) = std::mem::replace(self.database(other), first);
            }
            Operation::Transfer(transfer) => self.transfer(&transfer, &args)?,
            // Run each key separately, so that an oversized value does not affect the other keys.
            Operation::Execute(command, keys) if matches!(command.run, Run::PerKey(_)) => {
                for at in keys {
                    let part = args[at..].iter().take(command.keys.step);
                    self.execute(command, args[..1].iter().chain(part).cloned().collect(), &[1])?;
                }
            }
            Operation::Execute(..)
                if ranged_by_name(&args).is_some_and(|at| self.has_several_scores(&args[at])) =>
            {
                self.skip_inexact(&args[1], "computed from a range of names whose scores differ");
            }
            Operation::Execute(command, keys) => self.execute(command, args, &keys)?,
            Operation::WriteOtherType(kind, keys) => {
                keys.iter()
                    .for_each(|at| self.skip_modified(&args[*at], SkipReason::OtherType(kind)));
            }
            Operation::WriteInexact(keys) => {
                let reason = format!(
                    "changed by {}, which cannot be replayed",
                    text(&args[0]).to_uppercase()
                );
                for at in keys {
                    self.skip_modified(&args[at], SkipReason::Inexact(reason.clone()));
                }
            }
            Operation::Opaque { mut keys, possible_keys } => {
                let name = printable_name(&args);
                keys.extend(possible_keys.iter().filter(|at| self.state(&args[**at]).is_some()));
                let reason = format!("may be changed by {name}, which cannot be replayed");
                keys.iter().for_each(|at| self.skip_inexact(&args[*at], &reason));
                self.count_opaque(&args);
            }
            Operation::Function if self.libraries.apply(&args[1..]).is_ok() => {}
            Operation::Function => self.count_opaque(&args),
            Operation::SyncSlots => match self.slot_imports.apply(&args[2..]) {
                Ok(failed) => failed.into_iter().for_each(|slots| self.flush_slots(slots)),
                Err(_) => self.count_opaque(&args),
            },
        }
        Ok(())
    }

    fn has_several_scores(&mut self, key: &[u8]) -> bool {
        let Some(KeyState::Exact(id)) = self.state(key).cloned() else { return false };
        let [lowest, highest] = [&b"0"[..], b"-1"].map(|rank| {
            let (request, mut reply) =
                ([&b"ZRANGE"[..], &id, rank, rank, b"WITHSCORES"], Vec::new());
            run_alone(
                find(request[0]).expect("it is in the table"),
                &request,
                &mut self.view,
                &mut reply,
            )
            .expect("a store in memory never waits");
            reply.trim_ascii_end().rsplit(|it| *it == b'\n').next().map(<[u8]>::to_vec)
        });
        lowest != highest
    }

    fn count_opaque(&mut self, args: &Args) {
        *self.opaque_commands.entry(printable_name(args)).or_default() += 1;
    }

    /// Ends the replay.
    pub fn finish(self) -> ReplayResult {
        let origins = self.databases.iter().filter_map(|(number, it)| Some((it.origin?, *number)));
        ReplayResult { destinations: origins.collect(), replay: self }
    }

    fn database(&mut self, number: u64) -> &mut Database {
        let origin = (!self.is_dump_flushed).then_some(number);
        self.databases.entry(number).or_insert_with(|| Database { origin, ..Database::default() })
    }

    fn state(&self, key: &[u8]) -> Option<&KeyState> {
        self.databases.get(&self.selected)?.keys.get(&slot_key(key))
    }

    fn put(&mut self, database: u64, key: &[u8], state: KeyState) {
        if let Some(replaced) = self.database(database).keys.insert(slot_key(key), state) {
            self.release(&replaced);
        }
    }

    fn take(&mut self, key: &[u8]) -> Option<KeyState> {
        self.database(self.selected).keys.remove(&slot_key(key))
    }

    fn release(&mut self, state: &KeyState) {
        if let KeyState::Exact(id) = state {
            self.view.remove(self.view.key(id)).expect("a store in memory can always delete");
        }
    }

    fn release_all(&mut self, database: Database) {
        database.keys.into_values().for_each(|state| self.release(&state));
    }

    fn flush_slots(&mut self, slots: RangeInclusive<u16>) {
        let (first, last) = slots.into_inner();
        let Some(flags) = self.is_slot_flushed.get_mut(first.into()..=last.into()) else { return };
        flags.fill(true);
        let range = (first, Vec::new())..(last + 1, Vec::new());
        let mut flushed = Vec::new();
        for database in self.databases.values_mut() {
            flushed.extend(database.keys.extract_if(range.clone(), |_, _| true));
        }
        flushed.iter().for_each(|(_, state)| self.release(state));
    }

    const fn new_id(&mut self) -> ValueId {
        self.last_id += 1;
        self.last_id.to_le_bytes()
    }

    /// Returns the expiry in milliseconds of the value under `id`, or `None` if there is no value.
    fn expiry(&mut self, id: &ValueId) -> Option<Option<u64>> {
        let record = self.view.peek(self.view.key(id)).expect("the store is in memory")?;
        Some(record.expires_at.map(WallTime::as_millis))
    }

    /// Returns the value under `id`, or the reason why it cannot be copied.
    fn value(&mut self, id: &ValueId) -> std::result::Result<Value, String> {
        let key = self.view.key(id);
        let found = read_value(&mut self.view, key).map_err(|failure| failure.to_string())?;
        let (mut value, _) = found.ok_or("expired")?;
        if let Value::Collection(contents) = &mut value {
            contents.touch_consumers(self.now);
        }
        Ok(value)
    }

    fn store(&mut self, value: &Value, expires_at: Option<u64>) -> Result<KeyState> {
        let id = self.new_id();
        let key = self.view.key(&id);
        match store_value(&mut self.view, key, value, expires_at.map(WallTime::from_millis)) {
            Ok(()) => Ok(KeyState::Exact(id)),
            Err(Failure::Store(Error::OutOfMemory { .. })) => Err(OutOfMemory),
            Err(failure) => {
                let reason = SkipReason::Inexact(failure.to_string());
                Ok(KeyState::Skipped(
                    reason,
                    expires_at.map_or(SkippedExpiry::Never, SkippedExpiry::At),
                ))
            }
        }
    }

    fn skip_inexact(&mut self, key: &[u8], reason: &str) {
        let state =
            KeyState::Skipped(SkipReason::Inexact(reason.to_owned()), SkippedExpiry::Unknown);
        self.put(self.selected, key, state);
    }

    /// Skips a key after a command that sets no expiry. An existing expiry becomes unknown, because
    /// the command may have deleted or replaced the key.
    fn skip_modified(&mut self, key: &[u8], reason: SkipReason) {
        let may_expire = match self.state(key).cloned() {
            Some(KeyState::Exact(id)) => self.expiry(&id).flatten().is_some(),
            Some(KeyState::Skipped(_, expiry)) => expiry != SkippedExpiry::Never,
            None => false,
        };
        let expiry = if may_expire { SkippedExpiry::Unknown } else { SkippedExpiry::Never };
        self.put(self.selected, key, KeyState::Skipped(reason, expiry));
    }

    fn transfer(&mut self, transfer: &Transfer, args: &Args) -> Result {
        let (source, target) = (&args[1], &args[transfer.target]);
        let database = transfer.database.unwrap_or(self.selected);
        let existing = self.database(database).keys.get(&slot_key(target));
        if matches!(existing, Some(KeyState::Exact(_))) && !transfer.replaces_target {
            return Ok(());
        }
        let state =
            if transfer.keeps_source { self.state(source).cloned() } else { self.take(source) };
        let state = match state {
            Some(KeyState::Exact(id)) if transfer.keeps_source => {
                let Some(expires_at) = self.expiry(&id) else { return Ok(()) };
                match self.value(&id) {
                    Ok(value) => self.store(&value, expires_at)?,
                    Err(reason) => {
                        KeyState::Skipped(SkipReason::Inexact(reason), SkippedExpiry::Unknown)
                    }
                }
            }
            Some(state) => state,
            None => {
                let reason = "copied or renamed from a key that is not in the log".to_owned();
                KeyState::Skipped(SkipReason::Inexact(reason), SkippedExpiry::Unknown)
            }
        };
        self.put(database, target, state);
        Ok(())
    }

    /// Executes a command of the table whose keys are at `positions`.
    fn execute(
        &mut self,
        command: &'static Command,
        mut args: Args,
        positions: &[usize],
    ) -> Result {
        let keys: Vec<Vec<u8>> = positions.iter().map(|at| args[*at].clone()).collect();
        if keys.iter().any(|key| matches!(self.state(key), Some(KeyState::Skipped(..)))) {
            remove_conditions(&mut args);
            if !self.resolve_skipped(command, &args) {
                return Ok(());
            }
        }
        // A key that stays skipped gets a temporary identifier.
        let mut ids: BTreeMap<&[u8], ValueId> = BTreeMap::new();
        for key in &keys {
            let existing_id =
                if let Some(KeyState::Exact(id)) = self.state(key) { Some(*id) } else { None };
            ids.entry(key).or_insert_with(|| existing_id.unwrap_or_else(|| self.new_id()));
        }
        let mut request: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        positions.iter().zip(&keys).for_each(|(at, key)| request[*at] = &ids[&key[..]]);
        let mut reply = Vec::new();
        run_alone(command, &request, &mut self.view, &mut reply)
            .expect("a store in memory never waits");
        for (key, id) in &ids {
            if matches!(self.state(key), Some(KeyState::Skipped(..))) {
                self.release(&KeyState::Exact(*id));
            } else if self.expiry(id).is_some() {
                self.database(self.selected).keys.insert(slot_key(key), KeyState::Exact(*id));
            } else {
                self.take(key);
            }
        }
        match reply.strip_prefix(b"-") {
            Some(error) if error.starts_with(b"OOM ") => return Err(OutOfMemory),
            Some(error) => self.skip_failed(command, &args, &text(error.trim_ascii_end())),
            None => {}
        }
        Ok(())
    }

    /// Updates the skipped keys of a command: those that it replaces, deletes or proves absent are
    /// forgotten. Returns whether the command remains to be executed.
    fn resolve_skipped(&mut self, command: &Command, args: &Args) -> bool {
        let request: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let uses: Vec<_> = command.key_uses(&request).collect();
        let reads_inexact = uses.iter().any(|(key, key_use)| {
            (!key_use.writes || (key_use.reads && uses.len() > 1))
                && matches!(self.state(key), Some(KeyState::Skipped(SkipReason::Inexact(_), _)))
        });
        let keeps_expiry = keeps_expiry(args);
        let mut must_execute = false;
        for (key, key_use) in uses.into_iter().filter(|(_, key_use)| key_use.writes) {
            let is_deleted =
                key_use.flags.contains(&"delete") && matches!(command.group, "generic" | "string");
            let is_replaced = is_deleted || key_use.flags.contains(&"OW");
            let changes_only_expiry = command.group == "generic" && !is_replaced;
            match self.state(key).cloned() {
                _ if reads_inexact => self.skip_inexact(key, "computed from a skipped key"),
                Some(KeyState::Skipped(_, expiry))
                    if keeps_expiry && expiry != SkippedExpiry::Never =>
                {
                    self.skip_inexact(key, "inherits the expiry of a skipped key");
                }
                Some(KeyState::Skipped(reason, _)) if changes_only_expiry => {
                    self.put(self.selected, key, KeyState::Skipped(reason, expiry_set_by(args)));
                }
                Some(KeyState::Skipped(SkipReason::Inexact(reason), _)) if !is_replaced => {
                    self.skip_inexact(key, &reason);
                }
                Some(KeyState::Skipped(..)) => {
                    self.take(key);
                    must_execute = true;
                }
                Some(KeyState::Exact(_)) | None => must_execute = true,
            }
        }
        must_execute
    }

    fn skip_failed(&mut self, command: &Command, args: &Args, error: &str) {
        if let Some(kind) = restored_type(args, self.view.value_bytes_max()) {
            let state = KeyState::Skipped(SkipReason::from_dump(kind), expiry_set_by(args));
            return self.put(self.selected, &args[1], state);
        }
        let reason = format!("{} failed: {error}", command.name.to_uppercase());
        let request: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        for (key, _) in command.key_uses(&request).filter(|(_, key_use)| key_use.writes) {
            self.skip_inexact(key, &reason);
        }
    }
}

/// Returns the expiry that a canonical command of the `generic` group leaves on its key.
fn expiry_set_by(args: &Args) -> SkippedExpiry {
    let time = args.get(2).and_then(|arg| parse_number::<u64>(arg));
    match (&args[0][..], time) {
        (b"persist", _) | (b"restore", Some(0)) => SkippedExpiry::Never,
        (b"pexpireat" | b"restore", Some(at)) => SkippedExpiry::At(at),
        _ => SkippedExpiry::Unknown,
    }
}

/// The result of a [`Replay`].
#[derive(Debug)]
pub struct ReplayResult {
    replay: Replay,
    /// Maps each database of the dump that was used and not flushed to its final number.
    destinations: BTreeMap<u64, u64>,
}

impl ReplayResult {
    /// Returns the final state of a dump key that no command refers to, or `None` if it was
    /// flushed. `O(log n)`.
    pub fn untouched(&self, entry: Entry) -> Option<RecoveredKey> {
        let Entry { mut database, key, value, expires_at } = entry;
        if self.replay.is_dump_flushed {
            return None;
        }
        if self.replay.databases.contains_key(&database) {
            database = *self.destinations.get(&database)?;
        }
        let is_flushed =
            self.replay.is_slot_flushed[usize::from(ClientSlot::for_key(&key).number())];
        (!is_flushed).then_some(RecoveredKey { database, key, value: Ok(value), expires_at })
    }

    /// Returns the function libraries that exist at the end.
    pub const fn libraries(&self) -> &Libraries {
        &self.replay.libraries
    }

    /// Returns the slot migrations that are unfinished at the end. The keys still include theirs.
    pub const fn slot_imports(&self) -> &SlotImports {
        &self.replay.slot_imports
    }

    /// Returns the names and counts of scripts and unknown commands. These may have written keys
    /// that they do not declare.
    pub fn opaque_commands(&self) -> impl Iterator<Item = (&str, u64)> {
        self.replay.opaque_commands.iter().map(|(name, count)| (&name[..], *count))
    }

    /// Returns the keys that were loaded or written and exist at the end, ordered by database and
    /// slot.
    pub fn into_keys(self) -> impl Iterator<Item = RecoveredKey> {
        let mut replay = self.replay;
        let databases = std::mem::take(&mut replay.databases).into_iter();
        let keys = databases.flat_map(|(number, db)| std::iter::repeat(number).zip(db.keys));
        keys.filter_map(move |(database, ((_, key), state))| {
            let (value, expires_at) = match state {
                KeyState::Exact(id) => (replay.value(&id), replay.expiry(&id)?),
                KeyState::Skipped(reason, expiry) => {
                    let value = match reason {
                        SkipReason::OtherType(kind) => Ok(Value::Other(kind)),
                        SkipReason::Inexact(reason) => Err(reason),
                    };
                    (value, if let SkippedExpiry::At(at) = expiry { Some(at) } else { None })
                }
            };
            Some(RecoveredKey { database, key, value, expires_at })
        })
    }
}
