//! Logs who has requested each [audited](Flag::Audited) command, and each operation of the admin
//! port. The lines are also events of the status page.
//!
//! ```text
//!   app at 10.0.0.7:51234 requested FLUSHDB in database 2
//! ```
//!
//! # Invariants
//!
//! - A line contains no password, secret or source code, and is of bounded length.
//! - A user gets [`LINE_COUNT_MAX`] lines per command and [`INTERVAL`], and then one that counts the
//!   rest. Repeating one command therefore neither floods the log nor hides another command.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use gridkv_cluster::model::token::database::Database;
use gridkv_core::exec::transaction::Transaction;
use gridkv_core::exec::{Command, Flag, is_keyword};

use super::commands::node::is_secret_setting;
use super::session::Client;
use super::state::ServerState;
use crate::runtime::node::Node;
use crate::telemetry::requests::redaction::REDACTED;
use crate::telemetry::requests::slowlog::Summary;

const LINE_COUNT_MAX: u64 = 20;
const INTERVAL: Duration = Duration::from_secs(10);

/// The options of commands with source code, and the rules of `ACL SETUSER` that are plain words.
const KEYWORDS: [&str; 14] = [
    "append",
    "flush",
    "replace",
    "allchannels",
    "allcommands",
    "allkeys",
    "nocommands",
    "nopass",
    "off",
    "on",
    "reset",
    "resetchannels",
    "resetkeys",
    "resetpass",
];

/// The requests of one user for one command in the current interval.
#[derive(Debug)]
struct Throttle {
    started_at: Instant,
    count: u64,
    latest: String,
}

/// Decides which requests get a line.
#[derive(Debug, Default)]
pub(crate) struct Audit(Mutex<BTreeMap<(String, &'static str), Throttle>>);

impl Audit {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, &'static str), Throttle>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Counts a request, and returns its line if that is to be logged.
    fn admit(&self, user: &str, kind: &'static str, line: String, now: Instant) -> Option<String> {
        let mut throttles = self.lock();
        let new = Throttle { started_at: now, count: 0, latest: String::new() };
        let throttle = throttles.entry((user.to_owned(), kind)).or_insert(new);
        throttle.count += 1;
        if throttle.count <= LINE_COUNT_MAX {
            return Some(line);
        }
        throttle.latest = line;
        None
    }

    /// Ends the intervals that have elapsed, and returns the lines for their omitted requests.
    fn expire(&self, now: Instant) -> Vec<String> {
        let mut throttles = self.lock();
        let elapsed = throttles.extract_if(.., |_, it| now >= it.started_at + INTERVAL);
        let describe = |(_, Throttle { count, latest, .. })| {
            let omitted = u64::checked_sub(count, LINE_COUNT_MAX + 1)?;
            Some(format!("{latest} ({omitted} similar requests before it were not logged)"))
        };
        elapsed.filter_map(describe).collect()
    }
}

/// Logs a request. `kind` names its command or operation, and `user` must exist.
pub(super) fn log_request(
    node: &Node,
    user: Option<&str>,
    client: &str,
    kind: &'static str,
    request: &str,
) {
    let source = user.map_or_else(|| client.to_owned(), |user| format!("{user} at {client}"));
    let line = format!("{source} requested {request}");
    let audit = &node.server().audit;
    if let Some(line) = audit.admit(user.unwrap_or_default(), kind, line, Instant::now()) {
        node.events().info(line);
    }
}

/// Returns a request as printable text without secrets.
fn describe(command: &Command, args: &[&[u8]]) -> String {
    let name_count = 1 + command.name.matches('|').count();
    let is_public = |at: usize, arg: &[u8]| match command.name {
        "config|set" if at.is_multiple_of(2) => is_secret_setting(arg).is_some(),
        "config|set" => is_secret_setting(args[at - 1]) == Some(false),
        // If the name was forgotten, this may be a password.
        "acl|setuser" if at == name_count => {
            !matches!(arg.first(), Some(b'>' | b'<' | b'#' | b'!'))
        }
        "acl|setuser" if matches!(arg.first(), Some(b'+' | b'-' | b'~' | b'%' | b'&')) => true,
        _ if command.has(Flag::Secret) || command.has(Flag::Payload) => {
            KEYWORDS.iter().any(|it| is_keyword(arg, it))
        }
        _ => true,
    };
    let rest = args.iter().enumerate().skip(name_count);
    let shown: Summary =
        rest.map(|(at, it)| if is_public(at, it) { *it } else { REDACTED }).collect();
    let name = command.name.to_ascii_uppercase().replace('|', " ");
    shown.words().iter().fold(name, |line, word| format!("{line} {}", word.escape_ascii()))
}

impl ServerState {
    /// Logs a request that is about to run, if its command is audited.
    #[inline]
    pub(super) fn audit(&self, client: &Client, command: &Command, args: &[&[u8]]) {
        if command.has(Flag::Audited) {
            self.log_audited(client, client.database, command, args);
        }
    }

    /// Logs the flushes of a transaction that is about to run in the executor.
    pub(super) fn audit_flushes(&self, client: &Client, transaction: &Transaction) {
        for index in 0..transaction.request_count() {
            let command = transaction.original_command(index);
            if command.has(Flag::Flushes) && transaction.command(index).has(Flag::Internal) {
                let args = transaction.args(index);
                self.log_audited(client, Database::of(args[2]), command, &args[3..]);
            }
        }
    }

    #[cold]
    fn log_audited(&self, client: &Client, database: Database, command: &Command, args: &[&[u8]]) {
        let mut request = describe(command, args);
        if command.name == "flushdb" {
            request = format!("{request} in database {}", database.index());
        }
        let user = client.user.name.escape_debug().to_string();
        log_request(&self.node, Some(&user), &client.address.to_string(), command.name, &request);
    }

    /// Logs the counts of omitted requests. One core calls this periodically.
    pub(super) fn tick_audit(&self) {
        self.shared.audit.expire(self.now).into_iter().for_each(|it| self.node.events().info(it));
    }
}

#[cfg(test)]
mod tests {
    use gridkv_core::commands::table::lookup;

    use super::*;

    #[test]
    fn description_has_no_secrets_or_line_breaks() {
        for (request, expected) in [
            ("flushall async", "FLUSHALL async"),
            ("client kill user a\nb", "CLIENT KILL user a\\nb"),
            ("acl setuser u on >s #s s ~k +get", "ACL SETUSER u on * * * ~k +get"),
            ("acl setuser >s", "ACL SETUSER *"),
            ("config set requirepass s maxmemory 1", "CONFIG SET requirepass * maxmemory 1"),
            ("config set cluster-secret s s", "CONFIG SET cluster-secret * *"),
            ("config set masterauth s", "CONFIG SET * *"),
            ("function load replace s", "FUNCTION LOAD replace *"),
            ("function restore s flush", "FUNCTION RESTORE * flush"),
        ] {
            let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
            assert_eq!(
                describe(lookup(&args).unwrap(), &args),
                expected.replace('*', "(redacted)")
            );
        }
    }

    #[test]
    fn repeated_command_is_counted_and_hides_nothing() {
        let (audit, now) = (Audit::default(), Instant::now());
        let lines = (0..100).filter_map(|it| audit.admit("app", "flushdb", it.to_string(), now));
        assert_eq!(lines.count() as u64, LINE_COUNT_MAX);
        for (user, kind) in [("app", "flushall"), ("other", "flushdb")] {
            assert!(audit.admit(user, kind, String::new(), now).is_some());
        }
        assert!(audit.expire(now + INTERVAL / 2).is_empty());
        let counted = audit.expire(now + INTERVAL);
        assert_eq!(counted, ["99 (79 similar requests before it were not logged)"]);
        assert!(audit.admit("app", "flushdb", String::new(), now + INTERVAL).is_some());
    }
}
