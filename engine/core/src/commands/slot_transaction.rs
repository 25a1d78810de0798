//! Encodes a transaction on the keys of one slot as one command, which the leader of the slot runs
//! atomically. A standalone node uses it for `GRIDKV ONCE`.
//!
//! ```text
//!   GRIDKV BLOCK|BLOCK_RO key multi|one [monitored] [once ID SEQUENCE] [watch KEY STATE]...
//!       [rights USER RULES]
//! ```
//!
//! Each request follows as its argument count and its arguments, or as 0 and its reply if that is
//! already known. `key` selects the slot. `BLOCK_RO` does not write, so its outcome is never unknown.
//!
//! `GRIDKV WATCHSTATE key` returns the `STATE` of a key. Only the leader knows the tombstone of an absent one.

use std::borrow::Cow;

use gridkv_cluster::{NodeId, Timestamp, TokenKey, Version, WallTime};

use super::table::RULE_NAMES;
use super::table::lookup;
use crate::acl::User;
use crate::error::{Halt, Wait};
use crate::exec::equivalent::EquivalentCommand;
use crate::exec::job::Access;
use crate::exec::requests::{Grouping, Request, run_requests};
use crate::exec::scope::{Ending, PermissionCheck, Reach, TxnScope};
use crate::exec::transaction::{Transaction, Watch};
use crate::exec::{Flag, KeyCall, Run, text};
use crate::pubsub::published;
use crate::resp::failure::{Failure, Result};
use crate::resp::{Protocol, Reply, Value};
use crate::shard::view::task_reads::Usage;
use crate::shard::{RequestId, View};

/// Precedes a watched key and its state.
const WATCH: &[u8] = b"watch";

/// Precedes the user whose permissions apply to the transaction's scripts.
const PERMISSIONS: &[u8] = b"rights";

/// Precedes the ID and sequence number of an exactly-once transaction.
const ONCE: &[u8] = b"once";

/// Asks for the commands of the transaction's scripts.
const MONITORED: &[u8] = b"monitored";

const INTERNAL: &str = "ERR this command is internal to the nodes of a cluster";

/// Returns the first of `keys` if there is one and all are in its slot.
pub fn routing_key<'k>(
    token_key: &TokenKey,
    keys: impl IntoIterator<Item = &'k [u8]>,
) -> Option<&'k [u8]> {
    let mut keys = keys.into_iter();
    let first = keys.next()?;
    let slot = token_key.slot(first);
    keys.all(|key| token_key.slot(key) == slot).then_some(first)
}

/// Returns the arguments of the command for a transaction whose keys are all in the slot of `key`.
pub fn encode<'t>(
    transaction: &'t Transaction,
    key: &'t [u8],
    user: &User,
    once: Option<(&'t [u8], u64)>,
) -> Vec<Cow<'t, [u8]>> {
    let owned = |text: String| Cow::Owned(text.into_bytes());
    let name = if transaction.access() == Access::Read { "BLOCK_RO" } else { "BLOCK" };
    let kind = if transaction.is_multi() { "multi" } else { "one" };
    let mut args = Vec::with_capacity(16);
    args.extend([b"GRIDKV", name.as_bytes(), key, kind.as_bytes()].map(Cow::<[u8]>::Borrowed));
    if let Some((id, sequence)) = once {
        args.extend([ONCE.into(), id.into(), owned(sequence.to_string())]);
    }
    for watch in &transaction.watches {
        args.extend([WATCH.into(), watch.key[..].into(), owned(format_watch(watch))]);
    }
    if !user.has_all_permissions() && transaction.may_find_keys() {
        args.extend([PERMISSIONS.into(), owned(user.name.clone()), owned(user.permissions())]);
    }
    for index in 0..transaction.request_count() {
        if let Some(reply) = transaction.reply(index) {
            args.extend([b"0"[..].into(), Cow::Borrowed(reply)]);
            continue;
        }
        let request = transaction.args(index);
        args.push(owned(request.len().to_string()));
        args.extend(request.into_iter().map(Cow::Borrowed));
    }
    args
}

/// Adds to the result of [`encode`] that the client's node has a monitor.
pub fn mark_monitored(args: &mut Vec<Cow<'_, [u8]>>) {
    args.insert(4, MONITORED.into());
}

fn format_watch(watch: &Watch) -> String {
    let format = |Version { timestamp, node }| format!("{}.{}", timestamp.0, node.0);
    match (watch.version, watch.tombstone, watch.field_expires_at) {
        // No value has this version.
        _ if watch.is_broken() => format(Version::ZERO),
        (None, None, _) => "none".to_owned(),
        (None, Some(tombstone), _) => format!("none.{}", format(tombstone)),
        (Some(version), _, None) => format(version),
        (Some(version), _, Some(at)) => format!("{}.{}", format(version), at.as_millis()),
    }
}

/// Parses the state of a watched key: `none[.TIMESTAMP.NODE]` if it was absent, and otherwise
/// `TIMESTAMP.NODE[.FIELD_EXPIRY]`.
fn parse_watch(key: &[u8], arg: &[u8]) -> Option<Watch> {
    let version = |timestamp: &str, node: &str| {
        Some(Version {
            timestamp: Timestamp(timestamp.parse().ok()?),
            node: NodeId(node.parse().ok()?),
        })
    };
    let mut watch = Watch { key: key.to_vec(), may_be_maintained: true, ..Watch::default() };
    match str::from_utf8(arg).ok()?.splitn(3, '.').collect::<Vec<_>>()[..] {
        ["none"] => {}
        ["none", timestamp, node] => watch.tombstone = Some(version(timestamp, node)?),
        [timestamp, node] => watch.version = Some(version(timestamp, node)?),
        [timestamp, node, millis] => {
            watch.version = Some(version(timestamp, node)?);
            watch.field_expires_at = Some(WallTime::from_millis(millis.parse().ok()?));
        }
        _ => return None,
    }
    Some(watch)
}

/// Returns the command that captures the state of `key` at its leader. The watch in its result lacks the key.
pub fn watch_command(key: &[u8]) -> EquivalentCommand<Watch> {
    let decode = |reply| match reply {
        Value::Bulk(state) => parse_watch(&[], &state),
        _ => None,
    };
    EquivalentCommand { args: [b"GRIDKV", &b"WATCHSTATE"[..], key].map(Vec::from).into(), decode }
}

/// `GRIDKV WATCHSTATE`
pub(super) fn watch_state(call: &mut KeyCall<'_, '_>) -> Result {
    if call.view.leader_slot().is_none() {
        return Err(Failure::text(INTERNAL));
    }
    call.reply.bulk(format_watch(&Watch::capture(call.view, call.key)?).as_bytes());
    Ok(())
}

/// Parses and removes the optional user that precedes the requests of a transaction.
fn take_user(args: &mut &[&[u8]]) -> Result<Option<User>> {
    let [PERMISSIONS, name, rules, rest @ ..] = *args else { return Ok(None) };
    let rules = std::str::from_utf8(rules).map_err(|_| Failure::Syntax)?;
    let user = User::with_permissions(&text(name), rules, &RULE_NAMES);
    *args = rest;
    user.map(Some).map_err(|_| Failure::Syntax)
}

/// Parses the sequence number of a request within its ID: an integer from 0 to `i64::MAX`.
pub fn parse_sequence(arg: &[u8]) -> Result<u64> {
    crate::exec::parse_number(arg).ok_or(Failure::NotAnInteger)
}

/// `GRIDKV BLOCK` and `GRIDKV BLOCK_RO`
pub(super) fn execute(call: &mut KeyCall<'_, '_>) -> Result {
    let [_, _, _, kind, body @ ..] = call.args else { return Err(Failure::Syntax) };
    let is_monitored = body.first() == Some(&MONITORED);
    let (once, mut args) = match &body[is_monitored.into()..] {
        [ONCE, id, sequence, rest @ ..] => (Some((id, parse_sequence(sequence)?)), rest),
        args => (None, args),
    };
    if call.view.leader_slot().is_none() && once.is_none() {
        return Err(Failure::text(INTERNAL));
    }
    let mut watches = Vec::new();
    while let [WATCH, key, state, rest @ ..] = args {
        watches.push(parse_watch(key, state).ok_or(Failure::Syntax)?);
        args = rest;
    }
    let user = take_user(&mut args)?;
    let requests = parse_requests(args)?;
    call.view.read_ahead_keys(declared_keys(&watches, &requests))?;
    if call.view.batch.is_lookahead() {
        return Err(Wait::Replicas.into());
    }
    let grouping = if *kind == b"multi" { Grouping::Multi(&watches) } else { Grouping::Merged };
    let (protocol, out) = (call.reply.protocol(), call.reply.buffer());
    let mut messages = Vec::new();
    let mut run = |view: &mut View, out: &mut Vec<u8>| {
        let (start, reach) = (out.len(), view.leader_slot().map_or(Reach::None, Reach::Slot));
        let permissions = user.as_ref().map(|user| -> &dyn PermissionCheck { user });
        let mut scope = TxnScope::new(view, reach).with_permissions(permissions);
        scope.has_remote_monitor = is_monitored;
        let result = run_requests(&mut scope, requests.iter().copied(), grouping, protocol, out);
        messages = scope.published;
        view.suspend_if_waiting();
        match (result.map(|outcome| outcome.ending), grouping) {
            (Err(Halt::Error(error)), Grouping::Multi(_)) => Err(Failure::from(error).for_exec()),
            (Err(error), _) => Err(error.into()),
            (Ok(Ending::Failed), _) => Err(decode_failure(&out[start..])),
            (Ok(Ending::Completed), _) => Ok(()),
        }
    };
    let start = out.len();
    let result = if let Some((id, sequence)) = once {
        // Include the protocol, because a client cannot parse a reply recorded in the other one.
        let version: &[u8] = if protocol == Protocol::Resp2 { b"2" } else { b"3" };
        let id = RequestId::new(id, sequence, &[&[version], args].concat());
        let recorded = call.view.once(call.key, id, |view| {
            let mut recorded = Vec::new();
            run(view, &mut recorded).map(|()| recorded)
        });
        recorded.map(|reply| out.extend(reply))
    } else {
        run(call.view, out)
    };
    match result {
        // A failed script has undone its own writes, and its reports must reach the client's node.
        Err(failure @ Failure::Text(_)) if *kind != b"multi" && !messages.is_empty() => {
            out.truncate(start);
            Reply::new(out, protocol).error(failure);
        }
        result => result?,
    }
    published::attach(out, &messages);
    Ok(())
}

/// Converts the encoded reply of a failed request.
fn decode_failure(reply: &[u8]) -> Failure {
    let message = reply.strip_prefix(b"-").and_then(|it| it.strip_suffix(b"\r\n"));
    Failure::Text(text(message.unwrap_or(reply)))
}

/// Returns the keys that are known in advance.
fn declared_keys<'a>(
    watches: &'a [Watch],
    requests: &'a [Step<'a>],
) -> impl Iterator<Item = (&'a [u8], Usage)> {
    let used = requests.iter().filter_map(|request| {
        let Step::Run(command, args) = request else { return None };
        let usage = command.usage(args.len());
        Some(command.key_args(args).into_iter().map(move |key| (key, usage)))
    });
    watches.iter().map(|watch| (&watch.key[..], Usage::Value)).chain(used.flatten())
}

type Step<'w> = Request<'w, &'w [&'w [u8]]>;

/// Parses the requests of a transaction.
fn parse_requests<'w>(mut args: &'w [&'w [u8]]) -> Result<Vec<Step<'w>>> {
    let mut requests = Vec::new();
    while let Some((count, rest)) = args.split_first() {
        let count = usize::try_from(crate::exec::integer(count)?).map_err(|_| Failure::Syntax)?;
        let (request, rest) = rest.split_at_checked(count.max(1)).ok_or(Failure::Syntax)?;
        args = rest;
        if count == 0 {
            requests.push(Step::Replied(request[0]));
            continue;
        }
        let command = lookup(request).ok_or(Failure::Syntax)?;
        let is_nested = command.has(Flag::Internal) && matches!(command.run, Run::Key(_));
        if !command.runs_in_transaction() || is_nested || !command.accepts_arity(request.len()) {
            return Err(Failure::Syntax);
        }
        requests.push(Step::Run(command, request));
    }
    Ok(requests)
}
