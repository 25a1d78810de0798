//! Queues requests between MULTI and EXEC, and runs transactions.

use std::sync::Arc;

use super::admission::{check_queued_replicas, check_replicas, lacks_replicas, without_replicas};
use super::plan::{Placement, TransactionRoute};
use super::{Counter, Host, Session};
use crate::commands::databases::parse_database;
use crate::commands::listing;
use crate::commands::scripts::functions::failed_invocation;
use crate::commands::table::resolve;
use crate::exec::request::RequestHeader;
use crate::exec::scope::PermissionCheck;
use crate::exec::transaction::{Args, Transaction};
use crate::exec::{Command, Flag, Run};
use crate::machine::AtomicRequest;
use crate::pubsub::published;
use crate::reply_to::PartOutcome;
use crate::resp::Reply;
use crate::resp::failure::Failure;
use crate::wait::{Completed, DurablePoint};

/// Memory charged for a queued request in addition to its arguments.
const REQUEST_OVERHEAD_BYTES: usize = 64;
/// Stands for a script that is not cached, in a transaction.
const UNKNOWN_SCRIPT: &[u8] = b"return {err = 'NOSCRIPT No matching script. Please use EVAL.'}";

impl<H: Host> Session<H> {
    /// Queues a request in the open transaction, or starts it. A script digest is replaced by the
    /// script. `original` is the command that the client sent.
    pub(super) fn admit(
        &mut self,
        host: &mut H,
        header: RequestHeader,
        original: &'static Command,
        args: &[&[u8]],
        request_bytes: usize,
    ) {
        let command = header.command;
        if matches!(command.run, Run::EvalSha) {
            let script = match host.find_script(args[1]) {
                Ok(script) => script,
                Err(failure) if self.client.multi.is_none() => return self.reject(host, &failure),
                // As in Valkey, the request is queued, and only it fails.
                Err(_) => UNKNOWN_SCRIPT.into(),
            };
            let name: &[u8] = if command.has(Flag::ReadOnly) { b"EVAL_RO" } else { b"EVAL" };
            let eval = resolve(name, || None).expect("the command is in the table");
            let mut args: Args<'_> = args.into();
            (args[0], args[1]) = (name, &script);
            let header = RequestHeader { command: eval, ..header };
            return self.admit(host, header, original, &args, request_bytes);
        }
        // A script that was invoked by its digest is already cached.
        if command.is_script() && !matches!(original.run, Run::EvalSha) {
            if command.has(Flag::CallsFunction) {
                return self.admit_function(host, header, args, request_bytes);
            }
            host.add_script(args[1]);
        }
        if lacks_replicas(host, command, args) && command.is_script() {
            match without_replicas(command, args) {
                Err(failure) => return self.reject(host, &failure),
                // `EXEC` decides again.
                Ok(_) if self.client.multi.is_some() => {}
                Ok((command, args)) => {
                    let header = RequestHeader { command, ..header };
                    return self.run_timed(host, header, original, &args, request_bytes);
                }
            }
        }
        if self.client.multi.is_some() && !command.has(Flag::Immediate) {
            self.enqueue(host, command, original, args);
        } else {
            self.run_timed(host, header, original, args, request_bytes);
        }
    }

    /// Like [`Session::admit`], for `FCALL`. The name of the function is replaced by its invocation.
    #[inline(never)]
    fn admit_function(
        &mut self,
        host: &mut H,
        header: RequestHeader,
        args: &[&[u8]],
        request_bytes: usize,
    ) {
        if self.client.multi.as_ref().is_some_and(|multi| multi.changes_functions) {
            let text = "ERR FCALL cannot follow a change of the functions within a transaction";
            return self.reject(host, &Failure::text(text));
        }
        let (original, libraries) = (header.command, host.libraries());
        let (invocation, only_reads) = match libraries.invocation(original, args[1]) {
            Ok(found) => found,
            Err(failure) if self.client.multi.is_none() => return self.reject(host, &failure),
            // As in Valkey, the request is queued, and only it fails.
            Err(failure) => (failed_invocation(&failure), true),
        };
        let name: &[u8] = if only_reads { b"FCALL_RO" } else { b"FCALL" };
        let command = resolve(name, || None).expect("the command is in the table");
        let mut args: Args<'_> = args.into();
        (args[0], args[1]) = (name, &invocation);
        if let Err(failure) = check_replicas(host, command, &args) {
            self.reject(host, &failure);
        } else if self.client.multi.is_some() {
            self.enqueue(host, command, original, &args);
        } else {
            host.on_translated(command);
            let header = RequestHeader { command, ..header };
            self.run_timed(host, header, original, &args, request_bytes);
        }
    }

    /// Adds a request to the open `MULTI` transaction, within the memory budget.
    fn enqueue(
        &mut self,
        host: &mut H,
        command: &'static Command,
        original: &'static Command,
        args: &[&[u8]],
    ) {
        if command.has(Flag::Watches) {
            return self.reject(host, &Failure::text("ERR WATCH inside MULTI is not allowed"));
        }
        if let Err(failure) = Placement::of(host).check_queued(command, args) {
            return self.reject(host, &failure);
        }
        if command.has(Flag::LoadsScript) {
            // Load the script now, because the digest in a later queued request is resolved at
            // queue time.
            host.add_script(args[2]);
        }
        let is_listing = command.uses_all_keys() && self.can_isolate(host, command);
        if command.divides_transaction() && !is_listing && !self.client.watches.is_empty() {
            let name = command.name.to_ascii_uppercase();
            let text = format!("ERR {name} is not atomic here, so it cannot follow WATCH");
            return self.reject(host, &Failure::text(text));
        }
        let multi = self.client.multi.as_mut().expect("the client is in MULTI");
        let bytes: usize = args.iter().map(|arg| arg.len() + size_of::<usize>()).sum();
        if !multi.is_aborted {
            if let Err(holder) = multi.memory.add(bytes + REQUEST_OVERHEAD_BYTES) {
                let text =
                    format!("ERR too many bytes are queued for EXEC for {holder} (request_memory)");
                multi.transaction = Transaction::multi();
                multi.monitor_lines = Vec::new();
                multi.memory = host.accounts_for(&self.client.profile.user).charge();
                return self.reject(host, &Failure::text(text));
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

    /// Returns true if all keys that `command` lists or flushes are on this node, or in one slot.
    fn can_isolate(&self, host: &H, command: &Command) -> bool {
        (command.has(Flag::Flushes) || host.sees_all_keys(&self.client))
            && Placement::of(host).can_isolate(command, self.client.next_database())
    }

    /// Returns true if the host would hold back a request that is queued.
    pub(super) fn has_paused_request(&self, host: &H) -> bool {
        let Some(multi) = &self.client.multi else { return false };
        (0..multi.transaction.request_count())
            .any(|it| host.is_paused(multi.transaction.command(it)))
    }

    /// `EXEC`
    pub(super) fn exec(&mut self, host: &mut H) {
        let Some(mut multi) = self.client.multi.take() else {
            return self.reject(host, &Failure::text("ERR EXEC without MULTI"));
        };
        multi.is_aborted |= self.client.watches.is_incomplete();
        multi.transaction.watches = self.client.watches.take();
        if multi.is_aborted {
            let text = "EXECABORT Transaction discarded because of previous errors.";
            return self.reject(host, &Failure::text(text));
        }
        if let Err(failure) = check_queued_replicas(host, &mut multi.transaction) {
            return self.reject(host, &failure.for_exec());
        }
        if !self.client.user.has_all_permissions() {
            self.recheck_permissions(host, &mut multi.transaction);
        }
        host.on_exec(&self.client, &multi.transaction);
        self.run_transaction(host, multi.transaction);
    }

    /// Applies the current permissions of the client's user. Fails if that user has been removed.
    pub(super) fn reauthorize(
        &mut self,
        host: &H,
        transaction: &mut Transaction,
    ) -> Result<(), Failure> {
        let removed = || Failure::text("NOPERM the user of this connection was removed");
        self.client.user = host.current_user(&self.client.user).ok_or_else(removed)?;
        transaction.permissions = self.permissions();
        self.recheck_permissions(host, transaction);
        Ok(())
    }

    /// Rejects the queued requests for which the client's user has since lost permission.
    pub(super) fn recheck_permissions(&self, host: &H, transaction: &mut Transaction) {
        for index in 0..transaction.request_count() {
            let command = transaction.original_command(index);
            let result = self.client.user.check(command, &transaction.args(index));
            let Err(denial) = result else { continue };
            let mut error = Vec::new();
            Reply::new(&mut error, self.client.protocol).error(denial.failure_at_exec());
            host.log_denial(&self.client, denial, "multi");
            transaction.set_reply(index, error);
        }
    }

    /// Runs an atomic request on this core. Returns false if it needs locks, the disk or other cores.
    pub(super) fn try_run_atomic(
        &mut self,
        host: &mut H,
        command: &'static Command,
        args: &[&[u8]],
    ) -> bool {
        let (permissions, protocol) = (self.permissions(), self.client.protocol);
        let permissions = permissions.as_deref();
        let noloop_client = self.client.noloop_id();
        let out = self.replies.buffer();
        let reply_start = out.len();
        let done = host.core_mut().try_run(AtomicRequest {
            command,
            args,
            protocol,
            permissions,
            noloop_client,
            out,
        });
        let Some(Completed { hold, .. }) = done else { return false };
        self.complete_atomic(host, reply_start, hold);
        true
    }

    /// Counts a transaction as one request for the core of its first key.
    pub(super) fn record_affinity(&mut self, host: &H, first_key: Option<&[u8]>) {
        match first_key.map(|key| host.core().shards.core_of(host.token_key().slot(key).first())) {
            Some(core) if core != host.core().id() => self.affinity.record_forwarded(core),
            _ => self.affinity.record_local(1),
        }
    }

    /// Like [`Session::complete_local`], for a reply that may have published messages attached.
    pub(super) fn complete_atomic(
        &mut self,
        host: &mut H,
        start: usize,
        hold: Option<DurablePoint>,
    ) {
        self.affinity.record_local(1);
        self.complete_with_messages(host, start, hold);
    }

    fn complete_with_messages(&mut self, host: &mut H, start: usize, hold: Option<DurablePoint>) {
        self.record_local_write(host, hold);
        let out = self.replies.buffer();
        let (reply, entries) = published::detach(&out[start..]);
        host.count_if_error(reply);
        let (end, entries) = (start + reply.len(), entries.to_vec());
        out.truncate(end);
        self.publish_entries(host, &entries);
        self.complete_local(host, start, PartOutcome::Reply, hold);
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
    pub(super) fn run_transaction(&mut self, host: &mut H, transaction: Transaction) {
        let is_multi_strict = host.settings().is_multi_strict;
        match Placement::of(host).route_transaction(&transaction, is_multi_strict) {
            TransactionRoute::Local => self.run_locally(host, transaction),
            TransactionRoute::Leader(key) => self.run_at_leader(host, transaction, &key, None),
            TransactionRoute::Split { is_isolated } => {
                if !is_isolated && transaction.is_multi() {
                    host.count(Counter::Unisolated);
                }
                self.run_split(host, transaction);
            }
            TransactionRoute::Rejected(failure) => self.reject(host, &failure),
        }
    }

    fn run_locally(&mut self, host: &mut H, mut transaction: Transaction) {
        self.attribute(&mut transaction);
        self.record_affinity(host, transaction.keys().next());
        let done = self.merged.is_none().then(|| host.core_mut().try_run(&transaction));
        let Some(Completed { result, hold }) = done.flatten() else {
            return self.defer_transaction(host, transaction);
        };
        let reply_start = self.replies.buffer().len();
        self.replies.buffer().extend_from_slice(&result);
        self.complete_with_messages(host, reply_start, hold);
    }

    /// Runs a request of a transaction that needs neither keys nor a task, and returns its reply.
    pub(super) fn run_queued_keyless(
        &mut self,
        host: &mut H,
        command: &Command,
        args: &[&[u8]],
    ) -> Vec<u8> {
        let reply_start = self.replies.buffer().len();
        match command.run {
            Run::Publish(kind) => self.publish(host, kind, args),
            _ => self.run_handler(host, command, args),
        }
        self.replies.buffer().split_off(reply_start)
    }
}
