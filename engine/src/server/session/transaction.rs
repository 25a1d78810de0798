//! Queues requests between MULTI and EXEC, and runs transactions.

use std::sync::Arc;

use gridkv_core::commands::databases::parse_database;
use gridkv_core::commands::listing;
use gridkv_core::commands::scripts::functions::failed_invocation;
use gridkv_core::commands::table::{index_of, resolve};
use gridkv_core::exec::request::RequestHeader;
use gridkv_core::exec::scope::PermissionCheck;
use gridkv_core::exec::transaction::{Args, Transaction};
use gridkv_core::exec::{Command, Flag, Run};
use gridkv_core::machine::{AtomicRequest, Submission};
use gridkv_core::pubsub::published;
use gridkv_core::reply_to::PartOutcome;
use gridkv_core::resp::Reply;
use gridkv_core::resp::failure::Failure;
use gridkv_core::transaction::split::{check_slots, is_isolated};
use gridkv_core::wait::{Completed, DurablePoint};

use super::Session;
use super::slot_transaction::leader_key;
use crate::server::commands::Handler;
use crate::server::commands::scope::slot_scope;
use crate::server::commands::transactions::may_be_queued;
use crate::server::state::ServerState;
use crate::telemetry::requests::Family;

/// Memory charged for a queued request in addition to its arguments.
const REQUEST_OVERHEAD_BYTES: usize = 64;
/// Stands for a script that is not cached, in a transaction.
const UNKNOWN_SCRIPT: &[u8] = b"return {err = 'NOSCRIPT No matching script. Please use EVAL.'}";

impl Session {
    /// Queues a request in the open transaction, or starts it. A script digest is replaced by the
    /// script. `original` is the command that the client sent.
    pub(super) fn admit(
        &mut self,
        state: &mut ServerState,
        header: RequestHeader,
        original: &'static Command,
        args: &[&[u8]],
        request_bytes: usize,
    ) {
        let command = header.command;
        if matches!(command.run, Run::EvalSha) {
            let script = match state.scripts.find(&state.shared.scripts, args[1]) {
                Ok(script) => script,
                Err(failure) if self.client.multi.is_none() => return self.reject(state, &failure),
                // As in Valkey, the request is queued, and only it fails.
                Err(_) => UNKNOWN_SCRIPT.into(),
            };
            let name: &[u8] = if command.has(Flag::ReadOnly) { b"EVAL_RO" } else { b"EVAL" };
            let eval = resolve(name, || None).expect("the command is in the table");
            let mut args: Args<'_> = args.into();
            (args[0], args[1]) = (name, &script);
            let header = RequestHeader { command: eval, ..header };
            return self.admit(state, header, original, &args, request_bytes);
        }
        // A script that was invoked by its digest is already cached.
        if command.is_script() && !matches!(original.run, Run::EvalSha) {
            if command.has(Flag::CallsFunction) {
                return self.admit_function(state, header, args, request_bytes);
            }
            state.scripts.add(&state.shared.scripts, args[1]);
        }
        if self.client.multi.is_some() && !command.has(Flag::Immediate) {
            self.enqueue(state, command, original, args);
        } else {
            self.run_timed(state, header, original, args, request_bytes);
        }
    }

    /// Like [`Session::admit`], for `FCALL`. The name of the function is replaced by its invocation.
    #[inline(never)]
    fn admit_function(
        &mut self,
        state: &mut ServerState,
        header: RequestHeader,
        args: &[&[u8]],
        request_bytes: usize,
    ) {
        if self.client.multi.as_ref().is_some_and(|multi| multi.changes_functions) {
            let text = "ERR FCALL cannot follow a change of the functions within a transaction";
            return self.reject(state, &Failure::text(text));
        }
        let (original, libraries) =
            (header.command, state.functions.libraries(&state.shared.functions));
        let (invocation, only_reads) = match libraries.invocation(original, args[1]) {
            Ok(found) => found,
            Err(failure) if self.client.multi.is_none() => return self.reject(state, &failure),
            // As in Valkey, the request is queued, and only it fails.
            Err(failure) => (failed_invocation(&failure), true),
        };
        let name: &[u8] = if only_reads { b"FCALL_RO" } else { b"FCALL" };
        let command = resolve(name, || None).expect("the command is in the table");
        let mut args: Args<'_> = args.into();
        (args[0], args[1]) = (name, &invocation);
        if self.client.multi.is_some() {
            self.enqueue(state, command, original, &args);
        } else {
            state.recorder.requests.assign(Family::of([command].into_iter()));
            let header = RequestHeader { command, ..header };
            self.run_timed(state, header, original, &args, request_bytes);
        }
    }

    /// Adds a request to the open `MULTI` transaction, within the memory budget.
    fn enqueue(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        original: &'static Command,
        args: &[&[u8]],
    ) {
        if command.has(Flag::Watches) {
            return self.reject(state, &Failure::text("ERR WATCH inside MULTI is not allowed"));
        }
        if !may_be_queued(command) || (state.is_replicated() && command.has(Flag::ChangesUsers)) {
            let text = "ERR Command not allowed inside a transaction";
            return self.reject(state, &Failure::text(text));
        }
        if state.is_replicated()
            && let Err(failure) = check_slots(state.token_key(), command, args)
        {
            return self.reject(state, &failure);
        }
        if command.has(Flag::LoadsScript) {
            // Load the script now, because the digest in a later queued request is resolved at
            // queue time.
            state.scripts.add(&state.shared.scripts, args[2]);
        }
        let is_listing = command.has(Flag::ListsKeys) && self.can_isolate_listing(state);
        if command.divides_transaction() && !is_listing && !self.client.watches.is_empty() {
            let name = command.name.to_ascii_uppercase();
            let text = format!("ERR {name} is not atomic here, so it cannot follow WATCH");
            return self.reject(state, &Failure::text(text));
        }
        let multi = self.client.multi.as_mut().expect("the client is in MULTI");
        let bytes: usize = args.iter().map(|arg| arg.len() + size_of::<usize>()).sum();
        if !multi.is_aborted {
            if let Err(holder) = multi.memory.add(bytes + REQUEST_OVERHEAD_BYTES) {
                let text =
                    format!("ERR too many bytes are queued for EXEC for {holder} (request_memory)");
                multi.transaction = Transaction::multi();
                multi.monitor_lines = Vec::new();
                multi.memory = state.accounts_for(&self.client.profile.user).charge();
                return self.reject(state, &Failure::text(text));
            }
            if is_listing {
                listing::push(&mut multi.transaction, multi.database, command, args);
            } else {
                multi.transaction.push(command, original, args);
            }
            multi.changes_functions |= command.has(Flag::ChangesFunctions);
            if command.has(Flag::Selects) {
                multi.database = parse_database(args[1]).unwrap_or(multi.database);
            }
        }
        self.reply(|reply| reply.simple("QUEUED"));
    }

    /// Returns true if all keys that the client can list are on this node, or in one slot.
    fn can_isolate_listing(&self, state: &ServerState) -> bool {
        let is_one_slot = state.token_key().database_slot(self.client.next_database()).is_some();
        slot_scope(self.client.scope, self.client.core_port.as_deref(), state.node.router())
            .is_none()
            && (!state.is_replicated() || is_one_slot)
    }

    /// `EXEC`
    pub(super) fn exec(&mut self, state: &mut ServerState) {
        let Some(mut multi) = self.client.multi.take() else {
            return self.reject(state, &Failure::text("ERR EXEC without MULTI"));
        };
        multi.is_aborted |= self.client.watches.is_incomplete();
        multi.transaction.watches = self.client.watches.take();
        if multi.is_aborted {
            let text = "EXECABORT Transaction discarded because of previous errors.";
            return self.reject(state, &Failure::text(text));
        }
        if let Err(failure) = state.check_queued_replicas(&multi.transaction) {
            return self.reject(state, &failure.for_exec());
        }
        if !self.client.user.has_all_permissions() {
            self.recheck_permissions(state, &mut multi.transaction);
        }
        self.run_transaction(state, multi.transaction);
    }

    /// Applies the current permissions of the client's user. Fails if that user has been removed.
    pub(super) fn reauthorize(
        &mut self,
        state: &ServerState,
        transaction: &mut Transaction,
    ) -> Result<(), Failure> {
        let removed = || Failure::text("NOPERM the user of this connection was removed");
        self.client.user = state.shared.users.refresh(&self.client.user).ok_or_else(removed)?;
        transaction.permissions = self.permissions();
        self.recheck_permissions(state, transaction);
        Ok(())
    }

    /// Rejects the queued requests for which the client's user has since lost permission.
    pub(super) fn recheck_permissions(&self, state: &ServerState, transaction: &mut Transaction) {
        for index in 0..transaction.request_count() {
            let command = transaction.original_command(index);
            let result = self.client.user.check(command, &transaction.args(index));
            let Err(denial) = result else { continue };
            let mut error = Vec::new();
            Reply::new(&mut error, self.client.protocol).error(denial.failure_at_exec());
            self.log_denial(state, denial, "multi");
            transaction.set_reply(index, error);
        }
    }

    /// Runs a script, or a multi-key command that must be atomic.
    pub(super) fn run_atomic(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        args: &[&[u8]],
    ) {
        if state.is_replicated()
            && let Err(failure) = check_slots(state.token_key(), command, args)
        {
            return self.reject(state, &failure);
        }
        if state.is_replicated() {
            return self.run_transaction(state, Transaction::single(command, args));
        }
        if self.try_run_atomic(state, command, args) {
            return;
        }
        let mut transaction = Transaction::single(command, args);
        self.attribute(&mut transaction);
        self.record_affinity(state, transaction.keys().next());
        let reply_position = self.defer_barrier(state, &[]);
        state.core.submit(Submission::Transaction(transaction, reply_position));
    }

    /// Runs an atomic request on this core. Returns false if it needs locks, the disk or other cores.
    pub(super) fn try_run_atomic(
        &mut self,
        state: &mut ServerState,
        command: &'static Command,
        args: &[&[u8]],
    ) -> bool {
        let (permissions, protocol) = (self.permissions(), self.client.protocol);
        let permissions = permissions.as_deref();
        let noloop_client = self.client.noloop_id();
        let out = self.replies.buffer();
        let reply_start = out.len();
        let done = state.core.try_run(AtomicRequest {
            command,
            args,
            protocol,
            permissions,
            noloop_client,
            out,
        });
        let Some(Completed { hold, .. }) = done else { return false };
        self.complete_atomic(state, reply_start, hold);
        true
    }

    /// Counts a transaction as one request for the core of its first key.
    pub(super) fn record_affinity(&mut self, state: &ServerState, first_key: Option<&[u8]>) {
        match first_key.map(|key| state.core.shards.core_of(state.token_key().slot(key).first())) {
            Some(core) if core != state.id => self.affinity.record_forwarded(core),
            _ => self.affinity.record_local(1),
        }
    }

    /// Like [`Session::complete_local`], for a reply that may have published messages attached.
    pub(super) fn complete_atomic(
        &mut self,
        state: &mut ServerState,
        start: usize,
        hold: Option<DurablePoint>,
    ) {
        self.affinity.record_local(1);
        self.complete_with_messages(state, start, hold);
    }

    fn complete_with_messages(
        &mut self,
        state: &mut ServerState,
        start: usize,
        hold: Option<DurablePoint>,
    ) {
        self.record_local_write(state, hold);
        let out = self.replies.buffer();
        let (reply, entries) = published::detach(&out[start..]);
        state.counters.errors.count_reply(reply);
        let (end, entries) = (start + reply.len(), entries.to_vec());
        out.truncate(end);
        self.publish_entries(state, &entries);
        self.complete_local(state, start, PartOutcome::Reply, hold);
    }

    /// Gives a transaction the context of this client.
    pub(super) fn attribute(&self, transaction: &mut Transaction) {
        transaction.permissions = self.permissions();
        transaction.protocol = self.client.protocol;
        transaction.noloop_client = self.client.noloop_id();
    }

    /// Returns the permissions that apply to the client's scripts, or `None` if they are
    /// unrestricted.
    pub(super) fn permissions(&self) -> Option<Arc<dyn PermissionCheck>> {
        if self.client.user.has_all_permissions() { None } else { Some(self.client.user.clone()) }
    }

    /// Runs a transaction atomically, or in parts if that is not possible.
    pub(super) fn run_transaction(
        &mut self,
        state: &mut ServerState,
        mut transaction: Transaction,
    ) {
        if state.is_replicated()
            && let Some(key) = leader_key(state, &transaction).map(<[u8]>::to_vec)
        {
            return self.run_at_leader(state, transaction, &key, None);
        }
        // Any node can answer a request without keys.
        let needs_replicas = state.is_replicated() && transaction.keys().next().is_some();
        if needs_replicas || !transaction.is_executable() {
            return self.run_in_parts(state, transaction);
        }
        self.attribute(&mut transaction);
        self.record_affinity(state, transaction.keys().next());
        let Some(Completed { result, hold }) = state.core.try_run(&transaction) else {
            let reply_position = self.defer_barrier(state, &[]);
            return state.core.submit(Submission::Transaction(transaction, reply_position));
        };
        let reply_start = self.replies.buffer().len();
        self.replies.buffer().extend_from_slice(&result);
        self.complete_with_messages(state, reply_start, hold);
    }

    /// Runs a request of a transaction that needs neither keys nor a task, and returns its reply.
    pub(super) fn run_queued_keyless(
        &mut self,
        state: &mut ServerState,
        command: &Command,
        args: &[&[u8]],
    ) -> Vec<u8> {
        state.audit(&self.client, command, args);
        let reply_start = self.replies.buffer().len();
        match (state.shared.handlers[index_of(command)], command.run) {
            (Some(Handler::Session(run) | Handler::Shared(run, _)), _) => {
                self.run_session(state, args, run);
            }
            (_, Run::Publish(kind)) => self.publish(state, kind, args),
            _ => unreachable!("the command has a task, or cannot be queued"),
        }
        self.replies.buffer().split_off(reply_start)
    }

    /// Runs a transaction in parts, because it spans several slots of a cluster or has requests that the
    /// executor cannot run. Refuses it if it is not isolated, and the client relies on that.
    fn run_in_parts(&mut self, state: &mut ServerState, transaction: Transaction) {
        if !is_isolated(&transaction, state.cluster_key()) {
            if !transaction.watches.is_empty() {
                return self.reject(state, &Failure::CrossSlot.for_exec());
            }
            if transaction.is_multi() && state.settings.cluster.is_multi_strict {
                let text = "ERR a transaction over several slots is not isolated, so --multi strict \
                            rejects it";
                return self.reject(state, &Failure::text(text).for_exec());
            }
            state.counters.unisolated += u64::from(transaction.is_multi());
        }
        self.run_split(state, transaction);
    }
}
