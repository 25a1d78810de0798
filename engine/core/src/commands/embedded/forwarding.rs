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

fn aligned(bytes: &[u8]) -> AlignedVec {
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
    let decode = |reply| match reply {
        Value::Bulk(bytes) => rkyv::from_bytes::<Output, rancor::Error>(&aligned(&bytes)).ok(),
        _ => None,
    };
    Some(EquivalentCommand { args, decode })
}

/// `GRIDKV CALL` and `GRIDKV CALL_RO`
pub(crate) fn execute(call: &mut KeyCall<'_, '_>) -> Result {
    let [_, name, _, FORMAT, operation, args @ ..] = call.args else { return Err(Failure::Syntax) };
    let operation = rkyv::from_bytes::<Operation, rancor::Error>(&aligned(operation))
        .ok()
        .filter(|it| (it.effect() == Effect::Read) == is_keyword(name, "CALL_RO"))
        .ok_or(Failure::Syntax)?;
    let output = operation.run(call.view, call.key, args)?;
    let archive = (memory_bytes(&output) <= OUTPUT_BYTES_MAX)
        .then(|| rkyv::to_bytes::<rancor::Error>(&output).ok());
    call.reply.bulk(&archive.flatten().ok_or(Failure::Syntax)?);
    Ok(())
}

/// Returns an upper bound on the size of an archive, apart from a constant.
fn memory_bytes(output: &Output) -> usize {
    fn sum<'a>(strings: impl IntoIterator<Item = &'a Vec<u8>>) -> usize {
        strings.into_iter().map(|it| 64 + it.len()).sum()
    }
    match output {
        Output::Value(it) => sum(it),
        Output::Values(it) | Output::MemberPage((it, _)) => sum(it),
        Output::OptionalValues(it) => 16 * it.len() + sum(it.iter().flatten()),
        Output::Fields(it) | Output::FieldPage((it, _)) => sum(it.keys().chain(it.values())),
        Output::Member(it) => sum(it.iter().map(|it| &it.0)),
        Output::Members(it) => sum(it.iter().map(|it| &it.0)),
        Output::Entries(it) => sum(it.iter().flat_map(|it| &it.fields).flat_map(|(a, b)| [a, b])),
        Output::Pending(it) => sum(it.iter().map(|it| &it.consumer)),
        Output::Attempt(it) => sum(it.job.iter().map(|it| &it.payload)),
        _ => 0,
    }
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
