//! Decides how the replication stream of a Redis or Valkey server is applied to a running node,
//! without I/O.
//!
//! Each command is sent to the target at most once. A key whose value on the target may therefore be
//! wrong is *stale*. The driver reads a stale key from the source, together with the source's
//! replication offset, and writes it to the target when the stream reaches that offset. This one
//! remedy covers every way in which a command can go wrong:
//!
//! - The target refused it, or its outcome is unknown.
//! - Its key may have expired on the target first. A real replica would wait for the source's `DEL`.
//! - It does not determine its result, as `SORT ... STORE` with ties.
//! - It read a stale key.
//!
//! Servers before Redis 7 send relative expiries, whose starting time is unknown. They are applied from the
//! current time, which makes the expiry *approximate*. Only the expiry of such a key is read again.
//!
//! # Invariants
//!
//! - A key that is not stale has the value that it had on the source at the applied offset, unless
//!   it has expired. It has the same expiry too, unless that is approximate.
//! - The [`Tracker`] knows a lower bound of each expiry on the target.

#[cfg(test)]
mod tests;
mod tracker;

use gridkv_cluster::model::token::database::Database;
use gridkv_cluster::{ClientSlot, WallTime};

pub use self::tracker::{Key, Tracker};
use super::canonical::{Args, canonicalize, keeps_expiry, option_positions, remove_conditions};
use super::operation::{Operation, Transfer, printable_name, ranged_by_name};
use gridkv_core::exec::{Command, is_keyword, parse_number};

/// The RDB types of hashes with field expiries.
const EXPIRING_HASH_TYPES: std::ops::RangeInclusive<u8> = 22..=25;

/// Which databases of a source are copied, and where to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mapping(Vec<(u64, Database)>);

impl Mapping {
    /// Parses items of the form `FROM:TO`, or `FROM` for `FROM:0`. Without any, each database keeps
    /// its number. Fails if an item is malformed or a database is named twice on one side.
    pub fn parse<'a>(items: impl IntoIterator<Item = &'a str>) -> Result<Self, String> {
        let mut pairs: Vec<(u64, Database)> = Vec::new();
        for item in items {
            let (from, to) = item.split_once(':').unwrap_or((item, "0"));
            let pair = from.parse().ok().zip(to.parse::<u64>().ok().and_then(Database::new));
            let (from, to) =
                pair.ok_or_else(|| format!("{item:?} is not FROM:TO, with TO at most 15"))?;
            if pairs.iter().any(|it| it.0 == from || it.1 == to) {
                return Err(format!("{item:?} names a database a second time"));
            }
            pairs.push((from, to));
        }
        Ok(Self(pairs))
    }

    /// Iterates over the copied databases of the source, each with its database on the target.
    pub fn pairs(&self) -> impl Iterator<Item = (u64, Database)> {
        let all = (0..Database::COUNT as u64).filter(|_| self.0.is_empty());
        self.0.iter().copied().chain(all.filter_map(|it| Some((it, Database::new(it)?))))
    }

    /// Returns true if the user has excluded no database.
    pub const fn selects_all(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns true if the user has not excluded this database. It may still lack a target.
    pub fn selects(&self, database: u64) -> bool {
        self.selects_all() || self.target(database).is_some()
    }

    /// Returns the database of the target for one of the source.
    pub fn target(&self, database: u64) -> Option<Database> {
        self.pairs().find(|it| it.0 == database).map(|it| it.1)
    }
}

/// What a command of the stream requires.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing.
    None,
    /// Later commands are for this database.
    Select(u64),
    /// A change of keys.
    Write(Write),
    /// These databases of the source are now empty.
    Flush(Vec<u64>),
    /// The arguments of `FUNCTION`, for [`Tracker::on_function`].
    Function(Args),
    /// The named command has changed keys that cannot be listed, so all must be copied again.
    CopyAgain(String),
    /// Slots are moving to or from the source.
    Resharding,
    /// GridKV lacks the named command. The write marks the keys that it has probably changed.
    Unsupported(String, Write),
}

/// A command that changes keys.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Write {
    /// The request for the target, or `None` if the keys can only be copied.
    pub request: Option<Args>,
    /// The keys that it changes.
    pub outputs: Vec<Key>,
    /// The keys on whose previous state the result depends.
    inputs: Vec<Key>,
    effect: Effect,
    /// True if the expiry that it sets is approximate.
    is_relative: bool,
}

/// What a write does to expiries. Times are Unix milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Effect {
    /// Sets none, or at most removes some.
    #[default]
    Keeps,
    Deletes,
    /// Replaces the keys with values that have only this expiry.
    Replaces(Option<u64>),
    SetsKey(Option<u64>),
    /// Replaces or deletes whole fields, regardless of their state.
    ReplacesFields(Option<u64>),
    DeletesFields,
    /// Changes fields, depending on their state.
    ChangesFields(Option<u64>),
    /// The last output gets the expiries of the first input.
    Transfers,
}

impl Write {
    /// Returns true if the slots of all changed keys satisfy `is_owned`.
    pub fn is_within(&self, is_owned: impl Fn(ClientSlot) -> bool) -> bool {
        self.outputs.iter().all(|key| is_owned(ClientSlot::for_key(&key.name)))
    }
}

/// Interprets a command that arrived while `database` was selected. Linear in its size.
pub fn plan(mut args: Args, database: u64, mapping: &Mapping, now: WallTime) -> Step {
    let is_relative = canonicalize(&mut args, now);
    let key = |at: usize| Key { database, name: args[at].clone() };
    let copied = |positions: Vec<usize>| Write {
        outputs: positions.into_iter().map(key).collect(),
        ..Write::default()
    };
    match Operation::classify(&args) {
        Operation::Noop => Step::None,
        Operation::Select(database) => Step::Select(database),
        Operation::FlushAll => Step::Flush(mapping.pairs().map(|it| it.0).collect()),
        Operation::FlushSlots(_) | Operation::SyncSlots => Step::Resharding,
        Operation::SwapDatabases(a, b) if a == b || !(mapping.selects(a) || mapping.selects(b)) => {
            Step::None
        }
        Operation::SwapDatabases(..) => Step::CopyAgain(printable_name(&args)),
        Operation::Function => Step::Function(args.split_off(1)),
        Operation::Transfer(transfer) => plan_transfer(args, &transfer, database, mapping),
        _ if !mapping.selects(database) => Step::None,
        Operation::FlushDatabase => Step::Flush(vec![database]),
        Operation::WriteInexact(keys) => Step::Write(copied(keys)),
        Operation::WriteOtherType(_, keys) | Operation::Opaque { keys, .. } => {
            Step::Unsupported(printable_name(&args), copied(keys))
        }
        Operation::Execute(command, _) => {
            let mut write = Write { is_relative, ..plan_command(command, args, database) };
            let is_exact =
                !is_relative || matches!(write.effect, Effect::Replaces(_) | Effect::SetsKey(_));
            write.request.take_if(|_| !is_exact || mapping.target(database).is_none());
            Step::Write(write)
        }
    }
}

fn plan_transfer(args: Args, transfer: &Transfer, database: u64, mapping: &Mapping) -> Step {
    let from = Key { database, name: args[1].clone() };
    let to = Key {
        database: transfer.database.unwrap_or(database),
        name: args[transfer.target].clone(),
    };
    let mut inputs = vec![from.clone()];
    inputs.extend((!transfer.replaces_target).then(|| to.clone()));
    let outputs = (!transfer.keeps_source).then_some(from).into_iter().chain([to]);
    let outputs: Vec<_> = outputs.filter(|it| mapping.selects(it.database)).collect();
    if outputs.is_empty() {
        return Step::None;
    }
    // A cluster cannot move a key to another database.
    let is_sendable = transfer.database.is_none() && mapping.target(database).is_some();
    let request = is_sendable.then_some(args);
    Step::Write(Write { request, outputs, inputs, effect: Effect::Transfers, is_relative: false })
}

fn plan_command(command: &Command, mut args: Args, database: u64) -> Write {
    // A command is in the stream only if its conditions held.
    remove_conditions(&mut args);
    if args[0] == b"restore" {
        args.push(b"REPLACE".to_vec());
    }
    let request: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
    let key = |name: &[u8]| Key { database, name: name.to_vec() };
    let written = command.key_uses(&request).filter(|(_, key_use)| key_use.writes);
    let outputs: Vec<_> = written.map(|(name, _)| key(name)).collect();
    let Some(effect) = effect_of(&args) else { return Write { outputs, ..Write::default() } };
    let inputs = match effect {
        Effect::Deletes | Effect::Replaces(_) => Vec::new(),
        _ => command.key_args(&request).into_iter().map(key).collect(),
    };
    Write { request: Some(args), outputs, inputs, effect, is_relative: false }
}

/// Returns `None` if sending the command may not reproduce its result, or if the expiries that it
/// sets are not evident.
fn effect_of(args: &Args) -> Option<Effect> {
    let time = |at: usize| parse_number::<u64>(args.get(at)?);
    let options = option_positions(args);
    let option = |name| options.iter().copied().find(|at| is_keyword(&args[*at], name));
    let expiry = option("PXAT").and_then(|at| time(at + 1));
    let has = |name| args.iter().skip(2).take(9).any(|it| is_keyword(it, name));
    Some(match &args[0][..] {
        _ if option("EXAT").is_some() => return None,
        b"expireat" | b"hexpireat" | b"getex" | b"hgetex" => return None,
        // Ties and the rounding of sums and distances depend on the server.
        b"sort" | b"zunionstore" | b"zinterstore" => return None,
        b"geosearchstore" | b"georadius" | b"georadiusbymember" => return None,
        _ if ranged_by_name(args).is_some() => return None,
        // Redis sends too low an ID if the trimming was approximate.
        b"xadd" | b"xtrim" if has("MINID") && (has("ACKED") || has("DELREF")) => return None,
        b"restore" if args[3].first().is_some_and(|it| EXPIRING_HASH_TYPES.contains(it)) => {
            return None;
        }
        b"restore" => Effect::Replaces(time(2).filter(|at| *at > 0)),
        b"del" | b"unlink" => Effect::Deletes,
        b"set" | b"mset" | b"msetex" if !keeps_expiry(args) => Effect::Replaces(expiry),
        b"pexpireat" => Effect::SetsKey(Some(time(2)?)),
        b"persist" => Effect::SetsKey(None),
        b"hdel" => Effect::DeletesFields,
        b"hsetex"
            if ["KEEPTTL", "FNX", "FXX", "NX", "XX"].into_iter().any(|it| option(it).is_some()) =>
        {
            Effect::ChangesFields(expiry)
        }
        b"hset" | b"hmset" | b"hsetex" => Effect::ReplacesFields(expiry),
        b"hpexpireat" => Effect::ChangesFields(Some(time(2)?)),
        _ => Effect::Keeps,
    })
}
