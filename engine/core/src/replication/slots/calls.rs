//! Converts requests to forwarded commands, and their results back.
//!
//! An API call is forwarded as [its equivalent command](crate::exec::equivalent) if it has one. Otherwise
//! it runs on this core, on records from the leader, and the leader applies its writes if those
//! records are still current (Kung and Robinson, "On Optimistic Methods for Concurrency Control",
//! 1981). After a conflict, the leader reserves the slot for the next attempt.

use gridkv_cluster::leader::slots::Current;
use gridkv_cluster::leader::{Command, CommandOutcome, CommandPacker, CommandResult, Records};
use gridkv_cluster::quorum::OpError;
use gridkv_cluster::wire::codec::{List, Packed, pack_all};
use gridkv_cluster::{Mutation, Version};
use smallvec::SmallVec;

use super::SlotRequest;
use crate::commands::table::lookup;
use crate::error::{Error, Result};
use crate::exec::equivalent;
use crate::exec::events::attach_deletion;
use crate::exec::job::Access;
use crate::replication::request::ReplicatedRequest;
use crate::reply_to::PartOutcome;
use crate::resp::Protocol;
use crate::shard::Shards;
use crate::shard::view::write_set::WriteSet;

/// The error for a result that does not fit its command.
const INVALID_RESULT: Error = Error::Unknown { why: OpError::NoLeader };

impl SlotRequest {
    /// Appends the request as a command. Returns false if it will probably end its group.
    pub(super) fn pack(&mut self, shards: &mut Shards, out: &mut CommandPacker<'_>) -> bool {
        self.attempt = Default::default();
        match &self.request {
            _ if !self.conditional.is_empty() => {}
            ReplicatedRequest::Client { request, .. } => {
                out.push_client(
                    request.protocol() == Protocol::Resp3,
                    false,
                    &request.name_and_args(),
                );
                return true;
            }
            ReplicatedRequest::Job(job) => {
                let args = job.command().unwrap_or_default();
                let args: SmallVec<[&[u8]; 8]> = args.iter().map(Vec::as_slice).collect();
                if let Some(command) = lookup(&args) {
                    out.push_client(
                        equivalent::PROTOCOL == Protocol::Resp3,
                        true,
                        &command.forwarded_args(&args),
                    );
                    return true;
                }
                self.run_on_copies(shards, List::EMPTY);
            }
        }
        out.push_packed(&self.conditional);
        let command = Command::unpack(&mut &self.conditional[..]);
        matches!(command, Some(Command::Conditional { is_read_only, reads, .. }) if is_read_only || reads.is_empty())
    }

    /// Handles the leader's result. Returns `None` if the request must be sent again. Sets
    /// `is_slot_reserved` if the leader waits for another group.
    pub(super) fn on_result(
        &mut self,
        shards: &mut Shards,
        CommandResult { version, outcome }: CommandResult<'_>,
        is_slot_reserved: &mut bool,
    ) -> Option<Result<Version>> {
        let is_conditional = !self.conditional.is_empty();
        let (new_part, bytes) = match outcome {
            CommandOutcome::Reply(bytes) => (PartOutcome::Reply, bytes),
            CommandOutcome::Count(counts) => (PartOutcome::Count(counts), &[][..]),
            CommandOutcome::Failed(text) => (PartOutcome::Failed, text),
            CommandOutcome::Current { is_reserved, records } if is_conditional => {
                *is_slot_reserved |= is_reserved;
                return self.run_on_copies(shards, records).then(|| self.take_outcome(version));
            }
            CommandOutcome::Current { .. } => return Some(Err(INVALID_RESULT)),
        };
        match (&mut self.request, new_part) {
            (ReplicatedRequest::Client { request, part, out }, _) => {
                *part = new_part;
                bytes.clone_into(out);
                if new_part == PartOutcome::Count(true) && request.access() == Access::Write {
                    attach_deletion(shards.changed_keys(), request.key(), out);
                }
                Some(Ok(version))
            }
            // The leader has less memory for the writes than this node.
            (_, PartOutcome::Failed) if is_conditional => {
                Some(Err(Error::TransactionTooLarge { bytes: self.conditional.len() }))
            }
            _ if is_conditional => Some(self.take_outcome(version)),
            // The text of the error has no type, so the call itself has to run.
            (_, PartOutcome::Failed) => {
                self.run_on_copies(shards, List::EMPTY).then(|| self.take_outcome(version))
            }
            (ReplicatedRequest::Job(job), _) => {
                let is_decoded =
                    equivalent::decode_reply(&new_part, bytes).is_some_and(|it| job.on_reply(it));
                Some(if is_decoded { Ok(version) } else { Err(INVALID_RESULT) })
            }
        }
    }

    fn take_outcome(&mut self, version: Version) -> Result<Version> {
        self.local_result.take().and_then(Result::err).map_or(Ok(version), |error| Err(*error))
    }

    /// Runs the call on `records` and packs its effect. Returns true if it has none, and needs no
    /// other records, so that its result is final.
    fn run_on_copies(&mut self, shards: &mut Shards, records: Records<'_>) -> bool {
        let token = self.request.token();
        let mut copies = WriteSet::default();
        records.iter().for_each(|record| copies.put(shards.token_key().token(record.key), &record));
        let shard = shards.by_token(token);
        shard.begin_batch(token.slot(), Current::None, copies);
        // The leader assigns the version. Until then, this one identifies the writes.
        shard.batch.start_command(Version::MAX);
        self.request.run(shards);
        let shard = shards.by_token(token);
        self.local_result = shard.take_write_set_error().err().map(|error| Err(Box::new(error)));
        let (_, copies) = shard.end_batch();
        let (mut reads, mut writes) = (Vec::new(), Vec::new());
        let missing =
            List::<&[u8]>::new(&shard.batch.missing).iter().map(|key| (key, Version::MAX));
        let versions = records.iter().map(|it| (it.key, it.version)).chain(missing);
        pack_all(&mut reads, versions.map(|(key, version)| Mutation::new(key, None, version)));
        if !shard.batch.has_missed && self.local_result.is_none() {
            pack_all(
                &mut writes,
                copies
                    .mutations()
                    .into_iter()
                    .map(|(_, it)| it)
                    .filter(|it| it.version == Version::MAX),
            );
        }
        let is_read_only = self.request.access() == Access::Read;
        pack_all(
            &mut self.conditional,
            [Command::Conditional {
                is_read_only,
                reads: List::new(&reads),
                writes: List::new(&writes),
            }],
        );
        !shard.batch.has_missed && writes.is_empty()
    }
}
