//! Sends a transaction whose keys share a slot to the leader of that slot.
//!
//! It takes the same path as the client's single-key requests for the slot, so it can be pipelined
//! with them. Messages are published when the reply arrives, and must not overtake earlier requests.
//! A transaction that may publish is therefore pipelined only behind transactions of its own slot.

use std::borrow::Cow;
use std::sync::Arc;

use gridkv_cluster::Slot;
use gridkv_cluster::quorum::Level;

use super::plan::Placement;
use super::state::input::LONG_INPUT_BYTES;
use super::{Host, Session, WINDOW_BYTES};
use crate::commands::slot_transaction::{encode, mark_monitored};
use crate::commands::table::resolve;
use crate::exec::request::RequestHeader;
use crate::exec::transaction::{Args, Transaction};
use crate::exec::{Command, Flag, Run};
use crate::machine::Submission;
use crate::reply_to::{ReplyPosition, ReplyTo};

/// Maximum transactions of one client in flight. The size of their replies is not known in advance.
/// A lower limit splits the concurrent jobs of a queue worker into several consensus rounds.
const PIPELINE_DEPTH_MAX: usize = 64;

fn may_publish(command: &Command) -> bool {
    command.is_script() || matches!(command.run, Run::Publish(_))
}

impl<H: Host> Session<H> {
    /// Returns true if a request is only queued, or is a transaction for a leader that can start
    /// while earlier requests are in flight.
    pub(super) fn can_pipeline(&self, host: &H, command: &Command, args: &[&[u8]]) -> bool {
        let placement = Placement::of(host);
        let (key, publishes) = match (&self.client.multi, &command.run) {
            _ if !command.accepts_arity(args.len()) => return false,
            (Some(_), _) if !command.has(Flag::Immediate) => return true,
            (Some(multi), Run::Exec) => {
                let queued = &multi.transaction;
                let mut commands = (0..queued.request_count()).map(|index| queued.command(index));
                (placement.leader_key_of(queued), commands.any(may_publish))
            }
            (None, Run::MultiKey(_) | Run::EvalSha) if !command.has(Flag::Blocking) => {
                (placement.leader_key(command.key_args(args)), may_publish(command))
            }
            (None, Run::Once) => {
                return self.parse_once(host, args).is_ok_and(|(_, inner, args)| {
                    placement.leader_key(inner.key_args(args)).is_some()
                        && (!may_publish(inner) || self.can_pipeline(host, inner, args))
                });
            }
            _ => return false,
        };
        key.is_some_and(|key| !publishes || self.awaits_only(host.token_key().slot(key)))
    }

    /// Returns true if all requests in flight are transactions of `slot`.
    fn awaits_only(&self, slot: Slot) -> bool {
        self.replies.waiting_count() == 0
            || self.pipelined_slot == Some((slot, self.replies.next_sequence()))
    }

    /// Encodes a transaction as a request on `key`.
    fn leader_request<'t>(
        &self,
        host: &H,
        transaction: &'t Transaction,
        key: &'t [u8],
        once: Option<(&'t [u8], u64)>,
    ) -> (RequestHeader, Vec<Cow<'t, [u8]>>) {
        let mut args = encode(transaction, key, &self.client.user, once);
        if host.router().directory().has_monitors() {
            mark_monitored(&mut args);
        }
        let command = resolve(&args[0], || Some(&args[1])).expect("the command is in the table");
        let token = host.token_key().token(key);
        (RequestHeader { level: Level::Linearizable, ..self.header(command, token) }, args)
    }

    /// Sends a transaction on one slot whose reply has no slot in the reply queue.
    pub(super) fn send_to_leader(
        &mut self,
        host: &mut H,
        transaction: &Transaction,
        reply_position: ReplyPosition,
    ) {
        self.send_to_leader_as(host, self.client.id, transaction, reply_position);
    }

    /// Like [`Session::send_to_leader`], on behalf of the client with this ID.
    pub(super) fn send_to_leader_as(
        &mut self,
        host: &mut H,
        client: u64,
        transaction: &Transaction,
        reply_position: ReplyPosition,
    ) {
        let key = transaction.keys().next().expect("the transaction has a key");
        let (mut header, args) = self.leader_request(host, transaction, key, None);
        header.client = client;
        host.on_submitted(&mut self.client, &header);
        let args: Args<'_> = args.iter().map(AsRef::as_ref).collect();
        host.core_mut().submit(Submission::Key {
            header,
            args: &args,
            reply_to: ReplyTo::Client(reply_position),
        });
    }

    /// Sends a transaction to the leader of the slot of `key`. `once` is its ID and sequence number.
    pub(super) fn run_at_leader(
        &mut self,
        host: &mut H,
        transaction: Transaction,
        key: &[u8],
        once: Option<(&[u8], u64)>,
    ) {
        if transaction.memory_bytes() < LONG_INPUT_BYTES {
            return self.defer_to_leader(host, &transaction, key, once);
        }
        let transaction = Arc::new(transaction);
        let previous = host.core_mut().offer(Some(&transaction.share()));
        self.defer_to_leader(host, &transaction, key, once);
        host.core_mut().offer(previous.as_ref());
    }

    fn defer_to_leader(
        &mut self,
        host: &mut H,
        transaction: &Transaction,
        key: &[u8],
        once: Option<(&[u8], u64)>,
    ) {
        let (header, args) = self.leader_request(host, transaction, key, once);
        let args: Args<'_> = args.iter().map(AsRef::as_ref).collect();
        let token = header.token;
        let (sequence, is_only_slot) =
            (self.replies.next_sequence(), self.awaits_only(token.slot()));
        let effects = transaction.effects();
        if self.must_hold(host, effects, token) {
            self.reserve_for(host, header, &args);
            self.hold(host, (header, effects), &args, sequence);
        } else {
            self.defer_key(host, (header, effects), &args);
        }
        self.pipelined_slot = is_only_slot.then(|| (token.slot(), self.replies.next_sequence()));
        if self.replies.waiting_count() >= PIPELINE_DEPTH_MAX
            || host.expected_bytes(args.len()) >= WINDOW_BYTES
        {
            self.barrier = Some(sequence);
        }
    }
}
