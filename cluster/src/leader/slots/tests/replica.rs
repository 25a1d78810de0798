//! A host whose store is one record, beside those of large batches.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use smallvec::SmallVec;

use super::kit::KEY;
use crate::anti_entropy::{Stalled, TokenRange};
use crate::leader::slots::*;
use crate::leader::{
    Ballot, Command, CommandOutcome, CommandPacker, CommandResult, Records, StoredHead, StoredPart,
};
use crate::model::edits::Edits;
use crate::{Instant, Mutation, Token, Version};

pub(super) const TOKEN: Token = Token(1);
pub(super) const PART_COUNT: u16 = 6;
/// The arguments of [`Op::Echo`].
pub(super) const WORDS: [&str; 4] =
    ["a word that fills more than two pieces", "", "short", "the last, and long, word"];

type Outcome<T = ()> = Result<T, RecordError>;
type Entry = (Version, Option<Vec<u8>>);

/// The commands, all on [`KEY`]. `Append` adds an `x`, and each returns the new value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Op {
    Get,
    Append,
    /// Like `Append`, once [`Replica::steps_left`] is 0.
    SlowAppend,
    /// Like `Append`, and writes another key in each of [`PART_COUNT`] parts.
    LargeAppend,
    /// Returns the [`WORDS`]. Both directions need several pieces.
    Echo,
    /// Like `Append`, with a reply that starts with the first of the [`WORDS`].
    VerboseAppend,
    /// Deletes the value, and returns it.
    Take,
}

const OPS: [Op; 7] =
    [Op::Get, Op::Append, Op::SlowAppend, Op::LargeAppend, Op::Echo, Op::VerboseAppend, Op::Take];

#[derive(Default)]
pub(super) struct Steps {
    is_suspended: bool,
    large_write: Option<LargeWrite>,
    reply: Option<Vec<u8>>,
    reply_id: OnceCell<u64>,
}

pub(super) struct Client {
    op: Op,
    pub(super) slot: Slot,
    arrived_at: Instant,
    steps: Steps,
    reply: Vec<u8>,
}

impl Client {
    pub(super) fn new(op: Op, arrived_at: Instant) -> Self {
        Self { op, slot: TOKEN.slot(), arrived_at, steps: Steps::default(), reply: Vec::new() }
    }
}

impl Request for Client {
    type Attempt = Steps;

    fn arrived_at(&self) -> Instant {
        self.arrived_at
    }

    fn slot(&self) -> Slot {
        self.slot
    }

    fn is_command(&self) -> bool {
        true
    }

    fn may_write(&self) -> bool {
        !matches!(self.op, Op::Get | Op::Echo)
    }

    fn memory_bytes(&self) -> usize {
        if self.op == Op::Echo { 100 } else { 1 }
    }

    fn argument(&self, index: usize) -> Option<&[u8]> {
        index
            .checked_sub(1)
            .map_or(Some(&[Op::Echo as u8]), |it| WORDS.get(it).map(|it| it.as_bytes()))
    }

    fn start_reply(&mut self, bytes: Vec<u8>) {
        self.reply = bytes;
    }

    fn attempt(&self) -> &Steps {
        &self.steps
    }
}

impl Attempt for Steps {
    fn is_suspended(&self) -> bool {
        self.is_suspended
    }

    fn large_write(&self) -> Option<&LargeWrite> {
        self.large_write.as_ref()
    }

    fn pack_part(&self, index: u16, out: &mut Vec<u8>) {
        Mutation::new(&index.to_be_bytes(), Some(b"v"), Version::ZERO).pack(out);
    }

    fn long_reply(&self) -> Option<LongReply<'_>> {
        Some(LongReply {
            id: &self.reply_id,
            bytes: self.reply.as_ref()?,
            has_writes: self.is_suspended,
        })
    }

    fn take_reply(&mut self) -> Option<Vec<u8>> {
        self.reply.take()
    }

    fn is_strict(&self) -> bool {
        false
    }

    fn pending_work(&self) -> usize {
        0
    }
}

/// The new record, and how it differs from the stored one.
#[derive(Default)]
pub(super) struct Written(Option<Entry>, Edits);

impl Writes for Written {
    fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    fn contains(&self, _: Token, _: &[u8]) -> bool {
        self.0.is_some()
    }

    fn put(&mut self, _: Token, mutation: &Mutation<'_>) {
        self.0 = Some((mutation.version, mutation.value.map(<[u8]>::to_vec)));
    }

    fn mutations(&self) -> SmallVec<[(Token, Mutation<'_>); 2]> {
        self.0
            .iter()
            .map(|(version, value)| (TOKEN, Mutation::new(KEY, value.as_deref(), *version)))
            .collect()
    }

    fn edits(&self, _: Token, _: &[u8]) -> Option<&Edits> {
        Some(&self.1).filter(|it| it.has_base())
    }

    fn is_consumer(&self) -> bool {
        false
    }
}

#[derive(Default)]
pub(super) struct Replica {
    pub(super) record: Option<Entry>,
    /// The versions of the keys that parts have written.
    pub(super) others: BTreeMap<Vec<u8>, Version>,
    /// The head and the parts, by number.
    pub(super) log: BTreeMap<u16, Vec<u8>>,
    pub(super) other_heads: BTreeMap<Instance, Vec<u8>>,
    /// The number of parts of a batch for which there is space, unless all fit.
    pub(super) part_count_max: Option<i64>,
    pub(super) is_full: bool,
    /// True if anti-entropy has fetched all that the others have.
    pub(super) has_merged: bool,
    /// The records in the sync log.
    pub(super) logged_count: usize,
    /// While it is set, nothing becomes durable.
    pub(super) is_disk_stalled: bool,
    /// The record cannot be read while this is above 0.
    pub(super) bytes_on_disk: usize,
    pub(super) steps_left: usize,
    pub(super) is_budget_spent: bool,
    pub(super) results: Vec<Result<String, Failure>>,
    /// The number of commands that have run to their end here.
    pub(super) run_count: usize,
    /// The number of times that a forwarded command was decoded.
    pub(super) decoded_count: usize,
    has_hold: bool,
    pub(super) is_waiting: bool,
    current: Current,
    effects: Box<Effects<Written>>,
}

impl Replica {
    fn put<'a>(&mut self, number: u16, value: Option<&impl Packed<'a>>) {
        self.log.remove(&number);
        value.into_iter().for_each(|it| it.write(self.log.entry(number).or_default()));
    }

    fn run(&mut self, (op, steps): (Op, &mut Steps), step: Step, reply: &mut Vec<u8>) -> Ran {
        // The other slots have no records, and their commands only claim to write.
        if step.slot != TOKEN.slot() {
            *reply = b"other".to_vec();
            return Ran::Wrote;
        }
        if matches!(&self.current, Current::Fetched(tokens) if !tokens.contains(&TOKEN)) {
            KEY.pack(&mut self.effects.missing);
            return Ran::Waiting;
        }
        if step.is_lookahead || (op == Op::SlowAppend && self.steps_left > 0) {
            return Ran::Waiting;
        }
        if op == Op::LargeAppend && steps.large_write.is_none() {
            let write =
                LargeWrite { id: Default::default(), part_count: PART_COUNT, is_consumer: false };
            *steps = Steps { is_suspended: true, large_write: Some(write), ..Steps::default() };
            return Ran::Waiting;
        }
        if op == Op::VerboseAppend && steps.reply.replace(WORDS[0].into()).is_none() {
            steps.is_suspended = true;
            return Ran::Waiting;
        }
        self.effects.has_parts |= op == Op::LargeAppend;
        self.run_count += 1;
        let (version, value) =
            self.effects.writes.0.clone().or_else(|| self.record.clone()).unwrap_or_default();
        if version > Version::ZERO && !version.is_from_leader() {
            self.effects.witnesses.push((TOKEN, KEY.into()));
        }
        *reply = value.unwrap_or_default();
        if op == Op::Get {
            return Ran::Read;
        }
        if op == Op::Take && reply.is_empty() {
            self.effects.absent.push((TOKEN, KEY.into()));
            return Ran::Read;
        } else if op == Op::Take {
            self.effects.writes.0 = Some((step.version, None));
            return Ran::Wrote;
        }
        reply.push(b'x');
        self.effects.writes.0 = Some((step.version, Some(reply.clone())));
        let stored = self.record.as_ref().and_then(|it| it.1.as_deref());
        self.effects.writes.1.set_opaque(stored.unwrap_or_default(), reply);
        Ran::Wrote
    }
}

impl Store for Replica {
    const KEY_BYTES_MAX: usize = 16;

    fn token(&self, _: &[u8]) -> Token {
        TOKEN
    }

    fn stored_record<'a>(&'a mut self, _: Token, _: &'a [u8]) -> Outcome<Option<Mutation<'a>>> {
        if self.bytes_on_disk > 0 {
            return Err(self.pause());
        }
        Ok(self
            .record
            .as_ref()
            .map(|(version, value)| Mutation::new(KEY, value.as_deref(), *version)))
    }

    fn bytes_on_disk(&mut self, _: Token, _: &[u8]) -> usize {
        self.bytes_on_disk
    }

    fn stored_version(&mut self, _: Token, _: &[u8]) -> Outcome<Version> {
        Ok(self.record.as_ref().map_or(Version::ZERO, |it| it.0))
    }

    fn has_value(&mut self, _: Token, _: &[u8]) -> Outcome<bool> {
        Ok(matches!(self.record, Some((_, Some(_)))))
    }

    fn scan_versions(
        &mut self,
        range: TokenRange,
        _: usize,
        visit: &mut dyn FnMut(Token, Version),
    ) -> Result<Option<Token>, Stalled> {
        self.record.iter().filter(|_| range.contains(TOKEN)).for_each(|it| visit(TOKEN, it.0));
        Ok(None)
    }

    fn admit(&mut self, _: &[(Token, Mutation<'_>)], _: bool) -> Outcome {
        Ok(())
    }

    fn apply<'m>(
        &mut self,
        records: impl Iterator<Item = (Token, Mutation<'m>)>,
        horizon: Version,
    ) -> Outcome {
        for (token, record) in records {
            if record.key != KEY {
                self.others.insert(record.key.to_vec(), record.version);
            } else if record.version > horizon.max(self.stored_version(token, KEY)?) {
                self.record = Some((record.version, record.value.map(<[u8]>::to_vec)));
            }
        }
        Ok(())
    }

    fn repair(&mut self, records: &[(Token, Mutation<'_>)], horizon: Version) -> Outcome {
        self.apply(records.iter().copied(), horizon)
    }

    fn admit_growth(&mut self, _: &[(Token, Mutation<'_>)], earlier: i64, _: bool) -> Outcome<i64> {
        let fits = self.part_count_max.is_none_or(|it| earlier < it);
        fits.then_some(earlier + 1).ok_or(RecordError::Refused(Reason::OutOfMemory))
    }

    fn put_head(&mut self, instance: Instance, head: Option<&StoredHead<'_>>) -> Outcome {
        if instance == TOKEN.slot().into() {
            self.put(0, head);
        } else {
            self.other_heads.remove(&instance);
            head.into_iter().for_each(|it| it.write(self.other_heads.entry(instance).or_default()));
        }
        Ok(())
    }

    fn put_part(&mut self, number: u16, part: Option<&StoredPart<'_>>) -> Outcome {
        if self.is_full && part.is_some() {
            return Err(RecordError::Refused(Reason::OutOfMemory));
        }
        self.put(number, part);
        Ok(())
    }

    fn pause(&mut self) -> RecordError {
        RecordError::Busy
    }

    fn exceeds_reserve(&mut self, _: usize) -> bool {
        false
    }

    fn has_log(&self) -> bool {
        true
    }

    fn hold_for_key(&mut self, _: Token, _: &[u8]) {
        self.has_hold = true;
    }

    fn hold_for_log(&mut self) {
        self.has_hold = true;
    }

    fn take_hold(&mut self) -> Option<SyncPoint> {
        std::mem::take(&mut self.has_hold).then_some(SyncPoint { shard: 0, position: 0 })
    }

    fn start_waits(&mut self) -> usize {
        self.is_waiting = true;
        1
    }

    fn discard_waits(&mut self) {}

    fn is_read_batch_full(&mut self) -> bool {
        false
    }

    fn lack_of_space(&mut self) -> Option<Reason> {
        self.is_full.then_some(Reason::OutOfMemory)
    }

    fn is_corrupt(&mut self) -> bool {
        false
    }
}

impl Host for Replica {
    type Request = Client;
    type Writes = Written;

    fn batch_work(_: usize, bytes: usize) -> usize {
        bytes
    }

    fn is_budget_spent(&self) -> bool {
        self.is_budget_spent
    }

    fn piece_bytes(&mut self) -> usize {
        16
    }

    fn begin_batch(&mut self, current: Current, _: Ballot, _: usize) {
        self.current = current;
    }

    fn run_local(&mut self, client: &mut Client, step: Step) -> Ran {
        self.run((client.op, &mut client.steps), step, &mut client.reply)
    }

    fn resume(&mut self, _: &mut Steps, _: Step) -> bool {
        self.steps_left > 0
    }

    fn run_remote<'a, 'r>(
        &mut self,
        (command, commands, _): (Command<'a>, &'a [u8], Option<&Bytes>),
        steps: &mut Steps,
        step: Step,
        reply: &'r mut Vec<u8>,
    ) -> (Ran, CommandResult<'r>) {
        let Command::Client { args, .. } = command else { panic!("no closure is forwarded") };
        let args: Vec<_> = args.iter().map(|it| it.resolve(commands).unwrap()).collect();
        let ran = match OPS[usize::from(args[0][0])] {
            Op::Echo => {
                (steps.reply, *reply) = (Some(args[1..].join(&b',')), b".".to_vec());
                Ran::Read
            }
            op => self.run((op, steps), step, reply),
        };
        steps.is_suspended |= self.steps_left > 0;
        self.decoded_count += 1;
        (ran, CommandResult { version: step.version, outcome: CommandOutcome::Reply(reply) })
    }

    fn is_batch_full(&mut self) -> bool {
        self.effects.has_parts
    }

    fn end_batch(&mut self) -> (Current, Box<Effects<Written>>) {
        (std::mem::take(&mut self.current), std::mem::take(&mut self.effects))
    }

    fn recycle(&mut self, _: Box<Effects<Written>>) {}

    fn forward(&mut self, client: &mut Client, _: NodeId, out: &mut CommandPacker<'_>) -> bool {
        (client.steps, client.reply) = Default::default();
        out.push_client(false, false, &[&[client.op as u8]]);
        true
    }

    fn forward_in_pieces(&mut self, _: &mut Client, _: NodeId) -> bool {
        false
    }

    fn complete(
        &mut self,
        client: Client,
        _: NodeId,
        result: Option<CommandResult<'_>>,
        _: &mut bool,
    ) -> Option<Client> {
        let reply = match result {
            Some(CommandResult {
                outcome: CommandOutcome::Reply(reply) | CommandOutcome::LongReply { end: reply, .. },
                ..
            }) => [&client.reply, reply].concat(),
            _ => client.reply,
        };
        self.results.push(Ok(String::from_utf8(reply).unwrap()));
        None
    }

    fn fail(&mut self, _: Client, failure: Failure) {
        self.results.push(Err(failure));
    }

    fn log_commit(&mut self, records: Records<'_>) -> usize {
        self.logged_count += records.iter().count();
        0
    }

    fn on_fetched<'k>(&mut self, _: impl Iterator<Item = &'k [u8]>) {}

    fn ensure_merged(&mut self, _: NodeId, _: Instant) -> bool {
        self.has_merged
    }

    fn is_recovered(&self) -> bool {
        false
    }

    fn is_shared(&mut self) -> bool {
        false
    }

    fn share_lease(&mut self, _: Option<Lease>) {}

    fn take_lease_use(&mut self) -> bool {
        false
    }
}
