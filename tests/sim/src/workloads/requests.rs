//! The forms in which clients send a read-modify-write, and the retries of idempotent requests.
//!
//! A retry is the same operation in the history. The properties therefore catch a retry that takes
//! effect twice, or that returns anything other than the result of its single execution.

use gridkv_core::acl::User;
use gridkv_core::commands::slot_transaction::encode;
use gridkv_core::commands::table::resolve;
use gridkv_core::exec::transaction::Transaction;

use crate::workloads::clients::key_name;
use crate::workloads::history::{OpKind, OpOutcome, Operation};
use crate::world::World;

/// Maximum number of retries of one operation.
const RETRY_COUNT_MAX: u8 = 3;

impl World {
    /// Returns `true` if the operation at this index carries an idempotency ID. A stored reply is
    /// removed together with its value and expires by the clock, so runs with flushes, large clock
    /// jumps or excessive data loss use no IDs.
    fn is_idempotent(&self, index: usize, operation: &Operation) -> bool {
        let options = &self.options;
        let keeps_replies = options.is_within_tolerance
            && options.faults.flush.is_none()
            && options.faults.wild_jump.is_none();
        keeps_replies && operation.kind == OpKind::Increment && !index.is_multiple_of(3)
    }

    /// Returns the command arguments for a read-modify-write. Some commands are wrapped in a script
    /// or in `MULTI`/`EXEC`, which must not change the result.
    pub(super) fn command_args(&self, index: usize, operation: &Operation) -> Vec<Vec<u8>> {
        let key = key_name(operation.key);
        let plain = operation.args(&key);
        let args: Vec<&[u8]> = plain.iter().map(Vec::as_slice).collect();
        let command = |name| resolve(name, || None).expect("a known command");
        let id = operation.client.to_le_bytes();
        let request_id = self.is_idempotent(index, operation).then_some((&id[..], index as u64));
        let transaction = match index % 8 {
            0 if request_id.is_none() => {
                let mut multi = Transaction::multi();
                multi.push(command(args[0]), command(args[0]), &args);
                multi
            }
            1 => {
                let eval: [&[u8]; 4] = [b"EVAL", b"return redis.call(unpack(ARGV))", b"1", &key];
                Transaction::single(command(b"EVAL"), &[&eval, &args[..]].concat())
            }
            _ if request_id.is_some() => Transaction::single(command(args[0]), &args),
            _ => return plain,
        };
        let user = User::default_user(None);
        encode(&transaction, &key, &user, request_id).into_iter().map(Vec::from).collect()
    }

    /// Retries a completed operation through the next node if its outcome is unknown or its reply
    /// is treated as lost. Returns `true` if the operation is in flight again.
    pub(super) fn retry(&mut self, index: usize) -> bool {
        let operation = &self.history.operations[index];
        let count = self.history.retries.get(&index).copied().unwrap_or(0);
        let is_in_doubt = match operation.outcome {
            OpOutcome::Acknowledged(_) => count == 0 && index.is_multiple_of(5),
            OpOutcome::NotApplied => count > 0,
            _ => true,
        };
        if !is_in_doubt || !self.is_idempotent(index, operation) {
            return false;
        }
        let (args, level) = (self.command_args(index, operation), operation.level);
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        let node = (operation.node + 1) % self.options.node_count;
        let may_retry =
            self.clients.is_enabled && count < RETRY_COUNT_MAX && !self.nodes[node].is_paused;
        let process = self.nodes[node].process.as_mut().filter(|_| may_retry);
        let is_started = process.is_some_and(|it| it.request(0, index as u64, &args, level));
        let operation = &mut self.history.operations[index];
        if is_started {
            operation.node = node;
            operation.outcome = OpOutcome::Pending;
            operation.completed_at = None;
            operation.old_value = None;
            self.history.retries.insert(index, count + 1);
            self.history.pending.insert(index);
            self.report.count("operations: idempotent retries");
            self.run_iteration(node);
        } else if operation.outcome == OpOutcome::NotApplied {
            // "Not applied" refers only to the last attempt. An earlier one may have been applied.
            operation.outcome = OpOutcome::Unknown;
        }
        is_started
    }
}
