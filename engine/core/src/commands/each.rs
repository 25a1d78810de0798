//! Multi-key commands that apply one operation to each key: DEL, UNLINK, EXISTS, TOUCH, MGET and
//! MSET.

use gridkv_cluster::Token;

use super::Each;
use super::failure::Failure;
use crate::reply_to::ReplyPart;
use crate::resp::{Protocol, Reply};
use crate::shard::{Key, Shard};

/// Runs the command for one key, which is the first argument. For [`Each::Set`], the second
/// argument is the value.
pub(super) fn run(
    each: Each,
    shard: &mut Shard,
    token: Token,
    arguments: &[&[u8]],
    out: &mut Vec<u8>,
    protocol: Protocol,
) -> Result<ReplyPart, Failure> {
    let key = Key { bytes: arguments[0], token };
    Ok(match each {
        Each::Count(count) => ReplyPart::Count(count(shard, key)?),
        Each::Values => {
            let value = shard.read_if_string(key)?.map(|record| record.value);
            Reply::new(out, protocol).bulk_or_null(value);
            ReplyPart::Reply
        }
        Each::Set => {
            shard.write(key, arguments[1], None)?;
            ReplyPart::Reply
        }
    })
}
