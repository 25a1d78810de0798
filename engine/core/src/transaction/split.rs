//! Runs a transaction that the executor cannot run as a whole in *parts*, each of which is atomic.
//!
//! On a node and in one slot, the commands on keys form one part. Otherwise the commands of each slot form
//! one, and `MGET`, `MSET`, `DEL` and the like are first cut into one *piece* per key. Every other command,
//! such as `SELECT` or `INFO`, is a part of its own that follows the commit. Only in a cluster do the
//! flushes and listings that span slots divide the transaction into *stages*.
//!
//! Parts run concurrently, in as few rounds as the [write order](crate::machine::write_order) allows:
//!
//! | round of a stage | parts |
//! |---|---|
//! | first | those that announce nothing after a data write |
//! | up to eight | those that both write data and announce, in the order of their commands |
//! | next | the other announcements |
//! | next | publications |
//! | last | the commands without keys, one at a time |
//!
//! # Invariants
//!
//! - Each command has the reply of its own part. A write whose pieces were not all applied or all
//!   rejected has the reply `UNKNOWN`.
//! - Once a part has failed as a whole, later rounds do not run, because they may depend on it.
//! - Messages are published in the order of their commands. Those of a part's scripts stay together.

use std::collections::BTreeMap;
use std::ops::Range;

use gridkv_cluster::TokenKey;
use gridkv_cluster::model::token::database::Database;
use smallvec::SmallVec;

use crate::commands::multi_key::move_target;
use crate::commands::slot_transaction::routing_key;
use crate::exec::effects::Effects;
use crate::exec::transaction::{Args, Transaction};
use crate::exec::{Command, Flag, KeyOp, KeySearch, Run, is_keyword, parse_number, text};
use crate::pubsub::published;
use crate::replies::Gather;
use crate::reply_to::PartOutcome;
use crate::resp::failure::{Failure, is_unknown, partly_applied};
use crate::resp::reply::encode_error;
use crate::resp::{Reply, scan_reply};

/// Parts that both write data and announce share this many rounds. In strict order, each would
/// take a round trip of its own.
const MIXED_ROUND_COUNT: usize = 8;
const ANNOUNCEMENT_ROUND: usize = MIXED_ROUND_COUNT + 1;
const PUBLICATION_ROUND: usize = ANNOUNCEMENT_ROUND + 1;
const KEYLESS_ROUND: usize = PUBLICATION_ROUND + 1;

/// Messages beyond this many bytes are published early instead of in order.
const MESSAGE_BYTES_MAX: usize = 32 << 20;
/// No valid option of `MSETEX` is longer, in bytes.
const OPTION_BYTES_MAX: usize = 20;

/// The codes of the errors that are not the fault of a command.
const OUTAGE_CODES: [&[u8]; 7] =
    [b"NOQUORUM ", b"UNKNOWN ", b"OOM ", b"DISKFULL ", b"MISCONF ", b"LOADING ", b"EXECABORT "];
const SKIPPED: &str = "EXECABORT not run because an earlier part of the transaction failed";

/// Checks that a cluster can run a request, whose arity must be valid.
///
/// # Errors
///
/// Fails with `CROSSSLOT` if the request has to be atomic and uses several slots.
pub fn check_slots(token_key: &TokenKey, command: &Command, args: &[&[u8]]) -> Result<(), Failure> {
    let spans = || spans_slots(token_key, command, args);
    let crosses_databases = || match *args {
        [_, key, database] if command.keys.last == 1 => move_target(key, database).is_ok(),
        _ => spans() && Database::of(args[1]) != Database::of(args[2]),
    };
    if command.has(Flag::CrossesDatabases) && crosses_databases() {
        return Err(Failure::CrossDatabase);
    }
    let is_atomic = || independent_keys(command, args).is_none();
    if matches!(command.run, Run::MultiKey(_)) && spans() && is_atomic() {
        return Err(Failure::CrossSlot);
    }
    Ok(())
}

/// Returns true if all commands on keys commit together.
pub fn is_isolated(transaction: &Transaction, cluster: Option<&TokenKey>) -> bool {
    let is_one_slot =
        |it| transaction.keys().next().is_none() || routing_key(it, transaction.keys()).is_some();
    !transaction.is_divided() && cluster.is_none_or(is_one_slot)
}

fn spans_slots(token_key: &TokenKey, command: &Command, args: &[&[u8]]) -> bool {
    let keys = command.key_args(args);
    keys.len() > 1 && routing_key(token_key, keys).is_none()
}

/// Returns the positions of the keys and values of a request that treats each key on its own.
fn independent_keys(command: &Command, args: &[&[u8]]) -> Option<Range<usize>> {
    if matches!(command.run, Run::PerKey(_)) {
        return (args.len() - 1).is_multiple_of(command.keys.step).then_some(1..args.len());
    }
    let has_counted_pairs = command.keys.search == KeySearch::Counted(1) && command.keys.step == 2;
    let count = parse_number::<u32>(args[1]).filter(|_| has_counted_pairs)?;
    let end = 2 + 2 * count as usize;
    let options = args.get(end..)?;
    let is_expiry =
        |it: &&[u8]| it.len() <= OPTION_BYTES_MAX && !is_keyword(it, "NX") && !is_keyword(it, "XX");
    (options.len() <= 2 && options.iter().all(is_expiry)).then_some(2..end)
}

/// How the driver runs a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PartKind {
    /// As a transaction. These start first, because they may have to elect a leader.
    Atomic,
    /// As a plain request on one key, which needs no transaction.
    Key,
    /// On the client's core, at once: a command of the connection, or a publication.
    Session,
    /// As an asynchronous task, which is not atomic with the other parts.
    Task,
}

/// Positions of pieces, in ascending order.
type Pieces = SmallVec<[usize; 2]>;

#[derive(Debug)]
struct Part {
    round: usize,
    kind: PartKind,
    pieces: Pieces,
}

impl Part {
    /// Returns true if the part waits for all earlier ones.
    const fn is_serial(&self) -> bool {
        self.round % (KEYLESS_ROUND + 1) == KEYLESS_ROUND
    }
}

/// The parts in flight, by what their replies may contain.
#[derive(Clone, Copy, Debug, Default)]
pub struct InFlight {
    /// The number of parts.
    pub part_count: usize,
    /// The number of replies that may be as large as a value.
    pub value_count: usize,
    /// The number of replies that may be as large as a collection.
    pub collection_count: usize,
}

/// A transaction that runs in parts. Call [`Split::poll`] after each input, until it returns `None`.
#[derive(Debug)]
pub struct Split {
    /// The requests after cutting, with their replies so far.
    pieces: Transaction,
    /// The pieces of each request of the client.
    requests: Vec<Range<usize>>,
    /// Sorted by round.
    parts: Vec<Part>,
    next: usize,
    in_flight: InFlight,
    /// The round in which a part has failed as a whole.
    failed_round: Option<usize>,
    reply_bytes: usize,
    keeps_replies: bool,
    /// The entries that were attached to replies, by their part's first script and its number.
    messages: BTreeMap<(Option<usize>, usize), Vec<u8>>,
    message_bytes: usize,
    /// True if there is at most one atomic part.
    is_isolated: bool,
    /// The reply of that part if it has not committed, which is then the whole reply.
    abort_reply: Option<Vec<u8>>,
}

impl Split {
    /// Plans the parts of a transaction, in `O(n log n)` time for `n` keys. It may watch keys only if it
    /// [`is_isolated`]. In a `cluster`, all its requests must pass [`check_slots`].
    pub fn new(transaction: &Transaction, cluster: Option<&TokenKey>) -> Self {
        let is_isolated = is_isolated(transaction, cluster);
        assert!(is_isolated || transaction.watches.is_empty(), "watches need isolation");
        let cluster = cluster.filter(|_| !is_isolated);
        let mut split = Self {
            pieces: transaction.empty_like(transaction.is_multi),
            requests: Vec::with_capacity(transaction.request_count()),
            parts: Vec::new(),
            next: 0,
            in_flight: InFlight::default(),
            failed_round: None,
            reply_bytes: 0,
            keeps_replies: true,
            messages: BTreeMap::new(),
            message_bytes: 0,
            is_isolated,
            abort_reply: None,
        };
        split.pieces.watches.clone_from(&transaction.watches);
        (0..transaction.request_count()).for_each(|it| split.cut(transaction, it, cluster));
        let (count, mut start) = (split.pieces.request_count(), 0);
        while start < count {
            let divides = |it: &usize| {
                split.pieces.reply(*it).is_none() && split.pieces.command(*it).divides_transaction()
            };
            let end = (start..count).find(divides).map_or(count, |it| it + 1);
            split.plan_stage(start..end, cluster);
            start = end;
        }
        if !transaction.watches.is_empty()
            && split.parts.iter().all(|it| it.kind != PartKind::Atomic)
        {
            split.parts.push(Part { round: 0, kind: PartKind::Atomic, pieces: Pieces::new() });
        }
        // The sort is stable, so the commands without keys stay in order.
        split.parts.sort_by_key(|it| (it.round, (!it.is_serial()).then_some(it.kind)));
        split
    }

    /// Adds the pieces of a request.
    fn cut(&mut self, transaction: &Transaction, index: usize, cluster: Option<&TokenKey>) {
        let (command, args) = (transaction.command(index), transaction.args(index));
        let (original, first) = (transaction.original_command(index), self.pieces.request_count());
        let mut reply = transaction.reply(index).map(<[u8]>::to_vec);
        let must_cut = command.runs_in_transaction()
            && reply.is_none()
            && cluster.is_some_and(|it| spans_slots(it, command, &args));
        match must_cut.then(|| independent_keys(command, &args)) {
            Some(Some(keys)) => {
                let head = &[args[0], b"1"][..keys.start];
                for key in args[keys.clone()].chunks(command.keys.step) {
                    let piece: Args<'_> =
                        head.iter().chain(key).chain(&args[keys.end..]).copied().collect();
                    self.pieces.push(command, original, &piece);
                }
            }
            cut => {
                self.pieces.push(command, original, &args);
                if cut.is_some() {
                    reply = Some(encode_error(Failure::Arity(command.name.to_owned())));
                }
                self.pieces.requests[first].reply = reply;
            }
        }
        self.requests.push(first..self.pieces.request_count());
    }

    /// Groups consecutive pieces into parts, and assigns their rounds.
    fn plan_stage(&mut self, stage: Range<usize>, cluster: Option<&TokenKey>) {
        let (all, base) = (&self.pieces, stage.start * (KEYLESS_ROUND + 1));
        // The error of a plain request does not say whether it should abort later rounds.
        let may_be_plain = cluster.is_some() && stage.end == all.request_count();
        let has_rounds = may_be_plain && all.effects().announces();
        // The receivers of a publication then depend on its position.
        let unsubscribes = stage.clone().any(|it| all.command(it).changes_subscriptions());
        let mut slots = BTreeMap::<_, Pieces>::new();
        for piece in stage.filter(|it| all.reply(*it).is_none()) {
            let (command, args) = (all.command(piece), all.args(piece));
            let (round, kind) = match command.run {
                Run::Task => (KEYLESS_ROUND, PartKind::Task),
                Run::Publish(_) if unsubscribes => (KEYLESS_ROUND, PartKind::Session),
                Run::Publish(_) if cluster.is_some() => (PUBLICATION_ROUND, PartKind::Session),
                _ if !command.runs_in_transaction() => (KEYLESS_ROUND, PartKind::Session),
                _ => {
                    let key = command.key_positions(&args).next().zip(cluster);
                    slots.entry(key.map(|(at, it)| it.slot(args[at]))).or_default().push(piece);
                    continue;
                }
            };
            self.parts.push(Part { round: base + round, kind, pieces: [piece][..].into() });
        }
        let mut groups: Vec<_> = slots.into_values().collect();
        if let Some(token_key) = cluster {
            separate_collisions(all, token_key, &mut groups);
        }
        let writes: Vec<_> = groups.iter().map(|pieces| Writes::of(all, pieces)).collect();
        for (pieces, round) in groups.into_iter().zip(rounds(&writes)) {
            let is_plain = match (all.command(pieces[0]), pieces.len()) {
                (command @ Command { run: Run::Key(_), effects, .. }, 1) => {
                    // These need no leader, and the parser has checked their sizes.
                    !has_rounds
                        || !effects.writes_data()
                        || (command.has(Flag::BlindWrite) && *effects == Effects::DATA)
                }
                (Command { run: Run::PerKey(_), keys, .. }, 1) => {
                    all.args(pieces[0]).len() == 1 + keys.step
                }
                _ => false,
            };
            let kind = if may_be_plain && is_plain { PartKind::Key } else { PartKind::Atomic };
            self.parts.push(Part { round: base + round, kind, pieces });
        }
    }

    /// Returns the next part that may start, with its number for [`Split::on_reply`].
    pub fn poll(&mut self) -> Option<(usize, PartKind, Transaction)> {
        loop {
            let (number, part) = (self.next, self.parts.get(self.next)?);
            if self.in_flight.part_count > 0
                && (part.is_serial() || self.parts[number - 1].round < part.round)
            {
                return None;
            }
            self.next += 1;
            if self.failed_round.is_some_and(|round| round < part.round) {
                self.set_replies(number, std::iter::repeat(&encode_error(SKIPPED)[..]));
                continue;
            }
            let kind = part.kind;
            let mut transaction = self.pieces.empty_like(kind == PartKind::Atomic);
            if kind == PartKind::Atomic {
                transaction.watches = std::mem::take(&mut self.pieces.watches);
            }
            for &piece in &part.pieces {
                let all = &self.pieces;
                transaction.push(all.command(piece), all.original_command(piece), &all.args(piece));
            }
            self.count(number, |total, count| *total += count);
            return Some((number, kind, transaction));
        }
    }

    /// Returns entries to publish now. Drain them before each [`Split::poll`], and at the end.
    pub fn poll_messages(&mut self) -> Option<Vec<u8>> {
        let end = match self.parts.get(self.next) {
            _ if self.is_complete() || self.message_bytes > MESSAGE_BYTES_MAX => usize::MAX,
            Some(part)
                if self.in_flight.part_count == 0
                    && part.round % (KEYLESS_ROUND + 1) >= PUBLICATION_ROUND =>
            {
                part.pieces[0]
            }
            _ => 0,
        };
        let entries = self.messages.first_entry().filter(|it| it.key().0 < Some(end))?.remove();
        self.message_bytes -= entries.len();
        Some(entries)
    }

    /// Adds a part to those in flight, or subtracts it.
    fn count(&mut self, number: usize, apply: impl Fn(&mut usize, usize)) {
        let InFlight { part_count, value_count, collection_count } = &mut self.in_flight;
        apply(part_count, 1);
        for &piece in &self.parts[number].pieces {
            let (command, args) = (self.pieces.command(piece), self.pieces.args(piece));
            if command.gather(&args) == Gather::Value {
                apply(value_count, command.key_positions(&args).count());
                apply(
                    collection_count,
                    (command.may_return_collection() || command.is_script()).into(),
                );
            }
        }
    }

    /// Completes the part `number`. `bytes` is its reply with any attached entries, or its error.
    pub fn on_reply(&mut self, number: usize, outcome: PartOutcome, bytes: &[u8]) {
        self.count(number, |total, count| *total -= count);
        let Part { round, kind, ref pieces } = self.parts[number];
        let (bytes, entries) = if outcome == PartOutcome::Failed {
            (bytes, &[][..])
        } else {
            published::detach(bytes)
        };
        if !entries.is_empty() {
            let script = pieces.iter().copied().find(|it| self.pieces.command(*it).is_script());
            self.messages.insert((script, number), entries.to_vec());
            self.message_bytes += entries.len();
        }
        // A plain request on one of several keys has only a fragment of a reply.
        let converted = match (outcome, kind, pieces.first().map(|it| self.pieces.command(*it).run))
        {
            (PartOutcome::Failed, ..) => Some(encode_error(text(bytes))),
            (PartOutcome::Count(counts), ..) => Some(format!(":{}\r\n", u8::from(counts)).into()),
            (_, PartKind::Key, Some(Run::PerKey(KeyOp::Set))) => Some(b"+OK\r\n".to_vec()),
            (_, PartKind::Key, Some(Run::PerKey(_))) => Some([b"*1\r\n", bytes].concat()),
            _ => None,
        };
        let reply = converted.as_deref().unwrap_or(bytes);
        let has_committed = reply.starts_with(b"*") && !reply.starts_with(b"*-");
        match (kind, error_message(reply)) {
            (PartKind::Atomic, _) if self.is_isolated && !has_committed => {
                self.failed_round = Some(round);
                self.abort_reply = Some(reply.to_vec());
            }
            (PartKind::Atomic, None) => return self.set_replies(number, elements(reply)),
            (PartKind::Atomic, Some(_)) => self.failed_round = Some(round),
            (_, Some(error)) if OUTAGE_CODES.iter().any(|it| error.starts_with(it)) => {
                self.failed_round = Some(round);
            }
            _ => {}
        }
        // Other parts may have been applied.
        let cause = reply.strip_prefix(b"-EXECABORT Transaction");
        let reworded = cause.map(|it| [b"-EXECABORT Part of the transaction", it].concat());
        self.set_replies(number, std::iter::repeat(reworded.as_deref().unwrap_or(reply)));
    }

    fn set_replies<'r>(&mut self, number: usize, replies: impl Iterator<Item = &'r [u8]>) {
        if self.keeps_replies {
            for (piece, reply) in self.parts[number].pieces.iter().zip(replies) {
                self.reply_bytes += reply.len();
                self.pieces.set_reply(*piece, reply.to_vec());
            }
        }
    }

    /// Returns the command of the part `number`, unless the executor counts the failures of that part.
    pub fn plain_command(&self, number: usize) -> Option<&'static Command> {
        let part = &self.parts[number];
        (part.kind != PartKind::Atomic).then(|| self.pieces.command(part.pieces[0]))
    }

    /// Returns the parts that have started and are not complete.
    pub const fn in_flight(&self) -> InFlight {
        self.in_flight
    }

    /// Returns the size of the replies so far, in bytes.
    pub const fn reply_bytes(&self) -> usize {
        self.reply_bytes
    }

    /// Drops past and future replies, because the client will not receive them.
    pub fn discard_replies(&mut self) {
        (self.keeps_replies, self.reply_bytes) = (false, 0);
        self.pieces.requests.iter_mut().for_each(|it| it.reply = None);
    }

    /// Returns true if all parts are complete.
    pub const fn is_complete(&self) -> bool {
        self.next == self.parts.len() && self.in_flight.part_count == 0
    }

    /// Returns the reply of a complete transaction. It is empty if the replies were discarded.
    pub fn into_reply(self) -> Vec<u8> {
        assert!(self.is_complete(), "a part has not replied");
        let mut out = Vec::with_capacity(self.reply_bytes + 16);
        if let Some(reply) = self.abort_reply.as_ref().filter(|_| self.keeps_replies) {
            out.extend_from_slice(reply);
        } else if self.keeps_replies {
            let reply = &mut Reply::new(&mut out, self.pieces.protocol);
            if self.pieces.is_multi {
                reply.array(self.requests.len());
            }
            self.requests.iter().for_each(|pieces| self.combine(pieces.clone(), reply));
        }
        out
    }

    /// Writes the reply of one request of the client.
    fn combine(&self, pieces: Range<usize>, reply: &mut Reply<'_>) {
        const MALFORMED: &[u8] = b"-UNKNOWN the leader of the slot sent a malformed reply\r\n";
        let command = self.pieces.command(pieces.start);
        let replies: Args<'_> =
            pieces.map(|it| self.pieces.reply(it).unwrap_or(MALFORMED)).collect();
        let may_have_written = |it: &&[u8]| error_message(it).map_or(*it != b":0\r\n", is_unknown);
        match (command.run, replies.iter().find_map(|it| error_message(it))) {
            _ if replies.len() == 1 => reply.buffer().extend_from_slice(replies[0]),
            (_, Some(error))
                if command.has(Flag::Write) && replies.iter().any(may_have_written) =>
            {
                reply.error(partly_applied(error));
            }
            (_, Some(error)) => reply.error(text(error)),
            (Run::PerKey(KeyOp::Get), None) => {
                reply.array(replies.len());
                let values = replies.iter().flat_map(|it| elements(it));
                values.for_each(|value| reply.buffer().extend_from_slice(value));
            }
            (Run::PerKey(KeyOp::Count(_)), None) => {
                reply.integer(replies.iter().map(|it| i64::from(*it == b":1\r\n")).sum());
            }
            _ => reply.buffer().extend_from_slice(replies[0]),
        }
    }
}

/// The positions in a transaction of a part's first data write and last announcement.
struct Writes {
    data: Option<usize>,
    announcement: Option<usize>,
}

impl Writes {
    fn of(all: &Transaction, pieces: &[usize]) -> Self {
        let effects = |piece: &usize| all.effects_at(*piece);
        let announcement = pieces.iter().copied().rfind(|it| effects(it).announces());
        let context = announcement.map_or(Effects::NONE, |_| Effects::ANNOUNCEMENT);
        let data = pieces.iter().copied().find(|it| (effects(it) | context).writes_data());
        Self { data, announcement }
    }

    const fn is_mixed(&self) -> bool {
        self.data.is_some() && self.announcement.is_some()
    }
}

/// Divides the slots that both write data and announce by hash tag, if there are several. Two such
/// slots may each have to follow the other, which is impossible if both are atomic. Among a thousand
/// untagged keys, dozens share a slot by chance, and their client relies on their order instead.
fn separate_collisions(all: &Transaction, token_key: &TokenKey, groups: &mut Vec<Pieces>) {
    let by_tag = |pieces: &Pieces| {
        let mut tags = BTreeMap::<_, Pieces>::new();
        for &piece in pieces {
            let keys = all.command(piece).key_args(&all.args(piece));
            let tag = token_key.hash_tag(keys.first()?);
            if keys.iter().any(|key| token_key.hash_tag(key) != tag) {
                return None;
            }
            tags.entry(tag).or_default().push(piece);
        }
        Some(tags.into_values().collect())
    };
    let mixed: Vec<_> = groups.extract_if(.., |it| Writes::of(all, it).is_mixed()).collect();
    let are_several = mixed.len() > 1;
    for pieces in mixed {
        groups.extend(by_tag(&pieces).filter(|_| are_several).unwrap_or_else(|| vec![pieces]));
    }
}

/// Returns the round of each part of a stage.
fn rounds(parts: &[Writes]) -> Vec<usize> {
    let first_data = parts.iter().filter_map(|it| it.data).min().unwrap_or(usize::MAX);
    let (mut rounds, mut mixed) = (vec![0; parts.len()], Vec::new());
    for (index, part) in parts.iter().enumerate() {
        match (part.data, part.announcement.filter(|it| *it > first_data)) {
            (_, None) => {}
            (None, Some(_)) => rounds[index] = ANNOUNCEMENT_ROUND,
            // If one part must follow another and not the reverse, it has the greater sum.
            (Some(data), Some(announcement)) => mixed.push((data + announcement, index)),
        }
    }
    mixed.sort_unstable();
    for (rank, (_, index)) in mixed.iter().enumerate() {
        rounds[*index] = 1 + rank * MIXED_ROUND_COUNT / mixed.len();
    }
    rounds
}

fn error_message(reply: &[u8]) -> Option<&[u8]> {
    reply.strip_prefix(b"-")?.strip_suffix(b"\r\n")
}

/// Iterates over the encoded elements of an array.
fn elements(array: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut rest = array.splitn(2, |byte| *byte == b'\n').nth(1).unwrap_or_default();
    std::iter::from_fn(move || rest.split_off(..scan_reply(rest).ok()??.len))
}

#[cfg(test)]
mod tests {
    use gridkv_cluster::ClientSlot;

    use super::*;
    use crate::commands::table::lookup;

    /// Runs a transaction in a cluster. Returns the parts of each round, and the reply.
    fn run(lines: &str, reply_to: impl Fn(&str) -> (PartOutcome, &str)) -> (Vec<String>, String) {
        let mut transaction = Transaction::multi();
        for line in lines.split("; ") {
            let args: Args<'_> = line.split(' ').map(str::as_bytes).collect();
            transaction.push(lookup(&args).unwrap(), lookup(&args).unwrap(), &args);
        }
        let (mut split, mut rounds) =
            (Split::new(&transaction, Some(&TokenKey::new([7; 16]))), Vec::new());
        while !split.is_complete() {
            let mut names = Vec::new();
            for (number, _, part) in Vec::from_iter(std::iter::from_fn(|| split.poll())) {
                let lines = (0..part.request_count()).map(|it| text(&part.args(it).join(&b' ')));
                let name = Vec::from_iter(lines).join("; ");
                let (outcome, reply) = reply_to(&name);
                split.on_reply(number, outcome, reply.replace('|', "\r\n").as_bytes());
                names.push(name);
            }
            names.sort();
            rounds.extend((!names.is_empty()).then(|| names.join(" | ")));
        }
        (rounds, text(&split.into_reply()).replace("\r\n", "|"))
    }

    fn plan(lines: &str) -> Vec<String> {
        run(lines, |_| (PartOutcome::Reply, "*0|")).0
    }

    #[test]
    fn slots_run_concurrently_and_atomically() {
        assert_eq!(
            plan("LRANGE a 0 -1; DEL a b; INCR c"),
            ["DEL b | INCR c | LRANGE a 0 -1; DEL a"]
        );
        assert_eq!(plan("MSETEX 2 a 1 b 2 EX 9"), ["MSETEX 1 a 1 EX 9 | MSETEX 1 b 2 EX 9"]);
        assert_eq!(plan("INCR a; DBSIZE; INCR a; DECR a"), ["INCR a", "DBSIZE", "INCR a; DECR a"]);
        assert_eq!(plan("LPUSH a 1; EXPIRE a 9; LPUSH b 1; EXPIRE b 9").len(), 1);
    }

    #[test]
    fn commands_without_keys_follow_the_commit() {
        assert_eq!(
            plan("INFO; INCR {a}; SELECT 0; PUBLISH c m; INFO all; INCR a"),
            ["INCR {a}; PUBLISH c m; INCR a", "INFO", "SELECT 0", "INFO all"]
        );
        let (rounds, reply) = run("INCR a; SELECT 1", |_| (PartOutcome::Reply, "*-1|"));
        assert_eq!((&rounds[..], &reply[..]), (&["INCR a".to_owned()][..], "*-1|"));
    }

    #[test]
    fn announcements_follow_earlier_data() {
        assert_eq!(
            plan("SADD a 1; LPUSH q a; PUBLISH c a; DEL b; LPUSH q b"),
            ["DEL b | SADD a 1", "LPUSH q a; LPUSH q b", "PUBLISH c a"]
        );
        assert_eq!(
            plan("INCR {a}; LPUSH b 1; LPUSH a 1; INCR {b}"),
            ["INCR {a}; LPUSH a 1", "LPUSH b 1; INCR {b}"]
        );
        let mixed = Vec::from_iter((0..100).map(|it| format!("INCR {{{it}}}; LPUSH {it} 1")));
        assert_eq!(plan(&mixed.join("; ")).len(), MIXED_ROUND_COUNT);
    }

    #[test]
    fn colliding_keys_stay_in_order() {
        let twin = |key: &[u8]| {
            let is_twin =
                |it: &String| ClientSlot::for_key(it.as_bytes()) == ClientSlot::for_key(key);
            (0..).map(|it| format!("q{it}")).find(is_twin).unwrap()
        };
        let (a, b) = (twin(b"a"), twin(b"b"));
        let rounds = plan(&format!("SADD a 1; LPUSH {b} a; SADD b 1; LPUSH {a} b"));
        assert_eq!((rounds.len(), &rounds[0][..]), (2, "SADD a 1 | SADD b 1"), "{rounds:?}");
        let rounds = plan(&format!("SADD a 1; EVAL push 1 b; EVAL push 1 {a}"));
        assert_eq!(rounds, ["SADD a 1", "EVAL push 1 b", &format!("EVAL push 1 {a}")]);
        // One such slot can be both atomic and in order.
        assert_eq!(
            plan(&format!("SADD a 1; SADD b 1; LPUSH {a} b")),
            ["SADD b 1".to_owned(), format!("SADD a 1; LPUSH {a} b")]
        );
    }

    #[test]
    fn each_command_has_its_true_reply() {
        let lines = "MSET a 1 b 2; DEL c d; DEL b e; MGET c f; MSET a 1 b; LPUSH q 1";
        let (_, reply) = run(lines, |part| match part {
            "MSET a 1" => (PartOutcome::Reply, ""),
            "MSET b 2; DEL b" => (PartOutcome::Failed, "NOQUORUM b"),
            "DEL c; MGET c" => (PartOutcome::Reply, "*2|:1|*1|$-1|"),
            "DEL d" | "DEL e" => (PartOutcome::Count(part == "DEL d"), ""),
            "MGET f" => (PartOutcome::Reply, "$1|f|"),
            _ => panic!("{part} must not run"),
        });
        let partial = "-UNKNOWN the operation was only partially applied: NOQUORUM b";
        let arity = "-ERR wrong number of arguments for 'mset' command";
        assert_eq!(reply, format!("*6|{partial}|:2|-NOQUORUM b|*2|$-1|$1|f|{arity}|-{SKIPPED}|"));
    }
}
