//! Multi-key commands that apply one operation to each key: DEL, UNLINK, EXISTS, TOUCH, MGET and
//! MSET.

use gridkv_cluster::Token;

use super::KeyOp;
use crate::reply_to::PartOutcome;
use crate::resp::failure::Failure;
use crate::resp::{Protocol, Reply};
use crate::shard::{Key, View};

/// Runs the command for one key, which is the first argument. For [`KeyOp::Set`], the second
/// argument is the value.
pub(super) fn run(
    op: KeyOp,
    view: &mut View,
    token: Token,
    args: &[&[u8]],
    out: &mut Vec<u8>,
    protocol: Protocol,
) -> Result<PartOutcome, Failure> {
    let key = Key { bytes: args[0], token };
    Ok(match op {
        KeyOp::Count(predicate) => PartOutcome::Count(predicate(view, key)?),
        KeyOp::Get => {
            let value = view.read_if_string(key)?.map(|record| record.value);
            Reply::new(out, protocol).bulk_or_null(value);
            PartOutcome::Reply
        }
        KeyOp::Set => {
            view.write(key, args[1], None)?;
            PartOutcome::Reply
        }
    })
}
