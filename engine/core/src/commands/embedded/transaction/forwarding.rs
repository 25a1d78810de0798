//! Forwards a replay to the leader of its slot, in the command of a [single call](super::super::forwarding).
//!
//! ```text
//!   GRIDKV CALL|CALL_RO key format replay   ->   output, or null after a conflict
//! ```

use std::sync::Arc;

use gridkv_cluster::WallTime;
use rkyv::rancor;

use super::{Action, Expected, Log, LoggedCall, Verdict, calls, has_writes, run};
use crate::commands::embedded::forwarding::{aligned, decode_output, reply_with};
use crate::commands::embedded::strings::StringRead;
use crate::commands::embedded::{Call, Operation, Output};
use crate::exec::KeyCall;
use crate::exec::equivalent::EquivalentCommand;
use crate::resp::Value;
use crate::resp::failure::{Failure, Result};

/// Must change with the archive of [`Message`], and with the format of a single call.
pub(in crate::commands::embedded) const FORMAT: &[u8] = b"T1";
/// The offsets of an archive have 32 bits.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Message {
    /// Each call with its result, if the application has received one.
    log: Vec<(WireCall, Option<Output>)>,
    action: WireAction,
}

#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct WireCall {
    operation: Operation,
    key: Vec<u8>,
    args: Vec<Vec<u8>>,
    /// A Unix time in milliseconds.
    time: Option<u64>,
}

#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
enum WireAction {
    Call(WireCall),
    Commit,
    Abort,
}

impl From<&Call> for WireCall {
    fn from(call: &Call) -> Self {
        let args = call.strings().skip(1).map(<[u8]>::to_vec).collect();
        let time = call.time.map(WallTime::as_millis);
        Self { operation: call.operation().clone(), key: call.key().to_vec(), args, time }
    }
}

impl From<WireCall> for Call {
    fn from(WireCall { operation, key, args, time }: WireCall) -> Self {
        let mut call = Self::new(operation, &key).with(args);
        call.time = time.map(WallTime::from_millis);
        call
    }
}

/// Returns the command for a replay, unless one of its results cannot be sent.
pub(super) fn command(log: &Log, action: &Action) -> Option<EquivalentCommand<Verdict>> {
    let has_versions =
        calls(log, action).any(|it| *it.operation() == StringRead::GetVersioned.into());
    let bytes = log
        .iter()
        .map(|it| it.memory_bytes())
        .chain(calls(log, action).last().map(Call::payload_bytes));
    if has_versions || bytes.sum::<usize>() > MESSAGE_BYTES_MAX {
        return None;
    }
    let to_wire = |logged: &Arc<LoggedCall>| match &logged.expected {
        Expected::Success => Some(((&logged.call).into(), None)),
        Expected::Result(Ok(output)) => Some(((&logged.call).into(), Some(output.clone()))),
        Expected::Result(Err(_)) | Expected::Forgotten => None,
    };
    let message = Message {
        log: log.iter().map(to_wire).collect::<Option<_>>()?,
        action: match action {
            Action::Call(call) => WireAction::Call(call.into()),
            Action::Commit => WireAction::Commit,
            Action::Abort => WireAction::Abort,
        },
    };
    let archive = rkyv::to_bytes::<rancor::Error>(&message).ok()?;
    let name: &[u8] = if has_writes(log, action) { b"CALL" } else { b"CALL_RO" };
    let args = [b"GRIDKV", name, calls(log, action).next()?.key(), FORMAT, &archive];
    let decode = |reply| match reply {
        Value::Null => Some(Verdict::Conflict),
        reply => decode_output(reply).map(|output| Verdict::Done(Ok(output))),
    };
    Some(EquivalentCommand { args: args.map(<[u8]>::to_vec).into(), decode })
}

/// Runs the replay in `archive`.
pub(in crate::commands::embedded) fn execute(
    call: &mut KeyCall<'_, '_>,
    archive: &[u8],
    is_read_only: bool,
) -> Result {
    let message = rkyv::from_bytes::<Message, rancor::Error>(&aligned(archive))
        .map_err(|_| Failure::Syntax)?;
    let from_wire = |(call, output): (WireCall, Option<Output>)| {
        let expected = output.map_or(Expected::Success, |it| Expected::Result(Ok(it)));
        Arc::new(LoggedCall { call: call.into(), expected })
    };
    let log: Log = message.log.into_iter().map(from_wire).collect();
    let action = match message.action {
        WireAction::Call(call) => Action::Call(call.into()),
        WireAction::Commit => Action::Commit,
        WireAction::Abort => Action::Abort,
    };
    if is_read_only && has_writes(&log, &action) {
        return Err(Failure::Syntax);
    }
    match call.view.with_hash_tag(call.key.bytes, |view| run(view, &log, &action))? {
        Verdict::Done(result) => reply_with(call, &result?),
        Verdict::Conflict | Verdict::Expired => {
            call.reply.null();
            Ok(())
        }
    }
}
