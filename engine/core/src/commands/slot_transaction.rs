//! Encodes a transaction on the keys of one slot as one command, which the leader of the slot runs
//! atomically. A standalone node uses it for `GRIDKV ONCE`.
//!
//! ```text
//!   GRIDKV BLOCK|BLOCK_RO key multi|one [once ID SEQUENCE] [watch KEY STATE]... [rights USER RULES]
//! ```
//!
//! Each request follows as its argument count and its arguments, or as 0 and its reply if that is
//! already known. `key` selects the slot. `BLOCK_RO` does not write, so its outcome is never unknown.

use std::borrow::Cow;
use std::rc::Rc;

use gridkv_cluster::{NodeId, Timestamp, TokenKey, Version, WallTime};

use super::collections::sort::has_patterns;
use super::failure::{Failure, Result};
use super::scope::{PermissionCheck, TxnScope, run_request};
use super::table::lookup;
use super::{Command, Flag, KeyCall, KeyOp, Run, text};
use crate::acl::User;
use crate::acl::denied::Denial;
use crate::coroutine;
use crate::error::Error;
use crate::job::Access;
use crate::pubsub::published;
use crate::resp::Protocol;
use crate::resp::Reply;
use crate::shard::{RequestId, Shard};
use crate::time_limit::TimeLimit;
use crate::transaction::{Transaction, Watch};

/// Reply size in bytes beyond which a transaction reads no more values.
const REPLY_BYTES_MAX: usize = 64 << 20;

/// Precedes a watched key and its state.
const WATCH: &[u8] = b"watch";

/// Precedes the user whose permissions apply to the transaction's scripts.
const PERMISSIONS: &[u8] = b"rights";

/// Precedes the ID and sequence number of an exactly-once transaction.
const ONCE: &[u8] = b"once";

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
    let is_sort = |index| transaction.command(index).name.starts_with("sort");
    if !user.has_all_permissions()
        && (transaction.has_scripts() || (0..transaction.request_count()).any(is_sort))
    {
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

fn format_watch(watch: &Watch) -> String {
    let Some(Version { timestamp, node }) = watch.version else { return "none".to_owned() };
    let expiry = watch.field_expires_at.map(|at| format!(".{}", at.as_millis()));
    format!("{}.{}{}", timestamp.0, node.0, expiry.unwrap_or_default())
}

/// Parses the state of a watched key: `none` if it was absent, or `TIMESTAMP.NODE[.FIELD_EXPIRY]`.
fn parse_watch(key: &[u8], arg: &[u8]) -> Result<Watch> {
    let (version, field_expires_at) = match arg {
        b"none" => (None, None),
        _ => {
            let text = text(arg);
            let mut parts = text.splitn(3, '.');
            let timestamp = parts.next().and_then(|it| it.parse().ok()).ok_or(Failure::Syntax)?;
            let node = parts.next().and_then(|it| it.parse().ok()).ok_or(Failure::Syntax)?;
            let millis =
                parts.next().map(str::parse::<u64>).transpose().map_err(|_| Failure::Syntax)?;
            let version = Version { timestamp: Timestamp(timestamp), node: NodeId(node) };
            (Some(version), millis.map(WallTime::from_millis))
        }
    };
    Ok(Watch { key: key.to_vec(), version, field_expires_at })
}

/// Parses and removes the optional user that precedes the requests of a transaction.
fn take_user(args: &mut &[&[u8]]) -> Result<Option<User>> {
    let [PERMISSIONS, name, rules, rest @ ..] = *args else { return Ok(None) };
    let rules = std::str::from_utf8(rules).map_err(|_| Failure::Syntax)?;
    let user = User::with_permissions(&text(name), rules);
    *args = rest;
    user.map(Some).map_err(|_| Failure::Syntax)
}

/// Parses the sequence number of a request within its ID: an integer from 0 to `i64::MAX`.
pub fn parse_sequence(arg: &[u8]) -> Result<u64> {
    super::parse_number(arg).ok_or(Failure::NotAnInteger)
}

/// `GRIDKV BLOCK` and `GRIDKV BLOCK_RO`
pub(super) fn execute(call: &mut KeyCall<'_, '_>) -> Result {
    let [_, _, _, kind, body @ ..] = call.args else { return Err(Failure::Syntax) };
    let (once, mut args) = match body {
        [ONCE, id, sequence, rest @ ..] => (Some((id, parse_sequence(sequence)?)), rest),
        args => (None, args),
    };
    if !call.shard.is_replicating() && once.is_none() {
        return Err(Failure::text("ERR this command is internal to the nodes of a cluster"));
    }
    let mut watches = Vec::new();
    while let [WATCH, key, state, rest @ ..] = args {
        watches.push(parse_watch(key, state)?);
        args = rest;
    }
    let user = take_user(&mut args)?;
    let requests = parse_requests(args)?;
    call.shard.load_for_batch(declared_keys(&watches, &requests))?;
    for watch in &watches {
        if !watch.is_unchanged(call.shard, call.shard.key(&watch.key))? {
            call.reply.null_array();
            return Ok(());
        }
    }
    let protocol = call.reply.protocol();
    if *kind == b"multi" {
        call.reply.array(requests.len());
    }
    let out = call.reply.buffer();
    let mut messages = Vec::new();
    let mut run = |shard: &mut Shard, out: &mut Vec<u8>| {
        let start = out.len();
        messages = run_requests(shard, &requests, user.as_ref(), protocol, out).map_err(|it| {
            if *kind == b"multi" && it != Error::Busy.into() { it.for_exec() } else { it }
        })?;
        match &out[start..] {
            // A failure undoes the writes of a command such as `MSET` to its earlier keys.
            [b'-', error @ .., b'\r', b'\n'] if *kind != b"multi" => {
                Err(Failure::Text(text(error)))
            }
            _ => Ok(()),
        }
    };
    let start = out.len();
    let result = if let Some((id, sequence)) = once {
        // Include the protocol, because a client cannot parse a reply recorded in the other one.
        let version: &[u8] = if protocol == Protocol::Resp2 { b"2" } else { b"3" };
        let id = RequestId::new(id, sequence, &[&[version], args].concat());
        let recorded = call.shard.once(call.key, id, |shard| {
            let mut recorded = Vec::new();
            run(shard, &mut recorded).map(|()| recorded)
        });
        recorded.map(|reply| out.extend(reply))
    } else {
        run(call.shard, out)
    };
    match result {
        // A failed script has undone its own writes, and its denials must reach the client's node.
        Err(failure @ Failure::Text(_)) if Denial::decode_all(&messages).next().is_some() => {
            out.truncate(start);
            Reply::new(out, protocol).error(failure);
        }
        result => result?,
    }
    published::attach(out, &messages);
    Ok(())
}

/// Returns the keys that are known in advance, each with a flag that is true if it may be read.
fn declared_keys<'a>(
    watches: &'a [Watch],
    requests: &'a [Step<'a>],
) -> impl Iterator<Item = (&'a [u8], bool)> {
    let used = requests.iter().filter_map(|request| {
        let Step::Run(command, args) = request else { return None };
        let is_read =
            command.needs_values(args.len()) || matches!(command.run, Run::PerKey(KeyOp::Count(_)));
        Some(command.key_args(args).into_iter().map(move |key| (key, is_read)))
    });
    watches.iter().map(|watch| (&watch.key[..], true)).chain(used.flatten())
}

/// Runs the requests, appends their replies to `out`, and returns the encoded entries of the
/// published messages.
fn run_requests(
    shard: &mut Shard,
    requests: &[Step<'_>],
    user: Option<&User>,
    protocol: Protocol,
    out: &mut Vec<u8>,
) -> Result<Vec<u8>> {
    let limit = (!shard.is_in_task()).then(Rc::<TimeLimit>::default);
    let is_one_step = requests.iter().any(Step::needs_one_step);
    let mut scope = TxnScope::for_shard(shard)
        .with_permissions(user.map(|user| -> &dyn PermissionCheck { user }));
    limit.iter().for_each(|limit| limit.start(scope.budget()));
    scope.time_limit.clone_from(&limit);
    scope.reply_bytes_max = REPLY_BYTES_MAX;
    for request in requests {
        scope.check_time()?;
        if let Some(failure) = scope.size_error(out.len()) {
            return Err(failure);
        }
        match request {
            Step::Reply(reply) => out.extend_from_slice(reply),
            Step::Run(command, args) if is_one_step => {
                scope.run_in_one_step(limit.as_ref());
                let result = run_request(command, args, &mut scope, protocol, out);
                scope.run_in_one_step(None);
                result?;
            }
            Step::Run(command, args) => run_request(command, args, &mut scope, protocol, out)?,
        }
        if let Some(error) = scope.abort_reason.take() {
            return Err(error.into());
        }
        coroutine::pause();
    }
    Ok(scope.published)
}

/// A request of a transaction: either a reply that is already known, or a command to run.
enum Step<'w> {
    Reply(&'w [u8]),
    Run(&'static Command, &'w [&'w [u8]]),
}

impl Step<'_> {
    /// Returns true if the request cannot be part of a task. A core has one Lua interpreter, and a task
    /// does not know the versions that its writes will get.
    fn needs_one_step(&self) -> bool {
        let Self::Run(command, args) = self else { return false };
        command.is_script()
            || command.name.starts_with("gridkv")
            || (command.name.starts_with("sort") && has_patterns(args))
    }
}

/// Parses the requests of a transaction.
fn parse_requests<'w>(mut args: &'w [&'w [u8]]) -> Result<Vec<Step<'w>>> {
    let mut requests = Vec::new();
    while let Some((count, rest)) = args.split_first() {
        let count = usize::try_from(super::integer(count)?).map_err(|_| Failure::Syntax)?;
        let (request, rest) = rest.split_at_checked(count.max(1)).ok_or(Failure::Syntax)?;
        args = rest;
        if count == 0 {
            requests.push(Step::Reply(request[0]));
            continue;
        }
        let command = lookup(request).ok_or(Failure::Syntax)?;
        let is_nested = command.has(Flag::Internal);
        if !command.runs_in_transaction() || is_nested || !command.accepts_arity(request.len()) {
            return Err(Failure::Syntax);
        }
        requests.push(Step::Run(command, request));
    }
    Ok(requests)
}
