//! Forwards a [`Call`] to the leader of its slot, as an internal command.
//!
//! ```text
//!   GRIDKV CALL|CALL_RO key format operation argument...   ->   output
//! ```
//!
//! The operation and the output are rkyv archives. A leader that fails the command for any reason,
//! including an unknown format, makes the origin run the call itself on copies of the records. That
//! also recovers the type of an error.

use rkyv::rancor;
use rkyv::util::AlignedVec;

use super::strings::StringRead;
use super::transaction::forwarding as replays;
use super::{Call, Effect, Operation, Output};
use crate::exec::equivalent::EquivalentCommand;
use crate::exec::job::Access;
use crate::exec::{KeyCall, is_keyword};
use crate::resp::Value;
use crate::resp::failure::{Failure, Result};

/// Must change with the archives of [`Operation`] and [`Output`].
const FORMAT: &[u8] = b"1";
/// The offsets of an archive have 32 bits.
const OUTPUT_BYTES_MAX: usize = 1 << 30;

pub(super) fn aligned(bytes: &[u8]) -> AlignedVec {
    let mut buffer = AlignedVec::with_capacity(bytes.len());
    buffer.extend_from_slice(bytes);
    buffer
}

/// Returns the command for a call, unless its result cannot be sent.
pub(super) fn command(call: &Call) -> Option<EquivalentCommand<Output>> {
    if *call.operation() == StringRead::GetVersioned.into() {
        return None;
    }
    let name: &[u8] = if call.access() == Access::Read { b"CALL_RO" } else { b"CALL" };
    let operation = rkyv::to_bytes::<rancor::Error>(call.operation()).ok()?;
    let head = [b"GRIDKV", name, call.key(), FORMAT, &operation];
    let args = head.into_iter().chain(call.strings().skip(1)).map(<[u8]>::to_vec).collect();
    Some(EquivalentCommand { args, decode: decode_output })
}

pub(super) fn decode_output(reply: Value) -> Option<Output> {
    let Value::Bulk(bytes) = reply else { return None };
    rkyv::from_bytes::<Output, rancor::Error>(&aligned(&bytes)).ok()
}

/// `GRIDKV CALL` and `GRIDKV CALL_RO`
pub(crate) fn execute(call: &mut KeyCall<'_, '_>) -> Result {
    if let [_, name, _, replays::FORMAT, archive] = call.args {
        return replays::execute(call, archive, is_keyword(name, "CALL_RO"));
    }
    let [_, name, _, FORMAT, operation, args @ ..] = call.args else { return Err(Failure::Syntax) };
    let operation = rkyv::from_bytes::<Operation, rancor::Error>(&aligned(operation))
        .ok()
        .filter(|it| (it.effect() == Effect::Read) == is_keyword(name, "CALL_RO"))
        .ok_or(Failure::Syntax)?;
    let now = call.view.now();
    let output = operation.run(call.view, call.key, args, now)?;
    reply_with(call, &output)
}

pub(super) fn reply_with(call: &mut KeyCall<'_, '_>, output: &Output) -> Result {
    let archive = (output.memory_bytes() <= OUTPUT_BYTES_MAX)
        .then(|| rkyv::to_bytes::<rancor::Error>(output).ok());
    call.reply.bulk(&archive.flatten().ok_or(Failure::Syntax)?);
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::commands::embedded::queues::QueueOperation;

    /// Members that run different versions must not misread each other's calls.
    #[test]
    fn format_names_the_layout_of_the_archives() {
        let operation = Operation::from(QueueOperation::Claim(Duration::new(1, 2)));
        let operation = rkyv::to_bytes::<rancor::Error>(&operation).unwrap();
        let output = rkyv::to_bytes::<rancor::Error>(&Output::Id(Default::default())).unwrap();
        let hashes = [&operation, &output].map(|it| xxhash_rust::xxh3::xxh3_64(it) as u32);
        assert_eq!((FORMAT, hashes), (&b"1"[..], [3_454_514_226, 291_224_600]));
    }
}
