//! Runs the commands of a script on the records of its transaction.

use std::collections::BTreeSet;
use std::time::Duration;

use gridkv_cluster::model::token::database::{Database, name_of};

use crate::commands::databases::{is_anchor, parse_database, qualify};
use crate::commands::table::lookup;
use crate::commands::wait::WaitRequest;
use crate::commands::{listing, monitor};
use crate::error::Wait;
use crate::exec::job::Access;
use crate::exec::scope::{READ_ONLY_SCRIPT, TxnScope, run_request};
use crate::exec::transaction::Args;
use crate::exec::{Command, Flag, Run};
use crate::lua::{self, Context, Host, MEMORY_EXCEEDED, Script, ScriptFlags};
use crate::program::Program;
use crate::resp::failure::{Failure, Result};
use crate::resp::{Protocol, Reply};
use crate::shard::Role;

/// Up to this many keys, a linear search is cheaper than building a set.
const LINEAR_SEARCH_MAX: usize = 32;

/// Runs a script. Its only lasting effects are its writes and its reply or error.
pub(super) fn run(
    scope: &mut TxnScope<'_>,
    program: Program<'_>,
    keys: &[&[u8]],
    arguments: &[&[u8]],
    reply: &mut Reply<'_>,
) -> Result {
    let script = Script::new(program, scope.budget())?;
    let (budget, link) = (scope.budget().clone(), scope.view.task_link().cloned());
    let mut commands = CommandRunner::new(scope, keys, script.flags);
    let names: Args<'_> =
        keys.iter().filter(|key| !is_anchor(key)).map(|key| name_of(key)).collect();
    let result =
        lua::run(script, [&names, arguments], &budget, link.as_ref(), &mut commands, reply);
    if result == Err(Wait::Yield.into()) {
        commands.scope.view.suspend();
    }
    result?
}

/// The keys that a script has declared.
struct DeclaredKeys<'a, K: ?Sized> {
    keys: &'a [&'a K],
    /// Built at the first lookup if there are many keys.
    sorted: Option<BTreeSet<&'a K>>,
}

impl<K: Ord + ?Sized> DeclaredKeys<'_, K> {
    /// Returns true if `key` was declared. Takes `O(log n)` comparisons, after `O(n log n)` in the
    /// first call.
    fn contains(&mut self, key: &K) -> bool {
        if self.keys.len() <= LINEAR_SEARCH_MAX {
            return self.keys.contains(&key);
        }
        self.sorted.get_or_insert_with(|| self.keys.iter().copied().collect()).contains(key)
    }
}

/// Executes the commands of one script run.
struct CommandRunner<'a, 's> {
    scope: &'a mut TxnScope<'s>,
    keys: DeclaredKeys<'a, [u8]>,
    database: Database,
    flags: ScriptFlags,
    /// The result of `TIME`, which does not change during a script.
    time: Option<Duration>,

    /// Holds the stored keys of one command.
    key_buffer: Vec<u8>,
}

impl<'a, 's> CommandRunner<'a, 's> {
    fn new(scope: &'a mut TxnScope<'s>, keys: &'a [&'a [u8]], flags: ScriptFlags) -> Self {
        let database = keys.first().map_or(Database::ZERO, |key| Database::of(key));
        let keys = DeclaredKeys { keys, sorted: None };

        Self { scope, keys, database, flags, time: None, key_buffer: Vec::new() }
    }

    fn run(
        &mut self,
        command: Option<&'static Command>,
        args: &[&[u8]],
        protocol: Protocol,
        out: &mut Vec<u8>,
    ) -> Result {
        if args.is_empty() {
            return Err(Failure::text("ERR Please specify at least one argument for this call"));
        }
        let command =
            command.ok_or_else(|| Failure::text("ERR Unknown command called from script"))?;
        if !command.accepts_arity(args.len()) {
            return Err(Failure::text("ERR Wrong number of args calling command from script"));
        }
        if !command.runs_in_transaction() || command.is_script() {
            return self.run_keyless(command, args, &mut Reply::new(out, protocol));
        }
        if self.flags.access == Access::Read && command.has(Flag::Write) {
            return Err(Failure::text(READ_ONLY_SCRIPT));
        }
        let args = &mut Args::from_slice(args);
        self.show(args);
        qualify(self.database, command, args, &mut self.key_buffer)?;
        let are_declared = match command.run {
            Run::Key(_) => self.keys.contains(args[command.keys.first]),
            _ => command.key_args(args).iter().all(|key| self.keys.contains(key)),
        };
        if !are_declared {
            if let Some(failure) = self.scope.script_denial(command, args) {
                return Err(failure);
            }
            for key in command.key_args(args) {
                if !self.keys.contains(key) {
                    self.scope.claim(key)?;
                }
            }
        }
        if command.has(Flag::Write) {
            self.flags.role.get_or_insert_with(|| command.role());
        }
        let role = self.flags.role.unwrap_or(Role::Producer);
        self.scope.with_role(role, |scope| run_request(command, args, scope, protocol, out))?;
        Ok(())
    }

    /// Runs the commands without keys that need no connection.
    fn run_keyless(&mut self, command: &Command, args: &[&[u8]], reply: &mut Reply<'_>) -> Result {
        if !command.has(Flag::ListsKeys) && !command.has(Flag::InScripts) {
            // Valkey runs these, so the script's author does not expect them to fail.
            let uses_data = command.has(Flag::ReadOnly) || command.has(Flag::Write);
            let message = format!("This command is not allowed from script: {}", command.name);
            return Err(if uses_data {
                Failure::limit(message)
            } else {
                Failure::text(format!("ERR {message}"))
            });
        }
        if let Some(failure) = self.scope.script_denial(command, args) {
            return Err(failure);
        }
        match (command.name, &args[1..]) {
            _ if command.has(Flag::ListsKeys) => {
                listing::run(self.scope, self.database, args, reply)?;
            }
            ("ping", []) => reply.simple("PONG"),
            ("ping" | "echo", [message]) => reply.bulk(message),
            ("select", [index]) => {
                self.database = parse_database(index)?;
                reply.ok();
            }
            ("time", _) => {
                let time =
                    self.time.get_or_insert_with(|| self.scope.budget().clock().since_epoch());
                reply.array(2);
                for part in [time.as_secs(), time.subsec_micros().into()] {
                    reply.bulk(itoa::Buffer::new().format(part).as_bytes());
                }
            }
            // A script knows nothing about the writes of its connection, so it counts no replica.
            ("wait" | "waitaof", _) => WaitRequest::parse(command, args)?.write_reply(0, reply),
            _ => return Err(Failure::Arity(command.name.to_owned())),
        }
        self.show(args);
        Ok(())
    }

    /// Records a command for the monitors, if there are any.
    #[inline]
    fn show(&mut self, args: &[&[u8]]) {
        if self.scope.is_monitored() {
            let TxnScope { monitor_lines, published, .. } = &mut *self.scope;
            monitor::attach(monitor_lines, published.len(), self.database, args);
        }
    }
}

impl Host for CommandRunner<'_, '_> {
    fn call(&mut self, args: &[&[u8]], context: &Context, out: &mut Vec<u8>) -> mlua::Result<()> {
        let protocol = context.protocol.get();
        out.clear();
        let command = lookup(args).filter(|command| !command.has(Flag::Internal));
        if let Err(failure) = self.run(command, args, protocol, out) {
            out.clear();
            self.scope.fail(failure, Reply::new(out, protocol)).map_err(|_| context.suspend())?;
        }
        self.scope.statistics.on_script_call(command, out);
        context.check_cpu_time()?;
        if self.scope.view.check_write_set().is_err() {
            return Err(context.abort(MEMORY_EXCEEDED));
        }
        Ok(())
    }

    fn is_permitted(&self, args: &[&[u8]]) -> Result<bool> {
        match lookup(args) {
            Some(command) if command.accepts_arity(args.len()) => {
                Ok(self.scope.is_permitted(command, args))
            }
            Some(_) => Err(Failure::text("ERR Wrong number of args for server.acl_check_cmd()")),
            None => Err(Failure::text("ERR Invalid command passed to server.acl_check_cmd()")),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::cmp::Ordering;

    use super::*;

    /// A key that counts its comparisons.
    #[derive(Eq)]
    struct CountingKey<'a>(usize, &'a Cell<usize>);

    impl Ord for CountingKey<'_> {
        fn cmp(&self, other: &Self) -> Ordering {
            self.1.set(self.1.get() + 1);
            self.0.cmp(&other.0)
        }
    }

    impl PartialOrd for CountingKey<'_> {
        fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
            Some(self.cmp(other))
        }
    }

    impl PartialEq for CountingKey<'_> {
        fn eq(&self, other: &Self) -> bool {
            self.cmp(other).is_eq()
        }
    }

    #[test]
    fn key_checks_are_not_quadratic() {
        const COUNT: usize = 5_000;
        let comparisons = Cell::new(0);
        let keys: Vec<_> =
            (0..COUNT).map(|index| CountingKey(index * 7 % COUNT, &comparisons)).collect();
        let keys: Vec<_> = keys.iter().collect();
        let mut declared = DeclaredKeys { keys: &keys, sorted: None };
        assert!(keys.iter().all(|key| declared.contains(key)));
        assert!(!declared.contains(&CountingKey(COUNT, &comparisons)));
        assert!(comparisons.get() < 100 * COUNT, "{}", comparisons.get());
    }
}
