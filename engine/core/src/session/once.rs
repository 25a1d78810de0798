//! `GRIDKV ONCE id [SEQ number] command ...`: an idempotent request, which takes effect once
//! however often a client retries it.

use super::plan::Placement;
use super::{Host, Session};
use crate::commands::slot_transaction::{encode, parse_sequence, routing_key};
use crate::commands::table::resolve;
use crate::exec::transaction::{Args, Transaction};
use crate::exec::{Command, Flag, ReplySink, Run, is_keyword};
use crate::machine::{PartRequest, Submission};
use crate::reply_to::{PartOutcome, ReplyTo};
use crate::resp::failure::Failure;
use crate::shard::{Key, RequestId};
use crate::wait::Completed;

impl<H: Host> Session<H> {
    /// Validates the wrapped request as if it had been sent alone, and runs it as a transaction on
    /// its slot.
    pub(super) fn run_once(&mut self, host: &mut H, args: &[&[u8]]) {
        let (sequence, inner, request) = match self.parse_once(host, args) {
            Ok(parsed) => parsed,
            Err(failure) => return self.reject(host, &failure),
        };
        if let Err(denial) = self.client.user.check(inner, request) {
            return self.deny(host, denial);
        }
        let transaction = if matches!(inner.run, Run::EvalSha) {
            let script = match host.find_script(request[1]) {
                Ok(script) => script,
                Err(failure) => return self.reject(host, &failure),
            };
            let mut request: Args<'_> = request.into();
            (request[0], request[1]) = (b"EVAL", &script);
            Transaction::single(resolve(b"eval", || None).expect("EVAL is a command"), &request)
        } else if inner.has(Flag::CallsFunction) {
            let libraries = host.libraries();
            let invocation = match libraries.invocation(inner, request[1]) {
                Ok((invocation, _)) => invocation,
                Err(failure) => return self.reject(host, &failure),
            };
            Transaction::single(inner, &[&[request[0], &invocation], &request[2..]].concat())
        } else {
            if inner.is_script() {
                host.add_script(request[1]);
            }
            Transaction::single(inner, request)
        };
        // `parse_once` has checked that there is a key.
        let (keys, once) = (inner.key_args(request), Some((args[2], sequence)));
        if Placement::of(host).needs_leader(&transaction) {
            return self.run_at_leader(host, transaction, keys[0], once);
        }
        let encoded = encode(&transaction, keys[0], &self.client.user, once);
        let encoded: Args<'_> = encoded.iter().map(AsRef::as_ref).collect();
        let block = resolve(encoded[0], || Some(encoded[1])).expect("the command is in the table");
        if keys.len() == 1 {
            return self.run_key_transaction(host, block, &encoded);
        }
        // Another transaction may have locked any of the keys.
        let mut outer = Transaction::single(block, &encoded);
        outer.inner_keys.extend(keys.iter().map(|key| key.to_vec()));
        outer
            .inner_keys
            .push(RequestId::saved_reply_key(args[2], Key::new(host.token_key(), keys[0])));
        self.run_transaction(host, outer);
    }

    /// Returns the sequence number, and the wrapped command and its arguments.
    pub(super) fn parse_once<'a, 'w>(
        &self,
        host: &H,
        args: &'a [&'w [u8]],
    ) -> Result<(u64, &'static Command, &'a [&'w [u8]]), Failure> {
        let (sequence, request) = match &args[3..] {
            [arg, number, request @ ..] if is_keyword(arg, "seq") => {
                (parse_sequence(number)?, request)
            }
            request => (0, request),
        };
        let unsupported =
            || Failure::text("ERR GRIDKV ONCE takes a command that writes keys of one slot");
        let command = request.first().and_then(|name| resolve(name, || request.get(1).copied()));
        let command = command.filter(|it| it.has(Flag::Write) && !it.has(Flag::Internal));
        let command = command.ok_or_else(unsupported)?;
        if let Some(failure) = self.precheck(command, request.len()) {
            return Err(failure);
        }

        let is_atomic = command.runs_in_transaction() || matches!(command.run, Run::EvalSha);
        if !is_atomic || routing_key(host.token_key(), command.key_args(request)).is_none() {
            return Err(unsupported());
        }
        Ok((sequence, command, request))
    }

    /// Runs a single-key transaction that is encoded as a command on that key. Later requests wait
    /// for its reply.
    fn run_key_transaction(&mut self, host: &mut H, command: &'static Command, args: &[&[u8]]) {
        let header = self.header(command, host.token_key().token(args[2]));
        let out = self.replies.buffer();
        let reply_start = out.len();
        let sink = ReplySink { out, protocol: header.protocol, value: None };
        let done = host.core_mut().try_run(PartRequest { header: &header, args, sink });
        let Some(Completed { result, hold }) = done else {
            let reply_to = ReplyTo::Client(self.defer_barrier(host, args));
            return host.core_mut().submit(Submission::Key { header, args, reply_to });
        };
        if result == PartOutcome::Reply {
            return self.complete_atomic(host, reply_start, hold);
        }
        self.complete_local(host, reply_start, result, hold);
    }
}
