//! Encodes a single-key transaction as one command on that key, so that it can be replicated as one
//! read-modify-write or applied exactly once.

use std::time::Duration;

use gridkv_cluster::{NodeId, Timestamp, Version, WallTime};

use super::failure::{Failure, Result};
use super::scope::{PermissionCheck, TxnScope, run_request};
use super::table::lookup;
use super::time_limit::TimeLimit;
use super::{Command, KeyCall, text};
use crate::acl::User;
use crate::error::Error;
use crate::pubsub::published;
use crate::resp::Protocol;
use crate::shard::{RequestId, Shard};
use crate::transaction::{Transaction, Watch};

/// CPU time limit of a single-key transaction. The replicas agree on it as one read-modify-write,
/// which the owning core computes without yielding.
const CPU_TIME_MAX: Duration = Duration::from_millis(50);

/// Precedes the user whose permissions apply to the transaction's scripts.
const PERMISSIONS: &[u8] = b"rights";

/// Precedes the ID and sequence number of an exactly-once transaction.
const ONCE: &[u8] = b"once";

/// Encodes a single-key transaction as a command on that key:
/// `GRIDKV BLOCK key version multi | one [once ID SEQUENCE] [rights USER RULES]`. Each request
/// follows as its argument count and its arguments, or as 0 and its reply if that is already known.
pub fn encode(
    transaction: &Transaction,
    key: &[u8],
    user: &User,
    once: Option<(&[u8], u64)>,
) -> Vec<Vec<u8>> {
    let version = match transaction.watches.first() {
        None => "any".to_owned(),
        Some(Watch { version: None, .. }) => "none".to_owned(),
        Some(Watch { version: Some(Version { timestamp, node }), field_expires_at, .. }) => {
            // A node that does not support the third component rejects the transaction.
            let expiry = field_expires_at.map(|at| format!(".{}", at.as_millis()));
            format!("{}.{}{}", timestamp.0, node.0, expiry.unwrap_or_default())
        }
    };
    let kind = if transaction.is_multi() { "multi" } else { "one" };
    let head: [&[u8]; 5] = [b"GRIDKV", b"BLOCK", key, version.as_bytes(), kind.as_bytes()];
    let mut args = Vec::from(head.map(<[u8]>::to_vec));
    if let Some((id, sequence)) = once {
        args.extend([ONCE.to_vec(), id.to_vec(), sequence.to_string().into_bytes()]);
    }
    if transaction.has_scripts() && !user.has_all_permissions() {
        // A node that does not support this keyword rejects the transaction.
        args.extend([PERMISSIONS.to_vec(), user.name.clone().into(), user.permissions().into()]);
    }
    for index in 0..transaction.request_count() {
        if let Some(reply) = transaction.reply(index) {
            args.extend([b"0".to_vec(), reply.to_vec()]);
            continue;
        }
        let request = transaction.args(index);
        args.push(request.len().to_string().into_bytes());
        args.extend(request.iter().map(|arg| arg.to_vec()));
    }
    args
}

/// Parses the watch on a key: `any` for no watch, `none` for an absent key, or
/// `TIMESTAMP.NODE[.FIELD_EXPIRY]`.
fn parse_watch(key: &[u8], arg: &[u8]) -> Result<Option<Watch>> {
    let (version, field_expires_at) = match arg {
        b"any" => return Ok(None),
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
    Ok(Some(Watch { key: key.to_vec(), version, field_expires_at }))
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

/// `GRIDKV BLOCK key version multi | one ...`: sent between cluster nodes for a single-key MULTI,
/// and by a client session for `GRIDKV ONCE`.
pub(super) fn execute(call: &mut KeyCall<'_, '_>) -> Result {
    let [_, _, _, watch, kind, body @ ..] = call.args else { return Err(Failure::Syntax) };
    let (once, mut args) = match body {
        [ONCE, id, sequence, rest @ ..] => (Some((id, parse_sequence(sequence)?)), rest),
        args => (None, args),
    };
    if !call.shard.is_dry_run() && once.is_none() {
        return Err(Failure::text("ERR this command is internal to the nodes of a cluster"));
    }
    if let Some(watch) = parse_watch(call.key.bytes, watch)?
        && !watch.is_unchanged(call.shard, call.key)?
    {
        call.reply.null_array();
        return Ok(());
    }
    let user = take_user(&mut args)?;
    let requests = parse_requests(call.key.bytes, args)?;
    let protocol = call.reply.protocol();
    if *kind == b"multi" {
        call.reply.array(requests.len());
    }
    let out = call.reply.buffer();
    let mut messages = Vec::new();
    let mut run = |shard: &mut Shard, out: &mut Vec<u8>| {
        run_requests(shard, &requests, user.as_ref(), protocol, out).map(|it| messages = it)
    };
    if let Some((id, sequence)) = once {
        // Include the protocol, because a client cannot parse a reply recorded in the other one.
        let version: &[u8] = if protocol == Protocol::Resp2 { b"2" } else { b"3" };
        let id = RequestId::new(id, sequence, &[&[version], args].concat());
        out.extend(call.shard.once(call.key, id, |shard| {
            let mut recorded = Vec::new();
            run(shard, &mut recorded).map(|()| recorded)
        })?);
    } else {
        run(call.shard, out)?;
    }
    published::attach(out, &messages);
    Ok(())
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
    let mut scope = TxnScope::for_shard(shard)
        .with_permissions(user.map(|user| -> &dyn PermissionCheck { user }));
    let limit = TimeLimit::new(CPU_TIME_MAX);
    limit.start(&**scope.budget().clock());
    for request in requests {
        if limit.is_reached(&**scope.budget().clock()) {
            let text = "ERR the transaction exceeded the limit of 50 ms for a single-key \
                        transaction in a cluster and changed nothing";
            return Err(Failure::text(text));
        }
        match request {
            Step::Reply(reply) => out.extend_from_slice(reply),
            Step::Run(command, args) => run_request(command, args, &mut scope, protocol, out)?,
        }
    }
    Ok(scope.published)
}

/// A request of a transaction: either a reply that is already known, or a command to run.
enum Step<'w> {
    Reply(&'w [u8]),
    Run(&'static Command, &'w [&'w [u8]]),
}

/// Parses the requests of a transaction, which must all use `key`.
fn parse_requests<'w>(key: &[u8], mut args: &'w [&'w [u8]]) -> Result<Vec<Step<'w>>> {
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
        let is_nested = command.name == "gridkv|block";
        if !command.runs_in_transaction() || is_nested || !command.accepts_arity(request.len()) {
            return Err(Failure::Syntax);
        }
        if command.key_args(request).iter().any(|it| *it != key) {
            return Err(Failure::Store(Error::WrongShard));
        }
        requests.push(Step::Run(command, request));
    }
    Ok(requests)
}
